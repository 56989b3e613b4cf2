package crash_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/containernetworking/cni/libcni"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// tenants are three networks, each on its own VLAN of eth1.
var tenants = []struct {
	name    string
	carrier string
	conf    e2etest.Keys
}{
	{"red", e2etest.OwnVLAN100, e2etest.Keys{"type": "macvlan", "vlan": 100}},
	{"green", e2etest.OwnVLAN + "200", e2etest.Keys{"type": "ipvlan", "vlan": 200, "flag": "private"}},
	{"blue", e2etest.OwnVLAN + "300", e2etest.Keys{"type": "ipvlan", "master": lab.Parent + ".300", "mode": "l3s"}},
}

// tenantConf returns the configuration of a tenant, each with its own subnets.
func tenantConf(t *testing.T, h *lab.Host, i int, more e2etest.Keys) string {
	t.Helper()
	conf := e2etest.Merged(tenants[i].conf, e2etest.IPAMKeys(fmt.Sprintf(`"ranges": [[{"subnet": "10.%d.0.0/24"}], [{"subnet": "fd00:%[1]d::/64"}]]`, i)))
	conf["name"] = tenants[i].name
	return e2etest.Conf(t, h, e2etest.Merged(conf, more))
}

// vlanWorkers is the number of plugins that run concurrently.
const vlanWorkers = 8

// TestVLANStorm runs ADDs and DELs concurrently. Sub-interfaces are created by their
// first user and deleted by the last one. They exist as long as a container uses them,
// and none is left.
func TestVLANStorm(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	const rounds = 80
	h := e2etest.OneHost(t)
	before := e2etest.HostLinks(t, h)
	var confs []string
	for i := range tenants {
		confs = append(confs, tenantConf(t, h, i, nil))
	}
	var containers []*lab.Namespace
	var runtimes []*libcni.RuntimeConf
	for w := range vlanWorkers {
		n, rt := e2etest.NewContainer(t, h, fmt.Sprintf("c%d", w))
		containers, runtimes = append(containers, n), append(runtimes, rt)
	}
	lives := &livesOf{h: h, seen: map[int]bool{}}
	var all sync.WaitGroup
	for w := range vlanWorkers {
		all.Go(func() {
			choose := rand.New(rand.NewPCG(1, uint64(w)))
			for round := range rounds / vlanWorkers {
				i := choose.IntN(len(tenants))
				rt := *runtimes[w]
				rt.ContainerID = fmt.Sprintf("w%dr%d", w, round)
				_, err := e2etest.CallWith(t.Context(), h, e2etest.Ours, "", "ADD", confs[i], &rt)
				if err == nil {
					err = lives.on(tenants[i].carrier)
				}
				if err == nil {
					_, err = e2etest.CallWith(t.Context(), h, e2etest.Ours, "", "DEL", confs[i], &rt)
				}
				if err != nil {
					t.Errorf("round %d of worker %d on %s: %v", round, w, tenants[i].carrier, err)
					return
				}
			}
		})
	}
	all.Wait()
	t.Logf("%d sub-interfaces were created", len(lives.seen))
	if len(lives.seen) <= len(tenants) {
		t.Error("no sub-interface was deleted and created again during the test")
	}
	e2etest.WantNothing(t, h, before, containers...)
}

// livesOf counts the sub-interfaces that a host has had.
type livesOf struct {
	h *lab.Host

	mu   sync.Mutex
	seen map[int]bool // by interface index
}

// on checks that a sub-interface exists and is up.
func (l *livesOf) on(name string) error {
	return l.h.Do(func() error {
		link, err := net.InterfaceByName(name)
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		l.mu.Lock()
		l.seen[link.Index] = true
		l.mu.Unlock()
		if link.Flags&net.FlagUp == 0 {
			return fmt.Errorf("%s is down", name)
		}
		return nil
	})
}

// If a plugin is killed at any step, GC removes everything that it left: links, ledger
// records and sub-interfaces.
func TestVLANCrashEveryStep(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	for _, verb := range []string{"ADD", "DEL"} {
		t.Run(verb, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			before := e2etest.HostLinks(t, h)
			n, rt := e2etest.NewContainer(t, h, "c1")
			seen := map[string]bool{}
			for i := range tenants {
				conf := tenantConf(t, h, i, nil)
				do := func(verb string) {
					t.Helper()
					_, err := e2etest.CallWith(t.Context(), h, e2etest.Ours, "", verb, conf, rt)
					e2etest.WantOK(t, verb, err)
				}
				do("ADD") // creates the ledger
				if verb == "ADD" {
					do("DEL")
				}
				points := faults(t, h, verb, conf, rt, false)
				for j, f := range points {
					// The tenants share the failpoints that they have in common, except
					// for those of the ledger, which run for every tenant.
					if seen[f.String()] && (j%len(tenants) != i || strings.HasPrefix(f.point, "ledger.")) {
						continue
					}
					seen[f.String()] = true
					do("DEL")
					if verb == "DEL" {
						do("ADD")
					}
					if _, err := e2etest.CallWith(t.Context(), h, e2etest.Faulty(t), f.env(), verb, conf, rt); !killed(err) {
						t.Fatalf("%s was not killed at %s: %v", verb, f, err)
					}
					collectAll(t, h, i)
					e2etest.WantNoLink(t, n)
					e2etest.WantLinks(t, h)
					e2etest.WantNothingHeld(t, h)
					if t.Failed() {
						t.Fatalf("after %s of %s was killed at %s", verb, tenants[i].name, f)
					}
				}
				do("DEL")
			}
			e2etest.WantNothing(t, h, before, n)
		})
	}
}

// collectAll is a GC without valid attachments of a tenant.
func collectAll(t *testing.T, h *lab.Host, tenant int) {
	t.Helper()
	conf := tenantConf(t, h, tenant, e2etest.Keys{"cni.dev/valid-attachments": []string{}})
	_, err := e2etest.Call{Verb: "GC", Plugin: tenants[tenant].conf["type"].(string)}.Run(t, h, conf)
	e2etest.WantOK(t, "GC", err)
}

// TestVLANCrashStorm kills some of many concurrent calls, without a DEL afterwards. GC
// removes everything.
func TestVLANCrashStorm(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	h := e2etest.OneHost(t)
	before := e2etest.HostLinks(t, h)
	const each = 8 // rounds per worker
	const slowest = 400 * time.Millisecond
	type kind struct {
		conf     string
		add, del []fault
	}
	var kinds []kind
	first, rt := e2etest.NewContainer(t, h, "first")
	for i := range tenants {
		k := kind{conf: tenantConf(t, h, i, nil)}
		k.add = append(faults(t, h, "ADD", k.conf, rt, false), anyTime)
		k.del = append(faults(t, h, "DEL", k.conf, rt, false), anyTime)
		kinds = append(kinds, k)
	}
	e2etest.WantNothing(t, h, before, first)

	var died, lived atomic.Int32
	bin := e2etest.Faulty(t)
	// call may kill the plugin. The attachment is then left to the GC.
	call := func(choose *rand.Rand, verb string, k kind, points []fault, rt *libcni.RuntimeConf) error {
		var f fault
		if choose.IntN(2) == 0 {
			f = points[choose.IntN(len(points))]
		}
		ctx, cancel := t.Context(), func() {}
		if f == anyTime {
			ctx, cancel = context.WithTimeout(ctx, time.Duration(choose.Int64N(int64(slowest))))
		}
		defer cancel()
		_, err := e2etest.CallWith(ctx, h, bin, f.env(), verb, k.conf, rt)
		switch {
		case err == nil:
			lived.Add(1)
			return nil
		case f.at != "" && killed(err), ctx.Err() != nil && silenced(err):
			died.Add(1)
			return errDied
		}
		return fmt.Errorf("%s (fault %q): %w", verb, f, err)
	}
	var mu sync.Mutex
	containers := []*lab.Namespace{first}
	var all sync.WaitGroup
	for w := range vlanWorkers {
		all.Go(func() {
			choose := rand.New(rand.NewPCG(2, uint64(w)))
			for round := range each {
				c, err := h.AddContainer(t.Context(), fmt.Sprintf("w%dr%d", w, round))
				if err != nil {
					t.Error(err)
					return
				}
				mu.Lock()
				containers = append(containers, c.Namespace)
				mu.Unlock()
				k := kinds[choose.IntN(len(kinds))]
				err = call(choose, "ADD", k, k.add, c.Runtime())
				if err == nil && choose.IntN(2) == 0 {
					err = call(choose, "DEL", k, k.del, c.Runtime())
				}
				if err != nil && !errors.Is(err, errDied) {
					t.Errorf("in %s: %v", c.ID, err)
					return
				}
			}
		})
	}
	all.Wait()
	t.Logf("%d calls were killed, %d were not", died.Load(), lived.Load())
	if died.Load() < vlanWorkers || lived.Load() < vlanWorkers {
		t.Error("too few calls were killed or survived")
	}
	for i := range tenants {
		collectAll(t, h, i)
	}
	e2etest.WantNothing(t, h, before, containers...)
}

var errDied = errors.New("the plugin was killed")
