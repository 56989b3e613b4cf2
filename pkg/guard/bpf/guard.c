// SPDX-License-Identifier: GPL-2.0 OR BSD-3-Clause
//
// The programs of package guard. A guarded container has a veth pair. from_container runs at the host end of the pair and checks
// each frame that the container sends. Then it delivers the frame: to another container on the same parent, to the parent's
// network, or to the host. from_network and from_host run at the parent, and deliver what the network and the host send. If the
// host routes to the container, the host forwards the packets itself, and to_container checks what the container receives.
//
// This file and detour.h deliver. sender.h, policy.h, hook.h, machine.h and rate.h decide.
//
// Functions that are not inlined keep the stack small, of which a chain of calls has 512 bytes. The verifier checks each by
// itself, with any arguments, so they check their pointers. Before Linux 6.2, such an argument cannot be the key of a map, so
// they copy keys to their stack.

#include "detour.h"
#include "group.h"
#include "hook.h"
#include "machine.h"
#include "policy.h"
#include "rate.h"
#include "sender.h"

// Marks of frames that the programs redirect to a parent, where they meet another program.
#define TO_HOST 0x756c6800
#define TO_SIBLINGS 0x756c6773 // and to packet sockets of the host, but not to its IP stack
#define TO_NETWORK 0x756c676e

// Added to TO_HOST.
#define ONLY_TO_STACK 0x01 // no link of ipvlan may get the frame, since after_nat has yet to decide on it
#define KEEPS_SOURCE 0x20  // stays in the mark, and tells package nftables that answers will take a detour
#define HOST_FLAGS 0xff

// bridges reports whether the container reaches others on its parent directly.
static __always_inline bool bridges(const struct endpoint *endpoint)
{
	return !(endpoint->flags & (PRIVATE | VEPA));
}

// find_port returns the index of the container that has a MAC on the parent, or an enum port.
__noinline __u32 find_port(__u32 parent, const struct mac *mac)
{
	struct mac_key key;
	if (!mac)
		return NETWORK;
	set_mac_key(&key, parent, mac);
	__u32 *port = bpf_map_lookup_elem(&fdb, &key);
	if (port)
		return *port;
	port = bpf_map_lookup_elem(&learned_macs, &key);
	return port && (*port == SIBLING || bpf_map_lookup_elem(&endpoints, port)) ? *port : NETWORK;
}

static __always_inline bool is_container(__u32 port)
{
	return port != NETWORK && port < SIBLING;
}

// find_mac is find_port, but a virtual machine whose port is passive is on the network.
static __always_inline __u32 find_mac(__u32 parent, const struct mac *mac)
{
	__u32 port = find_port(parent, mac);
	return is_container(port) && is_passive(port) ? NETWORK : port;
}

// learn_mac records where a MAC is that fdb does not have.
__noinline int learn_mac(__u32 parent, const struct mac *mac, __u32 port)
{
	struct mac_key key;
	if (!mac)
		return 0;
	set_mac_key(&key, parent, mac);
	__u32 *known = bpf_map_lookup_elem(&learned_macs, &key);
	if (port == NETWORK && known)
		bpf_map_delete_elem(&learned_macs, &key);
	else if (port != NETWORK && (!known || *known != port))
		bpf_map_update_elem(&learned_macs, &key, &port, BPF_ANY);
	return 0;
}

// owner_of returns the container that has an address of IPAM on the parent; 0 if there is none.
__noinline __u32 owner_of(struct __sk_buff *skb, __u32 parent, const struct address *address)
{
	if (!address)
		return 0;
	struct address_key key = {parent, *address};
	__u32 *index = bpf_map_lookup_elem(&addresses, &key);
	return index && is_attached(skb, *index) && !is_passive(*index) ? *index : 0;
}

// find_address is owner_of, but returns ALL if any container may have the address. learned: it returns the last one that has
// claimed such an address instead.
__noinline __u32 find_address(struct __sk_buff *skb, __u32 parent, const struct address *address, bool learned)
{
	__u32 owner = owner_of(skb, parent, address);
	if (owner || !address)
		return owner;
	struct prefix_key prefix = {FULL_ADDRESS, parent, *address};
	if (!bpf_map_lookup_elem(&source_prefixes, &prefix))
		return 0;
	struct address_key key = {parent, *address};
	__u32 *index = learned ? bpf_map_lookup_elem(&learned_sources, &key) : 0;
	return index && bpf_map_lookup_elem(&endpoints, index) ? *index : ALL;
}

// owner_at is owner_of for the IPv6 address at an offset of the frame.
static __always_inline __u32 owner_at(struct __sk_buff *skb, __u32 parent, __u32 offset)
{
	struct address address;
	return load_address(skb, offset, true, &address) ? owner_of(skb, parent, &address) : 0;
}

// claimed returns the container on the parent whose address a frame claims; 0 if there is none.
__noinline __u32 claimed(struct __sk_buff *skb, __u32 parent, const struct packet *packet)
{
	if (!packet || (!packet->transport && !is_arp(packet)))
		return 0;
	// A redirect names a next hop, with its MAC, and then a destination.
	bool redirects = is_icmpv6(packet, REDIRECT);
	__u32 owner = 0, at = packet->transport + NEIGHBOUR_TARGET;
	if (redirects || is_icmpv6(packet, NEIGHBOUR_ADVERTISEMENT))
		owner = owner_at(skb, parent, at);
	if (redirects && !owner)
		owner = owner_at(skb, parent, at + sizeof(struct address));
	return owner ?: owner_of(skb, parent, &packet->source);
}

static __always_inline __u32 routed(const struct packet *packet)
{
	return ROUTED | packet->protocol << 8 | (__u32)packet->source_port << 16;
}

// note_routed records a packet that a container gives to a router, if the router may return it to another container. router is the
// container that gets the packet; 0 for the network.
__noinline int note_routed(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet, __u32 router)
{
	const __u32 duration = 2;
	const struct address any = {};
	if (!endpoint || !packet || !packet->transport)
		return 0;
	__u32 target = find_address(skb, endpoint->parent, &packet->destination, false);
	if (target && !(router && (target == router || target == ALL)))
		note_peer(index, routed(packet), &packet->destination, duration);
	if (place_of(endpoint, &packet->destination) == OFF_LINK)
		note_peer(index, routed(packet), &any, duration);
	return 0;
}

// may_hear reports whether a container may receive a frame that claims the address of the container owner, but is not from there.
// A router may return a packet of the owner. The owner itself gets ARP and neighbour discovery, by which it detects conflicts. In
// mode private, a router answers these for other containers (RFC 3069).
__noinline bool may_hear(const struct endpoint *to, __u32 index, const struct packet *packet, __u32 owner)
{
	const struct address any = {};
	struct endpoint *other = bpf_map_lookup_elem(&endpoints, &owner);
	if (!to || !packet || !other)
		return false;
	bool is_private = (to->flags | other->flags) & PRIVATE;
	if (is_arp(packet) || is_neighbour_discovery(packet))
		return index == owner || is_private;
	if (is_peer(owner, routed(packet), &packet->destination))
		return true;
	// After a translation, the answer has to go through the router, too. The answer of a neighbour would not.
	bool answers_directly = !is_private && place_of(to, &packet->source) == ON_LINK && place_of(to, &packet->destination) != OFF_LINK;
	return !answers_directly && is_peer(owner, routed(packet), &any);
}

// may_receive reports whether a container may receive the frame, and counts a drop. direction is INGRESS or NODE.
static __always_inline bool may_receive(struct __sk_buff *skb, const struct endpoint *to, __u32 index, const struct packet *packet, __u32 direction)
{
	enum reason reason = PASS;
	if (!passes_ether_type(to, packet, INGRESS_POLICY))
		reason = PROTOCOL;
	else if (to->flags & POLICIES && packet->transport)
		reason = check_policy(skb, to, index, packet, direction);
	// The node always reaches its containers, so that the kubelet can probe them. check_policy has recorded the flow.
	if (reason == PASS || (direction == NODE && reason == POLICY))
		return true;
	drop(index, reason);
	return false;
}

// deliver gives the frame to a container. bpf_redirect_peer is faster, but bypasses the host end: its qdisc, and the socket on which
// the agent waits for DHCP replies.
static __always_inline int deliver(struct __sk_buff *skb, const struct endpoint *to, __u32 index, const struct packet *packet)
{
	if (to->flags & HAS_QDISC || (packet->protocol == IPPROTO_UDP && packet->destination_port == bpf_htons(DHCP_CLIENT_PORT)))
		return bpf_redirect(index, 0);
	bpf_skb_change_type(skb, PACKET_HOST);
	return bpf_redirect_peer(index, 0);
}

// resolution_target returns the container whose address an ARP request or a neighbour solicitation asks for, as find_address
// does; ALL for other broadcasts. It returns ALL if a container probes for its own address, since another one may use it as one
// of its allowedAddresses.
__noinline __u32 resolution_target(struct __sk_buff *skb, __u32 parent, const struct packet *packet)
{
	if (!packet)
		return ALL;
	struct address target = packet->destination;
	bool asks = is_arp(packet) ? packet->type == ARP_REQUEST && !equal_addresses(&packet->source, &target) :
				     is_icmpv6(packet, NEIGHBOUR_SOLICITATION) && load_address(skb, packet->transport + NEIGHBOUR_TARGET, true, &target);
	if (!asks)
		return ALL;
	__u32 index = find_address(skb, parent, &target, false); // the address may have moved to another machine
	return index == skb->ifindex || (!index && is_link_local(&target)) ? ALL : index; // that of a further MAC is in no map
}

// broadcast says where a broadcast or multicast is from.
struct broadcast {
	__u32 sender; // a container, which gets no copy; or 0
	__u32 owner;  // a container whose address it claims, other than the sender; or 0
	bool bridged; // it has not been at the switch, so only containers in mode bridge get it
	bool asks;    // it asks for the address of the container that gets it
	__u8 direction; // INGRESS or NODE
};

__noinline int copy_to(struct __sk_buff *skb, __u32 index, const struct packet *packet, const struct broadcast *from)
{
	const int dropped = 1; // NET_XMIT_DROP
	struct endpoint *to = bpf_map_lookup_elem(&endpoints, &index);
	if (!to || !packet || !from || index == from->sender || (from->bridged && !bridges(to)))
		return 0;
	if (to->flags & MACHINE) {
		if (is_standby(index))
			return 0;
		hear_claim(skb, index, packet);
	}
	// Switches send frames of other protocols all the time. They are not worth counting.
	if (!passes_ether_type(to, packet, INGRESS_POLICY) || !(from->asks || wants(to, index, packet)))
		return 0;
	if (from->owner && !may_hear(to, index, packet, from->owner))
		return drop(index, SPOOFED_ADDRESS);
	if (may_receive(skb, to, index, packet, from->direction) && bpf_clone_redirect(skb, index, 0) == dropped && !(to->flags & HAS_QDISC))
		drop(index, BACKLOG);
	return 0;
}

// The verifier follows each turn of a loop, but checks a function that is not inlined once. So two loops of 64 turns load much
// faster than one of 4,096.
#define BATCH 64

// copy_to_batch is copy_to for the members of a parent from a number on.
__noinline int copy_to_batch(struct __sk_buff *skb, const struct parent *parent, __u32 first, const struct packet *packet, const struct broadcast *from)
{
	for (__u32 i = 0; parent && i < BATCH && first + i < parent->count; i++)
		copy_to(skb, parent->members[(first + i) % MAX_ENDPOINTS], packet, from);
	return 0;
}

// distribute gives copies of a broadcast to the containers on a parent that it is for, and returns its resolution_target.
static __always_inline __u32 distribute(struct __sk_buff *skb, __u32 parent, const struct packet *packet, struct broadcast *from)
{
	__u32 target = resolution_target(skb, parent, packet);
	struct parent *all = target == ALL ? bpf_map_lookup_elem(&parents, &parent) : 0;
	from->asks = is_container(target);
	if (from->asks)
		copy_to(skb, target, packet, from);
	for (__u32 i = 0; all && i < MAX_ENDPOINTS && i < all->count; i += BATCH)
		copy_to_batch(skb, all, i, packet, from);
	return target;
}

// replace_mac puts the MAC of the parent in the place of the container's: in the frame, in ARP and in neighbour discovery.
__noinline int replace_mac(struct __sk_buff *skb, const struct endpoint *endpoint, const struct packet *packet)
{
	if (!endpoint || !packet)
		return 0;
	bpf_skb_store_bytes(skb, offsetof(struct ethernet, source), endpoint->parent_mac, ETH_ALEN, 0);
	if (is_arp(packet))
		return bpf_skb_store_bytes(skb, ETH_HLEN + offsetof(struct arp, sender_mac), endpoint->parent_mac, ETH_ALEN, 0);
	if (!is_neighbour_discovery(packet) || packet->type == ROUTER_ADVERTISEMENT || packet->type == REDIRECT)
		return 0;
	struct neighbour_option old __attribute__((aligned(4))), new __attribute__((aligned(4)));
	__u32 at = options_of(packet);
	if (at == packet->end || !load(skb, at, &old, sizeof old) || old.type == NONCE)
		return 0;
	new = old;
	new.mac = *(struct mac *)endpoint->parent_mac;
	bpf_l4_csum_replace(skb, packet->transport + 2, 0, bpf_csum_diff((void *)&old, sizeof old, (void *)&new, sizeof new, 0), 0);
	return bpf_skb_store_bytes(skb, at, &new, sizeof new, 0);
}

static __always_inline int send_to_network(struct __sk_buff *skb, const struct endpoint *endpoint, const struct packet *packet)
{
	if (endpoint->flags & REPLACES_MAC)
		replace_mac(skb, endpoint, packet);
	skb->mark = TO_NETWORK;
	return bpf_redirect(endpoint->parent, 0);
}

// is_for_host reports whether the IP stack of the host may get the frame. A host accepts packets to any of its addresses on any
// interface, and forwards others. So without HOST_ACCESS, it gets only packets to the subnets that it has on the parent. In modes
// other than bridge, it gets only those to its own addresses there, since links of ipvlan have its MAC, too.
__noinline bool is_for_host(const struct endpoint *endpoint, const struct packet *packet)
{
	if (!endpoint || !packet)
		return false;
	if (endpoint->flags & HOST_ACCESS)
		return true;
	struct prefix_key key = {FULL_ADDRESS, endpoint->parent, packet->destination};
	enum host_prefix *found = bpf_map_lookup_elem(&host_prefixes, &key);
	// Gratuitous ARP has the sender as its target, and ipvlan links get it by their address only.
	bool announces = is_arp(packet) && equal_addresses(&packet->source, &packet->destination);
	return found && (*found == HOST_ADDRESS || bridges(endpoint) || announces);
}

// send_to_host delivers the frame as if it came in by the parent. mark is TO_HOST with its flags, or TO_SIBLINGS.
static __always_inline int send_to_host(struct __sk_buff *skb, __u32 parent, __u32 mark)
{
	skb->mark = mark;
	return bpf_redirect(parent, BPF_F_INGRESS);
}

// impersonated returns the container whose address a frame of another container claims; 0 if there is none. A prefix in
// allowedAddresses may contain the addresses of neighbours.
static __always_inline __u32 impersonated(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet)
{
	__u32 owner = endpoint->flags & (HAS_PREFIXES | HAS_MACS) ? claimed(skb, endpoint->parent, packet) : 0;
	return owner == index ? 0 : owner;
}

static __always_inline int broadcast_from_container(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet)
{
	__u32 parent = endpoint->parent;
	if (is_report(packet))
		snoop(skb, index, packet);
	bool limited = !is_for_members(packet) || is_neighbour_discovery(packet); // switches flood solicited-node groups
	if (limited && !packet->unlimited && !is_within_broadcast_rate(skb, index, packet))
		return drop(index, BROADCAST_RATE);
	bool for_host = is_for_host(endpoint, packet);
	skb->mark = for_host ? TO_HOST : TO_SIBLINGS;
	if (bridges(endpoint)) {
		struct broadcast from = {.sender = index, .owner = impersonated(skb, endpoint, index, packet), .bridged = true, .direction = INGRESS};
		__u32 target = distribute(skb, parent, packet, &from);
		struct endpoint *to = bpf_map_lookup_elem(&endpoints, &target);
		if (to && bridges(to))
			return TC_ACT_STOLEN; // a router with proxy ARP would answer for that container
		bpf_clone_redirect(skb, parent, BPF_F_INGRESS);
	} else if (for_host) { // by its own MAC, so that no sibling gets the frame
		bpf_skb_store_bytes(skb, 0, endpoint->parent_mac, ETH_ALEN, 0);
		bpf_clone_redirect(skb, parent, BPF_F_INGRESS);
		bpf_skb_store_bytes(skb, 0, &packet->ethernet.destination, ETH_ALEN, 0);
	}
	return send_to_network(skb, endpoint, packet);
}

// is_own reports whether an address with which a container may send is one that IPAM has given it.
static __always_inline bool is_own(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct address *address)
{
	return !(endpoint->flags & (HAS_PREFIXES | HAS_MACS)) || owner_of(skb, endpoint->parent, address) == index;
}

// is_translatable reports whether an address is one of the host or of a Service, and so that of no ipvlan link.
__noinline bool is_translatable(struct __sk_buff *skb, __u32 parent, const struct address *address)
{
	if (!address)
		return false;
	struct prefix_key key = {FULL_ADDRESS, parent, *address};
	enum host_prefix *found = bpf_map_lookup_elem(&host_prefixes, &key);
	return (found && *found == HOST_ADDRESS) || identity_of(skb, SERVICES, address);
}

// send_via_host gives the IP stack of the host a packet that is for it, or takes a detour.
static __always_inline int send_via_host(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet, bool undecided)
{
	__u32 mark = TO_HOST;
	if (undecided && !is_translatable(skb, endpoint->parent, &packet->destination))
		mark |= ONLY_TO_STACK;
	// In mode private, a server on the same link would not find the container.
	if ((endpoint->flags & (HOST_ACCESS | PRIVATE)) == HOST_ACCESS && is_own(skb, endpoint, index, &packet->source))
		mark |= KEEPS_SOURCE;
	if (!equal_macs(&packet->ethernet.destination, endpoint->parent_mac))
		bpf_skb_store_bytes(skb, 0, endpoint->parent_mac, ETH_ALEN, 0);
	return send_to_host(skb, endpoint->parent, mark);
}

// port_of returns where a frame of a container goes: ALL, HOST, SIBLING, NETWORK or another container. It sets via_host.
static __always_inline __u32 port_of(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, struct packet *packet)
{
	if (is_broadcast(packet))
		return ALL;
	if (!endpoint->parent) {
		packet->via_host = !endpoint->bridge || equal_macs(&packet->ethernet.destination, endpoint->parent_mac);
		return HOST;
	}
	__u32 port = find_mac(endpoint->parent, &packet->ethernet.destination);
	bool to_host = port == HOST || port == SHARED_MAC;
	packet->via_host = to_host && is_for_host(endpoint, packet);
	struct endpoint *client = endpoint->flags & MACHINE && is_container(port) ? bpf_map_lookup_elem(&endpoints, &port) : 0;
	if (takes_detour(skb, endpoint, index, packet, true) || (client && takes_detour(skb, client, port, packet, false)))
		packet->via_host = to_host = true;
	return to_host ? HOST : port;
}

// unicast_from_container delivers a frame that is not for the IP stack of the host. target is the result of port_of.
static __always_inline int unicast_from_container(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet, __u32 target)
{
	__u32 parent = endpoint->parent;
	if (target == HOST) // the agent probes for the addresses of containers, also where the host has no address
		return is_arp(packet) && is_unspecified(&packet->destination) ? send_to_host(skb, parent, TO_SIBLINGS) : drop(index, NO_HOST_ACCESS);
	if (target == SIBLING && bridges(endpoint))
		return send_to_host(skb, parent, TO_SIBLINGS);
	struct endpoint *to = is_container(target) ? bpf_map_lookup_elem(&endpoints, &target) : 0;
	bool direct = to && bridges(endpoint) && bridges(to);
	if (!direct || to->flags & HAS_PREFIXES)
		note_routed(skb, endpoint, index, packet, direct ? target : 0);
	if (!direct)
		return send_to_network(skb, endpoint, packet);
	__u32 owner = impersonated(skb, endpoint, index, packet);
	if (owner && !may_hear(to, target, packet, owner))
		return drop(target, SPOOFED_ADDRESS);
	if (!may_receive(skb, to, target, packet, INGRESS))
		return TC_ACT_SHOT;
	if (may_be_first(packet))
		takes_detour(skb, to, target, packet, false); // ends one with the same ports
	return deliver(skb, to, target, packet);
}

// from_container runs at the host end for each frame that the container sends.
SEC("tc") int from_container(struct __sk_buff *skb)
{
	__u32 index = skb->ifindex;
	struct endpoint *endpoint = bpf_map_lookup_elem(&endpoints, &index);
	struct packet packet = {};
	if (!endpoint || !load(skb, 0, &packet.ethernet, ETH_HLEN))
		return drop(index, UNKNOWN_SENDER);
	enum reason reason = parse(skb, &packet);
	if (reason == PASS && endpoint->flags & MACHINE) {
		reason = check_port(skb, endpoint, index, &packet);
		if (reason == PASS && is_ipv6(&packet) && equal_macs(&packet.ethernet.source, endpoint->mac))
			reason = claim_link_local(skb, endpoint, index, &packet);
	}
	if (reason == PASS)
		reason = check_sender(skb, endpoint, index, &packet);
	if (reason != PASS)
		return drop(index, reason);
	__u32 target = port_of(skb, endpoint, index, &packet);
	if (endpoint->flags & POLICIES && packet.transport)
		reason = check_policy(skb, endpoint, index, &packet, EGRESS);
	bool may_enter_host = target == HOST || target == SIBLING || target == ALL; // a sibling may be a link of the host
	if (may_enter_host && packet.transport && endpoint->flags & EGRESS_POLICY && !note_sender(endpoint, index, &packet))
		reason = SOURCE_ADDRESS;
	bool undecided = reason == POLICY && packet.via_host;
	if (undecided)
		reason = leave_to_hook(skb, endpoint, index, &packet);
	if (reason == PASS && endpoint->rate && !packet.unlimited && !is_within_rate(skb, endpoint->rate, index, &packet))
		reason = RATE;
	if (reason != PASS)
		return drop(index, reason);
	if (may_enter_host)
		skb->tc_index = tag_of(index);
	if (!endpoint->parent)
		return TC_ACT_UNSPEC;
	if (!equal_macs(&packet.ethernet.source, endpoint->mac))
		learn_mac(endpoint->parent, &packet.ethernet.source, index);
	if (packet.via_host)
		return send_via_host(skb, endpoint, index, &packet, undecided);
	return target == ALL ? broadcast_from_container(skb, endpoint, index, &packet) : unicast_from_container(skb, endpoint, index, &packet, target);
}

// container_behind_host returns the container that a frame to the parent's MAC is for; 0 if it is for the host. The reply to an ARP
// probe names no target. It is for the host, whose agent probes the addresses of containers, and the container with the address in
// question gets a copy.
static __always_inline __u32 container_behind_host(struct __sk_buff *skb, __u32 parent, const struct packet *packet)
{
	if (!packet->transport && !is_arp(packet))
		return 0;
	bool answers_probe = is_arp(packet) && is_unspecified(&packet->destination);
	__u32 index = find_address(skb, parent, answers_probe ? &packet->source : &packet->destination, true);
	if (!is_container(index))
		return 0;
	if (answers_probe)
		bpf_clone_redirect(skb, index, 0);
	return answers_probe ? 0 : index;
}

// has_vlan reports whether the frame is in a VLAN. One with VLAN 0 has only a priority.
static __always_inline bool has_vlan(struct __sk_buff *skb)
{
	return skb->vlan_present && skb->vlan_tci & 0xfff;
}

// sender_of returns the container in mode vepa whose frame the switch has sent back; 0 if the frame is from another machine; ALL
// if it has the MAC of this host, or of a container in another mode.
__noinline __u32 sender_of(__u32 parent, const struct packet *packet)
{
	if (!packet)
		return ALL;
	__u32 port = find_mac(parent, &packet->ethernet.source);
	if (port == NETWORK)
		return 0;
	struct endpoint *endpoint = bpf_map_lookup_elem(&endpoints, &port);
	if (endpoint && endpoint->flags & VEPA)
		return port;
	if (port != SIBLING && (!endpoint || equal_macs(&packet->ethernet.source, endpoint->mac)))
		return ALL;
	if (endpoint || is_broadcast(packet)) // a learned MAC has moved to another machine
		learn_mac(parent, &packet->ethernet.source, NETWORK);
	return 0;
}

// from_network runs at the parent for what comes in, and for what containers send to the host.
SEC("tc") int from_network(struct __sk_buff *skb)
{
	__u32 parent = skb->ifindex;
	struct packet packet = {};
	if ((skb->mark & ~HOST_FLAGS) == TO_HOST) {
		if (skb->mark & ONLY_TO_STACK && is_intercepted(skb))
			return TC_ACT_SHOT;
		skb->mark &= KEEPS_SOURCE;
		return TC_ACT_UNSPEC;
	}
	if (skb->mark == TO_SIBLINGS) {
		bpf_skb_change_type(skb, PACKET_OTHERHOST);
		skb->mark = 0;
		return TC_ACT_UNSPEC;
	}
	skb->tc_index = 0; // an ipvlan link without guard can send with the tag of a container
	if (has_vlan(skb) || !load(skb, 0, &packet.ethernet, ETH_HLEN))
		return TC_ACT_UNSPEC;
	__u32 target = is_broadcast(&packet) ? ALL : find_port(parent, &packet.ethernet.destination);
	if (target == NETWORK || target == SIBLING || target == HOST)
		return TC_ACT_UNSPEC;
	__u32 yielded = is_rarp(&packet) ? yield(skb, parent, &packet) : 0;
	if (yielded)
		return bpf_redirect(yielded, 0);
	__u32 sender = sender_of(parent, &packet);
	if (sender == ALL)
		return drop(parent, SPOOFED_MAC);
	enum reason reason = parse(skb, &packet);
	if (reason != PASS)
		return is_container(target) ? drop(target, reason) : TC_ACT_UNSPEC;
	if (is_vrrp(&packet))
		note_advertisement(skb, parent, &packet);
	else if (is_arp(&packet) || is_icmpv6(&packet, NEIGHBOUR_ADVERTISEMENT))
		note_claim(skb, parent, &packet);
	else if (is_icmpv6(&packet, ROUTER_ADVERTISEMENT))
		note_peer(parent, ROUTER, &packet.source, CLAIMED_FOR);
	bool shared = target == SHARED_MAC;
	if (shared && !(target = container_behind_host(skb, parent, &packet)))
		return TC_ACT_UNSPEC;
	__u32 owner = claimed(skb, parent, &packet);
	if (owner == sender)
		owner = 0;
	if (target == ALL) {
		struct broadcast from = {.sender = sender, .owner = owner, .direction = INGRESS};
		distribute(skb, parent, &packet, &from);
		return TC_ACT_UNSPEC;
	}
	struct endpoint *to = bpf_map_lookup_elem(&endpoints, &target);
	if (!to || (to->flags & MACHINE && is_standby(target)))
		return TC_ACT_SHOT;
	if (owner && !may_hear(to, target, &packet, owner))
		return drop(target, SPOOFED_ADDRESS);
	if (takes_detour(skb, to, target, &packet, false)) { // from_host gets it back, and asks the policies
		bpf_skb_store_bytes(skb, 0, to->parent_mac, ETH_ALEN, 0);
		bpf_skb_change_type(skb, PACKET_HOST);
		return TC_ACT_UNSPEC;
	}
	if (!may_receive(skb, to, target, &packet, INGRESS))
		return TC_ACT_SHOT;
	if (shared)
		bpf_skb_store_bytes(skb, 0, to->mac, ETH_ALEN, 0);
	return deliver(skb, to, target, &packet);
}

// is_from reports whether what the host forwards to a container is from the container owner. A container without guard can set a
// tc_index, too, so the way by which the packet came has to fit. New fragments of IPv6 have no ingress_ifindex.
static __always_inline bool is_from(struct __sk_buff *skb, __u32 owner, __u32 parent, enum origin origin)
{
	__u32 came_by = skb->ingress_ifindex;
	bool tagged = skb->tc_index == tag_of(owner);
	if (parent)
		return tagged && origin & HOST_ROUTE && (came_by == parent || !came_by);
	return came_by == owner || (tagged && (origin & HOST_ROUTE || !came_by));
}

// may_receive_from_host is may_receive for what the host sends or forwards. direction is NODE for what a process of the host sends.
__noinline bool may_receive_from_host(struct __sk_buff *skb, const struct endpoint *to, __u32 index, const struct packet *packet, __u32 direction)
{
	if (!to || !packet)
		return false;
	__u32 owner = direction == NODE ? 0 : claimed(skb, to->parent, packet);
	struct endpoint *from = owner ? bpf_map_lookup_elem(&endpoints, &owner) : 0;
	enum reason reason = PASS;
	if (from && !is_from(skb, owner, to->parent, origin_of(skb)))
		reason = may_hear(to, index, packet, owner) ? PASS : SPOOFED_ADDRESS;
	else if (from && (to->flags | from->flags) & PRIVATE) // these cannot use the host as a router between them, either
		reason = PRIVATE_MODE;
	if (reason == PASS)
		return may_receive(skb, to, index, packet, direction);
	drop(index, reason);
	return false;
}

// has_translation is is_translated, with the connection on a stack frame of its own.
__noinline bool has_translation(struct __sk_buff *skb)
{
	struct connection c = {};
	return is_translated(skb, &c);
}

// forward_to_network sends on what the host has translated and forwards. If it is from a container, the answer has to take a detour.
static __always_inline int forward_to_network(struct __sk_buff *skb, __u32 parent, struct packet *packet)
{
	__u32 owner = parse(skb, packet) == PASS && packet->transport ? owner_of(skb, parent, &packet->source) : 0;
	return !owner || note_detour(skb, owner, packet, EGRESS) ? TC_ACT_UNSPEC : drop(owner, FLOW_TABLE_FULL);
}

// from_host runs at the parent for what the host sends, and links without guard on the parent. It delivers frames for containers, so
// they do not reach the network.
SEC("tc") int from_host(struct __sk_buff *skb)
{
	__u32 parent = skb->ifindex;
	struct packet packet = {};
	if (skb->mark == TO_NETWORK) {
		skb->mark = 0;
		return TC_ACT_UNSPEC;
	}
	if (has_vlan(skb) || !load(skb, 0, &packet.ethernet, ETH_HLEN))
		return TC_ACT_UNSPEC;
	__u32 target = is_broadcast(&packet) ? ALL : find_mac(parent, &packet.ethernet.destination);
	bool forwarded = skb->ingress_ifindex || skb->tc_index; // new fragments of IPv6 have only the latter
	if (target != ALL && !is_container(target))
		return forwarded && has_translation(skb) ? forward_to_network(skb, parent, &packet) : TC_ACT_UNSPEC;
	__u32 source = find_mac(parent, &packet.ethernet.source);
	// Only locally administered MACs, which the kernel gives to these links: otherwise one could take over the MAC of a router.
	if (source == NETWORK && packet.ethernet.source.bytes[0] & 2)
		learn_mac(parent, &packet.ethernet.source, SIBLING);
	enum origin origin = origin_of(skb);
	// The MAC of the host is also that of an ipvlan. What the host sends without a route, such as ARP, has come by no interface.
	bool from_sibling = (source != HOST && source != SHARED_MAC) || origin & FOREIGN || (!(origin & HOST_ROUTE) && skb->ingress_ifindex);
	__u32 direction = origin == (HOST_SOCKET | HOST_ROUTE) && !skb->ingress_ifindex ? NODE : INGRESS;
	enum reason reason = parse(skb, &packet);
	if (target != ALL) {
		struct endpoint *to = bpf_map_lookup_elem(&endpoints, &target);
		if (!to || (from_sibling && !bridges(to)))
			return TC_ACT_UNSPEC; // to the switch, as with macvlan
		if (reason != PASS)
			return drop(target, reason);
		packet.via_host = !from_sibling;
		// A container that reaches itself through a Service gets its own packets back, from the node's address.
		if ((skb->ingress_ifindex || skb->mark & KEEPS_SOURCE) && is_from(skb, target, parent, origin) && has_translation(skb))
			direction = NODE;
		if (!may_receive_from_host(skb, to, target, &packet, direction))
			return TC_ACT_SHOT;
		__u32 client = to->flags & MACHINE && direction != NODE ? owner_of(skb, parent, &packet.source) : 0;
		if (!from_sibling && !note_detour(skb, client ?: target, &packet, client ? EGRESS : direction))
			return drop(client ?: target, FLOW_TABLE_FULL);
		return bpf_redirect(target, 0);
	}
	if (reason != PASS)
		return TC_ACT_UNSPEC;
	if (is_vrrp(&packet))
		note_advertisement(skb, parent, &packet);
	struct broadcast from = {.owner = claimed(skb, parent, &packet), .bridged = from_sibling, .direction = direction};
	target = distribute(skb, parent, &packet, &from);
	// The network gets a probe for conflicts, whose sender has no address, but no other request that a container has got: a router
	// with proxy ARP would answer for the container.
	struct endpoint *to = bpf_map_lookup_elem(&endpoints, &target);
	return to && (!from_sibling || bridges(to)) && !is_unspecified(&packet.source) ? TC_ACT_STOLEN : TC_ACT_UNSPEC;
}

// to_container runs at the host end of a container that the host routes to, for each frame that the container receives.
SEC("tc") int to_container(struct __sk_buff *skb)
{
	__u32 index = skb->ifindex;
	struct endpoint *endpoint = bpf_map_lookup_elem(&endpoints, &index);
	struct packet packet = {};
	if (!endpoint || !load(skb, 0, &packet.ethernet, ETH_HLEN))
		return TC_ACT_SHOT;
	enum reason reason = parse(skb, &packet);
	if (reason != PASS)
		return drop(index, reason);
	packet.via_host = true;
	// A container that reaches itself through a Service gets its own packets back, from the node's address.
	bool from_node = skb->ingress_ifindex ? skb->ingress_ifindex == index : origin_of(skb) & HOST_SOCKET;
	return may_receive_from_host(skb, endpoint, index, &packet, from_node ? NODE : INGRESS) ? TC_ACT_UNSPEC : TC_ACT_SHOT;
}

// restore_flow is attached nowhere. Go runs it with a struct saved_flow behind an Ethernet header, since only a program can start
// a timer.
SEC("tc") int restore_flow(struct __sk_buff *skb)
{
	struct saved_flow saved;
	return !bpf_skb_load_bytes(skb, ETH_HLEN, &saved, sizeof saved) && insert_flow(&saved.key, &saved.state) ? TC_ACT_OK : TC_ACT_SHOT;
}

// probe_hook is attached nowhere. Go runs it to learn what the other programs find.
SEC("tc") int probe_hook(struct __sk_buff *skb)
{
	return has_hook(skb, false) && has_hook(skb, true) ? TC_ACT_OK : TC_ACT_SHOT;
}

// These put types that no map has into the BTF, for bpf2go.
const struct saved_flow *const saved_flow_type;
const enum direction *const direction_type;
const enum counter *const counter_type;
const enum network *const network_type;

// The helpers that read kernel structs need a licence that is compatible with the GPL.
char _license[] SEC("license") = "Dual BSD/GPL";
