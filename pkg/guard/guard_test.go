package guard

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMain(m *testing.M) {
	testutil.Isolate()
	m.Run()
}

// TestReasons: each reason of the programs has a name and an advice.
func TestReasons(t *testing.T) {
	for i, r := range Reasons() {
		if r.Name == "" || r.Advice == "" {
			t.Errorf("reason %d is %+v", i+1, r)
		}
	}
}

// TestExplain: the error names what the kernel lacks.
func TestExplain(t *testing.T) {
	lockdown := &ebpf.VerifierError{Cause: unix.EINVAL, Log: []string{"12: (85) call bpf_probe_read_kernel#113", "unknown func bpf_probe_read_kernel#113"}}
	for _, tt := range []struct {
		release string
		err     error
		want    string
	}{
		{"4.19.0-27-amd64", unix.EPERM, "this is Linux 4.19.0-27-amd64, and guard needs 5.15 or newer; boot another kernel, or remove guard"},
		{"5.13.0", unix.EINVAL, "needs 5.15 or newer"},
		{"5.15.0", unix.EPERM, "it needs CAP_SYS_ADMIN"},
		{"6.1.0-25-amd64", lockdown, "lockdown=confidentiality"},
		{"6.12.1", unix.EINVAL, "Linux 6.12.1 says: invalid argument; boot another kernel, or remove guard"},
	} {
		if err := explain(tt.release, tt.err); !strings.Contains(err.Error(), tt.want) || !errors.Is(err, ErrNotSupported) {
			t.Errorf("%s, %v: %v, want %q", tt.release, tt.err, err, tt.want)
		}
	}
}

// TestMountFileSystem: an agent in a container cannot mount the BPF file system of the host, and says what to do.
func TestMountFileSystem(t *testing.T) {
	testutil.RequireRoot(t)
	if err := unix.Mount("tmpfs", "/sys/fs/bpf", "tmpfs", 0, ""); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := unix.Unmount("/sys/fs/bpf", 0); err != nil {
			t.Error(err)
		}
	}()
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // without an unlock, the thread ends with its mount namespace
		result <- errors.Join(unix.Unshare(unix.CLONE_NEWNS), mountFileSystem())
	}()
	if err := <-result; err == nil || !strings.Contains(err.Error(), "mount -t bpf -o mode=700 bpf /sys/fs/bpf") {
		t.Error(err)
	}
}

// TestHiddenInit: a process that may not look into the files of init finds the BPF file system all the same.
func TestHiddenInit(t *testing.T) {
	testutil.RequireRoot(t)
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // without an unlock, the thread ends, and others keep their capabilities
		var none [2]unix.CapUserData
		result <- errors.Join(unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &none[0]), mountFileSystem())
	}()
	if err := <-result; err != nil {
		t.Error(err)
	}
}

// newHost moves the test to a network namespace with eth1 and the host ends ul1 to ul3, and returns a loaded Guard and a handle on it.
func newHost(t *testing.T) (*netns.NS, *Guard, *rtnl.Handle, func(name string) rtnl.Link) {
	t.Helper()
	ns := testutil.NewNetns(t)
	runtime.LockOSThread() // the thread ends with the test
	if err := unix.Setns(ns.Fd(), unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
	testutil.Batch(t, ns, "ip", "link add eth1 type veth peer name wire\nlink add ul1 type veth peer name c1\nlink add ul2 type veth peer name c2\nlink add ul3 type veth peer name c3")
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(h.Close)
	g, err := Load(t.Context(), t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(g.Close)
	return ns, g, h, func(name string) rtnl.Link {
		l, err := h.LinkByName(name)
		if err != nil {
			t.Fatal(err)
		}
		return l
	}
}

// sizes returns the number of entries of the maps that Go writes, and of the memberships.
func sizes(t *testing.T, g *Guard) map[string]int {
	t.Helper()
	all, m := make(map[string]int), g.maps
	for name, m := range map[string]*ebpf.Map{
		"endpoints": m.Endpoints, "fdb": m.Fdb, "addresses": m.Addresses, "parents": m.Parents, "activities": m.Activities, "prefixes": m.SourcePrefixes,
		"macs": m.SourceMacs, "rules": m.Rules, "identities": m.Identities, "memberships": m.Memberships, "counts": m.FlowCounts,
		"passive": m.PassivePorts,
	} {
		must(t, scan(m, func(keys, _ []byte) error {
			all[name] += len(keys) / int(m.KeySize())
			return nil
		}))
	}
	all["counts"]-- // of the host
	maps.DeleteFunc(all, func(_ string, n int) bool { return n == 0 })
	return all
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func prefixes(texts ...string) (out []netip.Prefix) {
	for _, text := range texts {
		out = append(out, netip.MustParsePrefix(text))
	}
	return out
}

// TestDelete: an endpoint leaves nothing behind but the entry of its parent.
func TestDelete(t *testing.T) {
	ns, g, h, link := newHost(t)
	e := Endpoint{Parent: link("eth1"), MAC: []byte{2, 0, 0, 0, 0, 1}, Addresses: prefixes("192.0.2.1/24", "2001:db8::1/64")}
	one, two := e, e
	one.Index, two.Index, two.MAC, two.Addresses = link("ul1").Index, link("ul2").Index, []byte{2, 0, 0, 0, 0, 2}, prefixes("192.0.2.2/24")
	two.Allowed, two.AllowedMACs = prefixes("192.0.2.200/32"), []MACRange{{[6]byte{0x52, 0x54}, 24}}
	for range 2 { // Set can be repeated
		for _, e := range []Endpoint{one, two} {
			if err := g.Set(h, e); err != nil {
				t.Fatal(err)
			}
		}
	}
	filters := func() int {
		return strings.Count(testutil.Exec(t, ns, "bridge", "fdb", "show", "dev", "eth1"), "02:00:00:00:00:0")
	}
	if n := filters(); n != 2 {
		t.Errorf("the parent receives frames for %d MACs, want 2", n)
	}
	taken := one
	taken.Index = link("ul3").Index
	if err := g.Set(h, taken); !errors.Is(err, rtnl.ErrMACInUse) {
		t.Errorf("a second endpoint with the same MAC: %v", err)
	}
	testutil.Exec(t, ns, "bridge", "fdb", "add", "02:00:00:00:00:03", "dev", "eth1", "self", "permanent") // as a macvlan without guard
	taken.MAC, taken.Addresses = []byte{2, 0, 0, 0, 0, 3}, nil
	for range 2 {
		if err := g.Set(h, taken); !errors.Is(err, rtnl.ErrMACInUse) {
			t.Errorf("an endpoint with the MAC of a macvlan: %v", err)
		}
	}
	if err := g.Delete(h, taken.Index); err != nil {
		t.Fatal(err)
	}
	if n := filters(); n != 3 {
		t.Errorf("the parent receives frames for %d MACs, want 3 with that of the macvlan", n)
	}
	testutil.Exec(t, ns, "bridge", "fdb", "del", "02:00:00:00:00:03", "dev", "eth1", "self")
	// As a Set that is killed before it writes to fdb.
	var w writer
	g.writeEntries(&w, taken)
	if err := errors.Join(w.err, h.AddReceivedMAC(taken.Parent.Index, taken.MAC), g.Delete(h, taken.Index)); err != nil {
		t.Fatal(err)
	}
	if n := filters(); n != 2 {
		t.Errorf("the parent receives frames for %d MACs, want 2 without that of the interrupted Set", n)
	}
	want := map[string]int{"endpoints": 2, "fdb": 3, "addresses": 5, "parents": 1, "activities": 2, "counts": 2, "prefixes": 2, "macs": 1}
	if !link("eth1").Promiscuous {
		t.Error("the parent does not receive the frames for further MACs")
	}
	if diff := cmp.Diff(want, sizes(t, g)); diff != "" {
		t.Errorf("entries of two endpoints (-want +got):\n%s", diff)
	}
	if err := g.Delete(h, one.Index); err != nil {
		t.Fatal(err)
	}
	if err := h.DeleteLink(two.Index); err != nil {
		t.Fatal(err)
	}
	two.Index = taken.Index
	if err := errors.Join(g.Set(h, two), h.DeleteLink(two.Index)); err != nil {
		t.Errorf("the MAC of an endpoint that is gone: %v", err)
	}
	if err := g.Sync(h); err != nil {
		t.Fatal(err)
	}
	if n := filters(); n != 0 {
		t.Errorf("the parent still receives frames for %d MACs", n)
	}
	if link("eth1").Promiscuous {
		t.Error("the parent is still promiscuous")
	}
	if diff := cmp.Diff(map[string]int{"fdb": 1, "parents": 1}, sizes(t, g)); diff != "" {
		t.Errorf("entries without endpoints (-want +got):\n%s", diff)
	}
	for range 3 { // parents that exist as long as they are used
		testutil.Exec(t, ns, "ip", "link", "add", "vlan", "type", "veth")
		one.Parent = link("vlan")
		if err := errors.Join(g.Set(h, one), g.Delete(h, one.Index), h.DeleteLink(one.Parent.Index)); err != nil {
			t.Fatal(err)
		}
	}
	if diff := cmp.Diff(map[string]int{"fdb": 2, "parents": 2}, sizes(t, g)); diff != "" {
		t.Errorf("entries of deleted parents (-want +got):\n%s", diff)
	}
	one.Parent = link("eth1")
	for i := range 40_000 {
		one.Allowed = append(one.Allowed, netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}), 32))
	}
	if err := g.Set(h, one); !errors.Is(err, unix.ENOSPC) {
		t.Errorf("more addresses than the map has room for: %v", err)
	}
	if err := g.Delete(h, one.Index); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(map[string]int{"fdb": 2, "parents": 2}, sizes(t, g)); diff != "" {
		t.Errorf("entries of a Set that failed (-want +got):\n%s", diff)
	}
}

// TestSetPolicies: the maps have what the policies say, again and again, and nothing else.
func TestSetPolicies(t *testing.T) {
	_, g, h, link := newHost(t)
	index := link("ul1").Index
	if err := g.Set(h, Endpoint{Index: index, MAC: []byte{2, 0, 0, 0, 0, 1}, AwaitPolicy: true}); err != nil {
		t.Fatal(err)
	}
	state := func() State {
		s, ok, err := g.State(index)
		if err != nil || !ok {
			t.Fatalf("state: %v, found %v", err, ok)
		}
		return s
	}
	if s := state(); !s.AwaitsPolicy || !s.Ingress || !s.Egress {
		t.Errorf("before the policies are known: %+v", s)
	}
	prefix := netip.MustParsePrefix("192.0.2.0/24")
	rule := Rule{Policy: 7, Identity: 9, Protocol: 6, Port: 8080, PortBits: 16}
	p := Policies{
		Identities: map[NetworkPrefix]uint32{{Network: 3, Prefix: prefix}: 9}, Rules: map[Rule]struct{}{rule: {}},
		Endpoints: map[int]EndpointPolicy{index: {Network: 3, Policy: 7, Ingress: true}},
	}
	for _, last := range []*Policies{nil, nil, &p} {
		if err := g.SetPolicies(p, last); err != nil {
			t.Fatal(err)
		}
		s := state()
		if diff := cmp.Diff([]AppliedRule{{Rule: rule, Peers: []netip.Prefix{prefix}}}, s.Rules, cmp.Comparer(func(a, b netip.Prefix) bool { return a == b })); diff != "" || s.AwaitsPolicy || !s.Ingress || s.Egress {
			t.Errorf("state %+v; rules (-want +got):\n%s", s, diff)
		}
	}
	for addr, want := range map[string][]Rule{"192.0.2.7": {rule}, "198.51.100.7": nil} {
		got, err := g.RulesFor(index, netip.MustParseAddr(addr))
		if diff := cmp.Diff(want, got); diff != "" || err != nil {
			t.Errorf("rules for %s: %v (-want +got):\n%s", addr, err, diff)
		}
	}
	fresh, err := Load(t.Context(), t.TempDir()) // as after the pins were deleted
	must(t, err)
	defer fresh.Close()
	if must(t, fresh.SetPolicies(p, &p)); sizes(t, fresh)["identities"] != 1 {
		t.Error("new maps do not get the policies that were written to the old ones")
	}
	if err := g.SetPolicies(Policies{Endpoints: map[int]EndpointPolicy{index: {}}}, &p); err != nil {
		t.Fatal(err)
	}
	if s := state(); s.AwaitsPolicy || s.Ingress || s.Egress {
		t.Errorf("without policies: %+v", s)
	}
	if diff := cmp.Diff(map[string]int{"endpoints": 1, "addresses": 1, "activities": 1, "counts": 1}, sizes(t, g)); diff != "" {
		t.Errorf("entries without policies (-want +got):\n%s", diff)
	}
}

// TestTooManyRules: policies that the maps have no room for change nothing. Others apply, even if the maps have no room for the old ones
// beside them.
func TestTooManyRules(t *testing.T) {
	_, g, h, link := newHost(t)
	index := link("ul1").Index
	if err := g.Set(h, Endpoint{Index: index, MAC: []byte{2, 0, 0, 0, 0, 1}}); err != nil {
		t.Fatal(err)
	}
	policies := func(policy uint32, peers, rules int) Policies {
		p := Policies{Identities: make(map[NetworkPrefix]uint32), Rules: make(map[Rule]struct{}), Endpoints: map[int]EndpointPolicy{index: {Network: policy, Policy: policy, Egress: true}}}
		for i := range peers {
			addr := netip.AddrFrom4([4]byte{10, byte(i >> 16), byte(i >> 8), byte(i)})
			p.Identities[NetworkPrefix{policy, netip.PrefixFrom(addr, 32)}] = uint32(i + 1)
		}
		for i := range rules {
			p.Rules[Rule{Policy: policy, Identity: uint32(i + 1), Egress: true}] = struct{}{}
		}
		return p
	}
	applies := func(policy uint32, peers int) {
		t.Helper()
		rules, err := g.RulesFor(index, netip.MustParseAddr("10.0.0.0"))
		if diff := cmp.Diff([]Rule{{Policy: policy, Identity: 1, Egress: true}}, rules); diff != "" || err != nil {
			t.Errorf("rules: %v (-want +got):\n%s", err, diff)
		}
		if n := sizes(t, g)["identities"]; n != peers {
			t.Errorf("%d identities, want %d", n, peers)
		}
	}
	if err := g.SetPolicies(policies(1, 70_000, 40_000), nil); err != nil {
		t.Fatal(err)
	}
	applies(1, 70_000)
	if err := g.SetPolicies(policies(2, 1, 70_000), nil); err == nil || !strings.Contains(err.Error(), "70000 rules are too many: the eBPF map can have 65536") {
		t.Errorf("too many rules: %v", err)
	}
	applies(1, 70_000)
	if err := g.SetPolicies(policies(2, 50_000, 50_000), nil); err != nil {
		t.Fatal(err)
	}
	applies(2, 50_000)
}

// TestAllowedAddresses: an IPv6 prefix allows no IPv4 address, though the maps have these as a part of IPv6.
func TestAllowedAddresses(t *testing.T) {
	_, g, h, link := newHost(t)
	index := link("ul1").Index
	for allowed, want := range map[string]string{
		"::/0": "2001:db8::1 64:ff9b::1 fd00::1", "::/1": "2001:db8::1 64:ff9b::1", "::/9": "64:ff9b::1", "::/80": "", "2001:db8::/32": "2001:db8::1",
		"0.0.0.0/0": "192.0.2.1", "192.0.2.0/24": "192.0.2.1",
	} {
		if err := g.Set(h, Endpoint{Index: index, MAC: []byte{2, 0, 0, 0, 0, 1}, Allowed: []netip.Prefix{netip.MustParsePrefix(allowed)}}); err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, addr := range []string{"192.0.2.1", "2001:db8::1", "64:ff9b::1", "fd00::1"} {
			a := netip.MustParseAddr(addr)
			if _, ok, _ := lookup[uint32](g.maps.SourcePrefixes, prefixKey(uint32(index), hostPrefix(a))); ok {
				got = append(got, addr)
			}
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%s allows %q, want %q", allowed, got, want)
		}
		if err := g.Delete(h, index); err != nil {
			t.Fatal(err)
		}
	}
}

// TestForeignFilter: on Linux before 6.6, guard leaves the tc filter of another application alone.
func TestForeignFilter(t *testing.T) {
	_, g, h, link := newHost(t)
	index := link("eth1").Index
	program := g.programs.FromNetwork
	for range 2 { // its own can be replaced
		if err := setParentFilter(h, index, false, "from_network", program); err != nil {
			t.Fatal(err)
		}
	}
	must(t, h.DeleteFilter(index, false, filterPriority))
	if id, _, err := h.FilterProgram(index, false); id != 0 || err != nil {
		t.Errorf("program %d is left: %v", id, err)
	}
	if err := h.SetFilter(index, false, filterPriority, "cil_from_netdev", program.FD()); err != nil {
		t.Fatal(err)
	}
	if err := setParentFilter(h, index, false, "from_network", program); err == nil || !strings.Contains(err.Error(), "bpf-filter-priority") {
		t.Errorf("the filter of Cilium is replaced: %v", err)
	}
}

// compile returns the programs with changes of their sources, each a text and its replacement.
func compile(t *testing.T, changes ...[2]string) []byte {
	t.Helper()
	dir := t.TempDir()
	files, err := os.ReadDir("bpf")
	must(t, err)
	found := make(map[string]bool)
	for _, f := range files {
		text, err := os.ReadFile(filepath.Join("bpf", f.Name()))
		must(t, err)
		source := string(text)
		for _, change := range changes {
			found[change[0]] = found[change[0]] || strings.Contains(source, change[0])
			source = strings.ReplaceAll(source, change[0], change[1])
		}
		must(t, os.WriteFile(filepath.Join(dir, f.Name()), []byte(source), 0o600))
	}
	for text, ok := range found {
		if !ok {
			t.Fatalf("the programs have no %q", text)
		}
	}
	clang := exec.Command("clang-14", "-O2", "-g", "-target", "bpfel", "-mcpu=v3", "-I/usr/include/x86_64-linux-gnu", "-I/usr/include/aarch64-linux-gnu", "-c", "guard.c")
	clang.Dir = dir
	if out, err := clang.CombinedOutput(); err != nil {
		t.Fatalf("clang-14: %v\n%s", err, out)
	}
	object, err := os.ReadFile(filepath.Join(dir, "guard.o"))
	must(t, err)
	return object
}

// TestUpgrade: containers keep their connections and their protection when another version replaces the programs and the layouts of the maps.
// New containers reach them. Links that are gone do not matter.
func TestUpgrade(t *testing.T) {
	versions := [][]byte{
		compile(t, [2]string{"#define MAX_ITEMS 512", "#define MAX_ITEMS 500"}), // the same maps
		compile(t, [2]string{"struct endpoint, MAX_ENDPOINTS, 0)", "struct endpoint, 5000, 0)"}),
		compile(t, [2]string{"struct endpoint, MAX_ENDPOINTS, 0)", "struct endpoint, 5000, 0)"},
			[2]string{"enum flow_class class;", "enum flow_class class; __u64 added;"},
			[2]string{"__be16 local_port, remote_port;", "__be16 remote_port, local_port;"},
			[2]string{"__u32 scope;     //", "__u32 added, scope; //"}, [2]string{"{FULL_ADDRESS, ", "{FULL_ADDRESS + 32, 0, "}),
		_BpfBytes,
	}
	defer func() { _BpfBytes = versions[3] }()
	host, _, h, link := newHost(t)
	runDir := t.TempDir()
	g, err := Load(t.Context(), runDir)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { g.Close() }()
	far, old, added := testutil.NewNetns(t), testutil.NewNetns(t), testutil.NewNetns(t)
	for i, n := range []*netns.NS{far, old, added} {
		name := []string{"wire", "c1", "c2"}[i]
		testutil.Exec(t, host, "ip", "link", "set", name, "netns", fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), n.Fd()))
		testutil.Batch(t, n, "ip", fmt.Sprintf("link set %s address 02:00:00:00:00:0%d up\naddr add 192.0.2.%d/24 dev %s", name, i, i+10, name))
	}
	testutil.Exec(t, far, "ip", "addr", "add", "192.0.2.20/24", "dev", "wire")
	testutil.Batch(t, host, "ip", "link set eth1 up\nlink set ul1 up\nlink set ul2 up")
	endpoint := func(name string, number byte) Endpoint {
		return Endpoint{Index: link(name).Index, Parent: link("eth1"), MAC: []byte{2, 0, 0, 0, 0, number}, Addresses: prefixes(fmt.Sprintf("192.0.2.%d/24", 10+number))}
	}
	one, gone := endpoint("ul1", 1), endpoint("ul3", 3)
	one.Allowed = []netip.Prefix{netip.MustParsePrefix("192.0.2.200/32")}
	for _, e := range []Endpoint{one, gone} {
		if err := g.Set(h, e); err != nil {
			t.Fatal(err)
		}
	}
	if err := h.DeleteLink(gone.Index); err != nil {
		t.Fatal(err)
	}
	peer := netip.MustParsePrefix("192.0.2.10/31")
	err = g.SetPolicies(Policies{
		Identities: map[NetworkPrefix]uint32{{Network: 3, Prefix: peer}: 9},
		Rules:      map[Rule]struct{}{{Policy: 7, Identity: 9, Protocol: unix.IPPROTO_TCP, Port: 40000, PortBits: 16}: {}},
		Endpoints:  map[int]EndpointPolicy{one.Index: {Network: 3, Policy: 7, Ingress: true, Egress: true}},
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	state := func() State {
		s, ok, err := g.State(one.Index)
		if err != nil || !ok {
			t.Fatalf("state: %v, found %v", err, ok)
		}
		s.Drops, s.Groups, s.Flows = nil, nil, 0
		return s
	}
	before := state()
	program, _, err := h.FilterProgram(one.Index, false)
	if err != nil {
		t.Fatal(err)
	}

	// Without its flow, the container could not go on with the connection.
	var listener net.Listener
	if err := old.Do(func() (err error) { listener, err = net.Listen("tcp", ":40000"); return err }); err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	dial := func(from, to string, timeout time.Duration) (c net.Conn, err error) {
		err = far.Do(func() error {
			d := net.Dialer{Timeout: timeout, LocalAddr: net.TCPAddrFromAddrPort(netip.MustParseAddrPort(from))}
			c, err = d.Dial("tcp", to)
			return err
		})
		return c, err
	}
	client, err := dial("192.0.2.10:1000", "192.0.2.11:40000", 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	server, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	for i, version := range versions {
		table := idOf(g.maps.Flows)
		g.Close()
		_BpfBytes = version
		if _, err := Open(t.Context(), runDir); !errors.Is(err, ErrOtherVersion) {
			t.Errorf("version %d: Open before Load: %v", i, err)
		}
		if g, err = Load(t.Context(), runDir); err != nil {
			t.Fatal(err)
		}
		// Timers read the endpoints of the version that started them, so a table stays only with those.
		if kept := idOf(g.maps.Flows) == table; kept != (i == 0) {
			t.Errorf("version %d: the flow table is kept: %t", i, kept)
		}
		for _, c := range [][2]net.Conn{{server, client}, {client, server}} {
			_, err1 := c[0].Write([]byte("x"))
			err2 := c[1].SetReadDeadline(time.Now().Add(10 * time.Second))
			_, err3 := c[1].Read(make([]byte, 1))
			if err := errors.Join(err1, err2, err3); err != nil {
				t.Fatalf("version %d: the connection has ended: %v", i, err)
			}
		}
		before := program
		if program, _, err = h.FilterProgram(one.Index, false); program == before || err != nil {
			t.Errorf("version %d: the container has program %d, as before: %v", i, program, err)
		}
		if _, err := dial("192.0.2.10:0", "192.0.2.11:40000", 10*time.Second); err != nil {
			t.Errorf("version %d: a connection that a rule allows: %v", i, err)
		}
		for from, to := range map[string]string{"192.0.2.10:0": "192.0.2.11:40001", "192.0.2.20:0": "192.0.2.11:40000"} {
			if _, err := dial(from, to, time.Second); !os.IsTimeout(err) { // the container itself would accept or refuse it
				t.Errorf("version %d: a connection from %s to %s, which no rule allows: %v", i, from, to, err)
			}
		}
	}
	if diff := cmp.Diff(before, state(), cmp.Comparer(func(a, b netip.Prefix) bool { return a == b }), cmp.Comparer(func(a, b netip.Addr) bool { return a == b })); diff != "" {
		t.Errorf("state of the container (-before +after):\n%s", diff)
	}
	if err := g.Set(h, endpoint("ul2", 2)); err != nil {
		t.Fatal(err)
	}
	testutil.Exec(t, far, "ping", "-c", "1", "-W", "5", "192.0.2.12")
	if err := g.Sync(h); err != nil {
		t.Fatal(err)
	}
	if versions, err := filepath.Glob(g.Path("*")); err != nil || len(versions) != 1 {
		t.Errorf("pins %v, %v; want those of one version", versions, err)
	}
}
