package addressset

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/stream"
)

const (
	// patience is how long a set may take to come. An ADD waits 5 seconds for its policies.
	patience = 2 * time.Second
	// maxDigests is how many a request has room for.
	maxDigests = 2500
	// minSavePause and maxSavePause limit the time between two writes of the file, which is 100 times what a write takes.
	minSavePause, maxSavePause = 200 * time.Millisecond, 2 * time.Second
)

// Config of a Subscription.
type Config struct {
	Controller *stream.Client
	// File keeps the sets for the next agent, which may find no controller.
	File string
	// Changed is called when the result of Want may have changed, or a store.
	Changed func()
	Log     *slog.Logger
}

// Subscription has the address sets of a node. While no controller answers, they stay as they are. It is safe for concurrent use.
type Subscription struct {
	Config
	// kindsChanged says that the call needs another request, and unsaved that the file lacks changes.
	kindsChanged, unsaved chan struct{}

	mu    sync.Mutex
	kinds Request // without digests
	sets  map[kubepolicy.SetID]*replica
	// uses has the names of the sets that the compiler needs; nil before the first Want.
	uses    map[kubepolicy.SetID][]use
	refused []string
	// late has when each set in uses was first found not to be followed, and waiting when the current wait for sets began.
	late    map[kubepolicy.SetID]time.Time
	waiting time.Time
}

// replica is a set as the agent knows it.
type replica struct {
	members []member // sorted
	// followed: a controller sends its changes.
	followed bool
}

// use is the name of a set in a store.
type use struct {
	store *policy.SetStore
	name  string
}

// Want is a set that a policy names, and where the compiler looks for it.
type Want struct {
	kubepolicy.Set
	Store  *policy.SetStore
	Policy policy.Object
}

// Lack is what a node does not have of the sets that it wants.
type Lack struct {
	// Wait: sets are on their way. Without them, rules would refuse connections that they are about to admit.
	Wait bool
	// These are the policies with sets that the node has never got, with sets whose changes it does not get, and with sets that
	// it does not get because their namespace names too much.
	Unknown, Stale, Refused []policy.Object
}

// NewSubscription returns a subscription with the sets of the last agent, which ends with ctx. It gets sets from the first call of Want
// that names a kind of network.
func NewSubscription(ctx context.Context, c Config) *Subscription {
	s := &Subscription{Config: c, kindsChanged: make(chan struct{}, 1), unsaved: make(chan struct{}, 1),
		sets: make(map[kubepolicy.SetID]*replica), late: make(map[kubepolicy.SetID]time.Time)}
	if err := s.load(); err != nil && !errors.Is(err, fs.ErrNotExist) {
		clear(s.sets)
		c.Log.Warn("cannot read the address sets of the last agent", "file", c.File, "err", err)
	}
	go s.follow(ctx)
	go s.keepSaved(ctx)
	return s
}

// Want puts sets into their stores, keeps them up to date there, and removes those of the last call. primary and secondary are as
// in Request.
func (s *Subscription) Want(primary, secondary bool, wants []Want) Lack {
	s.mu.Lock()
	defer s.mu.Unlock()
	if primary && !s.kinds.Primary || secondary && !s.kinds.Secondary {
		s.kinds = Request{Primary: primary || s.kinds.Primary, Secondary: secondary || s.kinds.Secondary}
		signal(s.kindsChanged)
	}
	lack := s.lack(wants)
	if lack.Wait {
		return lack
	}
	uses := make(map[kubepolicy.SetID][]use)
	for _, w := range wants {
		if u := (use{w.Store, w.Name}); !s.isRefused(w) && !slices.Contains(uses[w.ID], u) {
			uses[w.ID] = append(uses[w.ID], u)
		}
	}
	changes := make(storeChanges)
	for id, former := range s.uses {
		for _, u := range former {
			if !slices.Contains(uses[id], u) {
				changes.add(policy.SetChange{Unknown: true}, u)
			}
		}
	}
	for id, current := range uses {
		for _, u := range current {
			if r := s.sets[id]; r != nil && !slices.Contains(s.uses[id], u) {
				changes.add(policy.SetChange{Whole: true, Added: expand(r.members)}, u)
			}
		}
	}
	changes.apply()
	s.uses = uses
	s.prune()
	return lack
}

func (s *Subscription) isFollowed(id kubepolicy.SetID) bool {
	return s.sets[id] != nil && s.sets[id].followed
}

func (s *Subscription) isRefused(w Want) bool {
	return slices.Contains(s.refused, w.Policy.GetNamespace()) && !s.isFollowed(w.ID)
}

// lack returns the result of Want. It reports a set only when that is overdue, since controllers come and go.
func (s *Subscription) lack(wants []Want) Lack {
	lack, now, away := Lack{}, time.Now(), s.Controller.Err() != nil
	late, isNew := make(map[kubepolicy.SetID]time.Time), false
	for _, w := range wants {
		if s.isRefused(w) {
			lack.Refused = append(lack.Refused, w.Policy)
			continue
		}
		if s.isFollowed(w.ID) {
			continue
		}
		late[w.ID], isNew = cmp.Or(s.late[w.ID], now), isNew || s.late[w.ID].IsZero()
		switch known, overdue := s.sets[w.ID] != nil, now.Sub(late[w.ID]) >= patience; {
		case known && overdue:
			lack.Stale = append(lack.Stale, w.Policy)
		case !known && (overdue || away):
			lack.Unknown = append(lack.Unknown, w.Policy)
		case !known:
			lack.Wait = true
		}
	}
	if s.late = late; isNew {
		time.AfterFunc(patience, s.Changed)
	}
	// One set after another must not keep all policies waiting.
	if lack.Wait = lack.Wait && now.Sub(cmp.Or(s.waiting, now)) < patience; !lack.Wait {
		s.waiting = time.Time{}
	} else if s.waiting.IsZero() {
		s.waiting = now
		time.AfterFunc(patience, s.Changed)
	}
	return lack
}

// prune forgets the sets that nobody needs. The controller may learn before the agent that a policy is gone.
func (s *Subscription) prune() {
	for id, r := range s.sets {
		if s.uses != nil && !r.followed && len(s.uses[id]) == 0 {
			delete(s.sets, id)
			signal(s.unsaved)
		}
	}
}

// follow keeps a call until ctx ends, and begins another when the kinds of networks change.
func (s *Subscription) follow(ctx context.Context) {
	stop := func() {}
	for {
		select {
		case <-ctx.Done():
			stop()
			return
		case <-s.kindsChanged:
		}
		stop()
		call, cancel := context.WithCancel(ctx)
		var running sync.WaitGroup
		stop = func() { cancel(); running.Wait(); s.unfollow() }
		r := &receiver{Subscription: s}
		running.Go(func() {
			stream.Follow(call, s.Controller, Method, r.request, r.receive, func(err error) {
				s.Log.Debug("the controller sends no more address sets", "err", err)
				s.unfollow()
			})
		})
	}
}

// unfollow records that a call has ended.
func (s *Subscription) unfollow() {
	defer s.Changed()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range s.sets {
		r.followed = false
	}
}

// receiver gathers the messages of a round.
type receiver struct {
	*Subscription
	round map[kubepolicy.SetID]Update
}

// request begins a call. It names the largest sets.
func (r *receiver) request() Request {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.round = make(map[kubepolicy.SetID]Update)
	q := r.kinds
	ids := slices.SortedFunc(maps.Keys(r.sets), func(a, b kubepolicy.SetID) int { return len(r.sets[b].members) - len(r.sets[a].members) })
	for _, id := range ids[:min(len(ids), maxDigests)] {
		digest := emptyDigest(id)
		for _, m := range r.sets[id].members {
			digest += m.hash()
		}
		q.Digests = append(q.Digests, digest)
	}
	return q
}

func (r *receiver) receive(m Message) error {
	for _, u := range m.Updates {
		before := r.round[u.ID]
		r.round[u.ID] = Update{Step: cmp.Or(u.Step, before.Step), Changes: append(before.Changes, u.Changes...)}
	}
	if m.More {
		return nil
	}
	defer r.Changed()
	defer clear(r.round)
	return r.apply(r.round, m.Refused)
}

// apply applies a round. After an error, the call starts again and mends the sets that are left.
func (s *Subscription) apply(round map[kubepolicy.SetID]Update, refused []string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	changes := make(storeChanges)
	defer changes.apply()
	defer signal(s.unsaved)
	for id, u := range round {
		r := s.sets[id]
		added, removed, err := parseChanges(u.Changes)
		switch {
		case err != nil:
			return err
		case u.Step == Begin && r == nil:
			s.sets[id] = &replica{members: merge(nil, added, removed), followed: true}
			changes.add(policy.SetChange{Whole: true, Added: expand(s.sets[id].members)}, s.uses[id]...)
			continue
		case r == nil:
			return fmt.Errorf("the controller has sent changes of address set %s, which the agent does not have", id)
		case u.Step == Begin: // mostly as it was
			members := merge(nil, added, removed)
			added, removed, r.members = merge(nil, members, r.members), merge(nil, r.members, members), members
		default:
			r.members = merge(r.members, added, removed)
		}
		r.followed = u.Step != End
		var in, out []member
		for _, m := range slices.Concat(added, removed) {
			if _, found := slices.BinarySearchFunc(r.members, m, member.compare); found {
				in = append(in, m)
			} else {
				out = append(out, m)
			}
		}
		changes.add(policy.SetChange{Added: expand(in), Removed: expand(out)}, s.uses[id]...)
	}
	s.refused = refused
	s.prune()
	return nil
}

// merge returns sorted members with others added, and then without one for each that is removed. It reuses members.
func merge(members, added, removed []member) []member {
	const few = 16
	if len(added)+len(removed) <= few {
		for _, m := range added {
			i, _ := slices.BinarySearchFunc(members, m, member.compare)
			members = slices.Insert(members, i, m)
		}
		for _, m := range removed {
			if i, found := slices.BinarySearchFunc(members, m, member.compare); found {
				members = slices.Delete(members, i, i+1)
			}
		}
		return members
	}
	members, removed = append(members, added...), slices.SortedFunc(slices.Values(removed), member.compare)
	slices.SortFunc(members, member.compare)
	return slices.DeleteFunc(members, func(m member) bool {
		for len(removed) > 0 && removed[0].compare(m) < 0 {
			removed = removed[1:]
		}
		found := len(removed) > 0 && removed[0] == m
		if found {
			removed = removed[1:]
		}
		return found
	})
}

func expand(members []member) iter.Seq[policy.Member] {
	return func(yield func(policy.Member) bool) {
		for _, m := range members {
			if !yield(m.expand()) {
				return
			}
		}
	}
}

// storeChanges are changes that each store gets at once.
type storeChanges map[*policy.SetStore][]policy.SetChange

func (c storeChanges) add(change policy.SetChange, uses ...use) {
	for _, u := range uses {
		change.Name = u.name
		c[u.store] = append(c[u.store], change)
	}
}

func (c storeChanges) apply() {
	for store, changes := range c {
		store.Apply(changes...)
	}
}

// keepSaved writes the file after each change, until ctx ends.
func (s *Subscription) keepSaved(ctx context.Context) {
	for failed := false; ; {
		select {
		case <-ctx.Done():
			return
		case <-s.unsaved:
		}
		began := time.Now()
		err := s.save()
		if err != nil && !failed {
			s.Log.Warn("cannot save the address sets; the next agent needs a controller", "err", err)
		}
		if failed = err != nil; failed {
			_ = os.Remove(s.File) // it would get older and older
			signal(s.unsaved)
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(min(max(minSavePause, 100*time.Since(began)), maxSavePause)):
		}
	}
}

func (s *Subscription) save() error {
	texts := make(map[kubepolicy.SetID][]byte)
	s.mu.Lock()
	for id, r := range s.sets {
		text := make([]byte, 0, 5*len(r.members))
		for _, m := range r.members {
			text = appendChange(text, m, false)
		}
		texts[id] = text
	}
	s.mu.Unlock()
	text, err := json.Marshal(texts)
	if err != nil {
		return err
	}
	return fileutil.WriteFile(s.File, text, 0o600)
}

func (s *Subscription) load() error {
	text, err := os.ReadFile(s.File)
	if err != nil {
		return err
	}
	var texts map[kubepolicy.SetID][]byte
	if err := json.Unmarshal(text, &texts); err != nil {
		return err
	}
	for id, text := range texts {
		added, removed, err := parseChanges(text)
		if err != nil {
			return err
		}
		s.sets[id] = &replica{members: merge(nil, added, removed)}
	}
	return nil
}
