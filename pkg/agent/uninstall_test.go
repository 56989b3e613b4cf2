package agent

import (
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestRemove: Remove deletes nothing while an agent runs or a container is attached.
func TestRemove(t *testing.T) {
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
		return ns.Do(func() error { return Remove(t.Context(), c, slog.New(slog.DiscardHandler)) })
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
