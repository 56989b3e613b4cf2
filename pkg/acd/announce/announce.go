// Package announce tells the neighbours of an interface that addresses are at its MAC address. It is for the agent.
//
// An ARP Announcement (RFC 5227, section 2.3) is sent by package arping. That has neither the reply form of gratuitous ARP nor
// IPv6, which package acd adds. Plugins use acd alone: arping closes a packet socket for each address, which takes 5 to 20 ms,
// longer than the rest of an ADD.
package announce

import (
	"errors"
	"fmt"
	"net"
	"net/netip"

	"github.com/j-keck/arping"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/acd"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Addresses announces unicast addresses, at least one, on an Ethernet link that is up. The link is in the network namespace of
// the calling thread, where the sockets are opened. Addresses goes on after an error, and joins the errors.
func Addresses(l rtnl.Link, addrs []netip.Addr) error {
	p, err := acd.Open(l, addrs)
	if err != nil {
		return err
	}
	errs := []error{p.Advertise(), p.Close()} // first, since it does not wait
	for _, a := range addrs {
		if !a.Unmap().Is4() {
			continue
		}
		err := arping.GratuitousArpOverIface(a.AsSlice(), net.Interface{Index: l.Index, Name: l.Name, HardwareAddr: l.MAC})
		if err != nil && !errors.Is(err, unix.ENOBUFS) { // a full queue loses frames, as any network may
			errs = append(errs, fmt.Errorf("announce %s on %q: %w", a, l.Name, err))
		}
	}
	return errors.Join(errs...)
}
