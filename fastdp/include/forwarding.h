// The maps of fastdp.bpf.c, which offload.bpf.c shares, and the functions that count, learn and tunnel by them.
//
// Routers of other releases take these maps over, so their layout is fixed. fastdp/maps.py encodes the values.
#pragma once
#include "helpers.h"

#define TREE_HOPS 256
#define TREE_CONTINUATION 0x1000
#define SLICE_HOPS 32
#define MAX_LINKS 4096
#define CPU_LINKS 512             // the first links have counters on each CPU; a per-CPU value has at most 32 KiB
#define SECOND 1000000000ULL
#define REFLECTION_WINDOW (SECOND / 2)
#define ORIGIN_TTL 64             // the same as Weave Net's
#define RELAY_TTL 255             // set by the first relay: all further relays and the underlay's routers share it
#define FLOOD_TTL 128             // the first TTL of flooded unicast; any TTL in (ORIGIN_TTL, FLOOD_TTL] marks it
#define ROUTER_AWAY (3 * SECOND / 2)  // the daemon refreshes `alive` once a second, and is away after this time
#define RETAINED 0x8000           // a flag in `upstream`: the peer's router is away
#define LINK_MASK 0x3fff          // the link in `upstream`
#define ETHERNET 14
#define SHORT_MASK 0xfff
#define GROUP 1                   // the multicast (I/G) bit of a MAC address, as `mac_to_u64` returns it
#define NO_SHORT 0xffff           // the peer has no short id of its own, so sleeve carries its frames
#define STP 0x0000c28001ULL       // 01:80:c2:00:00:00, as `mac_to_u64` returns it
#define OLD_KEY_SIZE __builtin_offsetof(struct bpf_tunnel_key, local_ipv4)
#define HAS_KEY 0x7ea7            // in `tc_index`: one of our programs has set the frame's tunnel key
#define RENEWAL 0x7ea8            // in `tc_index`: a copy that renews a lifetime of the flow cache, and must not be delivered
#define RENEWAL_FROM 0xe000       // plus a short id: such a copy of a packet from that peer, on the way to the VXLAN device
#define OTHER_FAMILY -71          // EPROTO: the outer header is IPv6
#define OTHER_SIZE -22            // EINVAL: this kernel's bpf_tunnel_key has fewer fields

enum kind { NONE, FAST, SLEEVE };
enum probe_kind { NO_PROBE, REQUEST, REPLY };
enum reason { HEARTBEAT = 1, RELAY = 2, FLOOD_SLEEVE = 3, FLOOD_ALL = 4, PROBE_REPLY = 5, FLOOD_NARROW = 6 };
// fastdp/maps.py has the names of these counters, in the same order.
enum count {
    OUT_UNICAST, OUT_FLOOD, OUT_TO_SLEEVE, IN_UNICAST, IN_FLOOD, RELAYED, FLOODED_ON, TO_DAEMON, HEARTBEATS, MOVED,
    NEW_REMOTE, NEW_LOCAL, LOCAL, STP_DROPPED, MALFORMED, REFLECTED, NO_ROUTE, BAD_SOURCE, UNKNOWN_PEER, FROM_OURSELF,
    HAIRPIN, LOCAL_FULL, EVENT_LOST, NO_KEY, REFUSED, BYPASSED, DUPLICATE, REVERSE_PATH, TTL_EXPIRED,
    OUT_DIRECTED, COUNTS
};

// Our short id, that of the previous incarnation, and the indexes of sleeve's TAP, the control TAP and the VXLAN device.
// `offload_layout` enables the programs of offload.bpf.c that have this number.
struct config { __u32 ourself, previous, sleeve_ifindex, control_ifindex, vxlan_ifindex, unused, offload_layout, spare; };
// An underlay address as in bpf_tunnel_key: IPv6, or IPv4 as a number followed by zeros.
struct host { __u32 word[4]; };
// The route to a peer; `Route` in fastdp/maps.py describes the fields. `flags` are those of bpf_skb_set_tunnel_key.
// Only `report_relayed` uses `reported`.
struct peer {
    struct host next_hop, local;
    __u32 device, flags, reported;
    __u8 kind, per_peer, leaf, is_neighbour;
    __u16 link, upstream;
};
// The next hops for the floods of one source. `sleeve` is set if there are further next hops, which use sleeve.
// A full tree continues in the entry whose key also has TREE_CONTINUATION, so the map keeps the layout of all releases.
struct tree { __u16 count, sleeve; __u16 hops[TREE_HOPS]; };
// An FDB entry. `port` is the host's interface of the container with this MAC if it bypasses the bridge, else 0.
struct address { __u64 seen; __u16 peer, spare; __u32 port; };
struct learned { __u8 mac[6]; __u16 peer; };
// Frames are counted as on the wire, and bytes as seen here: the headers of a GSO frame count once.
struct traffic { __u64 frames_out, bytes_out, frames_in, bytes_in; };
// `missed` counts frames that could have been routed directly, had the path been proven.
struct direct_traffic { __u64 sent, received, missed; };
// The last frame's addresses and the decision for it, valid for the current jiffy (1 to 10 ms). `input` is the ingress
// interface or, with `remote`, the VNI. `device` is the output interface, or 0 for the bridge.
struct last_frame { __u64 tick, destination, source; struct host remote; __u32 input, device, link, spare; };
// All per-CPU data in one value, so that a frame needs one look-up. The daemon reads `counts` and `links`.
struct cpu { __u64 counts[32]; struct last_frame out, in; struct traffic links[CPU_LINKS]; };
// The daemon's liveness: `alive` is when it last ran. `passwords` is a hash that only the next daemon reads.
struct router { __u64 alive, passwords; __u8 name[6]; __u16 spare; };
// A kernel probe after its Ethernet header. The zeros make it an invalid heartbeat, which other releases ignore.
struct probe { __u16 zeros[5]; __u8 kind, away, name[6]; };
struct upcall { __u8 reason, spare[3]; __u32 vni; struct host remote; };

struct map DATA("maps") config = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct config), 1, 0 };
struct map DATA("maps") router = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct router), 1, 0 };
struct map DATA("maps") peers = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct peer), 4096, 0 };
struct map DATA("maps") trees = { BPF_MAP_TYPE_HASH, 4, sizeof(struct tree), 4096, BPF_F_NO_PREALLOC };
// For each source, the time until which its floods are dropped. A deadline, unlike a flag, also ends without the daemon.
struct map DATA("maps") hold_downs = { BPF_MAP_TYPE_ARRAY, 4, sizeof(__u64), 4096, 0 };
// Permitted senders, with the index of their traffic counters.
struct map DATA("maps") sources = { BPF_MAP_TYPE_HASH, sizeof(struct host), 4, 8192, BPF_F_NO_PREALLOC };
struct map DATA("maps") remotes = { BPF_MAP_TYPE_LRU_HASH, 8, sizeof(struct address), 65536, 0 };
struct map DATA("maps") locals = { BPF_MAP_TYPE_HASH, 8, sizeof(struct address), 16384, BPF_F_NO_PREALLOC };
struct map DATA("maps") events = { BPF_MAP_TYPE_QUEUE, 0, sizeof(struct learned), 4096, 0 };
struct map DATA("maps") cpus = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct cpu), 1, 0 };
// The counters of the links from CPU_LINKS on, which all CPUs share. One value lets the daemon read them at once.
struct shared_links { struct traffic links[MAX_LINKS]; struct direct_traffic direct[MAX_LINKS]; };
struct map DATA("maps") shared_links = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct shared_links), 1, 0 };
// The short ids of peers to which our frames have had no link. A sparse mesh dials them.
struct map DATA("maps") relayed = { BPF_MAP_TYPE_QUEUE, 0, 4, 4096, 0 };
// For each link whose path is too narrow for the bridge's MTU, the largest IP packet that it carries; otherwise 0.
struct map DATA("maps") link_mtus = { BPF_MAP_TYPE_ARRAY, 4, sizeof(__u32), MAX_LINKS, 0 };

INLINE struct config *get_config(void)
{
    __u32 zero = 0;
    return map_lookup(&config, &zero);
}

INLINE struct cpu *this_cpu(void)
{
    __u32 zero = 0;
    return map_lookup(&cpus, &zero);
}

INLINE void increment(__u32 counter)
{
    struct cpu *cpu = this_cpu();
    if (cpu)
        cpu->counts[counter]++;
}

// Returns the number of frames on the wire; a GSO frame is still to be segmented. `adjust_room` clears `gso_segs`,
// which is then estimated from the longest usual headers: Ethernet, IPv6, and TCP with timestamps.
INLINE __u32 count_segments(const struct __sk_buff *skb)
{
    const __u32 headers = ETHERNET + 40 + 32;
    __u32 size = skb->gso_size;
    if (LIKELY(!size))
        return 1;
    __u32 segments = skb->gso_segs, length = skb->len;
    if (segments)
        return segments;
    return length > headers ? (length - headers + size - 1) / size : 1;
}

// Returns `index % size` for a power of two. The compiler would drop the mask, or the verifier miss the bound.
INLINE __u64 bound_index(__u64 index, const __u64 size)
{
    asm volatile("" : "+r"(index));
    return index % size;
}

enum direction { SENT, RECEIVED };

// Adds to a link's counters. `own` are this CPU's counters of the first links.
INLINE void add_traffic(struct traffic *own, __u32 link, const enum direction direction, __u32 frames, __u32 bytes)
{
    __u32 zero = 0;
    if (LIKELY(link < CPU_LINKS)) {
        __u64 *counters = (__u64 *)&own[bound_index(link, CPU_LINKS)] + 2 * direction;
        counters[0] += frames;
        counters[1] += bytes;
        return;
    }
    struct shared_links *shared = map_lookup(&shared_links, &zero);
    if (shared) {
        __u64 *counters = (__u64 *)&shared->links[bound_index(link, MAX_LINKS)] + 2 * direction;
        __sync_fetch_and_add(&counters[0], frames);
        __sync_fetch_and_add(&counters[1], bytes);
    }
}

INLINE void count_received(const struct __sk_buff *skb, struct cpu *cpu, __u32 link)
{
    add_traffic(cpu->links, link, RECEIVED, count_segments(skb), skb->len);
}

// Reports the peer of a frame that we captured, unless it has a link. That is repeated every 1,024 jiffies, and as soon as
// the daemon has written the route.
INLINE void report_relayed(const struct peer *route, __u32 peer)
{
    if (LIKELY(route->is_neighbour && !(route->upstream & RETAINED)))
        return;
    __u32 period = jiffies() >> 10 | 1U << 31;
    if (route->reported != period) {
        ((struct peer *)route)->reported = period;
        map_push(&relayed, &peer, BPF_EXIST);
    }
}

// Returns the size of a frame's IP packet on the wire; for a GSO frame, that of a full TCP or UDP segment.
INLINE __u32 measure_packet(struct __sk_buff *skb)
{
    __u8 ip[10], tcp_offset;
    if (!skb->gso_size || load_bytes(skb, ETHERNET, ip, sizeof(ip)))
        return skb->len - ETHERNET;
    int is_ipv6 = ip[0] >> 4 == 6, is_tcp = (is_ipv6 ? ip[6] : ip[9]) == 6;
    __u32 ip_header = is_ipv6 ? 40 : (ip[0] & 15) * 4;
    if (!is_tcp || load_bytes(skb, ETHERNET + ip_header + 12, &tcp_offset, 1))
        return ip_header + 8 + skb->gso_size;
    return ip_header + (tcp_offset >> 4) * 4 + skb->gso_size;
}

// Returns a link's entry in `link_mtus`.
INLINE __u32 get_link_mtu(__u32 link)
{
    const __u32 *mtu = map_lookup(&link_mtus, &link);
    return mtu ? *mtu : 0;
}

// Returns whether a frame is too long for a link. The daemon then fragments it, or answers with an ICMP error.
INLINE int exceeds_link_mtu(struct __sk_buff *skb, __u32 link)
{
    __u32 mtu = get_link_mtu(link);
    return RARELY(mtu) && measure_packet(skb) > mtu;
}

INLINE int drop(__u32 counter)
{
    increment(counter);
    return TC_ACT_SHOT;
}

// Returns a MAC address as a number, first byte lowest. This is the key of `locals` and `remotes`.
INLINE __u64 mac_to_u64(const __u16 *bytes)
{
    return (__u64)bytes[0] | (__u64)bytes[1] << 16 | (__u64)bytes[2] << 32;
}

// Reads both MAC addresses of a frame. Returns non-zero if the frame is too short.
INLINE long read_macs(struct __sk_buff *skb, __u64 *destination, __u64 *source)
{
    const __u16 *header = (void *)(long)skb->data;
    if ((void *)(header + 7) > (void *)(long)skb->data_end)
        return -1;
    *destination = mac_to_u64(header);
    *source = mac_to_u64(header + 3);
    return 0;
}

INLINE void report_mac(__u64 address, __u16 peer)
{
    struct learned event = { .peer = peer };
    __builtin_memcpy(event.mac, &address, 6);
    if (map_push(&events, &event, 0))
        increment(EVENT_LOST);
}

// Reads a frame's tunnel key, for IPv4 or IPv6. Returns non-zero if it has none.
INLINE long read_tunnel_key(struct __sk_buff *skb, struct bpf_tunnel_key *key, struct host *remote)
{
    __u64 family = 0;
    long error = skb_get_tunnel_key(skb, key, sizeof(*key), family);
    if (error == OTHER_FAMILY) {
        family = BPF_F_TUNINFO_IPV6;
        error = skb_get_tunnel_key(skb, key, sizeof(*key), family);
    }
    if (error == OTHER_SIZE)  // Kernels before 6.0.
        error = skb_get_tunnel_key(skb, key, OLD_KEY_SIZE, family);
    __builtin_memcpy(remote, key->remote_ipv6, sizeof(*remote));
    // Such an IPv6 address would pass for a peer's IPv4 address, but not meet its IPsec policies and rules. It becomes a
    // multicast address, which no peer has.
    if (family && !(remote->word[1] | remote->word[2] | remote->word[3]))
        __builtin_memset(remote, 0xff, sizeof(*remote));
    return error;
}

INLINE int has_tunnel_key(struct __sk_buff *skb)
{
    struct bpf_tunnel_key key;
    long error = skb_get_tunnel_key(skb, &key, OLD_KEY_SIZE, 0);
    return !error || error == OTHER_FAMILY;
}

INLINE int same_host(const struct host *left, const struct host *right)
{
    return left->word[3] == right->word[3] && left->word[2] == right->word[2] && left->word[1] == right->word[1] &&
           left->word[0] == right->word[0];
}

// Sets the outer header that takes a frame to a next hop.
INLINE long set_tunnel_key(struct __sk_buff *skb, const struct peer *route, __u32 vni, __u32 ttl)
{
    struct bpf_tunnel_key key = { 0 };
    key.tunnel_ttl = ttl;
    key.tunnel_id = vni;
    __builtin_memcpy(key.remote_ipv6, &route->next_hop, sizeof(route->next_hop));
    __builtin_memcpy(key.local_ipv6, &route->local, sizeof(route->local));
    skb->tc_index = HAS_KEY;
    long error = skb_set_tunnel_key(skb, &key, sizeof(key), route->flags);
    if (error)  // Kernels before 6.0 choose the source address by the route.
        error = skb_set_tunnel_key(skb, &key, OLD_KEY_SIZE, route->flags);
    return error;
}

// Returns whether a unicast frame with this outer TTL is a copy of a flood. No other header shows that.
INLINE int marks_flood(__u32 ttl)
{
    return ttl > ORIGIN_TTL && ttl <= FLOOD_TTL;
}

// Counts a frame that is sent over one link.
INLINE void count_sent(struct __sk_buff *skb, struct cpu *cpu, __u32 link, __u32 counter)
{
    add_traffic(cpu->links, link, SENT, count_segments(skb), skb->len);
    cpu->counts[counter]++;
}

// Passes a frame to the daemon, prefixed with the reason. The caller must not use the frame afterwards.
INLINE int send_upcall(struct __sk_buff *skb, const struct config *settings, __u8 reason, __u32 vni,
                       const struct host *remote)
{
    struct upcall header = { .reason = reason };
    header.vni = __builtin_bswap32(vni);
    header.remote = *remote;
    if (change_head(skb, sizeof(header), 0) || store_bytes(skb, 0, &header, sizeof(header), 0))
        return drop(MALFORMED);
    increment(reason == HEARTBEAT || reason == PROBE_REPLY ? HEARTBEATS : TO_DAEMON);
    return redirect(settings->control_ifindex, 0);
}

INLINE void learn_remote(__u64 source, __u16 peer, __u64 now)
{
    struct address *entry = map_lookup(&remotes, &source);
    if (entry && entry->peer == peer) {
        if (now > entry->seen + SECOND / 4)
            entry->seen = now;
        return;
    }
    struct address fresh = { .seen = now, .peer = peer };
    if (entry || !map_delete(&locals, &source))
        increment(MOVED);
    else
        increment(NEW_REMOTE);
    map_update(&remotes, &source, &fresh, BPF_ANY);
    report_mac(source, peer);
}
