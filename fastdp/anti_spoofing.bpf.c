// The anti-spoofing filter of a pod's port: drops frames whose MAC or IP address does not belong to the pod.
//
// Network policy selects by source address, which a pod that sends raw packets could forge. The program is the first one on
// the host's end of the pod's veth, with two maps for each port. It checks IPv4, ARP, IPv6 and neighbour discovery. 0.0.0.0
// and :: are allowed, since hosts without an address send from them (DHCP, duplicate address detection, groups).
// Accepted frames continue to the port's next program, or to the bridge.
//
// Receivers cannot be trusted to ignore neighbour discovery in fragments (RFC 6980): connection tracking on the bridge
// reassembles a packet and passes it on without its fragment header. So an IPv6 packet passes only if the filter sees its
// whole header chain (RFC 7112, RFC 7113), and a first fragment only if that chain does not end in neighbour discovery.
#include <linux/bpf.h>
#include <linux/pkt_cls.h>

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))

static void *(*map_lookup)(void *, const void *) = (void *)BPF_FUNC_map_lookup_elem;
static long (*load_bytes)(const void *, __u32, void *, __u32) = (void *)BPF_FUNC_skb_load_bytes;

#define ADDRESSES 8
#define ETHERNET 14
#define IPV6_HEADER 40
#define EXTENSIONS 8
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
    HOP_BY_HOP = 0, ROUTING = 43, FRAGMENT = 44, AUTHENTICATION = 51, ICMPV6 = 58, TARGET_OPTIONS = 60,
    MOBILITY = 135, HIP = 139, SHIM6 = 140,
};
enum icmpv6 { ROUTER_SOLICITATION = 133, ROUTER_ADVERTISEMENT, SOLICITATION, ADVERTISEMENT, REDIRECT };
enum option { SOURCE_LINK = 1, TARGET_LINK = 2, NONCE = 14 };
// Names of the counters, in this order, are in fastdp/anti_spoofing.py.
enum kind { MAC, IPV4_SOURCE, ARP_SENDER, IPV6_SOURCE, NEIGHBOUR, KINDS };

struct map { __u32 type, key_size, value_size, max_entries, flags; };
struct address6 { __u32 word[4]; };
// The pod's MAC, and its first addresses in network order, 0 where unused. `any`: everything passes. Then the number of
// dropped frames, by kind, and a time that only the router reads. Routers of other releases read this layout.
struct guard { __u8 mac[6]; __u16 any; __u32 v4[ADDRESSES]; struct address6 v6[ADDRESSES]; __u64 dropped[7], started; };
// A further permitted source. Its family is the size of its address, and counts towards the prefix length.
struct prefix { __u32 bits, family; struct address6 address; };

struct map SECTION("maps") guard = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct guard), 1, 0 };
struct map SECTION("maps") prefixes = { BPF_MAP_TYPE_LPM_TRIE, sizeof(struct prefix), 1, MAX_PREFIXES, BPF_F_NO_PREALLOC };

char licence[] SECTION("license") = "Dual MIT/GPL";

INLINE int drop(struct guard *own, enum kind why)
{
    __sync_fetch_and_add(&own->dropped[why], 1);
    return TC_ACT_SHOT;
}

INLINE int has_prefix(__u32 family, __u32 first, __u32 second, __u32 third, __u32 fourth)
{
    struct prefix key;
    key.bits = 32 + 8 * family;
    key.family = family;
    key.address.word[0] = first, key.address.word[1] = second, key.address.word[2] = third, key.address.word[3] = fourth;
    return map_lookup(&prefixes, &key) != 0;
}

INLINE int has_mac(const struct guard *own, const __u8 *mac)
{
    const __u16 *one = (const void *)own->mac, *other = (const void *)mac;
    if (!((one[0] ^ other[0]) | (one[1] ^ other[1]) | (one[2] ^ other[2])))
        return 1;
    return has_prefix(6, other[0] | (__u32)other[1] << 16, other[2], 0, 0);
}

INLINE int has4(const struct guard *own, __u32 address)
{
    return address == own->v4[0] || !address || has_prefix(4, address, 0, 0, 0);
}

INLINE __u32 differ6(const struct address6 *one, const struct address6 *other)
{
    return (one->word[0] ^ other->word[0]) | (one->word[1] ^ other->word[1]) | (one->word[2] ^ other->word[2]) |
           (one->word[3] ^ other->word[3]);
}

INLINE int has6(const struct guard *own, const struct address6 *address)
{
    const __u32 *word = address->word;
    return !differ6(address, &own->v6[0]) || !differ6(address, &own->v6[1]) || !(word[0] | word[1] | word[2] | word[3]) ||
           has_prefix(16, word[0], word[1], word[2], word[3]);
}

// Whether a neighbour discovery message from `at` to `end` names only the pod's own addresses and has one option at
// most.
INLINE int honest(const struct __sk_buff *skb, const struct guard *own, __u8 type, __u32 at, __u32 end)
{
    struct { __u8 type, size, mac[6]; } option;
    struct address6 target;
    __u32 fixed = type == ROUTER_SOLICITATION ? 8 : 24;
    if (type == ROUTER_ADVERTISEMENT || type == REDIRECT)
        return 0;
    if (type == ADVERTISEMENT && (load_bytes(skb, at + 8, &target, sizeof(target)) || !has6(own, &target)))
        return 0;
    if (end == at + fixed)
        return 1;
    if (end != at + fixed + sizeof(option) || load_bytes(skb, at + fixed, &option, sizeof(option)) || option.size != 1)
        return 0;
    return option.type == NONCE || has_mac(own, option.mac);
}

INLINE int is_extension(__u8 next)
{
    // One table instead of eight branches, each of which the verifier would follow in every round of the caller's loop.
    __u64 low = 1ULL << HOP_BY_HOP | 1ULL << ROUTING | 1ULL << FRAGMENT | 1ULL << AUTHENTICATION | 1ULL << TARGET_OPTIONS;
    __u64 high = 1ULL << (MOBILITY - 128) | 1ULL << (HIP - 128) | 1ULL << (SHIM6 - 128);
    return !(next & 64) && ((next & 128 ? high : low) >> (next & 63) & 1);
}

// How far an IPv6 header chain was read. `next` begins at `at`; the byte that named it is at `named`. `fragmented`: the
// offset behind the fragment header, 0 without one. `more`: further fragments follow.
struct chain { __u32 next, at, named, fragmented, more; };

// Whether the upper-layer header of a packet that ends at `end` may pass.
INLINE int check_upper_layer(const struct __sk_buff *skb, const struct guard *own, const volatile struct chain *chain, __u32 end)
{
    __u32 at = chain->at, next = chain->next;
    __u8 type;
    if (chain->more) {
        if (at + FRAGMENT_UNIT > end)
            return 0;
        // An overlapping fragment could rewrite all but the first eight bytes, so those must decide.
        if ((next == ICMPV6 ? at : chain->named) >= chain->fragmented + FRAGMENT_UNIT)
            return 0;
    }
    if (next != ICMPV6)
        return 1;
    if (at >= end || load_bytes(skb, at, &type, 1))
        return 0;
    if (type < ROUTER_SOLICITATION || type > REDIRECT)
        return 1;
    return !chain->fragmented && honest(skb, own, type, at, end);
}

// Whether what follows the IPv6 header may pass. Bytes behind `end` are padding, which receivers remove.
INLINE int check_chain(const struct __sk_buff *skb, const struct guard *own, __u8 first, __u32 size)
{
    // Volatile keeps the values on the stack, where the verifier merges the paths through the loop.
    volatile struct chain chain;
    chain.next = first, chain.at = ETHERNET + IPV6_HEADER, chain.named = 0, chain.fragmented = 0, chain.more = 0;
    // Jumbograms and super-frames of more than 64 KiB state no size.
    __u32 end = size ? ETHERNET + IPV6_HEADER + size : skb->len;
#pragma nounroll
    for (int i = 0; is_extension(chain.next); i++) {
        struct { __u8 next, size; __u16 fragment; } header;
        __u32 at = chain.at, next = chain.next;
        if (i == EXTENSIONS || at + 8 > end || load_bytes(skb, at, &header, sizeof(header)))
            return 0;
        chain.next = header.next, chain.named = at;
        if (next == FRAGMENT) {
            if (chain.fragmented || !size)
                return 0;
            // A later fragment has no headers; it is reassembled only with a first one that has passed.
            if (NET16(header.fragment) & FRAGMENT_OFFSET)
                return 1;
            chain.at = chain.fragmented = at + 8;
            chain.more = NET16(header.fragment) & MORE_FRAGMENTS;
        } else {
            chain.at = at + 8 + ((__u32)header.size << (next == AUTHENTICATION ? 2 : 3));
        }
    }
    return check_upper_layer(skb, own, &chain, end);
}

INLINE int check4(const struct __sk_buff *skb, struct guard *own, const __u8 *frame, const __u8 *end)
{
    __u32 source;
    if (frame + ETHERNET + 20 <= end)
        source = *(const __u32 *)(frame + ETHERNET + 12);
    else if (load_bytes(skb, ETHERNET + 12, &source, sizeof(source)))
        return drop(own, IPV4_SOURCE);
    return has4(own, source) ? TC_ACT_UNSPEC : drop(own, IPV4_SOURCE);
}

INLINE int check_arp(const struct __sk_buff *skb, struct guard *own)
{
    struct { __u16 hardware, protocol; __u8 sizes[2]; __u16 operation; __u8 mac[6]; __u16 ip[2]; } sender;
    if (load_bytes(skb, ETHERNET, &sender, sizeof(sender)) || !has_mac(own, sender.mac) ||
        !has4(own, sender.ip[0] | (__u32)sender.ip[1] << 16))
        return drop(own, ARP_SENDER);
    return TC_ACT_UNSPEC;
}

INLINE int check6(const struct __sk_buff *skb, struct guard *own)
{
    struct { __u32 flow; __u16 size; __u8 next, hops; struct address6 source; } header;
    if (load_bytes(skb, ETHERNET, &header, sizeof(header)) || !has6(own, &header.source))
        return drop(own, IPV6_SOURCE);
    return check_chain(skb, own, header.next, NET16(header.size)) ? TC_ACT_UNSPEC : drop(own, NEIGHBOUR);
}

// Whether an IEEE 802.3 frame wraps an EtherType in SNAP (RFC 1042, IEEE 802.1H), which some virtual machines unwrap.
INLINE int wraps_ethertype(const struct __sk_buff *skb)
{
    __u8 snap[6];
    return !load_bytes(skb, ETHERNET, snap, sizeof(snap)) && snap[0] == 0xaa && !snap[3] && !snap[4] &&
           (snap[5] == 0 || snap[5] == 0xf8);
}

SECTION("source") int frame_of_pod(struct __sk_buff *skb)
{
    __u32 zero = 0;
    struct guard *own = map_lookup(&guard, &zero);
    if (!own || own->any)
        return TC_ACT_UNSPEC;
    const __u8 *frame = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
    if (frame + ETHERNET > end || !has_mac(own, frame + 6))
        return drop(own, MAC);
    switch (*(const __u16 *)(frame + 12)) {
    case IPV4:
        return check4(skb, own, frame, end);
    case ARP:
        return check_arp(skb, own);
    case IPV6:
        return check6(skb, own);
    case VLAN:
    case QINQ:
    case OLD_QINQ:
        // The kernel has removed the outermost VLAN tag. A second one would hide the addresses.
        return drop(own, MAC);
    default:
        if (NET16(*(const __u16 *)(frame + 12)) <= MAX_LLC_LENGTH && wraps_ethertype(skb))
            return drop(own, MAC);
        return TC_ACT_UNSPEC;
    }
}
