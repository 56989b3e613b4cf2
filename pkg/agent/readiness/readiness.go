// Package readiness is the agent's task that finds out for each Network whether a pod would start on this node, and why
// not. It also counts the pods that have older settings. It changes nothing: other tasks publish its result in the
// NodeState, and as resources of the Node. A parent or a range that the node lacks is also a notice. So is a
// network whose Services do not keep the address of the client.
//
// A parent without a carrier counts as usable, since an ADD succeeds on it, and so does a full pool.
package readiness

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/netconf"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Task judges the networks; see the package comment.
type Task struct {
	// ProbeGuard is guard.Probe. It is called when the first network has guard, and again only if it could not tell.
	ProbeGuard func() error
	// RouteGet is the function of this name.
	RouteGet func(netip.Addr) (rtnl.Path, error)

	probed  bool
	noGuard string // why the kernel cannot run guard
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "readiness", Failure: "cannot tell whether all networks work on this node", MinInterval: 200 * time.Millisecond,
		On: state.Attachments | state.NetworkStates | state.Interfaces | state.Pools | state.Networks | state.NodeResult | state.RangesResult |
			state.ServiceAddresses}
}

// Sync implements state.Task. It has no result until the ledger has the pools and the networks: an agent that restarts
// must not report them as broken meanwhile.
func (t *Task) Sync(_ context.Context, now *state.Snapshot) (out state.Status, err error) {
	labels, hasLabels := now.Labels()
	if !now.Cluster.Synced || !hasLabels || now.Ranges == nil || now.Ledger.Networks == nil {
		return out, nil
	}
	problems := datastore.CheckNetworks(now.Cluster.Networks, now.Cluster.Pools)
	poolProblems := datastore.CheckPools(now.Cluster.Pools, now.Cluster.Invalid...)
	out.Readiness = &state.Readiness{}
	for _, n := range now.Cluster.Networks {
		s := v1alpha1.NodeNetwork{Name: v1alpha1.Name(n.Name), ObservedGeneration: n.Generation, Excluded: !n.SelectsNode(labels),
			OutdatedPods: countOutdated(n, now)}
		n = now.AsUsed(n)
		if s.Excluded {
			s.Message = ipam.ExcludedReason(n.Name)
		} else {
			link := checkLink(n, now)
			s.Message = cmp.Or(problems[n.Name].Message, link, checkPool(n, now, poolProblems[n.Pool()]), checkAgent(n, now))
			if link != "" {
				notice(&out, "NetworkNotUsable", fmt.Sprintf("network %q: %s", n.Name, link))
			}
		}
		checkGuarded(&out, n, now)
		if s.Message == "" && n.Spec.Guard != nil {
			err = errors.Join(err, t.probeGuard())
			s.Message = t.noGuard
		}
		s.Ready = s.Message == ""
		if s.Services = s.Ready && n.HasServices(); s.Services {
			s.Masqueraded = t.checkServices(&out, n, now)
		}
		out.Readiness.Networks = append(out.Readiness.Networks, s)
	}
	if slices.ContainsFunc(out.Readiness.Networks, func(s v1alpha1.NodeNetwork) bool { return s.Services }) {
		checkOmitted(&out, now)
	}
	for _, p := range now.Cluster.Pools {
		if reason := now.Ranges.Pools[p.Name].NoRange; reason != "" {
			notice(&out, "NoRange", reason)
		}
	}
	return out, err
}

// notice adds a text of the form "what is wrong; what to do".
func notice(out *state.Status, name, text string) {
	message, fix, _ := strings.Cut(text, "; ")
	out.Notice(name, message, cmp.Or(fix, "change the node or the object"))
}

// checkGuarded reports containers that lack the guard of their network, because their CNI configuration was not made from
// it. On plain hosts, none is.
func checkGuarded(out *state.Status, n datastore.Network, now *state.Snapshot) {
	if n.Spec.Guard != nil && slices.ContainsFunc(now.Ledger.Attachments, func(a ipam.AttachmentRecord) bool {
		return a.Attachment.Network == n.Name && (a.Pool == n.Pool() || a.Lease != nil) && a.NetworkRevision == "" && !a.Shared.Guard
	}) {
		out.Problem("GuardNotApplied", fmt.Sprintf("network %q has guard, but containers of it on this node have none", n.Name),
			`set "guard": true in their CNI configuration, and restart them`)
	}
}

func (t *Task) probeGuard() error {
	if t.probed {
		return nil
	}
	err := t.ProbeGuard()
	if errors.Is(err, guard.ErrNotSupported) {
		t.noGuard, err = "guard: "+err.Error(), nil
	}
	t.probed = err == nil
	return err
}

// checkPool returns why this node allocates no addresses in a network; "" if it does. problem is that of the pool.
func checkPool(n datastore.Network, now *state.Snapshot, problem datastore.Problem) string {
	p, inLedger := now.Ranges.Pools[n.Pool()]
	switch {
	case n.Pool() == "":
		return ""
	case problem.Message != "":
		return fmt.Sprintf("pool %q is not ready: %s", n.Pool(), problem.Message)
	case !inLedger:
		return fmt.Sprintf("the agent has not written pool %q to the ledger yet; see: underlayctl status", n.Pool())
	}
	return p.NoRange
}

// checkAgent returns why an ADD would wait for the agent in vain; "" if it would not.
func checkAgent(n datastore.Network, now *state.Snapshot) string {
	s := now.Ledger.Networks[n.Name]
	// The rules for masquerading are written when the first container needs them. Reason says whether they can be.
	masquerades := n.IsRouted() && (n.Routing().IPMasq == nil || *n.Routing().IPMasq)
	if s.Ready && (!masquerades || s.Reason == "") {
		return ""
	}
	return cmp.Or(s.Reason, "the agent has not set up the network yet; see: underlayctl status")
}

// countOutdated counts the containers that an ADD would attach differently now: the network had other settings, the range
// had another VLAN, or the node has lost the range.
func countOutdated(n datastore.Network, now *state.Snapshot) int32 {
	// The primary network can be a secondary one, too.
	revisions, containers := []string{netconf.Revision(n), netconf.Revision(now.AsUsed(n))}, make(map[string]bool)
	for _, a := range now.Ledger.Attachments {
		if a.Attachment.Network != n.Name {
			continue
		}
		p, hasPool := now.Ranges.Pools[a.Pool]
		changed := a.NetworkRevision != "" && (!slices.Contains(revisions, a.NetworkRevision) || hasPool && a.PoolVLAN != p.VLAN)
		if changed || slices.ContainsFunc(a.Addresses, now.Ranges.Pools[cmp.Or(a.Pool, n.Pool())].IsOfOtherNodes) {
			containers[a.Attachment.ContainerID] = true
		}
	}
	return int32(len(containers))
}
