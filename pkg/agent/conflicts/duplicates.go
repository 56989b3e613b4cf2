package conflicts

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/acd"
	"github.com/underlay-cni/underlay/pkg/agent/containerd"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

const (
	// confirmInterval is how often a duplicate is probed while the other machine answers. Else it is minInterval.
	confirmInterval = 5 * time.Second
	// maxUnanswered probes in a row end a duplicate; RFC 5227 sends as many.
	maxUnanswered = 3
	// namesTimeout is how long containerd may take to return the names of containers.
	namesTimeout = 2 * time.Second
)

// addressOf is an address of an attachment.
type addressOf struct {
	attachment ipam.AttachmentID
	addr       netip.Addr
}

// duplicate is an address that another machine on the link uses, too.
type duplicate struct {
	record ipam.AttachmentRecord
	// mac of the other machine, which has not answered the last unanswered probes. due is when the next one is.
	mac        string
	unanswered int
	due        time.Time
}

// confirmDuplicates probes the duplicates that are due, and ends those whose container or other machine is gone.
func (t *Task) confirmDuplicates(ctx context.Context, h *rtnl.Handle) {
	t.mu.Lock()
	known := maps.Clone(t.duplicates)
	t.mu.Unlock()
	attachments, due := t.State.Snapshot().Ledger.Attachments, make(map[string][]addressOf) // no older than the duplicates
	for key, d := range known {
		if !slices.ContainsFunc(attachments, d.record.SameVersion) {
			t.setDuplicate(key, nil)
		} else if !time.Now().Before(d.due) {
			device := parentOf(h, d.record).Name
			due[device] = append(due[device], key)
		}
	}
	for device, keys := range due {
		var addresses []netip.Addr
		for _, key := range keys {
			addresses = append(addresses, key.addr)
		}
		var found []acd.Conflict
		var err error
		if device != "" { // else the containers have lost their links
			found, err = t.probe(ctx, device, addresses)
		}
		if t.errs.Warn("cannot probe duplicate addresses", err, "interface", device); err != nil {
			continue
		}
		for _, key := range keys {
			d := known[key]
			d.unanswered++
			if slices.ContainsFunc(found, func(c acd.Conflict) bool { return c.Addr == key.addr && c.MAC.String() == d.mac }) {
				d.unanswered, d.due = 0, time.Now().Add(confirmInterval)
			}
			if d.unanswered < maxUnanswered {
				t.setDuplicate(key, &d)
			} else {
				t.setDuplicate(key, nil)
			}
		}
	}
}

// setDuplicate replaces a duplicate; nil ends it, and the next announcement of its address counts again.
func (t *Task) setDuplicate(key addressOf, d *duplicate) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if d != nil {
		t.duplicates[key] = *d
		return
	}
	delete(t.duplicates, key)
	maps.DeleteFunc(t.ignored, func(c announcement, _ time.Time) bool { return c.addr == key.addr })
}

// status returns the duplicates, and the addresses of containers in blocks of other nodes, as problems.
func (t *Task) status(ctx context.Context, now *state.Snapshot) (out state.Status) {
	t.mu.Lock()
	duplicates := maps.Clone(t.duplicates)
	t.mu.Unlock()
	out.Again, out.Conflicts = maxInterval, &state.Conflicts{}
	for _, d := range duplicates {
		out.Again = min(out.Again, max(minInterval, time.Until(d.due)))
	}
	names := namer{read: t.Containerd, last: t.names, used: make(map[string]string)}
	for _, a := range now.Ledger.Attachments {
		for _, addr := range a.Addresses {
			b, foreign := foreignBlock(now, a, addr)
			d, duplicated := duplicates[addressOf{a.Attachment, addr}]
			if !foreign && !duplicated {
				continue
			}
			c := v1alpha1.AddressConflict{Address: v1alpha1.IP(addr.String()), Network: a.Attachment.Network, UsedBy: names.of(ctx, a),
				OtherMAC: v1alpha1.MAC(d.mac)}
			if foreign {
				c.OtherNode = hostname(now, b.Node)
				text := fmt.Sprintf("%s has the address %s, which belongs to host %s", c.UsedBy, addr, c.OtherNode)
				if b.CIDR.IsSingleIP() && b.InUse && b.Owner != "" {
					text += " and is used there by " + owner(b.Owner)
				}
				out.Problem("DuplicateAddress", text, fmt.Sprintf("restart %s, so that it gets another address", c.UsedBy))
			} else {
				out.Problem("DuplicateAddress",
					fmt.Sprintf("%s has the address %s on network %s, which the machine with the MAC address %s uses, too", c.UsedBy, addr, c.Network, d.mac),
					"find that MAC address on the switch, and stop one of the two; then keep the address out of the range or of DHCP")
			}
			out.Conflicts.Addresses = append(out.Conflicts.Addresses, c)
		}
	}
	t.names = names.used
	return out
}

// foreignBlock returns the block of another node that an address of an attachment is in.
func foreignBlock(now *state.Snapshot, a ipam.AttachmentRecord, addr netip.Addr) (_ datastore.BlockSpec, found bool) {
	if now.Membership != nil {
		for _, b := range now.Membership.Conflicts {
			if b.Pool == a.PoolUID && b.CIDR.Contains(addr) {
				return b, true
			}
		}
	}
	return datastore.BlockSpec{}, false
}

func hostname(now *state.Snapshot, id datastore.NodeID) string {
	for _, n := range now.Cluster.Nodes {
		if n.Name == string(id) {
			return cmp.Or(n.Hostname, n.Name)
		}
	}
	return string(id)
}

// owner describes the owner of an address: namespace/name of a pod, or the name of a container.
func owner(name string) string {
	if strings.Contains(name, "/") {
		return "pod " + name
	}
	return "container " + name
}

// namer describes containers. It asks containerd at most once, and only for names that the last sync did not have.
type namer struct {
	read       func(context.Context) (containerd.Inventory, error)
	inventory  containerd.Inventory
	last, used map[string]string // by ID
}

func (n *namer) of(ctx context.Context, a ipam.AttachmentRecord) string {
	id := a.Attachment.ContainerID
	if a.Owner != "" && a.Owner != id {
		return owner(a.Owner)
	}
	if n.last[id] == "" && n.read != nil {
		ctx, cancel := context.WithTimeout(ctx, namesTimeout)
		defer cancel()
		n.inventory, _ = n.read(ctx) // the host may have no containerd
		n.read = nil
	}
	n.used[id] = cmp.Or(n.last[id], n.inventory.NameOf(id))
	return owner(n.used[id])
}
