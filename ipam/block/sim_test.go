package block

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// TestSimulation attaches and releases containers on a small pool, while nodes reboot,
// ledgers are deleted and requests get lost. Every other run has hints, which are often
// out of date. No two containers may have the same address.
// At the end it uses the pool to its last address.
func TestSimulation(t *testing.T) {
	for _, pool := range []struct {
		name    string
		spec    string
		subnets []string
	}{
		{"IPv4", "", []string{"10.5.0.0/28"}},
		{"IPv6", "", []string{"fd00::/124"}},
		{"dual stack", "", []string{"10.5.0.0/28", "fd00::/64"}},
		{"blocks of four", "blockSize: {ipv4: 30, ipv6: 126}", []string{"10.5.0.0/28", "fd00::/123"}},
		{"sticky", "sticky: true", []string{"10.5.0.0/28", "fd00::/124"}},
		{"quota", "quota: {total: 12}", []string{"10.5.0.0/24"}},
		{"quota, dual stack", "quota: {total: 24}", []string{"10.5.0.0/24", "fd00::/64"}},
		{"quota, sticky", "quota: {total: 12}, sticky: true", []string{"10.5.0.0/24"}},
		{"routed", "mode: Routed, blockSize: {ipv4: 29, ipv6: 125}", []string{"10.5.0.0/26", "fd00::/64"}},
	} {
		t.Run(pool.name, func(t *testing.T) {
			for seed := range uint64(20) {
				s := &simulation{cluster: newCluster(t, 3, pool.spec, pool.subnets...), random: rand.New(rand.NewPCG(seed, 0)), running: make(map[int]*testNode),
					had: make(map[string][]netip.Addr)}
				if seed%2 == 1 {
					s.useHints(func() bool { return !s.fills && s.random.IntN(2) == 0 })
				}
				s.run(400)
				if t.Failed() {
					t.Fatalf("seed %d", seed)
				}
			}
		})
	}
}

type simulation struct {
	*cluster
	random  *rand.Rand
	last    int                     // container
	running map[int]*testNode       // containers
	had     map[string][]netip.Addr // by owner
	fills   bool                    // the faults are over
}

func (s *simulation) run(steps int) {
	s.db.SetFaults(func(datastoretest.Request) datastoretest.Fault {
		if s.random.IntN(10) > 0 {
			return datastoretest.None
		}
		return datastoretest.Fault(1 + s.random.IntN(5))
	})
	for range steps {
		s.step()
		s.check()
	}
	s.db.SetFaults(nil)
	for len(s.db.InTransit()) > 0 {
		s.db.Deliver(0) // the sender has given up
	}
	s.fills = true
	s.fill()
}

func (s *simulation) step() {
	n := s.nodes[s.random.IntN(len(s.nodes))]
	switch s.random.IntN(12) {
	case 0, 1, 2, 3:
		s.last++
		owner := fmt.Sprint("default/web-", s.last%20)
		if a, _ := n.add(s.last, owner); a != nil {
			if had := s.had[owner]; s.pool.Sticky && had != nil && !slices.Equal(had, a) {
				s.Errorf("%s has %v, and had %v", owner, a, had)
			}
			s.running[s.last], s.had[owner] = n, a
		}
	case 4, 5, 6:
		if all := slices.Sorted(maps.Keys(s.running)); len(all) > 0 {
			c := all[s.random.IntN(len(all))]
			s.running[c].ledger.release(c)
			delete(s.running, c)
		}
	case 7, 8:
		s.updateStatus()
		n.Sync(context.Background(), uid) // may fail because of the faults
	case 9:
		s.now = s.now.Add(time.Duration(s.random.IntN(60)) * time.Second)
	case 10:
		if sent := len(s.db.InTransit()); sent > 0 {
			s.db.Deliver(s.random.IntN(sent))
		}
	case 11:
		if s.random.IntN(5) > 0 {
			return
		}
		used, reboot := n.ledger.addrs, s.random.IntN(2) == 0
		s.boot(n)
		for a, u := range used {
			if u.container != 0 && reboot {
				delete(s.running, u.container)
			} else if u.container != 0 {
				n.ledger.addrs[a] = u // only the ledger was deleted, and the new one finds the running containers
			}
		}
	}
}

// check fails if two containers have one address.
func (s *simulation) check() {
	users := make(map[netip.Addr]int)
	for _, n := range s.nodes {
		for a, u := range n.ledger.addrs {
			if u.container == 0 {
				continue
			}
			if other, used := users[a]; used {
				s.Fatalf("containers %d and %d have address %s", u.container, other, a)
			}
			users[a] = u.container
		}
	}
}

// fill attaches containers to any node until all addresses are in use. The owners of
// earlier containers are gone by then.
func (s *simulation) fill() {
	for range 3 {
		s.sync()
		s.now = s.now.Add(time.Minute)
	}
	s.now = s.now.Add(25 * time.Hour)
	s.endReservations(func(string) bool { return false })
	var full *ClusterExhaustedError
	for {
		n := s.nodes[s.random.IntN(len(s.nodes))]
		s.last++
		var err error
		for range 5 {
			if _, err = n.add(s.last, fmt.Sprint("default/new-", s.last)); err == nil {
				break
			}
			s.now = s.now.Add(31 * time.Second) // the runtime retries
			s.sync()
		}
		s.check()
		if err == nil {
			continue
		}
		// Larger blocks of other nodes may have free addresses.
		if s.updateStatus(); !errors.As(err, &full) || s.pool.ClusterFree > 0 && s.pool.BlockSize == 32 {
			s.Errorf("%d addresses are free, and %s gets none: %v", s.pool.ClusterFree, n.Node, err)
		}
		return
	}
}
