// Package etcd stores the datastore in an etcd cluster: your own, or the one of package embedded.
//
//	/underlay/<resource>/<name>                   an object, such as ippools/lan, in JSON as kubectl prints it
//	/underlay/pool-block/<pool UID>/...           a copy of each block, to list the blocks of a pool
//	/underlay/node-block/<node>/<pool UID>/...    the same for the blocks of a node
//	/underlay/standby-block/<node>/<pool UID>/... for those whose standby it is
//	/underlay/owner-block/<owner>/<pool UID>/...  and for those of an owner, or of a namespace
//	/underlay/session/<name>                      the holder of a session, with a lease
//
// etcd compacts its history itself, if --auto-compaction-retention is set.
package etcd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/uuid"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

const (
	root = "/underlay/"
	// requestTimeout is the timeout of a request.
	requestTimeout = 5 * time.Second
	// leaderDelay is the time until a request that found no leader is sent again. It doubles up to maxLeaderDelay.
	leaderDelay, maxLeaderDelay = 20 * time.Millisecond, time.Second
	// pageSize is the number of objects that a list reads at once.
	pageSize = 500
)

// Config of the connection to a cluster.
type Config struct {
	// Endpoints are URLs, https:// for TLS; required.
	Endpoints []string `json:"endpoints"`
	// CAFile verifies the servers; default: the system's authorities.
	CAFile string `json:"caFile"`
	// CertFile and KeyFile are the certificate of this client; set both or none. They are read again for each
	// connection.
	CertFile string `json:"certFile"`
	KeyFile  string `json:"keyFile"`
	// Username and Password for etcd's own authentication; "" for none.
	Username string `json:"username"`
	Password string `json:"password"`
}

// Backend is a connection to a cluster.
type Backend struct {
	config clientv3.Config

	mu     sync.Mutex
	opened *clientv3.Client // nil before the first request
}

var _ datastore.Backend = (*Backend)(nil)

// New returns a Backend, which connects at the first request.
func New(c Config) (*Backend, error) {
	if len(c.Endpoints) == 0 {
		return nil, errors.New("etcd: no endpoints")
	}
	security, err := c.tls()
	if err != nil {
		return nil, fmt.Errorf("etcd: %w", err)
	}
	return &Backend{config: clientv3.Config{
		Endpoints: c.Endpoints, TLS: security, Username: c.Username, Password: c.Password,
		// The client ends a session if the first renewal gets no response within this time and a second.
		DialTimeout: 3 * requestTimeout,
		// Switch to another server if one does not respond for eight seconds.
		DialKeepAliveTime: 5 * time.Second, DialKeepAliveTimeout: 3 * time.Second,
		DialOptions: []grpc.DialOption{
			grpc.WithConnectParams(grpc.ConnectParams{
				Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 2 * time.Second},
				MinConnectTimeout: 3 * time.Second,
			}),
			grpc.WithChainUnaryInterceptor(failFast),
		},
		// Errors are returned, and logged by callers.
		Logger: zap.NewNop(),
	}}, nil
}

// client returns the client of etcd. With a password, making it is a request, which ends with ctx: the error is datastore.ErrUnavailable if
// it fails.
func (b *Backend) client(ctx context.Context) (*clientv3.Client, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.opened != nil {
		return b.opened, nil
	}
	config := b.config
	lifetime, end := context.WithCancel(context.Background())
	config.Context = lifetime
	stop := context.AfterFunc(ctx, end)
	c, err := clientv3.New(config)
	if !stop() && err == nil {
		_ = c.Close()
		err = context.Cause(ctx)
	}
	if err != nil {
		end()
		return nil, fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
	}
	b.opened = c
	return c, nil
}

func (c Config) tls() (*tls.Config, error) {
	t := &tls.Config{MinVersion: tls.VersionTLS12}
	if c.CAFile != "" {
		pem, err := os.ReadFile(c.CAFile)
		if err != nil {
			return nil, err
		}
		if t.RootCAs = x509.NewCertPool(); !t.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s: has no certificate", c.CAFile)
		}
	}
	if c.CertFile != "" || c.KeyFile != "" {
		last, err := tls.LoadX509KeyPair(c.CertFile, c.KeyFile)
		if err != nil {
			return nil, err
		}
		t.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			// While the files are being replaced, the certificate and the key may not match.
			if renewed, err := tls.LoadX509KeyPair(c.CertFile, c.KeyFile); err == nil {
				return &renewed, nil
			}
			return &last, nil
		}
	}
	return t, nil
}

// failFast makes a request fail immediately, with the reason, if there is no connection. By default etcd's client waits and
// returns only "deadline exceeded". A member that has lost its leader would also wait: the request goes to another one instead,
// until ctx ends. If no member has processed the request, the error is ErrUnavailable.
func failFast(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoker grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	for delay := leaderDelay; ; delay = min(2*delay, maxLeaderDelay) {
		var server peer.Peer
		err := invoker(clientv3.WithRequireLeader(ctx), method, req, reply, cc, append(opts, grpc.WaitForReady(false), grpc.Peer(&server))...)
		switch {
		case errors.Is(rpctypes.Error(err), rpctypes.ErrNoLeader):
			select {
			case <-time.After(delay/2 + rand.N(delay)):
				continue
			case <-ctx.Done():
				err = rpctypes.ErrNoLeader // the client would retry a gRPC error, and return "deadline exceeded"
			}
		case err == nil, server.Addr != nil:
			return err
		}
		return fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
	}
}

// Close implements datastore.Backend.
func (b *Backend) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.opened == nil {
		return nil
	}
	return b.opened.Close()
}

// record is the stored value of an object. The revision is that of the key.
type record struct {
	datastore.Document
	// Created is the revision of the creation. It is 0 in the first version, whose own revision it would be.
	Created int64 `json:"created,omitempty"`
}

func objectKey(kind datastore.Kind, name string) string { return root + kind.Resource() + "/" + name }

// keyRange returns the first key that matches a selector, and the first one after it that does not.
func keyRange(kind datastore.Kind, s datastore.Selector) (from, end string) {
	pool := ""
	if s.Pool != "" {
		pool = s.Pool + "/"
	}
	switch {
	case s.Name != "":
		return objectKey(kind, s.Name), objectKey(kind, s.Name) + "\x00"
	case s.Node != "":
		from = root + "node-block/" + string(s.Node) + "/" + pool
	case s.Standby != "":
		from = root + "standby-block/" + string(s.Standby) + "/" + pool
	case s.Owner != "":
		from = root + "owner-block/" + url.PathEscape(s.Owner) + "/" + pool // it has a slash
	case s.Namespace != "":
		from = root + "owner-block/" + url.PathEscape(s.Namespace+"/")
	case s.Pool != "":
		from = root + "pool-block/" + pool
	default:
		from = objectKey(kind, "")
	}
	return from, clientv3.GetPrefixRangeEnd(from)
}

// copyKeys returns the keys of the copies by which the blocks of a pool, a node, a standby and an owner are listed.
func copyKeys(o datastore.Object) (keys []string) {
	index := o.Index()
	if index.Pool == "" {
		return nil
	}
	for _, s := range []datastore.Selector{{Pool: index.Pool}, {Pool: index.Pool, Node: index.Node}, {Pool: index.Pool, Standby: index.Standby},
		{Pool: index.Pool, Owner: index.Owner}} {
		if prefix, _ := keyRange(o.Kind, s); !slices.Contains(keys, prefix+o.Name) {
			keys = append(keys, prefix+o.Name)
		}
	}
	return keys
}

func decode(kind datastore.Kind, kv *mvccpb.KeyValue) datastore.Object {
	var r record
	if json.Unmarshal(kv.Value, &r) != nil {
		r = record{Document: datastore.Document{Spec: kv.Value}} // the caller fails to decode this too, and reports an InvalidObject
	}
	o := r.Object()
	o.Kind, o.Name = kind, string(kv.Key[bytes.LastIndexByte(kv.Key, '/')+1:])
	o.Revision, o.Created = kv.ModRevision, cmp.Or(r.Created, kv.ModRevision)
	return o
}

// Get implements datastore.Backend.
func (b *Backend) Get(ctx context.Context, kind datastore.Kind, name string) (datastore.Object, error) {
	r, err := b.read(ctx, objectKey(kind, name))
	if err != nil {
		return datastore.Object{}, err
	}
	if len(r.Kvs) == 0 {
		return datastore.Object{}, datastore.ErrNotFound
	}
	return decode(kind, r.Kvs[0]), nil
}

func (b *Backend) read(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	client, err := b.client(ctx)
	if err != nil {
		return nil, err
	}
	r, err := client.Get(ctx, key, opts...)
	if err != nil && !errors.Is(err, datastore.ErrUnavailable) {
		err = fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
	}
	return r, err
}

// List implements datastore.Backend.
func (b *Backend) List(ctx context.Context, kind datastore.Kind, s datastore.Selector) (datastore.List, error) {
	var l datastore.List
	from, end := keyRange(kind, s)
	for {
		r, err := b.read(ctx, from, clientv3.WithRange(end), clientv3.WithLimit(pageSize), clientv3.WithRev(l.Revision))
		if err != nil {
			return datastore.List{}, err
		}
		l.Revision = cmp.Or(l.Revision, r.Header.Revision)
		for _, kv := range r.Kvs {
			l.Objects = append(l.Objects, decode(kind, kv))
		}
		if !r.More {
			// The copies of blocks are in the order of their pools' UIDs.
			slices.SortFunc(l.Objects, func(a, b datastore.Object) int { return strings.Compare(a.Name, b.Name) })
			return l, nil
		}
		from = string(r.Kvs[len(r.Kvs)-1].Key) + "\x00"
	}
}

// Create implements datastore.Backend.
func (b *Backend) Create(ctx context.Context, o datastore.Object) (datastore.Object, error) {
	o.Meta = datastore.Meta{Name: o.Name, UID: uuid.NewString(), Generation: 1}
	o.CreatedAt, o.Status = time.Now().UTC().Truncate(time.Second), nil
	return b.write(ctx, o, datastore.Object{}, datastore.ErrExists)
}

// Update implements datastore.Backend.
func (b *Backend) Update(ctx context.Context, o datastore.Object) (datastore.Object, error) {
	old, err := b.current(ctx, o)
	if err != nil {
		return datastore.Object{}, err
	}
	return b.write(ctx, old.Updated(o), old, datastore.ErrConflict)
}

// UpdateStatus implements datastore.Backend.
func (b *Backend) UpdateStatus(ctx context.Context, o datastore.Object) (datastore.Object, error) {
	old, err := b.current(ctx, o)
	if err != nil {
		return datastore.Object{}, err
	}
	now := old
	now.Status = o.Status
	return b.write(ctx, now, old, datastore.ErrConflict)
}

// Delete implements datastore.Backend.
func (b *Backend) Delete(ctx context.Context, o datastore.Object) error {
	old, err := b.current(ctx, o)
	if err != nil {
		return err
	}
	ops := []clientv3.Op{clientv3.OpDelete(objectKey(o.Kind, o.Name))}
	for _, key := range copyKeys(old) {
		ops = append(ops, clientv3.OpDelete(key))
	}
	_, err = b.commit(ctx, old, datastore.ErrConflict, ops)
	return err
}

// current reads an object. The error is ErrConflict unless it is still at o.UID and o.Revision.
func (b *Backend) current(ctx context.Context, o datastore.Object) (datastore.Object, error) {
	old, err := b.Get(ctx, o.Kind, o.Name)
	switch {
	case errors.Is(err, datastore.ErrNotFound):
		return old, datastore.ErrGone
	case err == nil && (old.UID != o.UID || old.Revision != o.Revision):
		return old, datastore.ErrConflict
	}
	return old, err
}

// write stores o if the current version is still old. old is zero for a new object. If the version has changed, write returns
// conflict.
func (b *Backend) write(ctx context.Context, o, old datastore.Object, conflict error) (datastore.Object, error) {
	o.Revision = 0
	text, err := json.Marshal(record{o.Document(), o.Created})
	if err != nil {
		return datastore.Object{}, err
	}
	old.Kind, old.Name = o.Kind, o.Name
	ops := []clientv3.Op{clientv3.OpPut(objectKey(o.Kind, o.Name), string(text))}
	copies := copyKeys(o)
	for _, key := range copies {
		ops = append(ops, clientv3.OpPut(key, string(text)))
	}
	for _, key := range copyKeys(old) {
		if !slices.Contains(copies, key) {
			ops = append(ops, clientv3.OpDelete(key))
		}
	}
	o.Revision, err = b.commit(ctx, old, conflict, ops)
	if err != nil {
		return datastore.Object{}, err
	}
	o.Created = cmp.Or(o.Created, o.Revision)
	return o, nil
}

// commit executes ops if the object is still at old.Revision, and returns the new revision. Revision 0 means that the object must
// not exist.
func (b *Backend) commit(ctx context.Context, old datastore.Object, conflict error, ops []clientv3.Op) (revision int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	same := clientv3.Compare(clientv3.ModRevision(objectKey(old.Kind, old.Name)), "=", old.Revision)
	client, err := b.client(ctx)
	if err != nil {
		return 0, err
	}
	r, err := client.Txn(ctx).If(same).Then(ops...).Commit()
	var refused rpctypes.EtcdError
	switch {
	case err == nil && !r.Succeeded:
		return 0, conflict
	case err == nil:
		return r.Header.Revision, nil
	case errors.Is(err, datastore.ErrUnavailable):
		return 0, err
	case errors.As(err, &refused) && refused.Code() != codes.Unavailable && refused.Code() != codes.Unknown:
		return 0, fmt.Errorf("refused by etcd: %w", err) // too large, no space, not permitted
	}
	return 0, fmt.Errorf("%w: %w", datastore.ErrOutcomeUnknown, err)
}
