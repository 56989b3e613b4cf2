package migrations

import (
	"context"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	kubewatch "k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/tools/cache"

	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// watch follows the instance and the migrations of one machine. As with the kubelet's watches of Secrets, the API server sends a node
// only what concerns it.
type watch struct {
	client          *kube.Client
	namespace, name string
	migrationClient labelled
	instances       cache.SharedIndexInformer
	migrations      cache.SharedIndexInformer
	started         time.Time
	stop            context.CancelFunc
}

// startWatch returns a watch that calls changed until ctx ends, or it is stopped.
func startWatch(ctx context.Context, c *kube.Client, namespace, name string, changed func()) *watch {
	w := &watch{client: c, namespace: namespace, name: name, started: time.Now(),
		migrationClient: labelled{c.Dynamic.Resource(kubevirt.MigrationResource).Namespace(namespace), kubevirt.InstanceNameLabel + "=" + name}}
	ctx, w.stop = context.WithCancel(ctx)
	w.instances = informer.Of(c.Dynamic, c.Dynamic.Resource(kubevirt.InstanceResource).Namespace(namespace), &unstructured.Unstructured{},
		"metadata.name="+name, decode[kubevirt.Instance])
	w.migrations = informer.Of(c.Dynamic, w.migrationClient, &unstructured.Unstructured{}, "", decode[kubevirt.Migration])
	informer.Follow(w.instances, func(old, updated *kubevirt.Instance) {
		if old == nil || updated == nil || old.UID != updated.UID || old.Status != updated.Status { // not at each report of the guest
			changed()
		}
	})
	informer.Follow(w.migrations, func(_, _ *kubevirt.Migration) { changed() })
	for _, i := range []cache.SharedIndexInformer{w.instances, w.migrations} {
		kube.NotifySynced(ctx, changed, i)
		go i.RunWithContext(ctx)
	}
	return w
}

func decode[T kubevirt.Instance | kubevirt.Migration](o any) (any, error) {
	u, ok := o.(*unstructured.Unstructured)
	if !ok {
		return o, nil
	}
	u.SetManagedFields(nil)
	u.SetAnnotations(nil)
	return kubevirt.Decode[T](u)
}

// cached returns the view of the informers. known is false until they have read the objects.
func (w *watch) cached() (v view, known bool) {
	known = w.instances.HasSynced() && w.migrations.HasSynced()
	if o, exists, _ := w.instances.GetStore().GetByKey(w.namespace + "/" + w.name); exists {
		v.instance = o.(*kubevirt.Instance)
	}
	for _, m := range informer.Typed[kubevirt.Migration](w.migrations.GetStore().List()) {
		w.add(&v, m)
	}
	return v, known
}

// read returns the view of the API server. It reads the instance last: KubeVirt writes the outcome there before it ends a migration.
func (w *watch) read(ctx context.Context) (v view, _ error) {
	ctx, cancel := context.WithTimeout(ctx, kube.RequestTimeout)
	defer cancel()
	list, err := w.migrationClient.List(ctx, metav1.ListOptions{})
	if err != nil {
		return v, err
	}
	for _, u := range list.Items {
		m, err := kubevirt.Decode[kubevirt.Migration](&u)
		if err != nil {
			return v, err
		}
		w.add(&v, m)
	}
	if v.instance, err = kube.Get[kubevirt.Instance](ctx, w.client, kubevirt.InstanceResource, w.namespace, w.name); apierrors.IsNotFound(err) {
		return v, nil
	}
	return v, err
}

func (w *watch) add(v *view, m *kubevirt.Migration) {
	if m.Spec.VMIName == w.name && !m.HasEnded() {
		v.migrations = append(v.migrations, m)
	}
}

// labelled is a client of the objects that match a label selector.
type labelled struct {
	client   dynamic.ResourceInterface
	selector string
}

func (l labelled) List(ctx context.Context, o metav1.ListOptions) (*unstructured.UnstructuredList, error) {
	o.LabelSelector = l.selector
	return l.client.List(ctx, o)
}

func (l labelled) Watch(ctx context.Context, o metav1.ListOptions) (kubewatch.Interface, error) {
	o.LabelSelector = l.selector
	return l.client.Watch(ctx, o)
}
