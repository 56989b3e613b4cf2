package routing

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// member is the fake of a node's cluster connection. It keeps the addresses and VTEPs that
// were published last.
type member struct {
	*datastore.Cache
	mu        sync.Mutex
	addresses []netip.Addr
	sets      int
	vteps     []datastore.VTEP
}

func (m *member) Run(ctx context.Context) error {
	if err := m.Cache.Run(ctx); !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

func (m *member) SetAddresses(a []netip.Addr) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.addresses, m.sets = a, m.sets+1
}

func (m *member) SetSegments(v []datastore.VTEP) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.vteps = v
}

func (m *member) segments() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return fmt.Sprint(m.vteps)
}

func (m *member) String() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return fmt.Sprint(m.addresses)
}

// TestUpdateAddresses: a new address is published immediately. A missing or less
// preferred one is published after a delay, and an empty list never. That of the Kubernetes Node comes first.
func TestUpdateAddresses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ns, m := newUplinks(t), &member{}
		host, err := openHost(ns)
		must(t, err)
		defer host.Close()
		f := newInterfaces(map[string]config.Interface{"lan": {Match: regexp.MustCompile("^(?:eth.)$")}})
		task := &Task{Config: Config{Cluster: m, Log: slog.New(slog.DiscardHandler)}, interfaces: f, host: host}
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
			s := status{hostRead: true, nodeIPs: addrs("192.0.2.3")}
			for name, text := range map[string]string{"eth1": step.eth1, "eth2": step.eth2} {
				prefixes, isDown := strings.CutPrefix(text, "down ")
				s.host.Links = append(s.host.Links, hostLink(name, !isDown, true, strings.Fields(prefixes)...))
			}
			slices.SortFunc(s.host.Links, func(a, b rtnl.Link) int { return strings.Compare(a.Name, b.Name) })
			for end := time.Now().Add(step.wait); time.Now().Before(end); {
				next := task.updateAddresses(s)
				if next <= 0 {
					t.Fatalf("%s: the update is repeated without a delay", step.name)
				}
				time.Sleep(min(next, time.Until(end)))
			}
			if got := m.String(); got != step.want {
				t.Errorf("%s: %s, want %s", step.name, got, step.want)
			}
		}
		if m.sets != 7 {
			t.Errorf("%d changes were set, want 7", m.sets)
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
	p := newProber(event.NewTrigger())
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

// cluster is a datastore with the routed pools pods and far.
type cluster struct {
	testing.TB
	datastore.Client
	backend *datastoretest.Fake
	pools   map[string]string // UIDs by name
}

func newCluster(t testing.TB) *cluster {
	t.Helper()
	b := datastoretest.NewFake()
	c := &cluster{t, datastore.Client{Backend: b}, b, make(map[string]string)}
	for _, text := range []string{
		`{"name":"pods","mode":"routed","ranges":[[{"subnet":"10.5.0.0/16"}]]}`, `{"name":"far","mode":"routed","ranges":[[{"subnet":"10.6.0.0/16"}]]}`,
		`{"name":"flat","mode":"flat","ranges":[[{"subnet":"10.7.0.0/16"}]]}`,
	} {
		p, err := datastore.LoadPool([]byte(text))
		must(t, err)
		p, err = c.CreatePool(t.Context(), p)
		must(t, err)
		c.pools[p.Name] = p.UID
	}
	c.network("pods", datastore.NetworkSpec{Pool: "pods", Type: datastore.HostGW})
	c.network("far", datastore.NetworkSpec{Pool: "far", Type: datastore.VXLAN, VNI: 7})
	c.network("seg", datastore.NetworkSpec{Pool: "flat", Type: datastore.Segment, VNI: 8})
	return c
}

func (c *cluster) network(name string, s datastore.NetworkSpec) {
	c.Helper()
	_, err := c.CreateNetwork(c.Context(), datastore.Network{Meta: datastore.Meta{Name: name}, NetworkSpec: s})
	must(c, err)
}

func (c *cluster) node(id datastore.NodeID, a ...string) {
	c.Helper()
	_, err := c.CreateNode(c.Context(), id, datastore.NodeSpec{Hostname: string(id), Addresses: addrs(a...)})
	must(c, err)
}

func (c *cluster) claim(pool, cidr string, node datastore.NodeID) datastore.Block {
	c.Helper()
	b, err := c.CreateBlock(c.Context(), datastore.BlockSpec{Pool: c.pools[pool], CIDR: netip.MustParsePrefix(cidr), Node: node})
	must(c, err)
	return b
}

func TestSnapshot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.node("n2", "192.0.2.2")
		c.claim("pods", "10.5.0.64/26", "n2")
		c.claim("pods", "10.5.0.0/26", "n1")
		c.claim("pods", "192.0.2.0/26", "n2") // no longer in the pool
		reserved := c.claim("pods", "10.5.1.9/32", "n2")
		reserved.Node, reserved.Owner = "", "ns/pod"
		_, err := c.UpdateBlock(t.Context(), reserved)
		must(t, err)
		cache := datastore.NewCache(c.Backend)
		stop := testutil.RunTasks(t, &member{Cache: cache})
		defer stop()
		synctest.Wait()
		s := newSnapshot(cache, "n1")
		if _, complete := VXLANSources(cache); complete || !s.Incomplete {
			t.Error("complete before blocks were listed")
		}
		c.claim("far", "10.6.0.64/26", "n2")
		cache.SelectBlocks("test", datastore.Selector{Pool: c.pools["pods"]}, datastore.Selector{Pool: c.pools["far"]})
		synctest.Wait()
		describe := func(s *Snapshot) (out []string) {
			for _, n := range s.Networks {
				out = append(out, strings.TrimSpace(fmt.Sprint(n.Name, " ", n.Prefixes, " ", n.Blocks, " ", n.Reason)))
			}
			return out
		}
		s = newSnapshot(cache, "n1")
		if diff := cmp.Diff([]string{"far [10.6.0.0/16] [{10.6.0.64/26 n2}]", "pods [10.5.0.0/16] [{10.5.0.0/26 n1} {10.5.0.64/26 n2}]"}, describe(s)); diff != "" || s.Incomplete || len(s.Nodes) != 1 {
			t.Errorf("incomplete %v, %d nodes (-want +got):\n%s", s.Incomplete, len(s.Nodes), diff)
		}
		if diff := cmp.Diff("map[10.6.0.65:[192.0.2.2]] true", fmt.Sprint(VXLANSources(cache))); diff != "" {
			t.Errorf("sources over VXLAN (-want +got):\n%s", diff)
		}
		for subnet, want := range map[string]string{"10.5.0.1/26": "pool true", "10.5.0.65/26": "pool false", "10.9.0.1/26": "none false"} {
			pool, own := s.PoolOf(netip.MustParsePrefix(subnet).Masked())
			if got := fmt.Sprint(map[string]string{"": "none", c.pools["pods"]: "pool"}[pool], " ", own); got != want {
				t.Errorf("%s: %s, want %s", subnet, got, want)
			}
		}
	})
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
		spec               datastore.NetworkSpec
		configured         []config.Interface
		uplinks            []string
		peer               string // the interface by which a peer is reached
		forwarding, strict string
	}{
		{datastore.NetworkSpec{Type: datastore.HostGW}, nil, []string{"eth1", "eth2"}, "eth1", "[eth1]", "[]"},
		{datastore.NetworkSpec{Type: datastore.HostGW}, nil, []string{"eth1", "eth2"}, "eth2", "[eth1]", "[eth1]"},
		{datastore.NetworkSpec{Type: datastore.VXLAN}, nil, []string{"eth1", "eth2"}, "eth1", "[eth1]", "[eth1]"},
		{datastore.NetworkSpec{Type: datastore.HostGW, ViaRouters: true}, nil, []string{"eth1"}, "eth1", "[eth1]", "[]"},
		{datastore.NetworkSpec{Type: datastore.HostGW, ViaRouters: true}, nil, []string{"eth1", "eth2"}, "eth1", "[eth1 eth2]", "[eth1 eth2]"},
		{datastore.NetworkSpec{Type: datastore.HostGW, ViaRouters: true}, []config.Interface{{Name: "eth1"}}, []string{"eth1", "eth2"}, "eth1", "[eth1]", "[]"},
	} {
		ns := newUplinks(t)
		host, err := openHost(ns)
		must(t, err)
		defer host.Close()
		task := &Task{Config: Config{Log: slog.New(slog.DiscardHandler)}, host: host, interfaces: interfaces{all: tt.configured}}
		now := status{snapshot: snapshot([]Network{network(tt.spec)}), plan: &Plan{Peers: []Peer{{Address: netip.MustParseAddr("198.51.100.2"), Interface: tt.peer}}}, host: rtnl.HostState{Links: []rtnl.Link{eth1, eth2}, Default: []string{"eth1"}, Uplinks: tt.uplinks}}
		task.enableForwarding(now)
		strict := []string{}
		for _, s := range task.strictInterfaces(now) {
			strict = append(strict, s.Interface)
		}
		forwarding := strings.Fields(testutil.Exec(t, ns, "sh", "-c", "cd /proc/sys/net/ipv4/conf; grep -l 1 eth*/forwarding | cut -d/ -f1"))
		if got := fmt.Sprint(forwarding); got != tt.forwarding || fmt.Sprint(strict) != tt.strict {
			t.Errorf("%+v with %v: forwarding %s, rp_filter %s; want %s, %s", tt.spec, tt.uplinks, got, strict, tt.forwarding, tt.strict)
		}
	}
}

// TestAnnouncedPool: the pools whose blocks are announced to routers follow the networks, but none is withdrawn because of an invalid object.
func TestAnnouncedPool(t *testing.T) {
	t.Parallel()
	l := client.New(t.TempDir(), t.TempDir())
	task := &Task{Config: Config{Ledger: l, Cache: datastore.NewCache(datastoretest.NewFake())}, rules: &rules{}}
	routed := network(datastore.NetworkSpec{Type: datastore.HostGW, ViaRouters: true})
	routed.PoolUID = "uid"
	direct := routed
	direct.ViaRouters = false
	unknown := routed
	unknown.PoolUID, unknown.Reason = "", "pool is invalid"
	for i, step := range []struct {
		networks []Network
		invalid  int
		want     string
	}{
		{[]Network{routed}, 0, "uid"}, {nil, 1, "uid"}, {[]Network{unknown}, 1, "uid"}, {[]Network{unknown}, 0, ""}, {[]Network{routed}, 0, "uid"}, {[]Network{direct}, 0, ""}, {nil, 1, ""},
	} {
		s := snapshot(step.networks)
		s.Invalid = make([]*datastore.InvalidObject, step.invalid)
		must(t, task.writeNetworks(status{snapshot: s}))
		written, err := l.Networks()
		must(t, err)
		if got := written[routed.Name].AnnouncedPool; got != step.want {
			t.Errorf("step %d: %q, want %q", i, got, step.want)
		}
	}
}

// TestWatchChains: a node without pools and Services needs no nftables, and no firewall matters to it.
func TestWatchChains(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name string
		now  status
		want string
	}{
		{"no network", status{}, "[]"},
		{"a network with Services", status{plan: &Plan{}, snapshot: &Snapshot{WithServices: []Network{{}}}}, "[ip fw f1 (nft)]"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			ns := testutil.NewNetns(t)
			testutil.Exec(t, ns, "nft", "add table ip fw; add chain ip fw f1 { type filter hook forward priority 0; policy drop; }")
			task := &Task{Config: Config{Netns: ns, Log: slog.New(slog.DiscardHandler)}, rules: &rules{openErr: nftables.ErrUnsupported}, status: tt.now, chains: []nftables.BlockingChain{{Name: "FORWARD"}}}
			ctx, cancel := context.WithCancel(t.Context())
			var running sync.WaitGroup
			running.Go(func() { task.watchChains(ctx) })
			defer running.Wait()
			defer cancel()
			testutil.Eventually(t, "a status with "+tt.want, func() bool {
				s, names := task.Status(), []string{}
				for _, c := range s.BlockingChains {
					names = append(names, c.Chain)
				}
				return s.RulesError == "" && fmt.Sprint(names) == tt.want
			})
		})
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

// TestTask runs the task in a network namespace, with a real kernel and a datastore that
// changes and disconnects.
func TestTask(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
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
	c.node("n1", "192.0.2.1")
	c.node("n2", "192.0.2.2")
	c.claim("pods", "10.5.0.0/26", "n1")
	second := c.claim("pods", "10.5.0.64/26", "n2")
	c.claim("far", "10.6.0.0/26", "n1")
	c.claim("far", "10.6.0.64/26", "n2")

	l := newLedger(t)
	pool, err := c.Pool(t.Context(), "pods")
	must(t, err)
	loaded, err := pool.IPAM()
	must(t, err)
	must(t, l.SetPools(t.Context(), []ipam.Pool{loaded}))
	must(t, l.AddBlock(t.Context(), pool.UID, netip.MustParsePrefix("10.5.0.0/26"), 1, ""))

	unlock, err := fileutil.LockParent(t.Context(), l.RunDir(), "ul0") // as an ADD does
	must(t, err)

	c.backend.SetConnected(false)
	m := &member{Cache: datastore.NewCache(c.backend)}
	reads := 0
	nodeIPs := func() ([]netip.Addr, bool) {
		if reads++; reads == 2 && m.String() != "[]" {
			t.Errorf("before the Kubernetes Node is known, peers learn %s", m)
		}
		return nil, reads > 1
	}
	start := func() (*Task, func()) {
		task := New(Config{Node: "n1", Cluster: m, Cache: m.Cache, Ledger: l, Log: slog.New(slog.DiscardHandler), Changed: event.NewTrigger(), Netns: ns, NodeIPs: nodeIPs}, NewSegments(Config{}))
		return task, testutil.RunTasks(t, task)
	}
	testutil.RunTasks(t, m)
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
	await("addresses before the datastore is known", "[192.0.2.1]", m.String)
	const earlier = "10.5.9.0/26 via 192.0.2.9 dev eth1"
	if got := routes(); got != earlier {
		t.Errorf("before the datastore is known the routes changed to\n%s", got)
	}

	// Nothing is deleted before all blocks are known, either.
	c.backend.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method == "List" && r.Object.Kind == datastore.BlockKind {
			return datastoretest.Unavailable
		}
		return datastoretest.None
	})
	c.backend.SetConnected(true)
	await("networks without blocks", "2", func() string { return fmt.Sprint(len(task.Status().Networks)) })
	if got := routes(); got != earlier {
		t.Errorf("before the blocks are known the routes changed to\n%s", got)
	}
	c.backend.SetFaults(nil)
	const own, far = "unreachable 10.5.0.0/26 metric 1048576\n", "unreachable 10.6.0.0/26 metric 1048576\n10.6.0.64/26 via 10.6.0.65 dev vx7 onlink"
	const all = own + "10.5.0.64/26 via 192.0.2.2 dev eth1\n" + far
	networks := func() string {
		networks, err := l.Networks()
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
	<-task.Ready()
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
	if r := task.ruleset(task.current()); fmt.Sprint(r.VNIs, r.VTEPs) != "[7] [192.0.2.1 192.0.2.2]" {
		t.Errorf("without the default route, VNIs %v are accepted from %v", r.VNIs, r.VTEPs)
	}
	testutil.Batch(t, ns, "ip", "route add default via 192.0.2.254")
	await("peers with the default route", "far vxlan 192.0.2.2, pods unresponsive 192.0.2.2", peers)

	// While an object is invalid, routes that are not in the plan may belong to it.
	invalid, err := c.backend.Create(t.Context(), datastore.Object{Kind: datastore.NodeKind, Meta: datastore.Meta{Name: "n3"}, Spec: []byte(`{"addresses":["x"]}`)})
	must(t, err)
	await("an invalid object", "1", func() string { return fmt.Sprint(len(task.Status().Invalid)) })
	must(t, c.DeleteBlock(t.Context(), second))
	await("peers without the block", "1", func() string { return fmt.Sprint(len(task.Peers(""))) })
	if got := routes(); got != all {
		t.Errorf("with an invalid object the routes changed to\n%s", got)
	}
	// Networks stay ready while the host's interfaces cannot be read.
	before := networks()
	task.host.Close()
	task.changed.Notify()
	await("an error", "true", func() string { s := task.current(); return fmt.Sprint(errors.Join(s.err, s.linkErr) != nil) })
	if got := networks(); got != before {
		t.Errorf("networks were %s, and are %s", before, got)
	}
	stop()
	if got := routes(); got != all {
		t.Errorf("after the end of the agent:\n%s", got)
	}
	must(t, c.backend.Delete(t.Context(), invalid))
	must(t, c.DeleteNetwork(t.Context(), "far"))
	start()
	await("another agent, without the block and the VXLAN network", strings.TrimSpace(own), routes)
	await("VXLAN devices", "", func() string { return testutil.Exec(t, ns, "ip", "-o", "link", "show", "type", "vxlan") })
}
