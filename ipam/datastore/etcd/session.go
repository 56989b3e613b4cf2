package etcd

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

const sessions = root + "session/"

type session struct {
	lease *concurrency.Session
	ctx   context.Context
	end   context.CancelCauseFunc
}

// OpenSession implements datastore.Backend.
func (b *Backend) OpenSession(ctx context.Context, name, holder string, ttl time.Duration, takeOver func(string) bool) (_ datastore.Session, err error) {
	client, err := b.client(ctx)
	if err != nil {
		return nil, err
	}
	old, err := b.read(ctx, sessions+name)
	if err != nil {
		return nil, err
	}
	var revision, lease int64
	if len(old.Kvs) > 0 {
		if !takeOver(string(old.Kvs[0].Value)) {
			return nil, datastore.ErrSessionExists
		}
		revision, lease = old.Kvs[0].ModRevision, old.Kvs[0].Lease
	}
	s := &session{}
	if s.lease, err = concurrency.NewSession(client, concurrency.WithTTL(int((ttl+time.Second-1)/time.Second)), concurrency.WithContext(ctx)); err != nil {
		return nil, fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
	}
	defer func() {
		if err != nil {
			_ = s.lease.Close() // if this fails, the lease expires
		}
	}()
	r, err := client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(sessions+name), "=", revision)).
		Then(clientv3.OpPut(sessions+name, holder, clientv3.WithLease(s.lease.Lease()))).Commit()
	if err != nil {
		return nil, fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
	}
	if !r.Succeeded {
		return nil, datastore.ErrSessionExists
	}
	if lease != 0 {
		if _, err := client.Revoke(ctx, clientv3.LeaseID(lease)); err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
			return nil, fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
		}
	}
	s.ctx, s.end = context.WithCancelCause(ctx)
	go func() {
		<-s.lease.Done()
		s.end(datastore.ErrSessionLost)
	}()
	return s, nil
}

// Context implements datastore.Session.
func (s *session) Context() context.Context { return s.ctx }

// Err implements datastore.Session. The session ends before another process can have the lock.
func (s *session) Err() error { return nil }

// Close implements datastore.Session.
func (s *session) Close(ctx context.Context) error {
	s.end(context.Canceled)
	s.lease.Orphan()
	if _, err := s.lease.Client().Revoke(ctx, s.lease.Lease()); err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
	}
	return nil
}

// Holder implements datastore.Backend.
func (b *Backend) Holder(ctx context.Context, name string) (string, error) {
	r, err := b.read(ctx, sessions+name)
	if err != nil || len(r.Kvs) == 0 {
		return "", err
	}
	return string(r.Kvs[0].Value), nil
}

// Challenge implements datastore.Backend.
func (b *Backend) Challenge(context.Context, datastore.NodeID) error { return nil }

// Sessions implements datastore.Backend.
func (b *Backend) Sessions(ctx context.Context, prefix string) (map[string]string, error) {
	r, err := b.read(ctx, sessions+prefix, clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	holders := make(map[string]string, len(r.Kvs))
	for _, kv := range r.Kvs {
		holders[strings.TrimPrefix(string(kv.Key), sessions)] = string(kv.Value)
	}
	return holders, nil
}
