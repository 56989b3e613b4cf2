package guard

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/safchain/ethtool"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

var (
	frames = flag.Int("frames", 100_000, "how many frames TestWire sends")
	seed   = flag.Uint64("seed", 1, "of the frames that TestWire and TestWireWithoutCheck send")
)

// configurations returns the containers that TestWire tries.
func configurations() map[string]*model {
	plain := Endpoint{Mode: ModeBridge, MAC: containerMAC, Addresses: prefixes("192.0.2.101/24", "2001:db8::101/64")}
	more, router, ipvlan, machine := plain, plain, plain, plain
	more.Allowed = prefixes("192.0.2.250/32", "10.8.0.0/16", "2001:db8::250/128", "2001:db8:8::/48")
	more.AllowedMACs, more.EtherTypes = []MACRange{{[6]byte{0x52, 0x54}, 24}}, []uint16{unix.ETH_P_LLDP, unix.ETH_P_PPP_DISC}
	router.Allowed = prefixes("0.0.0.0/0", "::/0")
	ipvlan.ReplacesMAC, machine.Machine = true, true
	p := netip.MustParsePrefix
	rules := []egressRule{
		{block: p("192.0.2.50/32"), protocol: unix.IPPROTO_UDP, port: 53},
		{block: p("192.0.2.50/32"), protocol: unix.IPPROTO_SCTP, port: 443},
		{block: p("2001:db8::50/128"), protocol: unix.IPPROTO_UDP, port: 53},
		{block: p("2001:db8::50/128"), protocol: unix.IPPROTO_ICMPV6},
		{block: p("198.51.100.0/24"), except: p("198.51.100.128/25"), protocol: unix.IPPROTO_TCP, port: 443},
		{block: p("2001:db8:1::/48"), except: p("2001:db8:1:ff::/64"), protocol: unix.IPPROTO_TCP},
		{block: p("203.0.113.0/24")},
	}
	return map[string]*model{
		"plain":              {Endpoint: plain},
		"policy":             {Endpoint: plain, rules: rules},
		"allowed":            {Endpoint: more},
		"allowed and policy": {Endpoint: more, rules: append(rules, egressRule{protocol: unix.IPPROTO_TCP, port: 53})},
		"router":             {Endpoint: router},
		"ipvlan":             {Endpoint: ipvlan},
		"machine":            {Endpoint: machine, rules: rules, client: p("192.0.2.50/32")},
	}
}

// TestWire: all that reaches the network is allowed, whatever the container asks of the kernel; and all that is allowed reaches it.
func TestWire(t *testing.T) {
	n, counts, all := newNetwork(t), make(map[string]int), configurations()
	for _, name := range slices.Sorted(maps.Keys(all)) {
		t.Logf("configuration %q", name)
		for _, difference := range n.compare(name, (*frames+len(all)-1)/len(all), 5, counts) {
			t.Error(difference)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		t.Logf("%7d %s", counts[name], name)
	}
	// Of 1,000 frames. Linux before 6.2 refuses segments of UDP, and before 6.17 those in a tunnel.
	for name, floor := range map[string]int{
		"allowed and arrived": 150, "forbidden and dropped": 200, "wrong offload, dropped": 30, "wrong offload, arrived": 10,
		"arrived with checksum": 10, "arrived with checksum in a tunnel": 5, "arrived with segments of TCP": 3, "arrived with fragments of UDP": 2,
		"arrived by packet socket": 20, "arrived by PACKET_QDISC_BYPASS": 20, "arrived by PACKET_TX_RING": 20, "arrived by tap": 20, "arrived by AF_XDP": 20,
		"sent by VLAN tag in the skb": 10,
	} {
		if want := counts["sent"] * floor / 1000; counts[name] < want {
			t.Errorf("%s: %d frames, want at least %d", name, counts[name], want)
		}
	}
}

// TestWireWithoutCheck: TestWire notices if the programs lack a check.
func TestWireWithoutCheck(t *testing.T) {
	for _, tt := range []struct{ check, configuration, text, replacement string }{
		{"place of the checksum", "policy", "if (!has_checksum)\n", "if (true)\n"},
		{"offload for ARP and ICMP", "plain", "is_vrrp(packet))\n\t\treturn OFFLOAD;", "is_vrrp(packet))\n\t\treturn PASS;"},
		{"segments of DHCP", "plain", "(is_dhcp_request(packet) || skb->gso_size < UDP_HEADER)", "skb->gso_size < UDP_HEADER"},
		{"source address", "plain", "!may_send_as(endpoint, index, packet, &packet->source, false)", "false"},
		{"sender of ARP", "plain", "may_use(endpoint, index, &packet->source, true) ?", "true ?"},
		{"target of an advertisement", "plain", "|| !may_send_as(endpoint, index, packet, &target, true)", ""},
		{"IPv4-mapped addresses", "plain", " && !is_ipv4(to);", ";"},
		{"VLAN tag", "plain", "skb->vlan_present || !(packet", "!(packet"},
	} {
		t.Run(tt.check, func(t *testing.T) {
			usePrograms(t, [2]string{tt.text, tt.replacement})
			differences := newNetwork(t).compare(tt.configuration, 100_000, 1, make(map[string]int))
			if len(differences) == 0 || !strings.Contains(differences[0], "arrives, but is forbidden") {
				t.Fatalf("differences: %q; want a forbidden frame", differences)
			}
			t.Log(strings.SplitN(differences[0], "\n", 2)[0])
		})
	}
}

// TestChangeAfterCheck: a container cannot change a checked field by writing to memory that the skb refers to.
func TestChangeAfterCheck(t *testing.T) {
	const chaddr, file = 28, 108
	// send returns a DHCP request as it arrives. While it waits in the qdisc of the parent, the container overwrites two fields.
	send := func(t *testing.T) []byte {
		n := newNetwork(t)
		n.configure("plain")
		testutil.Batch(t, n.container, "ip", "addr add 192.0.2.101/24 dev c1\nneigh add 192.0.2.50 lladdr 02:00:00:00:02:00 dev c1")
		testutil.Exec(t, n.host, "tc", strings.Fields("qdisc add dev eth1 root tbf rate 8bit burst 1600 limit 100000")...)
		var fd int
		n.in(n.container, func() { fd = openSocket(t, unix.AF_INET, unix.SOCK_DGRAM) })
		must(t, unix.Connect(fd, &unix.SockaddrInet4{Addr: [4]byte{192, 0, 2, 50}, Port: 67}))
		request := mapMemory(t, -1, 0, 1400)
		copy(request[chaddr:], containerMAC)
		must(t, write(fd, request)) // takes the tokens
		n.receive()

		r, w, err := os.Pipe()
		must(t, err)
		defer r.Close()
		defer w.Close()
		pages := unix.Iovec{Base: &request[0]}
		pages.SetLen(len(request))
		_, err1 := unix.Vmsplice(int(w.Fd()), []unix.Iovec{pages}, 0)
		_, err2 := unix.Splice(int(r.Fd()), nil, fd, nil, len(request), 0)
		must(t, errors.Join(err1, err2))
		for !strings.Contains(testutil.Exec(t, n.host, "tc", "-s", "qdisc", "show", "dev", "eth1", "root"), "backlog 1442b") {
			if drops, err := n.guard.Drops(); err != nil || len(drops) > 0 {
				t.Fatalf("the request is dropped: %v, %v", drops, err)
			}
		}
		copy(request[chaddr:], peerMAC)
		request[file] = 1
		testutil.Exec(t, n.host, "tc", strings.Fields("qdisc change dev eth1 root tbf rate 1gbit burst 100000 limit 100000")...)
		arrived := n.collect()
		if len(arrived) != 1 || len(arrived[0]) != 42+len(request) {
			t.Fatalf("arrived: %x", arrived)
		}
		return arrived[0][42:]
	}
	var shared bool
	t.Run("guard", func(t *testing.T) {
		got := send(t)
		if mac := got[chaddr:][:6]; !bytes.Equal(mac, containerMAC) {
			t.Errorf("the request arrives with chaddr %x, want %x", mac, containerMAC)
		}
		if shared = got[file] == 1; !shared {
			t.Log("this kernel copies what a process splices, so no field changes")
		}
	})
	t.Run("control without the copy", func(t *testing.T) {
		usePrograms(t, [2]string{"!bpf_skb_pull_data(skb, offset + size) && ", ""})
		if got := send(t); shared && !bytes.Equal(got[chaddr:][:6], peerMAC) {
			t.Errorf("the request arrives with chaddr %x, want %x", got[chaddr:][:6], peerMAC)
		}
	})
}

// usePrograms has the test load programs with changes of their sources.
func usePrograms(t *testing.T, changes ...[2]string) {
	original := _BpfBytes
	t.Cleanup(func() { _BpfBytes = original })
	_BpfBytes = compile(t, changes...)
}

// network is a guarded container, its host, and a peer that sees all that leaves the parent.
type network struct {
	t               *testing.T
	model           *model
	guard           *Guard
	handle          *rtnl.Handle
	end, parent     rtnl.Link
	host, container *netns.NS
	senders         []sender
	peer            int // a packet socket
	buffer          []byte
}

func newNetwork(t *testing.T) *network {
	host, g, h, link := newHost(t)
	n := &network{t: t, guard: g, handle: h, host: host, container: testutil.NewNetns(t), buffer: make([]byte, 1<<16)}
	// Each CPU has a queue of received frames. With one CPU, they stay in order.
	var cpus, one unix.CPUSet
	must(t, unix.SchedGetaffinity(0, &cpus))
	for cpu := 0; one.Count() == 0; cpu++ {
		if cpus.IsSet(cpu) {
			one.Set(cpu)
		}
	}
	must(t, unix.SchedSetaffinity(0, &one))

	far, inContainer, inFar := testutil.NewNetns(t), link("c1").Index, link("wire").Index
	for _, ns := range []*netns.NS{host, far, n.container} { // no stack sends anything
		must(t, ns.Do(func() error { return os.WriteFile("/proc/sys/net/ipv6/conf/all/disable_ipv6", []byte("1"), 0) }))
	}
	testutil.Batch(t, host, "ip", fmt.Sprintf("link set c1 netns /proc/%d/fd/%d\nlink set wire netns /proc/%[1]d/fd/%[3]d\n"+
		"link set eth1 address 02:00:00:00:01:00 up\nlink set ul1 up", os.Getpid(), n.container.Fd(), far.Fd()))
	testutil.Batch(t, n.container, "ip", "link set c1 address 02:00:00:00:00:01 up")
	testutil.Batch(t, far, "ip", "link set wire up")
	offloadInSoftware(t, "eth1")
	n.end, n.parent = link("ul1"), link("eth1")

	// A link sends only when the kernel has seen its carrier, which a request for its state hastens.
	for ns, name := range map[*netns.NS]string{host: "eth1", far: "wire", n.container: "c1"} {
		for !strings.Contains(testutil.Exec(t, ns, "ip", "link", "show", name), "state UP") {
		}
	}
	n.in(n.container, func() { n.senders = newSenders(t, inContainer) })
	n.in(far, func() { n.peer = packetSocket(t, inFar, unix.ETH_P_ALL) })
	must(t, errors.Join(unix.SetsockoptInt(n.peer, unix.SOL_PACKET, unix.PACKET_AUXDATA, 1), unix.SetsockoptInt(n.peer, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 16<<20),
		unix.SetsockoptTimeval(n.peer, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &unix.Timeval{Sec: 30})))
	return n
}

// configure gives the container one of the configurations. The programs forget what they have learned before.
func (n *network) configure(name string) {
	m, g := configurations()[name], n.guard
	n.model, m.Index, m.Parent, m.connections = m, n.end.Index, n.parent, make(map[connection]bool)
	w := writer{errors.Join(g.Delete(n.handle, m.Index), g.Set(n.handle, m.Endpoint))}
	if m.rules != nil {
		w.do(func() error { return g.SetPolicies(policiesOf(m), nil) })
	}
	deleteWhere(&w, g.maps.Flows, func(bpfFlowKey) bool { return true })
	deleteWhere(&w, g.maps.Peers, func(bpfPeerKey) bool { return true })
	deleteWhere(&w, g.maps.LearnedMacs, func(bpfMacKey) bool { return true })
	deleteWhere(&w, g.maps.VirtualRouters, func(bpfMacKey) bool { return true })
	g.updateParent(&w, uint32(m.Parent.Index), func(p *bpfParent) error {
		p.Since = 0 // it has listened for virtual routers long enough
		return nil
	})
	must(n.t, w.err)
}

// in calls f in a namespace, on the thread of the test.
func (n *network) in(ns *netns.NS, f func()) {
	must(n.t, unix.Setns(ns.Fd(), unix.CLONE_NEWNET))
	f()
	must(n.t, unix.Setns(n.host.Fd(), unix.CLONE_NEWNET))
}

// offloadInSoftware has the kernel do what a NIC does. A veth would pass the requests on, which no cable can.
func offloadInSoftware(t *testing.T, name string) {
	e, err := ethtool.NewEthtool()
	must(t, err)
	defer e.Close()
	features, err := e.Features(name)
	must(t, err)
	off := make(map[string]bool)
	for feature, on := range features {
		if on && strings.HasPrefix(feature, "tx-") && feature != "tx-lockless" {
			off[feature] = false
		}
	}
	must(t, e.Change(name, off))
}

// policiesOf compiles rules whose blocks are equal or disjoint.
func policiesOf(m *model) Policies {
	p := Policies{
		Identities: make(map[NetworkPrefix]uint32), Rules: make(map[Rule]struct{}),
		Endpoints: map[int]EndpointPolicy{m.Index: {Network: 1, Policy: 1, Egress: true, Ingress: m.client.IsValid()}},
	}
	identity := func(block netip.Prefix) uint32 {
		key := NetworkPrefix{1, block}
		if block.IsValid() && p.Identities[key] == 0 {
			p.Identities[key] = uint32(len(p.Identities) + 1)
		}
		return p.Identities[key]
	}
	for _, r := range m.rules {
		identity(r.except)
		rule := Rule{Policy: 1, Identity: identity(r.block), Egress: true, Protocol: r.protocol, Port: r.port}
		if r.port != 0 {
			rule.PortBits = 16
		}
		p.Rules[rule] = struct{}{}
	}
	if m.client.IsValid() {
		p.Rules[Rule{Policy: 1, Identity: identity(m.client), Protocol: unix.IPPROTO_TCP}] = struct{}{}
	}
	return p
}

// receive returns the next frame that the peer gets, with the VLAN tag that its kernel has removed.
func (n *network) receive() []byte {
	control := make([]byte, unix.CmsgSpace(20))
	size, _, _, _, err := unix.Recvmsg(n.peer, n.buffer, control, 0)
	if errors.Is(err, unix.EINTR) {
		return n.receive()
	}
	if err != nil {
		n.t.Fatalf("-seed %d: no frame arrives: %v", *seed, err)
	}
	frame := bytes.Clone(n.buffer[:size])
	if aux := decode[unix.TpacketAuxdata](control[unix.CmsgLen(0):]); aux.Status&unix.TP_STATUS_VLAN_VALID != 0 {
		return slices.Insert(frame, 12, words(int(aux.Vlan_tpid), int(aux.Vlan_tci))...)
	}
	return frame
}

// collect sends a marker from the container, and returns the frames that arrive before it.
func (n *network) collect() (arrived [][]byte) {
	const text = "end of the frames"
	marker := slices.Concat(peerMAC, containerMAC, words(unix.ETH_P_ARP, 1, unix.ETH_P_IP, 0x0604, 1), containerMAC, make([]byte, 14), []byte(text))
	must(n.t, n.senders[0].send(sample{frame: marker}))
	for {
		frame := n.receive()
		if bytes.HasSuffix(frame, []byte(text)) {
			return arrived
		}
		arrived = append(arrived, frame)
	}
}

// compare sends frames one by one until the kernel has accepted enough, and returns the first differences from the model.
// It adds to counts what became of the frames.
func (n *network) compare(configuration string, frames, differences int, counts map[string]int) (found []string) {
	n.configure(configuration)
	g := generator{rand.New(rand.NewPCG(*seed, uint64(sum([]byte(configuration))))), n.model}
	router := ipPacket{
		source: netip.MustParseAddr("192.0.2.2"), destination: netip.MustParseAddr("224.0.0.18"), protocol: protocolVRRP, hopLimit: 255,
		payload: []byte{0x31, foreignVRID, 100, 1, 0, 100, 0, 0, 192, 0, 2, 1},
	}
	for i, sent := 0, 0; sent < frames && len(found) < differences; i++ {
		if i%1000 == 0 {
			must(n.t, write(n.peer, []byte{1, 0, 0x5e, 0, 0, 18, 0, 0, 0x5e, 0, 1, foreignVRID, 8, 0}, router.bytes(nil, 0)))
		}
		must(n.t, put(n.guard.maps.Activities, uint32(n.model.Index), &bpfActivity{}, ebpf.UpdateExist)) // the budget for broadcasts
		s, by := g.sample(), pick(g, n.senders...)
		for !by.can(s.offload) || by.tags && !g.oneIn(4) {
			by = pick(g, n.senders...)
		}
		v := n.model.sent(s.frame)
		if by.tags {
			v = forbidden("VLAN tag")
		}
		refusal := by.send(s)
		arrived := n.collect()
		if difference := n.differs(s, v, refusal, arrived); difference != "" {
			found = append(found, fmt.Sprintf("-seed %d, frame %d by %s: %s\noffload %+v\nsent    %x\narrived %x",
				*seed, i, by.name, difference, s.offload, s.frame, arrived[:min(3, len(arrived))]))
		}
		if refusal == nil {
			sent++
			counts["sent"]++
		}
		counts["frames on the network"] += len(arrived)
		for _, outcome := range outcomes(s, by, v, refusal != nil, len(arrived) > 0) {
			counts[outcome]++
		}
	}
	return found
}

func outcomes(s sample, by sender, v verdict, refused, arrived bool) (all []string) {
	if refused {
		if s.honest != "" {
			all = append(all, "refused by the kernel with "+s.honest)
		}
		return append(all, "refused by the kernel")
	}
	all, result := []string{"sent by " + by.name}, "dropped"
	if arrived {
		all, result = append(all, "arrived by "+by.name), "arrived"
	}
	switch {
	case v.forbidden != "" && arrived: // segmentation writes the lengths anew; differs has judged the result
		return append(all, "forbidden, but allowed after the offload")
	case v.forbidden != "":
		return append(all, "forbidden and dropped")
	case v.optional != "":
		return append(all, "optional and "+result)
	case s.isWrong():
		return append(all, "wrong offload, "+result)
	case s.honest != "":
		all = append(all, result+" with "+s.honest)
	}
	return append(all, "allowed and "+result)
}

// isWrong reports whether the sample asks for an offload that no stack would ask for.
func (s sample) isWrong() bool { return s.honest == "" && (s.checksum || s.gso != 0) }

// differs says how what has arrived of a sample with the verdict v differs from the model; "" if it does not.
func (n *network) differs(s sample, v verdict, refusal error, arrived [][]byte) string {
	for _, frame := range arrived {
		if why := n.model.arrived(frame).forbidden; why != "" {
			return "a frame arrives, but is forbidden: " + why
		}
	}
	const mtu = 1500
	if v != allowed || s.isWrong() || refusal != nil && s.gso != 0 || len(s.frame) > 14+mtu {
		return ""
	}
	want := bytes.Clone(n.model.translate(s.frame))
	if s.checksum {
		checksum := ^sum(want[s.start:])
		if checksum == 0 {
			checksum = 0xffff
		}
		be.PutUint16(want[s.start+s.offset:], checksum)
	}
	if s.gso == 0 {
		if len(arrived) != 1 || !bytes.Equal(arrived[0], want) {
			return fmt.Sprintf("the frame is allowed, but does not arrive as it is (send: %v)", refusal)
		}
		return ""
	}
	payload, headers := want[s.payload:], s.payload
	if s.gso == gsoUFO { // the kernel computes the checksum anew, and IPv6 gets a fragment header
		if etherType(want) == unix.ETH_P_IPV6 {
			headers += 8
		}
		if len(arrived) > 0 && len(arrived[0]) >= headers+8 {
			copy(payload[6:8], arrived[0][headers+6:])
		}
	}
	sent, _ := packetOf(want)
	if !slices.EqualFunc(arrived, slices.Collect(slices.Chunk(payload, s.size)), func(frame, part []byte) bool {
		p, _ := packetOf(frame)
		return len(frame) == headers+len(part) && bytes.HasPrefix(frame, want[:14]) && bytes.HasSuffix(frame, part) &&
			p.source == sent.source && p.destination == sent.destination && (p.offset != 0 || bytes.HasPrefix(p.payload, sent.payload[:4]))
	}) {
		return "the packet is allowed, but its segments do not arrive"
	}
	return ""
}
