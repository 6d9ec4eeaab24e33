// Keeps a checksum from overwriting a header after filters and rules have read it.
//
// A sender can leave a checksum to the last device on its host (CHECKSUM_PARTIAL). The kernel's own protocols put it where
// it belongs, but the user of a packet socket (PACKET_VNET_HDR), an XDP socket or a tap device chooses the position, and a
// program cannot read it. gVisor and virtual machines send all their packets like this. So the pending checksum of such a
// frame is cancelled, and computed here in its proper field. For GSO frames, the kernel checks the position.
//
// The functions that take a writable `skb` invalidate pointers into the frame.
#pragma once
#include <linux/in.h>
#include "senders.h"

#define MAC_HEADER 14
// An IPv6 header: the kernel leaves no less of a packet.
#define MIN_REMAINDER 40
// The size of the buffer, a power of two. The verifier's time limits packets to jumbo frames.
#define CHUNK 256
#define MAX_CHUNKS 36

// Returns a size of 1 to CHUNK bytes unchanged, but with bounds that the verifier sees.
INLINE __u64 bound_size(__u32 size)
{
    __u64 below = size - 1;
    asm volatile("" : "+r"(below));
    below &= CHUNK - 1;
    asm volatile("" : "+r"(below));
    return below + 1;
}

// The kernel ignores the update of a checksum while one is pending. The first bytes of the frame serve as the field.
INLINE int has_pending_checksum(struct __sk_buff *skb)
{
    __u16 before, after;
    if (load_bytes(skb, 0, &before, sizeof(before)) || l4_csum_replace(skb, 0, 0, 1, 0) ||
        load_bytes(skb, 0, &after, sizeof(after)))
        return 1;
    return before == after || store_bytes(skb, 0, &before, sizeof(before), 0);
}

// Returns whether the sender may have chosen where a checksum will be written.
INLINE int has_untrusted_checksum(struct __sk_buff *skb)
{
    return RARELY(is_built_by_sender(skb)) && !skb->gso_size && has_pending_checksum(skb);
}

// Cancels a pending checksum whose range starts within the first `size` bytes, at most CHUNK. Returns 0 on success.
//
// The kernel does that when so many bytes are removed from a packet, so they are removed and put back.
INLINE int cancel_checksum(struct __sk_buff *skb, __u32 size, __u8 *saved)
{
    __u32 length = skb->len, needed = MAC_HEADER + size + MIN_REMAINDER;
    return (length < needed && change_tail(skb, needed, 0)) || load_bytes(skb, MAC_HEADER, saved, bound_size(size)) ||
           adjust_room(skb, -(int)size, BPF_ADJ_ROOM_MAC, 0) || adjust_room(skb, size, BPF_ADJ_ROOM_MAC, 0) ||
           store_bytes(skb, MAC_HEADER, saved, bound_size(size), 0) || (length < needed && change_tail(skb, length, 0));
}

// Does what the device would: sums the frame from `start`, and writes the result to `field`. Returns 0 on success.
INLINE int write_checksum(struct __sk_buff *skb, __u32 start, __u32 field, __u8 *chunk)
{
    __u32 sum = 0, length = skb->len;
    if (length - start > CHUNK * MAX_CHUNKS)
        return -1;
#pragma nounroll
    for (int i = 0; i < MAX_CHUNKS && start + CHUNK < length; i++, start += CHUNK) {
        load_bytes(skb, start, chunk, CHUNK);
        sum = csum_diff(0, 0, chunk, CHUNK, sum);
    }
    __builtin_memset(chunk, 0, CHUNK);
    load_bytes(skb, start, chunk, bound_size(length - start));
    sum = csum_diff(0, 0, chunk, CHUNK, sum);
    sum = (sum & 0xffff) + (sum >> 16);
    __u16 checksum = ~(sum + (sum >> 16));
    // For UDP, 0 would mean that there is none.
    checksum = checksum ? checksum : 0xffff;
    return store_bytes(skb, field, &checksum, sizeof(checksum), 0);
}

// Makes an untrusted checksum harmless in an IP packet whose transport header is at `start`. Returns 0 on success.
INLINE int complete_checksum(struct __sk_buff *skb, __u32 protocol, __u32 start)
{
    __u8 buffer[CHUNK] __attribute__((aligned(8))) = { 0 };
    int has_field = protocol == IPPROTO_TCP || protocol == IPPROTO_UDP;
    if (!has_field && protocol != IPPROTO_IPIP && protocol != IPPROTO_IPV6 && protocol != IPPROTO_GRE)
        return -1;
    __u32 field = start + (protocol == IPPROTO_UDP ? 6 : 16);
    if (field + 2 > skb->len || cancel_checksum(skb, field, buffer))
        return -1;
    // One that is still pending lies after the header, as that of a packet in a tunnel does.
    if (has_pending_checksum(skb))
        return 0;
    return has_field ? write_checksum(skb, start, field, buffer) : -1;
}
