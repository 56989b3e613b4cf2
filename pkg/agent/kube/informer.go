package kube

import (
	"context"

	"k8s.io/client-go/tools/cache"
)

// NotifyChanges makes an informer call changed after each change.
func NotifyChanges(changed func(), informer cache.SharedIndexInformer) error {
	_, err := informer.AddEventHandler(cache.ResourceEventHandlerFuncs{AddFunc: func(any) { changed() }, DeleteFunc: func(any) { changed() },
		UpdateFunc: func(_, _ any) { changed() }})
	return err
}

// NotifySynced calls synced when an informer has read all objects, unless ctx ends before. There may be none.
func NotifySynced(ctx context.Context, synced func(), informer cache.SharedIndexInformer) {
	go func() {
		if cache.WaitForCacheSync(ctx.Done(), informer.HasSynced) {
			synced()
		}
	}()
}
