package attachment

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/acd"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/dhcp"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Add attaches the container and returns the result. If it fails, it removes what it
// created.
//
// An address that another machine on the network uses is quarantined. Unless it was
// explicitly requested, the next one is tried. One that its owner has had before stays reserved, and the ADD fails.
func Add(ctx context.Context, req *cni.Request, conf *Config) (*current.Result, error) {
	c, err := newCall(req, conf)
	if err != nil {
		return nil, err
	}
	if err := c.choosePool(ctx); err != nil {
		return nil, err
	}
	if c.ipam.ClusterPool != "" || c.NetworkRevision != "" {
		if err := c.client.CheckSelected(ctx, cmp.Or(c.networkObject, c.Name)); err != nil {
			return nil, err
		}
	}
	if err := c.waitForServices(ctx); err != nil {
		return nil, err
	}
	if err := c.askOwner(ctx); err != nil {
		return nil, err
	}
	const attempts = 16
	for n := 1; ; n++ {
		res, err := c.add(ctx)
		if c.takeVLAN(err) {
			res, err = c.add(ctx)
		}
		var conflict *conflictError
		switch {
		case errors.As(err, &conflict) && c.usesOtherIPAM():
			// Do not retry: the other IPAM plugin may return the same address again.
			return nil, fmt.Errorf("%w; exclude it in ipam of type %q", err, c.ipamType)
		case conflict != nil && c.returned:
			return nil, fmt.Errorf("%w; the address is reserved for %s; stop the other machine, or give the address up: underlayctl address release %s",
				err, cmp.Or(c.owner.Name, req.ContainerName()), conflict.conflicts[0].Address)
		case conflict == nil, len(c.ips) > 0, !c.usesPool():
			return res, err
		case n == attempts:
			return nil, cni.Errorf(types.ErrTryAgainLater, "pool %q: %d attempts got an address that is free in the ledger, but in use on the network or by an unknown interface of this host; the last: %w; see: underlayctl address list --state quarantined; if one MAC answers for all addresses (proxy ARP), set conflictDetection to off",
				c.ipam.PoolName(), attempts, err)
		}
	}
}

// choosePool replaces the pool of the configuration by the one that an annotation of the pod names.
// If that is a routed pool, its Network object replaces the configured one too.
func (c *call) choosePool(ctx context.Context) error {
	if !c.ipam.PoolAnnotation || c.req.Args.Owner == "" {
		return nil
	}
	choice, err := c.client.ChoosePool(ctx, c.req.Args.Owner, c.req.Args.PodUID, c.ipam.ClusterPool)
	if err != nil {
		return err
	}
	c.ipam.ClusterPool = choice.Pool
	if choice.Network != "" && c.networkObject != "" {
		c.networkObject = choice.Network
	}
	return nil
}

// takeVLAN reports whether an attempt has failed because the ranges of this node are in a VLAN, and the next one uses that.
// The ledger tells it when it allocates, which is after the parent is chosen.
func (c *call) takeVLAN(err error) bool {
	var other *ipam.VLANError
	if !errors.As(err, &other) || c.VLAN != 0 || c.LinkInContainer || !c.hasParent() {
		return false
	}
	c.VLAN, c.vlanOfRange = other.VLAN, true
	return true
}

// hasParent reports whether the link is a macvlan or ipvlan, or replaces one.
func (c *call) hasParent() bool { return c.PluginLinkType.Kind() != "veth" }

// attempt is the state of one attempt of an ADD.
type attempt struct {
	*call
	containerNS *netns.NS
	containerNL *rtnl.Handle // netlink in the container's namespace
	parentNL    *rtnl.Handle // netlink in the namespace of the parent: the host's, unless linkInContainer is set
	parent      parent
	shared      ipam.SharedResources
	// detection is a Detect constant. announces: the addresses are announced to neighbours.
	detection string
	announces bool

	allocation  ipam.Allocation
	recorded    bool            // the ledger has the allocation
	lease       *ipam.Lease     // with DHCP, once the server has answered
	leasedMTU   int             // that of the lease, if the link has taken it
	ipamResult  *current.Result // of IPAM or prevResult; nil without addresses
	allocated   []ipam.Address  // addresses as IPAM or prevResult has them
	linkAddrs   []netip.Prefix  // the same addresses; with /32 or /128 if the host routes to each
	lower       rtnl.Link       // interface on which the link is created: the parent or its VLAN sub-interface
	shim        rtnl.Link       // host shim, with hostAccess
	index       int             // of the link
	linkMAC     net.HardwareAddr
	hostEnd     rtnl.Link // of a Veth; zero if the link is a veth pair only because of guard
	guardedEnd  int       // index of the host end if the link is a veth pair only because of guard
	policyIndex int       // index of this container's host end if the ADD has to wait for its network policies; else 0
	prober      *acd.Prober
	probedAt    time.Time // zero before the first probe
}

// add makes one attempt. The steps are in order of execution. The undo of a step is deferred
// next to it, and runs if a later step fails. If an undo is deferred before its step, it also
// runs when that step itself fails.
func (c *call) add(ctx context.Context) (res *current.Result, err error) {
	a := &attempt{call: c}

	// Lock the container's namespace: runtimes attach several networks at the same time.
	if a.containerNS, err = openNetns(c.req); err != nil {
		return nil, err
	}
	defer a.containerNS.Close()
	if err := a.containerNS.Lock(ctx); err != nil {
		return nil, err
	}
	if a.containerNL, err = rtnl.OpenAt(a.containerNS.Fd()); err != nil {
		return nil, err
	}
	defer a.containerNL.Close()
	if l, err := ledger.FindRewired(a.containerNL, a.id); err == nil { // to replace it would cut the guest off
		return nil, cni.Errorf(cni.CodeLink, "CNI_IFNAME: %q is attached already, and a virtual machine uses it as %q; run DEL first", a.req.IfName, l.Name)
	}

	// Find the parent interface.
	if a.parentNL, err = a.openParentNL(a.containerNS); err != nil {
		return nil, err
	}
	defer a.parentNL.Close()
	if err := a.chooseParent(); err != nil {
		return nil, err
	}

	// Record the attachment in the ledger, and allocate its addresses.
	defer undoOnError(ctx, &err, func(ctx context.Context) error { return a.undoAllocate(ctx, err) })
	if err := a.allocate(ctx); err != nil {
		return nil, err
	}
	fault.Point("attachment.allocated")

	// Create the link, after the links on the host that it shares with others.
	if err := a.createLinks(ctx); err != nil {
		return nil, err
	}
	defer undoOnError(ctx, &err, func(ctx context.Context) error {
		return errors.Join(a.linkType.deleteHostEnd(a.id), a.linkType.tearDown(ctx, a.id))
	})
	defer undoOnError(ctx, &err, func(context.Context) error { return a.containerNL.DeleteLink(a.index) })
	fault.Point("attachment.created")

	// Limit the bandwidth, and connect a guarded link to the network.
	defer undoOnError(ctx, &err, func(ctx context.Context) error { return a.linkType.deleteGuardEntries(ctx, a.client.RunDir(), a.id) })
	if err := a.limitBandwidth(); err != nil {
		return nil, err
	}
	if err := a.linkType.enableGuard(ctx, a); err != nil {
		return nil, err
	}

	// Execute another IPAM plugin. Some, such as dhcp, need the link, also for the undo.
	if a.usesOtherIPAM() {
		defer undoOnError(ctx, &err, func(ctx context.Context) error { return a.undoDelegate(ctx, err) })
		if err := a.delegate(ctx); err != nil {
			return nil, err
		}
		fault.Point("attachment.delegated")
	}

	// Or have the agent get a lease.
	if a.usesDHCP() {
		defer undoOnError(ctx, &err, func(ctx context.Context) error { return dhcp.ReleaseRunning(ctx, a.client.Ledger, a.id) })
		if err := a.acquireLease(ctx); err != nil {
			return nil, err
		}
	}

	// Bring the link up, and probe for other users of the addresses.
	defer a.closeProber()
	if err := a.bringUpAndProbe(); err != nil {
		return nil, err
	}
	fault.Point("attachment.up")
	return a.finish(ctx)
}

// finish has the last steps of an attempt. The undos of the earlier ones cover them.
func (a *attempt) finish(ctx context.Context) (*current.Result, error) {
	// Prepare the host, then add addresses, neighbours and routes in the container.
	hostAddrOf, err := a.chooseHostAddresses()
	if err != nil {
		return nil, err
	}
	if err := a.linkType.prepareHost(ctx, a, hostAddrOf); err != nil {
		return nil, err
	}
	if err := a.configure(ctx, hostAddrOf); err != nil {
		return nil, err
	}
	fault.Point("attachment.configured")

	// Announce the addresses, or fail if a reply to the probe has arrived by now.
	if err := a.announce(); err != nil {
		return nil, err
	}

	// On the host, add the routes to this container. Then wait for the agent.
	if err := a.syncShim(ctx, hostAddrOf); err != nil {
		return nil, err
	}
	if err := a.waitForAgent(ctx); err != nil {
		return nil, err
	}
	if a.recorded && a.allocation.LedgerReplaced() {
		return nil, cni.Errorf(types.ErrTryAgainLater, "the ledger was deleted or replaced during this ADD, and may lack the attachment")
	}
	return a.result(), nil
}

// undoOnError calls undo if *err, the result of the caller, is an error, and adds the error of undo to it.
func undoOnError(ctx context.Context, err *error, undo func(context.Context) error) {
	if *err != nil {
		const timeout = 10 * time.Second // of its own: the deadline of the call may have passed
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
		defer cancel()
		*err = errors.Join(*err, undo(ctx))
	}
}

// openParentNL opens a handle on the namespace that the parent is in.
func (c *call) openParentNL(ns *netns.NS) (*rtnl.Handle, error) {
	if c.LinkInContainer {
		return rtnl.OpenAt(ns.Fd())
	}
	return rtnl.Open()
}

// chooseParent finds the parent, and sets what depends on it. If the parent is down, chooseParent brings it up if master or prevResult
// names it, and fails otherwise.
func (a *attempt) chooseParent() (err error) {
	name := a.masterName()
	if a.parent, err = a.linkType.findParent(a.call, a.parentNL, name); err != nil {
		return err
	}
	if name != "" && !a.parent.Up {
		err = a.linkType.prepareParent(a)
	}
	if err == nil {
		a.parent.Link, err = link.RequireUp(a.parentNL, a.parent.Link, name != "")
	}
	if err != nil {
		return cni.Errorf(cni.CodeParent, "master: %w", err)
	}
	a.shared = a.linkType.sharedResources(a.call, a.parent)
	a.shared.NetworkObject, a.shared.Masquerade = a.networkObject, a.Masquerade
	a.detection, a.announces = a.linkType.conflictDetection(a.call, a.parent)
	if a.owner.Machine.Standby { // the machine answers for the addresses, on another node
		a.detection, a.announces = DetectOff, false
	}
	return nil
}

// waitForAgent waits until the agent has connected the host to the other nodes of the Network
// object, and has written the network policies of the container.
func (a *attempt) waitForAgent(ctx context.Context) error {
	if a.networkObject != "" {
		if _, err := a.client.WaitNetwork(ctx, a.networkObject, a.Masquerade); err != nil {
			return err
		}
	}
	a.waitForPolicy(ctx)
	return nil
}

// allocate records the attachment, and chooses its addresses and MAC. It does not record an
// attachment that has no addresses of our IPAM, shares nothing on the host, and is of no Network.
func (a *attempt) allocate(ctx context.Context) (err error) {
	if a.ipamType == "" {
		prev, err := a.linkType.addressesWithoutIPAM(a.call)
		if err != nil {
			return err
		}
		a.setAddresses(prev, nil)
	}
	req := ipam.AllocateRequest{
		Attachment: a.id, Shared: a.shared, Owner: a.req.Args.Owner, PodUID: a.req.Args.PodUID, Runtime: client.Runtime(a.req.Path),
		Netns: ledger.NetnsRef(a.containerNS), ConflictDetectionOff: a.ConflictDetection == DetectOff,
		Name: a.req.ContainerName(), NetworkRevision: a.NetworkRevision, VLAN: cmp.Or(a.parent.onDemandVLAN, a.parent.VLAN),
	}
	a.owner.Apply(&req)
	if req.Derived, err = a.derived(); err != nil {
		return err
	}
	if err := a.chooseMAC(&req); err != nil {
		return err
	}
	switch {
	case a.usesPool():
		err = a.allocateAddresses(ctx, req)
	case a.usesDHCP():
		req.Leased = true
		err = a.requestAllocation(ctx, req)
	case a.shared.IsEmpty() && a.NetworkRevision == "":
		return nil
	default:
		err = a.requestAllocation(ctx, req)
	}
	if err != nil {
		return err
	}
	// Delete links on the host that only the previous record of the attachment used.
	return ReleaseShared(ctx, a.client.Ledger, a.allocation.Previous)
}

// chooseMAC sets the MAC of the link, and that of the record. The MAC of the link stays nil
// if the kernel copies it from the parent, or if the ledger derives it from the address.
func (a *attempt) chooseMAC(req *ipam.AllocateRequest) (err error) {
	switch {
	case a.requestedMAC != nil:
		a.linkMAC = a.requestedMAC
	case a.linkType.inheritsMAC():
		req.MAC = a.parent.MAC.String()
		return nil
	case a.usesDHCP():
		if a.linkMAC, err = a.macFromOwner(req.Machine); err != nil {
			return err
		}
	case a.usesPool():
		req.MACPrefix, req.MACSeed = a.macPrefix(), a.parent.MAC.String()
		return nil
	default:
		if a.linkMAC, err = a.macWithoutOurIPAM(); err != nil {
			return err
		}
	}
	req.MAC = a.linkMAC.String()
	return nil
}

// allocateAddresses records the attachment with addresses of our IPAM.
func (a *attempt) allocateAddresses(ctx context.Context, req ipam.AllocateRequest) error {
	req.SetPool(a.ipam)
	for _, ip := range a.ips {
		req.Addresses, req.Paths = append(req.Addresses, ip.Addr), append(req.Paths, ip.Path)
	}
	var err error
	if req.Exclude, err = a.addressesToExclude(); err != nil {
		return err
	}
	dns, err := client.DNS(a.ipam)
	if err != nil {
		return err
	}
	if err := a.requestAllocation(ctx, req); err != nil {
		return err
	}
	if a.linkMAC == nil && !a.linkType.inheritsMAC() {
		if a.linkMAC, err = net.ParseMAC(a.allocation.Record.MAC); err != nil {
			return fmt.Errorf("MAC in the ledger: %w", err)
		}
	}
	a.setAddresses(client.Result(a.ipam, a.allocation, dns), a.allocation.Addresses)
	return nil
}

// requestAllocation records the attachment in the ledger, with addresses if req has a pool.
func (a *attempt) requestAllocation(ctx context.Context, req ipam.AllocateRequest) (err error) {
	a.allocation, err = a.client.Allocate(ctx, req)
	a.recorded, a.returned = err == nil, a.allocation.Returned
	return err
}

// macWithoutOurIPAM returns the MAC of a link whose addresses do not come from our IPAM. Each ADD of the attachment gets the same
// MAC, and so does each pod of a virtual machine or IPAMClaim, on any node.
func (c *call) macWithoutOurIPAM() (net.HardwareAddr, error) {
	s, err := ipam.DeriveMAC(c.macPrefix(), c.Name, cmp.Or(c.owner.Name, c.id.ContainerID)+"/"+c.id.IfName, netip.IPv6Unspecified())
	if err != nil {
		return nil, err
	}
	return net.ParseMAC(s)
}

// undoAllocate releases what allocate recorded. If cause is a conflictError, its addresses
// are quarantined, even if an earlier ADD allocated them.
func (a *attempt) undoAllocate(ctx context.Context, cause error) error {
	req := ipam.ReleaseRequest{Attachment: a.id, Expected: a.allocation.Record, Rollback: true}
	var conflict *conflictError
	if errors.As(cause, &conflict) && a.usesPool() {
		req.Conflicts = conflict.conflicts
	}
	if !a.recorded || a.allocation.Existing && req.Conflicts == nil {
		return nil
	}
	if a.index != 0 || a.usesOtherIPAM() {
		_, err := release(ctx, a.client, a.Config, req, a.containerNS.ID())
		return err
	}
	// No link was created, but this ADD may have replaced the record of an earlier one, whose link still exists. Let release look for it.
	if _, err := release(ctx, a.client, a.Config, req, netns.ID{}); err != nil {
		return err
	}
	return a.linkType.tearDown(ctx, a.id)
}

// delegate executes another IPAM plugin, and stores its addresses. Before that, it brings the link up, because the daemon of dhcp would
// do so without our settings, and without a retry while the MAC is in use.
func (a *attempt) delegate(ctx context.Context) error {
	if err := a.containerNS.Do(a.bringUp); err != nil {
		return err
	}
	res, err := a.otherIPAM().Add(ctx)
	if err != nil {
		return err
	}
	if len(res.IPs) == 0 {
		return fmt.Errorf("ipam %q: its result has no addresses", a.ipamType)
	}
	a.setAddresses(res, nil)
	return a.linkType.enableGuard(ctx, a) // again, with the addresses
}

// undoDelegate executes the other IPAM plugin to release its addresses. dhcp sends the release from the leased address, so
// undoDelegate first adds the addresses to the link, unless the ADD failed because of an address conflict.
func (a *attempt) undoDelegate(ctx context.Context, cause error) error {
	if conflict := (*conflictError)(nil); !errors.As(cause, &conflict) {
		for _, p := range a.linkAddrs {
			_ = a.containerNL.AddAddr(a.index, p) // ignore the error: if dhcp needs the address, it reports that
		}
	}
	return a.otherIPAM().Del(ctx)
}

// setAddresses stores the addresses of a result, and changes them in res to what the link gets. fromLedger
// are the same addresses with their subnets; nil if another IPAM plugin or prevResult has them.
func (a *attempt) setAddresses(res *current.Result, fromLedger []ipam.Address) {
	a.ipamResult, a.allocated, a.linkAddrs = res, nil, nil
	if res == nil {
		return
	}
	for i, ip := range res.IPs {
		addr := ipam.Address{Prefix: prefixOf(ip.Address), Gateway: addrOf(ip.Gateway)}
		if fromLedger != nil {
			addr.Subnet = fromLedger[i].Subnet
		}
		a.allocated = append(a.allocated, addr)
		a.linkType.adaptAddress(ip)
		a.linkAddrs = append(a.linkAddrs, prefixOf(ip.Address))
	}
}

func prefixOf(n net.IPNet) netip.Prefix {
	ones, _ := n.Mask.Size()
	return netip.PrefixFrom(addrOf(n.IP), ones)
}

func addrOf(ip net.IP) netip.Addr {
	a, _ := netip.AddrFromSlice(ip)
	return a.Unmap()
}

// createLinks creates the link, and before it the links on the host that it shares with
// others. The lock of the parent prevents other processes from deleting the shared links, and
// from checking the parent's mode before this link exists; see Ipvlan.needsParentLock.
func (a *attempt) createLinks(ctx context.Context) (err error) {
	a.lower = a.parent.Link
	if !a.shared.UsesSharedLink() && !a.linkType.needsParentLock(a) {
		return a.createLink(false) // neither shared links nor a mode to check, so no lock
	}
	if !a.LinkInContainer { // else the lock of the container's namespace protects the parent
		unlock, err := fileutil.LockParent(ctx, a.client.RunDir(), a.parent.Name)
		if err != nil {
			return err
		}
		defer unlock()
	}
	if a.parent.onDemandVLAN != 0 {
		if a.lower, err = link.EnsureVLAN(a.parentNL, a.parent.Link, a.parent.onDemandVLAN); err != nil {
			return cni.Errorf(cni.CodeParent, "vlan: %w", err)
		}
	}
	return a.createLink(true)
}

// createLink creates the link, down, with its final MAC if that is known. It replaces a
// link of that name which an earlier ADD of this attachment created.
// locked: the caller holds the lock of the parent.
func (a *attempt) createLink(locked bool) error {
	t, err := a.linkType.prepareLink(a, locked)
	if err != nil {
		return err
	}
	fault.Point("attachment.shared")
	create := func() (err error) {
		a.index, err = a.linkType.Create(a.parentNL, t)
		return err
	}
	err = create()
	if errors.Is(err, link.ErrPeerExists) { // left by an earlier ADD, whose namespace is being deleted
		if err = link.DeleteHostVeth(a.parentNL, t.Peer, hostVethAlias(a.id)); err == nil {
			err = create()
		}
	}
	// The kernel refuses a second passthru link before it looks at the name.
	if errors.Is(err, link.ErrExists) || errors.Is(err, link.ErrPassthru) {
		switch deleted, derr := a.deleteEarlierLink(); {
		case derr != nil:
			err = derr
		case deleted:
			fault.Point("attachment.replaced")
			err = create()
		}
	}
	switch {
	case errors.Is(err, link.ErrBusy):
		return a.busy(err)
	case errors.Is(err, link.ErrNotEthernet):
		return cni.Errorf(cni.CodeParent, "master: %w", err)
	case errors.Is(err, link.ErrPassthru):
		return cni.Errorf(cni.CodeParent, "master: %q: %w; delete the other links, or use another master", a.parent.Name, err)
	case err != nil:
		return cni.Errorf(cni.CodeLink, "%w", err)
	}
	return nil
}

func (a *attempt) busy(err error) error {
	return cni.Errorf(cni.CodeParent, "master: %q: %w: %s", a.lower.Name, err, link.BusyReason(a.parentNL, a.lower))
}

// deleteEarlierLink deletes the interface with the requested name if an earlier ADD of this
// attachment created it. With another IPAM plugin it keeps a link that is up, because that
// plugin may refuse a second ADD.
func (a *attempt) deleteEarlierLink() (deleted bool, err error) {
	l, err := a.containerNL.LinkByName(a.req.IfName)
	if errors.Is(err, rtnl.ErrNotFound) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	replaceable := belongsTo(l, a.id) && !(a.usesOtherIPAM() && l.Up)
	unfinished := mayBelongTo(l, a.id, a.linkType.Kind()) && link.IsUnfinished(l) // its ADD was killed
	if replaceable || unfinished {
		return true, a.containerNL.DeleteLink(l.Index)
	}
	return false, fmt.Errorf("CNI_IFNAME: %q: %w in the container (%s)", a.req.IfName, link.ErrExists, describeKind(l))
}

// linkMTU is the MTU of the link: that of the parent, unless one is configured.
func (a *attempt) linkMTU() int {
	const ethernet = 1500 // of a veth pair without a master
	return cmp.Or(a.MTU, a.leasedMTU, a.lower.MTU, ethernet)
}

func (a *attempt) result() *current.Result {
	res := &current.Result{CNIVersion: current.ImplementedSpecVersion}
	res.Interfaces = []*current.Interface{{Name: a.req.IfName, Mac: a.linkMAC.String(), Mtu: a.linkMTU(), Sandbox: a.req.Netns}}
	if a.hostEnd.Name != "" {
		res.Interfaces = append(res.Interfaces, &current.Interface{Name: a.hostEnd.Name, Mac: a.hostEnd.MAC.String(), Mtu: a.hostEnd.MTU})
	}
	res.Interfaces = append(res.Interfaces, a.segmentInterfaces()...)
	if a.ipamResult != nil {
		res.IPs, res.Routes, res.DNS = a.ipamResult.IPs, a.ipamResult.Routes, a.ipamResult.DNS
		for _, ip := range res.IPs {
			ip.Interface = current.Int(0)
		}
	}
	if !a.DNS.IsEmpty() {
		res.DNS = a.DNS
	}
	return res
}

// segmentInterfaces returns the host interfaces of prevResult if the parent is a segment
// veth: DEL and CHECK find the segment there. Other parents are not in the result, as with the
// reference plugins.
func (a *attempt) segmentInterfaces() (out []*current.Interface) {
	prev, err := a.PrevResult()
	if err != nil || prev == nil || a.Master != "" || a.shared.Segment.VNI == 0 {
		return nil
	}
	for _, i := range prev.Interfaces {
		if i.Sandbox == "" {
			out = append(out, i)
		}
	}
	return out
}
