// What struct __sk_buff does not show. The offsets of the fields come from the BTF of the running kernel (CO-RE).

#pragma once

#include "maps.h"
#include <bpf/bpf_core_read.h>

#define KERNEL __attribute__((preserve_access_index))
struct net;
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
} KERNEL;
struct dst_entry {
	struct net_device *dev;
} KERNEL;
struct sk_buff {
	struct net_device *dev;
	unsigned long _skb_refdst;
	struct sock *sk;
	__u8 ip_summed : 2, encapsulation : 1;
	__u16 csum_start, csum_offset, mac_header, inner_network_header;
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

// is_attached reports whether a container still exists. Its entries may outlast it, if it ended without a DEL.
__noinline bool is_attached(struct __sk_buff *skb, __u32 index)
{
	__u32 length = 1;
	return bpf_map_lookup_elem(&endpoints, &index) && bpf_check_mtu(skb, index, &length, 0, 0) != -ENODEV;
}
