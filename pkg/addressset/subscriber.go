package addressset

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
)

// Limits of what the NetworkPolicies on a node may name, so that no tenant takes the memory of controllers or agents. A namespace
// that exceeds one gets no sets there. ClusterNetworkPolicies have no limits.
const (
	maxNamespaceSets, maxNodeSets       = 1000, 3000
	maxNamespaceMembers, maxNodeMembers = 1_000_000, 2_000_000
)

const (
	// maxMessage is how many bytes of changes a message has. Thousands of subscribers may each have one under way.
	maxMessage = 8 << 10
	// updateSize is how many bytes an Update counts, beside its changes.
	updateSize = 64
	// maxBacklog is how many bytes of updates may wait for a subscriber. They are shared with all others.
	maxBacklog = 256 << 10
	// roundPause is the time in which changes gather after a round.
	roundPause = 100 * time.Millisecond
	// planInterval is how often the limits are checked, since sets grow and shrink.
	planInterval = 5 * time.Minute
)

var (
	errSlow     = errors.New("the agent has not kept up with the changes of its address sets")
	errReplaced = errors.New("the node has asked for its address sets again")
)

// subscriber is the call of a node.
type subscriber struct {
	node    string
	request Request
	drop    context.CancelCauseFunc
	// replan says that the node may need other sets, and changed that the queue has updates.
	replan, changed chan struct{}

	// The lock of the Index protects these.
	queue   []*Update
	backlog int

	// held are the sets that the subscriber holds, and followed those of them whose changes it gets.
	held, followed []*set
	refused        []string
}

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func (to *subscriber) enqueue(u *Update) {
	if to.backlog += updateSize + len(u.Changes); to.backlog > maxBacklog {
		to.queue = nil
		to.drop(errSlow)
		return
	}
	to.queue = append(to.queue, u)
	signal(to.changed)
}

// replanFor has the sets of the node of a pod chosen again. The pod may be nil.
func (x *Index) replanFor(pod *kubepolicy.Pod) {
	if pod != nil && x.subscribers[pod.Node] != nil {
		signal(x.subscribers[pod.Node].replan)
	}
}

// replanIn is replanFor for all pods of a namespace, or for "" of the cluster.
func (x *Index) replanIn(namespace string) {
	for _, pod := range x.pods[namespace] {
		x.replanFor(pod)
	}
	if namespace == "" {
		for _, to := range x.subscribers {
			signal(to.replan)
		}
	}
}

// Serve is the handler of Method. Call it only when the Index has all objects. A node has one call: the next ends it.
func (x *Index) Serve(ctx context.Context, node datastore.NodeID, request Request, send func(Message) error) error {
	ctx, drop := context.WithCancelCause(ctx)
	defer drop(nil)
	to := &subscriber{node: string(node), request: request, drop: drop, replan: make(chan struct{}, 1), changed: make(chan struct{}, 1)}
	x.subscribe(to)
	defer x.unsubscribe(to)
	limits := time.NewTicker(planInterval)
	defer limits.Stop()
	for first, replan := true, true; ; first = false {
		if err := x.round(ctx, to, &round{send: send, due: first}, replan); err != nil {
			return err
		}
		to.request.Digests, replan = nil, true
		for pause, changed := time.After(roundPause), (chan struct{})(nil); ; {
			select {
			case <-pause:
				changed = to.changed
				continue
			case <-changed:
				replan = false
			case <-to.replan: // an ADD may wait
			case <-limits.C:
			case <-ctx.Done():
				return context.Cause(ctx)
			}
			break
		}
	}
}

func (x *Index) subscribe(to *subscriber) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if former := x.subscribers[to.node]; former != nil {
		former.drop(errReplaced)
	}
	x.subscribers[to.node] = to
}

func (x *Index) unsubscribe(to *subscriber) {
	for _, s := range to.followed {
		x.unfollow(to, s)
	}
	x.release(to.held)
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.subscribers[to.node] == to {
		delete(x.subscribers, to.node)
	}
}

// round sends what has happened since the last one. replan: the node may need other sets.
func (x *Index) round(ctx context.Context, to *subscriber, r *round, replan bool) error {
	if replan {
		wanted, refused := x.plan(ctx, to)
		r.due, to.refused = r.due || !slices.Equal(refused, to.refused), refused
		to.followed = slices.DeleteFunc(to.followed, func(s *set) bool {
			ends := !wanted[s]
			if delete(wanted, s); ends {
				x.unfollow(to, s)
				r.add(Update{ID: s.ID, Step: End})
			}
			return ends
		})
		for s := range wanted {
			if r.err == nil && ctx.Err() == nil {
				r.add(x.follow(to, s))
			}
		}
	}
	x.mu.Lock()
	queue, dropped := to.queue, context.Cause(ctx)
	to.queue, to.backlog = nil, 0
	x.mu.Unlock()
	if dropped != nil { // the round is not complete
		return dropped
	}
	for _, u := range queue {
		r.add(*u)
	}
	if r.due {
		r.flush(Message{Refused: to.refused})
	}
	return r.err
}

// follow returns the update with which a subscriber has a set as it is now. Later changes go to its queue.
func (x *Index) follow(to *subscriber, s *set) Update {
	x.mu.Lock()
	defer x.mu.Unlock()
	to.followed, s.followers = append(to.followed, s), append(s.followers, to)
	if slices.Contains(to.request.Digests, s.digest) {
		return Update{ID: s.ID, Step: Resume}
	}
	return Update{ID: s.ID, Step: Begin, Changes: x.textOf(s)}
}

func (x *Index) unfollow(to *subscriber, s *set) {
	x.mu.Lock()
	defer x.mu.Unlock()
	i := slices.Index(s.followers, to)
	s.followers = slices.Delete(s.followers, i, i+1)
}

// plan returns the sets that a subscriber gets, and the namespaces that exceed a limit, sorted. Those with few sets come first.
// The subscriber also holds the sets by which a namespace was found to have too many members, so that they are counted once.
func (x *Index) plan(ctx context.Context, to *subscriber) (wanted map[*set]bool, refused []string) {
	needs, former := x.needs(to), to.held
	defer x.release(former)
	to.held, wanted = nil, make(map[*set]bool)
	nodeSets, nodeMembers := 0, 0
	for _, namespace := range slices.SortedFunc(maps.Keys(needs), func(a, b string) int {
		return cmp.Or(cmp.Compare(len(needs[a]), len(needs[b])), cmp.Compare(a, b))
	}) {
		limited, first, members := namespace != "", len(to.held), 0
		fits := !limited || len(needs[namespace]) <= min(maxNamespaceSets, maxNodeSets-nodeSets)
		for _, of := range needs[namespace] {
			if !fits || ctx.Err() != nil {
				break
			}
			s, size := x.hold(of)
			if to.held = append(to.held, s); !wanted[s] {
				members += size
			}
			fits = !limited || members <= min(maxNamespaceMembers, maxNodeMembers-nodeMembers)
		}
		if limited {
			nodeSets += len(to.held) - first
		}
		if !fits {
			refused = append(refused, namespace)
			continue
		}
		for _, s := range to.held[first:] {
			wanted[s] = true
		}
		if limited {
			nodeMembers += members
		}
	}
	slices.Sort(refused)
	return wanted, refused
}

// needs returns the sets that the policies of a node's pods name, by the namespace of the policies.
func (x *Index) needs(to *subscriber) map[string][]kubepolicy.Set {
	pods, namespaces := make(map[string][]*kubepolicy.Pod), make(map[string]map[string]string)
	x.mu.Lock()
	for pod := range x.onNode[to.node] {
		name := pod.Name.Namespace
		pods[name], pods[""] = append(pods[name], pod), append(pods[""], pod)
		if labels, exists := x.namespaces[name]; exists {
			namespaces[name] = labels
		}
	}
	x.mu.Unlock()
	networkOf := func(definition string) []string {
		x.mu.Lock()
		defer x.mu.Unlock()
		return []string{x.networkOf(definition)}
	}
	needs := make(map[string][]kubepolicy.Set)
	for namespace, pods := range pods {
		seen := make(map[kubepolicy.SetID]bool)
		for _, p := range x.policies(namespace) {
			var on []string
			if p.Secondary {
				on = p.Networks(networkOf)
			}
			if guarded := !p.Secondary && to.request.Primary || len(on) > 0 && to.request.Secondary; !guarded {
				continue
			}
			if scope := p.Scope(on, nil); scope.Selects(pods, namespaces) {
				for _, s := range scope.Sets {
					if !seen[s.ID] {
						seen[s.ID], needs[namespace] = true, append(needs[namespace], s)
					}
				}
			}
			if namespace != "" && len(seen) > maxNamespaceSets {
				break
			}
		}
	}
	return needs
}

// round packs updates into messages.
type round struct {
	send func(Message) error
	// due: the round has something to say.
	due     bool
	updates []Update
	size    int
	err     error
}

func (r *round) add(u Update) {
	for r.due = true; r.err == nil; u.Step = "" {
		if r.size >= maxMessage {
			r.flush(Message{More: true})
		}
		n := min(len(u.Changes), maxMessage-r.size)
		r.updates, r.size = append(r.updates, Update{u.ID, u.Step, u.Changes[:n]}), r.size+updateSize+n
		if u.Changes = u.Changes[n:]; len(u.Changes) == 0 {
			return
		}
	}
}

func (r *round) flush(m Message) {
	if m.Updates, r.updates, r.size = r.updates, nil, 0; r.err == nil {
		r.err = r.send(m)
	}
}
