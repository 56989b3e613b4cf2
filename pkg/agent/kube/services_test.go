package kube

import (
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"sigs.k8s.io/yaml"
)

// TestServicesOf: the endpoints of a Service are those to which kube-proxy may send connections.
func TestServicesOf(t *testing.T) {
	t.Parallel()
	const slice = `{metadata: {namespace: shop, name: %s, labels: {kubernetes.io/service-name: web}}, addressType: IPv4, ports: [%s], endpoints: [%s]}`
	const http, dns = `{name: http, port: 8080, protocol: TCP}`, `{name: dns, port: 53, protocol: UDP}`
	for _, tt := range []struct {
		name, spec string
		slices     []string
		want       string
	}{
		{"ready endpoints of all slices", `clusterIPs: [10.96.0.1, "fd00:96::1"]`, []string{
			fmt.Sprintf(slice, "a", http, `{addresses: [10.0.0.1], conditions: {ready: true}}, {addresses: [10.0.0.2], conditions: {ready: false, serving: true, terminating: true}}`),
			fmt.Sprintf(slice, "b", `{name: http, port: 8081, protocol: TCP}`, `{addresses: [10.0.0.3]}`),
			fmt.Sprintf(slice, "c", http, `{addresses: ["fd00::1"], conditions: {ready: true}}`),
		}, "[10.96.0.1 fd00:96::1] TCP 80 [10.0.0.1:8080 10.0.0.3:8081 [fd00::1]:8080] UDP 53 []"},
		{"addresses in other forms", `clusterIPs: [010.96.0.1]`, []string{
			fmt.Sprintf(slice, "a", http, `{addresses: [010.0.0.1]}, {addresses: ["::ffff:10.0.0.2"]}`),
		}, "[10.96.0.1] TCP 80 [10.0.0.1:8080 10.0.0.2:8080] UDP 53 []"},
		{"none is ready", `clusterIPs: [10.96.0.1]`, []string{
			fmt.Sprintf(slice, "a", http+", "+dns, `{addresses: [10.0.0.1], conditions: {ready: false}}, {addresses: [10.0.0.2], conditions: {ready: false, serving: true, terminating: true}}`),
		}, "[10.96.0.1] TCP 80 [10.0.0.1:8080 10.0.0.2:8080] UDP 53 [10.0.0.1:53 10.0.0.2:53]"},
		{"internalTrafficPolicy", `clusterIPs: [10.96.0.1], internalTrafficPolicy: Local`, []string{
			fmt.Sprintf(slice, "a", dns, `{addresses: [10.0.0.1], nodeName: n1, conditions: {ready: false}}, {addresses: [10.0.0.2], nodeName: n2}`),
		}, "[10.96.0.1] TCP 80 [] UDP 53 [10.0.0.1:53]"},
		{"slices of others", `clusterIPs: [10.96.0.1]`, []string{
			`{metadata: {namespace: shop, name: a, labels: {kubernetes.io/service-name: db}}, ports: [` + http + `], endpoints: [{addresses: [10.0.0.1]}]}`,
			`{metadata: {namespace: office, name: a, labels: {kubernetes.io/service-name: web}}, ports: [` + http + `], endpoints: [{addresses: [10.0.0.1]}]}`,
		}, "[10.96.0.1] TCP 80 [] UDP 53 []"},
		{"headless", `clusterIPs: [None]`, nil, ""},
	} {
		parse := func(text string, transform func(any) (any, error)) any {
			u := new(unstructured.Unstructured)
			if err := yaml.Unmarshal([]byte(text), &u.Object); err != nil {
				t.Fatalf("%v:\n%s", err, text)
			}
			o, err := transform(u)
			if err != nil {
				t.Fatal(err)
			}
			return o
		}
		service := parse(`{metadata: {namespace: shop, name: web}, spec: {`+tt.spec+`, ports: [{name: http, port: 80, protocol: TCP, targetPort: web}, {name: dns, port: 53, protocol: UDP}]}}`, toPolicyService)
		var endpointSlices []*policySlice
		for _, text := range tt.slices {
			endpointSlices = append(endpointSlices, parse(text, toPolicySlice).(*policySlice))
		}
		got := ""
		for _, s := range servicesOf([]*policyService{service.(*policyService)}, endpointSlices, "n1") {
			got += fmt.Sprint(s.Addresses)
			for _, p := range s.Ports {
				got += fmt.Sprintf(" %s %d %v", p.Protocol, p.Port, p.Endpoints)
			}
		}
		if diff := cmp.Diff(tt.want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", tt.name, diff)
		}
	}
}
