package crash_test

import (
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// crashCase is a configuration whose ADD or DEL is killed at every step.
type crashCase struct {
	name  string
	verbs []string
	keys  e2etest.Keys
	// chain is a chain of plugins that replaces keys, unless it is nil.
	chain []e2etest.Keys
	// host prepares the host.
	host func(*testing.T, *lab.Host)
	// prepare runs right before the call that is killed, and repair after it.
	prepare, repair func(*crash)
	// fails means that the call fails if it is not killed.
	fails bool
	// alone means that the parent accepts no second child.
	alone bool
	// thorough runs all recoveries after each step, instead of one of them in turn.
	thorough bool
	// foreign means that host-local allocates the addresses, so the ledger has no
	// attachment.
	foreign bool
}

// TestCrashEveryStep: the next call cleans up what a killed plugin left. That is the same
// ADD again, a DEL, or a GC if the runtime has forgotten the container.
func TestCrashEveryStep(t *testing.T) {
	t.Parallel()
	both, onlyADD := []string{"ADD", "DEL"}, []string{"ADD"}
	tests := []crashCase{
		{name: "dual-stack", verbs: both, thorough: true, keys: e2etest.Keys{"conflictDetection": "fast"}},
		{name: "hostAccess", verbs: both, keys: e2etest.Keys{"mode": "bridge", "hostAccess": true}},
		{name: "passthru", verbs: both, keys: e2etest.Keys{"mode": "passthru", "mac": "02:00:00:00:00:07"}, alone: true},
		{name: "hostgw", verbs: both, thorough: true, keys: e2etest.Keys{"type": "hostgw", "ipMasq": true, "ipam": routedRanges}},
		{name: "hostgw on a bridge", verbs: both, keys: e2etest.Keys{"type": "hostgw", "bridge": "ul0", "ipam": routedRanges}},
		{name: "segment", verbs: both, thorough: true, chain: []e2etest.Keys{e2etest.SegmentKeys(5001, nil), {"type": "macvlan", "mode": "bridge", "ipam": lanRanges}}},
		{name: "overlay", verbs: both, host: func(t *testing.T, h *lab.Host) { e2etest.AddUplink(t, h, "pods", 1, 1430) },
			chain: []e2etest.Keys{{"type": "hostgw", "ipam": routedRanges}, e2etest.OverlayKeys(nil)}},
		{name: "host-local", verbs: both, foreign: true, keys: e2etest.Keys{"ipam": json.RawMessage(`{"type": "host-local", "ranges": [
			[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.19"}],
			[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::10", "rangeEnd": "2001:db8::19"}]]}`)}},
		{name: "rolled back", verbs: onlyADD, keys: e2etest.Keys{"hostAccess": true}, fails: true, prepare: (*crash).breakRoutes, repair: (*crash).repairRoutes},
		{name: "repeated", verbs: onlyADD, prepare: func(c *crash) { c.Add() }},
		{name: "no ledger yet", verbs: onlyADD, prepare: (*crash).forgetLedger},
		{name: "ledger damaged", verbs: both, prepare: func(c *crash) { e2etest.DamageLedger(c.T, c.h) }},
	}
	var kills tally
	var rows, ran atomic.Int32
	t.Run("at", func(t *testing.T) {
		for _, test := range tests {
			for _, verb := range test.verbs {
				rows.Add(1)
				t.Run(verb+" "+test.name, func(t *testing.T) {
					t.Parallel()
					ran.Add(1)
					everyStep(t, test, verb, &kills)
				})
			}
		}
	})
	t.Logf("killed at %s", &kills)
	if ran.Load() == rows.Load() { // -run may have selected some
		kills.wantEveryPoint(t)
	}
}

// lanRanges are those of a segment, whose hosts have other subnets.
var lanRanges = json.RawMessage(`{"type": "underlay", "ranges": [[{"subnet": "10.7.0.0/28"}], [{"subnet": "fd07::/112"}]]}`)

// routedRanges do not overlap with the subnet of the hosts.
var routedRanges = json.RawMessage(`{"type": "underlay", "ranges": [[{"subnet": "10.5.1.0/28"}], [{"subnet": "fd05::/112"}]]}`)

func everyStep(t *testing.T, test crashCase, verb string, kills *tally) {
	c := newCrash(t, test)
	c.begin(verb)
	points := faults(t, c.h, verb, c.Conf, c.Runtime, c.fails)
	if c.chain != nil { // each plugin numbers its own failpoints
		points = slices.DeleteFunc(points, func(f fault) bool { return f.at != f.point })
	}
	c.end()
	c.Del()
	possible := slices.DeleteFunc(slices.Clone(recoveries), func(r recovery) bool { return r.needsRoom && c.alone })
	for i, f := range points {
		after := possible
		if !test.thorough {
			after = possible[i%len(possible):][:1]
		}
		for _, recovery := range after {
			passed := t.Run(f.String()+"/"+recovery.name, func(t *testing.T) {
				c.T, c.neighbour.T = t, t
				c.begin(verb)
				if _, err := e2etest.CallWith(t.Context(), c.h, e2etest.Faulty(t), f.env(), verb, c.Conf, c.Runtime); !killed(err) {
					t.Fatalf("%s was not killed: %v", verb, err)
				}
				kills.add(f)
				c.end()
				e2etest.WantSoundLedger(t, c.h)
				if !c.foreign || verb != "DEL" { // foreign IPAM plugins release before the link is deleted, because dhcp needs the link
					c.wantRecorded()
				}
				recovery.run(c)
				if held := c.allocated(); len(held) > 0 {
					t.Errorf("still allocated: %v", held)
				}
				e2etest.WantNothing(t, c.h, c.before, c.Namespace, c.neighbour.Namespace)
				if c.keys["type"] == "hostgw" {
					e2etest.WantNoRules(t, c.h)
				}
			})
			if !passed {
				c = newCrash(t, test) // the remains on this host would fail the other steps
			}
		}
	}
}

// recovery is what a runtime may do after a killed call.
type recovery struct {
	name      string
	needsRoom bool
	run       func(*crash)
}

var recoveries = []recovery{
	{name: "ADD again", run: (*crash).addAgain},
	{name: "DEL", run: func(c *crash) { c.Del() }},
	{name: "DEL after ADDs of others", run: (*crash).delAfterOthers, needsRoom: true},
	{name: "GC", run: (*crash).collect},
}

// crash is a host with two containers. The calls of the first one are killed.
type crash struct {
	*e2etest.Attachment
	crashCase
	h         *lab.Host
	neighbour *e2etest.Attachment
	before    []lab.Link // the host's links before the test
}

func newCrash(t *testing.T, test crashCase) *crash {
	t.Helper()
	c := &crash{crashCase: test, h: e2etest.OneHost(t)}
	if test.host != nil {
		test.host(t, c.h)
	}
	c.before = e2etest.HostLinks(t, c.h)
	conf := e2etest.Conf(t, c.h, test.keys)
	if test.chain != nil {
		conf = e2etest.Chain(t, "lan", test.chain...)
	}
	detached := func(name string) *e2etest.Attachment {
		a := &e2etest.Attachment{T: t, CNI: c.h.CNI(e2etest.Ours, e2etest.Reference), Conf: conf}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, c.h, name)
		return a
	}
	c.Attachment, c.neighbour = detached("c1"), detached("c2")
	c.Add() // creates the ledger
	c.Del()
	return c
}

// begin prepares the container for the verb, and end cleans up after it.
func (c *crash) begin(verb string) {
	c.T.Helper()
	if verb == "DEL" {
		c.Add()
	}
	if c.prepare != nil {
		c.prepare(c)
	}
}

func (c *crash) end() {
	if c.repair != nil {
		c.repair(c)
	}
}

// breakRoutes makes ADD fail after the link has its addresses.
func (c *crash) breakRoutes() {
	c.Conf = strings.Replace(c.Conf, `"ranges":`, `"routes": [{"dst": "198.51.100.0/24", "gw": "203.0.113.1"}], "ranges":`, 1)
}

func (c *crash) repairRoutes() { c.Conf = c.neighbour.Conf }

func (c *crash) forgetLedger() { e2etest.WantOK(c.T, "forget the ledger", os.RemoveAll(c.h.RunDir)) }

func (c *crash) addAgain() {
	c.T.Helper()
	if c.foreign {
		c.Del() // host-local refuses a container that it knows, and that error leaves an existing link in place
	}
	c.Add()
	e2etest.WantOK(c.T, "CHECK", c.CNI.Check(c.T.Context(), c.Conf, c.Runtime))
	c.wantRecorded()
	if c.keys["hostAccess"] == true {
		e2etest.Reaches(c.T, e2etest.HostStation(c.T, c.h), c.Station)
	}
	if !c.alone {
		c.addNeighbour()
		c.neighbour.Del()
	}
	c.Del()
}

// delAfterOthers checks that the remains do not disturb another container until the DEL.
func (c *crash) delAfterOthers() {
	c.T.Helper()
	c.addNeighbour()
	c.Del()
	c.neighbour.Del()
}

// addNeighbour attaches another container and checks that it shares no address with the
// victim.
func (c *crash) addNeighbour() {
	c.T.Helper()
	c.neighbour.Add()
	held := c.allocated()
	for _, addr := range e2etest.Strings(c.neighbour.Addrs) {
		if slices.Contains(held, addr) {
			c.T.Errorf("the neighbour has %s, too", addr)
		}
	}
	c.wantRecorded()
}

// collect runs a GC without any valid attachment.
func (c *crash) collect() {
	c.T.Helper()
	plugins := c.chain
	if plugins == nil {
		plugins = []e2etest.Keys{c.keys}
	}
	for _, plugin := range plugins {
		conf := e2etest.Keys{"cni.dev/valid-attachments": []string{}}
		maps.Copy(conf, plugin)
		kind, _ := plugin["type"].(string) // "" is macvlan
		if kind == "vxlan" {
			conf = e2etest.Merged(e2etest.Keys{"master": "", "ipam": nil}, conf)
		}
		_, err := e2etest.Call{Verb: "GC", Plugin: kind}.Run(c.T, c.h, e2etest.Conf(c.T, c.h, conf))
		e2etest.WantOK(c.T, "GC", err)
	}
	if c.foreign {
		c.Del() // the ledger has no record by which GC could find the link
	}
}

// allocated returns the victim's addresses in the ledger or in host-local's files.
func (c *crash) allocated() []string {
	c.T.Helper()
	held := e2etest.ReadRecords(c.T, c.h).Held()[c.ID]
	files, err := filepath.Glob(filepath.Join(c.h.DataDir, "lan", "*"))
	if err != nil {
		c.T.Fatal(err)
	}
	for _, file := range files {
		if text, err := os.ReadFile(file); err == nil && strings.HasPrefix(string(text), c.ID) {
			held = append(held, filepath.Base(file))
		}
	}
	return held
}

// wantRecorded checks that all addresses of the victim's link are allocated. Otherwise
// another container could get them while the link still responds to ARP.
func (c *crash) wantRecorded() {
	c.T.Helper()
	links, err := c.Links()
	if err != nil {
		c.T.Fatal(err)
	}
	held := c.allocated()
	for _, link := range links {
		for _, p := range link.Addrs {
			if p.Addr().IsGlobalUnicast() && !slices.Contains(held, p.Addr().String()) {
				c.T.Errorf("%s has %s, and IPAM has only %v", link.Name, p, held)
			}
		}
	}
}
