package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/e2e/bench/path"
	"github.com/underlay-cni/underlay/e2e/bench/peers"
)

// peers measures how fast the routes and entries for many peers are created.
func (b *bench) peers(ctx context.Context) error {
	for _, row := range peers.Rows(b.scale) {
		b.report.Series = append(b.report.Series, &Series{Section: row.Section, Variant: row.Variant, Verb: row.What})
	}
	return peers.Measure(ctx, peers.Config{
		Namespace: b.stage.namespace,
		Rounds:    max(1, b.rounds/24),
		Full:      b.scale,
		Record: func(row peers.Row, took time.Duration) {
			b.report.record(row.Section, row.Variant, row.What, took)
		},
	})
}

// judgeNetwork compares the measurements with the budgets of peers and paths.
func (r *Report) judgeNetwork(judge func(what string, limit float64, atLeast bool, measured float64)) {
	if s := r.find(peers.Routes, peers.Ours, peers.All); s != nil {
		judge("5,000 peers from cold: seconds until their routes are there", 1, false, s.MedianMS/1000)
		bad := r.find(peers.Routes, peers.Ours, peers.AFifthBad)
		judge("5,000 peers from cold, 1 in 5 bad: x all good", 1.2, false, bad.MedianMS/s.MedianMS)
	}
	if s := r.find(peers.Overlay, peers.Ours, peers.All); s != nil {
		judge("5,000 peers from cold by VXLAN: seconds until their 15,000 objects are there", 0.6, false, s.MedianMS/1000)
	}
	if s := r.find(peers.Tenant, peers.Ours, peers.Endpoints); s != nil {
		judge("5,000 endpoints of a segment from cold: seconds until their 15,000 entries are there", 0.6, false, s.MedianMS/1000)
	}
	for _, back := range []struct{ section, what string }{
		{peers.Routes, peers.RouteBack}, {peers.Overlay, peers.NeighBack}, {peers.Overlay, peers.FDBBack},
	} {
		if s := r.find(back.section, peers.Ours, back.what); s != nil {
			judge(back.what+": seconds until it is back, the longest", 1, false, quantile(s.times, 1).Seconds())
		}
	}
	for _, way := range r.Paths {
		if limit, ok := guardBudgets[way.Variant]; ok {
			judge(way.Variant+": throughput x "+way.Beside, limit, true, way.Throughput.Median)
		}
		if way.limit > 0 {
			judge(fmt.Sprintf("%s: throughput x %s, lower bound", way.Variant, way.Beside), way.limit, true, way.Throughput.Low)
			judge(fmt.Sprintf("%s: round trips a second x %s, lower bound", way.Variant, way.Beside), way.limit, true, way.RoundTrips.Low)
		}
	}
}

// guardBudgets are limits for throughput, relative to the variant beside.
var guardBudgets = map[string]float64{path.MacvlanGuard: 0.95, path.MacvlanGuardRules: 0.95, path.MacvlanGuardManyRules: 0.95}

// Path is a packet path, measured with all work on one processor.
type Path struct {
	Section   string  `json:"section"`
	Variant   string  `json:"variant"`
	Gigabits  float64 `json:"gigabitsPerSecond"`
	RoundTrip float64 `json:"roundTripUs"`
	// Beside is the path to compare with, in pairs, if there is one.
	Beside     string     `json:"beside,omitempty"`
	Throughput path.Ratio `json:"throughput,omitzero"`
	RoundTrips path.Ratio `json:"roundTripsPerSecond,omitzero"`
	// Connections are new TCP connections, one after the other.
	Connections path.Ratio `json:"connectionsPerSecond,omitzero"`

	limit float64 // budget for the lower bounds of the ratios; 0 for none
}

// path measures the packet paths.
func (b *bench) path(ctx context.Context) error {
	return b.paths(ctx, sectionPath, max(1, b.rounds/10), []Path{
		{Variant: path.Macvlan, Beside: path.MacvlanByHand, limit: 0.95},
		{Variant: path.MacvlanByHand},
		{Variant: path.Hostgw, Beside: path.ByHand, limit: 0.95},
		{Variant: path.HostgwAlone, Beside: path.ByHand},
		{Variant: path.ByHand},
		{Variant: path.Again, Beside: path.ByHand},
		{Variant: path.HostgwBridge, Beside: path.Reference, limit: 0.95},
		{Variant: path.Reference, Beside: path.ByHand},
		{Variant: path.VXLAN, Beside: path.VXLANByHand, limit: 0.95},
		{Variant: path.VXLANByHand},
	})
}

// guard compares guarded containers with macvlans: their ADD, and their packet path.
func (b *bench) guard(ctx context.Context) error {
	variants := make([]variant, 2)
	for i, name := range []string{path.Macvlan, path.MacvlanGuard} {
		var err error
		conf := object{"type": "macvlan", "mode": "bridge", "guard": name == path.MacvlanGuard}
		if variants[i], err = b.network(conf, "guard", name, b.bin, "underlay", ipv4); err != nil {
			return err
		}
	}
	if err := b.alternate(ctx, sectionGuardADD, max(1, b.rounds/4), variants); err != nil {
		return err
	}
	return b.paths(ctx, sectionGuard, max(1, b.rounds/16), []Path{
		{Variant: path.MacvlanGuard, Beside: path.Macvlan},
		{Variant: path.Macvlan},
		{Variant: path.MacvlanGuardRules, Beside: path.MacvlanNftables},
		{Variant: path.MacvlanGuardManyRules, Beside: path.MacvlanGuardRules},
		{Variant: path.MacvlanNftables},
	})
}

// ipvlanPath measures the packet path of ipvlan.
func (b *bench) ipvlanPath(ctx context.Context) error {
	return b.paths(ctx, sectionIpvlanPath, max(1, b.rounds/24), []Path{
		{Variant: path.Ipvlan, Beside: path.IpvlanByHand, limit: 0.95},
		{Variant: path.IpvlanByHand},
	})
}

func (b *bench) paths(ctx context.Context, section string, rounds int, ways []Path) error {
	var variants []string
	for _, way := range ways {
		variants = append(variants, way.Variant)
	}
	// Higher values are better for both.
	gigabits, trips, connections := make(map[string][]float64), make(map[string][]float64), make(map[string][]float64)
	err := path.Measure(ctx, path.Config{
		Bin: b.bin, Reference: referenceDir(b.scratch), Variants: variants, Rounds: rounds,
		Record: func(variant string, s path.Sample) {
			gigabits[variant] = append(gigabits[variant], s.Gigabits)
			trips[variant] = append(trips[variant], 1/s.RoundTrip.Seconds())
			connections[variant] = append(connections[variant], 1/s.Connection.Seconds())
		},
	})
	if err != nil {
		return err
	}
	for _, way := range ways {
		way.Section = section
		way.Gigabits, way.RoundTrip = middle(gigabits[way.Variant]), 1e6/middle(trips[way.Variant])
		if way.Beside != "" {
			var errs [3]error
			way.Throughput, errs[0] = path.Compare(gigabits[way.Variant], gigabits[way.Beside])
			way.RoundTrips, errs[1] = path.Compare(trips[way.Variant], trips[way.Beside])
			way.Connections, errs[2] = path.Compare(connections[way.Variant], connections[way.Beside])
			if err := errors.Join(errs[:]...); err != nil {
				return err
			}
		}
		b.report.Paths = append(b.report.Paths, way)
	}
	return nil
}

// middle returns the median, or the lower of the two middle values.
func middle(values []float64) float64 {
	return slices.Sorted(slices.Values(values))[(len(values)-1)/2]
}
