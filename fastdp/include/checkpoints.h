// Builds the segments of a checkpoint, and passes them to conntrack. connections.h explains checkpoints, and requests them.
#pragma once
#include "connections.h"

// Turns the frame into a segment without payload, and passes a copy to the bridge, which trims it to the IP length.
INLINE void show_segment(struct __sk_buff *skb, const struct flow_key *key, __u8 flags, __u32 sequence, __u32 ack, __u16 window)
{
    const struct ip_pair *addresses = &key->addresses;
    struct tcp_header tcp = { key->ports, NET32(sequence), NET32(ack), TCP_HEADER << 2, flags, NET16(window), 0, 0 };
    __u32 sum = NET16(TCP + TCP_HEADER), offset;
    if (key->is_ipv6) {
        __u32 start[2] = { NET32(6 << 28), NET32(TCP_HEADER << 16 | TCP << 8 | ORIGIN_TTL) };
        store_bytes(skb, ETHERNET, start, sizeof(start), BPF_F_RECOMPUTE_CSUM);
        store_bytes(skb, ETHERNET + sizeof(start), addresses, sizeof(*addresses), BPF_F_RECOMPUTE_CSUM);
        sum = csum_diff(0, 0, addresses, sizeof(*addresses), sum), offset = ETHERNET + IPV6_HEADER;
    } else {
        __u32 ip[5] = { NET32(NO_OPTIONS << 24 | (IPV4_HEADER + TCP_HEADER)), 0, NET32(ORIGIN_TTL << 24 | TCP << 16),
                        addresses->source.word[3], addresses->destination.word[3] };
        ip[2] |= (__u32)~fold_sum((__u32)csum_diff(0, 0, ip, sizeof(ip), 0)) << 16;
        store_bytes(skb, ETHERNET, ip, sizeof(ip), BPF_F_RECOMPUTE_CSUM);
        sum = csum_diff(0, 0, ip + 3, 8, sum), offset = ETHERNET + IPV4_HEADER;
    }
    tcp.checksum = ~fold_sum((__u32)csum_diff(0, 0, &tcp, sizeof(tcp), sum));
    store_bytes(skb, offset, &tcp, sizeof(tcp), BPF_F_RECOMPUTE_CSUM);
    clone_redirect(skb, READ_CONTEXT(skb, ifindex), BPF_F_INGRESS);
}

// Returns the acknowledged position of a side, or as much of it as conntrack would accept now.
INLINE __u32 choose_position(const struct tcp_side *sender, const struct tcp_side *receiver)
{
    __u32 ack = receiver->ack;
    return is_after(ack, sender->shown_limit) ? sender->shown_limit : ack;
}

INLINE void record_position(struct tcp_side *sender, const struct tcp_side *receiver, __u32 position)
{
    __u32 window = get_shown_window(receiver);
    sender->shown = position;
    sender->shown_limit = position + window, sender->due = position + window / 4;
    sender->unsettled = is_after(sender->exposed, position);
}

// Moves conntrack to what both sides have acknowledged. It accepts an acknowledgement only for data that it has seen, and
// at most a window before its end. Earlier checkpoints may have been lost, so the first segments try three distances. The
// largest windows make the next checkpoint come late. Returns whether conntrack's window was too small for the whole way.
INLINE int settle_connection(struct __sk_buff *skb, struct flow *flow, struct flow *reverse)
{
    struct tcp_side *near = &flow->tcp, *far = &reverse->tcp;
    __u32 here = choose_position(near, far), there = choose_position(far, near);
    int is_short = here == near->shown_limit || there == far->shown_limit;
    if (near->scale)
        show_segment(skb, &flow->key, ACK, here, far->shown - (LARGE_LAG << (near->scale & 15)), MAX_WINDOW);
    show_segment(skb, &flow->key, ACK, here, far->shown - LARGE_LAG, MAX_WINDOW);
    show_segment(skb, &flow->key, ACK, here, far->shown, MAX_WINDOW);
    show_segment(skb, &reverse->key, ACK, there, here, MAX_WINDOW);
    show_segment(skb, &flow->key, ACK, here, there, MAX_WINDOW);
    record_position(near, far, here);
    record_position(far, near, there);
    return is_short;
}

// Moves conntrack to what both sides have sent, or with the kind SETTLE, acknowledged.
INLINE void update_conntrack(struct __sk_buff *skb, struct flow *flow, struct flow *reverse, enum checkpoint kind)
{
    struct tcp_side *near = &flow->tcp, *far = &reverse->tcp;
    struct macs macs = join_macs(CHECKPOINT_MAC, CHECKPOINT_MAC);
    write_macs(skb, &macs);
    skb->tc_index = CHECKPOINT_SEGMENT;
    for (int round = 0; round < 2; round++)
        if (!settle_connection(skb, flow, reverse))
            break;
    if (kind == SETTLE)
        return;
    expose_side(near, far);
    expose_side(far, near);
    show_segment(skb, &reverse->key, ACK, far->end, near->shown, far->window);
    show_segment(skb, &flow->key, ACK, near->end, far->shown, near->window);
}

// Returns the one's complement sum of as many of the frame's bytes from `start` to `end` as fit into a buffer.
INLINE __u16 sum_part(struct __sk_buff *skb, struct flow *buffer, __u32 start, __u32 end)
{
    if (start >= end)
        return 0;
    __u64 last = end - start - 1;
    __builtin_memset(buffer, 0, sizeof(*buffer));
    // Otherwise the compiler would compare another register than the one that it passes.
    asm volatile("" : "+r"(last));
    load_bytes(skb, start, buffer, (last < sizeof(*buffer) ? last : sizeof(*buffer) - 1) + 1);
    return fold_sum((__u32)csum_diff(0, 0, buffer, sizeof(*buffer), 0));
}

// Returns whether the endpoint and conntrack would accept the checksum of this flow's segment.
INLINE int has_valid_checksum(struct __sk_buff *skb, const struct context *context, const struct flow_key *key)
{
    __u16 length;
    if (has_pending_checksum(skb))
        return 1;
    if (load_bytes(skb, ETHERNET + (key->is_ipv6 ? 4 : 2), &length, sizeof(length)))
        return 0;
    __u32 start = ETHERNET + (key->is_ipv6 ? IPV6_HEADER : IPV4_HEADER), size = NET16(length) - (key->is_ipv6 ? 0 : IPV4_HEADER);
    // The prefix of an IPv4-mapped address adds 0xffff, which changes no one's complement sum.
    __u32 sum = csum_diff(0, 0, &key->addresses, sizeof(key->addresses), NET16(TCP + size));
    // The verifier of Linux 5.10 may take a loop for endless. These parts cover a full frame of Ethernet.
#define PART(number) sum_part(skb, &context->cpu->fresh, start + number * sizeof(struct flow), start + size)
    sum = fold_sum(sum) + PART(0) + PART(1) + PART(2) + PART(3) + PART(4) + PART(5);
    return fold_sum(sum) == 0xffff;
}

// Sends the checkpoint that this frame requests. The frame is a copy of the segment that has caused it.
INLINE void send_checkpoint(struct __sk_buff *skb, const struct context *context, const struct macs *request)
{
    __u64 hash = decode_hash(request);
    enum checkpoint kind = request->word[1] & ~REQUEST_MARK;
    struct flow *flow = map_lookup(&connections, &hash), *reverse = flow ? find_reverse(flow, hash) : 0;
    if (!reverse || (kind == RESET) != flow->tcp.ending)
        return;
    context->cpu->counts[CHECKPOINTS]++;
    // A damaged RST ends nothing, while its replica would have a good checksum.
    if (kind == RESET && !has_valid_checksum(skb, context, &flow->key)) {
        flow->tcp.ending = reverse->tcp.ending = 0;
        kind = HAND_BACK;
    }
    // A SYN or the second FIN may have overtaken the request, and conntrack would take an ACK for its answer.
    if (!flow->tcp.reopened && !(flow->tcp.finished && reverse->tcp.finished))
        update_conntrack(skb, flow, reverse, kind);
    if (kind != RESET)
        return;
    write_macs(skb, request);
    skb->tc_index = LAST_SEGMENT;
    show_segment(skb, &flow->key, RST, flow->tcp.reset, 0, 0);
}
