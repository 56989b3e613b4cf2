package kubernetes

// The session of a node does not expire: renewals that prove within 15 seconds that an agent is dead are 1,000 writes a
// second at 5,000 nodes. Its holder watches the Lease instead, and whoever needs to know writes a challenge into it.
//
// The session protects two things. Only its holder claims and adopts blocks in the name of the node, so a twin does not
// take the addresses of running containers. And while it exists, the controller releases no block of a node that was
// deleted or declared out of service.
// Its loss does not stop containers, or the ledger, from using the blocks that they have.
//
//   - Only silence ends a session, and only while the API server works. The challenger has written the challenge, and then
//     has read it unanswered 15 times, a second apart. Reads are linearizable. One that fails voids the count, and the time
//     that one takes adds nothing to it. No clocks are compared.
//   - The end is a compare-and-swap of the version with the challenge. An answer that arrives before it wins.
//   - A holder without a working watch reads the Lease every few seconds, and answers that way. A watch counts as working
//     only while it reports each version that the holder knows of, in time. A dead connection is noticed in 8 seconds.
//   - A holder that cannot read the Lease is in doubt (Session.Err), and claims nothing until it has read that the Lease
//     is still its own. So after a pause of the API server it goes on as it was, and after a partition in which a
//     twin took over, it stops.
//   - A holder that is cut off is as silent as a dead one. So is, until its next renewal, one whose watch stalls on a
//     connection that works. Hence the end of a session alone frees no block. The controller also needs the taint of an
//     administrator and a kubelet that has stopped its own Lease, which it renews without a watch; or else a deleted node
//     that lets a request for each block go unanswered for ten minutes (block.Leader.RemoveNode).
//     An agent whose watch stalls also learns of a twin by the epoch that this writes into the NodeState.
//   - A Lease that is older than the holder wrote it was restored from a backup. That ends the session, so the node
//     registers again, and compares its blocks with the datastore.

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

const (
	// challengeAnnotation of a Lease asks its holder to renew it. The value, a time, is only for people.
	challengeAnnotation = group + "/challenge"
	// challengeReads is how often a challenger reads the Lease within its ttl.
	challengeReads = 15
	// renewEvery is after how many times its ttl a Lease that nobody challenges is renewed.
	renewEvery = 8
)

// Challenge implements datastore.Backend.
func (b *Backend) Challenge(ctx context.Context, node datastore.NodeID) error {
	lease, err := b.lease(ctx, node.Session())
	if err == nil {
		lease, err = b.challenge(ctx, node.Session(), lease)
	}
	if err == nil && lease.UID != "" {
		err = b.deleteLease(ctx, lease)
	}
	if errors.Is(err, datastore.ErrSessionExists) || errors.Is(err, datastore.ErrConflict) {
		return nil
	}
	return err
}

// challenge returns ErrSessionExists if the holder of a Lease responds. Otherwise it returns the version that the caller
// may replace or delete, which has no UID if the Lease is gone. Several challengers share one challenge.
func (b *Backend) challenge(ctx context.Context, name string, lease resource) (_ resource, err error) {
	if lease.UID != "" && !metav1.HasAnnotation(lease.ObjectMeta, challengeAnnotation) {
		metav1.SetMetaDataAnnotation(&lease.ObjectMeta, challengeAnnotation, time.Now().UTC().Format(time.RFC3339))
		err = changeError(send(ctx, b.client.Put().AbsPath(b.leases(), lease.Name), lease, &lease))
		if errors.Is(err, datastore.ErrConflict) {
			if lease, err = b.lease(ctx, name); err == nil && lease.UID != "" && !metav1.HasAnnotation(lease.ObjectMeta, challengeAnnotation) {
				err = datastore.ErrSessionExists
			}
		}
	}
	version, interval := lease.ResourceVersion, min(lease.lease().ttl(), datastore.SessionTTL)/challengeReads
	for reads := 0; reads < challengeReads && err == nil && lease.UID != ""; reads++ {
		if !sleep(ctx, interval) {
			return lease, readError(context.Cause(ctx))
		}
		if lease, err = b.lease(ctx, name); err == nil && lease.UID != "" && lease.ResourceVersion != version {
			err = datastore.ErrSessionExists
		}
	}
	return lease, err
}

// answer keeps the session of a node until it ends.
func (s *session) answer(ttl time.Duration) {
	defer close(s.ended)
	// Agents that start together do not renew together.
	interval := renewEvery*ttl - rand.N(ttl)
	for {
		began := time.Now()
		err := s.confirm(interval)
		if s.doubt.Store(&err); errors.Is(err, datastore.ErrSessionLost) {
			s.end(datastore.ErrSessionLost)
			return
		}
		pause := ttl/15 + rand.N(ttl/5)
		if err == nil && s.follow(ttl, interval) {
			pause -= time.Since(began)
		}
		if !sleep(s.ctx, pause) {
			return
		}
	}
}

// confirm reads the Lease, and renews it if another process has written to it, or it is due.
func (s *session) confirm(interval time.Duration) error {
	found, err := s.backend.lease(s.ctx, s.lease.Annotations[sessionAnnotation])
	renewed := s.lease.lease().RenewTime.Time
	switch {
	case err != nil:
		return err
	case !s.owns(found), found.lease().RenewTime.Time.Before(renewed):
		return datastore.ErrSessionLost
	case found.ResourceVersion == s.lease.ResourceVersion && time.Since(renewed) < interval:
		return nil
	}
	return s.renewFrom(found)
}

func (s *session) renewFrom(lease resource) error {
	// Close needs the outcome of a renewal that is in progress.
	now, err := s.backend.write(context.WithoutCancel(s.ctx), lease, lease.lease())
	if err != nil {
		return fmt.Errorf("renew the Lease %s: %w", lease.Name, err)
	}
	s.lease = now
	return nil
}

// follow watches the Lease, answers challenges, and renews it at the interval. It returns when the Lease has to be read
// again, and reports whether the watch has worked.
func (s *session) follow(ttl, interval time.Duration) (worked bool) {
	ctx, stop := context.WithCancel(s.ctx)
	defer stop()
	events, ended := make(chan datastore.Event), make(chan error, 1)
	// The first event is the version that the holder knows, which shows that the watch works.
	selector, after := fieldSelector(datastore.Selector{Name: s.lease.Name}), s.lease.object("").Revision-1
	go func() {
		ended <- s.backend.stream(ctx, "", s.backend.leases(), selector, after, func(batch []datastore.Event, _ int64) error {
			for _, e := range batch {
				select {
				case events <- e:
				case <-ctx.Done():
				}
			}
			return ctx.Err()
		})
	}()
	stalled, due := time.After(ttl/3), time.After(min(interval, interval-time.Since(s.lease.lease().RenewTime.Time)))
	for {
		var err error
		select {
		case err := <-ended:
			if errors.Is(err, datastore.ErrCompacted) {
				_ = s.renewFrom(s.lease) // for a version that a watch can begin with; else the next call tries again
			}
			return worked
		case <-stalled:
			return false
		case <-due:
			err = s.renewFrom(s.lease)
		case e := <-events:
			known := s.lease.object("").Revision
			if e.Revision == known {
				worked, stalled = true, nil
			}
			if e.Revision <= known && !e.Deleted {
				continue
			}
			err = s.confirm(interval)
		}
		if err != nil {
			return true
		}
		stalled, due = time.After(ttl/3), time.After(interval)
	}
}

// sleep returns false if ctx ends before.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}
