// The eBPF programs of fastdp: they forward Ethernet frames between the local bridge and VXLAN tunnels to other peers.
//
// Theory of operation
//
// Each host is a VTEP with one VXLAN device in "external" (collect-metadata) mode on its bridge. The device has no FDB and
// no fixed VNI: tc programs read and set the outer header of each packet as a tunnel key. The 24-bit VNI holds two 12-bit
// short ids: the peer that captured the frame, and the peer that it is for. A relay therefore needs no MAC address.
//
// The daemon is the control plane. It writes next hops (`peers`), flood trees (`trees`) and permitted senders (`sources`).
// The programs learn MAC addresses (`locals`, `remotes`), report them (`events`), and keep forwarding without the daemon.
//
//   egress          bridge to VXLAN: send the frame to the peer behind its destination MAC, or flood it along our tree
//   ingress         VXLAN to bridge: check the sender; relay a frame for another peer; otherwise learn its source MAC,
//                   pass a flood on along the tree of the peer that captured it, and deliver it
//   bypass          on a container's port: forward known unicast without the bridge; ingress_bypass is the reverse
//   refuse          on a transmit device (fastdp/transmit_devices.py): drop whatever arrives
//
// Loops are prevented in two ways. A frame is flooded or relayed only if it comes from our parent in its source's tree
// (reverse path forwarding, RPF), and each relay decrements the outer TTL.
//
// Heartbeats, and frames that need a decision, go to the daemon's control TAP as upcalls. Frames for sleeve links go to
// sleeve's TAP. A per-CPU cache of one flow in each direction saves most map look-ups. Source: docs/protocol/vxlan.md.
#include <linux/bpf.h>
#include <linux/pkt_cls.h>

// Type information (BTF) is emitted for functions only, not for variables.
#define SECTION(name) __attribute__((section(name), used))
#define DATA(name) SECTION(name) __attribute__((nodebug))
#define INLINE static inline __attribute__((always_inline))
// With BTF, the kernel verifies a global function once, on its own. For kernels that refuse BTF it is inlined.
#ifdef WITH_BTF
#define GLOBAL __attribute__((noinline))
#else
#define GLOBAL INLINE
#endif

static void *(*map_lookup)(void *, const void *) = (void *)BPF_FUNC_map_lookup_elem;
static long (*map_update)(void *, const void *, const void *, __u64) = (void *)BPF_FUNC_map_update_elem;
static long (*map_delete)(void *, const void *) = (void *)BPF_FUNC_map_delete_elem;
static long (*map_push)(void *, const void *, __u64) = (void *)BPF_FUNC_map_push_elem;
static __u64 (*now_ns)(void) = (void *)BPF_FUNC_ktime_get_ns;
static __u64 (*jiffies)(void) = (void *)BPF_FUNC_jiffies64;
static long (*skb_get_tunnel_key)(void *, struct bpf_tunnel_key *, __u32, __u64) = (void *)BPF_FUNC_skb_get_tunnel_key;
static long (*skb_set_tunnel_key)(void *, struct bpf_tunnel_key *, __u32, __u64) = (void *)BPF_FUNC_skb_set_tunnel_key;
static long (*redirect)(__u32, __u64) = (void *)BPF_FUNC_redirect;
static long (*clone_redirect)(void *, __u32, __u64) = (void *)BPF_FUNC_clone_redirect;
static long (*change_head)(void *, __u32, __u64) = (void *)BPF_FUNC_skb_change_head;
static long (*load_bytes)(const void *, __u32, void *, __u32) = (void *)BPF_FUNC_skb_load_bytes;
static long (*store_bytes)(void *, __u32, const void *, __u32, __u64) = (void *)BPF_FUNC_skb_store_bytes;
static long (*redirect_peer)(__u32, __u64) = (void *)BPF_FUNC_redirect_peer;
static long (*change_type)(void *, __u32) = (void *)BPF_FUNC_skb_change_type;

#define MAX_HOPS 256
#define MAX_LINKS 512
#define SECOND 1000000000ULL
#define REFLECTION_WINDOW (SECOND / 2)
#define ORIGIN_TTL 64             // the same as Weave Net's
#define RELAY_TTL 255             // set by the first relay: all further relays and the underlay's routers share it
#define FLOOD_TTL 128             // the first TTL of flooded unicast; any TTL in (ORIGIN_TTL, FLOOD_TTL] marks it
#define ROUTER_AWAY (3 * SECOND / 2)  // the daemon refreshes `alive` once a second, and is away after this time
#define RETAINED 0x8000           // a flag in `upstream`: the peer's router is away
#define ETHERNET 14
#define SHORT_MASK 0xfff
#define GROUP 1                   // the multicast (I/G) bit of a MAC address, as `mac_to_u64` returns it
#define HOST 0                    // PACKET_HOST
#define NO_SHORT 0xffff           // the peer has no short id of its own, so sleeve carries its frames
#define STP 0x0000c28001ULL       // 01:80:c2:00:00:00, as `mac_to_u64` returns it
#define OLD_KEY_SIZE __builtin_offsetof(struct bpf_tunnel_key, local_ipv4)
#define HAS_KEY 0x7ea7            // in `tc_index`: one of our programs has set the frame's tunnel key
#define OTHER_FAMILY -71          // EPROTO: the outer header is IPv6
#define OTHER_SIZE -22            // EINVAL: this kernel's bpf_tunnel_key has fewer fields

enum kind { NONE, FAST, SLEEVE };
enum probe_kind { NO_PROBE, REQUEST, REPLY };
enum reason { HEARTBEAT = 1, RELAY = 2, FLOOD_SLEEVE = 3, FLOOD_ALL = 4 };
// fastdp/maps.py has the names of these counters, in the same order.
enum count {
    OUT_UNICAST, OUT_FLOOD, OUT_TO_SLEEVE, IN_UNICAST, IN_FLOOD, RELAYED, FLOODED_ON, TO_DAEMON, HEARTBEATS, MOVED,
    NEW_REMOTE, NEW_LOCAL, LOCAL, STP_DROPPED, MALFORMED, REFLECTED, NO_ROUTE, BAD_SOURCE, UNKNOWN_PEER, FROM_OURSELF,
    HAIRPIN, LOCAL_FULL, EVENT_LOST, NO_KEY, REFUSED, BYPASSED, DUPLICATE, REVERSE_PATH, TTL_EXPIRED, COUNTS
};

struct map { __u32 type, key_size, value_size, max_entries, flags; };
// Our short id, that of the previous incarnation, and the indexes of sleeve's TAP, the control TAP and the VXLAN device.
struct config { __u32 ourself, previous, sleeve_ifindex, control_ifindex, vxlan_ifindex, spare[3]; };
// An underlay address as in bpf_tunnel_key: IPv6, or IPv4 as a number followed by zeros.
struct host { __u32 word[4]; };
// The route to a peer; `Route` in fastdp/maps.py describes the fields. `flags` are those of bpf_skb_set_tunnel_key.
struct peer {
    struct host next_hop, local;
    __u32 device, flags, tx_ifindex;
    __u8 kind, per_peer, leaf, is_neighbour;
    __u16 link, upstream;
};
// The next hops for the floods of one source. `sleeve` is set if there are further next hops, which use sleeve.
struct tree { __u16 count, sleeve; __u16 hops[MAX_HOPS]; };
// An FDB entry. `port` is the host's interface of the container with this MAC if it bypasses the bridge, else 0.
struct address { __u64 seen; __u16 peer, spare; __u32 port; };
struct learned { __u8 mac[6]; __u16 peer; };
// Frames are counted as on the wire, and bytes as seen here: the headers of a GSO frame count once.
struct traffic { __u64 frames_out, bytes_out, frames_in, bytes_in; };
// The last frame's flow and the decision for it, valid for the current jiffy (1 to 10 ms). `input` is the ingress interface
// or, with `remote`, the VNI. `device` is the output interface, or 0 for the bridge.
struct flow_cache { __u64 tick, destination, source; struct host remote; __u32 input, device, link, spare; };
// All per-CPU data in one value, so that a frame needs one look-up. The daemon reads `counts` and `links`.
struct cpu { __u64 counts[32]; struct flow_cache out, in; struct traffic links[MAX_LINKS]; };
// The daemon's liveness: `alive` is when it last ran. `passwords` is a hash that only the next daemon reads.
struct router { __u64 alive, passwords; __u8 name[6]; __u16 spare; };
// A kernel probe after its Ethernet header. The zeros make it an invalid heartbeat, which other releases ignore.
struct probe { __u16 zeros[5]; __u8 kind, away, name[6]; };
struct upcall { __u8 reason, spare[3]; __u32 vni; struct host remote; };

struct map DATA("maps") config = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct config), 1, 0 };
struct map DATA("maps") router = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct router), 1, 0 };
struct map DATA("maps") peers = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct peer), 4096, 0 };
struct map DATA("maps") trees = { BPF_MAP_TYPE_HASH, 4, sizeof(struct tree), 4096, BPF_F_NO_PREALLOC };
// Permitted senders, with the index of their traffic counters.
struct map DATA("maps") sources = { BPF_MAP_TYPE_HASH, sizeof(struct host), 4, 8192, BPF_F_NO_PREALLOC };
struct map DATA("maps") remotes = { BPF_MAP_TYPE_LRU_HASH, 8, sizeof(struct address), 65536, 0 };
struct map DATA("maps") locals = { BPF_MAP_TYPE_HASH, 8, sizeof(struct address), 16384, BPF_F_NO_PREALLOC };
struct map DATA("maps") events = { BPF_MAP_TYPE_QUEUE, 0, sizeof(struct learned), 4096, 0 };
struct map DATA("maps") cpus = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct cpu), 1, 0 };

char licence[] DATA("license") = "Dual MIT/GPL";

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

// Returns the number of frames on the wire; a GSO frame is still to be segmented.
INLINE __u32 count_segments(const struct __sk_buff *skb)
{
    return skb->gso_segs ? skb->gso_segs : 1;
}

INLINE void add_sent(struct cpu *cpu, __u32 link, __u32 frames, __u32 bytes)
{
    struct traffic *traffic = &cpu->links[link % MAX_LINKS];
    traffic->frames_out += frames;
    traffic->bytes_out += bytes;
}

INLINE void count_received(const struct __sk_buff *skb, struct cpu *cpu, __u32 link)
{
    struct traffic *traffic = &cpu->links[link % MAX_LINKS];
    traffic->frames_in += count_segments(skb);
    traffic->bytes_in += skb->len;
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

// Returns whether the cached decision applies to this frame. A miss replaces the flow; `cache_store` makes it valid.
INLINE int cache_hit(struct flow_cache *cache, __u64 destination, __u64 source, __u32 input, const struct host *remote)
{
    if (cache->destination == destination && cache->source == source && cache->input == input && cache->tick == jiffies() &&
        (!remote || same_host(&cache->remote, remote)))
        return 1;
    cache->tick = 0;
    cache->destination = destination;
    cache->source = source;
    cache->input = input;
    if (remote)
        cache->remote = *remote;
    return 0;
}

INLINE void cache_store(struct flow_cache *cache, __u32 device, __u32 link)
{
    cache->device = device;
    cache->link = link;
    cache->tick = jiffies();
}

// Counts a frame that is sent over one link.
INLINE void count_sent(struct __sk_buff *skb, struct cpu *cpu, __u32 link, __u32 counter)
{
    add_sent(cpu, link, count_segments(skb), skb->len);
    cpu->counts[counter]++;
}

// Sends through the cached transmit device. It caches its route, while a tunnel key costs a route look-up per frame.
INLINE int send_cached(struct __sk_buff *skb, struct cpu *cpu)
{
    count_sent(skb, cpu, cpu->out.link, OUT_UNICAST);
    return redirect(cpu->out.device, 0);
}

// Sends a frame that we captured to the next hop towards its peer.
INLINE int send_unicast(struct __sk_buff *skb, struct cpu *cpu, const struct peer *route, __u32 vni)
{
    if (route->tx_ifindex) {
        cache_store(&cpu->out, route->tx_ifindex, route->link);
        return send_cached(skb, cpu);
    }
    count_sent(skb, cpu, route->link, OUT_UNICAST);
    if (set_tunnel_key(skb, route, vni, ORIGIN_TTL))
        return drop(NO_KEY);
    return route->device == skb->ifindex ? TC_ACT_OK : redirect(route->device, 0);
}

// Sends a copy to a next hop on fastdp. Returns the index of the link's counters, or -1.
GLOBAL int send_copy(struct __sk_buff *skb, __u32 hop, __u32 source, __u32 ttl)
{
    struct peer *route = map_lookup(&peers, &hop);
    if (!route || route->kind != FAST)
        return -1;
    __u32 link = route->link;
    if (!set_tunnel_key(skb, route, source | hop << 12, ttl))
        clone_redirect(skb, route->device, 0);
    return link;
}

// Sends copies to all next hops on fastdp, counted as one flood. Returns whether there are next hops on sleeve.
INLINE int flood_tree(struct __sk_buff *skb, struct cpu *cpu, const struct tree *tree, __u32 source, __u32 ttl,
                      __u32 counter)
{
    __u32 frames = count_segments(skb), bytes = skb->len;
    cpu->counts[counter]++;
    // The verifier follows every iteration, so all paths through one must end in the same state. Skipping an inlined
    // `send_copy` does that. After a real call, a skipped next hop is counted with a zero mask instead.
    for (int i = 0; i < MAX_HOPS; i++) {
        if (i >= tree->count)
            break;
        int link = send_copy(skb, tree->hops[i], source, ttl);
#ifdef WITH_BTF
        __u32 mask = ~(link >> 31);
#else
        const __u32 mask = ~0U;
        if (link < 0)
            continue;
#endif
        add_sent(cpu, link, frames & mask, bytes & mask);
    }
    return tree->sleeve;
}

// Returns whether a unicast frame with this outer TTL is a copy of a flood. No other header shows that.
INLINE int marks_flood(__u32 ttl)
{
    return ttl > ORIGIN_TTL && ttl <= FLOOD_TTL;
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
    increment(reason == HEARTBEAT ? HEARTBEATS : TO_DAEMON);
    return redirect(settings->control_ifindex, 0);
}

// Learns the source MAC of a frame from the local bridge. Returns 0, or the counter under which to drop the frame.
INLINE int learn_local(__u64 source, __u32 port)
{
    __u64 now = now_ns();
    struct address *entry = map_lookup(&locals, &source);
    if (entry) {
        if (now - entry->seen > SECOND)
            entry->seen = now;
        // The address moved from the port that was recorded for it.
        if (entry->port && entry->port != port)
            entry->port = 0;
        return 0;
    }
    struct address *remote = map_lookup(&remotes, &source);
    if (remote) {
        if (now - remote->seen < REFLECTION_WINDOW)
            return REFLECTED;
        map_delete(&remotes, &source);
        increment(MOVED);
    }
    struct address fresh = { .seen = now, .peer = NO_SHORT };
    if (map_update(&locals, &source, &fresh, BPF_ANY)) {
        increment(LOCAL_FULL);
    } else {
        increment(NEW_LOCAL);
        report_mac(source, NO_SHORT);
    }
    return 0;
}

INLINE void learn_remote(__u64 source, __u16 peer)
{
    __u64 now = now_ns();
    struct address *entry = map_lookup(&remotes, &source);
    if (entry && entry->peer == peer) {
        if (now - entry->seen > SECOND / 4)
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

SECTION("egress") int frame_out(struct __sk_buff *skb)
{
    __u64 destination, source;
    // A frame with a tunnel key was redirected here by one of our programs, as are all copies of a flood.
    if (skb->tc_index == HAS_KEY && has_tunnel_key(skb))
        return TC_ACT_OK;
    struct cpu *cpu = this_cpu();
    if (!cpu)
        return TC_ACT_OK;
    if (read_macs(skb, &destination, &source))
        return drop(MALFORMED);
    if (cache_hit(&cpu->out, destination, source, skb->ingress_ifindex, 0))
        return send_cached(skb, cpu);
    struct config *settings = get_config();
    if (!settings)
        return TC_ACT_OK;
    if (!destination && !source)
        return drop(MALFORMED);  // The peer would mistake it for a heartbeat.
    // The bridge passes sleeve's frames on only if another program has cleared the ports' isolation.
    if (skb->ingress_ifindex == settings->sleeve_ifindex)
        return drop(REFLECTED);
    if (!(source & GROUP)) {
        int drop_counter = learn_local(source, skb->ingress_ifindex);
        if (drop_counter)
            return drop(drop_counter);
    }
    __u32 ourself = settings->ourself;
    if (destination & GROUP) {
        if (destination == STP)
            return drop(STP_DROPPED);
    } else {
        struct address *entry = map_lookup(&remotes, &destination);
        if (entry) {
            __u32 peer = entry->peer;
            struct peer *route = map_lookup(&peers, &peer);
            if (!route || route->kind == SLEEVE) {
                increment(OUT_TO_SLEEVE);
                return redirect(settings->sleeve_ifindex, 0);
            }
            if (route->kind != FAST)
                return drop(NO_ROUTE);
            return send_unicast(skb, cpu, route, ourself | peer << 12);
        }
        if (map_lookup(&locals, &destination))
            return drop(LOCAL);
    }
    struct tree *tree = map_lookup(&trees, &ourself);
    __u32 ttl = destination & GROUP ? ORIGIN_TTL : FLOOD_TTL;
    int sleeve = tree ? flood_tree(skb, cpu, tree, ourself, ttl, OUT_FLOOD) : 1;
    // The bridge floods multicast to sleeve's port itself, but not unicast whose destination only we do not know.
    if (sleeve && !(destination & GROUP)) {
        increment(OUT_TO_SLEEVE);
        return redirect(settings->sleeve_ifindex, 0);
    }
    return TC_ACT_SHOT;
}

// Delivers to a container that bypasses the bridge. The kernel has marked the frame as PACKET_OTHERHOST.
INLINE int deliver_to_port(struct __sk_buff *skb, struct cpu *cpu, __u32 port)
{
    cpu->counts[BYPASSED]++;
    change_type(skb, HOST);
    return redirect_peer(port, 0);
}

// Delivers a frame from a link to a local container, through its port or through the bridge.
INLINE int deliver_local(struct __sk_buff *skb, struct cpu *cpu, __u32 port)
{
    if (port)
        return deliver_to_port(skb, cpu, port);
    cpu->counts[IN_UNICAST]++;
    return TC_ACT_OK;
}

INLINE enum probe_kind read_probe(struct __sk_buff *skb)
{
    struct probe probe;
    if (load_bytes(skb, ETHERNET, &probe, sizeof(probe)))
        return NO_PROBE;
    return probe.zeros[0] | probe.zeros[1] | probe.zeros[2] | probe.zeros[3] | probe.zeros[4] ? NO_PROBE : probe.kind;
}

// Returns a probe to its sender along our route, which proves that we forward in both directions without the daemon.
INLINE int answer_probe(struct __sk_buff *skb, const struct peer *sender, __u32 vni)
{
    __u32 zero = 0;
    struct router *daemon = map_lookup(&router, &zero);
    if (!daemon || sender->kind != FAST)
        return TC_ACT_SHOT;
    // A constant initialiser would add a data section, with which the kernel refuses the type information.
    struct probe reply = { 0 };
    reply.kind = REPLY;
    reply.away = now_ns() > daemon->alive + ROUTER_AWAY;
    __builtin_memcpy(reply.name, daemon->name, sizeof(reply.name));
    if (store_bytes(skb, ETHERNET, &reply, sizeof(reply), 0) || set_tunnel_key(skb, sender, vni, ORIGIN_TTL))
        return drop(NO_KEY);
    return redirect(sender->device, 0);
}

INLINE int receive_frame(struct __sk_buff *skb, int bypass)
{
    struct bpf_tunnel_key key;
    struct host remote;
    __u64 destination, source;
    struct cpu *cpu = this_cpu();
    if (!cpu)
        return TC_ACT_SHOT;
    if (read_tunnel_key(skb, &key, &remote))
        return TC_ACT_OK;  // This is the bridge's copy of a flood, cloned below.
    __u32 vni = key.tunnel_id & 0xffffff;
    if (read_macs(skb, &destination, &source))
        return drop(MALFORMED);
    if (cache_hit(&cpu->in, destination, source, vni, &remote)) {
        count_received(skb, cpu, cpu->in.link);
        return deliver_local(skb, cpu, bypass ? cpu->in.device : 0);
    }
    struct config *settings = get_config();
    if (!settings)
        return TC_ACT_SHOT;
    __u32 from = vni & SHORT_MASK, to = vni >> 12;
    struct peer *sender = map_lookup(&peers, &from);
    __u32 link;
    // Most frames come directly from the peer that captured them, which is its own next hop and needs no further check.
    if (sender && sender->kind == FAST && same_host(&sender->next_hop, &remote)) {
        link = sender->link;
    } else {
        __u32 *admitted = map_lookup(&sources, &remote);
        if (!admitted)
            return drop(BAD_SOURCE);
        link = *admitted;
    }
    int special = !destination && !source, for_us = to == settings->ourself || to == settings->previous;
    if (special) {
        enum probe_kind probe = read_probe(skb);
        if (probe == NO_PROBE || (for_us && probe != REQUEST))
            return send_upcall(skb, settings, HEARTBEAT, vni, &remote);
        if (for_us)
            return sender ? answer_probe(skb, sender, to | from << 12) : TC_ACT_SHOT;
    } else {
        count_received(skb, cpu, link);
    }
    if (from == settings->ourself || from == settings->previous)
        return drop(FROM_OURSELF);
    if (!sender || sender->kind == NONE)
        return drop(UNKNOWN_PEER);
    int from_parent = link == (__u32)((sender->upstream & ~RETAINED) ?: sender->link);
    __u32 ttl = sender->is_neighbour && link == sender->link ? RELAY_TTL : key.tunnel_ttl - (key.tunnel_ttl > 0);
    if (!for_us) {
        struct peer *route = map_lookup(&peers, &to);
        if (!route || route->kind == NONE)
            return drop(NO_ROUTE);
        // Retained routes belong to an older topology than the trees, so RPF cannot apply. Only the TTL limits them.
        if (!from_parent && !((sender->upstream | route->upstream) & RETAINED))
            return drop(REVERSE_PATH);
        if (!ttl)
            return drop(TTL_EXPIRED);
        if (route->kind == SLEEVE || route->per_peer)
            return special ? TC_ACT_SHOT : send_upcall(skb, settings, RELAY, vni, &remote);
        if (same_host(&route->next_hop, &remote))
            return drop(HAIRPIN);
        count_sent(skb, cpu, route->link, RELAYED);
        if (set_tunnel_key(skb, route, vni, ttl))
            return drop(NO_KEY);
        return redirect(route->device, 0);
    }
    if (!from_parent && ((destination & GROUP) || marks_flood(key.tunnel_ttl)))
        return drop(DUPLICATE);
    // If our own route to the source is on fastdp, unicast that is not a flood is delivered from any neighbour, so that a
    // restart loses nothing. It is not passed on.
    if (!from_parent && sender->kind != FAST)
        return drop(REVERSE_PATH);
    if (!(source & GROUP))
        learn_remote(source, from);
    if (!(destination & GROUP)) {
        // If a flood would end here anyway, the look-up of the destination can be skipped.
        int ends_here = sender->leaf || !from_parent;
        struct address *local = bypass || !ends_here ? map_lookup(&locals, &destination) : 0;
        if (local || ends_here) {
            __u32 port = bypass && local ? local->port : 0;
            cache_store(&cpu->in, port, link);
            return deliver_local(skb, cpu, port);
        }
    }
    cpu->counts[IN_FLOOD]++;
    if (!ttl)
        return TC_ACT_OK;
    if (!(destination & GROUP) && !marks_flood(ttl))
        ttl = FLOOD_TTL;
    struct tree *tree = map_lookup(&trees, &from);
    int sleeve = tree ? flood_tree(skb, cpu, tree, from, ttl, FLOODED_ON) : 1;
    if (!sleeve)
        return TC_ACT_OK;
    clone_redirect(skb, settings->vxlan_ifindex, BPF_F_INGRESS);
    return send_upcall(skb, settings, tree ? FLOOD_SLEEVE : FLOOD_ALL, vni, &remote);
}

SECTION("ingress") int frame_in(struct __sk_buff *skb)
{
    return receive_frame(skb, 0);
}

SECTION("ingress_bypass") int frame_in_bypass(struct __sk_buff *skb)
{
    return receive_frame(skb, 1);
}

// Handles frames from a container that bypasses the bridge. All but known unicast is left to the bridge.
SECTION("bypass") int frame_past(struct __sk_buff *skb)
{
    __u64 destination, source;
    struct config *settings = get_config();
    struct cpu *cpu = this_cpu();
    if (!settings || !cpu || read_macs(skb, &destination, &source) || (destination | source) & GROUP)
        return TC_ACT_OK;
    if (cache_hit(&cpu->out, destination, source, skb->ifindex, 0))
        return send_cached(skb, cpu);
    struct address *sender = map_lookup(&locals, &source);
    if (!sender)
        return TC_ACT_OK;  // `egress` learns the address when the frame has crossed the bridge.
    __u64 now = now_ns();
    if (now - sender->seen > SECOND)
        sender->seen = now;
    if (sender->port != skb->ifindex)
        sender->port = skb->ifindex;
    struct address *entry = map_lookup(&remotes, &destination);
    if (!entry) {
        entry = map_lookup(&locals, &destination);
        return entry && entry->port ? deliver_to_port(skb, cpu, entry->port) : TC_ACT_OK;
    }
    __u32 peer = entry->peer;
    struct peer *route = map_lookup(&peers, &peer);
    return route && route->kind == FAST ? send_unicast(skb, cpu, route, settings->ourself | peer << 12) : TC_ACT_OK;
}

// Drops everything that arrives at a transmit device, since its UDP port is open to any sender.
SECTION("refuse") int frame_refused(struct __sk_buff *skb)
{
    (void)skb;
    return drop(REFUSED);
}
