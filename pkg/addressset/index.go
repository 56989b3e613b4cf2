package addressset

import (
	"maps"
	"net/netip"
	"slices"
	"sync"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/labels"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
)

// maxCached is how many bytes the texts of all sets take at most. An IPv4 address takes 5.
const maxCached = 32 << 20

// Index has the pods, namespaces and nodes of a cluster, and follows the sets that connected nodes need. It is safe for
// concurrent use.
//
// It need not keep the members of a set: a change of a pod says what leaves and joins the set, and the pods say what it has. So a
// thousand selectors that each select all pods take no more memory than maxCached.
type Index struct {
	// policies is kubepolicy.Policies.In.
	policies func(namespace string) []*kubepolicy.Policy

	mu sync.Mutex
	// pods that have not ended, by namespace and name; onNode has the same by node.
	pods       map[string]map[string]*kubepolicy.Pod
	onNode     groups[*kubepolicy.Pod]
	namespaces map[string]map[string]string // labels
	nodes      map[string]*policy.Node
	networks   map[string]string // by definition, unless it is kubepolicy.DefaultNetwork

	sets map[kubepolicy.SetID]*set
	// within has the same sets by set.group.
	within      groups[*set]
	cached      int                    // bytes of all set.text
	subscribers map[string]*subscriber // by node
}

// groups has values by a name. It has no empty group.
type groups[T comparable] map[string]map[T]struct{}

func (g groups[T]) add(name string, value T) {
	if g[name] == nil {
		g[name] = make(map[T]struct{})
	}
	g[name][value] = struct{}{}
}

func (g groups[T]) remove(name string, value T) {
	if delete(g[name], value); len(g[name]) == 0 {
		delete(g, name)
	}
}

// set is an address set that a node needs.
type set struct {
	kubepolicy.Set
	size   int
	digest uint64
	// text has changes that lead from nothing to the members; nil if it is not cached. It only grows, so subscribers share it.
	text []byte
	// removals is how many members text removes again.
	removals int
	// holders is how many subscribers need the set. followers are those that get its changes.
	holders   int
	followers []*subscriber
}

// The groups that are no namespace.
const anyNamespace, ofNodes = "*", "/nodes"

// group returns the namespace to which the set is limited, or one of the other groups.
func (s *set) group() string {
	switch {
	case s.Nodes != nil:
		return ofNodes
	case s.Namespaces != nil:
		if name, ok := s.Namespaces.RequiresExactMatch(corev1.LabelMetadataName); ok { // the API server sets it
			return name
		}
	case s.Pods != nil:
		return s.Namespace
	}
	return anyNamespace
}

// NewIndex returns an empty Index. policies is kubepolicy.Policies.In.
func NewIndex(policies func(namespace string) []*kubepolicy.Policy) *Index {
	return &Index{policies: policies, pods: make(map[string]map[string]*kubepolicy.Pod), onNode: make(groups[*kubepolicy.Pod]),
		namespaces: make(map[string]map[string]string), nodes: make(map[string]*policy.Node), networks: make(map[string]string),
		sets: make(map[kubepolicy.SetID]*set), within: make(groups[*set]), subscribers: make(map[string]*subscriber)}
}

// SetPod records a pod, which must not change afterwards. It is nil if it was deleted.
func (x *Index) SetPod(namespace, name string, pod *kubepolicy.Pod) {
	if pod != nil && (pod.Ended || pod.HostNetwork || pod.Node == "") {
		pod = nil
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	old := x.pods[namespace][name]
	if old != nil {
		x.onNode.remove(old.Node, old)
		if delete(x.pods[namespace], name); pod == nil && len(x.pods[namespace]) == 0 {
			delete(x.pods, namespace)
		}
	}
	if pod != nil {
		if x.onNode.add(pod.Node, pod); x.pods[namespace] == nil {
			x.pods[namespace] = make(map[string]*kubepolicy.Pod)
		}
		x.pods[namespace][name] = pod
	}
	if old.Equal(pod) {
		return
	}
	for _, s := range x.setsIn(namespace) {
		x.change(s, x.appendPod(nil, s, old), x.appendPod(nil, s, pod))
	}
	if old == nil || pod == nil || old.Node != pod.Node || !maps.Equal(old.Labels, pod.Labels) {
		x.replanFor(old)
		x.replanFor(pod)
	}
}

// PodWith returns the name of the pod of a node and a namespace that has an address on a secondary network; "" if none has.
func (x *Index) PodWith(node, namespace string, addr netip.Addr) (name string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	has := func(i kubepolicy.Interface) bool { return slices.Contains(i.Addresses, addr) }
	for pod := range x.onNode[node] {
		if pod.Name.Namespace == namespace && slices.ContainsFunc(pod.Interfaces, has) {
			name = max(name, pod.Name.Name) // the same at each call, while a pod that is gone still lists it
		}
	}
	return name
}

// SetNamespace records the labels of a namespace, or that it was deleted.
func (x *Index) SetNamespace(name string, labels map[string]string, exists bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if old, existed := x.namespaces[name]; existed == exists && maps.Equal(old, labels) {
		return
	}
	before := make(map[*set]bool)
	for _, s := range x.setsIn(name) {
		before[s] = true
	}
	if x.namespaces[name] = labels; !exists {
		delete(x.namespaces, name)
	}
	for _, s := range x.setsIn(name) {
		if !before[s] {
			x.change(s, nil, x.appendNamespace(nil, s, name))
		}
		delete(before, s)
	}
	for s := range before {
		x.change(s, x.appendNamespace(nil, s, name), nil)
	}
	x.replanIn(name)
}

// SetNode records a Node. It is nil if it was deleted.
func (x *Index) SetNode(name string, node *policy.Node) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for s := range x.within[ofNodes] {
		x.change(s, appendNode(nil, s, x.nodes[name]), appendNode(nil, s, node))
	}
	if x.nodes[name] = node; node == nil {
		delete(x.nodes, name)
	}
}

// SetNetwork records the network of a NetworkAttachmentDefinition, "namespace/name". That of a deleted one is
// kubepolicy.DefaultNetwork.
func (x *Index) SetNetwork(definition, network string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	former := x.networkOf(definition)
	if former == network {
		return
	}
	if x.networks[definition] = network; network == kubepolicy.DefaultNetwork(definition) {
		delete(x.networks, definition)
	}
	for _, s := range x.sets {
		had, has := slices.Contains(s.On, former), slices.Contains(s.On, network)
		if had == has {
			continue
		}
		moved := x.appendAll(nil, s, func(i kubepolicy.Interface) bool { return i.Definition == definition })
		if has {
			x.change(s, nil, moved)
		} else {
			x.change(s, moved, nil)
		}
	}
	x.replanIn("")
}

// PoliciesChanged says that those of a namespace have, or for "" the ClusterNetworkPolicies.
func (x *Index) PoliciesChanged(namespace string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.replanIn(namespace)
}

func (x *Index) networkOf(definition string) string {
	if network, ok := x.networks[definition]; ok {
		return network
	}
	return kubepolicy.DefaultNetwork(definition)
}

// setsIn returns the sets that can have pods of a namespace.
func (x *Index) setsIn(namespace string) (out []*set) {
	for _, group := range []string{namespace, anyNamespace} {
		for s := range x.within[group] {
			if s.InNamespace(namespace, x.namespaces) {
				out = append(out, s)
			}
		}
	}
	return out
}

// counts returns a function that reports whether a set has the addresses of an interface.
func (x *Index) counts(s *set) func(kubepolicy.Interface) bool {
	return func(i kubepolicy.Interface) bool {
		return i.Definition != "" && slices.Contains(s.On, x.networkOf(i.Definition))
	}
}

// appendPod appends the members that a pod gives to a set of its namespace. The pod may be nil.
func (x *Index) appendPod(to []member, s *set, pod *kubepolicy.Pod) []member {
	return appendInterfaces(to, s, pod, x.counts(s))
}

func (x *Index) appendNamespace(to []member, s *set, namespace string) []member {
	for _, pod := range x.pods[namespace] {
		to = x.appendPod(to, s, pod)
	}
	return to
}

// appendAll appends the members of a set. Of secondary networks, it takes the interfaces for which counts is true.
func (x *Index) appendAll(to []member, s *set, counts func(kubepolicy.Interface) bool) []member {
	group, pods := s.group(), x.pods
	if group == ofNodes {
		for _, node := range x.nodes {
			to = appendNode(to, s, node)
		}
		return to
	}
	if group != anyNamespace {
		pods = map[string]map[string]*kubepolicy.Pod{group: x.pods[group]}
	}
	for namespace, pods := range pods {
		if s.InNamespace(namespace, x.namespaces) {
			for _, pod := range pods {
				to = appendInterfaces(to, s, pod, counts)
			}
		}
	}
	return to
}

func appendInterfaces(to []member, s *set, pod *kubepolicy.Pod, counts func(kubepolicy.Interface) bool) []member {
	if pod == nil || !s.Selects(&pod.Pod) {
		return to
	}
	for _, port := range s.PortsOf(&pod.Pod) {
		if s.On == nil {
			to = appendAddresses(to, pod.PrimaryAddresses(), port)
			continue
		}
		for _, i := range pod.Interfaces {
			if counts(i) {
				to = appendAddresses(to, i.Addresses, port)
			}
		}
	}
	return to
}

func appendNode(to []member, s *set, node *policy.Node) []member {
	if node == nil || !s.Nodes.Matches(labels.Set(node.Labels)) {
		return to
	}
	return appendAddresses(to, node.Addresses, 0)
}

func appendAddresses(to []member, addrs []netip.Addr, port uint16) []member {
	for _, addr := range addrs {
		to = append(to, memberOf(addr, port))
	}
	return to
}

// change records that members have left and joined a set, and tells its followers.
func (x *Index) change(s *set, removed, added []member) {
	if slices.Equal(removed, added) {
		return
	}
	u := &Update{ID: s.ID}
	for _, m := range removed {
		s.digest, u.Changes = s.digest-m.hash(), appendChange(u.Changes, m, true)
	}
	for _, m := range added {
		s.digest, u.Changes = s.digest+m.hash(), appendChange(u.Changes, m, false)
	}
	s.size, s.removals = s.size+len(added)-len(removed), s.removals+len(removed)
	if s.text != nil && s.removals <= 16+s.size/8 {
		x.cache(s, append(s.text, u.Changes...))
	} else { // too much of it is history
		x.cache(s, nil)
	}
	for _, to := range s.followers {
		to.enqueue(u)
	}
}

// cache sets the text of a set, and forgets those of others if there is no room.
func (x *Index) cache(s *set, text []byte) {
	x.cached, s.text = x.cached+cap(text)-cap(s.text), text
	if x.cached <= maxCached {
		return
	}
	for _, other := range x.sets {
		if other != s && x.cached > maxCached/2 {
			x.cached, other.text = x.cached-cap(other.text), nil
		}
	}
}

// textOf returns changes that lead from nothing to the members of a set.
func (x *Index) textOf(s *set) []byte {
	if s.text == nil {
		members := x.appendAll(make([]member, 0, s.size), s, x.counts(s))
		text := make([]byte, 0, 5*len(members))
		s.size, s.removals, s.digest = len(members), 0, emptyDigest(s.ID)
		for _, m := range members {
			s.digest, text = s.digest+m.hash(), appendChange(text, m, false)
		}
		x.cache(s, text)
	}
	return s.text
}

// hold returns a set, which the index follows until release was called as often, and its size.
func (x *Index) hold(of kubepolicy.Set) (s *set, size int) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if s = x.sets[of.ID]; s == nil {
		s = &set{Set: of}
		x.sets[s.ID] = s
		x.within.add(s.group(), s)
		x.textOf(s)
	}
	s.holders++
	return s, s.size
}

func (x *Index) release(sets []*set) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, s := range sets {
		if s.holders--; s.holders == 0 {
			x.cache(s, nil)
			x.within.remove(s.group(), s)
			delete(x.sets, s.ID)
		}
	}
}
