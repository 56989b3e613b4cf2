package runtimes_test

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/containernetworking/cni/libcni"
	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

// TestContainerd runs a container on the network with ctr and removes it.
func TestContainerd(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	c := newContainerd(t, b.H1)
	daemon := c.daemon.Process.Pid
	mounts := c.mountsOf(daemon)
	// The container reaches another host, and its own host through the host shim.
	pings := []string{"exec 2>&1"}
	for _, s := range []e2etest.Station{e2etest.HostStation(t, b.H2), e2etest.HostStation(t, b.H1)} {
		for _, addr := range s.Addrs {
			pings = append(pings, fmt.Sprintf("ping -c 1 -w %.0f %s", e2etest.Soon.Seconds(), addr))
		}
	}
	c.ctr("run", "--rm", "--cni", "--rootfs", c.dir+"/rootfs", "c1", "/bin/sh", "-c", strings.Join(pings, " && "))

	c.wantNothing()
	c.wantProcesses(daemon)
	if diff := cmp.Diff(mounts, c.mountsOf(daemon)); diff != "" {
		t.Errorf("mounts changed (-before +after):\n%s", diff)
	}
	// The container was the last user of the addresses in cooldown.
	var last []ipam.AttachmentID
	for _, r := range e2etest.ReadRecords(t, b.H1).Addresses {
		if r.State == ipam.Cooldown {
			last = append(last, r.Attachment)
		}
	}
	att := ipam.AttachmentID{Network: "lan", ContainerID: c.id("c1"), IfName: "eth0"}
	if diff := cmp.Diff([]ipam.AttachmentID{att, att}, last); diff != "" {
		t.Errorf("last users of the addresses in cooldown (-want +got):\n%s", diff)
	}
}

// TestContainerdCrash kills containerd and its shims, some together with their
// containers. A later DEL, with the arguments that the runtime still has, removes
// everything.
func TestContainerdCrash(t *testing.T) {
	t.Parallel()
	victims := []struct {
		name     string
		dies     bool // together with its shim
		hasNetns bool // the DEL names the namespace, whether it still exists or not
	}{
		{name: "c1", dies: true, hasNetns: true},
		{name: "c2", dies: true},
		{name: "c3", hasNetns: true},
		{name: "c4"},
	}
	b := e2etest.NewLAN(t)
	c := newContainerd(t, b.H1)
	pids := map[string]int{}
	var shims, dead, living []int
	for _, v := range victims {
		pids[v.name] = c.run(v.name)
		c.reaches(v.name, e2etest.HostStation(t, b.H2))
		shims = append(shims, c.shim(pids[v.name]))
		if v.dies {
			dead = append(dead, pids[v.name])
		} else {
			living = append(living, pids[v.name])
		}
	}
	books := e2etest.ReadRecords(t, b.H1)
	for _, r := range books.Attachments {
		if r.Runtime != "ctr" {
			t.Errorf("the runtime of %s is %q, want ctr", r.Attachment, r.Runtime)
		}
	}
	held := books.Held()
	for _, v := range victims {
		if n := len(held[c.id(v.name)]); n != 2 {
			t.Fatalf("%s holds %d addresses after ADD, want 2: %v", v.name, n, held)
		}
	}
	if macs := children(t, b.H1); len(macs) != len(victims)+1 {
		t.Fatalf("macvlan links on %s: %v, want one for each container and the host shim", lab.Parent, macs)
	}

	c.kill(c.daemon.Process.Pid)
	c.kill(shims...)
	c.kill(dead...)
	c.wantProcesses(living...)
	if diff := cmp.Diff(held, e2etest.ReadRecords(t, b.H1).Held()); diff != "" {
		t.Fatalf("held addresses changed without a DEL (-before +after):\n%s", diff)
	}

	want := maps.Clone(held)
	for _, v := range victims {
		rt := &libcni.RuntimeConf{ContainerID: c.id(v.name), IfName: "eth0"}
		path := fmt.Sprintf("/proc/%d/ns/net", pids[v.name])
		if v.hasNetns {
			rt.NetNS = path
		}
		delete(want, rt.ContainerID)
		for _, nth := range []string{"first", "second"} {
			e2etest.WantOK(t, nth+" DEL of "+v.name, b.H1.CNI(e2etest.Ours).Del(t.Context(), c.conf, rt))
			if diff := cmp.Diff(want, e2etest.ReadRecords(t, b.H1).Held()); diff != "" {
				t.Errorf("held after %s DEL of %s (-want +got):\n%s", nth, v.name, diff)
			}
			if v.dies {
				continue
			}
			n := &lab.Namespace{ID: v.name, Path: path}
			if links := e2etest.Exec(t, n, "ip", "-oneline", "link", "show", "type", "macvlan"); links != "" {
				t.Errorf("left in the living namespace of %s after %s DEL: %s", v.name, nth, links)
			}
		}
	}
	c.wantNothing()

	// containerd restarts, cleans up its own state, and the restarted container gets its
	// previous addresses.
	c.start()
	c.wantProcesses(c.daemon.Process.Pid)
	for _, v := range victims {
		c.ctr("containers", "rm", v.name)
	}
	c.run("c1")
	c.reaches("c1", e2etest.HostStation(t, b.H2))
	if diff := cmp.Diff(map[string][]string{c.id("c1"): held[c.id("c1")]}, e2etest.ReadRecords(t, b.H1).Held()); diff != "" {
		t.Errorf("held after the restart (-want +got):\n%s", diff)
	}
}

// containerd is Debian's containerd, with runc, on a lab host. Its directories are below
// the host's, which lab.Remove removes.
type containerd struct {
	t    *testing.T
	host *lab.Host
	// dir has the host's private directories: etc, opt, run and var/lib.
	dir    string
	conf   string // network configuration
	daemon *exec.Cmd
}

// newContainerd starts a containerd whose containers join the network lan. more are keys of its configuration.
func newContainerd(t *testing.T, h *lab.Host, more ...e2etest.Keys) *containerd {
	t.Helper()
	for _, program := range []string{"containerd", "containerd-shim-runc-v2", "ctr", "runc", "busybox"} {
		if _, err := exec.LookPath(program); err != nil {
			t.Fatalf("%v; make test installs Debian's containerd, runc and busybox-static", err)
		}
	}
	c := &containerd{t: t, host: h, dir: filepath.Dir(h.DataDir)}
	conf := e2etest.Keys{"cniVersion": "1.0.0", "hostAccess": true}
	for _, k := range more {
		conf = e2etest.Merged(conf, k)
	}
	c.conf = e2etest.Conf(t, h, conf)
	// ctr's libcni and the lab's share one cache directory, as within one runtime.
	const furnish = `cd "$0"
		mkdir -p cache etc/cni/net.d etc/containerd opt/cni/bin run var/lib rootfs/bin
		ln -s "$1"/* "$3/host-local" opt/cni/bin
		ln -s "$0/cache" var/lib/cni
		cp "$(command -v busybox)" rootfs/bin/busybox
		for program in sh ping sleep; do ln -s busybox rootfs/bin/$program; done
		printf '%s' "$2" >etc/cni/net.d/lan.conf
		printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n[debug]\nlevel = "warn"\n' >etc/containerd/config.toml`
	e2etest.Exec(t, h.Namespace, "sh", "-ec", furnish, c.dir, e2etest.Ours, c.conf, e2etest.Reference)
	t.Cleanup(c.end)
	c.start()
	return c
}

// argv wraps a command to run in a mount namespace where the host's directories replace
// those of the machine: ctr has no flags for /etc/cni/net.d, /opt/cni/bin and
// /var/lib/cni, and the shim has none for /run/containerd. Mount propagation is slave,
// not private: a private copy would keep the network namespaces of other labs alive after
// iproute2 unmounts them.
func (c *containerd) argv(command ...string) []string {
	const script = `for d in run etc opt var/lib; do mount --bind "$0/$d" "/$d"; done; exec "$@"`
	return append([]string{"unshare", "--mount", "--propagation", "slave", "sh", "-ec", script, c.dir}, command...)
}

// start starts the daemon and waits until it responds.
func (c *containerd) start() {
	c.t.Helper()
	log, err := os.OpenFile(filepath.Join(c.dir, "containerd.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		c.t.Fatal(err)
	}
	defer log.Close()
	argv := c.argv("containerd")
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Env, cmd.Stdout, cmd.Stderr = append(os.Environ(), c.host.DirEnv()...), log, log
	if err := c.host.Do(cmd.Start); err != nil {
		c.t.Fatal(err)
	}
	c.daemon = cmd
	e2etest.Eventually(c.t, "containerd responds", func() bool {
		_, err := c.host.Exec(c.t.Context(), c.argv("ctr", "version")...)
		return err == nil
	})
}

// end removes what is outside of the lab's namespaces and directory.
func (c *containerd) end() {
	if c.t.Failed() {
		log, _ := os.ReadFile(filepath.Join(c.dir, "containerd.log"))
		c.t.Logf("containerd's log:\n%s", log)
	}
	e2etest.Eventually(c.t, "no process is left", func() bool {
		pids := c.processes()
		c.kill(pids...)
		return len(pids) == 0
	})
	e2etest.Eventually(c.t, "no cgroup is left", func() bool {
		cgroups := c.cgroups()
		for _, dir := range slices.Backward(cgroups) {
			os.Remove(dir)
		}
		return len(cgroups) == 0
	})
	if mounts := c.mountsOf(os.Getpid()); len(mounts) > 0 {
		c.t.Errorf("mounts left: %v", mounts)
	}
}

// namespace returns containerd's namespace. It is the lab's name, because the cgroup has
// the same name.
func (c *containerd) namespace() string { return strings.TrimSuffix(c.host.ID, "-"+c.host.Name) }

// id returns the container ID that ctr passes to plugins.
func (c *containerd) id(name string) string { return c.namespace() + "-" + name }

// ctr runs ctr and returns its output.
func (c *containerd) ctr(args ...string) string {
	c.t.Helper()
	argv := append([]string{"ctr", "--namespace", c.namespace()}, args...)
	return e2etest.Exec(c.t, c.host.Namespace, c.argv(argv...)...)
}

// run starts an idle container and returns the pid of its init. With --detach, ctr does
// not wait for the container and so sends no DEL.
func (c *containerd) run(name string, flags ...string) int {
	c.t.Helper()
	file := filepath.Join(c.dir, name+".pid")
	flags = append([]string{"run", "--detach", "--null-io", "--cni", "--pid-file", file}, flags...)
	c.ctr(append(flags, "--rootfs", c.dir+"/rootfs", name, "/bin/sleep", "1h")...)
	text, err := os.ReadFile(file)
	pid, notNumber := strconv.Atoi(string(text))
	if err := errors.Join(err, notNumber); err != nil {
		c.t.Fatal(err)
	}
	return pid
}

// reaches checks that the container gets a reply to its ping. ctr returns ping's exit
// code.
func (c *containerd) reaches(name string, to e2etest.Station) {
	c.t.Helper()
	for _, addr := range to.Addrs {
		c.ctr("tasks", "exec", "--exec-id", "ping", name, "/bin/ping", "-c", "1", "-w", fmt.Sprint(e2etest.Soon.Seconds()), addr.String())
	}
}

// shim returns the pid of the shim that is the parent of init.
func (c *containerd) shim(init int) int {
	c.t.Helper()
	var parent int
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", init))
	for line := range strings.Lines(string(status)) {
		fmt.Sscanf(line, "PPid: %d", &parent)
	}
	exe, _ := os.Readlink(fmt.Sprintf("/proc/%d/exe", parent))
	if err != nil || filepath.Base(exe) != "containerd-shim-runc-v2" {
		c.t.Fatalf("parent of the container's init %d is %d (%s), error %v; want a shim", init, parent, exe, err)
	}
	return parent
}

// kill sends SIGKILL to processes that this test started.
func (c *containerd) kill(pids ...int) {
	c.t.Helper()
	mine := c.processes()
	for _, pid := range pids {
		if !slices.Contains(mine, pid) {
			continue
		}
		if err := syscall.Kill(pid, syscall.SIGKILL); err != nil && err != syscall.ESRCH {
			c.t.Errorf("kill %d: %v", pid, err)
		}
		if pid == c.daemon.Process.Pid {
			c.daemon.Wait()
		}
	}
}

// processes returns the processes that see the host's directories as their own, or have
// their root there: containerd, shims, ctr and containers.
func (c *containerd) processes() []int {
	c.t.Helper()
	entries, err := os.ReadDir("/proc")
	if err != nil {
		c.t.Fatal(err)
	}
	var pids []int
	for _, e := range entries {
		if pid, err := strconv.Atoi(e.Name()); err == nil && len(c.mountsOf(pid)) > 0 {
			pids = append(pids, pid)
		}
	}
	slices.Sort(pids)
	return pids
}

func (c *containerd) wantProcesses(want ...int) {
	c.t.Helper()
	slices.Sort(want)
	e2etest.Eventually(c.t, fmt.Sprintf("%v are the processes left", want), func() bool { return slices.Equal(c.processes(), want) })
}

// mountsOf returns the mounts of the host's directories that a process sees; none if it
// has ended. Paths in mountinfo start at the root of their file system, which may be
// below /, so only their suffix is compared.
func (c *containerd) mountsOf(pid int) []string {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/mountinfo", pid))
	if err != nil {
		return nil
	}
	mark := filepath.Join(filepath.Base(filepath.Dir(c.dir)), filepath.Base(c.dir)) + "/"
	var lines []string
	for line := range strings.Lines(string(text)) {
		if strings.Contains(line, mark) {
			lines = append(lines, line)
		}
	}
	return lines
}

// cgroups returns the containers' cgroups, of either cgroup version, parents first. runc
// removes a container's own cgroup, but not that of the namespace.
func (c *containerd) cgroups() []string {
	var all []string
	two, _ := filepath.Glob("/sys/fs/cgroup/" + c.namespace())
	one, _ := filepath.Glob("/sys/fs/cgroup/*/" + c.namespace())
	for _, root := range append(two, one...) {
		filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
			if err == nil && d.IsDir() {
				all = append(all, path)
			}
			return nil
		})
	}
	return all
}

// WantNothing checks that the host's parent and the lab's namespaces have no macvlan
// link, and that no address is allocated.
func (c *containerd) wantNothing() {
	c.t.Helper()
	e2etest.WantNothingHeld(c.t, c.host)
	paths, err := filepath.Glob(strings.TrimSuffix(c.host.Path, c.host.Name) + "*")
	if err != nil || len(paths) < 2 {
		c.t.Fatalf("namespaces of the lab: %v, error %v", paths, err)
	}
	for _, path := range paths {
		n := &lab.Namespace{ID: filepath.Base(path), Path: path}
		if links := e2etest.Exec(c.t, n, "ip", "-oneline", "link", "show", "type", "macvlan"); links != "" {
			c.t.Errorf("left in %s: %s", n.ID, links)
		}
	}
	// The kernel deletes the namespaces of ended processes asynchronously.
	e2etest.Eventually(c.t, "no macvlan link is on the parent", func() bool { return len(children(c.t, c.host)) == 0 })
}

// children returns the MACs of the macvlan links on the host's parent, in any namespace:
// the parent has an FDB entry for each.
func children(t *testing.T, h *lab.Host) []string {
	t.Helper()
	var macs []string
	for line := range strings.Lines(e2etest.Exec(t, h.Namespace, "bridge", "fdb", "show", "dev", lab.Parent)) {
		first, _, _ := strings.Cut(line, " ")
		mac, err := net.ParseMAC(first)
		if err != nil {
			t.Fatalf("bridge fdb show: %q: %v", line, err)
		}
		if mac[0]&1 == 0 { // the others are multicast addresses
			macs = append(macs, first)
		}
	}
	return macs
}
