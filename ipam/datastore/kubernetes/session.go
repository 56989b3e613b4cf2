package kubernetes

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"strings"
	"sync/atomic"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// sessionAnnotation of a Lease is the name of its session. The name of the Lease cannot contain slashes.
const sessionAnnotation = group + "/session"

// leaseSpec is LeaseSpec of coordination.k8s.io/v1, whose Go package would add all others of the API.
type leaseSpec struct {
	HolderIdentity       string           `json:"holderIdentity"`
	LeaseDurationSeconds int              `json:"leaseDurationSeconds"`
	AcquireTime          metav1.MicroTime `json:"acquireTime"`
	RenewTime            metav1.MicroTime `json:"renewTime"`
	// LeaseTransitions distinguishes the sessions of a Lease.
	LeaseTransitions int `json:"leaseTransitions"`
}

func (r resource) lease() (s leaseSpec) {
	_ = json.Unmarshal(r.Spec, &s) // the API server has checked it
	return s
}

func (s leaseSpec) ttl() time.Duration { return time.Duration(s.LeaseDurationSeconds) * time.Second }

// observation is when this process first read a version of a Lease. It is used instead of the times in the Lease, because
// the clocks of nodes differ.
type observation struct {
	version string
	at      time.Time
}

// expired reports whether the Lease of the leader was not renewed for its duration.
func (b *Backend) expired(lease resource) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	first := b.observed[lease.Name]
	if first.version != lease.ResourceVersion {
		first = observation{lease.ResourceVersion, time.Now()}
		b.observed[lease.Name] = first
	}
	return time.Since(first.at) > lease.lease().ttl()
}

type session struct {
	backend *Backend
	ctx     context.Context
	end     context.CancelCauseFunc
	// ended is closed when the Lease is no longer renewed; lease is its last version then.
	ended chan struct{}
	lease resource
	// doubt is the result of Err.
	doubt atomic.Pointer[error]
}

func (b *Backend) leases() string {
	return "/apis/coordination.k8s.io/v1/namespaces/" + b.namespace + "/leases"
}

// lease reads the Lease of a session. If there is none, it returns one to create, without a UID.
func (b *Backend) lease(ctx context.Context, session string) (resource, error) {
	lease := resource{TypeMeta: metav1.TypeMeta{APIVersion: "coordination.k8s.io/v1", Kind: "Lease"}}
	lease.Name = strings.ReplaceAll(session, "/", ".")
	if err := send(ctx, b.client.Get().AbsPath(b.leases(), lease.Name), nil, &lease); err != nil && !apierrors.IsNotFound(err) {
		return lease, readError(err)
	}
	return lease, nil
}

// write creates or replaces a Lease, which answers a challenge, and returns its new version.
func (b *Backend) write(ctx context.Context, lease resource, s leaseSpec) (now resource, err error) {
	s.RenewTime, lease.Annotations = metav1.NowMicro(), maps.Clone(lease.Annotations)
	delete(lease.Annotations, challengeAnnotation)
	if lease.Spec, err = json.Marshal(s); err != nil {
		return now, err
	}
	r := b.client.Post().AbsPath(b.leases())
	if lease.ResourceVersion != "" {
		r = b.client.Put().AbsPath(b.leases(), lease.Name)
	}
	return now, changeError(send(ctx, r, lease, &now))
}

// OpenSession implements datastore.Backend.
func (b *Backend) OpenSession(ctx context.Context, name, holder string, ttl time.Duration, takeOver func(string) bool) (datastore.Session, error) {
	lease, err := b.lease(ctx, name)
	if err != nil {
		return nil, err
	}
	last, ofNode := lease.lease(), strings.HasPrefix(name, datastore.NodeSessions)
	switch {
	case lease.UID == "", !ofNode && b.expired(lease), takeOver(last.HolderIdentity):
	case !ofNode:
		return nil, datastore.ErrSessionExists
	default:
		if lease, err = b.challenge(ctx, name, lease); err != nil {
			return nil, err
		}
	}
	metav1.SetMetaDataAnnotation(&lease.ObjectMeta, sessionAnnotation, name)
	began := time.Now()
	lease, err = b.write(ctx, lease, leaseSpec{
		HolderIdentity: holder, LeaseDurationSeconds: int((ttl + time.Second - 1) / time.Second),
		AcquireTime: metav1.NowMicro(), LeaseTransitions: last.LeaseTransitions + 1,
	})
	if errors.Is(err, datastore.ErrConflict) || errors.Is(err, datastore.ErrExists) {
		return nil, datastore.ErrSessionExists
	}
	if err != nil {
		return nil, err
	}
	s := &session{backend: b, ended: make(chan struct{}), lease: lease}
	s.ctx, s.end = context.WithCancelCause(ctx)
	if ofNode {
		go s.answer(ttl)
	} else {
		go s.renew(began.Add(ttl), ttl)
	}
	return s, nil
}

// renew renews the Lease of the leader until the session ends. It gives up when the Lease has expired for other processes.
func (s *session) renew(expires time.Time, ttl time.Duration) {
	defer close(s.ended)
	for wait := ttl / 3; time.Now().Before(expires); {
		select {
		case <-time.After(min(wait, time.Until(expires))):
		case <-s.ctx.Done():
			return
		}
		began := time.Now()
		switch err := s.renewOnce(expires); {
		case err == nil:
			expires, wait = began.Add(ttl), ttl/3
		case errors.Is(err, datastore.ErrSessionLost):
			expires = began
		default:
			wait = ttl / 10
		}
	}
	s.end(datastore.ErrSessionLost)
}

func (s *session) renewOnce(expires time.Time) error {
	// Close needs the outcome of a renewal that is in progress.
	ctx, cancel := context.WithDeadline(context.WithoutCancel(s.ctx), expires)
	defer cancel()
	now, err := s.backend.write(ctx, s.lease, s.lease.lease())
	if errors.Is(err, datastore.ErrConflict) {
		// Either another process has the Lease, or the response to a successful renewal was lost.
		var found resource
		err = send(ctx, s.backend.client.Get().AbsPath(s.backend.leases(), s.lease.Name), nil, &found)
		if apierrors.IsNotFound(err) || err == nil && !s.owns(found) {
			return datastore.ErrSessionLost
		}
		if err == nil {
			now, err = s.backend.write(ctx, found, found.lease())
		}
	}
	if err == nil {
		s.lease = now
	}
	return err
}

// owns reports whether a Lease that has just been read is still that of the session.
func (s *session) owns(found resource) bool {
	return found.UID == s.lease.UID && found.lease().LeaseTransitions == s.lease.lease().LeaseTransitions
}

// Err implements datastore.Session.
func (s *session) Err() error {
	if err := s.doubt.Load(); err != nil {
		return *err
	}
	return nil
}

// Context implements datastore.Session.
func (s *session) Context() context.Context { return s.ctx }

// Close implements datastore.Session.
func (s *session) Close(ctx context.Context) error {
	s.end(context.Canceled)
	<-s.ended
	err := s.backend.deleteLease(ctx, s.lease)
	if errors.Is(err, datastore.ErrConflict) {
		return nil // another process has taken it over
	}
	return err
}

func (b *Backend) deleteLease(ctx context.Context, lease resource) error {
	options := metav1.DeleteOptions{Preconditions: &metav1.Preconditions{UID: &lease.UID, ResourceVersion: &lease.ResourceVersion}}
	return changeError(send(ctx, b.client.Delete().AbsPath(b.leases(), lease.Name), options, new(resource)))
}

// Holder implements datastore.Backend.
func (b *Backend) Holder(ctx context.Context, name string) (string, error) {
	lease, err := b.lease(ctx, name)
	if err != nil || lease.UID == "" {
		return "", err
	}
	return cmp.Or(lease.lease().HolderIdentity, "unknown"), nil
}

// Sessions implements datastore.Backend. It leaves out Leases that have missed a renewal by the clock of this host.
func (b *Backend) Sessions(ctx context.Context, prefix string) (map[string]string, error) {
	all, _, err := b.list(ctx, b.leases(), "")
	if err != nil {
		return nil, readError(err)
	}
	holders := make(map[string]string)
	for _, lease := range all {
		name, s := lease.Annotations[sessionAnnotation], lease.lease()
		if name != "" && strings.HasPrefix(name, prefix) && time.Since(s.RenewTime.Time) < 2*renewEvery*s.ttl() {
			holders[name] = s.HolderIdentity
		}
	}
	return holders, nil
}
