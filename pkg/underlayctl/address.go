package underlayctl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/dhcp"
)

func (a *app) addressGroup() *cobra.Command {
	return newGroup("address", "Show and release the IP addresses of this node", a.addressHistory(), a.addressList(), a.addressRelease(), a.addressShow())
}

func (a *app) addressList() *cobra.Command {
	var pool, state, network string
	c := &cobra.Command{
		Use:   "list",
		Short: "List the addresses that are not free",
		Long: `List the addresses of this node that are not free. For the reservations of a cluster
pool, see: underlayctl block list

For an address from a DHCP server, POOL is its network and UNTIL the end of its lease;
-o wide adds the server.`,
		Example: "  underlayctl address list --pool lan --state allocated",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			switch ipam.State(state) {
			case "", ipam.Allocated, ipam.Cooldown, ipam.Reserved, ipam.Quarantined:
			default:
				return usageErrorf("--state: %q is none of allocated, cooldown, reserved, quarantined", state)
			}
			all, err := client.Host().Addresses(cmd.Context())
			if err != nil {
				return err
			}
			attachments, err := client.Host().Attachments(cmd.Context(), network)
			if err != nil {
				return err
			}
			servers := make(map[ipam.AttachmentID]netip.Addr)
			for _, at := range attachments {
				if at.Lease.IsBound() {
					servers[at.Attachment] = at.Lease.Server
				}
			}
			views, now := []addressView{}, time.Now()
			for _, r := range all {
				if !r.Expired(now) && (pool == "" || r.Pool == pool) && (state == "" || string(r.ShownState()) == state) && (network == "" || r.Attachment.Network == network) {
					v := addressView{AddressRecord: r}
					if v.State = r.ShownState(); !r.LeaseEnd.IsZero() {
						v.Server = servers[r.Attachment]
					}
					views = append(views, v)
				}
			}
			return a.print(cmd, views, func(t *table) {
				row := func(cells ...any) {
					if a.output != asWide {
						cells = cells[:len(cells)-1]
					}
					t.Row(cells...)
				}
				row("ADDRESS", "POOL", "STATE", "CONTAINER", "IFNAME", "MAC", "OWNER", "SINCE", "UNTIL", "DHCP SERVER")
				for _, v := range views {
					row(v.Address, v.Pool, v.State, shortID(v.Attachment.ContainerID), v.Attachment.IfName, v.MAC, shortID(v.Owner), v.Since,
						cmp.Or(v.LeaseEnd, v.Until), v.Server)
				}
			})
		},
	}
	c.Flags().StringVar(&pool, "pool", "", "only addresses of this `pool`")
	c.Flags().StringVar(&state, "state", "", "only addresses in this `state`: allocated, cooldown, reserved or quarantined")
	c.Flags().StringVar(&network, "network", "", "only addresses of attachments to this `network`")
	return c
}

// addressView is an address, and its attachment if it is allocated.
type addressView struct {
	ipam.AddressRecord
	Netns ipam.Netns `json:"netns,omitzero"`
	// NetnsGone: the network namespace no longer exists.
	NetnsGone bool   `json:"netnsGone,omitempty"`
	Runtime   string `json:"runtime,omitempty"`
	// Node that has the address, if it is not this one.
	Node datastore.NodeID `json:"node,omitempty"`
	// Server is the DHCP server that has leased it.
	Server netip.Addr `json:"server,omitzero"`
}

func (a *app) addressShow() *cobra.Command {
	var pool string
	c := &cobra.Command{
		Use:     "show ADDRESS",
		Short:   "Show an address, here or on another node",
		Example: "  underlayctl address show 192.0.2.10",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			addr, err := parseAddr(args[0])
			if err != nil {
				return err
			}
			v, found, err := a.findAddress(cmd, pool, addr)
			if err == nil && !found {
				v, found, err = a.findRemoteAddress(cmd, pool, addr)
			}
			if err != nil {
				return err
			}
			if !found {
				return fmt.Errorf("address %s is free", addr)
			}
			v.State = v.ShownState()
			return a.print(cmd, v, func(t *table) {
				t.Field("Address", v.Address)
				t.Field("Pool", v.Pool)
				t.Field("Gateway", v.Gateway)
				t.Field("State", v.State)
				t.Field("Reason", v.Reason)
				t.Field("Node", v.Node)
				t.Field("Network", v.Attachment.Network)
				t.Field("Container", v.Attachment.ContainerID)
				t.Field("Interface", v.Attachment.IfName)
				t.Field("MAC", v.MAC)
				t.Field("Namespace", netnsText(v.Netns, v.NetnsGone))
				t.Field("Runtime", v.Runtime)
				t.Field("Owner", v.Owner)
				if !v.Reservation.IsZero() {
					t.Field("Reserved for", v.Reservation.Interface+" of "+v.Owner)
				}
				t.Field("Since", v.Since)
				t.Field("Until", v.Until)
				t.Field("Lease ends", v.LeaseEnd)
				t.Field("DHCP server", v.Server)
			})
		},
	}
	c.Flags().StringVar(&pool, "pool", "", poolUsage)
	return c
}

// poolUsage describes the flag of commands about one address.
const poolUsage = "`name` of the pool, if several pools have the address"

func netnsText(n ipam.Netns, gone bool) string {
	if gone {
		return n.Path + " (gone)"
	}
	return n.Path
}

// findAddress looks an address up in the ledger. If several pools have it, pool has to name one of them, unless a container uses it in only
// one.
func (a *app) findAddress(cmd *cobra.Command, pool string, addr netip.Addr) (v addressView, found bool, err error) {
	l := client.Host()
	all, err := l.Addresses(cmd.Context())
	if err != nil {
		return v, false, err
	}
	var records, others []ipam.AddressRecord
	for _, r := range all {
		switch {
		case r.Address.Addr() != addr, pool != "" && r.Pool != pool, r.Expired(time.Now()):
		case r.State == ipam.Allocated:
			records = append(records, r)
		default:
			others = append(others, r)
		}
	}
	if len(records) == 0 {
		records = others
	}
	if len(records) > 1 {
		return v, false, severalPools(cmd, addr, records[0].Pool, records[1].Pool)
	}
	if len(records) == 0 {
		return v, false, nil
	}
	if v.AddressRecord = records[0]; v.State != ipam.Allocated {
		return v, true, nil
	}
	at, _, _, err := l.Attachment(cmd.Context(), v.Attachment)
	if err != nil {
		return v, true, err
	}
	if v.Netns, v.Runtime = at.Netns, at.Runtime; at.Lease.IsBound() {
		v.Server = at.Lease.Server
	}
	gone, _, err := ledger.FindMissing([]ipam.AttachmentRecord{at})
	v.NetnsGone = gone[at.Attachment]
	return v, true, err
}

// severalPools is the error for an address that two pools have.
func severalPools(cmd *cobra.Command, addr netip.Addr, one, other string) error {
	err := fmt.Errorf("address %s is in the pools %q and %q", addr, one, other)
	if cmd.Flags().Lookup("pool") != nil {
		err = withHint(err, "name one of them with --pool")
	}
	return err
}

// findRemoteAddress looks for the other node that uses an address or, if only that node knows, holds its block. If the address is reserved for
// its last owner, Node is "". pool is as for findAddress.
func (a *app) findRemoteAddress(cmd *cobra.Command, pool string, addr netip.Addr) (v addressView, found bool, err error) {
	err = a.withDatastore(func(c datastore.Client) error {
		pools, err := c.Pools(cmd.Context())
		if err = skipInvalid(cmd, err); err != nil {
			return err
		}
		for _, p := range pools {
			loaded, err := p.IPAM()
			if err != nil || pool != "" && p.Name != pool {
				continue
			}
			b, err := c.Block(cmd.Context(), p.Name, loaded.BlockOf(addr))
			if errors.Is(err, datastore.ErrNotFound) {
				continue
			}
			if err != nil {
				return err
			}
			if b.Node == a.conf.Node && b.Reservation.IsZero() || b.Node != "" && !b.InUse && b.Reservation.IsZero() {
				continue // it is free: the ledger has no record of it, or it is a spare
			}
			if found {
				return severalPools(cmd, addr, v.Pool, p.Name)
			}
			found = true
			v = addressView{Node: b.Node, AddressRecord: ipam.AddressRecord{Pool: p.Name, PoolUID: p.UID, Address: netip.PrefixFrom(addr, addr.BitLen()), Owner: b.Owner,
				MAC: cmp.Or(b.MAC, b.Reservation.MAC), Reservation: b.Reservation}}
			if b.Node == "" {
				v.State, v.Since = ipam.Cooldown, b.ReservedAt
			}
		}
		return nil
	})
	if errors.Is(err, errNoDatastore) {
		err = nil
	}
	return v, found, err
}

func (a *app) addressHistory() *cobra.Command {
	var when string
	c := &cobra.Command{
		Use:   "history ADDRESS",
		Short: "Show which containers of this node had an address, and when",
		Long: `Show which containers of this node had an address, the oldest first, as far back as
the audit log goes: /var/log/underlay/audit.jsonl and audit.jsonl.1.

If a container had the address before the log begins, SINCE is the time of the first
line. If a reboot ended the container, UNTIL is the time of the reboot or later.`,
		Example: "  underlayctl address history 192.0.2.10 --at 14:05",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			addr, err := parseAddr(args[0])
			if err != nil {
				return err
			}
			var at time.Time
			if when != "" {
				if at, err = parseTime(when, time.Now()); err != nil {
					return err
				}
			}
			all, err := client.Host().History(cmd.Context(), addr)
			if err != nil {
				return err
			}
			entries := []ipam.HistoryEntry{}
			for _, h := range all {
				if at.IsZero() || !h.Since.After(at) && (h.Until.IsZero() || h.Until.After(at)) {
					entries = append(entries, h)
				}
			}
			return a.print(cmd, entries, func(t *table) {
				if len(entries) == 0 {
					t.Line("no container of this node is known to have had %s", addr)
					return
				}
				t.Row("SINCE", "UNTIL", "POOL", "NETWORK", "CONTAINER", "IFNAME", "OWNER", "MAC", "NETNS")
				for _, h := range entries {
					t.Row(h.Since, h.Until, h.Pool, h.Attachment.Network, shortID(h.Attachment.ContainerID), h.Attachment.IfName, shortID(h.Owner), h.MAC, h.Netns)
				}
			})
		},
	}
	c.Flags().StringVar(&when, "at", "", "only who had it at this `time`: 14:05 (in the last 24 hours), \"2026-01-02 14:05\", or RFC 3339. The first two are local time, which is UTC in the agent's pod")
	return c
}

// parseTime reads a point in time as people write it, in the time zone of now.
func parseTime(s string, now time.Time) (time.Time, error) {
	if t, err := time.Parse(time.RFC3339, s); err == nil {
		return t, nil
	}
	for _, layout := range []string{"2006-01-02 15:04:05", "2006-01-02 15:04"} {
		if t, err := time.ParseInLocation(layout, s, now.Location()); err == nil {
			return t, nil
		}
	}
	for _, layout := range []string{"15:04:05", "15:04"} {
		t, err := time.Parse(layout, s)
		if err != nil {
			continue
		}
		day := time.Date(now.Year(), now.Month(), now.Day(), t.Hour(), t.Minute(), t.Second(), 0, now.Location())
		if day.After(now) {
			day = day.AddDate(0, 0, -1)
		}
		return day, nil
	}
	return time.Time{}, usageErrorf(`--at: %q is not a time such as 14:05, "2026-01-02 14:05" or 2026-01-02T14:05:00Z`, s)
}

func (a *app) addressRelease() *cobra.Command {
	var force bool
	var pool string
	c := &cobra.Command{
		Use:   "release ADDRESS...",
		Short: "Release addresses of containers that are gone, or end a cooldown, quarantine or reservation",
		Long: `Release addresses of containers that are gone, which then go through the cooldown
of their pool, or end the cooldown or quarantine of others, which are free at once.
The command also ends the reservation of an address that no container has. An address
from a DHCP server goes back to the server; that of a virtual machine stays leased to it.`,
		Example: "  underlayctl address release 192.0.2.10",
		Args:    cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			var addrs []netip.Addr
			for _, s := range args {
				addr, err := parseAddr(s)
				if err != nil {
					return err
				}
				addrs = append(addrs, addr)
			}
			released := []ipam.AddressRecord{}
			var err error
			for _, addr := range addrs {
				var r ipam.AddressRecord
				if r, err = a.release(cmd, pool, addr, force); err != nil {
					break
				}
				released = append(released, r)
			}
			return errors.Join(a.print(cmd, released, func(t *table) {
				for _, r := range released {
					t.Line("released %s, which was %s", r.Address.Addr(), r.Description())
				}
			}), err)
		},
	}
	c.Flags().BoolVar(&force, "force", false, "even if the container is running: it goes on using the address")
	c.Flags().StringVar(&pool, "pool", "", poolUsage)
	return c
}

func (a *app) release(cmd *cobra.Command, pool string, addr netip.Addr, force bool) (ipam.AddressRecord, error) {
	v, found, err := a.findAddress(cmd, pool, addr)
	if err == nil && !found {
		return a.releaseReserved(cmd, pool, addr)
	}
	if err != nil {
		return v.AddressRecord, err
	}
	leased := !v.LeaseEnd.IsZero()
	if v.State == ipam.Allocated && !v.NetnsGone && (!force || leased) {
		err := fmt.Errorf("address %s is %s, whose namespace %s exists", addr, v.Description(), v.Netns.Path)
		if leased {
			return v.AddressRecord, withHint(err, "stop the container, which gives the lease back to the DHCP server; --force does not apply to a lease")
		}
		return v.AddressRecord, withHint(err, "stop the container, which releases the address; with --force others get it while the container uses it")
	}
	if v.State == ipam.Cooldown && v.Reservation.Instance != "" { // the ledger would free it under the pod of another node
		if err := a.withDatastore(func(c datastore.Client) error { return endReservation(cmd.Context(), c, v.AddressRecord) }); err != nil {
			return v.AddressRecord, err
		}
	}
	l := client.Host()
	defer l.Notify()
	if leased {
		at, _, _, err := l.Attachment(cmd.Context(), v.Attachment)
		if err == nil {
			err = l.ReleaseAddress(cmd.Context(), v.AddressRecord)
		}
		if err == nil {
			err = dhcp.Release(at)
		}
		return v.AddressRecord, err
	}
	if err := l.ReleaseAddress(cmd.Context(), v.AddressRecord); err != nil || v.State != ipam.Cooldown || v.PoolUID == "" || v.Reservation.IsZero() {
		return v.AddressRecord, err
	}
	// The agent would write this, too, but not if the node is switched off now.
	return v.AddressRecord, a.withDatastore(func(c datastore.Client) error { return endReservation(cmd.Context(), c, v.AddressRecord) })
}

// endReservation removes the reservation from the block of an address that no container uses.
func endReservation(ctx context.Context, c datastore.Client, r ipam.AddressRecord) error {
	for {
		b, err := c.Block(ctx, r.Pool, netip.PrefixFrom(r.Address.Addr(), r.Address.Addr().BitLen()))
		switch {
		case errors.Is(err, datastore.ErrNotFound), err == nil && (b.Reservation.IsZero() || b.Owner != r.Owner):
			return nil
		case err != nil:
		case b.Standby != "":
			err := fmt.Errorf("address %s is in a live migration of %s, between nodes %s and %s", r.Address.Addr(), b.Owner, b.Node, b.Standby)
			return withHint(err, "stop the virtual machine, or delete a node that is switched off for good")
		case b.Node == "":
			err = c.DeleteBlock(ctx, b)
		default:
			b.Owner, b.Reservation = "", ipam.Reservation{}
			_, err = c.UpdateBlock(ctx, b)
		}
		if !errors.Is(err, datastore.ErrConflict) {
			return err
		}
	}
}

// releaseReserved ends the reservation of an address that the ledger does not have.
func (a *app) releaseReserved(cmd *cobra.Command, pool string, addr netip.Addr) (ipam.AddressRecord, error) {
	v, found, err := a.findRemoteAddress(cmd, pool, addr)
	switch {
	case err != nil:
	case !found:
		err = fmt.Errorf("address %s is free", addr)
	case v.Node != "" && v.Node != a.conf.Node:
		err = withHint(fmt.Errorf("address %s belongs to node %s", addr, v.Node), "run this command there")
	default:
		err = a.withDatastore(func(c datastore.Client) error { return endReservation(cmd.Context(), c, v.AddressRecord) })
	}
	return v.AddressRecord, err
}

// parseAddr reads an address, also with the prefix length that lists show.
func parseAddr(s string) (netip.Addr, error) {
	if p, err := netip.ParsePrefix(s); err == nil {
		if p == p.Masked() && !p.IsSingleIP() {
			return netip.Addr{}, usageErrorf("%s is a subnet; give one address", p)
		}
		return p.Addr().Unmap(), nil
	}
	addr, err := netip.ParseAddr(s)
	if err != nil || addr.Zone() != "" {
		return netip.Addr{}, usageErrorf("%q is not an IP address", s)
	}
	return addr.Unmap(), nil
}
