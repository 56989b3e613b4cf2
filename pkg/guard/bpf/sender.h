// What a container may send, whatever its policies: only as itself, and only frames that leave the host as they are.

#pragma once

#include "kernel.h"
#include "packet.h"

// has_address reports whether IPAM has given the container an address, or it is the link-local one of its interface.
static __always_inline bool has_address(const struct endpoint *endpoint, const struct address *address)
{
#pragma unroll
	for (int i = 0; i < OWN_ADDRESSES; i++)
		if (equal_addresses(&endpoint->addresses[i], address))
			return !is_unspecified(address); // which an empty place has
	return false;
}

// may_use reports whether the container may use an address. claims: the frame tells others that the container has it.
__noinline bool may_use(const struct endpoint *endpoint, __u32 index, const struct address *address, bool claims)
{
	if (!endpoint || !address)
		return false;
	if (has_address(endpoint, address))
		return true;
	struct prefix_key prefix = {FULL_ADDRESS, index, *address};
	if (!(endpoint->flags & HAS_PREFIXES) || !bpf_map_lookup_elem(&source_prefixes, &prefix))
		return false;
	if (claims) {
		struct address_key key = {endpoint->parent, *address};
		bpf_map_update_elem(&learned_sources, &key, &index, BPF_ANY);
	}
	return true;
}

// is_derived reports whether the address is the link-local one of a MAC (RFC 4291, appendix A).
static __always_inline bool is_derived(const struct address *a, const struct mac *mac)
{
	const __u8 *m = mac->bytes;
	return a->words[0] == bpf_htonl(0xfe800000) && !a->words[1] &&
	       a->words[2] == bpf_htonl((__u32)(m[0] ^ 2) << 24 | m[1] << 16 | m[2] << 8 | 0xff) &&
	       a->words[3] == bpf_htonl(0xfeU << 24 | m[3] << 16 | m[4] << 8 | m[5]);
}

static __always_inline __u64 interface_id(const struct address *a)
{
	return (__u64)a->words[2] << 32 | a->words[3];
}

// has_link_local reports whether the address is the one that claim_link_local has given a virtual machine.
__noinline bool has_link_local(__u32 index, const struct address *a)
{
	struct activity *activity = bpf_map_lookup_elem(&activities, &index);
	if (!activity || !a || a->words[0] != bpf_htonl(0xfe800000) || a->words[1] || !a->words[2])
		return false;
	return *(volatile __u64 *)&activity->link_local == interface_id(a) && bpf_ktime_get_ns() >= activity->link_local_from;
}

// may_send_as is may_use for a frame whose source MAC was checked. That may be a further one, with its link-local address.
static __always_inline bool may_send_as(const struct endpoint *endpoint, __u32 index, const struct packet *packet, const struct address *address, bool claims)
{
	return may_use(endpoint, index, address, claims) || is_derived(address, &packet->ethernet.source) || has_link_local(index, address);
}

// Virtual routers (RFC 9568) have the MACs 00:00:5e:00:01:VRID, and 00:00:5e:00:02:VRID for IPv6. A container may be one
// whose address it may use. The advertisements on the network show which address a VRID stands for.

#define ADVERTISED_FOR 300 // seconds; the longest interval between advertisements is 255
#define CLAIMED_FOR 86400  // seconds; a gateway without VRRP speaks only when it is asked
#define LISTEN_FOR 3       // seconds on a new parent, until its virtual routers are known; the usual interval is 1

static __always_inline bool is_virtual_mac(const struct mac *mac)
{
	return !mac->halves[0] && mac->halves[1] == bpf_htons(0x5e00) && (mac->bytes[4] == 1 || mac->bytes[4] == 2);
}

// read_advertisement reads the virtual MAC and the first address of a VRRP packet.
__noinline bool read_advertisement(struct __sk_buff *skb, const struct packet *packet, struct mac_key *key, struct virtual_router *router)
{
	struct {
		__u8 first, second;
	} __attribute__((aligned(2))) h;
	if (!packet || !key || !router || packet->fragment)
		return false;
	__u32 at = packet->transport;
	if (packet->protocol == IPPROTO_AH) {
		if (!load(skb, at, &h, sizeof h))
			return false;
		at += (h.second + 2) * 4;
	}
	if (!load(skb, at, &h, sizeof h))
		return false;
	*(struct mac *)key->mac = (struct mac){{{0, 0, 0x5e, 0, is_ipv6(packet) ? 2 : 1, h.second}}};
	router->until = seconds() + ADVERTISED_FOR;
	return load_address(skb, at + 8, is_ipv6(packet), &router->address);
}

// note_advertisement records a VRRP packet of the network.
__noinline int note_advertisement(struct __sk_buff *skb, __u32 parent, const struct packet *packet)
{
	struct mac_key key = {parent};
	struct virtual_router router = {};
	// RFC 9568, section 7.1: with another hop limit, it is not from this link.
	if (packet && packet->hop_limit == 255 && read_advertisement(skb, packet, &key, &router))
		bpf_map_update_elem(&virtual_routers, &key, &router, BPF_ANY);
	return 0;
}

// note_claim records an ARP packet or neighbour advertisement of the network with a virtual MAC. Anycast gateways have these MACs
// without VRRP.
__noinline int note_claim(struct __sk_buff *skb, __u32 parent, const struct packet *packet)
{
	if (!packet)
		return 0;
	struct mac_key key;
	struct virtual_router router = {packet->source, seconds() + CLAIMED_FOR};
	set_mac_key(&key, parent, &packet->ethernet.source);
	bool claims = is_arp(packet) ? load(skb, ETH_HLEN + offsetof(struct arp, sender_mac), key.mac, ETH_ALEN) :
				       load_address(skb, packet->transport + NEIGHBOUR_TARGET, true, &router.address);
	if (!claims || !is_virtual_mac((struct mac *)key.mac) || is_unspecified(&router.address))
		return 0;
	struct virtual_router *known = bpf_map_lookup_elem(&virtual_routers, &key);
	if (!known || seconds() > known->until) // else an advertisement has said more
		bpf_map_update_elem(&virtual_routers, &key, &router, BPF_ANY);
	return 0;
}

// may_be_router reports whether the container may be the virtual router that has a MAC.
static __always_inline bool may_be_router(const struct endpoint *endpoint, __u32 index, const struct mac_key *key)
{
	struct parent *parent = bpf_map_lookup_elem(&parents, &key->parent);
	if (!(endpoint->flags & SENDS_VRRP) || !parent || seconds() < parent->since + LISTEN_FOR)
		return false;
	struct virtual_router *router = bpf_map_lookup_elem(&virtual_routers, key);
	return !router || seconds() > router->until || may_use(endpoint, index, &router->address, false);
}

__noinline bool may_advertise(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet)
{
	if (!endpoint || !(endpoint->flags & SENDS_VRRP))
		return false;
	struct mac_key key = {endpoint->parent};
	struct virtual_router router = {};
	if (!read_advertisement(skb, packet, &key, &router) || !may_use(endpoint, index, &router.address, false))
		return false;
	if (!endpoint->parent)
		return true;
	if (!may_be_router(endpoint, index, &key))
		return false;
	bpf_map_update_elem(&virtual_routers, &key, &router, BPF_ANY);
	return true;
}

// may_use_further_mac reports whether the container may use a MAC that is not that of its interface.
__noinline bool may_use_further_mac(const struct endpoint *endpoint, __u32 index, const struct mac *mac)
{
	if (!endpoint || !mac || !endpoint->parent || endpoint->flags & REPLACES_MAC || mac->bytes[0] & 1)
		return false;
	struct mac_key key;
	set_mac_key(&key, endpoint->parent, mac);
	if (bpf_map_lookup_elem(&fdb, &key)) // of the host, or of another container
		return false;
	struct prefix_key prefix = {FULL_ADDRESS, index};
	*(struct mac *)prefix.address.bytes = *mac;
	return (endpoint->flags & HAS_MACS && bpf_map_lookup_elem(&source_macs, &prefix)) ||
	       (is_virtual_mac(mac) && may_be_router(endpoint, index, &key));
}

static __always_inline bool may_use_mac(const struct endpoint *endpoint, __u32 index, const struct mac *mac)
{
	return equal_macs(mac, endpoint->mac) || may_use_further_mac(endpoint, index, mac);
}

static __always_inline enum reason check_arp(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet)
{
	struct arp h;
	if (!load(skb, ETH_HLEN, &h, offsetof(struct arp, sender)) || h.hardware != bpf_htons(1) || !may_use_mac(endpoint, index, &h.sender_mac))
		return ARP_SENDER;
	if (is_unspecified(&packet->source)) // a probe for conflicts (RFC 5227)
		return packet->type == ARP_REQUEST ? PASS : ARP_SENDER;
	return may_use(endpoint, index, &packet->source, true) ? PASS : ARP_SENDER;
}

struct neighbour_option {
	__u8 type, length;
	struct mac mac;
};
enum { SOURCE_LINK_LAYER = 1, TARGET_LINK_LAYER = 2, NONCE = 14 };

// options_of returns the offset of the options of a router solicitation, or of a neighbour solicitation or advertisement.
static __always_inline __u32 options_of(const struct packet *packet)
{
	return packet->transport + (packet->type == ROUTER_SOLICITATION ? ICMP_HEADER : NEIGHBOUR_OPTIONS);
}

__noinline enum reason check_neighbour_discovery(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet)
{
	if (!endpoint || !packet)
		return MALFORMED;
	if (packet->type == ROUTER_ADVERTISEMENT || packet->type == REDIRECT)
		return endpoint->flags & IPV6_ROUTER ? PASS : NEIGHBOUR_DISCOVERY;
	// No option, or one: its own MAC or a nonce. A second one could have another MAC.
	__u32 options = options_of(packet);
	if (options != packet->end) {
		struct neighbour_option option;
		if (options + sizeof option != packet->end || !load(skb, options, &option, sizeof option) || option.length != 1)
			return NEIGHBOUR_DISCOVERY;
		bool has_mac = option.type == SOURCE_LINK_LAYER || option.type == TARGET_LINK_LAYER;
		if (has_mac ? !may_use_mac(endpoint, index, &option.mac) : option.type != NONCE)
			return NEIGHBOUR_DISCOVERY;
	}
	if (packet->type != NEIGHBOUR_ADVERTISEMENT)
		return PASS;
	struct address target;
	if (!load_address(skb, packet->transport + NEIGHBOUR_TARGET, true, &target) || !may_send_as(endpoint, index, packet, &target, true))
		return NEIGHBOUR_DISCOVERY;
	return PASS;
}

enum { DHCP_SERVER_PORT = 67, DHCP_CLIENT_PORT = 68, DHCPV6_CLIENT_PORT = 546, DHCPV6_SERVER_PORT = 547 };
#define DHCP_CHADDR 28 // offset of the MAC that a request is for

static __always_inline bool is_dhcp_request(const struct packet *packet)
{
	return packet->protocol == IPPROTO_UDP && !is_ipv6(packet) && packet->destination_port == bpf_htons(DHCP_SERVER_PORT);
}

static __always_inline enum reason check_udp(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet)
{
	if (endpoint->flags & IPV4_ROUTER)
		return PASS;
	__u16 from = bpf_ntohs(packet->source_port), to = bpf_ntohs(packet->destination_port); // clients check only their own port
	if (from == DHCP_SERVER_PORT || from == DHCPV6_SERVER_PORT || to == DHCP_CLIENT_PORT || to == DHCPV6_CLIENT_PORT)
		return DHCP_REPLY;
	bool elects_router = to == 1985 || to == 2029 || to == 3222; // HSRP, HSRP for IPv6, GLBP
	if (elects_router && is_multicast(&packet->destination) && !(endpoint->flags & SENDS_VRRP))
		return ROUTER_PROTOCOL;
	if (!is_dhcp_request(packet))
		return PASS;
	struct mac client;
	__u32 at = packet->transport + UDP_HEADER + DHCP_CHADDR;
	if (packet->fragment || at + sizeof client > packet->end || !load(skb, at, &client, sizeof client) || !may_use_mac(endpoint, index, &client))
		return SOURCE_MAC;
	return PASS;
}

// outlives_lease reports whether the packet is from a leased address that the server may have given to another machine. The agent may
// still ask for it.
static __always_inline bool outlives_lease(const struct endpoint *endpoint, const struct packet *packet)
{
	return endpoint->lease_end && seconds() > endpoint->lease_end && is_ipv4(&packet->source) &&
	       equal_addresses(&packet->source, &endpoint->addresses[1]) && !is_dhcp_request(packet);
}

// check_offload checks what happens to the frame after the programs have seen it. With CAP_NET_RAW, a container can ask for a
// checksum at any place, and for any kind of segmentation. Neither may change what the programs read. A tunnel in the
// container has its checksum in the inner packet.
__noinline enum reason check_offload(struct __sk_buff *skb, const struct packet *packet)
{
	struct checksum checksum = {};
	bool has_checksum = offloads_checksum(skb, &checksum);
	if (!packet || (!has_checksum && !skb->gso_size))
		return PASS;
	if (!packet->transport || packet->fragment || is_icmp(packet) || packet->protocol == IPPROTO_IGMP || is_vrrp(packet))
		return OFFLOAD;
	// Each segment of UDP is a request of its own. Fragments are multiples of 8 bytes: smaller ones would overlap the ports.
	if (packet->protocol == IPPROTO_UDP && skb->gso_size && (is_dhcp_request(packet) || skb->gso_size < UDP_HEADER))
		return OFFLOAD;
	if (!has_checksum)
		return PASS;
	// Segmentation writes to the inner IP header. A tap says where that is, and Linux 6.18 lets it overlap the outer headers.
	if (skb->gso_size && checksum.inner && checksum.inner < packet->transport + (packet->protocol == IPPROTO_UDP ? UDP_HEADER : 0))
		return OFFLOAD;
	int start = checksum.start - packet->transport;
	switch (packet->protocol) {
	case IPPROTO_TCP:
		return start == 0 && checksum.offset == 16 ? PASS : OFFLOAD;
	case IPPROTO_SCTP:
		return start == 0 && checksum.offset == 8 ? PASS : OFFLOAD;
	case IPPROTO_UDP:
		return (start == 0 && checksum.offset == 6) || (start >= UDP_HEADER && !is_dhcp_request(packet)) ? PASS : OFFLOAD;
	}
	return start >= 0 ? PASS : OFFLOAD;
}

// check_sender returns why the container may not send the frame: it has the MAC or an address of another machine, or claims to
// be a router or a DHCP server.
__noinline enum reason check_sender(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet)
{
	if (!endpoint || !packet)
		return MALFORMED;
	if (skb->vlan_present || !(packet->announces || passes_ether_type(endpoint, packet, EGRESS_POLICY)))
		return PROTOCOL;
	if (!may_use_mac(endpoint, index, &packet->ethernet.source))
		return SOURCE_MAC;
	if (outlives_lease(endpoint, packet))
		return LEASE_ENDED;
	enum reason reason = check_offload(skb, packet);
	if (reason != PASS)
		return reason;
	if (!packet->transport)
		return is_arp(packet) ? check_arp(skb, endpoint, index, packet) : PASS;
	if (is_unspecified(&packet->source)) {
		// Without an address, a host asks for one, looks for conflicts and routers, and reports its multicast groups.
		if (!is_dhcp_request(packet) && !is_report(packet) && !is_icmpv6(packet, ROUTER_SOLICITATION) && !is_icmpv6(packet, NEIGHBOUR_SOLICITATION))
			return SOURCE_ADDRESS;
	} else if (!may_send_as(endpoint, index, packet, &packet->source, false)) {
		return SOURCE_ADDRESS;
	}
	if (is_vrrp(packet))
		return may_advertise(skb, endpoint, index, packet) ? PASS : ROUTER_PROTOCOL;
	if (is_query(packet))
		return endpoint->flags & (is_ipv6(packet) ? IPV6_ROUTER : IPV4_ROUTER) ? PASS : ROUTER_PROTOCOL;
	if (is_neighbour_discovery(packet))
		return check_neighbour_discovery(skb, endpoint, index, packet);
	return packet->protocol == IPPROTO_UDP ? check_udp(skb, endpoint, index, packet) : PASS;
}
