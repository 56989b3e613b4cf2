package datastoretest

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// Request to the database.
type Request struct {
	// Client is the argument of Backend.Client.
	Client string
	// Method of datastore.Backend, such as "Update".
	Method string
	// Object to write. In a read, it has only the kind, and the name if there is one.
	Object datastore.Object
	// Selector of a list or a watch.
	Selector datastore.Selector
}

// Fault is what happens to a request. A read fails with ErrUnavailable for every fault except None.
type Fault int

const (
	// None: the request succeeds.
	None Fault = iota
	// Unavailable: the request is not sent. The client gets ErrUnavailable.
	Unavailable
	// Lost: the request does not arrive. The client gets ErrOutcomeUnknown.
	Lost
	// Unanswered: the change is made, but the response is lost. The client gets ErrOutcomeUnknown.
	Unanswered
	// Late: the client gets ErrOutcomeUnknown. The request arrives when Deliver is called.
	Late
	// Repeated: the request succeeds, and arrives again when Deliver is called.
	Repeated
)

var errNoResponse = errors.New("the response was lost")

// SetFaults sets a function that chooses the fault of each request; nil disables faults.
func (b *Fake) SetFaults(f func(Request) Fault) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.fault = f
}

func (b *Fake) faultOf(r Request) Fault {
	b.mu.Lock()
	f, disconnected := b.fault, b.disconnected || b.interrupted
	b.mu.Unlock()
	if disconnected {
		return Unavailable
	}
	if f == nil {
		return None
	}
	return f(r)
}

// read returns the error of a read, if its fault is not None.
func (b *Fake) read(ctx context.Context, r Request) error {
	r.Client = b.client
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if b.faultOf(r) != None {
		return datastore.ErrUnavailable
	}
	return nil
}

func (b *Fake) change(ctx context.Context, r Request) (datastore.Object, error) {
	r.Client = b.client
	if ctx.Err() != nil {
		return datastore.Object{}, fmt.Errorf("%w: %w", datastore.ErrUnavailable, context.Cause(ctx))
	}
	fault := b.faultOf(r)
	if fault == Unavailable {
		return datastore.Object{}, datastore.ErrUnavailable
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if fault == Late || fault == Repeated {
		b.inTransit = append(b.inTransit, r)
	}
	if fault == Lost || fault == Late {
		return datastore.Object{}, fmt.Errorf("%w: %w", datastore.ErrOutcomeUnknown, errNoResponse)
	}
	o, err := b.applyLocked(r)
	if fault == Unanswered {
		return datastore.Object{}, fmt.Errorf("%w: %w", datastore.ErrOutcomeUnknown, errNoResponse)
	}
	return o, err
}

// InTransit returns the requests that have not arrived yet.
func (b *Fake) InTransit() []Request {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.inTransit)
}

// Deliver delivers the i-th request of InTransit, and returns the error of the database.
func (b *Fake) Deliver(i int) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	r := b.inTransit[i]
	b.inTransit = slices.Delete(b.inTransit, i, i+1)
	_, err := b.applyLocked(r)
	return err
}

// SetConnected sets whether clients can reach the database. SetConnected(false) also ends all watches.
func (b *Fake) SetConnected(connected bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.disconnected = !connected; b.disconnected {
		b.disconnects++
	}
	b.notifyLocked()
}

// SetInterrupted sets whether the database is paused, as an API server may be: requests fail, sessions are in doubt, and
// watches end with ErrInterrupted.
func (b *Fake) SetInterrupted(interrupted bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.interrupted = interrupted
	b.notifyLocked()
}

// PauseWatches sets whether watches report no changes.
func (b *Fake) PauseWatches(paused bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.paused = paused
	b.notifyLocked()
}

// Compact deletes the history: a watch cannot start from an earlier revision.
func (b *Fake) Compact() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.history, b.compacted = nil, b.revision
	b.notifyLocked()
}

// ExpireSession ends a session as if it had not been renewed.
func (b *Fake) ExpireSession(name string) {
	b.mu.Lock()
	s := b.sessions[name]
	b.mu.Unlock()
	if s != nil {
		s.remove(datastore.ErrSessionLost)
	}
}
