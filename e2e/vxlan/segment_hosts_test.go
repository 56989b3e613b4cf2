package vxlan_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// waitEndpoints waits until the agent knows this many attachments in a segment, each with an
// address of both families.
func waitEndpoints(m *e2etest.Node, vni, attachments int) {
	m.T.Helper()
	began := time.Now()
	e2etest.Eventually(m.T, fmt.Sprintf("%s knows %d attachments in segment %d", m.Name, attachments, vni), func() bool {
		all, err := m.API.Segments(m.T.Context())
		if err != nil {
			m.T.Fatal(err)
		}
		known := 0
		for _, s := range all {
			if s.VNI == vni {
				known = len(s.Endpoints)
			}
		}
		return known == 2*attachments
	})
	m.T.Logf("%s knows %d attachments in segment %d after %s", m.Name, attachments, vni, time.Since(began).Round(time.Millisecond))
}

// vxlanARP returns the ARP requests and neighbour solicitations inside of captured VXLAN
// packets. Duplicate address detection is left out, because the kernel does it for
// link-local addresses.
func vxlanARP(c *lab.Capture) (out []string) {
	for _, f := range c.Frames() {
		const outer = 14 + 20 + 8 + 8
		if len(f.Raw) < outer+14 || f.Type() != lab.TypeIPv4 || f.Raw[23] != 17 || int(f.Raw[36])<<8|int(f.Raw[37]) != 8472 {
			continue
		}
		inner := lab.Frame{Raw: f.Raw[outer:]}
		if text := inner.String(); strings.Contains(text, "who-has") && !strings.Contains(text, ": :: > ") {
			out = append(out, text)
		}
	}
	return out
}

// TestSegmentOverHosts: containers of one tenant reach each other across hosts as soon as
// they are attached, without ARP over VXLAN. They do not reach those of another tenant,
// which may have the same addresses.
func TestSegmentOverHosts(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 3)
	c.Apply(e2etest.RedPool, e2etest.BluePool)
	h1, h2, h3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	r1 := h1.InSegment("red", 5001, "r1")
	b1 := h1.InSegment("blue", 5002, "b1")
	capture, err := h1.Capture(t.Context(), lab.Parent)
	if err != nil {
		t.Fatal(err)
	}
	r2 := h2.InSegment("red", 5001, "r2")
	b2 := h2.InSegment("blue", 5002, "b2")
	r3 := h3.InSegment("red", 5001, "r3")
	for _, m := range c.Nodes {
		waitEndpoints(m, 5001, 3)
	}
	waitEndpoints(h1, 5002, 2)
	waitEndpoints(h2, 5002, 2)
	e2etest.PingBoth(t, r1.Station, r2.Station)
	e2etest.PingBoth(t, r2.Station, r3.Station)
	e2etest.PingBoth(t, r1.Station, r3.Station)
	e2etest.PingBoth(t, b1.Station, b2.Station)
	for i, a := range r2.Addrs {
		if out := h1.Ctl("trace", r1.Addrs[i].String(), a.String()); !strings.Contains(out, "segment 5001") || !strings.Contains(out, "node h2 has "+a.String()) {
			t.Errorf("trace to %s:\n%s", a, out)
		}
	}
	if arp := vxlanARP(capture); len(arp) > 0 {
		t.Errorf("ARP for known addresses:\n%s", strings.Join(arp, "\n"))
	}
	// Broadcast frames reach all containers of the same tenant, on every host, and no
	// others. The same applies to a container that uses an address of the other tenant.
	same, other := captureIn(t, r3), captureIn(t, b2)
	for _, frame := range e2etest.SendBroadcast(t, r1.Station, "eth0") {
		e2etest.WaitFrame(t, same, frame)
	}
	e2etest.Exec(t, b1.Namespace, "ip", "addr", "add", r2.Addrs[0].String()+"/32", "dev", "eth0")
	forger := e2etest.Station{Namespace: b1.Namespace, Addrs: r2.Addrs[:1], MAC: b1.MAC}
	_, _ = forger.Exec(t.Context(), "ping", "-n", "-c", "2", "-W", "1", "-I", r2.Addrs[0].String(), r1.Addrs[0].String())
	for _, f := range other.Close() {
		if strings.Contains(f.String(), r1.MAC) {
			t.Errorf("%s received a frame of %s: %s", b2.ID, r1.ID, f)
		}
	}
	for _, f := range same.Close() {
		if strings.Contains(f.String(), b1.MAC) {
			t.Errorf("%s received a frame of %s: %s", r3.ID, b1.ID, f)
		}
	}
	e2etest.PingBoth(t, r1.Station, r2.Station)
	others := slices.Concat(r1.Addrs, r2.Addrs, r3.Addrs)
	for _, b := range []*e2etest.Attachment{b1, b2} {
		if !slices.ContainsFunc(b.Addrs, func(a netip.Addr) bool { return slices.Contains(others, a) }) {
			e2etest.NoReply(t, r1.Station, b.Station)
		}
	}
	for _, a := range []*e2etest.Attachment{r1, r2, r3, b1, b2} {
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
	}

	// A killed agent leaves everything in place, and the next one catches up.
	h2.StopAgent(syscall.SIGKILL)
	e2etest.PingBoth(t, r1.Station, r2.Station)
	r3.Del()
	waitEndpoints(h1, 5001, 2)
	c.StartAgents()
	waitEndpoints(h2, 5001, 2)
	e2etest.Exec(t, h2.Namespace, "ip", "link", "del", "vx5001")
	e2etest.Eventually(t, "the device is restored", func() bool {
		return len(e2etest.Answered(t, r2.Station, r1.Station, time.Second)) == len(r1.Addrs)
	})

	// The last container removes the segment.
	for _, a := range []*e2etest.Attachment{r1, r2, b1, b2} {
		a.Del()
	}
	for _, m := range c.Nodes {
		wantSegments(t, m.Host)
		e2etest.Eventually(t, "no segments of "+m.Name, func() bool { return !strings.Contains(m.Ctl("segment", "list"), "500") })
	}
}

// TestSegmentOrNetwork: a VNI belongs either to a segment or to a network, whichever came
// first.
func TestSegmentOrNetwork(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 1)
	c.Apply(e2etest.RedPool, e2etest.PodPool)
	h := c.Nodes[0]
	r := h.InSegment("red", 5001, "r1")
	e2etest.Within(t, func() error {
		if out := h.Ctl("node", "list", "-o", "json"); !strings.Contains(out, "5001") {
			return errors.New("the node's record has no segment: " + out)
		}
		return nil
	})
	object := lab.Network("pods", "type: VXLAN, ipam: {pool: pods}, vxlan: {vni: 5001, port: 4789}")
	if out, err := h.TryApply(object); err == nil || !strings.Contains(err.Error(), `in use by a segment with attachments on node "h1"`) {
		t.Errorf("a network with the VNI of a segment: %s, %v", out, err)
	}
	c.Apply(strings.Replace(object, "5001", "5002", 1))
	e2etest.Eventually(t, "the device of the network", func() bool { _, there, err := h.Link("vx5002"); return there && err == nil })
	_, rt := e2etest.NewContainer(t, h.Host, "r2")
	_, err := h.CNI(e2etest.Ours).Add(t.Context(), h.TenantConf("red", 5002), rt)
	e2etest.WantError(t, err, e2etest.CodeParent, "vni: 5002", `a routed network, "pods"`)
	r.Del()
}

// TestSegmentGuard: the agent's nftables rules drop VXLAN packets from machines that are
// not nodes.
func TestSegmentGuard(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(e2etest.RedPool)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	r1, r2 := h1.InSegment("red", 5001, "r1"), h2.InSegment("red", 5001, "r2")
	stranger, err := h1.Lab.AddHost(t.Context(), "stranger", netip.MustParsePrefix("192.0.2.66/24"))
	if err != nil {
		t.Fatal(err)
	}
	const mac = "02:00:00:00:00:66"
	for _, line := range []string{
		"ip link add vx address " + mac + " type vxlan id 5001 dstport 8472 local 192.0.2.66 dev eth1",
		"ip addr add 10.9.0.250/24 dev vx", "ip link set vx up",
		"bridge fdb append 00:00:00:00:00:00 dev vx dst 192.0.2.1",
	} {
		e2etest.Exec(t, stranger.Namespace, strings.Fields(line)...)
	}
	table := func() string { return e2etest.Exec(t, h1.Namespace, "nft", "list", "ruleset") }
	e2etest.Eventually(t, "nftables rules for VXLAN", func() bool {
		return strings.Contains(table(), "8472") && strings.Contains(table(), "192.0.2.2")
	})
	receives := func() bool {
		t.Helper()
		capture := captureIn(t, r1)
		_, _ = stranger.Exec(t.Context(), "ping", "-n", "-c", "2", "-W", "1", r1.Addrs[0].String())
		return slices.ContainsFunc(capture.Close(), func(f lab.Frame) bool { return f.Src().String() == mac })
	}
	if receives() {
		t.Error("the segment receives frames from a machine that is no node")
	}
	e2etest.PingBoth(t, r1.Station, r2.Station)
	h1.StopAgent(syscall.SIGKILL)
	e2etest.Exec(t, h1.Namespace, "nft", "delete", "table", "inet", "underlay")
	if !receives() {
		t.Error("the segment receives no such frames without the rules either, so the test proves nothing")
	}
	c.StartAgents()
	e2etest.Eventually(t, "restored nftables rules for VXLAN", func() bool { return strings.Contains(table(), "8472") })
	if receives() {
		t.Error("the restored rules do not drop the frames")
	}
}

// TestSegmentOfNetwork: a configuration with a tenant, but without a VNI, gets the VNI
// that the cluster chose for the network of the same name.
func TestSegmentOfNetwork(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(e2etest.RedPool)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	first := e2etest.SegmentKeys(0, e2etest.Keys{"tenant": "red"})
	delete(first, "vni")
	conf := e2etest.Chain(t, "lan", first, e2etest.Keys{"type": "macvlan", "mode": "bridge", "ipam": e2etest.Keys{"type": "underlay", "pool": "red"}})
	_, rt := e2etest.NewContainer(t, h1.Host, "early")
	_, err := h1.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
	e2etest.WantError(t, err, e2etest.CodeTryAgain, `"lan" is not ready on this node`, "underlayctl get networks")
	c.Apply(lab.Network("lan", "type: Segment, tenant: red"))
	r1, r2 := e2etest.Attach(t, h1.Host, "r1", conf), e2etest.Attach(t, h2.Host, "r2", conf)
	_, err = h1.CNI(e2etest.Ours).Add(t.Context(), strings.Replace(conf, `"tenant":"red"`, `"tenant":"blue"`, 1), rt)
	e2etest.WantError(t, err, e2etest.CodeConfig, `tenant: network "lan" belongs to tenant "red"`)
	var network struct{ Status struct{ VNI int } }
	if err := json.Unmarshal([]byte(h1.Ctl("get", "network", "lan", "-o", "json")), &network); err != nil {
		t.Fatal(err)
	}
	waitEndpoints(h1, network.Status.VNI, 2)
	e2etest.PingBoth(t, r1.Station, r2.Station)
	h1.WaitSpares("red")
	h1.StopAgent(syscall.SIGKILL)
	r3 := e2etest.Attach(t, h1.Host, "r3", conf)
	for _, a := range []*e2etest.Attachment{r1, r2, r3} {
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		a.Del()
	}
	wantSegments(t, h1.Host)
	wantSegments(t, h2.Host)
}
