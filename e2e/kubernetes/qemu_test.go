package kubernetes_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// guest is the interface of a virtual machine.
type guest struct {
	mac       string
	addresses []netip.Prefix
}

func (g guest) String() string { return fmt.Sprint(g.mac, " ", g.addresses) }

// bind wires a network namespace as the bridge binding of KubeVirt does: the link gets another name and MAC, and joins a bridge with
// the device tap0. Its name and addresses go to a link without a connection: a tap here, since not each kernel has dummy links.
func (c *cluster) bind(ns *lab.Namespace, link string, g guest) {
	c.t.Helper()
	hash := strings.TrimPrefix(link, "pod")
	bridge, nic := "k6t-"+hash, hash+"-nic"
	lines := []string{
		"link add " + bridge + " type bridge",
		"link set " + link + " down",
		"address flush dev " + link,
		fmt.Sprintf("link set %s name %s address 02:4b:00:00:00:%02x master %s", link, nic, time.Now().UnixMilli()%256, bridge),
		"link set " + nic + " type bridge_slave learning off",
		"tuntap add tap0 mode tap",
		"link set tap0 master " + bridge + " up",
		"tuntap add " + link + " mode tap",
		"address add 169.254.75.10/32 dev " + bridge,
		"link set " + nic + " up",
		"link set " + bridge + " up",
	}
	for _, a := range g.addresses {
		lines = append(lines, fmt.Sprintf("address add %s dev %s", a, link))
	}
	c.write("batch", strings.Join(lines, "\n"))
	_, err := ns.Exec(c.t.Context(), "sh", "-ec", "sysctl -qw net.ipv4.conf.all.arp_ignore=1; ip -batch "+filepath.Join(c.dir, "batch"))
	c.must(err)
}

// qemu is a process of QEMU in software emulation, with the guest of the folder guest.
type qemu struct {
	c       *cluster
	cmd     *exec.Cmd
	dir     string
	monitor net.Conn
	replies *json.Decoder
}

// boot starts a guest at tap0 of a namespace, and returns when it serves.
func (c *cluster) boot(ns *lab.Namespace, g guest) *qemu {
	c.t.Helper()
	q := c.startQEMU(ns, g)
	c.eventually("the guest serves", func() error {
		text, err := os.ReadFile(filepath.Join(q.dir, "console"))
		if err == nil && !strings.Contains(string(text), "the guest serves") {
			err = fmt.Errorf("its console has %q", text)
		}
		return err
	})
	return q
}

// await starts the QEMU to which a guest migrates.
func (c *cluster) await(ns *lab.Namespace, g guest) *qemu {
	c.t.Helper()
	return c.startQEMU(ns, g, "-incoming", "unix:migration")
}

func (c *cluster) startQEMU(ns *lab.Namespace, g guest, more ...string) *qemu {
	c.t.Helper()
	dir, err := os.MkdirTemp(c.dir, "qemu")
	c.must(err)
	line := "console=ttyS0 quiet mitigations=off --"
	for _, a := range g.addresses {
		line += " " + a.String()
	}
	// In software emulation, QEMU before 9.0 misses writes of the guest during a migration if its memory is a multiple of 256 KiB.
	const memory = "163848k"
	files := filepath.Join(*programs, "guest")
	cmd := exec.Command("qemu-system-x86_64", append([]string{"-accel", "tcg", "-m", memory, "-nodefaults", "-no-reboot", "-display", "none",
		"-kernel", files + "/vmlinuz", "-initrd", files + "/initrd", "-append", line, "-serial", "file:console", "-qmp", "unix:monitor,server,nowait",
		"-netdev", "tap,id=n,ifname=tap0,script=no,downscript=no", "-device", "virtio-net-pci,netdev=n,romfile=,mac=" + g.mac}, more...)...)
	cmd.Dir, cmd.Stderr, cmd.SysProcAttr = dir, os.Stderr, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	c.must(ns.Do(cmd.Start))
	q := &qemu{c: c, cmd: cmd, dir: dir}
	c.t.Cleanup(func() {
		q.end()
		if text, _ := os.ReadFile(filepath.Join(dir, "console")); c.t.Failed() && len(text) > 0 {
			c.t.Logf("the console of %s:\n%s", g, text)
		}
	})
	c.eventually("QEMU listens", func() (err error) {
		q.monitor, err = net.Dial("unix", filepath.Join(dir, "monitor"))
		return err
	})
	q.replies = json.NewDecoder(q.monitor)
	q.ask("qmp_capabilities", nil)
	return q
}

func (q *qemu) end() {
	q.c.kill(q.cmd)
	if q.monitor != nil {
		q.monitor.Close()
	}
}

// ask runs a command of QMP, and returns the field status of the reply.
func (q *qemu) ask(command string, arguments map[string]any) string {
	q.c.t.Helper()
	request := map[string]any{"execute": command}
	if arguments != nil {
		request["arguments"] = arguments
	}
	q.c.must(errors.Join(q.monitor.SetDeadline(time.Now().Add(time.Minute)), json.NewEncoder(q.monitor).Encode(request)))
	for { // the greeting and events come between replies
		var reply struct {
			Return *struct{ Status string }
			Error  *struct{ Desc string }
		}
		q.c.must(q.replies.Decode(&reply))
		if reply.Error != nil {
			q.c.t.Fatalf("%s: %s", command, reply.Error.Desc)
		}
		if reply.Return != nil {
			return reply.Return.Status
		}
	}
}

func (q *qemu) reaches(command, status string) {
	q.c.t.Helper()
	q.c.eventually(command+" says "+status, func() error {
		if have := q.ask(command, nil); have != status {
			return errors.New(have)
		}
		return nil
	})
}

// send begins a migration, with a bandwidth in bytes per second.
func (q *qemu) send(target *qemu, bandwidth int) {
	q.c.t.Helper()
	q.ask("migrate-set-parameters", map[string]any{"max-bandwidth": bandwidth, "downtime-limit": 20}) // milliseconds
	q.ask("migrate", map[string]any{"uri": "unix:" + filepath.Join(target.dir, "migration")})
}

// migrate moves the guest, and returns when it runs at the target.
func (q *qemu) migrate(target *qemu) {
	q.c.t.Helper()
	q.send(target, 1<<27)
	q.reaches("query-migrate", "completed")
	target.reaches("query-status", "running")
}

// abort begins a migration, and cancels it.
func (q *qemu) abort(target *qemu) {
	q.c.t.Helper()
	q.send(target, 1<<20)
	q.reaches("query-migrate", "active")
	q.ask("migrate_cancel", nil)
	q.reaches("query-migrate", "cancelled")
}
