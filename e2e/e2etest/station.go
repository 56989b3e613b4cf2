package e2etest

import (
	"net"
	"net/netip"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// Station is a host or container with an IPv4 and an IPv6 address on the switch.
type Station struct {
	*lab.Namespace
	Addrs []netip.Addr
	MAC   string
}

// HostStation returns the host itself, with the addresses of its eth1.
func HostStation(t *testing.T, h *lab.Host) Station { return StationOn(t, h, lab.Parent) }

// StationOn returns the host itself, with the addresses of one of its interfaces.
func StationOn(t *testing.T, h *lab.Host, ifName string) Station {
	t.Helper()
	s := Station{Namespace: h.Namespace}
	link := MustLink(t, h.Namespace, ifName)
	s.MAC = link.MAC
	for _, p := range link.Addrs {
		if !p.Addr().IsLinkLocalUnicast() {
			s.Addrs = append(s.Addrs, p.Addr())
		}
	}
	return s
}

// HardwareAddr returns the station's MAC address, parsed.
func (s Station) HardwareAddr() net.HardwareAddr {
	mac, _ := net.ParseMAC(s.MAC)
	return mac
}

// Transmit sends frames from the interface of a station on the switch. It is no error if the host drops them.
func (s Station) Transmit(t *testing.T, frames ...[]byte) {
	t.Helper()
	WantOK(t, "send from "+s.ID, s.Do(func() error {
		i, err := SwitchInterface()
		if err != nil {
			return err
		}
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer func() { go unix.Close(fd) }() // it waits for a grace period of RCU
		for _, f := range frames {
			if err := unix.Sendto(fd, f, 0, &unix.SockaddrLinklayer{Ifindex: i.Index}); err != nil && err != unix.ENOBUFS {
				return err
			}
		}
		return nil
	}))
}

// SwitchInterface returns the interface that connects the namespace of the thread, a container or a host, to the switch.
func SwitchInterface() (*net.Interface, error) {
	if i, err := net.InterfaceByName("eth0"); err == nil {
		return i, nil
	}
	return net.InterfaceByName(lab.Parent)
}

// Tap returns a function that lists the names of the frames that have arrived at a station since the call of Tap.
func (s Station) Tap(t *testing.T) func() []string {
	t.Helper()
	c := s.StartCapture(t)
	return func() []string { return Heard(c.Frames()) }
}

// StartCapture captures the frames of a station until the test ends.
func (s Station) StartCapture(t *testing.T) *lab.Capture {
	t.Helper()
	var i *net.Interface
	s.Must(t, func() (err error) {
		i, err = SwitchInterface()
		return err
	})
	c, err := s.Capture(t.Context(), i.Name)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// Must runs f in the namespace of the station, and ends the test if it fails.
func (s Station) Must(t *testing.T, f func() error) {
	t.Helper()
	if err := s.Do(f); err != nil {
		t.Fatalf("in %s: %v", s.ID, err)
	}
}

// ListenUDP returns a socket of both families on a port, which is closed when the test ends.
func (s Station) ListenUDP(t *testing.T, port uint16) (c *net.UDPConn) {
	t.Helper()
	s.Must(t, func() (err error) {
		c, err = net.ListenUDP("udp", &net.UDPAddr{Port: int(port)})
		return err
	})
	t.Cleanup(func() { c.Close() })
	return c
}

// ParseAddrs parses addresses.
func ParseAddrs(texts ...string) (addrs []netip.Addr) {
	for _, text := range texts {
		addrs = append(addrs, netip.MustParseAddr(text))
	}
	return addrs
}

// Strings returns the addresses as text.
func Strings(addrs []netip.Addr) []string {
	out := make([]string, len(addrs))
	for i, a := range addrs {
		out[i] = a.String()
	}
	return out
}
