package kubernetes_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/addressset"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/ownblocks"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// subscribers are the fake nodes as a controller sees them: each has a connection, and follows its blocks and the sets of its pods.
// Unlike agents they keep nothing, so each new call gets all sets again.
type subscribers struct {
	// served is how many have all their sets from a call that goes on, and informed how many have got the address of a new pod.
	served, informed atomic.Int64
	// withBlocks is served for their blocks.
	withBlocks atomic.Int64
	// calls is how many have ended, and bytes counts the changes of all sets.
	calls, bytes atomic.Int64
}

// newcomer is the address of a pod that starts while all nodes follow its set.
var newcomer = netip.MustParseAddr("10.128.0.200")

// subscribe connects all fake nodes at once, until the test ends.
func (c *cluster) subscribe(t *testing.T) *subscribers {
	var set struct{ Spec datastore.ControllerSet }
	must(t, c.call(t, "GET", ourAPI+"controllersets/"+v1alpha1.ControllerSetName, nil, &set))
	// A controller limits the handshakes of an address, so each connection gets that of another fake node.
	nft := exec.Command("nft", "-f", "-")
	nft.Stdin = strings.NewReader(fmt.Sprintf(`table ip fakes {
		chain out { type nat hook postrouting priority srcnat; tcp dport %d snat to numgen inc mod %d offset 0x%x; }
	}`, set.Spec.Controllers[0].Addresses[0].Port(), c.nodes, fakeAddress(0).AsSlice()))
	if out, err := nft.CombinedOutput(); err != nil {
		t.Fatalf("nft: %v: %s", err, out)
	}
	s, running := new(subscribers), new(sync.WaitGroup)
	t.Cleanup(running.Wait)
	for _, client := range c.clients {
		client.SetControllers(set.Spec.Controllers)
		running.Go(func() { client.Run(t.Context()) })
		running.Go(func() { s.followSets(t.Context(), client) })
		running.Go(func() { s.followBlocks(t.Context(), client) })
	}
	return s
}

// complete returns how many have both.
func (s *subscribers) complete() int { return int(min(s.served.Load(), s.withBlocks.Load())) }

func (s *subscribers) followBlocks(ctx context.Context, client *stream.Client) {
	type message struct{ Revision int64 } // that of the last one is not 0
	var served bool
	stream.Follow(ctx, client, stream.Method[struct{}, message](ownblocks.Method), func() struct{} { return struct{}{} },
		func(m message) error {
			if !served && m.Revision != 0 {
				served = true
				s.withBlocks.Add(1)
			}
			return nil
		},
		func(error) {
			if served {
				served = false
				s.withBlocks.Add(-1)
			}
		})
}

func (s *subscribers) followSets(ctx context.Context, client *stream.Client) {
	var served, informed bool
	stream.Follow(ctx, client, addressset.Method, func() addressset.Request { return addressset.Request{Primary: true} },
		func(m addressset.Message) error {
			for _, u := range m.Updates {
				s.bytes.Add(int64(len(u.Changes)))
				if served && !informed && bytes.Contains(u.Changes, newcomer.AsSlice()) {
					informed = true
					s.informed.Add(1)
				}
			}
			if !served && !m.More {
				served = true
				s.served.Add(1)
			}
			return nil
		},
		func(error) {
			if s.calls.Add(1); served {
				served = false
				s.served.Add(-1)
			}
		})
}

// metric returns the value of a metric without labels.
func (r *controller) metric(t *testing.T, name string) float64 {
	response, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).Get("http://" + r.metrics + "/metrics")
	must(t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	must(t, err)
	found := regexp.MustCompile(`(?m)^` + name + ` (.+)$`).FindSubmatch(text)
	if found == nil {
		t.Fatalf("the metrics of %s lack %s:\n%s", r.Name, name, text)
	}
	value, err := strconv.ParseFloat(string(found[1]), 64)
	must(t, err)
	return value
}

// roles returns the controller that has renewed the Lease of the leader last, and the other one.
func (c *cluster) roles(t *testing.T) (leader, standby *controller) {
	mark := c.proxy.mark()
	leader, standby = c.controllers[0], c.controllers[1]
	c.wait(t, func() error {
		renewals := only(c.proxy.since(mark, controllerPrefix), func(r request) bool { return r.Verb == "update" && r.Name == "leader" })
		if len(renewals) == 0 {
			return errors.New("no controller leads")
		}
		if renewals[len(renewals)-1].client == standby.Name {
			leader, standby = standby, leader
		}
		return nil
	})
	return leader, standby
}

// controllerMemory: a controller stays under 1 GiB, also when it leads and has all nodes.
func (c *cluster) controllerMemory(t *testing.T) {
	leader, standby := c.roles(t)
	report(t, "leader: CPU since its start, s", cpu(t, leader.Process).Seconds())
	report(t, "standby: CPU since its start, s", cpu(t, standby.Process).Seconds())
	report(t, "leader without the fake nodes: peak RSS, MiB", peakMemory(t, leader.Process))
	report(t, "its heap at the next collection, MiB", leader.metric(t, "go_memstats_next_gc_bytes")/(1<<20))
	// measure reports what an action costs until a count has reached all nodes.
	measure := func(what string, act func(), count func() int) {
		began, before := time.Now(), cpu(t, leader.Process)
		act()
		c.wait(t, func() error {
			if n := count(); n < c.nodes {
				return fmt.Errorf("%s: only %d nodes", what, n)
			}
			return nil
		})
		report(t, what+", s", time.Since(began).Seconds())
		report(t, "CPU of the leader, s", (cpu(t, leader.Process) - before).Seconds())
	}
	var s *subscribers
	measure(fmt.Sprintf("%d nodes connect to two controllers, until all have their sets and blocks", c.nodes),
		func() { s = c.subscribe(t) }, func() int { return s.complete() })
	// Each node has a pod that admits a tenth of the cluster.
	atLeast(t, "control: changes for each node, bytes", int(s.bytes.Load())/c.nodes, 4*c.pods/teams)
	atMost(t, "standby: peak RSS, MiB", peakMemory(t, standby.Process), 1024)

	measure("the standby is killed, until the leader serves all", func() { must(t, standby.Kill()) },
		func() int { return min(int(leader.metric(t, "underlay_controller_agents"))-2, s.complete()) }) // beside the two agents that still run
	report(t, "calls for sets that have ended", s.calls.Load())
	p := newPod(0, "newcomer")
	p.Spec.NodeName, p.Status = fakeName(0), running(newcomer)
	measure("a pod that all nodes admit starts, until all know it", func() { c.put(t, stored(p)) }, func() int { return int(s.informed.Load()) })
	atMost(t, "leader with all nodes: peak RSS, MiB", peakMemory(t, leader.Process), 1024)
	report(t, "its heap at the next collection, MiB", leader.metric(t, "go_memstats_next_gc_bytes")/(1<<20))
	report(t, "its stacks, MiB", leader.metric(t, "go_memstats_stack_inuse_bytes")/(1<<20))
	c.busy.waitReady(t)
}
