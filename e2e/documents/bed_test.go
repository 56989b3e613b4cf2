package documents

import (
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// bed is two machines on one switch.
type bed struct {
	t      *testing.T
	h1, h2 *machine
	reader *machine          // where the documents' commands run; the first machine by default
	own    *strings.Replacer // replaces the documents' example values
}

func newBed(t *testing.T) *bed {
	t.Helper()
	l := lab.Test(t)
	b := &bed{t: t, own: strings.NewReplacer()}
	for i, m := range []**machine{&b.h1, &b.h2} {
		n := i + 1
		h, err := l.AddHost(t.Context(), fmt.Sprint("h", n),
			netip.PrefixFrom(netip.AddrFrom4([4]byte{192, 0, 2, byte(10 + n)}), 24), netip.MustParsePrefix(fmt.Sprintf("2001:db8::%d/64", n)))
		if err != nil {
			t.Fatal(err)
		}
		*m = newMachine(t, h)
		(*m).do("ip route add default via 192.0.2.254") // unused address
	}
	b.reader = b.h1
	return b
}

// lan creates a network with two addresses on the first machine, attaches a container to
// it, and creates another container, try.
func (b *bed) lan(options string) {
	b.t.Helper()
	b.h1.do(`underlayctl generate containerd lan --master eth1 --subnet 192.0.2.0/24 --range-start 192.0.2.100 --range-end 192.0.2.101 ` +
		options + ` 2>&1 >/etc/cni/net.d/10-lan.conflist
		ip netns add c1
		ip netns add try
		cnitool add lan /run/netns/c1`)
}

// cluster starts the agents. The first one embeds etcd.
func (b *bed) cluster() {
	b.t.Helper()
	b.h1.do(`mkdir -p /etc/underlay
		echo '{"datastore": {"embedded": {"dataDir": "/var/lib/underlay/etcd", "listen": "192.0.2.11:2379"}}}' >/etc/underlay/underlayd.json
		systemctl start underlayd`)
	b.join()
}

// join starts an agent on the second machine with the datastore of the first.
func (b *bed) join() {
	b.t.Helper()
	b.h2.install()
	b.h2.do(`mkdir -p /etc/underlay
		echo '{"datastore": {"etcd": {"endpoints": ["http://192.0.2.11:2379"]}}}' >/etc/underlay/underlayd.json
		systemctl start underlayd`)
}

// pods creates a pool and a network of a type, and attaches a container to it on each machine.
func (b *bed) pods(networkType string) {
	b.t.Helper()
	b.h1.do("underlayctl pool create pods --subnet 10.5.0.0/16 --mode Routed\necho '" +
		lab.Network("pods", "ipam: {pool: pods}, "+networkType) + "' | underlayctl apply -f -")
	chain := `{"type": "hostgw", "ipam": {"type": "underlay", "pool": "pods"}}`
	if strings.Contains(networkType, "VXLAN") {
		chain += `, {"type": "vxlan", "mode": "routed"}`
	}
	for _, m := range []*machine{b.h1, b.h2} {
		m.do(`echo '{"cniVersion": "1.1.0", "name": "pods", "plugins": [` + chain + `]}' >/etc/cni/net.d/10-pods.conflist`)
	}
	b.podsMeet()
}

// podsMeet attaches a container on each machine to the network pods. In the
// documents, their addresses are 10.5.0.2 and 10.5.0.66.
func (b *bed) podsMeet() {
	b.t.Helper()
	for _, m := range []*machine{b.h1, b.h2} {
		m.do("ip netns add try")
		b.within("an ADD on "+m.Name, func() bool {
			_, err := m.run("cnitool add pods /run/netns/try")
			return err == nil
		})
	}
	const address = `underlayctl address list --state allocated -o json | grep -om1 '10\.5\.[0-9.]*[0-9]'`
	from, to := b.h1.do(address), b.h2.do(address)
	b.own = strings.NewReplacer("10.5.0.2", from, "10.5.0.66", to)
	b.h1.env["TO"] = to
	b.within("the containers reach each other", b.meet)
}

// separate puts the machines, which are on one link, into different subnets.
func (b *bed) separate() {
	b.t.Helper()
	b.h1.do("ip route add 198.51.100.2/32 dev eth1")
	b.h2.do("ip addr add 198.51.100.2/32 dev eth1; ip addr del 192.0.2.12/24 dev eth1; ip -6 addr flush dev eth1 scope global; ip route add 192.0.2.11/32 dev eth1; ip route replace default via 192.0.2.11")
}

// bgpRouter starts BIRD at the default gateway of the machines, which is the switch.
func (b *bed) bgpRouter() {
	b.t.Helper()
	conf := filepath.Join(b.t.TempDir(), "bird.conf")
	text := "router id 192.0.2.254; protocol device {} protocol bgp { local 192.0.2.254 as 65001; neighbor range 192.0.2.0/24 external; ipv4 { import all; export none; }; ipv6 { import all; export none; }; }"
	if err := os.WriteFile(conf, []byte(text), 0o600); err != nil {
		b.t.Fatal(err)
	}
	cmd := exec.Command("/usr/sbin/bird", "-f", "-c", conf, "-s", filepath.Join(os.TempDir(), "bird.ctl"))
	if err := b.h1.Lab().Switch.Do(cmd.Start); err != nil {
		b.t.Fatal(err)
	}
	b.t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
}

// segment creates a segment with VNI 5001, and a container with the segment's name on
// each machine.
func (b *bed) segment(name string) {
	b.t.Helper()
	for m, addr := range map[*machine]string{b.h1: "10.7.0.10", b.h2: "10.7.0.20"} {
		m.do(`echo '{"cniVersion": "1.1.0", "name": "red", "plugins": [
				{"type": "vxlan", "mode": "segment", "master": "eth1", "vni": 5001},
				{"type": "macvlan", "ipam": {"type": "underlay", "subnet": "10.7.0.0/24", "rangeStart": "` + addr + `", "rangeEnd": "` + addr + `"}}
			]}' >/etc/cni/net.d/red.conflist
			ip netns add ` + name + `
			cnitool add red /run/netns/` + name)
	}
	b.h1.env["TO"] = "10.7.0.20"
}

// meet reports whether the containers of the network pods reach each other.
func (b *bed) meet() bool {
	_, err := b.h1.run("ip netns exec try ping -c 1 -W 2 $TO")
	return err == nil
}

// within waits until f returns true.
func (b *bed) within(what string, f func() bool) {
	b.t.Helper()
	for end := time.Now().Add(time.Minute); !f(); time.Sleep(500 * time.Millisecond) {
		if time.Now().After(end) {
			b.t.Fatalf("timeout: %s", what)
		}
	}
}
