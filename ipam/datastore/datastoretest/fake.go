// Package datastoretest has the tests that every datastore.Backend must pass, TestBackend, and an in-memory backend that
// can simulate failures of the network and the database, Fake.
package datastoretest

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// Fake is a client of the database. Client returns others.
type Fake struct {
	*database
	client string
}

var _ datastore.Backend = (*Fake)(nil)

type key struct {
	kind datastore.Kind
	name string
}

// stored is an object with its index, which takes long to decode.
type stored struct {
	datastore.Object
	index datastore.Selector
}

// change of an object; the zero value stands for none.
type change struct {
	old, now stored
	revision int64
}

type database struct {
	mu       sync.Mutex
	revision int64
	uids     int
	objects  map[key]stored
	// history has the changes since the last compaction.
	history   []change
	compacted int64
	sessions  map[string]*session

	fault     func(Request) Fault
	inTransit []Request
	// disconnected: clients cannot reach the database.
	disconnected bool
	disconnects  int // number of times that all watches were ended
	interrupted  bool
	// paused: watches report no changes.
	paused bool
	// changed is closed and replaced after each change that watches have to read.
	changed chan struct{}
}

// NewFake returns an empty database.
func NewFake() *Fake {
	return &Fake{database: &database{
		revision: 1, objects: make(map[key]stored), sessions: make(map[string]*session), changed: make(chan struct{}),
	}}
}

// Client returns another client of the same database, which Request names.
func (b *Fake) Client(name string) *Fake { return &Fake{b.database, name} }

// Close implements datastore.Backend.
func (b *Fake) Close() error { return nil }

// Get implements datastore.Backend.
func (b *Fake) Get(ctx context.Context, kind datastore.Kind, name string) (datastore.Object, error) {
	if err := b.read(ctx, Request{Method: "Get", Object: datastore.Object{Kind: kind, Meta: datastore.Meta{Name: name}}}); err != nil {
		return datastore.Object{}, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	o, ok := b.objects[key{kind, name}]
	if !ok {
		return datastore.Object{}, datastore.ErrNotFound
	}
	return o.Object, nil
}

// List implements datastore.Backend.
func (b *Fake) List(ctx context.Context, kind datastore.Kind, s datastore.Selector) (datastore.List, error) {
	if err := b.read(ctx, Request{Method: "List", Object: datastore.Object{Kind: kind}, Selector: s}); err != nil {
		return datastore.List{}, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	l := datastore.List{Revision: b.revision}
	for _, o := range b.objects {
		if matches(kind, s, o) {
			l.Objects = append(l.Objects, o.Object)
		}
	}
	slices.SortFunc(l.Objects, func(a, b datastore.Object) int { return strings.Compare(a.Name, b.Name) })
	return l, nil
}

func matches(kind datastore.Kind, s datastore.Selector, o stored) bool {
	has := o.index
	return o.Kind == kind && (s.Name == "" || s.Name == o.Name) &&
		(s.Pool == "" || s.Pool == has.Pool) && (s.Node == "" || s.Node == has.Node) && (s.Owner == "" || s.Owner == has.Owner) &&
		(s.Standby == "" || s.Standby == has.Standby) && (s.Namespace == "" || s.Namespace == has.Namespace)
}

// Create implements datastore.Backend.
func (b *Fake) Create(ctx context.Context, o datastore.Object) (datastore.Object, error) {
	return b.change(ctx, Request{Method: "Create", Object: o})
}

// Update implements datastore.Backend.
func (b *Fake) Update(ctx context.Context, o datastore.Object) (datastore.Object, error) {
	return b.change(ctx, Request{Method: "Update", Object: o})
}

// UpdateStatus implements datastore.Backend.
func (b *Fake) UpdateStatus(ctx context.Context, o datastore.Object) (datastore.Object, error) {
	return b.change(ctx, Request{Method: "UpdateStatus", Object: o})
}

// Delete implements datastore.Backend.
func (b *Fake) Delete(ctx context.Context, o datastore.Object) error {
	_, err := b.change(ctx, Request{Method: "Delete", Object: o})
	return err
}

// applyLocked executes a change.
func (d *database) applyLocked(r Request) (datastore.Object, error) {
	o, k := r.Object, key{r.Object.Kind, r.Object.Name}
	old, exists := d.objects[k]
	switch {
	case r.Method == "Create" && exists:
		return datastore.Object{}, datastore.ErrExists
	case r.Method != "Create" && !exists:
		return datastore.Object{}, datastore.ErrGone
	case r.Method != "Create" && (old.UID != o.UID || old.Revision != o.Revision):
		return datastore.Object{}, datastore.ErrConflict
	}
	d.revision++
	switch r.Method {
	case "Create":
		d.uids++
		o.UID, o.Created, o.Generation, o.Status = fmt.Sprintf("%08d-0000-4000-8000-000000000000", d.uids), d.revision, 1, nil
	case "Update":
		o = old.Updated(o)
	case "UpdateStatus":
		o = old.Object
		o.Status = r.Object.Status
	}
	o.Revision = d.revision
	now := stored{o, o.Index()}
	if d.objects[k] = now; r.Method == "Delete" {
		delete(d.objects, k)
		now = stored{}
	}
	d.history = append(d.history, change{old, now, d.revision})
	d.notifyLocked()
	return now.Object, nil
}

func (d *database) notifyLocked() {
	close(d.changed)
	d.changed = make(chan struct{})
}

// Watch implements datastore.Backend.
func (b *Fake) Watch(ctx context.Context, kind datastore.Kind, s datastore.Selector, after int64, f func([]datastore.Event, int64) error) error {
	if err := b.read(ctx, Request{Method: "Watch", Object: datastore.Object{Kind: kind}, Selector: s}); err != nil {
		return err
	}
	b.mu.Lock()
	disconnects := b.disconnects
	b.mu.Unlock()
	for {
		b.mu.Lock()
		var events []datastore.Event
		upTo, changed := after, b.changed
		err := context.Cause(ctx)
		switch {
		case err != nil:
		case b.disconnects != disconnects:
			err = datastore.ErrUnavailable
		case b.interrupted:
			err = datastore.ErrInterrupted
		case after < b.compacted:
			err = datastore.ErrCompacted
		case !b.paused:
			events, upTo = b.eventsLocked(kind, s, after), max(after, b.revision)
		}
		b.mu.Unlock()
		if err == nil && upTo > after {
			after, err = upTo, f(events, upTo)
		}
		if err != nil {
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

func (d *database) eventsLocked(kind datastore.Kind, s datastore.Selector, after int64) (events []datastore.Event) {
	first := sort.Search(len(d.history), func(i int) bool { return d.history[i].revision > after })
	for _, c := range d.history[first:] {
		if matches(kind, s, c.now) {
			events = append(events, datastore.Event{Object: c.now.Object})
		} else if matches(kind, s, c.old) {
			c.old.Revision = c.revision
			events = append(events, datastore.Event{Object: c.old.Object, Deleted: true})
		}
	}
	return events
}

// session implements datastore.Session.
type session struct {
	db           *database
	name, holder string
	ctx          context.Context
	end          context.CancelCauseFunc
}

// OpenSession implements datastore.Backend.
func (b *Fake) OpenSession(ctx context.Context, name, holder string, ttl time.Duration, takeOver func(string) bool) (datastore.Session, error) {
	if err := b.read(ctx, Request{Method: "OpenSession", Object: datastore.Object{Meta: datastore.Meta{Name: name}}}); err != nil {
		return nil, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if old := b.sessions[name]; old != nil {
		if !takeOver(old.holder) {
			return nil, datastore.ErrSessionExists
		}
		old.end(datastore.ErrSessionLost)
	}
	s := &session{db: b.database, name: name, holder: holder}
	s.ctx, s.end = context.WithCancelCause(ctx)
	b.sessions[name] = s
	context.AfterFunc(ctx, func() { time.AfterFunc(ttl, func() { s.remove(datastore.ErrSessionLost) }) })
	return s, nil
}

func (s *session) remove(reason error) {
	s.db.mu.Lock()
	defer s.db.mu.Unlock()
	s.end(reason)
	if s.db.sessions[s.name] == s {
		delete(s.db.sessions, s.name)
	}
}

// Context implements datastore.Session.
func (s *session) Context() context.Context { return s.ctx }

// Err implements datastore.Session.
func (s *session) Err() error {
	s.db.mu.Lock()
	defer s.db.mu.Unlock()
	if s.db.interrupted {
		return datastore.ErrUnavailable
	}
	return nil
}

// Close implements datastore.Session.
func (s *session) Close(context.Context) error {
	s.remove(context.Canceled)
	return nil
}

// Holder implements datastore.Backend.
func (b *Fake) Holder(ctx context.Context, name string) (string, error) {
	if err := b.read(ctx, Request{Method: "Holder", Object: datastore.Object{Meta: datastore.Meta{Name: name}}}); err != nil {
		return "", err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if s := b.sessions[name]; s != nil {
		return s.holder, nil
	}
	return "", nil
}

// Challenge implements datastore.Backend. As in etcd, sessions expire by themselves.
func (b *Fake) Challenge(ctx context.Context, node datastore.NodeID) error {
	return b.read(ctx, Request{Method: "Challenge", Object: datastore.Object{Meta: datastore.Meta{Name: node.Session()}}})
}

// Sessions implements datastore.Backend.
func (b *Fake) Sessions(ctx context.Context, prefix string) (map[string]string, error) {
	if err := b.read(ctx, Request{Method: "Sessions", Object: datastore.Object{Meta: datastore.Meta{Name: prefix}}}); err != nil {
		return nil, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	holders := make(map[string]string)
	for name, s := range b.sessions {
		if strings.HasPrefix(name, prefix) {
			holders[name] = s.holder
		}
	}
	return holders, nil
}

// Snapshot is a backup of the objects.
type Snapshot struct {
	revision int64
	objects  map[key]stored
}

// Snapshot returns a backup of the database.
func (b *Fake) Snapshot() Snapshot {
	b.mu.Lock()
	defer b.mu.Unlock()
	return Snapshot{b.revision, maps.Clone(b.objects)}
}

// Restore replaces the database by a backup, and ends all watches and sessions. bump is added to the revision of the
// backup, as by etcdutl with --bump-revision and --mark-compacted.
func (b *Fake) Restore(s Snapshot, bump int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.revision, b.objects = s.revision+bump, maps.Clone(s.objects)
	b.history, b.compacted = nil, b.revision
	for name, s := range b.sessions {
		s.end(datastore.ErrSessionLost)
		delete(b.sessions, name)
	}
	b.disconnects++
	b.notifyLocked()
}
