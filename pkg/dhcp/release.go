package dhcp

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/acd"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// ProbeTime is how long another machine has to answer a probe for a leased address.
const ProbeTime = 200 * time.Millisecond

// ReleaseRunning releases the lease of an attachment whose link still exists, for the beginning of a DEL. Otherwise it does nothing.
func ReleaseRunning(ctx context.Context, l *ledger.Ledger, id ipam.AttachmentID) error {
	if !l.Exists() {
		return nil
	}
	a, _, _, err := l.Attachment(ctx, id)
	if err != nil || !a.Lease.IsBound() || !a.Machine.IsZero() {
		return err
	}
	ns, _, err := ledger.OpenLeased(a)
	if errors.Is(err, ledger.ErrNoLink) {
		return nil
	}
	if err != nil {
		return err
	}
	ns.Close()
	// First, so that the agent does not renew it. The address stays allocated until the link is deleted.
	released := *a.Lease
	released.Server = netip.Addr{}
	if err := l.SetLease(ctx, a, &released); err != nil {
		return err
	}
	return Release(a)
}

// Release gives the lease of an attachment back, if it has one: by unicast from the address, as servers expect. It needs no agent.
// The server does not answer; if the message is lost, the lease ends by itself.
//
// A virtual machine keeps its lease, as a computer does that is switched off: it may run on another node, now or later.
func Release(a ipam.AttachmentRecord) error {
	if !a.Lease.IsBound() || !a.Lease.Server.IsValid() || !a.Machine.IsZero() {
		return nil
	}
	if err := release(a); err != nil {
		return fmt.Errorf("the lease of %s is not released, and ends at %s: %w", a.Lease.Address.Addr(), a.Lease.End.Format(time.RFC3339), err)
	}
	return nil
}

func release(a ipam.AttachmentRecord) error {
	from, to, err := Peers(a.Lease)
	if err != nil {
		return err
	}
	message := releaseMessage(a.Lease, from.MAC)
	ns, link, err := ledger.OpenLeased(a)
	if err == nil {
		defer ns.Close()
		return send(ns, link.Index, from, to, message)
	}
	if !errors.Is(err, ledger.ErrNoLink) || a.Lease.Client.Parent == "" {
		return err
	}
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	parent, err := h.LinkByName(a.Lease.Client.Parent)
	if err != nil {
		return err
	}
	// The container is gone, so the parent speaks for it. But its owner may have this very lease on another node by now.
	if used, err := isUsed(parent, from.Addr); used || err != nil {
		return err
	}
	if bytes.Equal(to.MAC, parent.MAC) {
		return sendToHost(parent, to.Addr, message)
	}
	if a.Lease.Client.SharesMAC {
		from.MAC = parent.MAC
	}
	return send(nil, parent.Index, from, to, message)
}

// Peers returns the ends of a unicast message about a lease.
func Peers(l *ipam.Lease) (client, server Peer, err error) {
	own, err1 := net.ParseMAC(l.Client.MAC)
	next, err2 := net.ParseMAC(l.NextHop)
	return Peer{own, l.Address.Addr()}, Peer{next, l.Server}, errors.Join(err1, err2)
}

// releaseMessage returns a DHCPRELEASE (RFC 2131, section 2 and table 5). The library of the agent links crypto/rand, which would
// add 0.5 ms to each start of a plugin.
func releaseMessage(l *ipam.Lease, mac net.HardwareAddr) []byte {
	const header, shortest = 236, 300 // relays may drop a shorter one (RFC 1542, section 2.1)
	m := make([]byte, header)
	copy(m, []byte{1, unix.ARPHRD_ETHER, byte(len(mac))})
	binary.BigEndian.PutUint32(m[4:], rand.Uint32())
	copy(m[12:], l.Address.Addr().AsSlice())
	copy(m[28:], mac)
	id := l.Client.Provide[ipam.OptionClientID]
	cookie, isRelease := []byte{99, 130, 83, 99}, []byte{53, 1, 7}
	m = slices.Concat(m, cookie, isRelease, []byte{54, 4}, l.Server.AsSlice(), []byte{ipam.OptionClientID, byte(len(id))}, id, []byte{255})
	return append(m, make([]byte, max(0, shortest-len(m)))...)
}

func send(ns *netns.NS, index int, from, to Peer, message []byte) error {
	return ns.Do(func() error {
		s, err := Open(index)
		if err != nil {
			return err
		}
		defer s.Close()
		return s.Send(from, to, message)
	})
}

// sendToHost sends through this host's own stack, which gets no frame that leaves its interface.
func sendToHost(on rtnl.Link, server netip.Addr, message []byte) error {
	d := net.Dialer{Control: func(_, _ string, c syscall.RawConn) (err error) {
		controlErr := c.Control(func(fd uintptr) { err = unix.BindToDevice(int(fd), on.Name) })
		return errors.Join(controlErr, err)
	}}
	c, err := d.Dial("udp4", netip.AddrPortFrom(server, serverPort).String())
	if err != nil {
		return err
	}
	defer c.Close()
	_, err = c.Write(message)
	return err
}

func isUsed(on rtnl.Link, a netip.Addr) (bool, error) {
	p, err := acd.Open(on, []netip.Addr{a})
	if err != nil {
		return false, err
	}
	defer p.Close()
	p.IgnoreProbes()
	if err := p.Probe(); err != nil {
		return false, err
	}
	found, err := p.Conflicts(ProbeTime)
	return len(found) > 0, err
}
