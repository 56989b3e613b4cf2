package etcd

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// memberTimeout is how long a member has to answer.
const memberTimeout = 3 * time.Second

// Member is a server of the cluster.
type Member struct {
	ID uint64
	// Name and ClientURLs are empty until a member that was added has started.
	Name                 string
	PeerURLs, ClientURLs []string
	// IsLearner: it has no vote yet.
	IsLearner bool
	// Answers: it responds at its ClientURLs, and has a leader.
	Answers bool
}

// Members returns the members of the cluster, and asks each of them. The error is datastore.ErrUnavailable if the cluster
// does not answer.
func (b *Backend) Members(ctx context.Context) ([]Member, error) {
	request, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	client, err := b.client(request)
	if err != nil {
		return nil, err
	}
	list, err := client.MemberList(request)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
	}
	out := make([]Member, len(list.Members))
	var asking sync.WaitGroup
	for i, m := range list.Members {
		out[i] = Member{ID: m.ID, Name: m.Name, PeerURLs: m.PeerURLs, ClientURLs: m.ClientURLs, IsLearner: m.IsLearner}
		asking.Go(func() { out[i].Answers = m.ID == list.Header.MemberId || b.answers(ctx, m) })
	}
	asking.Wait()
	return out, ctx.Err()
}

// answers asks one member for its status. It sends no password, whose check costs the server far more than the request:
// a refusal is an answer, too.
func (b *Backend) answers(ctx context.Context, m *etcdserverpb.Member) bool {
	ctx, cancel := context.WithTimeout(ctx, memberTimeout)
	defer cancel()
	config := b.config
	config.Context, config.Endpoints, config.Username, config.Password, config.DialTimeout = ctx, m.ClientURLs, "", "", 0
	client, err := clientv3.New(config)
	if err != nil {
		return false
	}
	defer client.Close()
	status, err := etcdserverpb.NewMaintenanceClient(client.ActiveConnection()).Status(ctx, &etcdserverpb.StatusRequest{})
	if err == nil {
		return status.Header.MemberId == m.ID // several may advertise localhost
	}
	return ctx.Err() == nil && !errors.Is(err, datastore.ErrUnavailable)
}
