package bgp

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	gobgp "github.com/osrg/gobgp/v4/api"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/link"
)

// Status returns the state of all sessions; nil if the node announces nothing.
func (t *Task) Status(ctx context.Context) *api.BGP {
	t.mu.Lock()
	settings, s, peers, unreachable, failure := t.settings, t.speaker, t.peers, t.missing, t.failure
	out := &api.BGP{Drained: t.drained, Prefixes: append([]netip.Prefix{}, t.prefixes...), Routers: []api.BGPRouter{}}
	t.mu.Unlock()
	if settings == nil {
		return nil
	}
	out.AS = settings.AS
	var sessions map[netip.Addr]*gobgp.Peer
	var err error
	if s != nil {
		sessions, err = s.sessions(ctx)
	} else {
		for _, r := range settings.Routers {
			unreachable = append(unreachable, missing{r, cmp.Or(failure, "the agent has not connected yet")})
		}
	}
	for _, p := range peers {
		r := api.BGPRouter{Address: p.Address, Interface: p.Interface, AS: p.AS, State: api.BGPIdle, Reason: t.problems.get(p.Address)}
		if now := sessions[p.Address]; now != nil {
			readSession(&r, now)
			if r.State == api.BGPEstablished {
				r.Reason = cmp.Or(unsentReason(p, now, out.Prefixes), r.Reason)
			}
			if r.Reason == "" && len(interfacesOf(peers)) > 1 {
				r.Reason = strictReason(p.Interface)
			}
		} else if err != nil {
			r.Reason = err.Error()
		}
		out.Routers = append(out.Routers, r)
	}
	for _, m := range unreachable {
		out.Routers = append(out.Routers, m.status())
	}
	for i := range out.Routers {
		r := &out.Routers[i]
		lost := r.Since
		if lost.Before(t.began) {
			lost = t.began
		}
		r.Stale = r.Stale || r.State != api.BGPEstablished && time.Since(lost) < settings.GracefulRestart
	}
	return out
}

// report returns the sessions for the NodeState, and a problem for each that has a reason. It leaves out what changes without
// a change of the session: times, counts, and the states between two attempts to connect.
func report(b *api.BGP) (out state.Status) {
	out.Sessions = &state.Sessions{}
	if b == nil {
		return out
	}
	node, established := &v1alpha1.NodeBGP{LocalASN: v1alpha1.ASN(b.AS), Drained: b.Drained}, 0
	for _, r := range b.Routers {
		up := r.State == api.BGPEstablished
		node.Sessions = append(node.Sessions, v1alpha1.BGPSession{Peer: r.Name(), PeerASN: v1alpha1.ASN(r.AS), Established: up, Message: r.Reason})
		name, what := "BGPSessionDown", "no BGP session to "
		if up {
			name, what = "BGPSessionIncomplete", "BGP session to "
			established++
		}
		if cause, fix, _ := strings.Cut(r.Reason, "; "); cause != "" {
			out.Problem(name, what+r.Name()+": "+cause, cmp.Or(fix, "check the router, and the BGPConfiguration"))
		}
	}
	node.Established = fmt.Sprintf("%d/%d", established, len(b.Routers))
	out.Sessions.BGP = node
	return out
}

func (m missing) status() api.BGPRouter {
	return api.BGPRouter{Address: m.Address, Interface: m.Interface, AS: m.AS, State: api.BGPIdle, Reason: m.Reason}
}

// unsentReason returns why a router with a session is not sent the prefixes of an address family.
func unsentReason(p peer, session *gobgp.Peer, prefixes []netip.Prefix) string {
	for _, f := range session.AfiSafis {
		family, name := f.GetConfig().GetFamily(), "IPv6"
		if family.GetAfi() == gobgp.Family_AFI_IP {
			name = "IPv4"
		}
		own := slices.DeleteFunc(slices.Clone(prefixes), func(p netip.Prefix) bool { return p.Addr().Is4() != (name == "IPv4") })
		switch {
		case int(f.GetState().GetAdvertised()) >= len(own):
		case name == "IPv6" && p.Address.Is4() && !p.NextHop.IsValid():
			return fmt.Sprintf("no IPv6 prefixes are announced, because %s has no global IPv6 address; add one", p.Interface)
		case !accepts(session.State.RemoteCap, family):
			return fmt.Sprintf("no %s prefixes are announced, because the router does not accept them; enable the address family %s unicast for this node there", name, name)
		}
	}
	return ""
}

// accepts reports whether a router with these capabilities accepts routes of an address family: without any, only IPv4 (RFC 4760).
func accepts(capabilities []*gobgp.Capability, family *gobgp.Family) bool {
	only4 := true
	for _, c := range capabilities {
		if m := c.GetMultiProtocol(); m != nil {
			only4 = false
			if m.Family.Afi == family.Afi && m.Family.Safi == family.Safi {
				return true
			}
		}
	}
	return only4 && family.Afi == gobgp.Family_AFI_IP
}

// strictReason returns what to do if an interface drops the packets of a router whose responses leave by another interface.
func strictReason(name string) string {
	if strict, err := link.IsStrictRPFilter(name); err != nil || !strict {
		return ""
	}
	return fmt.Sprintf("%s drops packets whose responses leave by another interface; run: %s", name, link.LooseRPFilterCommand(name))
}

// readSession adds the state of a router's session.
func readSession(r *api.BGPRouter, p *gobgp.Peer) {
	r.State = map[gobgp.PeerState_SessionState]api.BGPState{
		gobgp.PeerState_SESSION_STATE_CONNECT: api.BGPConnect, gobgp.PeerState_SESSION_STATE_ACTIVE: api.BGPActive,
		gobgp.PeerState_SESSION_STATE_OPENSENT: api.BGPOpenSent, gobgp.PeerState_SESSION_STATE_OPENCONFIRM: api.BGPOpenConfirm,
		gobgp.PeerState_SESSION_STATE_ESTABLISHED: api.BGPEstablished,
	}[p.State.SessionState]
	r.Stale = p.GetGracefulRestart().GetLocalRestarting()
	since := p.GetTimers().GetState().GetDowntime()
	if r.State == api.BGPEstablished {
		since, r.AS, r.Reason = p.Timers.State.Uptime, p.State.PeerAsn, ""
		if p.GetBfd().GetEnabled() && p.State.GetBfdState().GetSessionState() != gobgp.BfdSessionState_BFD_SESSION_STATE_UP {
			r.Reason = "no BFD packets of the router arrive; enable BFD for this node there"
		}
	} else if r.State == "" {
		r.State = api.BGPIdle
	}
	if since.IsValid() && since.AsTime().Unix() > 0 {
		r.Since = since.AsTime().UTC().Truncate(time.Second)
	}
	for _, f := range p.AfiSafis {
		r.Announced += int(f.GetState().GetAdvertised())
	}
}

// metrics are computed for each scrape.
type metrics struct {
	task         *Task
	up, prefixes *prometheus.Desc
}

func newMetrics(t *Task) *metrics {
	return &metrics{
		task:     t,
		up:       prometheus.NewDesc("underlay_bgp_session_up", "1 if the BGP session to the router is established.", []string{"router"}, nil),
		prefixes: prometheus.NewDesc("underlay_bgp_announced_prefixes", "Prefixes that the router has been sent.", []string{"router"}, nil),
	}
}

// Describe implements prometheus.Collector.
func (m *metrics) Describe(ch chan<- *prometheus.Desc) { ch <- m.up; ch <- m.prefixes }

// Collect implements prometheus.Collector.
func (m *metrics) Collect(ch chan<- prometheus.Metric) {
	status := m.task.Status(context.Background())
	if status == nil {
		return
	}
	seen := make(map[string]bool) // two routers that are not found may have the same name
	for _, r := range status.Routers {
		if seen[r.Name()] {
			continue
		}
		seen[r.Name()] = true
		up := 0.0
		if r.State == api.BGPEstablished {
			up = 1
		}
		ch <- prometheus.MustNewConstMetric(m.up, prometheus.GaugeValue, up, r.Name())
		ch <- prometheus.MustNewConstMetric(m.prefixes, prometheus.GaugeValue, float64(r.Announced), r.Name())
	}
}
