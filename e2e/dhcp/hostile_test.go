package dhcp_test

import (
	"encoding/binary"
	"errors"
	"net"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/ipam"
)

// recorded returns the lease that the ledger has for a container.
func (s *site) recorded(a *e2etest.Attachment) ipam.Lease {
	s.T.Helper()
	r, _, _, err := e2etest.LedgerOf(s.Host).Attachment(s.T.Context(), ipam.AttachmentID{Network: "lan", ContainerID: a.Runtime.ContainerID, IfName: "eth0"})
	if err != nil || r.Lease == nil {
		s.T.Fatalf("%s has no lease: %v", a.ID, err)
	}
	return *r.Lease
}

// TestOwnServer: a guarded container sees the renewals on its interface, and grants them itself, for a year and in the name of a server
// that it would like to reach. It sends the reply, and also has its interface receive it.
func TestOwnServer(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.dnsmasq(s.neighbour, fast...)
	a := s.attach("c1", e2etest.Keys{"guard": true})
	e2etest.IP(t, a.Namespace, "link add in up type veth peer name out", "link set out up")
	e2etest.Exec(t, a.Namespace, "sh", "-c", "tc qdisc add dev in clsact && tc filter add dev in ingress u32 match u32 0 0 action mirred ingress redirect dev eth0")
	var links []net.Interface
	var fd int
	a.Must(t, func() (err error) {
		if links, err = net.Interfaces(); err != nil {
			return err
		}
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, int(binary.NativeEndian.Uint16([]byte{0, unix.ETH_P_ALL})))
		return err
	})
	socket := os.NewFile(uintptr(fd), "packet socket")
	defer socket.Close()
	s.server.Stop()
	e2etest.WantOK(t, "deadline", socket.SetReadDeadline(time.Now().Add(e2etest.Soon)))
	const headers = 14 + 20 + 8
	for frame, requests := make([]byte, 1514), 0; requests < 2; { // the second one shows that the agent has not taken the reply
		n, err := socket.Read(frame)
		if err != nil {
			t.Fatalf("%v; the lease is %+v", err, s.recorded(a))
		}
		request, err := dhcpv4.FromBytes(frame[min(n, headers):n])
		if err != nil || request.MessageType() != dhcpv4.MessageTypeRequest {
			continue
		}
		requests++
		ack, err := dhcpv4.NewReplyFromRequest(request, dhcpv4.WithMessageType(dhcpv4.MessageTypeAck), dhcpv4.WithYourIP(request.ClientIPAddr),
			dhcpv4.WithNetmask(net.CIDRMask(24, 32)), dhcpv4.WithLeaseTime(365*86400), dhcpv4.WithOption(dhcpv4.OptServerIdentifier(net.IP{203, 0, 113, 1})))
		e2etest.WantOK(t, "reply", err)
		forged := slices.Concat(frame[6:12], frame[:6], frame[12:headers], ack.ToBytes())
		binary.BigEndian.PutUint16(forged[16:], uint16(len(forged)-14))
		binary.BigEndian.PutUint64(forged[34:], 67<<48|68<<32|uint64(len(forged)-34)<<16)
		for _, l := range links {
			if l.Name != "eth0" && l.Name != "out" {
				continue
			}
			if err := unix.Sendto(fd, forged, 0, &unix.SockaddrLinklayer{Ifindex: l.Index}); !errors.Is(err, unix.ENOBUFS) { // guard drops the first
				e2etest.WantOK(t, "send", err)
			}
		}
	}
	if l := s.recorded(a); l.Server.String() != "192.0.2.2" {
		t.Errorf("the lease is %+v", l)
	}
}

// TestEndWithoutAgent: a guarded container that keeps its address cannot use it after the end of the lease, also while no agent runs.
func TestEndWithoutAgent(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.kea(6*time.Second, nil)
	a := s.attach("c1", e2etest.Keys{"guard": true})
	s.StopAgent(syscall.SIGKILL)
	e2etest.IP(t, a.Namespace, "addr replace "+a.Addrs[0].String()+"/24 dev eth0 valid_lft forever preferred_lft forever")
	time.Sleep(time.Until(s.recorded(a).End) + 2*time.Second) // guard counts whole seconds
	e2etest.NoReply(t, a.Station, s.outside())

	s.StartAgent(e2etest.Ours)
	e2etest.Eventually(t, "a new lease", func() bool { l := s.recorded(a); return l.IsBound() && l.End.After(time.Now()) })
	e2etest.Reaches(t, a.Station, s.outside())
}

// TestAddressOfHost: a container does not take the address of its host, which hears no probe of a macvlan link.
func TestAddressOfHost(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.dnsmasq(s.neighbour, "no-ping", "dhcp-host=02:00:00:00:00:01,192.0.2.1")
	if a := s.attach("c1", nil, [2]string{"MAC", "02:00:00:00:00:01"}); a.MAC != "02:00:00:00:00:01" || a.Addrs[0].String() == "192.0.2.1" {
		t.Errorf("the container has %v and %s", a.Addrs, a.MAC)
	}
}
