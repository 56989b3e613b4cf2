package underlayctl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// errWrongPath is returned if there is no path, or the kernel has another one than the network needs.
var errWrongPath = errors.New("packets do not arrive, or take another path")

func (a *app) traceCommand() *cobra.Command {
	var port tracePort
	c := &cobra.Command{
		Use:   "trace FROM TO",
		Short: "Follow the path of a packet from an address of this node",
		Long: `Follow the path of a packet from an address of a container on this node, or of the
host, to any other one, hop by hop, until another node or a router has it. The path that
the network needs is compared with the kernel's. No packet is sent. If network policies drop
the first packet of a connection, their names are shown, also for an address of another
machine, if TO is a container with policies. On Kubernetes, a Service or a hostPort is
followed to its endpoints. The exit status is 1 if the packet does not arrive, or takes
another path.`,
		Example: "  underlayctl trace 10.5.1.2 10.5.2.2\n  underlayctl trace 192.0.2.10 192.0.2.11 --port tcp/5432",
		Args:    cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			var addrs [2]netip.Addr
			for i, s := range args {
				var err error
				if addrs[i], err = parseAddr(s); err != nil {
					return err
				}
			}
			if addrs[0].Is4() != addrs[1].Is4() {
				return usageErrorf("%s and %s are of different address families", addrs[0], addrs[1])
			}
			f, err := a.readTraceFacts(cmd, addrs[0], addrs[1])
			if err != nil {
				return err
			}
			f.port = port
			a.readTranslations(cmd, &f)
			t, err := traceThroughServices(f, func(to netip.Addr) (traceFacts, error) { return a.readTraceFacts(cmd, addrs[0], to) })
			if err != nil {
				return err
			}
			if err := a.print(cmd, t, t.print); err != nil {
				return err
			}
			if !t.Reached || len(t.Differences) > 0 {
				return errWrongPath
			}
			return nil
		},
	}
	c.Flags().Var(&port, "port", "destination port, such as tcp/5432, that network policies have to allow; icmp for a ping")
	return c
}

// traceFacts are all facts that a path follows from.
type traceFacts struct {
	from, to traceEnd
	port     tracePort
	links    []rtnl.Link // of this host
	peers    []api.Peer
	segments []api.Segment
	routing  api.Routing
	// enableForwarding is the command that has this host forward between the interfaces of the two ends; "" if it does.
	enableForwarding string
	// translations are the ports of the destination that this host translates. decidesAfterNAT is guard.HasHook.
	translations    []api.Translation
	decidesAfterNAT bool
	// masqueraded says why servers do not see the address of the container in such connections; "" if they do.
	masqueraded string
	// unknown says why the facts of the agent or the datastore are missing.
	unknown string
}

// traceEnd is what is known of one of the two addresses.
type traceEnd struct {
	addr netip.Addr
	// record is that of a container of this node, with its attachment, link, and the name of the link's parent on the host.
	record *ipam.AddressRecord
	shared ipam.SharedResources
	link   rtnl.Link
	parent string
	// out is the path that the container takes to the other address; nil if it is not known.
	out *rtnl.Path
	// sendsToHost: the next hop of the container is this host.
	sendsToHost bool
	// path that this host takes to the address, and what is known of the next hop. dropped: a route of type blackhole or prohibit.
	path      rtnl.Path
	neighbour rtnl.NeighState
	dropped   bool
	// node that has the address, if it is known, and is not this one.
	node string
	// machine is the virtual machine that has the address, if it has a pod on this node. passive: it runs on another node, and
	// record is nil.
	machine string
	passive bool
	// policy is nil if no network policy isolates the container.
	policy *tracePolicy
	// With guard: noHostAccess: the container sends to the host for the other address, and may not. mayBeAllowed: no container has the address
	// from IPAM, but those on the parent of the other end have it among their allowedAddresses.
	noHostAccess, mayBeAllowed bool
}

// isForeign reports whether the address is neither one of this host nor of its containers.
func (e traceEnd) isForeign() bool { return e.record == nil && !e.path.Local }

func (e traceEnd) String() string {
	switch {
	case e.record != nil && e.machine != "":
		return fmt.Sprintf("virtual machine %s, network %s", e.machine, e.record.Attachment.Network)
	case e.record != nil:
		name := shortID(e.record.Attachment.ContainerID)
		if strings.Contains(e.record.Owner, "/") {
			name += " (" + e.record.Owner + ")"
		}
		return fmt.Sprintf("container %s, %s of network %s", name, e.record.Attachment.IfName, e.record.Attachment.Network)
	case e.path.Local:
		return "this host"
	}
	return e.addr.String()
}

// nextHop returns the neighbour that gets packets for the address; ok is false if there is none.
func (e traceEnd) nextHop() (n rtnl.NeighKey, ok bool) {
	n = rtnl.NeighKey{Dev: e.path.Link.Name, Addr: e.addr}
	if e.path.Via.IsValid() {
		n.Addr = e.path.Via
	}
	return n, !e.path.Local && n.Dev != ""
}

// readTraceFacts reads the ledger, the kernel, the agent and the datastore.
func (a *app) readTraceFacts(cmd *cobra.Command, from, to netip.Addr) (f traceFacts, err error) {
	f.from.addr, f.to.addr = from, to
	h, err := rtnl.Open()
	if err != nil {
		return f, err
	}
	defer h.Close()
	if f.links, err = h.Links(); err != nil {
		return f, err
	}
	if err := a.readEnd(cmd, h, &f.from, f.to); err != nil {
		return f, err
	}
	if err := a.readEnd(cmd, h, &f.to, f.from); err != nil {
		return f, err
	}
	next := f.to.path
	if out := f.from.out; out != nil && out.Via.IsValid() {
		next, _ = h.RouteGet(out.Via, netip.Addr{}, 0) // without a route, the gateway is not this host
	}
	f.from.sendsToHost, f.decidesAfterNAT = next.Local, guard.HasHook(ipam.RunDir())
	if err := a.readGuard(cmd, h, &f); err != nil {
		return f, err
	}
	if f.isForwarded() {
		if f.enableForwarding, err = link.ForwardingCommand(to.Is6(), f.from.path.Link.Name, f.to.path.Link.Name); err != nil {
			return f, err
		}
	}
	client := a.agent()
	defer client.Close()
	status, err1 := client.Status(cmd.Context())
	if status.Routing != nil {
		f.routing = *status.Routing
	}
	f.readMasquerade(status.Problems)
	var err2, err3 error
	f.peers, err2 = client.Peers(cmd.Context(), "")
	f.segments, err3 = client.Segments(cmd.Context())
	isolations, err4 := client.Isolations(cmd.Context())
	f.namePolicies(isolations)
	if err := cmp.Or(err1, err2, err3, err4); err != nil {
		f.unknown = "the state of other nodes: " + err.Error()
	}
	if f.from.isForeign() && f.to.policy == nil {
		if f.from.passive {
			return f, fmt.Errorf("%s is an address of virtual machine %s, which runs on another node: run the command there", from, f.from.machine)
		}
		if f.from.node != "" {
			return f, fmt.Errorf("%s is an address of node %s: run the command there", from, f.from.node)
		}
		return f, fmt.Errorf("%s is not an address of this host or of its containers; see: underlayctl address list", from)
	}
	return f, nil
}

// readEnd reads the ledger, and the kernel, of one address. The end that packets come from is read first.
func (a *app) readEnd(cmd *cobra.Command, h *rtnl.Handle, e *traceEnd, other traceEnd) error {
	v, found, err := a.findAddress(cmd, "", e.addr)
	if err != nil {
		return err
	}
	var at ipam.AttachmentRecord
	if found = found && v.State == ipam.Allocated; found {
		if at, _, _, err = client.Host().Attachment(cmd.Context(), v.Attachment); err != nil {
			return err
		}
		if e.passive, err = isPassive(cmd.Context(), h, at); err != nil {
			return err
		}
	}
	if e.machine = at.Machine.Name; found && !e.passive {
		e.record, e.shared = &v.AddressRecord, at.Shared
		if err := e.readLink(h, at, other.addr); err != nil {
			return fmt.Errorf("the link of %s: %w", e, err)
		}
	} else if remote, found, err := a.findRemoteAddress(cmd, "", e.addr); err == nil && found && !e.passive { // a block names the node later
		e.node = string(remote.Node)
	}
	oif := 0
	if other.link.Kind == "ipvlan" && other.link.Mode != link.ModeL2 && e.parent != other.parent {
		oif = other.link.Parent // packets of such a container leave by its parent alone
	}
	var source netip.Addr
	if other.path.Local {
		source = other.addr
	}
	if e.path, err = h.RouteGet(e.addr, source, oif); errors.Is(err, unix.EINVAL) || errors.Is(err, unix.EACCES) {
		e.dropped = true
		return nil
	} else if err != nil {
		return err
	}
	if n, ok := e.nextHop(); ok {
		e.neighbour, err = neighbourState(cmd.Context(), h, n)
	}
	return err
}

// neighbourState waits until the kernel's probes of a neighbour have ended, which takes three seconds at most. While there is traffic
// to one that does not answer, the kernel starts again with each packet, and its entry is rarely FAILED.
func neighbourState(ctx context.Context, h *rtnl.Handle, n rtnl.NeighKey) (rtnl.NeighState, error) {
	for end := time.Now().Add(4 * time.Second); ; {
		states, err := h.NeighStates(n.Dev)
		switch {
		case err != nil || states[n] != rtnl.NeighProbing:
			return states[n], err
		case time.Now().After(end):
			return rtnl.NeighFailed, nil
		}
		select {
		case <-ctx.Done():
			return states[n], ctx.Err()
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// readLink reads the link of an attachment in its namespace, the path from there to another address, and the name of the link's parent.
func (e *traceEnd) readLink(h *rtnl.Handle, a ipam.AttachmentRecord, other netip.Addr) error {
	inside, l, err := ledger.OpenLink(a)
	if err != nil {
		return err
	}
	defer inside.Close()
	e.link = l
	// If a virtual machine or a VRF has the address, the routes of the namespace do not apply.
	if own, err := inside.RouteGet(e.addr, netip.Addr{}, 0); err == nil && own.Local && !ledger.IsRewired(l, a.Attachment) {
		if p, err := inside.RouteGet(other, e.addr, 0); err == nil && !p.Local {
			e.out = &p
		}
	}
	if e.link.Kind != "macvlan" && e.link.Kind != "ipvlan" || e.link.Parent == 0 {
		return nil
	}
	parent, err := h.LinkByIndex(e.link.Parent)
	e.parent = parent.Name
	return err
}

// isForwarded reports whether this host forwards packets between two interfaces for a container behind a veth pair.
func (f traceFacts) isForwarded() bool {
	if f.from.record == nil || f.from.parent != "" || f.to.path.Local || f.to.path.Link.Name == "" {
		return false
	}
	return f.to.path.Link.Kind != "bridge" || f.to.path.Link.Name != f.from.path.Link.Name
}

// packetTrace is the path of a packet.
type packetTrace struct {
	From netip.Addr `json:"from"`
	To   netip.Addr `json:"to"`
	Hops []string   `json:"hops"`
	// Notes are conditions for that, such as the ports that network policies allow.
	Notes []string `json:"notes,omitempty"`
	// Reached: the packet arrives, or the next node gets it.
	Reached bool `json:"reached"`
	// Reason why it does not.
	Reason string `json:"reason,omitempty"`
	// Differences between the path that the network needs and the kernel's.
	Differences []traceDifference `json:"differences"`
	// Translations are the paths on which the packet goes on, if this host changes its destination.
	Translations []traceTranslation `json:"translations,omitempty"`
	// Unknown is what could not be found out.
	Unknown string `json:"unknown,omitempty"`
}

type traceDifference struct {
	Want string `json:"want"`
	Have string `json:"have"`
	Fix  string `json:"fix"`
}

func (t packetTrace) print(out *table) { t.printFrom(out, 1) }

// printFrom prints the path, whose first hop has a number.
func (t packetTrace) printFrom(out *table, first int) {
	for i, hop := range t.Hops {
		out.Line("%2d  %s", first+i, hop)
	}
	for _, next := range t.Translations {
		out.Line("%s of %s, to %s:", next.Port, next.Owner, next.Endpoint)
		next.Path.printFrom(out, first+len(t.Hops))
	}
	for _, note := range t.Notes {
		out.Line("note: %s", note)
	}
	if t.Reason != "" {
		out.Line(" !  %s", t.Reason)
	}
	for _, d := range t.Differences {
		out.Line("difference: expected %s; the kernel has %s; %s", d.Want, d.Have, d.Fix)
	}
	if t.Unknown != "" {
		out.Line("unknown: %s", t.Unknown)
	}
}

func (t *packetTrace) addHop(format string, args ...any) {
	t.Hops = append(t.Hops, fmt.Sprintf(format, args...))
}

func (t *packetTrace) arrive(format string, args ...any) {
	t.addHop(format, args...)
	t.Reached = true
}

func (t *packetTrace) fail(format string, args ...any) {
	t.Reached, t.Reason = false, fmt.Sprintf(format, args...)
}

func (t *packetTrace) addDifference(want, have, fix string) {
	t.Differences = append(t.Differences, traceDifference{want, have, fix})
}

// tracePacket computes the path.
func tracePacket(f traceFacts) packetTrace {
	t := packetTrace{From: f.from.addr, To: f.to.addr, Differences: []traceDifference{}, Unknown: f.unknown}
	if f.from.isForeign() {
		t.addHop("%s, another machine, whose path to this node is not known here", f.from.addr)
		if t.arrive("%s has %s", f.to, f.to.addr); t.checkCarrier(f, f.to) {
			t.checkPolicy(f, false)
		}
		return t
	}
	t.addHop("%s has %s", f.from, f.from.addr)
	if !t.checkPolicy(f, true) || !t.checkInterface(f) || !t.checkCarrier(f, f.from) {
		return t
	}
	t.follow(f)
	if t.Reached && t.checkCarrier(f, f.to) && f.from.record != nil { // policies do not apply to what the host sends
		t.checkPolicy(f, false)
	}
	return t
}

// checkInterface fails if the container sends the packet by another of its interfaces than the one with the address.
func (t *packetTrace) checkInterface(f traceFacts) bool {
	if f.from.out == nil {
		return true
	}
	switch own, out := f.from.record.Attachment, f.from.out.Link.Name; out {
	case own.IfName:
		return true
	case "":
		t.fail("the container has no route to %s", f.to.addr)
	default:
		t.fail(`the container sends packets to %s by %s; to use %s, append {"type": "sbr"} to the plugins of network %s`, f.to.addr, out, own.IfName, own.Network)
	}
	return false
}

// follow computes the path from the interface of the container, or from the host.
func (t *packetTrace) follow(f traceFacts) {
	switch kind := f.from.link.Kind; {
	case f.from.record == nil:
		t.route(f)
	case kind == "macvlan", kind == guarded, kind == "ipvlan" && f.from.link.Mode == link.ModeL2:
		t.bridge(f)
	case kind == "ipvlan":
		t.addHop("routes of this host through %s (ipvlan mode %s)", f.from.parent, f.from.link.Mode)
		if t.checkLink(f, f.from.parent) {
			t.route(f)
		}
	default:
		t.checkVeth(f.from)
		t.addHop("routes of this host")
		t.route(f)
		if t.Reached && f.enableForwarding != "" {
			t.fail("this host does not forward between %s and %s; run: %s", f.from.path.Link.Name, f.to.path.Link.Name, f.enableForwarding)
		}
		if t.Reached && f.isForwarded() {
			t.checkFirewall(f)
		}
	}
}

// checkFirewall compares with the chains of others that drop forwarded packets.
func (t *packetTrace) checkFirewall(f traceFacts) {
	for _, c := range f.routing.BlockingChains {
		otherFamily := "ip6"
		if f.to.addr.Is6() {
			otherFamily = "ip "
		}
		if !c.MarkAccepted && !strings.HasPrefix(c.Chain, otherFamily) {
			t.addDifference("this host forwards packets of containers", c.Chain+", which drops them", "run: "+c.Command)
			t.fail("a firewall of this host drops forwarded packets")
		}
	}
}

// checkLink fails if no packets pass a link of the host.
func (t *packetTrace) checkLink(f traceFacts, name string) bool {
	problem := linkProblem(f.links, name)
	if problem != "" {
		t.fail("%s", problem)
	}
	return problem == ""
}

// otherRoute says what to do if the host does not use its route to a container.
const otherRoute = "a rule of another program may come before the table main, see: ip rule; else restart the container"

// checkVeth compares the host's route to a container with its veth pair.
func (t *packetTrace) checkVeth(e traceEnd) (ok bool) {
	want := link.HostVethName(e.record.Attachment.String())
	if e.path.Link.Name == want || e.path.Link.Kind == "bridge" || e.path.Link.Kind == "veth" && e.path.Connected {
		return true
	}
	t.addDifference(fmt.Sprintf("%s through %s", e.addr, want), pathText(e.path), otherRoute)
	return false
}

func pathText(p rtnl.Path) string {
	switch {
	case p.Local:
		return "a local address"
	case p.Link.Name == "":
		return "no route"
	case p.Via.IsValid():
		return fmt.Sprintf("via %s dev %s", p.Via, p.Link.Name)
	}
	return "dev " + p.Link.Name
}

// route follows the routing table of this host.
func (t *packetTrace) route(f traceFacts) {
	to := f.to
	device := to.path.Link.Name
	if to.record != nil {
		device = to.parent
	}
	i := slices.IndexFunc(f.peers, func(p api.Peer) bool { return containsAddr(p.Blocks, to.addr) })
	if i >= 0 && f.peers[i].Interface != "" {
		device = f.peers[i].Interface // also if the kernel has deleted the route with it
	}
	switch {
	case to.dropped:
		t.fail("this host has a route of type blackhole or prohibit to %s; see: ip route show table all", to.addr)
		return
	case !t.checkLink(f, device):
		return
	case to.record != nil:
		t.local(f)
	case to.path.Local:
		t.arrive("this host has %s", to.addr)
		return
	case i >= 0:
		t.peer(to, f.peers[i])
	case slices.ContainsFunc(f.routing.Networks, func(n api.RoutingNetwork) bool { return containsAddr(n.Own, to.addr) }):
		t.fail("%s is in a block of this node, and no container has it", to.addr)
	case to.path.Link.Name == "":
		t.fail("this host has no route to %s", to.addr)
	default:
		masquerade := ""
		if f.from.shared.Masquerade {
			masquerade = ", masqueraded"
		} else if f.from.record != nil {
			t.Notes = append(t.Notes, fmt.Sprintf("replies need a route to %s by this host", f.from.addr))
		}
		t.arrive("%s, %s%s", to.addr, pathText(to.path), masquerade)
	}
	if n, _ := to.nextHop(); t.Reached && to.neighbour == rtnl.NeighFailed {
		t.fail("%s does not answer on %s; see: ip neigh show dev %[2]s", n.Addr, n.Dev)
	}
}

func containsAddr(all []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(all, func(p netip.Prefix) bool { return p.Contains(a) })
}

// local is the path to a container of this node.
func (t *packetTrace) local(f traceFacts) {
	to := f.to
	switch to.link.Kind {
	case guarded: // the programs at the parent deliver what the host sends there
	case "macvlan", "ipvlan":
		if !to.shared.HostAccess && to.link.Mode != link.ModeL3 && to.link.Mode != link.ModeL3S {
			t.fail(`the kernel passes no packets between %s and its own %s links; set "hostAccess" or "guard" to true in the network configuration`, to.parent, to.link.Kind)
			return
		}
		if to.path.Link.Kind != to.link.Kind && to.shared.HostAccess {
			t.addDifference(fmt.Sprintf("%s through the host shim on %s", to.addr, to.parent), pathText(to.path), otherRoute)
			t.fail("the host has another route to the container")
			return
		}
	default:
		if !t.checkVeth(to) {
			t.fail("the host has another route to the container")
			return
		}
	}
	t.arrive("%s has %s, %s", to, to.addr, pathText(to.path))
}

// peer is the path to a block of another node.
func (t *packetTrace) peer(to traceEnd, p api.Peer) {
	if p.Interface == "" {
		t.addHop("node %s, network %s", nodeName(p.Hostname, p.Node), p.Network)
		t.fail("node %s: %s", nodeName(p.Hostname, p.Node), p.Reason)
		return
	}
	if p.State == api.PeerRouted {
		t.addHop("node %s, network %s, %s (%s)", nodeName(p.Hostname, p.Node), p.Network, pathText(to.path), p.State)
		if to.path.Link.Name == "" { // since the agent looked
			t.fail("this host has no route to %s", to.addr)
			return
		}
		i := slices.IndexFunc(p.Blocks, func(b netip.Prefix) bool { return b.Contains(to.addr) })
		t.arrive("the router forwards it if it has a route to %s", p.Blocks[i])
		return
	}
	want := fmt.Sprintf("via %s dev %s", p.Via, p.Interface)
	t.addHop("node %s, network %s, %s (%s)", nodeName(p.Hostname, p.Node), p.Network, want, p.State)
	if t.Reached = p.State == api.PeerDirect || p.State == api.PeerVXLAN || p.State == api.PeerPending; !t.Reached {
		t.fail("node %s: %s", nodeName(p.Hostname, p.Node), p.Reason)
		return
	}
	if to.path.Via != p.Via || to.path.Link.Name != p.Interface {
		t.addDifference(want, pathText(to.path), "see: ip route get "+to.addr.String()+", and the log of underlayd")
		t.fail("this host has another route to %s", to.addr)
	}
}

// bridge is the path from a macvlan, or an ipvlan in mode l2, on the link layer of its parent.
func (t *packetTrace) bridge(f traceFacts) {
	from, to := f.from, f.to
	t.addHop("%s %s on %s", from.link.Kind, strings.TrimSpace(from.link.Mode+" "+from.link.Flag), from.parent)
	onLink, gateway := from.record.Address.Contains(to.addr), from.record.Gateway
	if from.out != nil {
		onLink, gateway = from.out.Connected, from.out.Via
	}
	switch {
	case !t.checkLink(f, from.parent):
	case to.record != nil && to.parent == from.parent && (to.link.Kind == from.link.Kind || from.link.Kind == guarded || to.link.Kind == guarded) && onLink:
		t.sameParent(f)
	case to.path.Local && !from.shared.HostAccess && from.link.Kind != guarded:
		t.fail(`the kernel passes no packets between %s and its own %s links; set "hostAccess" or "guard" to true in the network configuration`, from.parent, from.link.Kind)
	case from.noHostAccess:
		t.fail(`guard lets the container send to this host only for the subnets that the host has on %s; set "hostAccess" to true in the network configuration`, from.parent)
	case to.path.Local:
		t.arrive("this host has %s", to.addr)
	case onLink && to.passive:
		t.arrive("the network of %s; virtual machine %s has %s, and runs on another node", from.parent, to.machine, to.addr)
	case onLink && to.mayBeAllowed:
		t.arrive("the network of %s", from.parent)
		t.Notes = append(t.Notes, fmt.Sprintf("%s is among the allowedAddresses of containers on %s; if one has it, trace to its own address for its network policies", to.addr, from.parent))
	case onLink && from.shared.Segment.VNI != 0:
		t.segment(f)
	case onLink && to.node != "":
		t.arrive("the network of %s; node %s has %s", from.parent, to.node, to.addr)
	case onLink:
		t.arrive("the network of %s; no container of this node has %s", from.parent, to.addr)
	case !gateway.IsValid():
		t.fail("%s is in another subnet than %s, which has no gateway", to.addr, from.record.Address)
	default:
		t.arrive("the network of %s, gateway %s", from.parent, gateway)
	}
}

// sameParent is the path between two links on one parent.
func (t *packetTrace) sameParent(f traceFacts) {
	for _, l := range []rtnl.Link{f.from.link, f.to.link} {
		mode := l.Mode
		if l.Kind == "ipvlan" {
			mode = l.Flag
		}
		switch mode {
		case "bridge":
		case "vepa":
			t.addHop("the switch, which has to send the packet back (hairpin)")
		default:
			t.fail("links on %s do not reach each other in mode %s", f.from.parent, mode)
			return
		}
	}
	if mac := f.to.link.MAC; f.from.link.Kind == guarded && f.to.link.Kind == "macvlan" && len(mac) > 0 && mac[0]&2 == 0 {
		t.fail("containers with guard reach those without it only by locally administered MAC addresses, and %s has %s; set guard for both, or use another mac", f.to, mac)
		return
	}
	t.arrive("%s has %s, on %s, too", f.to, f.to.addr, f.to.parent)
}

// segment is the path through the VXLAN segment of the container.
func (t *packetTrace) segment(f traceFacts) {
	vni, to := f.from.shared.Segment.VNI, f.to.addr
	i := slices.IndexFunc(f.segments, func(s api.Segment) bool { return s.VNI == vni })
	if i < 0 {
		t.arrive("segment %d", vni)
		return
	}
	s := f.segments[i]
	j := slices.IndexFunc(s.Endpoints, func(e api.Endpoint) bool { return e.Address == to })
	switch {
	case !t.checkLink(f, vxlan.Name(vni)):
	case j < 0:
		t.arrive("segment %d; no known endpoint has %s, so all %d nodes get the packet", vni, to, len(s.Nodes))
	case s.Endpoints[j].Reason != "":
		t.fail("segment %d: %s is on node %s: %s", vni, to, nodeName(s.Endpoints[j].Hostname, s.Endpoints[j].Node), s.Endpoints[j].Reason)
	default:
		e := s.Endpoints[j]
		t.arrive("segment %d, MAC %s; node %s has %s", vni, e.MAC, nodeName(e.Hostname, e.Node), to)
	}
}
