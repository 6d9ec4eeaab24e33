// A lower bound for the cost of Cilium with native routing and eBPF host routing, for IPv4.
//
// The programs make the map look-ups and call the helpers that such a data path cannot do without: the remote end's
// security identity, connection tracking, policy, the local endpoint, the FIB, and a redirect past the host's stack.
// They leave out the rest: tail calls, source checks, metrics, events, and Services, which Cilium resolves in connect().
#include <linux/bpf.h>
#include <linux/errno.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/pkt_cls.h>

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
#define AF_INET 2
#define FIB_SKIP_NEIGHBOUR 4  // BPF_FIB_LOOKUP_SKIP_NEIGH, which older headers lack

static void *(*map_lookup)(void *, const void *) = (void *)BPF_FUNC_map_lookup_elem;
static long (*map_update)(void *, const void *, const void *, __u64) = (void *)BPF_FUNC_map_update_elem;
static __u64 (*jiffies)(void) = (void *)BPF_FUNC_jiffies64;
static long (*fib_lookup)(void *, struct bpf_fib_lookup *, int, __u32) = (void *)BPF_FUNC_fib_lookup;
static long (*redirect_neigh)(__u32, struct bpf_redir_neigh *, int, __u64) = (void *)BPF_FUNC_redirect_neigh;
static long (*redirect_peer)(__u32, __u64) = (void *)BPF_FUNC_redirect_peer;

enum direction { EGRESS, INGRESS };

struct map { __u32 type, key_size, value_size, max_entries, flags; };
struct macs { __u16 destination[3], source[3]; };
struct headers { struct macs macs; __be16 ethertype; struct iphdr ip; __be16 ports[2]; } __attribute__((packed, aligned(2)));
struct endpoint { struct macs macs; __u32 ifindex; };
struct prefix { __u32 bits; __be32 address; };
struct rule { __u32 bits, identity, port; };
struct tuple { __be32 source, destination; __be16 source_port, destination_port; __u16 protocol, direction; };

struct map SECTION("maps") endpoints = { BPF_MAP_TYPE_HASH, 4, sizeof(struct endpoint), 256, 0 };
struct map SECTION("maps") identities = { BPF_MAP_TYPE_LPM_TRIE, sizeof(struct prefix), 4, 256, BPF_F_NO_PREALLOC };
struct map SECTION("maps") policy = { BPF_MAP_TYPE_LPM_TRIE, sizeof(struct rule), 4, 256, BPF_F_NO_PREALLOC };
// The value is the time of the connection's last packet.
struct map SECTION("maps") connections = { BPF_MAP_TYPE_LRU_HASH, sizeof(struct tuple), 8, 65536, 0 };

char licence[] SECTION("license") = "Dual MIT/GPL";

// Return the headers of a TCP or UDP packet that may be forwarded, or null.
INLINE struct headers *parse_headers(struct __sk_buff *skb)
{
    struct headers *headers = (void *)(long)skb->data;
    if ((void *)(headers + 1) > (void *)(long)skb->data_end || headers->ethertype != __builtin_bswap16(ETH_P_IP))
        return 0;
    __u8 protocol = headers->ip.protocol;
    return headers->ip.ihl == 5 && headers->ip.ttl > 1 && (protocol == IPPROTO_TCP || protocol == IPPROTO_UDP) ? headers : 0;
}

// Track the packet's connection at an endpoint. A reply passes; any other packet needs a rule of the policy.
INLINE int is_allowed(const struct headers *headers, enum direction direction)
{
    const __be32 source = headers->ip.saddr, destination = headers->ip.daddr;
    struct prefix remote = { 32, direction == INGRESS ? source : destination };
    __u32 *identity = map_lookup(&identities, &remote);
    struct tuple reverse = { destination, source, headers->ports[1], headers->ports[0], headers->ip.protocol, !direction };
    __u64 now = jiffies(), *seen = map_lookup(&connections, &reverse);
    if (!seen) {
        struct rule rule = { 64, identity ? *identity : 0, headers->ports[1] };
        struct tuple tuple = { source, destination, headers->ports[0], headers->ports[1], headers->ip.protocol, direction };
        if (!map_lookup(&policy, &rule))
            return 0;
        if (!(seen = map_lookup(&connections, &tuple)))
            return !map_update(&connections, &tuple, &now, BPF_ANY);
    }
    *seen = now;
    return 1;
}

// Source: RFC 1141.
INLINE void decrement_ttl(struct headers *headers)
{
    __u32 checksum = headers->ip.check + __builtin_bswap16(0x0100);
    headers->ip.check = checksum + (checksum >= 0xffff);
    headers->ip.ttl--;
}

// Deliver a packet to a pod of this node. Returns TC_ACT_UNSPEC if no pod has its destination address.
INLINE int deliver_locally(struct headers *headers)
{
    __be32 destination = headers->ip.daddr;
    struct endpoint *endpoint = map_lookup(&endpoints, &destination);
    if (!endpoint)
        return TC_ACT_UNSPEC;
    if (!is_allowed(headers, INGRESS))
        return TC_ACT_SHOT;
    decrement_ttl(headers);
    headers->macs = endpoint->macs;
    return redirect_peer(endpoint->ifindex, 0);
}

SECTION("from_pod") int forward_from_pod(struct __sk_buff *skb)
{
    struct headers *headers = parse_headers(skb);
    if (!headers)
        return TC_ACT_UNSPEC;
    if (!is_allowed(headers, EGRESS))
        return TC_ACT_SHOT;
    int verdict = deliver_locally(headers);
    if (verdict != TC_ACT_UNSPEC)
        return verdict;
    struct bpf_fib_lookup route = {
        .family = AF_INET, .ifindex = skb->ifindex, .ipv4_src = headers->ip.saddr, .ipv4_dst = headers->ip.daddr
    };
    long result = fib_lookup(skb, &route, sizeof(route), FIB_SKIP_NEIGHBOUR);
    if (result == -EINVAL)  // The kernel does not know the flag.
        result = fib_lookup(skb, &route, sizeof(route), 0);
    if (result != BPF_FIB_LKUP_RET_SUCCESS)
        return TC_ACT_UNSPEC;
    decrement_ttl(headers);
    struct bpf_redir_neigh next_hop = { .nh_family = AF_INET, .ipv4_nh = route.ipv4_dst };
    return redirect_neigh(route.ifindex, &next_hop, sizeof(next_hop), 0);
}

SECTION("from_underlay") int forward_from_underlay(struct __sk_buff *skb)
{
    struct headers *headers = parse_headers(skb);
    return headers ? deliver_locally(headers) : TC_ACT_UNSPEC;
}
