package gc

import (
	"context"
	"fmt"
	"log/slog"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/containerd"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMain(m *testing.M) {
	testutil.Isolate()
	m.Run()
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// node is a collector whose ledger has a test clock.
type node struct {
	*Task
	t   *testing.T
	now time.Time
}

func newNode(t *testing.T) *node {
	t.Helper()
	n := &node{t: t, now: time.Now().Add(-time.Hour)}
	dir, reg := t.TempDir(), prometheus.NewRegistry()
	l := client.New(filepath.Join(dir, "run"), dir)
	l.Ledger = ledger.New(ledger.Options{RunDir: l.RunDir(), AuditLog: filepath.Join(dir, "audit.jsonl"), Now: func() time.Time { return n.now },
		Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	log := slog.New(slog.DiscardHandler)
	n.Task = New(Config{Ledger: l.Ledger, Log: log, Events: event.NewLog(log, reg), Registry: reg})
	return n
}

func (n *node) add(id string, ns ipam.Netns) {
	n.t.Helper()
	conf, err := ipam.Load([]byte(`{"subnet":"192.0.2.0/24"}`), "lan", nil)
	must(n.t, err)
	_, err = n.Ledger.Allocate(n.t.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: id, IfName: "eth0"},
		Pool: conf.Pool, Netns: ns, Runtime: "containerd"})
	must(n.t, err)
}

func (n *node) attachments() []ipam.AttachmentRecord {
	n.t.Helper()
	all, err := n.Ledger.Attachments(n.t.Context(), "")
	must(n.t, err)
	return all
}

// reference identifies a namespace that only this process keeps open.
func reference(ns *netns.NS) ipam.Netns {
	r := ledger.NetnsRef(ns)
	r.Path = fmt.Sprintf("/proc/self/fd/%d", ns.Fd())
	return r
}

// state returns the addresses in the ledger and the events.
func (n *node) state() (out []string) {
	n.t.Helper()
	all, err := n.Ledger.Addresses(n.t.Context())
	must(n.t, err)
	for _, r := range all {
		out = append(out, fmt.Sprintf("%s %s %s", r.Attachment.ContainerID, r.Address.Addr(), r.State))
	}
	slices.Sort(out)
	events, _ := n.Events.After(0)
	for _, e := range events {
		out = append(out, fmt.Sprintf("%s %s: %s", e.Container, e.Address, e.Message))
	}
	return out
}

func TestCollectGone(t *testing.T) {
	t.Parallel()
	testutil.RequireRoot(t)
	n := newNode(t)
	n.add("gone", ipam.Netns{Path: "/run/netns/gone", Dev: 1, Inode: 1})
	n.add("alive", ledger.NetnsRefAt("/proc/self/ns/net"))
	must(t, n.collect(t.Context(), n.attachments()))
	if diff := cmp.Diff([]string{"alive 192.0.2.3 allocated", "gone 192.0.2.2 allocated"}, n.state()); diff != "" {
		t.Errorf("after one check (-want +got):\n%s", diff)
	}
	n.now = n.now.Add(time.Minute)
	must(t, n.collect(t.Context(), n.attachments()))
	want := []string{"alive 192.0.2.3 allocated", "gone 192.0.2.2 cooldown", "gone 192.0.2.2: released an attachment whose network namespace is gone"}
	if diff := cmp.Diff(want, n.state()); diff != "" {
		t.Errorf("after two checks (-want +got):\n%s", diff)
	}
}

// TestCollectUnknown: the addresses of a container that containerd has not known for a
// while are released, unless a process runs in its namespace.
func TestCollectUnknown(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	n.Containerd = func(context.Context) (containerd.Inventory, error) {
		return containerd.Inventory{Containers: []containerd.Container{{Namespace: "k8s.io", ID: "known"}, {Namespace: "default", ID: "web"}}}, nil
	}
	hasLink, empty := testutil.NewNetns(t), testutil.NewNetns(t)
	testutil.Exec(t, hasLink, "ip", "link", "add", "eth0", "type", "veth", "peer", "name", "wire")
	busy := testutil.NewNetns(t)
	sleep := exec.Command("sleep", "1000")
	must(t, busy.Do(sleep.Start))
	defer func() { _ = sleep.Process.Kill(); _ = sleep.Wait() }()
	for _, c := range []struct {
		id string
		ns ipam.Netns
	}{{"known", reference(empty)}, {"link", reference(hasLink)}, {"empty", reference(empty)}, {"busy", reference(busy)}} {
		n.add(c.id, c.ns)
	}
	n.now = time.Now()
	n.add("new", reference(empty))
	must(t, n.collectUnknown(t.Context(), n.attachments()))
	allocated := []string{"busy 192.0.2.5 allocated", "empty 192.0.2.4 allocated", "known 192.0.2.2 allocated", "link 192.0.2.3 allocated", "new 192.0.2.6 allocated"}
	if diff := cmp.Diff(allocated, n.state()); diff != "" || len(n.unknown) != 3 {
		t.Errorf("at first, %d are unknown (-want +got):\n%s", len(n.unknown), diff)
	}
	for at, u := range n.unknown {
		u.first = u.first.Add(-minUnknown)
		n.unknown[at] = u
	}
	must(t, n.collectUnknown(t.Context(), n.attachments()))
	want := slices.Clone(allocated)
	want[1], want[3] = "empty 192.0.2.4 cooldown", "link 192.0.2.3 quarantined"
	got := n.state()
	if diff := cmp.Diff(want, got[:min(len(got), len(want))]); diff != "" {
		t.Errorf("after a while (-want +got):\n%s", diff)
	}
	events := strings.Join(got[min(len(got), len(want)):], "\n")
	if strings.Count(events, "whose container containerd does not know") != 2 || !strings.Contains(events, "link 192.0.2.3: ") {
		t.Errorf("events:\n%s", events)
	}
	// A response that lacks most containers is not trusted.
	n.now = n.now.Add(-time.Hour)
	for i := range maxUnknown {
		n.add(fmt.Sprint("more", i), reference(empty))
	}
	if err := n.collectUnknown(t.Context(), n.attachments()); err == nil || !strings.Contains(err.Error(), "does not know 9 containers of 10") || n.unknown != nil {
		t.Errorf("most are unknown: %v", err)
	}
}
