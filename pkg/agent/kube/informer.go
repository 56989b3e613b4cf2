package kube

import (
	"context"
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

// NewInformer makes an informer of the whole objects of a resource in all namespaces.
//
// The packages dynamicinformer and metadatainformer of client-go have the same, but link all types of the Kubernetes API into the agent.
func NewInformer(client dynamic.Interface, r schema.GroupVersionResource) cache.SharedIndexInformer {
	return informerOf(client, client.Resource(r), &unstructured.Unstructured{}, "")
}

// newMetadataInformer makes an informer of the metadata of the objects that match a field selector, in all namespaces.
func newMetadataInformer(client metadata.Interface, r schema.GroupVersionResource, fieldSelector string) cache.SharedIndexInformer {
	return informerOf(client, client.Resource(r), &metav1.PartialObjectMetadata{}, fieldSelector)
}

func informerOf[List runtime.Object](client any, resource interface {
	List(context.Context, metav1.ListOptions) (List, error)
	Watch(context.Context, metav1.ListOptions) (watch.Interface, error)
}, object runtime.Object, fieldSelector string,
) cache.SharedIndexInformer {
	return cache.NewSharedIndexInformer(cache.ToListWatcherWithWatchListSemantics(&cache.ListWatch{
		ListWithContextFunc: func(ctx context.Context, o metav1.ListOptions) (runtime.Object, error) {
			o.FieldSelector = fieldSelector
			return resource.List(ctx, o)
		},
		WatchFuncWithContext: func(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
			o.FieldSelector = fieldSelector
			return resource.Watch(ctx, o)
		},
	}, client), object, 0, cache.Indexers{})
}

// startInformers runs informers until ctx ends. They call changed after each change that matters.
func startInformers(ctx context.Context, changed func(), informers ...cache.SharedIndexInformer) error {
	if err := NotifyChanges(changed, informers...); err != nil {
		return err
	}
	for _, i := range informers {
		go i.RunWithContext(ctx)
	}
	return nil
}

// NotifyChanges makes informers call changed after each change that matters.
func NotifyChanges(changed func(), informers ...cache.SharedIndexInformer) error {
	notify := cache.ResourceEventHandlerFuncs{AddFunc: func(any) { changed() }, DeleteFunc: func(any) { changed() }, UpdateFunc: func(old, updated any) {
		if !samePolicyPod(old, updated) && !samePolicyNode(old, updated) {
			changed()
		}
	}}
	for _, i := range informers {
		if _, err := i.AddEventHandler(notify); err != nil {
			return err
		}
	}
	return nil
}

// NotifySynced calls synced when an informer has read all objects, unless ctx ends before. There may be none.
func NotifySynced(ctx context.Context, synced func(), informer cache.SharedIndexInformer) {
	go func() {
		if cache.WaitForCacheSync(ctx.Done(), informer.HasSynced) {
			synced()
		}
	}()
}

// OptionalInformer is an informer of a resource that is missing in some clusters. It has no objects then, and finds the resource when that is
// created.
type OptionalInformer struct {
	cache.SharedIndexInformer
	missing atomic.Bool
}

func newOptionalInformer(i cache.SharedIndexInformer) *OptionalInformer {
	o := &OptionalInformer{SharedIndexInformer: i}
	// The only error is that the informer runs already.
	_ = i.SetWatchErrorHandlerWithContext(func(ctx context.Context, r *cache.Reflector, err error) {
		if apierrors.IsNotFound(err) {
			o.missing.Store(true)
			return
		}
		cache.DefaultWatchErrorHandler(ctx, r, err)
	})
	return o
}

// isKnown reports whether all objects were read, or the resource is missing.
func (o *OptionalInformer) isKnown() bool { return o.HasSynced() || o.missing.Load() }
