package kubernetes_test

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/uuid"
	clientv3 "go.etcd.io/etcd/client/v3"
	appsv1 "k8s.io/api/apps/v1"
	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/intstr"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// The fake cluster has apps of 30 pods, ten to a namespace, each with a Service. The pods of an app are on different nodes. The
// policy of an app admits the app before it, and lets it reach the one after it. That of a namespace admits all pods of the
// namespaces of team 0, which are a tenth of the cluster. Each pod holds a block of one of the pools.
const (
	podsPerApp, appsPerNamespace, teams = 30, 10, 10
	appPort                             = 8080
	fakePrefix                          = "fake-"
)

// The pools, and the networks of the same names.
const (
	// primary is guarded. The addresses before its range are for pods that the parts of the test make up.
	primary      = "lan"
	full         = "full"
	fresh        = "fresh"
	smallSegment = "small"
	largeSegment = "large"
)

// pool is a flat pool with a network.
type pool struct {
	name   string
	subnet netip.Prefix
	// first begins a range of size addresses, of which fake nodes hold used.
	first      netip.Addr
	size, used int
	vni        int
	// firstPod has the first block.
	firstPod int
}

func newPools(s size) []*pool {
	in := func(name, subnet string, skip, size, used, vni int) *pool {
		p := netip.MustParsePrefix(subnet)
		return &pool{name: name, subnet: p, first: plus(p.Addr(), skip), size: size, used: used, vni: vni}
	}
	usable := 1<<(32-s.poolBits) - 2
	used := (usable*99 + 99) / 100
	pools := []*pool{
		in(primary, "10.128.0.0/14", 4096, 250000, max(s.pods-used-s.smallSegment-s.largeSegment, s.pods/10), 0),
		in(smallSegment, "10.1.0.0/16", 1, 65534, s.smallSegment, 5001),
		in(largeSegment, "10.2.0.0/16", 1, 65534, s.largeSegment, 5002),
		in(full, fmt.Sprint("10.3.0.0/", s.poolBits), 1, usable, used, 0),
		in(fresh, "10.4.0.0/24", 1, 254, 0, 0),
	}
	for i, p := range pools[1:] {
		p.firstPod = pools[i].firstPod + pools[i].used
	}
	return pools
}

// address returns that of the i-th block. A prime spreads them over the range, as random claims do.
func (p *pool) address(i int) netip.Addr { return plus(p.first, i*1000003%p.size) }

func plus(a netip.Addr, n int) netip.Addr {
	return netip.AddrFrom4([4]byte(binary.BigEndian.AppendUint32(nil, binary.BigEndian.Uint32(a.AsSlice())+uint32(n))))
}

// writeFakes fills etcd. Through the API server, that would take 6 ms for each object.
func (c *cluster) writeFakes(t *testing.T) {
	c.pools = make(map[string]*pool)
	blocks := 0
	for _, p := range newPools(c.size) {
		c.pools[p.name] = p
		c.put(t, p.objects(t)...)
		var ops []clientv3.Op
		for i := range p.used {
			ops = append(ops, c.block(p, i, 0))
			if n := p.firstPod + i; n < c.pods {
				ops = append(ops, stored(c.fakePod(n, p.address(i))))
			}
		}
		c.put(t, ops...)
		blocks += p.used
	}
	report(t, "blocks", blocks)
	var ops []clientv3.Op
	for i := range c.nodes {
		c.clients = append(c.clients, stream.NewClient(datastore.NodeID(fakeName(i))))
		ops = append(append(ops, c.heartbeat(i, 1)...), c.endpoint(i))
	}
	for app := range c.apps() {
		ops = append(ops, appObjects(app)...)
	}
	c.put(t, ops...)
}

// put writes to etcd, which takes 128 operations in a transaction.
func (c *cluster) put(t *testing.T, ops ...clientv3.Op) {
	t.Helper()
	for part := range slices.Chunk(ops, 128) {
		_, err := c.etcd.Txn(t.Context()).Then(part...).Commit()
		must(t, err)
	}
}

func encode(o any) []byte {
	text, err := json.Marshal(o)
	if err != nil {
		panic(err) // the values are objects of the API
	}
	return text
}

// stored returns the write of an object of Kubernetes, with the key and the encoding of the API server.
func stored(o interface {
	metav1.Object
	Marshal() ([]byte, error)
}) clientv3.Op {
	var folder, version string
	switch o.(type) {
	case *corev1.Pod:
		folder, version = "pods", "v1"
	case *corev1.Node:
		folder, version = "minions", "v1"
	case *corev1.Namespace:
		folder, version = "namespaces", "v1"
	case *corev1.Service:
		folder, version = "services/specs", "v1"
	case *appsv1.StatefulSet:
		folder, version = "statefulsets", "apps/v1"
	case *coordinationv1.Lease:
		folder, version = "leases", "coordination.k8s.io/v1"
	case *networkingv1.IPAddress:
		folder, version = "ipaddresses", "networking.k8s.io/v1"
	case *networkingv1.NetworkPolicy:
		folder, version = "networkpolicies", "networking.k8s.io/v1"
	}
	_, kind, _ := strings.Cut(fmt.Sprintf("%T", o), ".")
	raw, _ := o.Marshal() // generated code, which does not fail
	raw, _ = (&runtime.Unknown{TypeMeta: runtime.TypeMeta{APIVersion: version, Kind: kind}, Raw: raw}).Marshal()
	return clientv3.OpPut("/registry/"+folder+"/"+strings.TrimPrefix(o.GetNamespace()+"/"+o.GetName(), "/"), "k8s\x00"+string(raw))
}

// folderOf returns how the keys of one of our kinds begin.
func folderOf(kind datastore.Kind) string {
	return "/registry/" + v1alpha1.Group + "/" + kind.Resource() + "/"
}

// custom is stored for our kinds. status may be nil. The API server adds defaults when it reads.
func custom(kind datastore.Kind, m metav1.ObjectMeta, spec, status any) clientv3.Op {
	m.Generation = 1
	o := map[string]any{"apiVersion": v1alpha1.GroupVersion.String(), "kind": kind, "metadata": m, "spec": spec}
	if status != nil {
		o["status"] = status
	}
	return clientv3.OpPut(folderOf(kind)+m.Name, string(encode(o)))
}

func uid(name string) types.UID { return types.UID(uuid.NewMD5(uuid.Nil, []byte(name)).String()) }

func metadata(namespace, name string, labels map[string]string) metav1.ObjectMeta {
	return metav1.ObjectMeta{Namespace: namespace, Name: name, UID: uid(namespace + name), Labels: labels, CreationTimestamp: metav1.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)}
}

// objects returns the IPPool and the Network.
func (p *pool) objects(t *testing.T) []clientv3.Op {
	spec := func(format string, args ...any) json.RawMessage {
		text, err := yaml.YAMLToJSON(fmt.Appendf(nil, "{"+format+"}", args...))
		must(t, err)
		return text
	}
	router, link := "", "type: Macvlan, macvlan: {parent: eth1}"
	switch {
	case p.name == primary:
		router, link = fmt.Sprint(", gateway: ", p.subnet.Addr().Next()), link+", guard: {}"
	case p.vni != 0:
		link = fmt.Sprintf("type: Segment, segment: {parent: eth1, vni: %d}", p.vni)
	}
	network := metadata("", p.name, nil)
	network.UID = uid("network " + p.name)
	return []clientv3.Op{
		custom(datastore.PoolKind, metadata("", p.name, nil),
			spec("ipv4: {ranges: [{subnet: %s, start: %s, end: %s%s}]}", p.subnet, p.first, plus(p.first, p.size-1), router), nil),
		custom(datastore.NetworkKind, network, spec("%s, ipam: {pool: %s}", link, p.name), nil),
	}
}

func mac(a netip.Addr, generation int) string {
	b := a.As4()
	return fmt.Sprintf("02:%02x:%02x:%02x:%02x:%02x", generation, b[0], b[1], b[2], b[3])
}

// block returns the i-th block of a pool. Each generation has another MAC address.
func (c *cluster) block(p *pool, i, generation int) clientv3.Op {
	cidr, n := netip.PrefixFrom(p.address(i), 32), p.firstPod+i
	m := metadata("", datastore.BlockName(p.name, cidr), map[string]string{v1alpha1.PoolLabel: p.name})
	m.Finalizers = []string{v1alpha1.Group + "/in-use"}
	m.Annotations = map[string]string{v1alpha1.Group + "/created-version": "1", v1alpha1.Group + "/previous-version": "1"}
	node, namespace := fakeName(n%c.nodes), namespaceOf(n/podsPerApp)
	return custom(datastore.BlockKind, m, v1alpha1.IPBlockSpec{Pool: v1alpha1.Name(p.name), PoolUID: string(uid(p.name)), CIDR: v1alpha1.CIDR(cidr.String()),
		Node: node, Ledger: string(uid(node)), Owner: namespace + "/" + podName(n), Namespace: namespace, InUse: true, MAC: v1alpha1.MAC(mac(cidr.Addr(), generation))}, nil)
}

func fakeName(i int) string { return fmt.Sprintf("%s%04d", fakePrefix, i) }

// fakeAddress is behind the gateway, so that no host needs a neighbour entry for it.
func fakeAddress(i int) netip.Addr { return plus(netip.MustParseAddr("172.16.0.1"), i) }

func newNode(name string, address netip.Addr) *corev1.Node {
	n := &corev1.Node{ObjectMeta: metadata("", name, map[string]string{corev1.LabelHostname: name, corev1.LabelOSStable: "linux"})}
	n.Status.Addresses = []corev1.NodeAddress{{Type: corev1.NodeInternalIP, Address: address.String()}}
	n.Status.Conditions = []corev1.NodeCondition{{Type: corev1.NodeReady, Status: corev1.ConditionTrue, Reason: "KubeletReady", LastHeartbeatTime: metav1.Now()}}
	for i := range 15 { // most of the 3 kB of a Node
		image := fmt.Sprint("registry.test/image-", i)
		n.Status.Images = append(n.Status.Images, corev1.ContainerImage{Names: []string{image + "@sha256:" + strings.Repeat("ab", 32), image + ":1"}, SizeBytes: 1e8})
	}
	return n
}

// ofNode returns the metadata of an object that belongs to a fake node.
func ofNode(kind datastore.Kind, i int) metav1.ObjectMeta {
	m := metadata("", fakeName(i), nil)
	m.OwnerReferences = []metav1.OwnerReference{{APIVersion: "v1", Kind: "Node", Name: m.Name, UID: m.UID}}
	m.UID = uid(string(kind) + m.Name)
	return m
}

// endpoint returns the NodeEndpoint of a fake node, which is in both segments.
func (c *cluster) endpoint(i int) clientv3.Op {
	spec := datastore.NodeSpec{Hostname: fakeName(i), Addresses: []netip.Addr{fakeAddress(i)}}
	for _, name := range []string{smallSegment, largeSegment} {
		spec.Segments = append(spec.Segments, datastore.VTEP{VNI: c.pools[name].vni, Address: fakeAddress(i), Port: ipam.DefaultVXLANPort})
	}
	return custom(datastore.NodeKind, ofNode(datastore.NodeKind, i), spec, nil)
}

// heartbeat returns the objects that a fake node writes while it lives: its Node, its Lease and its NodeState.
func (c *cluster) heartbeat(i int, epoch int64) []clientv3.Op {
	name, now := fakeName(i), metav1.NowMicro()
	lease := &coordinationv1.Lease{ObjectMeta: metadata("underlay", "node."+name, nil),
		Spec: coordinationv1.LeaseSpec{HolderIdentity: &name, LeaseDurationSeconds: new(int32(3600)), AcquireTime: &now, RenewTime: &now}}
	lease.Annotations = map[string]string{v1alpha1.Group + "/session": "node/" + name}
	status := v1alpha1.NodeStateStatus{Hostname: name, PublicKey: c.clients[i].PublicKey()}
	for _, network := range []v1alpha1.Name{primary, full, fresh, smallSegment, largeSegment} {
		status.Networks = append(status.Networks, v1alpha1.NodeNetwork{Name: network, ObservedGeneration: 1, Ready: true})
	}
	return []clientv3.Op{stored(newNode(name, fakeAddress(i))), stored(lease),
		custom(datastore.NodeStateKind, ofNode(datastore.NodeStateKind, i), v1alpha1.NodeStateSpec{Epoch: epoch}, status)}
}

func (c *cluster) apps() int     { return c.pods / podsPerApp }
func appName(app int) string     { return fmt.Sprint("app-", app) }
func namespaceOf(app int) string { return fmt.Sprint("ns-", app/appsPerNamespace) }
func podName(i int) string       { return fmt.Sprintf("%s-7bc84c9d5-%d", appName(i/podsPerApp), i) }

// nextApp returns the app that is some steps after another one in their namespace.
func nextApp(app, steps int) int { return app - app%appsPerNamespace + (app+steps)%appsPerNamespace }

// newPod returns a pod of an app. It has a fifth of the usual size, so that the API server fits into memory with 150,000.
func newPod(app int, name string) *corev1.Pod {
	p := &corev1.Pod{ObjectMeta: metadata(namespaceOf(app), name, map[string]string{"app": appName(app), "pod-template-hash": "7bc84c9d5", "tier": "web"})}
	set := appName(app) + "-7bc84c9d5"
	p.OwnerReferences = []metav1.OwnerReference{{APIVersion: "apps/v1", Kind: "ReplicaSet", Name: set, UID: uid(set), Controller: new(true)}}
	p.Spec.Containers = []corev1.Container{{Name: "app", Image: "registry.test/app:1", Ports: []corev1.ContainerPort{{Name: "http", ContainerPort: appPort}}}}
	return p
}

func running(address netip.Addr) corev1.PodStatus {
	return corev1.PodStatus{Phase: corev1.PodRunning, PodIP: address.String(), PodIPs: []corev1.PodIP{{IP: address.String()}},
		Conditions: []corev1.PodCondition{{Type: corev1.PodReady, Status: corev1.ConditionTrue}}}
}

func (c *cluster) fakePod(i int, address netip.Addr) *corev1.Pod {
	p := newPod(i/podsPerApp, podName(i))
	p.Spec.NodeName, p.Status = fakeName(i%c.nodes), running(address)
	return p
}

// policiesOf returns the policies that select the pods of an app: its own, and that of its namespace.
func policiesOf(app int) (own, ofNamespace *networkingv1.NetworkPolicy) {
	selector := func(key, value string) *metav1.LabelSelector {
		return &metav1.LabelSelector{MatchLabels: map[string]string{key: value}}
	}
	peer := func(steps int) []networkingv1.NetworkPolicyPeer {
		return []networkingv1.NetworkPolicyPeer{{PodSelector: selector("app", appName(nextApp(app, steps)))}}
	}
	port := func(number int32) []networkingv1.NetworkPolicyPort {
		return []networkingv1.NetworkPolicyPort{{Protocol: new(corev1.ProtocolTCP), Port: new(intstr.FromInt32(number))}}
	}
	own = &networkingv1.NetworkPolicy{ObjectMeta: metadata(namespaceOf(app), appName(app), nil), Spec: networkingv1.NetworkPolicySpec{
		PodSelector: *selector("app", appName(app)), PolicyTypes: []networkingv1.PolicyType{"Ingress", "Egress"},
		Ingress: []networkingv1.NetworkPolicyIngressRule{{Ports: port(appPort), From: peer(appsPerNamespace - 1)}},
		Egress:  []networkingv1.NetworkPolicyEgressRule{{Ports: port(appPort), To: peer(1)}}}}
	ofNamespace = &networkingv1.NetworkPolicy{ObjectMeta: metadata(namespaceOf(app), "monitoring", nil), Spec: networkingv1.NetworkPolicySpec{
		PolicyTypes: []networkingv1.PolicyType{"Ingress"},
		Ingress:     []networkingv1.NetworkPolicyIngressRule{{Ports: port(9090), From: []networkingv1.NetworkPolicyPeer{{NamespaceSelector: selector("team", "0")}}}}}}
	return own, ofNamespace
}

// appObjects returns all objects of an app but its pods, and with the first app of a namespace those of that.
func appObjects(app int) []clientv3.Op {
	namespace, name, address := namespaceOf(app), appName(app), plus(netip.MustParseAddr("10.96.1.0"), app).String()
	own, ofNamespace := policiesOf(app)
	ops := []clientv3.Op{
		stored(own),
		stored(&corev1.Service{ObjectMeta: metadata(namespace, name, nil), Spec: corev1.ServiceSpec{Selector: map[string]string{"app": name},
			ClusterIP: address, ClusterIPs: []string{address}, IPFamilies: []corev1.IPFamily{"IPv4"}, Ports: []corev1.ServicePort{{Port: appPort}}}}),
		stored(&networkingv1.IPAddress{
			ObjectMeta: metadata("", address, map[string]string{networkingv1.LabelIPAddressFamily: "IPv4", networkingv1.LabelManagedBy: "ipallocator.k8s.io"}),
			Spec:       networkingv1.IPAddressSpec{ParentRef: &networkingv1.ParentReference{Resource: "services", Namespace: namespace, Name: name}}}),
	}
	if app%appsPerNamespace == 0 {
		labels := map[string]string{corev1.LabelMetadataName: namespace, "team": fmt.Sprint(app / appsPerNamespace % teams)}
		ops = append(ops, stored(ofNamespace), stored(&corev1.Namespace{ObjectMeta: metadata("", namespace, labels)}))
	}
	return ops
}
