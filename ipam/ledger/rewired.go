package ledger

import (
	"errors"
	"slices"
	"strings"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// After the ADD, the bridge binding of KubeVirt rewires a pod. It renames the link, pod1a2b to 1a2b-nic and eth0 to eth0-nic, gives
// it another MAC, and makes it a port of a bridge with the guest. A dummy interface gets its name, its MAC and its addresses.
// Only the alias stays.
const (
	hashedPrefix  = "pod"
	rewiredSuffix = "-nic"
)

func rewiredName(ifName string) string {
	return strings.TrimPrefix(ifName, hashedPrefix) + rewiredSuffix
}

// HasAlias reports whether the alias of a link names the network and the container of an attachment. It ignores the other fields of
// the alias, such as the tenant. An alias has no interface name.
func HasAlias(l rtnl.Link, a ipam.AttachmentID) bool {
	f, ok := ParseAlias(l.Alias)
	return ok && f.Attachment.Network == a.Network && f.Attachment.ContainerID == a.ContainerID
}

// IsRewired reports whether a link is that of the attachment, and KubeVirt has given it to a guest.
func IsRewired(l rtnl.Link, a ipam.AttachmentID) bool {
	return l.Name == rewiredName(a.IfName) && l.Master != 0 && HasAlias(l, a)
}

// FindRewired returns the link of an attachment if it IsRewired; else the error wraps rtnl.ErrNotFound. h is a handle on the
// container's namespace.
func FindRewired(h *rtnl.Handle, a ipam.AttachmentID) (rtnl.Link, error) {
	name := rewiredName(a.IfName)
	if len(name) > rtnl.MaxName {
		return rtnl.Link{}, rtnl.ErrNotFound
	}
	l, err := h.LinkByName(name)
	if err == nil && !IsRewired(l, a) {
		return rtnl.Link{}, rtnl.ErrNotFound
	}
	return l, err
}

// FindLink returns the link of an attachment, also after KubeVirt has renamed it. If no link has the alias, it returns the one
// with the name. h is a handle on the container's namespace. The error wraps rtnl.ErrNotFound if there is none.
func FindLink(h *rtnl.Handle, a ipam.AttachmentID) (rtnl.Link, error) {
	l, err := h.LinkByName(a.IfName)
	if err == nil && HasAlias(l, a) {
		return l, nil
	}
	if rewired, err := FindRewired(h, a); !errors.Is(err, rtnl.ErrNotFound) {
		return rewired, err
	}
	return l, err
}

// beforeRewiring returns the name that a link of the attachment a had at the ADD, and the interface that has its MAC and addresses
// now. That is the link itself, unless KubeVirt has added the dummy interface. links are all of the container.
func (h *host) beforeRewiring(l rtnl.Link, a ipam.AttachmentID, links []rtnl.Link) (ifName string, holder rtnl.Link) {
	base, renamed := strings.CutSuffix(l.Name, rewiredSuffix)
	if !renamed {
		return l.Name, l
	}
	for _, a.IfName = range []string{hashedPrefix + base, base} {
		if i := slices.IndexFunc(links, func(o rtnl.Link) bool { return o.Name == a.IfName && o.Alias == "" }); i >= 0 && l.Master != 0 {
			return a.IfName, links[i]
		}
		if h.links[l.Parent].Name == link.HostVethName(a.String()) {
			return a.IfName, l
		}
	}
	return l.Name, l
}
