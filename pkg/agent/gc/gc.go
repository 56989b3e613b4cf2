// Package gc is the agent's task of garbage collection. Every 35 seconds it releases the attachments of containers that ended without a
// DEL: those whose network namespace was gone at two checks, and, if containerd is asked, those whose container it does not know while no
// process is in the namespace.
//
// Package ledger decides which namespaces are gone, and when that cannot be relied on; an ADD that finds its pool full does the same.
package gc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/containerd"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/dhcp"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// runtimes are the programs that call plugins for containers of containerd, as package client names them: the daemon itself for
// Kubernetes, and clients that do it on their own.
var runtimes = []string{"containerd", "ctr", "nerdctl"}

const (
	collectInterval = 35 * time.Second // more than the ledger wants between two checks
	// minUnknown is how long containerd has to not know a container, and minAge how old its attachment has to be: runtimes attach a
	// container before they store it, and may pull an image in between.
	minUnknown, minAge = 30 * time.Second, 5 * time.Minute
	// maxUnknown containers may be unknown at once before the answer is doubted.
	maxUnknown = 8
	// containerdTimeout is how long containerd may take to answer, and linkTimeout how long a plugin may have the lock of a parent.
	containerdTimeout, linkTimeout = 10 * time.Second, 10 * time.Second
)

// Config of a Task. All fields but Containerd are required.
type Config struct {
	Ledger   *ledger.Ledger
	Log      *slog.Logger
	Events   *event.Log
	Registry prometheus.Registerer
	// Containerd returns the containers of containerd; nil does not ask it.
	Containerd func(context.Context) (containerd.Inventory, error)
}

// Task collects garbage; see the package comment.
type Task struct {
	Config
	started           bool
	released, skipped prometheus.Counter
	// unknown has the attachments whose containers containerd did not know, and since when.
	unknown map[ipam.AttachmentID]unknownSince
}

type unknownSince struct{ first, attached time.Time }

// New makes a Task.
func New(c Config) *Task {
	g := &Task{Config: c,
		released: prometheus.NewCounter(prometheus.CounterOpts{Name: "underlay_gc_released_total", Help: "Attachments released because their containers ended without a DEL."}),
		skipped:  prometheus.NewCounter(prometheus.CounterOpts{Name: "underlay_gc_skipped_total", Help: "Collections that were skipped because what was found could not be relied on."}),
	}
	c.Registry.MustRegister(g.released, g.skipped)
	return g
}

// Schedule implements state.Task.
func (g *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "garbage collection", Resync: collectInterval}
}

// Sync implements state.Task. It returns a failure as a problem, since an earlier attempt would not help.
func (g *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, _ error) {
	if !g.started { // after a boot, runtimes may not have started yet
		g.started = true
		return out, nil
	}
	if err := g.collect(ctx, now.Ledger.Attachments); err != nil && ctx.Err() == nil {
		g.skipped.Inc()
		out.Problem("GarbageNotCollected", "attachments of containers that have ended are not released: "+err.Error(), "see: underlayctl attachment list")
	}
	return out, nil
}

func (g *Task) collect(ctx context.Context, attachments []ipam.AttachmentRecord) error {
	report, err := g.Ledger.CollectLeaks(ctx, "")
	if err != nil {
		return err
	}
	for _, r := range report.Released {
		g.finish(ctx, r, "released an attachment whose network namespace is gone")
	}
	if report.SkipReason != "" {
		return errors.New(report.SkipReason)
	}
	if g.Containerd == nil {
		return nil
	}
	return g.collectUnknown(ctx, attachments)
}

// finish releases the lease, and deletes links that the attachment shared, if no other one needs them.
func (g *Task) finish(ctx context.Context, r ipam.AttachmentRecord, message string) {
	limited, cancel := context.WithTimeout(ctx, linkTimeout)
	defer cancel()
	if err := dhcp.Release(r); err != nil {
		g.Log.Warn("a DHCP server was not told that a container has ended", "network", r.Attachment.Network, "container", r.Attachment.ContainerID, "err", err)
	}
	if err := attachment.ReleaseShared(limited, g.Ledger, r); err != nil {
		g.Log.Warn("links that an attachment shared stay on the host", "network", r.Attachment.Network, "container", r.Attachment.ContainerID, "err", err)
	}
	g.released.Inc()
	e := api.Event{Kind: api.AttachmentCollected, Network: r.Attachment.Network, Container: r.Attachment.ContainerID, IfName: r.Attachment.IfName, Pool: r.Pool, Message: message}
	if len(r.Addresses) > 0 {
		e.Address = r.Addresses[0]
	}
	if len(r.Addresses) > 1 {
		e.Message += fmt.Sprintf("; it had %v, too", r.Addresses[1:])
	}
	g.Events.Add(e)
}

// collectUnknown releases the attachments of containers that containerd has not known for a while. attachments are older than the answer of
// containerd: one that is added later is no candidate.
func (g *Task) collectUnknown(ctx context.Context, attachments []ipam.AttachmentRecord) error {
	candidates := slices.DeleteFunc(slices.Clone(attachments), func(a ipam.AttachmentRecord) bool {
		return !slices.Contains(runtimes, a.Runtime) || time.Since(a.Since) < minAge || !a.NetnsMissingSince.IsZero()
	})
	ctx, cancel := context.WithTimeout(ctx, containerdTimeout)
	defer cancel()
	all, err := g.Containerd(ctx)
	if err != nil {
		return err
	}
	known := make(map[string]bool) // by the ID that plugins get
	for _, c := range all.Containers {
		known[c.ID], known[c.FullID()] = true, true
	}
	missing := map[ipam.AttachmentID]unknownSince{}
	var due []ipam.AttachmentRecord
	for _, a := range candidates {
		if known[a.Attachment.ContainerID] {
			continue
		}
		u, before := g.unknown[a.Attachment]
		if !before || !u.attached.Equal(a.Since) {
			u = unknownSince{time.Now(), a.Since}
		}
		missing[a.Attachment] = u
		if time.Since(u.first) >= minUnknown {
			due = append(due, a)
		}
	}
	if len(missing) > maxUnknown && len(missing) > len(candidates)/2 {
		g.unknown = nil
		return fmt.Errorf(`containerd does not know %d containers of %d, so their addresses are kept; check the socket in "containerd" of underlayd.json`, len(missing), len(candidates))
	}
	g.unknown = missing
	if len(due) == 0 {
		return nil
	}
	busy, err := netnsWithProcesses() // before this process enters any of them
	if err != nil {
		return err
	}
	var errs []error
	for _, a := range due {
		if !busy[[2]uint64{a.Netns.Dev, a.Netns.Inode}] {
			errs = append(errs, g.releaseUnknown(ctx, a))
		}
	}
	return errors.Join(errs...)
}

// releaseUnknown releases an attachment in whose namespace no process is. If its link still exists, its addresses are quarantined: the
// link may answer ARP requests.
func (g *Task) releaseUnknown(ctx context.Context, a ipam.AttachmentRecord) error {
	exists, err := linkExists(a)
	if errors.Is(err, netns.ErrGone) {
		return nil // found by the next collection
	}
	if err != nil {
		return fmt.Errorf("%s: %w", a.Attachment, err)
	}
	req := ipam.ReleaseRequest{Attachment: a.Attachment, Expected: a}
	message := "released an attachment whose container containerd does not know"
	if exists {
		a.Lease = nil // it is not released while a link has its address
		message += "; its link still exists, so its addresses are quarantined"
		for _, addr := range a.Addresses {
			req.Conflicts = append(req.Conflicts, ipam.Conflict{Address: addr, Reason: "the link of a container that has ended still has it"})
		}
	}
	_, err = g.Ledger.Release(ctx, req)
	if errors.Is(err, ledger.ErrChanged) {
		return nil // it was attached again
	}
	if err != nil {
		return fmt.Errorf("release %s: %w", a.Attachment, err)
	}
	g.finish(ctx, a, message)
	return nil
}

func linkExists(a ipam.AttachmentRecord) (bool, error) {
	h, _, err := ledger.OpenLink(a)
	if errors.Is(err, rtnl.ErrNotFound) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	h.Close()
	return true, nil
}

// netnsWithProcesses returns the network namespaces, by device and inode, that a thread is in.
func netnsWithProcesses() (map[[2]uint64]bool, error) {
	threads, err := filepath.Glob("/proc/[0-9]*/task/[0-9]*/ns/net")
	busy := map[[2]uint64]bool{}
	for _, t := range threads {
		var st unix.Stat_t
		if unix.Stat(t, &st) == nil { // else it has ended
			busy[[2]uint64{st.Dev, st.Ino}] = true
		}
	}
	return busy, err
}
