package podnetworks

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/kube/kubetest"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// object is one of the API server in the namespace ns, from some time after the ADD has begun.
type object struct {
	resource schema.GroupVersionResource
	yaml     string
	after    time.Duration
}

func (o object) with(old, updated string) object {
	if !strings.Contains(o.yaml, old) {
		panic(o.yaml + " lacks " + old)
	}
	o.yaml = strings.ReplaceAll(o.yaml, old, updated)
	return o
}

func (o object) late() object { o.after = 10 * time.Second; return o }

// The first pod is on this node, n1. The machine runs on n2 and migrates.
var (
	starting = object{resource: kubevirt.InstanceResource, yaml: `{metadata: {name: db, uid: i1, annotations: {}}, status: {}, spec: {
		domain: {devices: {interfaces: [{name: red, bridge: {}}]}}, networks: [{name: red, multus: {}}]}}`}
	running  = starting.with("status: {}", "status: {nodeName: n2}")
	launcher = object{resource: kube.PodResource, yaml: `{metadata: {name: virt-launcher-db-a, uid: a, creationTimestamp: "2026-01-01T00:00:05Z",
		labels: {kubevirt.io/created-by: i1}, annotations: {k8s.v1.cni.cncf.io/networks: '[{"name": "lan", "interface": "podb1f51a511f1"}]'},
		ownerReferences: [{apiVersion: kubevirt.io/v1, kind: VirtualMachineInstance, name: db, uid: i1, controller: true}]}, spec: {nodeName: n1}}`}
	target    = launcher.with("labels: {", "labels: {kubevirt.io/migrationJobUID: m1, ").with("annotations: {", "annotations: {kubevirt.io/migrationJobName: move, ")
	silent    = older(launcher).with("db-b, uid: b", "db-s, uid: s").with("n1", "n2")
	source    = silent.with("annotations: {", `annotations: {`+kubevirt.SourceReadyAnnotation+`: '{"migrations": ["m1"]}', `)
	migration = object{resource: kubevirt.MigrationResource, yaml: `{metadata: {name: move, uid: m1}, spec: {vmiName: db}, status: {phase: Scheduling}}`}
	ordinary  = launcher.with("virt-launcher-db-a", "web")
	claim     = object{resource: kubevirt.ClaimResource, yaml: `{metadata: {name: c}, spec: {network: lan}}`}
	dbClaim   = claim.with("name: c", "name: c, ownerReferences: [{apiVersion: kubevirt.io/v1, kind: VirtualMachine, name: db}]")
)

func older(pod object) object { return pod.with("db-a, uid: a", "db-b, uid: b").with(":05Z", ":01Z") }

func claiming(pod object, name string) object {
	return pod.with(`"name": "lan"`, `"name": "lan", "ipam-claim-reference": "`+name+`"`)
}

func TestOwner(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		objects []object // the first is the pod
		change  func(*client.Interface)
		want    string // the owner, or a part of the error
		refused bool
	}{
		"start":            {objects: []object{launcher, starting}, want: "ns/vm/db machine=ns/db standby=false []"},
		"imported":         {objects: []object{launcher, starting.with("annotations: {}", `annotations: {network.kubevirt.io/addresses: '{"red": ["192.0.2.7"]}'}`)}, want: "[192.0.2.7]"},
		"masquerade":       {objects: []object{launcher, starting.with("bridge", "masquerade")}, change: func(i *client.Interface) { i.NoMachine = "no" }, want: "owner= machine= "},
		"only the name":    {objects: []object{launcher.with("controller: true", "controller: false")}, want: "owner= machine= "},
		"younger rival":    {objects: []object{launcher, starting, older(launcher).with(":01Z", ":09Z")}, want: "ns/vm/db"},
		"ended rival":      {objects: []object{launcher, starting, older(launcher).with("spec:", "status: {phase: Failed}, spec:")}, want: "ns/vm/db"},
		"target":           {objects: []object{target, running, migration, source.late()}, want: "ns/vm/db machine=ns/db standby=true"},
		"arrived target":   {objects: []object{target, running.with("n2", "n1"), source}, want: "standby=false"},
		"silent source":    {objects: []object{target, running, migration, silent}, want: "the agent of node n2"},
		"earlier answer":   {objects: []object{target, running, migration, source.with(`"m1"`, `"m0"`)}, want: "has not acknowledged"},
		"answer elsewhere": {objects: []object{target, running, migration, source.with("n2", "n3")}, want: "has not acknowledged"},

		"claim":           {objects: []object{claiming(ordinary, "c"), claim}, want: "ns/ipamclaim/c machine= "},
		"late claim":      {objects: []object{claiming(launcher, "c"), starting, dbClaim.late()}, want: "ns/ipamclaim/c machine=ns/db"},
		"restored claim":  {objects: []object{claiming(ordinary, "c"), claim.with("spec:", "status: {ips: [192.0.2.8/24]}, spec:")}, want: "[192.0.2.8]"},
		"claim of source": {objects: []object{claiming(target, "new"), running, migration, claiming(source, "c"), dbClaim}, want: "ns/ipamclaim/c machine=ns/db standby=true"},

		"stopped machine":       {objects: []object{launcher}, want: "does not run", refused: true},
		"earlier instance":      {objects: []object{launcher, starting.with("i1", "i2")}, want: "does not run", refused: true},
		"ended instance":        {objects: []object{launcher, starting.with("status: {}", "status: {phase: Succeeded}")}, want: "does not run", refused: true},
		"runs elsewhere":        {objects: []object{launcher, running}, want: "runs on node n2", refused: true},
		"runs here":             {objects: []object{launcher, running.with("n2", "n1"), older(launcher)}, want: "virt-launcher-db-b already", refused: true},
		"starts elsewhere":      {objects: []object{launcher, starting, silent}, want: "virt-launcher-db-s already", refused: true},
		"no label":              {objects: []object{launcher.with("created-by", "other"), starting}, want: "is no launcher", refused: true},
		"unfit network":         {objects: []object{launcher, starting}, change: func(i *client.Interface) { i.NoMachine = "set guard" }, want: "set guard", refused: true},
		"lost MAC":              {objects: []object{launcher, starting.with("bridge", "macAddress: x, bridge")}, change: func(i *client.Interface) { i.DerivesMAC = true }, want: "capabilities", refused: true},
		"misspelt request":      {objects: []object{launcher, starting.with("annotations: {}", `annotations: {network.kubevirt.io/addresses: '{"lan": ["192.0.2.7"]}'}`)}, want: `"lan" is not a name in spec.networks`, refused: true},
		"unfit IPAM":            {objects: []object{target, running, migration, source}, change: func(i *client.Interface) { i.NoMigration = "use a pool" }, want: "use a pool", refused: true},
		"target without owner":  {objects: []object{target.with("controller: true", "controller: false")}, want: "controls it", refused: true},
		"no migration":          {objects: []object{target, running, source}, want: "not under way", refused: true},
		"other migration":       {objects: []object{target, running, migration.with("m1", "m2"), source}, want: "not under way", refused: true},
		"of another machine":    {objects: []object{target, running, migration.with("vmiName: db", "vmiName: web"), source}, want: "not under way", refused: true},
		"ended migration":       {objects: []object{target, running, migration.with("Scheduling", "Failed"), source}, want: "not under way", refused: true},
		"second target":         {objects: []object{target, running, migration, source, older(target).with("n1", "n3")}, want: "virt-launcher-db-b already", refused: true},
		"named target":          {objects: []object{target, running.with("n2", "n2, migrationState: {migrationUid: m1, targetPod: x}"), migration, source}, want: "is the pod x", refused: true},
		"from another cluster":  {objects: []object{target, starting, migration}, want: "runs on no node", refused: true},
		"missing claim":         {objects: []object{claiming(ordinary, "c")}, want: "there is no IPAMClaim", refused: true},
		"claim not allowed":     {objects: []object{claiming(ordinary, "c"), claim}, change: func(i *client.Interface) { i.AllowsClaims = false }, want: "allowPersistentIPs", refused: true},
		"claim without a pool":  {objects: []object{claiming(ordinary, "c"), claim}, change: func(i *client.Interface) { i.HasClusterPool = false }, want: "no IPPool", refused: true},
		"claim of a machine":    {objects: []object{claiming(ordinary, "c"), dbClaim}, want: "belongs to the virtual machine db", refused: true},
		"claim of another":      {objects: []object{claiming(launcher, "c"), starting, dbClaim.with("name: db", "name: web")}, want: "belongs to the virtual machine web", refused: true},
		"claim of a namespace":  {objects: []object{claiming(ordinary, "other/c")}, want: "its own namespace", refused: true},
		"claim of a network":    {objects: []object{claiming(ordinary, "c"), claim.with("lan", "wan")}, want: `for network "wan"`, refused: true},
		"claim of an interface": {objects: []object{claiming(ordinary, "c"), claim.with("lan", "lan, interface: net1")}, want: "for interface net1", refused: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r, pod := resolverWith(t, tt.objects)
				i := client.Interface{Pod: client.Pod{Name: "ns/" + pod}, Name: kubevirt.PodInterface("red"), Network: "lan", AllowsClaims: true, HasClusterPool: true}
				if tt.change != nil {
					tt.change(&i)
				}
				ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
				defer cancel()
				o, err := r.Owner(ctx, i)
				got := fmt.Sprintf("owner=%s machine=%s standby=%v %v", o.Name, o.Machine.Name, o.Machine.Standby, o.Addresses)
				if err != nil {
					got = err.Error()
				}
				synctest.Wait()
				own, _ := r.Events.After(0)
				recorded, err := r.Dynamic.Resource(kube.EventResource).List(t.Context(), metav1.ListOptions{})
				if err != nil || !strings.Contains(got, tt.want) || (len(own) == 1) != tt.refused || len(recorded.Items) != len(own) {
					t.Errorf("got %q with the events %v and %v, %v; want %q", got, own, recorded, err, tt.want)
				}
			})
		})
	}
}

// resolverWith returns a Resolver whose API server has some objects, and the name of the first, which is a pod.
func resolverWith(t *testing.T, objects []object) (_ *Resolver, pod string) {
	r := &Resolver{Client: kubetest.Fake(), Datastore: datastore.Client{Backend: datastoretest.NewFake()},
		Events: event.NewLog(slog.New(slog.DiscardHandler), prometheus.NewRegistry())}
	var first *unstructured.Unstructured
	for _, o := range objects {
		if o.after > 0 {
			timer := time.AfterFunc(o.after, func() { kubetest.Put(t, r.Client, o.resource, o.yaml) })
			t.Cleanup(func() { timer.Stop() })
		} else if u := kubetest.Put(t, r.Client, o.resource, o.yaml); first == nil {
			first = u
		}
	}
	if err := r.Pods.GetStore().Add(first); err != nil {
		t.Fatal(err)
	}
	return r, first.GetName()
}
