// The multicast groups of containers, as their IGMP and MLD reports name them (RFC 4541).

#pragma once

#include "packet.h"

// A container with more memberships gets all multicasts, as from a NIC whose filter is full.
#define MAX_MEMBERSHIPS 1024

// Records and sources of a report. A frame of 1,500 bytes has room for 367. With more, the container gets all multicasts.
#define MAX_ITEMS 512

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

// A record of IGMPv3 or MLDv2. The group and the sources follow.
struct group_record {
	__u8 type, auxiliary_words;
	__be16 sources;
};
enum { IS_INCLUDE = 1, IS_EXCLUDE, TO_INCLUDE, TO_EXCLUDE, ALLOW_SOURCES, BLOCK_SOURCES };

// report is the place in a report of IGMPv3 or MLDv2.
struct report {
	struct membership key;
	struct group_record record; // with the number of sources that are left
	__u32 at;
};

// snoop_next reads the next record or source. It returns false at the end. A container that excludes sources gets all, and its
// kernel filters them.
__noinline bool snoop_next(struct __sk_buff *skb, const struct packet *packet, struct report *report)
{
	if (!packet || !report || report->at >= packet->end)
		return false;
	struct group_record *record = &report->record;
	bool ipv6 = is_ipv6(packet);
	__u32 size = ipv6 ? 16 : 4;
	if (record->sources) {
		if (!load_address(skb, report->at, ipv6, &report->key.source))
			return false;
		set_member(&report->key, record->type != BLOCK_SOURCES);
		record->sources = bpf_htons(bpf_ntohs(record->sources) - 1);
		report->at += size;
	} else {
		if (!load(skb, report->at, record, sizeof *record) || !load_address(skb, report->at + sizeof *record, ipv6, &report->key.group))
			return false;
		report->at += sizeof *record + size;
		report->key.source = (struct address){};
		bool excludes = record->type == IS_EXCLUDE || record->type == TO_EXCLUDE;
		if (excludes || record->type == TO_INCLUDE)
			set_member(&report->key, excludes);
		if (excludes) {
			report->at += bpf_ntohs(record->sources) * size;
			record->sources = 0;
		}
	}
	if (!record->sources)
		report->at += record->auxiliary_words * 4;
	return true;
}

// snoop records a report of a container.
__noinline int snoop(struct __sk_buff *skb, __u32 index, const struct packet *packet)
{
	if (!packet)
		return 0;
	bool ipv6 = is_ipv6(packet);
	struct report report = {.key = {index}, .at = packet->transport + 8};
	if (packet->type != (ipv6 ? LISTENER_REPORT_V2 : IGMP_V3_REPORT)) {
		bool leaves = packet->type == (ipv6 ? LISTENER_DONE : IGMP_V2_LEAVE);
		return load_address(skb, packet->transport + (ipv6 ? 8 : 4), ipv6, &report.key.group) && set_member(&report.key, !leaves);
	}
	for (int i = 0; i < MAX_ITEMS; i++)
		if (!snoop_next(skb, packet, &report))
			return 0;
	struct activity *activity = bpf_map_lookup_elem(&activities, &index);
	if (activity)
		activity->all_groups = true;
	return 0;
}
