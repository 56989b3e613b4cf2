package vxlan_test

import (
	"bufio"
	"fmt"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestOverlay: containers on hosts of two L2 networks reach each other. Only packets
// between the networks use VXLAN, and the MTU leaves room for its header.
func TestOverlay(t *testing.T) {
	t.Parallel()
	c := e2etest.NewOverlayCluster(t, 4, 2, e2etest.OverlayNetwork)
	var pods []*e2etest.Attachment
	for _, h := range c.Nodes {
		pods = append(pods, h.Overlaid("a", nil))
	}
	const direct, vxlan = "direct", "vxlan"
	for i, want := range []map[string]string{
		{"h2": direct, "h3": vxlan, "h4": vxlan}, {"h1": direct, "h3": vxlan, "h4": vxlan},
		{"h1": vxlan, "h2": vxlan, "h4": direct}, {"h1": vxlan, "h2": vxlan, "h3": direct},
	} {
		c.Nodes[i].WaitPeerStates(want)
	}
	for i, a := range pods {
		if link := e2etest.MustLink(t, a.Namespace, "eth0"); link.MTU != 1450 {
			t.Errorf("MTU of a container on h%d: %d", i+1, link.MTU)
		}
		for j, b := range pods[:i] {
			sameSegment := i/2 == j/2
			if frames := carriedFrames(c.Nodes[i], a.Station, b.Station); (frames == 0) != sameSegment {
				t.Errorf("h%d and h%d: %d frames with VXLAN", i+1, j+1, frames)
			}
		}
		for _, h := range c.Nodes {
			e2etest.PingBoth(t, a.Station, e2etest.HostStation(t, h.Host))
		}
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		e2etest.WantOK(t, "STATUS", a.CNI.Status(t.Context(), a.Conf))
	}
	// Packets of the full MTU arrive without fragmentation.
	full := "-M do -s " + fmt.Sprint(1450-28)
	e2etest.Exec(t, pods[0].Namespace, strings.Fields("ping -n -c 1 -w 10 "+full+" "+pods[2].Addrs[0].String())...)
	list := c.Nodes[0].Ctl("peer", "list")
	for _, want := range []string{"198.51.100.3", "vx7", "is on no subnet that this node is on"} {
		if !strings.Contains(list, want) {
			t.Errorf("underlayctl peer list has no %s:\n%s", want, list)
		}
	}
	from, to := pods[0].Addrs[0].String(), pods[2].Addrs[0].String()
	e2etest.WantTrace(t, c.Nodes[0], from, to, "node h3, network pods, via ", " dev vx7 (vxlan)")
	// The VXLAN device and its routes stay up when its parent goes down.
	e2etest.Exec(t, c.Nodes[0].Namespace, "ip", "link", "set", "eth1", "down")
	e2etest.WantTrace(t, c.Nodes[0], from, to, "!eth1 is down; run: ip link set eth1 up")
	for _, a := range pods {
		a.Del()
	}
}

// TestOverlayHostAlone: a host without containers of the network connects to those of other hosts, from an address of its block. Replies
// to another address would not use VXLAN, and clouds drop them.
func TestOverlayHostAlone(t *testing.T) {
	t.Parallel()
	c := e2etest.NewOverlayCluster(t, 2, 0, lab.Network("pods", "type: VXLAN, ipam: {pool: pods}, vxlan: {vni: 7}"))
	alone, pod := c.Nodes[0], c.Nodes[1].Overlaid("a", nil)
	alone.WaitPeerStates(map[string]string{"h2": "vxlan"})
	for family, block := range []string{" src 10.5.", " src fd00:5::"} {
		e2etest.Eventually(t, "an address"+block, func() bool {
			return strings.Contains(e2etest.Exec(t, alone.Namespace, "ip", "route", "get", pod.Addrs[family].String()), block)
		})
		conversation(t, e2etest.HostStation(t, alone.Host), pod.Station, family)("hello")
	}
}

// TestOverlayMove: connections survive when a host moves to the other L2 network and
// back.
func TestOverlayMove(t *testing.T) {
	t.Parallel()
	c := e2etest.NewOverlayCluster(t, 3, 1, e2etest.OverlayNetwork)
	h1, h2, h3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	a, b, d := h1.Overlaid("a", nil), h2.Overlaid("b", nil), h3.Overlaid("d", nil)
	h2.WaitPeerStates(map[string]string{"h1": "direct", "h3": "vxlan"})
	var talk []func(string)
	for family := range b.Addrs {
		talk = append(talk, conversation(t, a.Station, b.Station, family), conversation(t, d.Station, b.Station, family))
	}
	say := func(what string) {
		t.Helper()
		for _, f := range talk {
			f(what)
		}
	}
	say("at first")
	h2.MoveToSwitch(true)
	h1.WaitPeerStates(map[string]string{"h2": "vxlan", "h3": "vxlan"})
	h2.WaitPeerStates(map[string]string{"h1": "vxlan", "h3": "direct"})
	h3.WaitPeerStates(map[string]string{"h1": "vxlan", "h2": "direct"})
	say("after the move")
	if carriedFrames(h3, d.Station, b.Station) > 0 || carriedFrames(h1, a.Station, b.Station) == 0 {
		t.Error("not all packets use the new path")
	}
	h2.MoveToSwitch(false)
	h1.WaitPeerStates(map[string]string{"h2": "direct", "h3": "vxlan"})
	h2.WaitPeerStates(map[string]string{"h1": "direct", "h3": "vxlan"})
	h3.WaitPeerStates(map[string]string{"h1": "vxlan", "h2": "vxlan"})
	say("back again")
	if carriedFrames(h3, d.Station, b.Station) == 0 || carriedFrames(h1, a.Station, b.Station) > 0 {
		t.Error("not all packets use the old path again")
	}
}

// conversation opens a TCP connection between two containers, over IPv4 (0) or IPv6 (1). Each call of say sends a
// line over it and waits for the echo.
func conversation(t *testing.T, from, to e2etest.Station, family int) (say func(string)) {
	t.Helper()
	var server net.Listener
	var client net.Conn
	err := to.Do(func() (err error) {
		server, err = net.Listen("tcp", net.JoinHostPort(to.Addrs[family].String(), "0"))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { server.Close() })
	go func() {
		c, err := server.Accept()
		if err != nil {
			return
		}
		defer c.Close()
		r := bufio.NewReader(c)
		for {
			line, err := r.ReadString('\n')
			if err != nil {
				return
			}
			if _, err := c.Write([]byte(line)); err != nil {
				return
			}
		}
	}()
	err = from.Do(func() (err error) {
		client, err = net.DialTimeout("tcp", server.Addr().String(), 10*time.Second)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	r := bufio.NewReader(client)
	return func(line string) {
		t.Helper()
		began := time.Now()
		client.SetDeadline(began.Add(30 * time.Second))
		if _, err := client.Write([]byte(line + "\n")); err != nil {
			t.Fatalf("%s: %v", line, err)
		}
		if got, err := r.ReadString('\n'); err != nil || got != line+"\n" {
			t.Fatalf("%s: %q, %v", line, got, err)
		}
		t.Logf("%s: the echo came after %s", line, time.Since(began).Round(time.Millisecond))
	}
}

// TestOverlayRepair: the agents repair the network after agents are killed, or devices
// and entries are deleted. Nothing is left of a removed node.
func TestOverlayRepair(t *testing.T) {
	t.Parallel()
	c := e2etest.NewOverlayCluster(t, 3, 1, e2etest.OverlayNetwork)
	h1, h2, h3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	a, b, d := h1.Overlaid("a", nil), h2.Overlaid("b", nil), h3.Overlaid("d", nil)
	h1.WaitPeerStates(map[string]string{"h2": "direct", "h3": "vxlan"})
	e2etest.PingBoth(t, a.Station, b.Station)
	e2etest.PingBoth(t, a.Station, d.Station)

	c.WantNoLoss(a, d, h1, h3)
	for _, damage := range []string{
		"ip link del vx7", "ip neigh flush dev vx7 nud permanent", "bridge fdb flush dev vx7", "ip link set vx7 mtu 1280", "ip route flush proto 141",
	} {
		e2etest.Exec(t, h1.Namespace, strings.Fields(damage)...)
		began := time.Now()
		e2etest.PingBoth(t, a.Station, d.Station)
		if took := time.Since(began); took > 20*time.Second {
			t.Errorf("%s: repaired after %s", damage, took)
		}
	}
	// The device is deleted while the agent is down.
	h1.StopAgent(syscall.SIGKILL)
	e2etest.Exec(t, h1.Namespace, "ip", "link", "del", "vx7")
	c.StartAgents()
	e2etest.PingBoth(t, a.Station, d.Station)

	// After a node is removed for good, nothing of it is left.
	entries := func() string {
		return e2etest.Exec(t, h1.Namespace, "bridge", "fdb", "show", "dev", "vx7") + e2etest.Exec(t, h1.Namespace, "ip", "neigh", "show", "dev", "vx7") +
			e2etest.Exec(t, h1.Namespace, "ip", "route", "show", "dev", "vx7")
	}
	if got := entries(); !strings.Contains(got, "198.51.100.3") {
		t.Fatalf("no entry for h3:\n%s", got)
	}
	h3.StopAgent(syscall.SIGKILL)
	h1.DeleteNode("h3", "--off")
	e2etest.Eventually(t, "nothing of h3 is left", func() bool {
		got := entries()
		return !strings.Contains(got, "198.51.100.3") && !strings.Contains(got, d.Addrs[0].String())
	})
	h1.Ctl("delete", "network", "pods")
	e2etest.Eventually(t, "the device is gone", func() bool {
		_, there, err := h1.Link("vx7")
		return err == nil && !there
	})
}
