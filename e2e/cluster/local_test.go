package cluster_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// These tests run plugins on a node whose agent is down. The ledger already knows the
// cluster pool and the blocks that the node holds.

const redUID = "6a4f2f0e-3f0f-4c49-9a3e-1f1d5f6a7b01"

// red is the specification of a pool of eight addresses of each family, in blocks of four.
const red = `blockSize: {ipv4: 30, ipv6: 126}, routes: [{dst: 198.51.100.0/24}, {dst: "2001:db8:1::/48"}],
	ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.8, end: 192.0.2.15, gateway: 192.0.2.1}]},
	ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::8", end: "2001:db8::f", gateway: "2001:db8::1"}]}`

// The blocks of red, for two nodes.
var (
	halfRed  = []string{"192.0.2.8/30", "2001:db8::8/126"}
	otherRed = []string{"192.0.2.12/30", "2001:db8::c/126"}
)

// onRed returns an IPAM configuration with the pool red.
func onRed(more string) e2etest.Keys { return e2etest.IPAMKeys(`"pool": "red"` + more) }

// own writes a pool and the node's blocks of it to the host's ledger, as the agent does.
func own(t *testing.T, h *lab.Host, spec string, blocks ...string) {
	t.Helper()
	p := datastoretest.Pool("red", spec)
	p.UID = redUID
	loaded, err := p.IPAM()
	if err != nil {
		t.Fatal(err)
	}
	l := e2etest.LedgerOf(h)
	if err := l.SetPools(t.Context(), []ipam.Pool{loaded}); err != nil {
		t.Fatal(err)
	}
	for _, b := range blocks {
		if err := l.AddBlock(t.Context(), redUID, netip.MustParsePrefix(b), 1, ""); err != nil {
			t.Fatal(err)
		}
	}
}

// TestCluster: two nodes allocate all addresses of their own blocks, with the pool's
// routes, and release them.
func TestCluster(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	own(t, b.H1, red, halfRed...)
	own(t, b.H2, red, otherRed...)
	conf := e2etest.Conf(t, b.H1, onRed(""))
	var as []*e2etest.Attachment
	for i := range 4 {
		as = append(as, e2etest.Attach(t, b.H1, fmt.Sprint("c", i), conf))
	}
	other := e2etest.Attach(t, b.H2, "c", conf)
	e2etest.PingBoth(t, as[0].Station, other.Station)
	if got := []string{as[3].Addrs[0].String(), other.Addrs[0].String()}; !slices.Equal(got, []string{"192.0.2.11", "192.0.2.12"}) {
		t.Errorf("last address of the first node, first of the second: %v", got)
	}
	for _, a := range append(as, other) {
		e2etest.WantOK(t, "CHECK of "+a.ID, a.CNI.Check(t.Context(), conf, a.Runtime))
		if routes := e2etest.Exec(t, a.Namespace, "ip", "route"); !strings.Contains(routes, "198.51.100.0/24 via 192.0.2.1 ") {
			t.Errorf("routes of %s:\n%s", a.ID, routes)
		}
	}
	result, err := as[0].CNI.Add(t.Context(), conf, as[0].Runtime)
	if err != nil {
		t.Fatal(err)
	}
	wantRoutes(t, result, "198.51.100.0/24", "2001:db8:1::/48")

	full := []string{`"red"`, "192.0.2.8-192.0.2.15", "of 8 usable, 4 are in blocks of this node, 4 are allocated", "no agent answers on this node"}
	n, rt := e2etest.NewContainer(t, b.H1, "late")
	calls := b.H1.CNI(e2etest.Ours)
	before := e2etest.StateOf(t, b.H1, n)
	_, err = calls.Add(t.Context(), conf, rt)
	e2etest.WantError(t, err, e2etest.CodeTryAgain, full...)
	e2etest.WantState(t, before, e2etest.StateOf(t, b.H1, n))
	e2etest.WantOK(t, "STATUS", calls.Status(t.Context(), conf))

	as[1].Del()
	if held := e2etest.ReadRecords(t, b.H1).Held(); len(held) != 3 {
		t.Errorf("held after a DEL: %v", held)
	}
	if _, err := calls.Add(t.Context(), conf, rt); err != nil {
		t.Fatalf("ADD after a DEL: %v", err)
	}
	e2etest.Exec(t, as[0].Namespace, "ip", "addr", "flush", "dev", "eth0")
	e2etest.WantError(t, as[0].CNI.Check(t.Context(), conf, as[0].Runtime), e2etest.CodeCheck, "192.0.2.8/24")
	// libcni would send DELs itself before GC, so the test passes the list of valid
	// attachments directly.
	collect := e2etest.Conf(t, b.H1, e2etest.Keys{"ipam": onRed("")["ipam"], "cni.dev/valid-attachments": []types.GCAttachment{{ContainerID: rt.ContainerID, IfName: rt.IfName}}})
	_, err = e2etest.Call{Verb: "GC"}.Run(t, b.H1, collect)
	e2etest.WantOK(t, "GC", err)
	if held := e2etest.ReadRecords(t, b.H1).Held(); len(held) != 1 || len(held[rt.ContainerID]) != 2 {
		t.Errorf("held after GC: %v", held)
	}
	e2etest.WantNoLink(t, as[0].Namespace)
	e2etest.WantError(t, as[2].CNI.Check(t.Context(), conf, as[2].Runtime), e2etest.CodeCheck, "eth0")
	e2etest.WantOK(t, "DEL", calls.Del(t.Context(), conf, rt))
	e2etest.WantNothingHeld(t, b.H1)
	for range 2 {
		e2etest.WantOK(t, "DEL", as[0].CNI.Del(t.Context(), conf, as[0].Runtime))
	}
}

func wantRoutes(t *testing.T, result *current.Result, want ...string) {
	t.Helper()
	var got []string
	for _, r := range result.Routes {
		got = append(got, r.Dst.String())
	}
	if !slices.Equal(got, want) {
		t.Errorf("routes %v, want %v", got, want)
	}
}

// TestClusterRefused: errors explain why a node has no address for a container.
func TestClusterRefused(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name  string
		ipam  e2etest.Keys
		make  func(t *testing.T, h *lab.Host)
		code  uint // of ADD
		texts []string
		well  bool // STATUS succeeds
	}{
		{name: "new ledger", ipam: onRed(""), code: e2etest.CodeTryAgain, texts: []string{`pool "red" is not known on this node`, "underlayctl pool list"}},
		{name: "unknown pool", ipam: e2etest.IPAMKeys(`"pool": "blue"`), code: e2etest.CodeTryAgain, texts: []string{`pool "blue" is not known on this node`, "underlayctl pool list"},
			make: func(t *testing.T, h *lab.Host) { own(t, h, red, halfRed...) }},
		{name: "no block", ipam: onRed(""), code: e2etest.CodeTryAgain, texts: []string{`"red"`, "of 8 usable, 0 are in blocks of this node"}, well: true,
			make: func(t *testing.T, h *lab.Host) { own(t, h, red) }},
		// Only the ledger knows the pool's routes, and STATUS does not allocate.
		{name: "other routes", ipam: onRed(`, "routes": [{"dst": "203.0.113.0/24"}]`), code: e2etest.CodeConfig, well: true,
			texts: []string{"ipam.routes", "203.0.113.0/24", "198.51.100.0/24"},
			make:  func(t *testing.T, h *lab.Host) { own(t, h, red, halfRed...) }},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			if test.make != nil {
				test.make(t, h)
			}
			conf := e2etest.Conf(t, h, test.ipam)
			_, err := e2etest.Call{Verb: "STATUS"}.Run(t, h, conf)
			if test.well {
				e2etest.WantOK(t, "STATUS", err)
			} else {
				e2etest.WantError(t, err, e2etest.CodeStatus, test.texts...)
			}
			n, rt := e2etest.NewContainer(t, h, "c1")
			_, err = e2etest.Call{Verb: "ADD", Runtime: rt}.Run(t, h, conf)
			e2etest.WantError(t, err, test.code, test.texts...)
			e2etest.WantNoLink(t, n)
			e2etest.WantNothingHeld(t, h)
			_, err = e2etest.Call{Verb: "DEL", Runtime: rt}.Run(t, h, conf)
			e2etest.WantOK(t, "DEL", err)
		})
	}
}

// If another machine uses an address of the pool, ADD tries the next one.
func TestClusterConflict(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	own(t, b.H1, red, halfRed...)
	for _, a := range []string{"192.0.2.8/24", "192.0.2.9/24"} {
		e2etest.Exec(t, b.H2.Namespace, "ip", "addr", "add", a, "dev", lab.Parent)
	}
	a := e2etest.Attach(t, b.H1, "c1", e2etest.Conf(t, b.H1, e2etest.Merged(onRed(""), e2etest.Keys{"conflictDetection": "thorough"})))
	if a.Addrs[0].String() != "192.0.2.10" {
		t.Errorf("got %v", a.Addrs)
	}
	var quarantined []string
	for _, r := range e2etest.ReadRecords(t, b.H1).Addresses {
		if r.State == ipam.Quarantined && r.PoolUID == redUID {
			quarantined = append(quarantined, r.Address.Addr().String())
		}
	}
	if !slices.Equal(quarantined, []string{"192.0.2.8", "192.0.2.9"}) {
		t.Errorf("in quarantine: %v", quarantined)
	}
	a.Del()
}

// The IPAM plugin works the same for the main plugins of other projects.
func TestClusterIPAM(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	own(t, h, red, halfRed...)
	conf := e2etest.Keys{"type": "ptp", "ipam": onRed("")["ipam"]}
	_, rt := e2etest.NewContainer(t, h, "c1")
	calls := h.CNI(e2etest.Reference, e2etest.Ours)
	result, err := calls.Add(t.Context(), e2etest.Conf(t, h, conf), rt)
	if err != nil {
		t.Fatal(err)
	}
	wantRoutes(t, result, "198.51.100.0/24", "2001:db8:1::/48")
	if held := e2etest.ReadRecords(t, h).Held()[rt.ContainerID]; !slices.Equal(held, []string{"192.0.2.8", "2001:db8::8"}) {
		t.Errorf("held: %v", held)
	}
	e2etest.WantOK(t, "CHECK", calls.Check(t.Context(), e2etest.Conf(t, h, conf), rt))
	_, err = e2etest.Call{Verb: "STATUS", Plugin: "underlay"}.Run(t, h, e2etest.Conf(t, h, conf))
	e2etest.WantOK(t, "STATUS", err)
	e2etest.WantOK(t, "DEL", calls.Del(t.Context(), e2etest.Conf(t, h, conf), rt))
	e2etest.WantNothingHeld(t, h)
	_, err = e2etest.Call{Verb: "STATUS", Plugin: "underlay"}.Run(t, h, e2etest.Conf(t, h, e2etest.Keys{"type": "ptp", "ipam": e2etest.IPAMKeys(`"pool": "blue"`)["ipam"]}))
	e2etest.WantError(t, err, e2etest.CodeStatus, `"blue"`)
}
