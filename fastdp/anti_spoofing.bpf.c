// The anti-spoofing filter of a pod's port: an eBPF program that drops frames whose source is not one of the pod's.
//
// Theory of operation
//
// Network policy selects by source address, which a pod with raw sockets could forge. This program is the first tc filter
// at the ingress of the host's end of the pod's veth. It checks the source MAC, then the source addresses in IPv4, ARP,
// IPv6 and neighbour discovery (ND). Accepted frames continue to the port's next program, or to the bridge.
//
// Each port has two maps. `guard` holds the MAC and the first addresses, so that most frames need only a comparison.
// `prefixes` is an LPM trie of all further permitted sources. 0.0.0.0 and :: always pass, since hosts without an address
// send from them (DHCP, duplicate address detection, IGMP and MLD).
//
// Receivers cannot be trusted to ignore ND in fragments (RFC 6980): connection tracking on the bridge reassembles a packet
// and passes it on without its fragment header. An IPv6 packet therefore passes only if the filter sees its whole header
// chain (RFC 7112, RFC 7113), and a first fragment only if that chain does not end in ND.
//
// What the filter and the policies have read must not change afterwards, so the filter fills in untrusted checksums.
#include "include/checksum_offload.h"

#define MAX_ADDRESSES 8
#define ETHERNET 14
#define IPV6_HEADER 40
#define MAX_EXTENSIONS 8
#define FRAGMENT_UNIT 8
#define FRAGMENT_OFFSET 0xfff8
#define MORE_FRAGMENTS 1
#define MAX_LLC_LENGTH 1500
#define MAX_PREFIXES 1024
#define NET16(number) __builtin_bswap16(number)

enum ethertype {
    IPV4 = NET16(0x0800), ARP = NET16(0x0806), IPV6 = NET16(0x86dd),
    VLAN = NET16(0x8100), QINQ = NET16(0x88a8), OLD_QINQ = NET16(0x9100),
};
enum next {
    HOP_BY_HOP = 0, ROUTING = 43, FRAGMENT = 44, AUTHENTICATION = 51, ICMPV6 = 58, DEST_OPTIONS = 60,
    MOBILITY = 135, HIP = 139, SHIM6 = 140,
};
enum icmpv6 { ROUTER_SOLICITATION = 133, ROUTER_ADVERTISEMENT, SOLICITATION, ADVERTISEMENT, REDIRECT };
enum option { SOURCE_LINK = 1, TARGET_LINK = 2, NONCE = 14 };
// fastdp/anti_spoofing.py has the names of these counters, in the same order.
enum kind { MAC, IPV4_SOURCE, ARP_SENDER, IPV6_SOURCE, NEIGHBOUR, CHECKSUM, KINDS };

struct address6 { __u32 word[4]; };
// The pod's MAC and first addresses (network order, 0 if unused), whether any source may pass, the drop counters, and a
// time that only the router reads. Routers of other releases read this layout.
struct guard {
    __u8 mac[6]; __u16 any_source;
    __u32 v4[MAX_ADDRESSES]; struct address6 v6[MAX_ADDRESSES];
    __u64 dropped[7], started;
};
// A further permitted source. Its family is the size of its address, and counts towards the prefix length.
struct prefix { __u32 bits, family; struct address6 address; };

struct map SECTION("maps") guard = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct guard), 1, 0 };
struct map SECTION("maps") prefixes = { BPF_MAP_TYPE_LPM_TRIE, sizeof(struct prefix), 1, MAX_PREFIXES, BPF_F_NO_PREALLOC };

INLINE int drop(struct guard *filter, enum kind counter)
{
    __sync_fetch_and_add(&filter->dropped[counter], 1);
    return TC_ACT_SHOT;
}

INLINE int permits_prefix(__u32 family, __u32 first, __u32 second, __u32 third, __u32 fourth)
{
    struct prefix key;
    key.bits = 32 + 8 * family;
    key.family = family;
    key.address.word[0] = first, key.address.word[1] = second, key.address.word[2] = third, key.address.word[3] = fourth;
    return map_lookup(&prefixes, &key) != 0;
}

INLINE int permits_mac(const struct guard *filter, const __u8 *mac)
{
    const __u16 *left = (const void *)filter->mac, *right = (const void *)mac;
    if (!((left[0] ^ right[0]) | (left[1] ^ right[1]) | (left[2] ^ right[2])))
        return 1;
    return permits_prefix(6, right[0] | (__u32)right[1] << 16, right[2], 0, 0);
}

INLINE int permits_ipv4(const struct guard *filter, __u32 address)
{
    return address == filter->v4[0] || !address || permits_prefix(4, address, 0, 0, 0);
}

INLINE __u32 ipv6_differs(const struct address6 *left, const struct address6 *right)
{
    return (left->word[0] ^ right->word[0]) | (left->word[1] ^ right->word[1]) | (left->word[2] ^ right->word[2]) |
           (left->word[3] ^ right->word[3]);
}

INLINE int permits_ipv6(const struct guard *filter, const struct address6 *address)
{
    const __u32 *word = address->word;
    return !ipv6_differs(address, &filter->v6[0]) || !ipv6_differs(address, &filter->v6[1]) ||
           !(word[0] | word[1] | word[2] | word[3]) || permits_prefix(16, word[0], word[1], word[2], word[3]);
}

// Returns whether the ND message from `offset` to `end` names only the pod's addresses and has at most one option.
INLINE int check_nd(const struct __sk_buff *skb, const struct guard *filter, __u8 type, __u32 offset, __u32 end)
{
    struct { __u8 type, size, mac[6]; } option;
    struct address6 target;
    __u32 fixed_size = type == ROUTER_SOLICITATION ? 8 : 24;
    if (type == ROUTER_ADVERTISEMENT || type == REDIRECT)
        return 0;
    if (type == ADVERTISEMENT && (load_bytes(skb, offset + 8, &target, sizeof(target)) || !permits_ipv6(filter, &target)))
        return 0;
    if (end == offset + fixed_size)
        return 1;
    if (end != offset + fixed_size + sizeof(option) ||
        load_bytes(skb, offset + fixed_size, &option, sizeof(option)) || option.size != 1)
        return 0;
    return option.type == NONCE || permits_mac(filter, option.mac);
}

INLINE int is_extension(__u8 next)
{
    // A bitmap replaces eight branches, each of which the verifier would follow in every iteration of the caller's loop.
    __u64 low = 1ULL << HOP_BY_HOP | 1ULL << ROUTING | 1ULL << FRAGMENT | 1ULL << AUTHENTICATION | 1ULL << DEST_OPTIONS;
    __u64 high = 1ULL << (MOBILITY - 128) | 1ULL << (HIP - 128) | 1ULL << (SHIM6 - 128);
    return !(next & 64) && ((next & 128 ? high : low) >> (next & 63) & 1);
}

// The state of parsing an IPv6 header chain. Header `next` begins at `offset`, and the byte that named it is at `named_at`.
// `fragment_end` is the offset after the fragment header, or 0 without one. `more_fragments` is that header's M flag.
struct chain { __u32 next, offset, named_at, fragment_end, more_fragments; };

// Returns whether the upper-layer header of a packet that ends at `end` may pass.
INLINE int check_upper_layer(const struct __sk_buff *skb, const struct guard *filter, const volatile struct chain *chain,
                             __u32 end)
{
    __u32 offset = chain->offset, next = chain->next;
    __u8 type;
    if (chain->more_fragments) {
        if (offset + FRAGMENT_UNIT > end)
            return 0;
        // An overlapping fragment could rewrite all but the first eight bytes, so those must decide.
        if ((next == ICMPV6 ? offset : chain->named_at) >= chain->fragment_end + FRAGMENT_UNIT)
            return 0;
    }
    if (next != ICMPV6)
        return 1;
    if (offset >= end || load_bytes(skb, offset, &type, 1))
        return 0;
    if (type < ROUTER_SOLICITATION || type > REDIRECT)
        return 1;
    return !chain->fragment_end && check_nd(skb, filter, type, offset, end);
}

// Returns whether the headers after the IPv6 header may pass. Bytes after `end` are padding, which receivers remove.
INLINE int check_chain(const struct __sk_buff *skb, const struct guard *filter, __u8 first, __u32 size)
{
    // Volatile keeps the values on the stack, where the verifier merges the paths through the loop.
    volatile struct chain chain;
    chain.next = first, chain.offset = ETHERNET + IPV6_HEADER;
    chain.named_at = 0, chain.fragment_end = 0, chain.more_fragments = 0;
    // Jumbograms and GSO frames of more than 64 KiB have a payload length of 0.
    __u32 end = size ? ETHERNET + IPV6_HEADER + size : skb->len;
#pragma nounroll
    for (int i = 0; is_extension(chain.next); i++) {
        struct { __u8 next, size; __u16 fragment; } header;
        __u32 offset = chain.offset, next = chain.next;
        if (i == MAX_EXTENSIONS || offset + 8 > end || load_bytes(skb, offset, &header, sizeof(header)))
            return 0;
        chain.next = header.next, chain.named_at = offset;
        if (next == FRAGMENT) {
            if (chain.fragment_end || !size)
                return 0;
            // A later fragment has no headers; it is reassembled only with a first one that has passed.
            if (NET16(header.fragment) & FRAGMENT_OFFSET)
                return 1;
            chain.offset = chain.fragment_end = offset + 8;
            chain.more_fragments = NET16(header.fragment) & MORE_FRAGMENTS;
        } else {
            chain.offset = offset + 8 + ((__u32)header.size << (next == AUTHENTICATION ? 2 : 3));
        }
    }
    return check_upper_layer(skb, filter, &chain, end);
}

INLINE int check_ipv4(const struct __sk_buff *skb, struct guard *filter, const __u8 *frame, const __u8 *end)
{
    __u32 source;
    if (frame + ETHERNET + 20 <= end)
        source = *(const __u32 *)(frame + ETHERNET + 12);
    else if (load_bytes(skb, ETHERNET + 12, &source, sizeof(source)))
        return drop(filter, IPV4_SOURCE);
    return permits_ipv4(filter, source) ? TC_ACT_UNSPEC : drop(filter, IPV4_SOURCE);
}

INLINE int check_arp(const struct __sk_buff *skb, struct guard *filter)
{
    struct { __u16 hardware, protocol; __u8 sizes[2]; __u16 operation; __u8 mac[6]; __u16 ip[2]; } sender;
    if (load_bytes(skb, ETHERNET, &sender, sizeof(sender)) || !permits_mac(filter, sender.mac) ||
        !permits_ipv4(filter, sender.ip[0] | (__u32)sender.ip[1] << 16))
        return drop(filter, ARP_SENDER);
    return TC_ACT_UNSPEC;
}

INLINE int check_ipv6(const struct __sk_buff *skb, struct guard *filter)
{
    struct { __u32 flow; __u16 size; __u8 next, hops; struct address6 source; } header;
    if (load_bytes(skb, ETHERNET, &header, sizeof(header)) || !permits_ipv6(filter, &header.source))
        return drop(filter, IPV6_SOURCE);
    return check_chain(skb, filter, header.next, NET16(header.size)) ? TC_ACT_UNSPEC : drop(filter, NEIGHBOUR);
}

// Returns whether an IEEE 802.3 frame wraps an EtherType in SNAP (RFC 1042, IEEE 802.1H), which some VMs unwrap.
INLINE int wraps_ethertype(const struct __sk_buff *skb)
{
    __u8 snap[6];
    return !load_bytes(skb, ETHERNET, snap, sizeof(snap)) && snap[0] == 0xaa && !snap[3] && !snap[4] &&
           (snap[5] == 0 || snap[5] == 0xf8);
}

// Returns 0 if the frame is an IP packet whose checksum is now harmless. Fragments and extension headers are refused.
INLINE int complete_frame(struct __sk_buff *skb)
{
    struct { __u16 type; __u8 ip[10]; } header;
    __u32 protocol, size;
    if (load_bytes(skb, ETHERNET - sizeof(header.type), &header, sizeof(header)))
        return -1;
    if (header.type == IPV6)
        protocol = header.ip[6], size = IPV6_HEADER;
    else if (header.type == IPV4 && !(header.ip[6] & 0x3f) && !header.ip[7])
        protocol = header.ip[9], size = (header.ip[0] & 15) * 4;
    else
        return -1;
    return size < 20 ? -1 : complete_checksum(skb, protocol, ETHERNET + size);
}

SECTION("source") int frame_of_pod(struct __sk_buff *skb)
{
    __u32 zero = 0;
    struct guard *filter = map_lookup(&guard, &zero);
    if (!filter || filter->any_source)
        return TC_ACT_UNSPEC;
    if (has_untrusted_checksum(skb) && complete_frame(skb))
        return drop(filter, CHECKSUM);
    const __u8 *frame = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
    if (frame + ETHERNET > end || !permits_mac(filter, frame + 6))
        return drop(filter, MAC);
    switch (*(const __u16 *)(frame + 12)) {
    case IPV4:
        return check_ipv4(skb, filter, frame, end);
    case ARP:
        return check_arp(skb, filter);
    case IPV6:
        return check_ipv6(skb, filter);
    case VLAN:
    case QINQ:
    case OLD_QINQ:
        // The kernel has removed the outermost VLAN tag. A second one would hide the addresses.
        return drop(filter, MAC);
    default:
        if (NET16(*(const __u16 *)(frame + 12)) <= MAX_LLC_LENGTH && wraps_ethertype(skb))
            return drop(filter, MAC);
        return TC_ACT_UNSPEC;
    }
}
