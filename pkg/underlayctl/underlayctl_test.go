package underlayctl

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rogpeppe/go-internal/testscript"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/etcd"
	"github.com/underlay-cni/underlay/ipam/datastore/etcd/embedded"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/server"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMain(m *testing.M) {
	testscript.Main(m, map[string]func(){
		// The scripts omit the paths of the files.
		"underlayctl": func() {
			if dir := os.Getenv("STATE"); dir != "" {
				os.Args = append(os.Args, "--config="+dir+"/underlayd.json")
			}
			os.Exit(Main())
		},
	})
}

// TestScripts runs underlayctl. `fill` creates a ledger, `lease` one with DHCP leases, `etcd` starts a datastore, and
// `seed` adds a node with blocks there, and `invalid` a node, a network and a pool whose records are invalid. `agent` serves the API of an agent; its argument
// is the reason why the agent does not reach the datastore. `status` writes that of the pool lan.
func TestScripts(t *testing.T) {
	testutil.RequireRoot(t)
	testscript.Run(t, testscript.Params{
		Dir:           "testdata",
		UpdateScripts: os.Getenv("UPDATE_SCRIPTS") != "",
		Setup: func(env *testscript.Env) error {
			dir := filepath.Join(env.WorkDir, "state")
			env.Setenv("STATE", dir)
			env.Setenv(ipam.RunDirEnv, dir+"/run")
			env.Setenv(ipam.DataDirEnv, dir)
			if err := os.Mkdir(dir, 0o700); err != nil {
				return err
			}
			return os.WriteFile(filepath.Join(dir, "underlayd.json"), []byte(`{"node":"n1"}`), 0o600)
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"fill":  func(ts *testscript.TestScript, _ bool, _ []string) { ts.Check(fill(ts.Getenv("STATE"))) },
			"lease": func(ts *testscript.TestScript, _ bool, _ []string) { ts.Check(fillLeases(ts.Getenv("STATE"))) },
			"etcd":  func(ts *testscript.TestScript, _ bool, _ []string) { ts.Check(startEtcd(ts)) },
			"agent": func(ts *testscript.TestScript, _ bool, args []string) {
				ts.Check(startAPI(ts, strings.Join(args, " ")))
			},
			"seed": func(ts *testscript.TestScript, _ bool, _ []string) {
				ts.Check(withDatastore(ts.Getenv("STATE"), seed))
			},
			"status": func(ts *testscript.TestScript, _ bool, _ []string) {
				ts.Check(withDatastore(ts.Getenv("STATE"), writeStatus))
			},
			"invalid": func(ts *testscript.TestScript, _ bool, _ []string) {
				ts.Check(withDatastore(ts.Getenv("STATE"), addInvalid))
			},
		},
	})
}

// startEtcd starts a server until the script ends, and writes its address to
// underlayd.json.
func startEtcd(ts *testscript.TestScript) error {
	address, err := testutil.FreeAddr()
	if err != nil {
		return err
	}
	dir := ts.Getenv("STATE")
	s, err := embedded.Start(context.Background(), etcd.ServerConfig{DataDir: filepath.Join(dir, "etcd"), Listen: address})
	if err != nil {
		return err
	}
	ts.Defer(s.Close)
	conf := fmt.Sprintf(`{"node":"n1","datastore":{"etcd":{"endpoints":["http://%s"]}}}`, address)
	return os.WriteFile(filepath.Join(dir, "underlayd.json"), []byte(conf), 0o600)
}

// withDatastore calls f with a client of the datastore that underlayd.json names.
func withDatastore(dir string, f func(context.Context, datastore.Client) error) error {
	conf, err := config.Read(filepath.Join(dir, "underlayd.json"))
	if err != nil {
		return err
	}
	b, err := conf.Datastore.Open()
	if err != nil {
		return err
	}
	return errors.Join(f(context.Background(), datastore.Client{Backend: b}), b.Close())
}

func writeStatus(ctx context.Context, c datastore.Client) error {
	o, err := c.Backend.Get(ctx, datastore.PoolKind, "lan")
	if err != nil {
		return err
	}
	o.Status = []byte(`{"usable":1000000,"free":0,"nodes":2,"conditions":[{"type":"Ready","status":"False","reason":"Overlap","message":"overlaps another"}]}`)
	_, err = c.Backend.UpdateStatus(ctx, o)
	return err
}

func addInvalid(ctx context.Context, c datastore.Client) error {
	_, err1 := c.Backend.Create(ctx, datastore.Object{Kind: datastore.NodeKind, Meta: datastore.Meta{Name: "id-9"}, Spec: []byte(`{"addresses":"none"}`)})
	_, err2 := c.Backend.Create(ctx, datastore.Object{Kind: datastore.NetworkKind, Meta: datastore.Meta{Name: "bad"}, Spec: []byte(`{"type":1}`)})
	_, err3 := c.Backend.Create(ctx, datastore.Object{Kind: datastore.PoolKind, Meta: datastore.Meta{Name: "wrong"}, Spec: []byte(`{"ipv4":{"ranges":[{"subnet":"10.99.0.0/24"}]},"newer":1}`)})
	return errors.Join(err1, err2, err3)
}

// seed adds the node n2, whose agent does not run, with a block of the pool pods, and with an address and a spare of lan; and n4, which has no blocks.
func seed(ctx context.Context, c datastore.Client) error {
	err4 := c.SetNode(ctx, "id-1", datastore.NodeSpec{Hostname: "n4", Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.4")}})
	err := c.SetNode(ctx, "id-2", datastore.NodeSpec{Hostname: "n2", Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.2")}})
	for _, s := range []datastore.BlockSpec{
		{Pool: "pods", CIDR: netip.MustParsePrefix("10.5.0.64/26"), InUse: true}, {Pool: "lan", CIDR: netip.MustParsePrefix("10.6.0.100/32"), Owner: "ns/db", InUse: true,
			Reservation: ipam.Reservation{Kind: ipam.OwnerName, Interface: "eth0"}, MAC: "02:00:00:00:00:07"},
		{Pool: "lan", CIDR: netip.MustParsePrefix("10.6.0.101/32")},
	} {
		p, perr := c.Pool(ctx, s.Pool)
		s.Pool, s.PoolName, s.Node = p.UID, p.Name, "id-2"
		_, berr := c.CreateBlock(ctx, s)
		err = errors.Join(err, perr, berr)
	}
	return errors.Join(err, err4, c.SetEpoch(ctx, "id-1", 3), c.SetEpoch(ctx, "id-2", 3))
}

// agentState returns fixed states of an agent's tasks.
type agentState struct{ unreachable, problem string }

func (agentState) Schedule() state.Schedule { return state.Schedule{} }

func (a agentState) Sync(context.Context, *state.Snapshot) (out state.Status, err error) {
	out.Results = state.Results{Segments: &state.Segments{All: a.Segments()}, Membership: &state.Membership{Reason: a.unreachable}}
	out.Notice("Multus", "Multus attaches pods to secondary networks", "if it was uninstalled, delete its file")
	if a.problem != "" {
		out.Problem("Broken", a.problem, "mend it")
	}
	return out, nil
}

func (agentState) Status() api.Routing {
	return api.Routing{
		Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.1")},
		Networks: []api.RoutingNetwork{{Name: "pods", Type: "vxlan", Pool: "pods", Own: []netip.Prefix{netip.MustParsePrefix("10.5.0.0/26")}, Ready: true},
			{Name: "old", Type: "hostgw", Pool: "gone", Reason: "there is no such pool"}},
	}
}

func (agentState) Peers(string) []api.Peer {
	return []api.Peer{
		{Network: "pods", Node: "id-2", Hostname: "n2", State: api.PeerVXLAN, Address: netip.MustParseAddr("192.0.2.2"), Interface: "vx7", Blocks: []netip.Prefix{netip.MustParsePrefix("10.5.0.64/26")}},
		{Network: "wide", Node: "id-4", Hostname: "n4", State: api.PeerRouted, Address: netip.MustParseAddr("198.51.100.4"), Interface: "eth1",
			Blocks: []netip.Prefix{netip.MustParsePrefix("10.8.0.64/26")}, Reason: "by 192.0.2.254, which needs a route to 10.8.0.64/26"},
		{Network: "pods", Node: "id-3", State: api.PeerUnreachable, Reason: "the datastore has no valid record of the node"},
	}
}

// bgpState returns a fixed state of BGP.
type bgpState struct{}

func (bgpState) Status(context.Context) *api.BGP {
	return &api.BGP{AS: 65101, Prefixes: []netip.Prefix{netip.MustParsePrefix("10.5.0.0/26")}, Routers: []api.BGPRouter{
		{Address: netip.MustParseAddr("192.0.2.254"), Interface: "eth1", AS: 65001, State: api.BGPEstablished, Since: time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC), Announced: 1},
		{Interface: "eth2", State: api.BGPIdle, Reason: "no router answers on eth2"},
	}}
}

func (agentState) Segments() []api.Segment {
	return []api.Segment{{VNI: 7, Port: 8472, Network: "red", Parent: "eth1", VTEP: netip.MustParseAddr("192.0.2.1"), MTU: 1450,
		Nodes:     []api.SegmentNode{{Node: "n1", Hostname: "h1", VTEP: netip.MustParseAddr("192.0.2.1"), Port: 8472}},
		Endpoints: []api.Endpoint{{Node: "n1", Hostname: "h1", MAC: "02:00:00:00:00:01", Address: netip.MustParseAddr("10.9.0.1")}}}}
}

// startAPI serves the API until the script ends.
func startAPI(ts *testscript.TestScript, unreachable string) error {
	dir, log, reg := ts.Getenv("STATE"), slog.New(slog.DiscardHandler), prometheus.NewRegistry()
	events := event.NewLog(log, reg)
	events.Add(api.Event{Kind: api.BlockClaimed, Block: netip.MustParsePrefix("10.5.0.0/26"), Message: "claimed a block"})
	events.Add(api.Event{Kind: api.AddressConflict, Pool: "lan", Address: netip.MustParseAddr("192.0.2.9"), Message: "in use"})
	l := client.New(dir+"/run", dir).Ledger
	store := state.New(state.Config{Ledger: statetest.NewLedger(dir + "/agent"), Log: log}) // the script decides when there is a ledger
	store.Add(agentState{unreachable, ts.Getenv("PROBLEM")})
	s := server.NewAPI(server.APIConfig{Config: config.Config{Node: "id-1", Hostname: "n1", RunDir: dir + "/run"}, Version: "v1", Log: log, Registry: reg, Events: events,
		Ledger: l, State: store, Pending: func() []string { return nil }, Routing: agentState{}, BGP: bgpState{},
		Endpoints: func(int) []api.Endpoint { return agentState{}.Segments()[0].Endpoints }})
	ctx, stop := context.WithCancel(context.Background())
	ready := make(chan struct{})
	var running sync.WaitGroup
	running.Go(func() { _ = store.Run(ctx) })
	running.Go(func() { _ = s.Serve(ctx, sync.OnceFunc(func() { close(ready) })) }) // it has no errors
	ts.Defer(func() { stop(); running.Wait() })
	<-ready
	return store.Wait(ctx, func(now *state.Snapshot) bool { return len(now.Pending) == 0 })
}

// century keeps a cooldown in the list whenever the test runs.
const century = 100 * 365 * 24 * time.Hour

// fill creates a ledger on 2026-01-02 at 03:04:05. The container web is on the networks
// lan and dmz, db was detached, the address of api had a conflict, and the namespace of
// job is gone.
func fill(dir string) error {
	ctx, now := context.Background(), time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	l := ledger.New(ledger.Options{RunDir: dir + "/run", AuditLog: dir + "/audit.jsonl", Now: func() time.Time { return now },
		Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	load := func(name, conf string) (ipam.Pool, error) {
		c, err := ipam.Load([]byte(conf), name, nil)
		c.Pool.Cooldown, c.Pool.Quarantine = century, century
		return c.Pool, err
	}
	lan, err1 := load("lan", `{"ranges":[[{"subnet":"192.0.2.0/24","rangeStart":"192.0.2.10","rangeEnd":"192.0.2.19"}],[{"subnet":"2001:db8::/64"}]]}`)
	dmz, err2 := load("dmz", `{"subnet":"198.51.100.0/29"}`)
	if err := errors.Join(err1, err2); err != nil {
		return err
	}
	added := 0
	add := func(container, ifName string, p ipam.Pool, shared ipam.SharedResources) error {
		ns := ledger.NetnsRefAt("/proc/self/ns/net")
		ns.Path = "/run/netns/" + container[:3]
		if container == "job" {
			ns.Inode, ns.Cookie = 1, 0
		}
		added++
		_, err := l.Allocate(ctx, ipam.AllocateRequest{
			Attachment: ipam.AttachmentID{Network: p.Name, ContainerID: container, IfName: ifName}, Pool: p, Netns: ns, Shared: shared,
			MAC: fmt.Sprintf("02:00:00:00:00:%02x", added), Owner: "shop/" + container[:3], Runtime: "containerd",
		})
		return err
	}
	del := func(container string, conflicts ...ipam.Conflict) error {
		_, err := l.Release(ctx, ipam.ReleaseRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: container, IfName: "eth0"}, Conflicts: conflicts})
		return err
	}
	web := "web" + strings.Repeat("4f1c2a7d", 7) + "0"
	return errors.Join(
		add(web, "eth0", lan, ipam.SharedResources{}),
		add(web, "net1", dmz, ipam.SharedResources{Parent: "eth1", VLAN: 100, HostAccess: true, ParentMode: "ipvlan mode l3, flag bridge"}),
		add("db0", "eth0", lan, ipam.SharedResources{}), add("api", "eth0", lan, ipam.SharedResources{}), add("job", "eth0", lan, ipam.SharedResources{}),
		del("db0"), del("api", ipam.Conflict{Address: netip.MustParseAddr("192.0.2.12"), Reason: "answered by 02:00:00:00:00:99"}),
	)
}

// fillLeases creates a ledger in which the container web has a lease, and db has lost one.
func fillLeases(dir string) error {
	ctx, now := context.Background(), time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	l := ledger.New(ledger.Options{RunDir: dir + "/run", AuditLog: dir + "/audit.jsonl", Now: func() time.Time { return now },
		Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	add := func(name, address, lost string) error {
		a, err := l.Allocate(ctx, ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "office", ContainerID: name, IfName: "eth0"},
			Leased: true, Netns: ledger.NetnsRefAt("/proc/self/ns/net")})
		if err != nil {
			return err
		}
		return l.SetLease(ctx, a.Record, &ipam.Lease{Address: netip.MustParsePrefix(address), Server: netip.MustParseAddr("192.0.2.53"),
			Renew: now.Add(time.Hour), End: now.Add(2 * time.Hour), Lost: lost, Client: ipam.DHCPClient{Owner: name, MAC: "02:00:00:00:00:01",
				Provide: map[uint8][]byte{ipam.OptionClientID: []byte("\x00" + name), ipam.OptionHostName: []byte(name)}}})
	}
	return errors.Join(add("web", "192.0.2.100/24", ""), add("db", "192.0.2.101/24", "it has expired"))
}

// TestAddressInPools: if two pools have an address, commands need --pool, and use the one that it names.
func TestAddressInPools(t *testing.T) {
	testutil.RequireRoot(t)
	dir := filepath.Join(t.TempDir(), "run")
	t.Setenv(ipam.RunDirEnv, dir)
	t.Setenv(ipam.DataDirEnv, t.TempDir())
	l := ledger.New(ledger.Options{RunDir: dir, AuditLog: dir + ".jsonl", Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	for _, name := range []string{"a", "b"} {
		c, err := ipam.Load([]byte(`{"subnet":"192.0.2.0/24"}`), name, nil)
		if err != nil {
			t.Fatal(err)
		}
		ns := ledger.NetnsRefAt("/proc/self/ns/net")
		if name == "b" {
			ns.Inode, ns.Cookie = 1, 0 // it is gone
		}
		c.Pool.Tenant = name // tenants may have the same addresses
		if _, err := l.Allocate(t.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: name, ContainerID: "c", IfName: "eth0"}, Pool: c.Pool, Netns: ns}); err != nil {
			t.Fatal(err)
		}
	}
	underlayctl := func(args ...string) (status int, stdout, stderr string) {
		var out, errs strings.Builder
		status = run(t.Context(), args, &out, &errs)
		return status, out.String(), errs.String()
	}
	for _, args := range [][]string{{"address", "show", "192.0.2.2"}, {"address", "release", "192.0.2.2"}, {"trace", "192.0.2.2", "192.0.2.3"}} {
		if status, _, text := underlayctl(args...); status != 1 || !strings.Contains(text, `address 192.0.2.2 is in the pools "a" and "b"`) || strings.Contains(text, "--pool") != (args[0] == "address") {
			t.Errorf("%s: exit status %d, %s", args, status, text)
		}
	}
	for pool, want := range map[string]int{"a": 1, "b": 0} {
		if status, out, text := underlayctl("address", "show", "--pool", pool, "192.0.2.2"); status != 0 || !strings.Contains(out, "Network:    "+pool) {
			t.Errorf("show in pool %s: exit status %d, %s%s", pool, status, out, text)
		}
		if status, _, text := underlayctl("address", "release", "--pool", pool, "192.0.2.2"); status != want {
			t.Errorf("release in pool %s: exit status %d, want %d: %s", pool, status, want, text)
		}
	}
}
