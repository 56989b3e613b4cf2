// Package members is the agent's task that reports members of etcd that do not answer. A cluster of three works without one
// of them, so nothing else shows that the next failure stops it.
package members

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/etcd"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// interval is the time between two checks. perNode is added for each node, so that all agents together make at most ten
// checks a second.
const interval, perNode = 5 * time.Second, 100 * time.Millisecond

// Task checks the members; see the package comment.
type Task struct {
	// Members is etcd.Backend.Members.
	Members func(context.Context) ([]etcd.Member, error)

	silent map[uint64]bool // at the last check, by ID
	last   state.Status
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "etcd members", Resync: 10 * time.Minute}
}

// Sync implements state.Task. A member counts as dead at the second check in a row that it fails: it may just restart, or
// join. While the cluster does not answer, which package blocks reports, the last problems stay.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, _ error) {
	out.Again = interval + perNode*time.Duration(len(now.Cluster.Nodes))
	if t.last.Again == 0 { // the start of the agent does not wait for a check
		t.last = out
		return out, nil
	}
	all, err := t.Members(ctx)
	if err != nil {
		return t.last, nil
	}
	var dead []etcd.Member
	var endpoints []string
	silent, majority := make(map[uint64]bool), 0
	for _, m := range all {
		switch silent[m.ID] = !m.Answers; {
		case m.Answers:
			endpoints = append(endpoints, m.ClientURLs...)
		case t.silent[m.ID]:
			dead = append(dead, m)
		}
		if !m.IsLearner && m.Answers {
			majority++
		} else if !m.IsLearner {
			majority--
		}
	}
	for _, m := range dead {
		name, urls := describe(m, now.Cluster.Nodes), strings.Join(m.ClientURLs, ",")
		remove := fmt.Sprintf("etcdctl --endpoints %s member remove %x", strings.Join(endpoints, ","), m.ID)
		switch {
		case len(m.ClientURLs) == 0:
			out.Problem("EtcdMemberDown", name+" was added, and has not started", "start it, or remove it: "+remove)
		case majority <= 0: // the cluster has a leader, so some of the silent members run
			out.Notice("EtcdMemberNotChecked", fmt.Sprintf("%s cannot be checked: this host does not reach it at %s", name, urls),
				"allow that in the firewall, or correct the client URLs that the member advertises")
		default:
			out.Problem("EtcdMemberDown", fmt.Sprintf("%s does not answer at %s, or is cut off from the other members", name, urls),
				"start etcd there, or underlayd if that embeds it; if the member is lost for good, add another one after: "+remove)
		}
	}
	t.silent, t.last = silent, out
	return out, nil
}

// describe names a member and, if it has the address of a node, its host.
func describe(m etcd.Member, nodes []datastore.Node) string {
	text := "etcd member " + cmp.Or(m.Name, strings.Join(m.PeerURLs, ","))
	for _, raw := range slices.Concat(m.PeerURLs, m.ClientURLs) {
		u, err := url.Parse(raw)
		if err != nil {
			continue
		}
		addr, _ := netip.ParseAddr(u.Hostname()) // no node has the zero address
		for _, n := range nodes {
			if slices.Contains(n.Addresses, addr) {
				return text + " on host " + cmp.Or(n.Hostname, n.Name)
			}
		}
	}
	return text
}
