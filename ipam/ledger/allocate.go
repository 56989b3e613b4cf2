package ledger

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/underlay-cni/underlay/ipam"
)

// Allocate gives the attachment one address from each range set of the pool, and records what it shares. A pool without
// range sets gives no address.
//
// An attachment that has addresses keeps them if they satisfy the request. Otherwise it gets for each range set, in
// this order: the requested address, the one that is reserved for it, the last address of its owner, the next free address, or the address whose
// cooldown ends first.
//
// Errors are *ipam.FieldError for an invalid request, *ipam.AddressInUseError for a requested address, *ipam.OwnerAddressError in a sticky
// pool, *ipam.ExhaustedError, *ipam.VLANError, *ipam.QuotaError, ipam.ErrNotCounted, *ipam.AskAgentError if the agent may claim a block,
// and *ipam.LedgerError.
func (l *Ledger) Allocate(ctx context.Context, req ipam.AllocateRequest) (out ipam.Allocation, err error) {
	if err := validate(req); err != nil {
		return out, err
	}
	err = l.update(ctx, func(t *tx) (err error) {
		t.allocates = true
		if out, err = t.allocate(req); err == nil {
			out.LedgerReplaced, err = t.replacedFunc(l.path())
		}
		return err
	})
	if err != nil {
		return ipam.Allocation{}, err
	}
	return out, nil
}

// validate checks the VXLAN segment, and the names that become parts of keys.
func validate(req ipam.AllocateRequest) error {
	if err := validateAttachment(req.Attachment); err != nil {
		return err
	}
	if s := req.Shared.Segment; s.VNI < 0 || s.VNI > ipam.MaxVNI || s.Port < 0 || s.Port >= 1<<16 || s.VNI == 0 && (s.Port != 0 || req.Shared.KeepsSegment) {
		return ipam.FieldErrorf("vni", "%d with port %d is not a VXLAN segment", s.VNI, s.Port)
	}
	return validateNames([][2]string{{"name", req.Pool.Name}, {"ipam.pool", req.ClusterPool}, {"owner", req.Owner}, {"owner", req.Name},
		{"master", req.Shared.Parent}, {"network", req.Shared.NetworkObject}})
}

func validateAttachment(a ipam.AttachmentID) error {
	names := [][2]string{{"name", a.Network}, {"CNI_CONTAINERID", a.ContainerID}, {"CNI_IFNAME", a.IfName}}
	for _, n := range names {
		if n[1] == "" {
			return ipam.FieldErrorf(n[0], "is required")
		}
	}
	return validateNames(names)
}

func validateNames(names [][2]string) error {
	const longest = 1024 // bbolt limits the length of keys; real names are far shorter
	for _, n := range names {
		if strings.ContainsRune(n[1], 0) || len(n[1]) > longest {
			return ipam.FieldErrorf(n[0], "%.40q is longer than %d bytes or has a zero byte", n[1], longest)
		}
	}
	return nil
}

func (t *tx) allocate(req ipam.AllocateRequest) (out ipam.Allocation, err error) {
	if req.ClusterPool != "" {
		if req.Pool, err = t.poolByName(req.ClusterPool); err != nil {
			return out, err
		}
		switch p := req.Pool; {
		case p.NoRange != "":
			return out, p.NoRangeError()
		case p.VLAN != 0 && p.VLAN != req.VLAN:
			return out, &ipam.VLANError{Pool: p.Name, VLAN: p.VLAN}
		}
		if out.Routes, err = req.Pool.RoutesOf(req.Routes); err != nil {
			return out, err
		}
	}
	if err := checkMachine(req); err != nil {
		return out, err
	}
	if !req.Pool.Sticky && !alwaysReserves(req) {
		req.Name = ""
	}
	pod := req.Owner
	req.Owner = cmp.Or(req.Name, req.Owner) // from here on, a request with a Name reserves its addresses
	if !req.Kind.AlwaysReserves() {
		pod = req.Owner
	}
	old, found, err := t.attachment(req.Attachment)
	if err != nil {
		return out, err
	}
	if old.Shared.UsesSharedLink() && old.Shared != req.Shared {
		out.Previous = old
	}
	choices, keep, err := t.existing(old, req)
	if err != nil {
		return out, err
	}
	if !keep {
		if found {
			if err := t.release(old, ipam.ReleaseRequest{}); err != nil {
				return out, err
			}
			old = ipam.AttachmentRecord{}
		}
		if err := t.checkQuota(req); err != nil {
			return out, err
		}
		if choices, err = t.choose(req); err != nil {
			return out, err
		}
	}
	// Existing is false if the shared links have changed, so that a failed ADD releases the record: the links of the earlier ADD
	// may be deleted by then.
	out.Existing = keep && !out.Previous.Shared.UsesSharedLink()
	if err := t.store(&out, req, pod, choices, old); err != nil {
		return out, err
	}
	if req.Shared.ParentMode != "" {
		out.SameMode, out.OtherMode, err = t.parentUsers(req)
	}
	return out, errors.Join(err, t.expire(req.Pool.Tenant))
}

// checkQuota fails if the namespace of a pod would have more addresses than its pool allows. The addresses of this node are
// counted in the transaction that allocates, so its own ADDs never exceed the quota together. Reserved ones are in
// req.UsedElsewhere, since the datastore has a reservation before the ledger, unless the agent could not count.
func (t *tx) checkQuota(req ipam.AllocateRequest) error {
	p, namespace := req.Pool, ipam.NamespaceOf(req.Owner)
	if p.NamespaceQuota == 0 || namespace == "" {
		return nil
	}
	if req.UsedElsewhere == nil {
		return ipam.ErrNotCounted
	}
	if *req.UsedElsewhere == ipam.AlreadyReserved {
		return nil
	}
	used, reserved, prefix := 0, 0, join(p.Tenant)
	err := scanRecords(t, bucketAddress, prefix, prefix, func(r ipam.AddressRecord) (bool, error) {
		switch {
		case r.State != ipam.Allocated || ipam.NamespaceOf(r.Owner) != namespace || !countsFor(p, r, claimedBlock{}):
		case r.Reservation.IsZero():
			used++
		default:
			reserved++
		}
		return true, nil
	})
	if used += max(reserved, *req.UsedElsewhere); err == nil && used+len(p.RangeSets) > p.NamespaceQuota {
		err = &ipam.QuotaError{Pool: p.Name, Namespace: namespace, Used: used, Quota: p.NamespaceQuota}
	}
	return err
}

// choice is an address to allocate, with its range, and its record if it has one.
type choice struct {
	addr    netip.Addr
	ipRange ipam.Range
	record  ipam.AddressRecord
}

// existing returns the addresses of an attachment; ok is false if it has no record, or if they do not satisfy the request.
func (t *tx) existing(have ipam.AttachmentRecord, req ipam.AllocateRequest) (choices []choice, ok bool, err error) {
	if have.Attachment != req.Attachment || have.Lease != nil || len(have.Addresses) != len(req.Pool.RangeSets) ||
		len(have.Addresses) > 0 && have.Tenant != req.Pool.Tenant {
		return nil, false, nil
	}
	for _, a := range req.Addresses {
		if !slices.Contains(have.Addresses, normalize(a)) {
			return nil, false, nil
		}
	}
	choices = make([]choice, len(have.Addresses))
	for _, a := range have.Addresses {
		set, ipRange, ok := req.Pool.FindRequested(a)
		if !ok || choices[set].addr.IsValid() {
			return nil, false, nil
		}
		r, err := t.allocatedTo(have, a)
		if err != nil {
			return nil, false, err
		}
		choices[set] = choice{a, ipRange, r}
	}
	return choices, true, nil
}

// allocatedTo returns the record of an address that an attachment has.
func (t *tx) allocatedTo(have ipam.AttachmentRecord, a netip.Addr) (ipam.AddressRecord, error) {
	r, err := t.address(have.Tenant, a)
	if err == nil && (r.State != ipam.Allocated || r.Attachment != have.Attachment) {
		err = fmt.Errorf("%w: attachment %s has %s, which is %s", ErrCorrupt, have.Attachment, a, r.Description())
	}
	return r, err
}

// store writes the records of the attachment and its addresses, and sets out.Record and out.Addresses. pod is the Owner of the
// attachment, and old its former record.
func (t *tx) store(out *ipam.Allocation, req ipam.AllocateRequest, pod string, choices []choice, old ipam.AttachmentRecord) error {
	next := ipam.AttachmentRecord{
		Attachment: req.Attachment, Runtime: req.Runtime, Netns: req.Netns, Owner: pod, PodUID: req.PodUID, MAC: req.MAC, Shared: req.Shared, ConflictDetectionOff: req.ConflictDetectionOff, Since: t.now,
		NetworkRevision: req.NetworkRevision, PoolVLAN: req.Pool.VLAN, Machine: req.Machine,
	}
	if req.Leased {
		next.Lease = &ipam.Lease{}
	}
	if next.Derived = req.Derived; req.Derived.PoolRoutes {
		next.Derived.Routes = out.Routes
	}
	if len(choices) > 0 {
		next.Pool, next.PoolUID, next.Tenant = req.Pool.Name, req.Pool.UID, req.Pool.Tenant
		var err error
		if next.MAC, err = req.MACFor(choices[0].addr); err != nil {
			return err
		}
		if r := choices[0].record; isReservedFor(r, req) && req.MAC == "" && next.MAC != "" {
			if next.MAC = cmp.Or(r.Reservation.MAC, next.MAC); req.Machine.Standby {
				next.MAC = cmp.Or(r.MAC, next.MAC) // the machine comes back, perhaps with a MAC that its first pod has requested
			}
		}
	}
	for _, c := range choices {
		next.Addresses, out.Addresses = append(next.Addresses, c.addr), append(out.Addresses, c.ipRange.Address(c.addr))
		out.Returned = out.Returned || isReservedFor(c.record, req) && c.record.Reservation.Used
		if req.Derived.PoolRoutes {
			next.Derived.Gateways = append(next.Derived.Gateways, c.ipRange.Gateway)
		}
	}
	// A repeated ADD in the same namespace changes nothing.
	if out.Existing {
		same := next
		same.Since = old.Since
		if bytes.Equal(encode(same), encode(old)) {
			out.Record = old
			return nil
		}
	}
	out.Record = next
	allocated := false
	for i, c := range choices {
		requested := slices.ContainsFunc(req.Addresses, func(a netip.Addr) bool { return normalize(a) == c.addr })
		err := t.setAddress(c.record, ipam.AddressRecord{Pool: next.Pool, PoolUID: next.PoolUID, Tenant: next.Tenant,
			Address: out.Addresses[i].Prefix, Gateway: out.Addresses[i].Gateway, State: ipam.Allocated, Attachment: next.Attachment,
			Owner: req.Owner, MAC: next.MAC, Since: t.now, Requested: requested, Reservation: reservationOf(c.record, req, next.MAC), Role: roleOf(c.record, req)})
		if err != nil {
			return err
		}
		if c.record.State != ipam.Allocated {
			allocated = true
			t.log(eventAllocated, next, c.addr, requested)
		}
	}
	var err error
	switch {
	case len(choices) == 0:
	case next.PoolUID == "":
		err = t.setPool(req.Pool)
	case allocated:
		err = t.notePoolUse(next.PoolUID, true)
	}
	return errors.Join(err, t.setAttachment(old, next))
}

// isReservedFor reports whether an address is reserved for the interface of a request, or was until its time was over.
func isReservedFor(r ipam.AddressRecord, req ipam.AllocateRequest) bool {
	return req.Name != "" && r.Owner == req.Name && r.Reservation.Interface == req.Attachment.IfName
}

// isReservedForInstance is isReservedFor, but in a cluster pool only if the reservation is also that of the request's instance of a
// virtual machine. Another node may still have a pod of an earlier instance, which the agent finds out.
func isReservedForInstance(r ipam.AddressRecord, req ipam.AllocateRequest) bool {
	return isReservedFor(r, req) && (req.Pool.UID == "" || r.Reservation.Instance == req.Machine.UID)
}

// isReservedForOther reports whether a reservation keeps the request from getting an address. In a pool that is no longer sticky,
// all interfaces of the owner may have it.
func (c *chooser) isReservedForOther(r ipam.AddressRecord) bool {
	own := isReservedFor(r, c.req) || !c.req.Pool.Sticky && r.Owner == c.req.Owner
	return !r.Reservation.IsZero() && !r.Expired(c.now) && !own
}

// reservationOf returns the reservation that an address has when it is allocated. old is its record before. Those of a cluster pool
// are made by the agent.
func reservationOf(old ipam.AddressRecord, req ipam.AllocateRequest, mac string) ipam.Reservation {
	switch {
	case isReservedFor(old, req):
		return old.Reservation
	case req.Name == "" || req.Pool.UID != "":
		return ipam.Reservation{}
	case req.MAC != "":
		mac = "" // it is requested or inherited again
	}
	return ipam.Reservation{Kind: ipam.OwnerName, Interface: req.Attachment.IfName, MAC: mac}
}

// normalize returns an address without zone, and an IPv4-mapped address as IPv4.
func normalize(a netip.Addr) netip.Addr { return a.Unmap().WithZone("") }

// chooser chooses an address from each range set for one request.
type chooser struct {
	*tx
	req ipam.AllocateRequest
	// taken are the addresses of the host, and those that were chosen so far.
	taken map[netip.Addr]bool
	// out has one element for each range set.
	out []choice
}

// choose chooses the addresses for a request.
func (t *tx) choose(req ipam.AllocateRequest) ([]choice, error) {
	c := &chooser{tx: t, req: req, taken: map[netip.Addr]bool{}, out: make([]choice, len(req.Pool.RangeSets))}
	for _, a := range req.Exclude {
		c.taken[normalize(a)] = true
	}
	for i, a := range req.Addresses {
		if err := c.chooseRequested(i, normalize(a)); err != nil {
			return nil, err
		}
	}
	for i := range c.out {
		if c.out[i].addr.IsValid() {
			continue
		}
		if err := c.chooseAny(i); err != nil {
			return nil, err
		}
	}
	return c.out, nil
}

// assign chooses addr for range set i. r is its record, if it has one.
func (c *chooser) assign(i int, addr netip.Addr, ipRange ipam.Range, r ipam.AddressRecord) {
	c.taken[addr] = true
	c.out[i] = choice{addr, ipRange, r}
}

// chooseRequested chooses a, the n-th requested address, for its range set.
func (c *chooser) chooseRequested(n int, a netip.Addr) error {
	i, ipRange, ok := c.req.Pool.FindRequested(a)
	if !ok || c.out[i].addr.IsValid() {
		path := fmt.Sprintf("ips[%d]", n)
		if n < len(c.req.Paths) {
			path = c.req.Paths[n]
		}
		msg := fmt.Sprintf("%s is %s", a, c.req.Pool.UnusableReason(a))
		if ok {
			msg = fmt.Sprintf("%s is a second address from %s; an attachment gets one from each range set", a, c.req.Pool.RangeSets[i])
		}
		return &ipam.FieldError{Path: path, Msg: msg}
	}
	r, err := c.address(c.req.Pool.Tenant, a)
	if err != nil {
		return err
	}
	switch {
	case c.taken[a]:
		return &ipam.AddressInUseError{Addr: a, Reason: "an address of this host or, with linkInContainer, of this container"}
	case r.State == "" || r.Expired(c.now):
	case r.State == ipam.Allocated && c.req.Kind.AlwaysReserves() && isReservedFor(r, c.req):
		return &ipam.OwnerAddressError{Addr: a, Owner: r.Owner, Attachment: r.Attachment}
	case r.State != ipam.Cooldown:
		return &ipam.AddressInUseError{Addr: a, Reason: r.Description()}
	case c.isReservedForOther(r):
		return &ipam.AddressInUseError{Addr: a, Reason: ipam.ReservedReason(r.Owner, a)}
	}
	p := c.req.Pool
	allowed, err := c.mayAllocate(p, a)
	if err != nil {
		return err
	}
	// The agent makes reservations, and knows whether the namespace of a pod may have an address outside of the ranges.
	_, inRange := p.Find(a)
	unreserved := c.req.Name != "" && !isReservedForInstance(r, c.req)
	unchecked := !inRange && ipam.IsPod(c.req.Owner) && r.Owner != c.req.Owner && !c.req.AgentAsked
	if !allowed || p.UID != "" && (unreserved || unchecked) {
		return &ipam.AskAgentError{Pool: p.Name, Reserve: c.req.Name != "", Err: &ipam.AddressInUseError{Addr: a, Reason: "in no block of this node"}}
	}
	c.assign(i, a, ipRange, r)
	return nil
}

// chooseAny chooses an address for range set i.
func (c *chooser) chooseAny(i int) error {
	if err := c.checkOwnerHasNoAddress(i); err != nil {
		return err
	}
	p := c.req.Pool
	ok, err := c.chooseLastOfOwner(i)
	switch {
	case err != nil:
		return err
	case p.UID != "" && c.req.Name != "" && !isReservedForInstance(c.out[i].record, c.req):
		// The record of a block has the reservation before a container has the address: the node may lose its power at any time.
		return c.noAddress(i, false, fmt.Errorf("pool %q: this node has no address that is reserved for %s", p.Name, c.req.Name))
	case ok:
		return nil
	}
	found, err := c.chooseNext(i)
	if err == nil && !found {
		found, err = c.chooseFromCooldown(i)
	}
	if err != nil {
		return err
	}
	if !found {
		return c.noAddress(i, false, nil)
	}
	// Other machines may still send traffic for the last owner to an address in cooldown, so ask the agent for another address. If blocks
	// have more than one address, use the address in cooldown rather than claim a whole block.
	r, single := c.out[i].record, p.BlockOf(c.out[i].addr).IsSingleIP()
	if p.UID != "" && single && !c.req.AgentAsked && r.State == ipam.Cooldown && !r.Expired(c.now) && r.Owner != "" {
		return c.noAddress(i, true, fmt.Errorf("pool %q: the unused addresses of this node are in cooldown for other owners", p.Name))
	}
	return nil
}

// checkOwnerHasNoAddress returns an error if an earlier container of the owner still has the address of range set i that is reserved
// for the interface.
func (c *chooser) checkOwnerHasNoAddress(i int) error {
	p, a := c.req.Pool, c.req.Attachment
	if c.req.Name == "" {
		return nil
	}
	network := join(a.Network)
	return scanRecords(c.tx, bucketAttachment, network, network, func(earlier ipam.AttachmentRecord) (bool, error) {
		if earlier.Owner != c.req.Name && !c.req.Kind.AlwaysReserves() || earlier.Tenant != p.Tenant || earlier.Attachment.ContainerID == a.ContainerID {
			return true, nil
		}
		for _, addr := range earlier.Addresses {
			r, err := c.address(p.Tenant, addr)
			if _, usable := p.RangeSets[i].Find(addr); err == nil && usable && isReservedFor(r, c.req) {
				err = &ipam.OwnerAddressError{Addr: addr, Owner: r.Owner, Attachment: earlier.Attachment}
			}
			if err != nil {
				return false, err
			}
		}
		return true, nil
	})
}

// noAddress returns the error for range set i without a suitable address. fallback is that of ipam.AskAgentError. why is nil if the range set
// has no free address.
func (c *chooser) noAddress(i int, fallback bool, why error) error {
	p := c.req.Pool
	delete(c.taken, c.out[i].addr) // an address that was chosen for this range set is not allocated, so do not count it as taken
	counts, err := c.counts(p, p.RangeSets[i], c.taken)
	if err != nil {
		return err
	}
	if why == nil {
		why = &ipam.ExhaustedError{Pool: p.Name, Ranges: p.RangeSets[i].String(), Counts: counts, Cluster: p.UID != ""}
	}
	if p.UID == "" {
		return why
	}
	ask := &ipam.AskAgentError{Pool: p.Name, Fallback: fallback, Reserve: c.req.Name != "", Err: why}
	if counts.UsedOutsidePool > 0 {
		// Some free addresses are the host's own. The client quarantines them, because the agent counts them as free.
		ask.ExcludedInPool = p.ID()
	}
	return ask
}

// chooseLastOfOwner chooses the address that the owner released last. One that is reserved for the interface comes first, then those
// of the same interface name.
func (c *chooser) chooseLastOfOwner(i int) (ok bool, err error) {
	var best choice
	sameInterface := func(r ipam.AddressRecord) bool { return r.Attachment.IfName == c.req.Attachment.IfName }
	better := func(r ipam.AddressRecord) bool {
		if reserved := isReservedForInstance(r, c.req); reserved != isReservedForInstance(best.record, c.req) {
			return reserved
		}
		if same := sameInterface(r); best.record.State != "" && same != sameInterface(best.record) {
			return same
		}
		return r.Since.After(best.record.Since)
	}
	err = c.scanIndex(bucketOwner, ownerPrefix(c.req.Pool.Tenant, c.req.Owner, c.req.Attachment), func(k, _ []byte) (bool, error) {
		a, _ := parseAddrKey(k)
		ipRange, r, ok, err := c.reusable(i, a)
		if ok && !c.isReservedForOther(r) && better(r) {
			best = choice{a, ipRange, r}
		}
		return err == nil, err
	})
	if err != nil || best.record.State == "" {
		return false, err
	}
	c.assign(i, best.addr, best.ipRange, best.record)
	return true, nil
}

// reusable returns the range and the record of an address that is in cooldown or quarantine. ok: range set i has the address, this node may
// allocate from its block, and it is not in taken. The caller checks whether the cooldown, quarantine or reservation allows it.
func (c *chooser) reusable(i int, a netip.Addr) (ipRange ipam.Range, r ipam.AddressRecord, ok bool, err error) {
	ipRange, usable := c.req.Pool.RangeSets[i].Find(a)
	if !usable || c.taken[a] {
		return ipRange, r, false, nil
	}
	if allowed, err := c.mayAllocate(c.req.Pool, a); err != nil || !allowed {
		return ipRange, r, false, err
	}
	r, err = c.address(c.req.Pool.Tenant, a)
	if err == nil && r.State != ipam.Cooldown && r.State != ipam.Quarantined {
		err = fmt.Errorf("%w: %s is indexed as in cooldown, but is %s", ErrCorrupt, a, r.Description())
	}
	return ipRange, r, err == nil, err
}

func cursorKey(p ipam.Pool, set int) []byte { return append(join(p.ID()), strconv.Itoa(set)...) }

// chooseNext chooses the next free address after the one that it chose last, so that a released address is reused late.
func (c *chooser) chooseNext(i int) (ok bool, err error) {
	key := cursorKey(c.req.Pool, i)
	last, _ := parseAddrKey(c.Bucket(bucketCursor).Get(key))
	a, ipRange, ok, err := c.nextAfter(i, last)
	if err != nil || !ok {
		return false, err
	}
	r, err := c.address(c.req.Pool.Tenant, a)
	if err == nil && r.State != "" {
		err = fmt.Errorf("%w: %s is indexed as free, but is %s", ErrCorrupt, a, r.Description())
	}
	if err != nil {
		return false, err
	}
	c.assign(i, a, ipRange, r)
	return true, c.put(bucketCursor, key, addrKey(a))
}

// nextAfter returns the next free address of range set i after last.
func (c *chooser) nextAfter(i int, last netip.Addr) (a netip.Addr, ipRange ipam.Range, ok bool, err error) {
	a, ipRange, ok = c.req.Pool.RangeSets[i].Next(last, func(a netip.Addr) (netip.Addr, bool) {
		if c.taken[a] {
			return a, true
		}
		end, unavailable, runErr := c.unavailableRun(a)
		if runErr != nil {
			err = runErr
			return a, false // ends the search
		}
		return end, unavailable
	})
	return a, ipRange, ok && err == nil, err
}

// unavailableRun returns the end of the run of addresses from a that have a record or, in a cluster pool, are in no
// available block of this node. unavailable is false if a is free.
func (c *chooser) unavailableRun(a netip.Addr) (last netip.Addr, unavailable bool, err error) {
	if c.req.Pool.UID == "" {
		i, found, err := intervals{c.tx, bucketUsed, nil}.seek(a)
		return i.Last, found && !a.Less(i.First), err
	}
	i, found, err := intervals{c.tx, bucketFree, join(c.req.Pool.Tenant)}.seek(a)
	switch {
	case err != nil:
		return last, false, err
	case found && !a.Less(i.First):
		return last, false, nil
	case found:
		return i.First.Prev(), true, nil
	case a.Is4():
		return netip.AddrFrom4([4]byte{255, 255, 255, 255}), true, nil
	}
	return netip.AddrFrom16([16]byte(bytes.Repeat([]byte{255}, 16))), true, nil
}

// chooseFromCooldown chooses the address whose cooldown or quarantine ended first or, if none has, the address whose
// cooldown ends first. It skips addresses that are reserved for another owner.
func (c *chooser) chooseFromCooldown(i int) (ok bool, err error) {
	err = c.scanIndex(bucketUntil, join(c.req.Pool.Tenant), func(k, _ []byte) (bool, error) {
		a, err := untilAddr(k)
		if err != nil {
			return false, err
		}
		ipRange, r, allowed, err := c.reusable(i, a)
		usable := allowed && (r.Expired(c.now) || r.State == ipam.Cooldown && r.Reservation.IsZero())
		if err != nil || !usable {
			return err == nil, err
		}
		c.assign(i, a, ipRange, r)
		ok = true
		return false, nil
	})
	return ok, err
}
