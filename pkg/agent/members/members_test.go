package members

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/etcd"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// TestSync follows a cluster of three through its checks. A member answers (+), is silent (-), or has never started (?).
func TestSync(t *testing.T) {
	t.Parallel()
	var answers string
	task := &Task{Members: func(context.Context) (all []etcd.Member, err error) {
		for i, answer := range answers {
			url := fmt.Sprintf("http://192.0.2.%d:23", i+1)
			m := etcd.Member{ID: uint64(10 + i), PeerURLs: []string{url + "80"}, IsLearner: answer == '?', Answers: answer == '+'}
			if answer != '?' {
				m.Name, m.ClientURLs = fmt.Sprint("m", i+1), []string{url + "79"}
			}
			all = append(all, m)
		}
		if all == nil {
			err = datastore.ErrUnavailable
		}
		return all, err
	}}
	now := &state.Snapshot{}
	now.Cluster.Nodes = []datastore.Node{{NodeSpec: datastore.NodeSpec{Hostname: "h3", Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.3")}}}}
	const down = "etcd member m3 on host h3 does not answer at http://192.0.2.3:2379"
	for i, tt := range []struct {
		answers           string
		problems, notices int
		want              string
	}{
		{"+++", 0, 0, ""},
		{"++-", 0, 0, ""},
		{"+++", 0, 0, ""},
		{"++-", 0, 0, ""},
		{"++-", 1, 0, down},
		{"", 1, 0, down},
		{"++-", 1, 0, "etcdctl --endpoints http://192.0.2.1:2379,http://192.0.2.2:2379 member remove c"},
		{"+--", 0, 1, "etcd member m3 on host h3 cannot be checked"},
		{"+?", 1, 0, "etcd member http://192.0.2.2:2380 was added, and has not started"},
		{"+++", 0, 0, ""},
	} {
		answers = tt.answers
		out, err := task.Sync(t.Context(), now)
		notices := 0
		for _, p := range out.Problems {
			if p.Notice {
				notices++
			}
		}
		if err != nil || len(out.Problems) != tt.problems+tt.notices || notices != tt.notices || !strings.Contains(fmt.Sprint(out.Problems), tt.want) {
			t.Errorf("check %d, %s: %d notices in %v, %v; want %+v", i, tt.answers, notices, out.Problems, err, tt)
		}
	}
}
