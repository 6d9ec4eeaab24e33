// The flow cache: learns what the bridge and the packet rules do with a flow, and repeats it for the flow's lifetime.
//
// `trace_packet` records a packet before the bridge and tags it. The kernel carries it through the bridge on the same
// CPU, so `learn_flow` finds the record when the packet leaves. A packet that is dropped or queued teaches nothing.
//
// Before the lifetime ends, a copy of a packet takes the full path, renews the lifetime and is dropped. It also refreshes
// connection tracking and the bridge's FDB. The packet itself cannot do that, since the following ones would overtake it.
//
// Where conntrack sees the bridge's packets, TCP needs more than that: see connections.h.
#pragma once
#include "connections.h"
#include "lifetimes.h"

// For how long a packet may wait in the CPU's backlog, plus a jiffy by which the time may be behind.
#define BACKLOG_TIME (SECOND / 50)
#define ANSWER_TIME (LIFETIME / 4)
// Conntrack gives a UDP entry its long timeout at the first packet after 2 s. The margin covers the jiffies of both clocks.
#define STREAM_AGE (2 * SECOND + SECOND / 40)
#define COARSE_SHIFT 20                 // `stream_at` counts about milliseconds

// A packet's flow, whatever its lifetime, or 0. `reverse` is the other direction if the flow is in `connections`.
struct match { struct flow *flow, *reverse; __u64 hash; };

INLINE int is_cacheable(const struct context *context, const struct packet *packet)
{
    const struct settings *options = context->settings;
    __u8 protocol = packet->key.protocol;
    return LIKELY((protocol == TCP ? options->cache_tcp : protocol == UDP && options->cache_udp) &&
                  context->cpu->now < options->cache_until);
}

INLINE int is_followed(const struct context *context, const struct flow_key *key)
{
    return key->protocol == TCP && context->settings->follow_tcp;
}

INLINE struct flow *lookup_flow(const struct context *context, const struct flow_key *key, __u64 *hash)
{
    *hash = hash_key(key);
    struct flow *flow = is_followed(context, key) ? map_lookup(&connections, hash) : map_lookup(&flows, hash);
    return LIKELY(flow && !differ(&flow->key, key, sizeof(*key))) ? flow : 0;
}

// Looks up a packet's flow, and records nothing about the packet, whose sender may not have been checked yet.
INLINE void find_match(const struct context *context, const struct packet *packet, struct match *match)
{
    match->reverse = 0;
    match->flow = lookup_flow(context, &packet->key, &match->hash);
    if (match->flow && is_followed(context, &packet->key) && !(match->reverse = find_reverse(match->flow, match->hash)))
        match->flow = 0;
    if (match->flow)
        apply_revocations(context, match->flow);
    if (match->reverse)
        apply_revocations(context, match->reverse);
}

// The bridge forwards a GSO frame whatever its size.
INLINE int fits_bridge(const struct __sk_buff *skb, const struct context *context, const struct packet *packet)
{
    return READ_CONTEXT(skb, gso_size) || LIKELY(get_ip_length(packet) <= context->settings->bridge_mtu);
}

// Rules may treat a packet differently if its TTL, DSCP or DF bit is not that of the packet that was learned.
INLINE __u16 summarize_header(const struct packet *packet)
{
    return packet->ttl | ((packet->tos & ~ECN_MASK) | packet->fingerprint >> 62) << 8;
}

// Returns whether the answer to a request would still be cached. Renewals fail once the conntrack entry has been deleted. A
// request must then take the full path first, since an answer would create the entry the wrong way round.
INLINE int covers_answer(const struct context *context, const struct flow *flow, const struct flow *reverse)
{
    __u64 later = context->cpu->now + ANSWER_TIME;
    if (flow->is_reply)
        return 1;
    if (reverse)
        return LIKELY(later < flow->expires && later < reverse->expires);
    reverse = map_lookup(&flows, &flow->reverse);
    return LIKELY(!reverse || !reverse->renewing || later - reverse->expires >= LIFETIME);
}

// Conntrack shortens its timeout while data is unacknowledged, so it must see a retransmission now and then.
INLINE int must_show_retransmission(const struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                                    const struct flow *flow)
{
    return RARELY(is_after(flow->tcp.end, NET32(packet->sequence))) && get_payload_size(skb, packet) &&
           context->cpu->now >= flow->used + LIFETIME;
}

// Returns whether the packet may skip the full path.
INLINE int is_hit(const struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                  const struct match *match)
{
    const struct flow *flow = match->flow, *reverse = match->reverse;
    if (!flow || !is_unexpired(context, flow) || !is_cacheable(context, packet) || !fits_bridge(skb, context, packet) ||
        RARELY(flow->header != summarize_header(packet)) || !covers_answer(context, flow, reverse))
        return 0;
    if (!reverse)
        return LIKELY(packet->key.protocol != TCP || is_ordinary(packet));
    return LIKELY(is_unexpired(context, reverse) && is_in_window(packet, &flow->tcp, &reverse->tcp)) &&
           !must_show_retransmission(skb, context, packet, flow) &&
           (LIKELY(flow->tcp.cached && is_ordinary(packet)) || closes_quietly(skb, packet, &flow->tcp, &reverse->tcp));
}

INLINE int is_closing(const struct packet *packet, const struct match *match)
{
    return packet->tcp_flags & FIN || (match->flow->tcp.finished && match->reverse->tcp.finished);
}

// Accounts for a packet that takes the full path.
INLINE enum miss follow_miss(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                             const struct match *match)
{
    if (!match->flow || !match->reverse)
        return TRACE;
    int is_cached = is_unexpired(context, match->flow) && is_unexpired(context, match->reverse);
    enum miss miss = follow_segment(skb, context, packet, match->flow, match->reverse, match->hash, is_cached);
    context->cpu->counts[OUT_OF_WINDOW] += miss == DROP;
    return miss;
}

// Returns the verdict for such a packet at the ingress of a bridge port.
INLINE int pass_miss(struct __sk_buff *skb, enum miss miss)
{
    return miss == DROP ? TC_ACT_SHOT : miss == DEFER ? (int)redirect(READ_CONTEXT(skb, ifindex), BPF_F_INGRESS) : NEXT;
}

// Records a packet that takes the full path.
INLINE void trace_packet(struct __sk_buff *skb, const struct context *context, const struct packet *packet, __u32 from_peer,
                         int is_copy)
{
    if (!is_cacheable(context, packet))
        return;
    struct trace *trace = &context->cpu->trace;
    context->cpu->counts[MISSES] += !is_copy;
    if (packet->tcp_flags & (FIN | RST))
        return;
    trace->packet = *packet;
    trace->from_peer = from_peer;
    trace->mark = READ_CONTEXT(skb, mark);
    // A change of the rules may overlap the packet's way, so the generation and the revocations from before it count.
    trace->generation = context->settings->generation;
    context->cpu->checked = context->terms->revocation;
    __u32 serial = (trace->tag + SERIAL_STEP) & SERIAL_MASK ?: SERIAL_STEP;
    skb->priority = trace->tag = TRACED | (is_copy ? TRACED_COPY : 0) | serial;
}

// Removes the tag of a traced packet and returns it, or 0.
INLINE __u32 take_tag(struct __sk_buff *skb)
{
    __u32 tag = READ_CONTEXT(skb, priority);
    if ((tag & ~(TRACED_COPY | UNTRACKED | SERIAL_MASK)) != TRACED)
        return 0;
    skb->priority = 0;
    return tag;
}

// Returns whether this is the traced packet, and the rules have changed nothing but its addresses and ports.
INLINE int matches_trace(struct __sk_buff *skb, const struct trace *trace, const struct packet *packet, __u32 tag)
{
    const struct packet *traced = &trace->packet;
    return trace->tag == (tag & ~UNTRACKED) && trace->mark == READ_CONTEXT(skb, mark) &&
           traced->fingerprint == packet->fingerprint && traced->key.protocol == packet->key.protocol &&
           traced->key.is_ipv6 == packet->key.is_ipv6 && traced->sequence == packet->sequence && traced->ack == packet->ack;
}

// Describes in `fresh` the flow of the traced packet. `packet` is that packet as it leaves, with `tag`, for `port` or
// `to_peer`.
INLINE struct flow *describe_flow(const struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                                  __u32 tag, __u32 port, __u16 to_peer, __u8 routable)
{
    const struct trace *trace = &context->cpu->trace;
    const struct flow_key *key = &trace->packet.key;
    struct flow *fresh = &context->cpu->fresh;
    __builtin_memset(fresh, 0, sizeof(*fresh));
    fresh->key = *key, fresh->generation = trace->generation, fresh->used = context->cpu->now;
    fresh->checked = context->cpu->checked;
    fresh->is_long = key->protocol == TCP && !(tag & UNTRACKED) && context->terms->long_lifetime > 2 * LIFETIME;
    // Rules often treat a SYN differently, so its verdict is not cached.
    if ((packet->tcp_flags & (SYN | ACK)) != SYN)
        fresh->expires = context->cpu->now + (fresh->is_long ? context->terms->long_lifetime : LIFETIME);
    if (port && !(trace->tag & TRACED_COPY) && (packet->key.protocol == UDP || get_payload_size(skb, packet)))
        fresh->queued_until = context->cpu->now + BACKLOG_TIME;
    fresh->header = summarize_header(&trace->packet), fresh->stream_at = (context->cpu->now + STREAM_AGE) >> COARSE_SHIFT;
    struct action *action = &fresh->action;
    action->macs_before = trace->packet.macs, action->macs_after = packet->macs;
    action->port = port, action->from_peer = trace->from_peer, action->to_peer = to_peer;
    action->ports = packet->key.ports, action->routable = routable, action->addresses = packet->key.addresses;
    if (key->ports != action->ports || differ(&key->addresses, &action->addresses, sizeof(key->addresses))) {
        action->translated = 1;
        fresh->sum_difference = csum_diff(&key->addresses, sizeof(key->addresses), &action->addresses, sizeof(key->addresses), 0);
    }
    struct flow_key reverse = reverse_key(key, &action->addresses, action->ports, port);
    fresh->reverse = hash_key(&reverse);
    return fresh;
}

// Shortens the lifetime in `fresh`, so that a packet renews it once conntrack would take the UDP flow for a stream.
INLINE void shorten_for_stream(const struct context *context, struct flow *flow, struct flow *fresh)
{
    __u64 now = context->cpu->now, left = (__u32)(flow->stream_at - (now >> COARSE_SHIFT));
    left <<= COARSE_SHIFT;
    if (left < LIFETIME / 2)
        fresh->expires = now + left + LIFETIME / 2;
    // After a pause, the entry may be a new one.
    else if (left > STREAM_AGE + LIFETIME / 2 && now >= flow->expires)
        flow->stream_at = fresh->stream_at;
}

// Gives the traced packet's flow a new lifetime. The arguments are those of `describe_flow`.
INLINE void learn_flow(struct __sk_buff *skb, const struct context *context, const struct packet *packet, __u32 tag,
                       __u32 port, __u16 to_peer, __u8 routable)
{
    struct flow *fresh = describe_flow(skb, context, packet, tag, port, to_peer, routable);
    int followed = is_followed(context, &fresh->key);
    __u64 hash;
    struct flow *flow = lookup_flow(context, &fresh->key, &hash);
    if (followed && (!flow || packet->tcp_flags & SYN)) {
        begin_connection(skb, context, packet, fresh, hash);
        return;
    }
    if (flow && fresh->key.protocol == UDP)
        shorten_for_stream(context, flow, fresh);
    if (!flow || differ(&flow->action, &fresh->action, sizeof(fresh->action))) {
        // An LRU map reuses a replaced entry at once, while another CPU may still read it. Renewals are made in place.
        if (!flow || !followed) {
            const struct flow *request = map_lookup(&flows, &fresh->reverse);
            fresh->is_reply = request && !request->is_reply && context->cpu->now < request->expires;
            context->cpu->counts[LEARNED]++;
            map_update(&flows, &hash, fresh, BPF_ANY);
            return;
        }
        // With another translation, it is no longer the connection that was followed.
        if (flow->action.ports != fresh->action.ports ||
            differ(&flow->action.addresses, &fresh->action.addresses, sizeof(fresh->action.addresses))) {
            delete_connection(flow, hash);
            return;
        }
        flow->expires = 0;
        flow->action = fresh->action;
    }
    context->cpu->counts[LEARNED]++;
    flow->header = fresh->header, flow->is_long = fresh->is_long, flow->checked = fresh->checked;
    flow->generation = fresh->generation, flow->expires = fresh->expires, flow->used = fresh->used;
    flow->renewing = flow->tcp.must_renew = 0;
    if (fresh->queued_until)
        flow->queued_until = fresh->queued_until;
}

// Returns whether the caller must now send the copy that renews a flow's lifetime.
INLINE int claim_renewal(const struct context *context, const struct packet *packet, struct flow *flow)
{
    // Conntrack would take a second copy of a FIN for that of the other side.
    if (!is_renewal_due(context, flow) || flow->renewing || packet->tcp_flags & FIN || flow->tcp.finished)
        return 0;
    // If a rule drops the copy, a long lifetime ends as soon as a short one.
    shorten_lifetime(context, flow);
    flow->renewing = 1;
    context->cpu->counts[RENEWALS]++;
    return 1;
}

// Sends the copy that renews a lifetime, with `tag`, to the ingress of the bridge port `ifindex`.
INLINE void send_renewal(struct __sk_buff *skb, const struct flow *flow, __u32 ifindex, __u32 tag)
{
    write_macs(skb, &flow->action.macs_before);
    skb->tc_index = tag;
    clone_redirect(skb, ifindex, BPF_F_INGRESS);
    skb->tc_index = 0;
}

// Makes both directions renew their lifetimes, or ends them if the last renewal has not come back. What drops such a copy may
// drop checkpoints too, and conntrack cannot catch up with a connection that is more than a window ahead. It does
// not fall behind during a pause, so the lifetimes stay as they are.
INLINE void confirm_lifetimes(struct flow *flow, struct flow *reverse, int renewed)
{
    reverse->tcp.due = flow->tcp.ack + get_shown_window(&flow->tcp) / 4;
    if (reverse->renewing || (flow->renewing && !renewed))
        flow->expires = 0;
    flow->tcp.must_renew = reverse->tcp.must_renew = 1;
}

// Does to a packet what the packet rules did to its flow. With `renewed`, conntrack sees a copy of it. Returns non-zero on
// failure.
INLINE long apply_flow(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                       const struct match *match, int renewed)
{
    struct flow *flow = match->flow;
    const struct action *action = &flow->action;
    context->cpu->counts[HITS]++;
    if (match->reverse && RARELY(is_closing(packet, match))) {
        close_side(skb, context, packet, flow, match->reverse, match->hash);
    } else if (match->reverse) {
        struct tcp_side *sender = &flow->tcp, *receiver = &match->reverse->tcp;
        if (RARELY(!sender->behind))
            sender->behind = receiver->behind = 1;
        if (RARELY(advance_side(skb, packet, sender, receiver) | renewed)) {
            if (is_after(sender->ack, receiver->due))
                confirm_lifetimes(flow, match->reverse, renewed);
            if (renewed)
                expose_side(sender, receiver);
            request_checkpoint(skb, context, packet, match->hash, SETTLE);
        }
    }
    return RARELY(action->translated) &&
           translate_packet(skb, &packet->key, &action->addresses, action->ports, flow->sum_difference);
}

// The veth queues the packets of the full path, so the rest of their burst must cross it too, or would overtake them.
INLINE int deliver_flow(struct __sk_buff *skb, const struct context *context, const struct flow *flow, int tracked)
{
    if (write_macs(skb, &flow->action.macs_after))
        return TC_ACT_SHOT;
    return redirect_to_container(skb, context, flow->action.port, tracked || context->cpu->now < flow->queued_until);
}
