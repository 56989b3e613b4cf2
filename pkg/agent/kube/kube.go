// Package kube is the agent's client of Kubernetes. It has the informers that several tasks read, records events, and is
// the source of the cluster's network policies. It is no task, and acts on nothing by itself.
package kube

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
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

	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
)

// The resources that the agent uses.
var (
	PodResource        = schema.GroupVersionResource{Version: "v1", Resource: "pods"}
	NodeResource       = schema.GroupVersionResource{Version: "v1", Resource: "nodes"}
	NamespaceResource  = schema.GroupVersionResource{Version: "v1", Resource: "namespaces"}
	EventResource      = schema.GroupVersionResource{Group: "events.k8s.io", Version: "v1", Resource: "events"}
	DefinitionResource = kubepolicy.DefinitionResource
	GroupVersion       = schema.GroupVersion{Group: "underlay-cni.github.io", Version: "v1alpha1"}
)

// RequestTimeout ends a request without an answer; what the informers have serves then.
const RequestTimeout = 5 * time.Second

// Client is the connection of a node to the API server. It is safe for concurrent use.
type Client struct {
	// Node is the name of the Node.
	Node     string
	Log      *slog.Logger
	Metadata metadata.Interface
	Dynamic  dynamic.Interface
	// Pods has the pods of this node and Namespaces all namespaces. Their objects are each a metav1.Object.
	Pods, Namespaces cache.SharedIndexInformer
	// Definitions has each kubepolicy.Definition.
	Definitions *informer.Optional
	// ThisNode has the Node of this agent.
	ThisNode cache.SharedIndexInformer

	mu     sync.Mutex
	warned map[string]time.Time // events, by UID and reason
}

// New returns a client whose informers are empty until Run is called.
func New(conf *rest.Config, node string, log *slog.Logger) (*Client, error) {
	meta, err := metadata.NewForConfig(conf)
	if err != nil {
		return nil, fmt.Errorf("kubernetes: %w", err)
	}
	objects, err := dynamic.NewForConfig(conf)
	if err != nil {
		return nil, fmt.Errorf("kubernetes: %w", err)
	}
	return NewWith(meta, objects, node, log), nil
}

// NewWith is New with the clients of the API server.
func NewWith(meta metadata.Interface, objects dynamic.Interface, node string, log *slog.Logger) *Client {
	named := fields.OneTermEqualSelector("metadata.name", node).String()
	return &Client{Node: node, Log: log, Metadata: meta, Dynamic: objects,
		Pods:        informer.New(objects, PodResource, fields.OneTermEqualSelector("spec.nodeName", node).String(), toLocalPod),
		Namespaces:  informer.Metadata(meta, NamespaceResource, "", trimNamespace),
		Definitions: kubepolicy.NewDefinitions(objects),
		ThisNode:    informer.New(objects, NodeResource, named, nil),
		warned:      make(map[string]time.Time)}
}

// localPod takes the place of a pod in Client.Pods.
type localPod struct {
	metav1.ObjectMeta
	policy kubepolicy.Pod
}

func toLocalPod(o any) (any, error) {
	u, ok := o.(*unstructured.Unstructured)
	if !ok {
		return o, nil
	}
	var pod corev1.Pod
	if err := runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, &pod); err != nil {
		return nil, err
	}
	pod.ManagedFields = nil
	return &localPod{pod.ObjectMeta, kubepolicy.PodOf(&pod)}, nil
}

// trimNamespace keeps the labels of a namespace, and the annotations that are meant for the agent.
func trimNamespace(o any) (any, error) {
	if n, ok := o.(*metav1.PartialObjectMetadata); ok {
		maps.DeleteFunc(n.Annotations, func(key, _ string) bool { return !strings.HasPrefix(key, GroupVersion.Group+"/") })
		if n.ManagedFields = nil; len(n.Annotations) == 0 {
			n.Annotations = nil
		}
	}
	return o, nil
}

// Run runs the informers until ctx ends. It does not wait for the API server.
func (c *Client) Run(ctx context.Context) error {
	for _, i := range []cache.SharedIndexInformer{c.Pods, c.Namespaces, c.Definitions, c.ThisNode} {
		go i.RunWithContext(ctx)
	}
	<-ctx.Done()
	return nil
}

// Pod returns the metadata of a pod, from the cache if that has it. uid may be "".
func (c *Client) Pod(ctx context.Context, namespace, name, uid string) (metav1.Object, error) {
	if o, exists, _ := c.Pods.GetStore().GetByKey(namespace + "/" + name); exists {
		if m := o.(metav1.Object); uid == "" || hasUID(m, uid) {
			return m, nil
		}
	}
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	return c.Metadata.Resource(PodResource).Namespace(namespace).Get(ctx, name, metav1.GetOptions{})
}

// Annotate sets an annotation of a pod on this node, unless the pod is gone. uid may be "".
func (c *Client) Annotate(ctx context.Context, namespace, name string, uid types.UID, key, value string) error {
	patch, err := json.Marshal(map[string]any{"metadata": metav1.ObjectMeta{UID: uid, Annotations: map[string]string{key: value}}})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	// By the status, so that agents need no right to change pods.
	_, err = c.Metadata.Resource(PodResource).Namespace(namespace).Patch(ctx, name, types.MergePatchType, patch, metav1.PatchOptions{}, "status")
	if apierrors.IsNotFound(err) {
		return nil
	}
	return err
}

// IsOf reports whether a record written at this time is that of a pod, not of an earlier one with its name. uid is what the runtime passed to the plugin.
// cri-dockerd passes none; then the clock of this node must not be behind that of the API server.
func IsOf(pod metav1.Object, uid string, written time.Time) bool {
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

// OutOfService is the taint with which an administrator says that a node is switched off. Kubernetes then deletes its pods, and
// starts those of StatefulSets on other nodes.
const OutOfService = "node.kubernetes.io/out-of-service"

// ReadyCondition returns the condition Ready of a Node; nil if it has none.
func ReadyCondition(node *unstructured.Unstructured) map[string]any {
	conditions, _, _ := unstructured.NestedSlice(node.Object, "status", "conditions")
	for _, c := range conditions {
		if c, ok := c.(map[string]any); ok && c["type"] == "Ready" {
			return c
		}
	}
	return nil
}
