// Package leases is the agent's DHCP client (RFC 2131). Acquire gets the lease for an ADD; the task keeps it.
//
//	ADD --> INIT-REBOOT or DISCOVER --> probe --> bound --T1--> renew --T2--> rebind --end--> lost
//	              ^                       |         ^             |             |              |
//	              +------- DECLINE -------+         +---- ACK ----+-------------+--------------+
//
// The ledger has all that is known of a lease, so the agent may be killed at any time. A DHCPNAK loses the lease, too. A container
// whose lease is lost has no address, and the task asks for the same one until it gets it. The DEL releases; see package dhcp.
package leases

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// minRetry and maxRetry limit the pause after an attempt that has failed. lostRetry is that for a lost lease.
const minRetry, maxRetry, lostRetry = time.Second, 5 * time.Minute, 5 * time.Second

// A Sync starts maxStarts attempts at most, and the next one follows after syncInterval. All leases are due at once after a pause of the
// agent, and the socket of a server holds only about 200 messages.
const maxStarts, syncInterval = 8, 100 * time.Millisecond

// Config configures a Task.
type Config struct {
	Ledger   *ledger.Ledger
	Events   *event.Log
	Registry prometheus.Registerer
	// Source returns the node on which a virtual machine runs, and the leases in its NodeState. It is nil outside Kubernetes.
	Source func(context.Context, ipam.Machine) (node string, leases []v1alpha1.MachineLease, err error)
}

// Task gets and keeps leases; see the package comment.
type Task struct {
	Config
	timeout   time.Duration // of Acquire
	leases    *prometheus.GaugeVec
	exchanges *prometheus.CounterVec

	wake    func()
	running sync.WaitGroup // each attempt has a goroutine, so that a silent server delays no other lease

	mu       sync.Mutex
	attempts map[ipam.AttachmentID]*attempt
	declined map[conflict]time.Time
}

// attempt is the last one to maintain a lease.
type attempt struct {
	// since and lost are those of the lease before it.
	since time.Time
	lost  string
	// next is when it may be repeated; zero while it runs. err is that of the last one that has ended.
	next time.Time
	err  error
}

// New makes a Task.
func New(c Config) *Task {
	t := &Task{Config: c, timeout: client.LeaseTimeout, declined: make(map[conflict]time.Time),
		leases: prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "underlay_dhcp_leases",
			Help: "DHCP leases of containers: bound, overdue (a renewal has failed) or lost."}, []string{"state"}),
		exchanges: prometheus.NewCounterVec(prometheus.CounterOpts{Name: "underlay_dhcp_exchanges_total",
			Help: "Attempts to acquire, renew, rebind or regain a DHCP lease, by result: granted, refused or failed."}, []string{"kind", "result"}),
	}
	for _, kind := range []string{"acquire", "renew", "rebind", "regain"} {
		for _, result := range []string{"granted", "refused", "failed"} {
			t.exchanges.WithLabelValues(kind, result)
		}
	}
	c.Registry.MustRegister(t.leases, t.exchanges)
	return t
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "leases", On: state.Attachments, MinInterval: syncInterval}
}

// Start implements state.Starter.
func (t *Task) Start(_ context.Context, wake func()) error {
	t.wake = wake
	return nil
}

// Stop implements state.Stopper.
func (t *Task) Stop(context.Context) error {
	t.running.Wait()
	return nil
}

// Sync implements state.Task. It starts the attempts that are due, and reports what earlier ones have found.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, _ error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	attempts, counts := make(map[ipam.AttachmentID]*attempt), map[string]float64{"bound": 0, "overdue": 0, "lost": 0}
	var due []ipam.AttachmentRecord
	for _, a := range now.Ledger.Attachments {
		if !isKept(a) {
			continue
		}
		l, last := a.Lease, t.attempts[a.Attachment]
		if last == nil || !last.next.IsZero() && (!last.since.Equal(l.Since) || last.lost != l.Lost) {
			last = &attempt{since: l.Since, lost: l.Lost, next: l.Renew}
			if isDue(l, time.Now()) {
				last.next = time.Now()
			}
		}
		attempts[a.Attachment] = last
		switch left := time.Until(last.next); {
		case last.next.IsZero():
		case left > 0 && (out.Again == 0 || left < out.Again):
			out.Again = left
		case left <= 0:
			due = append(due, a)
		}
		counts[report(&out, a, last.err)]++
	}
	slices.SortFunc(due, func(a, b ipam.AttachmentRecord) int {
		return attempts[a.Attachment].next.Compare(attempts[b.Attachment].next)
	})
	if len(due) > maxStarts {
		due, out.Again = due[:maxStarts], syncInterval
	}
	for _, a := range due {
		t.start(ctx, a, attempts[a.Attachment])
	}
	machines := publish(&out, now.Ledger.Attachments)
	t.attempts, out.Leases = attempts, &state.Leases{Machines: machines}
	for name, n := range counts {
		t.leases.WithLabelValues(name).Set(n)
	}
	return out, nil
}

// isKept reports whether an attachment has a lease, bound or lost, that its DEL has not released.
func isKept(a ipam.AttachmentRecord) bool { return a.Lease != nil && a.Lease.Server.IsValid() }

// isDue reports whether a lease needs the server. It does if the clock was set back, since its times say nothing then.
func isDue(l *ipam.Lease, now time.Time) bool {
	return l.Lost != "" || !now.Before(l.Renew) || now.Before(l.Since)
}

func (t *Task) start(ctx context.Context, a ipam.AttachmentRecord, last *attempt) {
	last.next = time.Time{}
	t.running.Go(func() {
		defer t.wake()
		beforeT2 := time.Now().Before(a.Lease.Rebind)
		err := t.maintain(ctx, a.Attachment)
		next := time.Now().Add(pause(a.Lease, err))
		if beforeT2 && !time.Now().Before(a.Lease.Rebind) { // only its own server was asked so far
			next = time.Now()
		}
		if errors.Is(err, errPassive) || errors.Is(err, ledger.ErrNoLink) || errors.Is(err, ledger.ErrChanged) {
			err = nil // not a problem of the lease
		}
		t.mu.Lock()
		defer t.mu.Unlock()
		last.next, last.err = next, err
	})
}

// pause returns the time to the next attempt, unless the lease changes: half of that to T2, or to the end (RFC 2131, section 4.4.5).
func pause(l *ipam.Lease, err error) time.Duration {
	left := time.Until(l.Rebind)
	switch {
	case err == nil, errors.Is(err, errPassive):
		return minRetry
	case l.Lost != "", errors.Is(err, ledger.ErrNoLink):
		return lostRetry
	case left <= 0:
		left = time.Until(l.End)
	}
	return max(min(left/2, maxRetry), minRetry)
}

// report adds the problem of a lease, and returns its state for the metrics. err is that of the last attempt.
func report(out *state.Status, a ipam.AttachmentRecord, err error) string {
	l, who := a.Lease, a.Attachment.String()
	if name := cmp.Or(l.Client.Owner, a.Owner); name != "" {
		who = fmt.Sprintf("%s (%s, network %q)", name, a.Attachment.IfName, a.Attachment.Network)
	}
	switch {
	case l.Lost != "":
		out.Problem("LeaseLost", fmt.Sprintf("%s has lost the address %s: %s", who, l.Address.Addr(), l.Lost),
			"the agent asks for it again; restart the container to get any other")
		return "lost"
	case err != nil:
		out.Problem("LeaseNotRenewed", fmt.Sprintf("the lease of %s for %s ends at %s, and is not renewed: %v", l.Address.Addr(), who, l.End.Format(time.RFC3339), err),
			fmt.Sprintf("check the DHCP server %s", l.Server))
		return "overdue"
	}
	return "bound"
}

func (t *Task) count(kind string, err error) {
	result := "granted"
	if refused := refusal(""); errors.As(err, &refused) {
		result = "refused"
	} else if err != nil {
		result = "failed"
	}
	t.exchanges.WithLabelValues(kind, result).Inc()
}

func (t *Task) event(kind api.EventKind, a ipam.AttachmentRecord, addr netip.Addr, message string) {
	id := a.Attachment
	t.Events.Add(api.Event{Kind: kind, Network: id.Network, Container: id.ContainerID, IfName: id.IfName, Address: addr, Message: message})
}
