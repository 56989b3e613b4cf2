package kube

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"

	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
)

// Translations returns what kube-proxy and portmap make of an address on this node. own says that it is an address of the node, which has the
// NodePorts and hostPorts. Agents do not watch Services, so this asks the API server.
func (c *Client) Translations(ctx context.Context, addr netip.Addr, own bool) (out []api.Translation, err error) {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	list, err := c.Dynamic.Resource(serviceResource).List(ctx, metav1.ListOptions{ResourceVersion: "0"})
	if err != nil {
		return nil, err
	}
	for _, u := range list.Items {
		var s corev1.Service
		if err := runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, &s); err != nil {
			return nil, err
		}
		if hasAddr(s.Spec.ClusterIPs, addr) { // which the node also has, with IPVS
			return c.translationsOf(ctx, &s, addr, own)
		}
		more, err := c.translationsOf(ctx, &s, addr, own)
		if err != nil {
			return nil, err
		}
		out = append(out, more...)
	}
	if !own {
		return out, nil
	}
	more, err := c.hostPorts(ctx, addr)
	return append(out, more...), err
}

func hasAddr(texts []string, addr netip.Addr) bool {
	return slices.ContainsFunc(texts, func(text string) bool { a, _ := policy.ParseAddr(text); return a == addr })
}

// translationsOf returns those of one Service.
func (c *Client) translationsOf(ctx context.Context, s *corev1.Service, addr netip.Addr, own bool) (out []api.Translation, err error) {
	external := slices.Clone(s.Spec.ExternalIPs)
	for _, i := range s.Status.LoadBalancer.Ingress {
		if i.IPMode == nil || *i.IPMode != corev1.LoadBalancerIPModeProxy {
			external = append(external, i.IP)
		}
	}
	clusterIP := hasAddr(s.Spec.ClusterIPs, addr)
	byPort := clusterIP || hasAddr(external, addr)
	byNodePort := own && !clusterIP && slices.ContainsFunc(s.Spec.Ports, func(p corev1.ServicePort) bool { return p.NodePort != 0 })
	if !byPort && !byNodePort {
		return nil, nil
	}
	serving, err := c.servingSlices(ctx, s, addr)
	if err != nil {
		return nil, err
	}
	chooser := policyService{local: clusterIP && isLocal(s)}
	for _, p := range s.Spec.Ports {
		t := api.Translation{Owner: fmt.Sprintf("Service %s/%s", s.Namespace, s.Name), ClusterIP: clusterIP, Protocol: strings.ToLower(string(p.Protocol)),
			Endpoints: chooser.endpoints(p, serving, c.Node)}
		if t.Port = uint16(p.Port); byPort {
			out = append(out, t)
		}
		if t.Port = uint16(p.NodePort); byNodePort && t.Port != 0 {
			out = append(out, t)
		}
	}
	return out, nil
}

// servingSlices returns the EndpointSlices of a Service with the endpoints that take new connections, in the family of addr.
func (c *Client) servingSlices(ctx context.Context, s *corev1.Service, addr netip.Addr) (out []*policySlice, err error) {
	list, err := c.Dynamic.Resource(endpointSliceResource).Namespace(s.Namespace).List(ctx,
		metav1.ListOptions{ResourceVersion: "0", LabelSelector: discoveryv1.LabelServiceName + "=" + s.Name})
	if err != nil {
		return nil, err
	}
	for _, u := range list.Items {
		o, err := toPolicySlice(&u)
		if err != nil {
			return nil, err
		}
		slice := o.(*policySlice)
		slice.endpoints = slices.DeleteFunc(slice.endpoints, func(e endpoint) bool { return !e.ready && !e.serving || e.address.Is4() != addr.Is4() })
		out = append(out, slice)
	}
	return out, nil
}

// hostPorts returns the translations of the pods of this node.
func (c *Client) hostPorts(ctx context.Context, addr netip.Addr) (out []api.Translation, err error) {
	list, err := c.Dynamic.Resource(PodResource).List(ctx,
		metav1.ListOptions{ResourceVersion: "0", FieldSelector: fields.OneTermEqualSelector("spec.nodeName", c.Node).String()})
	if err != nil {
		return nil, err
	}
	for _, u := range list.Items {
		o, err := toLocalPod(&u)
		if err != nil {
			return nil, err
		}
		pod := o.(*localPod).policy
		i := slices.IndexFunc(pod.Addresses, func(a netip.Addr) bool { return a.Is4() == addr.Is4() })
		if pod.HostNetwork || i < 0 {
			continue
		}
		for _, p := range pod.Ports {
			if at, named := policy.ParseAddr(p.HostIP); p.HostPort != 0 && (!named || at == addr || at.IsUnspecified() && at.Is4() == addr.Is4()) {
				out = append(out, api.Translation{Owner: "pod " + pod.Name.String(), Protocol: strings.ToLower(string(p.Protocol)),
					Port: uint16(p.HostPort), Endpoints: []netip.AddrPort{netip.AddrPortFrom(pod.Addresses[i], uint16(p.ContainerPort))}})
			}
		}
	}
	return out, nil
}
