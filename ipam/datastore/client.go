package datastore

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	kjson "sigs.k8s.io/json"

	"github.com/underlay-cni/underlay/ipam"
)

// Client reads and writes typed objects.
//
// Methods that list objects return the valid ones. If some cannot be decoded, they also return an error that joins an
// *InvalidObject for each.
type Client struct{ Backend Backend }

// converter converts the objects of a kind between their typed and their stored form.
type converter[T any] struct {
	kind   Kind
	encode func(T) Object
	// decode fails if the object cannot be used.
	decode func(Object) (T, error)
}

// encode returns the JSON of a specification. It panics on an error, which the types rule out.
func encode(spec any) json.RawMessage {
	text, err := json.Marshal(spec)
	if err != nil {
		panic(err)
	}
	return text
}

// read decodes an object. The error is an *InvalidObject.
func (k converter[T]) read(o Object) (T, error) {
	v, err := k.decode(o)
	if err != nil {
		err = &InvalidObject{o, err}
	}
	return v, err
}

func (k converter[T]) get(ctx context.Context, c Client, name string) (T, error) {
	o, err := c.Backend.Get(ctx, k.kind, name)
	if err != nil {
		var none T
		return none, fmt.Errorf("%s %q: %w", k.kind, name, err)
	}
	return k.read(o)
}

func (k converter[T]) list(ctx context.Context, c Client, s Selector) ([]T, error) {
	l, err := c.Backend.List(ctx, k.kind, s)
	if err != nil {
		return nil, fmt.Errorf("list of %ss: %w", k.kind, err)
	}
	out, invalid := make([]T, 0, len(l.Objects)), []error(nil)
	for _, o := range l.Objects {
		if v, err := k.read(o); err != nil {
			invalid = append(invalid, err)
		} else {
			out = append(out, v)
		}
	}
	return out, errors.Join(invalid...)
}

// write validates an object, and passes it to method, which is Create, Update or UpdateStatus of the Backend.
func (k converter[T]) write(ctx context.Context, v T, method func(context.Context, Object) (Object, error)) (T, error) {
	var none T
	o := k.encode(v)
	if _, err := k.decode(o); err != nil {
		return none, err
	}
	o, err := method(ctx, o)
	if err != nil {
		return none, fmt.Errorf("%s %q: %w", k.kind, k.encode(v).Name, err)
	}
	return k.read(o)
}

func (k converter[T]) delete(ctx context.Context, c Client, v T) error {
	o := k.encode(v)
	if err := c.Backend.Delete(ctx, o); err != nil {
		return fmt.Errorf("%s %q: %w", k.kind, o.Name, err)
	}
	return nil
}

// valid returns the objects of a list without the error about the invalid ones.
func valid[T any](all []T, err error) ([]T, error) {
	if invalid := (*InvalidObject)(nil); errors.As(err, &invalid) {
		err = nil
	}
	return all, err
}

// decodeUserObject decodes an object that users write. An unknown field of the specification is an error: it is of a
// newer version, and may restrict what containers can do. A status that cannot be decoded is left empty, and is written
// again.
func decodeUserObject[Spec, Status any](o Object, spec *Spec, status *Status) error {
	if len(o.Status) > 0 && json.Unmarshal(o.Status, status) != nil {
		*status = *new(Status)
	}
	unknown, err := kjson.UnmarshalStrict(o.Spec, spec)
	if err = errors.Join(append(unknown, err)...); err != nil {
		return fmt.Errorf("spec: %w", err)
	}
	return nil
}

// Problem says why a pool or a network is not in use. The zero value means that it is.
type Problem struct {
	// Reason is that of the condition v1alpha1.ConditionReady.
	Reason  string
	Message string
}

// CompareAge orders objects of a kind by their age, the oldest first.
func CompareAge[T interface{ meta() Meta }](a, b T) int {
	return cmp.Or(cmp.Compare(a.meta().Created, b.meta().Created), cmp.Compare(a.meta().UID, b.meta().UID))
}

// checkSelector returns a *ipam.FieldError if a label selector cannot be used.
func checkSelector(path string, s *metav1.LabelSelector) error {
	if _, err := metav1.LabelSelectorAsSelector(s); err != nil {
		return ipam.FieldErrorf(path, "%v", err)
	}
	return nil
}

// Selects reports whether a selector matches the labels of an object. A nil selector matches nothing, and so does an invalid
// one.
func Selects(s *metav1.LabelSelector, of map[string]string) bool {
	selector, err := metav1.LabelSelectorAsSelector(s)
	return err == nil && selector.Matches(labels.Set(of))
}

// set creates or updates an object, unless the datastore has the same specification. change returns the new object with
// a Meta. It also gets the one that the datastore has; the zero value if that is missing or invalid.
func (k converter[T]) set(ctx context.Context, c Client, name string, change func(Meta, T) T) error {
	for {
		var none T
		old, err := c.Backend.Get(ctx, k.kind, name)
		switch {
		case errors.Is(err, ErrNotFound):
			_, err = k.write(ctx, change(Meta{Name: name}, none), c.Backend.Create)
		case err != nil:
			return fmt.Errorf("%s %q: %w", k.kind, name, err)
		default:
			have, invalid := k.decode(old)
			if invalid != nil {
				have = none
			}
			if want := change(old.Meta, have); !equalJSON(old.Spec, k.encode(want).Spec) {
				_, err = k.write(ctx, want, c.Backend.Update)
			}
		}
		if !errors.Is(err, ErrConflict) && !errors.Is(err, ErrExists) {
			return err
		}
	}
}

// Delete deletes an object at once, also an invalid one. Pools need DeletePool.
func (c Client) Delete(ctx context.Context, kind Kind, name string) error {
	for {
		o, err := c.Backend.Get(ctx, kind, name)
		if err == nil {
			if err = c.Backend.Delete(ctx, o); errors.Is(err, ErrConflict) {
				continue
			}
		}
		if err != nil {
			return fmt.Errorf("%s %q: %w", kind, name, err)
		}
		return nil
	}
}
