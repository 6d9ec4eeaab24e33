// Finds the owner to which a sparse mesh sends an ARP request or neighbour solicitation, instead of flooding it.
//
// The owner still answers, so a stale binding causes no wrong reply. It only delays one, because a repeated request is
// flooded. Probes and announcements are meant for everybody, and are always flooded. So are all requests while the daemon
// is away, since it keeps the bindings current.
// Source: RFC 826; RFC 5227, section 2; RFC 4861, section 4.3; RFC 6085 (IPv6 multicast to a unicast MAC address).
#pragma once
#include "bindings.h"

#define TYPE_ARP NET16(0x0806)
#define ARP_REQUEST 0x0100040600080100ULL  // the fixed fields of a request for IPv4 over Ethernet, first byte lowest
#define SOLICITATION 135
// Both are destinations as `mac_to_u64` returns them. The second lacks the last three bytes of the target.
#define BROADCAST 0xffffffffffffULL
#define SOLICITED_NODE 0xff3333ULL
// A request counts as repeated for this many seconds. Hosts repeat one after a second, and keep an answer for a minute.
#define REQUEST_MEMORY 10
#define REQUEST_BITS 15
#define REQUEST_HASHES 3

// The short ids of the bindings' hosts. It is empty unless the mesh is sparse.
struct map DATA("maps") short_ids = { BPF_MAP_TYPE_HASH, 8, 4, 4096, BPF_F_NO_PREALLOC };
// The recent requests, as a Bloom filter whose slots expire. Unlike a cache it forgets nothing under load, so its only
// error is to flood a first request: fewer than 1 % while a host's containers send up to 200 a second.
struct requests { __u32 until[1 << REQUEST_BITS]; };
struct map DATA("maps") requests = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct requests), 1, 0 };

// Returns whether the frame is an ARP request from a host with another address, and sets `target`.
INLINE int read_arp_request(struct __sk_buff *skb, __u64 destination, struct ip *target)
{
    struct { __u64 fixed; __u16 sender_mac[3], sender[2], target_mac[3]; __u32 target; } arp;
    if (destination != BROADCAST || load_bytes(skb, ETHERNET, &arp, __builtin_offsetof(typeof(arp), target) + 4))
        return 0;
    __u32 sender = arp.sender[0] | (__u32)arp.sender[1] << 16;
    map_ipv4(target, arp.target);
    return arp.fixed == ARP_REQUEST && sender && sender != arp.target;
}

// Returns whether the frame is a multicast neighbour solicitation from a global address, and sets `target`.
// Duplicate address detection sends from ::, and a router's own probes come from a link-local address.
INLINE int read_solicitation(struct __sk_buff *skb, __u64 destination, struct ip *target)
{
    struct { __u32 flow; __u16 size; __u8 next, hops; struct ip source, group; __u8 type, rest[7]; struct ip target; } packet;
    if (load_bytes(skb, ETHERNET, &packet, sizeof(packet)) || packet.next != ICMPV6 || packet.type != SOLICITATION)
        return 0;
    *target = packet.target;
    __u32 prefix = NET32(packet.source.word[0]);
    return destination == (SOLICITED_NODE | packet.target.half[1] >> 40 << 24) && prefix && prefix >> 22 != 0xfe80 >> 6;
}

// Records a request, and returns whether its sender has just asked for the same target.
INLINE int is_repeated(__u64 source, const struct ip *target, __u32 second)
{
    __u32 zero = 0;
    struct requests *recent = map_lookup(&requests, &zero);
    if (!recent)
        return 1;
    __u64 words[] = { source, target->half[0], target->half[1], 0 }, hash = 0;
#pragma unroll
    for (int i = 0; i < 4; i++) {
        hash = (hash ^ words[i]) * HASH_FACTOR;
        hash ^= hash >> 32;
    }
    int is_known = 1;
#pragma unroll
    for (int i = 0; i < REQUEST_HASHES; i++, hash >>= REQUEST_BITS) {
        __u32 *until = &recent->until[hash % (1 << REQUEST_BITS)];
        is_known &= *until > second;
        *until = second + REQUEST_MEMORY;
    }
    return is_known;
}

// Returns the binding of the address that a frame from the bridge asks for, or 0 if the frame must be flooded.
INLINE const struct binding *find_requested_binding(struct __sk_buff *skb, __u64 destination, __u64 source)
{
    __u64 this_host = THIS_HOST;
    __u32 zero = 0, type = READ_CONTEXT(skb, protocol);
    struct ip target;
    // The same address in a VLAN may have another owner.
    if (!map_lookup(&short_ids, &this_host) || READ_CONTEXT(skb, vlan_present))
        return 0;
    if (type == TYPE_ARP ? !read_arp_request(skb, destination, &target)
                         : type != TYPE_IPV6 || !read_solicitation(skb, destination, &target))
        return 0;
    const struct router *daemon = map_lookup(&router, &zero);
    __u64 now = now_ns();
    if (!daemon || now > daemon->alive + ROUTER_AWAY)
        return 0;
    const struct binding *binding = map_lookup(&bindings, &target);
    return binding && binding->mac != source && !is_repeated(source, &target, now / SECOND) ? binding : 0;
}
