package ledger

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// NetnsRef returns what the ledger records of an open namespace, to recognize it later.
func NetnsRef(n *netns.NS) ipam.Netns {
	id := n.ID()
	return ipam.Netns{Path: n.Path(), Dev: id.Dev, Inode: id.Inode, Cookie: n.Cookie()}
}

// NetnsRefAt returns the same for the namespace at path. If there is none, only Path is set.
func NetnsRefAt(path string) ipam.Netns {
	n, err := netns.Open(path)
	if err != nil {
		return ipam.Netns{Path: path}
	}
	defer n.Close()
	return NetnsRef(n)
}

func netnsID(n ipam.Netns) netns.ID { return netns.ID{Dev: n.Dev, Inode: n.Inode} }

// SameNetns reports whether an open namespace is the recorded namespace, and not a later one with the same inode. If
// a cookie is not known, it assumes that they are the same.
func SameNetns(n *netns.NS, rec ipam.Netns) bool {
	if n.ID() != netnsID(rec) {
		return false
	}
	if rec.Cookie == 0 {
		return true
	}
	now := n.Cookie()
	return now == rec.Cookie || now == 0
}

// OpenNetns opens a recorded namespace. The error wraps netns.ErrGone if it no longer exists, even if another one has its inode.
func OpenNetns(rec ipam.Netns) (*netns.NS, error) {
	n, err := netns.Find(rec.Path, rec.Dev, rec.Inode)
	if err != nil {
		return nil, err
	}
	if !SameNetns(n, rec) {
		n.Close()
		return nil, fmt.Errorf("netns %q: %w", rec.Path, netns.ErrGone)
	}
	return n, nil
}

// OpenLink returns the result of FindLink, and a handle on its namespace, which the caller closes. The error wraps netns.ErrGone if
// the namespace no longer exists, and rtnl.ErrNotFound if the link does not.
func OpenLink(a ipam.AttachmentRecord) (h *rtnl.Handle, l rtnl.Link, err error) {
	n, err := OpenNetns(a.Netns)
	if err != nil {
		return nil, l, err
	}
	defer n.Close()
	if h, err = rtnl.OpenAt(n.Fd()); err != nil {
		return nil, l, err
	}
	if l, err = FindLink(h, a.Attachment); err != nil {
		h.Close()
		return nil, l, err
	}
	return h, l, nil
}

// FindMissing returns the attachments whose namespace no longer exists, as far as this process can see. skipReason is the
// reason why some could not be checked; "" if all were.
func FindMissing(records []ipam.AttachmentRecord) (missing map[ipam.AttachmentID]bool, skipReason string, err error) {
	alive, err := netns.List()
	if err != nil {
		return nil, "", err
	}
	missing, notFound := map[ipam.AttachmentID]bool{}, map[ipam.AttachmentID]netns.ID{}
	for _, r := range records {
		if r.Netns.Inode == 0 {
			continue // not known which namespace it is
		}
		switch statusOf(r.Netns, alive) {
		case netnsReplaced:
			missing[r.Attachment] = true
		case netnsNotFound:
			notFound[r.Attachment] = netnsID(r.Netns)
		}
	}
	if len(notFound) == 0 {
		return missing, "", nil
	}
	pinned, err := netns.ListPinned()
	if errors.Is(err, fs.ErrPermission) {
		return missing, err.Error(), nil
	}
	if err != nil {
		return nil, "", err
	}
	for a, id := range notFound {
		if !pinned[id] {
			missing[a] = true
		}
	}
	return missing, "", nil
}

type netnsStatus int

const (
	netnsNotFound netnsStatus = iota
	netnsExists
	// netnsReplaced: the namespace no longer exists, and another one has its inode. That one may even have its path.
	netnsReplaced
)

// statusOf looks for a recorded namespace at its path, and then in alive, the result of netns.List.
func statusOf(rec ipam.Netns, alive map[netns.ID]string) netnsStatus {
	path := rec.Path
	if id, ok := netns.Identify(path); !ok || id != netnsID(rec) {
		if path, ok = alive[netnsID(rec)]; !ok {
			return netnsNotFound
		}
	}
	n, err := netns.Open(path)
	if err != nil {
		return netnsExists // the namespace, or only this path, was deleted just now; the next call finds out
	}
	defer n.Close()
	if n.ID() == netnsID(rec) && !SameNetns(n, rec) {
		return netnsReplaced
	}
	return netnsExists
}
