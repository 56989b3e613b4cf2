package routing

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/firewall"
	"github.com/underlay-cni/underlay/pkg/agent/gateways"
	"github.com/underlay-cni/underlay/pkg/agent/networks"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// TestUpdateAddresses: a new address is published immediately. A missing or less
// preferred one is published after a delay, and an empty list never. That of the Kubernetes Node comes first.
func TestUpdateAddresses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ns := newUplinks(t)
		var published []netip.Addr
		sets := 0
		host, err := openHost(ns)
		must(t, err)
		defer host.Close()
		f := newInterfaces(map[string]config.Interface{"lan": {Match: regexp.MustCompile("^(?:eth.)$")}})
		task := &Task{Config: Config{Log: slog.New(slog.DiscardHandler)}, interfaces: f, host: host}
		const soon, late = time.Second, 2 * withdrawDelay
		const a, a6, b = "192.0.2.1/24", "2001:db8::1/64", "198.51.100.1/24"
		for _, step := range []struct {
			name       string
			wait       time.Duration
			eth1, eth2 string
			want       string
		}{
			{"the first", soon, a, "", "[192.0.2.1]"},
			{"one more", soon, a + " " + a6, "", "[192.0.2.1 2001:db8::1]"},
			{"it is missing", soon, a, "", "[192.0.2.1 2001:db8::1]"},
			{"it is back", late, a + " " + a6, "", "[192.0.2.1 2001:db8::1]"},
			{"it is missing again", soon, a, "", "[192.0.2.1 2001:db8::1]"},
			{"and all others", late, "", "", "[192.0.2.1 2001:db8::1]"},
			{"it stays missing", late, a, "", "[192.0.2.1]"},
			{"another interface", soon, a, b, "[192.0.2.1 198.51.100.1]"},
			{"the first is down", soon, "down " + a, b, "[192.0.2.1 198.51.100.1]"},
			{"it stays down", late, "down " + a, b, "[198.51.100.1 192.0.2.1]"},
			{"another address", soon, "192.0.2.2/24", "", "[192.0.2.2]"},
			{"that of the Node", soon, "192.0.2.2/24 192.0.2.3/24", "", "[192.0.2.3 192.0.2.2]"},
		} {
			s := status{nodeIPs: addrs("192.0.2.3")}
			for name, text := range map[string]string{"eth1": step.eth1, "eth2": step.eth2} {
				prefixes, isDown := strings.CutPrefix(text, "down ")
				s.host.Links = append(s.host.Links, hostLink(name, !isDown, true, strings.Fields(prefixes)...))
			}
			slices.SortFunc(s.host.Links, func(a, b rtnl.Link) int { return strings.Compare(a.Name, b.Name) })
			for end := time.Now().Add(step.wait); time.Now().Before(end); {
				now, next := task.updateAddresses(s)
				if !slices.Equal(now, published) {
					published, sets = now, sets+1
				}
				if next == 0 {
					next = state.ResyncInterval
				}
				time.Sleep(min(next, time.Until(end)))
			}
			if got := fmt.Sprint(published); got != step.want {
				t.Errorf("%s: %s, want %s", step.name, got, step.want)
			}
		}
		if sets != 7 {
			t.Errorf("%d changes were set, want 7", sets)
		}
		neighbours := testutil.Exec(t, ns, "ip", "neigh")
		for _, want := range []string{"192.0.2.1 dev wire1 ", "192.0.2.2 dev wire1 ", "198.51.100.1 dev wire2 "} {
			if !strings.Contains(neighbours, want) {
				t.Errorf("%swas not announced; neighbours have\n%s", want, neighbours)
			}
		}
	})
}

// TestProberUpdate: a failed neighbour that only sends packets is not used again until it
// has responded to a probe.
func TestProberUpdate(t *testing.T) {
	t.Parallel()
	n := rtnl.NeighKey{Dev: "eth1", Addr: netip.MustParseAddr("192.0.2.2")}
	p := newProber(func() {})
	if plan := (&Plan{Peers: []Peer{{OnLink: []rtnl.NeighKey{n}, Alternatives: true}}}); !p.setPlan(plan) || p.setPlan(plan) {
		t.Error("a neighbour is not new exactly once")
	}
	for i, step := range []struct {
		table  rtnl.NeighState
		probed []rtnl.NeighKey
		want   rtnl.NeighState
	}{
		{rtnl.NeighReachable, nil, rtnl.NeighReachable},
		{rtnl.NeighProbing, nil, rtnl.NeighReachable},
		{rtnl.NeighFailed, nil, rtnl.NeighFailed},
		{rtnl.NeighReachable, nil, rtnl.NeighFailed},
		{rtnl.NeighProbing, []rtnl.NeighKey{n}, rtnl.NeighFailed},
		{rtnl.NeighReachable, []rtnl.NeighKey{n}, rtnl.NeighReachable},
	} {
		table := map[rtnl.NeighKey]rtnl.NeighState{n: step.table}
		p.update(table, step.probed)
		if got := p.state(n); got != step.want {
			t.Errorf("step %d: %s, want %s", i, got, step.want)
		}
		if batch := p.withAlternative(table); len(batch) == 0 && step.table == rtnl.NeighReachable {
			t.Errorf("step %d: it is not probed", i)
		}
	}
}

// newUplinks returns a namespace with eth1 and eth2, which have rp_filter 1 and forward nothing. Their neighbours, on wire1 and wire2, accept
// announcements.
func newUplinks(t *testing.T) *netns.NS {
	t.Helper()
	ns := testutil.NewNetns(t)
	testutil.Exec(t, ns, "ip", "link", "set", "lo", "up") // its address makes the table that the kernel checks announcements by
	for _, n := range []string{"1", "2"} {
		testutil.Batch(t, ns, "ip", strings.ReplaceAll("link add ethN type veth peer name wireN\nlink set ethN up\nlink set wireN up", "N", n))
		testutil.Exec(t, ns, "sh", "-c", strings.ReplaceAll("cd /proc/sys/net/ipv4/conf; echo 1 >ethN/rp_filter; echo 0 >ethN/forwarding; echo 1 >wireN/arp_accept", "N", n))
	}
	return ns
}

// TestUplinksOfRouters: routers may send to any uplink of this host, whichever it uses itself.
func TestUplinksOfRouters(t *testing.T) {
	t.Parallel()
	eth1, eth2 := hostLink("eth1", true, true, "192.0.2.1/24"), hostLink("eth2", true, true, "198.51.100.1/24")
	for _, tt := range []struct {
		spec               string
		configured         []config.Interface
		uplinks            []string
		peer               string // the interface by which a peer is reached
		forwarding, strict string
	}{
		{"type: HostGW", nil, []string{"eth1", "eth2"}, "eth1", "[eth1]", "[]"},
		{"type: HostGW", nil, []string{"eth1", "eth2"}, "eth2", "[eth1]", "[eth1]"},
		{"type: VXLAN", nil, []string{"eth1", "eth2"}, "eth1", "[eth1]", "[eth1]"},
		{"type: HostGW, hostgw: {viaRouters: true}", nil, []string{"eth1"}, "eth1", "[eth1]", "[]"},
		{"type: HostGW, hostgw: {viaRouters: true}", nil, []string{"eth1", "eth2"}, "eth1", "[eth1 eth2]", "[eth1 eth2]"},
		{"type: HostGW, hostgw: {viaRouters: true}", []config.Interface{{Name: "eth1"}}, []string{"eth1", "eth2"}, "eth1", "[eth1]", "[]"},
	} {
		ns := newUplinks(t)
		host, err := openHost(ns)
		must(t, err)
		defer host.Close()
		task := &Task{Config: Config{Log: slog.New(slog.DiscardHandler)}, host: host, interfaces: interfaces{all: tt.configured}}
		now := status{topology: snapshot([]state.Network{network(tt.spec)}), plan: &Plan{Peers: []Peer{{Address: netip.MustParseAddr("198.51.100.2"), Interface: tt.peer}}}, host: rtnl.HostState{Links: []rtnl.Link{eth1, eth2}, Default: []string{"eth1"}, Uplinks: tt.uplinks}}
		task.enableForwarding(now)
		strict := task.strictInterfaces(now)
		forwarding := strings.Fields(testutil.Exec(t, ns, "sh", "-c", "cd /proc/sys/net/ipv4/conf; grep -l 1 eth*/forwarding | cut -d/ -f1"))
		if got := fmt.Sprint(forwarding); got != tt.forwarding || fmt.Sprint(strict) != tt.strict {
			t.Errorf("%+v with %v: forwarding %s, rp_filter %s; want %s, %s", tt.spec, tt.uplinks, got, strict, tt.forwarding, tt.strict)
		}
	}
}

// TestFindRouter: whichever program has made the routes, the router is that to which the kernel sends.
func TestFindRouter(t *testing.T) {
	t.Parallel()
	ns := testutil.NewNetns(t)
	testutil.Batch(t, ns, "ip", `link add eth1 type veth peer name wire
link set eth1 up
link set wire up
addr add 192.0.2.1/24 dev eth1`)
	host, err := openHost(ns)
	must(t, err)
	defer host.Close()
	task := &Task{host: host}
	for _, step := range []struct{ command, want string }{
		{"route add unreachable 10.5.0.0/26", "unreachable, this node has no route to 10.5.0.64/26, and it is far"},
		{"route add default via 192.0.2.254", "routed, by 192.0.2.254, which needs a route to 10.5.0.64/26, 10.5.1.0/26"},
		{"route add 10.5.0.0/16 via 192.0.2.253", "routed, by 192.0.2.253, which needs a route to 10.5.0.64/26, 10.5.1.0/26"},
		{"route add blackhole 10.5.1.0/24", "unreachable, this node has no route to 10.5.1.0/26, and it is far"},
		{"route replace 10.5.1.0/24 dev eth1", "routed, by 192.0.2.253, which needs a route to 10.5.0.64/26, 10.5.1.0/26"},
	} {
		testutil.Batch(t, ns, "ip", step.command)
		p := api.Peer{Blocks: []netip.Prefix{netip.MustParsePrefix("10.5.0.64/26"), netip.MustParsePrefix("10.5.1.0/26")}}
		task.findRouter(&p, "it is far")
		if got := fmt.Sprint(p.State, ", ", p.Reason); got != step.want || (p.Interface == "eth1") != (p.State == api.PeerRouted) {
			t.Errorf("after %s: %s by %q, want %s", step.command, got, p.Interface, step.want)
		}
	}
}

var scope = regexp.MustCompile(` scope \d+| pref medium`)

// kubernetesNode is the task of a Node without addresses, which is not known at first.
type kubernetesNode struct{ known *atomic.Bool }

func (kubernetesNode) Schedule() state.Schedule { return state.Schedule{Name: "node"} }

func (n kubernetesNode) Sync(context.Context, *state.Snapshot) (state.Status, error) {
	if !n.known.Load() {
		return state.Status{Again: 10 * time.Millisecond}, nil
	}
	return state.Status{Results: state.Results{Node: &state.Node{}}}, nil
}

// TestTask runs the task, and those that act on its results, in a network namespace, with a real kernel and a datastore that
// changes and disconnects.
func TestTask(t *testing.T) {
	t.Parallel()
	c := statetest.NewCluster(t)
	ns := testutil.NewNetns(t)
	testutil.Batch(t, ns, "ip", `link set lo up
link add eth1 type veth peer name wire
link set eth1 addrgenmode none up
link set wire addrgenmode none up
addr add 192.0.2.1/24 dev eth1
route add default via 192.0.2.254
link add ul0 type bridge
link set ul0 addrgenmode none alias underlay up
addr add 10.5.0.1/26 dev ul0
addr add 10.5.0.65/26 dev ul0
route add 10.5.9.0/26 via 192.0.2.9 proto 141`)
	c.AddNode("n1", "192.0.2.1")
	c.AddNode("n2", "192.0.2.2")
	c.Claim("pods", "10.5.0.0/26", "n1")
	second := c.Claim("pods", "10.5.0.64/26", "n2")
	c.Claim("far", "10.6.0.0/26", "n1")
	c.Claim("far", "10.6.0.64/26", "n2")

	l := statetest.NewLedger(t.TempDir())
	pool, err := c.Pool(t.Context(), "pods")
	must(t, err)
	loaded, err := pool.IPAM()
	must(t, err)
	must(t, l.SetPools(t.Context(), []ipam.Pool{loaded}))
	must(t, l.AddBlock(t.Context(), pool.UID, netip.MustParsePrefix("10.5.0.0/26"), 1, ""))

	unlock, err := fileutil.LockParent(t.Context(), l.RunDir(), "ul0") // as an ADD does
	must(t, err)

	c.Fake.SetConnected(false)
	var nodeKnown atomic.Bool
	var store *state.Store
	start := func() (task *Task, stop func()) {
		log := slog.New(slog.DiscardHandler)
		task = New(Config{Node: "n1", Log: log, Netns: ns, Kubernetes: true})
		store, stop = statetest.Run(t, state.Config{Ledger: l, Cache: datastore.NewCache(c.Fake), Node: "n1", Netns: ns},
			task, kubernetesNode{&nodeKnown}, firewall.New(firewall.Config{Log: log, Netns: ns}), networks.Task{Ledger: l}, gateways.Task{Ledger: l, Log: log, Netns: ns})
		return task, stop
	}
	task, stop := start()
	routes := func() string {
		out := testutil.Exec(t, ns, "ip", "route", "show", "proto", "141")
		var lines []string
		for line := range strings.Lines(scope.ReplaceAllString(out, "")) {
			lines = append(lines, strings.Join(strings.Fields(line), " "))
		}
		return strings.Join(lines, "\n")
	}
	await := func(what, want string, get func() string) {
		t.Helper()
		got := ""
		for end := time.Now().Add(20 * time.Second); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
			if got = get(); got == want {
				return
			}
		}
		t.Fatalf("%s (-want +got):\n%s", what, cmp.Diff(want, got))
	}
	await("the first sync", "true", func() string { return fmt.Sprint(len(task.current().host.Links) > 0) })
	if r := store.Snapshot().Routing; r != nil || len(task.Status().Addresses) > 0 {
		t.Errorf("before the Kubernetes Node is known, peers learn %+v", r)
	}
	nodeKnown.Store(true)
	await("addresses before the datastore is known", "[192.0.2.1]", func() string {
		if r := store.Snapshot().Routing; r != nil {
			return fmt.Sprint(r.Addresses)
		}
		return ""
	})
	const earlier = "10.5.9.0/26 via 192.0.2.9 dev eth1"
	if got := routes(); got != earlier {
		t.Errorf("before the datastore is known the routes changed to\n%s", got)
	}

	// Nothing is deleted before all blocks are known, either.
	var lists atomic.Int32 // the first is that of this node's blocks
	c.Fake.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method == "List" && r.Object.Kind == datastore.BlockKind && lists.Add(1) > 1 {
			return datastoretest.Unavailable
		}
		return datastoretest.None
	})
	c.Fake.SetConnected(true)
	await("networks without blocks", "2", func() string { return fmt.Sprint(len(task.Status().Networks)) })
	if got := routes(); got != earlier {
		t.Errorf("before the blocks are known the routes changed to\n%s", got)
	}
	c.Fake.SetFaults(nil)
	const own, far = "unreachable 10.5.0.0/26 metric 1048576\n", "unreachable 10.6.0.0/26 metric 1048576\n10.6.0.64/26 via 10.6.0.65 dev vx7 onlink"
	const all = own + "10.5.0.64/26 via 192.0.2.2 dev eth1\n" + far
	networks := func() string {
		networks, err := l.Networks(t.Context())
		must(t, err)
		var out []string
		for name, n := range networks {
			out = append(out, name+" "+map[bool]string{true: "ready", false: n.Reason}[n.Ready])
		}
		slices.Sort(out)
		return strings.Join(out, ", ")
	}
	const ready = "far ready, pods ready, seg ready"
	await("networks for plugins while an ADD delays the deletion of a gateway address", ready, networks)
	unlock()
	await("routes", all, routes)
	await("tasks that are not ready", "[]", func() string { return fmt.Sprint(store.Snapshot().Pending) })
	await("the gateway address of a block of another node", "10.5.0.1/26", func() string {
		var out []string
		for line := range strings.Lines(testutil.Exec(t, ns, "ip", "-4", "-o", "addr", "show", "dev", "ul0")) {
			out = append(out, strings.Fields(line)[3])
		}
		return strings.Join(out, " ")
	})
	peers := func() string {
		var out []string
		for _, p := range task.Peers("") {
			out = append(out, fmt.Sprintf("%s %s %s", p.Network, p.State, p.Address))
		}
		return strings.Join(out, ", ")
	}
	await("an unresponsive peer", "far vxlan 192.0.2.2, pods unresponsive 192.0.2.2", peers)
	if got := testutil.Exec(t, ns, "cat", "/proc/sys/net/ipv4/conf/eth1/forwarding"); got != "1\n" {
		t.Errorf("forwarding of eth1 is %s", got)
	}

	// A network whose device is in use does not affect others.
	testutil.Exec(t, ns, "ip", "link", "set", "vx7", "alias", "other")
	await("networks with a foreign device", "far VXLAN device vx7: a vxlan with this name exists and belongs to another program; delete it, or give the network another vni, pods ready, seg ready", networks)
	if s := fmt.Sprint(task.Status().Networks); strings.Count(s, "another program") != 1 {
		t.Errorf("status with a foreign device: %s", s)
	}
	testutil.Exec(t, ns, "ip", "link", "set", "vx7", "alias", "underlay")
	await("networks without a foreign device", ready, networks)

	// A network manager deletes the default route for a moment: pods still reach each other over VXLAN, and packets of others are dropped.
	testutil.Batch(t, ns, "ip", "route del default")
	await("peers without the default route", "far unreachable invalid IP, pods unresponsive 192.0.2.2", peers)
	if got := routes(); got != all {
		t.Errorf("without the default route the routes changed to\n%s", got)
	}
	if rules := testutil.Exec(t, ns, "nft", "list", "ruleset"); !strings.Contains(rules, "192.0.2.1, 192.0.2.2") || !strings.Contains(rules, "8472") {
		t.Errorf("without the default route, VXLAN packets are not filtered:\n%s", rules)
	}
	testutil.Batch(t, ns, "ip", "route add default via 192.0.2.254")
	await("peers with the default route", "far vxlan 192.0.2.2, pods unresponsive 192.0.2.2", peers)

	// While an object is invalid, routes that are not in the plan may belong to it.
	invalid, err := c.Fake.Create(t.Context(), datastore.Object{Kind: datastore.NodeKind, Meta: datastore.Meta{Name: "n3"}, Spec: []byte(`{"addresses":["x"]}`)})
	must(t, err)
	await("an invalid object", "1", func() string {
		return fmt.Sprint(len(slices.DeleteFunc(slices.Clone(store.Snapshot().Problems), func(p api.Problem) bool { return p.Name != "InvalidObject" })))
	})
	must(t, c.DeleteBlock(t.Context(), second))
	await("peers without the block", "1", func() string { return fmt.Sprint(len(task.Peers(""))) })
	if got := routes(); got != all {
		t.Errorf("with an invalid object the routes changed to\n%s", got)
	}
	stop()
	if got := routes(); got != all {
		t.Errorf("after the end of the agent:\n%s", got)
	}
	must(t, c.Fake.Delete(t.Context(), invalid))
	must(t, c.Delete(t.Context(), datastore.NetworkKind, "far"))
	start()
	await("another agent, without the block and the VXLAN network", strings.TrimSpace(own), routes)
	await("VXLAN devices", "", func() string { return testutil.Exec(t, ns, "ip", "-o", "link", "show", "type", "vxlan") })
}
