package bgp_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/agent/api"
)

// speak applies one BGPConfiguration for all hosts.
func (r *racks) speak(spec string) {
	r.T.Helper()
	r.Apply(lab.Manifest("BGPConfiguration", "all", spec))
	for _, h := range r.Nodes {
		waitBGP(h, 1)
	}
}

// waitBGP waits until the agent has a session with this number of routers, and BFD if that is configured.
func waitBGP(m *e2etest.Node, routers int) (s api.BGP) {
	m.T.Helper()
	e2etest.Within(m.T, func() (err error) {
		s, err = m.API.BGP(m.T.Context())
		up := func(r api.BGPRouter) bool { return r.State == api.BGPEstablished && r.Reason == "" }
		if err == nil && (len(s.Routers) != routers || slices.ContainsFunc(s.Routers, func(r api.BGPRouter) bool { return !up(r) })) {
			err = fmt.Errorf("BGP sessions of %s: %+v", m.Name, s.Routers)
		}
		return err
	})
	return s
}

// pings is a steady ping from one station to another, 50 packets a second.
type pings struct {
	t   *testing.T
	cmd *exec.Cmd
	out bytes.Buffer
}

func startPings(t *testing.T, from e2etest.Station, to netip.Addr) *pings {
	t.Helper()
	p := &pings{t: t, cmd: exec.Command("ping", "-i", "0.02", "-W", "1", "-q", to.String())}
	p.cmd.Stdout = &p.out
	if err := from.Do(p.cmd.Start); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = p.cmd.Process.Kill() })
	return p
}

// stop returns how many packets were sent, and how many of them got no reply.
func (p *pings) stop() (sent, lost int) {
	p.t.Helper()
	_ = p.cmd.Process.Signal(syscall.SIGINT)
	_ = p.cmd.Wait() // its status is 1 if all were lost
	m := regexp.MustCompile(`(\d+) packets transmitted, (\d+) received`).FindStringSubmatch(p.out.String())
	if m == nil {
		p.t.Fatalf("ping: %s", p.out.String())
	}
	sent, _ = strconv.Atoi(m[1])
	received, _ := strconv.Atoi(m[2])
	return sent, max(0, sent-received)
}

// routerGets waits until a router has a route to a prefix, or none, and returns how long that took.
func routerGets(t *testing.T, router *lab.Host, p netip.Prefix, there bool) time.Duration {
	t.Helper()
	family, began := "-4", time.Now()
	if p.Addr().Is6() {
		family = "-6"
	}
	e2etest.Eventually(t, fmt.Sprintf("%s has a route to %s: %v", router.Name, p, there), func() bool {
		return (e2etest.Exec(t, router.Namespace, "ip", family, "route", "show", p.String()) != "") == there
	})
	return time.Since(began)
}

// TestBGPAgent: containers in two racks reach each other by what the agents announce, with one configuration for all hosts. An agent that
// is killed costs no packet.
func TestBGPAgent(t *testing.T) {
	t.Parallel()
	r := newRacks(t)
	anycast := netip.MustParsePrefix("203.0.113.128/28")
	r.speak(`localASN: 65101, communities: ["65001:100"], announce: [` + anycast.String() + `]`)
	var pods []*e2etest.Attachment
	for _, h := range r.Nodes {
		pods = append(pods, h.Pod("a", e2etest.Keys{"ipMasq": true}))
	}
	for i, a := range pods {
		for _, b := range pods[:i] {
			e2etest.PingBoth(t, a.Station, b.Station)
		}
	}
	if list := r.Nodes[0].Ctl("bgp"); !strings.Contains(list, "192.0.2.254") || !strings.Contains(list, "established") {
		t.Errorf("underlayctl bgp:\n%s", list)
	}
	if m := r.Nodes[0].Fetch("/metrics"); !strings.Contains(m, "underlay_bgp_session_up{router=\"192.0.2.254\"} 1\n") || !strings.Contains(m, "underlay_bgp_announced_prefixes{router=\"192.0.2.254\"} 3\n") {
		t.Errorf("metrics:\n%s", m)
	} else {
		e2etest.WantAlerts(t, m, true)
	}

	// h1 is behind BIRD, h3 behind FRR.
	for _, i := range []int{0, 2} {
		h := r.Nodes[i]
		steady := startPings(t, pods[(i+2)%4].Station, pods[i].Addrs[0])
		h.StopAgent(syscall.SIGKILL)
		time.Sleep(3 * time.Second) // the time to survive
		h.StartAgent(e2etest.Ours)
		waitBGP(h, 1)
		if sent, lost := steady.stop(); lost > 1 || sent < 100 { // the reply to the last may be on its way
			t.Errorf("%d of %d packets were lost while the agent of %s was killed", lost, sent, h.Name)
		}
	}

	// A drained host is not reached from the other rack, and keeps that over a restart.
	h1, r2 := r.Nodes[0], r.routers[1]
	own := waitBGP(h1, 1).Prefixes
	block := own[slices.IndexFunc(own, func(p netip.Prefix) bool { return p.Contains(pods[0].Addrs[0]) })]
	began := time.Now()
	h1.Ctl("node", "drain")
	routerGets(t, r2, block, false)
	t.Logf("a drained block is gone two hops away after %s, with underlayctl", time.Since(began))
	h1.StopAgent(syscall.SIGTERM)
	h1.StartAgent(e2etest.Ours)
	h1.WaitReady()
	if s := waitBGP(h1, 1); !s.Drained || len(s.Prefixes) != 0 {
		t.Errorf("the restarted agent of a drained host announces %+v", s)
	}
	if s := h1.Ctl("status"); !strings.Contains(s, "the node is drained") {
		t.Errorf("underlayctl status:\n%s", s)
	}
	e2etest.NoReply(t, pods[2].Station, pods[0].Station)
	began = time.Now()
	h1.Ctl("node", "drain", "--undo")
	routerGets(t, r2, block, true)
	t.Logf("it is back after %s", time.Since(began))
	e2etest.PingBoth(t, pods[0].Station, pods[2].Station)

	// Routers drop what an agent has announced that is removed.
	h4 := r.Nodes[3]
	pods[3].Del()
	h4.StopAgent(syscall.SIGTERM)
	if got := e2etest.Exec(t, r.routers[1].Namespace, "ip", "route", "show", "via", "198.51.100.4"); !strings.Contains(got, "10.5.") {
		t.Errorf("the router has dropped the blocks of an agent that was stopped; it has %q", got)
	}
	drained := filepath.Join(h4.DataDir, "drained")
	if err := os.WriteFile(drained, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	e2etest.Exec(t, h4.Namespace, "unshare", "--mount-proc", "--pid", "--fork", "--kill-child", filepath.Join(e2etest.Ours, "underlayd"), "remove", "--config", h4.ConfFile)
	e2etest.Eventually(t, "the router has no route to h4", func() bool {
		return e2etest.Exec(t, r.routers[1].Namespace, "ip", "route", "show", "via", "198.51.100.4") == ""
	})
	if _, err := os.Stat(drained); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("%s: %v", drained, err)
	}
}

// TestBGPClaim: a block is known two hops away soon after a host has claimed it, until the network is deleted.
func TestBGPClaim(t *testing.T) {
	t.Parallel()
	r := newRacks(t)
	r.speak("localASN: 65101")
	h1, r2 := r.Nodes[0], r.routers[1]
	pod := h1.Pod("a", nil)
	blocks := r.blocks("h1")
	for _, b := range blocks {
		if b.Contains(pod.Addrs[0]) {
			t.Logf("a block is known two hops away %s after the ADD that claimed it", routerGets(t, r2, b, true))
		}
	}
	h1.Ctl("delete", "network", "pods")
	for _, b := range blocks {
		routerGets(t, r2, b, false)
	}
}

// TestBGPStatus: the NodeState of a host shows its sessions, and why one is not established.
func TestBGPStatus(t *testing.T) {
	t.Parallel()
	r := newRacks(t)
	h1, h2 := r.Nodes[0], r.Nodes[1]
	apply := func(more string) {
		r.Apply(lab.Manifest("BGPConfiguration", "h2", "nodeSelector: {matchLabels: {kubernetes.io/hostname: h2}}, localASN: 65101"+more))
	}
	apply("")
	h1.WantNodeState("h2", `0 +\S* *1/1`, "established: true", "peer: 192.0.2.254")
	h1.WantNodeState("h1", `0 `)
	if out := h1.Ctl("get", "nodestate", "h1", "-o", "yaml"); strings.Contains(out, "bgp:") {
		t.Errorf("h1 has sessions, too:\n%s", out)
	}
	apply(", peers: [{gateway: true, passwordSecretRef: {name: bgp, key: rack1}}]")
	h2.WantStatus("spec.peers[0].passwordSecretRef", "secrets/bgp/rack1", "write the password to that file")
	h1.WantNodeState("h2", `1 +BGPConfigurationNotApplied +1/1`)
	apply(", peers: [{interface: eth9}]")
	h1.WantNodeState("h2", `1 +BGPSessionDown +0/1`, `there is no interface "eth9"`)
}

// TestBGPTwoRouters: if one of two links of a host falls silent without going down, BFD has packets take the other one.
func TestBGPTwoRouters(t *testing.T) {
	t.Parallel()
	r := newRacks(t)
	h1, h3, r2 := r.Nodes[0], r.Nodes[2], r.routers[1]
	// h1 has a second link, to the router of the other rack.
	if err := h1.IP(t.Context(), "link add name eth2 type veth peer name eth3 netns "+r2.ID, "link set eth2 up", "addr add 198.18.0.1/30 dev eth2", "addr add fd18::1/64 dev eth2 nodad"); err != nil {
		t.Fatal(err)
	}
	if err := r2.IP(t.Context(), "link set eth3 up", "addr add 198.18.0.2/30 dev eth3", "addr add fd18::2/64 dev eth3 nodad"); err != nil {
		t.Fatal(err)
	}
	r.Apply(
		lab.Manifest("BGPConfiguration", "h1", `nodeSelector: {matchLabels: {kubernetes.io/hostname: h1}}, localASN: 65101, bfd: 300ms,
			peers: [{address: 192.0.2.254}, {address: 198.18.0.2}]`),
		lab.Manifest("BGPConfiguration", "h3", "nodeSelector: {matchLabels: {kubernetes.io/hostname: h3}}, localASN: 65101"))
	pod, other := h1.Pod("a", nil), h3.Pod("a", nil)
	e2etest.PingBoth(t, pod.Station, other.Station)
	e2etest.Eventually(t, "FRR sends by the direct link", func() bool {
		return strings.Contains(e2etest.Exec(t, r2.Namespace, "ip", "route", "get", pod.Addrs[0].String()), "via 198.18.0.1 ")
	})
	e2etest.Within(t, func() error {
		s, err := h1.API.BGP(context.Background())
		if err == nil && (len(s.Routers) != 2 || s.Routers[1].State != api.BGPEstablished || s.Routers[1].Reason != "") {
			err = fmt.Errorf("no BFD session yet: %+v", s)
		}
		return err
	})

	steady := startPings(t, other.Station, pod.Addrs[0])
	e2etest.Exec(t, r2.Namespace, "nft", `add table netdev t; add chain netdev t c { type filter hook ingress device "eth3" priority 0; policy drop; }`)
	e2etest.Exec(t, h1.Namespace, "nft", `add table netdev t; add chain netdev t c { type filter hook ingress device "eth2" priority 0; policy drop; }`)
	e2etest.Eventually(t, "FRR sends by the other router", func() bool {
		return strings.Contains(e2etest.Exec(t, r2.Namespace, "ip", "route", "get", pod.Addrs[0].String()), "via 203.0.113.1 ")
	})
	e2etest.Reaches(t, other.Station, pod.Station)
	sent, lost := steady.stop()
	outage := time.Duration(lost) * 20 * time.Millisecond
	t.Logf("%d of %d packets were lost, %s", lost, sent, outage)
	if lost == 0 || outage > 5*time.Second {
		t.Errorf("the silent link cost %s; without BFD it would be the hold time of 9 s", outage)
	}
}
