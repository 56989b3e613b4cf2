// Detours. A container on a parent and its peers send to each other directly. But if the host has translated a connection (DNAT),
// as kube-proxy does for a Service, only the host can translate the answers back. Unless it has masqueraded the connection, too,
// nobody sends them there. So the programs record each such connection that the host forwards by the parent, and take its answers
// to the host:
//
//	a container is the client   the host forwards to the network, with the container's address. Answers from the network take the detour.
//	a container is the server   the host forwards to the container. Answers of the container take the detour.
//
// A virtual machine that is the server may come or go during the connection, so a container that is its client always has the detour.
//
// The peer's host needs nothing. The conntrack of the host could tell the same, but keeps a connection for minutes after its end,
// and would take a direct one with the same ports for it. Here, the first packet of a direct connection ends the detour.

#pragma once

#include "policy.h"

static __always_inline __u32 detoured(const struct packet *packet)
{
	return DETOURED | packet->protocol << 8;
}

// may_be_first reports whether the packet may begin a connection.
static __always_inline bool may_be_first(const struct packet *packet)
{
	return packet->protocol != IPPROTO_TCP || is_request(packet);
}

// begin_detour adds a detour for a packet in its direction. answered: the host has seen an answer.
__noinline bool begin_detour(struct __sk_buff *skb, const struct flow_key *key, const struct packet *packet, __u32 direction, bool answered)
{
	if (!key || !packet)
		return false;
	struct flow_state state = {.began = seconds(), .seen = seconds(), .direction = direction, .answered = answered};
	if (packet->protocol == IPPROTO_TCP)
		follow_tcp(skb, &state, packet, direction == EGRESS ? EGRESS : INGRESS);
	return has_room(key, direction) && insert_flow(key, &state);
}

// note_detour records the detour of a packet that the host sends by the parent, if it needs one. direction is EGRESS if the packet
// is from the container. It returns false if the table is full.
__noinline bool note_detour(struct __sk_buff *skb, __u32 index, const struct packet *packet, __u32 direction)
{
	struct connection c = {};
	if (!packet || !packet->transport || packet->fragment == LATER || is_icmp_error(packet))
		return true;
	if (!is_translated(skb, &c) || c.is_reply || !equal_addresses(&c.source, &packet->source))
		return true;
	bool egress = direction == EGRESS, tcp = packet->protocol == IPPROTO_TCP;
	struct flow_key key;
	set_key(&key, index, packet, egress);
	key.detour = true;
	if (!tcp)
		note_peer(index, detoured(packet), &key.remote, DATAGRAMS);
	struct flow *flow = bpf_map_lookup_elem(&flows, &key);
	if (flow && (flow->state.direction == EGRESS) == egress) {
		follow(skb, &key, flow, packet, egress ? EGRESS : INGRESS);
		return true;
	}
	if (tcp && !egress && c.is_new) { // anybody can forge a SYN
		begin_handshake(&key, direction, 0);
		return true;
	}
	if (!begin_detour(skb, &key, packet, direction, !c.is_new))
		return false;
	if (tcp && !egress)
		end_handshake(&key);
	return true;
}

// fragment_takes_detour decides on a fragment that has no detour by its ports. The host needs all fragments of a packet, and they
// come in any order. So as long as the container and a peer have a detour, all their fragments go through the host. If the container
// may not use the host as a router, the first fragment decides for the next ones.
static __always_inline bool fragment_takes_detour(const struct endpoint *endpoint, const struct flow_key *key, const struct packet *packet)
{
	if (!is_peer(key->index, detoured(packet), &key->remote))
		return false;
	if (packet->fragment == LATER || endpoint->flags & HOST_ACCESS)
		return true;
	forget_peer(key->index, detoured(packet), &key->remote);
	return false;
}

// takes_detour reports whether a packet of a container, or one for it that is not from the host, is an answer that has to go to
// the host.
__noinline bool takes_detour(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet, bool egress)
{
	if (!endpoint || !packet || !packet->transport)
		return false;
	struct flow_key key;
	set_key(&key, index, packet, egress);
	if (packet->fragment == LATER)
		return fragment_takes_detour(endpoint, &key, packet);
	bool is_error = is_icmp_error(packet);
	if (is_error && !read_quoted(skb, packet, &key, egress))
		return false;
	key.detour = true;
	struct flow *flow = bpf_map_lookup_elem(&flows, &key);
	bool answers = flow && (flow->state.direction == EGRESS) != egress;
	if (is_error)
		return answers;
	if (answers && !is_request(packet)) {
		follow(skb, &key, flow, packet, egress ? EGRESS : INGRESS);
		if (packet->fragment)
			note_peer(index, detoured(packet), &key.remote, DATAGRAMS);
		return true;
	}
	if (flow && may_be_first(packet) && !packet->via_host)
		end_flow(&key, flow);
	if (packet->protocol == IPPROTO_TCP && packet->type & (TCP_SYN | TCP_RST) && bpf_map_lookup_elem(&handshakes, &key)) {
		if (!is_request(packet))
			return egress;
		end_handshake(&key);
	}
	return packet->fragment && fragment_takes_detour(endpoint, &key, packet);
}
