package dhcp_test

import (
	"net/netip"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/guard"
)

// TestRestarts: while the agent is killed and restarted six times a lease, each lease stays valid at the server, and DEL releases
// it. The control is the daemon of the reference plugin: its lease expires under the same kills, and lasts without them.
//
// `make test-dhcp` runs it for ten minutes. Otherwise it has only Kea, because dnsmasq has no leases below two minutes.
func TestRestarts(t *testing.T) {
	t.Parallel()
	lease, duration := 30*time.Second, 35*time.Second
	servers := map[string]func(*site){"Kea behind a relay": func(s *site) { s.keaBehindRelay(lease, nil) }}
	if *full {
		lease, duration = 2*time.Minute, 10*time.Minute
		servers["dnsmasq"] = func(s *site) { s.dnsmasq(s.neighbour) }
	}
	for name, start := range servers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t)
			start(s)
			s.testRestarts(lease/6, duration)
		})
	}
}

// history is what the samples of the server's file say about the lease of one container.
type history struct {
	*e2etest.Attachment
	name     string
	last     e2etest.ServerLease
	renewals int
	missing  int           // samples without the lease
	least    time.Duration // shortest remaining time in a sample
}

func (h *history) sample(leases map[netip.Addr]e2etest.ServerLease) {
	l, ok := leases[h.Addrs[0]]
	if !ok || l.MAC != h.last.MAC || l.ClientID != h.last.ClientID {
		h.missing, h.least = h.missing+1, 0
		return
	}
	if l.End.After(h.last.End) {
		h.renewals++
	}
	h.last, h.least = l, min(h.least, time.Until(l.End))
}

func (s *site) testRestarts(period, duration time.Duration) {
	t := s.T
	guarded, closed := e2etest.Keys{"guard": true}, s.closedNetwork()
	steadyIPAM, _ := s.referenceDaemon()
	killedIPAM, restartReference := s.referenceDaemon()
	follow := func(name string, more e2etest.Keys, args ...[2]string) *history {
		a := s.attach(name, more, args...)
		return &history{Attachment: a, name: name, last: s.lease(a), least: time.Hour}
	}
	open := []*history{follow("macvlan", nil), follow("guard", guarded), follow("ipvlan", e2etest.Keys{"name": "ip", "type": "ipvlan", "guard": true})}
	byMAC, byName := follow("bymac", closed, [2]string{"MAC", reservedMAC}), follow(reservedName, closed)
	if byMAC.Addrs[0] != ofMAC || byName.Addrs[0] != ofName {
		t.Errorf("the reservations by MAC and by name gave %v and %v, want %v and %v", byMAC.Addrs, byName.Addrs, ofMAC, ofName)
	}
	isolated := []*history{follow("closed", closed), byMAC, byName}
	steady, killed := follow("refsteady", steadyIPAM), follow("refkilled", killedIPAM)
	ours := append(open[:len(open):len(open)], isolated...)
	all := append([]*history{steady, killed}, ours...)

	var kills, samples int
	for end := time.Now().Add(duration); time.Now().Before(end); kills++ {
		next := time.Now().Add(period)
		s.StopAgent(syscall.SIGKILL)
		s.StartAgent(e2etest.Ours)
		restartReference()
		s.WaitReady()
		for more := true; more; more = time.Now().Before(next) {
			leases := s.server.Leases()
			for _, h := range all {
				h.sample(leases)
			}
			for _, h := range ours {
				if !hasAddress(h.Attachment) {
					t.Fatalf("%s has lost its address after %d kills", h.name, kills+1)
				}
			}
			samples++
			time.Sleep(250 * time.Millisecond)
		}
	}

	t.Logf("%d kills in %v, %d samples of the server's leases", kills, duration, samples)
	for _, h := range all {
		t.Logf("%-10s %-12s %2d renewals, missing in %4d samples, least time left %v", h.name, h.Addrs[0], h.renewals, h.missing, h.least.Round(time.Second))
		if expired := h.missing > 0; expired != (h == killed) {
			t.Errorf("the lease of %s is missing in %d samples", h.name, h.missing)
		}
	}
	var pairs [][2]e2etest.Station
	for _, h := range open {
		e2etest.Reaches(t, h.Station, s.outside())
	}
	for _, h := range isolated {
		pairs = append(pairs, [2]e2etest.Station{h.Station, s.outside()})
	}
	e2etest.NoReplies(t, pairs...)
	for _, h := range ours {
		s.wantReleased(h.Attachment, h.Del)
	}
	e2etest.WantNothingHeld(t, s.Host)
}

// closedNetwork writes a policy that allows nothing in either direction, and returns the keys of the network that it is for.
func (s *site) closedNetwork() e2etest.Keys {
	s.T.Helper()
	const policy = `{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: nothing, annotations: {k8s.v1.cni.cncf.io/policy-for: closed}},
  spec: {podSelector: {}, policyTypes: [Ingress, Egress]}}`
	dir := filepath.Join(filepath.Dir(s.ConfFile), "policies")
	e2etest.WantOK(s.T, "folder", os.MkdirAll(dir, 0o755))
	e2etest.WantOK(s.T, "policy", os.WriteFile(filepath.Join(dir, "nothing.yaml"), []byte(policy), 0o600))
	e2etest.Eventually(s.T, "the agent has read the policy", func() bool {
		has, err := guard.MayHavePolicies(s.DataDir, "closed")
		return has && err == nil
	})
	return e2etest.Keys{"name": "closed", "guard": true}
}

// referenceDaemon starts the daemon of the reference plugin dhcp. It returns the keys of a network that uses it, and a function
// that kills and restarts it.
func (s *site) referenceDaemon() (keys e2etest.Keys, restart func()) {
	s.T.Helper()
	socket := filepath.Join(s.T.TempDir(), "sock")
	var daemon *e2etest.Daemon
	start := func() {
		daemon = e2etest.StartDaemon(s.T, s.Namespace, "", filepath.Join(e2etest.Reference, "dhcp"), "daemon", "-socketpath", socket)
		e2etest.Eventually(s.T, "the reference daemon listens", func() bool {
			_, err := os.Stat(socket)
			return err == nil
		})
	}
	start()
	return e2etest.Keys{"name": "reference", "ipam": e2etest.Keys{"type": "dhcp", "daemonSocketPath": socket}}, func() {
		daemon.Stop()
		e2etest.WantOK(s.T, "socket", os.Remove(socket))
		start()
	}
}
