// Package acd is Address Conflict Detection: it finds out whether another host uses an
// address, and announces addresses. It uses ARP for IPv4 (RFC 5227) and neighbour discovery
// for IPv6 (RFC 4861, 4862, 7527).
//
// An address can be probed before the interface has it. The socket receives from Open on, so
// answers wait in its queue while the caller does other work. The package keeps no table of
// neighbours, and does not defend an address later.
//
// On an ipvlan, Open the parent: answers go to the MAC that the link shares with its parent,
// for an address that it does not have yet, so only the parent receives them. Probes can leave
// from the parent as well; those of the link wait in a work queue, sometimes for milliseconds.
// Announcements should leave from the link (SendFrom), so that other links on the parent
// receive them.
//
// A host does not receive what leaves from its own interfaces or from links on them. The caller
// has to know which addresses are the host's own.
//
// Sockets belong to the network namespace of the thread that calls Open or SendFrom.
package acd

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
	"time"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// RFC 5227, section 1.1.
const (
	probeWait    = time.Second     // longest delay before the first probe
	probeNum     = 3               // number of probes
	probeMin     = time.Second     // shortest delay between two probes
	probeMax     = 2 * time.Second // longest delay between two probes
	announceWait = 2 * time.Second // delay between the last probe and the use of the address
)

// Conflict is another host that uses an address, or is about to.
type Conflict struct {
	Addr netip.Addr
	MAC  net.HardwareAddr
}

// Prober receives on one interface and sends from that or another one, for a fixed list of
// addresses. It is for one goroutine at a time.
type Prober struct {
	on    string // name of the interface that it receives on
	from  string // name of the one that it sends from
	mac   mac    // of the latter
	addrs []netip.Addr
	nonce mac
	port  port
	// assigned: the interface answers for the addresses, so frames that claim them may be our
	// own.
	assigned bool
	// ignoreProbes: a probe of another host is no conflict.
	ignoreProbes bool
	// host is the MAC of a host whose probes are no conflicts.
	host mac

	// Tests replace the clock and the random delays.
	now    func() time.Time
	random func(below time.Duration) time.Duration
}

// port sends and receives whole Ethernet frames.
type port interface {
	// sendFrom selects the interface that send sends from.
	sendFrom(index int) error
	send(frame []byte) error
	// receive puts the next frame into buf, cut to its length, and returns the length, or 0 if
	// there is none. It never blocks.
	receive(buf []byte) (int, error)
	// await returns when a frame has arrived, after d, or earlier.
	await(d time.Duration) error
	close() error
}

// Open starts to receive on a link, which needs Name, Index and MAC, what other users of
// addrs send: unicast addresses without zone, at least one. The link may still be down, but
// has to be up to send. The error says if it is no Ethernet link.
func Open(l rtnl.Link, addrs []netip.Addr) (*Prober, error) {
	p, err := newProber(l, addrs)
	if err != nil {
		return nil, err
	}
	if p.port, err = dial(l.Index, groups(p.addrs)); err != nil {
		return nil, fmt.Errorf("interface %q: %w", l.Name, err)
	}
	return p, nil
}

// newProber checks its arguments, and leaves out the port.
func newProber(l rtnl.Link, addrs []netip.Addr) (*Prober, error) {
	p := &Prober{on: l.Name, from: l.Name, now: time.Now, random: rand.N[time.Duration]}
	var err error
	if p.mac, err = macOf(l); err != nil {
		return nil, err
	}
	if len(addrs) == 0 {
		return nil, fmt.Errorf("interface %q: no addresses to probe for", l.Name)
	}
	broadcast := netip.AddrFrom4([4]byte{255, 255, 255, 255})
	for _, a := range addrs {
		a = a.Unmap()
		if !a.IsValid() || a.IsUnspecified() || a.IsMulticast() || a == broadcast || a.Zone() != "" {
			return nil, fmt.Errorf("interface %q: not a unicast address without zone: %q", l.Name, a)
		}
		p.addrs = append(p.addrs, a)
	}
	copy(p.nonce[:], binary.NativeEndian.AppendUint64(nil, rand.Uint64()))
	return p, nil
}

func macOf(l rtnl.Link) (m mac, err error) {
	if copy(m[:], l.MAC) != len(l.MAC) || m == (mac{}) {
		return mac{}, fmt.Errorf("interface %q: no Ethernet address: %q", l.Name, l.MAC)
	}
	return m, nil
}

// SendFrom makes frames leave from another link, with its MAC, which may be in another namespace. If the MACs differ, call it before Probe:
// otherwise a frame with the first MAC that a switch sends back counts as one of another host. After an error nothing has changed.
func (p *Prober) SendFrom(l rtnl.Link) error {
	m, err := macOf(l)
	if err != nil {
		return err
	}
	if err := p.port.sendFrom(l.Index); err != nil {
		return fmt.Errorf("interface %q: %w", l.Name, err)
	}
	p.from, p.mac = l.Name, m
	return nil
}

// Probe asks once for each address whether a host has it: by an ARP probe from 0.0.0.0, or a
// neighbour solicitation from ::, as in duplicate address detection.
//
// The answer to the latter is a multicast, which waits in the queue of a macvlan's parent,
// sometimes for longer than Conflicts does. So there is a second solicitation from the link's
// link-local address, whose answer is unicast.
func (p *Prober) Probe() error {
	for _, a := range p.addrs {
		frames := [][]byte{arpProbe(p.mac, a)}
		if a.Is6() {
			frames = [][]byte{ndProbe(p.mac, a, p.nonce), ndSolicitation(p.mac, a)}
		}
		for _, f := range frames {
			if err := p.port.send(f); err != nil {
				return fmt.Errorf("probe %s on %q: %w", a, p.from, err)
			}
		}
	}
	return nil
}

// Conflicts reads what has arrived since Open or the last call, and waits for up to wait for
// more. It returns as soon as there is a conflict: each address and MAC once, in the order
// received. Conflicts are an ARP message of another host whose sender has one of the addresses,
// its ARP probe or duplicate address detection for one, and its neighbour advertisement of one.
func (p *Prober) Conflicts(wait time.Duration) ([]Conflict, error) {
	return p.receive(context.Background(), wait)
}

// FullProbe probes with the counts and delays of RFC 5227, section 2.1.1: for four to seven
// seconds, less if there is a conflict. If ctx ends first, the error wraps that of ctx, and the result is unknown.
func (p *Prober) FullProbe(ctx context.Context) ([]Conflict, error) {
	delay := p.random(probeWait)
	for i := range probeNum {
		if found, err := p.receive(ctx, delay); err != nil || len(found) > 0 {
			return found, err
		}
		if err := p.Probe(); err != nil {
			return nil, err
		}
		if i < probeNum-1 {
			delay = probeMin + p.random(probeMax-probeMin)
		}
	}
	return p.receive(ctx, announceWait)
}

// SetAssigned says that the interface has the addresses from now on: its kernel answers for
// them, and a switch may send that back.
func (p *Prober) SetAssigned() { p.assigned = true }

// IgnoreProbes says that no host is about to take the addresses: then a probe of another host
// is no conflict.
func (p *Prober) IgnoreProbes() { p.ignoreProbes = true }

// IgnoreProbesFrom says that a probe from one MAC is no conflict: that of this host, which probes the addresses of its containers, too.
func (p *Prober) IgnoreProbesFrom(host net.HardwareAddr) { copy(p.host[:], host) }

// Announce announces to the neighbours that the addresses are at this interface: by gratuitous ARP in
// request and in reply form, since some hosts accept only one of them, or by an unsolicited
// neighbour advertisement with the override flag. It goes on after an error and joins them.
func (p *Prober) Announce() error { return p.announce(arpAnnouncement, arpReply) }

// Advertise is Announce without the request form of gratuitous ARP, for a caller that sends this itself.
func (p *Prober) Advertise() error { return p.announce(arpReply) }

func (p *Prober) announce(arpForms ...func(mac, netip.Addr) []byte) error {
	p.assigned = true
	var errs []error
	for _, a := range p.addrs {
		forms := arpForms
		if a.Is6() {
			forms = []func(mac, netip.Addr) []byte{ndAdvertisement}
		}
		for _, frame := range forms {
			if err := p.port.send(frame(p.mac, a)); err != nil {
				errs = append(errs, fmt.Errorf("announce %s on %q: %w", a, p.from, err))
			}
		}
	}
	return errors.Join(errs...)
}

// Close closes the sockets.
func (p *Prober) Close() error { return p.port.close() }

// receive waits for conflicts until ctx ends.
func (p *Prober) receive(ctx context.Context, wait time.Duration) ([]Conflict, error) {
	// A context has no descriptor to poll beside the socket, so it is checked from time to time.
	const checkEach = 50 * time.Millisecond
	for end := p.now().Add(wait); ; {
		if found, err := p.readQueue(); err != nil || len(found) > 0 {
			return found, err
		}
		if err := ctx.Err(); err != nil {
			return nil, fmt.Errorf("receive on %q: %w", p.on, err)
		}
		left := end.Sub(p.now())
		if left <= 0 {
			return nil, nil
		}
		if err := p.port.await(min(left, checkEach)); err != nil {
			return nil, fmt.Errorf("receive on %q: %w", p.on, err)
		}
	}
}

// readQueue reads the frames that have arrived.
func (p *Prober) readQueue() ([]Conflict, error) {
	// A socket queues a few hundred frames of this size. The limit ends a flood.
	const maxFrames = 1000
	var found []Conflict
	var buf [2048]byte
	for range maxFrames {
		n, err := p.port.receive(buf[:])
		if err != nil {
			return found, fmt.Errorf("receive on %q: %w", p.on, err)
		}
		if n == 0 {
			break
		}
		if c, ok := p.check(buf[:n]); ok && !slices.ContainsFunc(found, c.equal) {
			found = append(found, c)
		}
	}
	return found, nil
}

// check reports whether a frame shows another user of one of the addresses.
func (p *Prober) check(frame []byte) (Conflict, bool) {
	c, ok := parse(frame)
	// Switches and access points send our own frames back to us, some under their own MAC: then the ARP sender or the nonce (RFC 7527) shows
	// it. A claim under our MAC that we have not sent yet is of another host with the same MAC: the copy of a virtual machine, or another
	// ipvlan link on the parent. A probe under our MAC always counts as our own: otherwise every address would be in conflict behind a
	// switch that sends it back.
	own := c.source == p.mac || c.holder == p.mac || bytes.Equal(c.nonce, p.nonce[:])
	sent := c.probe || p.assigned
	if !ok || c.probe && (p.ignoreProbes || c.source == p.host) || own && sent || !slices.Contains(p.addrs, c.addr) {
		return Conflict{}, false
	}
	return Conflict{Addr: c.addr, MAC: c.holder[:]}, true
}

func (c Conflict) equal(d Conflict) bool {
	return c.Addr == d.Addr && bytes.Equal(c.MAC, d.MAC)
}
