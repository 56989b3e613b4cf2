// The maps, with their keys and values. bpf2go makes Go types of these. IPv4 addresses are IPv4-mapped IPv6 addresses.
// An index is that of the host end of a container's veth pair, and a parent is the index of that interface.
//
// When a new version replaces the programs, it copies the entries of maps whose layout has changed, field by field. So a
// field or map that gets another meaning needs another name, a flag another number, and the type of a key or value keeps its
// name. New fields are 0 in the copies.

#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <linux/bpf.h>
#include <linux/errno.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/in.h>
#include <linux/in6.h>
#include <linux/pkt_cls.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#define MAX_ENDPOINTS 4096
#define OWN_ADDRESSES 4
#define ETHER_TYPES 8
#define SECOND 1000000000ULL

// The kernel cuts names to 15 characters.
#define MAP(name, kind, k, v, n, flags) \
	struct { \
		__uint(type, kind); \
		__type(key, k); \
		__type(value, v); \
		__uint(max_entries, n); \
		__uint(map_flags, flags); \
	} name SEC(".maps")

// seconds returns the time of CLOCK_MONOTONIC.
static __always_inline __u32 seconds(void)
{
	return bpf_ktime_get_coarse_ns() / SECOND;
}

struct address {
	union {
		__u8 bytes[16];
		__u32 words[4];
	};
};

// Containers

// tag_of returns the tc_index of what a container sends to the host. It outlasts forwarding, NAT and fragmentation, and so shows
// whether a packet that the host forwards is from that container.
static __always_inline __u32 tag_of(__u32 index)
{
	return index % 0xffff + 1;
}

enum flag {
	EGRESS_POLICY = 1 << 0,  // the container sends only what rules allow
	INGRESS_POLICY = 1 << 1, // the container receives only what rules allow
	AWAITS_POLICY = 1 << 2,  // the agent has not written the rules yet
	PRIVATE = 1 << 3,        // no traffic with other containers on the parent
	VEPA = 1 << 4,           // other containers on the parent are reached through the switch
	REPLACES_MAC = 1 << 5,   // the network sees the MAC of the parent
	HAS_PREFIXES = 1 << 6,   // the container may also use the addresses in source_prefixes
	HAS_MACS = 1 << 7,       // and the MACs in source_macs
	SENDS_VRRP = 1 << 8,
	IPV4_ROUTER = 1 << 9,  // sends DHCP replies and IGMP queries
	IPV6_ROUTER = 1 << 10, // sends router advertisements and MLD queries
	DHCP_CLIENT = 1 << 11, // its addresses may be from a DHCP server behind a router
	HOST_ACCESS = 1 << 12, // may send to any address through the host
	HAS_QDISC = 1 << 13,   // the host end has a qdisc that limits what the container receives
	SEEDING = 1 << 14,     // the container has got its first policy, which applies when its older connections are flows
	MACHINE = 1 << 17,     // the port of a virtual machine; see machine.h
	MIGRATING = 1 << 18,   // which has a standby port on another host

	// Only Go reads these.
	ADDS_MAC = 1 << 15,   // the filter of the parent's NIC may have the MAC for this endpoint
	NO_CARRIER = 1 << 16, // the host end is down because the parent has no carrier

	POLICIES = EGRESS_POLICY | INGRESS_POLICY,
};

// endpoint is a guarded interface of a container. Only Go writes it.
struct endpoint {
	__u32 parent; // 0 if the host routes to the container
	__u32 bridge; // of which the host end is a port; else 0
	enum flag flags;
	__u8 mac[ETH_ALEN], parent_mac[ETH_ALEN]; // or that of the bridge
	__u32 network; // whose identities apply
	__u32 policy;  // whose rules apply
	__u8 prefix_lengths[OWN_ADDRESSES];
	__u64 rate; // bytes per second that the container may send; 0: no limit
	struct address addresses[OWN_ADDRESSES];
	__be16 ether_types[ETHER_TYPES]; // that pass besides ARP and IP
	__be32 dhcp_server; // of its lease
	__u32 lease_end;    // the last second in which it may use addresses[1]; 0 without a lease
};
MAP(endpoints, BPF_MAP_TYPE_HASH, __u32, struct endpoint, MAX_ENDPOINTS, 0);

// activity is what the programs record of an endpoint.
struct activity {
	// When what was sent so far will have passed at the permitted rate, in nanoseconds: all bytes, broadcasts, and the
	// broadcasts of ARP, neighbour discovery, IGMP and MLD.
	__u64 sent_until, broadcast_until, link_until;
	// The last half of the random link-local address of a machine, and from when it may use it, in nanoseconds.
	__u64 link_local, link_local_from;
	__u32 dhcp_until[2], dhcp_transaction[2]; // of the last request, for IPv4 and IPv6
	__s32 memberships;
	bool has_sources; // a membership has named a source
	bool all_groups;  // a membership could not be recorded, or is from before a migration
};
MAP(activities, BPF_MAP_TYPE_HASH, __u32, struct activity, MAX_ENDPOINTS, 0);

// passive_ports has the ports of virtual machines that run on another host; see machine.h. Go and the programs both write it, so they
// only add, replace and delete whole entries.
enum passive_state { STANDBY = 1, YIELDED };
struct passive {
	enum passive_state state;
	__u64 drained; // when the frames have left the port that were queued as it yielded, in nanoseconds
};
MAP(passive_ports, BPF_MAP_TYPE_HASH, __u32, struct passive, MAX_ENDPOINTS, 0);

static __always_inline bool is_passive(__u32 index)
{
	return bpf_map_lookup_elem(&passive_ports, &index);
}

static __always_inline bool is_standby(__u32 index)
{
	struct passive *passive = bpf_map_lookup_elem(&passive_ports, &index);
	return passive && passive->state == STANDBY;
}

struct address_key {
	__u32 scope; // a parent; 0 for containers that the host routes to, which are also in the scope of their bridge
	struct address address;
};
MAP(addresses, BPF_MAP_TYPE_HASH, struct address_key, __u32, 2 * OWN_ADDRESSES * MAX_ENDPOINTS, 0);

#define FULL_ADDRESS (32 + 128)
struct prefix_key {
	__u32 prefixlen; // with the scope
	__u32 scope;     // a parent, an index, or a network
	struct address address;
};

// source_prefixes has each prefix twice: by the index, whose container may use its addresses, and by the parent, on which
// any container may have them. learned_sources has the container that claimed such an address last.
MAP(source_prefixes, BPF_MAP_TYPE_LPM_TRIE, struct prefix_key, __u32, 16 * MAX_ENDPOINTS, BPF_F_NO_PREALLOC);
MAP(learned_sources, BPF_MAP_TYPE_LRU_HASH, struct address_key, __u32, MAX_ENDPOINTS, 0);

// senders has the containers with an egress policy that have sent to the host. The scope is the tag. All further addresses of a
// container count as ::, so that it cannot displace entries.
MAP(senders, BPF_MAP_TYPE_LRU_HASH, struct address_key, __u32, (OWN_ADDRESSES + 1) * MAX_ENDPOINTS, 0);

// By the index. The address begins with the MAC.
MAP(source_macs, BPF_MAP_TYPE_LPM_TRIE, struct prefix_key, __u32, 16 * MAX_ENDPOINTS, BPF_F_NO_PREALLOC);

// Parents

// parent has the containers that get the broadcasts of an interface. Only Go writes it.
struct parent {
	__u32 since;           // when the programs were attached
	bool made_promiscuous; // for the containers; only Go reads it
	__u32 count;
	__u32 members[MAX_ENDPOINTS];
};
MAP(parents, BPF_MAP_TYPE_HASH, __u32, struct parent, MAX_ENDPOINTS, BPF_F_NO_PREALLOC);

// Where a frame goes, if not to the container with an index.
enum port {
	NETWORK = 0,
	SIBLING = 0x7ffffffc, // a link without guard on the parent, such as a macvlan
	HOST,
	SHARED_MAC, // the host, and containers that have its MAC on the network
	ALL,
};

struct mac_key {
	__u32 parent;
	__u8 mac[ETH_ALEN];
	__u16 reserved;
};

// Go writes fdb. The programs write learned_macs: the MACs of siblings, and further MACs of containers.
MAP(fdb, BPF_MAP_TYPE_HASH, struct mac_key, enum port, 2 * MAX_ENDPOINTS, 0);
MAP(learned_macs, BPF_MAP_TYPE_LRU_HASH, struct mac_key, enum port, 4 * MAX_ENDPOINTS, 0);

// What the host has on a parent. The scope is the parent.
enum host_prefix { HOST_SUBNET = 1, HOST_ADDRESS };
MAP(host_prefixes, BPF_MAP_TYPE_LPM_TRIE, struct prefix_key, enum host_prefix, 16 * MAX_ENDPOINTS, BPF_F_NO_PREALLOC);

// virtual_router is what VRRP has last advertised for a virtual MAC.
struct virtual_router {
	struct address address; // the first one
	__u32 until;
};
MAP(virtual_routers, BPF_MAP_TYPE_LRU_HASH, struct mac_key, struct virtual_router, MAX_ENDPOINTS, 0);

struct membership {
	__u32 index;
	struct address group, source; // the source is :: for any
};
MAP(memberships, BPF_MAP_TYPE_HASH, struct membership, bool, 32 * MAX_ENDPOINTS, BPF_F_NO_PREALLOC);

// Policies

// identity stands for all peers of policies that contain an address. See package policy of the agent.
struct identity {
	__u32 number;
	// If the address is that of a container of this host: its index, and the number that applies when it is gone.
	__u32 index, unselected;
};
// On these networks, the cluster IPs and all addresses of Services have an identity, and no others.
enum network { CLUSTER_IPS = 0xfffffffe, SERVICES };
MAP(identities, BPF_MAP_TYPE_LPM_TRIE, struct prefix_key, struct identity, 2000000 + 2 * 65536, BPF_F_NO_PREALLOC);

// As the container sees it.
enum direction {
	EGRESS,
	INGRESS,
	NODE, // ingress from a process of the host, to which no policy applies

	// In a rule_key, added to EGRESS or INGRESS: the policy has some rule for the identity.
	SOME_RULE = 4,
};

#define FULL_RULE 96
struct rule_key {
	__u32 prefixlen;
	__u32 policy;
	__u32 identity; // 0: any address
	__u8 direction;
	__u8 protocol; // 0: any, and any port
	__be16 port;
};
enum verdict { ALLOW = 1, DENY };
MAP(rules, BPF_MAP_TYPE_LPM_TRIE, struct rule_key, enum verdict, 2 * 65536, BPF_F_NO_PREALLOC);

enum counter {
	REVISION, // Go increments it after each change of policies or containers. Flows are then checked again
	HAS_RULES, // 1 if an agent has written to these maps; only Go reads it
	HOOK,      // the ID of the program after_nat; 0 if the kernel cannot run it
	COUNTERS,
};
MAP(counters, BPF_MAP_TYPE_ARRAY, __u32, __u32, COUNTERS, 0);

static __always_inline __u32 counter(enum counter key)
{
	__u32 *value = bpf_map_lookup_elem(&counters, &key);
	return value ? *value : 0;
}

// Flows

// The ports of ICMP are the identifier of its request. In the key of a request to a group, the side of the group is 0.
struct flow_key {
	__u32 index;
	struct address local, remote;
	__be16 local_port, remote_port;
	__u16 protocol;
	__u16 detour; // 1 in a flow of detour.h, 0 in one of policy.h
};

enum flow_class { OUTBOUND, INBOUND_TCP, INBOUND_OTHER, OF_NODE, FLOW_CLASSES };

// Two CPUs may handle the two directions of a flow at once, so no field has several flags.
struct flow_state {
	__u32 began, seen; // times of the first and the last packet
	__u32 revision;    // at which the policies allowed it
	// Sequence numbers of TCP: behind what the container has sent, has acknowledged, and has received in order.
	__u32 sent, acknowledged, received;
	// If translated, the host has given the flow this destination, which the policies have allowed. See hook.h.
	struct address target;
	__be16 target_port;
	bool translated;
	bool undecided; // the policies allow it only with another destination, and the host has not given it one
	__u8 direction; // of the first packet
	bool adopted;   // the first packet was on another host, so direction is one in which the policies allow the flow
	bool answered;
	bool in_flight; // the peer has not acknowledged all that the container has sent
	bool reset;
	bool maybe_reset; // by an RST that cannot be checked, since the flow has had no packet of the container
	bool fin[2]; // by direction
};

struct flow {
	struct bpf_timer timer;
	struct flow_state state;
	enum flow_class class;
};
MAP(flows, BPF_MAP_TYPE_HASH, struct flow_key, struct flow, 1, BPF_F_NO_PREALLOC);
volatile const __u32 max_flows; // Go sets it, and the size of flows

// By the index. Entry 0 has the sum of all, in its first class.
struct flow_count {
	__s64 flows[FLOW_CLASSES];
};
MAP(flow_counts, BPF_MAP_TYPE_HASH, __u32, struct flow_count, MAX_ENDPOINTS + 1, 0);

// handshake is an inbound TCP connection that is not established yet. Anybody can forge a SYN, so new ones displace old ones.
struct handshake {
	__u32 revision;
	__u32 sent; // behind the SYN of the container
	__u8 direction;
	bool answered;
};
MAP(handshakes, BPF_MAP_TYPE_LRU_HASH, struct flow_key, struct handshake, 65536, 0);

// peers has the time until which something holds between a container and an address.
enum relation {
	FRAGMENTS, // they may exchange fragments
	TRANSLATED_FRAGMENTS, // the container may receive fragments that the host has given this source
	DETOURED, // their fragments go through the host. The second byte of the relation has the protocol
	SOLICITED, // the address has sent a neighbour solicitation
	// The container has given a router a packet, which may come back to another container: one for that address, or one for
	// any address outside its subnets, which the router may translate. The second has the address ::. The upper 24 bits of the
	// relation have the protocol and the source port.
	ROUTED,
	ROUTER, // the address has sent a router advertisement. The index is that of the parent
};
struct peer_key {
	__u32 index;
	__u32 relation;
	struct address address;
};
MAP(peers, BPF_MAP_TYPE_LRU_HASH, struct peer_key, __u32, 32768, 0);

// note_peer records a relation for at least some seconds.
__noinline int note_peer(__u32 index, __u32 relation, const struct address *address, __u32 duration)
{
	if (!address)
		return 0;
	struct peer_key key = {index, relation, *address};
	__u32 until = seconds() + duration + 1, *known = bpf_map_lookup_elem(&peers, &key);
	if (!known)
		bpf_map_update_elem(&peers, &key, &until, BPF_ANY);
	else if (*known != until)
		*known = until;
	return 0;
}

__noinline int forget_peer(__u32 index, __u32 relation, const struct address *address)
{
	if (!address)
		return 0;
	struct peer_key key = {index, relation, *address};
	return bpf_map_delete_elem(&peers, &key);
}

// peer_until returns when a relation ends; 0 if there is none.
__noinline __u32 peer_until(__u32 index, __u32 relation, const struct address *address)
{
	if (!address)
		return 0;
	struct peer_key key = {index, relation, *address};
	__u32 *until = bpf_map_lookup_elem(&peers, &key);
	return until ? *until : 0;
}

static __always_inline bool is_peer(__u32 index, __u32 relation, const struct address *address)
{
	return peer_until(index, relation, address) > seconds();
}

// Drops

enum reason { // drop.go explains them
	PASS,
	UNKNOWN_SENDER,
	SOURCE_MAC,
	SOURCE_ADDRESS,
	ARP_SENDER,
	NEIGHBOUR_DISCOVERY,
	DHCP_REPLY,
	ROUTER_PROTOCOL,
	PROTOCOL,
	MALFORMED,
	OFFLOAD,
	POLICY,
	FLOW_TABLE_FULL,
	RATE,
	BROADCAST_RATE,
	NO_HOST_ACCESS,
	PRIVATE_MODE,
	SPOOFED_ADDRESS,
	SPOOFED_MAC,
	BACKLOG,
	PASSIVE,
	POD_OF_MACHINE,
	TENTATIVE,
	LEASE_ENDED,
	REASONS,
};

struct drop_key {
	__u32 index; // for SPOOFED_MAC, the parent
	enum reason reason;
};
MAP(drops, BPF_MAP_TYPE_LRU_HASH, struct drop_key, __u64, 8 * MAX_ENDPOINTS, 0);

static int drop(__u32 index, enum reason reason)
{
	struct drop_key key = {index, reason};
	__u64 one = 1, *count = bpf_map_lookup_elem(&drops, &key);
	if (count)
		__sync_fetch_and_add(count, 1);
	else
		bpf_map_update_elem(&drops, &key, &one, BPF_ANY);
	return TC_ACT_SHOT;
}
