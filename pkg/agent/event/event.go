// Package event has what has happened on this node: a Trigger wakes a goroutine after a change, and Log remembers events.
// Tasks add events, which go to the log, the metrics and the API. They are forgotten when the agent ends.
package event

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/pkg/agent/api"
)

// size is how many events are remembered.
const size = 4096

// Log has the last events. It is safe for concurrent use.
type Log struct {
	log   *slog.Logger
	count *prometheus.CounterVec

	mu     sync.Mutex
	events []api.Event
	seq    uint64
	more   chan struct{} // closed by the next event
}

// NewLog makes a Log whose events go to log, too. r takes the metrics.
func NewLog(log *slog.Logger, r prometheus.Registerer) *Log {
	l := &Log{log: log, more: make(chan struct{}), count: prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "underlay_events_total", Help: "What has happened on this node, by kind.",
	}, []string{"kind"})}
	for _, k := range api.EventKinds() {
		l.count.WithLabelValues(string(k)) // a rate needs its zero
	}
	r.MustRegister(l.count)
	// Sequence numbers grow over restarts, for clients that go on where they were.
	l.seq = uint64(time.Now().UnixMicro())
	return l
}

// Add adds an event, and sets its Seq and Time.
func (l *Log) Add(e api.Event) {
	l.mu.Lock()
	l.seq++
	e.Seq, e.Time = l.seq, time.Now().UTC()
	if len(l.events) == 2*size {
		l.events = append(make([]api.Event, 0, 2*size), l.events[size:]...)
	}
	l.events = append(l.events, e)
	close(l.more)
	l.more = make(chan struct{})
	l.mu.Unlock()
	l.count.WithLabelValues(string(e.Kind)).Inc()
	l.write(e)
}

// After returns the remembered events after a sequence number, the oldest first. more is closed when there is another one.
func (l *Log) After(seq uint64) (events []api.Event, more <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range l.events[max(0, len(l.events)-size):] {
		if e.Seq > seq {
			events = append(events, e)
		}
	}
	return events, l.more
}

func (l *Log) write(e api.Event) {
	level := slog.LevelInfo
	if slices.Contains([]api.EventKind{api.AddressConflict, api.BlockConflict, api.LeaseLost, api.PacketsSpoofed, api.BGPSessionLost, api.InvalidPolicy,
		api.OwnerRefused}, e.Kind) {
		level = slog.LevelWarn
	}
	attrs := []slog.Attr{slog.String("event", string(e.Kind))}
	for _, f := range [][2]string{{"network", e.Network}, {"container", e.Container}, {"ifname", e.IfName}, {"pool", e.Pool}, {"peer", string(e.Node)}} {
		if f[1] != "" {
			attrs = append(attrs, slog.String(f[0], f[1]))
		}
	}
	if e.Address.IsValid() {
		attrs = append(attrs, slog.String("address", e.Address.String()))
	}
	if e.Block.IsValid() {
		attrs = append(attrs, slog.String("block", e.Block.String()))
	}
	l.log.LogAttrs(context.Background(), level, e.Message, attrs...)
}
