package ledger

import (
	"errors"
	"fmt"
	"math"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
)

// newCluster creates a scene with a cluster pool in blocks of four addresses. The node
// holds some of the blocks.
func newCluster(t testing.TB, blocks ...string) *scene {
	t.Helper()
	s := newScene(t, `{"subnet":"10.0.0.0/24"}`)
	s.p.Name, s.p.UID, s.p.BlockSize = "red", "red-uid", 30
	s.pools(s.p)
	for _, b := range blocks {
		s.addBlock(b, "")
	}
	return s
}

func (s *scene) pools(pools ...ipam.Pool) {
	s.Helper()
	must(s, s.SetPools(s.Context(), pools))
}

func (s *scene) addBlock(cidr, owner string) {
	s.Helper()
	must(s, s.AddBlock(s.Context(), s.p.UID, netip.MustParsePrefix(cidr), 1, owner))
}

func (s *scene) stopAllocating(cidr string, want bool) {
	s.Helper()
	if ok, err := s.StopAllocating(s.Context(), s.p.UID, netip.MustParsePrefix(cidr)); ok != want || err != nil {
		s.Errorf("release block %s: %v, %v; want %v", cidr, ok, err, want)
	}
}

func (s *scene) blocks(want ...ipam.BlockOnNode) {
	s.Helper()
	got, err := s.PoolOnNode(s.Context(), s.p.UID)
	if diff := cmp.Diff(want, got.Blocks, byValue); diff != "" || err != nil {
		s.Errorf("blocks, %v (-want +got):\n%s", err, diff)
	}
}

func (s *scene) usage(want ipam.Usage) {
	s.Helper()
	got, err := s.PoolOnNode(s.Context(), s.p.UID)
	if diff := cmp.Diff(want, got.Usage, byValue); diff != "" || err != nil {
		s.Errorf("usage, %v (-want +got):\n%s", err, diff)
	}
}

// askAgent wants the error that makes the agent claim a block, and returns it.
func (s *scene) askAgent(fallback bool, text, id string, change ...func(*ipam.AllocateRequest)) *ipam.AskAgentError {
	s.Helper()
	_, err := s.try(id, change...)
	var need *ipam.AskAgentError
	if !errors.As(err, &need) || need.Pool != "red" || need.Fallback != fallback || !strings.Contains(err.Error(), text) {
		s.Fatalf("%s: %v; want an error with %q, and fallback %v", id, err, text, fallback)
	}
	return need
}

// TestBlocks runs the life of a block that package block describes.
func TestBlocks(t *testing.T) {
	t.Parallel()
	s := newCluster(t)
	cidr := netip.MustParsePrefix("10.0.0.8/30")
	start := s.c.now
	s.blocks()
	s.usage(ipam.Usage{Unused: []int{0}})
	s.askAgent(false, `pool "red" has no free address in 10.0.0.1-10.0.0.254 of 10.0.0.0/24: of 253 usable, 0 are in blocks of this node`, "a")
	s.askAgent(false, "10.0.0.8 is in no block of this node", "a", ips("10.0.0.8"))

	s.addBlock("10.0.0.8/30", "ns/pod") // the owner is ignored, because the block has several addresses
	s.blocks(ipam.BlockOnNode{CIDR: cidr, Claimed: true, Revision: 1, IdleSince: start})
	s.usage(ipam.Usage{Unused: []int{4}})
	s.c.add(time.Minute)
	s.want(s.add("a"), "10.0.0.8")
	s.want(s.add("b", ips("10.0.0.10")), "10.0.0.10")
	s.blocks(ipam.BlockOnNode{CIDR: cidr, Claimed: true, Revision: 1, InUse: 2})
	s.usage(ipam.Usage{Unused: []int{2}, Recent: 2, LastUsed: s.c.now})
	s.stopAllocating("10.0.0.8/30", false)
	s.askAgent(false, "10.0.0.12 is in no block", "c", ips("10.0.0.12"))

	s.c.add(time.Minute)
	released := s.c.now
	s.del("a")
	s.del("b", conflict("10.0.0.10"))
	s.blocks(ipam.BlockOnNode{CIDR: cidr, Claimed: true, Revision: 1, InUse: 1, Cooldown: 1})
	s.stopAllocating("10.0.0.8/30", false) // one is quarantined
	s.c.add(time.Hour)
	s.blocks(ipam.BlockOnNode{CIDR: cidr, Claimed: true, Revision: 1, IdleSince: released})
	s.usage(ipam.Usage{Unused: []int{4}, LastUsed: released})
	must(t, s.AddBlock(s.Context(), s.p.UID, cidr, 2, "")) // the datastore record was replaced
	s.blocks(ipam.BlockOnNode{CIDR: cidr, Claimed: true, Revision: 2, IdleSince: released})

	s.stopAllocating("10.0.0.8/30", true)
	s.stopAllocating("10.0.0.8/30", true) // repeated after a lost response
	s.blocks(ipam.BlockOnNode{CIDR: cidr, Claimed: true, Revision: 2, Releasing: true, IdleSince: released})
	s.usage(ipam.Usage{Unused: []int{0}, LastUsed: released})
	s.askAgent(false, "0 are in blocks of this node", "a")
	s.askAgent(false, "in no block of this node", "a", ips("10.0.0.8"))
	must(t, s.AddBlock(s.Context(), s.p.UID, cidr, 3, "")) // another ADD needed it meanwhile
	s.blocks(ipam.BlockOnNode{CIDR: cidr, Claimed: true, Revision: 3, IdleSince: released})
	s.want(s.add("a"), "10.0.0.8")

	must(t, s.RemoveBlock(s.Context(), s.p.UID, cidr)) // according to the datastore, another node holds it
	s.blocks(ipam.BlockOnNode{CIDR: cidr, InUse: 1})
	s.states("10.0.0.8 allocated a")
	s.askAgent(false, "0 are in blocks of this node", "b")
	s.want(s.add("a"), "10.0.0.8")
	s.del("a")
	s.states()
	s.blocks()
	s.stopAllocating("10.0.0.8/30", false)
	must(t, s.RemoveBlock(s.Context(), s.p.UID, cidr))
}

// TestTenantWithoutAlias: a new ledger has an address of a tenant's pool that the main plugin of another project uses.
func TestTenantWithoutAlias(t *testing.T) {
	t.Parallel()
	s := newCluster(t)
	s.p.Tenant, s.p.BlockSize = "acme", 32
	s.p.UID = "acme-uid"
	s.pools(s.p)
	s.addBlock("10.0.0.8/32", "")
	s.want(s.add("a"), "10.0.0.8")
	s.live = []ipam.DiscoveredAttachment{{Netns: ipam.Netns{Path: "/proc/1/root/run/netns/a", Inode: 7}, Addresses: live("", "10.0.0.8/24").Addresses}}
	must(t, os.Remove(s.path()))
	s.pools(s.p)
	s.addBlock("10.0.0.8/32", "")
	s.askAgent(false, "no free address", "b")
}

// TestRefusedBlocks: a refused block leaves the ledger unchanged.
func TestRefusedBlocks(t *testing.T) {
	t.Parallel()
	s := newCluster(t, "10.0.0.8/30")
	id, err := s.ID(t.Context())
	must(t, err)
	other := s.p
	other.Name, other.UID = "blue", "blue-uid"
	s.pools(s.p, other)
	for _, tt := range []struct{ pool, cidr, want string }{
		{"red-uid", "10.0.0.0/28", "it overlaps block 10.0.0.8/30"},
		{"red-uid", "10.0.0.9/32", "it overlaps block 10.0.0.8/30"},
		{"blue-uid", "10.0.0.8/30", "it overlaps block 10.0.0.8/30 of pool red-uid"},
		{"none", "10.0.0.0/30", "the ledger does not know pool none"},
	} {
		if err := s.AddBlock(s.Context(), tt.pool, netip.MustParsePrefix(tt.cidr), 1, ""); err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s of %s: %v, want %s", tt.cidr, tt.pool, err, tt.want)
		}
	}
	if now, err := s.ID(t.Context()); now != id || err != nil {
		t.Error("the ledger was replaced", err)
	}
}

// TestLargeBlock: the cost of a block does not depend on its number of addresses.
func TestLargeBlock(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"subnet":"2001:db8::/48"}`)
	s.p.Name, s.p.UID, s.p.BlockSizeIPv6 = "red", "red-uid", 64
	s.pools(s.p)
	s.addBlock("2001:db8:0:5::/64", "")
	s.want(s.add("a"), "2001:db8:0:5::")
	s.usage(ipam.Usage{Unused: []int{math.MaxInt64}, Recent: 1, LastUsed: s.c.now})
	s.del("a")
	s.stopAllocating("2001:db8:0:5::/64", true)
	must(t, s.RemoveBlock(s.Context(), s.p.UID, netip.MustParsePrefix("2001:db8:0:5::/64")))
	s.states()
}

// TestSingleAddresses: a block of one address records its owner.
func TestSingleAddresses(t *testing.T) {
	t.Parallel()
	s := newCluster(t)
	s.p.BlockSize = 32
	s.pools(s.p)
	pod, start := ownedBy("ns/pod"), s.c.now
	five, six := netip.MustParsePrefix("10.0.0.5/32"), netip.MustParsePrefix("10.0.0.6/32")
	s.addBlock("10.0.0.5/32", "ns/other")
	s.askAgent(true, "in cooldown for other owners", "a", pod)
	s.addBlock("10.0.0.6/32", "ns/pod")
	s.blocks(ipam.BlockOnNode{CIDR: five, Claimed: true, Revision: 1, Cooldown: 1, IdleSince: start, Owner: "ns/other"},
		ipam.BlockOnNode{CIDR: six, Claimed: true, Revision: 1, Cooldown: 1, IdleSince: start, Owner: "ns/pod"})
	s.usage(ipam.Usage{Unused: []int{2}})
	s.want(s.add("a", pod, func(r *ipam.AllocateRequest) { r.MAC = "02:00:00:00:00:01" }), "10.0.0.6")
	s.blocks(ipam.BlockOnNode{CIDR: five, Claimed: true, Revision: 1, Cooldown: 1, IdleSince: start, Owner: "ns/other"},
		ipam.BlockOnNode{CIDR: six, Claimed: true, Revision: 1, InUse: 1, Owner: "ns/pod", MAC: "02:00:00:00:00:01"})
	s.c.add(time.Second)
	s.del("a")
	s.blocks(ipam.BlockOnNode{CIDR: five, Claimed: true, Revision: 1, Cooldown: 1, IdleSince: start, Owner: "ns/other"},
		ipam.BlockOnNode{CIDR: six, Claimed: true, Revision: 1, Cooldown: 1, IdleSince: s.c.now, Owner: "ns/pod"})
	s.c.add(time.Hour)
	s.blocks(ipam.BlockOnNode{CIDR: five, Claimed: true, Revision: 1, IdleSince: start},
		ipam.BlockOnNode{CIDR: six, Claimed: true, Revision: 1, IdleSince: start.Add(time.Second)})

	s.add("b")
	checked := func(r *ipam.AllocateRequest) { r.AgentAsked = true }

	// Another container gets an address that is kept for one that has not started after a boot only if the agent finds no other.
	s.addBlock("10.0.0.7/32", "c1")
	s.add("e")
	s.askAgent(true, "in cooldown for other owners", "f")
	s.want(s.add("f", checked, ownedBy("f")), "10.0.0.7")

	// The same applies to an address that was just released.
	s.del("f")
	s.askAgent(true, "in cooldown for other owners", "g")
	s.want(s.add("g", checked, ownedBy("g")), "10.0.0.7")

	// The agent must not take an address of the host for a free one.
	s.del("g")
	s.addBlock("10.0.0.8/32", "")
	host := func(r *ipam.AllocateRequest) { r.Exclude = []netip.Addr{netip.MustParseAddr("10.0.0.8")} }
	if e := s.askAgent(true, "in cooldown for other owners", "h", host); e.ExcludedInPool != s.p.ID() {
		t.Error("nothing is excluded in cooldown")
	}
	s.p.Sticky = true
	s.pools(s.p)
	s.addBlock("10.0.0.9/32", "")
	if e := s.askAgent(false, "no address that is reserved", "h", host, pod); e.ExcludedInPool != s.p.ID() {
		t.Error("nothing is excluded in a sticky pool")
	}
}

// TestReservedBlock: an owner gets only the address that the agent has reserved for its interface, with its MAC. Nobody else gets
// that, however long it is unused.
func TestReservedBlock(t *testing.T) {
	t.Parallel()
	s := newCluster(t)
	s.p.BlockSize, s.p.Sticky, s.p.StickyFor = 32, true, time.Hour
	s.pools(s.p)
	pod, checked := ownedBy("ns/db-0"), func(r *ipam.AllocateRequest) { r.AgentAsked, r.MACPrefix = true, "02" }
	s.addBlock("10.0.0.5/32", "ns/db-0")
	if e := s.askAgent(false, "no address that is reserved for ns/db-0", "a", pod, checked); !e.Reserve {
		t.Error("the agent is asked for any address")
	}
	s.askAgent(false, "10.0.0.5", "a", pod, checked, ips("10.0.0.5"))
	reservation := ipam.Reservation{Kind: ipam.OwnerStatefulSet, Interface: "eth0", MAC: "02:00:00:00:00:01"}
	reserve := func(r ipam.Reservation) {
		must(t, s.AddReserved(t.Context(), s.p.UID, netip.MustParsePrefix("10.0.0.5/32"), 2, "ns/db-0", r))
	}
	reserve(reservation)
	s.askAgent(false, "no address that is reserved", "a", pod, checked, func(r *ipam.AllocateRequest) { r.Attachment.IfName = "net1" })
	if a, err := s.try("a", pod, checked); addrs(a) != "10.0.0.5" || a.Record.MAC != reservation.MAC {
		t.Errorf("%+v, %v", a.Record, err)
	}
	s.del("a")
	s.c.add(1000 * time.Hour)
	s.askAgent(false, "1 reserved for their last owners", "b", checked)
	reserve(ipam.Reservation{})
	s.states()
	reserve(reservation)
	s.addBlock("10.0.0.5/32", "")
	s.want(s.add("b", checked), "10.0.0.5")
}

// TestRequestOutside: a pod gets an address outside of the ranges only after it has asked the agent, also if the node has the block.
func TestRequestOutside(t *testing.T) {
	t.Parallel()
	s := newCluster(t)
	s.p.BlockSize, s.p.RangeSets[0][0].First = 32, netip.MustParseAddr("10.0.0.100")
	s.pools(s.p)
	s.addBlock("10.0.0.5/32", "")
	s.add("a", ownedBy("shop/a"), ips("10.0.0.5"), func(r *ipam.AllocateRequest) { r.AgentAsked = true })
	s.del("a")
	s.askAgent(false, "10.0.0.5", "b", ownedBy("other/b"), ips("10.0.0.5"))
	s.add("a", ownedBy("shop/a"), ips("10.0.0.5"))
}

// TestPoolOverContainers: if a pool is created over the addresses of a network
// configuration, existing containers keep their addresses, and no other container gets
// them. Pools of other tenants are not affected.
func TestPoolOverContainers(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"ranges":[[{"subnet":"10.0.0.0/24"}],[{"subnet":"2001:db8::/64"}]]}`)
	local := s.p
	s.add("old") // 10.0.0.2 2001:db8::2
	s.p.Name, s.p.UID = "red", "red-uid"
	blue := s.p
	blue.Name, blue.UID, blue.Tenant = "blue", "blue-uid", "acme"
	s.pools(s.p, blue)
	v4, v6 := netip.MustParsePrefix("10.0.0.2/32"), netip.MustParsePrefix("2001:db8::2/128")
	s.blocks(ipam.BlockOnNode{CIDR: v4, InUse: 1}, ipam.BlockOnNode{CIDR: v6, InUse: 1})
	for _, b := range []string{"10.0.0.2/32", "10.0.0.3/32", "2001:db8::2/128", "2001:db8::3/128"} {
		s.addBlock(b, "")
	}
	s.usage(ipam.Usage{Unused: []int{1, 1}, LastUsed: s.c.now})
	s.stopAllocating("10.0.0.2/32", false)
	s.want(s.add("new"), "10.0.0.3 2001:db8::3")
	s.askAgent(false, "has no free address", "more")

	// The network configuration is still in use, but must not allocate addresses of the
	// pool.
	s.p = local
	s.want(s.add("late"), "10.0.0.4 2001:db8::4")
	s.del("old")
	s.states("10.0.0.2 cooldown old", "10.0.0.3 allocated new", "10.0.0.4 allocated late",
		"2001:db8::2 cooldown old", "2001:db8::3 allocated new", "2001:db8::4 allocated late")

	s.p = blue
	s.blocks()
	for _, b := range []string{"10.0.0.3/32", "2001:db8::3/128"} {
		s.addBlock(b, "")
	}
	s.want(s.add("acme"), "10.0.0.3 2001:db8::3")
	must(t, s.ReleaseAddress(t.Context(), s.record("blue", "10.0.0.3")))
	if _, _, found, err := s.Attachment(t.Context(), att("new")); !found || err != nil {
		t.Errorf("the attachment of the other tenant: found %v, %v", found, err)
	}
}

// TestDeletedPool: a deleted pool allocates no addresses, while its containers keep
// theirs and its blocks can be released.
func TestDeletedPool(t *testing.T) {
	t.Parallel()
	s := newCluster(t, "10.0.0.8/30")
	s.add("a")
	s.pools()
	s.askAgent(false, `pool "red" is not known on this node: the datastore does not have it, or the agent has not read it yet; see: underlayctl pool list`, "b")
	if pools, err := s.Pools(t.Context()); len(pools) > 0 || err != nil {
		t.Errorf("pools %+v, %v", pools, err)
	}
	s.blocks(ipam.BlockOnNode{CIDR: netip.MustParsePrefix("10.0.0.8/30"), Claimed: true, Revision: 1, InUse: 1})
	s.del("a")
	s.states("10.0.0.8 cooldown a")
	s.stopAllocating("10.0.0.8/30", true)
	must(t, s.RemoveBlock(s.Context(), s.p.UID, netip.MustParsePrefix("10.0.0.8/30")))
	s.states()

	// A later pool of the same name is a different one.
	s.p.UID = "later-uid"
	s.pools(s.p)
	if p, err := s.ClusterPool(t.Context(), "red"); err != nil || p.UID != "later-uid" {
		t.Errorf("pool %+v, %v", p, err)
	}
	s.addBlock("10.0.0.8/30", "")
	s.want(s.add("b"), "10.0.0.8")
}

// TestReplacedPool: if a pool was deleted while containers had its addresses, and is created again, they keep them, and the node claims
// their blocks of the new pool.
func TestReplacedPool(t *testing.T) {
	t.Parallel()
	s := newCluster(t, "10.0.0.8/30")
	s.add("a")
	s.add("b")
	s.del("b")
	s.pools()
	s.p.UID = "later-uid"
	s.pools(s.p)
	s.states("10.0.0.8 allocated a")
	b := ipam.BlockOnNode{CIDR: netip.MustParsePrefix("10.0.0.8/30"), InUse: 1}
	s.blocks(b)
	s.askAgent(false, "has no free address", "c")
	s.addBlock("10.0.0.8/30", "")
	s.want(s.add("a"), "10.0.0.8")
	s.want(s.add("c"), "10.0.0.9")
	s.del("a")
	s.states("10.0.0.8 cooldown a", "10.0.0.9 allocated c")
}

func TestClusterRoutes(t *testing.T) {
	t.Parallel()
	s := newCluster(t, "10.0.0.8/30")
	routes := func(dst ...string) (out []ipam.Route) {
		for _, d := range dst {
			out = append(out, ipam.Route{Dst: netip.MustParsePrefix(d)})
		}
		return out
	}
	with := func(r []ipam.Route) func(*ipam.AllocateRequest) {
		return func(req *ipam.AllocateRequest) { req.Routes = r }
	}
	want := func(id string, want []ipam.Route, change ...func(*ipam.AllocateRequest)) {
		t.Helper()
		got, err := s.try(id, change...)
		if diff := cmp.Diff(want, got.Routes, byValue); diff != "" || err != nil {
			t.Errorf("routes, %v (-want +got):\n%s", err, diff)
		}
	}
	table, scope := 5, 0
	s.p.Routes = append(routes("0.0.0.0/0", "10.0.0.0/8"), ipam.Route{Dst: netip.MustParsePrefix("10.9.0.0/16"), GW: netip.MustParseAddr("10.0.0.7"), MTU: 1400, Table: &table, Scope: &scope})
	s.pools(s.p)
	want("a", s.p.Routes)
	want("a", s.p.Routes) // the ADD is repeated
	want("b", s.p.Routes, with(s.p.Routes))
	for _, id := range []string{"a", "c"} {
		if _, err := s.try(id, with(routes("0.0.0.0/0"))); err == nil || !strings.Contains(fmt.Sprint(err), `[{"dst":"0.0.0.0/0"}] differ`) {
			t.Errorf("other routes for %s: %v", id, err)
		}
	}
	s.states("10.0.0.8 allocated a", "10.0.0.9 allocated b")
	s.p.Routes = nil
	s.pools(s.p)
	want("a", nil)
	want("c", routes("0.0.0.0/0"), with(routes("0.0.0.0/0")))
}

// TestRouted: an address has its block and the block's gateway. The reserved addresses of
// a block are not allocated.
func TestRouted(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"ranges":[[{"subnet":"10.5.0.0/24"}],[{"subnet":"2001:db8::/64"}]]}`)
	raw := ipam.Range{Subnet: netip.MustParsePrefix("10.5.0.0/24"), Interval: ipam.IntervalOf(netip.MustParsePrefix("10.5.0.0/24"))}
	raw6 := ipam.Range{Subnet: netip.MustParsePrefix("2001:db8::/64"), Interval: ipam.IntervalOf(netip.MustParsePrefix("2001:db8::/64"))}
	s.p.Name, s.p.UID, s.p.Routed, s.p.BlockSize, s.p.BlockSizeIPv6 = "red", "red-uid", true, 29, 125
	s.p.RangeSets = []ipam.RangeSet{ipam.RangeSet{raw}.WithBlocks(29), ipam.RangeSet{raw6}.WithBlocks(125)}
	s.pools(s.p)
	s.addBlock("10.5.0.8/29", "")
	s.addBlock("2001:db8::8/125", "")
	var got []string
	add := func(id string, ask ...string) {
		t.Helper()
		a, err := s.try(id, ips(ask...))
		must(t, err)
		for _, x := range a.Addresses {
			got = append(got, fmt.Sprintf("%s via %s in %s", x.Prefix, x.Gateway, x.Subnet))
		}
	}
	add("a")
	add("b", "10.5.0.14", "2001:db8::f")
	want := []string{"10.5.0.10/29 via 10.5.0.9 in 10.5.0.0/24", "2001:db8::a/125 via 2001:db8::9 in 2001:db8::/64",
		"10.5.0.14/29 via 10.5.0.9 in 10.5.0.0/24", "2001:db8::f/125 via 2001:db8::9 in 2001:db8::/64"}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("addresses (-want +got):\n%s", diff)
	}
	for a, want := range map[string]string{
		"10.5.0.8":    "the network address of block 10.5.0.8/29, whose gateway is 10.5.0.9",
		"10.5.0.9":    "the gateway of block 10.5.0.8/29",
		"10.5.0.15":   "the broadcast address of block 10.5.0.8/29, whose gateway is 10.5.0.9",
		"2001:db8::8": "the subnet-router anycast address of block 2001:db8::8/125, whose gateway is 2001:db8::9",
	} {
		if _, err := s.try("c", ips(a)); fmt.Sprint(err) != "ips[0]: "+a+" is "+want {
			t.Errorf("by name: %v, want %s", err, want)
		}
	}
	for _, id := range []string{"c", "d", "e"} {
		add(id)
	}
	s.askAgent(false, "of 160 usable, 5 are in blocks of this node, 5 are allocated", "f")
}

// TestLongerCooldown: a longer cooldown applies to addresses that were released before, so that they still come last.
func TestLongerCooldown(t *testing.T) {
	t.Parallel()
	s := newCluster(t, "10.0.0.8/30")
	s.want(s.add("ended"), "10.0.0.8")
	s.del("ended")
	s.c.add(s.p.Cooldown / 2)
	s.p.Cooldown = 24 * time.Hour
	s.pools(s.p)
	s.c.add(time.Hour)
	s.want(s.add("a")+" "+s.add("b")+" "+s.add("c"), "10.0.0.9 10.0.0.10 10.0.0.11")
	s.del("c", rollback)
	s.want(s.add("d")+" "+s.add("e"), "10.0.0.11 10.0.0.8")
}

// TestUsageKeepsTimes: the last use of a pool is known after its blocks are removed.
func TestUsageKeepsTimes(t *testing.T) {
	t.Parallel()
	s := newCluster(t, "10.0.0.8/30")
	for i := range 20 {
		s.add(fmt.Sprint(i), ips("10.0.0.8"))
		s.del(fmt.Sprint(i), rollback)
	}
	s.usage(ipam.Usage{Unused: []int{4}, Recent: ipam.MaxRecent, LastUsed: s.c.now})
	last := s.c.now
	s.stopAllocating("10.0.0.8/30", true)
	must(t, s.RemoveBlock(s.Context(), s.p.UID, netip.MustParsePrefix("10.0.0.8/30")))
	s.c.add(ipam.RecentPeriod)
	s.usage(ipam.Usage{Unused: []int{0}, LastUsed: last})
}
