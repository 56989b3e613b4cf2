// Package nftables writes all nftables tables of the plugins and the agent. It speaks netlink, and needs no program nft.
//
// A Reconciler keeps the agent's table "underlay" as it is desired: packets from and to our prefixes are accepted and marked,
// those that leave the cluster are masqueraded, and VXLAN is accepted from known VTEPs only. The table is one object: it is
// compared as a whole, and the differences are written in one transaction. If only elements of named sets differ, only those
// are written, else the table is recreated.
//
// Masquerade adds a table for each subnet that is masqueraded without an agent.
//
// Tables of others are changed only by BlockingChain.Fix.
package nftables

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/reconciler"
)

// Ruleset is the desired state. The zero value means no table. Prefixes have no host bits set.
type Ruleset struct {
	// Forward are the prefixes of all pools. Packets from and to them are accepted and marked,
	// unless SkipForwardMark is set: if no chain drops forwarded packets, the rules only cost time.
	Forward         []netip.Prefix
	SkipForwardMark bool
	// Masquerade are the prefixes whose packets get an address of this host as their source (SNAT) when they
	// leave the cluster. Packets to Forward, to Nodes and to multicast groups do not.
	Masquerade []netip.Prefix
	// Nodes are the addresses of hosts that have routes to the containers.
	Nodes []netip.Addr
	// Services are the ranges of Kubernetes Services. Packets to them from ServiceClients get an address of this host as
	// their source, so that the answer comes back to it: only this host knows which Service they were for. Containers with guard keep
	// their address if the packets leave by their parent. Packets of these connections are accepted and marked like those of Forward.
	Services, ServiceClients []netip.Prefix
	// ServiceAddresses are the part of Services that real machines may have, too. Packets to them that this host does not
	// translate keep their source. The machine answers directly, so conntrack sees one direction only.
	ServiceAddresses []netip.Prefix
	// Guarded are the addresses of this host's containers with guard among ServiceClients. Their answers to translated connections come
	// back to the host, so packets to them need no other source.
	Guarded []netip.Addr
	// HostShims lead to containers that reach this host at one address only. Packets that leave by a shim after DNAT get that
	// address as their source. HostShims have an effect only with Services.
	HostShims []HostShim
	// VNIs accept VXLAN packets, at the UDP Ports, from VTEPs only. Other VXLAN devices at the same
	// port, such as flannel's, have VNIs of their own.
	VNIs  []int
	Ports []uint16
	VTEPs []netip.Addr
}

// HostShim is an interface of the host, and the address that containers behind it know.
type HostShim struct {
	Name    string
	Address netip.Addr
}

// outermost are the prefixes that are in no other, sorted. The kernel refuses sets with
// overlapping ones.
func outermost(prefixes []netip.Prefix) (out []netip.Prefix) {
	sorted := slices.SortedFunc(slices.Values(prefixes), func(a, b netip.Prefix) int {
		return cmp.Or(a.Addr().Compare(b.Addr()), cmp.Compare(a.Bits(), b.Bits()))
	})
	for _, p := range sorted {
		if n := len(out); n == 0 || !out[n-1].Overlaps(p) {
			out = append(out, p)
		}
	}
	return out
}

// Config of a Reconciler.
type Config struct {
	// Netns is the namespace; nil means that of the calling thread. It has to stay open.
	Netns *netns.NS
	reconciler.Options
}

// Reconciler keeps the table.
type Reconciler struct {
	core *reconciler.Reconciler[struct{}, table]
}

// New returns a Reconciler. The error wraps ErrUnsupported if the kernel has no nftables. It writes nothing before the first
// Apply.
func New(cfg Config) (*Reconciler, error) {
	h, err := openHost(cfg.Netns)
	if err != nil {
		return nil, fmt.Errorf("nftables: %w", err)
	}
	return &Reconciler{reconciler.New(h, cfg.Options)}, nil
}

// Apply sets the desired state and writes what differs; Run keeps it from then on. After an error
// the table is as before.
func (r *Reconciler) Apply(ctx context.Context, desired Ruleset) error {
	var all []reconciler.Desired[table]
	if t := desired.table(); t != (table{}) {
		all = append(all, reconciler.Desired[table]{Object: t})
	}
	return r.core.Apply(ctx, all)
}

// SetGuarded is Apply for a Ruleset that differs from the last one only in Guarded. It does not read the table, which takes 0.1 s
// with 4,096 ServiceAddresses.
func (r *Reconciler) SetGuarded(ctx context.Context, addrs []netip.Addr) error {
	return r.core.Amend(ctx, struct{}{}, func(t table) table {
		if strings.Contains(t.frame, setLine(guardedSet+ipv4().suffix)) {
			t.guarded = newTable(nil, Ruleset{Guarded: addrs}.elements()).guarded
		}
		return t
	})
}

// Run keeps the desired state until ctx ends.
func (r *Reconciler) Run(ctx context.Context) error { return r.core.Run(ctx) }

// Err returns why the table is not as desired; nil if it is.
func (r *Reconciler) Err() error {
	err := r.core.Err()
	for _, s := range r.core.Status() {
		err = errors.Join(err, s.Err)
	}
	return err
}

// Counts returns the counters since the start.
func (r *Reconciler) Counts() reconciler.Counts { return r.core.Counts() }

// Close releases what New has opened. The table stays.
func (r *Reconciler) Close() { r.core.Close() }
