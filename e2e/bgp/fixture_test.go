package bgp_test

import (
	"bytes"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// racks is a cluster in two racks, with the pool and the network of conf/examples/bgp:
//
//	h1, h2 -- r1 (BIRD, AS 65001) -- r2 (FRR, AS 65002) -- h3, h4
//
// Each router accepts BGP sessions from all addresses of its rack, with any AS number, and
// both address families on each. r2 has BFD, and accepts 198.18.0.1 too. Only the routers speak BGP; tests add daemons to hosts, or
// configure their agents.
type racks struct {
	*e2etest.Cluster
	routers [2]*lab.Host
}

func newRacks(t *testing.T) *racks {
	t.Helper()
	r := &racks{}
	r.Cluster = e2etest.NewCluster(t, 4, func(m *e2etest.Node) {
		if r.routers[0] == nil {
			var err error
			if r.routers, err = m.Lab.AddRouters(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		m.MoveToSwitch(m.Number() > 2)
	})
	startBIRD(t, r.routers[0], routerBIRD)
	startFRR(t, r.routers[1], routerFRR)
	r.Apply(readConf(t, "bgp/pods.yaml"))
	return r
}

// blocks returns the blocks that some nodes hold, by default all.
func (r *racks) blocks(nodes ...datastore.NodeID) (out []netip.Prefix) {
	r.T.Helper()
	all, err := r.Nodes[0].Blocks()
	if err != nil {
		r.T.Fatal(err)
	}
	for _, b := range all {
		if len(nodes) == 0 || slices.Contains(nodes, b.Node) {
			out = append(out, b.CIDR)
		}
	}
	return out
}

// waitRoutes waits until the routes by BGP of both routers are those to the blocks that nodes hold.
func (r *racks) waitRoutes() {
	r.T.Helper()
	e2etest.Within(r.T, func() error {
		want := r.blocks()
		slices.SortFunc(want, netip.Prefix.Compare)
		for _, router := range r.routers {
			var got []netip.Prefix
			for _, protocol := range []string{"12", "186"} { // BIRD, and BGP of FRR
				for _, family := range []string{"-4", "-6"} {
					for line := range strings.Lines(e2etest.Exec(r.T, router.Namespace, "ip", family, "route", "show", "proto", protocol)) {
						if to, err := netip.ParsePrefix(strings.Fields(line)[0]); err == nil { // others are next hops
							got = append(got, to)
						}
					}
				}
			}
			if !slices.Equal(got, want) {
				return fmt.Errorf("%s has routes to %v, want %v", router.Name, got, want)
			}
		}
		return nil
	})
}

const (
	routerBIRD = `
router id 192.0.2.254;
log stderr all;
protocol device { }
protocol kernel { ipv4 { export all; }; }
protocol kernel { ipv6 { export all; }; }
protocol bgp rack4 {
	local 192.0.2.254 as 65001;
	neighbor range 192.0.2.0/24 external;
	ipv4 { import all; export all; };
	ipv6 { import all; export all; next hop address 2001:db8::fe; };
}
protocol bgp rack6 {
	local 2001:db8::fe as 65001;
	neighbor range 2001:db8::/64 external;
	ipv6 { import all; export all; };
}
protocol bgp core4 {
	local 203.0.113.1 as 65001;
	neighbor 203.0.113.2 as 65002;
	ipv4 { import all; export all; next hop self; };
}
protocol bgp core6 {
	local 2001:db8:c::1 as 65001;
	neighbor 2001:db8:c::2 as 65002;
	ipv6 { import all; export all; next hop self; };
}
`
	routerFRR = `
router bgp 65002
 bgp router-id 198.51.100.254
 no bgp ebgp-requires-policy
 no bgp default ipv4-unicast
 neighbor rack peer-group
 neighbor rack remote-as external
 neighbor rack bfd
 bgp listen range 198.51.100.0/24 peer-group rack
 bgp listen range 2001:db8:1::/64 peer-group rack
 bgp listen range 198.18.0.0/30 peer-group rack
 neighbor 203.0.113.1 remote-as 65001
 neighbor 2001:db8:c::1 remote-as 65001
 address-family ipv4 unicast
  neighbor rack activate
  neighbor 203.0.113.1 activate
 exit-address-family
 address-family ipv6 unicast
  neighbor rack activate
  neighbor 2001:db8:c::1 activate
 exit-address-family
`
)

// routingDaemon is a routing daemon on a host.
type routingDaemon struct{ cmd *exec.Cmd }

// startDaemon starts a program in a host's namespace. It is killed with the test, if not before.
func startDaemon(t *testing.T, h *lab.Host, argv ...string) *routingDaemon {
	t.Helper()
	var log bytes.Buffer
	d := &routingDaemon{exec.Command(argv[0], argv[1:]...)}
	d.cmd.Stdout, d.cmd.Stderr = &log, &log
	if err := h.Do(d.cmd.Start); err != nil {
		t.Fatalf("%v; apt-get install bird2 frr", err)
	}
	t.Cleanup(func() {
		if d.kill(); t.Failed() {
			t.Logf("%s of %s:\n%s", filepath.Base(argv[0]), h.Name, e2etest.LastLines(log.Bytes(), 20))
		}
	})
	return d
}

// kill kills the daemon, as a crash does.
func (d *routingDaemon) kill() {
	if d.cmd.ProcessState == nil {
		_ = d.cmd.Process.Signal(syscall.SIGKILL)
		_ = d.cmd.Wait()
	}
}

// routingDir returns a new directory with a configuration. The path of a socket has to be
// short, and daemons of FRR do not run as root.
func routingDir(t *testing.T, conf string) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "bgp")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	if err := errors.Join(os.Chmod(dir, 0o777), os.WriteFile(filepath.Join(dir, "conf"), []byte(conf), 0o644)); err != nil {
		t.Fatal(err)
	}
	return dir
}

// startBIRD starts BIRD on a host, with the text of its configuration.
func startBIRD(t *testing.T, h *lab.Host, conf string) *routingDaemon {
	t.Helper()
	dir := routingDir(t, conf)
	return startDaemon(t, h, "/usr/sbin/bird", "-f", "-c", dir+"/conf", "-s", dir+"/ctl")
}

// startFRR starts zebra, bfdd and bgpd of FRR on a host, with the text of bgpd's configuration.
func startFRR(t *testing.T, h *lab.Host, conf string) (bgpd *routingDaemon) {
	t.Helper()
	dir := routingDir(t, conf)
	common := []string{"--socket", dir + "/zebra.api", "--vty_socket", dir, "--vty_port", "0", "--log", "stdout"}
	startDaemon(t, h, append([]string{"/usr/lib/frr/zebra", "--pid_file", dir + "/zebra.pid", "--config_file", "/dev/null"}, common...)...)
	e2etest.Eventually(t, "zebra has started", func() bool { // bgpd would try again after ten seconds
		_, err := os.Stat(dir + "/zebra.api")
		return err == nil
	})
	startDaemon(t, h, append([]string{"/usr/lib/frr/bfdd", "--pid_file", dir + "/bfdd.pid", "--config_file", "/dev/null", "--bfdctl", dir + "/bfdctl"}, common...)...)
	return startDaemon(t, h, append([]string{"/usr/lib/frr/bgpd", "--pid_file", dir + "/bgpd.pid", "--config_file", dir + "/conf"}, common...)...)
}

// readConf returns a file below conf/examples.
func readConf(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", "conf", "examples", name))
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(string(text)) + "\n"
}
