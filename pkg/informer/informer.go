// Package informer makes the informers of Kubernetes that the agent and the controller share.
//
// The packages dynamicinformer and metadatainformer of client-go do the same, but link all types of the Kubernetes API.
package informer

import (
	"context"
	"errors"
	"net/url"
	"sync"
	"sync/atomic"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/tools/cache"
)

// Resource is a client of one resource.
type Resource[List runtime.Object] interface {
	List(context.Context, metav1.ListOptions) (List, error)
	Watch(context.Context, metav1.ListOptions) (watch.Interface, error)
}

// New makes an informer of the objects that match a field selector, in all namespaces. transform may be nil.
func New(client dynamic.Interface, r schema.GroupVersionResource, fieldSelector string, transform cache.TransformFunc) cache.SharedIndexInformer {
	return Of(client, client.Resource(r), &unstructured.Unstructured{}, fieldSelector, transform)
}

// Metadata is New for the metadata of objects.
func Metadata(client metadata.Interface, r schema.GroupVersionResource, fieldSelector string, transform cache.TransformFunc) cache.SharedIndexInformer {
	return Of(client, client.Resource(r), &metav1.PartialObjectMetadata{}, fieldSelector, transform)
}

// Of is New for any resource of a client. example has the type of its objects.
func Of[List runtime.Object](client any, r Resource[List], example runtime.Object, fieldSelector string, transform cache.TransformFunc,
) cache.SharedIndexInformer {
	i := cache.NewSharedIndexInformer(cache.ToListWatcherWithWatchListSemantics(&cache.ListWatch{
		ListWithContextFunc: func(ctx context.Context, o metav1.ListOptions) (runtime.Object, error) {
			o.FieldSelector = fieldSelector
			return r.List(ctx, o)
		},
		WatchFuncWithContext: func(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
			o.FieldSelector = fieldSelector
			return longWatch(ctx, r.Watch, o)
		},
	}, client), example, 0, cache.Indexers{})
	_ = i.SetTransform(transform) // the only error is that the informer runs already
	return i
}

// longWatch opens a watch that lasts 30 to 60 minutes instead of 5 to 10, and resumes after a broken connection. By itself,
// client-go lists everything again unless the connection was refused or closed, so after a pause of the API server all agents would.
func longWatch(ctx context.Context, open cache.WatchFuncWithContext, o metav1.ListOptions) (watch.Interface, error) {
	o.TimeoutSeconds = nil // the API server chooses
	w, err := open(ctx, o)
	if o.SendInitialEvents == nil && ctx.Err() == nil && errors.As(err, new(*url.Error)) {
		return nil, apierrors.NewTooManyRequests(err.Error(), 0) // the reflector backs off, and keeps its revision
	}
	if err != nil {
		return nil, err
	}
	return watch.Filter(w, func(e watch.Event) (watch.Event, bool) {
		// The watch ends after this event. If it does so at once again, the reflector lists.
		return e, e.Type != watch.Error || !apierrors.HasStatusCause(apierrors.FromObject(e.Object), "ClientWatchDecoding")
	}), nil
}

// Follow makes an informer call f after each change. old is nil for a new object, and updated for one that was deleted. synced
// reports whether f was called for all objects that existed at the start.
func Follow[T any](i cache.SharedInformer, f func(old, updated *T)) (synced cache.InformerSynced) {
	registration, err := i.AddEventHandler(cache.ResourceEventHandlerFuncs{
		AddFunc:    func(o any) { f(nil, o.(*T)) },
		UpdateFunc: func(old, updated any) { f(old.(*T), updated.(*T)) },
		DeleteFunc: func(o any) {
			if missed, ok := o.(cache.DeletedFinalStateUnknown); ok {
				o = missed.Obj
			}
			f(o.(*T), nil)
		},
	})
	if err != nil { // the informer has ended
		return func() bool { return false }
	}
	return registration.HasSynced
}

// Optional is an informer of a resource that is missing in some clusters. It has no objects then, and finds the resource when
// that is created.
type Optional struct {
	cache.SharedIndexInformer
	missing atomic.Bool
	// await returns when a missing resource may exist; nil for at once.
	await func(context.Context)
}

// NewOptional takes an informer that does not run yet.
func NewOptional(i cache.SharedIndexInformer) *Optional {
	o := &Optional{SharedIndexInformer: i}
	// The only error is that the informer runs already.
	_ = i.SetWatchErrorHandlerWithContext(func(ctx context.Context, r *cache.Reflector, err error) {
		if apierrors.IsNotFound(err) {
			if o.missing.Store(true); o.await != nil {
				o.await(ctx)
			}
			return
		}
		cache.DefaultWatchErrorHandler(ctx, r, err)
	})
	return o
}

// CRDResource is that of CustomResourceDefinitions.
var CRDResource = schema.GroupVersionResource{Group: "apiextensions.k8s.io", Version: "v1", Resource: "customresourcedefinitions"}

// NewCustom is NewOptional of New, for a resource that may have a CRD. While that is missing, it watches for it: trying again
// takes three requests a minute.
func NewCustom(client dynamic.Interface, r schema.GroupVersionResource, transform cache.TransformFunc) *Optional {
	return Custom(client, r, New(client, r, "", transform))
}

// Custom is NewCustom for any informer of the resource that does not run yet.
func Custom(client dynamic.Interface, r schema.GroupVersionResource, i cache.SharedIndexInformer) *Optional {
	o := NewOptional(i)
	o.await = func(ctx context.Context) {
		named := metav1.ListOptions{FieldSelector: "metadata.name=" + r.GroupResource().String()}
		list, err := client.Resource(CRDResource).List(ctx, named)
		if err != nil || len(list.Items) > 0 {
			return // the informer tries again
		}
		named.ResourceVersion = list.GetResourceVersion()
		if w, err := client.Resource(CRDResource).Watch(ctx, named); err == nil {
			defer w.Stop()
			select {
			case <-w.ResultChan():
			case <-ctx.Done():
			}
		}
	}
	return o
}

// IsMissing reports whether the API server has never had the resource.
func (o *Optional) IsMissing() bool { return o.missing.Load() && !o.HasSynced() }

// IsKnown reports whether all objects were read, or the resource is missing.
func (o *Optional) IsKnown() bool { return o.HasSynced() || o.missing.Load() }

// OnDemand is an informer that runs only while it is needed. It is safe for concurrent use.
type OnDemand[T any] struct {
	start   func() (*Optional, context.CancelFunc)
	changed func()

	mu      sync.Mutex
	running *Optional
	stop    context.CancelFunc
}

// NewOnDemand returns an informer of objects T that ends with ctx. It calls changed when it has read all objects, after each
// change, and when it is no longer needed.
func NewOnDemand[T any](ctx context.Context, changed func(), informer func() cache.SharedIndexInformer) *OnDemand[T] {
	return &OnDemand[T]{changed: changed, start: func() (*Optional, context.CancelFunc) {
		ctx, stop := context.WithCancel(ctx)
		i := NewOptional(informer())
		Follow(i, func(_, _ *T) { changed() })
		go i.RunWithContext(ctx)
		go func() {
			for _, done := range []cache.InformerSynced{i.IsKnown, i.HasSynced} { // a new CRD is served a moment after it exists
				if cache.WaitForCacheSync(ctx.Done(), done) {
					changed()
				}
			}
		}()
		return i, stop
	}}
}

// Need starts or ends the informer, and reports whether all objects that are needed were read.
func (d *OnDemand[T]) Need(needed bool) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case needed && d.running == nil:
		d.running, d.stop = d.start()
	case !needed && d.running != nil:
		d.stop()
		d.running = nil
		go d.changed() // which may call List
	}
	return !needed || d.running.IsKnown()
}

// List returns the objects; none while they are not needed.
func (d *OnDemand[T]) List() []*T {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.running == nil {
		return nil
	}
	return Typed[T](d.running.GetStore().List())
}

// IsMissing reports whether the informer runs, and the API server has never had its resource.
func (d *OnDemand[T]) IsMissing() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.running != nil && d.running.IsMissing()
}

// Typed returns objects of a store with their type.
func Typed[T any](objects []any) []*T {
	out := make([]*T, len(objects))
	for i, o := range objects {
		out[i] = o.(*T)
	}
	return out
}
