package policy

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/intstr"
	"pgregory.net/rapid"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"

	"github.com/underlay-cni/underlay/pkg/guard"
)

var (
	namespaceNames = rapid.SampledFrom([]string{"red", "green", "blue"})
	labelKeys      = rapid.SampledFrom([]string{"app", "tier"})
	labelValues    = rapid.SampledFrom([]string{"a", "b", ""})
	labelSets      = rapid.MapOfN(labelKeys, labelValues, 0, 2)
	protocolNames  = rapid.SampledFrom([]corev1.Protocol{corev1.ProtocolTCP, corev1.ProtocolUDP, corev1.ProtocolSCTP})
	portNames      = rapid.SampledFrom([]string{"http", "dns"})
	portValues     = rapid.SampledFrom([]int32{1, 53, 79, 80, 81, 95, 96, 8080, 65535})
	cidrs          = rapid.SampledFrom([]string{"0.0.0.0/0", "10.0.0.0/8", "10.0.0.0/29", "10.0.0.4/30", "10.0.0.5/32", "10.1.0.0/16", "192.0.2.0/24",
		"::/0", "2001:db8::/32", "2001:db8::/125", "2001:db8::5/128"})

	anyPod = rapid.Custom(func(t *rapid.T) Pod {
		return Pod{
			Name:   types.NamespacedName{Namespace: namespaceNames.Draw(t, "namespace")},
			Labels: labelSets.Draw(t, "labels"),
			Ports: rapid.SliceOfN(rapid.Custom(func(t *rapid.T) corev1.ContainerPort {
				return corev1.ContainerPort{Name: portNames.Draw(t, "name"), Protocol: protocolNames.Draw(t, "protocol"), ContainerPort: portValues.Draw(t, "port")}
			}), 0, 3).Draw(t, "ports"),
			HostNetwork: rapid.IntRange(0, 9).Draw(t, "host network") == 0,
		}
	})

	anySelector = rapid.Custom(func(t *rapid.T) *metav1.LabelSelector {
		s := &metav1.LabelSelector{MatchLabels: rapid.MapOfN(labelKeys, labelValues, 0, 1).Draw(t, "matchLabels")}
		if rapid.IntRange(0, 2).Draw(t, "expression") == 0 {
			e := metav1.LabelSelectorRequirement{Key: labelKeys.Draw(t, "key"), Operator: rapid.SampledFrom([]metav1.LabelSelectorOperator{
				metav1.LabelSelectorOpIn, metav1.LabelSelectorOpNotIn, metav1.LabelSelectorOpExists, metav1.LabelSelectorOpDoesNotExist}).Draw(t, "operator")}
			if e.Operator == metav1.LabelSelectorOpIn || e.Operator == metav1.LabelSelectorOpNotIn {
				e.Values = rapid.SliceOfN(labelValues, 1, 3).Draw(t, "values")
			}
			s.MatchExpressions = append(s.MatchExpressions, e)
		}
		return s
	})

	anyPeer = rapid.Custom(func(t *rapid.T) (p networkingv1.NetworkPolicyPeer) {
		switch rapid.IntRange(0, 3).Draw(t, "peer") {
		case 0:
			p.PodSelector = anySelector.Draw(t, "pods")
		case 1:
			p.NamespaceSelector = anySelector.Draw(t, "namespaces")
		case 2:
			p.PodSelector, p.NamespaceSelector = anySelector.Draw(t, "pods"), anySelector.Draw(t, "namespaces")
		default:
			p.IPBlock = &networkingv1.IPBlock{CIDR: cidrs.Draw(t, "cidr")}
			cidr := netip.MustParsePrefix(p.IPBlock.CIDR)
			for _, text := range rapid.SliceOfN(cidrs, 0, 3).Draw(t, "except") {
				if except := netip.MustParsePrefix(text); cidr.Contains(except.Addr()) && except.Bits() > cidr.Bits() {
					p.IPBlock.Except = append(p.IPBlock.Except, text)
				}
			}
		}
		return p
	})

	anyPort = rapid.Custom(func(t *rapid.T) (p networkingv1.NetworkPolicyPort) {
		if rapid.Bool().Draw(t, "has protocol") {
			p.Protocol = new(protocolNames.Draw(t, "protocol"))
		}
		switch rapid.IntRange(0, 4).Draw(t, "port") {
		case 4:
			p.Protocol = new(icmp)
		case 0:
			p.Port = new(intstr.FromString(portNames.Draw(t, "name")))
		case 1:
			p.Port = new(intstr.FromInt32(portValues.Draw(t, "number")))
		case 2:
			first, last := portValues.Draw(t, "first"), portValues.Draw(t, "last")
			p.Port, p.EndPort = new(intstr.FromInt32(min(first, last))), new(max(first, last))
		}
		return p
	})

	anyPolicy = rapid.Custom(func(t *rapid.T) *networkingv1.NetworkPolicy {
		peers, ports := rapid.SliceOfN(anyPeer, 0, 2), rapid.SliceOfN(anyPort, 0, 2)
		p := &networkingv1.NetworkPolicy{ObjectMeta: metav1.ObjectMeta{Namespace: namespaceNames.Draw(t, "namespace")}}
		p.Spec.PodSelector = *anySelector.Draw(t, "selector")
		p.Spec.PolicyTypes = rapid.SampledFrom([][]networkingv1.PolicyType{nil, {"Ingress"}, {"Egress"}, {"Ingress", "Egress"}}).Draw(t, "types")
		p.Spec.Ingress = rapid.SliceOfN(rapid.Custom(func(t *rapid.T) networkingv1.NetworkPolicyIngressRule {
			return networkingv1.NetworkPolicyIngressRule{From: peers.Draw(t, "from"), Ports: ports.Draw(t, "ports")}
		}), 0, 2).Draw(t, "ingress")
		p.Spec.Egress = rapid.SliceOfN(rapid.Custom(func(t *rapid.T) networkingv1.NetworkPolicyEgressRule {
			return networkingv1.NetworkPolicyEgressRule{To: peers.Draw(t, "to"), Ports: ports.Draw(t, "ports")}
		}), 0, 2).Draw(t, "egress")
		return p
	})

	// anyEndpoints are pods with both addresses, or another machine.
	anyEndpoints = rapid.Custom(func(t *rapid.T) (endpoints []netip.AddrPort) {
		for _, i := range rapid.SliceOfN(rapid.IntRange(0, 6), 0, 2).Draw(t, "pods") {
			addresses := numbered(Pod{}, i).Addresses
			if i == 6 {
				addresses = []netip.Addr{netip.MustParseAddr("192.0.2.1")}
			}
			port := rapid.SampledFrom([]uint16{53, 80, 8080}).Draw(t, "port")
			for _, addr := range addresses {
				endpoints = append(endpoints, netip.AddrPortFrom(addr, port))
			}
		}
		return endpoints
	})

	anyServicePorts = rapid.SliceOfNDistinct(rapid.Custom(func(t *rapid.T) ServicePort {
		return ServicePort{Protocol: protocolNames.Draw(t, "protocol"), Port: rapid.SampledFrom([]uint16{53, 80, 8080}).Draw(t, "port"), Endpoints: anyEndpoints.Draw(t, "endpoints")}
	}), 6, 9, func(p ServicePort) string { return fmt.Sprint(p.Protocol, p.Port) })

	anyServices = rapid.Custom(func(t *rapid.T) (services []Service) {
		for i, ports := range rapid.SliceOfN(anyServicePorts, 2, 4).Draw(t, "ports") {
			// Some ipBlocks contain the first two.
			addresses := []netip.Addr{netip.MustParseAddr([]string{"10.0.0.100", "192.0.2.100", "172.16.0.1", "172.16.0.2"}[i]), netip.MustParseAddr(fmt.Sprintf("fd00:96::%d", i))}
			services = append(services, Service{Addresses: addresses, Ports: ports})
		}
		return services
	})

	anyInput = rapid.Custom(func(t *rapid.T) world {
		in := world{Input: Input{Network: "lan", Namespaces: make(map[string]map[string]string), Policies: rapid.SliceOfN(anyPolicy, 1, 8).Draw(t, "policies")}}
		for _, name := range []string{"red", "green", "blue"} {
			in.Namespaces[name] = labelSets.Draw(t, name)
		}
		var remote []Pod
		for i, pod := range rapid.SliceOfN(anyPod, 6, 12).Draw(t, "pods") {
			if rapid.Bool().Draw(t, "local") {
				in.Pods = append(in.Pods, numbered(pod, i))
			} else {
				remote = append(remote, numbered(pod, i))
			}
		}
		in.Services = anyServices.Draw(t, "services")
		return withRemote(in, remote)
	})

	anyPods = rapid.Custom(func(t *rapid.T) (p cnp.ClusterNetworkPolicyIngressPeer) {
		if rapid.Bool().Draw(t, "whole namespaces") {
			p.Namespaces = anySelector.Draw(t, "namespaces")
		} else {
			p.Pods = &cnp.NamespacedPod{NamespaceSelector: *anySelector.Draw(t, "namespaces"), PodSelector: *anySelector.Draw(t, "pods")}
		}
		return p
	})

	anyDestination = rapid.Custom(func(t *rapid.T) (p cnp.ClusterNetworkPolicyEgressPeer) {
		switch kind := rapid.IntRange(0, 20).Draw(t, "peer"); {
		case kind == 13:
			p.DomainNames = []cnp.DomainName{"example.com"}
		case kind == 14: // of a later version of the API
		case kind%5 == 4:
			p.Nodes = anySelector.Draw(t, "nodes")
		case kind%5 == 1 || kind%5 == 3:
			for _, cidr := range rapid.SliceOfN(cidrs, 1, 2).Draw(t, "networks") {
				p.Networks = append(p.Networks, cnp.CIDR(cidr))
			}
		default:
			pods := anyPods.Draw(t, "pods")
			p.Namespaces, p.Pods = pods.Namespaces, pods.Pods
		}
		return p
	})

	anyProtocol = rapid.Custom(func(t *rapid.T) (p cnp.ClusterNetworkPolicyProtocol) {
		first, last := portValues.Draw(t, "first"), portValues.Draw(t, "last")
		port := &cnp.Port{Number: first}
		if first < last {
			port = &cnp.Port{Range: &cnp.PortRange{Start: first, End: last}}
		}
		switch rapid.IntRange(0, 6).Draw(t, "protocol") {
		case 1, 4:
			p.UDP = &cnp.ClusterNetworkPolicyProtocolUDP{DestinationPort: port}
		case 3:
			p.SCTP = &cnp.ClusterNetworkPolicyProtocolSCTP{DestinationPort: port}
		case 5:
			p.DestinationNamedPort = portNames.Draw(t, "name")
		default:
			p.TCP = &cnp.ClusterNetworkPolicyProtocolTCP{DestinationPort: port}
		}
		return p
	})

	anyClusterPolicy = rapid.Custom(func(t *rapid.T) *cnp.ClusterNetworkPolicy {
		actions, protocols := rapid.SampledFrom([]cnp.ClusterNetworkPolicyRuleAction{"Deny", "Pass", "Accept"}), rapid.SliceOfN(anyProtocol, 0, 2)
		p := &cnp.ClusterNetworkPolicy{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint(rapid.Uint32().Draw(t, "name"))}}
		p.Spec.Tier = rapid.SampledFrom([]cnp.Tier{cnp.AdminTier, cnp.BaselineTier}).Draw(t, "tier")
		p.Spec.Priority = rapid.Int32Range(0, 3).Draw(t, "priority")
		if p.Spec.Subject.Namespaces = new(metav1.LabelSelector); rapid.Bool().Draw(t, "some pods") {
			p.Spec.Subject = cnp.ClusterNetworkPolicySubject(anyPods.Draw(t, "subject"))
		}
		p.Spec.Ingress = rapid.SliceOfN(rapid.Custom(func(t *rapid.T) cnp.ClusterNetworkPolicyIngressRule {
			return cnp.ClusterNetworkPolicyIngressRule{Action: actions.Draw(t, "action"), From: rapid.SliceOfN(anyPods, 1, 2).Draw(t, "from"),
				Protocols: protocols.Draw(t, "protocols")}
		}), 0, 3).Draw(t, "ingress")
		p.Spec.Egress = rapid.SliceOfN(rapid.Custom(func(t *rapid.T) cnp.ClusterNetworkPolicyEgressRule {
			return cnp.ClusterNetworkPolicyEgressRule{Action: actions.Draw(t, "action"), To: rapid.SliceOfN(anyDestination, 1, 2).Draw(t, "to"),
				Protocols: protocols.Draw(t, "protocols")}
		}), 0, 3).Draw(t, "egress")
		return p
	})

	anyClusterPolicies = rapid.SliceOfNDistinct(anyClusterPolicy, 1, 5, (*cnp.ClusterNetworkPolicy).GetName)

	// anyTiers also has ClusterNetworkPolicies. Now and then, its sets are not known.
	anyTiers = rapid.Custom(func(t *rapid.T) world {
		in := anyInput.Draw(t, "input")
		in.ClusterPolicies = anyClusterPolicies.Draw(t, "tiers")
		if rapid.IntRange(0, 5).Draw(t, "sets") == 3 {
			in.Sets = nil
		}
		return in
	})

	anyInputOrTiers = rapid.OneOf(anyInput, anyTiers)
)

// withRemote sets the pods of other nodes, and two nodes.
func withRemote(in world, pods []Pod) world {
	sets := NewResolver(in.Namespaces, pods)
	sets.Nodes = []Node{{Labels: map[string]string{"app": "a"}, Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("fd00::1")}},
		{Addresses: []netip.Addr{netip.MustParseAddr("10.9.0.1")}}}
	in.Sets = sets
	return in
}

// numbered gives a pod a name and addresses of its own.
func numbered(pod Pod, i int) Pod {
	pod.Name.Name = fmt.Sprint("pod", i)
	pod.Addresses = []netip.Addr{netip.AddrFrom4([4]byte{10, byte(i % 2), 0, byte(i)}), netip.MustParseAddr(fmt.Sprintf("2001:db8::%x", i))}
	return pod
}

// flows calls visit for flows between each local pod and all pods and Services, and between it and other addresses.
func flows(in world, visit func(flow)) {
	remotes := []netip.Addr{netip.MustParseAddr("10.0.0.7"), netip.MustParseAddr("10.9.0.1"), netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("203.0.113.1"),
		netip.MustParseAddr("2001:db8::7"), netip.MustParseAddr("2001:db8:1::1"), netip.MustParseAddr("fd00::1")}
	for _, pod := range slices.Concat(in.Pods, remotePods(in)) {
		remotes = append(remotes, pod.Addresses...)
	}
	for _, service := range in.Services {
		remotes = append(remotes, service.Addresses...)
	}
	flowsWith(in, remotes, visit)
}

// flowsWith calls visit for flows between each local pod and some addresses.
func flowsWith(in world, remotes []netip.Addr, visit func(flow)) {
	for i := range in.Pods {
		for _, remote := range remotes {
			for _, egress := range []bool{false, true} {
				visit(flow{&in.Pods[i], egress, remote, icmp, 0})
				for _, protocol := range []corev1.Protocol{corev1.ProtocolTCP, corev1.ProtocolUDP, corev1.ProtocolSCTP} {
					for _, port := range []int32{1, 53, 80, 82, 96, 8080, 65535} {
						visit(flow{&in.Pods[i], egress, remote, protocol, port})
					}
				}
			}
		}
	}
}

// TestGenerated: for any cluster and policies, a lookup in the tables decides as the specification does.
func TestGenerated(t *testing.T) {
	t.Parallel()
	allowed, denied, services := 0, 0, 0
	rapid.Check(t, func(t *rapid.T) {
		in := anyInput.Draw(t, "input")
		var c Compiler
		out, errs := compileIn(&c, in)
		if len(errs) > 0 {
			t.Fatal(errs)
		}
		got, want := newTables(out), specification{in}
		flows(in, func(f flow) {
			isolated := out.Endpoints[f.pod.Name]
			switch want := want.allows(f); {
			case got.allows(f) != want:
				t.Fatalf("%s %s, egress %t, %s %d: allowed is %t, want %t", f.pod.Name, f.remote, f.egress, f.protocol, f.port, !want, want)
			case !want:
				denied++
			case !specification{in}.allowsAddress(f):
				services++
			case f.egress && isolated.Egress || !f.egress && isolated.Ingress:
				allowed++
			}
		})
	})
	if allowed < 1000 || denied < 1000 || services < 20 {
		t.Errorf("%d flows of isolated pods were allowed, %d only by their Service, and %d denied: the generated policies test too little", allowed, services, denied)
	}
}

// TestGeneratedTiers: the same holds for 1,000 sets of ClusterNetworkPolicies and NetworkPolicies.
func TestGeneratedTiers(t *testing.T) {
	t.Parallel()
	decided := make(map[string]int)
	for sets := 0; sets < 1000 && !t.Failed(); {
		rapid.Check(t, func(t *rapid.T) {
			in := anyTiers.Draw(t, "input")
			out, _ := compileIn(new(Compiler), in)
			got, want, n := newTables(out), specification{in}, rapid.IntRange(0, 2).Draw(t, "third of the flows")
			flows(in, func(f flow) {
				if n++; n%3 != 0 {
					return
				}
				allowed, by := want.decide(f)
				if f.egress && slices.ContainsFunc(in.Services, func(s Service) bool { return slices.Contains(s.Addresses, f.remote) }) {
					allowed, by = want.allows(f), "Service"
				}
				if decided[by+map[bool]string{true: " allows", false: " denies"}[allowed]]++; got.allows(f) != allowed {
					t.Fatalf("%s %s, egress %t, %s %d: allowed is %t, want %t by %s", f.pod.Name, f.remote, f.egress, f.protocol, f.port, !allowed, allowed, by)
				}
			})
			sets++
		})
	}
	for _, by := range []string{"Admin", "NetworkPolicy", "Baseline", "Pass, then NetworkPolicy", "Pass, then Baseline", "Service"} {
		if decided[by+" allows"] < 100 || decided[by+" denies"] < 100 {
			t.Fatalf("the generated policies test too little of %s: %v", by, decided)
		}
	}
	t.Log(decided)
}

// TestUnselected: with the identities of Unselected, the tables decide about the addresses of a local pod as the
// specification does without this pod.
func TestUnselected(t *testing.T) {
	t.Parallel()
	lost, kept := 0, 0
	rapid.Check(t, func(t *rapid.T) {
		in := anyInputOrTiers.Draw(t, "input")
		out, _ := compileIn(new(Compiler), in)
		before, entries := newTables(out), 0
		for i, pod := range in.Pods {
			if pod.HostNetwork {
				continue
			}
			after, rest := out, in
			after.Identities, rest.Pods = maps.Clone(out.Identities), slices.Delete(slices.Clone(in.Pods), i, i+1)
			for _, addr := range pod.Addresses {
				prefix := netip.PrefixFrom(addr, addr.BitLen())
				if _, ok := out.Identities[prefix]; ok {
					entries++
					after.Identities[prefix] = out.Unselected[addr]
				}
			}
			got := newTables(after)
			flowsWith(rest, pod.Addresses, func(f flow) {
				switch want := (specification{rest}).allowsAddress(f); {
				case got.allows(f) != want:
					t.Fatalf("%s %s, egress %t, %s %d: allowed is %t, want %t", f.pod.Name, f.remote, f.egress, f.protocol, f.port, !want, want)
				case !want && before.allows(f):
					lost++
				case want && out.Unselected[f.remote] != 0:
					kept++
				}
			})
		}
		if len(out.Unselected) != entries {
			t.Fatalf("Unselected is %v, want %d addresses", out.Unselected, entries)
		}
	})
	if lost < 20 || kept < 20 {
		t.Errorf("%d flows ended with a pod, and %d stayed: the generated policies test too little", lost, kept)
	}
}

// TestNumbers: after any change, a number that is still used stands for what it stood for. What did not change keeps its number.
func TestNumbers(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		in := anyInputOrTiers.Draw(t, "input")
		in = withRemote(in, remotePods(in))
		var c Compiler
		last, _ := compileIn(&c, in)
		next := 12
		compile := func() Output {
			out, _ := compileIn(&c, in)
			if diff := cmp.Diff(last.common(out), out.common(last)); diff != "" {
				t.Fatalf("the rules of a policy and an identity have changed (-last +now):\n%s", diff)
			}
			return out
		}
		t.Repeat(map[string]func(*rapid.T){
			"policies": func(t *rapid.T) {
				in.Policies = append(rapid.Permutation(in.Policies).Draw(t, "kept")[len(in.Policies)/2:], rapid.SliceOfN(anyPolicy, 0, 2).Draw(t, "new")...)
				last = compile()
			},
			"tiers": func(t *rapid.T) {
				in.ClusterPolicies = anyClusterPolicies.Draw(t, "tiers")
				last = compile()
			},
			"namespace": func(t *rapid.T) {
				in.Namespaces[namespaceNames.Draw(t, "name")] = labelSets.Draw(t, "labels")
				last = compile()
			},
			"services": func(t *rapid.T) {
				in.Services = anyServices.Draw(t, "services")
				out := compile()
				if diff := cmp.Diff(last.Endpoints, out.Endpoints); diff != "" {
					t.Fatalf("a Service changed endpoints (-last +now):\n%s", diff)
				}
				last = out
			},
			"pod of another node": func(t *rapid.T) {
				pod := numbered(anyPod.Draw(t, "pod"), next)
				next++
				in = withRemote(in, append(remotePods(in), pod))
				out := compile()
				if diff := cmp.Diff(last.Endpoints, out.Endpoints); diff != "" {
					t.Fatalf("a pod of another node changed endpoints (-last +now):\n%s", diff)
				}
				for p, identity := range last.Identities {
					isEndpoint := func(s Service) bool {
						return slices.Contains(s.Addresses, p.Addr()) && slices.ContainsFunc(s.Ports, func(port ServicePort) bool {
							return slices.ContainsFunc(port.Endpoints, func(e netip.AddrPort) bool { return slices.Contains(pod.Addresses, e.Addr()) })
						})
					}
					if out.Identities[p] != identity && !slices.Contains(pod.Addresses, p.Addr()) && !slices.ContainsFunc(in.Services, isEndpoint) {
						t.Fatalf("a pod of another node changed the identity of %s", p)
					}
				}
				last = out
			},
			"local pod": func(t *rapid.T) {
				in.Pods = append(in.Pods[rapid.IntRange(0, min(2, len(in.Pods))).Draw(t, "ended"):], numbered(anyPod.Draw(t, "pod"), next))
				next++
				last = compile()
			},
			"other order, other agent": func(t *rapid.T) {
				in.Policies, in.Pods = rapid.Permutation(in.Policies).Draw(t, "policies"), rapid.Permutation(in.Pods).Draw(t, "pods")
				in.ClusterPolicies = rapid.Permutation(in.ClusterPolicies).Draw(t, "tiers")
				in.Services = rapid.Permutation(in.Services).Draw(t, "services")
				if diff := cmp.Diff(last, compile(), cmpPrefix); diff != "" {
					t.Fatalf("the same input has another output (-last +now):\n%s", diff)
				}
				if out, _ := compileIn(new(Compiler), in); !cmp.Equal(last, out, cmpPrefix) {
					t.Fatal("another Compiler has another output")
				}
			},
		})
	})
}

// TestUpdate: while the tables are changed in the order of the package comment, a pod whose endpoint stays gets the verdict of the old or
// of the new tables. TestTransition of package guard has the other pods.
func TestUpdate(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		in := anyInputOrTiers.Draw(t, "input")
		var c Compiler
		before, _ := compileIn(&c, in)
		switch rapid.IntRange(0, 3).Draw(t, "change") {
		case 2:
			in.ClusterPolicies = anyClusterPolicies.Draw(t, "new tiers")
		case 0:
			in.Policies = append(in.Policies[len(in.Policies)/2:], rapid.SliceOfN(anyPolicy, 0, 3).Draw(t, "new policies")...)
		case 1:
			for i := range in.Services {
				in.Services[i].Ports = anyServicePorts.Draw(t, "new ports")
			}
		default:
			remote := slices.Clone(remotePods(in))
			for i := range remote {
				remote[i].Labels = labelSets.Draw(t, "new labels")
			}
			in = withRemote(in, remote)
		}
		after, _ := compileIn(&c, in)

		now := Output{Identities: maps.Clone(before.Identities), Rules: maps.Clone(before.Rules), Endpoints: maps.Clone(before.Endpoints)}
		allowedBefore, allowedAfter := newTables(before).allows, newTables(after).allows
		check := func(step string) {
			allows := newTables(now).allows
			flows(in, func(f flow) {
				old, last := allowedBefore(f), allowedAfter(f)
				unchanged := before.Endpoints[f.pod.Name] == after.Endpoints[f.pod.Name]
				if got := allows(f); unchanged && got != old && got != last {
					t.Fatalf("while the update %s: %s %s, egress %t, %s %d: allowed is %t, was %t, and will be %t", step, f.pod.Name, f.remote, f.egress, f.protocol, f.port, got, old, last)
				}
			})
		}
		half := rapid.IntRange(0, 1).Draw(t, "half of the prefixes that is changed first")
		some := func(p netip.Prefix) bool { return (int(p.Addr().As16()[15])+p.Bits()/8)%2 == half }
		maps.Copy(now.Rules, after.Rules)
		for p, identity := range after.Identities {
			if some(p) {
				now.Identities[p] = identity
			}
		}
		check("writes identities")
		maps.Copy(now.Identities, after.Identities)
		check("has written identities")
		maps.DeleteFunc(now.Identities, func(p netip.Prefix, _ uint32) bool {
			_, ok := after.Identities[p]
			return !ok && some(p)
		})
		check("deletes identities")
		now.Identities, now.Endpoints = after.Identities, after.Endpoints
		check("deletes rules")
	})
}

var cmpPrefix = cmp.Comparer(func(a, b netip.Prefix) bool { return a == b })

// common returns the rules whose policy and identity are also in another output.
func (out Output) common(other Output) map[guard.Rule]struct{} {
	policies, identities := make(map[uint32]bool), map[uint32]bool{0: true}
	for _, e := range other.Endpoints {
		policies[e.Policy] = true
	}
	for _, identity := range other.Identities {
		identities[identity] = true
	}
	for _, identity := range other.Unselected {
		identities[identity] = true
	}
	rules := make(map[guard.Rule]struct{})
	for r := range out.Rules {
		if policies[r.Policy] && identities[r.Identity] {
			rules[r] = struct{}{}
		}
	}
	return rules
}
