package kubepolicy

import (
	"encoding/json"
	"net/netip"
	"reflect"
	"slices"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
)

// Limits of what counts of the annotation network-status, which the node of a pod writes.
const (
	maxInterfaces, maxAddresses = 32, 64
	// maxName is the length of "namespace/name".
	maxName = 63 + 1 + 253
)

// Pod is what policies need of a pod. Addresses are those that the kubelet has reported.
type Pod struct {
	policy.Pod
	Node string
	// Ended: other pods may have its addresses by now.
	Ended bool
	// Outdated: the annotation has other primary addresses than the kubelet, so one of the two is about an earlier sandbox.
	Outdated   bool
	Interfaces []Interface
}

// Interface is an item of the annotation network-status. An admission policy of the Helm chart protects the annotation.
type Interface struct {
	// Definition is "namespace/name" of the NetworkAttachmentDefinition; "" for the primary network.
	Definition string
	Name       string
	Addresses  []netip.Addr
}

// PodOf returns what policies need of a pod.
func PodOf(pod *corev1.Pod) Pod {
	p := Pod{Pod: policy.Pod{Name: types.NamespacedName{Namespace: pod.Namespace, Name: pod.Name}}, Node: pod.Spec.NodeName}
	if p.Ended = pod.Status.Phase == corev1.PodSucceeded || pod.Status.Phase == corev1.PodFailed; p.Ended {
		return p
	}
	p.Labels, p.HostNetwork = pod.Labels, pod.Spec.HostNetwork
	for _, ip := range pod.Status.PodIPs {
		if a, ok := parseAddr(ip.IP); ok {
			p.Addresses = append(p.Addresses, a)
		}
	}
	for _, c := range slices.Concat(pod.Spec.InitContainers, pod.Spec.Containers) {
		for _, port := range c.Ports {
			if port.Name != "" || port.HostPort != 0 {
				p.Ports = append(p.Ports, port)
			}
		}
	}
	var status []nad.NetworkStatus
	if text := pod.Annotations[nad.NetworkStatusAnnot]; text == "" || json.Unmarshal([]byte(text), &status) != nil {
		return p // another program may write the annotation in another form
	}
	addresses := 0
	for _, s := range status[:min(len(status), maxInterfaces)] {
		if s.Default && len(s.IPs) > 0 && len(p.Addresses) > 0 {
			p.Outdated = !slices.ContainsFunc(s.IPs, func(ip string) bool { a, _ := parseAddr(ip); return slices.Contains(p.Addresses, a) })
		}
		if len(s.Name) > maxName || len(s.Interface) > maxName || s.Default && len(p.Addresses) > 0 {
			continue
		}
		i := Interface{Name: s.Interface}
		if !s.Default {
			i.Definition = DefinitionKey(s.Name, pod.Namespace)
		}
		for _, ip := range s.IPs {
			if a, ok := parseAddr(ip); ok && addresses < maxAddresses {
				i.Addresses, addresses = append(i.Addresses, a), addresses+1
			}
		}
		p.Interfaces = append(p.Interfaces, i)
	}
	return p
}

func parseAddr(text string) (addr netip.Addr, ok bool) {
	addr, err := netip.ParseAddr(text)
	return addr.Unmap(), err == nil && addr.Zone() == ""
}

// Equal reports whether two versions of a pod are the same for policies. The status of pods changes often.
func (p *Pod) Equal(other *Pod) bool { return reflect.DeepEqual(p, other) }

// PrimaryAddresses returns those on the primary network. The kubelet reports them only when all containers have started. Until
// then, the agent of the pod's node has them in the annotation.
func (p *Pod) PrimaryAddresses() (out []netip.Addr) {
	if len(p.Addresses) > 0 {
		return p.Addresses
	}
	for _, i := range p.Interfaces {
		if i.Definition == "" {
			out = append(out, i.Addresses...)
		}
	}
	return out
}
