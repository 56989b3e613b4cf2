package ledger

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// errNotOnHost is returned by Discover in a process that cannot see the host's containers, or has a run directory of its own.
var errNotOnHost = errors.New("this process is in a mount namespace without the containers or the run directory of the host; " +
	"the next plugin or agent that runs on the host creates the ledger")

// aliasMasquerade is a field of the alias if packets of the attachment are masqueraded.
const aliasMasquerade = "masquerade"

// Alias returns the link alias of an attachment, from which Discover rebuilds its record. It includes the shared
// resources that the kernel does not show otherwise.
func Alias(a ipam.AttachmentID, tenant string, s ipam.SharedResources) string {
	masquerade, parent, vlan := "", "", ""
	if s.Masquerade {
		masquerade = aliasMasquerade
	}
	if s.Guard && s.Parent != "" { // the kernel shows the parent of other links
		parent, vlan = s.Parent, strconv.Itoa(s.VLAN)
	}
	return strings.TrimRight(strings.Join([]string{"underlay", a.Network, tenant, a.ContainerID, s.NetworkObject, masquerade, parent, vlan}, ":"), ":")
}

// ParseAlias is the inverse of Alias; ok is false for a link that our plugins did not create.
func ParseAlias(alias string) (f ipam.DiscoveredAttachment, ok bool) {
	parts := strings.Split(alias, ":")
	if len(parts) < 4 || len(parts) > 8 || parts[0] != "underlay" || parts[1] == "" || parts[3] == "" {
		return f, false
	}
	parts = append(parts, "", "", "", "")
	f.Attachment, f.Tenant = ipam.AttachmentID{Network: parts[1], ContainerID: parts[3]}, parts[2]
	f.Shared = ipam.SharedResources{NetworkObject: parts[4], Masquerade: parts[5] != "", Parent: parts[6]}
	f.Shared.VLAN, _ = strconv.Atoi(parts[7])
	return f, true
}

// Discover finds the attachments of the running containers of this host. It recognizes links of our plugins by
// their alias. It also returns the addresses of other links, because other main plugins may use our IPAM.
//
// A container belongs to this host if its interface is connected to it: as a link on an interface of the host, as the
// other end of a veth pair, or as a physical device.
//
// It fails if runDir is not a directory of the host, because other processes would not find a ledger there.
func Discover(runDir string) (found []ipam.DiscoveredAttachment, err error) {
	if !netns.SeesHost(runDir) {
		return nil, errNotOnHost
	}
	h, err := openHost()
	if err != nil {
		return nil, err
	}
	defer h.ns.Close()
	all, err := netns.List()
	if err != nil {
		return nil, err
	}
	for id, path := range all {
		if id == h.ns.ID() {
			continue
		}
		ns, err := netns.Find(path, id.Dev, id.Inode)
		if errors.Is(err, netns.ErrGone) {
			continue
		}
		if err != nil {
			return nil, err
		}
		there, err := h.inspect(ns)
		ns.Close()
		if errors.Is(err, fs.ErrPermission) {
			continue // owned by another user namespace, so this process cannot enter it
		}
		if err != nil {
			return nil, fmt.Errorf("netns %q: %w", path, err)
		}
		found = append(found, there...)
	}
	slices.SortFunc(found, func(a, b ipam.DiscoveredAttachment) int {
		return strings.Compare(a.Attachment.String()+a.Netns.Path, b.Attachment.String()+b.Netns.Path)
	})
	return found, nil
}

// host is the network namespace of this process: its links by index, the addresses to which each host shim has a route, and
// which host ends have a program of package guard.
type host struct {
	ns         *netns.NS
	links      map[int]rtnl.Link
	shimRoutes map[string]map[netip.Addr]bool
	guarded    map[int]bool
}

func openHost() (*host, error) {
	h := &host{links: map[int]rtnl.Link{}, shimRoutes: map[string]map[netip.Addr]bool{}, guarded: map[int]bool{}}
	handle, err := rtnl.Open()
	if err != nil {
		return nil, err
	}
	defer handle.Close()
	links, err := handle.Links()
	if err != nil {
		return nil, err
	}
	for _, l := range links {
		h.links[l.Index] = l
		if l.Kind == "veth" {
			program, _, err := handle.FilterProgram(l.Index, false)
			if err != nil {
				return nil, err
			}
			h.guarded[l.Index] = program != 0
		}
		if l.Alias != link.SharedAlias {
			continue
		}
		routes, err := handle.Routes(l.Index)
		if err != nil {
			return nil, err
		}
		h.shimRoutes[l.Name] = map[netip.Addr]bool{}
		for _, r := range routes {
			h.shimRoutes[l.Name][r.Dst.Addr()] = true
		}
	}
	h.ns, err = netns.Open("/proc/thread-self/ns/net")
	return h, err
}

// inspect finds the attachments in a namespace that belong to this host.
func (h *host) inspect(ns *netns.NS) (found []ipam.DiscoveredAttachment, err error) {
	handle, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return nil, err
	}
	defer handle.Close()
	links, err := handle.Links()
	if err != nil {
		return nil, err
	}
	at := ipam.Netns{Path: ns.Path(), Dev: ns.ID().Dev, Inode: ns.ID().Inode, Cookie: ns.Cookie()}
	for _, l := range links {
		onHost, err := h.isOnHost(handle, l, links)
		if err != nil {
			return nil, err
		}
		if !onHost {
			continue
		}
		known, ours := ParseAlias(l.Alias)
		holder := l
		if ours {
			known.Attachment.IfName, holder = h.beforeRewiring(l, known.Attachment, links)
		}
		f := ipam.DiscoveredAttachment{Netns: at, MAC: holder.MAC.String()}
		if f.Addresses, err = allocatedAddrs(handle, holder); errors.Is(err, rtnl.ErrNotFound) {
			continue // the link was deleted meanwhile
		} else if err != nil {
			return nil, err
		}
		if ours {
			f.Attachment, f.Tenant, f.Shared = known.Attachment, known.Tenant, known.Shared
			if l.Kind == "veth" {
				f.Shared.Guard, f.Shared.Segment.VNI = h.guarded[l.Parent], h.segmentOf(known.Shared.Parent)
			} else {
				f.Shared = h.shared(l, f.Addresses)
				f.Shared.NetworkObject, f.Shared.Masquerade = known.Shared.NetworkObject, known.Shared.Masquerade
			}
		}
		if f.Attachment != (ipam.AttachmentID{}) || len(f.Addresses) > 0 {
			found = append(found, f)
		}
		if f.Shared.Segment.VNI != 0 {
			found = append(found, h.vxlanRecord(f))
		}
	}
	return found, nil
}

// isOnHost reports whether a link of another namespace is connected to this host. links are all links of that namespace.
func (h *host) isOnHost(handle *rtnl.Handle, l rtnl.Link, links []rtnl.Link) (bool, error) {
	// Follow the chain of parents. The limit ends a loop of parents, which another process may create meanwhile.
	for range len(links) {
		if l.Parent == 0 {
			return l.Kind == "" && l.Name != "lo", nil
		}
		here, err := handle.IsParentIn(l, h.ns.Fd())
		if err != nil || here {
			return here, err
		}
		i := slices.IndexFunc(links, l.IsOn)
		if i < 0 {
			return false, nil
		}
		l = links[i]
	}
	return false, nil
}

// vxlanRecord returns the record that the chained vxlan plugin has for the same attachment. It keeps the links of the segment
// from being deleted.
func (h *host) vxlanRecord(f ipam.DiscoveredAttachment) ipam.DiscoveredAttachment {
	vni := f.Shared.Segment.VNI
	f.Attachment.Network += "/vxlan"
	f.Pool, f.MAC, f.Addresses = "", "", nil
	// Defaults, in case the VXLAN device no longer exists.
	f.Shared = ipam.SharedResources{Segment: ipam.Segment{VNI: vni, Port: ipam.DefaultVXLANPort}, KeepsSegment: true}
	for _, l := range h.links {
		if l.Kind == "vxlan" && l.Name == fmt.Sprint("vx", vni) {
			f.Shared.Parent, f.Shared.Segment.Port = h.links[l.Parent].Name, l.VXLANPort
		}
	}
	return f
}

// segmentOf returns the VNI of the segment that an interface of the host is in; 0 if it is in none.
func (h *host) segmentOf(name string) int {
	for _, l := range h.links {
		if l.Name == name {
			return link.SegmentOf(l)
		}
	}
	return 0
}

// shared returns the shared resources of an attachment, as far as the kernel shows them.
func (h *host) shared(l rtnl.Link, addrs []ipam.Address) (s ipam.SharedResources) {
	lower, ok := h.links[l.Parent]
	if !ok || l.ParentNetnsID == nil { // with linkInContainer, the parent is a link of the container
		return s
	}
	s.Parent, s.ParentMode = lower.Name, link.ParentMode(l)
	s.Segment.VNI = link.SegmentOf(lower)
	if parent, ok := h.links[lower.Parent]; ok && link.IsOwnVLAN(lower) {
		s.Parent, s.VLAN = parent.Name, lower.VLAN
	}
	for _, a := range addrs {
		s.HostAccess = s.HostAccess || h.shimRoutes[link.ShimName(lower.Name)][a.Prefix.Addr()]
	}
	if s.IsEmpty() {
		return ipam.SharedResources{}
	}
	return s
}

// allocatedAddrs returns the addresses of a link that may come from IPAM. It skips loopback and link-local addresses, and those with a
// lifetime, such as from SLAAC (RFC 4862): main plugins add permanent addresses.
func allocatedAddrs(handle *rtnl.Handle, l rtnl.Link) (out []ipam.Address, err error) {
	addrs, err := handle.Addrs(l.Index)
	if err != nil {
		return nil, err
	}
	for _, a := range addrs {
		if x := a.Addr(); !x.IsLoopback() && !x.IsLinkLocalUnicast() && a.Flags&unix.IFA_F_PERMANENT != 0 {
			out = append(out, ipam.Address{Prefix: a.Prefix})
		}
	}
	return out, nil
}

// unknownNetwork is the network name for addresses found in a namespace without a known attachment.
const unknownNetwork = "unknown"

// Import records the allocations of another IPAM plugin: all of them or, after an error, none.
func (l *Ledger) Import(ctx context.Context, found []ipam.DiscoveredAttachment) error {
	return l.update(ctx, func(t *tx) error {
		for _, f := range found {
			if err := t.importAttachment(f); err != nil {
				return err
			}
		}
		return nil
	})
}

// importAttachment records an attachment. It is an error if the ledger has the attachment, or if an address is not free.
func (t *tx) importAttachment(f ipam.DiscoveredAttachment) error {
	r, err := t.newRecord(f)
	if err != nil {
		return err
	}
	_, known, err := t.attachment(r.Attachment)
	if err != nil {
		return err
	}
	if known {
		return ipam.FieldErrorf("attachment", "%s is in the ledger already", r.Attachment)
	}
	for _, a := range f.Addresses {
		old, err := t.address(r.Tenant, normalize(a.Prefix.Addr()))
		free := old.State == "" || old.Expired(t.now)
		if err == nil && !free {
			free, err = t.removeUnknown(old, f.Netns)
		}
		if err != nil {
			return err
		}
		if !free {
			return ipam.FieldErrorf("address", "%s is not free: it is %s", old.Address.Addr(), old.Description())
		}
		if err := t.addFound(&r, old, a); err != nil {
			return err
		}
		t.log(eventAllocated, r, normalize(a.Prefix.Addr()), false)
	}
	return t.addAttachment(r)
}

// recoverAttachment records an attachment in a new ledger. It skips what the ledger has already.
func (t *tx) recoverAttachment(f ipam.DiscoveredAttachment) error {
	r, err := t.newRecord(f)
	if err != nil {
		return err
	}
	_, known, err := t.attachment(r.Attachment)
	if known && len(f.Addresses) > 0 {
		// A container may have copied the alias of another one's link.
		r.Attachment = unknownAttachment(f)
		_, known, err = t.attachment(r.Attachment)
	}
	if known || err != nil {
		return err
	}
	for _, a := range f.Addresses {
		old, err := t.address(r.Tenant, normalize(a.Prefix.Addr()))
		if err != nil {
			return err
		}
		if old.State != "" && !old.Expired(t.now) {
			continue // a duplicate address: keep the record of the first container
		}
		if err := t.addFound(&r, old, a); err != nil {
			return err
		}
	}
	return t.addAttachment(r)
}

// newRecord returns the record of an attachment, without its addresses.
func (t *tx) newRecord(f ipam.DiscoveredAttachment) (r ipam.AttachmentRecord, err error) {
	if f.Attachment == (ipam.AttachmentID{}) {
		if len(f.Addresses) == 0 {
			return r, ipam.FieldErrorf("attachment", "has neither a name nor an address, so it cannot be imported")
		}
		// The addresses stay allocated until the namespace is gone; after that, CollectLeaks releases them.
		f.Attachment = unknownAttachment(f)
	}
	return ipam.AttachmentRecord{Attachment: f.Attachment, Runtime: f.Runtime, Netns: f.Netns, Owner: f.Owner, MAC: f.MAC, Shared: f.Shared,
		Pool: cmp.Or(f.Pool, f.Attachment.Network), Tenant: f.Tenant, Since: t.now}, validateAttachment(f.Attachment)
}

// unknownAttachment returns an ID for an address whose container is not known.
func unknownAttachment(f ipam.DiscoveredAttachment) ipam.AttachmentID {
	return ipam.AttachmentID{Network: unknownNetwork, ContainerID: fmt.Sprintf("netns-%d", f.Netns.Inode), IfName: f.Addresses[0].Prefix.Addr().String()}
}

// IsUnknown reports whether an attachment only stands for addresses that were found in a network namespace. No plugin
// has passed its ID, so no runtime knows it.
func IsUnknown(a ipam.AttachmentID) bool {
	return a.Network == unknownNetwork && strings.HasPrefix(a.ContainerID, "netns-")
}

// addFound allocates a discovered address to the attachment r. old is the former record of the address.
func (t *tx) addFound(r *ipam.AttachmentRecord, old ipam.AddressRecord, a ipam.Address) error {
	addr := normalize(a.Prefix.Addr())
	r.Addresses = append(r.Addresses, addr)
	return t.setAddress(old, ipam.AddressRecord{Pool: r.Pool, Tenant: r.Tenant, Address: netip.PrefixFrom(addr, a.Prefix.Bits()), Gateway: a.Gateway,
		State: ipam.Allocated, Attachment: r.Attachment, Owner: r.Owner, MAC: r.MAC, Since: t.now})
}

// addAttachment stores the record of a new attachment, if it has an address or shares something.
func (t *tx) addAttachment(r ipam.AttachmentRecord) error {
	if len(r.Addresses) == 0 && r.Shared.IsEmpty() {
		return nil
	}
	return t.setAttachment(ipam.AttachmentRecord{}, r)
}

// removeUnknown removes an address from its attachment if that is an unknownAttachment of the same namespace, so that Import can
// record the address under its real name.
func (t *tx) removeUnknown(r ipam.AddressRecord, at ipam.Netns) (removed bool, err error) {
	if r.State != ipam.Allocated || r.Attachment.Network != unknownNetwork {
		return false, nil
	}
	have, found, err := t.attachment(r.Attachment)
	if err != nil || !found || netnsID(have.Netns) != netnsID(at) {
		return false, err
	}
	next := have
	next.Addresses = slices.DeleteFunc(slices.Clone(have.Addresses), func(a netip.Addr) bool { return a == r.Address.Addr() })
	return true, t.setAttachment(have, next)
}
