// Keeps conntrack's view of a cached TCP connection true, although conntrack misses most of its segments.
//
// Theory of operation
//
// Conntrack derives a connection's state and timeout from its flags and sequence numbers. These programs follow the same
// numbers, and report them in a *checkpoint*: a few bare ACKs from both sides, which pass conntrack
// and are dropped. A checkpoint acknowledges only what the endpoints have, so it may come late or twice. A rule before
// conntrack or a full queue can drop it; flow_cache.h then stops the connection within a window of conntrack's view.
//
//   kind        sent when                                               conntrack then knows
//   SETTLE      a flow is renewed; data that conntrack has seen is      what is acknowledged. It keeps the timeout of an
//               acknowledged; a quarter of the window has been used     established connection if no more segments come
//   HAND_BACK   a segment takes the full path after cached ones         what is unacknowledged too, and the true windows
//   RESET       a RST with the expected sequence number passes          the same, and then it sees a replica of the RST
//
// Both directions are cached or neither is. A FIN ends caching for good: conntrack sees every segment from then on, though
// of a FIN and the last ACK only a copy. After any other segment on the full path, such as a retransmission, caching
// resumes after MIN_BURST segments. If the handshake was not seen, the window scales are known only within bounds: the
// upper one judges segments, and the lower one spaces the checkpoints.
//
// Checkpoints and copies wait in the CPU's backlog. A connection is therefore kept until its last one has passed, and a SYN
// that reuses its ports goes to the back of that queue meanwhile.
//
// The segment that causes a checkpoint passes before it, which needs the sysctl `tcp_be_liberal`. With that setting,
// conntrack would also believe segments outside the window, so these programs drop those that it would have found invalid.
// Source: RFC 9293, RFC 5961, RFC 7323, net/netfilter/nf_conntrack_proto_tcp.c.
#pragma once
#include "checksum_offload.h"
#include "offload.h"

#define MAX_WINDOW 0xffff
#define LARGE_LAG 0xe000U               // a little less than the largest window
#define MAX_SCALE 14
#define NO_SCALE 0xff
#define MAX_OPTIONS 12
#define MAX_FLIGHT (1 << 26)
// A connection that sends fewer segments within a lifetime would spend more on checkpoints than it saves.
#define MIN_BURST 4
// After so many segments in a row outside the window, or a retransmission of one, it is our view that is wrong. They pass,
// and the connection is learned anew unless conntrack depends on it.
#define MAX_STRAYS 8
// After so long in the backlog a SYN is dropped, and its retransmission passes. With RPS it waits for another CPU.
#define MAX_DEFERRAL (SECOND / 100)
// The bridge drops a frame whose source has the group bit, should a request ever get there.
#define REQUEST_MARK (GROUP << 16)
// The source and destination of a checkpoint's frames, which the bridge therefore never forwards.
#define CHECKPOINT_MAC 0x6b6863657702ULL

enum tcp_option { END_OF_OPTIONS, NO_OPERATION, WINDOW_SCALE = 3 };
enum checkpoint { SETTLE, HAND_BACK, RESET };
// What to do with a packet that is not cached. There is nothing to learn from a connection's last segments.
enum miss { TRACE, PASS, DROP, DEFER };
enum next_syn { SYN_AWAITED, SYN_DEFERRED, SYN_DROPPED };

struct tcp_header { __u32 ports, sequence, ack; __u8 offset, flags; __u16 window, checksum, urgent; };

// Returns whether a sequence number comes after another one.
INLINE int is_after(__u32 left, __u32 right)
{
    return (__s32)(right - left) < 0;
}

INLINE __u32 take_later(__u32 left, __u32 right)
{
    return is_after(left, right) ? left : right;
}

INLINE __u32 find_end(const struct __sk_buff *skb, const struct packet *packet)
{
    return NET32(packet->sequence) + get_payload_size(skb, packet) + !!(packet->tcp_flags & (SYN | FIN));
}

// Returns the window scale that a SYN announces, or NO_SCALE.
INLINE __u8 read_scale(struct __sk_buff *skb, const struct packet *packet)
{
    __u32 offset = ETHERNET + TCP_HEADER + (packet->key.is_ipv6 ? IPV6_HEADER : IPV4_HEADER);
    __u32 end = ETHERNET + packet->header_size;
    __u8 option[3];
    for (int i = 0; i < MAX_OPTIONS && offset + sizeof(option) <= end; i++) {
        if (load_bytes(skb, offset, option, sizeof(option)) || option[0] == END_OF_OPTIONS)
            break;
        if (option[0] == WINDOW_SCALE)
            return option[2] < MAX_SCALE ? option[2] : MAX_SCALE;
        offset += option[0] == NO_OPERATION ? 1 : option[1];
    }
    return NO_SCALE;
}

// Returns the other direction of the flow with this hash, or 0 if a new connection has replaced it.
INLINE struct flow *find_reverse(const struct flow *flow, __u64 hash)
{
    struct flow *reverse = map_lookup(&connections, &flow->reverse);
    return LIKELY(reverse && reverse->reverse == hash) ? reverse : 0;
}

INLINE void delete_connection(const struct flow *flow, __u64 hash)
{
    __u64 reverse = flow->reverse;
    map_delete(&connections, &hash);
    map_delete(&connections, &reverse);
}

// Returns whether a segment answers the one that `request` describes.
INLINE int answers_request(const struct context *context, const struct packet *packet, const struct flow *request,
                           const struct tcp_side *reply)
{
    const struct tcp_side *side = &request->tcp;
    if (packet->tcp_flags & SYN)
        return side->opening && side->end == reply->ack;
    return !side->opening && context->cpu->now < request->used + SECOND && side->end - reply->ack < MAX_FLIGHT &&
           reply->end - side->ack < MAX_FLIGHT;
}

// Learns a segment of a new or unknown connection. Its flow `fresh` waits in `flows` until a segment answers it, and then
// both move to `connections`.
INLINE void begin_connection(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                             struct flow *fresh, __u64 hash)
{
    struct tcp_side *reply = &fresh->tcp;
    int is_handshake = packet->tcp_flags & SYN;
    reply->end = find_end(skb, packet), reply->ack = NET32(packet->ack), reply->window = NET16(packet->window);
    reply->opening = !(packet->tcp_flags & ACK);
    reply->max_scale = is_handshake ? read_scale(skb, packet) : MAX_SCALE;
    struct flow_key key = reverse_key(&fresh->key, &fresh->action.addresses, fresh->action.ports, fresh->action.port);
    __u64 reverse = fresh->reverse;
    struct flow *request = reply->opening ? 0 : map_lookup(&flows, &reverse);
    // Each direction must mirror the other, or conntrack would see one of them on a second way, as through a gateway.
    if (!request || request->reverse != hash || differ(&request->key, &key, sizeof(key)) ||
        !answers_request(context, packet, request, reply)) {
        if (reply->opening || !is_handshake)
            map_update(&flows, &hash, fresh, BPF_ANY);
        return;
    }
    struct tcp_side *other = &request->tcp;
    if (is_handshake) {
        if (other->max_scale == NO_SCALE || reply->max_scale == NO_SCALE)
            other->max_scale = reply->max_scale = 0;
        other->scale = other->max_scale, reply->scale = reply->max_scale;
        other->ack = reply->end;
    }
    // The window of a SYN is not scaled.
    other->max_window = (__u32)other->window << (is_handshake ? 0 : MAX_SCALE), other->limit = other->ack + other->max_window;
    reply->max_window = (__u32)reply->window << (is_handshake ? 0 : MAX_SCALE), reply->limit = reply->ack + reply->max_window;
    fresh->is_reply = 1;
    if (map_update(&connections, &reverse, request, BPF_ANY) || map_update(&connections, &hash, fresh, BPF_ANY))
        context->cpu->counts[TABLE_FULL]++;
    map_delete(&flows, &reverse);
}

// --- following the segments ---

INLINE int is_ahead(const struct packet *packet, const struct tcp_side *sender, const struct tcp_side *receiver)
{
    return is_after(NET32(packet->sequence), sender->end) && is_after(NET32(packet->sequence), receiver->limit);
}

INLINE int is_in_window(const struct packet *packet, const struct tcp_side *sender, const struct tcp_side *receiver)
{
    // An endpoint ignores a RST for acknowledged data, while other segments may be retransmissions.
    __u32 first = receiver->ack - (packet->tcp_flags & RST ? 0 : receiver->max_window);
    return !is_ahead(packet, sender, receiver) && !is_after(first, NET32(packet->sequence)) &&
           !(packet->tcp_flags & ACK && is_after(NET32(packet->ack), receiver->end));
}

// Returns whether a segment needs nothing from conntrack. Its timeout differs while a window is closed.
INLINE int is_ordinary(const struct packet *packet)
{
    return (packet->tcp_flags & (SYN | FIN | RST | ACK)) == ACK && packet->window;
}

INLINE __u32 get_shown_window(const struct tcp_side *receiver)
{
    return (__u32)MAX_WINDOW << (receiver->scale & 15);
}

// Records a segment that is in the window. Returns whether a checkpoint of the kind SETTLE is due.
INLINE int advance_side(struct __sk_buff *skb, const struct packet *packet, struct tcp_side *sender, struct tcp_side *receiver)
{
    __u32 ack = NET32(packet->ack), window = (__u32)NET16(packet->window) << (sender->max_scale & 15);
    // The data in flight fits into the receiver's window, which shows a lower bound of its scale.
    if (RARELY(receiver->scale < receiver->max_scale) && NET32(packet->sequence) == sender->end &&
        sender->end - receiver->ack > (receiver->window + 1U) << (receiver->scale & 15) && receiver->window)
        receiver->scale++;
    sender->end = take_later(find_end(skb, packet), sender->end);
    sender->ack = take_later(ack, sender->ack);
    sender->limit = take_later(ack + window, sender->limit);
    sender->window = NET16(packet->window);
    if (RARELY(window > sender->max_window))
        sender->max_window = window;
    sender->reopened = sender->strays = 0;
    return RARELY(is_after(ack, receiver->due) || (receiver->unsettled && !is_after(receiver->exposed, ack)));
}

// Returns the MAC addresses that carry a flow's hash to the VXLAN device.
INLINE struct macs encode_request(__u64 hash, enum checkpoint kind)
{
    return (struct macs){ { hash, REQUEST_MARK | kind, hash >> 32 } };
}

INLINE __u64 decode_hash(const struct macs *request)
{
    return request->word[0] | (__u64)request->word[2] << 32;
}

// Queues a copy of the packet for the VXLAN device, with other MAC addresses and a tag.
INLINE void queue_copy(struct __sk_buff *skb, const struct context *context, const struct packet *packet, struct macs macs,
                       __u32 tag)
{
    write_macs(skb, &macs);
    skb->tc_index = tag;
    clone_redirect(skb, context->config->vxlan_ifindex, BPF_F_INGRESS);
    skb->tc_index = 0;
    write_macs(skb, &packet->macs);
}

INLINE void request_checkpoint(struct __sk_buff *skb, const struct context *context, const struct packet *packet, __u64 hash,
                               enum checkpoint kind)
{
    queue_copy(skb, context, packet, encode_request(hash, kind), CHECKPOINT_REQUEST);
}

// Queues a copy of the ACK that ends a connection.
INLINE void queue_last_ack(struct __sk_buff *skb, const struct context *context, const struct packet *packet, struct flow *flow,
                           struct flow *reverse, __u64 hash)
{
    flow->tcp.ending = reverse->tcp.ending = 1;
    queue_copy(skb, context, packet, encode_request(hash, RESET), LAST_SEGMENT);
}

// Forgets the connection whose last segment is about to pass conntrack.
INLINE void end_connection(const struct macs *request)
{
    __u64 hash = decode_hash(request);
    const struct flow *flow = map_lookup(&connections, &hash);
    if (flow && flow->tcp.ending)
        delete_connection(flow, hash);
}

// Notes that conntrack has seen everything that a side has sent.
INLINE void expose_side(struct tcp_side *sender, const struct tcp_side *receiver)
{
    sender->exposed = sender->unsettled ? take_later(sender->exposed, sender->end) : sender->end;
    sender->unsettled = sender->exposed != receiver->ack;
}

INLINE void start_caching(struct tcp_side *sender, const struct tcp_side *receiver)
{
    expose_side(sender, receiver);
    sender->cached = 1;
    if (sender->was_cached)
        return;
    sender->shown = receiver->ack;
    __u32 window = (receiver->limit - receiver->ack) >> ((receiver->max_scale - receiver->scale) & 15);
    sender->shown_limit = receiver->ack + window, sender->due = receiver->ack + window / 2;
    sender->was_cached = 1;
}

INLINE void stop_caching(struct tcp_side *sender, struct tcp_side *receiver)
{
    if (sender->cached)
        sender->cached = receiver->cached = sender->burst = receiver->burst = 0;
}

// Returns whether a segment is a FIN or the last ACK, while conntrack waits for no acknowledgement. The states that
// these lead to do not depend on sequence numbers, so they need no checkpoint.
INLINE int closes_quietly(const struct __sk_buff *skb, const struct packet *packet, const struct tcp_side *sender,
                          const struct tcp_side *receiver)
{
    __u8 flags = packet->tcp_flags & (SYN | FIN | RST | ACK);
    return (flags == (FIN | ACK) || (flags == ACK && sender->finished && receiver->finished)) &&
           NET32(packet->sequence) == sender->end && (flags & FIN || !get_payload_size(skb, packet)) &&
           !sender->unsettled && !receiver->unsettled && !sender->reopened && !sender->ending;
}

// Records such a segment of a cached connection, and shows conntrack a copy of it.
INLINE void close_side(struct __sk_buff *skb, const struct context *context, const struct packet *packet, struct flow *flow,
                       struct flow *reverse, __u64 hash)
{
    advance_side(skb, packet, &flow->tcp, &reverse->tcp);
    flow->tcp.cached = reverse->tcp.cached = 0;
    flow->tcp.finished = 1;
    if (packet->tcp_flags & FIN)
        queue_copy(skb, context, packet, join_macs(CHECKPOINT_MAC, CHECKPOINT_MAC), CHECKPOINT_SEGMENT);
    else
        queue_last_ack(skb, context, packet, flow, reverse, hash);
}

// Returns whether a segment outside the window must be dropped. Conntrack ignores old data in any case, and accepts any RST
// of a closing connection.
INLINE int refuse_stray(const struct packet *packet, struct tcp_side *sender, const struct tcp_side *receiver)
{
    if (sender->strays && sender->stray == packet->sequence)
        sender->strays = MAX_STRAYS;
    if (sender->strays >= MAX_STRAYS)
        return 0;
    sender->strays++, sender->stray = packet->sequence;
    if (sender->reopened)
        return 0;
    if (packet->tcp_flags & RST)
        return !sender->finished && !receiver->finished;
    return packet->tcp_flags & FIN || is_ahead(packet, sender, receiver);
}

// Follows a SYN with the ports of a known connection.
INLINE enum miss follow_syn(struct flow *flow, struct flow *reverse, __u64 hash, __u64 now)
{
    if (!flow->tcp.ending) {
        // Conntrack believes any RST until it has seen another segment.
        stop_caching(&flow->tcp, &reverse->tcp);
        flow->tcp.reopened = reverse->tcp.reopened = 1;
        return TRACE;
    }
    if (flow->tcp.next_syn == SYN_DROPPED) {
        delete_connection(flow, hash);
        return TRACE;
    }
    if (flow->tcp.next_syn == SYN_AWAITED)
        flow->used = now;
    flow->tcp.next_syn = now <= flow->used + MAX_DEFERRAL ? SYN_DEFERRED : SYN_DROPPED;
    return flow->tcp.next_syn == SYN_DEFERRED ? DEFER : DROP;
}

// Records a RST that is in the window, and returns the checkpoint that it needs.
INLINE enum checkpoint record_reset(const struct packet *packet, struct tcp_side *sender, struct tcp_side *receiver)
{
    sender->reset = NET32(packet->sequence);
    sender->reopened = receiver->reopened = 0;
    // Conntrack takes its sequence number for data that has been sent.
    sender->exposed = take_later(sender->reset, sender->end), sender->unsettled = 1;
    // The receiver answers any other RST with an ACK, and keeps the connection (RFC 5961, section 3.2).
    if (sender->reset != receiver->ack && sender->reset != sender->end && !sender->finished && !receiver->finished)
        return HAND_BACK;
    sender->ending = receiver->ending = 1;
    return RESET;
}

// Follows a segment that takes the full path. `is_cached`: neither direction has expired.
INLINE enum miss follow_segment(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                                struct flow *flow, struct flow *reverse, __u64 hash, int is_cached)
{
    struct tcp_side *sender = &flow->tcp, *receiver = &reverse->tcp;
    __u8 flags = packet->tcp_flags;
    if (flags & SYN)
        return follow_syn(flow, reverse, hash, context->cpu->now);
    // Conntrack finds any other combination of flags invalid.
    if (sender->ending || (flags & RST ? flags & (FIN | URG) : !(flags & ACK)))
        return PASS;
    if (!is_in_window(packet, sender, receiver)) {
        if (sender->strays < MAX_STRAYS || (sender->behind && !sender->reopened))
            return refuse_stray(packet, sender, receiver) ? DROP : PASS;
        delete_connection(flow, hash);
        return PASS;
    }
    flow->used = reverse->used = context->cpu->now;
    stop_caching(sender, receiver);
    if (flags & RST && !sender->was_cached) {
        delete_connection(flow, hash);
        return PASS;
    }
    enum checkpoint kind;
    if (flags & RST) {
        kind = record_reset(packet, sender, receiver);
    } else {
        int is_quiet = closes_quietly(skb, packet, sender, receiver);
        int is_due = advance_side(skb, packet, sender, receiver) && sender->was_cached;
        sender->finished |= flags & FIN;
        if (sender->finished && receiver->finished) {
            // The copy of a FIN may still be queued, and needs an ACK behind it.
            if (!(flags & FIN))
                queue_last_ack(skb, context, packet, flow, reverse, hash);
            return PASS;
        }
        if (is_quiet)
            return PASS;
        sender->burst = is_cached ? sender->burst + 1 : 0;
        if ((sender->opening || sender->burst >= MIN_BURST) && is_ordinary(packet) && !sender->finished && !receiver->finished) {
            start_caching(sender, receiver);
            start_caching(receiver, sender);
        }
        sender->opening = 0;
        if (!sender->behind && !is_due)
            return TRACE;
        kind = sender->behind ? HAND_BACK : SETTLE;
    }
    sender->behind = receiver->behind = 0;
    request_checkpoint(skb, context, packet, hash, kind);
    return TRACE;
}
