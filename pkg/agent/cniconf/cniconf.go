// Package cniconf is the agent's task that writes the network configuration of Kubernetes pods: their primary network,
// followed by the plugin underlay-networks. When the agent is uninstalled, it disables that plugin.
package cniconf

import (
	"context"
	"errors"
	"time"

	"github.com/fsnotify/fsnotify"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

var daemonSetResource = schema.GroupVersionResource{Group: "apps", Version: "v1", Resource: "daemonsets"}

// retryInterval is the pause before a request that the API server has rejected is repeated.
const retryInterval = 100 * time.Millisecond

// Task writes the configuration; see the package comment.
type Task struct {
	*kube.Client
	// Dir has the network configurations of pods, with ownFile; "": the agent writes none.
	Dir string
	// PrimaryNetwork is the name in the datastore of the primary network of pods; "" if they have one of another project.
	PrimaryNetwork string
	// Namespace has the DaemonSet of the agents; "" if this agent is not part of one.
	Namespace string
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "CNI configuration", Failure: "cannot configure the networks of pods", On: state.Networks,
		MinInterval: 100 * time.Millisecond, Resync: 10 * time.Second}
}

// Start implements state.Starter: other network plugins change their files at any time.
func (t *Task) Start(ctx context.Context, wake func()) error {
	if t.Dir == "" {
		return nil
	}
	if err := watchFiles(ctx, t.Dir, wake); err != nil {
		t.Log.Warn("changes of files are noticed after some seconds", "err", err)
	}
	return nil
}

// Stop implements state.Stopper. Without an agent, an ADD of the plugin underlay-networks would fail.
func (t *Task) Stop(ctx context.Context) error {
	if t.Dir != "" && t.Namespace != "" && t.uninstalled(ctx) {
		return disable(t.Dir, false)
	}
	return nil
}

// Sync implements state.Task.
func (t *Task) Sync(_ context.Context, now *state.Snapshot) (out state.Status, err error) {
	err = t.writeConf(now.Cluster)
	conf := &state.CNIConf{Dir: t.Dir, Written: err == nil && (t.PrimaryNetwork == "" || now.Cluster.Synced)}
	if err != nil {
		conf.Reason = err.Error()
	}
	if missing := t.checkConf(); missing != nil {
		conf.Missing = missing.Error()
	}
	if path := multusFile(t.Dir); path != "" {
		conf.Multus = true
		out.Notice("Multus", "Multus, not this agent, attaches pods to secondary networks: container runtimes use "+path,
			"if Multus was uninstalled, delete this file, since no pod starts until then")
	}
	out.CNIConf = conf
	return out, err
}

// watchFiles calls changed after changes in a folder, until ctx ends.
func watchFiles(ctx context.Context, dir string, changed func()) error {
	files, err := fsnotify.NewWatcher()
	if err != nil {
		return err
	}
	if err := files.Add(dir); err != nil {
		return errors.Join(err, files.Close())
	}
	go func() {
		defer files.Close()
		for ; ctx.Err() == nil; changed() {
			select {
			case <-ctx.Done():
			case <-files.Events:
			case <-files.Errors: // events were lost
			}
		}
	}()
	return nil
}

// uninstalled reports whether the DaemonSet of the agents was deleted, or its namespace is. That the API server rejects the token does not
// mean this: it rejects all tokens after a change of its signing key, until new agents run, and some while it starts. `helm uninstall` leaves
// the ServiceAccount and its Role, so that this request succeeds.
func (t *Task) uninstalled(ctx context.Context) bool {
	if o, exists, _ := t.Namespaces.GetStore().GetByKey(t.Namespace); exists && o.(metav1.Object).GetDeletionTimestamp() != nil {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, kube.RequestTimeout)
	defer cancel()
	for {
		d, err := t.Metadata.Resource(daemonSetResource).Namespace(t.Namespace).Get(ctx, "underlayd", metav1.GetOptions{})
		if !apierrors.IsUnauthorized(err) && !apierrors.IsForbidden(err) {
			return apierrors.IsNotFound(err) || err == nil && d.DeletionTimestamp != nil
		}
		select {
		case <-ctx.Done():
			return false
		case <-time.After(retryInterval):
		}
	}
}
