package enforcer

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/intstr"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

const clusterHead = "apiVersion: policy.networking.k8s.io/v1beta1\nkind: ClusterNetworkPolicy\nmetadata: {name: admin}\n"

// clusterPolicies returns a ClusterNetworkPolicy for all pods.
func clusterPolicies(t *testing.T, tier, rules string) []*cnp.ClusterNetworkPolicy {
	t.Helper()
	found, err := parse([]byte(clusterHead + "spec: {tier: " + tier + ", priority: 1, subject: {namespaces: {}}, " + rules + "}"))
	if err != nil {
		t.Fatal(err)
	}
	return []*cnp.ClusterNetworkPolicy{found[0].policy.(*cnp.ClusterNetworkPolicy)}
}

// route makes a guarded container with the address 10.0.N.2, to which the host routes.
func (b *bed) route(name string, n byte) *netns.NS {
	b.Helper()
	ns, end := testutil.NewNetns(b.T), link.HostVethName(b.attach("lan", name).String())
	testutil.Batch(b.T, b.ns, "ip", fmt.Sprintf("link add %s up type veth peer name eth0 address 02:00:00:00:00:0%d netns /proc/%d/fd/%d\n"+
		"address add 10.0.%[2]d.1/24 dev %[1]s\n", end, n, os.Getpid(), ns.Fd()))
	testutil.Batch(b.T, ns, "ip", fmt.Sprintf("link set eth0 up\naddress add 10.0.%d.2/24 dev eth0\nroute add default via 10.0.%[1]d.1\n", n))
	l, err := b.h.LinkByName(end)
	if err != nil {
		b.Fatal(err)
	}
	g, err := guard.Load(b.Context(), b.Ledger.RunDir())
	if err != nil {
		b.Fatal(err)
	}
	defer g.Close()
	if err := g.Set(b.h, guard.Endpoint{Index: l.Index, MAC: []byte{2, 0, 0, 0, 0, n}, AwaitPolicy: true,
		Addresses: []netip.Prefix{netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 0, n, 2}), 24)}}); err != nil {
		b.Fatal(err)
	}
	return ns
}

// TestTiers: TCP connections between containers get the verdicts of the tiers.
func TestTiers(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	testutil.Exec(t, b.ns, "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
	db, clients := b.route("db", 1), map[string]*netns.NS{"web": b.route("web", 2), "other": b.route("other", 3)}
	for _, port := range []string{":80", ":81"} {
		var l net.Listener
		if err := db.Do(func() (err error) { l, err = net.Listen("tcp", port); return err }); err != nil {
			t.Fatal(err)
		}
		defer l.Close()
	}
	const fromWeb = `from: [{pods: {podSelector: {matchLabels: {app: web}}}}], protocols: [{tcp: {destinationPort: {number: 80}}}]`
	const denyAll = `{action: Deny, from: [{namespaces: {}}]}`
	for _, tt := range []struct {
		tier, rules string
		tenant      bool
		want        string
	}{
		{"Admin", `{action: Deny, ` + fromWeb + `}`, false, "web:81 other:80"},
		{"Admin", `{action: Deny, ` + fromWeb + `}`, true, "web:81"},
		{"Admin", `{action: Pass, ` + fromWeb + `}, ` + denyAll, true, "web:80"},
		{"Admin", `{action: Accept, from: [{namespaces: {}}]}`, true, "web:80 web:81 other:80"},
		{"Baseline", denyAll, true, "web:80 web:81"},
		{"Baseline", denyAll, false, ""},
	} {
		if b.cluster, b.policies = clusterPolicies(t, tt.tier, "ingress: ["+tt.rules+"]"), nil; tt.tenant {
			b.policies = map[string][]*networkingv1.NetworkPolicy{"lan": onlyFromWeb()}
		}
		if err := b.ns.Do(func() error { return b.syncNow() }); err != nil {
			t.Fatal(err)
		}
		b.wantClosed("with a ClusterNetworkPolicy", "dmz", "lan") // dmz has no containers
		for _, connection := range []string{"web:80", "web:81", "other:80"} {
			client, port, _ := strings.Cut(connection, ":")
			want, timeout := strings.Contains(tt.want, connection), 200*time.Millisecond
			if want {
				timeout = 10 * time.Second
			}
			err := clients[client].Do(func() error {
				c, err := net.DialTimeout("tcp", "10.0.1.2:"+port, timeout)
				if err != nil {
					return err
				}
				return c.Close()
			})
			if (err == nil) != want {
				t.Errorf("%s %s, NetworkPolicy %t: %s: %v", tt.tier, tt.rules, tt.tenant, connection, err)
			}
		}
	}
}

// TestRoomForAdmin: however much room the NetworkPolicies of a tenant take, all pods keep the rules of the administrator, and other tenants
// their own.
func TestRoomForAdmin(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name                   string
		policies, peers, ports int
	}{
		{"the tables are full", 9, 1, 8000},
		{"the tenant's peers divide those of the administrator", 2, 5000, 1},
	} {
		b := newBed(t)
		n := &network{name: "lan", pods: make(map[types.NamespacedName][]endpoint)}
		n.input.Namespaces = map[string]map[string]string{"shop": nil, "large": nil}
		n.input.ClusterPolicies = clusterPolicies(t, "Admin", `egress: [{action: Accept, to: [{networks: [10.0.0.0/8]}],
			protocols: [{udp: {destinationPort: {number: 53}}}]}]`)
		add := func(namespace string, i, peers, ports int) {
			labels := map[string]string{"app": fmt.Sprint(i)}
			name := types.NamespacedName{Namespace: namespace, Name: labels["app"]}
			var rule networkingv1.NetworkPolicyEgressRule
			for k := range peers {
				rule.To = append(rule.To, networkingv1.NetworkPolicyPeer{IPBlock: &networkingv1.IPBlock{CIDR: fmt.Sprintf("10.%d.%d.%d/32", i, k>>8, k&255)}})
			}
			for k := range ports {
				rule.Ports = append(rule.Ports, networkingv1.NetworkPolicyPort{Port: new(intstr.FromInt(2*k + 1))})
			}
			n.pods[name] = []endpoint{{index: 1 + len(n.pods)}}
			n.input.Pods = append(n.input.Pods, policy.Pod{Name: name, Labels: labels})
			n.input.Policies = append(n.input.Policies, &networkingv1.NetworkPolicy{ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: name.Name},
				Spec: networkingv1.NetworkPolicySpec{PodSelector: metav1.LabelSelector{MatchLabels: labels}, Egress: []networkingv1.NetworkPolicyEgressRule{rule}}})
		}
		add("shop", 0, 1, 1)
		for i := range tt.policies {
			add("large", i, tt.peers, tt.ports)
		}
		tables, _, found := b.compile(map[string]*network{"lan": n})
		found.problems(b.source, nil)
		for index := 1; index <= 1+tt.policies; index++ {
			e := tables.Endpoints[index]
			of := func(prefix string) uint32 {
				return tables.Identities[guard.NetworkPrefix{Network: e.Network, Prefix: netip.MustParsePrefix(prefix)}]
			}
			_, dns := tables.Rules[guard.Rule{Policy: e.Policy, Identity: of("10.0.0.0/8"), Egress: true, Protocol: 17, Port: 53, PortBits: 16}]
			_, own := tables.Rules[guard.Rule{Policy: e.Policy, Identity: of("10.0.0.0/32"), Egress: true, Protocol: 6, Port: 1, PortBits: 16}]
			if !dns || !e.Egress || own != (index == 1) {
				t.Errorf("%s: pod %d has the rule of the administrator: %t, and that of its namespace: %t", tt.name, index, dns, own)
			}
		}
		if len(tables.Rules) > guard.MaxRules || len(b.warned) != 1 || !b.warned["large"] {
			t.Errorf("%s: %d rules; warnings for %v", tt.name, len(tables.Rules), b.warned)
		}
	}
}

// TestUnknownNamespace: a new pod waits until the labels of its namespace are known, by which ClusterNetworkPolicies select it.
func TestUnknownNamespace(t *testing.T) {
	t.Parallel()
	b, name := newBed(t), types.NamespacedName{Namespace: "new", Name: "db"}
	n := &network{name: "lan", pods: map[types.NamespacedName][]endpoint{name: {{index: 1}}}, addressBook: newAddressBook(), input: policy.Input{
		Pods: []policy.Pod{{Name: name}}, ClusterPolicies: clusterPolicies(t, "Admin", `ingress: [{action: Deny, from: [{namespaces: {}}]}]`)}}
	if tables, _, _ := b.compile(map[string]*network{"lan": n}); len(tables.Endpoints) > 0 {
		t.Errorf("without the namespace, the endpoints are %v", tables.Endpoints)
	}
	n.input.Namespaces = map[string]map[string]string{"new": nil}
	if tables, _, _ := b.compile(map[string]*network{"lan": n}); !tables.Endpoints[1].Ingress {
		t.Errorf("with the namespace, the endpoints are %v", tables.Endpoints)
	}
}

// TestClusterPolicyFile: a file can have ClusterNetworkPolicies. It is refused if it is not clear what one of them means.
func TestClusterPolicyFile(t *testing.T) {
	t.Parallel()
	const valid = clusterHead + "spec: {tier: Admin, priority: 1, subject: {namespaces: {}}, egress: [{action: Deny, to: [{nodes: {}}]}]}"
	for _, tt := range []struct{ from, to, want string }{
		{"v1beta1", "v1alpha2", "<nil>"},
		{"action:", "protocol: [], action:", `unknown field "spec.egress[0].protocol"`},
		{"Admin", "admin", "spec.tier: Unsupported value"},
		{"namespaces: {}", "", "spec.subject: Required value"},
		{"name: admin", "name: admin, namespace: shop", "metadata.namespace: Forbidden"},
	} {
		if _, err := parse([]byte(strings.Replace(valid, tt.from, tt.to, 1))); !strings.Contains(fmt.Sprint(err), tt.want) {
			t.Errorf("with %q: %v, want %s", tt.to, err, tt.want)
		}
	}
	found, err := parse([]byte(valid))
	if err != nil {
		t.Fatal(err)
	}
	in, err := (&Files{policies: []policy.Object{found[0].policy}}).Input("lan", false)
	if _, errs := new(policy.Compiler).Compile(in); err != nil || !strings.Contains(fmt.Sprint(errs), "only Kubernetes has nodes") {
		t.Errorf("a peer that a plain host does not have: %v, %v", errs, err)
	}
}
