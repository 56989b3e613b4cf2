package podnetworks

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/kube/kubetest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
)

func TestCheckChoice(t *testing.T) {
	t.Parallel()
	pool := func(name, mode, addresses string) datastore.Pool {
		return datastoretest.Pool(name, "mode: "+mode+", ipv4: {ranges: [{subnet: "+addresses+"}]}")
	}
	tenant := pool("tenant", "Flat", "192.0.2.0/24")
	tenant.Spec.Tenant = "red"
	pools := []datastore.Pool{
		pool("lan", "Flat", "192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.199"),
		pool("db", "Flat", "192.0.2.0/24, start: 192.0.2.50, end: 192.0.2.59"),
		pool("overlaps", "Flat", "192.0.2.0/24"), pool("other", "Flat", "198.51.100.0/24"), tenant,
		pool("pods", "Routed", "10.71.0.0/16"), pool("more", "Routed", "10.72.0.0/16"), pool("vxlan", "Routed", "10.73.0.0/16"),
	}
	networks := []datastore.Network{
		datastoretest.Network("pods", "type: HostGW, ipam: {pool: pods}"),
		datastoretest.Network("more-pods", "type: HostGW, ipam: {pool: more}"),
		datastoretest.Network("vxlan", "type: VXLAN, ipam: {pool: vxlan}, vxlan: {vni: 7}"),
	}
	for _, tt := range []struct{ chosen, own, want string }{
		{"db", "lan", ""},
		{"more", "pods", "more-pods"},
		{"none", "lan", `there is no pool "none"; cluster administrators see all with: kubectl get ipp`},
		{"overlaps", "lan", `pool "overlaps" is not ready: 192.0.2.1-192.0.2.254 overlaps pool "db", which is older`},
		{"other", "lan", `pool "other" is on subnet 198.51.100.0/24, and pool "lan" of the network is not; create a Network for it`},
		{"tenant", "lan", `pool "tenant" belongs to tenant "red", and pool "lan" of the network to tenant ""`},
		{"db", "pods", `pool "db" is Flat, and pool "pods" of the network is Routed`},
		{"vxlan", "pods", `pool "vxlan" has no routes: create a Network of type HostGW for it`},
	} {
		got, err := checkChoice(tt.chosen, tt.own, pools, networks)
		if err != nil {
			got = fmt.Sprint(err)
		}
		if got != tt.want {
			t.Errorf("%s instead of %s: %s, want %s", tt.chosen, tt.own, got, tt.want)
		}
	}
}

// TestCheckRack: a chosen pool has to be on the subnets and in the VLAN that the network has on this node.
func TestCheckRack(t *testing.T) {
	t.Parallel()
	const rack1, rack2 = "{subnet: 192.0.2.0/24, vlan: 10, nodeSelector: {matchLabels: {rack: a}}}", "{subnet: 198.51.100.0/24, vlan: 20, nodeSelector: {matchLabels: {rack: b}}}"
	for chosen, want := range map[string]string{
		rack1 + "," + rack2:                   "",
		rack2:                                 "",
		"{subnet: 198.51.100.0/24, vlan: 20}": "does not have on this node",
		"{subnet: 192.0.2.0/24}":              `pool "chosen" has vlan 0 on this node`,
	} {
		ranges := &state.Ranges{Pools: make(map[string]ipam.Pool)}
		for name, text := range map[string]string{"own": rack1 + "," + rack2, "chosen": chosen} {
			p, err := datastoretest.Pool(name, "ipv4: {ranges: ["+text+"]}").OnNode(map[string]string{"rack": "a"}, nil)
			if err != nil {
				t.Fatal(err)
			}
			ranges.Pools[name] = p
		}
		if err := checkRack(ranges, "chosen", "own"); (err == nil) != (want == "") || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: %v, want %q", chosen, err, want)
		}
	}
}

// TestChoosePool: the default pool of a namespace applies only to the networks that it fits. That of a pod has to fit one. The pool has to allow the
// namespace, unless it is that of the network.
func TestChoosePool(t *testing.T) {
	t.Parallel()
	store := datastoretest.NewFake()
	const lan = "mode: Flat, ipv4: {ranges: [{subnet: 192.0.2.0/24, "
	for name, spec := range map[string]string{
		"pods":   "mode: Routed, ipv4: {ranges: [{subnet: 10.71.0.0/16}]}",
		"lan":    lan + "start: 192.0.2.100}]}",
		"shop":   lan + "end: 192.0.2.69}]}, namespaceSelector: {matchLabels: {team: shop}}",
		"all":    lan + "start: 192.0.2.70, end: 192.0.2.79}]}, namespaceSelector: {}",
		"closed": lan + "start: 192.0.2.80, end: 192.0.2.89}]}",
		"db":     lan + "start: 192.0.2.90, end: 192.0.2.99}]}, namespaceSelector: {matchLabels: {team: db}}",
	} {
		datastoretest.PutPool(t, datastore.Client{Backend: store}, name, spec)
	}
	task := &Resolver{Client: kubetest.New(t), State: statetest.Synced(t, store)}
	for _, tt := range []struct{ ofNamespace, ofPod, own, want, err string }{
		{"shop", "", "lan", "shop", ""},
		{"shop", "", "pods", "pods", ""},
		{"shop", "lan", "lan", "lan", ""},
		{"", "shop", "lan", "shop", ""},
		{"", "shop", "pods", "pods", `pool "shop" is Flat`},
		{"none", "", "pods", "pods", `there is no pool "none"`},
		{"", "db", "lan", "lan", `pool "db" is not allowed in the namespace`},
		{"", "db", "db", "db", ""},
		{"", "all", "lan", "all", ""},
		{"", "closed", "lan", "lan", `pool "closed" is not allowed in the namespace`},
	} {
		namespace := &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Name: "default", Labels: map[string]string{"team": "shop"},
			Annotations: map[string]string{poolAnnotation: tt.ofNamespace}}}
		if err := task.Namespaces.GetStore().Add(namespace); err != nil {
			t.Fatal(err)
		}
		pod := &metav1.ObjectMeta{Namespace: "default", Name: "web", Annotations: map[string]string{poolAnnotation: tt.ofPod}}
		got, err := task.choosePool(t.Context(), pod, tt.own)
		if got.Pool != tt.want || (err == nil) != (tt.err == "") || err != nil && !strings.Contains(err.Error(), tt.err) {
			t.Errorf("%+v: %s, %v", tt, got.Pool, err)
		}
	}
}

// TestResolvePools: the configuration for a pod without the annotation has the pool of the network, and needs no agent.
func TestResolvePools(t *testing.T) {
	t.Parallel()
	task := &Resolver{Client: kubetest.New(t)}
	if err := task.Namespaces.GetStore().Add(&metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Name: "default"}}); err != nil {
		t.Fatal(err)
	}
	for config, want := range map[string]string{
		`{"plugins":[{"ipam":{"pool":"lan","poolAnnotation":true},"type":"underlay-macvlan"}]}`: `{"plugins":[{"ipam":{"pool":"lan"},"type":"underlay-macvlan"}]}`,
		`{"plugins":[{"type":"tuning"}]}`: `{"plugins":[{"type":"tuning"}]}`,
	} {
		if got, err := task.resolvePools(t.Context(), &metav1.ObjectMeta{Namespace: "default", Name: "web"}, json.RawMessage(config)); err != nil || string(got) != want {
			t.Errorf("%s, %v; want %s", got, err, want)
		}
	}
}
