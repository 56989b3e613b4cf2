package policy

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"
	"sigs.k8s.io/yaml"
)

const (
	shop    = `subject: {namespaces: {matchLabels: {team: red}}}, `
	admin   = `{tier: Admin, priority: 10, ` + shop
	base    = `{tier: Baseline, priority: 10, ` + shop
	office  = `[{namespaces: {matchLabels: {team: blue}}}]`
	allPods = `[{namespaces: {}}]`
	tcp80   = `protocols: [{tcp: {destinationPort: {number: 80}}}]`
)

// tieredInput is testInput with ClusterNetworkPolicies, and with the pod client on another node.
func tieredInput(t *testing.T, cluster []string, policies ...string) world {
	t.Helper()
	in := testInput(t, policies...)
	sets := NewResolver(in.Namespaces, in.Pods[2:3])
	sets.Nodes = []Node{{Labels: map[string]string{"role": "edge"}, Addresses: []netip.Addr{netip.MustParseAddr(addresses["node"])}}}
	in.Sets, in.Pods = sets, slices.Delete(in.Pods, 2, 3)
	for i, text := range cluster {
		p := &cnp.ClusterNetworkPolicy{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("cluster", i)}}
		if err := yaml.UnmarshalStrict([]byte(text), &p.Spec); err != nil {
			t.Fatalf("%v:\n%s", err, text)
		}
		in.ClusterPolicies = append(in.ClusterPolicies, p)
	}
	return in
}

// wantConnections checks connections, which are denied if they begin with "!".
func wantConnections(t *testing.T, name string, in world, allows func(flow) bool, want ...string) {
	t.Helper()
	for _, text := range want {
		if text, denied := strings.CutPrefix(text, "!"); connect(t, in, text, allows) == denied {
			t.Errorf("%s: %s: allowed is %t", name, text, denied)
		}
	}
}

func TestTiers(t *testing.T) {
	t.Parallel()
	const open, closed = `{podSelector: {}, ingress: [{}]}`, `{podSelector: {}}`
	for _, tt := range []struct {
		name                    string
		cluster, policies, want []string
	}{
		{"Deny leaves all else open", []string{admin + `ingress: [{action: Deny, from: ` + office + `}]}`}, nil,
			[]string{"!client > web:80/TCP", "!client6 > web6", "!admin > db:53/UDP", "db > web:80/TCP", "internet > web", "web > client:80/TCP"}},
		{"Admin denies what a tenant allows", []string{admin + `ingress: [{action: Deny, from: ` + office + `, ` + tcp80 + `}]}`}, []string{open},
			[]string{"!client > web:80/TCP", "client > web:81/TCP", "client > web:80/UDP"}},
		{"Admin accepts what a tenant denies", []string{admin + `ingress: [{action: Accept, from: ` + office + `, ` + tcp80 + `}]}`}, []string{closed},
			[]string{"client > web:80/TCP", "!client > web:81/TCP", "!db > web:80/TCP"}},
		{"the first rule decides, also if it has more ports",
			[]string{admin + `ingress: [{action: Deny, from: ` + office + `}, {action: Accept, from: ` + allPods + `, ` + tcp80 + `}]}`}, []string{closed},
			[]string{"!client > web:80/TCP", "db > web:80/TCP"}},
		{"the lower priority decides", []string{admin + `ingress: [{action: Deny, from: ` + office + `}]}`,
			`{tier: Admin, priority: 9, ` + shop + `ingress: [{action: Accept, from: ` + office + `, ` + tcp80 + `}]}`}, nil,
			[]string{"client > web:80/TCP", "!client > web:81/TCP"}},
		{"Pass leaves the decision to the tenant",
			[]string{admin + `ingress: [{action: Pass, from: ` + office + `, protocols: [{tcp: {destinationPort: {range: {start: 79, end: 96}}}}]},
				{action: Deny, from: ` + allPods + `}]}`}, []string{`{podSelector: {}, ingress: [{ports: [{port: 80}, {port: 97}]}]}`},
			[]string{"client > web:80/TCP", "!client > web:81/TCP", "!client > web:97/TCP", "!db > web:80/TCP", "internet > web:97/TCP"}},
		{"Pass leads to Baseline", []string{admin + `ingress: [{action: Pass, from: ` + office + `}, {action: Deny, from: ` + allPods + `}]}`,
			base + `ingress: [{action: Deny, from: ` + office + `, ` + tcp80 + `}]}`}, nil,
			[]string{"!client > web:80/TCP", "client > web:81/TCP", "!db > web:81/TCP"}},
		{"a tenant replaces Baseline for its pods and directions",
			[]string{base + `ingress: [{action: Deny, from: ` + office + `}], egress: [{action: Deny, to: ` + office + `}]}`},
			[]string{`{podSelector: {matchLabels: {app: web}}, ingress: [{}]}`},
			[]string{"client > web:80/TCP", "!client > db:80/TCP", "!web > client:80/TCP"}},
		{"Pass in Baseline allows", []string{base + `ingress: [{action: Pass, from: ` + office + `}, {action: Deny, from: ` + allPods + `}]}`}, nil,
			[]string{"client > web:80/TCP", "!db > web:80/TCP"}},
		{"networks contain pods", []string{admin + `egress: [{action: Accept, to: [{pods: {podSelector: {matchLabels: {app: web}}}}]},
			{action: Deny, to: [{networks: [0.0.0.0/0]}]}]}`}, nil,
			[]string{"db > client:80/TCP", "db > web", "!db > admin:80/TCP", "!web > internet", "web6 > internet6:80/TCP"}},
		{"nodes", []string{admin + `egress: [{action: Deny, to: [{nodes: {matchLabels: {role: edge}}}], ` + tcp80 + `},
			{action: Deny, to: [{nodes: {matchLabels: {role: core}}}]}]}`}, nil,
			[]string{"!web > node:80/TCP", "web > node:81/TCP", "web > lan:80/TCP"}},
		{"a named port has the protocol of the pod's port",
			[]string{admin + `ingress: [{action: Deny, from: ` + office + `, protocols: [{destinationNamedPort: dns}]}],
				egress: [{action: Deny, to: ` + office + `, protocols: [{destinationNamedPort: http}]}]}`}, nil,
			[]string{"!client > web:53/UDP", "client > web:53/TCP", "client > db:53/UDP", "!web > client:8081/TCP", "web > client:80/TCP"}},
	} {
		in := tieredInput(t, tt.cluster, tt.policies...)
		out, errs := compileIn(new(Compiler), in)
		if len(errs) > 0 {
			t.Errorf("%s: %v", tt.name, errs)
		}
		wantConnections(t, tt.name, in, newTables(out).allows, tt.want...)
		wantConnections(t, tt.name+", by the specification of the tests", in, specification{in}.allows, tt.want...)
	}
}

// TestUnenforceable: a rule that cannot be enforced matches nothing if it is Accept, and denies all if it is Deny or Pass. Earlier
// rules and the other direction stay as they are.
func TestUnenforceable(t *testing.T) {
	t.Parallel()
	for rule, at := range map[string]string{
		`to: [{namespaces: {}}, {domainNames: [example.com]}]`:                        "to[1].domainNames",
		`to: [{namespaces: {}}, {}], ` + tcp80:                                        "to[1]",
		`to: [{namespaces: {}, nodes: {}}]`:                                           "to[0]",
		`to: []`:                                                                      "to",
		`to: [{networks: [0.0.0.0/0, banana]}]`:                                       "to[0].networks[1]",
		`to: [{namespaces: {matchExpressions: [{key: a, operator: in}]}}]`:            "to[0].namespaces",
		`to: [{networks: [0.0.0.0/0]}], protocols: [{destinationNamedPort: http}]`:    "to[0]",
		`to: [{namespaces: {}}], protocols: [{}]`:                                     "protocols[0]",
		`to: [{namespaces: {}}], protocols: [{udp: {}}]`:                              "protocols[0].udp.destinationPort",
		`to: [{namespaces: {}}], protocols: [{tcp: {destinationPort: {number: -1}}}]`: "protocols[0].tcp.destinationPort",
	} {
		for action, others := range map[string]string{"Accept": "", "Deny": "!", "Pass": "!"} {
			in := tieredInput(t, []string{admin + `egress: [{action: Accept, to: [{networks: [10.9.0.0/16]}]}, {action: ` + action + `, ` + rule + `},
				{action: Deny, to: ` + office + `}]}`})
			out, errs := compileIn(new(Compiler), in)
			if len(errs) != 1 || !strings.HasPrefix(errs[0].Error(), "policy ClusterNetworkPolicy/cluster0: spec.egress[1]."+at+": ") {
				t.Errorf("%s: the error is %v, want one about %s", rule, errs, at)
			}
			wantConnections(t, action+" "+rule, in, newTables(out).allows,
				"web > lan", "client > web", "!web > client:80/TCP", others+"web > internet:53/UDP", others+"web6 > internet6")
		}
	}
}

// TestUnclearSubject: such a policy accepts nothing, and denies for all pods.
func TestUnclearSubject(t *testing.T) {
	t.Parallel()
	for _, subject := range []string{`{}`, `{namespaces: {matchExpressions: [{key: a, operator: in}]}}`} {
		in := tieredInput(t, []string{`{tier: Admin, subject: ` + subject + `, egress: [{action: Accept, to: [{networks: [0.0.0.0/0]}]},
			{action: Pass, to: [{networks: [10.9.0.0/16]}]}]}`})
		out, errs := compileIn(new(Compiler), in)
		if len(errs) != 1 || !strings.Contains(errs[0].Error(), "spec.subject") {
			t.Errorf("%s: the error is %v", subject, errs)
		}
		wantConnections(t, subject, in, newTables(out).allows, "!web > lan", "!admin > lan", "web > internet")
	}
}

// TestUnknownSets: a set that is not known matches local pods. A Deny or Pass rule also denies all remote addresses at its ports.
func TestUnknownSets(t *testing.T) {
	t.Parallel()
	const then = `, {action: Deny, to: [{networks: [10.0.0.0/8]}]}]}`
	for rules, want := range map[string][]string{
		`{action: Accept, to: ` + office + `}` + then: {"web > admin", "!web > client", "web > internet"},
		`{action: Pass, to: ` + office + `}` + then:   {"web > admin", "!web > client", "!web > internet"},
		`{action: Deny, to: ` + office + `, ` + tcp80 + `}]}`: {
			"!web > admin:80/TCP", "!web > client:80/TCP", "!web6 > internet6:80/TCP", "web > db:80/TCP", "web > client:81/TCP"},
	} {
		in := tieredInput(t, []string{admin + `egress: [` + rules})
		in.Sets = nil
		out, _ := compileIn(new(Compiler), in)
		wantConnections(t, rules, in, newTables(out).allows, want...)
		if diff := cmp.Diff([]string{"namespaces (team=blue), pods ()"}, out.Sets); diff != "" {
			t.Errorf("sets (-want +got):\n%s", diff)
		}
	}
}

// TestTenantCannotSwitchOff: whatever is wrong with a NetworkPolicy, the Admin tier accepts and denies as before, and so does Baseline
// in the direction that the NetworkPolicy does not isolate.
func TestTenantCannotSwitchOff(t *testing.T) {
	t.Parallel()
	repeated := func(n int, format string) string {
		var items []string
		for i := range n {
			items = append(items, fmt.Sprintf(format, 2*i+1))
		}
		return strings.Join(items, ", ")
	}
	crowd := func(key string) string {
		return `{podSelector: {}, ingress: [{from: [` + repeated(maxSelectors, `{podSelector: {matchLabels: {`+key+`: a%d}}}`) + `]}]}`
	}
	for name, policies := range map[string][]string{
		"invalid":   {`{podSelector: {}, ingress: [{}, {from: [{}]}]}`},
		"crowded":   {crowd("a"), crowd("b"), crowd("c")},
		"too large": {`{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0}}], ports: [` + repeated(5000, `{port: %d}`) + `]}]}`},
	} {
		in := tieredInput(t, []string{admin + `ingress: [{action: Accept, from: ` + office + `, ` + tcp80 + `}], egress: [{action: Deny, to: ` + office + `}]}`,
			base + `egress: [{action: Deny, to: [{networks: [10.9.0.0/16]}]}]}`}, policies...)
		out, errs := compileIn(new(Compiler), in)
		if len(errs) != len(policies) || errs[0].Policy != in.Policies[0] || out.Starved > 0 {
			t.Errorf("%s: %d pods without rules; errors: %.300v", name, out.Starved, errs)
		}
		wantConnections(t, name, in, newTables(out).allows, "client > web:80/TCP", "!client > web:81/TCP", "!web > client", "!web > lan", "web > internet")
	}
}

// TestTooLargeForAdmin: if ClusterNetworkPolicies alone need too many rules, their pods have none.
func TestTooLargeForAdmin(t *testing.T) {
	t.Parallel()
	const deny = admin + `egress: [{action: Deny, to: [{networks: [172.16.0.0/32]}]}]}`
	in := tieredInput(t, []string{deny, deny})
	for i := range maxRules + 1 {
		to := &in.ClusterPolicies[i%2].Spec.Egress[0].To[0]
		to.Networks = append(to.Networks, cnp.CIDR(fmt.Sprintf("172.17.%d.%d/32", i>>8, i&255)))
	}
	out, errs := compileIn(new(Compiler), in)
	if len(errs) != 1 || errs[0].Policy != in.ClusterPolicies[0] || out.Starved != 2 || len(out.Rules) > 0 {
		t.Errorf("%d rules, %d pods without; errors: %v", len(out.Rules), out.Starved, errs)
	}
	wantConnections(t, "too large", in, newTables(out).allows, "!web > internet", "internet > web", "admin > internet")
}

// TestTieredServices: a Service is no way around a Deny rule, and a rule that denies its cluster IP does not deny accepted pods.
func TestTieredServices(t *testing.T) {
	t.Parallel()
	at := func(name string) netip.AddrPort {
		return netip.AddrPortFrom(netip.MustParseAddr(addresses[name]), 8080)
	}
	for _, rules := range []string{
		`{action: Deny, to: ` + office + `}`,
		`{action: Accept, to: [{namespaces: {matchLabels: {team: red}}}]}, {action: Deny, to: [{networks: [0.0.0.0/0]}]}`,
	} {
		in := tieredInput(t, []string{admin + `egress: [` + rules + `]}`})
		in.Services = []Service{{Addresses: []netip.Addr{netip.MustParseAddr(addresses["service"])}, Ports: []ServicePort{
			{corev1.ProtocolTCP, 80, []netip.AddrPort{at("db")}}, {corev1.ProtocolTCP, 81, []netip.AddrPort{at("db"), at("client")}}}}}
		out, _ := compileIn(new(Compiler), in)
		wantConnections(t, rules, in, newTables(out).allows, "web > service:80/TCP", "!web > service:81/TCP")
	}
}

// TestTieredNames: the output names the ClusterNetworkPolicies that can decide about a direction.
func TestTieredNames(t *testing.T) {
	t.Parallel()
	const rules = `ingress: [{action: Deny, from: ` + office + `}, {action: Deny, from: ` + allPods + `}]}`
	out, _ := compileIn(new(Compiler), tieredInput(t, []string{admin + rules, base + rules}, `{podSelector: {matchLabels: {app: web}}}`))
	want := map[types.NamespacedName]Names{
		{Namespace: "shop", Name: "web"}: {Ingress: []string{"ClusterNetworkPolicy/cluster0", "shop/policy0"}},
		{Namespace: "shop", Name: "db"}:  {Ingress: []string{"ClusterNetworkPolicy/cluster0", "ClusterNetworkPolicy/cluster1"}},
	}
	if diff := cmp.Diff(want, out.Isolating); diff != "" {
		t.Errorf("policies (-want +got):\n%s", diff)
	}
}
