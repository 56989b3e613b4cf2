package kube

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"reflect"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/util/workqueue"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/controller"
	"github.com/underlay-cni/underlay/pkg/netconf"
)

const (
	// workers is how many networks are synced at once.
	workers = 4
	// syncTimeout is when the status of a network says how far its definitions have come. The rest follows.
	syncTimeout = 10 * time.Second
	// byName is the index of the definitions of all namespaces.
	byName = "name"
	// annotationPrefix is that of the annotations of a definition which belong to its network. Others are kept.
	annotationPrefix = v1alpha1.Group + "/"
)

// errForeign is not tried again: the deletion of the other definition is an event.
var errForeign = errors.New("exists already, and was not made for the network; delete it, or rename the network")

// version identifies what the definitions of a network are made from.
type version struct {
	uid        string
	generation int64
	vni        int
	deleting   bool
	// invalid: the network cannot be decoded. The other fields are those of its last valid version, if there was one.
	invalid bool
}

func versionOf(n datastore.Network) version {
	return version{uid: n.UID, generation: n.Generation, vni: n.VNI(), deleting: n.Deleting}
}

type network struct {
	datastore.Network
	version version
}

type result struct {
	controller.Definitions
	version version
}

// definitions keeps the NetworkAttachmentDefinitions. The keys of its queue are the names of networks.
type definitions struct {
	client     *Client
	log        *slog.Logger
	changed    func()
	queue      workqueue.TypedRateLimitingInterface[string]
	namespaces cache.TypedSharedIndexInformer[*corev1.Namespace]
	existing   cache.TypedSharedIndexInformer[*definition]
	// synced is called with the name of a network or a definition that may have changed.
	synced func(name string)

	mu       sync.Mutex
	networks map[string]network // nil until SetNetworks is called
	results  map[string]result
	listed   bool  // both informers have all objects
	listErr  error // why not, if that is known
}

func newDefinitions(client *Client, log *slog.Logger, changed func()) *definitions {
	d := &definitions{client: client, log: log, changed: changed, results: make(map[string]result),
		queue:      workqueue.NewTypedRateLimitingQueue(workqueue.NewTypedItemExponentialFailureRateLimiter[string](time.Second, 30*time.Second)),
		namespaces: newInformer(client.namespaces, &corev1.Namespace{}),
		existing:   newInformer(client.definitions(metav1.NamespaceAll), &definition{}),
	}
	_, namespacesErr := d.namespaces.AddTypedEventHandler(cache.TypedResourceEventHandlerFuncs[*corev1.Namespace]{
		AddFunc: func(*corev1.Namespace) { d.addNetworks() },
		UpdateFunc: func(old, now *corev1.Namespace) {
			if !maps.Equal(old.Labels, now.Labels) || old.UID != now.UID || !old.DeletionTimestamp.Equal(now.DeletionTimestamp) {
				d.addNetworks()
			}
		},
		DeleteFunc: func(cache.DeletedObject[*corev1.Namespace]) { d.addNetworks() },
	})
	_, existingErr := d.existing.AddTypedEventHandler(cache.TypedResourceEventHandlerFuncs[*definition]{
		AddFunc:    func(o *definition) { d.queue.Add(o.Name) },
		UpdateFunc: func(_, o *definition) { d.queue.Add(o.Name) },
		DeleteFunc: func(o cache.DeletedObject[*definition]) { d.queue.Add(o.GetName()) },
	})
	must(errors.Join(namespacesErr, existingErr,
		d.existing.AddTypedIndexers(cache.TypedIndexers[*definition]{byName: func(o *definition) ([]string, error) { return []string{o.Name}, nil }}),
		d.namespaces.SetWatchErrorHandlerWithContext(d.listFailed),
		d.existing.SetWatchErrorHandlerWithContext(d.listFailed)))
	return d
}

// run syncs networks until ctx ends.
func (d *definitions) run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	defer d.queue.ShutDown()
	running.Go(func() { d.namespaces.RunWithContext(ctx) })
	running.Go(func() { d.existing.RunWithContext(ctx) })
	for range workers {
		running.Go(func() {
			for d.work(ctx) {
			}
		})
	}
	if cache.WaitFor(ctx, "", d.namespaces.HasSyncedChecker(), d.existing.HasSyncedChecker()) {
		d.mu.Lock()
		d.listed = true
		d.mu.Unlock()
		d.addAll()
	}
	<-ctx.Done()
}

// listFailed handles an error of an informer, which tries again. A cluster without secondary networks need not have the resource.
func (d *definitions) listFailed(ctx context.Context, r *cache.Reflector, err error) {
	if apierrors.IsNotFound(err) {
		err = fmt.Errorf("%w; install the resource: kubectl apply -f conf/kubernetes/crds/npwg.yaml", err)
	} else {
		cache.DefaultWatchErrorHandler(ctx, r, err)
	}
	d.mu.Lock()
	d.listErr = err
	d.mu.Unlock()
	d.addNetworks()
}

func (d *definitions) addNetworks() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for name := range d.networks {
		d.queue.Add(name)
	}
}

// addAll also adds the names of all definitions: their networks may be gone.
func (d *definitions) addAll() {
	d.addNetworks()
	for _, name := range d.existing.GetIndexer().ListIndexFuncValues(byName) {
		d.queue.Add(name)
	}
}

// SetNetworks implements controller.Kubernetes.
func (d *definitions) SetNetworks(valid []datastore.Network, invalid []string) {
	networks := make(map[string]network)
	for _, n := range valid {
		networks[n.Name] = network{n, versionOf(n)}
	}
	for _, name := range invalid {
		n := networks[name]
		n.version.invalid = true
		networks[name] = n
	}
	d.mu.Lock()
	before := d.networks
	d.networks = networks
	d.mu.Unlock()
	if before == nil {
		d.addAll()
	}
	for _, some := range []map[string]network{before, networks} {
		for name := range some {
			if before[name].version != networks[name].version {
				d.queue.Add(name)
			}
		}
	}
}

// Definitions implements controller.Kubernetes.
func (d *definitions) Definitions(n datastore.Network) (controller.Definitions, bool) {
	if n.Spec.NamespaceSelector == nil {
		return controller.Definitions{}, true
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	r := d.results[n.Name]
	return r.Definitions, r.version == versionOf(n)
}

// isKnown reports whether the networks, the namespaces and the definitions were read. The latter may have no resource.
func (d *definitions) isKnown() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.networks != nil && (d.listed || apierrors.IsNotFound(d.listErr))
}

// excludes reports whether a network exists, and is not for a namespace.
func (d *definitions) excludes(network, namespace string) bool {
	d.mu.Lock()
	n := d.networks[network]
	d.mu.Unlock()
	selector, err := metav1.LabelSelectorAsSelector(n.Spec.NamespaceSelector)
	o, found, _ := d.namespaces.GetStore().GetByKey(namespace) // a store in memory has no errors
	return n.Name != "" && err == nil && found && !selector.Matches(labels.Set(o.(*corev1.Namespace).Labels))
}

// work syncs the next network of the queue. It returns false if the queue has ended.
func (d *definitions) work(ctx context.Context) bool {
	name, ended := d.queue.Get()
	if ended {
		return false
	}
	defer d.queue.Done(name)
	defer d.synced(name)
	d.mu.Lock()
	n, known, listed, listErr := d.networks[name], d.networks != nil, d.listed, d.listErr
	d.mu.Unlock()
	r, retry := controller.Definitions{Err: listErr}, false
	switch {
	case !known, !listed && listErr == nil, n.HasVNI() && n.VNI() == 0:
		return true // the name is added again when that changes
	case listed:
		r, retry = d.sync(ctx, name, n)
	}
	if retry {
		d.queue.AddRateLimited(name)
	} else {
		d.queue.Forget(name)
	}

	d.mu.Lock()
	last := d.results[name]
	if d.results[name] = (result{r, n.version}); n.version == (version{}) && !retry {
		delete(d.results, name)
	}
	d.mu.Unlock()
	newErr := fmt.Sprint(r.Err) != fmt.Sprint(last.Err)
	if retry && newErr && ctx.Err() == nil {
		d.log.Warn("not all NetworkAttachmentDefinitions of a network are written", "network", name, "err", r.Err)
	}
	if newErr || r.Usable != last.Usable || n.version != last.version {
		d.changed()
	}
	return true
}

// sync creates, updates and deletes the definitions of a network, which is zero if it is gone. It goes on after an error.
func (d *definitions) sync(ctx context.Context, name string, n network) (r controller.Definitions, retry bool) {
	ctx, cancel := context.WithTimeout(ctx, syncTimeout)
	defer cancel()
	have := make(map[string]*definition)
	existing, _ := d.existing.GetTypedIndexer().ByTypedIndex(byName, name) // the index exists
	for _, o := range existing {
		have[o.Namespace] = o
	}
	var failed string
	note := func(namespace string, err error) {
		if err != nil && (r.Err == nil || namespace < failed) {
			failed, r.Err = namespace, fmt.Errorf("NetworkAttachmentDefinition %s/%s: %w", namespace, name, err)
		}
		retry = retry || err != nil && !errors.Is(err, errForeign)
	}
	if selector, err := metav1.LabelSelectorAsSelector(n.Spec.NamespaceSelector); err == nil && n.Name != "" && !n.Deleting {
		want := netconf.Definition(n.Network)
		for _, o := range d.namespaces.GetStore().List() {
			if namespace := o.(*corev1.Namespace); namespace.DeletionTimestamp == nil && selector.Matches(labels.Set(namespace.Labels)) {
				err := d.write(ctx, namespace.Name, want, have[namespace.Name])
				note(namespace.Name, err)
				r.Usable = r.Usable || err == nil
				delete(have, namespace.Name)
			}
		}
	}
	for namespace, o := range have {
		if netconf.NetworkOf(o) != "" && !n.version.invalid {
			note(namespace, d.delete(ctx, o))
		}
	}
	return r, retry
}

// write creates a definition if old is nil, or else updates it if it differs.
func (d *definitions) write(ctx context.Context, namespace string, want, old *definition) (err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	switch {
	case old == nil:
		now := want.DeepCopy()
		now.Namespace = namespace
		_, err = d.client.definitions(namespace).Create(ctx, now, metav1.CreateOptions{})
	case netconf.NetworkOf(old) == "":
		return errForeign
	default:
		now := old.DeepCopy()
		now.Spec = want.Spec
		maps.Copy(now.Labels, want.Labels)
		maps.DeleteFunc(now.Annotations, func(key, _ string) bool { return strings.HasPrefix(key, annotationPrefix) })
		for key, value := range want.Annotations {
			metav1.SetMetaDataAnnotation(&now.ObjectMeta, key, value)
		}
		if !reflect.DeepEqual(now, old) {
			_, err = d.client.definitions(namespace).Update(ctx, now, metav1.UpdateOptions{})
		}
	}
	return unlessStale(err)
}

func (d *definitions) delete(ctx context.Context, o *definition) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	unchanged := &metav1.Preconditions{UID: &o.UID, ResourceVersion: &o.ResourceVersion}
	return unlessStale(d.client.definitions(o.Namespace).Delete(ctx, o.Name, metav1.DeleteOptions{Preconditions: unchanged}))
}

// unlessStale drops an error which says that an informer is behind. Its next event causes another sync.
func unlessStale(err error) error {
	if apierrors.IsAlreadyExists(err) || apierrors.IsConflict(err) || apierrors.IsNotFound(err) {
		return nil
	}
	return err
}
