package blocks

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/ipam/ledger"
)

const machine = "ns/vm/db"

// launcher returns the request of a pod of an instance of the machine.
func launcher(pod, instance string, standby bool) ipam.AllocateRequest {
	return ipam.AllocateRequest{Attachment: attachmentOf(pod), ClusterPool: "lan", Owner: "ns/" + pod, Name: machine, Kind: ipam.OwnerVirtualMachine,
		Machine: ipam.Machine{Name: "ns/db", UID: instance, Standby: standby}, MACPrefix: "02", MACSeed: pod}
}

// attach allocates as a plugin does.
func (n *node) attach(t *testing.T, req ipam.AllocateRequest) (ipam.AttachmentRecord, error) {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	for range 3 {
		a, err := n.Ledger.Allocate(ctx, req)
		if ask := (*ipam.AskAgentError)(nil); !errors.As(err, &ask) {
			return a.Record, err
		}
		err = n.Claim(ctx, client.Claim{Pool: req.ClusterPool, Owner: req.Name, Addresses: req.Addresses, MACPrefix: req.MACPrefix, Standby: req.Machine.Standby,
			Reservation: ipam.Reservation{Kind: req.Kind, Interface: req.Attachment.IfName, Instance: req.Machine.UID}})
		if err != nil {
			return ipam.AttachmentRecord{}, err
		}
	}
	return ipam.AttachmentRecord{}, errors.New("the claims gave no address")
}

// migration is three nodes with a pool of both families that is not sticky. The machine runs in pod a on n1.
type migration struct {
	*testing.T
	db         *datastoretest.Fake
	n1, n2, n3 *node
	first      ipam.AttachmentRecord
	conflicts  atomic.Int32
}

// migrate runs a test with simulated time. source changes the request of pod a.
func migrate(t *testing.T, source func(*ipam.AllocateRequest), test func(*migration)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := &migration{T: t, db: datastoretest.NewFake()}
		putPool(t, m.db, "lan", `ipv4: {ranges: [{subnet: 192.0.2.0/24}]}, ipv6: {ranges: [{subnet: "2001:db8::/64"}]}`)
		m.n1, m.n2, m.n3 = m.start("n1", t.TempDir()), m.start("n2", t.TempDir()), m.start("n3", t.TempDir())
		req := launcher("a", "one", false)
		if source != nil {
			source(&req)
		}
		var err error
		if m.first, err = m.n1.attach(t, req); err != nil || m.first.Owner != "ns/a" || m.first.MAC == "" {
			t.Fatal(m.first, err)
		}
		m.want("n1 ")
		if test(m); m.conflicts.Load() > 0 {
			t.Errorf("%d conflicts", m.conflicts.Load())
		}
	})
}

func (m *migration) start(name, dir string) *node {
	return start(m.T, m.db.Client(name), name, dir, func(c *Config) {
		c.Notify = func(e block.EventType, _ datastore.BlockSpec) {
			if e == block.Conflict {
				m.conflicts.Add(1)
			}
		}
	})
}

func (m *migration) must(err error) {
	m.Helper()
	if err != nil {
		m.Fatal(err)
	}
}

// add fails unless the pod gets the addresses and the MAC of the first.
func (m *migration) add(n *node, req ipam.AllocateRequest) {
	m.Helper()
	if got, err := n.attach(m.T, req); err != nil || !slices.Equal(got.Addresses, m.first.Addresses) || got.MAC != m.first.MAC {
		m.Fatalf("%s has %v and %s, want %v and %s: %v", req.Owner, got.Addresses, got.MAC, m.first.Addresses, m.first.MAC, err)
	}
}

// refused fails unless the ADD of a pod fails with a text.
func (m *migration) refused(n *node, req ipam.AllocateRequest, text string) {
	m.Helper()
	if got, err := n.attach(m.T, req); err == nil || !strings.Contains(err.Error(), text) {
		m.Fatalf("%s has %v: %v; want %q", req.Owner, got.Addresses, err, text)
	}
}

func (m *migration) del(n *node, pod string) {
	m.Helper()
	_, err := n.Ledger.Release(m.Context(), ipam.ReleaseRequest{Attachment: attachmentOf(pod)})
	m.must(err)
}

func (m *migration) records() []datastore.Block {
	m.Helper()
	all, err := datastore.Client{Backend: m.db}.Blocks(m.Context(), datastore.Selector{Owner: machine})
	m.must(err)
	return all
}

// want waits until both blocks of the machine have a node and a standby, and checks that nobody writes them then.
func (m *migration) want(nodes string) {
	m.Helper()
	time.Sleep(15 * time.Second)
	before := m.records()
	if len(before) != 2 || slices.ContainsFunc(before, func(b datastore.Block) bool { return fmt.Sprint(b.Node, " ", b.Standby) != nodes }) {
		m.Fatalf("want %q: %+v", nodes, before)
	}
	if time.Sleep(5 * time.Second); !slices.Equal(before, m.records()) {
		m.Fatalf("the nodes go on writing: %+v", m.records())
	}
}

func TestMigration(t *testing.T) {
	for name, source := range map[string]func(*ipam.AllocateRequest){
		"derived": nil,
		"requested": func(r *ipam.AllocateRequest) {
			r.MAC, r.Addresses = "02:00:00:00:00:77", []netip.Addr{netip.MustParseAddr("192.0.2.77")}
		},
	} {
		t.Run(name, func(t *testing.T) {
			migrate(t, source, func(m *migration) {
				m.refused(m.n2, launcher("poser", "two", true), "no node has an address of ns/vm/db")
				m.add(m.n2, launcher("aborted", "one", true))
				m.want("n1 n2")
				m.del(m.n2, "aborted")
				m.want("n1 ")

				m.add(m.n2, launcher("b", "one", true))
				m.must(m.n2.Ledger.TakeOver(m.Context(), attachmentOf("b")))
				m.want("n2 n1")
				m.refused(m.n3, launcher("c", "one", true), "still assigned to node n1")
				m.refused(m.n1, launcher("c", "one", true), "still in use by its earlier container a")
				m.del(m.n1, "a")
				m.add(m.n1, launcher("c", "one", true)) // back, before the agent has seen the DEL
				m.want("n2 n1")
				m.must(m.n1.Ledger.TakeOver(m.Context(), attachmentOf("c")))
				m.want("n1 n2")
				m.del(m.n2, "b")
				m.want("n1 ")
			})
		})
	}
}

// TestRestartInMigration: the next instance of a machine waits for both pods of the last, also on the node that has the address.
func TestRestartInMigration(t *testing.T) {
	migrate(t, nil, func(m *migration) {
		m.add(m.n2, launcher("b", "one", true))
		m.del(m.n1, "a")
		m.refused(m.n1, launcher("c", "two", false), "still assigned to node n2")
		m.want("n2 ")
		m.del(m.n2, "b")
		m.want(" ")
		m.add(m.n3, launcher("c", "two", false))
		m.del(m.n3, "c")
		m.add(m.n3, launcher("d", "three", false))
	})
}

// TestNodeDiesInMigration: the controller takes a removed node out of the blocks, whichever side it was.
func TestNodeDiesInMigration(t *testing.T) {
	for dead, left := range map[string]string{"n1": "n2 ", "n2": "n1 "} {
		t.Run(dead, func(t *testing.T) {
			migrate(t, nil, func(m *migration) {
				m.add(m.n2, launcher("b", "one", true))
				map[string]*node{"n1": m.n1, "n2": m.n2}[dead].stop()
				m.must(m.n3.Client.DeleteNode(m.Context(), datastore.NodeID(dead)))
				time.Sleep(time.Minute)
				m.want("n1 n2")
				time.Sleep(10 * time.Minute)
				m.want(left)
			})
		})
	}
}

// TestStandbyBoots: a standby that has lost its pods finds its records.
func TestStandbyBoots(t *testing.T) {
	migrate(t, nil, func(m *migration) {
		m.add(m.n2, launcher("b", "one", true))
		m.want("n1 n2")
		m.n2.stop()
		m.must(os.RemoveAll(filepath.Join(m.n2.dir, "run")))
		m.start("n2", m.n2.dir)
		m.want("n1 ")
	})
}

// TestStandbyLosesLedger: a ledger that is rebuilt under a target knows that the machine has arrived, and whose the address is.
func TestStandbyLosesLedger(t *testing.T) {
	migrate(t, nil, func(m *migration) {
		m.add(m.n2, launcher("b", "one", true))
		m.n2.stop()
		m.must(m.n2.Ledger.TakeOver(m.Context(), attachmentOf("b")))
		run := filepath.Join(m.n2.dir, "run")
		m.must(os.RemoveAll(run))
		rebuilt := ledger.New(ledger.Options{RunDir: run, AuditLog: filepath.Join(m.n2.dir, "audit.jsonl"), Logf: m.Logf,
			Discover: func() ([]ipam.DiscoveredAttachment, error) {
				return []ipam.DiscoveredAttachment{{Attachment: attachmentOf("b"), Pool: "lan"}}, nil
			}})
		_, err := rebuilt.ID(m.Context())
		m.must(err)
		m.start("n2", m.n2.dir)
		m.want("n2 n1")
	})
}

// TestBlocksLostInMigration: both nodes claim their blocks again, and that of the machine is the holder although it comes second.
func TestBlocksLostInMigration(t *testing.T) {
	migrate(t, nil, func(m *migration) {
		m.add(m.n2, launcher("b", "one", true))
		m.want("n1 n2")
		m.n1.stop()
		for _, b := range m.records() {
			m.must(m.n3.Client.DeleteBlock(m.Context(), b))
		}
		m.want("n2 ")
		m.start("n1", m.n1.dir)
		m.want("n1 n2")
	})
}

// TestPoolsWithoutMigration: pools that cannot keep the address of a machine say so.
func TestPoolsWithoutMigration(t *testing.T) {
	migrate(t, nil, func(m *migration) {
		putPool(m.T, m.db, "wide", "blockSize: {ipv4: 28}, ipv4: {ranges: [{subnet: 10.1.0.0/24}]}")
		putPool(m.T, m.db, "routed", "mode: Routed, ipv4: {ranges: [{subnet: 10.2.0.0/16}]}")
		time.Sleep(time.Second)
		for pool, text := range map[string]string{"wide": "use an IPPool without blockSize", "routed": "use an IPPool of mode Flat"} {
			req := launcher("b", "one", true)
			req.ClusterPool = pool
			m.refused(m.n2, req, text)
		}
	})
}
