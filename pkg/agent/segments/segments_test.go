package segments

import (
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/poolblocks"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// addNode adds a node with a VTEP in the segment with VNI 7, written "address port".
func addNode(t testing.TB, c datastore.Client, id datastore.NodeID, vtep string) {
	t.Helper()
	v := datastore.VTEP{VNI: 7}
	var address string
	if _, err := fmt.Sscan(vtep, &address, &v.Port); err != nil {
		t.Fatal(err)
	}
	v.Address = netip.MustParseAddr(address)
	must(t, c.SetNode(t.Context(), id, datastore.NodeSpec{Hostname: "h" + string(id[1:]), Segments: []datastore.VTEP{v}}))
}

// addBlocks claims addresses of the pool "pool", written "node address MAC", in this
// order.
func addBlocks(t testing.TB, c datastore.Client, blocks ...string) {
	t.Helper()
	for _, b := range blocks {
		f := strings.Fields(b)
		a := netip.MustParseAddr(f[1])
		_, err := c.CreateBlock(t.Context(), datastore.BlockSpec{Pool: "pool", PoolName: "pool", CIDR: netip.PrefixFrom(a, a.BitLen()), Node: datastore.NodeID(f[0]), Owner: "c", InUse: true, MAC: "02:00:00:00:00:" + f[2]})
		must(t, err)
	}
}

func TestEndpoints(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name   string
		vteps  map[datastore.NodeID]string
		blocks []string
		want   string
	}{
		{"no other node", nil, []string{"n1 10.9.0.1 01"}, "10.9.0.1 01 h1"},
		{"another node", map[datastore.NodeID]string{"n2": "192.0.2.2 8472"}, []string{"n2 10.9.0.2 02", "n2 2001:db8:9::2 02", "n4 10.9.0.4 04"},
			"10.9.0.1 01 h1\n10.9.0.2 02 h2\n2001:db8:9::2 02 h2"}, // n4 is not in the segment
		{"another port", map[datastore.NodeID]string{"n2": "192.0.2.2 4789"}, []string{"n2 10.9.0.2 02"},
			"h2: it receives VXLAN on UDP port 4789, and this node on port 8472; configure the same port\n10.9.0.1 01 h1\n10.9.0.2 02 h2: it receives"},
		{"another family", map[datastore.NodeID]string{"n2": "2001:db8::2 8472"}, nil, "h2: its VTEP 2001:db8::2 and this node's, 192.0.2.1, are of different address families\n10.9.0.1 01 h1"},
		{"this node's VTEP", map[datastore.NodeID]string{"n2": "192.0.2.1 8472"}, nil, "h2: its VTEP 192.0.2.1 is an address of this node, too\n10.9.0.1 01 h1"},
		{"a MAC address that has moved", map[datastore.NodeID]string{"n2": "192.0.2.2 8472", "n3": "192.0.2.3 8472"}, []string{"n2 10.9.0.2 02", "n3 10.9.0.3 02"},
			"10.9.0.1 01 h1\n10.9.0.2 02 h2: its MAC address is now on node n3\n10.9.0.3 02 h3"},
		{"a MAC address that has moved here", map[datastore.NodeID]string{"n2": "192.0.2.2 8472"}, []string{"n2 10.9.0.2 01"}, "10.9.0.1 01 h1\n10.9.0.2 01 h2: its MAC address is now on node n1"},
		{"an address of this node", map[datastore.NodeID]string{"n2": "192.0.2.2 8472"}, []string{"n2 10.9.0.1 02"}, "10.9.0.1 01 h1"},
		{"a node that receives no packets", map[datastore.NodeID]string{"n2": "192.0.2.2 8472", "n3": "192.0.2.3 1"}, []string{"n2 10.9.0.2 02", "n3 10.9.0.3 02"},
			"h3: it receives VXLAN on UDP port 1, and this node on port 8472; configure the same port\n10.9.0.1 01 h1\n10.9.0.2 02 h2\n10.9.0.3 02 h3: it receives"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			c := datastore.Client{Backend: datastoretest.NewFake()}
			for id, vtep := range tt.vteps {
				addNode(t, c, id, vtep)
			}
			all, err := c.Nodes(t.Context())
			must(t, err)
			s := &segment{ledgerSegment: ledgerSegment{port: 8472}}
			s.device = vxlan.Segment{Device: vxlan.Device{VNI: 7, Local: netip.MustParseAddr("192.0.2.1")}}
			nodes := New(Config{Node: "n1", Hostname: "h1"}).nodes(state.Cluster{Nodes: all}, 7, s)
			table := newEndpointTable(7, "n1")
			table.setNodes(nodes)
			table.setOwn([]ownEndpoint{{"02:00:00:00:00:01", netip.MustParseAddr("10.9.0.1"), false}})
			addBlocks(t, c, tt.blocks...)
			blocks, err := c.Blocks(t.Context(), datastore.Selector{})
			must(t, err)
			for _, b := range blocks {
				table.setBlocks("pool", []poolblocks.Block{{CIDR: b.CIDR, Node: b.Node, MAC: b.MAC, Revision: b.Revision}})
			}
			var lines []string
			for _, n := range nodes {
				if n.Reason != "" {
					lines = append(lines, n.Hostname+": "+n.Reason)
				}
			}
			for _, e := range table.list() {
				line := fmt.Sprintf("%s %s %s", e.Address, strings.TrimPrefix(e.MAC, "02:00:00:00:00:"), e.Hostname)
				if reason, _, _ := strings.Cut(e.Reason, " VXLAN on UDP port"); reason != "" {
					line += ": " + reason
				}
				lines = append(lines, line)
			}
			if diff := cmp.Diff(tt.want, strings.Join(lines, "\n")); diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
		})
	}
}

// The VXLAN device was deleted, and then the ledger was made again, which cannot know its parent.
func TestParentUnknown(t *testing.T) {
	t.Parallel()
	ns := newHost(t)
	must(t, ns.Do(func() error {
		h, err := rtnl.Open()
		if err != nil {
			return err
		}
		defer h.Close()
		s, err := vxlan.SegmentOf(h, "eth1", 7, 8472)
		if err != nil {
			return err
		}
		_, err = s.Apply(nil)
		return err
	}))
	testutil.Exec(t, ns, "ip", "link", "del", "vx7")
	l := statetest.NewLedger(t.TempDir())
	_, err := l.Allocate(t.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "red/vxlan", ContainerID: "c", IfName: "eth0"},
		Shared: ipam.SharedResources{Segment: ipam.Segment{VNI: 7, Port: 8472}, KeepsSegment: true}})
	must(t, err)
	statetest.Run(t, state.Config{Ledger: l, Netns: ns}, New(Config{Node: "n1", Hostname: "h1", Ledger: l, Log: slog.New(slog.DiscardHandler), Netns: ns}))
	testutil.Eventually(t, "vx7 as before", func() bool {
		have := testutil.Exec(t, ns, "ip", "-d", "link", "show", "type", "vxlan")
		return strings.Contains(have, "local 192.0.2.1 dev eth1") && strings.Contains(have, "master br7")
	})
}

// TestSegments: the entries of a segment follow the ledger and the datastore, and its devices
// are deleted with the last attachment.
func TestSegments(t *testing.T) {
	t.Parallel()
	ns := newHost(t)
	c := datastore.Client{Backend: datastoretest.NewFake()}
	addNode(t, c, "n2", "192.0.2.2 8472")
	addBlocks(t, c, "n2 10.9.0.2 02")

	l := newLedger(t)
	task := New(Config{Node: "n1", Hostname: "h1", Ledger: l, Log: slog.New(slog.DiscardHandler), Netns: ns})
	store, _ := statetest.Run(t, state.Config{Ledger: l, Cache: datastore.NewCache(c.Backend), Node: "n1", Netns: ns}, task)
	testutil.Eventually(t, "a result", func() bool { return store.Snapshot().Segments != nil })
	result := func() *state.Segments { return store.Snapshot().Segments }
	entries := func() string {
		var lines []string
		for _, cmd := range []string{"bridge fdb show dev vx7", "ip neigh show dev br7 nud permanent"} {
			for line := range strings.Lines(testutil.Exec(t, ns, "sh", "-c", cmd+" 2>/dev/null || true")) {
				if strings.Contains(line, "02:00:00:00:00:") || strings.Contains(line, "dst") {
					lines = append(lines, strings.TrimSpace(line))
				}
			}
		}
		slices.Sort(lines)
		return strings.Join(lines, "\n")
	}
	remote := func(mac, addr string) []string {
		return []string{"02:00:00:00:00:" + mac + " dst 192.0.2.2 self permanent", "02:00:00:00:00:" + mac + " master br7 static", addr + " lladdr 02:00:00:00:00:" + mac + " PERMANENT"}
	}
	await := func(what string, want ...string) {
		t.Helper()
		slices.Sort(want)
		got := ""
		defer func() {
			if t.Failed() {
				t.Logf("(-want +got):\n%s", cmp.Diff(strings.Join(want, "\n"), got))
			}
		}()
		testutil.Eventually(t, what, func() bool { got = entries(); return got == strings.Join(want, "\n") })
	}
	const flood, own = "00:00:00:00:00:00 dst 192.0.2.2 self permanent", "10.9.0.3 lladdr 02:00:00:00:00:03 PERMANENT"
	await("the entries", append(remote("02", "10.9.0.2"), flood, own)...)
	testutil.Eventually(t, "the record of this node", func() bool { return fmt.Sprint(result().VTEPs) == "[{7 192.0.2.1 8472}]" })
	testutil.Eventually(t, "the VTEPs to accept", func() bool {
		a := result().Allowed
		return fmt.Sprint(a.VNIs, a.Ports, a.VTEPs) == "[7] [8472] [192.0.2.2]"
	})
	addBlocks(t, c, "n2 10.9.0.4 04")
	await("another endpoint", slices.Concat(remote("02", "10.9.0.2"), remote("04", "10.9.0.4"), []string{flood, own})...)

	testutil.Exec(t, ns, "ip", "link", "set", "eth1", "mtu", "1300") // without IPv6 in the segment, the kernel refuses such neighbours
	addBlocks(t, c, "n2 2001:db8:9::2 02", "n2 2001:db8:9::3 02", "n2 2001:db8:9::4 02")
	testutil.Eventually(t, "the reason why endpoints are missing", func() bool {
		reason := result().All[0].Reason
		return strings.Contains(reason, "2001:db8:9::2") && !strings.Contains(reason, "2001:db8:9::3") && strings.HasSuffix(reason, " (and 2 more)")
	})

	for _, at := range []ipam.AttachmentID{{Network: "red/vxlan", ContainerID: "c", IfName: "eth0"}, {Network: "red", ContainerID: "c", IfName: "eth0"}} {
		_, err := l.Release(t.Context(), ipam.ReleaseRequest{Attachment: at})
		must(t, err)
	}
	testutil.Eventually(t, "the devices to be deleted", func() bool {
		return !strings.Contains(testutil.Exec(t, ns, "ip", "-o", "link"), "br7") && fmt.Sprint(result().VTEPs) == "[]" && len(result().All) == 0
	})
}

// newLedger returns a ledger with an attachment in the segment with VNI 7, which has 10.9.0.3 of the pool "pool".
func newLedger(t *testing.T) *ledger.Ledger {
	t.Helper()
	l := statetest.NewLedger(t.TempDir())
	pool, err := ipam.Load([]byte(`{"subnet":"10.9.0.0/24"}`), "red", nil)
	must(t, err)
	pool.Pool.UID = "pool"
	must(t, l.SetPools(t.Context(), []ipam.Pool{pool.Pool}))
	must(t, l.AddBlock(t.Context(), "pool", netip.MustParsePrefix("10.9.0.3/32"), 1, ""))
	_, err = l.Allocate(t.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "red/vxlan", ContainerID: "c", IfName: "eth0"},
		Shared: ipam.SharedResources{Parent: "eth1", Segment: ipam.Segment{VNI: 7, Port: 8472}, KeepsSegment: true}})
	must(t, err)
	_, err = l.Allocate(t.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "red", ContainerID: "c", IfName: "eth0"}, ClusterPool: "red",
		MAC: "02:00:00:00:00:03", Shared: ipam.SharedResources{Parent: "lg7", Segment: ipam.Segment{VNI: 7}}})
	must(t, err)
	return l
}

// newHost returns a namespace whose eth1 has the address 192.0.2.1.
func newHost(t *testing.T) *netns.NS {
	t.Helper()
	ns := testutil.NewNetns(t)
	testutil.Batch(t, ns, "ip", `link set lo up
link add eth1 type veth peer name wire
link set eth1 addrgenmode none up
link set wire addrgenmode none up
addr add 192.0.2.1/24 dev eth1`)
	return ns
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
