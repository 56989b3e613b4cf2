package kubepolicy

import (
	"runtime"
	"testing"

	"github.com/google/go-cmp/cmp"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"sigs.k8s.io/yaml"
)

// An empty selector or rule allows everything, and a missing one nothing.
const storedPolicy = `
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: shop, name: web, uid: u1, resourceVersion: "7"}
spec:
  podSelector: {matchLabels: {app: web}}
  policyTypes: [Ingress, Egress]
  ingress:
  - from: [{podSelector: {}}, {namespaceSelector: {}, podSelector: {matchLabels: {app: front}}}]
    ports: [{port: http}, {protocol: UDP, port: 53, endPort: 54}]
  - {}
  egress:
  - to: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}, {podSelector: {matchLabels: {app: db}}}]
`

func newStored(t *testing.T, pack bool) *stored {
	var u unstructured.Unstructured
	if err := yaml.Unmarshal([]byte(storedPolicy), &u); err != nil {
		t.Fatal(err)
	}
	o, err := toStored(&u, pack)
	if err != nil {
		t.Fatal(err)
	}
	return o.(*stored)
}

func TestPackedPolicy(t *testing.T) {
	s := newStored(t, true)
	kept := s.policy()
	if diff := cmp.Diff(newStored(t, false).policy().Object, kept.Object); diff != "" {
		t.Errorf("the policy has changed (-whole +packed):\n%s", diff)
	}
	if runtime.GC(); s.policy() != kept {
		t.Error("a policy that is kept has another pointer, so it is compiled again")
	}
}

func TestPackedMemory(t *testing.T) {
	heap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.GC() // for pools
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	size := func(pack bool) int {
		all, before := make([]*stored, 1000), heap()
		for i := range all {
			all[i] = newStored(t, pack)
			all[i].policy() // a pod of its namespace was on the node
		}
		defer runtime.KeepAlive(all)
		return (heap() - before) / len(all)
	}
	whole, packed := size(false), size(true)
	if t.Logf("a policy takes %d bytes, and %d packed", whole, packed); packed > whole/3 {
		t.Error("want at most a third")
	}
}
