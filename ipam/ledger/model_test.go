package ledger

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/underlay-cni/underlay/ipam"
)

// place is an address of a tenant.
type place struct {
	tenant string
	addr   netip.Addr
}

// model is a simple implementation of the documented behaviour, with maps and full scans.
// It does not choose addresses, but checks the ledger's choice.
type model struct {
	now         time.Time
	addresses   map[place]ipam.AddressRecord
	attachments map[ipam.AttachmentID]ipam.AttachmentRecord
	pools       map[string]ipam.Pool
	blocks      map[string]map[netip.Prefix]claimedBlock // by UID of the pool
}

func (m *model) clone() model {
	c := *m
	c.addresses, c.attachments = maps.Clone(m.addresses), maps.Clone(m.attachments)
	return c
}

// blockOf returns the block that contains an address.
func (m *model) blockOf(at place) (claimedBlock, bool) {
	for uid, blocks := range m.blocks {
		for cidr, b := range blocks {
			if cidr.Contains(at.addr) && m.pools[ipam.Pool{UID: uid}.ID()].Tenant == at.tenant {
				return b, true
			}
		}
	}
	return claimedBlock{}, false
}

func (m *model) mayAllocate(p ipam.Pool, a netip.Addr) bool {
	b, claimed := m.blockOf(place{p.Tenant, a})
	return p.UID == "" || claimed && b.PoolUID == p.UID && !b.Releasing
}

func (m *model) release(r ipam.AttachmentRecord, req ipam.ReleaseRequest) {
	delete(m.attachments, r.Attachment)
	for _, a := range r.Addresses {
		at := place{r.Tenant, a}
		old := m.addresses[at]
		delete(m.addresses, at)
		p := m.pools[ipam.Pool{Name: old.Pool, UID: old.PoolUID}.ID()]
		b, claimed := m.blockOf(at)
		if claimed {
			p = m.pools[ipam.Pool{UID: b.PoolUID}.ID()]
			b.IdleSince = m.now
			m.blocks[b.PoolUID][b.CIDR] = b
		}
		next := old
		next.Pool, next.PoolUID, next.Since = p.Name, p.UID, m.now
		cooldown := p.Cooldown
		if !p.Sticky {
			next.Reservation = ipam.Reservation{}
		}
		reserved := !next.Reservation.IsZero()
		if reserved {
			cooldown, next.Reservation.Used = max(cooldown, p.StickyFor), old.Reservation.Used || !req.Rollback
		} else if old.Requested {
			cooldown = max(cooldown, 24*time.Hour)
		}
		switch c := slices.IndexFunc(req.Conflicts, func(c ipam.Conflict) bool { return c.Address == a }); {
		case !claimed && old.PoolUID != "" || b.Releasing:
			continue
		case c >= 0 && !(reserved && old.Reservation.Used):
			next.State, next.Until, next.Reason, next.Reservation = ipam.Quarantined, m.now.Add(p.Quarantine), req.Conflicts[c].Reason, ipam.Reservation{}
		case cooldown == 0 || req.Rollback && !reserved && !old.Requested:
			continue
		default:
			next.State, next.Until = ipam.Cooldown, m.now.Add(cooldown)
		}
		m.addresses[at] = next
	}
}

// allocate returns the addresses that may be allocated from each range set, or the type
// of the expected error. keeps means that the attachment already has them.
func (m *model) allocate(req ipam.AllocateRequest) (may [][]netip.Addr, keeps bool, want error) {
	if old, ok := m.attachments[req.Attachment]; ok {
		keeps = len(old.Addresses) == len(req.Pool.RangeSets) && (len(old.Addresses) == 0 || old.Tenant == req.Pool.Tenant)
		for i, a := range old.Addresses {
			if keeps {
				set, _, usable := req.Pool.FindRequested(a)
				keeps = usable && set == i // the model's pools have IPv4 first
			}
		}
		for _, a := range req.Addresses {
			keeps = keeps && slices.Contains(old.Addresses, a)
		}
		if keeps {
			for _, a := range old.Addresses {
				may = append(may, []netip.Addr{a})
			}
			return may, true, nil
		}
		m.release(old, ipam.ReleaseRequest{})
	}
	may = make([][]netip.Addr, len(req.Pool.RangeSets))
	for _, a := range req.Addresses {
		set, _, ok := req.Pool.FindRequested(a)
		r := m.addresses[place{req.Pool.Tenant, a}]
		free := r.State == "" || r.Expired(m.now) || r.State == ipam.Cooldown && !m.ofOther(r, req)
		_, inRange := req.Pool.Find(a)
		unchecked := !inRange && req.Owner != "" && r.Owner != req.Owner && !req.AgentAsked
		switch {
		case !ok || may[set] != nil:
			return nil, false, &ipam.FieldError{}
		case !free || slices.Contains(req.Exclude, a):
			return nil, false, &ipam.AddressInUseError{}
		case !m.mayAllocate(req.Pool, a), req.Pool.UID != "" && (unchecked || reserves(req)):
			return nil, false, &ipam.AskAgentError{}
		}
		may[set] = []netip.Addr{a}
	}
	for i, s := range req.Pool.RangeSets {
		if may[i] != nil {
			continue
		}
		if m.earlier(req, s) {
			return nil, false, &ipam.OwnerAddressError{}
		}
		own, others := m.choices(req, s)
		switch {
		case req.Pool.UID != "" && reserves(req): // the agent of the model reserves nothing
			return nil, false, &ipam.AskAgentError{}
		case own != nil:
			may[i] = own
		case others == nil && req.Pool.UID == "":
			return nil, false, &ipam.ExhaustedError{}
		case others == nil || m.inCooldown(req, others[0]):
			return nil, false, &ipam.AskAgentError{}
		default:
			may[i] = others
		}
	}
	return may, false, nil
}

// reserves reports whether the addresses of a request are reserved for it.
func reserves(req ipam.AllocateRequest) bool { return req.Pool.Sticky && req.Name != "" }

// isOwn reports whether a record has the reservation of a request.
func isOwn(r ipam.AddressRecord, req ipam.AllocateRequest) bool {
	return reserves(req) && r.Owner == req.Owner && r.Reservation.Interface == req.Attachment.IfName
}

// ofOther reports whether an address is reserved for another owner or, in a sticky pool, for another interface.
func (m *model) ofOther(r ipam.AddressRecord, req ipam.AllocateRequest) bool {
	return !r.Reservation.IsZero() && !r.Expired(m.now) && (r.Owner != req.Owner || req.Pool.Sticky && !isOwn(r, req))
}

// inCooldown reports whether an address is in cooldown, so that the cluster may have a better one.
func (m *model) inCooldown(req ipam.AllocateRequest, a netip.Addr) bool {
	r := m.addresses[place{req.Pool.Tenant, a}]
	return req.Pool.UID != "" && !req.AgentAsked && req.Pool.BlockOf(a).IsSingleIP() && r.State == ipam.Cooldown && !r.Expired(m.now) && r.Owner != ""
}

// earlier reports whether another container of the owner has an address from a range set of a sticky pool.
func (m *model) earlier(req ipam.AllocateRequest, s ipam.RangeSet) bool {
	for at, r := range m.addresses {
		_, usable := s.Find(at.addr)
		if usable && at.tenant == req.Pool.Tenant && r.State == ipam.Allocated && isOwn(r, req) {
			return true
		}
	}
	return false
}

// choices returns the addresses of a range set among which the ledger must choose: the
// owner's last ones, else the free ones, else those whose cooldown ends first.
func (m *model) choices(req ipam.AllocateRequest, s ipam.RangeSet) (own, others []netip.Addr) {
	owner := func(owner string, a ipam.AttachmentID) string {
		if owner != "" {
			return "pod " + owner
		}
		return "container " + a.ContainerID + " " + a.IfName
	}
	var free, first []netip.Addr
	var best ipam.AddressRecord
	var end time.Time
	for _, r := range s {
		for a := r.First; r.Contains(a); a = a.Next() {
			if !r.Usable(a) || slices.Contains(req.Exclude, a) || !m.mayAllocate(req.Pool, a) {
				continue
			}
			rec := m.addresses[place{req.Pool.Tenant, a}]
			if rec.State == "" {
				free = append(free, a)
				continue
			}
			if rec.State == ipam.Cooldown && owner(rec.Owner, rec.Attachment) == owner(req.Owner, req.Attachment) && !m.ofOther(rec, req) {
				same, bestSame := rec.Attachment.IfName == req.Attachment.IfName, best.Attachment.IfName == req.Attachment.IfName
				switch {
				case isOwn(best, req) && !isOwn(rec, req):
				case own == nil, isOwn(rec, req) && !isOwn(best, req), same && !bestSame, same == bestSame && rec.Since.After(best.Since):
					own, best = []netip.Addr{a}, rec
				case same == bestSame && rec.Since.Equal(best.Since):
					own = append(own, a)
				}
			}
			if rec.Expired(m.now) || rec.State == ipam.Cooldown && rec.Reservation.IsZero() {
				if first == nil || rec.Until.Before(end) {
					first, end = nil, rec.Until
				}
				if rec.Until.Equal(end) {
					first = append(first, a)
				}
			}
		}
	}
	if free != nil {
		return own, free
	}
	return own, first
}

// allocated records an allocation of the ledger.
func (m *model) allocated(out ipam.Allocation, req ipam.AllocateRequest) {
	r := out.Record
	if old, ok := m.attachments[r.Attachment]; ok && cmp.Equal(old, r, byValue) {
		return
	}
	if len(r.Addresses) > 0 || !r.Shared.IsEmpty() {
		m.attachments[r.Attachment] = r
	} else {
		delete(m.attachments, r.Attachment)
	}
	for _, a := range out.Addresses {
		var reservation ipam.Reservation
		if old := m.addresses[place{r.Tenant, a.Prefix.Addr()}]; isOwn(old, req) {
			reservation = old.Reservation
		} else if reserves(req) && req.Pool.UID == "" {
			reservation = ipam.Reservation{Kind: ipam.OwnerName, Interface: req.Attachment.IfName}
		}
		m.addresses[place{r.Tenant, a.Prefix.Addr()}] = ipam.AddressRecord{Pool: r.Pool, PoolUID: r.PoolUID, Tenant: r.Tenant, Address: a.Prefix,
			Gateway: a.Gateway, State: ipam.Allocated, Attachment: r.Attachment, Owner: r.Owner, MAC: r.MAC, Since: r.Since,
			Requested: slices.Contains(req.Addresses, a.Prefix.Addr()), Reservation: reservation}
	}
}

// agree compares the ledger with the model. Expired records may be missing.
func (m *model) agree(t *rapid.T, l *Ledger) {
	got := map[place]ipam.AddressRecord{}
	addresses, err := l.Addresses(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range addresses {
		got[place{r.Tenant, r.Address.Addr()}] = r
	}
	maps.DeleteFunc(m.addresses, func(at place, r ipam.AddressRecord) bool { return got[at].State == "" && r.Expired(m.now) })
	if diff := cmp.Diff(m.addresses, got, byValue); diff != "" {
		t.Fatalf("addresses (-model +ledger):\n%s", diff)
	}
	attachments := map[ipam.AttachmentID]ipam.AttachmentRecord{}
	all, err := l.Attachments(t.Context(), "")
	for _, r := range all {
		attachments[r.Attachment] = r
	}
	if diff := cmp.Diff(m.attachments, attachments, byValue); diff != "" || err != nil {
		t.Fatalf("attachments, %v (-model +ledger):\n%s", err, diff)
	}
	for uid := range m.blocks {
		m.agreeBlocks(t, l, m.pools[ipam.Pool{UID: uid}.ID()])
	}
	check(t, l)
}

func (m *model) agreeBlocks(t *rapid.T, l *Ledger, p ipam.Pool) {
	var want []ipam.BlockOnNode
	usage := make([]int, len(p.RangeSets))
	for _, b := range m.blocks[p.UID] {
		local := ipam.BlockOnNode{CIDR: b.CIDR, Claimed: true, Revision: b.Revision, Releasing: b.Releasing, IdleSince: b.IdleSince}
		for a := b.CIDR.Addr(); b.CIDR.Contains(a); a = a.Next() {
			r := m.addresses[place{p.Tenant, a}]
			inUse := r.State == ipam.Allocated || r.State == ipam.Quarantined && !r.Expired(m.now)
			if inUse {
				local.InUse++
				local.IdleSince = time.Time{}
			}
			if r.State == ipam.Cooldown && !r.Expired(m.now) {
				local.Cooldown++
			}
			if b.CIDR.IsSingleIP() && (r.State == ipam.Allocated || r.State == ipam.Cooldown && !r.Expired(m.now)) {
				local.Owner, local.Reservation = r.Owner, r.Reservation // blocks without a MAC leave it to the plugin
			}
			for i, s := range p.RangeSets {
				if _, usable := s.Find(a); usable && !inUse && !b.Releasing {
					usage[i]++
				}
			}
		}
		want = append(want, local)
	}
	slices.SortFunc(want, func(a, b ipam.BlockOnNode) int { return a.CIDR.Compare(b.CIDR) })
	local, err := l.PoolOnNode(t.Context(), p.UID)
	got := slices.DeleteFunc(local.Blocks, func(b ipam.BlockOnNode) bool {
		if !b.Claimed && b.InUse == 0 {
			t.Fatalf("block %s is neither claimed nor in use", b.CIDR)
		}
		return !b.Claimed
	})
	if diff := cmp.Diff(want, got, byValue); diff != "" || err != nil {
		t.Fatalf("blocks of %s, %v (-model +ledger):\n%s", p.Name, err, diff)
	}
	if u := local.Usage; !slices.Equal(u.Unused, usage) {
		t.Fatalf("usage of %s: %+v; want %v free", p.Name, u, usage)
	}
}

// modelPools are small and overlap, so that they are full most of the time. The last
// three are cluster pools.
func modelPools(t testing.TB) []ipam.Pool {
	v4 := `{"subnet":"10.0.0.0/29"},{"subnet":"10.0.1.0/24","rangeStart":"10.0.1.250","rangeEnd":"10.0.1.251"}`
	dual := `[{"subnet":"10.0.0.0/28","rangeStart":"10.0.0.4","rangeEnd":"10.0.0.9"}],[{"subnet":"2001:db8::/125"}]`
	pools := []ipam.Pool{
		{}, pool(t, `{"ranges":[[`+v4+`]]}`), pool(t, `{"ranges":[`+dual+`]}`),
		pool(t, `{"ranges":[[`+v4+`]],"sticky":true,"stickyFor":"5m"}`),
		pool(t, `{"ranges":[`+dual+`],"sticky":true,"stickyFor":"5m"}`),
		pool(t, `{"ranges":[`+dual+`],"cooldown":"0s"}`),
		pool(t, `{"ranges":[`+dual+`]}`), pool(t, `{"ranges":[`+dual+`],"sticky":true}`), pool(t, `{"subnet":"10.0.0.0/28"}`),
	}
	for i, name := range []string{"", "lan", "dual", "soft", "strict", "quick", "red", "blue", "pods"} {
		pools[i].Name = name
		if i >= 6 {
			pools[i].UID = name + "-uid"
		}
	}
	pools[6].BlockSize, pools[6].BlockSizeIPv6 = 30, 126
	pools[7].Tenant = "acme"
	pods := &pools[8]
	pods.Tenant, pods.Routed, pods.BlockSize = "other", true, 30
	pods.RangeSets[0][0].Gateway, pods.RangeSets[0][0].Exclude = netip.Addr{}, nil
	pods.RangeSets[0] = pods.RangeSets[0].WithBlocks(30)
	return pools
}

// TestModel runs the same random steps on the ledger and the model.
func TestModel(t *testing.T) {
	pools := modelPools(t)
	var names []netip.Addr
	for _, a := range []string{"10.0.0.1", "10.0.0.3", "10.0.0.4", "10.0.0.5", "10.0.0.6", "10.0.0.9", "10.0.0.12", "10.0.1.250", "2001:db8::2", "2001:db8::4"} {
		names = append(names, netip.MustParseAddr(a))
	}
	shared := []ipam.SharedResources{{}, {}, {Parent: "eth1", VLAN: 5}, {Parent: "eth1", VLAN: 5, HostAccess: true}, {Parent: "eth1", HostAccess: true},
		{Parent: "eth1", ParentMode: "l2"}, {Parent: "eth1", ParentMode: "l3"}, {Parent: "eth1", Segment: ipam.Segment{VNI: 5, Port: 8472}, KeepsSegment: true}}
	folder := t
	rapid.Check(t, func(t *rapid.T) {
		s := newScene(folder, "")
		m := &model{now: s.c.now, addresses: map[place]ipam.AddressRecord{}, attachments: map[ipam.AttachmentID]ipam.AttachmentRecord{},
			pools: map[string]ipam.Pool{}, blocks: map[string]map[netip.Prefix]claimedBlock{}}
		for _, p := range pools[6:] {
			m.pools[p.ID()], m.blocks[p.UID] = p, map[netip.Prefix]claimedBlock{}
		}
		must(folder, s.SetPools(t.Context(), pools[6:]))
		anAttachment := rapid.Custom(func(t *rapid.T) ipam.AttachmentID {
			return ipam.AttachmentID{Network: "lan", ContainerID: rapid.SampledFrom([]string{"a", "b", "c", "d", "e", "f", "g"}).Draw(t, "container"),
				IfName: rapid.SampledFrom([]string{"eth0", "net1"}).Draw(t, "interface")}
		})
		t.Repeat(map[string]func(*rapid.T){
			"": func(t *rapid.T) { m.agree(t, s.Ledger) },
			"allocate": func(t *rapid.T) {
				req := ipam.AllocateRequest{
					Attachment: anAttachment.Draw(t, "attachment"),
					Pool:       rapid.SampledFrom(pools).Draw(t, "pool"),
					Owner:      rapid.SampledFrom([]string{"", "", "ns/x", "ns/y"}).Draw(t, "owner"),
					Netns:      ipam.Netns{Inode: rapid.Uint64Range(1, 2).Draw(t, "netns")},
					Shared:     rapid.SampledFrom(shared).Draw(t, "shared"),
					AgentAsked: rapid.Bool().Draw(t, "claimed"),
				}
				if rapid.IntRange(0, 3).Draw(t, "random name") > 0 {
					req.Name = req.Owner
				}
				if rapid.IntRange(0, 3).Draw(t, "special") == 0 {
					req.Addresses = rapid.SliceOfN(rapid.SampledFrom(names), 0, 2).Draw(t, "requested")
					req.Exclude = rapid.SliceOfN(rapid.SampledFrom(names), 0, 3).Draw(t, "excluded")
				}
				m.tryAllocate(t, s.Ledger, req)
			},
			"release": func(t *rapid.T) {
				req := ipam.ReleaseRequest{Attachment: anAttachment.Draw(t, "attachment"), Rollback: rapid.Bool().Draw(t, "rollback")}
				for _, a := range rapid.SliceOfN(rapid.SampledFrom(names), 0, 1).Draw(t, "conflicts") {
					req.Conflicts = append(req.Conflicts, ipam.Conflict{Address: a, Reason: "answered"})
				}
				old := m.attachments[req.Attachment]
				got, err := s.Release(t.Context(), req)
				if diff := cmp.Diff(old, got, byValue); diff != "" || err != nil {
					t.Fatalf("released, %v (-model +ledger):\n%s", err, diff)
				}
				m.release(old, req)
			},
			"quarantine": func(t *rapid.T) {
				p, a := rapid.SampledFrom(pools[6:]).Draw(t, "pool"), rapid.SampledFrom(names).Draw(t, "address")
				at := place{p.Tenant, a}
				from, usable := p.Find(a)
				r := m.addresses[at]
				want := usable && m.mayAllocate(p, a) && (r.State == "" || r.Expired(m.now) || r.State == ipam.Cooldown && r.Attachment == ipam.AttachmentID{})
				if done, err := s.Quarantine(t.Context(), p.ID(), a, "answered"); done != want || err != nil {
					t.Fatalf("quarantine: %v, %v; want %v", done, err, want)
				}
				if want {
					m.addresses[at] = ipam.AddressRecord{Pool: p.Name, PoolUID: p.UID, Tenant: p.Tenant, Address: from.Address(a).Prefix, Gateway: from.Address(a).Gateway,
						State: ipam.Quarantined, Since: m.now, Until: m.now.Add(p.Quarantine), Reason: "answered"}
				}
			},
			"block": func(t *rapid.T) {
				p := rapid.SampledFrom(pools[6:]).Draw(t, "pool")
				m.changeBlock(t, s.Ledger, p, p.BlockOf(rapid.SampledFrom(names).Draw(t, "address")))
			},
			"blocks": func(t *rapid.T) { // of all addresses in the ranges, so that they get used
				p := rapid.SampledFrom(pools[6:]).Draw(t, "pool")
				for _, a := range names {
					if cidr := p.BlockOf(a); m.blocks[p.UID][cidr].PoolUID == "" {
						m.addBlock(t, s.Ledger, p, cidr)
					}
				}
			},
			"time passes": func(t *rapid.T) {
				s.c.add(time.Duration(rapid.SampledFrom([]int{1, 29, 31, 299, 3600, -1, -7200}).Draw(t, "seconds")) * time.Second)
				m.now = s.c.now
			},
		})
	})
}

// kind returns the type of the error that a plugin reacts to.
func kind(err error) string {
	var field *ipam.FieldError
	var inUse *ipam.AddressInUseError
	var askAgent *ipam.AskAgentError
	var full *ipam.ExhaustedError
	var earlier *ipam.OwnerAddressError
	switch {
	case errors.As(err, &earlier):
		return "earlier"
	case errors.As(err, &askAgent):
		return "ask agent"
	case errors.As(err, &full):
		return "exhausted"
	case errors.As(err, &inUse):
		return "in use"
	case errors.As(err, &field):
		return "field"
	}
	return fmt.Sprint(err)
}

// tryAllocate allocates and compares the result with what the model allows.
func (m *model) tryAllocate(t *rapid.T, l *Ledger, req ipam.AllocateRequest) {
	asked := req
	if req.Pool.UID != "" {
		asked.Pool, asked.ClusterPool = ipam.Pool{}, req.Pool.Name
	} else if len(req.Pool.RangeSets) > 0 {
		m.pools[req.Pool.ID()] = req.Pool
	}
	before := m.clone()
	may, keeps, want := m.allocate(req)
	got, err := l.Allocate(t.Context(), asked)
	if want != nil {
		if kind(err) != kind(want) {
			t.Fatalf("error %v, want a %T", err, want)
		}
		if full := (*ipam.ExhaustedError)(nil); errors.As(err, &full) {
			if n := full.Counts; n.InBlocks != n.Allocated+n.Reserved+n.Quarantined+n.UsedOutsidePool {
				t.Fatalf("there is a free address: %v", err)
			}
		}
		m.addresses, m.attachments, m.blocks = before.addresses, before.attachments, before.blocks
		return
	}
	if err != nil || len(got.Addresses) != len(may) {
		t.Fatalf("got %+v, %v; want some of %v", got, err, may)
	}
	for i, a := range got.Addresses {
		if !slices.Contains(may[i], a.Prefix.Addr()) {
			t.Fatalf("got %v, want one of %v", a, may[i])
		}
	}
	old := before.attachments[req.Attachment]
	replaced := old.Shared.UsesSharedLink() && old.Shared != req.Shared
	if got.Existing != (keeps && !replaced) || !cmp.Equal(got.Previous, old, byValue) && replaced {
		t.Fatalf("existing %v, previous %+v; had %+v", got.Existing, got.Previous, old)
	}
	m.allocated(got, req)
}

// changeBlock adds, releases or removes a block.
func (m *model) changeBlock(t *rapid.T, l *Ledger, p ipam.Pool, cidr netip.Prefix) {
	b, claimed := m.blocks[p.UID][cidr]
	switch rapid.SampledFrom([]string{"add", "release", "remove"}).Draw(t, "change") {
	case "add":
		m.addBlock(t, l, p, cidr)
	case "release":
		want := claimed
		for at, r := range m.addresses {
			if at.tenant == p.Tenant && cidr.Contains(at.addr) && (r.State == ipam.Allocated || r.State == ipam.Quarantined && !r.Expired(m.now)) {
				want = false
			}
		}
		done, err := l.StopAllocating(t.Context(), p.UID, cidr)
		if done != want || err != nil {
			t.Fatalf("release block %s: %v, %v; want %v", cidr, done, err, want)
		}
		if done {
			b.Releasing = true
			m.blocks[p.UID][cidr] = b
		}
	case "remove":
		if err := l.RemoveBlock(t.Context(), p.UID, cidr); err != nil {
			t.Fatal(err)
		}
		if claimed {
			maps.DeleteFunc(m.addresses, func(at place, r ipam.AddressRecord) bool {
				return at.tenant == p.Tenant && cidr.Contains(at.addr) && r.State != ipam.Allocated && r.PoolUID == p.UID
			})
		}
		delete(m.blocks[p.UID], cidr)
	}
}

func (m *model) addBlock(t *rapid.T, l *Ledger, p ipam.Pool, cidr netip.Prefix) {
	old, claimed := m.blocks[p.UID][cidr]
	next := claimedBlock{PoolUID: p.UID, CIDR: cidr, Revision: old.Revision + 1, IdleSince: m.now}
	if claimed {
		next.IdleSince = old.IdleSince
	}
	if err := l.AddBlock(t.Context(), p.UID, cidr, next.Revision, ""); err != nil {
		t.Fatal(err)
	}
	m.blocks[p.UID][cidr] = next
}
