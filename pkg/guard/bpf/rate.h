// Limits of what a container sends. They count what segmentation offload makes of a frame.

#pragma once

#include "kernel.h"
#include "packet.h"

#define BROADCASTS_PER_SECOND 1000

// headers_of returns how many bytes segmentation repeats in each frame. In a tunnel, they end with the inner TCP or UDP header.
__noinline __u32 headers_of(struct __sk_buff *skb, const struct packet *packet)
{
	if (!packet)
		return 0;
	struct checksum checksum = {packet->transport, packet->protocol == IPPROTO_TCP ? 16 : 6};
	struct tcp_header h;
	offloads_checksum(skb, &checksum);
	if (checksum.offset == 16 && load(skb, checksum.start, &h, sizeof h))
		return checksum.start + (h.data_offset >> 4) * 4;
	return checksum.start + UDP_HEADER;
}

// frames_of returns how many frames a packet becomes. It leaves out no header but those of the first, so it errs on the side
// of more.
static __always_inline __u64 frames_of(struct __sk_buff *skb, __u32 headers)
{
	__u32 size = skb->gso_size;
	return size && skb->len > headers ? (skb->len - headers + size - 1) / size : 1;
}

// has_budget adds cost to a limit, and reports whether it was within burst; all in nanoseconds.
static __always_inline bool has_budget(__u64 *until, __u64 cost, __u64 burst)
{
	__u64 now = bpf_ktime_get_ns(), from = *until;
	if (from < now)
		*until = now + cost;
	else if (from - now > burst)
		return false;
	else
		__sync_fetch_and_add(until, cost); // other CPUs send, too
	return true;
}

// queue_time returns in how many nanoseconds the queue on a container's interface drains: it holds 100 ms, or 128 KiB.
static __always_inline __u64 queue_time(__u64 rate)
{
	return SECOND / 10 + (128 << 10) * SECOND / rate;
}

// is_within_rate reports whether the container may send the packet now. A queue on the container's interface shapes its
// traffic without loss. This limit is for a container that has removed the queue, so it allows the bursts of the queue.
__noinline bool is_within_rate(struct __sk_buff *skb, __u64 rate, __u32 index, const struct packet *packet)
{
	__u64 bytes = skb->len;
	if (skb->gso_size) {
		__u32 headers = headers_of(skb, packet);
		bytes += (frames_of(skb, headers) - 1) * headers;
	}
	struct activity *activity = bpf_map_lookup_elem(&activities, &index);
	return rate && activity && has_budget(&activity->sent_until, bytes * SECOND / rate, queue_time(rate));
}

// is_within_broadcast_rate limits frames that all stations get. Those by which neighbours and groups are found have a budget
// of their own, so that other broadcasts do not cut the container off.
__noinline bool is_within_broadcast_rate(struct __sk_buff *skb, __u32 index, const struct packet *packet)
{
	struct activity *activity = bpf_map_lookup_elem(&activities, &index);
	if (!activity || !packet)
		return false;
	__u64 cost = frames_of(skb, packet->transport + UDP_HEADER) * (SECOND / BROADCASTS_PER_SECOND);
	bool of_link = is_arp(packet) || packet->announces || is_neighbour_discovery(packet) || is_report(packet);
	// One packet can become thousands of frames.
	return cost <= SECOND && has_budget(of_link ? &activity->link_until : &activity->broadcast_until, cost, SECOND);
}
