package server

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"net/netip"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// Metrics serves the metrics, and nothing else, without TLS.
type Metrics struct {
	Listen   netip.AddrPort
	Registry *prometheus.Registry
	Log      *slog.Logger
}

// Serve serves until ctx ends. It tries again while another program has the port. It calls ready at once: addresses for containers are
// more important than metrics.
func (s Metrics) Serve(ctx context.Context, ready func()) error {
	ready()
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(s.Registry, promhttp.HandlerOpts{}))
	server := &http.Server{Handler: mux, ReadTimeout: requestTimeout, WriteTimeout: remoteTimeout, IdleTimeout: 2 * time.Minute, ErrorLog: slog.NewLogLogger(s.Log.Handler(), slog.LevelWarn)}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	event.Retry(ctx, s.Log, "metrics are not served", func(ctx context.Context, started func()) error {
		l, err := listenTCP(ctx, s.Listen)
		if err != nil {
			return fmt.Errorf("metricsListen: %w", err)
		}
		started()
		return server.Serve(l)
	})
	return nil
}

// metrics of the ledger, which is read for each scrape.
type metrics struct {
	ledger                               *ledger.Ledger
	state                                *state.Store
	usable, addresses, attachments, size *prometheus.Desc
}

func newMetrics(l *ledger.Ledger, s *state.Store) *metrics {
	desc := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc("underlay_"+name, help, labels, nil)
	}
	return &metrics{
		ledger:      l,
		state:       s,
		usable:      desc("ledger_usable", "1 if the ledger can be read."),
		addresses:   desc("addresses", "Addresses that are not free, by pool and state.", "pool", "state"),
		attachments: desc("attachments", "Attachments, by network.", "network"),
		size:        desc("ledger_bytes", "Size of the ledger's file."),
	}
}

// Describe implements prometheus.Collector.
func (m *metrics) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{m.usable, m.addresses, m.attachments, m.size} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (m *metrics) Collect(ch chan<- prometheus.Metric) {
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	// Prometheus waits ten seconds for all metrics.
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	addresses, err := m.ledger.Addresses(ctx)
	read, aerr := m.state.ReadLedger(ctx)
	info, ierr := m.ledger.Info(ctx)
	if err != nil || aerr != nil || ierr != nil {
		gauge(m.usable, 0)
		return
	}
	gauge(m.usable, 1)
	gauge(m.size, float64(info.Size))
	now, byState, byNetwork := time.Now(), map[[2]string]int{}, map[string]int{}
	for _, r := range addresses {
		if !r.Expired(now) {
			byState[[2]string{r.Pool, string(r.ShownState())}]++
		}
	}
	for _, a := range read.Ledger.Attachments {
		byNetwork[a.Attachment.Network]++
	}
	for k, n := range byState {
		gauge(m.addresses, float64(n), k[0], k[1])
	}
	for network, n := range byNetwork {
		gauge(m.attachments, float64(n), network)
	}
}
