package ownblocks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// patience is the longest wait for another controller, after a call has ended, before the datastore is watched.
const patience = 4 * time.Second

// NewBackend returns an agent's side. One Cache may use it: the blocks that node holds, and those whose standby it is, must each have
// one reader, which lists before it watches.
func NewBackend(b datastore.Backend, node datastore.NodeID, controller *stream.Client) datastore.Backend {
	for _, q := range []request{{}, {Standby: true}} {
		b = &backend{Backend: b, controller: controller, request: q, selector: q.selector(node)}
	}
	return b
}

// backend has a controller serve the watches of one selector.
type backend struct {
	datastore.Backend
	controller *stream.Client
	request    request
	selector   datastore.Selector

	// known are the blocks that the reader has, by name.
	known map[string]datastore.Meta
	// served: a controller has served the last watch.
	served bool
}

func (b *backend) isOwn(kind datastore.Kind, s datastore.Selector) bool {
	return kind == datastore.BlockKind && s == b.selector
}

// List implements datastore.Backend.
func (b *backend) List(ctx context.Context, kind datastore.Kind, s datastore.Selector) (datastore.List, error) {
	l, err := b.Backend.List(ctx, kind, s)
	if err == nil && b.isOwn(kind, s) {
		b.known = make(map[string]datastore.Meta)
		for _, o := range l.Objects {
			b.known[o.Name] = o.Meta
		}
	}
	return l, err
}

// Watch implements datastore.Backend. A controller may combine several changes of a block.
func (b *backend) Watch(ctx context.Context, kind datastore.Kind, s datastore.Selector, after int64, f func([]datastore.Event, int64) error) error {
	if !b.isOwn(kind, s) {
		return b.Backend.Watch(ctx, kind, s, after, f)
	}
	if b.served {
		waiting, cancel := context.WithTimeout(ctx, patience/2+rand.N(patience/2))
		_ = b.controller.Wait(waiting) // Err tells below
		cancel()
	}
	for b.served = false; ; {
		// Each source is used until the connection changes.
		changed := b.controller.Changed()
		if b.controller.Err() == nil {
			err := until(ctx, changed, nil, func(ctx context.Context) error { return b.call(ctx, after, f) })
			if b.served { // the datastore may have been restored, which the reader finds out
				return fmt.Errorf("%w: %w", datastore.ErrInterrupted, err)
			}
		}
		err := until(ctx, changed, b.controller.Wait, func(ctx context.Context) error {
			return b.Backend.Watch(ctx, kind, s, after, func(events []datastore.Event, revision int64) error {
				for _, e := range events {
					if b.known[e.Name] = e.Meta; e.Deleted {
						delete(b.known, e.Name)
					}
				}
				after = revision
				return f(events, revision)
			})
		})
		if !errors.Is(err, errChanged) {
			return err
		}
	}
}

// call reports the changes that a controller has after a revision. One that is behind has none yet.
func (b *backend) call(ctx context.Context, after int64, f func([]datastore.Event, int64) error) error {
	theirs := make(map[string]datastore.Object)
	return stream.Call(ctx, b.controller, Method, b.request, func(m message) error {
		for _, o := range m.Blocks {
			theirs[o.Name] = o
		}
		for _, name := range m.Deleted {
			delete(theirs, name)
		}
		if b.served = true; m.Revision <= after {
			return nil
		}
		var events []datastore.Event
		changed, deleted := difference(b.known, theirs, func(o datastore.Object) datastore.Meta { return o.Meta })
		for _, o := range changed {
			events = append(events, datastore.Event{Object: o})
		}
		for _, name := range deleted {
			last := datastore.Object{Kind: datastore.BlockKind, Meta: datastore.Meta{Name: name, Revision: m.Revision}}
			events = append(events, datastore.Event{Object: last, Deleted: true})
		}
		after = m.Revision
		return f(events, after)
	})
}

var errChanged = errors.New("the connection to the controllers has changed")

// until calls f with a context that also ends when the connection has changed, and ready, if it is not nil, returns no
// error. The result is errChanged then.
func until(ctx context.Context, changed <-chan struct{}, ready func(context.Context) error, f func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		select {
		case <-changed:
			if ready == nil || ready(ctx) == nil {
				cancel(errChanged)
			}
		case <-ctx.Done():
		}
	}()
	err := f(ctx)
	return cmp.Or(context.Cause(ctx), err)
}
