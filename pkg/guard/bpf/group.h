// The multicast groups of containers, as their IGMP and MLD reports name them (RFC 4541).

#pragma once

#include "packet.h"

// A container with more memberships gets all multicasts, as from a NIC whose filter is full.
#define MAX_MEMBERSHIPS 1024

// Of a report. Linux fills a frame of 1,500 bytes with at most 183 records or 365 sources.
#define MAX_RECORDS 256
#define MAX_SOURCES 512

// is_for_members reports whether only the members of a group get the frame. All stations get 224.0.0.0/24, ff02::1, and what
// has another MAC than that of its group (RFC 1112, RFC 2464).
static __always_inline bool is_for_members(const struct packet *packet)
{
	const struct address *group = &packet->destination;
	const struct mac *mac = &packet->ethernet.destination;
	if (!packet->transport || !is_multicast(group) || is_report(packet))
		return false;
	__u32 low = (__u32)bpf_ntohs(mac->halves[1]) << 16 | bpf_ntohs(mac->halves[2]), number = bpf_ntohl(group->words[3]);
	if (is_ipv6(packet))
		return mac->halves[0] == 0x3333 && low == number && !is_group(group, 1, 1);
	return mac->halves[0] == bpf_htons(0x0100) && low == (0x5e000000 | (number & 0x7fffff)) && !is_link_group(group);
}

// wants reports whether a container gets a copy of a broadcast or multicast. Routers, and containers with several MACs, get all
// groups. Only they get the reports of others: a member that hears one does not send its own.
__noinline bool wants(const struct endpoint *endpoint, __u32 index, const struct packet *packet)
{
	if (!endpoint || !packet)
		return false;
	if (endpoint->flags & (IPV4_ROUTER | IPV6_ROUTER | HAS_MACS))
		return true;
	if (!is_for_members(packet))
		return !is_report(packet);
	struct membership key = {index, packet->destination};
	if (bpf_map_lookup_elem(&memberships, &key))
		return true;
	struct activity *activity = bpf_map_lookup_elem(&activities, &index);
	key.source = packet->source;
	// A query for a group is from the querier, not from a source.
	return activity && (activity->all_groups || (activity->has_sources && (is_query(packet) || bpf_map_lookup_elem(&memberships, &key))));
}

// set_member joins or leaves a group.
__noinline int set_member(const struct membership *of, bool joins)
{
	const bool member = true;
	if (!of)
		return 0;
	const struct membership copy = *of, *key = &copy;
	struct activity *activity = bpf_map_lookup_elem(&activities, &key->index);
	if (!activity)
		return 0;
	if (!joins) {
		if (!bpf_map_delete_elem(&memberships, key))
			__sync_fetch_and_add(&activity->memberships, -1);
		return 0;
	}
	if (bpf_map_lookup_elem(&memberships, key))
		return 0;
	if (!is_unspecified(&key->source))
		activity->has_sources = true;
	long err = activity->memberships < MAX_MEMBERSHIPS ? bpf_map_update_elem(&memberships, key, &member, BPF_NOEXIST) : -E2BIG;
	if (!err)
		__sync_fetch_and_add(&activity->memberships, 1);
	else if (err != -EEXIST)
		activity->all_groups = true;
	return 0;
}

static __always_inline void join_all(__u32 index)
{
	struct activity *activity = bpf_map_lookup_elem(&activities, &index);
	if (activity)
		activity->all_groups = true;
}

// A record of IGMPv3 or MLDv2. The group and the sources follow.
struct group_record {
	__u8 type, auxiliary_words;
	__be16 sources;
};
enum { IS_INCLUDE = 1, IS_EXCLUDE, TO_INCLUDE, TO_EXCLUDE, ALLOW_SOURCES, BLOCK_SOURCES };

// set_source joins or leaves a group for the source at an offset.
__noinline int set_source(struct __sk_buff *skb, struct membership *key, __u32 at, bool joins)
{
	return key && load_address(skb, at, !is_ipv4(&key->group), &key->source) && set_member(key, joins);
}

// snoop_record reads the record at an offset, and returns the offset of the next one. A container that excludes sources gets
// all, and its kernel filters them.
__noinline __u32 snoop_record(struct __sk_buff *skb, __u32 index, __u32 at, bool ipv6)
{
	struct group_record record;
	struct membership key = {index};
	if (!load(skb, at, &record, sizeof record) || !load_address(skb, at + sizeof record, ipv6, &key.group))
		return skb->len;
	__u32 size = ipv6 ? 16 : 4, sources = bpf_ntohs(record.sources), first = at + sizeof record + size;
	bool excludes = record.type == IS_EXCLUDE || record.type == TO_EXCLUDE;
	if (excludes || record.type == TO_INCLUDE)
		set_member(&key, excludes);
	if (!excludes && sources > MAX_SOURCES)
		join_all(index);
	else if (!excludes)
		for (__u32 i = 0; i < MAX_SOURCES && i < sources; i++)
			set_source(skb, &key, first + i * size, record.type != BLOCK_SOURCES);
	return first + sources * size + record.auxiliary_words * 4;
}

// snoop records a report of a container.
__noinline int snoop(struct __sk_buff *skb, __u32 index, const struct packet *packet)
{
	if (!packet)
		return 0;
	bool ipv6 = is_ipv6(packet);
	if (packet->type != (ipv6 ? LISTENER_REPORT_V2 : IGMP_V3_REPORT)) {
		struct membership key = {index};
		bool leaves = packet->type == (ipv6 ? LISTENER_DONE : IGMP_V2_LEAVE);
		return load_address(skb, packet->transport + (ipv6 ? 8 : 4), ipv6, &key.group) && set_member(&key, !leaves);
	}
	__u32 at = packet->transport + 8;
	for (int i = 0; i < MAX_RECORDS; i++) {
		if (at >= packet->end)
			return 0;
		at = snoop_record(skb, index, at, ipv6);
	}
	join_all(index);
	return 0;
}
