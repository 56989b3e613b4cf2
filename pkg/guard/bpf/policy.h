// Network policies. A rule decides on the first packet of a flow. Later packets, in both directions, pass as long as a rule
// would allow the first. A packet that belongs to no flow is the first of one, except in adopt.

#pragma once

#include "flow.h"
#include "kernel.h"
#include "sender.h"

// identity_of returns the identity of an address. That of a container of this host ends with the container.
__noinline __u32 identity_of(struct __sk_buff *skb, __u32 network, const struct address *address)
{
	if (!address)
		return 0;
	struct prefix_key key = {FULL_ADDRESS, network, *address};
	struct identity *identity = bpf_map_lookup_elem(&identities, &key);
	if (!identity)
		return 0;
	return identity->index && !is_attached(skb, identity->index) ? identity->unselected : identity->number;
}

// rules_allow reports whether the rules for an identity allow a flow or, if none of them matches, those for any address.
__noinline bool rules_allow(__u32 policy, __u32 identity, __u32 direction, __u32 protocol, __u32 port)
{
	struct rule_key rule = {FULL_RULE, policy, identity, direction, protocol, port};
	enum verdict *verdict = identity ? bpf_map_lookup_elem(&rules, &rule) : 0;
	if (!verdict) {
		rule.identity = 0;
		verdict = bpf_map_lookup_elem(&rules, &rule);
	}
	return verdict && *verdict == ALLOW;
}

// is_isolated reports whether rules decide on the flows that begin in a direction.
static __always_inline bool is_isolated(const struct endpoint *endpoint, __u32 direction)
{
	return !(direction & NODE) && !(endpoint->flags & SEEDING) && endpoint->flags & (direction & INGRESS ? INGRESS_POLICY : EGRESS_POLICY);
}

// may_begin reports whether the policies allow a flow that begins in a direction, which may have SOME_RULE. state may be NULL.
__noinline bool may_begin(struct __sk_buff *skb, const struct endpoint *endpoint, const struct flow_key *key, const struct flow_state *state, __u32 direction)
{
	if (!endpoint || !key)
		return false;
	if (!is_isolated(endpoint, direction))
		return true;
	const struct address *remote = &key->remote;
	__be16 port = direction & INGRESS ? key->local_port : key->remote_port;
	if (state && state->translated && direction == EGRESS) {
		if (has_address(endpoint, &state->target)) // a container always reaches itself
			return true;
		remote = &state->target;
		port = state->target_port;
	}
	return rules_allow(endpoint->policy, identity_of(skb, endpoint->network, remote), direction, key->protocol, port);
}

static __always_inline void set_key(struct flow_key *key, __u32 index, const struct packet *packet, bool egress)
{
	key->index = index;
	key->protocol = packet->protocol;
	key->detour = false;
	key->local = egress ? packet->source : packet->destination;
	key->remote = egress ? packet->destination : packet->source;
	key->local_port = egress ? packet->source_port : packet->destination_port;
	key->remote_port = egress ? packet->destination_port : packet->source_port;
}

// is_request reports whether the packet shows that its sender begins a flow.
static __always_inline bool is_request(const struct packet *packet)
{
	if (packet->protocol == IPPROTO_TCP)
		return (packet->type & (TCP_SYN | TCP_ACK)) == TCP_SYN;
	return is_icmp(packet) && !is_echo_reply(packet);
}

// is_link_protocol reports whether the packet is one without which IP does not work on a link, and stays on the link:
// neighbour discovery, IGMP, MLD, or VRRP, without which two machines would have the same address. No rule has to allow these.
// A router lowers the hop limit, which shows that a received packet is from the link. A container can send any hop limit, so
// the addresses decide.
__noinline bool is_link_protocol(const struct endpoint *endpoint, __u32 index, const struct packet *packet, bool egress)
{
	if (!endpoint || !packet || packet->fragment)
		return false;
	const struct address *source = &packet->source, *destination = &packet->destination;
	if (is_vrrp(packet))
		return endpoint->flags & SENDS_VRRP && packet->hop_limit == 255 && is_group(destination, 18, 0x12);
	if (is_query(packet) || is_report(packet))
		return packet->hop_limit == 1 && is_multicast(destination);
	if (!is_neighbour_discovery(packet) || packet->hop_limit != 255)
		return false;
	if (packet->type == ROUTER_ADVERTISEMENT || packet->type == REDIRECT)
		return is_link_local(source);
	if (egress && packet->transport != ETH_HLEN + 40) // a routing header would take it to another destination
		return false;
	if (egress)
		return is_link_local(source) || is_link_group(destination) || place_of(endpoint, destination) == ON_LINK ||
		       (packet->type == NEIGHBOUR_ADVERTISEMENT && is_peer(index, SOLICITED, destination));
	if (packet->type == NEIGHBOUR_SOLICITATION && place_of(endpoint, source) == OFF_LINK) // a link can have several subnets
		note_peer(index, SOLICITED, source, 10);
	return packet->end <= options_of(packet) + 4 * sizeof(struct neighbour_option);
}

// is_to_lessor reports whether the packet is a DHCP request to the server that has leased the container its address. A broadcast
// reaches that server, too.
static __always_inline bool is_to_lessor(const struct endpoint *endpoint, const struct packet *packet)
{
	return packet->protocol == IPPROTO_UDP && packet->source_port == bpf_htons(DHCP_CLIENT_PORT) && packet->destination_port == bpf_htons(DHCP_SERVER_PORT) &&
	       endpoint->dhcp_server && is_ipv4(&packet->destination) && packet->destination.words[3] == endpoint->dhcp_server;
}

// is_dhcp reports whether the packet is a DHCP request to all servers on the link or to the lessor, or a reply to the last one. No
// rule has to allow these. Replies come from an address to which no request went, so they belong to no flow.
__noinline bool is_dhcp(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet, bool egress)
{
	if (!endpoint || !packet || packet->protocol != IPPROTO_UDP || packet->fragment)
		return false;
	bool ipv6 = is_ipv6(packet);
	__u16 client = bpf_ntohs(egress ? packet->source_port : packet->destination_port);
	__u16 server = bpf_ntohs(egress ? packet->destination_port : packet->source_port);
	if (client != (ipv6 ? DHCPV6_CLIENT_PORT : DHCP_CLIENT_PORT) || server != (ipv6 ? DHCPV6_SERVER_PORT : DHCP_SERVER_PORT))
		return false;
	struct activity *activity = bpf_map_lookup_elem(&activities, &index);
	if (!activity)
		return false;
	// The first byte is the type of the message. The transaction ID of DHCPv6 is in the other three of the first word.
	__be32 words[2];
	if (packet->transport + UDP_HEADER + sizeof words > packet->end || !load(skb, packet->transport + UDP_HEADER, words, sizeof words))
		return false;
	__u32 transaction = ipv6 ? words[0] & bpf_htonl(0xffffff) : words[1];
	bool to_all = ipv6 ? is_group(&packet->destination, 0, 0x10002) : packet->destination.words[3] == ~0U;
	if (egress) {
		if (!to_all && !is_to_lessor(endpoint, packet))
			return false;
		activity->dhcp_until[ipv6] = seconds() + 30;
		activity->dhcp_transaction[ipv6] = transaction;
		return true;
	}
	// A server behind a relay answers a client that has an address itself (RFC 2131, section 4.1).
	bool near = place_of(endpoint, &packet->source) == ON_LINK || (!ipv6 && (to_all || endpoint->flags & DHCP_CLIENT));
	return near && seconds() < activity->dhcp_until[ipv6] && transaction == activity->dhcp_transaction[ipv6];
}

static __always_inline bool is_icmp_error(const struct packet *packet)
{
	__u8 type = packet->type;
	if (packet->protocol == IPPROTO_ICMP)
		return type == ICMP_UNREACHABLE || type == ICMP_TIME_EXCEEDED || type == ICMP_PARAMETER_PROBLEM;
	return packet->protocol == IPPROTO_ICMPV6 && type < ECHO_REQUEST;
}

// read_quoted sets key to the flow of the packet that an ICMP error quotes. The error goes to the sender of that packet.
__noinline bool read_quoted(struct __sk_buff *skb, const struct packet *packet, struct flow_key *key, bool egress)
{
	struct packet quoted = {};
	if (!packet || !key)
		return false;
	__u32 at = packet->transport + ICMP_HEADER;
	if (!(is_ipv6(packet) ? parse_ipv6(skb, at, &quoted) : parse_ipv4(skb, at, &quoted)))
		return false;
	quoted.end = packet->end;
	if (!parse_transport(skb, &quoted) || !equal_addresses(&packet->destination, &quoted.source))
		return false;
	set_key(key, key->index, &quoted, !egress);
	return true;
}

// find_flow returns the flow of a packet. A flow that is allowed for its translation holds only for what passes the host: the
// address in its key may be that of a real machine, such as an externalIP.
static __always_inline struct flow *find_flow(const struct flow_key *key, const struct packet *packet)
{
	struct flow *flow = bpf_map_lookup_elem(&flows, key);
	return flow && !flow->state.undecided && (packet->via_host || !flow->state.translated) ? flow : 0;
}

// is_allowed reports whether a flow or a handshake exists, and the policies still allow it.
static __always_inline bool is_allowed(struct __sk_buff *skb, const struct endpoint *endpoint, const struct flow_key *key, const struct packet *packet)
{
	struct flow *flow = find_flow(key, packet);
	if (flow)
		return may_begin(skb, endpoint, key, &flow->state, flow->state.direction);
	struct handshake *handshake = bpf_map_lookup_elem(&handshakes, key);
	return handshake && may_begin(skb, endpoint, key, 0, handshake->direction);
}

// A request to a multicast or broadcast address is answered by other addresses, often from other ports. Its flow has only the
// side that asks. group_flow sets the other side to 0.
static __always_inline void group_flow(struct flow_key *group, const struct flow_key *key, bool container_asks)
{
	*group = *key;
	if (container_asks) {
		group->remote = (struct address){};
		group->remote_port = 0;
	} else {
		group->local = (struct address){};
		group->local_port = 0;
	}
}

static __always_inline bool is_to_group(const struct endpoint *endpoint, const struct packet *packet)
{
	const struct address *to = &packet->destination;
	return is_multicast(to) || (is_ipv4(to) && to->words[3] == ~0U) || place_of(endpoint, to) == SUBNET_BROADCAST;
}

// answers_group reports whether the packet is from or to a machine on the link, and answers a request to a group.
__noinline bool answers_group(const struct endpoint *endpoint, const struct flow_key *key, bool egress)
{
	struct flow_key group;
	if (!key)
		return false;
	group_flow(&group, key, !egress);
	return bpf_map_lookup_elem(&flows, &group) && place_of(endpoint, &key->remote) == ON_LINK;
}

// Added to the direction for begin_flow; see flow_state.
#define UNDECIDED 8
#define ADOPTED 16

// begin_flow adds the flow of its first packet.
__noinline enum reason begin_flow(struct __sk_buff *skb, const struct flow_key *key, const struct packet *packet, __u32 direction, __u32 revision)
{
	if (!key || !packet)
		return MALFORMED;
	struct flow_state state = {.began = seconds(), .seen = seconds(), .revision = revision, .undecided = direction & UNDECIDED};
	state.adopted = direction & ADOPTED;
	state.direction = direction &= ~(UNDECIDED | ADOPTED);
	if (packet->protocol == IPPROTO_TCP)
		follow_tcp(skb, &state, packet, EGRESS); // the others begin as handshakes
	return has_room(key, direction) && insert_flow(key, &state) ? PASS : FLOW_TABLE_FULL;
}

// ask_group adds or renews the flow of a request to a group.
__noinline enum reason ask_group(const struct flow_key *key, __u32 direction)
{
	if (!key)
		return MALFORMED;
	struct saved_flow group = {.state = {.seen = seconds(), .direction = direction}}; // takes less stack than its two parts
	group_flow(&group.key, key, direction == EGRESS);
	struct flow *flow = bpf_map_lookup_elem(&flows, &group.key);
	if (flow) {
		flow->state.seen = group.state.seen;
		return PASS;
	}
	return has_room(key, direction) && insert_flow(&group.key, &group.state) ? PASS : FLOW_TABLE_FULL;
}

// begin_handshake adds the handshake of an inbound TCP connection.
__noinline int begin_handshake(const struct flow_key *of, __u32 direction, __u32 revision)
{
	if (!of)
		return 0;
	struct flow_key key = *of;
	struct handshake handshake = {.revision = revision, .direction = direction};
	return bpf_map_update_elem(&handshakes, &key, &handshake, BPF_NOEXIST);
}

__noinline int end_handshake(const struct flow_key *of)
{
	if (!of)
		return 0;
	struct flow_key key = *of;
	return bpf_map_delete_elem(&handshakes, &key);
}

// follow_handshake moves an inbound TCP connection to the table when it is established: the peer acknowledges the SYN of the
// container, or the container sends something else than that.
__noinline enum reason follow_handshake(struct __sk_buff *skb, const struct flow_key *key, struct handshake *handshake, const struct packet *packet, bool egress)
{
	struct tcp_header h;
	if (!key || !handshake || !packet || !load(skb, packet->transport, &h, sizeof h))
		return MALFORMED;
	if (egress && h.flags & TCP_SYN) {
		handshake->sent = bpf_ntohl(h.sequence) + 1;
		handshake->answered = true;
	}
	if (h.flags & (TCP_SYN | TCP_RST) || !(egress || (handshake->answered && bpf_ntohl(h.acknowledgement) == handshake->sent)))
		return PASS;
	__u32 received = bpf_ntohl(egress ? h.acknowledgement : h.sequence);
	struct flow_state state = {.seen = seconds(), .revision = handshake->revision, .sent = handshake->sent, .acknowledged = received,
				   .received = received, .direction = handshake->direction, .answered = true, .in_flight = handshake->answered};
	follow_tcp(skb, &state, packet, egress ? EGRESS : INGRESS);
	if (!has_room(key, handshake->direction) || !insert_flow(key, &state))
		return FLOW_TABLE_FULL;
	end_handshake(key);
	return PASS;
}

// continues decides on a packet of a flow or handshake that began in the direction *began. The policies decide again if they have
// changed since *checked, or if the packet begins anew. state is NULL for a handshake.
static __always_inline bool continues(struct __sk_buff *skb, const struct endpoint *endpoint, const struct flow_key *key,
				      struct flow_state *state, const struct packet *packet, __u32 direction, __u8 *began, __u32 *checked)
{
	__u32 revision = counter(REVISION), flow = *began;
	// Others can send with the address and the port of the node, or get them by masquerade. A connection that the node is
	// part of may be older than the first policy, and have been taken for that of another machine.
	if (is_request(packet) || (direction == INGRESS && flow == NODE && packet->protocol != IPPROTO_TCP) || (direction == NODE && flow == INGRESS))
		flow = direction;
	else if (*checked == revision)
		return true;
	bool guessed = state && state->adopted && !state->translated && !is_request(packet);
	if (!may_begin(skb, endpoint, key, state, flow)) {
		flow = flow == EGRESS ? INGRESS : EGRESS;
		if (!guessed || !may_begin(skb, endpoint, key, state, flow))
			return false; // the flow stays: it has the direction, which later packets do not show
	}
	if (state)
		state->adopted = guessed;
	*began = flow;
	*checked = revision;
	return true;
}

// is_from_service reports whether a packet for a container is a reply that the host has given another source. A tenant can choose that
// source, as an externalIP, so such a packet must not make the container a peer of the machine that has the address.
__noinline bool is_from_service(struct __sk_buff *skb, const struct packet *packet)
{
	struct connection c = {};
	if (!packet || !packet->via_host || !has_ports(packet) || !is_tracked(skb, &c) || !c.is_reply)
		return false;
	return !equal_addresses(&c.source, &packet->source) || c.source_port != packet->source_port;
}

// evades_hook reports whether a container gives a cluster IP to another machine. Another node would translate it, too, and no policy
// would see the server.
__noinline bool evades_hook(struct __sk_buff *skb, const struct endpoint *endpoint, const struct flow_key *key, const struct packet *packet)
{
	if (!endpoint || !key || !packet)
		return true;
	return !packet->via_host && endpoint->flags & HOST_ACCESS && is_isolated(endpoint, EGRESS) && identity_of(skb, CLUSTER_IPS, &key->remote);
}

// adopt is check_first for a TCP segment without SYN on the port of a virtual machine. The connection may have begun on another host,
// and nothing shows in which direction, so one that the policies allow is enough. Anybody can forge a segment to the machine, so only
// its own add the flow. That has no revision: its next packet is checked again.
__noinline enum reason adopt(struct __sk_buff *skb, const struct endpoint *endpoint, const struct flow_key *key, const struct packet *packet, bool egress)
{
	if (!packet || (egress && evades_hook(skb, endpoint, key, packet)))
		return POLICY;
	__u32 direction = may_begin(skb, endpoint, key, 0, INGRESS) ? INGRESS : EGRESS;
	if (direction == EGRESS && !may_begin(skb, endpoint, key, 0, EGRESS))
		return POLICY;
	return egress && !(packet->type & TCP_RST) ? begin_flow(skb, key, packet, direction | ADOPTED, 0) : PASS;
}

// check_first decides on a packet that belongs to no flow or handshake.
__noinline enum reason check_first(struct __sk_buff *skb, const struct endpoint *endpoint, const struct flow_key *key, const struct packet *packet, __u32 direction)
{
	if (!endpoint || !key || !packet)
		return MALFORMED;
	bool egress = direction == EGRESS, tcp = packet->protocol == IPPROTO_TCP;
	if (endpoint->flags & SEEDING && !(tcp && is_request(packet)))
		return PASS; // it does not show the direction
	if (egress && evades_hook(skb, endpoint, key, packet))
		return POLICY;
	__u32 revision = counter(REVISION); // before the rules, which may change meanwhile
	if (!may_begin(skb, endpoint, key, 0, direction)) {
		bool may_answer = (packet->protocol == IPPROTO_UDP || is_echo_reply(packet)) && !is_to_group(endpoint, packet);
		return may_answer && answers_group(endpoint, key, egress) ? PASS : POLICY;
	}
	if (!tcp && is_to_group(endpoint, packet))
		return ask_group(key, direction);
	if (tcp ? packet->type & TCP_RST || (packet->type & TCP_SYN && packet->type & TCP_ACK) : is_echo_reply(packet))
		return PASS; // nothing answers these
	if (!egress && is_from_service(skb, packet))
		return PASS; // its flow has ended
	if (egress && !tcp)
		note_peer(key->index, FRAGMENTS, &key->remote, DATAGRAMS);
	if (egress || !tcp)
		return begin_flow(skb, key, packet, direction, revision);
	if (!has_room(key, direction))
		return FLOW_TABLE_FULL;
	begin_handshake(key, direction, revision);
	return PASS;
}

// set_target records the destination for which the policies allow a flow that the container has begun.
static __always_inline void set_target(struct flow_state *state, const struct address *target, __be16 port, bool translated, __u32 revision)
{
	state->target = *target;
	state->target_port = port;
	state->translated = translated;
	state->direction = EGRESS;
	state->revision = revision;
	state->undecided = false;
}

// check_answer is for a packet from the host, of a flow that the container has begun. If the flow has a target, the packet has to be
// from there, and not from a machine with the address in the key. A flow that is older than the egress policy has none. The container
// may stay silent, as in a watch, so the answer has to show the target. It returns false if the policies do not allow the packet.
__noinline bool check_answer(struct __sk_buff *skb, const struct endpoint *endpoint, struct flow_state *state, const struct packet *packet)
{
	struct connection c;
	__u32 revision = counter(REVISION);
	if (!endpoint || !state || !packet || (!state->translated && state->revision == revision) || !is_isolated(endpoint, EGRESS) || !counter(HOOK))
		return true;
	__builtin_memset(&c, 0, sizeof c);
	if (state->translated) // a request would make it an inbound flow
		return is_tracked(skb, &c) && equal_addresses(&c.source, &state->target) && c.source_port == state->target_port && !is_request(packet);
	if (!is_translated(skb, &c) || !c.is_reply)
		return true;
	if (!rules_allow(endpoint->policy, identity_of(skb, endpoint->network, &c.source), EGRESS, packet->protocol, c.source_port))
		return false;
	set_target(state, &c.source, c.source_port, true, revision);
	return true;
}

// check_policy returns why the policies of a container do not allow an IP packet.
__noinline enum reason check_policy(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet, __u32 direction)
{
	if (!endpoint || !packet)
		return MALFORMED;
	bool egress = direction == EGRESS;
	struct flow_key key;
	set_key(&key, index, packet, egress);
	// Fragments come in any order, and only the first has ports. The others pass to and from peers with which something is
	// allowed. Without the first one, the receiver delivers none.
	if (packet->fragment == LATER)
		return is_peer(index, FRAGMENTS, &key.remote) || (!egress && packet->via_host && is_peer(index, TRANSLATED_FRAGMENTS, &key.remote)) ||
		       may_begin(skb, endpoint, &key, 0, direction | SOME_RULE) ? PASS : POLICY;
	if (packet->protocol != IPPROTO_TCP && (is_link_protocol(endpoint, index, packet, egress) || is_dhcp(skb, endpoint, index, packet, egress)))
		return PASS;
	if (is_icmp_error(packet))
		return read_quoted(skb, packet, &key, egress) && is_allowed(skb, endpoint, &key, packet) ? PASS : POLICY;
	struct flow *flow = find_flow(&key, packet);
	if (flow && !egress && packet->via_host && flow->state.direction == EGRESS && has_ports(packet) &&
	    !check_answer(skb, endpoint, &flow->state, packet))
		return POLICY;
	if (flow && egress && flow->state.translated && !has_hook(skb, is_ipv6(packet)))
		return POLICY; // nobody would see that the host has stopped translating it
	bool may_shake = !flow && packet->protocol == IPPROTO_TCP && !(egress && is_request(packet));
	struct handshake *handshake = may_shake ? bpf_map_lookup_elem(&handshakes, &key) : 0;
	enum reason reason = POLICY;
	if (handshake) {
		if (continues(skb, endpoint, &key, 0, packet, direction, &handshake->direction, &handshake->revision))
			reason = follow_handshake(skb, &key, handshake, packet, egress);
	} else if (!flow) {
		bool adopts = endpoint->flags & MACHINE && packet->protocol == IPPROTO_TCP && !(packet->type & TCP_SYN) && direction != NODE;
		reason = adopts ? adopt(skb, endpoint, &key, packet, egress) : check_first(skb, endpoint, &key, packet, direction);
	} else if (continues(skb, endpoint, &key, &flow->state, packet, direction, &flow->state.direction, &flow->state.revision)) {
		follow(skb, &key, flow, packet, egress ? EGRESS : INGRESS);
		reason = PASS;
	}
	if (reason != PASS || packet->fragment != FIRST)
		return reason;
	bool translated = (flow && flow->state.translated) || (!egress && is_from_service(skb, packet));
	note_peer(index, translated ? TRANSLATED_FRAGMENTS : FRAGMENTS, &key.remote, DATAGRAMS);
	return PASS;
}
