// Keeps floods from hosts that do not need them: questions for a neighbour's MAC address (ARP, IPv6 neighbour
// solicitations) and frames of multicast groups.
//
// The first programs on each overlay port of the bridge. `hear` sees all that arrives. `ask` on the VXLAN device and `hush`
// on sleeve's TAP see what the bridge sends out, a copy each: `ask` acts on a question, `hush` drops its copy. Without a
// VXLAN device `ask` is on the TAP. A question to all hosts takes the first way that applies:
//
// 1. The router has written an answer: it is given here, as if it had come from the owner. But a question also tells the
//    owner where the asker is, so the asker's own address must have been announced.
// 2. The owner is known: the question goes to its MAC address alone.
// 3. It goes to all hosts, as do announcements, duplicate address detection, and a question that stayed unanswered.
//
// Containers check their caches by asking the owner directly. Such a probe without a reply, or a frame that contradicts
// an answer, suspends it, so an outdated one does not last. Source: RFC 826, RFC 4861, RFC 8302, RFC 9161.
//
// For each multicast group and source the router writes a flood tree, whose number `ask` and `hear` put into `tc_index`
// for the data path behind them; `hush` drops the copy of sleeve if no sleeve link leads to a member. The trees apply as
// long as the router confirms them, since without it nobody hears who joins.
#include <linux/bpf.h>
#include <linux/pkt_cls.h>

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))

static void *(*map_lookup)(void *, const void *) = (void *)BPF_FUNC_map_lookup_elem;
static long (*map_update)(void *, const void *, const void *, __u64) = (void *)BPF_FUNC_map_update_elem;
static __u64 (*now_ns)(void) = (void *)BPF_FUNC_ktime_get_ns;
static long (*load_bytes)(const void *, __u32, void *, __u32) = (void *)BPF_FUNC_skb_load_bytes;
static long (*store_bytes)(void *, __u32, const void *, __u32, __u64) = (void *)BPF_FUNC_skb_store_bytes;
static __s64 (*csum_diff)(const void *, __u32, const void *, __u32, __u32) = (void *)BPF_FUNC_csum_diff;
static long (*redirect)(__u32, __u64) = (void *)BPF_FUNC_redirect;
static long (*get_key)(void *, struct bpf_tunnel_key *, __u32, __u64) = (void *)BPF_FUNC_skb_get_tunnel_key;

#define ETHERNET 14
#define IPV6_HEADER 40
#define NET16(number) __builtin_bswap16(number)
#define SOLICITED __builtin_bswap32(1 << 30)
#define WITHOUT_OPTION __builtin_offsetof(struct discovery, option)
#define OLD_KEY __builtin_offsetof(struct bpf_tunnel_key, local_ipv4)  // the size that kernels before 6.0 know
#define SHORT_MASK 0xfff               // of the network identifier: the short id of the peer that captured the frame
#define ADDRESSED 0x7ea7               // in `tc_index`, as in fastdp.bpf.c: a relayed flood
#define COPIES 10000000ULL             // ns within which both ports get their copies of a question
#define UNANSWERED 5000000000ULL       // ns for which a question without an answer is remembered

enum ethertype { IPV4 = NET16(0x0800), ARP = NET16(0x0806), IPV6 = NET16(0x86dd) };
enum operation { REQUEST = NET16(1), REPLY = NET16(2) };
enum kind { ICMPV6 = 58, SOLICITATION = 135, ADVERTISEMENT = 136, SOURCE_LINK = 1, TARGET_LINK = 2 };
// For a question: on as it is, to its owner alone, answered here, or dropped since its owner is on this bridge.
enum way { ONWARD, TO_OWNER, ANSWERED, NOWHERE };

struct map { __u32 type, key_size, value_size, max_entries, flags; };
// An address in network order: IPv6, or IPv4 and zeros.
struct host { __u32 word[4]; };
// `asked`: when a question was sent to this MAC address that is still unanswered, or 0.
struct owner { __u64 asked; __u8 mac[6]; __u16 spare; };
// `here`: the owner is on this bridge. `doubted`: suspended until the owner is heard.
struct answer { __u8 mac[6], here, doubted; };
struct arp { __u16 hardware, protocol; __u8 sizes[2]; __u16 operation; __u8 mac[6]; __u16 ip[2]; __u8 mac2[6]; __u16 ip2[2]; };
struct discovery {
    __u32 flow; __u16 size; __u8 next, hops; struct host source, destination;
    __u8 type, code; __u16 sum; __u32 flags; struct host target; __u8 option, length, mac[6];
};

// A group, or zeros for all others. `source`: 0 for this host, else the short id of the capturing peer plus 1.
struct group { __u8 mac[6]; __u16 source; };
// The flood tree of a group. `sleeve`: it has sleeve links. `until` (ns) counts in the entry whose key is all zeros.
struct branch { __u64 until; __u32 tree, sleeve; };

struct map SECTION("maps") groups = { BPF_MAP_TYPE_HASH, sizeof(struct group), sizeof(struct branch), 16384, BPF_F_NO_PREALLOC };
struct map SECTION("maps") neighbours = { BPF_MAP_TYPE_LRU_HASH, sizeof(struct host), sizeof(struct owner), 16384, 0 };
struct map SECTION("maps") answers = { BPF_MAP_TYPE_HASH, sizeof(struct host), sizeof(struct answer), 65536, BPF_F_NO_PREALLOC };

char licence[] SECTION("license") = "Dual MIT/GPL";

INLINE int is_any(const struct host *host)
{
    return !(host->word[0] | host->word[1] | host->word[2] | host->word[3]);
}

INLINE int same(const __u8 *one, const __u8 *other)
{
    return !((one[0] ^ other[0]) | (one[1] ^ other[1]) | (one[2] ^ other[2]) | (one[3] ^ other[3]) | (one[4] ^ other[4]) |
             (one[5] ^ other[5]));
}

INLINE void learn(const struct host *host, const __u8 *mac)
{
    struct owner *known = map_lookup(&neighbours, host);
    if (known && same(known->mac, mac)) {
        known->asked = 0;
        return;
    }
    struct owner owner = { 0 };
    __builtin_memcpy(owner.mac, mac, 6);
    map_update(&neighbours, host, &owner, BPF_ANY);
}

// A frame says that an address is at a MAC address, which is on this host if the frame `leaves`. Returns whether the
// router has written the same.
INLINE int witness(const struct host *host, const __u8 *mac, int leaves)
{
    learn(host, mac);
    struct answer *answer = map_lookup(&answers, host);
    if (answer)
        answer->doubted = !same(answer->mac, mac) || answer->here != leaves;
    return answer && !answer->doubted;
}

// Learn from a frame who has which address. Returns 1 if it asks for the owner of `wanted`; `announced` then tells whether
// the router knows the asker.
INLINE int read(struct __sk_buff *skb, struct host *wanted, int leaves, int *announced)
{
    struct host sender = { 0 };
    if (skb->vlan_present)
        return 0;
    if (skb->protocol == ARP) {
        struct arp arp;
        if (load_bytes(skb, ETHERNET, &arp, sizeof(arp)) || arp.protocol != IPV4 || arp.sizes[0] != 6 || arp.sizes[1] != 4)
            return 0;
        sender.word[0] = arp.ip[0] | (__u32)arp.ip[1] << 16;
        wanted->word[0] = arp.ip2[0] | (__u32)arp.ip2[1] << 16;
        if (!sender.word[0])
            return 0;
        *announced = witness(&sender, arp.mac, leaves);
        return arp.operation == REQUEST && sender.word[0] != wanted->word[0];
    }
    if (skb->protocol == IPV6) {
        struct discovery message;
        if (load_bytes(skb, ETHERNET, &message, WITHOUT_OPTION) || message.next != ICMPV6 || message.hops != 255)
            return 0;
        if (load_bytes(skb, ETHERNET + WITHOUT_OPTION, &message.option, sizeof(message) - WITHOUT_OPTION)) {
            // The reply to a probe need not name its MAC address.
            if (message.type == ADVERTISEMENT && !load_bytes(skb, 6, message.mac, 6))
                witness(&message.target, message.mac, leaves);
            return 0;
        }
        if (message.type == ADVERTISEMENT && message.option == TARGET_LINK)
            witness(&message.target, message.mac, leaves);
        if (message.type != SOLICITATION || message.option != SOURCE_LINK || is_any(&message.source))
            return 0;
        *announced = witness(&message.source, message.mac, leaves);
        *wanted = message.target;
        return 1;
    }
    return 0;
}

// Which way a frame from the bridge takes. `mac` becomes the owner's, unless the way is ONWARD.
INLINE enum way asked(struct __sk_buff *skb, __u8 *mac)
{
    struct host wanted = { 0 };
    __u8 target;
    int announced;
    if (skb->tc_index == ADDRESSED || !read(skb, &wanted, 1, &announced) || load_bytes(skb, 0, &target, 1))
        return ONWARD;
    struct answer *answer = map_lookup(&answers, &wanted);
    if (!(target & 1)) {
        if (answer && !answer->here)
            answer->doubted = 1;
        return ONWARD;
    }
    struct owner *owner = map_lookup(&neighbours, &wanted);
    if (answer && !answer->doubted) {
        __builtin_memcpy(mac, answer->mac, 6);
        if (answer->here || announced)
            return answer->here ? NOWHERE : ANSWERED;
        if (!owner || !same(owner->mac, mac)) {
            learn(&wanted, mac);
            owner = map_lookup(&neighbours, &wanted);
        }
    }
    if (!owner)
        return ONWARD;
    __u64 now = now_ns(), since = now - owner->asked;
    if (since > UNANSWERED)
        owner->asked = now;
    else if (since > COPIES)
        return ONWARD;
    __builtin_memcpy(mac, owner->mac, 6);
    return TO_OWNER;
}

// Turn an ARP request into the reply of the owner with this MAC address. Not 0 if that failed.
INLINE long reply(struct __sk_buff *skb, const __u8 *mac)
{
    struct arp question, answer;
    if (load_bytes(skb, ETHERNET, &question, sizeof(question)))
        return -1;
    answer = question;
    answer.operation = REPLY;
    __builtin_memcpy(answer.mac, mac, 6);
    __builtin_memcpy(answer.ip, question.ip2, 4);
    __builtin_memcpy(answer.mac2, question.mac, 6);
    __builtin_memcpy(answer.ip2, question.ip, 4);
    return store_bytes(skb, ETHERNET, &answer, sizeof(answer), 0) || store_bytes(skb, 0, question.mac, 6, 0);
}

// The same for a neighbour solicitation. As a proxy's, the advertisement overrides nothing that the owner has said.
INLINE long advertise(struct __sk_buff *skb, const __u8 *mac)
{
    struct discovery message;
    const __u32 size = sizeof(message) - IPV6_HEADER;
    if (load_bytes(skb, ETHERNET, &message, sizeof(message)) || store_bytes(skb, 0, message.mac, 6, 0))
        return -1;
    message.size = NET16(size);
    message.destination = message.source;
    message.source = message.target;
    message.type = ADVERTISEMENT;
    message.code = 0;
    message.sum = 0;
    message.flags = SOLICITED;
    message.option = TARGET_LINK;
    message.length = 1;
    __builtin_memcpy(message.mac, mac, 6);
    // Both addresses and the message follow each other; the seed is the rest of the pseudo-header (RFC 8200, 8.1).
    __u32 sum = csum_diff(0, 0, &message.source, 2 * sizeof(struct host) + size, __builtin_bswap32(size + ICMPV6));
    sum = (sum & 0xffff) + (sum >> 16);
    message.sum = ~(sum + (sum >> 16));
    return store_bytes(skb, ETHERNET, &message, sizeof(message), 0);
}

// Read a frame's destination. Returns whether it is a group that only members need, unlike those of neighbour discovery
// and 224.0.0.x.
INLINE int for_members(struct __sk_buff *skb, __u8 *mac)
{
    if (load_bytes(skb, 0, mac, 6))
        return 0;
    if (mac[0] == 0x01 && mac[1] == 0 && mac[2] == 0x5e)
        return mac[3] | mac[4];
    return mac[0] == 0x33 && mac[1] == 0x33 && mac[2] != 0xff && (mac[2] | mac[3] | mac[4]);
}

// The flood tree for a group and a source; 0 if the router has written none.
INLINE struct branch *branch(const struct group *group)
{
    struct group others = { 0 };
    struct branch *rest = map_lookup(&groups, &others);
    if (!rest || now_ns() > rest->until)
        return 0;
    struct branch *own = map_lookup(&groups, group);
    others.source = group->source;
    return own ? own : map_lookup(&groups, &others);
}

// The flood tree of a frame from the bridge; 0 if it has none of its own.
INLINE struct branch *local_branch(struct __sk_buff *skb)
{
    struct group group = { 0 };
    return skb->tc_index != ADDRESSED && for_members(skb, group.mac) ? branch(&group) : 0;
}

// Whether a frame is plainly none of our business, as nearly all are: for one address, and neither ARP nor ICMPv6.
INLINE int is_ordinary(const struct __sk_buff *skb)
{
    const __u8 *frame = (void *)(long)skb->data, *next = frame + ETHERNET + __builtin_offsetof(struct discovery, next);
    if ((void *)(next + 1) > (void *)(long)skb->data_end || frame[0] & 1)
        return 0;
    return skb->protocol == IPV4 || (skb->protocol == IPV6 && *next != ICMPV6);
}

SECTION("ask") int frame_asks(struct __sk_buff *skb)
{
    if (is_ordinary(skb))
        return TC_ACT_UNSPEC;
    __u8 mac[6];
    switch (asked(skb, mac)) {
    case NOWHERE:
        return TC_ACT_SHOT;
    case ANSWERED:
        if ((skb->protocol == ARP ? reply(skb, mac) : advertise(skb, mac)) || store_bytes(skb, 6, mac, 6, 0))
            return TC_ACT_SHOT;
        // The bridge learns from it where the owner is, and need not flood the frames that follow.
        return redirect(skb->ifindex, BPF_F_INGRESS);
    case TO_OWNER:
        store_bytes(skb, 0, mac, 6, 0);
        return TC_ACT_UNSPEC;
    case ONWARD:
        break;
    }
    struct branch *chosen = local_branch(skb);
    if (chosen)
        skb->tc_index = chosen->tree;
    return TC_ACT_UNSPEC;
}

SECTION("hush") int frame_hushed(struct __sk_buff *skb)
{
    if (is_ordinary(skb))
        return TC_ACT_UNSPEC;
    __u8 mac[6];
    if (asked(skb, mac) != ONWARD)
        return TC_ACT_SHOT;
    struct branch *chosen = local_branch(skb);
    return chosen && !chosen->sleeve ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}

SECTION("hear") int frame_heard(struct __sk_buff *skb)
{
    if (is_ordinary(skb))
        return TC_ACT_UNSPEC;
    struct host wanted = { 0 };
    struct group group = { 0 };
    struct bpf_tunnel_key key;
    int announced;
    read(skb, &wanted, 0, &announced);
    if (!for_members(skb, group.mac) || (get_key(skb, &key, OLD_KEY, 0) && get_key(skb, &key, OLD_KEY, BPF_F_TUNINFO_IPV6)))
        return TC_ACT_UNSPEC;
    group.source = (key.tunnel_id & SHORT_MASK) + 1;
    struct branch *chosen = branch(&group);
    if (chosen)
        skb->tc_index = chosen->tree;
    return TC_ACT_UNSPEC;
}
