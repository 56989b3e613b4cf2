package leases

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/dhcp"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// firstRenewal is when the lease of another main plugin is first renewed. That plugin adds the address without a lifetime, and the
// renewal sets one.
const firstRenewal = 5 * time.Second

// Acquire gets a lease for an attachment whose ADD waits for it, and writes it to the ledger.
func (t *Task) Acquire(ctx context.Context, q client.LeaseRequest) (l *ipam.Lease, err error) {
	defer func() { t.count("acquire", err) }()
	a, _, _, err := t.Ledger.Attachment(ctx, q.Attachment)
	if err != nil || a.Lease == nil {
		return nil, cmp.Or(err, fmt.Errorf("ipam.dhcp: the ledger has no attachment %s that waits for a lease", q.Attachment))
	}
	foreign := q.Client.Index == 0
	if foreign {
		if err := completeClient(a, &q.Client); err != nil {
			return nil, fmt.Errorf("ipam.dhcp: %w", err)
		}
	}
	a.Lease = &ipam.Lease{Client: q.Client}
	last, err := t.Ledger.LastLeased(ctx, q.Client.Owner, a.Attachment)
	if err != nil {
		return nil, err
	}
	asking, cancel := context.WithTimeout(ctx, t.timeout)
	defer cancel()
	if a.Machine.Standby {
		if l, err = t.inherit(asking, a); err != nil {
			return nil, err
		}
		if user, err := t.takeFromEnded(ctx, a, l.Address.Addr()); user != "" || err != nil {
			return nil, cmp.Or(err, error(&ipam.AddressInUseError{Addr: l.Address.Addr(), Reason: "allocated to " + user}))
		}
		return l, t.store(ctx, a, l)
	}
	e, done, err := open(asking, a)
	if err != nil {
		return nil, fmt.Errorf("ipam.dhcp: %w", err)
	}
	defer done()
	if l, err = t.acquire(asking, e, a, cmp.Or(e.Requested, last)); err != nil {
		return nil, e.explain(a, t.timeout, err)
	}
	if early := time.Now().Add(firstRenewal).UTC(); foreign && early.Before(l.Renew) {
		l.Renew = early
	}
	return l, t.store(context.WithoutCancel(ctx), a, l)
}

// acquire asks until it has a lease whose address nobody else uses.
func (t *Task) acquire(ctx context.Context, e *exchange, a ipam.AttachmentRecord, last netip.Addr) (l *ipam.Lease, err error) {
	for reboot := last.IsValid(); ; reboot = false {
		if reboot {
			l, err = e.reboot(ctx, last)
		} else {
			l, err = e.discover(ctx, last, e.Requested.IsValid())
		}
		if err == nil {
			if err = t.declineIfUsed(ctx, e, a, l); err == nil {
				return l, nil
			}
			last = e.Requested
		}
		var refused refusal
		switch {
		case errors.Is(err, errSilent), reboot && errors.As(err, &refused):
		case errors.As(err, &refused): // a server may have offered one address to several clients
			e.ignored = err
			time.Sleep(firstWait/5 + rand.N(firstWait))
		default:
			return nil, err
		}
	}
}

// declineIfUsed returns a refusal if another container of this node or another machine has the address of a new lease.
func (t *Task) declineIfUsed(ctx context.Context, e *exchange, a ipam.AttachmentRecord, l *ipam.Lease) error {
	addr := l.Address.Addr()
	user, err := t.takeFromEnded(ctx, a, addr)
	if user == "" && err == nil {
		user, err = e.probe(ctx, addr)
	}
	if user == "" || err != nil {
		return err
	}
	text := fmt.Sprintf("server %s has leased %s, which %s uses", l.Server, addr, user)
	if !t.mayDecline(addr, user) {
		text += fmt.Sprintf(", like %d other addresses; if that is a router with proxy ARP, set conflictDetection to off", maxDeclines)
		t.event(api.AddressConflict, a, addr, text)
		return errors.New(text)
	}
	t.event(api.AddressConflict, a, addr, text+"; it is declined")
	return cmp.Or(e.decline(l), error(refusal(text)))
}

// maxDeclines is how many addresses are declined for one user within declinePeriod. A server takes each out of its range, Kea for
// a day, so a station that answers all probes would leave the whole network without addresses within minutes.
const maxDeclines, declinePeriod = 4, time.Hour

// conflict is an address that somebody else uses.
type conflict struct {
	addr netip.Addr
	user string
}

// mayDecline reports whether an address may be declined, and counts it.
func (t *Task) mayDecline(addr netip.Addr, user string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	others := 0
	for c, at := range t.declined {
		if time.Since(at) > declinePeriod {
			delete(t.declined, c)
		} else if c.user == user && c.addr != addr {
			others++
		}
	}
	if others < maxDeclines {
		t.declined[conflict{addr, user}] = time.Now()
	}
	return others < maxDeclines
}

// takeFromEnded takes an address from a container that has ended without a DEL, such as an earlier one of the same owner. It
// returns the container that still runs with the address, if there is one.
func (t *Task) takeFromEnded(ctx context.Context, a ipam.AttachmentRecord, addr netip.Addr) (user string, err error) {
	others, err := t.Ledger.AttachmentsAt(ctx, addr)
	for _, o := range others {
		if o.Attachment == a.Attachment || o.Tenant != "" {
			continue
		}
		if o.Lease == nil {
			return o.Attachment.String(), nil
		}
		ns, _, err := ledger.OpenLeased(o)
		if errors.Is(err, ledger.ErrNoLink) {
			if err = t.Ledger.SetLease(ctx, o, &ipam.Lease{}); errors.Is(err, ledger.ErrChanged) {
				err = nil
			}
			return "", err
		}
		if err != nil {
			return "", err
		}
		ns.Close()
		if id := string(a.Lease.Client.Provide[ipam.OptionClientID]); id == string(o.Lease.Client.Provide[ipam.OptionClientID]) {
			// To decline would end the lease of that container.
			return "", fmt.Errorf("%s still runs with %s and the same client identifier %q; stop it, or use another name", o.Attachment, addr, id)
		}
		return o.Attachment.String(), nil
	}
	return "", err
}

// store writes a lease to the ledger. If the DEL has come meanwhile, it gives the lease back.
func (t *Task) store(ctx context.Context, a ipam.AttachmentRecord, l *ipam.Lease) error {
	err := t.Ledger.SetLease(ctx, a, l)
	if !errors.Is(err, ledger.ErrChanged) {
		return err
	}
	if users, readErr := t.Ledger.AttachmentsAt(ctx, l.Address.Addr()); readErr == nil && len(users) == 0 {
		if now, _, _, _ := t.Ledger.Attachment(ctx, a.Attachment); now.Lease == nil { // else another ADD asks for it
			a.Lease = l
			err = errors.Join(err, dhcp.Release(a))
		}
	}
	return err
}

// completeClient describes the link that another main plugin has created, and brings it up.
func completeClient(a ipam.AttachmentRecord, c *ipam.DHCPClient) error {
	h, l, err := ledger.OpenLink(a)
	if err != nil {
		return err
	}
	defer h.Close()
	if !l.Ethernet || l.NoARP {
		return fmt.Errorf("%s is not on the network of a DHCP server; use a pool", l.Name)
	}
	c.Index, c.MAC, c.SharesMAC = l.Index, l.MAC.String(), l.Kind == "ipvlan"
	host, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer host.Close()
	if parent, err := host.LinkByIndex(l.Parent); err == nil && l.ParentNetnsID != nil {
		if l.Kind == "veth" {
			parent, _ = host.LinkByIndex(parent.Master) // a bridge, or none
		}
		c.Parent = parent.Name
	}
	return h.SetUp(l.Index, l.Alias, nil)
}

// open returns an exchange on the link of an attachment. It ends with ctx, or when done is called.
func open(ctx context.Context, a ipam.AttachmentRecord) (e *exchange, done func(), err error) {
	e = &exchange{DHCPClient: a.Lease.Client}
	if e.ns, e.link, err = ledger.OpenLeased(a); err != nil {
		return nil, nil, err
	}
	if err := e.ns.Do(func() (err error) { e.socket, err = dhcp.Open(e.Index); return err }); err != nil {
		e.ns.Close()
		return nil, nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(ctx, func() { e.socket.Close() }) // not in the caller's time: the kernel waits for a grace period of RCU
	done = func() { cancel(); e.ns.Close() }
	if e.replies = e.socket; !a.Shared.Guard {
		return e, done, nil
	}
	// Guard trusts the lease. On its own link, the container could read the transaction ID, and answer.
	index, err := hostEnd(a)
	if err == nil {
		e.replies, err = dhcp.OpenHostEnd(index)
	}
	if err != nil {
		done()
		return nil, nil, err
	}
	context.AfterFunc(ctx, func() { e.replies.Close() })
	return e, done, nil
}

// explain returns the error of an ADD that has got no lease.
func (e *exchange) explain(a ipam.AttachmentRecord, timeout time.Duration, err error) error {
	asked := fmt.Sprintf("DHCPDISCOVER on %s (parent %q) with MAC %s, client identifier %q and host name %q",
		a.Attachment.IfName, e.Parent, e.MAC, e.Provide[ipam.OptionClientID], e.Provide[ipam.OptionHostName])
	switch {
	case !errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("ipam.dhcp: %s: %w", asked, err)
	case e.ignored != nil:
		return fmt.Errorf("ipam.dhcp: no usable lease within %s for %s: %w; see the log of the server", timeout, asked, e.ignored)
	}
	hint := "check that a server or relay is on this network and has a free address"
	if !a.Shared.Guard && (e.link.Kind == "macvlan" || e.link.Kind == "ipvlan") {
		hint += `; a server on this host gets the requests only with "guard": true`
	}
	if lacksCarrier(e.Parent) {
		hint = e.Parent + " has no carrier: check its cable and its switch port, or name another interface"
	}
	return fmt.Errorf("ipam.dhcp: %w within %s: %s; %s", errSilent, timeout, asked, hint)
}

// lacksCarrier reports whether an interface of the host is known to have no carrier.
func lacksCarrier(name string) bool {
	l, err := net.InterfaceByName(name)
	return err == nil && l.Flags&net.FlagRunning == 0
}
