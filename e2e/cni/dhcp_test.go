package cni_test

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/guard"
)

// daemon starts a program in the host's namespace until the end of the test.
func daemon(t *testing.T, h *lab.Host, argv ...string) {
	t.Helper()
	cmd := exec.Command(argv[0], argv[1:]...)
	if err := h.Do(cmd.Start); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
}

// serveDHCP starts a server on h2 with a single address, and the daemon of the reference plugin dhcp on h1. It returns the plugin's
// configuration. lease is in seconds.
func serveDHCP(t *testing.T, b *e2etest.LAN, lease int) e2etest.Keys {
	t.Helper()
	dir := t.TempDir()
	conf, socket := filepath.Join(dir, "udhcpd.conf"), filepath.Join(dir, "dhcp.sock")
	text := "start 192.0.2.50\nend 192.0.2.50\nmax_leases 1\ninterface eth1\nlease_file " + filepath.Join(dir, "leases") + fmt.Sprintf("\nopt subnet 255.255.255.0\nmin_lease 1\nopt lease %d\n", lease)
	for path, text := range map[string]string{conf: text, filepath.Join(dir, "leases"): ""} {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	daemon(t, b.H2, "busybox", "udhcpd", "-f", conf)
	daemon(t, b.H1, filepath.Join(e2etest.Reference, "dhcp"), "daemon", "-socketpath", socket)
	e2etest.Eventually(t, "the daemon of dhcp listens", func() bool {
		_, err := os.Stat(socket)
		return err == nil
	})
	return e2etest.Keys{"type": "dhcp", "daemonSocketPath": socket}
}

// TestDHCP: the reference plugin dhcp releases the lease at DEL, and after an ADD that fails.
// It needs the link for that.
func TestDHCP(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	ipam := serveDHCP(t, b, 600)
	network := func(more e2etest.Keys) string {
		return e2etest.Conf(t, b.H1, e2etest.Merged(e2etest.Keys{"ipam": ipam}, more))
	}
	add := func(name string, more e2etest.Keys) (*e2etest.Attachment, error) {
		time.Sleep(2 * time.Second) // udhcpd offers a released address from the next second on
		a := &e2etest.Attachment{T: t, CNI: b.H1.CNI(e2etest.Ours, e2etest.Reference), Conf: network(more)}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, b.H1, name)
		_, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime)
		return a, err
	}
	for _, name := range []string{"c1", "c2"} {
		a, err := add(name, nil)
		if err != nil {
			t.Fatalf("ADD of %s: %v", name, err)
		}
		a.Del()
	}
	// It fails after the lease: host access needs an address of the host.
	e2etest.IP(t, b.H1.Namespace, "addr flush dev eth1")
	if _, err := add("c3", e2etest.Keys{"hostAccess": true}); err == nil {
		t.Fatal("the ADD with hostAccess succeeded")
	}
	a, err := add("c4", nil)
	if err != nil {
		t.Fatalf("ADD after one that failed: %v", err)
	}
	a.Del()
}

// TestDHCPOnHost: with guard, a server on the host of the container receives its requests.
func TestDHCPOnHost(t *testing.T) {
	t.Parallel()
	h := e2etest.NewLAN(t).H1
	a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours, e2etest.Reference), Conf: e2etest.Conf(t, h, e2etest.Keys{"guard": true, "ipam": serveDHCP(t, &e2etest.LAN{H1: h, H2: h}, 600)})}
	a.Namespace, a.Runtime = e2etest.NewContainer(t, h, "c1")
	a.AddAny()
	a.Del()
}

// TestDHCPIsolated: a container gets its address before its network policies are known, and renews the lease when they allow nothing.
func TestDHCPIsolated(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	e2etest.WantOK(t, "data directory", os.MkdirAll(b.H1.DataDir, 0o700))
	e2etest.WantOK(t, "wait for policies", guard.SetOpenNetworks(b.H1.DataDir, nil))
	a := &e2etest.Attachment{T: t, CNI: b.H1.CNI(e2etest.Ours, e2etest.Reference), Conf: e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true, "ipam": serveDHCP(t, b, 10)})}
	a.Namespace, a.Runtime = e2etest.NewContainer(t, b.H1, "one")
	if _, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime); err != nil {
		t.Fatal(err)
	}
	defer a.Del()
	e2etest.SetRules(t, b.H1, nil, a)
	c, err := a.Capture(t.Context(), "eth0")
	e2etest.WantOK(t, "capture", err)
	defer c.Close()
	ctx, cancel := context.WithTimeout(t.Context(), e2etest.Soon)
	defer cancel()
	_, err = c.Wait(ctx, func(f lab.Frame) bool {
		const udpHeader = 14 + 20
		return !f.Outgoing && len(f.Raw) > udpHeader+4 && binary.BigEndian.Uint32(f.Raw[udpHeader:]) == 67<<16|68
	})
	e2etest.WantOK(t, "reply to a renewal", err)

	// The ports of DHCP do not lead to single machines.
	server := e2etest.HostStation(t, b.H2)
	serverMAC, err1 := net.ParseMAC(server.MAC)
	mac, err2 := net.ParseMAC(e2etest.MustLink(t, a.Namespace, "eth0").MAC)
	e2etest.WantOK(t, "MACs", errors.Join(err1, err2))
	addr := netip.MustParseAddr("192.0.2.50")
	received, err := server.Capture(t.Context(), lab.Parent)
	e2etest.WantOK(t, "capture", err)
	e2etest.WantOK(t, "send", a.Do(func() error {
		return e2etest.SendRaw("eth0", [][]byte{
			e2etest.Ethernet(serverMAC, mac, unix.ETH_P_IP, e2etest.IPv4(addr, server.Addrs[0], 17, e2etest.DHCPRequest(mac, "attack to the server."))),
			e2etest.Ethernet(e2etest.BroadcastMAC, mac, unix.ETH_P_IP, e2etest.IPv4(addr, netip.MustParseAddr("255.255.255.255"), 17, e2etest.DHCPRequest(mac, "attack to all."))),
		})
	}))
	_, err = received.Wait(ctx, func(f lab.Frame) bool { return strings.Contains(string(f.Raw), "attack to all.") })
	e2etest.WantOK(t, "request to all", err)
	if got := e2etest.Heard(received.Close()); !slices.Equal(got, []string{"to all"}) {
		t.Errorf("the server received the requests %q", got)
	}
}
