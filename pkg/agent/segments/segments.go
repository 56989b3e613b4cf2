// Package segments is the agent's task that makes each VXLAN segment one L2 network over the nodes that have attachments in it. It keeps the
// devices that plugins have created, and the neighbour and FDB entries that lead to endpoints on this node and others.
//
//   - This node is in a segment while the ledger has an attachment of it. Its record in the datastore has the VTEPs.
//   - Endpoints on other nodes are the blocks of the pools that the segment's attachments have their addresses from. Packets to an
//     address that is in none of them go to all nodes of the segment.
//   - So do those to a virtual machine while it migrates.
//   - A changed block changes only its own entries, at a cost that does not depend on the size of the segment.
//   - While the datastore cannot be reached, the last entries stay. Without a datastore a segment is kept, and has no other nodes.
package segments

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/poolblocks"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// lockTimeout is how long the agent waits for the lock of a parent or a segment, which an ADD may hold.
const lockTimeout = 15 * time.Second

// Config of a Task. The fields up to Log are required.
type Config struct {
	Node     datastore.NodeID
	Hostname string
	Ledger   *ledger.Ledger
	Log      *slog.Logger
	// Registry takes the metrics; nil for none.
	Registry prometheus.Registerer
	// Netns is the network namespace, and has to stay open; nil means that of the process.
	Netns *netns.NS
}

// Task keeps the segments of this node; see the package comment.
type Task struct {
	Config
	host  *rtnl.Handle
	count prometheus.Gauge

	// mu is for Endpoints. Sync holds it, except while it waits for the locks of plugins.
	mu       sync.Mutex
	segments map[int]*segment // by VNI
}

// segment is one that this node has attachments in.
type segment struct {
	ledgerSegment
	device  vxlan.Segment // as it was created; zero if it was not
	maxMTU  int           // that the parent allowed then
	entries *vxlan.EntryReconciler
	// table is what entries has got; nil until it has. blocks says how far it has the blocks of each pool, and current that it has the nodes
	// and the own endpoints of the last Sync.
	table   *endpointTable
	blocks  map[string]poolblocks.View
	current bool
	status  api.Segment  // without endpoints
	vteps   []netip.Addr // of other nodes
	known   bool         // the nodes of the segment have been read from the datastore
	err     error
	// moreErrors is how many other entries the kernel refuses. They are not in err, which would change, and be logged, with each endpoint.
	moreErrors int
}

// New makes a Task.
func New(c Config) *Task {
	t := &Task{Config: c, segments: make(map[int]*segment),
		count: prometheus.NewGauge(prometheus.GaugeOpts{Name: "underlay_segments", Help: "VXLAN segments that this node has attachments in."})}
	if c.Registry != nil {
		c.Registry.MustRegister(t.count)
	}
	return t
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "segments", Failure: "segments are not complete", MinInterval: 5 * time.Millisecond,
		On: inputs | state.SegmentBlocks}
}

// inputs are the parts that segments depend on, but for blocks.
const inputs = state.Attachments | state.Interfaces | state.Networks | state.Nodes

// Start implements state.Starter.
func (t *Task) Start(context.Context, func()) (err error) {
	t.host, err = rtnl.OpenAt(t.Netns.Fd())
	return err
}

// Stop implements state.Stopper. The devices of segments stay.
func (t *Task) Stop(context.Context) error {
	for _, s := range t.segments {
		s.end()
	}
	t.host.Close()
	return nil
}

// Sync implements state.Task.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !now.Changed.Has(inputs|state.Resync) && t.syncBlocks(ctx, now.Cluster) {
		return out, nil // the last result stays
	}
	wants, mayBeUnused := segmentsOf(now.Ledger.Attachments), now.Changed.Has(state.Interfaces)
	for vni, s := range t.segments {
		if _, wanted := wants[vni]; !wanted {
			s.end()
			delete(t.segments, vni)
			mayBeUnused = true
			t.Log.Info("left segment", "vni", vni)
		}
	}
	var errs []error
	for _, vni := range slices.Sorted(maps.Keys(wants)) {
		s := t.segments[vni]
		if s == nil {
			s = &segment{}
			t.segments[vni] = s
			t.Log.Info("joined segment", "vni", vni, "parent", wants[vni].parent)
		}
		s.ledgerSegment = wants[vni]
		if s.err, s.moreErrors = t.ensureDevices(ctx, vni, s), 0; s.device.VNI != 0 {
			s.err = errors.Join(s.err, t.writeEntries(ctx, now.Cluster, vni, s, false))
		}
		if s.err != nil {
			errs = append(errs, fmt.Errorf("segment of VNI %d: %w", vni, s.err))
		}
		t.setStatus(now.Cluster, vni, s)
	}
	if mayBeUnused {
		errs = append(errs, t.deleteUnused(ctx, t.segments))
	}
	t.count.Set(float64(len(t.segments)))
	out.Segments = t.result()
	return out, errors.Join(errs...)
}

// syncBlocks is Sync after a change of nothing but blocks. It reports whether that was all: the segments were complete, and are.
func (t *Task) syncBlocks(ctx context.Context, c state.Cluster) bool {
	for vni, s := range t.segments {
		if s.err != nil || !s.current || t.writeEntries(ctx, c, vni, s, true) != nil {
			return false
		}
	}
	return true
}

func (t *Task) result() *state.Segments {
	out := &state.Segments{All: []api.Segment{}, VTEPs: []datastore.VTEP{}}
	a := &out.Allowed
	for _, vni := range slices.Sorted(maps.Keys(t.segments)) {
		s := t.segments[vni]
		out.All = append(out.All, s.status)
		if s.device.VNI != 0 {
			out.VTEPs = append(out.VTEPs, datastore.VTEP{VNI: vni, Address: s.device.Local, Port: s.device.Port})
		}
		if s.known {
			a.VNIs, a.Ports, a.VTEPs = append(a.VNIs, vni), append(a.Ports, uint16(s.port)), append(a.VTEPs, s.vteps...)
		}
	}
	slices.Sort(a.Ports)
	slices.SortFunc(a.VTEPs, netip.Addr.Compare)
	a.Ports, a.VTEPs = slices.Compact(a.Ports), slices.Compact(a.VTEPs)
	return out
}
