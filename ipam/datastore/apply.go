package datastore

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"reflect"
	"slices"
	"sync"
)

// Action says what happens to an object that is applied, in the words of kubectl.
type Action string

// The actions of a Change.
const (
	Created    Action = "created"
	Configured Action = "configured"
	Unchanged  Action = "unchanged"
)

// Change is an object that Plan has accepted.
type Change struct {
	Action Action
	// Object has its defaults. Unless it is new, it has the Meta of the stored version.
	Object Object
}

// Admit returns an object with its defaults, or an error if the schema refuses it. old is nil for a new object.
type Admit func(o Object, old *Object) (Object, error)

// CompareKinds orders objects as Kinds does.
func CompareKinds(a, b Object) int {
	return cmp.Compare(slices.Index(Kinds(), a.Kind), slices.Index(Kinds(), b.Kind))
}

// Plan checks objects that users have written, and changes nothing. It returns their changes, pools first. Besides what admit
// refuses, it refuses a pool or a network that would not be ready, or would make another one unready. An object with a
// Revision was read from the datastore, and is refused if the stored specification has changed since.
func (c Client) Plan(ctx context.Context, admit Admit, objects ...Object) (changes []Change, err error) {
	var cluster clusterView
	if err := cluster.read(ctx, c); err != nil {
		return nil, err
	}
	for _, o := range slices.SortedStableFunc(slices.Values(objects), CompareKinds) {
		change, err := c.plan(ctx, admit, o)
		switch {
		case err != nil:
		case slices.ContainsFunc(changes, func(c Change) bool { return c.Object.Kind == o.Kind && c.Object.Name == o.Name }):
			err = errors.New("is given twice")
		case change.Action != Unchanged:
			err = cluster.add(change.Object)
		}
		if err != nil {
			return nil, fmt.Errorf("%s %q: %w", o.Kind, o.Name, err)
		}
		changes = append(changes, change)
	}
	return changes, nil
}

func (c Client) plan(ctx context.Context, admit Admit, o Object) (Change, error) {
	old, err := c.Backend.Get(ctx, o.Kind, o.Name)
	switch {
	case errors.Is(err, ErrNotFound):
		o.Meta, o.Status = Meta{Name: o.Name, Created: math.MaxInt64}, nil // younger than all others
		o, err = admit(o, nil)
		return Change{Created, o}, err
	case err != nil:
		return Change{}, err
	case o.Revision != 0 && o.Revision != old.Revision && (o.UID != old.UID || o.Generation != old.Generation):
		return Change{}, fmt.Errorf("%w; read it again, or remove metadata.resourceVersion", ErrConflict)
	case old.Deleting:
		return Change{}, errors.New("is being deleted; apply it again when it is gone")
	}
	o.Meta, o.Status = old.Meta, old.Status
	o, err = admit(o, &old)
	if equalJSON(o.Spec, old.Spec) && maps.Equal(o.Labels, old.Labels) && maps.Equal(o.Annotations, old.Annotations) {
		return Change{Unchanged, o}, err
	}
	return Change{Configured, o}, err
}

// Apply makes a change that Plan has returned: it creates the object, or replaces its specification, labels and
// annotations. The error is ErrExists or ErrConflict if somebody else has written the specification meanwhile.
func (c Client) Apply(ctx context.Context, change Change) (err error) {
	o := change.Object
	switch change.Action {
	case Created:
		_, err = c.Backend.Create(ctx, o)
	case Configured:
		o.Labels, o.Annotations = notNil(o.Labels), notNil(o.Annotations) // nil would keep the old ones
		for {
			if _, err = c.Backend.Update(ctx, o); !errors.Is(err, ErrConflict) {
				break
			}
			now, getErr := c.Backend.Get(ctx, o.Kind, o.Name)
			if getErr != nil || now.UID != o.UID || now.Generation != o.Generation {
				break
			}
			o.Meta = now.Meta // only the status has changed
		}
	}
	if err != nil {
		return fmt.Errorf("%s %q: %w", o.Kind, o.Name, err)
	}
	return nil
}

func notNil(m map[string]string) map[string]string {
	if m == nil {
		return map[string]string{}
	}
	return m
}

// clusterView has the objects with which a new or changed one is compared.
type clusterView struct {
	pools    []Pool
	blocks   func() ([]Block, error) // a cluster may have 150,000, and only a changed pool needs them
	networks []Network
	segments map[int]string
}

func (v *clusterView) read(ctx context.Context, c Client) (err error) {
	if v.pools, err = valid(c.Pools(ctx)); err != nil {
		return err
	}
	v.blocks = sync.OnceValues(func() ([]Block, error) { return valid(c.Blocks(ctx, Selector{})) })
	if v.networks, err = c.networkUses(ctx); err != nil {
		return err
	}
	v.segments, err = c.segments(ctx)
	return err
}

// add checks an object against the others, and makes it one of them.
func (v *clusterView) add(o Object) error {
	switch o.Kind {
	case PoolKind:
		p, err := pools.decode(o)
		if err != nil {
			return err
		}
		return v.addPool(p)
	case NetworkKind:
		n, err := networks.decode(o)
		if err != nil {
			return err
		}
		return v.addNetwork(n)
	case BGPKind, ServiceAddressKind:
		return nil
	}
	return errors.New("only agents write objects of this kind")
}

// equalJSON compares two texts by their meaning.
func equalJSON(a, b json.RawMessage) bool {
	var x, y any
	_, _ = json.Unmarshal(a, &x), json.Unmarshal(b, &y) // none is null
	return reflect.DeepEqual(x, y)
}
