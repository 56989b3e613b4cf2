package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newClient returns a client whose ledger has the cluster pool red with 14 addresses.
func newClient(t *testing.T) *Client {
	t.Helper()
	dir := t.TempDir()
	c := New(filepath.Join(dir, "run"), dir)
	c.Ledger = ledger.New(ledger.Options{RunDir: c.runDir, AuditLog: AuditLog(c.dataDir), Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	must(t, c.SetPools(t.Context(), []ipam.Pool{red(t, "")}))
	return c
}

// TestHost: the environment overrides the directories, and the audit log follows the data directory.
func TestHost(t *testing.T) {
	for _, tt := range []struct{ run, data, want string }{
		{"", "", "/run/underlay /var/lib/underlay /var/log/underlay/audit.jsonl"},
		{"/r", "", "/r /var/lib/underlay /var/log/underlay/audit.jsonl"},
		{"", "/d", "/run/underlay /d /d/audit.jsonl"},
	} {
		t.Setenv("UNDERLAY_RUN_DIR", tt.run)
		t.Setenv("UNDERLAY_DATA_DIR", tt.data)
		c := Host()
		if got := c.RunDir() + " " + c.DataDir() + " " + AuditLog(c.DataDir()); got != tt.want {
			t.Errorf("%+v: got %s", tt, got)
		}
	}
}

func red(t *testing.T, more string) ipam.Pool {
	t.Helper()
	cfg, err := ipam.Load([]byte(`{"subnet":"10.9.0.0/28","gateway":"10.9.0.14"`+more+`}`), "red", nil)
	must(t, err)
	cfg.Pool.UID = "red-uid"
	return cfg.Pool
}

func addBlock(t *testing.T, c *Client, cidr, owner string) {
	t.Helper()
	must(t, c.AddBlock(t.Context(), "red-uid", netip.MustParsePrefix(cidr), 1, owner))
}

func request(id string) ipam.AllocateRequest {
	return ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: id, IfName: "eth0"}, ClusterPool: "red"}
}

// agent responds to the claims of c with answer until the test ends, and counts the
// notifications.
func agent(t *testing.T, c *Client, answer func(Claim) Response) (notified func() int) {
	t.Helper()
	l, err := net.Listen("unix", filepath.Join(c.runDir, Socket))
	must(t, err)
	t.Cleanup(func() { l.Close() })
	var notifications atomic.Int32
	go func() {
		for s, err := l.Accept(); err == nil; s, err = l.Accept() {
			var q Request
			switch err := json.NewDecoder(s).Decode(&q); {
			case err != nil:
				notifications.Add(1)
			case q.Claim != nil:
				_ = json.NewEncoder(s).Encode(answer(*q.Claim))
			default:
				_ = json.NewEncoder(s).Encode(Response{})
			}
			s.Close()
		}
	}()
	return func() int {
		must(t, c.WaitPolicies(t.Context(), 1)) // it is answered after all earlier connections
		return int(notifications.Swap(0))
	}
}

// TestClaim: if the ledger has no address, the agent claims one, and the client allocates
// it from the ledger.
func TestClaim(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	var asked []Claim
	next := netip.MustParseAddr("10.9.0.4")
	notified := agent(t, c, func(q Claim) Response {
		asked = append(asked, q)
		a := next
		if len(q.Addresses) > 0 {
			a = q.Addresses[0]
		}
		if a == netip.MustParseAddr("10.9.0.6") {
			return Response{Error: "pool red is full", Code: 11}
		}
		next = next.Next()
		if err := c.AddBlock(t.Context(), "red-uid", netip.PrefixFrom(a, 32), 1, q.Owner); err != nil {
			return Response{Error: err.Error()}
		}
		return Response{}
	})
	add := func(id, want string, change func(*ipam.AllocateRequest)) {
		t.Helper()
		req := request(id)
		change(&req)
		a, err := c.Allocate(t.Context(), req)
		must(t, err)
		if got := a.Addresses[0].Prefix.String(); got != want {
			t.Errorf("%s has %s, want %s", id, got, want)
		}
	}
	add("a", "10.9.0.4/28", func(r *ipam.AllocateRequest) { r.Owner = "ns/a" })
	add("b", "10.9.0.9/28", func(r *ipam.AllocateRequest) { r.Addresses = []netip.Addr{netip.MustParseAddr("10.9.0.9")} })
	add("b", "10.9.0.9/28", func(*ipam.AllocateRequest) {})
	_, err := c.Allocate(t.Context(), request("c"))
	var refused *AgentError
	if !errors.As(err, &refused) || refused.CNICode() != 11 || err.Error() != "pool red is full" {
		t.Errorf("a full pool: %v", err)
	}
	found, err := c.Release(t.Context(), ipam.ReleaseRequest{Attachment: request("a").Attachment}, nil)
	if n := notified(); !found || err != nil || n != 4 {
		t.Errorf("released %v, %v; %d notifications, want 4", found, err, n)
	}
	add("d", "10.9.0.4/28", func(*ipam.AllocateRequest) {}) // the address of a, although it is in cooldown
	want := []Claim{{Pool: "red", Owner: "ns/a"}, {Pool: "red", Addresses: []netip.Addr{netip.MustParseAddr("10.9.0.9")}, Owner: "b"}, {Pool: "red", Owner: "c"},
		{Pool: "red", Owner: "d", Fallback: true}}
	if diff := cmp.Diff(want, asked, cmp.Comparer(func(a, b netip.Addr) bool { return a == b })); diff != "" {
		t.Errorf("claims (-want +got):\n%s", diff)
	}
}

// TestClaimedByOthers: another ADD may allocate the address that the agent claimed for
// this one.
func TestClaimedByOthers(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	claims := 0
	agent(t, c, func(Claim) Response {
		claims++
		err := c.AddBlock(t.Context(), "red-uid", netip.MustParsePrefix(fmt.Sprintf("10.9.0.%d/32", claims)), 1, "")
		if claims < 3 {
			_, addErr := c.Ledger.Allocate(context.Background(), request(fmt.Sprint("other", claims)))
			err = errors.Join(err, addErr)
		}
		if err != nil {
			return Response{Error: err.Error()}
		}
		return Response{}
	})
	a, err := c.Allocate(t.Context(), request("a"))
	if err != nil || a.Addresses[0].Prefix.String() != "10.9.0.3/28" {
		t.Errorf("%+v, %v", a, err)
	}
}

// TestHostAddress: an address of the host that the agent has claimed is not a free one.
func TestHostAddress(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	addBlock(t, c, "10.9.0.1/32", "a") // as the agent claims it for this container
	agent(t, c, func(Claim) Response {
		if p, err := c.PoolOnNode(t.Context(), "red-uid"); err != nil || p.Usage.Unused[0] > 0 {
			return Response{Error: fmt.Sprintf("the ledger has %v free addresses, %v", p.Usage.Unused, err)}
		}
		if err := c.AddBlock(t.Context(), "red-uid", netip.MustParsePrefix("10.9.0.2/32"), 1, ""); err != nil {
			return Response{Error: err.Error()}
		}
		return Response{}
	})
	req := request("a")
	req.Exclude = []netip.Addr{netip.MustParseAddr("10.9.0.1"), netip.MustParseAddr("192.0.2.1")}
	a, err := c.Allocate(t.Context(), req)
	if err != nil || a.Addresses[0].Prefix.String() != "10.9.0.2/28" {
		t.Errorf("%+v, %v", a, err)
	}
}

// TestAgentAway: without an agent, a node allocates the addresses that it has, but reserves none.
func TestAgentAway(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	short, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	_, err := c.Allocate(short, request("a"))
	var coded interface{ CNICode() uint }
	if !errors.As(err, &coded) || coded.CNICode() != ipam.CodeTryAgainLater || !strings.Contains(err.Error(), "0 are in blocks of this node") || !strings.HasPrefix(err.Error(), "no agent answers on this node") {
		t.Errorf("no spare: %v", err)
	}
	must(t, c.SetPools(t.Context(), []ipam.Pool{red(t, `,"sticky":true`)}))
	addBlock(t, c, "10.9.0.4/32", "")
	req := request("a")
	req.Owner, req.Name = "ns/a", "ns/a"
	short, cancel = context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if _, err := c.Allocate(short, req); !errors.As(err, &coded) || coded.CNICode() != ipam.CodeTryAgainLater {
		t.Errorf("a pod whose address may be on another node: %v", err)
	}
	req.Name = ""
	if a, err := c.Allocate(t.Context(), req); err != nil || a.Addresses[0].Prefix.String() != "10.9.0.4/28" {
		t.Errorf("%+v, %v", a, err)
	}
}

// TestAgentHangs: the error for an agent that does not answer differs from that for a missing one.
func TestAgentHangs(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	l, err := net.Listen("unix", filepath.Join(c.runDir, Socket))
	must(t, err)
	defer l.Close()
	short, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if _, err := c.Allocate(short, request("a")); err == nil || !strings.HasPrefix(err.Error(), "the agent of this node did not answer in time;") {
		t.Error(err)
	}
}

// TestAgentEnds: if the agent ends during a request, its successor gets it.
func TestAgentEnds(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	l, err := net.Listen("unix", filepath.Join(c.runDir, Socket))
	must(t, err)
	added := make(chan error)
	go func() {
		_, err := c.Allocate(t.Context(), request("a"))
		added <- err
	}()
	s, err := l.Accept()
	must(t, err)
	must(t, errors.Join(s.Close(), l.Close()))
	agent(t, c, func(Claim) Response {
		must(t, c.AddBlock(t.Context(), "red-uid", netip.MustParsePrefix("10.9.0.4/32"), 1, ""))
		return Response{}
	})
	must(t, <-added)
}

// TestLeaks: if the pool is full or a requested address is in use, the addresses of a container that ended without a DEL
// are released.
func TestLeaks(t *testing.T) {
	t.Parallel()
	testutil.RequireRoot(t)
	first := netip.MustParseAddr("10.9.0.1")
	for _, tt := range []struct {
		name, end string // of the range
		requested []netip.Addr
		code      uint // before the release
	}{
		{"full pool", "10.9.0.1", nil, ipam.CodeTryAgainLater},
		{"requested address", "10.9.0.9", []netip.Addr{first}, ipam.CodeAddressInUse},
	} {
		c := newClient(t)
		now := time.Now()
		c.Ledger = ledger.New(ledger.Options{RunDir: c.runDir, AuditLog: AuditLog(c.dataDir), Now: func() time.Time { return now }})
		local := request("gone")
		local.Pool, local.ClusterPool = red(t, `,"rangeEnd":"`+tt.end+`"`), ""
		local.Pool.UID, local.Netns = "", ipam.Netns{Path: "/run/netns/gone", Dev: 1, Inode: 1}
		_, err := c.Allocate(t.Context(), local)
		must(t, err)
		local.Attachment.ContainerID, local.Addresses = "new", tt.requested
		var coded interface{ CNICode() uint }
		if _, err := c.Allocate(t.Context(), local); !errors.As(err, &coded) || coded.CNICode() != tt.code {
			t.Errorf("%s: at the first check: %v, want code %d", tt.name, err, tt.code)
		}
		now = now.Add(time.Minute)
		if a, err := c.Allocate(t.Context(), local); err != nil || a.Addresses[0].Prefix.Addr() != first {
			t.Errorf("%s: at the second check: %+v, %v", tt.name, a, err)
		}
	}
}

// TestEarlierContainer: the pod of a sticky pool that starts again before its old container has ended gets its address as soon as
// that has released it, or after its namespace was missing for 30 seconds. It never gets another one.
func TestEarlierContainer(t *testing.T) {
	t.Parallel()
	testutil.RequireRoot(t)
	for _, tt := range []struct {
		name  string
		old   ipam.Netns
		del   time.Duration // after which the old container is released; 0 for never
		want  string
		after time.Duration
	}{
		{"released", ipam.Netns{}, 3 * time.Second, "10.9.0.1/28", 3 * time.Second},
		{"namespace gone", ipam.Netns{Path: "/run/netns/gone", Dev: 1, Inode: 1}, 0, "10.9.0.1/28", 30 * time.Second},
		{"stays", ipam.Netns{}, 0, "", earlierTimeout},
	} {
		dir := t.TempDir()
		synctest.Test(t, func(t *testing.T) {
			c := New(filepath.Join(dir, "run"), dir)
			c.Ledger = ledger.New(ledger.Options{RunDir: c.runDir, AuditLog: AuditLog(c.dataDir), Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
			req := request("old")
			req.Pool, req.ClusterPool, req.Owner, req.Netns = red(t, `,"sticky":true`), "", "ns/db-0", tt.old
			req.Pool.UID, req.Name = "", req.Owner
			_, err := c.Allocate(t.Context(), req)
			must(t, err)
			if tt.del > 0 {
				time.AfterFunc(tt.del, func() {
					_, err := c.Ledger.Release(context.Background(), ipam.ReleaseRequest{Attachment: request("old").Attachment})
					if err != nil {
						t.Error(err)
					}
				})
			}
			began := time.Now()
			req.Attachment.ContainerID, req.Netns = "new", ipam.Netns{}
			a, err := c.Allocate(t.Context(), req)
			got := ""
			if len(a.Addresses) > 0 {
				got = a.Addresses[0].Prefix.String()
			}
			var earlier *ipam.OwnerAddressError
			if got != tt.want || errors.As(err, &earlier) != (tt.want == "") {
				t.Errorf("%s: %s, %v; want %s", tt.name, got, err, tt.want)
			}
			if took := time.Since(began); took < tt.after || took > tt.after+collectInterval+time.Second {
				t.Errorf("%s: after %v, want %v", tt.name, took, tt.after)
			}
		})
	}
}

// TestRelease: links are deleted before the addresses are released, and a release applies
// only to its own ADD.
func TestRelease(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	addBlock(t, c, "10.9.0.4/32", "")
	_, err := c.Allocate(t.Context(), request("a"))
	must(t, err)
	release := func(unlink func(ipam.AttachmentRecord) error) (bool, error) {
		return c.Release(t.Context(), ipam.ReleaseRequest{Attachment: request("a").Attachment}, unlink)
	}
	busy := errors.New("busy")
	if found, err := release(func(ipam.AttachmentRecord) error { return busy }); !found || !errors.Is(err, busy) {
		t.Errorf("the link stays: %v, %v", found, err)
	}
	var seen []uint64
	found, err := release(func(r ipam.AttachmentRecord) error {
		if seen = append(seen, r.Netns.Inode); len(seen) == 1 { // meanwhile it is attached again
			again := request("a")
			again.Netns.Inode = 7
			_, err := c.Ledger.Allocate(t.Context(), again)
			return err
		}
		return nil
	})
	if !found || err != nil || fmt.Sprint(seen) != "[0 7]" {
		t.Errorf("%v, %v; deleted the links of %v, want those of both", found, err, seen)
	}
	if found, err := release(nil); found || err != nil {
		t.Errorf("nothing is left: %v, %v", found, err)
	}
	must(t, os.Remove(filepath.Join(c.runDir, "ledger.db")))
	if found, err := release(nil); found || err != nil || c.Exists() {
		t.Errorf("without a ledger: %v, %v, created one: %v", found, err, c.Exists())
	}
	if found, err := New(filepath.Join(t.TempDir(), "none"), t.TempDir()).Release(t.Context(), ipam.ReleaseRequest{}, nil); found || err != nil {
		t.Errorf("without a directory: %v, %v", found, err)
	}
}

// TestStatus: STATUS fails only for problems that do not resolve themselves.
func TestStatus(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name      string
		pool      string
		blocks    []string
		add       int
		exhausted bool
		want      string
	}{
		{name: "free addresses", pool: "red", blocks: []string{"10.9.0.4/30"}, add: 3, exhausted: true},
		{name: "unknown pool", pool: "blue", want: `pool "blue" is not known on this node`},
		{name: "no block yet", pool: "red", exhausted: true},
		{name: "all used that the node has", pool: "red", blocks: []string{"10.9.0.4/30"}, add: 4, exhausted: true},
		{name: "all used", pool: "red", blocks: []string{"10.9.0.0/28"}, add: 13, exhausted: true, want: `pool "red" has no free address`},
		{name: "all used, not asked for", pool: "red", blocks: []string{"10.9.0.0/28"}, add: 13},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			c := newClient(t)
			for _, b := range tt.blocks {
				addBlock(t, c, b, "")
			}
			for i := range tt.add {
				_, err := c.Ledger.Allocate(t.Context(), request(fmt.Sprint(i)))
				must(t, err)
			}
			err := c.Status(t.Context(), ipam.Config{ClusterPool: tt.pool, StatusOnExhausted: tt.exhausted})
			if tt.want == "" && err != nil || tt.want != "" && (err == nil || !strings.Contains(err.Error(), tt.want)) {
				t.Errorf("%v, want %q", err, tt.want)
			}
		})
	}
}

func TestCheck(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	addBlock(t, c, "10.9.0.4/32", "")
	_, err := c.Ledger.Allocate(t.Context(), request("a"))
	must(t, err)
	for _, tt := range []struct{ id, address, want string }{
		{"a", "10.9.0.4", ""},
		{"a", "10.9.0.5", "the ledger does not have address 10.9.0.5 as allocated to lan/a/eth0"},
		{"b", "10.9.0.4", "the ledger has no record of attachment lan/b/eth0"},
	} {
		err := c.Check(t.Context(), request(tt.id).Attachment, []netip.Addr{netip.MustParseAddr(tt.address)})
		if got := fmt.Sprint(err); tt.want == "" && err != nil || tt.want != "" && got != tt.want {
			t.Errorf("%s with %s: %v, want %s", tt.id, tt.address, err, tt.want)
		}
	}
}

// TestResult: the result has the pool's routes, unless the configuration disables them.
func TestResult(t *testing.T) {
	t.Parallel()
	resolvConf := filepath.Join(t.TempDir(), "resolv.conf")
	must(t, os.WriteFile(resolvConf, []byte("# comment\nnameserver 192.0.2.53\nsearch a.example b.example\noptions ndots:2\ndomain example\nnameserver\n"), 0o600))
	cfg, err := ipam.Load(json.RawMessage(`{"pool":"red","resolvConf":"`+resolvConf+`"}`), "lan", nil)
	must(t, err)
	dns, err := DNS(cfg)
	must(t, err)
	a := ipam.Allocation{
		Addresses: []ipam.Address{{Prefix: netip.MustParsePrefix("10.9.0.4/28"), Gateway: netip.MustParseAddr("10.9.0.14")}, {Prefix: netip.MustParsePrefix("2001:db8::4/64")}},
		Routes:    []ipam.Route{{Dst: netip.MustParsePrefix("0.0.0.0/0"), GW: netip.MustParseAddr("10.9.0.1"), MTU: 1400}},
	}
	const withoutRoutes = `{"cniVersion":"1.1.0","dns":{"domain":"example","nameservers":["192.0.2.53"],"options":["ndots:2"],"search":["a.example","b.example"]},` +
		`"ips":[{"address":"10.9.0.4/28","gateway":"10.9.0.14"},{"address":"2001:db8::4/64"}]%s}`
	for routes, want := range map[string]string{"the pool's": `,"routes":[{"dst":"0.0.0.0/0","gw":"10.9.0.1","mtu":1400}]`, "none": ""} {
		if routes == "none" {
			cfg.Routes = []ipam.Route{}
		} else {
			cfg.Routes = nil
		}
		got, err := json.Marshal(Result(cfg, a, dns))
		must(t, err)
		if want := fmt.Sprintf(withoutRoutes, want); string(got) != want {
			t.Errorf("%s:\n%s\nwant\n%s", routes, got, want)
		}
	}
	cfg.ResolvConf = "/none"
	if _, err := DNS(cfg); err == nil || !strings.HasPrefix(err.Error(), "ipam.resolvConf: ") {
		t.Errorf("a file that is missing: %v", err)
	}
}

// TestWaitNetwork: an ADD asks the agent only while the ledger does not say that the network is ready.
func TestWaitNetwork(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	must(t, c.SetNetworks(t.Context(), map[string]ipam.NetworkState{"pods": {Ready: true, VNI: 7, Reason: "no rules yet"}}))
	if n, err := c.WaitNetwork(t.Context(), "pods", false); err != nil || n.VNI != 7 {
		t.Errorf("without an agent: %+v, %v", n, err)
	}
	l, err := net.Listen("unix", filepath.Join(c.runDir, Socket))
	must(t, err)
	defer l.Close()
	waited := make(chan error)
	go func() {
		_, err := c.WaitNetwork(t.Context(), "pods", true)
		waited <- err
	}()
	s, err := l.Accept()
	must(t, err)
	defer s.Close()
	var q Request
	must(t, json.NewDecoder(s).Decode(&q))
	if q.WaitNetwork == nil || *q.WaitNetwork != (NetworkWait{"pods", true}) {
		t.Errorf("asked for %+v", q)
	}
	must(t, c.SetNetworks(t.Context(), map[string]ipam.NetworkState{"pods": {Ready: true, MasqueradeReady: true}}))
	must(t, json.NewEncoder(s).Encode(Response{}))
	must(t, <-waited)
}

// TestQuotaAfterOutage: an ADD that began while the agent could not count, and for which it claims a block later, does not
// exceed the quota of its namespace.
func TestQuotaAfterOutage(t *testing.T) {
	t.Parallel()
	for want, later := range map[string]Response{"quota.perNamespace": {Count: 3}, "too many requests": {Error: "too many requests"}} {
		c, p := newClient(t), red(t, "")
		p.NamespaceQuota = 3
		must(t, c.SetPools(t.Context(), []ipam.Pool{p}))
		l, err := net.Listen("unix", filepath.Join(c.runDir, Socket))
		must(t, err)
		defer l.Close()
		go func() {
			count := Response{Error: "not connected"}
			for s, err := l.Accept(); err == nil; s, err = l.Accept() {
				var q Request
				var r Response
				if _ = json.NewDecoder(s).Decode(&q); q.Claim != nil {
					addBlock(t, c, "10.9.0.4/32", "")
					count = later
				} else {
					r = count
				}
				_ = json.NewEncoder(s).Encode(r)
				s.Close()
			}
		}()
		req := request("a")
		req.Owner = "shop/web"
		if a, err := c.allocate(t.Context(), req); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, %v; want an error with %q", a.Addresses, err, want)
		}
	}
}

// TestWaitNetworkWithoutDatastore: the error does not deny an agent that runs.
func TestWaitNetworkWithoutDatastore(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	l, err := net.Listen("unix", filepath.Join(c.runDir, Socket))
	must(t, err)
	defer l.Close()
	if _, err := c.WaitNetwork(t.Context(), "pods", false); err == nil || !strings.Contains(err.Error(), "the agent has no datastore") {
		t.Errorf("got %v", err)
	}
}
