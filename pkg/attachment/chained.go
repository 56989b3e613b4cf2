package attachment

import (
	"context"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/fault"
)

// Chained records attachments whose interface another plugin of the chain creates, with
// what they use on the host.
type Chained struct {
	*Config
	// Plugin is the type of the plugin. It is part of the key of the records, because the other
	// plugin may record the same attachment.
	Plugin string
	// DeleteLinks deletes the links on the host that only this attachment uses. It locks the parent if it has to,
	// and returns the function that unlocks it. On error, the parent is already unlocked. The lock is held until
	// the record is released. Otherwise another process could still count this attachment as a user, and keep
	// the links. Optional.
	DeleteLinks func(context.Context, ipam.AttachmentRecord) (unlock func(), err error)
}

// network is the name under which the attachments are recorded. The names of networks have no
// slash.
func (c Chained) network() string { return c.Name + "/" + c.Plugin }

// ID returns the key of the record of an attachment.
func (c Chained) ID(req *cni.Request) ipam.AttachmentID {
	id := c.AttachmentID(req)
	id.Network = c.network()
	return id
}

// Add records an attachment. If *err is an error, undo releases the attachment, unless it was recorded before.
func (c Chained) Add(ctx context.Context, req *cni.Request, shared ipam.SharedResources) (undo func(err *error), err error) {
	l := client.Host()
	a, err := l.Allocate(ctx, ipam.AllocateRequest{
		Attachment: c.ID(req), Owner: req.Args.Owner, PodUID: req.Args.PodUID, Runtime: client.Runtime(req.Path), Netns: ledger.NetnsRefAt(req.Netns), Shared: shared,
	})
	if err != nil {
		return nil, err
	}
	fault.Point("chained.recorded")
	undo = func(err *error) {
		undoOnError(ctx, err, func(ctx context.Context) error {
			if a.Existing {
				return nil
			}
			_, err := c.release(ctx, l, ipam.ReleaseRequest{Attachment: c.ID(req), Expected: a.Record, Rollback: true})
			return err
		})
	}
	if c.DeleteLinks != nil && a.Previous.Attachment != (ipam.AttachmentID{}) { // the earlier ADD used other resources
		unlock, err := c.DeleteLinks(ctx, a.Previous)
		if err != nil {
			undo(&err)
			return nil, err
		}
		unlock()
	}
	return undo, nil
}

// Del releases an attachment. found is false if there was no record.
func (c Chained) Del(ctx context.Context, req *cni.Request) (found bool, err error) {
	return c.release(ctx, client.Host(), ipam.ReleaseRequest{Attachment: c.ID(req)})
}

func (c Chained) release(ctx context.Context, l *client.Client, req ipam.ReleaseRequest) (found bool, err error) {
	if c.DeleteLinks == nil {
		return l.Release(ctx, req, nil)
	}
	return releaseUnderLock(ctx, l, req, func(r ipam.AttachmentRecord) (unlock func(), err error) { return c.DeleteLinks(ctx, r) })
}

// GC releases the attachments that the runtime does not list as valid.
func (c Chained) GC(ctx context.Context, req *cni.Request) error {
	valid, err := c.ValidAttachments()
	if err != nil {
		return err
	}
	l := client.Host()
	return l.Collect(ctx, c.network(), client.Runtime(req.Path), valid.Has, func(r ipam.ReleaseRequest) error {
		_, err := c.release(ctx, l, r)
		return err
	})
}

// Check returns the record of an attachment.
func (c Chained) Check(ctx context.Context, req *cni.Request) (ipam.AttachmentRecord, error) {
	r, _, found, err := client.Host().Attachment(ctx, c.ID(req))
	if err == nil && !found {
		err = cni.CheckErrorf("the ledger has no record of attachment %s", c.ID(req))
	}
	return r, err
}

// Status reports with code 50 why Add would fail.
func (c Chained) Status(ctx context.Context) error {
	if err := client.Host().Status(ctx, ipam.Config{}); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	return nil
}
