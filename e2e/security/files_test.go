package security_test

import (
	"bufio"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/api"
)

// TestFiles: SECURITY.md's table has each file and socket with its mode, and each file in
// the table exists.
func TestFiles(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile(filepath.Join("..", "..", "SECURITY.md"))
	if err != nil {
		t.Fatal(err)
	}
	want := make(map[string]string)
	for _, row := range regexp.MustCompile("(?m)^\\| `((?:dataDir|runDir|datastore)[/.][^`]*)` \\| (\\d{4}) \\|").FindAllStringSubmatch(string(text), -1) {
		want[row[1]] = row[2]
	}

	h := e2etest.NewHostgwCluster(t, 1).Nodes[0]
	h.Pod("p1", nil)
	e2etest.Attach(t, h.Host, "c1", e2etest.Conf(t, h.Host, e2etest.Keys{"hostAccess": true}))
	e2etest.Attach(t, h.Host, "c2", e2etest.Conf(t, h.Host, e2etest.Keys{"guard": true}))
	machine := ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "vm", IfName: "net1"},
		Shared: ipam.SharedResources{Guard: true}, Machine: ipam.Machine{Name: "ns/vm", UID: "1"}}
	if _, err := e2etest.LedgerOf(h.Host).Allocate(t.Context(), machine); err != nil {
		t.Fatal(err)
	}
	parent := regexp.MustCompile(`^parent-.*\.lock$`)
	got := make(map[string]string)
	add := func(name string, entry fs.DirEntry) error {
		info, err := entry.Info()
		if err == nil {
			got[name] = fmt.Sprintf("%04o", info.Mode().Perm())
		}
		return err
	}
	for name, dir := range map[string]string{"dataDir": h.DataDir, "runDir": h.RunDir, "datastore": h.EtcdDir()} {
		err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
			switch {
			case err != nil:
				return err
			case path == dir && name == "datastore":
				return errors.Join(add(name+"/", entry), fs.SkipAll) // etcd's own files are accessible only to root
			case path == dir:
				return add(name+"/", entry)
			}
			return add(name+"/"+parent.ReplaceAllString(entry.Name(), "parent-*.lock"), entry)
		})
		if err != nil && !errors.Is(err, fs.SkipAll) {
			t.Error(err)
		}
	}
	info, err := os.Stat(h.RunDir + ".lock")
	if err != nil {
		t.Fatal(err)
	}
	got["runDir.lock"] = fmt.Sprintf("%04o", info.Mode().Perm())
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("files (-SECURITY.md +existing):\n%s", diff)
	}
}

// TestSocketAccess: no user but root can connect to the agent's sockets.
func TestSocketAccess(t *testing.T) {
	t.Parallel()
	h := e2etest.NewCluster(t, 1).Nodes[0]
	for _, socket := range []string{client.Socket, api.SocketName} {
		path := filepath.Join(h.RunDir, socket)
		// The user cannot enter the parent directories, so the test passes it a
		// descriptor of the socket.
		f, err := os.OpenFile(path, unix.O_PATH, 0)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		read := func(user string) (string, error) {
			cmd := exec.CommandContext(t.Context(), "setpriv", "--reuid="+user, "--regid="+user, "--clear-groups",
				"curl", "-sS", "--unix-socket", "/proc/self/fd/3", "http://underlayd/metrics")
			cmd.ExtraFiles = []*os.File{f}
			out, err := cmd.CombinedOutput()
			return string(out), err
		}
		if out, err := read("65534"); err == nil || !strings.Contains(out, "Could") {
			t.Errorf("%s: %v\n%s", socket, err, out)
		}
		if out, err := read("0"); socket == api.SocketName && (err != nil || !strings.Contains(out, "underlay_ledger_usable")) {
			t.Errorf("root cannot read %s: %v\n%s", socket, err, out)
		}
	}
}

// listens returns the sockets that a process listens on: paths of unix sockets, and the
// address and port of TCP and UDP sockets in the kernel's notation.
func listens(t *testing.T, pid int) (found []string) {
	t.Helper()
	own := make(map[string]bool)
	fds, err := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	if err != nil {
		t.Fatal(err)
	}
	for _, fd := range fds {
		if to, err := os.Readlink(fd); err == nil && strings.HasPrefix(to, "socket:[") {
			own[strings.Trim(to, "socket:[]")] = true
		}
	}
	for _, table := range []struct {
		name         string
		inode, state int
		listens      string
		what         int
	}{
		{"tcp", 9, 3, "0A", 1}, {"tcp6", 9, 3, "0A", 1}, {"udp", 9, 3, "07", 1}, {"udp6", 9, 3, "07", 1}, {"unix", 6, 3, "00010000", 7},
	} {
		f, err := os.Open(fmt.Sprintf("/proc/%d/net/%s", pid, table.name))
		if err != nil {
			t.Fatal(err)
		}
		for lines := bufio.NewScanner(f); lines.Scan(); {
			field := strings.Fields(lines.Text())
			if len(field) > max(table.inode, table.what) && own[field[table.inode]] && field[table.state] == table.listens {
				found = append(found, table.name+" "+field[table.what])
			}
		}
		f.Close()
	}
	slices.Sort(found)
	return found
}

// TestListens: an agent listens only on its sockets in runDir. It has no port and no
// abstract socket, which containers in the host's network namespace could reach. An
// embedded etcd adds one port. Without TLS, everything that reaches the host can use that
// port, including containers.
func TestListens(t *testing.T) {
	t.Parallel()
	c := e2etest.NewHostgwCluster(t, 2)
	for _, m := range c.Nodes {
		want := []string{"unix " + filepath.Join(m.RunDir, "api.sock"), "unix " + filepath.Join(m.RunDir, "plugins.sock")}
		if m.Name == "h1" {
			want = slices.Insert(want, 0, "tcp 010200C0:094B") // 192.0.2.1:2379
		}
		if diff := cmp.Diff(want, listens(t, m.Cmd.Process.Pid)); diff != "" {
			t.Errorf("%s listens on (-want +got):\n%s", m.Name, diff)
		}
	}
	pod := c.Nodes[1].Pod("p1", nil)
	err := pod.Do(func() error {
		conn, err := net.Dial("tcp", "192.0.2.1:2379")
		if err == nil {
			conn.Close()
		}
		return err
	})
	if err != nil {
		t.Errorf("a container does not reach an etcd without TLS; SECURITY.md says that it does: %v", err)
	}
}
