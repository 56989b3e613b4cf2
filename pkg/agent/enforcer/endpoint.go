package enforcer

import (
	"context"
	"net/netip"
	"slices"

	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// endpoint is an interface of a container.
type endpoint struct {
	ipam.AttachmentID
	// index of the guarded host end; 0 without guard.
	index int
	// isNew: its ADD is about to set up guard.
	isNew bool
}

// network has the containers of a network on this node, and its policies. A network that is the primary one of some pods and a secondary one
// of others counts as two, since different policies apply to the two.
type network struct {
	name    string
	primary bool
	pods    map[types.NamespacedName][]endpoint
	*addressBook
	input policy.Input
}

// addressBook has the addresses of the pods on this node, as the ledger has them. All primary networks of pods share one.
type addressBook struct {
	addresses map[types.NamespacedName][]netip.Addr
	holders   map[netip.Addr]holder
}

// holder has an address. index is that of its guarded host end; 0 without guard.
type holder struct {
	pod   types.NamespacedName
	index int
}

func newAddressBook() *addressBook {
	return &addressBook{make(map[types.NamespacedName][]netip.Addr), make(map[netip.Addr]holder)}
}

// setAddresses corrects the addresses of the pods on this node by the ledger. The kubelet reports a new address later, and may still report
// one that another pod has by now.
func (n *network) setAddresses() {
	for i, p := range n.input.Pods {
		if p.HostNetwork {
			continue
		}
		kept := slices.DeleteFunc(slices.Clone(p.Addresses), func(addr netip.Addr) bool {
			h, ok := n.holders[addr]
			return ok && h.pod != p.Name && !slices.Contains(n.addresses[p.Name], addr)
		})
		if len(kept) == 0 {
			kept = n.addresses[p.Name]
		}
		n.input.Pods[i].Addresses = kept
	}
}

// setMachines sets policy.Input.MachineAddresses. pods are those of the attachments. A launcher lists its addresses beyond its DEL,
// until the kubelet reports its end.
func (t *Task) setMachines(networks map[string]*network, attachments []ipam.AttachmentRecord, pods []types.NamespacedName) {
	machines := make(map[types.NamespacedName][]netip.Addr)
	for i, pod := range pods {
		if a := attachments[i]; !a.Machine.IsZero() {
			machines[pod] = append(machines[pod], a.Addresses...)
		}
	}
	for _, n := range networks {
		for _, pod := range n.input.Pods {
			if last := t.machines[pod.Name]; last != nil && machines[pod.Name] == nil {
				machines[pod.Name] = last
			}
		}
		n.input.MachineAddresses = machines
	}
	t.machines = machines
}

// group returns the networks of attachments, by name and, for primary networks of pods, interface. indexes are those of guarded host ends.
func group(attachments []ipam.AttachmentRecord, indexes []int, pods []types.NamespacedName) map[string]*network {
	out, first := make(map[string]*network), newAddressBook()
	for i, a := range attachments {
		key, primary := a.Attachment.Network, a.Attachment.IfName == client.PrimaryInterface
		if primary {
			key += " " + client.PrimaryInterface
		}
		n := out[key]
		if n == nil {
			n = &network{name: a.Attachment.Network, primary: primary, pods: make(map[types.NamespacedName][]endpoint), addressBook: first}
			if !primary {
				n.addressBook = newAddressBook()
			}
			out[key] = n
		}
		if pods != nil { // else they are not known
			n.pods[pods[i]] = append(n.pods[pods[i]], endpoint{a.Attachment, indexes[i], indexes[i] == 0 && a.Shared.Guard})
			n.addresses[pods[i]] = append(n.addresses[pods[i]], a.Addresses...)
			for _, addr := range a.Addresses {
				n.holders[addr] = holder{pods[i], indexes[i]}
			}
		}
	}
	return out
}

// attachments returns those of this node, and for each the index of its guarded host end; 0 if it has none. The ledger has no addresses
// of other IPAM plugins; they are added as guard knows them.
func (t *Task) attachments(ctx context.Context, now *state.Snapshot, h *rtnl.Handle, loaded bool) (all []ipam.AttachmentRecord, indexes []int, err error) {
	all, indexes = slices.Clone(now.Ledger.Attachments), make([]int, len(now.Ledger.Attachments))
	if !loaded {
		return all, indexes, nil
	}
	var incomplete []int
	for i, a := range all {
		end, exists := now.Host.HostEnd(a.Attachment)
		if !exists {
			continue
		}
		if !t.guarded[end.Index] {
			program, _, err := h.FilterProgram(end.Index, false)
			if err != nil {
				return nil, nil, err
			}
			if program == 0 {
				continue
			}
			t.guarded[end.Index] = true
		}
		if indexes[i] = end.Index; len(a.Addresses) == 0 {
			incomplete = append(incomplete, i)
		}
	}
	if len(incomplete) == 0 {
		return all, indexes, nil
	}
	g, err := guard.Open(ctx, t.Ledger.RunDir())
	if err != nil {
		return nil, nil, err
	}
	defer g.Close()
	for _, i := range incomplete {
		addrs, err := g.Addresses(indexes[i])
		if err != nil {
			return nil, nil, err
		}
		all[i].Addresses = slices.DeleteFunc(addrs, netip.Addr.IsLinkLocalUnicast)
	}
	return all, indexes, nil
}
