package documents

import (
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// story is what a test adds to a document: the environment that the document assumes, and
// checks of the result.
type story struct {
	elsewhere string // name of another test that runs the document's commands
	// prepare runs before all blocks, before runs in front of the block that begins with
	// these lines, and after runs at the end. Each may be nil.
	prepare func(*bed)
	before  map[string]func(*bed)
	after   func(*bed)
}

// documents lists the documents with commands.
var documents = map[string]story{
	"conf/docs/operations/troubleshooting.md": {elsewhere: "TestTroubleshooting"},
	"conf/docs/operations/maintenance.md":     {elsewhere: "TestOperations of e2e/agent, and TestRestore"},
	"conf/docs/guides/kubernetes-services.md": {elsewhere: "TestMultus of e2e/kubernetes"},
	"README.md": {prepare: func(b *bed) {
		if err := b.h1.Lab().Switch.IP(b.t.Context(), "addr add 192.0.2.1/24 dev br0"); err != nil {
			b.t.Fatal(err)
		}
		b.h1.containerd()
		b.h2.containerd()
		b.h2.do("mkdir -p /opt/cni/bin; cp " + reference + "/* /opt/cni/bin") // as containerd's own guide does
	}, before: map[string]func(*bed){
		"# on the second host":           func(b *bed) { b.reader = b.h2 },
		"# containerd on the first host": func(b *bed) { b.reader = b.h1 },
		"# containerd on the second host; replace 192.0.2.127 with the address that the first host printed": func(b *bed) {
			b.reader, b.own = b.h2, strings.NewReplacer("192.0.2.127", b.h1.do(`underlayctl address list -o json | grep -om1 '192\.0\.2\.1[23][0-9]'`))
		},
	}},
	"conf/docs/getting-started/installation.md": {prepare: func(b *bed) { b.h1.containerd() }, before: map[string]func(*bed){
		"systemctl disable --now underlayd": func(b *bed) {
			b.attaches("lan")
			b.attaches("office")
		},
	}, after: func(b *bed) {
		b.h1.do(`make install; systemctl enable --now underlayd
			underlayctl generate containerd lan --master eth1 --subnet 192.0.2.0/24 --range-start 192.0.2.100 --install`)
		b.attaches("lan")
	}},
	"conf/docs/guides/migration.md": {prepare: settled, before: map[string]func(*bed){
		"cat > /var/tmp/net-conf.json <<END": func(b *bed) {
			migrated(b)
			b.cluster()
		},
	}},
	"conf/docs/concepts/addresses.md": {prepare: func(b *bed) {
		b.h1.install()
		b.h1.do(`underlayctl generate containerd lan --master eth1 --subnet 192.0.2.0/24 --range-start 192.0.2.150 2>&1 >/etc/cni/net.d/10-lan.conflist`)
		b.attaches("lan") // leaves 192.0.2.150 in cooldown
	}, before: map[string]func(*bed){
		"underlayctl apply -f conf/examples/cluster/pool.yaml   # or: underlayctl pool create NAME --subnet ...": (*bed).cluster,
		"underlayctl pool list\nunderlayctl block list": func(b *bed) {
			b.attaches("shop")
			b.attaches("front")
		},
	}},
	"conf/docs/guides/dhcp.md": {prepare: func(b *bed) {
		b.h1.install()
		b.h1.do("install -D -t /usr/local/lib/systemd/system conf/packaging/systemd/underlayd.service")
		all := blocks(b.t, "conf/docs/guides/dhcp.md")
		reservation := all[slices.IndexFunc(all, func(k block) bool { return k.kind == "text" })].text
		e2etest.StartDnsmasq(b.t, b.h2.Namespace, "dhcp-range=192.0.2.100,192.0.2.199", strings.TrimSpace(reservation))
	}, before: map[string]func(*bed){
		"# underlayctl address list -o wide": func(b *bed) {
			b.h1.do("ip netns add web; CNI_ARGS='IgnoreUnknown=1;NERDCTL_CNI_DHCP_HOSTNAME=web' cnitool add office /run/netns/web")
		},
	}, after: func(b *bed) {
		b.h1.do("cnitool del office /run/netns/web")
		if list := b.h1.do("underlayctl address list"); missing([]string{"192.0.2.50/24 office cooldown ..."}, list) != "" {
			b.t.Errorf("after the DEL:\n%s", list)
		}
	}},
	// TestBGPDaemons of e2e/bgp has routers.
	"conf/docs/guides/bgp.md": {prepare: func(b *bed) {
		b.h1.install()
		b.cluster()
		if err := b.h1.Lab().Switch.IP(b.t.Context(), "addr add 192.0.2.254/24 dev br0"); err != nil {
			b.t.Fatal(err)
		}
	}, before: map[string]func(*bed){
		// Two daemons of one host would use the same port.
		"sed -i 's/^bgpd=no/bgpd=yes/' /etc/frr/daemons": func(b *bed) { b.reader = b.h2 },
		"# vtysh -c 'show bgp ipv4 unicast'":             func(b *bed) { b.reader = b.h2 },
		"# ip route show proto 141 type unreachable": func(b *bed) {
			b.reader = b.h1
			for _, m := range []*machine{b.h1, b.h2} {
				m.do(`echo '{"cniVersion": "1.1.0", "name": "pods", "type": "hostgw", "ipam": {"type": "underlay", "pool": "pods"}}' >/etc/cni/net.d/10-pods.conf`)
			}
			b.podsMeet()
		},
		"# underlayctl peer list --network pods": func(b *bed) {
			b.reader = b.h1
			b.separate()
		},
		"underlayctl apply -f - <<END": func(b *bed) {
			b.bgpRouter()
			b.h1.do("birdc down")
		},
		"# underlayctl bgp": func(b *bed) {
			b.within("the router has both blocks", func() bool {
				out, _ := b.h1.run("underlayctl bgp -o json") // it fails until the agent has the configuration
				return strings.Contains(out, `"announced": 2`)
			})
		},
	}},
	"conf/docs/concepts/agent.md": {prepare: func(b *bed) {
		b.h1.install()
		b.cluster()
	}, before: map[string]func(*bed){
		"underlayctl status                    # how far this node is with each network, and what you have to change": func(b *bed) {
			b.h2.do("cat >/etc/cni/net.d/10-pods.conflist <<'END'\n" + b.h1.do("cat /etc/cni/net.d/10-pods.conflist") + "\nEND")
			b.podsMeet()
		},
		"underlayctl segment list         # the segments of this node, and what is wrong with them": func(b *bed) { b.segment("seg") },
	}, after: checkMetrics},
}

// attaches checks that a container on a documented network gets an address.
func (b *bed) attaches(network string) {
	b.t.Helper()
	out := b.h1.do("ip netns add new; cnitool add " + network + " /run/netns/new; cnitool del " + network + " /run/netns/new; ip netns del new")
	if !strings.Contains(out, `"address": "192.0.2.`) {
		b.t.Errorf("ADD on network %s printed\n%s", network, out)
	}
}

// settled prepares a host with a container of the reference plugins.
func settled(b *bed) {
	b.t.Helper()
	b.h1.do(`mkdir -p /opt/cni/bin /etc/cni/net.d
		cp ` + reference + `/* /opt/cni/bin
		echo '{"cniVersion": "1.0.0", "name": "lan", "plugins": [{"type": "macvlan", "master": "eth1", "ipam": {"type": "host-local",
			"ranges": [[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.100", "rangeEnd": "192.0.2.199"}]]}}]}' >/etc/cni/net.d/10-lan.conflist
		ip netns add c1
		cnitool add lan /run/netns/c1`)
}

// migrated checks that a container from before the migration keeps its address until its
// DEL.
func migrated(b *bed) {
	b.t.Helper()
	list := b.h1.do("underlayctl address list")
	if line := missing([]string{"192.0.2.100/24 lan allocated ... eth0 ..."}, list); line != "" {
		b.t.Errorf("no line %q in\n%s", line, list)
	}
	b.attaches("lan")
	b.h1.do("cnitool del lan /run/netns/c1")
	if line := missing([]string{"192.0.2.100/24 lan cooldown ..."}, b.h1.do("underlayctl address list")); line != "" {
		b.t.Errorf("the DEL did not release the address")
	}
}

// checkMetrics checks that the document's table has exactly the metrics of an agent that
// has used all features.
func checkMetrics(b *bed) {
	b.t.Helper()
	data, err := os.ReadFile(filepath.Join(root, "conf", "docs", "concepts", "agent.md"))
	if err != nil {
		b.t.Fatal(err)
	}
	documented, shown := make(map[string]bool), make(map[string]bool)
	for _, row := range regexp.MustCompile("(?m)^\\| `underlay_.*$").FindAllString(string(data), -1) {
		names, _, _ := strings.Cut(row[1:], "|")
		for _, name := range regexp.MustCompile("`(underlay_[a-z_]+)`").FindAllStringSubmatch(names, -1) {
			documented[name[1]] = true
		}
	}
	// The status of a pool, and with it its metrics, comes some seconds after the pool.
	for end := time.Now().Add(time.Minute); !maps.Equal(documented, shown) && time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
		out := b.h1.do("curl -sS --unix-socket /run/underlay/api.sock http://underlayd/metrics")
		for _, help := range regexp.MustCompile(`(?m)^# HELP (underlay_[a-z_]+) `).FindAllStringSubmatch(out, -1) {
			shown[help[1]] = true
		}
	}
	if !maps.Equal(documented, shown) {
		b.t.Errorf("the table has %q,\nthe agent %q", slices.Sorted(maps.Keys(documented)), slices.Sorted(maps.Keys(shown)))
	}
}
