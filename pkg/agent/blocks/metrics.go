package blocks

import (
	"errors"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam/block"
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
const poolReporters = 3

var (
	poolUsable = prometheus.NewDesc("underlay_pool_usable_addresses", "Usable addresses of a cluster pool, within its quota.", []string{"pool"}, nil)
	poolFree   = prometheus.NewDesc("underlay_pool_free_addresses", "Free addresses of a cluster pool, within its quota.", []string{"pool"}, nil)
)

// poolMetrics reports the status of the cluster pools if this node is among the first by name.
type poolMetrics struct{ *Task }

// Describe implements prometheus.Collector.
func (m poolMetrics) Describe(ch chan<- *prometheus.Desc) { ch <- poolUsable; ch <- poolFree }

// Collect implements prometheus.Collector.
func (m poolMetrics) Collect(ch chan<- prometheus.Metric) {
	before := 0
	for _, n := range m.cluster().Nodes {
		if n.Name < string(m.Node) {
			before++
		}
	}
	if before >= poolReporters {
		return
	}
	for _, p := range m.cluster().Pools {
		if p.Status.Usable > 0 { // else the leader has not written it yet
			ch <- prometheus.MustNewConstMetric(poolUsable, prometheus.GaugeValue, float64(p.Status.Usable), p.Name)
			ch <- prometheus.MustNewConstMetric(poolFree, prometheus.GaugeValue, float64(p.Status.Free), p.Name)
		}
	}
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
