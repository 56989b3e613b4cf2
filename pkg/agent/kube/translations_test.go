package kube

import (
	"fmt"
	"net/netip"
	"testing"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	dynamicfake "k8s.io/client-go/dynamic/fake"
	"sigs.k8s.io/yaml"
)

// TestTranslations: each address has the ports and the endpoints that kube-proxy and portmap give it.
func TestTranslations(t *testing.T) {
	t.Parallel()
	const slice = `{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {namespace: shop, name: %s, labels: {kubernetes.io/service-name: %s}},
		ports: [{name: "", port: 8080, protocol: TCP}], endpoints: [%s]}`
	var objects []runtime.Object
	for _, text := range []string{
		`{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: web},
		  spec: {clusterIPs: [10.96.0.7, "fd00:96::7"], externalIPs: [203.0.113.1], internalTrafficPolicy: Local, ports: [{port: 80, nodePort: 30080, protocol: TCP}]},
		  status: {loadBalancer: {ingress: [{ip: 203.0.113.2}, {ip: 203.0.113.3, ipMode: Proxy}]}}}`,
		`{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: db}, spec: {clusterIPs: [10.96.0.8], ports: [{port: 5432, protocol: TCP}]}}`,
		fmt.Sprintf(slice, "a", "web", `{addresses: [10.0.0.1], nodeName: n1}, {addresses: [10.0.0.2], nodeName: n2}`),
		fmt.Sprintf(slice, "b", "web", `{addresses: ["fd00::1"], nodeName: n1, conditions: {ready: false, serving: true, terminating: true}}`),
		fmt.Sprintf(slice, "c", "db", `{addresses: [10.0.0.3], conditions: {ready: false, serving: false}}`),
		`{apiVersion: v1, kind: Pod, metadata: {namespace: shop, name: edge}, status: {podIPs: [{ip: 10.0.0.4}]}, spec: {containers: [{ports: [
		  {containerPort: 53, hostPort: 5353, protocol: UDP}, {containerPort: 54, hostPort: 54, hostIP: 192.0.2.9, protocol: UDP}, {containerPort: 55}]}]}}`,
	} {
		u := new(unstructured.Unstructured)
		if err := yaml.Unmarshal([]byte(text), u); err != nil {
			t.Fatalf("%v:\n%s", err, text)
		}
		objects = append(objects, u)
	}
	c := &Client{Node: "n1", Dynamic: dynamicfake.NewSimpleDynamicClient(runtime.NewScheme(), objects...)}
	for _, tt := range []struct {
		addr string
		own  bool
		want string
	}{
		{"10.96.0.7", false, "[{Service shop/web true tcp 80 [10.0.0.1:8080]}]"},
		{"10.96.0.7", true, "[{Service shop/web true tcp 80 [10.0.0.1:8080]}]"},
		{"fd00:96::7", false, "[{Service shop/web true tcp 80 [[fd00::1]:8080]}]"},
		{"10.96.0.8", false, "[{Service shop/db true tcp 5432 []}]"},
		{"203.0.113.1", false, "[{Service shop/web false tcp 80 [10.0.0.1:8080 10.0.0.2:8080]}]"},
		{"203.0.113.2", false, "[{Service shop/web false tcp 80 [10.0.0.1:8080 10.0.0.2:8080]}]"},
		{"203.0.113.3", false, "[]"},
		{"192.0.2.1", true, "[{Service shop/web false tcp 30080 [10.0.0.1:8080 10.0.0.2:8080]} {pod shop/edge false udp 5353 [10.0.0.4:53]}]"},
	} {
		got, err := c.Translations(t.Context(), netip.MustParseAddr(tt.addr), tt.own)
		if err != nil || fmt.Sprint(got) != tt.want {
			t.Errorf("%s, own %t: got %v, %v\nwant %s", tt.addr, tt.own, got, err, tt.want)
		}
	}
}
