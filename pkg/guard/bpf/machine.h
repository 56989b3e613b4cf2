// The port of a virtual machine. In a live migration, the machine has a port on each of two hosts, with the same MAC and addresses.
// One is active. The other is passive: it sends nothing, and for its host the machine is one of the network. The hypervisor sends
// RARP when the machine resumes, and that moves it, without an agent:
//
//	STANDBY   a RARP of the machine makes the port active, and goes to the network. Other frames do not: the kernel of the pod has
//	          the MAC until the hypervisor gets it.
//	active    while MIGRATING, the RARP from the network makes the port yield.
//	YIELDED   a frame of the machine makes the port active again. Anybody on the network can forge a RARP, so the port asks the
//	          machine whether it is still there, and goes on getting broadcasts and what the network sends to its MAC.

#pragma once

#include "rate.h"
#include "sender.h"

// is_announcement reports whether the frame is the RARP by which a hypervisor tells the switches where a MAC is.
__noinline bool is_announcement(struct __sk_buff *skb, const struct packet *packet)
{
	const struct mac all = {.halves = {0xffff, 0xffff, 0xffff}};
	struct arp h;
	if (!packet || !is_rarp(packet) || !equal_macs(&packet->ethernet.destination, &all) || !load(skb, ETH_HLEN, &h, sizeof h))
		return false;
	return h.hardware == bpf_htons(1) && h.protocol == bpf_htons(ETH_P_IP) && h.hardware_length == ETH_ALEN && h.protocol_length == 4 &&
	       h.operation == bpf_htons(RARP_REQUEST) && equal_macs(&h.sender_mac, &packet->ethernet.source) &&
	       equal_macs(&h.target_mac, &packet->ethernet.source) && !(h.sender[0] | h.sender[1] | h.target[0] | h.target[1]);
}

// write_probe replaces all behind the MACs of the frame by a probe for an address (RFC 5227, RFC 4862). The frame has no offloads.
// Its owner answers by unicast to the sender for IPv4, and to all stations for IPv6.
__noinline bool write_probe(struct __sk_buff *skb, const struct address *target, const struct mac *sender)
{
	if (!target || !sender)
		return false;
	const __u32 at = offsetof(struct ethernet, type);
	if (is_ipv4(target)) {
		struct {
			__be16 type;
			struct arp arp;
		} h = {bpf_htons(ETH_P_ARP), {bpf_htons(1), bpf_htons(ETH_P_IP), ETH_ALEN, 4, bpf_htons(ARP_REQUEST), *sender}};
		__builtin_memcpy(h.arp.target, &target->words[3], 4);
		return !bpf_skb_store_bytes(skb, at, &h, sizeof h, 0);
	}
	struct {
		__be16 unused, type;
		struct ipv6_header fixed;
		struct address source, group;
		__u8 message, code;
		__u16 checksum;
		__u32 reserved;
		struct address target;
	} h = {
		.type = bpf_htons(ETH_P_IPV6),
		.fixed = {bpf_htonl(6 << 28), bpf_htons(NEIGHBOUR_OPTIONS), IPPROTO_ICMPV6, 255},
		.group.words = {bpf_htonl(0xff020000), 0, bpf_htonl(1), target->words[3] | bpf_htonl(0xff000000)},
		.message = NEIGHBOUR_SOLICITATION,
		.target = *target,
	};
	__u32 sum = bpf_csum_diff(0, 0, h.group.words, sizeof h.group + NEIGHBOUR_OPTIONS, bpf_htonl(NEIGHBOUR_OPTIONS + IPPROTO_ICMPV6));
	sum = (sum & 0xffff) + (sum >> 16);
	h.checksum = ~(sum + (sum >> 16));
	const __u32 size = sizeof h - sizeof h.unused;
	return !bpf_skb_change_tail(skb, at + size, 0) && !bpf_skb_store_bytes(skb, at, &h.type, size, 0);
}

// yield decides on a RARP from the network. If a port yields to it, yield returns the port, and the frame is the question to its machine.
__noinline __u32 yield(struct __sk_buff *skb, __u32 parent, const struct packet *packet)
{
	if (!packet)
		return 0;
	struct mac_key key;
	set_mac_key(&key, parent, &packet->ethernet.source);
	__u32 *port = bpf_map_lookup_elem(&fdb, &key), index = port ? *port : 0;
	struct endpoint *endpoint = bpf_map_lookup_elem(&endpoints, &index);
	if (!endpoint || !(endpoint->flags & MIGRATING) || is_standby(index) || !is_announcement(skb, packet))
		return 0;
	struct passive yielded = {YIELDED, bpf_ktime_get_ns() + (endpoint->rate ? queue_time(endpoint->rate) : 0)};
	bpf_map_update_elem(&passive_ports, &index, &yielded, BPF_NOEXIST);
	// Each guest configures its address of IPv4. The first place has the link-local address.
	const struct address *address = &endpoint->addresses[is_unspecified(&endpoint->addresses[1]) ? 0 : 1];
#pragma unroll
	for (int i = OWN_ADDRESSES - 1; i > 0; i--)
		if (is_ipv4(&endpoint->addresses[i]))
			address = &endpoint->addresses[i];
	// No station has the source, so the switches flood the answer, and all of them learn again where the machine is.
	struct mac macs[2] = {packet->ethernet.source, {{{0x02, 'u', 'l', 0, 0, 0}}}};
	return !bpf_skb_store_bytes(skb, 0, macs, sizeof macs, 0) && write_probe(skb, address, &macs[1]) ? index : 0;
}

// wakes reports whether a frame with the MAC of the machine makes its passive port active.
static __always_inline bool wakes(const struct passive *passive, const struct packet *packet, bool announces)
{
	if (announces || passive->state != YIELDED)
		return announces;
	if (is_dhcp_request(packet)) // the agent renews leases with this MAC
		return false;
	bool may_answer = is_arp(packet) || is_icmpv6(packet, NEIGHBOUR_ADVERTISEMENT);
	return may_answer || bpf_ktime_get_ns() >= passive->drained;
}

// Windows and NetworkManager choose a link-local address at random (RFC 7217). A machine gets one such address, first come, first
// served (RFC 6620). The programs probe for it themselves: a guest could spoil its own probe, and makes none after a migration.

#define TENTATIVE_FOR (SECOND / 2) // a guest waits for a second

// is_random reports whether a link-local address is neither that of some MAC, nor one that people give to routers, such as fe80::1.
static __always_inline bool is_random(const struct address *a)
{
	return a->words[0] == bpf_htonl(0xfe800000) && !a->words[1] && a->words[2] && !(a->bytes[11] == 0xff && a->bytes[12] == 0xfe);
}

// claim_link_local returns PASS unless the frame has a random link-local address that is not the machine's yet. If it can, it replaces
// such a frame by the probe, and returns PASS, too.
__noinline enum reason claim_link_local(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, struct packet *packet)
{
	struct activity *activity = bpf_map_lookup_elem(&activities, &index);
	if (!endpoint || !packet || !activity)
		return UNKNOWN_SENDER;
	struct address address = packet->source;
	bool probes = is_icmpv6(packet, NEIGHBOUR_SOLICITATION) && is_unspecified(&address);
	if ((probes || is_icmpv6(packet, NEIGHBOUR_ADVERTISEMENT)) && !load_address(skb, packet->transport + NEIGHBOUR_TARGET, true, &address))
		return PASS;
	if (!is_random(&address) || may_use(endpoint, index, &address, false) || has_link_local(index, &address) ||
	    is_peer(endpoint->parent, ROUTER, &address))
		return PASS; // check_sender decides
	__u64 now = bpf_ktime_get_ns();
	struct checksum checksum = {};
	if (now < activity->link_local_from || skb->vlan_present || skb->gso_size || offloads_checksum(skb, &checksum))
		return probes ? PASS : TENTATIVE;
	struct ethernet ethernet = {.destination.bytes = {0x33, 0x33, 0xff, address.bytes[13], address.bytes[14], address.bytes[15]},
				    .source = packet->ethernet.source, .type = bpf_htons(ETH_P_IPV6)};
	if (bpf_skb_store_bytes(skb, 0, &ethernet, ETH_ALEN, 0) || !write_probe(skb, &address, &ethernet.source))
		return TENTATIVE;
	*packet = (struct packet){.ethernet = ethernet, .unlimited = true};
	*(volatile __u64 *)&activity->link_local_from = now + TENTATIVE_FOR; // first, for other CPUs
	*(volatile __u64 *)&activity->link_local = interface_id(&address);
	return parse(skb, packet);
}

// hear_claim takes its link-local address from a machine if a broadcast shows that another station has it.
__noinline int hear_claim(struct __sk_buff *skb, __u32 index, const struct packet *packet)
{
	struct activity *activity = bpf_map_lookup_elem(&activities, &index);
	if (!packet || !activity)
		return 0;
	struct address address = packet->source;
	bool claims = is_icmpv6(packet, ROUTER_ADVERTISEMENT) ||
		      (is_icmpv6(packet, NEIGHBOUR_ADVERTISEMENT) && load_address(skb, packet->transport + NEIGHBOUR_TARGET, true, &address));
	if (claims && is_random(&address) && activity->link_local == interface_id(&address))
		activity->link_local = 0;
	return 0;
}

// check_port returns why the port of a machine does not send a frame, or makes it active. check_sender has yet to decide.
__noinline enum reason check_port(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, struct packet *packet)
{
	if (!endpoint || !packet)
		return MALFORMED;
	struct passive *passive = bpf_map_lookup_elem(&passive_ports, &index);
	if (!equal_macs(&packet->ethernet.source, endpoint->mac)) {
		if (passive)
			return PASSIVE;
		// The bridge in the pod and its ports send these by themselves, and its DHCP server is in 169.254.0.0/16. That is no attack.
		bool of_pod = is_report(packet) || is_icmpv6(packet, ROUTER_SOLICITATION) || is_icmpv6(packet, NEIGHBOUR_SOLICITATION) ||
			      (is_ipv4(&packet->source) && bpf_ntohl(packet->source.words[3]) >> 16 == 0xa9fe);
		return of_pod && !may_use_further_mac(endpoint, index, &packet->ethernet.source) ? POD_OF_MACHINE : PASS;
	}
	packet->announces = is_announcement(skb, packet);
	if (!passive)
		return PASS;
	if (!wakes(passive, packet, packet->announces))
		return PASSIVE;
	bpf_map_delete_elem(&passive_ports, &index);
	packet->unlimited = packet->announces;
	return PASS;
}
