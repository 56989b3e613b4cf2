package addressset

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/stream"
	"github.com/underlay-cni/underlay/pkg/stream/streamtest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// cluster is an Index with policies.
type cluster struct {
	*Index
	t *testing.T

	lock     sync.Mutex
	policies map[string][]*kubepolicy.Policy
}

func newCluster(t *testing.T) *cluster {
	c := &cluster{t: t, policies: make(map[string][]*kubepolicy.Policy)}
	c.Index = NewIndex(func(namespace string) []*kubepolicy.Policy {
		c.lock.Lock()
		defer c.lock.Unlock()
		return c.policies[namespace]
	})
	return c
}

// addPolicy adds one of a kind. The rest of its metadata and its spec are YAML.
func (c *cluster) addPolicy(kind, metadata, spec string) *kubepolicy.Policy {
	c.t.Helper()
	u := new(unstructured.Unstructured)
	err := yaml.Unmarshal(fmt.Appendf(nil, "{apiVersion: v1, kind: %s, metadata: {name: p, %s}, spec: %s}", kind, metadata, spec), u)
	o, _ := kubepolicy.Decode(u)
	p := o.(*kubepolicy.Policy)
	if err != nil || p.Err != nil {
		c.t.Fatal(err, p.Err)
	}
	c.lock.Lock()
	c.policies[p.GetNamespace()] = append(c.policies[p.GetNamespace()], p)
	c.lock.Unlock()
	c.PoliciesChanged(p.GetNamespace())
	return p
}

// admit adds a NetworkPolicy for all pods of a namespace, with peers in YAML.
func (c *cluster) admit(namespace string, peers ...string) *kubepolicy.Policy {
	return c.addPolicy("NetworkPolicy", "namespace: "+namespace, "{ingress: [{from: ["+strings.Join(peers, ", ")+"]}]}")
}

const fromWeb = "{podSelector: {matchLabels: {app: web}}}"

func address(n int) netip.Addr {
	return netip.AddrFrom4([4]byte{10, byte(n >> 16), byte(n >> 8), byte(n)})
}

// addPod adds or changes the pod with a number, from which its address follows.
func (c *cluster) addPod(namespace string, n int, node, app string) {
	name := types.NamespacedName{Namespace: namespace, Name: fmt.Sprint(n)}
	c.SetNamespace(namespace, nil, true)
	c.SetPod(namespace, name.Name, &kubepolicy.Pod{Node: node,
		Pod: policy.Pod{Name: name, Labels: map[string]string{"app": app}, Addresses: []netip.Addr{address(n)}}})
}

// agent is a Subscription whose messages the test carries. It needs the clock of synctest.
type agent struct {
	*Subscription
	store policy.SetStore
	// bytes is how many it has received. delivered is called after each message, and may be nil.
	bytes     int
	delivered func()
}

func newAgent() *agent {
	return &agent{Subscription: &Subscription{Config: Config{Changed: func() {}}, sets: make(map[kubepolicy.SetID]*replica),
		kinds: Request{Primary: true, Secondary: true}}}
}

// connect begins a call, and returns when the agent has its sets. end ends the call, and returns its error.
func (a *agent) connect(c *cluster, node datastore.NodeID) (end func() error) {
	ctx, cancel := context.WithCancel(c.t.Context())
	r, ended := &receiver{Subscription: a.Subscription}, make(chan error, 1)
	go func() {
		ended <- c.Serve(ctx, node, r.request(), func(m Message) error {
			text, err := json.Marshal(m)
			if a.bytes += len(text); len(text) > 32<<10 {
				c.t.Errorf("a message has %d bytes", len(text))
			}
			var received Message
			if err = errors.Join(err, json.Unmarshal(text, &received), r.receive(received)); a.delivered != nil {
				a.delivered()
			}
			return err
		})
	}()
	settle()
	return func() error { cancel(); defer a.unfollow(); return <-ended }
}

func settle() { time.Sleep(2 * roundPause); synctest.Wait() }

func wantsOf(store *policy.SetStore, on []string, policies ...*kubepolicy.Policy) (wants []Want) {
	for _, p := range policies {
		for _, s := range p.Scope(on, nil).Sets {
			wants = append(wants, Want{s, store, p.Object})
		}
	}
	return wants
}

func (a *agent) want(policies ...*kubepolicy.Policy) Lack {
	return a.Want(true, true, wantsOf(&a.store, nil, policies...))
}

// membersIn returns those of each set that a store knows, sorted.
func membersIn(store *policy.SetStore) map[string][]string {
	out := make(map[string][]string)
	for _, name := range store.Names() {
		out[name] = nil
	}
	for name, m := range store.All() {
		out[name] = append(out[name], fmt.Sprint(m))
	}
	for _, members := range out {
		slices.Sort(members)
	}
	return out
}

func size(store *policy.SetStore) (n int) {
	for range store.All() {
		n++
	}
	return n
}

// model has the objects of a cluster, and changes them at random.
type model struct {
	*rand.Rand
	replicas   []*cluster
	pods       map[types.NamespacedName]*kubepolicy.Pod
	namespaces map[string]map[string]string
	nodes      map[string]policy.Node
	networks   map[string]string
}

func (m *model) pick(values ...string) string { return values[m.IntN(len(values))] }

// addresses are few, so that pods often have the same.
func (m *model) addresses() (out []netip.Addr) {
	for range m.IntN(3) {
		out = append(out, netip.MustParseAddr(fmt.Sprint(m.pick("10.0.0.", "fd00::"), m.IntN(12))))
	}
	return out
}

func (m *model) step() {
	namespace, gone := m.pick("a", "b", "c"), m.IntN(5) == 0
	var apply func(*cluster)
	switch m.IntN(10) {
	case 0:
		labels := map[string]string{corev1.LabelMetadataName: namespace, "team": m.pick("x", "y")}
		if m.namespaces[namespace] = labels; gone {
			delete(m.namespaces, namespace)
		}
		apply = func(c *cluster) { c.SetNamespace(namespace, labels, !gone) }
	case 1:
		name, node := m.pick("n1", "n2", "n3"), &policy.Node{Labels: map[string]string{"rack": m.pick("1", "2")}, Addresses: m.addresses()}
		if m.nodes[name] = *node; gone {
			delete(m.nodes, name)
			node = nil
		}
		apply = func(c *cluster) { c.SetNode(name, node) }
	case 2:
		definition, network := m.pick("a/lan", "a/dmz"), m.pick("lan", "dmz", "other")
		m.networks[definition] = network
		apply = func(c *cluster) { c.SetNetwork(definition, network) }
	default:
		name := types.NamespacedName{Namespace: namespace, Name: fmt.Sprint(m.IntN(12))}
		pod := &kubepolicy.Pod{Node: m.pick("n1", "n2"), Ended: m.IntN(10) == 0, Pod: policy.Pod{Name: name, HostNetwork: m.IntN(10) == 0,
			Labels: map[string]string{"app": m.pick("web", "db")}, Addresses: m.addresses()}}
		for range m.IntN(3) {
			pod.Ports = append(pod.Ports, corev1.ContainerPort{Name: m.pick("http", "dns"), ContainerPort: 80 + m.Int32N(2)})
			pod.Interfaces = append(pod.Interfaces, kubepolicy.Interface{Definition: m.pick("", "a/lan", "a/dmz"), Addresses: m.addresses()})
		}
		if m.pods[name] = pod; gone {
			delete(m.pods, name)
			pod = nil
		}
		apply = func(c *cluster) { c.SetPod(name.Namespace, name.Name, pod) }
	}
	for _, c := range m.replicas {
		apply(c)
	}
}

// resolve computes sets from all objects.
func (m *model) resolve(wants []Want) map[string][]string {
	out := make(map[string][]string)
	for _, w := range wants {
		var pods []policy.Pod
		for _, from := range m.pods {
			pod := from.Pod
			if pod.Addresses = from.PrimaryAddresses(); w.On != nil {
				pod.Addresses = nil
				for _, i := range from.Interfaces {
					if slices.Contains(w.On, m.networks[i.Definition]) {
						pod.Addresses = append(pod.Addresses, i.Addresses...)
					}
				}
			}
			if !from.Ended {
				pods = append(pods, pod)
			}
		}
		r := policy.NewResolver(m.namespaces, pods)
		r.Nodes = slices.AppendSeq([]policy.Node{}, maps.Values(m.nodes))
		members, _ := r.Members(w.Set.Set)
		var texts []string
		for _, member := range members {
			texts = append(texts, fmt.Sprint(member))
		}
		slices.Sort(texts)
		out[w.Name] = slices.Compact(texts)
	}
	return out
}

// TestModel: after any changes, also those that an agent has missed on its way to another controller, its sets are those that
// policy.Resolver computes from all objects.
func TestModel(t *testing.T) {
	t.Parallel()
	const peers = fromWeb + `, {namespaceSelector: {}}, {namespaceSelector: {matchLabels: {team: x}}, podSelector: {matchLabels: {app: db}}},
		{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: b}}}`
	const spec = `{ingress: [{from: [` + peers + `]}], egress: [{ports: [{port: http}]}, {to: [` + peers + `], ports: [{port: dns}]}]}`
	for seed := range uint64(5) {
		synctest.Test(t, func(t *testing.T) {
			m := &model{Rand: rand.New(rand.NewPCG(seed, 0)), replicas: []*cluster{newCluster(t), newCluster(t)},
				pods: make(map[types.NamespacedName]*kubepolicy.Pod), namespaces: make(map[string]map[string]string),
				nodes: make(map[string]policy.Node), networks: map[string]string{"a/lan": "lan", "a/dmz": "dmz"}}
			subject := &kubepolicy.Pod{Node: "here", Pod: policy.Pod{Name: types.NamespacedName{Namespace: "a", Name: "subject"}}}
			admin := &kubepolicy.Pod{Node: "here", Pod: policy.Pod{Name: types.NamespacedName{Namespace: "admin", Name: "subject"}}}
			m.namespaces["admin"] = nil
			var primary, nodes, multi *kubepolicy.Policy
			for _, c := range m.replicas {
				c.SetNamespace("admin", nil, true)
				c.SetPod("a", "subject", subject)
				c.SetPod("admin", "subject", admin)
				primary = c.addPolicy("NetworkPolicy", "namespace: a", spec)
				multi = c.addPolicy("MultiNetworkPolicy", "namespace: a, annotations: {"+policy.ForAnnotation+": lan}", spec)
				nodes = c.addPolicy(policy.ClusterKind, "uid: u",
					`{tier: Admin, subject: {namespaces: {}}, egress: [{action: Deny, to: [{nodes: {matchLabels: {rack: "1"}}}]}]}`)
			}
			a, secondary := newAgent(), new(policy.SetStore)
			end := a.connect(m.replicas[0], "here")
			for i := range 100 {
				moves := m.IntN(5) == 0
				if moves {
					if err := end(); !errors.Is(err, context.Canceled) {
						t.Fatal(err)
					}
				}
				for range m.IntN(12) {
					m.step()
				}
				if settle(); moves {
					end = a.connect(m.replicas[m.IntN(2)], "here")
				}
				onPrimary, onSecondary := wantsOf(&a.store, nil, primary, nodes), wantsOf(secondary, []string{m.networks["a/lan"]}, multi)
				a.Want(true, true, slices.Concat(onPrimary, onSecondary))
				if diff := cmp.Diff(m.resolve(onPrimary), membersIn(&a.store)) + cmp.Diff(m.resolve(onSecondary), membersIn(secondary)); diff != "" {
					t.Fatalf("seed %d, step %d (-want +got):\n%s", seed, i, diff)
				}
			}
			_ = end()
			for _, c := range m.replicas {
				if len(c.sets)+len(c.within)+len(c.subscribers)+c.cached > 0 {
					t.Errorf("without subscribers, an index has %d sets and %d bytes", len(c.sets), c.cached)
				}
			}
		})
	}
}

// TestOnlyNamedSets: a node gets the sets of the policies that select its pods, from when such a pod is scheduled. It gets nothing
// else, whatever it sends.
func TestOnlyNamedSets(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, a, captured := newCluster(t), newAgent(), newAgent()
		p := c.addPolicy("NetworkPolicy", "namespace: shop", "{podSelector: {matchLabels: {app: db}}, ingress: [{from: ["+fromWeb+"]}]}")
		c.addPod("shop", 1, "n2", "web")
		if a.connect(c, "n1"); len(a.sets) > 0 {
			t.Fatalf("a node without pods has %v", a.sets)
		}
		c.addPod("shop", 2, "n1", "db")
		settle()
		if a.want(p); size(&a.store) != 1 {
			t.Fatalf("the node of the pod has %v", membersIn(&a.store))
		}
		captured.sets[p.Scope(nil, nil).Sets[0].ID] = &replica{members: []member{memberOf(address(1), 0)}} // for its digest
		captured.connect(c, "n2")
		before, other := a.bytes, captured.bytes
		c.addPod("shop", 3, "n2", "cache")
		c.addPod("office", 4, "n2", "web")
		c.addPod("shop", 1, "n2", "web")
		if settle(); a.bytes != before {
			t.Errorf("%d bytes for pods that no policy names", a.bytes-before)
		}
		c.addPod("shop", 5, "n3", "web")
		if settle(); size(&a.store) != 2 || captured.bytes != other || other > len("{}") {
			t.Errorf("the node has %v, and another one has got %d bytes", membersIn(&a.store), captured.bytes)
		}
	})
}

// TestWholeRounds: the compiler sees no half of a set, and no pod between two sets. A set that has not changed is not sent again.
func TestWholeRounds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const pods = 20_000
		c, a := newCluster(t), newAgent()
		for n := range pods {
			c.addPod("shop", n, "n1", "web")
		}
		a.want(c.admit("shop", fromWeb, "{podSelector: {matchLabels: {app: db}}}"))
		seen := make(map[int]bool)
		a.delivered = func() { seen[size(&a.store)] = true }
		end := a.connect(c, "n1")
		for n := range 500 {
			c.addPod("shop", n, "n1", "db")
		}
		settle()
		if want := map[int]bool{0: true, pods: true}; !maps.Equal(seen, want) {
			t.Errorf("the sets have had these numbers of members: %v", seen)
		}
		_, a.bytes = end(), 0
		if a.connect(c, "n1"); a.bytes > 200 || size(&a.store) != pods {
			t.Errorf("the second call has taken %d bytes for %d members", a.bytes, size(&a.store))
		}
	})
}

// TestSlowSubscriber: one that does not read is dropped, while others go on. It has the right sets when it has started again.
func TestSlowSubscriber(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const pods = 2 * maxBacklog / updateSize
		c, slow, fast := newCluster(t), newAgent(), newAgent()
		c.addPod("shop", 0, "n1", "db")
		c.addPod("shop", 1, "n2", "db")
		p, reads := c.admit("shop", fromWeb), make(chan struct{})
		slow.want(p)
		fast.want(p)
		slow.delivered = func() { <-reads }
		end := slow.connect(c, "n1")
		fast.connect(c, "n2")
		for n := range pods {
			if c.addPod("shop", 2+n, "n3", "web"); n%1000 == 0 {
				settle()
			}
		}
		if settle(); len(c.subscribers["n1"].queue) > 0 || size(&fast.store) != pods {
			t.Errorf("%d updates wait for the slow node, and the other has %d members", len(c.subscribers["n1"].queue), size(&fast.store))
		}
		close(reads)
		if err := end(); !errors.Is(err, errSlow) {
			t.Errorf("the call has ended with %v", err)
		}
		end = slow.connect(c, "n1")
		if newAgent().connect(c, "n1"); size(&slow.store) != pods || !errors.Is(end(), errReplaced) {
			t.Errorf("it has %d members afterwards, or keeps two calls", size(&slow.store))
		}
	})
}

// TestHostileSelectors: a namespace whose policies name too many sets or members gets none, and takes little memory. Other
// namespaces on the node and ClusterNetworkPolicies get theirs.
func TestHostileSelectors(t *testing.T) { // not parallel: it measures the heap
	heap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	synctest.Test(t, func(t *testing.T) {
		const pods, each, nodes = 400, 50, 4 // the sets of each node take 17 MB
		c := newCluster(t)
		for n := range pods {
			pod := &kubepolicy.Pod{Node: "far", Pod: policy.Pod{Labels: map[string]string{"app": "web"}}}
			for i := range each {
				pod.Addresses = append(pod.Addresses, netip.AddrFrom16([16]byte{0xfd, 13: byte(n >> 8), 14: byte(n), 15: byte(i)}))
			}
			c.SetPod("shop", fmt.Sprint("far", n), pod)
		}
		selectors := func(first, n int, namespaces string) (peers []string) {
			for i := range n {
				peers = append(peers, fmt.Sprintf("{%spodSelector: {matchExpressions: [{key: k%d, operator: DoesNotExist}]}}", namespaces, first+i))
			}
			return peers
		}
		var hostile []*kubepolicy.Policy
		for i := range nodes { // on each node other sets, each with all pods
			c.addPod(fmt.Sprint("large", i), pods+i, fmt.Sprint("n", i), "db")
			hostile = append(hostile, c.admit(fmt.Sprint("large", i), selectors(100*i, 100, "namespaceSelector: {}, ")...))
		}
		hostile = hostile[:1]
		c.addPod("many", 2*pods, "n0", "db")
		for i := range 3 {
			hostile = append(hostile, c.admit("many", selectors(400*i, 400, "")...))
		}
		c.addPod("shop", 2*pods+1, "n0", "db")
		honest := c.admit("shop", fromWeb)
		admin := c.addPolicy(policy.ClusterKind, "uid: u", "{tier: Admin, subject: {namespaces: {}}, ingress: [{action: Deny, from: "+
			"[{pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: db}}}}]}]}")
		before, a := heap(), newAgent()
		a.connect(c, "n0")
		for i := 1; i < nodes; i++ {
			newAgent().connect(c, datastore.NodeID(fmt.Sprint("n", i)))
		}
		if grown := heap() - before; grown > maxCached+10<<20 {
			t.Errorf("the heap has grown by %d MiB", grown>>20)
		}
		lack := a.want(append(hostile, honest, admin)...)
		refused := make(map[string]bool)
		for _, p := range lack.Refused {
			refused[p.GetNamespace()] = true
		}
		if !maps.Equal(refused, map[string]bool{"large0": true, "many": true}) || len(lack.Unknown) > 0 || size(&a.store) != pods*each+nodes+2 {
			t.Errorf("refused: %v; unknown: %d; members: %d", refused, len(lack.Unknown), size(&a.store))
		}
	})
}

// TestWaiting: the tables wait for a set while a controller answers, but not for long, and not at all without one. Known sets stay
// then, also for the next agent.
func TestWaiting(t *testing.T) {
	t.Parallel()
	c, server, release := newCluster(t), streamtest.NewServer(t), make(chan struct{})
	stream.Handle(server.Server, Method, func(ctx context.Context, node datastore.NodeID, q Request, send func(Message) error) error {
		select {
		case <-release:
		case <-ctx.Done():
		}
		return c.Serve(ctx, node, q, send)
	})
	c.addPod("shop", 1, "n1", "web")
	known, unknown := c.admit("shop", fromWeb), c.admit("office", fromWeb)
	ctx, stop := context.WithCancel(t.Context())
	conf := Config{Controller: streamtest.Connect(t, "n1", server), File: filepath.Join(t.TempDir(), "sets"), Changed: func() {},
		Log: slog.New(slog.DiscardHandler)}
	a := &agent{Subscription: NewSubscription(ctx, conf)}
	if lack := a.want(known); !lack.Wait {
		t.Errorf("with a controller, the tables do not wait: %+v", lack)
	}
	testutil.Eventually(t, "the end of the wait", func() bool { lack := a.want(known); return !lack.Wait && len(lack.Unknown) == 1 })
	close(release)
	testutil.Eventually(t, "the set", func() bool { return size(&a.store) == 1 && len(a.want(known).Unknown) == 0 })
	testutil.Eventually(t, "the file", func() bool { text, _ := os.ReadFile(conf.File); return len(text) > len("{}") })

	server.Stop()
	testutil.Eventually(t, "a stale set", func() bool { return len(a.want(known).Stale) == 1 && conf.Controller.Err() != nil })
	stop()
	for i, a := range []*agent{a, {Subscription: NewSubscription(t.Context(), conf)}} {
		if lack := a.want(known, unknown); lack.Wait || !slices.Equal(lack.Unknown, []policy.Object{unknown.Object}) || size(&a.store) != 1 {
			t.Errorf("without a controller, agent %d lacks %+v, and has %v", i, lack, membersIn(&a.store))
		}
	}
}

// TestControllerIsAhead: a set stays while the agent has its policy, which the controller may lose first.
func TestControllerIsAhead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, a := newCluster(t), newAgent()
		c.addPod("shop", 1, "n1", "web")
		p := c.admit("shop", fromWeb)
		a.want(p)
		a.connect(c, "n1")
		clear(c.policies)
		c.PoliciesChanged("shop")
		if settle(); len(a.want(p).Unknown) > 0 || size(&a.store) != 1 || len(c.sets) > 0 {
			t.Errorf("the agent has %v, and the controller %d sets", membersIn(&a.store), len(c.sets))
		}
		if a.want(); len(a.sets)+len(a.store.Names()) > 0 {
			t.Errorf("without the policy, the agent has %v", a.sets)
		}
	})
}

// FuzzChanges: any text is refused, or says what its own encoding says.
func FuzzChanges(f *testing.F) {
	f.Add(appendChange(appendChange(nil, memberOf(address(1), 0), false), memberOf(netip.IPv6Loopback(), 80), true))
	f.Add([]byte{hasPort, 10, 0, 0, 1, 0})
	f.Fuzz(func(t *testing.T, text []byte) {
		added, removed, err := parseChanges(text)
		if err != nil {
			return
		}
		var again []byte
		for i, m := range slices.Concat(added, removed) {
			again = appendChange(again, m, i >= len(added))
		}
		if a, r, err := parseChanges(again); err != nil || !slices.Equal(a, added) || !slices.Equal(r, removed) {
			t.Errorf("%x has become %x: %v", text, again, err)
		}
	})
}

// TestTwoPods: the address of a virtual machine stays in a set through a live migration, until the last pod that the set selects has
// ended or is deleted.
func TestTwoPods(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, a := newCluster(t), newAgent()
		p := c.admit("shop", fromWeb)
		c.addPod("shop", 1, "n3", "db")
		a.connect(c, "n3")
		a.want(p)
		for i, step := range []struct {
			node, app string
			ended     bool
			want      int
		}{
			{"n1", "web", false, 1}, {"n2", "web", false, 1}, {"n1", "web", true, 1}, {"n1", "", false, 1}, // there
			{"n1", "other", false, 1}, {"n1", "", false, 1}, // aborted
			{"n1", "other", false, 1}, {"n2", "", false, 0}, // back, to a pod with other labels
		} {
			pod := &kubepolicy.Pod{Node: step.node, Ended: step.ended, Pod: policy.Pod{Name: types.NamespacedName{Namespace: "shop", Name: step.node},
				Labels: map[string]string{"app": step.app}, Addresses: []netip.Addr{address(2)}}}
			if step.app == "" {
				pod = nil
			}
			c.SetPod("shop", step.node, pod)
			if settle(); size(&a.store) != step.want {
				t.Errorf("step %d: %v, want %d members", i, membersIn(&a.store), step.want)
			}
		}
	})
}
