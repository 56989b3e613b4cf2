package ipvlan_test

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// The commands of the two address families, in the order of a station's addresses.
var netfilters = []string{"iptables-legacy", "ip6tables-legacy"}

// hooks checks which netfilter hooks of the host see packets between a container and
// another host, and between containers of the host. The host's own packets prove that the
// counters work.
func (b *ipvlanLAN) hooks(t *testing.T, who map[string]e2etest.Station) {
	t.Helper()
	// The host's own requests to its containers go out to the network and are lost.
	in, out := []string{"c3>s1"}, []string{"s1>c1", "s1>c3"}
	if b.mode != "l2" {
		// The host receives packets of its containers, but its replies are lost.
		in, out = append(in, "c1>s1"), append(out, "c1>c3", "c1>s1")
	}
	if b.mode == "l3s" {
		in = append(in, "c3>c1")
	}
	if b.mode != "l2" && b.flag == "vepa" {
		out = append(out, "c1>c2", "c2>c1") // by way of the network
	}
	slices.Sort(in)
	slices.Sort(out)
	want := map[string][]string{"PREROUTING": in, "INPUT": in, "OUTPUT": out, "POSTROUTING": out}
	for i, program := range netfilters {
		if diff := cmp.Diff(want, counted(t, b.H1, i, who)); diff != "" {
			t.Errorf("%s: packets counted at the host's hooks (-want +got):\n%s", program, diff)
		}
	}
}

// firewall checks that the host's INPUT rules apply to containers in l3s, and in no other
// mode.
func (b *ipvlanLAN) firewall(t *testing.T) {
	t.Helper()
	for i, program := range netfilters {
		e2etest.Exec(t, b.H1.Namespace, program, "-A", "INPUT", "-d", b.c1.Addrs[i].String(), "-j", "DROP")
	}
	if b.mode == "l3s" {
		e2etest.NoReply(t, b.s2, b.c1)
	} else {
		e2etest.Reaches(t, b.s2, b.c1)
	}
	for _, program := range netfilters {
		e2etest.Exec(t, b.H1.Namespace, program, "-F", "INPUT")
	}
	e2etest.Reaches(t, b.s2, b.c1)
}

// masquerade checks that the host can masquerade containers if connection tracking sees
// both directions.
func (b *ipvlanLAN) masquerade(t *testing.T) {
	t.Helper()
	e2etest.RouteBehind(t, b.H2, b.H1, "dev eth1", "dev eth1") // h2 has no route to the container
	for i, program := range netfilters {
		e2etest.Exec(t, b.H1.Namespace, program, "-t", "nat", "-A", "POSTROUTING", "-s", b.c1.Addrs[i].String(), "-j", "MASQUERADE")
	}
	if b.mode == "l3s" {
		e2etest.Reaches(t, b.c1, b.s2)
	} else {
		e2etest.NoReply(t, b.c1, b.s2)
	}
	for _, program := range netfilters {
		e2etest.Exec(t, b.H1.Namespace, program, "-t", "nat", "-F", "POSTROUTING")
	}
	e2etest.RouteBehind(t, b.H2, b.H1, "via 192.0.2.1", "via 2001:db8::1")
	e2etest.Reaches(t, b.c1, b.s2)
}

// count adds rules on the host that count packets between any two stations. They ignore
// the ICMP errors that the host sends later for lost packets.
func count(t *testing.T, h *lab.Host, who map[string]e2etest.Station) {
	t.Helper()
	for i, program := range netfilters {
		rules := []string{"*mangle"}
		protocol := []string{"icmp --icmp-type", "icmpv6 --icmpv6-type"}[i]
		for _, hook := range []string{"PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"} {
			rules = append(rules, "-A "+hook+" -p "+protocol+" destination-unreachable -j RETURN")
			for _, a := range who {
				for _, b := range who {
					rules = append(rules, "-A "+hook+" -s "+a.Addrs[i].String()+" -d "+b.Addrs[i].String())
				}
			}
		}
		rules = append(rules, "COMMIT")
		e2etest.Exec(t, h.Namespace, "sh", "-c", `printf '%s\n' "$2" | $1-restore`, "sh", program, strings.Join(rules, "\n"))
	}
}

var counter = regexp.MustCompile(`^\[(\d+):\d+\] -A (\S+) -s ([^/]+)/\d+ -d ([^/]+)/`)

// counted returns the pairs that were counted at each hook, as "from>to".
func counted(t *testing.T, h *lab.Host, family int, who map[string]e2etest.Station) map[string][]string {
	t.Helper()
	names := map[string]string{}
	for name, s := range who {
		names[s.Addrs[family].String()] = name
	}
	seen := map[string][]string{}
	for line := range strings.Lines(e2etest.Exec(t, h.Namespace, netfilters[family]+"-save", "-c", "-t", "mangle")) {
		m := counter.FindStringSubmatch(line)
		if m == nil || m[1] == "0" || m[3] == m[4] {
			continue
		}
		seen[m[2]] = append(seen[m[2]], names[m[3]]+">"+names[m[4]])
	}
	for _, pairs := range seen {
		slices.Sort(pairs)
	}
	return seen
}
