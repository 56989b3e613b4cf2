package cni_test

import (
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// failure is an ADD of c1/eth0 on h1 that fails at one of its steps.
type failure struct {
	name string
	conf e2etest.Keys
	args [][2]string
	// make prepares the host, as in input.
	make func(t *testing.T, h *lab.Host, c1 *lab.Namespace) []*lab.Namespace
	h2   []string // commands on the host h2
	// foreign is the script of an IPAM plugin, and calls are its expected invocations.
	// The CNI specification requires a DEL after a failed ADD.
	foreign string
	calls   []string
	code    uint
	texts   []string
	// quarantined lists the addresses that the failed ADD finds in use.
	quarantined []string
}

// answers returns the script of an IPAM plugin that prints result on ADD.
func answers(result string) string {
	return "[ $CNI_COMMAND != ADD ] || echo '" + result + "'"
}

const spied = `{"cniVersion": "1.1.0", "ips": [{"address": "192.0.2.77/24"}]}`

// withoutSource has the kernel refuse the host's routes to containers, whose source is the host's address.
var withoutSource = on("ip route del table local local 192.0.2.1 dev eth1")

// In the order of the steps of an ADD.
var failures = []failure{
	{name: "allocate: exhausted", conf: e2etest.Keys{"ipam": e2etest.OneAddress("")}, make: withContainer(e2etest.Keys{"ipam": e2etest.OneAddress("")}),
		code: e2etest.CodeTryAgain, texts: []string{"1 usable, 1 are allocated"}},
	{name: "allocate: second set exhausted", make: withContainer(nil),
		conf: e2etest.IPAMKeys(`"ranges": [[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10"}], [{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::10", "rangeEnd": "2001:db8::10"}]]`),
		code: e2etest.CodeTryAgain, texts: []string{"2001:db8::10", "1 usable, 1 are allocated"}},
	{name: "allocate: resolvConf", conf: e2etest.SubnetKeys(`"resolvConf": "/nosuch"`), code: e2etest.CodeConfig, texts: []string{"ipam.resolvConf"}},
	{name: "share: no VLANs", conf: e2etest.Keys{"vlan": 100}, make: without8021q, code: e2etest.CodeParent, texts: []string{"8021q"}},
	{name: "share: no VLANs, with hostAccess", conf: e2etest.Keys{"vlan": 100, "hostAccess": true}, make: without8021q, code: e2etest.CodeParent, texts: []string{"8021q"}},
	{name: "share: name of the host shim taken", conf: e2etest.Keys{"hostAccess": true}, make: on("ip link add " + e2etest.HostShim + " type bridge"),
		code: e2etest.CodeParent, texts: []string{"host access", e2etest.HostShim}},
	{name: "create: name taken", make: on("ip -n NETNS link add eth0 type bridge"), code: e2etest.CodeLink, texts: []string{"CNI_IFNAME", "bridge"}},
	{name: "create: name taken, with hostAccess", conf: e2etest.Keys{"hostAccess": true}, make: on("ip -n NETNS link add eth0 type bridge"),
		code: e2etest.CodeLink, texts: []string{"CNI_IFNAME", "bridge"}},
	{name: "create: name taken, with hostAccess beside another container", conf: e2etest.Keys{"hostAccess": true}, code: e2etest.CodeLink, texts: []string{"CNI_IFNAME", "bridge"},
		make: func(t *testing.T, h *lab.Host, c1 *lab.Namespace) []*lab.Namespace {
			on("ip -n NETNS link add eth0 type bridge")(t, h, c1)
			return withContainer(e2etest.Keys{"hostAccess": true})(t, h, c1)
		}},
	{name: "create: parent busy", make: on("ip link add br1 up type bridge", "ip link set eth1 master br1"), code: e2etest.CodeParent, texts: []string{"br1"}},
	{name: "ask: foreign IPAM fails", foreign: `[ $CNI_COMMAND != ADD ] || { echo '{"cniVersion": "1.1.0", "code": 77, "msg": "sold out"}'; exit 1; }`, calls: []string{"ADD", "DEL"},
		code: 77, texts: []string{`ipam "spy"`, "sold out"}},
	{name: "ask: foreign IPAM gives no address", foreign: answers(`{"cniVersion": "1.1.0"}`), calls: []string{"ADD", "DEL"},
		code: e2etest.CodeIO, texts: []string{`ipam "spy"`, "no addresses"}},
	{name: "ask: foreign IPAM prints no result", foreign: answers("{"), calls: []string{"ADD", "DEL"}, code: e2etest.CodeIO, texts: []string{`ipam "spy"`}},
	{name: "meet: foreign IPAM, host without address", conf: e2etest.Keys{"hostAccess": true}, make: on("ip addr flush dev eth1"),
		foreign: answers(spied), calls: []string{"ADD", "DEL"}, code: e2etest.CodeTryAgain, texts: []string{"hostAccess", "eth1"}},
	{name: "meet: host without address", conf: e2etest.Keys{"hostAccess": true}, make: on("ip addr flush dev eth1"), code: e2etest.CodeTryAgain, texts: []string{"hostAccess", "eth1"}},
	{name: "configure: MAC of another container", conf: e2etest.Keys{"mac": e2etest.MAC1}, make: withContainer(nil, [2]string{"MAC", e2etest.MAC1}), code: e2etest.CodeLink, texts: []string{e2etest.MAC1}},
	{name: "configure: conflict on a requested address", args: [][2]string{{"IP", "192.0.2.15"}}, h2: []string{"ip addr add 192.0.2.15/24 dev eth1"},
		code: e2etest.CodeConflict, texts: []string{"192.0.2.15"}, quarantined: []string{"192.0.2.15"}},
	{name: "configure: the same with hostAccess", conf: e2etest.Keys{"hostAccess": true}, args: [][2]string{{"IP", "192.0.2.15"}},
		h2: []string{"ip addr add 192.0.2.15/24 dev eth1"}, code: e2etest.CodeConflict, texts: []string{"192.0.2.15"}, quarantined: []string{"192.0.2.15"}},
	{name: "configure: unreachable gateway", conf: e2etest.SubnetKeys(`"rangeStart": "192.0.2.10", "routes": [{"dst": "0.0.0.0/0", "gw": "203.0.113.1"}]`), code: e2etest.CodeConfig, texts: []string{"routes", "203.0.113.1"}},
	{name: "configure: unreachable gateway of the second route, with hostAccess", code: e2etest.CodeConfig, texts: []string{"routes", "203.0.113.1"},
		conf: e2etest.Merged(e2etest.SubnetKeys(`"rangeStart": "192.0.2.10", "routes": [{"dst": "0.0.0.0/0"}, {"dst": "198.51.100.0/24", "gw": "203.0.113.1"}]`), e2etest.Keys{"hostAccess": true})},
	{name: "configure: unreachable gateway from a foreign IPAM", calls: []string{"ADD", "DEL"}, code: e2etest.CodeConfig, texts: []string{"routes", "203.0.113.1"},
		foreign: answers(`{"cniVersion": "1.1.0", "ips": [{"address": "192.0.2.77/24"}], "routes": [{"dst": "0.0.0.0/0", "gw": "203.0.113.1"}]}`)},
	{name: "configure: address of a foreign IPAM in use", calls: []string{"ADD", "DEL"}, code: e2etest.CodeConflict, texts: []string{"192.0.2.77", "exclude it in ipam of type"},
		foreign: answers(spied), h2: []string{"ip addr add 192.0.2.77/24 dev eth1"}},
	{name: "reach: no route to the container", conf: e2etest.Keys{"hostAccess": true}, make: withoutSource, code: e2etest.CodeIO, texts: []string{"host access", "192.0.2.10"}},
	{name: "reach: the same beside another container", conf: e2etest.Keys{"hostAccess": true}, code: e2etest.CodeIO, texts: []string{"host access", "192.0.2.11"},
		make: func(t *testing.T, h *lab.Host, c1 *lab.Namespace) []*lab.Namespace {
			all := withContainer(e2etest.Keys{"hostAccess": true})(t, h, c1)
			withoutSource(t, h, c1)
			return all
		}},
	{name: "reach: the same with a foreign IPAM", conf: e2etest.Keys{"hostAccess": true}, calls: []string{"ADD", "DEL"}, code: e2etest.CodeIO, texts: []string{"host access", "192.0.2.77"},
		foreign: answers(spied), make: withoutSource},
	{name: "print: two IPv4 addresses in a result for one", code: e2etest.CodeConfig, texts: []string{"cniVersion", "0.2.0"},
		conf: e2etest.Merged(e2etest.Keys{"cniVersion": "0.2.0"}, e2etest.IPAMKeys(`"ranges": [[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.19"}], [{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.20"}]]`))},
}

// A failed ADD leaves nothing behind, whichever step fails: no link in the container or
// on the host, no route, no allocated address, no shared resource.
func TestAtomic(t *testing.T) {
	t.Parallel()
	wantAtomic(t, failures, "macvlan")
}

func wantAtomic(t *testing.T, tests []failure, plugin string) {
	t.Helper()
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			c1, rt := e2etest.NewContainer(t, b.H1, "c1")
			all := []*lab.Namespace{c1}
			if test.make != nil {
				all = append(all, test.make(t, b.H1, c1)...)
			}
			for _, command := range test.h2 {
				e2etest.Exec(t, b.H2.Namespace, strings.Fields(command)...)
			}
			conf, cni, calls := e2etest.Merged(e2etest.Keys{"type": plugin}, test.conf), b.H1.CNI(e2etest.Ours), func() []string { return nil }
			if test.foreign != "" {
				var folder string
				folder, calls = spy(t, test.foreign)
				conf, cni = e2etest.Merged(conf, e2etest.Keys{"ipam": e2etest.Keys{"type": "spy"}}), b.H1.CNI(e2etest.Ours, folder)
			}
			rt.Args = test.args

			before := e2etest.RemainsOf(t, b.H1, all...)
			_, err := cni.Add(t.Context(), e2etest.Conf(t, b.H1, conf), rt)
			e2etest.WantError(t, err, test.code, test.texts...)
			e2etest.WantUndone(t, before, e2etest.RemainsOf(t, b.H1, all...), test.quarantined...)
			var want []string
			for _, verb := range test.calls {
				want = append(want, verb+" "+rt.ContainerID)
			}
			if diff := cmp.Diff(want, calls()); diff != "" {
				t.Errorf("calls of the IPAM plugin (-want +got):\n%s", diff)
			}
		})
	}
}

// ADD is rolled back if its result cannot be written. The plugin must not die of SIGPIPE
// before that.
func TestAtomicPrint(t *testing.T) {
	t.Parallel()
	opened := func(name string, flag int) func(*testing.T) (*os.File, func()) {
		return func(t *testing.T) (*os.File, func()) {
			f, err := os.OpenFile(name, flag, 0)
			if err != nil {
				t.Fatal(err)
			}
			return f, func() {}
		}
	}
	tests := []struct {
		name string
		// stdout returns the plugin's standard output; the test calls gone once the link
		// exists.
		stdout func(t *testing.T) (f *os.File, gone func())
	}{
		{"full disk", opened("/dev/full", os.O_WRONLY)},
		{"not for writing", opened("/dev/null", os.O_RDONLY)},
		{"no reader", func(t *testing.T) (*os.File, func()) {
			r, w := pipe(t)
			r.Close()
			return w, func() {}
		}},
		{"full pipe, and then no reader", func(t *testing.T) (*os.File, func()) {
			r, w := pipe(t)
			fill(t, w)
			return w, func() { r.Close() }
		}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			c1, rt := e2etest.NewContainer(t, h, "c1")
			before := e2etest.RemainsOf(t, h, c1)

			cmd := e2etest.Call{Verb: "ADD", Runtime: rt}.Command(t, h, e2etest.Conf(t, h, e2etest.Keys{"hostAccess": true}))
			stdout, gone := test.stdout(t)
			defer stdout.Close()
			cmd.Stdout = stdout
			ended := make(chan error, 1)
			go func() { ended <- h.Do(cmd.Run) }()
			e2etest.Eventually(t, "the link exists or the plugin has ended", func() bool {
				link, _, _ := c1.Link("eth0")
				return link.Up || len(ended) > 0
			})
			gone()
			if err := <-ended; err == nil {
				t.Error("the plugin succeeded")
			}
			e2etest.WantUndone(t, before, e2etest.RemainsOf(t, h, c1))
		})
	}
}

func pipe(t *testing.T) (r, w *os.File) {
	t.Helper()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	return r, w
}

// fill writes to a pipe until it is full.
func fill(t *testing.T, w *os.File) {
	t.Helper()
	conn, err := w.SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	var full error
	err = conn.Write(func(fd uintptr) bool {
		for full == nil {
			_, full = syscall.Write(int(fd), make([]byte, 4096))
		}
		return true
	})
	if err != nil || full != syscall.EAGAIN {
		t.Fatal(err, full)
	}
}
