package controller

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// withdrawTimeout is how long a controller that ends tries to leave the ControllerSet.
const withdrawTimeout = time.Second

// Announce keeps a controller in the ControllerSet until ctx ends. cache has to follow that set.
//
// A controller that was killed cannot remove itself. So one that starts removes all others, and those that run add themselves
// again. Agents keep their connections meanwhile.
func Announce(ctx context.Context, client datastore.Client, cache *datastore.Cache, self datastore.Controller, log *slog.Logger) {
	isSelf := func(c datastore.Controller) bool { return c.PublicKey == self.PublicKey }
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), withdrawTimeout)
		defer cancel()
		// If this fails, agents try an address in vain.
		_ = client.ChangeControllers(ctx, func(all []datastore.Controller) []datastore.Controller { return slices.DeleteFunc(all, isSelf) })
	}()
	changed, announced := cache.Subscribe(), false
	for delay := firstRetry; ctx.Err() == nil; {
		if announced && slices.ContainsFunc(cache.Controllers(), isSelf) {
			select {
			case <-ctx.Done():
			case <-changed:
			}
			continue
		}
		err := client.ChangeControllers(ctx, func(all []datastore.Controller) []datastore.Controller {
			switch {
			case !announced:
				return []datastore.Controller{self}
			case slices.ContainsFunc(all, isSelf):
				return all
			}
			return append(all, self)
		})
		if err == nil {
			announced, delay = true, firstRetry
		} else if delay = min(2*delay, lastRetry); ctx.Err() == nil {
			log.Warn("agents cannot find this controller", "err", err)
		}
		select { // the cache is behind
		case <-ctx.Done():
		case <-time.After(delay):
		}
	}
}
