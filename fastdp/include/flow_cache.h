// The flow cache: learns what the bridge and the packet rules do with a flow, and repeats it for the time of a lease.
//
// `trace_packet` records a packet before the bridge and tags it. The kernel carries it through the bridge on the same
// CPU, so `learn_flow` finds the record when the packet leaves. A packet that is dropped or queued teaches nothing.
//
// After half of the lease, a copy of a packet takes the full path, renews the lease and is dropped. It also refreshes
// connection tracking and the bridge's FDB. The packet itself cannot do that, since the following ones would overtake it.
#pragma once
#include "offload.h"

#define LEASE SECOND

INLINE int is_cacheable(const struct context *context, const struct packet *packet)
{
    __u8 protocol = packet->key.protocol;
    return protocol == TCP ? context->settings->cache_tcp : protocol == UDP && context->settings->cache_udp;
}

// Returns the packet's flow if its lease is valid. Connection tracking must see how a connection opens and closes, so a
// SYN ends the lease, and the packets of a flow that is `closing` must take the full path.
INLINE struct flow *find_flow(const struct context *context, const struct packet *packet)
{
    struct flow *flow = is_cacheable(context, packet) ? map_lookup(&flows, &packet->key) : 0;
    if (!flow)
        return 0;
    if (packet->tcp_flags & SYN)
        flow->expires = 0;
    else if (packet->tcp_flags & (FIN | RST))
        flow->closing = 1;
    return context->cpu->now < flow->expires && flow->generation == context->settings->generation ? flow : 0;
}

// Records a packet that takes the full path. A connection is learned from its SYN-ACK and from the ACK of that.
INLINE void trace_packet(struct __sk_buff *skb, const struct context *context, const struct packet *packet, __u32 from_peer,
                         int is_copy)
{
    if (!is_cacheable(context, packet))
        return;
    struct trace *trace = &context->cpu->trace;
    context->cpu->counts[MISSES] += !is_copy;
    if (packet->tcp_flags & (FIN | RST) || (packet->tcp_flags & (SYN | ACK)) == SYN)
        return;
    trace->packet = *packet;
    trace->from_peer = from_peer;
    trace->mark = READ_CONTEXT(skb, mark);
    // A change of the rules may overlap the packet's way, so the generation from before it counts.
    trace->generation = context->settings->generation;
    skb->priority = trace->tag = TRACED | (is_copy ? TRACED_COPY : 0) | ((trace->tag + SERIAL_STEP) & SERIAL_MASK);
}

// Removes the tag of a traced packet and returns it, or 0.
INLINE __u32 take_tag(struct __sk_buff *skb)
{
    __u32 tag = READ_CONTEXT(skb, priority);
    if ((tag & ~(TRACED_COPY | SERIAL_MASK)) != TRACED)
        return 0;
    skb->priority = 0;
    return tag;
}

// Returns whether this is the traced packet, and the rules have changed nothing but its addresses and ports.
INLINE int matches_trace(struct __sk_buff *skb, const struct trace *trace, const struct packet *packet, __u32 tag)
{
    return trace->tag == tag && trace->mark == READ_CONTEXT(skb, mark) && trace->packet.fingerprint == packet->fingerprint &&
           trace->packet.key.protocol == packet->key.protocol && trace->packet.key.is_ipv6 == packet->key.is_ipv6;
}

// Returns whether two values differ, which have a size that is a multiple of 8.
INLINE int differ(const void *left, const void *right, const int size)
{
    __u64 difference = 0;
#pragma unroll
    for (int i = 0; i < size / 8; i++)
        difference |= ((const __u64 *)left)[i] ^ ((const __u64 *)right)[i];
    return difference != 0;
}

// Gives the traced packet's flow a new lease. `packet` is that packet as it leaves for `port` or `to_peer`.
INLINE void learn_flow(const struct context *context, const struct packet *packet, __u32 port, __u16 to_peer, __u8 routable)
{
    const struct trace *trace = &context->cpu->trace;
    const struct flow_key *key = &trace->packet.key;
    __u64 now = context->cpu->now;
    struct flow fresh = {
        .expires = now + LEASE,
        .generation = trace->generation,
        .action = {
            .macs_before = trace->packet.macs, .macs_after = packet->macs,
            .port = port, .from_peer = trace->from_peer, .to_peer = to_peer,
            .ports = packet->key.ports, .routable = routable, .addresses = packet->key.addresses,
        },
    };
    const struct ip_pair *addresses = &fresh.action.addresses;
    if (key->ports != packet->key.ports || differ(&key->addresses, addresses, sizeof(*addresses))) {
        fresh.action.translated = 1;
        fresh.sum_difference = csum_diff(&key->addresses, sizeof(*addresses), addresses, sizeof(*addresses), 0);
    }
    struct flow *flow = map_lookup(&flows, key);
    if (flow && flow->closing && now < flow->expires)
        return;
    context->cpu->counts[LEARNED]++;
    // An LRU map reuses a replaced entry at once, while another CPU may still read it. Renewals are made in place.
    if (!flow || differ(&flow->action, &fresh.action, sizeof(fresh.action))) {
        map_update(&flows, key, &fresh, BPF_ANY);
        return;
    }
    flow->expires = fresh.expires, flow->generation = fresh.generation;
    flow->renewing = 0, flow->closing = 0;
}

// Does to a packet what the packet rules did to its flow. When it is time, a copy with `tag` first goes to the ingress
// of the bridge port `ifindex`. Returns non-zero on failure.
INLINE long apply_flow(struct __sk_buff *skb, const struct context *context, const struct packet *packet, struct flow *flow,
                       __u32 ifindex, __u32 tag)
{
    const struct action *action = &flow->action;
    context->cpu->counts[HITS]++;
    if (context->cpu->now + LEASE / 2 >= flow->expires && !flow->renewing) {
        flow->renewing = 1;
        context->cpu->counts[RENEWALS]++;
        write_macs(skb, &action->macs_before);
        skb->tc_index = tag;
        clone_redirect(skb, ifindex, BPF_F_INGRESS);
        skb->tc_index = 0;
    }
    return action->translated && translate_packet(skb, &packet->key, &action->addresses, action->ports, flow->sum_difference);
}

INLINE int deliver_flow(struct __sk_buff *skb, const struct action *action, int tracked)
{
    return write_macs(skb, &action->macs_after) ? TC_ACT_SHOT : redirect_to_container(skb, action->port, tracked);
}
