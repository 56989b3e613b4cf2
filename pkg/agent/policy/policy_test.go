package policy

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"sigs.k8s.io/yaml"
)

// addresses of the pods in testInput, and of machines that are no pods.
var addresses = map[string]string{
	"web": "10.0.0.1", "web6": "2001:db8::1", "db": "10.0.0.2", "client": "10.1.0.1", "client6": "2001:db8::101", "admin": "10.1.0.2",
	"node": "192.0.2.1", "lan": "10.9.0.1", "internet": "203.0.113.1", "internet6": "2001:db8:ffff::1",
	"service": "10.96.0.10", "service6": "fd00:96::10",
}

// testInput has the pods web and db in the namespace shop, client and admin in the namespace office, and node in the host's network.
func testInput(t testing.TB, policies ...string) world {
	t.Helper()
	in := world{Input: Input{Network: "lan", Namespaces: map[string]map[string]string{"shop": {"team": "red"}, "office": {"team": "blue"}}}}
	for _, p := range []struct {
		namespace, name, app string
		ports                []corev1.ContainerPort
	}{
		{"shop", "web", "web", []corev1.ContainerPort{{Name: "http", ContainerPort: 80}, {Name: "dns", ContainerPort: 53, Protocol: "UDP"}}},
		{"shop", "db", "db", []corev1.ContainerPort{{Name: "http", ContainerPort: 8080}, {Name: "sql", ContainerPort: 5432}}},
		{"office", "client", "web", []corev1.ContainerPort{{Name: "http", ContainerPort: 8081}}},
		{"office", "admin", "admin", nil},
		{"shop", "node", "web", []corev1.ContainerPort{{Name: "http", ContainerPort: 80}}},
	} {
		pod := Pod{Name: types.NamespacedName{Namespace: p.namespace, Name: p.name}, Labels: map[string]string{"app": p.app}, Ports: p.ports, HostNetwork: p.name == "node"}
		for _, name := range []string{p.name, p.name + "6"} {
			if text, ok := addresses[name]; ok {
				pod.Addresses = append(pod.Addresses, netip.MustParseAddr(text))
			}
		}
		in.Pods = append(in.Pods, pod)
	}
	for i, text := range policies {
		p := &networkingv1.NetworkPolicy{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: fmt.Sprint("policy", i)}}
		if err := yaml.UnmarshalStrict([]byte(text), &p.Spec); err != nil {
			t.Fatalf("%v:\n%s", err, text)
		}
		in.Policies = append(in.Policies, p)
	}
	return in
}

// connect reports whether a connection such as "client > web:80/TCP" is allowed by the policies of both ends.
func connect(t *testing.T, in world, text string, allows func(flow) bool) bool {
	t.Helper()
	from, to, ok := strings.Cut(text, " > ")
	to, port, _ := strings.Cut(to, ":")
	f := flow{protocol: icmp}
	if port != "" {
		if _, err := fmt.Sscanf(port, "%d/%s", &f.port, &f.protocol); err != nil {
			t.Fatal(err)
		}
	}
	if !ok || addresses[from] == "" || addresses[to] == "" {
		t.Fatalf("unknown connection %q", text)
	}
	source, destination := netip.MustParseAddr(addresses[from]), netip.MustParseAddr(addresses[to])
	allowed := true
	for i := range in.Pods {
		f.pod = &in.Pods[i]
		if slices.Contains(f.pod.Addresses, source) {
			f.egress, f.remote = true, destination
			allowed = allowed && allows(f)
		}
		if slices.Contains(f.pod.Addresses, destination) {
			f.egress, f.remote = false, source
			allowed = allowed && allows(f)
		}
	}
	return allowed
}

func TestSemantics(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name            string
		policies        []string // in the namespace shop
		allowed, denied []string
	}{
		{"no policy", nil,
			[]string{"client > web:80/TCP", "web > internet:443/TCP", "client > web"}, nil},
		{"policyTypes default to Ingress", []string{`{podSelector: {}}`},
			[]string{"web > internet:443/TCP", "web > client:80/TCP", "client > admin:80/TCP"},
			[]string{"client > web:80/TCP", "web > db:80/TCP", "internet > web:80/TCP", "client > web", "client6 > web6:80/TCP"}},
		{"an empty list egress does not isolate", []string{`{podSelector: {}, egress: []}`},
			[]string{"web > internet:443/TCP"}, []string{"internet > web:443/TCP"}},
		{"policyTypes default to both if there are egress rules", []string{`{podSelector: {}, egress: [{ports: [{port: 443}]}]}`},
			[]string{"web > internet:443/TCP"}, []string{"web > internet:80/TCP", "internet > web:443/TCP"}},
		{"Egress alone", []string{`{podSelector: {}, policyTypes: [Egress]}`},
			[]string{"client > web:80/TCP"}, []string{"web > client:80/TCP", "web > internet"}},
		{"rules of another direction than policyTypes are ignored", []string{`{podSelector: {}, policyTypes: [Egress]}`, `{podSelector: {}, policyTypes: [Ingress], egress: [{}]}`},
			nil, []string{"web > internet:80/TCP", "internet > web:80/TCP"}},
		{"podSelector", []string{`{podSelector: {matchLabels: {app: db}}}`},
			[]string{"client > web:80/TCP", "db > client:80/TCP"}, []string{"client > db:80/TCP", "web > db:80/TCP"}},
		{"podSelector with expressions", []string{`{podSelector: {matchExpressions: [{key: app, operator: NotIn, values: [web, x]}]}}`},
			[]string{"client > web:80/TCP"}, []string{"client > db:80/TCP"}},
		{"podSelector with several values", []string{`{podSelector: {matchExpressions: [{key: app, operator: In, values: [db, web]}]}, ingress: [
			{from: [{namespaceSelector: {matchExpressions: [{key: team, operator: In, values: [blue, red]}]}, podSelector: {matchExpressions: [{key: app, operator: In, values: [admin, web]}]}}]}]}`},
			[]string{"client > web:80/TCP", "admin > db:80/TCP", "web > db:80/TCP"}, []string{"db > web:80/TCP", "internet > db:80/TCP"}},
		{"an empty rule allows everything", []string{`{podSelector: {}, ingress: [{}]}`},
			[]string{"client > web:80/TCP", "internet > web:53/UDP", "internet6 > web6:7/SCTP", "lan > web"}, nil},
		{"empty from and ports allow everything", []string{`{podSelector: {}, ingress: [{from: [], ports: []}]}`},
			[]string{"client > web:80/TCP", "internet > web"}, nil},
		{"ICMP beside a port", []string{`{podSelector: {}, ingress: [{from: [{namespaceSelector: {}}], ports: [{port: 80}, {protocol: ICMP}]}]}`},
			[]string{"client > web:80/TCP", "client > web", "client6 > web6"}, []string{"client > web:81/TCP", "client > web:80/UDP", "internet > web"}},
		{"policies are additive", []string{`{podSelector: {}}`, `{podSelector: {}, ingress: [{ports: [{port: 80}]}]}`, `{podSelector: {matchLabels: {app: db}}, ingress: [{ports: [{port: 81}]}]}`},
			[]string{"client > web:80/TCP", "client > db:80/TCP", "client > db:81/TCP"}, []string{"client > web:81/TCP", "client > db:82/TCP"}},

		{"podSelector of a peer: own namespace", []string{`{podSelector: {}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}`},
			[]string{"web > db:80/TCP", "web > db"}, []string{"client > db:80/TCP", "db > web:80/TCP", "internet > db:80/TCP"}},
		{"empty podSelector of a peer: own namespace", []string{`{podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}`},
			[]string{"web > db:80/TCP", "db > web:80/TCP"}, []string{"client > db:80/TCP", "internet > db:80/TCP"}},
		{"namespaceSelector", []string{`{podSelector: {}, ingress: [{from: [{namespaceSelector: {matchLabels: {team: blue}}}]}]}`},
			[]string{"client > web:80/TCP", "admin > web:80/TCP", "client6 > web6:80/TCP"}, []string{"db > web:80/TCP", "lan > web:80/TCP"}},
		{"empty namespaceSelector: all pods", []string{`{podSelector: {}, ingress: [{from: [{namespaceSelector: {}}]}]}`},
			[]string{"client > web:80/TCP", "db > web:80/TCP"}, []string{"internet > web:80/TCP", "node > web:80/TCP"}},
		{"both selectors in one peer", []string{`{podSelector: {}, ingress: [{from: [{namespaceSelector: {matchLabels: {team: blue}}, podSelector: {matchLabels: {app: web}}}]}]}`},
			[]string{"client > web:80/TCP"}, []string{"admin > web:80/TCP", "web > db:80/TCP"}},
		{"both selectors in two peers", []string{`{podSelector: {}, ingress: [{from: [{namespaceSelector: {matchLabels: {team: blue}}}, {podSelector: {matchLabels: {app: web}}}]}]}`},
			[]string{"client > web:80/TCP", "admin > web:80/TCP", "web > db:80/TCP"}, []string{"db > web:80/TCP"}},
		{"from and ports in one rule", []string{`{podSelector: {}, ingress: [{from: [{podSelector: {}}], ports: [{port: 80}]}]}`},
			[]string{"db > web:80/TCP"}, []string{"db > web:81/TCP", "client > web:80/TCP"}},
		{"from and ports in two rules", []string{`{podSelector: {}, ingress: [{from: [{podSelector: {}}]}, {ports: [{port: 80}]}]}`},
			[]string{"db > web:80/TCP", "db > web:81/TCP", "client > web:80/TCP"}, []string{"client > web:81/TCP"}},

		{"ipBlock", []string{`{podSelector: {}, policyTypes: [Ingress, Egress], ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8}}]}], egress: [{to: [{ipBlock: {cidr: 203.0.113.1/32}}]}]}`},
			[]string{"lan > web:80/TCP", "client > web:80/TCP", "web > internet:80/TCP"}, []string{"internet > web:80/TCP", "web > lan:80/TCP", "client6 > web6:80/TCP"}},
		{"ipBlock with except", []string{`{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/31, 10.9.0.0/16]}}]}]}`},
			[]string{"admin > web:80/TCP", "db > web:80/TCP"}, []string{"client > web:80/TCP", "lan > web:80/TCP"}},
		{"an exception is allowed by another peer", []string{`{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}, {ipBlock: {cidr: 10.1.0.2/32}}]}]}`},
			[]string{"admin > web:80/TCP", "lan > web:80/TCP"}, []string{"client > web:80/TCP"}},
		{"an ipBlock is masked", []string{`{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 10.1.2.3/8}}]}]}`},
			[]string{"lan > web:80/TCP"}, []string{"internet > web:80/TCP"}},
		{"ipBlocks in other forms", []string{`{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 010.0.0.0/8, except: ["::ffff:10.1.0.0/112"]}}]}]}`},
			[]string{"lan > web:80/TCP"}, []string{"client > web:80/TCP", "internet > web:80/TCP"}},
		{"::/0 has no IPv4 addresses", []string{`{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: "::/0"}}]}]}`},
			[]string{"client6 > web6:80/TCP", "internet6 > web6:80/TCP"}, []string{"client > web:80/TCP", "internet > web:80/TCP"}},
		{"0.0.0.0/0 has no IPv6 addresses", []string{`{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0}}]}]}`},
			[]string{"client > web:80/TCP", "internet > web:80/TCP"}, []string{"client6 > web6:80/TCP"}},

		{"protocols", []string{`{podSelector: {}, ingress: [{ports: [{port: 80}, {port: 53, protocol: UDP}, {port: 7, protocol: SCTP}]}]}`},
			[]string{"client > web:80/TCP", "client > web:53/UDP", "client > web:7/SCTP"}, []string{"client > web:80/UDP", "client > web:53/TCP", "client > web:7/TCP", "client > web"}},
		{"a protocol without port", []string{`{podSelector: {}, ingress: [{ports: [{protocol: UDP}]}]}`},
			[]string{"client > web:1/UDP", "client > web:65535/UDP"}, []string{"client > web:80/TCP", "client > web"}},
		{"endPort", []string{`{podSelector: {}, ingress: [{ports: [{port: 79, endPort: 96}]}]}`},
			[]string{"client > web:79/TCP", "client > web:80/TCP", "client > web:96/TCP"}, []string{"client > web:78/TCP", "client > web:97/TCP", "client > web:80/UDP"}},
		{"named port of each selected pod", []string{`{podSelector: {}, ingress: [{ports: [{port: http}]}]}`},
			[]string{"client > web:80/TCP", "client > db:8080/TCP"}, []string{"client > web:8080/TCP", "client > db:80/TCP", "client > web:80/UDP"}},
		{"named port that some pods lack", []string{`{podSelector: {}, ingress: [{ports: [{port: sql}]}]}`},
			[]string{"client > db:5432/TCP"}, []string{"client > web:5432/TCP", "client > web:80/TCP"}},
		{"named port of another protocol", []string{`{podSelector: {}, ingress: [{ports: [{port: dns}]}]}`},
			nil, []string{"client > web:53/TCP", "client > web:53/UDP"}},
		{"named port of the destination", []string{`{podSelector: {}, policyTypes: [Egress], egress: [{to: [{namespaceSelector: {}}], ports: [{port: http}]}]}`},
			[]string{"db > web:80/TCP", "web > db:8080/TCP", "web > client:8081/TCP"}, []string{"db > web:8080/TCP", "web > client:80/TCP", "web > admin:80/TCP"}},
		{"named port of any destination", []string{`{podSelector: {}, policyTypes: [Egress], egress: [{ports: [{port: http}]}]}`},
			[]string{"db > web:80/TCP", "web > client:8081/TCP", "web6 > client6:8081/TCP"}, []string{"web > client:80/TCP", "web > internet:80/TCP", "web > node:80/TCP"}},
		{"named port of a destination in an ipBlock", []string{`{podSelector: {}, policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.0.0.0/24]}}], ports: [{port: http}]}]}`},
			[]string{"web > client:8081/TCP"}, []string{"web > client:80/TCP", "web > db:8080/TCP", "web > lan:80/TCP"}},

		{"pods in the host's network are not selected", []string{`{podSelector: {}, policyTypes: [Ingress, Egress], ingress: [{from: [{podSelector: {}}]}]}`},
			[]string{"client > node:80/TCP", "node > internet:80/TCP"}, []string{"node > web:80/TCP"}},
		{"an ipBlock has the addresses of nodes", []string{`{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 192.0.2.0/24}}]}]}`},
			[]string{"node > web:80/TCP"}, []string{"client > web:80/TCP"}},
		{"both ends decide", []string{`{podSelector: {matchLabels: {app: web}}, policyTypes: [Egress], egress: [{ports: [{port: 80}, {port: 81}]}]}`, `{podSelector: {matchLabels: {app: db}}, ingress: [{ports: [{port: 81}, {port: 82}]}]}`},
			[]string{"web > db:81/TCP", "web > client:80/TCP", "client > db:82/TCP"}, []string{"web > db:80/TCP", "web > db:82/TCP"}},
	} {
		in := testInput(t, tt.policies...)
		out, errs := compileIn(new(Compiler), in)
		if len(errs) > 0 {
			t.Errorf("%s: %v", tt.name, errs)
		}
		for way, allows := range map[string]func(flow) bool{"the tables": newTables(out).allows, "the specification of the tests": specification{in}.allows} {
			for _, text := range tt.allowed {
				if !connect(t, in, text, allows) {
					t.Errorf("%s: %s is denied by %s", tt.name, text, way)
				}
			}
			for _, text := range tt.denied {
				if connect(t, in, text, allows) {
					t.Errorf("%s: %s is allowed by %s", tt.name, text, way)
				}
			}
		}
	}
}

// TestSources: an ipBlock with the address of a node has those from which the node sends over VXLAN, in the same address family.
func TestSources(t *testing.T) {
	t.Parallel()
	for cidr, want := range map[string]bool{"192.0.2.0/24": true, "198.51.100.0/24": false, "10.9.0.0/24": true, "0.0.0.0/0, except: [192.0.2.0/24, 10.9.0.0/24]": false} {
		in := testInput(t, `{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: `+cidr+`}}]}]}`)
		node := []netip.Addr{netip.MustParseAddr(addresses["node"])}
		in.Sources = map[netip.Addr][]netip.Addr{netip.MustParseAddr(addresses["lan"]): node, netip.MustParseAddr(addresses["internet6"]): node}
		out, errs := compileIn(new(Compiler), in)
		allows := newTables(out).allows
		if len(errs) > 0 || connect(t, in, "lan > web:80/TCP", allows) != want || connect(t, in, "internet6 > web6:80/TCP", allows) {
			t.Errorf("%s: identities %v, %v", cidr, out.Identities, errs)
		}
	}
}

// TestServices: a policy that allows all endpoints of a Service also allows the Service, at its own port.
func TestServices(t *testing.T) {
	t.Parallel()
	const egress = `{podSelector: {matchLabels: {app: db}}, policyTypes: [Egress], egress: [`
	endpoints := func(texts ...string) (out []netip.AddrPort) {
		for _, text := range texts {
			name, port, _ := strings.Cut(text, ":")
			out = append(out, netip.MustParseAddrPort(net.JoinHostPort(addresses[name], port)))
		}
		return out
	}
	service := Service{Addresses: []netip.Addr{netip.MustParseAddr(addresses["service"]), netip.MustParseAddr(addresses["service6"])}, Ports: []ServicePort{
		{corev1.ProtocolUDP, 53, endpoints("web:53", "web6:53")},
		{corev1.ProtocolTCP, 80, endpoints("web:8080", "client:8080")},
		{corev1.ProtocolTCP, 81, endpoints("web:8080", "admin:8080")},
		{corev1.ProtocolTCP, 82, nil},
		{corev1.ProtocolTCP, 443, endpoints("node:6443")},
	}}
	for _, tt := range []struct {
		name, policy    string
		allowed, denied []string
	}{
		{"DNS", egress + `{to: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: 53, protocol: UDP}]}]}`,
			[]string{"db > web:53/UDP", "db > service:53/UDP"}, []string{"db > service:53/TCP", "db > service:80/TCP", "db > service:443/TCP", "db > service"}},
		{"all endpoints are allowed", egress + `{to: [{namespaceSelector: {}, podSelector: {matchLabels: {app: web}}}]}]}`,
			[]string{"db > service:53/UDP", "db > service:80/TCP"}, []string{"db > service:81/TCP", "db > service:82/TCP", "db > service:8080/TCP"}},
		{"endpoints are allowed by several rules", egress + `{to: [{podSelector: {}}]}, {to: [{ipBlock: {cidr: 10.1.0.0/31}}]}, {to: [{ipBlock: {cidr: 10.1.0.2/32}}], ports: [{port: 8080}]}]}`,
			[]string{"db > service:80/TCP", "db > service:81/TCP"}, []string{"db > service:82/TCP", "db > service:443/TCP"}},
		{"the port is that of the endpoints", egress + `{ports: [{port: 8080}]}]}`,
			[]string{"db > service:80/TCP", "db > service:81/TCP"}, []string{"db > service:53/UDP", "db > service:82/TCP"}},
		{"an endpoint that is no pod", egress + `{to: [{ipBlock: {cidr: 192.0.2.1/32}}]}]}`,
			[]string{"db > service:443/TCP"}, []string{"db > service:80/TCP"}},
		{"an ipBlock with the Service, but not with all endpoints", egress + `{to: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.1.0.2/32]}}]}]}`,
			[]string{"db > service:80/TCP"}, []string{"db > service:81/TCP"}},
		{"an ipBlock with the Service", egress + `{to: [{ipBlock: {cidr: 10.96.0.0/16}}], ports: [{port: 82}]}, {to: [{podSelector: {}}]}]}`,
			[]string{"db > service:82/TCP", "db > service:53/UDP"}, []string{"db > service:80/TCP"}},
	} {
		in := testInput(t, tt.policy)
		in.Services = []Service{service}
		out, _ := compileIn(new(Compiler), in)
		for want, texts := range map[bool][]string{true: tt.allowed, false: tt.denied} {
			for _, text := range texts {
				if got := connect(t, in, text, newTables(out).allows); got != want {
					t.Errorf("%s: %s: allowed is %t", tt.name, text, got)
				}
			}
		}
	}
}

// TestPeerNetworks: only the policy that names a secondary network has peers there.
func TestPeerNetworks(t *testing.T) {
	t.Parallel()
	const rules = `ingress: [{from: [{podSelector: {}}]}], egress: [{ports: [{port: http}]}]}`
	in := testInput(t, `{podSelector: {matchLabels: {app: web}}, `+rules, `{podSelector: {matchLabels: {app: db}}, `+rules)
	in.PeerNetworks = map[Object][]string{in.Policies[0]: {"storage"}}
	for i, pod := range in.Pods {
		if pod.Name.Name == "db" {
			in.Pods[i].SecondaryAddresses = map[string][]netip.Addr{"storage": {netip.MustParseAddr(addresses["internet"])}}
		}
	}
	out, _ := compileIn(new(Compiler), in)
	for text, want := range map[string]bool{"internet > web:80/TCP": true, "web > internet:8080/TCP": true, "web > internet:80/TCP": false, "internet > db:80/TCP": false, "db > internet:8080/TCP": false} {
		if got := connect(t, in, text, newTables(out).allows); got != want {
			t.Errorf("%s: allowed is %t", text, got)
		}
	}
}

// TestIsolating: the output names the policies that isolate a pod, by direction.
func TestIsolating(t *testing.T) {
	t.Parallel()
	in := testInput(t, `{podSelector: {matchLabels: {app: web}}, policyTypes: [Egress]}`, `{podSelector: {}, egress: [{}]}`, `{podSelector: {}}`)
	out, _ := compileIn(new(Compiler), in)
	want := map[types.NamespacedName]Names{
		{Namespace: "shop", Name: "web"}: {Ingress: []string{"shop/policy1", "shop/policy2"}, Egress: []string{"shop/policy0", "shop/policy1"}},
		{Namespace: "shop", Name: "db"}:  {Ingress: []string{"shop/policy1", "shop/policy2"}, Egress: []string{"shop/policy1"}},
	}
	if diff := cmp.Diff(want, out.Isolating); diff != "" {
		t.Errorf("policies (-want +got):\n%s", diff)
	}
}

// TestInvalid: an invalid policy isolates its pods and allows nothing, also by its valid rules. Others still allow what they did.
func TestInvalid(t *testing.T) {
	t.Parallel()
	const selector = `podSelector: {matchLabels: {app: web}}`
	for _, tt := range []struct{ policy, want string }{
		{`{` + selector + `, ingress: [{}, {from: [{ipBlock: {cidr: 10.0.0.0/33}}]}]}`, "spec.ingress[1].from[0].ipBlock.cidr"},
		{`{` + selector + `, ingress: [{}, {from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16, 11.0.0.0/8]}}]}]}`, "spec.ingress[1].from[0].ipBlock.except[1]"},
		{`{` + selector + `, ingress: [{}, {from: [{ipBlock: {cidr: 10.0.0.0/8, except: [x]}}]}]}`, "spec.ingress[1].from[0].ipBlock.except[0]"},
		{`{` + selector + `, ingress: [{}, {from: [{podSelector: {}, ipBlock: {cidr: 10.0.0.0/8}}]}]}`, "spec.ingress[1].from[0]"},
		{`{` + selector + `, ingress: [{}, {from: [{}]}]}`, "spec.ingress[1].from[0]"},
		{`{` + selector + `, ingress: [{}, {from: [{podSelector: {matchExpressions: [{key: a, operator: In}]}}]}]}`, "spec.ingress[1].from[0].podSelector"},
		{`{` + selector + `, ingress: [{}, {from: [{namespaceSelector: {matchLabels: {"a b": c}}}]}]}`, "spec.ingress[1].from[0].namespaceSelector"},
		{`{` + selector + `, ingress: [{}, {ports: [{port: 80, endPort: 79}]}]}`, "spec.ingress[1].ports[0].endPort"},
		{`{` + selector + `, ingress: [{}, {ports: [{port: 80, endPort: 65536}]}]}`, "spec.ingress[1].ports[0].endPort"},
		{`{` + selector + `, ingress: [{}, {ports: [{port: http, endPort: 80}]}]}`, "spec.ingress[1].ports[0].endPort"},
		{`{` + selector + `, ingress: [{}, {ports: [{endPort: 80}]}]}`, "spec.ingress[1].ports[0].endPort"},
		{`{` + selector + `, ingress: [{}, {ports: [{port: 0}]}]}`, "spec.ingress[1].ports[0].port"},
		{`{` + selector + `, ingress: [{}, {ports: [{port: "80"}]}]}`, "spec.ingress[1].ports[0].port"},
		{`{` + selector + `, ingress: [{}, {ports: [{protocol: GRE}]}]}`, "spec.ingress[1].ports[0].protocol"},
		{`{` + selector + `, ingress: [{}, {ports: [{protocol: ICMP, port: 8}]}]}`, "spec.ingress[1].ports[0]"},
		{`{` + selector + `, policyTypes: [Ingress], ingress: [{}], egress: [{to: [{}]}]}`, "spec.egress[0].to[0]"},
		{`{` + selector + `, policyTypes: [ingress], ingress: [{}]}`, "spec.policyTypes[0]"},
		{`{podSelector: {matchExpressions: [{key: app, operator: Equals, values: [web]}]}, ingress: [{}]}`, "spec.podSelector"},
	} {
		in := testInput(t, tt.policy, `{podSelector: {}, ingress: [{ports: [{port: 443}]}]}`)
		out, errs := compileIn(new(Compiler), in)
		if len(errs) != 1 || errs[0].Policy != in.Policies[0] || !strings.HasPrefix(errs[0].Error(), "policy shop/policy0: "+tt.want+": ") {
			t.Errorf("%s: the error is %v, want one about %s", tt.policy, errs, tt.want)
		}
		allows := newTables(out).allows
		if connect(t, in, "client > web:80/TCP", allows) || !connect(t, in, "client > web:443/TCP", allows) {
			t.Errorf("%s: the endpoint is %+v, with rules %v", tt.policy, out.Endpoints[in.Pods[0].Name], out.Rules)
		}
	}
}

// TestUnselectedAddress: once a pod is gone, an ipBlock or an exception that is exactly its address still holds.
func TestUnselectedAddress(t *testing.T) {
	t.Parallel()
	in := testInput(t, `{podSelector: {}, ingress: [{from: [{namespaceSelector: {}}], ports: [{port: 80}]},
		{from: [{ipBlock: {cidr: 10.1.0.1/32}}], ports: [{port: 81}]},
		{from: [{ipBlock: {cidr: 10.1.0.0/16, except: [10.1.0.2/32]}}], ports: [{port: 82}]}]}`)
	out, _ := compileIn(new(Compiler), in)
	for addr, identity := range out.Unselected {
		out.Identities[netip.PrefixFrom(addr, addr.BitLen())] = identity
	}
	for text, want := range map[string]bool{
		"client > web:80/TCP": false, "client6 > web6:80/TCP": false, "client > web:81/TCP": true, "client > web:82/TCP": true,
		"admin > web:80/TCP": false, "admin > web:81/TCP": false, "admin > web:82/TCP": false,
	} {
		if connect(t, in, text, newTables(out).allows) != want {
			t.Errorf("%s: allowed is %t", text, !want)
		}
	}
}

// TestICMPAnnotation: the rules of the named directions also allow ICMP, with their own peers.
func TestICMPAnnotation(t *testing.T) {
	t.Parallel()
	const office = `[{namespaceSelector: {matchLabels: {team: blue}}}], ports: [{port: 80}]`
	in := testInput(t, `{podSelector: {}, ingress: [{from: `+office+`}], egress: [{to: `+office+`}]}`)
	for value, want := range map[string][]string{
		"":                nil,
		"ingress":         {"client > web", "client6 > web6"},
		"egress":          {"web > client"},
		"Ingress, Egress": {"client > web", "client6 > web6", "web > client"},
	} {
		in.Policies[0].Annotations = map[string]string{ICMPAnnotation: value}
		out, errs := compileIn(new(Compiler), in)
		all := []string{"client > web", "client6 > web6", "web > client", "internet > web", "web > internet", "client > web:81/TCP"}
		got := slices.DeleteFunc(all, func(text string) bool { return !connect(t, in, text, newTables(out).allows) })
		if !slices.Equal(got, want) || len(errs) > 0 {
			t.Errorf("%q allows %q, want %q; errors: %v", value, got, want, errs)
		}
	}
	in.Policies[0].Annotations[ICMPAnnotation] = "true"
	if errs := Validate(in.Policies[0]); len(errs) != 1 || errs[0].Field != "metadata.annotations["+ICMPAnnotation+"]" {
		t.Errorf("with a value that is no direction, the errors are %v", errs)
	}
}

// TestTooLarge: a policy that needs too much is invalid. It isolates the pods that it selects, and other pods keep their rules.
func TestTooLarge(t *testing.T) {
	t.Parallel()
	list := func(n int, format string) string {
		var items []string
		for i := range n {
			items = append(items, fmt.Sprintf(format, i/250, i%250))
		}
		return strings.Join(items, ", ")
	}
	ports := func(n int) string {
		var items []string
		for i := range n {
			items = append(items, fmt.Sprintf("{port: %d}", 2*i+1))
		}
		return strings.Join(items, ", ")
	}
	service := Service{Addresses: []netip.Addr{netip.MustParseAddr(addresses["service"])},
		Ports: []ServicePort{{corev1.ProtocolTCP, 80, []netip.AddrPort{netip.AddrPortFrom(netip.MustParseAddr(addresses["db"]), 80)}}}}
	for _, tt := range []struct{ name, rule, want string }{
		{"many exceptions", `to: [` + list(maxSelectors+1, `{ipBlock: {cidr: 0.0.0.0/0, except: [172.16.%d.%d/32]}}`) + `]`, "more than 500 selectors and exceptions"},
		{"many selectors", `to: [` + list(maxSelectors+1, `{podSelector: {matchExpressions: [{key: app, operator: NotIn, values: [a%d-%d]}]}}`) + `]`, "more than 500 selectors and exceptions"},
		{"selectors and port names", `to: [` + list(maxSelectors/2, `{podSelector: {matchLabels: {app: a%d-%d}}}`) + `], ports: [{port: http}, {port: dns}]`, "more than 500 selectors and exceptions"},
		{"peers and ports", `to: [` + list(300, `{ipBlock: {cidr: 172.16.%d.%d/32}}`) + `], ports: [` + ports(300) + `]`, "more than 8192 combinations"},
		{"ports for each identity", `to: [{ipBlock: {cidr: 0.0.0.0/0}}], ports: [` + ports(3000) + `]`, "a pod needs more than 8192 rules"},
		{"ports for each Service", `to: [{ipBlock: {cidr: 10.96.0.0/16}}], ports: [` + ports(5000) + `]}, {to: [{podSelector: {}}]`, "a pod needs more than 8192 rules"},
	} {
		in := testInput(t, `{podSelector: {matchLabels: {app: web}}, policyTypes: [Egress], egress: [{`+tt.rule+`}]}`,
			`{podSelector: {matchLabels: {app: db}}, policyTypes: [Egress], egress: [{to: [{podSelector: {}}, {ipBlock: {cidr: 10.1.0.0/16}}], ports: [{port: 81}]}]}`)
		in.Services = []Service{service}
		out, errs := compileIn(new(Compiler), in)
		if len(errs) != 1 || errs[0].Policy != in.Policies[0] || !strings.Contains(errs[0].Error(), tt.want) {
			t.Errorf("%s: the error is %.300v, want %q", tt.name, errs, tt.want)
		}
		if len(out.Rules) > 10 {
			t.Errorf("%s: %d rules", tt.name, len(out.Rules))
		}
		allows := newTables(out).allows
		if connect(t, in, "web > db:81/TCP", allows) || !connect(t, in, "db > web:81/TCP", allows) {
			t.Errorf("%s: the endpoints are %+v, with rules %v", tt.name, out.Endpoints, out.Rules)
		}
	}
}

// TestNamespaceSelectors: if the policies of a namespace have too many selectors, they are invalid, and take no memory for each pod. Those of
// others stay as they are.
func TestNamespaceSelectors(t *testing.T) {
	t.Parallel()
	for policies, valid := range map[int]bool{2: true, 3: false} {
		in := testInput(t, slices.Repeat([]string{`{podSelector: {}, policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 10.0.0.0/24}}]}]}`}, 1+policies)...)
		for i, p := range in.Policies[1:] {
			p.Namespace = "office"
			for k := range maxNamespaceSelectors / 2 {
				key := fmt.Sprintf("key%d-%d", i, k)
				p.Spec.Egress[0].To = append(p.Spec.Egress[0].To, networkingv1.NetworkPolicyPeer{PodSelector: &metav1.LabelSelector{
					MatchExpressions: []metav1.LabelSelectorRequirement{{Key: key, Operator: metav1.LabelSelectorOpDoesNotExist}}}})
			}
		}
		out, errs := compileIn(new(Compiler), in)
		allows := newTables(out).allows
		if (len(errs) == 0) != valid || !valid && len(errs) != policies || connect(t, in, "client > db:80/TCP", allows) != valid || !connect(t, in, "web > db:80/TCP", allows) {
			t.Errorf("%d policies: %d rules, %d errors: %.300v", policies, len(out.Rules), len(errs), errs)
		}
	}
}

// TestPortNumbers: a pod whose containers give a port many numbers takes no rules from the policies of others that allow the port by name.
func TestPortNumbers(t *testing.T) {
	t.Parallel()
	in := testInput(t, `{podSelector: {}, policyTypes: [Egress], egress: [{ports: [{port: http}]}]}`)
	for i := range maxRules + 1 {
		in.Pods[3].Ports = append(in.Pods[3].Ports, corev1.ContainerPort{Name: "http", ContainerPort: int32(1000 + i/2)}, corev1.ContainerPort{Name: "http", ContainerPort: int32(20000 + i)})
	}
	out, errs := compileIn(new(Compiler), in)
	allows := newTables(out).allows
	if len(errs) > 0 || out.TooLarge || !connect(t, in, "web > db:8080/TCP", allows) || !connect(t, in, "web > admin:1000/TCP", allows) || connect(t, in, "web > admin:1010/TCP", allows) {
		t.Errorf("%d rules, %v", len(out.Rules), errs)
	}
}

// TestIdentities compares the example of the package comment.
func TestIdentities(t *testing.T) {
	t.Parallel()
	in := testInput(t, `{podSelector: {}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}, {podSelector: {matchLabels: {tier: front}}},
		{ipBlock: {cidr: 10.0.0.0/8, except: [10.9.0.0/16]}}]}]}`)
	in.Pods = nil
	for addr, labels := range map[string]map[string]string{"10.1.0.5": {"app": "web"}, "10.1.0.6": {"app": "web", "tier": "front"}, "10.9.0.7": {"app": "web"}, "10.1.0.8": {"app": "db"}} {
		in.Pods = append(in.Pods, Pod{Name: types.NamespacedName{Namespace: "shop", Name: addr}, Labels: labels, Addresses: []netip.Addr{netip.MustParseAddr(addr)}})
	}
	out, _ := compileIn(new(Compiler), in)
	numbers := make(map[uint32]bool)
	var prefixes []string
	for p, identity := range out.Identities {
		prefixes = append(prefixes, p.String())
		numbers[identity] = true
	}
	slices.Sort(prefixes)
	if diff := cmp.Diff([]string{"10.0.0.0/8", "10.1.0.5/32", "10.1.0.6/32", "10.9.0.0/16", "10.9.0.7/32"}, prefixes); diff != "" {
		t.Errorf("prefixes (-want +got):\n%s", diff)
	}
	if len(numbers) != 5 || out.Identities[netip.MustParsePrefix("10.9.0.0/16")] != 0 {
		t.Errorf("the identities are %v, want five, of which that of the exception is 0", out.Identities)
	}
	if len(out.Rules) != 4 {
		t.Errorf("the rules are %v, want one for each identity but 0", out.Rules)
	}
}

func TestPortRange(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		first, last uint16
		want        string
	}{
		{80, 80, "80/16"},
		{80, 81, "80/15"},
		{81, 82, "81/16 82/16"},
		{1024, 65535, "1024/6 2048/5 4096/4 8192/3 16384/2 32768/1"},
		{65535, 65535, "65535/16"},
		{79, 96, "79/16 80/12 96/16"},
		{0, 65535, "0/0"},
	} {
		var got []string
		for _, p := range portRange(6, tt.first, tt.last) {
			got = append(got, fmt.Sprintf("%d/%d", p.number, p.bits))
		}
		if got := strings.Join(got, " "); got != tt.want {
			t.Errorf("%d to %d is %s, want %s", tt.first, tt.last, got, tt.want)
		}
	}
}

// TestNumberCollision: two digests that begin alike have two numbers. A number that is released is free from the next compilation on.
func TestNumberCollision(t *testing.T) {
	t.Parallel()
	var c Compiler
	a, b := digest{0xff, 0xff, 0xff, 0xff, 1}, digest{0xff, 0xff, 0xff, 0xff, 2}
	for _, step := range []struct {
		network string
		digests []digest
		want    []uint32
	}{
		{"lan", []digest{a}, []uint32{0xffffffff}},
		{"lan", []digest{b}, []uint32{1}}, // 0 is no number
		{"lan", []digest{a, b}, []uint32{0xffffffff, 1}},
		{"dmz", []digest{a}, []uint32{2}},
		{"lan", nil, nil},
		{"dmz", []digest{a, b}, []uint32{2, 0xffffffff}},
	} {
		n := c.begin(step.network)
		var got []uint32
		for _, d := range step.digests {
			got = append(got, n.of(d))
		}
		c.end(n)
		if diff := cmp.Diff(step.want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", step.network, diff)
		}
	}
}

// BenchmarkCompile: 5,000 pods of 500 Deployments in 100 namespaces, with 10 policies in each, and 5,000 Services of three pods each. The node has 100 or 500 of the pods.
func BenchmarkCompile(b *testing.B) {
	for _, local := range []int{100, 500} {
		in := world{Input: Input{Network: "lan", Namespaces: make(map[string]map[string]string)}}
		for i := range 5000 {
			namespace, app := fmt.Sprint("namespace", i%100), fmt.Sprint("app", i/100%5)
			in.Namespaces[namespace] = map[string]string{"kubernetes.io/metadata.name": namespace, "team": fmt.Sprint(i % 10)}
			in.Pods = append(in.Pods, Pod{
				Name:      types.NamespacedName{Namespace: namespace, Name: fmt.Sprint("pod", i)},
				Labels:    map[string]string{"app": app, "pod-template-hash": fmt.Sprint(i % 500), "statefulset.kubernetes.io/pod-name": fmt.Sprint(i)},
				Addresses: []netip.Addr{netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}), netip.AddrFrom16([16]byte{0: 0xfd, 14: byte(i >> 8), 15: byte(i)})},
				Ports:     []corev1.ContainerPort{{Name: "http", ContainerPort: 8080 + int32(i%3)}},
			})
		}
		for i := range 1000 {
			p := &networkingv1.NetworkPolicy{ObjectMeta: metav1.ObjectMeta{Namespace: fmt.Sprint("namespace", i%100), Name: fmt.Sprint("policy", i)}}
			text := fmt.Sprintf(`{podSelector: {matchLabels: {app: app%d}}, policyTypes: [Ingress, Egress], ingress: [
				{from: [{podSelector: {matchLabels: {app: app%d}}}, {namespaceSelector: {matchLabels: {team: "%d"}}, podSelector: {matchLabels: {app: app1}}}], ports: [{port: http}, {port: %d, endPort: %d}]},
				{from: [{ipBlock: {cidr: 10.%d.0.0/16, except: [10.%d.1.0/24]}}]}],
				egress: [{to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: namespace%d}}}], ports: [{port: http}, {port: 53, protocol: UDP}]}]}`,
				i/100%5, (i/100+1)%5, i%10, 1000+i, 2000+i, i%200, i%200, i%7)
			if err := yaml.UnmarshalStrict([]byte(text), &p.Spec); err != nil {
				b.Fatal(err)
			}
			in.Policies = append(in.Policies, p)
		}
		for i := range 5000 {
			s := Service{Addresses: []netip.Addr{netip.AddrFrom4([4]byte{10, 96, byte(i >> 8), byte(i)})}, Ports: []ServicePort{{Protocol: "TCP", Port: 80}, {Protocol: "TCP", Port: 443}}}
			for k := range s.Ports {
				for replica := range 3 { // of one Deployment
					pod := &in.Pods[(i+500*replica)%5000]
					s.Ports[k].Endpoints = append(s.Ports[k].Endpoints, netip.AddrPortFrom(pod.Addresses[0], uint16(pod.Ports[0].ContainerPort)+uint16(k)))
				}
			}
			in.Services = append(in.Services, s)
		}
		in.Sets = NewResolver(in.Namespaces, in.Pods)
		for i := range local {
			in.Pods[i] = in.Pods[i*(5000/local)]
		}
		in.Pods = in.Pods[:local]
		b.Run(fmt.Sprintf("local=%d", local), func(b *testing.B) {
			var c Compiler
			var out Output
			in := in.withStore()
			for b.Loop() {
				in.Sets.Apply(SetChange{Name: "other", Whole: true}) // else nothing is compiled
				out, _ = c.Compile(in)
			}
			b.ReportMetric(float64(len(out.Rules)), "rules")
			b.ReportMetric(float64(len(out.Identities)+out.Remote.Len()), "prefixes")
		})
	}
}
