package agent

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestClean: nothing that the DEL of a pod needs is removed while one is attached. Then only files of others stay.
func TestClean(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	at := func(path string) string { return filepath.Join(dir, path) }
	c := config.Config{RunDir: at("run/underlay"), DataDir: at("lib/underlay"), CNIBinDir: at("bin"), CNIConfDir: at("net.d")}
	const other = `{"name":"pods","plugins":[{"type":"ptp"}]}`
	for path, text := range map[string]string{
		"bin/macvlan": "", "bin/underlay": "", "bin/underlay-macvlan": "", "bin/underlay-networks": "", "lib/underlay/node.json": "{}", "run/crio/crio.sock": "",
		"net.d/00-underlay.conflist": `{"name":"x","plugins":[{"type":"underlay-hostgw"},{"type":"underlay-networks"}]}`,
		"net.d/10-pods.conflist":     other,
		"lib/underlay/pods/c.json":   `{"pod": "default/web", "netns": "` + dir + `"}`,
	} {
		if err := os.MkdirAll(filepath.Dir(at(path)), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(at(path), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	l := client.New(c.RunDir, c.DataDir)
	l.Ledger = ledger.New(ledger.Options{RunDir: c.RunDir, AuditLog: client.AuditLog(c.DataDir), Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	a := ipam.AttachmentID{Network: "lan", ContainerID: "c", IfName: "net1"}
	_, err := l.Ledger.Allocate(t.Context(), ipam.AllocateRequest{Attachment: a, Owner: "default/web", Netns: ledger.NetnsRefAt(fmt.Sprintf("/proc/self/fd/%d", testutil.NewNetns(t).Fd())), Shared: ipam.SharedResources{Parent: "eth1", ParentMode: "l2"}})
	if err != nil {
		t.Fatal(err)
	}
	ns := testutil.NewNetns(t)
	try := func(want string) {
		t.Helper()
		if err := ns.Do(func() error { return tryClean(t.Context(), c, slog.New(slog.DiscardHandler)) }); err == nil && want != "" || err != nil && (want == "" || !strings.Contains(err.Error(), want)) {
			t.Errorf("%v, want %q", err, want)
		}
		if IsClean(c) != (want == "") {
			t.Errorf("clean: %v", IsClean(c))
		}
	}
	unlock, err := lock(c.RunDir)
	if err != nil {
		t.Fatal(err)
	}
	try("another underlayd is running")
	if text, err := os.ReadFile(at("net.d/00-underlay.conflist")); err != nil || strings.Contains(string(text), "disabled") {
		t.Errorf("%s, %v; want no change while an agent runs", text, err)
	}
	unlock()
	try("1 interfaces of pods are attached, such as that of default/web")
	if text, err := os.ReadFile(at("net.d/00-underlay.conflist")); err != nil || !strings.Contains(string(text), `"disabled": true`) || !strings.Contains(string(text), "ptp") {
		t.Errorf("%s, %v; want the other network, with the plugin disabled", text, err)
	}
	if _, err := l.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: a}); err != nil {
		t.Fatal(err)
	}
	try("pod default/web is attached to networks")
	if err := os.Remove(at("lib/underlay/pods/c.json")); err != nil {
		t.Fatal(err)
	}
	try("")
	if err := os.Remove(at("bin/underlay-networks")); err != nil {
		t.Errorf("CRI-O needs the plugin for the DEL of running pods: %v", err)
	}
	var left []string
	err = filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			left = append(left, strings.TrimPrefix(path, dir+"/"))
		}
		return err
	})
	if diff := cmp.Diff([]string{"bin/macvlan", "net.d/10-pods.conflist", "run/crio/crio.sock"}, left); diff != "" || err != nil {
		t.Errorf("left, %v (-want +got):\n%s", err, diff)
	}
	if _, err := os.Stat(c.RunDir); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("%s is left", c.RunDir)
	}
}
