package nftables

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"go4.org/netipx"
	"golang.org/x/sys/unix"
)

// name is that of the agent's table.
const name = "underlay"

func inetTable(name string) *nftables.Table {
	return &nftables.Table{Family: nftables.TableFamilyINet, Name: name}
}

// chain is a base chain of ours. Its policy is accept.
type chain struct {
	name     string
	kind     nftables.ChainType
	hook     nftables.ChainHook
	priority nftables.ChainPriority
	sets     []string // that its rules use, as keys of sets()
	rules    []rule
}

// chains are all that the table may have. The filters come before those of others, which see the mark then.
func chains() []chain {
	const early = 10
	filter, srcnat := *nftables.ChainPriorityFilter, *nftables.ChainPriorityNATSource
	forward := chain{name: "forward", kind: nftables.ChainTypeFilter, hook: unix.NF_INET_FORWARD, priority: filter - early,
		sets: []string{"forward4", "forward6"}}
	forwardServices := chain{name: "forward-services", kind: nftables.ChainTypeFilter, hook: unix.NF_INET_FORWARD,
		priority: filter - early, sets: []string{"services4", "services6", "clients4", "clients6"}}
	postrouting := chain{name: "postrouting", kind: nftables.ChainTypeNAT, hook: unix.NF_INET_POST_ROUTING, priority: srcnat,
		sets: []string{"forward4", "forward6", "masquerade4", "masquerade6", "nodes4", "nodes6"}}
	// Before the masquerading of others, whose choice of an address may be wrong.
	services := chain{name: "services", kind: nftables.ChainTypeNAT, hook: unix.NF_INET_POST_ROUTING, priority: srcnat - early,
		sets: []string{"services4", "services6", "clients4", "clients6", "published4", "published6", "shims4", "shims6",
			"hairpins4", "hairpins6", "parents", "guarded4", "guarded6"}}
	untranslated := chain{name: "untranslated", kind: nftables.ChainTypeFilter, hook: unix.NF_INET_FORWARD, priority: filter - 2*early,
		sets: []string{"clients4", "clients6", "published4", "published6"}}
	input := chain{name: "input", kind: nftables.ChainTypeFilter, hook: unix.NF_INET_LOCAL_IN, priority: filter - early,
		sets: []string{"vteps4", "vteps6", "ports", vnis}}

	add := func(c *chain, rules ...rule) { c.rules = append(c.rules, rules...) }
	both := func(c *chain, of func(ipFamily) rule) { add(c, of(ipv4()), of(ipv6())) }

	for _, f := range []ipFamily{ipv4(), ipv6()} {
		add(&forward,
			f.rule("from a pool", f.in(f.saddr, "forward"), setMark(), accept()),
			f.rule("to a pool", f.in(f.daddr, "forward"), setMark(), accept()))
	}

	// Packets of other containers are not marked: they could skip the network policies of other software.
	both(&forwardServices, func(f ipFamily) rule {
		return f.rule("of others", f.notIn(f.saddr, "clients"), f.notIn(f.daddr, "clients"), accept())
	})
	add(&forwardServices, newRule("translated", isDNAT(), setMark(), accept()))
	// IPVS translates packets without the status dnat.
	both(&forwardServices, func(f ipFamily) rule {
		return newRule("to a Service"+f.note, f.sentTo("services"), setMark(), accept())
	})

	both(&postrouting, func(f ipFamily) rule {
		return f.rule("out of the cluster", f.in(f.saddr, "masquerade"), f.notIn(f.daddr, "forward"), f.notIn(f.daddr, "nodes"),
			f.prefix(f.daddr, expr.CmpOpNeq, f.multicast), statement{&expr.Masq{FullyRandom: true}})
	})

	// Conntrack finds a connection invalid of which it sees one direction, and kube-proxy and firewalls drop such packets.
	both(&untranslated, func(f ipFamily) rule {
		return f.rule("to a machine", isInvalid(), f.in(f.saddr, "clients"), f.in(f.daddr, "published"), setMark(), statement{&expr.Notrack{}})
	})
	both(&services, func(f ipFamily) rule {
		return f.rule("to a machine", isNotDNAT(), f.in(f.saddr, "clients"), f.in(f.daddr, "published"), accept())
	})
	add(&services, slices.Concat(keepSource(ipv4()), keepSource(ipv6()))...)
	both(&services, func(f ipFamily) rule {
		return newRule("translated, to a container"+f.note, isDNAT(), f.snatByInterface("shims"))
	})
	both(&services, func(f ipFamily) rule {
		return newRule("to a Service, to a container"+f.note, f.sentTo("services"), f.snatByInterface("shims"))
	})
	// The clients of the next rule include other machines on the subnet of the containers.
	both(&services, func(f ipFamily) rule {
		return f.rule("translated, to guard", isDNAT(), f.in(f.daddr, "guarded"), accept())
	})
	both(&services, func(f ipFamily) rule {
		return f.rule("to a Service", f.in(f.saddr, "clients"), f.sentTo("services"), statement{&expr.Masq{}})
	})

	// Most packets pass at the first rule, and VXLAN at the second: each more would cost a measurable part of its throughput.
	add(&input, newRule("all but UDP", metaIs(expr.MetaKeyL4PROTO, expr.CmpOpNeq, unix.IPPROTO_UDP), accept()))
	both(&input, func(f ipFamily) rule { return f.rule("UDP of a node", f.in(f.saddr, "vteps"), accept()) })
	const portOffset, vniOffset = 2, 12 // from the UDP header on, in bytes (RFC 7348, section 5)
	add(&input, newRule("VXLAN of an unknown host", metaIs(expr.MetaKeyL4PROTO, expr.CmpOpEq, unix.IPPROTO_UDP),
		transportIn(portOffset, 2, portSet().Set), transportIn(vniOffset, 3, vniSet().Set), drop()))

	return []chain{forward, forwardServices, postrouting, services, untranslated, input}
}

// guardMark is the bit of the packet mark by which package guard says that a packet is from one of its containers, and that it
// will bring the answers to this host. It is KEEPS_SOURCE there.
const guardMark = 0x20

// keepSource returns the rules by which a guarded container keeps its address in a translated connection. They translate the source
// to itself, so no masquerade of kube-proxy follows. Guard sees only what leaves by the container's parent.
//
// The host does not know the direct connections of the container, one of which may have the same server and ports. So ephemeral
// ports move to a range that Linux does not use for them, each to a port of its own. At random, a connection would often get the port
// of one that the server has in TIME_WAIT, with other timestamps, and the server would refuse its SYN (RFC 6191).
func keepSource(f ipFamily) []rule {
	const firstUnprivileged, firstEphemeral = 1024, 32768
	guarded := slices.Concat(hasBit(&expr.Meta{Key: expr.MetaKeyMARK, Register: 1}, guardMark), isDNAT())
	meta := func(key expr.MetaKey) loader {
		return func(register uint32) expr.Any { return &expr.Meta{Key: key, Register: register} }
	}
	byParent := areEqual("parents", 4, meta(expr.MetaKeyIIF), meta(expr.MetaKeyOIF))
	rules := []rule{f.rule("of guard, to itself", guarded,
		areEqual("hairpins"+f.suffix, f.addrType.Bytes, f.addressAt(f.saddr), f.addressAt(f.daddr)), statement{&expr.Masq{}})}
	for _, protocol := range []byte{unix.IPPROTO_TCP, unix.IPPROTO_UDP, unix.IPPROTO_SCTP} {
		rules = append(rules, f.rule("of guard, from an ephemeral port", guarded, byParent,
			metaIs(expr.MetaKeyL4PROTO, expr.CmpOpEq, protocol), sourcePortFrom(firstEphemeral),
			f.snatToPorts(firstUnprivileged, firstEphemeral-1)))
	}
	return append(rules, f.rule("of guard", guarded, byParent,
		statement{f.address(f.saddr), &expr.NAT{Type: expr.NATTypeSourceNAT, Family: uint32(f.proto), RegAddrMin: 1}}))
}

// set is a set or a map of the table. Its key is its name, unless it is anonymous.
type set struct {
	key string
	*nftables.Set
}

// sets are all that the table may have. They have no "typeof", at which older versions of nft, as in the images of kube-proxy
// and Calico, can crash (kubernetes/kubernetes#136786).
func sets() (all []set) {
	add := func(key string, s nftables.Set) {
		s.Table, s.Name = inetTable(name), key
		all = append(all, set{key, &s})
	}
	for _, name := range []string{"forward", "masquerade", "services", "clients", "published", "guarded", "nodes", "vteps"} {
		for _, f := range []ipFamily{ipv4(), ipv6()} {
			add(name+f.suffix, nftables.Set{KeyType: f.addrType, Interval: !slices.Contains([]string{"guarded", "nodes", "vteps"}, name)})
		}
	}
	all = append(all, portSet(), vniSet())
	for _, f := range []ipFamily{ipv4(), ipv6()} {
		add("shims"+f.suffix, nftables.Set{IsMap: true, KeyType: nftables.TypeIFName, KeyByteOrder: binaryutil.NativeEndian,
			DataType: f.addrType})
		add("hairpins"+f.suffix, pairsOf(f.addrType))
	}
	add("parents", pairsOf(nftables.TypeIFIndex))
	return all
}

func portSet() set {
	return set{"ports", &nftables.Set{Table: inetTable(name), Name: "ports", KeyType: nftables.TypeInetService}}
}

// vnis is the key of the set of VNIs.
const vnis = "vnis"

// vniSet is anonymous: nft has no name for a type of 24 bits, so it could not load its own listing of a named set.
func vniSet() set {
	keyType := nftables.TypeInteger
	keyType.Bytes = 3
	// The kernel numbers the name. The rule finds the set by an ID that the library gives to no other.
	return set{vnis, &nftables.Set{Table: inetTable(name), Name: anonymous + "%d", ID: 1 << 31, KeyType: keyType,
		Anonymous: true, Constant: true}}
}

// anonymous begins the names of anonymous sets.
const anonymous = "__set"

// table is the content of the table, in a form that can be compared with what the kernel returns. The zero value is no table.
type table struct {
	// frame has a line for each chain, rule and set.
	frame string
	// elements has a line for each element of a set, sorted: see elementLine. guarded has those of guardedSet, which change with
	// each container.
	elements, guarded string
}

// guardedSet begins the names of the sets of Ruleset.Guarded.
const guardedSet = "guarded"

// Key implements reconciler.Object: there is one.
func (t table) Key() struct{} { return struct{}{} }

// String implements reconciler.Object.
func (t table) String() string {
	return fmt.Sprintf("table inet %s with %d elements", name, strings.Count(t.elements+t.guarded, "\n"))
}

func newTable(frame []string, elements map[string][]nftables.SetElement) table {
	join := func(guarded bool) string {
		var lines []string
		for set, all := range elements {
			if strings.HasPrefix(set, guardedSet) == guarded {
				for _, e := range all {
					lines = append(lines, elementLine(set, e))
				}
			}
		}
		slices.Sort(lines)
		return strings.Join(slices.Compact(lines), "")
	}
	return table{strings.Join(frame, ""), join(false), join(true)}
}

func chainLine(name string, kind nftables.ChainType, hook nftables.ChainHook, priority nftables.ChainPriority) string {
	return fmt.Sprintf("chain %s %s %d %d\n", name, kind, hook, priority)
}

func (c chain) line() string { return chainLine(c.name, c.kind, c.hook, c.priority) }

func ruleLine(userData []byte) string { return fmt.Sprintf("rule %q\n", userData) }

func setLine(key string) string { return "set " + key + "\n" }

// elementLine has the set, the key and the value in hexadecimal, and whether the key is the first after an interval.
func elementLine(set string, e nftables.SetElement) string {
	return fmt.Sprintf("%s %x %x %t\n", set, e.Key, e.Val, e.IntervalEnd)
}

// without returns the elements that t has and other has not, by set.
func (t table) without(other table) map[string][]nftables.SetElement {
	skip := make(map[string]bool)
	for line := range strings.Lines(other.elements + other.guarded) {
		skip[line] = true
	}
	elements := make(map[string][]nftables.SetElement)
	for line := range strings.Lines(t.elements + t.guarded) {
		if skip[line] {
			continue
		}
		fields := strings.Split(line, " ")
		key, _ := hex.DecodeString(fields[1]) // elementLine has encoded them
		value, _ := hex.DecodeString(fields[2])
		elements[fields[0]] = append(elements[fields[0]], nftables.SetElement{Key: key, Val: value, IntervalEnd: fields[3] == "true\n"})
	}
	// The kernel wants the end of an interval before the start of the next, which may have the same key.
	for _, all := range elements {
		for i := 1; i < len(all); i++ {
			if all[i].IntervalEnd && slices.Equal(all[i].Key, all[i-1].Key) {
				all[i-1], all[i] = all[i], all[i-1]
			}
		}
	}
	return elements
}

// table is the table that a Ruleset means. Chains without a use are left out, since every packet would go through them.
func (r Ruleset) table() table {
	used := map[string]bool{
		"forward":          len(r.Forward) > 0 && !r.SkipForwardMark,
		"forward-services": len(r.Services) > 0 && !r.SkipForwardMark,
		"postrouting":      len(r.Masquerade) > 0,
		"services":         len(r.Services) > 0,
		"untranslated":     len(r.ServiceAddresses) > 0,
		"input":            len(r.VNIs) > 0,
	}
	var frame, usedSets []string
	for _, c := range chains() {
		if !used[c.name] {
			continue
		}
		frame, usedSets = append(frame, c.line()), append(usedSets, c.sets...)
		for _, r := range c.rules {
			frame = append(frame, ruleLine(r.userData()))
		}
	}
	for _, s := range sets() {
		if slices.Contains(usedSets, s.key) {
			frame = append(frame, setLine(s.key))
		}
	}
	elements := r.elements()
	maps.DeleteFunc(elements, func(set string, _ []nftables.SetElement) bool { return !slices.Contains(usedSets, set) })
	return newTable(frame, elements)
}

// elements returns the elements of all sets.
func (r Ruleset) elements() map[string][]nftables.SetElement {
	all := make(map[string][]nftables.SetElement)
	add := func(set string, e nftables.SetElement) { all[set] = append(all[set], e) }
	for set, prefixes := range map[string][]netip.Prefix{
		"forward": r.Forward, "masquerade": r.Masquerade, "services": r.Services, "clients": r.ServiceClients, "published": r.ServiceAddresses,
	} {
		for _, p := range outermost(prefixes) {
			set := set + familyOf(p.Addr()).suffix
			add(set, nftables.SetElement{Key: p.Addr().AsSlice()})
			if next := netipx.PrefixLastIP(p).Next(); next.IsValid() { // else the interval has no end
				add(set, nftables.SetElement{Key: next.AsSlice(), IntervalEnd: true})
			}
		}
	}
	for set, addrs := range map[string][]netip.Addr{guardedSet: r.Guarded, "nodes": r.Nodes, "vteps": r.VTEPs} {
		for _, a := range addrs {
			add(set+familyOf(a.Unmap()).suffix, nftables.SetElement{Key: a.Unmap().AsSlice()})
		}
	}
	for _, s := range r.HostShims {
		key := make([]byte, unix.IFNAMSIZ)
		copy(key, s.Name)
		add("shims"+familyOf(s.Address).suffix, nftables.SetElement{Key: key, Val: s.Address.AsSlice()})
	}
	for _, p := range r.Ports {
		add("ports", nftables.SetElement{Key: binary.BigEndian.AppendUint16(nil, p)})
	}
	for _, vni := range r.VNIs {
		add(vnis, nftables.SetElement{Key: binary.BigEndian.AppendUint32(nil, uint32(vni))[1:]})
	}
	return all
}
