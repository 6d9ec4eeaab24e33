// Reads and rewrites the headers of IPv4 and IPv6 packets in Ethernet frames.
#pragma once
#include "forwarding.h"

#define NET16(number) __builtin_bswap16(number)
#define NET32(number) __builtin_bswap32(number)
#define TYPE_IPV4 NET16(0x0800)
#define TYPE_IPV6 NET16(0x86dd)
#define IPV4_HEADER 20
#define IPV6_HEADER 40
#define UDP_HEADER 8
#define TCP_HEADER 20
#define NO_OPTIONS 0x45                 // IPv4's version and header length
#define IS_FRAGMENT NET16(0x3fff)       // the flag MF and the fragment offset
#define FIRST_LINK_LOCAL_TYPE 130       // ICMPv6 types from here on are MLD and neighbour discovery
#define ECN_MASK 3
#define HASH_FACTOR 0x9e3779b97f4a7c15  // 2^64 divided by the golden ratio

// Reads a field of the context in one instruction. The compiler might otherwise compute its address, or keep a packet
// pointer across a call, and the verifier refuses both.
#define READ_CONTEXT(skb, field) ({                                                                                    \
    __u64 value;                                                                                                       \
    asm volatile("%0 = *(u32 *)(%1 + %2)"                                                                              \
                 : "=r"(value) : "r"(skb), "i"(__builtin_offsetof(struct __sk_buff, field)) : "memory");               \
    value;                                                                                                             \
})
#define FRAME(skb) ((__u8 *)READ_CONTEXT(skb, data))
#define FRAME_END(skb) ((__u8 *)READ_CONTEXT(skb, data_end))

enum protocol { ICMP = 1, TCP = 6, UDP = 17, ICMPV6 = 58 };
enum tcp_flag { FIN = 1, SYN = 2, RST = 4, ACK = 16, URG = 32 };

// An IPv6 address, or an IPv4-mapped one (RFC 4291, section 2.5.5.2).
struct ip { union { __u32 word[4]; __u64 half[2]; }; };
struct ip_pair { struct ip source, destination; };
// The destination and the source of a frame.
struct macs { __u32 word[3]; };
// `port` is the ifindex of the bridge port on which the flow enters, or 0 if it comes from another host.
struct flow_key { struct ip_pair addresses; __u32 ports, port; __u8 protocol, is_ipv6, spare[6]; };
// `fingerprint` has the fields of the IP header that NAT leaves alone, among them TOS, length, TTL and, in its top
// bits, the flags of IPv4.
// `header_size` is that of the IP and transport headers. The last three fields are TCP's, in network byte order.
struct packet {
    struct flow_key key;
    struct macs macs;
    __u64 fingerprint;
    __u8 ttl, tos, tcp_flags, header_size;
    __u32 sequence, ack;
    __u16 window;
};

INLINE int same_macs(const struct macs *left, const struct macs *right)
{
    return LIKELY(left->word[0] == right->word[0] && left->word[1] == right->word[1] && left->word[2] == right->word[2]);
}

INLINE __u64 get_destination_mac(const struct macs *macs)
{
    return macs->word[0] | (__u64)(macs->word[1] & 0xffff) << 32;
}

INLINE __u64 get_source_mac(const struct macs *macs)
{
    return macs->word[1] >> 16 | (__u64)macs->word[2] << 16;
}

INLINE struct macs join_macs(__u64 destination, __u64 source)
{
    return (struct macs){ { destination, destination >> 32 | source << 16, source >> 16 } };
}

// Returns non-zero if the frame is too short.
INLINE long write_macs(struct __sk_buff *skb, const struct macs *macs)
{
    __u8 *frame = FRAME(skb);
    if (RARELY(frame + ETHERNET > FRAME_END(skb)))
        return -1;
    *(struct macs *)frame = *macs;
    return 0;
}

INLINE void map_ipv4(struct ip *address, __u32 ipv4)
{
    address->half[0] = 0, address->half[1] = NET32(0xffff) | (__u64)ipv4 << 32;
}

INLINE int parse_transport(const __u8 *header, const __u8 *end, __u8 protocol, int is_ipv6, __u32 port, struct packet *packet)
{
    __u8 size = UDP_HEADER, flags = 0;
    packet->sequence = packet->ack = packet->window = 0;
    if (protocol == TCP) {
        if (RARELY(header + TCP_HEADER > end))
            return 0;
        size = header[12] >> 4 << 2, flags = header[13];
        packet->sequence = *(const __u32 *)(header + 4), packet->ack = *(const __u32 *)(header + 8);
        packet->window = *(const __u16 *)(header + 14);
    } else if (RARELY(protocol != UDP) &&
               (is_ipv6 ? protocol != ICMPV6 || header[0] >= FIRST_LINK_LOCAL_TYPE : protocol != ICMP)) {
        return 0;
    }
    // The key is compared in words of 8 bytes, and the CPU stalls when it reads a word that it has just written in parts.
    *(__u64 *)&packet->key.ports = *(const __u32 *)header | (__u64)port << 32;
    *(__u64 *)&packet->key.protocol = protocol | is_ipv6 << 8;
    packet->tcp_flags = flags;
    packet->header_size = size + (is_ipv6 ? IPV6_HEADER : IPV4_HEADER);
    return 1;
}

// Reads the frame that begins at `offset`. Returns whether it has a TCP, UDP or ICMP packet that is no fragment and has
// neither options nor extension headers. `port` is that of the key.
INLINE int parse_packet(struct __sk_buff *skb, const int offset, __u32 port, struct packet *packet)
{
    const __u8 *frame = FRAME(skb) + offset, *end = FRAME_END(skb), *ip = frame + ETHERNET;
    if (RARELY(ip + IPV4_HEADER + UDP_HEADER > end))
        return 0;
    __u16 type = *(const __u16 *)(frame + 12);
    packet->macs = *(const struct macs *)frame;
    if (LIKELY(type == TYPE_IPV4)) {
        if (RARELY(ip[0] != NO_OPTIONS || *(const __u16 *)(ip + 6) & IS_FRAGMENT))
            return 0;
        map_ipv4(&packet->key.addresses.source, *(const __u32 *)(ip + 12));
        map_ipv4(&packet->key.addresses.destination, *(const __u32 *)(ip + 16));
        packet->fingerprint = *(const __u32 *)ip | (__u64)*(const __u16 *)(ip + 4) << 32 | (__u64)ip[8] << 48 |
                              (__u64)ip[6] << 56;
        packet->ttl = ip[8], packet->tos = ip[1];
        return parse_transport(ip + IPV4_HEADER, end, ip[9], 0, port, packet);
    }
    if (type != TYPE_IPV6 || ip + IPV6_HEADER + UDP_HEADER > end)
        return 0;
    packet->key.addresses = *(const struct ip_pair *)(ip + 8);
    packet->fingerprint = *(const __u32 *)ip | (__u64)*(const __u32 *)(ip + 4) << 32;
    packet->ttl = ip[7], packet->tos = ip[0] << 4 | ip[1] >> 4;
    return parse_transport(ip + IPV6_HEADER, end, ip[6], 1, port, packet);
}

// Moves the headers that `parse_packet` reads into the linear part of the buffer. Some drivers leave them in a page.
INLINE void pull_headers(struct __sk_buff *skb)
{
    if (LIKELY(FRAME(skb) + ETHERNET + IPV6_HEADER + TCP_HEADER <= FRAME_END(skb)))
        return;
    __u32 size = ETHERNET + (skb->protocol == TYPE_IPV6 ? IPV6_HEADER : IPV4_HEADER) + TCP_HEADER, length = skb->len;
    if (size > length)
        size = length;
    if (RARELY(FRAME_END(skb) - FRAME(skb) < size))
        pull_data(skb, size);
}

INLINE __u32 get_ip_length(const struct packet *packet)
{
    return packet->key.is_ipv6 ? NET16(packet->fingerprint >> 32) + IPV6_HEADER : NET16(packet->fingerprint >> 16);
}

// Returns the size of the transport payload. The frame may be padded, and the IP header of a GSO frame may have no length.
INLINE __u32 get_payload_size(const struct __sk_buff *skb, const struct packet *packet)
{
    if (READ_CONTEXT(skb, gso_size))
        return READ_CONTEXT(skb, len) - ETHERNET - packet->header_size;
    return get_ip_length(packet) - packet->header_size;
}

// Returns the key of the packets that answer one with these addresses and ports. They enter on `port`.
INLINE struct flow_key reverse_key(const struct flow_key *key, const struct ip_pair *addresses, __u32 ports, __u32 port)
{
    return (struct flow_key){
        { addresses->destination, addresses->source }, ports << 16 | ports >> 16, port, key->protocol, key->is_ipv6, { 0 },
    };
}

INLINE __u16 fold_sum(__u64 sum)
{
    sum = (sum & 0xffff) + (sum >> 16);
    sum = (sum & 0xffff) + (sum >> 16);
    return sum + (sum >> 16);
}

// Returns the size of the largest IP packet that the frame becomes on the wire.
INLINE __u32 get_wire_size(const struct __sk_buff *skb, const struct packet *packet)
{
    __u32 payload = READ_CONTEXT(skb, gso_size);
    return payload ? payload + packet->header_size : READ_CONTEXT(skb, len) - ETHERNET;
}

// Replaces the addresses and ports of a TCP or UDP packet. `difference` is the change in the sum of the addresses.
// Returns non-zero on failure.
INLINE long translate_packet(struct __sk_buff *skb, const struct flow_key *old, const struct ip_pair *addresses,
                             __u32 ports, __u32 difference)
{
    __u32 transport = ETHERNET + (old->is_ipv6 ? IPV6_HEADER : IPV4_HEADER);
    __u32 checksum = transport + (old->protocol == UDP ? 6 : 16);
    // A UDP checksum of 0 means that there is none.
    __u64 flags = old->protocol == UDP ? BPF_F_MARK_MANGLED_0 : 0;
    long error;
    if (old->is_ipv6) {
        // For CHECKSUM_COMPLETE, the kernel expects a checksum in the IP header to cancel the change. IPv6 has none.
        error = store_bytes(skb, ETHERNET + 8, addresses, sizeof(*addresses), BPF_F_RECOMPUTE_CSUM);
    } else {
        __u32 both[2] = { addresses->source.word[3], addresses->destination.word[3] };
        error = store_bytes(skb, ETHERNET + 12, both, sizeof(both), 0);
        error |= l3_csum_replace(skb, ETHERNET + 10, 0, difference, 0);
    }
    error |= l4_csum_replace(skb, checksum, 0, difference, flags | BPF_F_PSEUDO_HDR);
    error |= l4_csum_replace(skb, checksum, old->ports, ports, flags | sizeof(ports));
    return error | store_bytes(skb, transport, &ports, sizeof(ports), 0);
}
