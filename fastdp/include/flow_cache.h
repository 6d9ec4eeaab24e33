// The flow cache: learns what the bridge and the packet rules do with a flow, and repeats it for the time of a lease.
//
// `trace_packet` records a packet before the bridge and tags it. The kernel carries it through the bridge on the same
// CPU, so `learn_flow` finds the record when the packet leaves. A packet that is dropped or queued teaches nothing.
//
// After half of the lease, a copy of a packet takes the full path, renews the lease and is dropped. It also refreshes
// connection tracking and the bridge's FDB. The packet itself cannot do that, since the following ones would overtake it.
//
// Conntrack must see every packet from a FIN on, but the verdict of the rules is known. Such a packet is addressed to the
// bridge itself, which passes it through the prerouting hook and then to its own program. That skips the other hooks.
#pragma once
#include "offload.h"

#define LEASE SECOND
#define HASH_FACTOR 0x9e3779b97f4a7c15  // 2^64 divided by the golden ratio

// Flows with the same hash replace each other, which costs only time.
INLINE __u64 hash_key(const struct flow_key *key)
{
    const __u64 *word = (const __u64 *)key;
    __u64 hash = 0;
    // Addresses differ in their last bytes, and a product spreads only the low bits of its factors.
    for (int i = 0; i < 4; i++)
        hash = (hash + __builtin_bswap64(word[i])) * HASH_FACTOR;
    return (hash + word[4]) * HASH_FACTOR + word[5];
}

// Returns the flow with a key, even if its lease has ended, and sets `hash`.
INLINE struct flow *lookup_flow(const struct flow_key *key, __u64 *hash)
{
    *hash = hash_key(key);
    struct flow *flow = map_lookup(&flows, hash);
    return LIKELY(flow && !differ(&flow->key, key, sizeof(*key))) ? flow : 0;
}

INLINE int is_cacheable(const struct context *context, const struct packet *packet)
{
    __u8 protocol = packet->key.protocol;
    return LIKELY(protocol == TCP ? context->settings->cache_tcp : protocol == UDP && context->settings->cache_udp);
}

// Returns the packet's flow if its lease is valid. Connection tracking must see how a connection opens and closes, so a
// SYN ends the lease, and the packets of a flow that is `closing` must pass it.
INLINE struct flow *find_flow(const struct context *context, const struct packet *packet)
{
    __u64 hash;
    struct flow *flow = is_cacheable(context, packet) ? lookup_flow(&packet->key, &hash) : 0;
    if (!flow)
        return 0;
    if (RARELY(packet->tcp_flags & (SYN | FIN | RST))) {
        flow->closing = !(packet->tcp_flags & SYN);
        if (!flow->closing)
            flow->expires = 0;
    }
    return LIKELY(context->cpu->now < flow->expires && flow->generation == context->settings->generation) ? flow : 0;
}

// Returns whether the prerouting hook is enough for a packet of a closing flow. NAT needs the postrouting hook too, and
// a rule in the forward hook must see resets (weave_py/host/conntrack_rules.py).
INLINE int needs_only_conntrack(const struct context *context, const struct packet *packet, const struct flow *flow)
{
    return context->settings->bridge_mac && !flow->action.translated && !(packet->tcp_flags & RST) &&
           packet->key.port <= PORT_MASK;
}

INLINE struct macs address_to_bridge(const struct context *context, const struct flow *flow)
{
    return join_macs(context->settings->bridge_mac, get_source_mac(&flow->action.macs_before));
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

// Deletes a closing flow and its reverse flow, if that is closing too: conntrack has then seen both FINs and an ACK.
// The next connection reuses the entries while they are in the CPU's cache, and evicts no other flow.
INLINE int delete_if_closed(const struct flow *flow, const __u64 *hash)
{
    const struct action *action = &flow->action;
    struct flow_key key = flow->key;
    key.addresses = (struct ip_pair){ action->addresses.destination, action->addresses.source };
    key.ports = action->ports << 16 | action->ports >> 16, key.port = action->port;
    __u64 reverse_hash;
    const struct flow *reverse = lookup_flow(&key, &reverse_hash);
    if (!reverse || !reverse->closing)
        return 0;
    map_delete(&flows, &reverse_hash);
    map_delete(&flows, hash);
    return 1;
}

// Gives the traced packet's flow a new lease. `packet` is that packet as it leaves for `port` or `to_peer`.
INLINE void learn_flow(const struct context *context, const struct packet *packet, __u32 port, __u16 to_peer, __u8 routable)
{
    const struct trace *trace = &context->cpu->trace;
    const struct flow_key *key = &trace->packet.key;
    __u64 now = context->cpu->now, hash;
    struct flow *flow = lookup_flow(key, &hash);
    if (flow && flow->closing && (delete_if_closed(flow, &hash) || now < flow->expires))
        return;
    struct flow fresh = {
        .key = *key,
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
    context->cpu->counts[LEARNED]++;
    // An LRU map reuses a replaced entry at once, while another CPU may still read it. Renewals are made in place.
    if (!flow || differ(&flow->action, &fresh.action, sizeof(fresh.action))) {
        map_update(&flows, &hash, &fresh, BPF_ANY);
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
    if (RARELY(context->cpu->now + LEASE / 2 >= flow->expires) && !flow->renewing) {
        flow->renewing = 1;
        context->cpu->counts[RENEWALS]++;
        write_macs(skb, &action->macs_before);
        skb->tc_index = tag;
        clone_redirect(skb, ifindex, BPF_F_INGRESS);
        skb->tc_index = 0;
    }
    return RARELY(action->translated) &&
           translate_packet(skb, &packet->key, &action->addresses, action->ports, flow->sum_difference);
}

INLINE int deliver_flow(struct __sk_buff *skb, const struct action *action, int tracked)
{
    return write_macs(skb, &action->macs_after) ? TC_ACT_SHOT : redirect_to_container(skb, action->port, tracked);
}
