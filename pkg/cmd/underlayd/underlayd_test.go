package main

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestArguments(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	ca := testutil.NewCA(t, dir, "ca")
	ca.Issue(t, "n1")
	ca.Issue(t, "n2")
	write := func(name, text string) string {
		t.Helper()
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	api := func(key string) string {
		return `{"api":{"listen":"192.0.2.1:9141","tls":{"caFile":"ca.pem","certFile":"n1.pem","keyFile":"` + key + `"}}}`
	}
	for _, tt := range []struct {
		args   []string
		status int
		want   string
	}{
		{[]string{"--version"}, 0, "underlayd "},
		{[]string{"-h"}, 0, "-config file"},
		{[]string{"--nosuch"}, 2, "nosuch"},
		{[]string{"start"}, 2, `unknown argument "start"`},
		{[]string{"--check", "--config", write("good.json", api("n1.key"))}, 0, ""},
		{[]string{"--check", "--config", write("key.json", api("n2.key"))}, 2, "key.json: api.tls.certFile: "},
		{[]string{"--check", "--config", write("type.json", `{"node":7}`)}, 2, "type.json: node: has a number"},
		{[]string{"--config", "/nosuch/file"}, 2, "/nosuch/file"},
	} {
		var out bytes.Buffer
		if got := run(t.Context(), tt.args, &out, &out); got != tt.status || !strings.Contains(out.String(), tt.want) {
			t.Errorf("%q: status %d, want %d with %q:\n%s", tt.args, got, tt.status, tt.want, &out)
		}
	}
}

// TestUninstall: --remove deletes nothing while an agent runs or a container is attached.
func TestUninstall(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := config.Config{RunDir: filepath.Join(dir, "run"), DataDir: dir}
	l := client.New(c.RunDir, c.DataDir)
	l.Ledger = ledger.New(ledger.Options{RunDir: c.RunDir, AuditLog: client.AuditLog(c.DataDir), Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	at := ipam.AttachmentID{Network: "pods", ContainerID: "c", IfName: "eth0"}
	// The path of a namespace that no thread of this process enters.
	container := fmt.Sprintf("/proc/self/fd/%d", testutil.NewNetns(t).Fd())
	_, err := l.Ledger.Allocate(t.Context(), ipam.AllocateRequest{Attachment: at, Netns: ledger.NetnsRefAt(container), Shared: ipam.SharedResources{NetworkObject: "pods"}})
	if err != nil {
		t.Fatal(err)
	}
	ns := testutil.NewNetns(t)
	testutil.Batch(t, ns, "ip", "link add eth1 type veth peer name wire\nlink set eth1 up\naddr add 192.0.2.1/24 dev eth1\nroute add 10.5.0.0/26 via 192.0.2.2 proto 141")
	testutil.Exec(t, ns, "nft", "add table inet underlay")
	left := func() string {
		return testutil.Exec(t, ns, "ip", "route", "show", "proto", "141") + testutil.Exec(t, ns, "nft", "list", "tables")
	}
	before := left()
	try := func() error {
		return ns.Do(func() error { return uninstall(t.Context(), c, slog.New(slog.DiscardHandler)) })
	}
	unlock, err := lock(c.RunDir)
	if err != nil {
		t.Fatal(err)
	}
	if err := try(); !errors.Is(err, errAlreadyRunning) {
		t.Errorf("while an agent runs: %v", err)
	}
	unlock()
	if err := try(); err == nil || !strings.Contains(err.Error(), "1 attachments need the routes or segments of the agent, such as pods/c/eth0") {
		t.Errorf("while a container needs them: %v", err)
	}
	if got := left(); got != before {
		t.Errorf("the refused removal left\n%s", got)
	}
	if _, err := l.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: at}); err != nil {
		t.Fatal(err)
	}
	if err := try(); err != nil || left() != "" {
		t.Errorf("error %v, left\n%s", err, left())
	}
}

// newOverlay mounts an overlayfs, and returns its path. It has a folder that is in both layers.
func newOverlay(t *testing.T, folder string) string {
	t.Helper()
	testutil.RequireRoot(t)
	dir := t.TempDir()
	for _, name := range []string{"lower/" + folder, "upper/" + folder, "work", "merged"} {
		if err := os.MkdirAll(filepath.Join(dir, name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	merged := filepath.Join(dir, "merged")
	if err := unix.Mount("overlay", merged, "overlay", 0, fmt.Sprintf("lowerdir=%[1]s/lower,upperdir=%[1]s/upper,workdir=%[1]s/work", dir)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(merged, unix.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
	return merged
}

// TestInstallPlugins: no plugin of others is replaced. On k3s, they are links to a folder that the container does not have. The agent notices when a
// plugin or the folder of configurations is deleted, and then installs only what is missing.
func TestInstallPlugins(t *testing.T) {
	t.Parallel()
	from := t.TempDir()
	for _, name := range []string{"underlay", "macvlan", "loopback"} {
		if err := os.WriteFile(filepath.Join(from, name), []byte("new"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for link, want := range map[string][]string{"macvlan": {"loopback", "underlay", "underlay-macvlan"}, "loopback": {"underlay", "underlay-macvlan"}} {
		to := t.TempDir()
		if err := os.Symlink("/none", filepath.Join(to, link)); err != nil {
			t.Fatal(err)
		}
		if err := installPlugins(from, to); err != nil {
			t.Error(err)
		}
		for _, name := range want {
			if _, err := os.Stat(filepath.Join(to, name)); err != nil {
				t.Error(err)
			}
		}
		if target, err := os.Readlink(filepath.Join(to, link)); target != "/none" {
			t.Errorf("%s was replaced: %v", link, err)
		}
		if err := os.Mkdir(filepath.Join(to, "underlay-macvlan.new"), 0o700); err != nil { // it cannot be written, as on a full disk
			t.Fatal(err)
		}
		confDir := filepath.Join(newOverlay(t, "net.d"), "net.d") // as on a node of kind
		mounted, err := os.Open(confDir)
		if err != nil {
			t.Fatal(err)
		}
		defer mounted.Close()
		i := installation{from: from, to: to, mounted: []string{from, fmt.Sprintf("/proc/self/fd/%d", mounted.Fd())}}
		if err := i.check(); err != nil {
			t.Error(err)
		}
		for _, deleted := range []string{filepath.Join(to, "underlay"), confDir} {
			if err := os.Remove(deleted); err != nil {
				t.Fatal(err)
			}
			if err := i.check(); err == nil || !strings.Contains(err.Error(), "was deleted on the host") {
				t.Errorf("%s is deleted: %v", deleted, err)
			}
			if err := installPlugins(from, to); err != nil {
				t.Error(err)
			}
		}
	}
}
