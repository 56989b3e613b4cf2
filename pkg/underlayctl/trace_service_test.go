package underlayctl

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// TestTraceService: the verdict on an address that the host translates is that on the endpoints behind it.
func TestTraceService(t *testing.T) {
	t.Parallel()
	const clusterIP, externalIP, node, self, near, far = "10.96.0.7", "203.0.113.7", "192.0.2.1", "192.0.2.10", "192.0.2.11", "192.0.2.12"
	web := guard.Rule{Protocol: 6, Port: 8080, PortBits: 16}
	for _, tt := range []struct {
		name, to, port string
		endpoints      []string
		allowed        string // the addresses that the egress policy allows
		change         func(*traceFacts)
		reached        bool
		want           string
	}{
		{"the pods are allowed", clusterIP, "tcp/80", []string{near, far}, near + " " + far, nil, true, "container near"},
		{"without a port", clusterIP, "", []string{far}, far, nil, true, "Service shop/web tcp/80 192.0.2.12:8080"},
		{"only the cluster IP is allowed", clusterIP, "tcp/80", []string{near}, clusterIP, nil, false, "allowed to 192.0.2.11: nothing"},
		{"one of two pods is allowed", clusterIP, "tcp/80", []string{near, far}, far, nil, false, "allowed to 192.0.2.11: nothing"},
		{"the client is the endpoint", clusterIP, "tcp/80", []string{self}, "", nil, true, "the container itself"},
		{"no endpoint", clusterIP, "tcp/80", nil, clusterIP, nil, false, "has no ready endpoint for tcp/80"},
		{"another port of a cluster IP", clusterIP, "tcp/81", []string{near}, clusterIP, nil, false, "which has only tcp/80"},
		{"another port of an externalIP", externalIP, "tcp/81", []string{near}, near, nil, false, "allowed to 203.0.113.7: nothing"},
		{"a NodePort", node, "tcp/80", []string{near}, near, nil, true, "container near"},
		{"the node", node, "", []string{near}, near, nil, false, "allowed to 192.0.2.1: nothing"},
		{"no route through the host", clusterIP, "tcp/80", []string{near}, near, func(f *traceFacts) { f.from.sendsToHost = false }, false, "needs services: {}"},
		{"an externalIP without that route", externalIP, "tcp/80", []string{near}, externalIP, func(f *traceFacts) { f.from.sendsToHost = false }, true, "has to publish"},
		{"the server is isolated", clusterIP, "tcp/80", []string{near}, near, func(f *traceFacts) { f.to.policy = &tracePolicy{} }, false, "allowed from 192.0.2.10: nothing"},
		{"masqueraded", clusterIP, "tcp/80", []string{near}, near, func(f *traceFacts) { f.masqueraded = "by IPVS" }, true, "allow it: by IPVS"},
		{"before Linux 6.4", clusterIP, "tcp/80", []string{near}, near, func(f *traceFacts) { f.decidesAfterNAT = false }, false, "allowed to 10.96.0.7: nothing"},
	} {
		read := func(to netip.Addr) (traceFacts, error) {
			f := traceFacts{from: guardedOn("client", self+"/24", "bridge"), to: remote(to.String(), dev("eth1")), decidesAfterNAT: true,
				links: []rtnl.Link{{Name: "eth1", Index: 2, Up: true, Carrier: true}}}
			f.from.sendsToHost, f.from.policy, f.to.path.Local = true, &tracePolicy{}, to.String() == node
			if to.String() == near {
				f.to = guardedOn("near", near+"/24", "bridge")
			}
			if strings.Contains(tt.allowed+" ", to.String()+" ") {
				if f.from.policy.rules = []guard.Rule{web}; to.String() == tt.to {
					f.from.policy.rules = []guard.Rule{{}}
				}
			}
			if tt.change != nil {
				tt.change(&f)
			}
			return f, nil
		}
		f, _ := read(netip.MustParseAddr(tt.to))
		f.translations = []api.Translation{{Owner: "Service shop/web", ClusterIP: tt.to == clusterIP, Protocol: "tcp", Port: 80}}
		for _, e := range tt.endpoints {
			f.translations[0].Endpoints = append(f.translations[0].Endpoints, netip.MustParseAddrPort(e+":8080"))
		}
		if tt.port != "" {
			if err := f.port.Set(tt.port); err != nil {
				t.Fatal(err)
			}
		}
		got, err := traceThroughServices(f, read)
		if err != nil || got.Reached != tt.reached || !strings.Contains(fmt.Sprint(got), tt.want) {
			t.Errorf("%s: got %v, %v\nwant reached %t, %q", tt.name, got, err, tt.reached, tt.want)
		}
	}
}
