package etcd

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

const (
	// restoreCheck is how often a watch compares its revision with that of the cluster.
	restoreCheck = 5 * time.Minute
	// maxReports limits the messages that a watch gets within a second. Above that it pauses for about a second, because etcd then
	// sends the missed changes in one message: 5,000 agents that start at once would otherwise get 25 million messages.
	maxReports = 20
)

// errPause interrupts a watch that gets too many messages.
var errPause = errors.New("too many changes")

// Watch implements datastore.Backend.
func (b *Backend) Watch(ctx context.Context, kind datastore.Kind, s datastore.Selector, after int64, f func([]datastore.Event, int64) error) error {
	for {
		began, reports := time.Now(), 0
		err := b.watch(ctx, kind, s, after, func(events []datastore.Event, revision int64) error {
			after = revision
			if err := f(events, revision); err != nil {
				return err
			}
			if time.Since(began) > time.Second {
				began, reports = time.Now(), 0
			}
			if reports++; reports > maxReports {
				return errPause
			}
			return nil
		})
		if !errors.Is(err, errPause) {
			return err
		}
		select {
		case <-time.After(time.Second/2 + rand.N(time.Second)):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

func (b *Backend) watch(ctx context.Context, kind datastore.Kind, s datastore.Selector, after int64, f func([]datastore.Event, int64) error) error {
	client, err := b.client(ctx)
	if err != nil {
		return err
	}
	// A member that has lost its leader ends the watch.
	watching, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	if b.config.Username != "" {
		// Watches with the same metadata share a stream, whose token expires: etcd then refuses further ones.
		watching = metadata.AppendToOutgoingContext(watching, "underlay-watch", fmt.Sprint(rand.Uint64()))
	}
	from, end := keyRange(kind, s)
	responses := client.Watch(watching, from, clientv3.WithRange(end), clientv3.WithRev(after+1), clientv3.WithPrevKV(), clientv3.WithProgressNotify())
	check := time.NewTimer(0)
	defer check.Stop()
	for {
		select {
		case r, ok := <-responses:
			switch {
			case ctx.Err() != nil:
				return context.Cause(ctx)
			case !ok:
				return fmt.Errorf("%w: the watch was closed", datastore.ErrUnavailable)
			case r.CompactRevision != 0:
				return datastore.ErrCompacted
			case r.Err() != nil:
				return fmt.Errorf("%w: %w", datastore.ErrUnavailable, r.Err())
			}
			events := make([]datastore.Event, len(r.Events))
			for i, e := range r.Events {
				events[i] = event(kind, e)
			}
			// While a watch catches up, the revision in the header is higher than that of the events.
			if after = r.Header.Revision; len(events) > 0 {
				after = events[len(events)-1].Revision
			}
			if err := f(events, after); err != nil {
				return err
			}
		case <-check.C:
			// After a restore without --bump-revision, the revision is lower than that of the watch, and etcd reports no
			// changes until it has caught up.
			if r, err := b.read(ctx, root); err == nil && r.Header.Revision < after {
				return datastore.ErrCompacted
			}
			check.Reset(restoreCheck)
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

func event(kind datastore.Kind, e *clientv3.Event) datastore.Event {
	if e.Type != mvccpb.DELETE {
		return datastore.Event{Object: decode(kind, e.Kv)}
	}
	last := e.PrevKv
	if last == nil { // compacted meanwhile
		last = e.Kv
	}
	o := decode(kind, last)
	o.Revision = e.Kv.ModRevision
	return datastore.Event{Object: o, Deleted: true}
}
