package leases

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/dhcp"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMain(m *testing.M) {
	testutil.Isolate()
	m.Run()
}

// site is a DHCP server, and a namespace with the links eth0, eth1 ... on its network. The server is a UDP socket, so the kernel
// checks the headers and checksums of requests.
type site struct {
	*Task
	t                 *testing.T
	dir               string
	server, container *netns.NS

	mu sync.Mutex
	// leases by client identifier. A declined address stays with nobody.
	leases map[string]netip.Addr
	last   netip.Addr
	// seen has a line for each message: its type, and its addresses.
	seen []string
	// with changes each reply. silent: there is none.
	with   []dhcpv4.Modifier
	silent bool
}

func newSite(t *testing.T, links int) *site {
	t.Parallel()
	s := &site{t: t, dir: t.TempDir(), server: testutil.NewNetns(t), container: testutil.NewNetns(t), leases: map[string]netip.Addr{}, last: addr("10.0.0.9")}
	s.newAgent()
	testutil.Batch(t, s.server, "ip", fmt.Sprintf("link add lan type veth peer parent netns %s\naddr add 10.0.0.1/16 dev lan\nlink set lan up\nroute add default dev lan\n", s.path()))
	testutil.Exec(t, s.container, "sh", "-c", "f=/proc/sys/net/ipv6/conf/default/disable_ipv6; [ ! -e $f ] || echo 1 >$f")
	commands := "link set parent up\n"
	for i := range links {
		commands += fmt.Sprintf("link add eth%d link parent type macvlan\n", i)
	}
	testutil.Batch(t, s.container, "ip", commands)
	var c net.PacketConn
	must(t, s.server.Do(func() (err error) { c, err = net.ListenPacket("udp4", ":67"); return err }))
	t.Cleanup(func() { c.Close() })
	go func() {
		for b := make([]byte, dhcp.MaxMessage); ; {
			n, _, err := c.ReadFrom(b)
			if err != nil {
				return
			}
			if m, err := dhcpv4.FromBytes(b[:n]); err == nil {
				if reply := s.answer(m); reply != nil {
					_, _ = c.WriteTo(reply.ToBytes(), &net.UDPAddr{IP: net.IPv4bcast, Port: 68})
				}
			}
		}
	}()
	return s
}

func (s *site) path() string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), s.container.Fd()) }

func (s *site) newAgent() {
	r := prometheus.NewRegistry()
	s.Task = New(Config{Ledger: statetest.NewLedger(s.dir), Events: event.NewLog(slog.New(slog.DiscardHandler), r), Registry: r})
}

// run starts an agent that knows nothing but the ledger.
func (s *site) run() *state.Store {
	s.newAgent()
	store, _ := statetest.Run(s.t, state.Config{Ledger: s.Ledger}, s.Task)
	return store
}

func (s *site) answer(m *dhcpv4.DHCPv4) *dhcpv4.DHCPv4 {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen = append(s.seen, fmt.Sprintf("%s from %s for %s at %s", m.MessageType(), m.ClientIPAddr, m.RequestedIPAddress(), m.ServerIdentifier()))
	id, kind := string(m.Options[ipam.OptionClientID]), dhcpv4.MessageTypeAck
	switch m.MessageType() {
	case dhcpv4.MessageTypeDiscover:
		if kind = dhcpv4.MessageTypeOffer; !s.leases[id].IsValid() {
			s.last = s.last.Next()
			s.leases[id] = s.last
		}
	case dhcpv4.MessageTypeDecline, dhcpv4.MessageTypeRelease:
		delete(s.leases, id)
		return nil
	}
	if s.silent {
		return nil
	}
	return ack(m, append([]dhcpv4.Modifier{dhcpv4.WithMessageType(kind), yours(s.leases[id].String()), option(1, 255, 255, 0, 0),
		option(54, 10, 0, 0, 1), option(3, 10, 0, 0, 1)}, s.with...)...)
}

func (s *site) set(silent bool, with ...dhcpv4.Modifier) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.silent, s.with, s.seen = silent, with, nil
}

// await waits until the server has got a message, and returns all since set, without repetitions.
func (s *site) await(message string) (seen []string) {
	s.t.Helper()
	testutil.Eventually(s.t, message, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		seen = slices.Compact(slices.Clone(s.seen))
		return slices.Contains(seen, message)
	})
	return seen
}

func attachmentOf(container string, link int) ipam.AttachmentID {
	return ipam.AttachmentID{Network: "lan", ContainerID: container, IfName: fmt.Sprint("eth", link)}
}

// add does what the IPAM plugin does, for a container of the name web.
func (s *site) add(id ipam.AttachmentID) (*ipam.Lease, error) {
	if _, err := s.Ledger.Allocate(s.t.Context(), ipam.AllocateRequest{Attachment: id, Leased: true, Netns: ledger.NetnsRefAt(s.path())}); err != nil {
		return nil, err
	}
	c, _ := new(ipam.DHCP).Client(ipam.DHCPIdentity{Owner: "web", Name: "web", ID: id.IfName}, nil)
	return s.Acquire(s.t.Context(), client.LeaseRequest{Attachment: id, Client: c})
}

// attach also does what the main plugin does.
func (s *site) attach(id ipam.AttachmentID) *ipam.Lease {
	s.t.Helper()
	l, err := s.add(id)
	must(s.t, err)
	testutil.Batch(s.t, s.container, "ip", fmt.Sprintf("addr replace %s dev %s\nroute replace default via %s\n", l.Address, id.IfName, l.Gateway))
	return l
}

func (s *site) record(id ipam.AttachmentID) ipam.AttachmentRecord {
	s.t.Helper()
	a, _, _, err := s.Ledger.Attachment(s.t.Context(), id)
	must(s.t, err)
	return a
}

// shows waits until the addresses and routes of the container have a text, or lack it.
func (s *site) shows(text string, want bool) {
	s.t.Helper()
	testutil.Eventually(s.t, fmt.Sprintf("%q: %t", text, want), func() bool {
		time.Sleep(50 * time.Millisecond)
		return strings.Contains(testutil.Batch(s.t, s.container, "ip", "addr\nroute\n"), text) == want
	})
}

func awaitProblem(t *testing.T, store *state.Store, name string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if store.Wait(ctx, func(now *state.Snapshot) bool {
		return name == "" && len(now.Problems) == 0 || slices.ContainsFunc(now.Problems, func(p api.Problem) bool { return p.Name == name })
	}) != nil {
		t.Fatalf("problems %v, want %q", store.Snapshot().Problems, name)
	}
}

var soon = option(58, 0, 0, 0, 1) // T1

const renewal = "REQUEST from 10.0.0.10 for <nil> at <nil>"

// TestRenew: an agent renews a lease that another one has got, also from a rebuilt ledger, and follows the routes of the server.
func TestRenew(t *testing.T) {
	s, id := newSite(t, 1), attachmentOf("a", 0)
	s.set(false, soon)
	first := s.attach(id)
	must(t, os.RemoveAll(filepath.Join(s.dir, "run")))
	s.set(false, option(3, 10, 0, 0, 2))
	s.run()
	s.await(renewal)
	s.shows("default via 10.0.0.2", true)
	s.shows("default via 10.0.0.1", false)
	s.shows("dynamic eth0", true) // it has a lifetime
	testutil.Eventually(t, "the new end", func() bool { return s.record(id).Lease.End.After(first.End) })

	must(t, dhcp.ReleaseRunning(t.Context(), s.Ledger, id))
	s.await("RELEASE from 10.0.0.10 for <nil> at 10.0.0.1")
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.leases) > 0 || isKept(s.record(id)) {
		t.Errorf("after the release: %v at the server, %+v in the ledger", s.leases, s.record(id).Lease)
	}
}

// TestLost: a container loses its address at a DHCPNAK and at the end of the lease, and gets it back with its routes.
func TestLost(t *testing.T) {
	for name, refuses := range map[string]bool{"DHCPNAK": true, "expiry": false} {
		t.Run(name, func(t *testing.T) {
			s, id := newSite(t, 1), attachmentOf("a", 0)
			s.set(false, soon, dhcpv4.WithLeaseTime(3))
			s.attach(id)
			s.set(!refuses, dhcpv4.WithMessageType(dhcpv4.MessageTypeNak))
			store := s.run()
			awaitProblem(t, store, "LeaseLost")
			s.shows("10.0.0.10", false)
			if a := s.record(id); len(a.Addresses) > 0 || strings.Contains(a.Lease.Lost, "DHCPNAK") != refuses {
				t.Errorf("the ledger has %v, lost: %s", a.Addresses, a.Lease.Lost)
			}
			s.set(false)
			awaitProblem(t, store, "")
			s.shows("default via 10.0.0.1", true)
			testutil.Eventually(t, "both events", func() bool {
				events, _ := s.Events.After(0)
				return len(events) == 2 && events[0].Kind == api.LeaseLost && events[1].Kind == api.LeaseRestored
			})
		})
	}
}

// TestForeignNAK: only the server of a lease can end it.
func TestForeignNAK(t *testing.T) {
	s, id := newSite(t, 1), attachmentOf("a", 0)
	s.set(false, soon)
	s.attach(id)
	s.set(false, dhcpv4.WithMessageType(dhcpv4.MessageTypeNak), option(54, 10, 0, 0, 66))
	store := s.run()
	awaitProblem(t, store, "LeaseNotRenewed")
	if !s.record(id).Lease.IsBound() {
		t.Error("the lease is lost")
	}
}

// TestReboot: after a reboot of the host, a container of the same name asks for its address without a DHCPDISCOVER.
func TestReboot(t *testing.T) {
	s := newSite(t, 1)
	s.attach(attachmentOf("a", 0))
	s.Ledger = ledger.New(ledger.Options{RunDir: s.dir + "/run", AuditLog: s.dir + "/audit.jsonl", BootID: "next",
		Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	s.set(false)
	s.attach(attachmentOf("b", 0))
	const reboot = "REQUEST from 0.0.0.0 for 10.0.0.10 at <nil>"
	if seen := s.await(reboot); seen[0] != reboot {
		t.Errorf("the server got %q", seen)
	}
}

// TestEarlierContainer: the address passes from a container that has ended without a DEL, but not from one that runs.
func TestEarlierContainer(t *testing.T) {
	s, first := newSite(t, 1), attachmentOf("a", 0)
	s.attach(first)
	if _, err := s.add(attachmentOf("b", 0)); err == nil || !strings.Contains(err.Error(), "lan/a/eth0 still runs") {
		t.Errorf("while it runs: %v", err)
	}
	testutil.Batch(t, s.container, "ip", "link del eth0\nlink add eth0 link parent type macvlan\n")
	if l := s.attach(attachmentOf("b", 0)); l.Address.Addr() != addr("10.0.0.10") || isKept(s.record(first)) {
		t.Errorf("got %s; the earlier container has %+v", l.Address, s.record(first).Lease)
	}
}

func TestDecline(t *testing.T) {
	s := newSite(t, 1)
	testutil.Batch(t, s.server, "ip", "addr add 10.0.0.10/16 dev lan\n")
	if l := s.attach(attachmentOf("a", 0)); l.Address.Addr() != addr("10.0.0.11") {
		t.Errorf("got %s", l.Address)
	}
	s.await("DECLINE from 0.0.0.0 for 10.0.0.10 at 10.0.0.1")
}

func TestNoLease(t *testing.T) {
	s := newSite(t, 1)
	s.timeout = 3 * time.Second
	for want, silent := range map[string]bool{"no DHCP server has answered within 3s: DHCPDISCOVER on eth0": true, "subnet mask 0.0.0.0": false} {
		s.set(silent, option(1, 0, 0, 0, 0))
		if _, err := s.add(attachmentOf("a", 0)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("error %v, want %q", err, want)
		}
	}
}

// TestManyAtOnce: 300 interfaces get different addresses at the same time, and have them renewed.
func TestManyAtOnce(t *testing.T) {
	const n = 300
	s := newSite(t, n)
	s.timeout = 2 * time.Minute
	var adds sync.WaitGroup
	for i := range n {
		adds.Go(func() {
			if _, err := s.add(attachmentOf("a", i)); err != nil {
				t.Error(err)
			}
		})
	}
	adds.Wait()
	added := time.Now()
	s.run()
	testutil.Eventually(t, "all renewals", func() bool {
		time.Sleep(200 * time.Millisecond)
		all, err := s.Ledger.Addresses(t.Context())
		must(t, err)
		return len(all) == n && !slices.ContainsFunc(all, func(r ipam.AddressRecord) bool { return r.LeaseEnd.Before(added.Add(800 * time.Second)) })
	})
}

// TestProxyARP: a router that answers for all addresses does not make the agent decline the range of the server.
func TestProxyARP(t *testing.T) {
	s := newSite(t, 1)
	s.timeout = 2 * time.Minute
	testutil.Batch(t, s.server, "ip", "link set lo up\nroute add local 10.0.0.0/24 dev lo\n")
	for range 2 {
		if _, err := s.add(attachmentOf("a", 0)); err == nil || !strings.Contains(err.Error(), "proxy ARP") {
			t.Errorf("error %v", err)
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if n := strings.Count(strings.Join(s.seen, " "), "DECLINE"); n != 4 {
		t.Errorf("%d addresses were declined", n)
	}
}

// TestPace: of many leases that are due, each Sync starts those that have waited longest, and asks for the next one.
func TestPace(t *testing.T) {
	t.Parallel()
	s, now, began := &site{dir: t.TempDir()}, new(state.Snapshot), time.Now()
	s.newAgent()
	must(t, s.Start(t.Context(), func() {}))
	s.attempts = make(map[ipam.AttachmentID]*attempt)
	for i := range 2*maxStarts + 1 { // the last has waited longest
		id := attachmentOf(fmt.Sprint("c", i), 0)
		now.Ledger.Attachments = append(now.Ledger.Attachments, ipam.AttachmentRecord{Attachment: id, Lease: &ipam.Lease{Server: addr("10.0.0.1")}})
		s.attempts[id] = &attempt{next: began.Add(-time.Duration(i+1) * time.Minute)}
	}
	for _, left := range []int{maxStarts + 1, 1} {
		status, err := s.Sync(t.Context(), now)
		must(t, err)
		must(t, s.Stop(t.Context()))
		if status.Again != syncInterval {
			t.Errorf("with %d leases left, the next Sync is in %s", left, status.Again)
		}
		for i, a := range now.Ledger.Attachments {
			if waits := s.attempts[a.Attachment].next.Before(began); waits != (i < left) {
				t.Errorf("with %d leases left, number %d waits: %t", left, i, waits)
			}
		}
	}
}
