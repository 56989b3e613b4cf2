package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// The pool and the network of routed containers. Each host holds blocks of the pool, to
// which the others have routes.
var (
	podPool = lab.Pool("pods", `mode: Routed,
		ipv4: {ranges: [{subnet: 10.5.0.0/16}]},
		ipv6: {ranges: [{subnet: "fd00:5::/64"}]}`)
	podNetwork = lab.Network("pods", "type: HostGW, ipam: {pool: pods}")
)

// podConf is the configuration of that network, the same on all hosts.
const podConf = `{"cniVersion": "1.1.0", "name": "pods", "type": "hostgw", "master": "eth1", "ipam": {"type": "underlay", "pool": "pods"}}`

// routePods creates the network, and a container on each host.
func (d *demo) routePods(ctx context.Context) (err error) {
	d.pods, err = d.spread(ctx, "Routed from host to host (network pods, type hostgw)", podPool, podNetwork, podConf, "p")
	return err
}

// spread creates a pool, a network that uses it, and a container on each host. The
// containers' names begin with name.
func (d *demo) spread(ctx context.Context, title, pool, network, conf, name string) (all []station, err error) {
	if err := d.apply(ctx, pool, network); err != nil {
		return nil, err
	}
	d.title("%s", title)
	for i, h := range d.hosts {
		s, err := d.attach(ctx, h, fmt.Sprint(name, i+1), conf)
		if err != nil {
			return nil, err
		}
		all = append(all, s)
		fmt.Fprintf(d.out, "  %s on %s has got %s and %s\n", s.name, h.Name, s.addrs[0], s.addrs[1])
	}
	return all, nil
}

// printRoutes prints the routes that the agents have created.
func (d *demo) printRoutes(ctx context.Context) error {
	// The other hosts create the routes shortly after the last ADD.
	for _, h := range d.hosts {
		for range 100 {
			const families = 2
			if out, err := h.Exec(ctx, d.underlayctl(h, "peer", "list")...); err != nil || strings.Count(out, "direct") >= families*(len(d.hosts)-1) {
				break
			}
			time.Sleep(50 * time.Millisecond)
		}
	}
	h := d.hosts[0]
	peers := d.underlayctl(h, "peer", "list")
	for _, argv := range [][]string{
		peers,
		{"ip", "route", "show", "proto", "141"},
		{"ip", "-6", "route", "show", "proto", "141"},
	} {
		out, err := h.Exec(ctx, argv...)
		if err != nil {
			return err
		}
		what, said := "Routes", strings.Join(argv, " ")
		if argv[0] != "ip" {
			what, said = "Peers", "underlayctl peer list"
		}
		d.title("%s of %s (%s)", what, h.Name, said)
		for line := range strings.Lines(out) {
			fmt.Fprint(d.out, "  ", line)
		}
	}
	return nil
}

// pingPods checks that all routed containers and all hosts reach each other.
func (d *demo) pingPods(ctx context.Context) error {
	return d.matrix(ctx, "Who of the routed reaches whom", append(d.hostStations(), d.pods...), func(station, station) bool { return true })
}

func (d *demo) hostStations() (hosts []station) {
	for _, s := range d.stations {
		if s.container == nil {
			hosts = append(hosts, s)
		}
	}
	return hosts
}
