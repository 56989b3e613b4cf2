// The flows of containers with policies, and detours. All are in one table. No flow is displaced: each ends by its own timer,
// which needs no agent.

#pragma once

#include "packet.h"

// Seconds without a packet after which a flow ends.
enum timeout {
	CLOSED = 10,     // two FINs, or an RST
	ASKED_GROUP = 10, // stations answer a search within 5 (UPnP)
	UNANSWERED = 30,
	DATAGRAMS = 120, // unless all were within 2 seconds, as those of DNS
	IN_FLIGHT = 300, // the container retransmits at least each 120, and gives up without an RST
	HALF_CLOSED = 3600,
	ESTABLISHED = 5 * 86400,
};

// A timer fires at least this often, in seconds, and so finds that its timeout has become shorter, or its container is gone.
#define TIMER_INTERVAL 60

#define FIRST_FLOWS 64 // see has_room

static __always_inline bool is_closed(const struct flow_state *state)
{
	return state->reset || (state->fin[EGRESS] && state->fin[INGRESS]);
}

static __always_inline enum timeout timeout_of(const struct flow_key *key, const struct flow_state *state)
{
	if (is_closed(state))
		return CLOSED;
	if (is_unspecified(&key->local) || is_unspecified(&key->remote))
		return ASKED_GROUP;
	if (!state->answered)
		return UNANSWERED;
	if (key->protocol != IPPROTO_TCP)
		return state->seen - state->began > 2 ? DATAGRAMS : UNANSWERED;
	if (state->in_flight)
		return IN_FLIGHT;
	return state->fin[EGRESS] || state->fin[INGRESS] || state->maybe_reset ? HALF_CLOSED : ESTABLISHED;
}

// start_timer has the timer fire when the flow ends. It returns false if that time has passed.
static __always_inline bool start_timer(const struct flow_key *key, struct flow *flow)
{
	__s32 left = flow->state.seen + timeout_of(key, &flow->state) + 1 - seconds(); // seen is rounded down
	if (left <= 0)
		return false;
	// Flows that began together would otherwise fire together for days.
	__u64 spread = left > TIMER_INTERVAL ? bpf_get_prandom_u32() * 2ULL : 0;
	bpf_timer_start(&flow->timer, (left > TIMER_INTERVAL ? TIMER_INTERVAL : left) * SECOND - spread, 0);
	return true;
}

static __always_inline void count_flow(__u32 index, enum flow_class class, int n)
{
	const __u32 host = 0;
	struct flow_count *own = bpf_map_lookup_elem(&flow_counts, &index), *all = bpf_map_lookup_elem(&flow_counts, &host);
	if (own && class < FLOW_CLASSES)
		__sync_fetch_and_add(&own->flows[class], n);
	if (all)
		__sync_fetch_and_add(&all->flows[0], n);
}

static __always_inline long end_flow(const struct flow_key *key, const struct flow *flow)
{
	__u32 index = key->index;
	enum flow_class class = flow->class;
	long err = bpf_map_delete_elem(&flows, key);
	if (!err)
		count_flow(index, class, -1);
	return err;
}

static int expire(void *map, struct flow_key *key, struct flow *flow)
{
	__u32 index = key->index;
	struct endpoint *endpoint = bpf_map_lookup_elem(&endpoints, &index);
	if (endpoint && (key->detour || endpoint->flags & POLICIES) && start_timer(key, flow))
		return 0;
	long err = end_flow(key, flow);
	if (err && err != -ENOENT) // the bucket is locked
		bpf_timer_start(&flow->timer, SECOND, 0);
	return 0;
}

static __always_inline enum flow_class class_of(const struct flow_key *key, __u32 direction)
{
	if (direction == NODE)
		return OF_NODE;
	return direction == EGRESS ? OUTBOUND : key->protocol == IPPROTO_TCP ? INBOUND_TCP : INBOUND_OTHER;
}

// has_room reports whether the container has fewer flows of a class than the table has free entries. So the container with
// the most flows is the first whose new ones are dropped, and a flood from outside stops neither those that it begins nor
// the probes of the node. The last sixteenth of the table is for the first flows of each class, whatever others have taken.
__noinline bool has_room(const struct flow_key *key, __u32 direction)
{
	const __u32 host = 0;
	if (!key)
		return false;
	__u32 index = key->index;
	struct flow_count *own = bpf_map_lookup_elem(&flow_counts, &index), *all = bpf_map_lookup_elem(&flow_counts, &host);
	if (!own || !all)
		return false;
	__s64 has = own->flows[class_of(key, direction)], free = max_flows - all->flows[0];
	return has < free - max_flows / 16 || (has < FIRST_FLOWS && free > 0);
}

// insert_flow adds a flow, or replaces its state. It returns false if the table or the memory is full.
__noinline bool insert_flow(const struct flow_key *of, const struct flow_state *state)
{
	const int monotonic = 1; // CLOCK_MONOTONIC
	static const struct flow empty;
	if (!of || !state)
		return false;
	const struct flow_key copy = *of, *key = &copy;
	bool is_new = !bpf_map_update_elem(&flows, key, &empty, BPF_NOEXIST);
	struct flow *flow = bpf_map_lookup_elem(&flows, key);
	if (!flow)
		return false;
	flow->state = *state;
	if (!is_new)
		return true;
	flow->class = class_of(key, state->direction);
	// EPERM: the pins were deleted. The flow gets its timer when the programs are loaded again.
	long err = bpf_timer_init(&flow->timer, &flows, monotonic);
	if (err && err != -EPERM) {
		bpf_map_delete_elem(&flows, key);
		return false;
	}
	count_flow(key->index, flow->class, 1);
	bpf_timer_set_callback(&flow->timer, expire);
	if (!start_timer(key, flow))
		bpf_timer_start(&flow->timer, SECOND, 0);
	return true;
}

// follow_tcp updates the state for a segment in a direction, EGRESS or INGRESS.
__noinline int follow_tcp(struct __sk_buff *skb, struct flow_state *state, const struct packet *packet, __u32 direction)
{
	struct tcp_header h;
	if (!state || !packet || !load(skb, packet->transport, &h, sizeof h))
		return 0;
	__u32 sequence = bpf_ntohl(h.sequence), acknowledgement = bpf_ntohl(h.acknowledgement);
	__u32 end = sequence + packet->end - packet->transport - (h.data_offset >> 4) * 4 + !!(h.flags & TCP_SYN) + !!(h.flags & TCP_FIN);
	if (h.flags & TCP_RST) {
		// A stranger does not know the sequence number.
		if (direction == EGRESS || !state->answered || sequence - state->acknowledged <= state->received - state->acknowledged)
			state->reset = true;
		else if (!state->acknowledged)
			state->maybe_reset = true;
		return 0;
	}
	if (direction == INGRESS) {
		if (sequence == state->received)
			state->received = end;
		if (state->in_flight && h.flags & TCP_ACK && (__s32)(acknowledgement - state->sent) >= 0)
			state->in_flight = false;
		if (h.flags & TCP_FIN && sequence - state->acknowledged < 1 << 24)
			state->fin[INGRESS] = true;
		return 0;
	}
	state->reset = state->maybe_reset = false; // the container goes on
	if (h.flags & TCP_SYN) // another connection with the same ports
		state->fin[EGRESS] = state->fin[INGRESS] = state->in_flight = false;
	if (h.flags & TCP_FIN)
		state->fin[EGRESS] = true;
	if (end != sequence && (!state->in_flight || (__s32)(end - state->sent) > 0)) {
		state->sent = end;
		state->in_flight = true;
	}
	if (h.flags & TCP_ACK) {
		if (state->received - acknowledgement > 1 << 20) // segments were out of order, or are from before the flow
			state->received = acknowledgement;
		state->acknowledged = acknowledgement;
	}
	return 0;
}

// follow updates a flow for a packet in a direction, EGRESS or INGRESS.
static __always_inline void follow(struct __sk_buff *skb, const struct flow_key *key, struct flow *flow, const struct packet *packet, __u32 direction)
{
	struct flow_state *state = &flow->state;
	__u32 now = seconds();
	if (state->seen != now)
		state->seen = now;
	bool was_closed = is_closed(state);
	if (packet->protocol == IPPROTO_TCP)
		follow_tcp(skb, state, packet, direction);
	if (!state->answered && (direction == EGRESS) != (state->direction == EGRESS))
		state->answered = true;
	if (!was_closed && is_closed(state))
		start_timer(key, flow);
}

// saved_flow is a flow that Go adds: one that is older than the first policy of its container, or one of an earlier table.
struct saved_flow {
	struct flow_key key;
	struct flow_state state;
};
