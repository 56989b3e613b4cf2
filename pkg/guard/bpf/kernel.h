// What struct __sk_buff does not show. The offsets of the fields come from the BTF of the running kernel (CO-RE).

#pragma once

#include "packet.h"
#include <bpf/bpf_core_read.h>

#define KERNEL __attribute__((preserve_access_index))
struct bpf_prog_aux {
	__u32 id;
} KERNEL;
struct bpf_prog {
	struct bpf_prog_aux *aux;
} KERNEL;
struct nf_hook_entry {
	void *priv;
} KERNEL;
struct nf_hook_entries {
	__u16 num_hook_entries;
	struct nf_hook_entry hooks[];
} KERNEL;
struct netns_nf {
	struct nf_hook_entries *hooks_ipv4[5], *hooks_ipv6[5];
} KERNEL;
struct net {
	struct netns_nf nf;
} KERNEL;
typedef struct {
	struct net *net;
} KERNEL possible_net_t;
struct sock_common {
	unsigned short skc_family;
	volatile unsigned char skc_state;
	possible_net_t skc_net;
} KERNEL;
struct sock {
	struct sock_common __sk_common;
} KERNEL;
struct inet_sock {
	unsigned long inet_flags;
} KERNEL;
struct inet_sock___before_6_6 {
	__u8 transparent : 1;
} KERNEL;
enum inet_flag { INET_FLAGS_TRANSPARENT = 15 };
struct net_device {
	possible_net_t nd_net;
	void *rx_handler;
	unsigned long priv_flags;
} KERNEL;
enum netdev_priv_flags { IFF_MACVLAN_PORT = 1 << 8 };
union nf_inet_addr {
	__u32 all[4];
} KERNEL;
union nf_conntrack_man_proto {
	__be16 all;
} KERNEL;
struct nf_conntrack_man {
	union nf_inet_addr u3;
	union nf_conntrack_man_proto u;
} KERNEL;
struct nf_conntrack_tuple {
	struct nf_conntrack_man src;
	struct {
		union nf_inet_addr u3;
		union {
			__be16 all;
		} KERNEL u;
	} KERNEL dst;
} KERNEL;
struct nf_conntrack_tuple_hash {
	struct nf_conntrack_tuple tuple;
} KERNEL;
struct nf_conn {
	struct nf_conntrack_tuple_hash tuplehash[2];
	unsigned long status;
} KERNEL;
struct dst_entry {
	struct net_device *dev;
} KERNEL;
struct sk_buff {
	struct net_device *dev;
	char cb[48];
	unsigned long _skb_refdst, _nfct;
	int skb_iif;
	struct sock *sk;
	__u8 ip_summed : 2, encapsulation : 1, ipvs_property : 1;
	__u16 csum_start, csum_offset, mac_header, inner_network_header, tc_index;
} KERNEL;

// Since Linux 6.2, programs read kernel structs directly. That is faster than bpf_probe_read_kernel, and is permitted with
// lockdown=confidentiality. The verifier removes the branch that does not apply.
extern void *bpf_cast_to_kern_ctx(void *) __ksym __weak;
extern void *bpf_rdonly_cast(const void *, __u32) __ksym __weak;
#define READ(direct, from, field) (direct ? (from)->field : BPF_CORE_READ(from, field))
#define READ_BITS(direct, from, field) (direct ? BPF_CORE_READ_BITFIELD(from, field) : BPF_CORE_READ_BITFIELD_PROBED(from, field))
#define WITH_SKB(context, f, ...) \
	(bpf_cast_to_kern_ctx ? f(true, bpf_cast_to_kern_ctx(context), ##__VA_ARGS__) : f(false, (void *)context, ##__VA_ARGS__))

// checksum is a request for offload: after the programs have seen the frame, the NIC or the kernel sums up its bytes from
// start on, and writes the result at start + offset.
struct checksum {
	int start, offset;
	int inner; // of a tunnel: the offset of the IP header in it; else 0
};

static __always_inline bool read_checksum(bool direct, struct sk_buff *skb, struct checksum *checksum)
{
	const int partial = 3; // CHECKSUM_PARTIAL
	if (READ_BITS(direct, skb, ip_summed) != partial)
		return false;
	checksum->start = (int)READ(direct, skb, csum_start) - READ(direct, skb, mac_header);
	checksum->offset = READ(direct, skb, csum_offset);
	if (READ_BITS(direct, skb, encapsulation))
		checksum->inner = (int)READ(direct, skb, inner_network_header) - READ(direct, skb, mac_header);
	return true;
}

// offloads_checksum reports whether the frame has such a request, and reads it.
__noinline bool offloads_checksum(struct __sk_buff *skb, struct checksum *checksum)
{
	return checksum && WITH_SKB(skb, read_checksum, checksum);
}

// Flags that show where a frame is from. A container without guard can forge its MAC and its ingress_ifindex, and can wrap a packet
// of the host with its socket. It cannot give a frame a route of the host: the kernel removes that between namespaces.
enum origin {
	HOST_SOCKET = 1 << 0, // of IP, and not that of a transparent proxy. A forwarded packet has no socket
	HOST_ROUTE = 1 << 1,
	FOREIGN = 1 << 2, // a socket or a route of another network namespace
};

#define CAST(direct, type, pointer) ((type *)(direct ? bpf_rdonly_cast((void *)(pointer), bpf_core_type_id_kernel(type)) : (void *)(pointer)))

// sends_as_itself reports whether a socket is one of IP, and not that of a transparent proxy.
static __always_inline bool sends_as_itself(bool direct, struct sock *sk)
{
	const int ipv4 = 2, ipv6 = 10; // AF_INET, AF_INET6
	int family = READ(direct, sk, __sk_common.skc_family), state = READ(direct, sk, __sk_common.skc_state);
	// Sockets in these states have no inet_sock. They only answer.
	if ((family != ipv4 && family != ipv6) || state == BPF_TCP_TIME_WAIT || state == BPF_TCP_NEW_SYN_RECV)
		return false;
	struct inet_sock *inet = CAST(direct, struct inet_sock, sk);
	if (bpf_core_field_exists(inet->inet_flags))
		return !(READ(direct, inet, inet_flags) >> INET_FLAGS_TRANSPARENT & 1);
	return !READ_BITS(direct, (struct inet_sock___before_6_6 *)inet, transparent);
}

static __always_inline enum origin read_origin(bool direct, struct sk_buff *skb)
{
	struct net_device *dev = READ(direct, skb, dev);
	struct net *host = READ(direct, dev, nd_net.net);
	struct sock *sk = READ(direct, skb, sk);
	unsigned long dst = READ(direct, skb, _skb_refdst) & ~1UL; // SKB_DST_PTRMASK
	enum origin origin = 0;
	if (dst) {
		dev = READ(direct, CAST(direct, struct dst_entry, dst), dev);
		if (!dev || READ(direct, dev, nd_net.net) != host)
			return FOREIGN;
		origin = HOST_ROUTE;
	}
	if (!sk)
		return origin;
	if (READ(direct, sk, __sk_common.skc_net.net) != host)
		return origin | FOREIGN;
	return sends_as_itself(direct, sk) ? origin | HOST_SOCKET : origin;
}

__noinline enum origin origin_of(struct __sk_buff *skb)
{
	return WITH_SKB(skb, read_origin);
}

// connection is what the conntrack of the host knows of a packet.
struct connection {
	// As the packet came to the host, before any translation.
	struct address source, destination;
	__be16 source_port, destination_port;
	bool is_new;     // the host has seen no reply
	bool is_reply;
	bool translated; // the host has changed the destination of the first packet, by DNAT or IPVS
};

#define READ_ADDRESS(direct, tuple, side, ipv6, to) \
	if (ipv6) \
		*(to) = (struct address){.words = {READ(direct, tuple, side.u3.all[0]), READ(direct, tuple, side.u3.all[1]), \
						   READ(direct, tuple, side.u3.all[2]), READ(direct, tuple, side.u3.all[3])}}; \
	else \
		set_ipv4(to, READ(direct, tuple, side.u3.all[0]))

// read_connection returns false if the host does not track the packet, or if only_translated is set and it has not translated it.
static __always_inline bool read_connection(bool direct, struct sk_buff *skb, bool ipv6, bool only_translated, struct connection *c)
{
	const unsigned long info_mask = 7, new = 2, reply = 3, dnat = 1 << 5; // NFCT_INFOMASK, IP_CT_NEW, IP_CT_IS_REPLY, IPS_DST_NAT
	if (!bpf_core_field_exists(skb->_nfct))
		return false;
	unsigned long nfct = READ(direct, skb, _nfct);
	if (!(nfct & ~info_mask))
		return false;
	struct nf_conn *ct = CAST(direct, struct nf_conn, nfct & ~info_mask);
	c->translated = READ(direct, ct, status) & dnat || (bpf_core_field_exists(skb->ipvs_property) && READ_BITS(direct, skb, ipvs_property));
	if (only_translated && !c->translated)
		return false;
	c->is_new = (nfct & info_mask) == new;
	c->is_reply = (nfct & info_mask) >= reply;
	unsigned long at = c->is_reply ? bpf_core_field_offset(ct->tuplehash[1].tuple) : bpf_core_field_offset(ct->tuplehash[0].tuple);
	struct nf_conntrack_tuple *tuple = CAST(direct, struct nf_conntrack_tuple, (nfct & ~info_mask) + at);
	READ_ADDRESS(direct, tuple, src, ipv6, &c->source);
	READ_ADDRESS(direct, tuple, dst, ipv6, &c->destination);
	c->source_port = READ(direct, tuple, src.u.all);
	c->destination_port = READ(direct, tuple, dst.u.all);
	return true;
}

// is_translated reports whether what the host sends belongs to a connection whose destination it has translated, and reads that.
__noinline bool is_translated(struct __sk_buff *skb, struct connection *c)
{
	return c && WITH_SKB(skb, read_connection, skb->protocol == bpf_htons(ETH_P_IPV6), true, c);
}

// is_tracked is is_translated for any connection. New fragments of IPv6 do not show that IPVS has translated them.
__noinline bool is_tracked(struct __sk_buff *skb, struct connection *c)
{
	return c && WITH_SKB(skb, read_connection, skb->protocol == bpf_htons(ETH_P_IPV6), false, c);
}

// program_of returns the ID of the program of a struct nf_hook_entry. Other hooks give 0, or garbage.
__noinline __u32 program_of(unsigned long entry)
{
	if (!bpf_rdonly_cast || !bpf_core_type_exists(struct nf_hook_entry))
		return 0;
	return CAST(true, struct bpf_prog, CAST(true, struct nf_hook_entry, entry)->priv)->aux->id;
}

// runs_at reports whether a program is among the last 32 of a struct nf_hook_entries.
__noinline bool runs_at(unsigned long place, __u32 program)
{
	if (!bpf_rdonly_cast || !bpf_core_type_exists(struct nf_hook_entries))
		return false;
	struct nf_hook_entries *all = CAST(true, struct nf_hook_entries, place);
	unsigned long first = place + bpf_core_field_offset(all->hooks), size = bpf_core_type_size(struct nf_hook_entry);
	__u32 count = all->num_hook_entries;
#pragma unroll
	for (__u32 i = 1; i <= 32; i++)
		if (i <= count && program_of(first + (count - i) * size) == program)
			return true;
	return false;
}

// address_of returns a pointer of the kernel as a number, which the verifier takes it for after a negation.
static __always_inline unsigned long address_of(const void *pointer)
{
	unsigned long address = (unsigned long)pointer;
	asm volatile("%0 = -%0; %0 = -%0" : "+r"(address));
	return address;
}

enum { NF_INPUT = 1, NF_POSTROUTING = 4 };

// has_hook reports whether after_nat sees all that the IP stack of the host receives of a family. Its links end when somebody
// deletes their pins, and the programs of tc do not.
__noinline bool has_hook(struct __sk_buff *skb, bool ipv6)
{
	__u32 program = counter(HOOK);
	if (!program || !bpf_cast_to_kern_ctx || !bpf_core_field_exists(struct net, nf))
		return false;
	struct net *host = ((struct sk_buff *)bpf_cast_to_kern_ctx(skb))->dev->nd_net.net;
	if (ipv6)
		return runs_at(address_of(host->nf.hooks_ipv6[NF_INPUT]), program) && runs_at(address_of(host->nf.hooks_ipv6[NF_POSTROUTING]), program);
	return runs_at(address_of(host->nf.hooks_ipv4[NF_INPUT]), program) && runs_at(address_of(host->nf.hooks_ipv4[NF_POSTROUTING]), program);
}

static __always_inline bool read_is_intercepted(bool direct, struct sk_buff *skb)
{
	struct net_device *dev = READ(direct, skb, dev);
	return READ(direct, dev, rx_handler) && !(READ_BITS(direct, dev, priv_flags) & bpf_core_enum_value(enum netdev_priv_flags, IFF_MACVLAN_PORT));
}

// is_intercepted reports whether something may take frames to the MAC of the interface before the IP stack of the host sees them:
// its ipvlan links, or a bridge of which it is a port.
__noinline bool is_intercepted(struct __sk_buff *skb)
{
	return WITH_SKB(skb, read_is_intercepted);
}

// is_attached reports whether a container still exists. Its entries may outlast it, if it ended without a DEL.
__noinline bool is_attached(struct __sk_buff *skb, __u32 index)
{
	__u32 length = 1;
	return bpf_map_lookup_elem(&endpoints, &index) && bpf_check_mtu(skb, index, &length, 0, 0) != -ENODEV;
}
