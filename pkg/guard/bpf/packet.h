// The headers of a frame.

#pragma once

#include "maps.h"

static __always_inline void set_ipv4(struct address *a, __u32 ipv4)
{
	a->words[0] = a->words[1] = 0;
	a->words[2] = bpf_htonl(0xffff);
	a->words[3] = ipv4;
}

static __always_inline bool is_ipv4(const struct address *a)
{
	return !a->words[0] && !a->words[1] && a->words[2] == bpf_htonl(0xffff);
}

// is_unspecified reports whether the address is :: or 0.0.0.0.
static __always_inline bool is_unspecified(const struct address *a)
{
	return !(a->words[0] | a->words[1] | a->words[3]) && (!a->words[2] || a->words[2] == bpf_htonl(0xffff));
}

static __always_inline bool is_multicast(const struct address *a)
{
	return is_ipv4(a) ? a->bytes[12] >> 4 == 0xe : a->bytes[0] == 0xff;
}

// is_link_local reports whether the address is in fe80::/10.
static __always_inline bool is_link_local(const struct address *a)
{
	return a->bytes[0] == 0xfe && a->bytes[1] >> 6 == 2;
}

// is_link_group reports whether the address is in 224.0.0.0/24 or ff02::/16, which routers do not forward.
static __always_inline bool is_link_group(const struct address *a)
{
	return is_ipv4(a) ? bpf_ntohl(a->words[3]) >> 8 == 0xe00000 : a->bytes[0] == 0xff && a->bytes[1] == 2;
}

// is_group reports whether the address is 224.0.0.0 + ipv4, or ff02:: + ipv6.
static __always_inline bool is_group(const struct address *a, __u32 ipv4, __u32 ipv6)
{
	if (is_ipv4(a))
		return a->words[3] == bpf_htonl(0xe0000000 + ipv4);
	return a->words[0] == bpf_htonl(0xff020000) && !a->words[1] && !a->words[2] && a->words[3] == bpf_htonl(ipv6);
}

static __always_inline bool equal_addresses(const struct address *a, const struct address *b)
{
	return a->words[3] == b->words[3] && a->words[2] == b->words[2] && a->words[1] == b->words[1] && a->words[0] == b->words[0];
}

// mac is at an even offset.
struct mac {
	union {
		__u8 bytes[ETH_ALEN];
		__u16 halves[3];
	};
};

static __always_inline bool equal_macs(const struct mac *a, const void *other)
{
	const struct mac *b = other;
	return a->halves[0] == b->halves[0] && a->halves[1] == b->halves[1] && a->halves[2] == b->halves[2];
}

static __always_inline void set_mac_key(struct mac_key *key, __u32 parent, const struct mac *mac)
{
	key->parent = parent;
	*(struct mac *)key->mac = *mac;
	key->reserved = 0;
}

// load reads a part of the frame. If that is not in the linear part of the skb, it moves it there first: the other pages
// may be memory of the container (vmsplice), which could change them after the check.
static __always_inline bool load(struct __sk_buff *skb, __u32 offset, void *to, __u32 size)
{
	const __u32 most = 0xfff; // the verifier needs a limit
	void *from = (void *)(long)skb->data + (offset & most);
	if (offset > most || from + size > (void *)(long)skb->data_end)
		return !bpf_skb_pull_data(skb, offset + size) && !bpf_skb_load_bytes(skb, offset, to, size);
	__builtin_memcpy(__builtin_assume_aligned(to, 2), __builtin_assume_aligned(from, 2), size);
	return true;
}

// load_address reads an address of a family.
static __always_inline bool load_address(struct __sk_buff *skb, __u32 offset, bool ipv6, struct address *to)
{
	if (ipv6)
		return load(skb, offset, to, sizeof *to) && !is_ipv4(to);
	set_ipv4(to, 0);
	return load(skb, offset, &to->words[3], 4);
}

struct ethernet {
	struct mac destination, source;
	__be16 type;
};

enum fragment { WHOLE, FIRST, LATER };

// packet has the headers of a frame.
struct packet {
	struct address source, destination; // of ARP: the sender and the target
	struct ethernet ethernet;
	__u16 transport; // offset of the header of TCP, UDP or ICMP; 0 if the frame has no IP packet
	__u32 end;       // offset behind the IP packet
	__be16 source_port, destination_port; // of an ICMP request or reply: its identifier
	__u8 protocol;
	__u8 type;     // of ICMP and IGMP; the flags of TCP; the operation of ARP
	__u8 fragment; // a LATER one has neither ports nor a type
	__u8 hop_limit;
	bool via_host; // the IP stack of the host gets it next, or has sent it
	bool announces; // it is the RARP of a virtual machine on its port
	bool unlimited; // no limit of a rate may drop it
};

static __always_inline bool is_arp(const struct packet *packet)
{
	return packet->ethernet.type == bpf_htons(ETH_P_ARP);
}

static __always_inline bool is_rarp(const struct packet *packet)
{
	return packet->ethernet.type == bpf_htons(ETH_P_RARP);
}

static __always_inline bool is_ipv6(const struct packet *packet)
{
	return packet->ethernet.type == bpf_htons(ETH_P_IPV6);
}

// is_broadcast reports whether the frame is for several stations.
static __always_inline bool is_broadcast(const struct packet *packet)
{
	return packet->ethernet.destination.bytes[0] & 1;
}

struct arp {
	__be16 hardware, protocol;
	__u8 hardware_length, protocol_length;
	__be16 operation;
	struct mac sender_mac;
	__u16 sender[2];
	struct mac target_mac;
	__u16 target[2];
};
#define ARP_REQUEST 1
#define RARP_REQUEST 3

struct ipv4_header {
	__u8 version_length, tos;
	__be16 length, id, fragment;
	__u8 ttl, protocol;
	__u16 checksum;
	__u32 source, destination;
};

struct ipv6_header {
	__u32 version_class_flow;
	__be16 length;
	__u8 next_header, hop_limit;
};

struct ipv6_extension {
	__u8 next_header, length;
	__be16 fragment;
};

struct tcp_header {
	__be16 source_port, destination_port;
	__be32 sequence, acknowledgement;
	__u8 data_offset, flags;
	__be16 window;
};
enum { TCP_FIN = 0x01, TCP_SYN = 0x02, TCP_RST = 0x04, TCP_ACK = 0x10 };

#define UDP_HEADER 8
#define ICMP_HEADER 8
#define IPPROTO_VRRP 112

enum { // types of ICMP and IGMP
	ICMP_ECHO_REPLY = 0,
	ICMP_UNREACHABLE = 3,
	ICMP_ECHO_REQUEST = 8,
	ICMP_TIME_EXCEEDED = 11,
	ICMP_PARAMETER_PROBLEM = 12,

	IGMP_QUERY = 0x11,
	IGMP_V1_REPORT = 0x12,
	IGMP_V2_REPORT = 0x16,
	IGMP_V2_LEAVE = 0x17,
	IGMP_V3_REPORT = 0x22,
};

enum { // types of ICMPv6; those below are errors
	ECHO_REQUEST = 128,
	ECHO_REPLY,
	LISTENER_QUERY,
	LISTENER_REPORT,
	LISTENER_DONE,
	ROUTER_SOLICITATION,
	ROUTER_ADVERTISEMENT,
	NEIGHBOUR_SOLICITATION,
	NEIGHBOUR_ADVERTISEMENT,
	REDIRECT,
	LISTENER_REPORT_V2 = 143,
};

// Offsets in a neighbour solicitation or advertisement.
#define NEIGHBOUR_TARGET 8
#define NEIGHBOUR_OPTIONS 24

static __always_inline bool has_ports(const struct packet *packet)
{
	return packet->protocol == IPPROTO_TCP || packet->protocol == IPPROTO_UDP || packet->protocol == IPPROTO_SCTP;
}

static __always_inline bool is_icmp(const struct packet *packet)
{
	return packet->protocol == IPPROTO_ICMP || packet->protocol == IPPROTO_ICMPV6;
}

static __always_inline bool is_icmpv6(const struct packet *packet, __u8 type)
{
	return packet->protocol == IPPROTO_ICMPV6 && packet->type == type;
}

static __always_inline bool is_echo_reply(const struct packet *packet)
{
	return is_icmpv6(packet, ECHO_REPLY) || (packet->protocol == IPPROTO_ICMP && packet->type == ICMP_ECHO_REPLY);
}

static __always_inline bool is_neighbour_discovery(const struct packet *packet)
{
	return packet->protocol == IPPROTO_ICMPV6 && packet->type >= ROUTER_SOLICITATION && packet->type <= REDIRECT;
}

// is_query reports whether the packet asks for the members of multicast groups.
static __always_inline bool is_query(const struct packet *packet)
{
	return is_icmpv6(packet, LISTENER_QUERY) || (packet->protocol == IPPROTO_IGMP && packet->type == IGMP_QUERY);
}

// is_report reports whether the packet joins or leaves multicast groups.
static __always_inline bool is_report(const struct packet *packet)
{
	__u8 type = packet->type;
	if (packet->protocol == IPPROTO_IGMP)
		return type == IGMP_V1_REPORT || type == IGMP_V2_REPORT || type == IGMP_V2_LEAVE || type == IGMP_V3_REPORT;
	return packet->protocol == IPPROTO_ICMPV6 && (type == LISTENER_REPORT || type == LISTENER_DONE || type == LISTENER_REPORT_V2);
}

// is_vrrp also knows VRRP behind an authentication header of IPv4 (RFC 2338).
static __always_inline bool is_vrrp(const struct packet *packet)
{
	return packet->protocol == IPPROTO_VRRP || (packet->protocol == IPPROTO_AH && is_group(&packet->destination, 18, 0x12));
}

// set_length sets the end of a packet from its length field. That is 0 in a packet above 64 KiB (BIG TCP).
static __always_inline void set_length(struct __sk_buff *skb, struct packet *packet, __u32 from, __be16 length)
{
	packet->end = !length && skb->gso_size ? skb->len : from + bpf_ntohs(length);
}

#define FRAGMENT_OFFSET 0x1fff

static __always_inline void read_ipv4(const struct ipv4_header *h, __u32 offset, struct packet *packet)
{
	set_ipv4(&packet->source, h->source);
	set_ipv4(&packet->destination, h->destination);
	packet->protocol = h->protocol;
	packet->hop_limit = h->ttl;
	packet->transport = offset + (h->version_length & 15) * 4;
	packet->fragment = bpf_ntohs(h->fragment) & FRAGMENT_OFFSET ? LATER : h->fragment & bpf_htons(0x2000) ? FIRST : WHOLE;
}

// parse_ipv4 and parse_ipv6 read an IP header at offset. They return false if it is malformed.
__noinline bool parse_ipv4(struct __sk_buff *skb, __u32 offset, struct packet *packet)
{
	struct ipv4_header h;
	if (!packet || !load(skb, offset, &h, sizeof h) || h.version_length >> 4 != 4 || (h.version_length & 15) < 5)
		return false;
	read_ipv4(&h, offset, packet);
	set_length(skb, packet, offset, h.length);
	// RFC 1858: such a fragment could replace the flags of TCP.
	return h.protocol != IPPROTO_ICMPV6 && (h.protocol != IPPROTO_TCP || (bpf_ntohs(h.fragment) & FRAGMENT_OFFSET) != 1);
}

static __always_inline bool is_extension(__u8 header)
{
	return header == IPPROTO_HOPOPTS || header == IPPROTO_ROUTING || header == IPPROTO_FRAGMENT ||
	       header == IPPROTO_DSTOPTS || header == IPPROTO_AH;
}

#define MAX_EXTENSIONS 6 // more than any real packet has

// read_extension reads the extension header that the protocol of a packet names, and returns its length.
static __always_inline __u32 read_extension(const struct ipv6_extension *x, struct packet *packet)
{
	__u8 header = packet->protocol;
	packet->protocol = x->next_header;
	if (header != IPPROTO_FRAGMENT)
		return header == IPPROTO_AH ? (x->length + 2) * 4 : (x->length + 1) * 8;
	packet->fragment = bpf_ntohs(x->fragment) >> 3 ? LATER : FIRST;
	return 8;
}

__noinline bool parse_ipv6(struct __sk_buff *skb, __u32 offset, struct packet *packet)
{
	struct ipv6_header h;
	if (!packet || !load(skb, offset, &h, sizeof h) || bpf_ntohl(h.version_class_flow) >> 28 != 6 ||
	    !load_address(skb, offset + 8, true, &packet->source) || !load_address(skb, offset + 24, true, &packet->destination))
		return false;
	offset += 40;
	set_length(skb, packet, offset, h.length);
	packet->protocol = h.next_header;
	packet->hop_limit = h.hop_limit;
	packet->fragment = WHOLE;
	for (int i = 0; i < MAX_EXTENSIONS; i++) {
		packet->transport = offset;
		// Behind the header of a later fragment follows data.
		if (!is_extension(packet->protocol) || packet->fragment == LATER)
			return packet->protocol != IPPROTO_ICMP && packet->protocol != IPPROTO_IGMP;
		struct ipv6_extension x;
		if (!load(skb, offset, &x, sizeof x))
			return false;
		offset += read_extension(&x, packet);
	}
	return false;
}

// parse_transport reads the ports, or the type of ICMP and IGMP. They are in the first 8 bytes, which an ICMP error quotes.
__noinline bool parse_transport(struct __sk_buff *skb, struct packet *packet)
{
	union {
		__be16 halves[4];
		__u8 type;
	} h;
	if (!packet)
		return false;
	__u8 protocol = packet->protocol;
	if (packet->fragment == LATER || !(has_ports(packet) || is_icmp(packet) || protocol == IPPROTO_IGMP))
		return true;
	// RFC 7112: the first fragment has this header.
	if (packet->transport + sizeof h > packet->end || !load(skb, packet->transport, &h, sizeof h))
		return false;
	if (has_ports(packet)) {
		packet->source_port = h.halves[0];
		packet->destination_port = h.halves[1];
		return true;
	}
	packet->type = h.type;
	if (is_echo_reply(packet) || h.type == (protocol == IPPROTO_ICMP ? ICMP_ECHO_REQUEST : ECHO_REQUEST))
		packet->source_port = packet->destination_port = h.halves[2];
	return true;
}

static __always_inline bool parse_arp(struct __sk_buff *skb, struct packet *packet)
{
	struct arp h;
	if (!load(skb, ETH_HLEN, &h, sizeof h) || h.protocol != bpf_htons(ETH_P_IP) || h.hardware_length != ETH_ALEN ||
	    h.protocol_length != 4 || bpf_ntohs(h.operation) > 0xff)
		return false;
	set_ipv4(&packet->source, 0);
	set_ipv4(&packet->destination, 0);
	__builtin_memcpy(&packet->source.words[3], h.sender, 4);
	__builtin_memcpy(&packet->destination.words[3], h.target, 4);
	packet->type = bpf_ntohs(h.operation);
	return true;
}

// parse reads what follows the Ethernet header. It returns PASS, or the reason why no container may send or receive the frame.
__noinline enum reason parse(struct __sk_buff *skb, struct packet *packet)
{
	if (!packet)
		return MALFORMED;
	if (is_arp(packet))
		return parse_arp(skb, packet) ? PASS : MALFORMED;
	if (!is_ipv6(packet) && packet->ethernet.type != bpf_htons(ETH_P_IP))
		return PASS; // see passes_ether_type
	if (!(is_ipv6(packet) ? parse_ipv6(skb, ETH_HLEN, packet) : parse_ipv4(skb, ETH_HLEN, packet)))
		return MALFORMED;
	// A NIC pads a short frame, which could complete the packet.
	if (packet->transport > packet->end || packet->end > skb->len || !parse_transport(skb, packet))
		return MALFORMED;
	// Segmentation can turn a later fragment into a first one, whose ports were data.
	if (packet->fragment && skb->gso_size)
		return OFFLOAD;
	if (packet->fragment == FIRST && is_neighbour_discovery(packet))
		return MALFORMED; // RFC 6980
	if (packet->protocol != IPPROTO_TCP || packet->fragment == LATER)
		return PASS;
	struct tcp_header h;
	if (packet->transport + sizeof h > packet->end || !load(skb, packet->transport, &h, sizeof h))
		return MALFORMED; // RFC 1858: the flags are in the next fragment
	packet->type = h.flags;
	return PASS;
}

// passes_ether_type reports whether a container may send or receive frames of the type. policy is the flag of that
// direction. A VLAN tag never passes, even with VLAN 0: the kernel of the receiver would remove it, and deliver an IP packet
// that no policy has checked.
static __always_inline bool passes_ether_type(const struct endpoint *endpoint, const struct packet *packet, enum flag policy)
{
	const __be16 type = packet->ethernet.type, wake_on_lan = bpf_htons(0x0842);
	if (packet->transport || is_arp(packet) || (type == wake_on_lan && !(endpoint->flags & policy)))
		return true;
#pragma unroll
	for (int i = 0; i < ETHER_TYPES; i++)
		if (endpoint->ether_types[i] == type)
			return type != 0;
	return false;
}

// host_bits returns the bits of the last word of an address that are not in a prefix; -1 if the prefix does not contain it.
__noinline long host_bits(const struct address *prefix, __u32 length, const struct address *address)
{
	if (!prefix || !address)
		return -1;
	__u32 mask = 0;
	for (__u32 i = 0; i < 4; i++) {
		__u32 bits = length > 32 * i ? length - 32 * i : 0;
		mask = bits >= 32 ? 0 : ~0U >> bits;
		if (bpf_ntohl(prefix->words[i] ^ address->words[i]) & ~mask)
			return -1;
	}
	return mask;
}

// What an address is for a container.
enum place { OFF_LINK, ON_LINK, SUBNET_BROADCAST };

__noinline enum place place_of(const struct endpoint *endpoint, const struct address *address)
{
	if (!endpoint || !address)
		return OFF_LINK;
	for (int i = 0; i < OWN_ADDRESSES; i++) {
		if (!endpoint->prefix_lengths[i])
			continue;
		long bits = host_bits(&endpoint->addresses[i], endpoint->prefix_lengths[i], address);
		if (bits >= 0) // RFC 3021: a /31 has no broadcast address
			return is_ipv4(address) && bits > 1 && (bpf_ntohl(address->words[3]) & bits) == bits ? SUBNET_BROADCAST : ON_LINK;
	}
	return OFF_LINK;
}
