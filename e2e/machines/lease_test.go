package machines_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/ipam"
)

// leaseOf returns the lease that the node of a pod has.
func (c *cluster) leaseOf(p *e2etest.Pod) ipam.Lease {
	c.t.Helper()
	id := ipam.AttachmentID{Network: "lan", ContainerID: p.Runtime.ContainerID, IfName: p.Runtime.IfName}
	a, _, _, err := e2etest.LedgerOf(p.Node.Host).Attachment(c.t.Context(), id)
	if err != nil || a.Lease == nil {
		c.t.Fatalf("%s has no lease: %v", p.Name, err)
	}
	return *a.Lease
}

// waitRenewal waits until the node of a pod has renewed its lease.
func (c *cluster) waitRenewal(p *e2etest.Pod) {
	c.t.Helper()
	began := time.Now()
	e2etest.Eventually(c.t, "a renewal by "+p.Name, func() bool { return c.leaseOf(p).Since.After(began) })
}

// TestLeaseOfMachine: the DHCP lease of a machine follows it through a migration, an aborted one, and a stop. Only the node on
// which it runs renews it. Guard cuts the guest off when the server takes the address back.
func TestLeaseOfMachine(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	router := e2etest.Attach(t, c.h1.Host, "router", c.h1.FromPool("tenants", keys{"name": "site"}))
	e2etest.Exec(t, router.Namespace, "sh", "-c", "ip link set eth0 down && ip link set eth0 name eth1 up")
	options := []string{"dhcp-authoritative", "no-ping", "dhcp-option=option:T1,3", "dhcp-option=121,198.51.100.0/24,192.0.2.1,0.0.0.0/0,192.0.2.2"}
	server := e2etest.StartDnsmasq(t, router.Namespace, append(options, "dhcp-range=192.0.2.230,192.0.2.239,2m")...)
	conf := e2etest.Conf(t, c.h1.Host, keys{"guard": true, "ipam": json.RawMessage(`{"type": "underlay", "dhcp": {}}`)})
	peer := router.Station
	peer.Addrs = peer.Addrs[:1]

	vm := c.NewInstance("db", nil)
	first := vm.Start(c.h2, conf, nil)
	guest := e2etest.Rewire(c.h2.Host, first.Attachment)
	guest.Start()
	c.waitRenewal(first)

	migration := vm.NewMigration()
	second := migration.Target(c.h1, conf, nil).Attach()
	c.wantSame(first, second)
	if a, b := first.Result, second.Result; len(b.Routes) != 2 || !a.IPs[0].Gateway.Equal(b.IPs[0].Gateway) {
		t.Errorf("the source has %v and %v, the target %v and %v", a.IPs, a.Routes, b.IPs, b.Routes)
	}
	moved := e2etest.Rewire(c.h1.Host, second.Attachment)
	added := time.Now()
	c.waitRenewal(first)
	if since := c.leaseOf(second).Since; since.After(added) {
		t.Errorf("the standby has renewed at %s", since)
	}
	guest.Pause()
	moved.Resume()
	c.waitRenewal(second)
	migration.Succeed(second)
	first.End()

	migration = vm.NewMigration()
	failing := migration.Target(c.h2, conf, nil).Attach()
	migration.Abort()
	failing.End()
	c.waitRenewal(second)
	second.End()
	c.Delete("VirtualMachineInstance", "db")

	third := c.NewInstance("db", nil).Start(c.h2, conf, nil)
	c.wantSame(first, third)
	if l := server.Leases()[third.Addrs[0]]; l.Hostname != "db" || l.MAC != third.MAC || strings.Contains(server.Log(), "DHCPRELEASE") {
		t.Errorf("the server has %+v:\n%s", l, server.Log())
	}
	guest = e2etest.Rewire(c.h2.Host, third.Attachment)
	guest.Start()
	e2etest.Reaches(t, guest.Station, peer)

	server.Stop()
	server = e2etest.StartDnsmasq(t, router.Namespace, append(options, "dhcp-range=192.0.2.240,192.0.2.249,2m")...)
	e2etest.Eventually(t, "the lease is lost", func() bool { return c.leaseOf(third).Lost != "" })
	e2etest.NoReply(t, guest.Station, peer)
	server.Stop()
	e2etest.StartDnsmasq(t, router.Namespace, append(options, "dhcp-range=192.0.2.230,192.0.2.239,2m")...)
	c.waitRenewal(third)
	e2etest.Reaches(t, guest.Station, peer)
}
