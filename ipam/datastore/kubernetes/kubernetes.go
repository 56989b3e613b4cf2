// Package kubernetes stores the datastore in the Kubernetes API: objects as custom resources, sessions as Leases. It does
// not use a typed client, which would retry writes whose outcome is unknown.
package kubernetes

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

const (
	group = v1alpha1.Group
	// createdAnnotation is the resource version with which a block was created. It is set by the first update.
	// creationTimestamp has only seconds, and the clocks of the API servers differ.
	createdAnnotation = group + "/created-version"
	// previousAnnotation is the resource version before an update. It makes every update change the object: otherwise the API
	// server would keep the resource version, and an older request could still succeed.
	previousAnnotation = group + "/previous-version"
	// finalizer delays the deletion of a pool while nodes hold blocks of it, and of a block while a container uses it.
	finalizer = group + "/in-use"

	// requestTimeout is the timeout of a request.
	requestTimeout = 5 * time.Second
	// pageSize is the number of objects that a list reads at once.
	pageSize = 500
	// pageRetries is how often a page after the first is asked for again if it is late. 150,000 blocks are 300 pages.
	pageRetries = 3
)

// Config of the connection to a cluster.
type Config struct {
	// Kubeconfig is the path of a kubeconfig file; "" for the service account of the pod.
	Kubeconfig string `json:"kubeconfig"`
	// Namespace of the Leases.
	Namespace string `json:"namespace"`
}

// Backend is a connection to an API server.
type Backend struct {
	client    *rest.RESTClient
	namespace string
	// nodes is the path of the Nodes.
	nodes string

	mu sync.Mutex
	// observed has the last observation of each Lease, by name.
	observed map[string]observation
}

var _ datastore.Backend = (*Backend)(nil)

// REST returns the configuration of clients of the API server.
func (c Config) REST() (*rest.Config, error) {
	conf, err := rest.InClusterConfig()
	if c.Kubeconfig != "" {
		conf, err = clientcmd.BuildConfigFromFlags("", c.Kubeconfig)
	}
	if err != nil {
		return nil, fmt.Errorf("kubernetes: %w", err)
	}
	conf.UserAgent = filepath.Base(os.Args[0])
	// The default is 5 requests a second: the API server limits clients by itself.
	conf.QPS, conf.Burst = 100, 200
	// Detect a server that does not respond after 8 seconds instead of 45.
	dialer := net.Dialer{Timeout: requestTimeout, KeepAliveConfig: net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: time.Second, Count: 3},
		Control: func(_, _ string, c syscall.RawConn) error {
			return c.Control(func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, 8000) })
		}}
	conf.Dial = dialer.DialContext
	return conf, nil
}

// New returns a Backend. It connects at the first request.
func New(c Config) (*Backend, error) {
	conf, err := c.REST()
	if err != nil {
		return nil, err
	}
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, schema.GroupVersion{Version: "v1"}) // has Status, the form of errors
	conf.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	client, err := rest.UnversionedRESTClientFor(conf)
	if err != nil {
		return nil, fmt.Errorf("kubernetes: %w", err)
	}
	return &Backend{client: client, namespace: c.Namespace, nodes: "/api/v1/nodes", observed: make(map[string]observation)}, nil
}

// Close implements datastore.Backend.
func (b *Backend) Close() error {
	b.client.Client.CloseIdleConnections()
	return nil
}

// resource is an object of the API, of any kind.
type resource datastore.Document

func path(kind datastore.Kind) string {
	return "/apis/" + v1alpha1.GroupVersion.String() + "/" + kind.Resource()
}

// fieldSelector converts a selector. The resource definition of IPBlock makes its fields selectable.
func fieldSelector(s datastore.Selector) string {
	set := fields.Set{"metadata.name": s.Name, "spec.poolUID": s.Pool, "spec.node": string(s.Node), "spec.standby": string(s.Standby),
		"spec.owner": s.Owner, "spec.namespace": s.Namespace}
	maps.DeleteFunc(set, func(_, value string) bool { return value == "" })
	return set.AsSelector().String()
}

// object converts a resource.
func (r resource) object(kind datastore.Kind) datastore.Object {
	o := datastore.Document(r).Object()
	o.Kind, o.Created = kind, r.CreationTimestamp.Unix()
	if kind == datastore.BlockKind {
		var err error
		if o.Created, err = strconv.ParseInt(r.Annotations[createdAnnotation], 10, 64); err != nil {
			o.Created = o.Revision
		}
	}
	o.Annotations = maps.Clone(o.Annotations)
	delete(o.Annotations, createdAnnotation)
	delete(o.Annotations, previousAnnotation)
	if len(o.Annotations) == 0 {
		o.Annotations = nil
	}
	return o
}

// reference returns a resource that has only what identifies the version of an object.
func reference(o datastore.Object) resource {
	return resource{ObjectMeta: metav1.ObjectMeta{Name: o.Name, UID: types.UID(o.UID), ResourceVersion: strconv.FormatInt(o.Revision, 10)}}
}

// set copies the specification, the labels and the annotations of an object into the resource.
func (r *resource) set(o datastore.Object) {
	r.TypeMeta, r.Spec = o.Document().TypeMeta, o.Spec
	if o.Labels != nil {
		r.Labels = o.Labels
	}
	if o.Annotations != nil {
		r.Annotations = maps.Clone(o.Annotations)
	}
	if o.Revision != 0 {
		metav1.SetMetaDataAnnotation(&r.ObjectMeta, previousAnnotation, strconv.FormatInt(o.Revision, 10))
	}
	inUse := o.Kind == datastore.PoolKind
	if o.Kind == datastore.BlockKind {
		var s v1alpha1.IPBlockSpec
		inUse = json.Unmarshal(o.Spec, &s) == nil && s.InUse
		if o.Created != 0 {
			metav1.SetMetaDataAnnotation(&r.ObjectMeta, createdAnnotation, strconv.FormatInt(o.Created, 10))
		}
	}
	if inUse && !r.isProtected() {
		r.Finalizers = append(r.Finalizers, finalizer)
	}
}

// isProtected reports whether the resource has the finalizer, or is being deleted: then the API server accepts no new one.
func (r *resource) isProtected() bool {
	return r.DeletionTimestamp != nil || slices.Contains(r.Finalizers, finalizer)
}

// send sends a request, and decodes the response.
func send(ctx context.Context, r *rest.Request, body, response any) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if body != nil {
		text, err := json.Marshal(body)
		if err != nil {
			return err
		}
		// By default client-go also retries writes if the server asks for it, even if the first one may have succeeded.
		r = r.Body(text).SetHeader("Content-Type", "application/json").MaxRetries(0)
	}
	result := r.Do(ctx)
	err := result.Error()
	if apierrors.IsNotFound(err) && apierrors.HasStatusCause(err, metav1.CauseTypeUnexpectedServerResponse) {
		return errors.New("the custom resources are not installed; run: kubectl apply -f conf/kubernetes/crds")
	}
	if err != nil {
		return err
	}
	text, _ := result.Raw()
	return json.Unmarshal(text, response)
}

// readError converts the error of a read.
func readError(err error) error {
	if apierrors.IsNotFound(err) {
		return datastore.ErrNotFound
	}
	return fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
}

// changeError converts the error of a change.
func changeError(err error) error {
	var dial *net.OpError
	var status apierrors.APIStatus
	switch {
	case err == nil:
		return nil
	case apierrors.IsNotFound(err):
		return datastore.ErrGone
	case apierrors.IsAlreadyExists(err):
		return datastore.ErrExists
	case apierrors.IsConflict(err):
		return datastore.ErrConflict
	case apierrors.IsForbidden(err):
		return fmt.Errorf("%w: %w", datastore.ErrForbidden, err)
	case errors.As(err, &dial) && dial.Op == "dial", apierrors.IsTooManyRequests(err):
		return fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
	case errors.As(err, &status) && status.Status().Code < http.StatusInternalServerError:
		return err // not permitted, or invalid
	}
	return fmt.Errorf("%w: %w", datastore.ErrOutcomeUnknown, err)
}

// Get implements datastore.Backend.
func (b *Backend) Get(ctx context.Context, kind datastore.Kind, name string) (datastore.Object, error) {
	var r resource
	if err := send(ctx, b.client.Get().AbsPath(path(kind), name), nil, &r); err != nil {
		return datastore.Object{}, readError(err)
	}
	return r.object(kind), nil
}

// List implements datastore.Backend.
func (b *Backend) List(ctx context.Context, kind datastore.Kind, s datastore.Selector) (datastore.List, error) {
	all, version, err := b.list(ctx, path(kind), fieldSelector(s))
	if err != nil {
		return datastore.List{}, readError(err)
	}
	l := datastore.List{Objects: make([]datastore.Object, len(all))}
	l.Revision, _ = strconv.ParseInt(version, 10, 64)
	for i, r := range all {
		l.Objects[i] = r.object(kind)
	}
	slices.SortFunc(l.Objects, func(a, b datastore.Object) int { return strings.Compare(a.Name, b.Name) })
	return l, nil
}

func (b *Backend) list(ctx context.Context, path, fields string) (all []resource, version string, err error) {
	for next, retries := "", 0; ; {
		var page struct {
			metav1.ListMeta `json:"metadata"`
			Items           []resource `json:"items"`
		}
		r := b.client.Get().AbsPath(path).Param("fieldSelector", fields).Param("limit", strconv.Itoa(pageSize)).Param("continue", next)
		err := send(ctx, r, nil, &page)
		if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil && next != "" && retries < pageRetries {
			retries++
			continue
		}
		if err != nil {
			return nil, "", err
		}
		all, retries = append(all, page.Items...), 0
		if next = page.Continue; next == "" {
			return all, page.ResourceVersion, nil
		}
	}
}

// Create implements datastore.Backend. The objects of a node belong to its Node, so that Kubernetes deletes them with it.
func (b *Backend) Create(ctx context.Context, o datastore.Object) (datastore.Object, error) {
	r := resource{ObjectMeta: metav1.ObjectMeta{Name: o.Name}}
	if o.Kind == datastore.NodeKind || o.Kind == datastore.NodeStateKind {
		var node resource
		if err := send(ctx, b.client.Get().AbsPath(b.nodes, o.Name), nil, &node); err != nil {
			return datastore.Object{}, fmt.Errorf("its Node: %w", readError(err))
		}
		r.OwnerReferences = []metav1.OwnerReference{{APIVersion: "v1", Kind: "Node", Name: node.Name, UID: node.UID}}
	}
	o.Revision, o.Created = 0, 0
	r.set(o)
	var created resource
	if err := send(ctx, b.client.Post().AbsPath(path(o.Kind)), r, &created); err != nil {
		return datastore.Object{}, changeError(err)
	}
	return created.object(o.Kind), nil
}

// Update implements datastore.Backend.
func (b *Backend) Update(ctx context.Context, o datastore.Object) (_ datastore.Object, err error) {
	r := reference(o)
	if o.Kind != datastore.BlockKind { // users and other controllers also write to the metadata
		if r, err = b.current(ctx, o); err != nil {
			return datastore.Object{}, err
		}
	}
	r.set(o)
	r, err = b.put(ctx, o.Kind, r)
	if err == nil && o.Deleting && r.DeletionTimestamp == nil {
		r, err = b.delete(ctx, o.Kind, r)
	}
	if err != nil {
		return datastore.Object{}, err
	}
	return r.object(o.Kind), nil
}

// UpdateStatus implements datastore.Backend. It first gives a pool its finalizer, which kubectl does not.
func (b *Backend) UpdateStatus(ctx context.Context, o datastore.Object) (datastore.Object, error) {
	r, err := b.current(ctx, o)
	if err == nil && o.Kind == datastore.PoolKind && !r.isProtected() {
		r.Finalizers = append(r.Finalizers, finalizer)
		r, err = b.put(ctx, o.Kind, r)
	}
	if err == nil {
		r.Status = o.Status
		r, err = b.put(ctx, o.Kind, r, "status")
	}
	if err != nil {
		return datastore.Object{}, err
	}
	return r.object(o.Kind), nil
}

// Delete implements datastore.Backend.
func (b *Backend) Delete(ctx context.Context, o datastore.Object) error {
	r, err := b.delete(ctx, o.Kind, reference(o))
	if err != nil || !slices.Contains(r.Finalizers, finalizer) {
		return err
	}
	// The API server waits for the finalizer.
	r.Finalizers = slices.DeleteFunc(r.Finalizers, func(f string) bool { return f == finalizer })
	_, err = b.put(ctx, o.Kind, r)
	return err
}

// current reads a resource. The error is ErrConflict unless it is still at o.UID and o.Revision.
func (b *Backend) current(ctx context.Context, o datastore.Object) (resource, error) {
	var r resource
	err := send(ctx, b.client.Get().AbsPath(path(o.Kind), o.Name), nil, &r)
	switch want := reference(o); {
	case apierrors.IsNotFound(err):
		return r, datastore.ErrGone
	case err != nil:
		return r, readError(err)
	case r.UID != want.UID || r.ResourceVersion != want.ResourceVersion:
		return r, datastore.ErrConflict
	}
	return r, nil
}

// put replaces a resource, or a subresource. The error is ErrConflict unless it is still at its UID and resource version.
func (b *Backend) put(ctx context.Context, kind datastore.Kind, r resource, subresource ...string) (now resource, err error) {
	r.ManagedFields = nil // the API server keeps them
	return now, changeError(send(ctx, b.client.Put().AbsPath(append([]string{path(kind), r.Name}, subresource...)...), r, &now))
}

// delete deletes a resource. It returns the resource if that has finalizers, and otherwise a Status.
func (b *Backend) delete(ctx context.Context, kind datastore.Kind, r resource) (now resource, err error) {
	options := metav1.DeleteOptions{Preconditions: &metav1.Preconditions{UID: &r.UID, ResourceVersion: &r.ResourceVersion}}
	return now, changeError(send(ctx, b.client.Delete().AbsPath(path(kind), r.Name), options, &now))
}
