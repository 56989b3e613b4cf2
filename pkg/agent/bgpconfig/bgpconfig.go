// Package bgpconfig is the agent's task that finds the BGPConfiguration of Kubernetes that selects this node. It does not
// run if underlayd.json has the key "bgp", which takes precedence.
package bgpconfig

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/client-go/tools/cache"

	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// Task follows the BGPConfigurations of the cluster, and the labels of this node.
type Task struct {
	*kube.Client
	// Config stores the settings, so that the next agent has them before it reaches the API server.
	Config config.Config

	configurations cache.SharedIndexInformer
	last           []byte // the settings that were set last
	// missing is when a BGPConfiguration ceased to select the node; zero while one does.
	missing time.Time
}

// withdrawDelay is how long the last settings apply when there are none: a BGPConfiguration may be replaced by another one.
const withdrawDelay = 20 * time.Second

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "BGP configuration", Failure: "cannot apply all BGPConfigurations", On: state.NodeResult}
}

// Start implements state.Starter.
func (t *Task) Start(ctx context.Context, wake func()) error {
	t.configurations = kube.NewInformer(t.Dynamic, kube.GroupVersion.WithResource("bgpconfigurations"))
	go t.configurations.RunWithContext(ctx)
	kube.NotifySynced(ctx, wake, t.configurations)
	return kube.NotifyChanges(wake, t.configurations)
}

// Sync implements state.Task. Until the API server has responded, the settings of the last agent apply.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	if now.Node == nil || !now.Node.Exists || !t.configurations.HasSynced() {
		return out, nil
	}
	err = t.store(ctx, now.Node.Labels)
	if !t.missing.IsZero() {
		out.Again = max(0, withdrawDelay-time.Since(t.missing))
	}
	settings, readErr := t.Config.ReadBGP()
	if readErr == nil {
		out.BGP = &state.BGP{Settings: settings}
	}
	return out, errors.Join(err, readErr)
}

// store stores the settings that apply now to a node with these labels.
func (t *Task) store(ctx context.Context, nodeLabels map[string]string) error {
	var errs []error
	reject := func(u *unstructured.Unstructured, err error) {
		t.Warn(ctx, kube.ReferenceTo(u), "Invalid", fmt.Sprintf("node %s does not use it: %v", t.Node, err))
		errs = append(errs, fmt.Errorf("BGPConfiguration %s: %w", u.GetName(), err))
	}
	selected, text := selectBGP(t.configurations.GetStore().List(), nodeLabels, reject)
	// An invalid one may be meant for this node, which keeps its settings if no other selects it.
	if selected == nil && len(errs) > 0 || t.last != nil && bytes.Equal(text, t.last) {
		t.missing = time.Time{}
		return errors.Join(errs...)
	}
	if selected == nil {
		if t.missing.IsZero() {
			t.missing = time.Now()
		}
		if time.Since(t.missing) < withdrawDelay {
			return nil
		}
	}
	t.missing = time.Time{}
	switch err := t.Config.SetBGP(text); {
	case err == nil:
		t.last = append([]byte{}, text...)
	case selected != nil:
		reject(selected, err)
	default:
		return err
	}
	return errors.Join(errs...)
}

// selectBGP returns the first BGPConfiguration by name that selects a node with these labels, and its settings in the form of the key "bgp"
// of underlayd.json; nil if none does. It calls reject for those that are invalid.
func selectBGP(all []any, node map[string]string, reject func(*unstructured.Unstructured, error)) (selected *unstructured.Unstructured, settings json.RawMessage) {
	slices.SortFunc(all, func(a, b any) int {
		return strings.Compare(a.(*unstructured.Unstructured).GetName(), b.(*unstructured.Unstructured).GetName())
	})
	for _, o := range all {
		u := o.(*unstructured.Unstructured)
		nodes, settings, err := readBGP(u)
		if err != nil {
			reject(u, err)
		} else if nodes.Matches(labels.Set(node)) {
			return u, settings
		}
	}
	return nil, nil
}

// readBGP returns which nodes a BGPConfiguration selects, and its settings.
func readBGP(u *unstructured.Unstructured) (nodes labels.Selector, settings json.RawMessage, err error) {
	var c struct {
		Spec map[string]json.RawMessage `json:"spec"`
	}
	var selector metav1.LabelSelector // without labels it selects all nodes
	text, err := u.MarshalJSON()
	if err == nil {
		err = json.Unmarshal(text, &c)
	}
	if given := c.Spec["nodeSelector"]; err == nil && given != nil {
		err = json.Unmarshal(given, &selector)
	}
	if err == nil {
		nodes, err = metav1.LabelSelectorAsSelector(&selector)
	}
	if err != nil {
		return nil, nil, err
	}
	delete(c.Spec, "nodeSelector")
	settings, err = json.Marshal(c.Spec)
	return nodes, settings, err
}
