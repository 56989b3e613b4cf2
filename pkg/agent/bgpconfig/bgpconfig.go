// Package bgpconfig is the agent's task that finds the BGPConfiguration that selects this node: the first one by name.
package bgpconfig

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

const (
	// withdrawDelay is how long the last settings apply when there are none: a BGPConfiguration may be replaced by another one.
	withdrawDelay = 20 * time.Second
	// retryInterval is how often a missing password is looked for.
	retryInterval = 2 * time.Second
)

// Task follows the BGPConfigurations of the cluster, and the labels of this node.
type Task struct {
	// Config stores the settings, so that the next agent has them before it reaches the datastore.
	Config config.Config
	// Kubernetes takes events; nil with another datastore.
	Kubernetes *kube.Client

	// missing is when a BGPConfiguration ceased to select the node; zero while one does.
	missing time.Time
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "BGP configuration", Failure: "cannot store the settings for BGP", On: state.BGPConfigurations | state.NodeResult}
}

// Sync implements state.Task. Until the datastore has responded, the settings of the last agent apply.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	all := now.Cluster.BGPConfigurations
	labels, known := now.Labels()
	if all == nil || !known || now.Node != nil && !now.Node.Exists {
		return out, nil
	}
	i := slices.IndexFunc(all, func(c datastore.BGPConfiguration) bool { return c.SelectsNode(labels) })
	switch {
	case i >= 0:
		t.missing = time.Time{}
		err = t.Config.SetBGP(&all[i].Spec)
		if field := (*ipam.FieldError)(nil); errors.As(err, &field) {
			out, err = t.reject(ctx, all[i], field), nil
		}
	case slices.ContainsFunc(now.Cluster.Invalid, func(o *datastore.InvalidObject) bool { return o.Kind == datastore.BGPKind }):
		t.missing = time.Time{} // it may be meant for this node
	case t.missing.IsZero():
		t.missing, out.Again = time.Now(), withdrawDelay
	case time.Since(t.missing) < withdrawDelay:
		out.Again = max(time.Millisecond, withdrawDelay-time.Since(t.missing))
	default:
		err = t.Config.SetBGP(nil)
	}
	settings, readErr := t.Config.ReadBGP()
	if readErr == nil {
		out.BGP = &state.BGP{Settings: settings}
	}
	return out, errors.Join(err, readErr)
}

// reject reports a configuration that this node cannot use.
func (t *Task) reject(ctx context.Context, c datastore.BGPConfiguration, why error) state.Status {
	out := state.Status{Again: retryInterval}
	fix := "correct the field, or write the password to that file"
	if t.Kubernetes != nil {
		fix = "correct the field, or create the Secret in the namespace of the agents and list it in the value bgpSecrets of the chart"
		about := kube.Reference{APIVersion: kube.GroupVersion.String(), Kind: string(datastore.BGPKind), Name: c.Name, UID: types.UID(c.UID)}
		t.Kubernetes.Warn(ctx, about, "Invalid", fmt.Sprintf("node %s does not use it: %v; %s", t.Kubernetes.Node, why, fix))
	}
	out.Problem("BGPConfigurationNotApplied", fmt.Sprintf("this node keeps its last settings instead of BGPConfiguration %q: %v", c.Name, why), fix)
	return out
}
