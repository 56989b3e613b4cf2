package datastore

import (
	"encoding/json"
	"strconv"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// Object is an object of any kind. Its specification and its status are not decoded, so that it can be invalid.
type Object struct {
	Kind Kind
	Meta
	// CreatedAt is only displayed; Meta.Created orders objects. Set by the datastore.
	CreatedAt           time.Time
	Labels, Annotations map[string]string
	// Spec and Status are JSON objects of the types in package v1alpha1. Status is nil if there is none.
	Spec, Status json.RawMessage
}

// Document is an object as kubectl reads and writes it.
type Document struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`
	Spec              json.RawMessage `json:"spec,omitempty"`
	Status            json.RawMessage `json:"status,omitempty"`
}

// Document converts the object. The time of a deletion is not known, and is given as that of the creation.
func (o Object) Document() Document {
	d := Document{
		TypeMeta: metav1.TypeMeta{APIVersion: v1alpha1.GroupVersion.String(), Kind: string(o.Kind)},
		ObjectMeta: metav1.ObjectMeta{
			Name: o.Name, UID: types.UID(o.UID), Generation: o.Generation, CreationTimestamp: metav1.NewTime(o.CreatedAt),
			Labels: o.Labels, Annotations: o.Annotations,
		},
		Spec: o.Spec, Status: o.Status,
	}
	if o.Revision != 0 {
		d.ResourceVersion = strconv.FormatInt(o.Revision, 10)
	}
	if o.Deleting {
		d.DeletionTimestamp = &d.CreationTimestamp
	}
	return d
}

// Object converts the document. Meta.Created is left to the backend.
func (d Document) Object() Object {
	revision, _ := strconv.ParseInt(d.ResourceVersion, 10, 64) // a number, by the API conventions
	return Object{
		Kind:      Kind(d.Kind),
		Meta:      Meta{Name: d.Name, UID: string(d.UID), Revision: revision, Generation: d.Generation, Deleting: d.DeletionTimestamp != nil},
		CreatedAt: d.CreationTimestamp.UTC(), Labels: d.Labels, Annotations: d.Annotations, Spec: d.Spec, Status: d.Status,
	}
}

// Updated returns what Backend.Update makes of a stored object, but for the new revision.
func (o Object) Updated(to Object) Object {
	if !equalJSON(o.Spec, to.Spec) || to.Deleting && !o.Deleting {
		o.Generation++
	}
	o.Spec, o.Deleting = to.Spec, o.Deleting || to.Deleting
	if to.Labels != nil {
		o.Labels = to.Labels
	}
	if to.Annotations != nil {
		o.Annotations = to.Annotations
	}
	return o
}

// Selector selects objects of a kind. The zero value selects all.
type Selector struct {
	// Name selects one object. It cannot be combined with the other fields.
	Name string
	// Pool selects the blocks of the pool with this UID.
	Pool string
	// Node selects the blocks of a node.
	Node NodeID
	// Standby selects the blocks whose standby a node is. It cannot be combined with Node.
	Standby NodeID
	// Owner selects the blocks of an owner. It cannot be combined with Node or Standby.
	Owner string
	// Namespace selects the blocks whose owners are pods of a namespace. It cannot be combined with the other fields.
	Namespace string
}

// Index returns the pool, the node, the standby, the owner and the namespace of a block; zero for other kinds.
func (o Object) Index() Selector {
	var s struct {
		PoolUID, Node, Standby, Owner string
	}
	if o.Kind == BlockKind {
		_ = json.Unmarshal(o.Spec, &s) // an error is reported when the block is decoded
	}
	return Selector{Pool: s.PoolUID, Node: NodeID(s.Node), Standby: NodeID(s.Standby), Owner: s.Owner, Namespace: ipam.NamespaceOf(s.Owner)}
}

// Check returns why agents cannot use the object; nil if they can.
func (o Object) Check() (err error) {
	switch o.Kind {
	case PoolKind:
		_, err = pools.decode(o)
	case NetworkKind:
		_, err = networks.decode(o)
	case BGPKind:
		_, err = bgpConfigurations.decode(o)
	case ServiceAddressKind:
		_, err = serviceAddressSets.decode(o)
	case ControllerKind:
		_, err = controllerSets.decode(o)
	case BlockKind:
		_, err = blocks.decode(o)
	case NodeKind:
		_, err = nodes.decode(o)
	case NodeStateKind:
		_, err = nodeStates.decode(o)
	}
	return err
}

// AsPool returns the fields of a pool that can be decoded, also if it is invalid.
func (o Object) AsPool() Pool {
	p := Pool{Meta: o.Meta}
	_, _ = json.Unmarshal(o.Spec, &p.Spec), json.Unmarshal(o.Status, &p.Status) // skips values of the wrong type
	return p
}

// AsNetwork is AsPool for a network.
func (o Object) AsNetwork() Network {
	n := Network{Meta: o.Meta}
	_, _ = json.Unmarshal(o.Spec, &n.Spec), json.Unmarshal(o.Status, &n.Status)
	return n
}
