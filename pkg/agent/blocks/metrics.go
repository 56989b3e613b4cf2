package blocks

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

type metrics struct{ syncs, claims, events *prometheus.CounterVec }

func newMetrics(r prometheus.Registerer) metrics {
	counter := func(name, help, label string) *prometheus.CounterVec {
		c := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "underlay_" + name, Help: help}, []string{label})
		if r != nil {
			r.MustRegister(c)
		}
		return c
	}
	m := metrics{
		syncs:  counter("datastore_syncs_total", "Comparisons of a pool's blocks with the datastore, by result.", "result"),
		claims: counter("block_requests_total", "Claims of a block for an ADD that found no address on the node, by result.", "result"),
		events: counter("block_events_total", "Blocks claimed and released by this node, and conflicts about them.", "event"),
	}
	for _, c := range []*prometheus.CounterVec{m.syncs, m.claims} {
		c.WithLabelValues("ok") // a rate needs its zero
		c.WithLabelValues("error")
	}
	m.claims.WithLabelValues("full")
	return m
}

// poolReporters is the number of nodes that report the metrics of pools: several, since one may be off.
// drawnReporters is their mean number if they are drawn by lot; none is drawn in one cluster of nine million.
const poolReporters, drawnReporters = 3, 16

var (
	poolUsable = prometheus.NewDesc("underlay_pool_usable_addresses", "Usable addresses of a cluster pool, within its quota.", []string{"pool"}, nil)
	poolFree   = prometheus.NewDesc("underlay_pool_free_addresses", "Free addresses of a cluster pool, within its quota.", []string{"pool"}, nil)
)

// poolMetrics reports the status of the cluster pools if isReporter says so.
type poolMetrics struct{ *Task }

// Describe implements prometheus.Collector.
func (m poolMetrics) Describe(ch chan<- *prometheus.Desc) { ch <- poolUsable; ch <- poolFree }

// Collect implements prometheus.Collector.
func (m poolMetrics) Collect(ch chan<- prometheus.Metric) {
	if !isReporter(m.cluster(), m.Node) {
		return
	}
	for _, p := range m.cluster().Pools {
		if p.Status.Usable > 0 { // else the leader has not written it yet
			ch <- prometheus.MustNewConstMetric(poolUsable, prometheus.GaugeValue, float64(p.Status.Usable), p.Name)
			ch <- prometheus.MustNewConstMetric(poolFree, prometheus.GaugeValue, float64(p.Status.Free), p.Name)
		}
	}
}

// isReporter reports whether a node is among the first by name. A node that does not know the others draws a lot instead.
func isReporter(c state.Cluster, node datastore.NodeID) bool {
	if c.OwnNodeOnly {
		var nodes uint64
		for _, n := range c.Networks {
			nodes = max(nodes, uint64(n.Status.Nodes))
		}
		lot := sha256.Sum256([]byte(node))
		return uint64(binary.BigEndian.Uint32(lot[:]))*nodes>>32 < drawnReporters
	}
	return len(c.Nodes) <= poolReporters || string(node) < c.Nodes[poolReporters].Name
}

func result(err error) string {
	var full *block.ClusterExhaustedError
	switch {
	case err == nil:
		return "ok"
	case errors.As(err, &full):
		return "full"
	}
	return "error"
}
