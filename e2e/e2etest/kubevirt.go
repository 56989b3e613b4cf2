package e2etest

import (
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// MachineInterface is the name that KubeVirt gives the interface of a launcher for a network with the name "red".
const MachineInterface = "podb1f51a511f1"

// corePath is where the API server has pods and namespaces; agents find them under their usual path.
const corePath = "/apis/underlay-test.github.io/v1/"

// KubeVirt writes the objects that KubeVirt would, in the namespace "ns", and attaches their pods as a runtime would.
type KubeVirt struct {
	T   *testing.T
	API *testutil.APIServer
	// pods counts those that were created.
	pods int
}

// kindPaths has the path of each kind of object.
var kindPaths = map[string]string{
	"Pod":                             corePath + "namespaces/ns/pods",
	"Namespace":                       corePath + "namespaces",
	"Event":                           "/apis/events.k8s.io/v1/namespaces/ns/events",
	"IPAMClaim":                       "/apis/k8s.cni.cncf.io/v1alpha1/namespaces/ns/ipamclaims",
	"VirtualMachine":                  "/apis/kubevirt.io/v1/namespaces/ns/virtualmachines",
	"VirtualMachineInstance":          "/apis/kubevirt.io/v1/namespaces/ns/virtualmachineinstances",
	"VirtualMachineInstanceMigration": "/apis/kubevirt.io/v1/namespaces/ns/virtualmachineinstancemigrations",
}

// NewKubeVirt is NewKubernetesCluster with pods, events, IPAMClaims and the resources of KubeVirt.
func NewKubeVirt(t *testing.T, hosts int) (*Cluster, *KubeVirt) {
	t.Helper()
	const definition = `{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
		metadata: {name: %[1]s.%[2]s, annotations: {api-approved.kubernetes.io: "unapproved, testing-only"}},
		spec: {group: %[2]s, scope: %[5]s, names: {kind: %[4]s, plural: %[1]s}, versions: [{name: %[3]s, served: true, storage: true,
			selectableFields: [{jsonPath: .spec.nodeName}], schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true,
			properties: {spec: {type: object, x-kubernetes-preserve-unknown-fields: true, properties: {nodeName: {type: string}}}}}}}]}}`
	var definitions, served []string
	for kind, path := range kindPaths {
		parts, scope := strings.Split(path, "/"), "Namespaced"
		if kind == "Namespace" {
			scope = "Cluster"
		}
		definitions, served = append(definitions, fmt.Sprintf(definition, parts[len(parts)-1], parts[2], parts[3], kind, scope)), append(served, path)
	}
	c, api := newKubernetesCluster(t, hosts, true, func(api *testutil.APIServer) { api.Define(strings.Join(definitions, "\n---\n"), served...) })
	k := &KubeVirt{T: t, API: api}
	k.Create("Namespace", Keys{"metadata": Keys{"name": "ns"}})
	return c, k
}

func (k *KubeVirt) request(method, path, document string) string {
	k.T.Helper()
	out, err := k.API.Request(method, path, document)
	if err != nil {
		k.T.Fatal(err)
	}
	return out
}

// Create creates an object with some keys besides apiVersion and kind, and returns its UID.
func (k *KubeVirt) Create(kind string, keys Keys) (uid string) {
	k.T.Helper()
	version, _, _ := strings.Cut(strings.TrimPrefix(kindPaths[kind], "/apis/"), "/namespaces")
	var created struct{ Metadata struct{ UID string } }
	if err := json.Unmarshal([]byte(k.request("POST", kindPaths[kind], k.encode(Merged(keys, Keys{"apiVersion": version, "kind": kind})))), &created); err != nil {
		k.T.Fatal(err)
	}
	return created.Metadata.UID
}

// Patch merges keys into an object.
func (k *KubeVirt) Patch(kind, name string, keys Keys) {
	k.T.Helper()
	k.request("PATCH", kindPaths[kind]+"/"+name, k.encode(keys))
}

// Delete deletes an object.
func (k *KubeVirt) Delete(kind, name string) {
	k.T.Helper()
	k.request("DELETE", kindPaths[kind]+"/"+name, "")
}

// List returns the objects of a kind in JSON.
func (k *KubeVirt) List(kind string) string {
	k.T.Helper()
	return k.request("GET", kindPaths[kind], "")
}

func (k *KubeVirt) encode(v any) string {
	k.T.Helper()
	text, err := json.Marshal(v)
	if err != nil {
		k.T.Fatal(err)
	}
	return string(text)
}

// Pod is a pod with the interface MachineInterface.
type Pod struct {
	*Attachment
	Name string
	Node *Node
	// Result of the ADD.
	Result *current.Result
	k      *KubeVirt
}

// NewPod creates a pod whose name begins with a prefix, and its container without an interface. selection has
// further keys of its selection of the network.
func (k *KubeVirt) NewPod(m *Node, prefix, conf string, metadata, selection Keys) *Pod {
	k.T.Helper()
	k.pods++
	p := &Pod{Attachment: &Attachment{T: k.T, CNI: m.CNI(Ours), Conf: conf}, Name: fmt.Sprint(prefix, "-", k.pods), Node: m, k: k}
	networks := Keys{"k8s.v1.cni.cncf.io/networks": k.encode([]Keys{Merged(Keys{"name": "lan", "interface": MachineInterface}, selection)})}
	annotations, _ := metadata["annotations"].(Keys)
	uid := k.Create("Pod", Keys{"metadata": Merged(Merged(Keys{"name": p.Name}, metadata), Keys{"annotations": Merged(networks, annotations)}),
		"spec": Keys{"nodeName": m.Name}})
	p.Namespace, p.Runtime = NewContainer(k.T, m.Host, fmt.Sprint("pod", k.pods))
	p.Runtime.IfName = MachineInterface
	p.Runtime.Args = [][2]string{{"IgnoreUnknown", "1"}, {"K8S_POD_NAMESPACE", "ns"}, {"K8S_POD_NAME", p.Name}, {"K8S_POD_UID", uid}}
	return p
}

// TryAdd runs ADD.
func (p *Pod) TryAdd() (err error) {
	if p.Result, err = p.CNI.Add(p.T.Context(), p.Conf, p.Runtime); err != nil {
		return err
	}
	p.Addrs, p.MAC = nil, p.Result.Interfaces[0].Mac
	for _, ip := range p.Result.IPs {
		addr, _ := netip.AddrFromSlice(ip.Address.IP)
		p.Addrs = append(p.Addrs, addr.Unmap())
	}
	return nil
}

// Attach runs ADD, which has to succeed.
func (p *Pod) Attach() *Pod {
	p.T.Helper()
	if err := p.TryAdd(); err != nil {
		p.T.Fatalf("ADD %s: %v", p.Name, err)
	}
	return p
}

// IsActive reports whether the port of a guarded pod sends and receives.
func (p *Pod) IsActive() (bool, error) {
	id := ipam.AttachmentID{Network: "lan", ContainerID: p.Runtime.ContainerID, IfName: p.Runtime.IfName}
	var end *net.Interface
	if err := p.Node.Do(func() (err error) { end, err = net.InterfaceByName(link.HostVethName(id.String())); return err }); err != nil {
		return false, err
	}
	g, err := guard.Open(p.T.Context(), p.Node.RunDir)
	if err != nil {
		return false, err
	}
	defer g.Close()
	return g.IsActive(end.Index)
}

// End runs DEL, and deletes the pod.
func (p *Pod) End() {
	p.T.Helper()
	WantOK(p.T, "DEL "+p.Name, p.CNI.Del(p.T.Context(), p.Conf, p.Runtime))
	p.k.Delete("Pod", p.Name)
}

// Instance is a VirtualMachineInstance whose only card has the bridge binding.
type Instance struct {
	Name, UID string
	k         *KubeVirt
}

// NewInstance creates an instance that has no node yet.
func (k *KubeVirt) NewInstance(name string, annotations Keys) *Instance {
	k.T.Helper()
	return &Instance{Name: name, k: k, UID: k.Create("VirtualMachineInstance", Keys{"metadata": Keys{"name": name, "annotations": annotations},
		"spec": json.RawMessage(`{"domain": {"devices": {"interfaces": [{"name": "red", "bridge": {}}]}},
			"networks": [{"name": "red", "multus": {"networkName": "lan"}}]}`)})}
}

func (i *Instance) launcher(m *Node, conf string, labels, annotations, selection Keys) *Pod {
	i.k.T.Helper()
	return i.k.NewPod(m, "virt-launcher-"+i.Name, conf, Keys{"labels": Merged(Keys{"kubevirt.io/created-by": i.UID}, labels), "annotations": annotations,
		"ownerReferences": []Keys{{"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance", "name": i.Name, "uid": i.UID, "controller": true}}}, selection)
}

// Launcher creates a pod for the start of the instance, without its ADD.
func (i *Instance) Launcher(m *Node, conf string, selection Keys) *Pod {
	i.k.T.Helper()
	return i.launcher(m, conf, nil, nil, selection)
}

// Start attaches a Launcher, and says that the instance runs there.
func (i *Instance) Start(m *Node, conf string, selection Keys) *Pod {
	i.k.T.Helper()
	p := i.Launcher(m, conf, selection).Attach()
	i.setStatus(Keys{"phase": "Running", "nodeName": m.Name})
	return p
}

func (i *Instance) setStatus(status Keys) {
	i.k.T.Helper()
	i.k.Patch("VirtualMachineInstance", i.Name, Keys{"status": status})
}

// Migration is a VirtualMachineInstanceMigration, with the name of its instance.
type Migration struct {
	*Instance
	MigrationUID string
}

// NewMigration creates a migration that has no target yet.
func (i *Instance) NewMigration() *Migration {
	i.k.T.Helper()
	return &Migration{i, i.k.Create("VirtualMachineInstanceMigration", Keys{"metadata": Keys{"name": i.Name, "labels": Keys{"kubevirt.io/vmi-name": i.Name}},
		"spec": Keys{"vmiName": i.Name}, "status": Keys{"phase": "Pending"}})}
}

// Target creates a pod for the migration, without its ADD.
func (g *Migration) Target(m *Node, conf string, selection Keys) *Pod {
	g.k.T.Helper()
	return g.launcher(m, conf, Keys{"kubevirt.io/migrationJobUID": g.MigrationUID}, Keys{"kubevirt.io/migrationJobName": g.Name}, selection)
}

// Succeed says that the guest runs in a target, and deletes the migration.
func (g *Migration) Succeed(target *Pod) {
	g.k.T.Helper()
	g.setStatus(Keys{"nodeName": target.Node.Name, "migrationState": Keys{"migrationUid": g.MigrationUID, "targetNode": target.Node.Name, "targetPod": target.Name,
		"targetNodeDomainReadyTimestamp": "2026-01-01T00:00:00Z", "completed": true}})
	g.Abort()
}

// Abort deletes the migration.
func (g *Migration) Abort() {
	g.k.T.Helper()
	g.k.Delete("VirtualMachineInstanceMigration", g.Name)
}
