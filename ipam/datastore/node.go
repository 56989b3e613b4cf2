package datastore

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// Node is the v1alpha1.NodeEndpoint of a node that has joined the cluster. Its name is the NodeID.
type Node struct {
	Meta
	NodeSpec
}

// NodeSpec is a v1alpha1.NodeEndpointSpec with parsed values.
type NodeSpec struct {
	// Hostname is only displayed.
	Hostname string `json:"hostname,omitempty"`
	// Addresses at which other nodes reach this one, the preferred address first.
	Addresses []netip.Addr `json:"addresses,omitempty"`
	// Segments that the node has attachments in.
	Segments []VTEP `json:"segments,omitempty"`
}

// VTEP is the address and port at which a node receives the VXLAN packets of a segment.
type VTEP struct {
	VNI     int        `json:"vni"`
	Address netip.Addr `json:"address"`
	Port    int        `json:"port"`
}

// NodeState is the v1alpha1.NodeState of a node. Its name is the NodeID.
type NodeState struct {
	Meta
	Spec   v1alpha1.NodeStateSpec
	Status v1alpha1.NodeStateStatus
}

// Agents write the objects of nodes, perhaps agents of a newer version. So unknown fields are ignored.
var (
	nodes = converter[Node]{NodeKind,
		func(n Node) Object { return Object{Kind: NodeKind, Meta: n.Meta, Spec: encode(n.NodeSpec)} },
		func(o Object) (Node, error) {
			n := Node{Meta: o.Meta}
			if err := json.Unmarshal(o.Spec, &n.NodeSpec); err != nil {
				return n, err
			}
			return n, n.check()
		},
	}
	nodeStates = converter[NodeState]{NodeStateKind,
		func(s NodeState) Object {
			return Object{Kind: NodeStateKind, Meta: s.Meta, Spec: encode(s.Spec), Status: encode(s.Status)}
		},
		func(o Object) (NodeState, error) {
			s := NodeState{Meta: o.Meta}
			if json.Unmarshal(o.Status, &s.Status) != nil {
				s.Status = v1alpha1.NodeStateStatus{} // the agent writes a new one
			}
			err := json.Unmarshal(o.Spec, &s.Spec)
			return s, err
		},
	}
)

// check returns a *ipam.FieldError if other nodes cannot use the values. Agents write to etcd without admission.
func (s NodeSpec) check() error {
	for i, a := range s.Addresses {
		if !isNormalized(a) {
			return ipam.FieldErrorf(fmt.Sprintf("spec.addresses[%d]", i), "%s is not the address of a node", a)
		}
	}
	for i, v := range s.Segments {
		path := fmt.Sprintf("spec.segments[%d]", i)
		switch {
		case v.VNI < 1 || v.VNI > ipam.MaxVNI:
			return ipam.FieldErrorf(path+".vni", "%d is not between 1 and %d", v.VNI, ipam.MaxVNI)
		case !isNormalized(v.Address):
			return ipam.FieldErrorf(path+".address", "%s is not the address of a node", v.Address)
		case v.Port < 1 || v.Port > 65535:
			return ipam.FieldErrorf(path+".port", "%d is not between 1 and 65535", v.Port)
		}
	}
	return nil
}

// isNormalized reports whether an address has no zone, and is not an IPv4 address in IPv6 form.
func isNormalized(a netip.Addr) bool { return a.IsValid() && a.Zone() == "" && !a.Is4In6() }

// Node returns a node.
func (c Client) Node(ctx context.Context, id NodeID) (Node, error) {
	return nodes.get(ctx, c, string(id))
}

// Nodes returns all nodes.
func (c Client) Nodes(ctx context.Context) ([]Node, error) { return nodes.list(ctx, c, Selector{}) }

// SetNode creates or replaces the endpoint of a node, unless it is as the specification says.
func (c Client) SetNode(ctx context.Context, id NodeID, s NodeSpec) error {
	return nodes.set(ctx, c, string(id), func(m Meta, _ Node) Node { return Node{m, s} })
}

// NodeState returns the state of a node.
func (c Client) NodeState(ctx context.Context, id NodeID) (NodeState, error) {
	return nodeStates.get(ctx, c, string(id))
}

// NodeStates returns the states of all nodes.
func (c Client) NodeStates(ctx context.Context) ([]NodeState, error) {
	return nodeStates.list(ctx, c, Selector{})
}

// SetEpoch creates the state of a node with an epoch, or changes its epoch.
func (c Client) SetEpoch(ctx context.Context, id NodeID, epoch int64) error {
	return nodeStates.set(ctx, c, string(id), func(m Meta, _ NodeState) NodeState {
		return NodeState{Meta: m, Spec: v1alpha1.NodeStateSpec{Epoch: epoch}}
	})
}

// UpdateNodeStatus replaces the status of a node. The error is ErrConflict unless its state is still at s.UID and s.Revision.
func (c Client) UpdateNodeStatus(ctx context.Context, s NodeState) (NodeState, error) {
	return nodeStates.write(ctx, s, c.Backend.UpdateStatus)
}

// DeleteNode deletes the objects of a node, also invalid ones. Its blocks stay. The state goes first: a node that finds
// none takes back the blocks that it uses.
func (c Client) DeleteNode(ctx context.Context, id NodeID) error {
	for _, kind := range []Kind{NodeStateKind, NodeKind} {
		if err := c.Delete(ctx, kind, string(id)); err != nil && !errors.Is(err, ErrNotFound) {
			return err
		}
	}
	return nil
}
