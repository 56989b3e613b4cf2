package enforcer

import (
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/guard"
)

// eventInterval is the shortest time between two events about packets of a container.
const eventInterval = 10 * time.Minute

type dropKey struct {
	index  int
	reason string
}

type eventKey struct {
	index int
	kind  api.EventKind
}

// reportProblems updates the gauges of flows, and reports each new problem of the host.
func (t *Task) reportProblems(g *guard.Guard) error {
	count, limit, err1 := g.Flows()
	t.flows.Set(float64(count))
	t.maxFlows.Set(float64(limit))
	problems, err2 := g.Problems()
	if len(problems) > t.problems { // their figures change
		t.Events.Add(api.Event{Kind: api.PacketsLost, Message: strings.Join(problems, "; ")})
	}
	t.problems = len(problems)
	return errors.Join(err1, err2)
}

// countDrops adds new drops to the metrics. It reports containers that try to impersonate another machine, and those that lose packets which
// are allowed.
func (t *Task) countDrops(now *state.Snapshot, g *guard.Guard) error {
	drops, err := g.Drops()
	if err != nil {
		return err
	}
	first := t.counted == nil // finds drops of any age
	counted := make(map[dropKey]uint64, len(drops))
	maps.DeleteFunc(t.reported, func(_ eventKey, at time.Time) bool { return time.Since(at) >= eventInterval })
	for _, d := range drops {
		key := dropKey{d.Index, d.Reason.Name}
		before := t.counted[key]
		if d.Count < before {
			before = 0
		}
		counted[key] = d.Count
		t.dropped.WithLabelValues(d.Reason.Name).Add(float64(d.Count - before))
		event, text := eventKey{d.Index, api.PacketsSpoofed}, "dropped spoofed packets of the container"
		if d.Reason.Overload {
			event.kind, text = api.PacketsLost, "dropped packets of the container that are allowed"
		}
		if !d.Reason.Spoofed && !d.Reason.Overload || d.Count == before || first || !t.reported[event].IsZero() {
			continue
		}
		if a, found := attachmentOf(now, d.Index); found {
			t.reported[event] = time.Now()
			t.Events.Add(api.Event{Kind: event.kind, Network: a.Attachment.Network, Container: a.Attachment.ContainerID, IfName: a.Attachment.IfName,
				Message: fmt.Sprintf("%s (%s): %s; see: underlayctl guard show %s", text, d.Reason.Name, d.Reason.Advice, a.Attachment.ContainerID)})
		}
	}
	t.counted = counted
	return nil
}

// attachmentOf returns the attachment with a host end, unless that was deleted.
func attachmentOf(now *state.Snapshot, index int) (_ ipam.AttachmentRecord, found bool) {
	for _, a := range now.Ledger.Attachments {
		if end, ok := now.Host.HostEnd(a.Attachment); ok && end.Index == index {
			return a, true
		}
	}
	return ipam.AttachmentRecord{}, false
}
