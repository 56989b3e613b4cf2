package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"text/tabwriter"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/agent/api"
)

// The pool and the network of containers on hosts in different subnets.
var (
	widePool = lab.Pool("wide", `mode: Routed,
		ipv4: {ranges: [{subnet: 10.6.0.0/16}]},
		ipv6: {ranges: [{subnet: "fd00:6::/64"}]}`)
	wideNetwork = lab.Network("wide", "type: VXLAN, ipam: {pool: wide}, vxlan: {vni: 6, directRouting: true}")
)

// wideConf is the configuration of that network, the same on all hosts.
const wideConf = `{"cniVersion": "1.1.0", "name": "wide", "plugins": [
	{"type": "hostgw", "master": "eth1", "ipam": {"type": "underlay", "pool": "wide"}},
	{"type": "vxlan", "mode": "routed"}]}`

// joinFar adds a host with an agent on a second L2 segment, behind a router.
func (d *demo) joinFar(ctx context.Context) error {
	d.title("A fourth host, h4, on another segment (198.51.100.0/24) behind a router")
	if err := d.hosts[0].Lab().AddRouter(ctx); err != nil {
		return err
	}
	for _, h := range d.hosts {
		if err := h.Route(ctx, lab.Near); err != nil {
			return err
		}
	}
	h, err := d.hosts[0].Lab().AddHost(ctx, "h4")
	if err != nil {
		return err
	}
	if err := errors.Join(h.Move(ctx, lab.Far, 4), h.MakeLedger(ctx)); err != nil {
		return err
	}
	d.hosts = append(d.hosts, h)
	return d.startAgents(ctx)
}

// overlayPods creates the network, and a container on each host.
func (d *demo) overlayPods(ctx context.Context) (err error) {
	d.wide, err = d.spread(ctx, "Routed over both segments (network wide, type vxlan with directRouting)", widePool, wideNetwork, wideConf, "w")
	return err
}

// printWays prints which hosts reach each other directly, and which through VXLAN.
func (d *demo) printWays(ctx context.Context) error {
	ways := map[string]map[string]api.PeerState{}
	for end := time.Now().Add(10 * time.Second); ; time.Sleep(50 * time.Millisecond) {
		settled := true
		for _, h := range d.hosts {
			way, err := wayOf(ctx, h)
			if err != nil {
				return err
			}
			ways[h.Name] = way
			for _, other := range d.hosts {
				want := api.PeerDirect
				if (h == d.hosts[3]) != (other == d.hosts[3]) {
					want = api.PeerVXLAN
				}
				settled = settled && (h == other || way[other.Name] == want)
			}
		}
		if settled {
			break
		}
		if time.Now().After(end) {
			return fmt.Errorf("unexpected paths between the hosts: %v", ways)
		}
	}
	d.title("Which way (underlayctl peer list --network wide, on each host)")
	w := tabwriter.NewWriter(d.out, 0, 0, 3, ' ', 0)
	fmt.Fprint(w, "  ")
	for _, h := range d.hosts {
		fmt.Fprint(w, "\t", h.Name)
	}
	fmt.Fprintln(w)
	for _, name := range slices.Sorted(maps.Keys(ways)) {
		fmt.Fprint(w, "  ", name)
		for _, h := range d.hosts {
			way := string(ways[name][h.Name])
			if h.Name == name {
				way = "."
			}
			fmt.Fprint(w, "\t", way)
		}
		fmt.Fprintln(w)
	}
	return w.Flush()
}

// wayOf returns how a host reaches each other host's containers, if it is the same for
// both address families.
func wayOf(ctx context.Context, h *lab.Host) (map[string]api.PeerState, error) {
	c := api.NewClient(h.RunDir)
	defer c.Close()
	peers, err := c.Peers(ctx, "wide")
	ways := map[string][]api.PeerState{}
	for _, p := range peers {
		ways[string(p.Node)] = append(ways[string(p.Node)], p.State)
	}
	out := map[string]api.PeerState{}
	for name, states := range ways {
		out[name] = api.PeerPending
		if len(states) == 2 && states[0] == states[1] {
			out[name] = states[0]
		}
	}
	return out, err
}

// pingWide checks that all of them reach each other.
func (d *demo) pingWide(ctx context.Context) error {
	return d.matrix(ctx, "Who of both segments reaches whom", d.wide, func(station, station) bool { return true })
}
