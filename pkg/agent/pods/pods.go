// Package pods serves the plugin underlay-networks: it reads which networks the pods of this node ask for, and writes the results into
// their annotation network-status. Both annotations are those of the Network Plumbing Working Group's specification.
package pods

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/fsnotify/fsnotify"
	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/reconciler"
)

var (
	podResource       = schema.GroupVersionResource{Version: "v1", Resource: "pods"}
	daemonSetResource = schema.GroupVersionResource{Group: "apps", Version: "v1", Resource: "daemonsets"}
	networkResource   = schema.GroupVersionResource{Group: "k8s.cni.cncf.io", Version: "v1", Resource: "network-attachment-definitions"}
)

const (
	// requestTimeout ends a request without an answer; what the cache has serves then.
	requestTimeout = 5 * time.Second
	// syncInterval is how often annotations are compared with the records, if nothing has changed.
	syncInterval = 10 * time.Second
	// retryInterval is the pause before a missing NetworkAttachmentDefinition is read again.
	retryInterval = 500 * time.Millisecond
	// syncDelay is the shortest time between two syncs.
	syncDelay = 100 * time.Millisecond
)

// Config of a Task.
type Config struct {
	REST *rest.Config
	// Node is the name of the Node.
	Node string
	// Namespace has the DaemonSet of the agents; "" if this agent is not part of one.
	Namespace string
	// Dir has the records of the plugin; default api.PodsDir.
	Dir string
	// CNIConfDir has the network configurations of pods, with ownFile; "": the agent writes none.
	CNIConfDir string
	// PrimaryNetwork is the name in the datastore of the primary network of pods; "" if they have one of another project.
	PrimaryNetwork string
	// Cache has the pools and networks of the datastore.
	Cache *datastore.Cache
	// SetBGP stores the settings of the BGPConfiguration that selects this node; settings is nil if none does. SetBGP itself is nil if
	// underlayd.json has the key "bgp", which takes precedence.
	SetBGP func(settings json.RawMessage) error
	Log    *slog.Logger
}

// Task serves the plugin underlay-networks, and configures the networks of pods.
type Task struct {
	Config
	metadata metadata.Interface
	dynamic  dynamic.Interface
	// pods of this node and all namespaces, without specification and status, and all NetworkAttachmentDefinitions.
	pods, namespaces cache.SharedIndexInformer
	networks         *optionalInformer
	node             cache.SharedIndexInformer // the Node of this agent
	ready            chan struct{}
	changed          event.Trigger // triggers a sync

	mu     sync.Mutex
	warned map[string]time.Time // events, by UID and reason
	// statuses are the annotations network-status that reportAddresses wants, by the UID of the pod.
	statuses map[types.UID]string
	// checked are the resource versions of the pods that lacked networks when warnMissing was last called.
	checked map[types.UID]string
}

// New makes a Task.
func New(c Config) (*Task, error) {
	meta, err := metadata.NewForConfig(c.REST)
	if err != nil {
		return nil, fmt.Errorf("kubernetes: %w", err)
	}
	objects, err := dynamic.NewForConfig(c.REST)
	if err != nil {
		return nil, fmt.Errorf("kubernetes: %w", err)
	}
	if c.Dir == "" {
		c.Dir = api.PodsDir()
	}
	return &Task{Config: c, metadata: meta, dynamic: objects,
		pods:       newMetadataInformer(meta, podResource, fields.OneTermEqualSelector("spec.nodeName", c.Node).String()),
		namespaces: newMetadataInformer(meta, namespaceResource, ""),
		networks:   newOptionalInformer(newInformer(objects, networkResource)),
		node:       informerOf(objects, objects.Resource(nodeResource), &unstructured.Unstructured{}, fields.OneTermEqualSelector("metadata.name", c.Node).String()),
		ready:      make(chan struct{}), changed: event.NewTrigger(), warned: make(map[string]time.Time)}, nil
}

func (t *Task) String() string { return "pods" }

// Ready is closed at once: without the API server, requests of plugins have errors of their own.
func (t *Task) Ready() <-chan struct{} { return t.ready }

// Run follows the pods of this node until ctx ends.
func (t *Task) Run(ctx context.Context) error {
	if err := os.MkdirAll(t.Dir, 0o700); err != nil {
		return err
	}
	changed := t.changed
	if files, err := t.watchFiles(changed.Notify); err == nil {
		defer files.Close()
	} else {
		t.Log.Warn("changes of files are noticed after some seconds", "err", err)
	}
	go t.pods.RunWithContext(ctx)
	go t.namespaces.RunWithContext(ctx)
	go t.networks.RunWithContext(ctx)
	if err := startInformers(ctx, changed.Notify, t.node); err != nil {
		return err
	}
	syncBGP := func(context.Context) error { return nil }
	if t.SetBGP != nil {
		s, err := t.watchBGP(ctx, changed.Notify)
		if err != nil {
			return err
		}
		syncBGP = s.sync
	}
	if t.PrimaryNetwork != "" {
		changed.Follow(ctx, t.Cache.Subscribe())
	}
	close(t.ready)
	errs := event.ErrorLog{Log: t.Log}
	_ = reconciler.Loop{Trigger: changed, MinInterval: syncDelay, Sync: func(ctx context.Context) time.Duration {
		configured := t.PrimaryNetwork == "" || t.Cache.Status().Synced // before writeConf, which does nothing until then
		confErr := t.writeConf()
		errs.Warn("cannot configure the networks of pods", confErr)
		errs.Warn("Multus, not this agent, attaches pods to secondary networks", checkMultus(t.CNIConfDir))
		if confErr == nil && configured {
			if err := t.removeStartupTaint(ctx); ctx.Err() == nil {
				errs.Warn("cannot remove the taint "+startupTaint, err)
			}
			if t.PrimaryNetwork != "" {
				if err := t.setNetworkAvailable(ctx); ctx.Err() == nil {
					errs.Warn("cannot change the condition NetworkUnavailable of the Node", err)
				}
			}
		}
		if err := syncBGP(ctx); ctx.Err() == nil {
			errs.Warn("cannot apply all BGPConfigurations", err)
		}
		if t.pods.HasSynced() {
			if err := t.sync(ctx, confErr); ctx.Err() == nil {
				errs.Warn("cannot write the network status of all pods", err)
			}
		}
		return syncInterval
	}}.Run(ctx)
	if t.CNIConfDir != "" && t.Namespace != "" && t.uninstalled(context.WithoutCancel(ctx)) {
		return disable(t.CNIConfDir, false) // without an agent, an ADD of the plugin would fail
	}
	return nil
}

// watchFiles calls changed after changes of the records and the configurations, until the watcher is closed.
func (t *Task) watchFiles(changed func()) (*fsnotify.Watcher, error) {
	files, err := fsnotify.NewWatcher()
	if err != nil {
		return nil, err
	}
	err = files.Add(t.Dir)
	if err == nil && t.CNIConfDir != "" {
		err = files.Add(t.CNIConfDir)
	}
	if err != nil {
		return nil, errors.Join(err, files.Close())
	}
	go func() {
		for open := true; open; changed() {
			select {
			case _, open = <-files.Events:
			case _, open = <-files.Errors: // events were lost
			}
		}
	}()
	return files, nil
}

// uninstalled reports whether the DaemonSet of the agents was deleted, or its namespace is. That the API server rejects the token does not
// mean this: it rejects all tokens after a change of its signing key, until new agents run, and some while it starts. `helm uninstall` leaves
// the ServiceAccount and its Role, so that this request succeeds.
func (t *Task) uninstalled(ctx context.Context) bool {
	if o, exists, _ := t.namespaces.GetStore().GetByKey(t.Namespace); exists && o.(metav1.Object).GetDeletionTimestamp() != nil {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	for {
		d, err := t.metadata.Resource(daemonSetResource).Namespace(t.Namespace).Get(ctx, "underlayd", metav1.GetOptions{})
		if !apierrors.IsUnauthorized(err) && !apierrors.IsForbidden(err) {
			return apierrors.IsNotFound(err) || err == nil && d.DeletionTimestamp != nil
		}
		select {
		case <-ctx.Done():
			return false
		case <-time.After(syncDelay):
		}
	}
}

// PodNetworks returns the networks that a pod, namespace/name, asks for. uid distinguishes it from an earlier pod of the same name;
// "" takes any. It returns none if Multus serves the annotation.
func (t *Task) PodNetworks(ctx context.Context, pod, uid string) ([]api.PodNetwork, error) {
	if t.CNIConfDir != "" && hasMultus(t.CNIConfDir) {
		return nil, nil
	}
	namespace, name, _ := strings.Cut(pod, "/")
	meta, err := t.pod(ctx, namespace, name, uid)
	if err != nil {
		return nil, err
	}
	if meta.GetAnnotations()[api.DefaultNetworkAnnotation] != "" {
		return nil, fmt.Errorf("annotation %s needs Multus; remove it, and name the network in %s", api.DefaultNetworkAnnotation, nad.NetworkAttachmentAnnot)
	}
	annotation := meta.GetAnnotations()[nad.NetworkAttachmentAnnot]
	selections, err := parseSelections(annotation, namespace)
	if err != nil {
		return nil, fmt.Errorf("annotation %s: %w", nad.NetworkAttachmentAnnot, err)
	}
	used := make(map[string]bool) // names of interfaces
	for _, s := range selections {
		if s.InterfaceRequest == api.PrimaryInterface { // other network policies apply to it
			return nil, fmt.Errorf("network %s/%s: interface %s is that of the pod's primary network; request another name", s.Namespace, s.Name, s.InterfaceRequest)
		}
		if used[s.InterfaceRequest] {
			return nil, fmt.Errorf("network %s/%s: interface %s is requested for another network, too; request another name", s.Namespace, s.Name, s.InterfaceRequest)
		}
		used[s.InterfaceRequest] = s.InterfaceRequest != ""
	}
	out := make([]api.PodNetwork, len(selections))
	for i, s := range selections {
		config, err := t.config(ctx, s, namespace)
		if err != nil {
			return nil, err
		}
		if out[i], err = podNetwork(s, config); err != nil {
			return nil, err
		}
		if out[i].Config, err = t.resolvePools(ctx, meta, out[i].Config); err != nil {
			return nil, err
		}
		for n := i + 1; out[i].IfName == ""; n++ {
			if name := fmt.Sprintf("net%d", n); !used[name] {
				out[i].IfName, used[name] = name, true
			}
		}
	}
	return out, nil
}

// pod returns the metadata of a pod, from the cache if that has it. uid may be "".
func (t *Task) pod(ctx context.Context, namespace, name, uid string) (metav1.Object, error) {
	if o, exists, _ := t.pods.GetStore().GetByKey(namespace + "/" + name); exists {
		if m := o.(metav1.Object); uid == "" || hasUID(m, uid) {
			return m, nil
		}
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return t.metadata.Resource(podResource).Namespace(namespace).Get(ctx, name, metav1.GetOptions{})
}

// config returns the configuration in the NetworkAttachmentDefinition that a pod selects. Pods may use those of their own namespace and, as with
// namespaceIsolation of Multus, of "default". The controller writes those of a Network into each namespace that may use it, so pods of other
// namespaces may not.
func (t *Task) config(ctx context.Context, s nad.NetworkSelectionElement, podNamespace string) (string, error) {
	namespace, name := s.Namespace, s.Name
	o, exists, _ := t.networks.GetStore().GetByKey(namespace + "/" + name)
	if !exists {
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		found, err := t.dynamic.Resource(networkResource).Namespace(namespace).Get(ctx, name, metav1.GetOptions{})
		for apierrors.IsNotFound(err) { // the network may have been created with the pod
			time.Sleep(retryInterval)
			again, againErr := t.dynamic.Resource(networkResource).Namespace(namespace).Get(ctx, name, metav1.GetOptions{})
			if ctx.Err() != nil {
				break
			}
			found, err = again, againErr
		}
		if apierrors.IsNotFound(err) {
			return "", fmt.Errorf("there is no NetworkAttachmentDefinition %q in the namespace %q; see: kubectl get network-attachment-definitions -n %s", name, namespace, namespace)
		}
		if err != nil {
			return "", err
		}
		o = found
	}
	var definition nad.NetworkAttachmentDefinition
	if err := runtime.DefaultUnstructuredConverter.FromUnstructured(o.(*unstructured.Unstructured).Object, &definition); err != nil {
		return "", err
	}
	network := networkOf(&definition)
	switch {
	case network == "" && (namespace == podNamespace || namespace == metav1.NamespaceDefault):
		return definition.Spec.Config, nil
	case network == "":
		return "", fmt.Errorf("pods in the namespace %q may not use NetworkAttachmentDefinition %q of the namespace %q; copy it to %[1]q, or to %[4]q for all namespaces",
			podNamespace, name, namespace, metav1.NamespaceDefault)
	case namespace != podNamespace:
		return "", fmt.Errorf("network %q is not allowed in the namespace %q; add it to spec.namespaces of the Network, and select %[1]q without a namespace", network, podNamespace)
	}
	// During an upgrade, the definition may be from a newer controller, with keys that the plugins of this node refuse.
	for _, n := range t.Cache.Networks() {
		if n.Name == network && (n.VNI != 0 || !n.HasVNI()) {
			return netConf(n)
		}
	}
	return definition.Spec.Config, nil
}

// record is a record of the plugin, and when that wrote it.
type record struct {
	api.PodAttachments
	written time.Time
}

// records returns the records of the plugin in dir, with the errors of those that cannot be read.
func records(dir string) iter.Seq2[record, error] {
	return func(yield func(record, error) bool) {
		files, err := os.ReadDir(dir)
		if err != nil && !errors.Is(err, fs.ErrNotExist) && !yield(record{}, err) {
			return
		}
		for _, f := range files {
			if filepath.Ext(f.Name()) != ".json" {
				continue
			}
			path := filepath.Join(dir, f.Name())
			text, err := os.ReadFile(path)
			info, infoErr := f.Info()
			if err = cmp.Or(err, infoErr); errors.Is(err, fs.ErrNotExist) {
				continue // deleted meanwhile
			}
			var r record
			if err == nil {
				r.written = info.ModTime()
				err = json.Unmarshal(text, &r.PodAttachments)
			}
			if err != nil {
				err = fmt.Errorf("%s: %w", path, err)
			}
			if !yield(r, err) {
				return
			}
		}
	}
}

// sync writes the annotations that differ from statuses or, for other pods, from the records. confErr is the error of writeConf.
func (t *Task) sync(ctx context.Context, confErr error) error {
	var errs []error
	recorded := make(map[string]record) // the newest of each pod: a runtime that has lost its state sends no DEL for the old sandbox
	for r, err := range records(t.Dir) {
		if err == nil && !r.written.Before(recorded[r.Pod].written) {
			recorded[r.Pod] = r
		}
		errs = append(errs, err)
	}
	t.mu.Lock()
	statuses := t.statuses
	t.mu.Unlock()
	for _, o := range t.pods.GetStore().List() {
		pod := o.(metav1.Object)
		name := pod.GetNamespace() + "/" + pod.GetName()
		want := statuses[pod.GetUID()]
		var err error
		if r := recorded[name]; want == "" && isOf(pod, arg(r.PodAttachments, "K8S_POD_UID"), r.written) {
			want, err = networkStatus(r.PodAttachments)
		}
		if want != "" && pod.GetAnnotations()[nad.NetworkStatusAnnot] != want {
			err = t.patchStatus(ctx, pod, want)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("pod %s: %w", name, err))
		}
	}
	if t.CNIConfDir != "" && !hasMultus(t.CNIConfDir) {
		t.warnMissing(ctx, recorded, confErr)
	}
	return errors.Join(errs...)
}

// CheckDetached returns an error if a pod that exists has a record in dir.
func CheckDetached(dir string) error {
	for p, err := range records(dir) {
		if err != nil {
			return err
		}
		if _, err := os.Stat(p.Netns); err == nil {
			return fmt.Errorf("pod %s is attached to networks; the removal goes on when the pod has ended", p.Pod)
		}
	}
	return nil
}

// patchStatus writes the annotation network-status of a pod.
func (t *Task) patchStatus(ctx context.Context, pod metav1.Object, want string) error {
	patch, err := json.Marshal(map[string]any{"metadata": map[string]any{"uid": pod.GetUID(), "annotations": map[string]string{nad.NetworkStatusAnnot: want}}})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	// By the status, so that agents need no right to change pods.
	_, err = t.metadata.Resource(podResource).Namespace(pod.GetNamespace()).Patch(ctx, pod.GetName(), types.MergePatchType, patch, metav1.PatchOptions{}, "status")
	if apierrors.IsNotFound(err) {
		return nil
	}
	return err
}

// isOf reports whether a record written at this time is that of a pod, not of an earlier one with its name. uid is what the runtime passed to the plugin.
// cri-dockerd passes none; then the clock of this node must not be behind that of the API server.
func isOf(pod metav1.Object, uid string, written time.Time) bool {
	if uid == "" {
		return !written.Before(pod.GetCreationTimestamp().Time)
	}
	return hasUID(pod, uid)
}

// hasUID reports whether a pod has the UID that the runtime passed to a plugin. A static pod has another UID in the API server; its annotation
// config.mirror has the runtime's.
func hasUID(pod metav1.Object, uid string) bool {
	return string(pod.GetUID()) == uid || pod.GetAnnotations()["kubernetes.io/config.mirror"] == uid
}

func arg(p api.PodAttachments, key string) string {
	for _, a := range p.Args {
		if a[0] == key {
			return a[1]
		}
	}
	return ""
}

// networkStatus returns the annotation, or "" while an ADD is in progress.
func networkStatus(p api.PodAttachments) (string, error) {
	var all []nad.NetworkStatus
	for i, a := range append([]api.PodAttachment{p.Primary}, p.Secondary...) {
		if a.Result == nil {
			return "", nil
		}
		s, err := statusOf(a)
		if err != nil {
			return "", err
		}
		s.Default = i == 0
		all = append(all, s)
	}
	return encodeStatus(all)
}

func encodeStatus(all []nad.NetworkStatus) (string, error) {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetIndent("", "    ")
	err := encoder.Encode(all)
	return strings.TrimSpace(text.String()), err
}
