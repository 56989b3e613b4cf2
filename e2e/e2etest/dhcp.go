package e2etest

import (
	"encoding/json"
	"maps"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// Daemon is a program that runs until Stop, or the end of the test.
type Daemon struct {
	// Stop kills the program and waits for its exit.
	Stop func()
	log  string
}

// StartDaemon starts a program in a namespace, and waits until its output has the text ready.
func StartDaemon(t *testing.T, n *lab.Namespace, ready string, argv ...string) *Daemon {
	t.Helper()
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Stdout, cmd.Stderr = log, log
	if err := n.Do(cmd.Start); err != nil {
		t.Fatal(err)
	}
	d := &Daemon{log: log.Name(), Stop: sync.OnceFunc(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})}
	t.Cleanup(func() {
		d.Stop()
		if t.Failed() && d.Log() != "" {
			t.Logf("%s:\n%s", argv[0], LastLines([]byte(d.Log()), 30))
		}
	})
	Eventually(t, argv[0]+" starts", func() bool { return strings.Contains(d.Log(), ready) })
	return d
}

// Log returns the output so far.
func (d *Daemon) Log() string {
	text, _ := os.ReadFile(d.log)
	return string(text)
}

// DHCPServer is dnsmasq or Kea.
type DHCPServer struct {
	*Daemon
	// Leases returns the leases in the server's own file that have not ended.
	Leases func() map[netip.Addr]ServerLease
}

// ServerLease is a lease as its server has it.
type ServerLease struct {
	MAC, ClientID, Hostname string
	End                     time.Time
	// Declined: a client found the address in use. Only Kea records that.
	Declined bool
}

// StartDnsmasq starts dnsmasq on eth1 of a namespace. options are lines of its configuration, with a dhcp-range among them.
func StartDnsmasq(t *testing.T, n *lab.Namespace, options ...string) *DHCPServer {
	t.Helper()
	// dnsmasq empties the file before each write. With a lease that never ends, an empty file is always such a moment.
	file := filepath.Join(t.TempDir(), "leases")
	WantOK(t, "leases", os.WriteFile(file, []byte("0 02:00:00:00:ff:ff 203.0.113.253 * *\n"), 0o600))
	argv := []string{"dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--user=root", "--log-facility=-",
		"--no-resolv", "--no-hosts", "--interface=" + lab.Parent, "--dhcp-leasefile=" + file}
	for _, o := range options {
		argv = append(argv, "--"+o)
	}
	return &DHCPServer{Daemon: StartDaemon(t, n, "IP range", argv...), Leases: func() map[netip.Addr]ServerLease {
		t.Helper()
		var text []byte
		Eventually(t, "dnsmasq has written its leases", func() bool {
			text, _ = os.ReadFile(file)
			return strings.HasSuffix(string(text), "\n")
		})
		leases := make(map[netip.Addr]ServerLease)
		for line := range strings.Lines(string(text)) {
			f := strings.Fields(line) // end, MAC, address, host name, client identifier
			leases[netip.MustParseAddr(f[2])] = ServerLease{End: unixTime(t, f[0]), MAC: f[1], Hostname: strings.Trim(f[3], "*"), ClientID: strings.Trim(f[4], "*")}
		}
		return withoutEnded(leases)
	}}
}

// StartKea starts Kea on eth1 of a namespace. conf has the keys of Dhcp4, with subnet4 among them.
func StartKea(t *testing.T, n *lab.Namespace, conf Keys) *DHCPServer {
	t.Helper()
	dir := t.TempDir()
	file := filepath.Join(dir, "leases")
	text, err := json.Marshal(Keys{"Dhcp4": Merged(Keys{
		"interfaces-config": Keys{"interfaces": []string{lab.Parent}, "service-sockets-max-retries": 100, "service-sockets-retry-wait-time": 200},
		"lease-database":    Keys{"type": "memfile", "name": file, "lfc-interval": 0},
		"loggers":           []Keys{{"name": "kea-dhcp4", "severity": "INFO", "output_options": []Keys{{"output": "stderr"}}}},
	}, conf)})
	WantOK(t, "configuration", err)
	WantOK(t, "configuration", os.WriteFile(filepath.Join(dir, "conf"), text, 0o600))
	// Debian's AppArmor profile keeps the program at its usual path away from these files.
	Exec(t, n, "cp", "/usr/sbin/kea-dhcp4", dir)
	d := StartDaemon(t, n, "DHCP4_STARTED", "env", "KEA_PIDFILE_DIR="+dir, "KEA_LOCKFILE_DIR="+dir, "KEA_DHCP_DATA_DIR="+dir,
		filepath.Join(dir, "kea-dhcp4"), "-c", filepath.Join(dir, "conf"))
	return &DHCPServer{Daemon: d, Leases: func() map[netip.Addr]ServerLease {
		t.Helper()
		text, err := os.ReadFile(file)
		WantOK(t, "leases", err)
		// Kea appends a line for each change, and may be writing the last one.
		lines := strings.Split(string(text), "\n")
		columns, leases := strings.Split(lines[0], ","), make(map[netip.Addr]ServerLease)
		for _, line := range lines[1 : len(lines)-1] {
			field := func(name string) string { return strings.Split(line, ",")[slices.Index(columns, name)] }
			addr := netip.MustParseAddr(field("address"))
			leases[addr] = ServerLease{End: unixTime(t, field("expire")), MAC: field("hwaddr"), ClientID: field("client_id"),
				Hostname: field("hostname"), Declined: field("state") == "1"}
			if field("valid_lifetime") == "0" {
				delete(leases, addr)
			}
		}
		return withoutEnded(leases)
	}}
}

func withoutEnded(leases map[netip.Addr]ServerLease) map[netip.Addr]ServerLease {
	maps.DeleteFunc(leases, func(_ netip.Addr, l ServerLease) bool { return !l.End.After(time.Now()) })
	return leases
}

func unixTime(t *testing.T, text string) time.Time {
	t.Helper()
	seconds, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		t.Fatalf("end of a lease: %v", err)
	}
	return time.Unix(seconds, 0)
}
