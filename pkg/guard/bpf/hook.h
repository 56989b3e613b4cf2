// Egress policies decide on the destination that the host gives a packet, such as the pod behind a Service (Linux 6.4).
//
// from_container sees the destination before the host translates it. after_nat sees it afterwards, in netfilter: at INPUT, and at
// POSTROUTING before SNAT. It is no part of a ruleset, so it stays when kube-proxy or anybody else flushes one. It lets a packet of
// a container with an egress policy pass if a rule allows its final destination, or if it answers an inbound flow. It records
// that destination in the flow, and the policies decide on it again when they change.
//
// So from_container can leave a packet for the host undecided if no rule allows its first destination. It does so only while the
// hook is there.

#pragma once

#include "policy.h"

// note_sender lets after_nat know a container by its tag. The source is not enough: containers can share allowedAddresses, and the
// packet may enter the host by another link on the parent. It returns false if another container has the entry.
__noinline bool note_sender(const struct endpoint *endpoint, __u32 index, const struct packet *packet)
{
	if (!endpoint || !packet)
		return false;
	if (!(endpoint->parent | endpoint->bridge) || !counter(HOOK))
		return true;
	struct address_key key = {tag_of(index)};
	if (has_address(endpoint, &packet->source))
		key.address = packet->source;
	__u32 *known = bpf_map_lookup_elem(&senders, &key);
	if (known && *known == index)
		return true;
	return !(known && bpf_map_lookup_elem(&endpoints, known)) && !bpf_map_update_elem(&senders, &key, &index, BPF_ANY);
}

// leave_to_hook returns PASS if after_nat decides on a packet for the host that check_policy has refused.
__noinline enum reason leave_to_hook(struct __sk_buff *skb, const struct endpoint *endpoint, __u32 index, const struct packet *packet)
{
	if (!endpoint || !packet || !has_ports(packet) || !(endpoint->flags & EGRESS_POLICY) || endpoint->flags & AWAITS_POLICY)
		return POLICY;
	if (is_to_group(endpoint, packet) || !has_hook(skb, is_ipv6(packet)))
		return POLICY;
	if (!endpoint->parent && !endpoint->bridge && is_intercepted(skb)) // ADD has yet to say which bridge that is
		return POLICY;
	if (packet->fragment == LATER)
		return PASS;
	struct flow_key key;
	set_key(&key, index, packet, true);
	// after_nat does not ask whether an inbound flow is still allowed.
	struct flow *flow = find_flow(&key, packet);
	if (flow && flow->state.direction != EGRESS && !is_request(packet))
		return POLICY;
	if (flow) {
		follow(skb, &key, flow, packet, EGRESS);
		return PASS;
	}
	if (packet->protocol == IPPROTO_TCP && !is_request(packet) && (packet->type & (TCP_SYN | TCP_RST) || bpf_map_lookup_elem(&handshakes, &key)))
		return POLICY;
	return begin_flow(skb, &key, packet, EGRESS | UNDECIDED, 0);
}

struct nf_hook_state {
	__u8 hook, pf;
} KERNEL;
struct bpf_nf_ctx {
	struct nf_hook_state *state;
	struct sk_buff *skb;
} KERNEL;
enum { NF_DROP, NF_ACCEPT };

// What IPv4 and IPv6 keep in the cb of a received packet begins with this.
struct inet_skb_parm {
	int iif;
} KERNEL;

extern int bpf_dynptr_from_skb(struct __sk_buff *, __u64, struct bpf_dynptr *) __ksym __weak;

// read_packet is parse for netfilter, whose programs have other means to read a packet. That has its IP header at 0.
static __always_inline bool read_packet(struct sk_buff *skb, __u32 offset, bool ipv6, struct packet *packet)
{
	struct bpf_dynptr data;
	if (bpf_dynptr_from_skb((void *)skb, 0, &data))
		return false;
	if (ipv6) {
		struct {
			struct ipv6_header fixed;
			struct address source, destination;
		} h;
		if (bpf_dynptr_read(&h, sizeof h, &data, offset, 0))
			return false;
		*packet = (struct packet){h.source, h.destination, .protocol = h.fixed.next_header, .transport = offset + sizeof h};
#pragma unroll
		for (int i = 0; i < MAX_EXTENSIONS; i++) {
			struct ipv6_extension x;
			if (is_extension(packet->protocol) && packet->fragment != LATER && !bpf_dynptr_read(&x, sizeof x, &data, packet->transport, 0))
				packet->transport += read_extension(&x, packet);
		}
	} else {
		struct ipv4_header h;
		if (bpf_dynptr_read(&h, sizeof h, &data, offset, 0))
			return false;
		read_ipv4(&h, offset, packet);
	}
	if (packet->fragment == LATER)
		return true;
	if (has_ports(packet) && bpf_dynptr_read(&packet->source_port, 2 * sizeof(__be16), &data, packet->transport, 0))
		return false;
	__u32 type = packet->transport + (packet->protocol == IPPROTO_TCP ? offsetof(struct tcp_header, flags) : 0);
	return (packet->protocol != IPPROTO_TCP && !is_icmp(packet)) || !bpf_dynptr_read(&packet->type, 1, &data, type, 0);
}

// sender_at returns the container that sends with a source on an interface of the host; 0 if there is none. tag is the tc_index.
__noinline __u32 sender_at(__u32 interface, const struct address *source, __u32 tag)
{
	if (!source)
		return 0;
	struct endpoint *endpoint = bpf_map_lookup_elem(&endpoints, &interface);
	if (endpoint) // with another source, it is a packet of IPsec around that of the container
		return may_use(endpoint, interface, source, false) ? interface : 0;
	struct address_key key = {tag, *source};
	__u32 *index = tag ? bpf_map_lookup_elem(&senders, &key) : 0;
	if (index)
		return *index;
	key.address = (struct address){};
	index = tag ? bpf_map_lookup_elem(&senders, &key) : 0;
	endpoint = index ? bpf_map_lookup_elem(&endpoints, index) : 0;
	if (endpoint && (is_link_local(source) || may_use(endpoint, *index, source, false)))
		return *index;
	key = (struct address_key){interface, *source}; // a router may have returned the packet
	index = bpf_map_lookup_elem(&addresses, &key);
	return index && !is_passive(*index) ? *index : 0;
}

// may_reach is may_begin for the destination of a packet in netfilter. direction is EGRESS, and may have SOME_RULE.
__noinline bool may_reach(const struct endpoint *endpoint, const struct packet *packet, __u32 direction)
{
	if (!endpoint || !packet)
		return false;
	struct prefix_key key = {FULL_ADDRESS, endpoint->network, packet->destination};
	struct identity *identity = bpf_map_lookup_elem(&identities, &key);
	__u32 number = 0;
	if (identity)
		number = identity->index && !bpf_map_lookup_elem(&endpoints, &identity->index) ? identity->unselected : identity->number;
	return rules_allow(endpoint->policy, number, direction, packet->protocol, packet->destination_port);
}

// admits decides on a packet with ports that a container has sent as c. unasked: it is for the host, and conntrack knows that
// no process there has sent first.
__noinline bool admits(const struct endpoint *endpoint, __u32 index, const struct packet *packet, const struct connection *c, bool unasked)
{
	if (!endpoint || !packet || !c)
		return false;
	struct flow_key key = {index, c->source, c->destination, c->source_port, c->destination_port, packet->protocol};
	bool translated = !equal_addresses(&packet->destination, &key.remote) || packet->destination_port != key.remote_port;
	if (!translated && is_to_group(endpoint, packet))
		return true; // from_container has decided
	struct flow *flow = bpf_map_lookup_elem(&flows, &key);
	struct flow_state *state = flow && !flow->state.undecided ? &flow->state : 0;
	// Conntrack alone cannot tell an answer: it also has the connections that the ingress policy has refused.
	bool may_answer = !is_request(packet) && (c->is_reply || !translated);
	// A masquerade gives inbound flows the address of the host, and a port that the client can choose. Only TCP shows a request.
	bool tcp = packet->protocol == IPPROTO_TCP;
	if (may_answer && (tcp || !unasked) && (state ? state->direction != EGRESS : tcp && bpf_map_lookup_elem(&handshakes, &key)))
		return true;
	// A flow gets another destination when its entry in conntrack has gone.
	__u32 revision = counter(REVISION); // before the rules, which may change meanwhile
	if (state && state->direction == EGRESS && state->revision == revision && state->translated == translated &&
	    (!translated || (equal_addresses(&state->target, &packet->destination) && state->target_port == packet->destination_port)))
		return true;
	if (!(translated && has_address(endpoint, &packet->destination)) && !may_reach(endpoint, packet, EGRESS))
		return may_answer && packet->protocol == IPPROTO_UDP && answers_group(endpoint, &key, true);
	if (flow)
		set_target(&flow->state, &packet->destination, packet->destination_port, translated, revision);
	return true;
}

// admits_error decides on an ICMP error that the host has not translated. from_container has found its flow, but that may be allowed
// only with a translation.
static __always_inline bool admits_error(struct sk_buff *skb, bool ipv6, __u32 index, struct packet *packet)
{
	if (!read_packet(skb, packet->transport + ICMP_HEADER, ipv6, packet))
		return false;
	if (!has_ports(packet))
		return true;
	struct flow_key key;
	set_key(&key, index, packet, false);
	struct flow *flow = bpf_map_lookup_elem(&flows, &key);
	return flow ? !flow->state.translated && !flow->state.undecided : !!bpf_map_lookup_elem(&handshakes, &key);
}

// after_nat runs for each packet that the host accepts or sends.
SEC("netfilter") int after_nat(struct bpf_nf_ctx *ctx)
{
	const int nfproto_ipv6 = 10;
	struct sk_buff *skb = ctx->skb;
	struct packet packet = {};
	struct connection c = {};
	bool ipv6 = ctx->state->pf == nfproto_ipv6;
	__u32 interface = skb->skb_iif;
	if (!interface || !read_packet(skb, 0, ipv6, &packet)) // from_container drops what cannot be read
		return NF_ACCEPT;
	bool tracked = read_connection(true, skb, ipv6, false, &c);
	if (!tracked)
		c = (struct connection){packet.source, packet.destination, packet.source_port, packet.destination_port};
	__u32 index = sender_at(interface, &c.source, skb->tc_index);
	__u32 first = CAST(true, struct inet_skb_parm, address_of(skb) + bpf_core_field_offset(skb->cb))->iif;
	if (!index && first && first != interface) // a VRF takes the place of its ports
		index = sender_at(first, &c.source, skb->tc_index);
	struct endpoint *endpoint = index ? bpf_map_lookup_elem(&endpoints, &index) : 0;
	if (!endpoint || !is_isolated(endpoint, EGRESS))
		return NF_ACCEPT;
	bool passes;
	if (packet.fragment == LATER) // the host has no conntrack, which would have put the packet together
		passes = peer_until(index, FRAGMENTS, &packet.destination) > bpf_ktime_get_ns() / SECOND || // netfilter has no coarse clock
			 may_reach(endpoint, &packet, EGRESS | SOME_RULE);
	else if (!c.translated && is_to_lessor(endpoint, &packet))
		passes = true;
	else if (has_ports(&packet))
		passes = admits(endpoint, index, &packet, &c, tracked && !c.is_reply && ctx->state->hook == NF_INPUT);
	else if (is_icmp_error(&packet))
		passes = (c.translated && !c.is_reply) || !equal_addresses(&packet.destination, &c.destination) || admits_error(skb, ipv6, index, &packet);
	else // from_container has allowed the first destination
		passes = !c.translated || c.is_reply || may_reach(endpoint, &packet, EGRESS);
	if (passes)
		return NF_ACCEPT;
	drop(index, POLICY);
	return NF_DROP;
}
