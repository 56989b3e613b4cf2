package attachment

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/dhcp"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Del detaches the container. A missing namespace, parent or record is not an error.
func Del(ctx context.Context, req *cni.Request, conf *Config) error {
	t, id := conf.chooseLinkType(conf.Guard), conf.AttachmentID(req)
	ipamType, err := conf.IPAMType()
	if err != nil { // if this DEL failed, the runtime would repeat it for ever
		fmt.Fprintln(os.Stderr, "underlay:", err)
		err = nil
	}
	if ipamType != "" && ipamType != BuiltinIPAM {
		// Some plugins, such as dhcp, need the link.
		err = cni.DelegatedPlugin{Type: ipamType, Conf: req.Stdin}.Del(ctx)
		fault.Point("attachment.delegated.released")
	}

	c := client.Host()
	conf.releaseLease(ctx, c, id)
	if err := t.deleteGuardEntries(ctx, c.RunDir(), id); err != nil {
		fmt.Fprintln(os.Stderr, "underlay:", err) // the next GC deletes what is left
	}
	path, match := req.Netns, func(l rtnl.Link, id ipam.AttachmentID) bool { return mayBelongTo(l, id, t.Kind()) }
	if path == "" { // nerdctl detaches a running container like this
		path, match = sandboxOf(conf, req.IfName), belongsTo
	}
	linkDeletedIn, linkErr := deleteLinkAt(path, id, func(l rtnl.Link) bool { return match(l, id) })
	linkErr = errors.Join(linkErr, t.deleteHostEnd(id), t.tearDown(ctx, id))
	if linkErr != nil {
		return errors.Join(err, linkErr)
	}
	fault.Point("attachment.deleted")
	found, releaseErr := release(ctx, c, conf, ipam.ReleaseRequest{Attachment: id}, linkDeletedIn)
	if !found {
		// There is no record; perhaps the ledger was lost. Take the shared resources from the
		// configuration. If this fails, the next GC deletes them.
		if err := t.deleteUnused(ctx, c, conf); err != nil {
			fmt.Fprintln(os.Stderr, "underlay:", err)
		}
	}
	return errors.Join(err, releaseErr)
}

// release deletes the link of an attachment and the VLAN and host shim that only it uses, and then its
// record. linkDeletedIn is the namespace in which the caller has deleted the link; the zero value
// if it has not deleted it. If the record names another namespace, release deletes the link there:
// the runtime may have passed no namespace or a wrong one. found is false if there was no record.
func release(ctx context.Context, c *client.Client, conf *Config, req ipam.ReleaseRequest, linkDeletedIn netns.ID) (found bool, err error) {
	return releaseUnderLock(ctx, c, req, func(r ipam.AttachmentRecord) (unlock func(), err error) {
		// The record decides: the key guard may have been removed from the configuration after the ADD.
		recorded, guardRemoved := conf.chooseLinkType(r.Shared.Guard), r.Shared.Guard && !conf.Guard
		if guardRemoved || linkDeletedIn == (netns.ID{}) || linkDeletedIn != (netns.ID{Dev: r.Netns.Dev, Inode: r.Netns.Inode}) {
			if err := recorded.deleteGuardEntries(ctx, c.RunDir(), r.Attachment); err != nil {
				fmt.Fprintln(os.Stderr, "underlay:", err) // as in Del
			}
			if err := errors.Join(recorded.deleteHostEnd(r.Attachment), deleteRecordedLink(r, recorded.Kind())); err != nil {
				return nil, err
			}
		}
		warn(dhcp.Release(r)) // by the parent, if the link was gone before the DEL
		if !r.Shared.UsesSharedLink() {
			return func() {}, nil
		}
		unlock, err = fileutil.LockParent(ctx, c.RunDir(), r.Shared.Parent)
		if err != nil {
			return nil, err
		}
		vlanUsers, shimUsers, err := c.SharedLinkUsers(ctx, r.Shared, 2) // 2 is enough to see whether there is another user
		if err == nil {
			err = releaseSharedLocked(r, vlanUsers, shimUsers)
			fault.Point("attachment.unshared")
		}
		if err != nil {
			unlock()
			return nil, err
		}
		return unlock, nil
	})
}

// releaseUnderLock releases an attachment after deleteLinks has deleted the links that only this
// attachment uses. deleteLinks locks the parent if it has to, and returns the function that unlocks it. On error, the
// parent is already unlocked. The lock is held until the record is released. Otherwise the last two users would count
// each other, and neither would delete the shared links.
func releaseUnderLock(ctx context.Context, c *client.Client, req ipam.ReleaseRequest,
	deleteLinks func(ipam.AttachmentRecord) (unlock func(), err error),
) (found bool, err error) {
	unlock := func() {}
	defer func() { unlock() }()
	return c.Release(ctx, req, func(r ipam.AttachmentRecord) error {
		unlock() // of an earlier call, if the record has changed since
		unlock = func() {}
		next, err := deleteLinks(r)
		if err == nil {
			unlock = next
		}
		return err
	})
}

// sandboxOf returns the path of the interface's namespace in prevResult; "" if it has none.
func sandboxOf(conf *Config, ifName string) string {
	prev, err := conf.PrevResult()
	if err != nil || prev == nil {
		return ""
	}
	for _, i := range prev.Interfaces {
		if i.Name == ifName {
			return i.Sandbox
		}
	}
	return ""
}

// deleteLinkAt deletes the link of an attachment, if match returns true, in the namespace at path, and returns the
// ID of that namespace. A missing namespace or link is not an error.
func deleteLinkAt(path string, a ipam.AttachmentID, match func(rtnl.Link) bool) (id netns.ID, err error) {
	if path == "" {
		return id, nil
	}
	ns, err := netns.Open(path)
	if errors.Is(err, netns.ErrGone) {
		return id, nil
	}
	if err != nil {
		return id, err
	}
	defer ns.Close()
	id = ns.ID()
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return id, err
	}
	defer h.Close()
	l, err := ledger.FindLink(h, a)
	if errors.Is(err, rtnl.ErrNotFound) || err == nil && !match(l) {
		return id, nil
	}
	if err != nil {
		return id, err
	}
	return id, h.DeleteLink(l.Index)
}

// deleteRecordedLink deletes the link of an attachment in the recorded namespace.
func deleteRecordedLink(r ipam.AttachmentRecord, kind string) error {
	if r.Netns.Inode == 0 {
		return nil
	}
	h, l, err := ledger.OpenLink(r)
	if errors.Is(err, netns.ErrGone) || errors.Is(err, rtnl.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	defer h.Close()
	// An unfinished link was left by an ADD that was killed. If the cookie is unknown,
	// another container's namespace may have this inode now, and the link may be that of an
	// ADD in progress: keep it.
	cookieKnown := r.Netns.Cookie != 0
	if belongsTo(l, r.Attachment) || cookieKnown && mayBelongTo(l, r.Attachment, kind) && link.IsUnfinished(l) {
		return h.DeleteLink(l.Index)
	}
	return nil
}
