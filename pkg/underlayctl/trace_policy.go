package underlayctl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// guarded is the kind of a link that package guard connects to a parent.
const guarded = "guard"

// tracePolicy is what network policies say about new connections of a container with the other end, in the direction of the packet.
type tracePolicy struct {
	// names of the policies that isolate the container; none if the agent does not run.
	names []string
	// rules are those of guard.Guard.RulesFor the other end.
	rules []guard.Rule
	// awaited: the agent has not written the rules yet.
	awaited bool
}

// tracePort is a destination port, or a ping; the zero value is any.
type tracePort struct {
	protocol uint8
	number   uint16
}

var traceProtocols = map[string]uint8{"tcp": unix.IPPROTO_TCP, "udp": unix.IPPROTO_UDP, "sctp": unix.IPPROTO_SCTP}

// Set implements pflag.Value.
func (p *tracePort) Set(text string) error {
	if text == "icmp" {
		*p = tracePort{protocol: unix.IPPROTO_ICMP}
		return nil
	}
	protocol, number, _ := strings.Cut(text, "/")
	n, err := strconv.ParseUint(number, 10, 16)
	if p.protocol = traceProtocols[protocol]; p.protocol == 0 || err != nil || n == 0 {
		return errors.New("has to be a protocol and a port, such as tcp/5432, or icmp for a ping")
	}
	p.number = uint16(n)
	return nil
}

// Type implements pflag.Value.
func (p *tracePort) Type() string { return "protocol/port" }

// String implements pflag.Value.
func (p *tracePort) String() string {
	if p.protocol == unix.IPPROTO_ICMP {
		return "icmp"
	}
	for name, protocol := range traceProtocols {
		if protocol == p.protocol {
			return fmt.Sprintf("%s/%d", name, p.number)
		}
	}
	return ""
}

// icmpOf returns the protocol of a ping to an address.
func icmpOf(addr netip.Addr) uint8 {
	if addr.Is4() {
		return unix.IPPROTO_ICMP
	}
	return unix.IPPROTO_ICMPV6
}

func isICMP(protocol uint8) bool {
	return protocol == unix.IPPROTO_ICMP || protocol == unix.IPPROTO_ICMPV6
}

// isAllowed reports whether the matching rule with the fewest ports allows the port. Without a port, the rules have to allow all.
func (p tracePort) isAllowed(rules []guard.Rule) bool {
	var deciding *guard.Rule
	for _, r := range rules {
		if r.Deny && p.protocol == 0 && r.Protocol != 0 {
			return false
		}
		if r.Contains(guard.Rule{Protocol: p.protocol, Port: p.number, PortBits: 16}) && (deciding == nil || deciding.Contains(r)) {
			deciding = &r
		}
	}
	return deciding != nil && !deciding.Deny
}

// readGuard reads how the programs of package guard connect the two ends, and which policies apply between them.
func (a *app) readGuard(cmd *cobra.Command, h *rtnl.Handle, f *traceFacts) error {
	g, err := guard.Open(cmd.Context(), ipam.RunDir())
	if errors.Is(err, guard.ErrNotLoaded) {
		return nil
	}
	if err != nil {
		return err
	}
	defer g.Close()
	for _, e := range []*traceEnd{&f.from, &f.to} {
		if e.record == nil || e.link.Kind != "veth" {
			continue
		}
		end, err := h.LinkByName(link.HostVethName(e.record.Attachment.String()))
		if errors.Is(err, rtnl.ErrNotFound) {
			continue
		}
		if err != nil {
			return err
		}
		s, ok, err := g.State(end.Index)
		if err != nil {
			return err
		}
		if !ok {
			continue
		}
		if s.Parent != 0 {
			parent, err := h.LinkByIndex(s.Parent)
			if err != nil {
				return err
			}
			e.link.Kind, e.link.Mode, e.parent = guarded, s.Mode, parent.Name
		}
		egress, other := e == &f.from, f.from.addr
		if egress {
			other = f.to.addr
		}
		if egress && s.Parent != 0 {
			if err := f.readPathOfGuard(g, s); err != nil {
				return err
			}
		}
		if egress && !s.Egress || !egress && !s.Ingress {
			continue
		}
		rules, err := g.RulesFor(end.Index, other)
		if err != nil {
			return err
		}
		e.policy = &tracePolicy{awaited: s.AwaitsPolicy, rules: slices.DeleteFunc(rules, func(r guard.Rule) bool { return r.Egress != egress })}
	}
	return nil
}

// isPassive reports whether an attachment is that of a virtual machine that runs on another node.
func isPassive(ctx context.Context, h *rtnl.Handle, a ipam.AttachmentRecord) (bool, error) {
	if a.Machine.IsZero() {
		return false, nil
	}
	end, err := h.LinkByName(link.HostVethName(a.Attachment.String()))
	if err != nil {
		return false, fmt.Errorf("the link of virtual machine %s: %w", a.Machine.Name, err)
	}
	g, err := guard.Open(ctx, ipam.RunDir())
	if err != nil {
		return false, err
	}
	defer g.Close()
	active, err := g.IsActive(end.Index)
	return !active, err
}

// readPathOfGuard reads what the programs do with the packet of a container on a parent, which has the state s.
func (f *traceFacts) readPathOfGuard(g *guard.Guard, s guard.State) (err error) {
	if f.to.isForeign() {
		if f.to.mayBeAllowed, err = g.IsAllowedOn(s.Parent, f.to.addr); err != nil {
			return err
		}
	}
	if !f.from.sendsToHost {
		return nil
	}
	reaches, err := g.ReachesHost(s, f.to.addr)
	f.from.noHostAccess = !reaches
	return err
}

// checkCarrier fails if the agent has taken the carrier from a container, and has not given it back.
func (t *packetTrace) checkCarrier(f traceFacts, e traceEnd) bool {
	if e.link.Kind != guarded || !e.link.Up || e.link.Carrier || linkProblem(f.links, e.parent) != "" {
		return true
	}
	t.fail("%s has no carrier, although %s has one; the agent gives it back: systemctl start underlayd", e, e.parent)
	return false
}

// namePolicies adds the names that the agent knows.
func (f *traceFacts) namePolicies(all []api.Isolation) {
	for _, i := range all {
		for _, e := range []*traceEnd{&f.from, &f.to} {
			if e.policy == nil || e.record.Attachment.Network != i.Network || e.record.Attachment.ContainerID != i.Container || e.record.Attachment.IfName != i.IfName {
				continue
			}
			if e.policy.names = i.Ingress; e == &f.from {
				e.policy.names = i.Egress
			}
		}
	}
}

// checkPolicy fails if the network policies of the first end (egress) or of the other one do not allow a new connection. Without a port, one port that is allowed is enough.
func (t *packetTrace) checkPolicy(f traceFacts, egress bool) bool {
	e, other := f.to, f.from
	if egress {
		e, other = other, e
	}
	p := e.policy
	if p == nil {
		return true
	}
	if p.awaited {
		t.fail("%s is cut off from the network until the agent has written its network policies; see: underlayctl status", e)
		return false
	}
	port := f.port
	if isICMP(port.protocol) {
		port.protocol = icmpOf(other.addr)
	}
	if port.isAllowed(p.rules) {
		return true
	}
	var allowed, denied []string
	for _, r := range p.rules {
		switch {
		case isICMP(r.Protocol) && r.Protocol != icmpOf(other.addr): // it is for the other address family
		case !r.Deny:
			allowed = append(allowed, describePorts(r))
		case r.Protocol != 0:
			denied = append(denied, describePorts(r))
		}
	}
	text := fmt.Sprintf("%s is isolated by %s; allowed%s%s: %s", e, cmp.Or(strings.Join(p.names, ", "), "network policies"), preposition(egress), other.addr,
		cmp.Or(strings.Join(allowed, ", "), "nothing"))
	if len(allowed) > 0 && len(denied) > 0 {
		text += "; denied: " + strings.Join(denied, ", ")
	}
	if len(allowed) == 0 || f.port.protocol != 0 {
		t.fail("%s", text)
		return false
	}
	t.Notes = append(t.Notes, text)
	return true
}
