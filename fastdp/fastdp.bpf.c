// The programs that forward frames in the kernel: two on every external VXLAN device, one on transmit devices, and one on
// the port of each container that bypasses the bridge.
//
// 1. `egress` handles what the bridge sends out of the device: it sends a frame to the peer behind its MAC address, or
//    floods it to our next hops.
// 2. `ingress` handles what arrives: it checks the sender, relays frames for other peers, learns the source address,
//    floods along the tree of the peer that captured the frame, and leaves the rest to the bridge.
//
// Loops are prevented without the daemon. A frame is flooded or relayed only if it comes from our parent in the tree of
// the peer that captured it (reverse path forwarding), and each relay decrements the outer header's TTL.
//
// Frames that the programs cannot place go to the daemon: to the TAP `ctl` behind a header, or to sleeve's TAP if they
// are for sleeve links. Learned addresses go into a queue. The programs work by maps that the daemon writes, and go on
// without it. Source: docs/protocol/vxlan.md.
#include <linux/bpf.h>
#include <linux/pkt_cls.h>

// Type information (BTF) is wanted for functions, not for variables.
#define SECTION(name) __attribute__((section(name), used))
#define DATA(name) SECTION(name) __attribute__((nodebug))
#define INLINE static inline __attribute__((always_inline))
// With BTF the kernel verifies such a function once by itself; for kernels that refuse BTF it is inlined.
#ifdef WITH_BTF
#define ALONE __attribute__((noinline))
#else
#define ALONE INLINE
#endif

static void *(*map_lookup)(void *, const void *) = (void *)BPF_FUNC_map_lookup_elem;
static long (*map_update)(void *, const void *, const void *, __u64) = (void *)BPF_FUNC_map_update_elem;
static long (*map_delete)(void *, const void *) = (void *)BPF_FUNC_map_delete_elem;
static long (*map_push)(void *, const void *, __u64) = (void *)BPF_FUNC_map_push_elem;
static __u64 (*now_ns)(void) = (void *)BPF_FUNC_ktime_get_ns;
static __u64 (*ticks)(void) = (void *)BPF_FUNC_jiffies64;
static long (*get_key)(void *, struct bpf_tunnel_key *, __u32, __u64) = (void *)BPF_FUNC_skb_get_tunnel_key;
static long (*set_key)(void *, struct bpf_tunnel_key *, __u32, __u64) = (void *)BPF_FUNC_skb_set_tunnel_key;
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
#define REFLECTION_GUARD (SECOND / 2)
#define ORIGIN_TTL 64             // as Weave Net's
#define RELAY_TTL 255             // set by the first relay: all further relays and the underlay's routers share it
#define FLOOD_TTL 128             // flooded unicast starts with this TTL: one above ORIGIN_TTL and up to this marks it
#define ROUTER_AWAY (3 * SECOND / 2)  // without a sign of the daemon, which gives one each second
#define RETAINED 0x8000           // in `upstream`: the peer's router is away
#define ETHERNET 14
#define SHORT_MASK 0xfff
#define GROUP 1                   // the group bit of an address, as a number
#define HOST 0                    // PACKET_HOST
#define NO_SHORT 0xffff           // the peer has no short id of its own, so sleeve carries its frames
#define STP 0x0000c28001ULL       // 01:80:c2:00:00:00, as `mac` returns it
#define OLD_KEY __builtin_offsetof(struct bpf_tunnel_key, local_ipv4)
#define ADDRESSED 0x7ea7          // in `tc_index`: the frame has an outer header from one of our programs
#define OTHER_FAMILY -71          // EPROTO: the outer header is IPv6
#define OTHER_SIZE -22            // EINVAL: this kernel's bpf_tunnel_key has fewer fields

enum kind { NONE, FAST, SLEEVE };
enum probe_kind { NO_PROBE, REQUEST, REPLY };
enum reason { HEARTBEAT = 1, RELAY = 2, FLOOD_SLEEVE = 3, FLOOD_ALL = 4 };
// Names of the counters, in this order, are in fastdp/maps.py.
enum count {
    OUT_UNICAST, OUT_FLOOD, OUT_TO_SLEEVE, IN_UNICAST, IN_FLOOD, RELAYED, FLOODED_ON, TO_DAEMON, HEARTBEATS, MOVED,
    NEW_REMOTE, NEW_LOCAL, LOCAL, STP_DROPPED, MALFORMED, REFLECTED, NO_ROUTE, BAD_SOURCE, UNKNOWN_PEER, FROM_OURSELF,
    HAIRPIN, LOCAL_FULL, EVENT_LOST, NO_KEY, REFUSED, BYPASSED, DUPLICATE, REVERSE_PATH, TTL_EXPIRED, COUNTS
};

struct map { __u32 type, key_size, value_size, max_entries, flags; };
// Our short id, that of the previous run, and interfaces: sleeve's TAP, the daemon's TAP, the bridge's port.
struct config { __u32 ourself, former, sleeve, ctl, port, spare[3]; };
// A host's address as in bpf_tunnel_key: IPv6, or an IPv4 number and zeros.
struct host { __u32 word[4]; };
// How to reach a peer: the next hop's address and ours, the VXLAN device, and the data path (`kind`). `flags` are for
// bpf_skb_set_tunnel_key. `link`: index of the traffic counters. `direct`: the next hop accepts only frames that we
// captured for it. `wired`: the transmit device for frames that we capture for this peer, or 0; it adds the same outer
// header as `aim`. `leaf`: we pass the peer's floods on to no next hop. `near`: the peer is its own next hop.
// `upstream`: the link to our parent in the peer's tree; earlier releases left 0 there, which stands for `link`.
struct peer { struct host hop, local; __u32 device, flags, wired; __u8 kind, direct, leaf, near; __u16 link, upstream; };
// Next hops for the floods of one source. `sleeve`: there are others, which use sleeve.
struct tree { __u16 count, sleeve; __u16 hops[MAX_HOPS]; };
// `port`: the host's interface of the container with this address if it bypasses the bridge, else 0.
struct address { __u64 seen; __u16 peer, spare; __u32 port; };
struct learned { __u8 mac[6]; __u16 peer; };
// Frames as on the network, bytes as seen here: the header of a frame that is still to be split counts once.
struct traffic { __u64 frames_out, bytes_out, frames_in, bytes_in; };
// The last frame's addresses and the decision for it. It applies to frames that follow in the same tick of the kernel
// (1 to 10 ms). `number` is the interface that the frame came from or, with `remote`, its network identifier; `device`
// is the destination, 0 for the bridge.
struct run { __u64 tick, target, source; struct host remote; __u32 number, device, link, spare; };
// The data of one CPU in a single value, so that a frame needs one look-up. The daemon reads counters and links.
struct cpu { __u64 counts[32]; struct run out, in; struct traffic links[MAX_LINKS]; };
// Our daemon: when it last ran. `passwords` is a note to its successor.
struct router { __u64 alive, passwords; __u8 name[6]; __u16 spare; };
// A kernel probe behind its Ethernet header. The zeros make it an invalid heartbeat, which other releases ignore.
struct probe { __u16 zeros[5]; __u8 kind, away, name[6]; };
struct header { __u8 reason, spare[3]; __u32 vni; struct host remote; };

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

INLINE struct config *configured(void)
{
    __u32 zero = 0;
    return map_lookup(&config, &zero);
}

INLINE struct cpu *this_cpu(void)
{
    __u32 zero = 0;
    return map_lookup(&cpus, &zero);
}

INLINE void note(__u32 what)
{
    struct cpu *cpu = this_cpu();
    if (cpu)
        cpu->counts[what]++;
}

// Number of frames on the network; the kernel may still have to split this one.
INLINE __u32 frames(const struct __sk_buff *skb)
{
    return skb->gso_segs ? skb->gso_segs : 1;
}

INLINE void sent(struct cpu *cpu, __u32 link, __u32 number, __u32 bytes)
{
    struct traffic *one = &cpu->links[link % MAX_LINKS];
    one->frames_out += number;
    one->bytes_out += bytes;
}

INLINE void arrived(const struct __sk_buff *skb, struct cpu *cpu, __u32 link)
{
    struct traffic *one = &cpu->links[link % MAX_LINKS];
    one->frames_in += frames(skb);
    one->bytes_in += skb->len;
}

INLINE int drop(__u32 why)
{
    note(why);
    return TC_ACT_SHOT;
}

// A MAC address as a number, first byte lowest. Used as the key of maps.
INLINE __u64 mac(const __u16 *bytes)
{
    return (__u64)bytes[0] | (__u64)bytes[1] << 16 | (__u64)bytes[2] << 32;
}

// Read both addresses of a frame. Not 0 if it is too short.
INLINE long addresses(struct __sk_buff *skb, __u64 *target, __u64 *source)
{
    const __u16 *header = (void *)(long)skb->data;
    if ((void *)(header + 7) > (void *)(long)skb->data_end)
        return -1;
    *target = mac(header);
    *source = mac(header + 3);
    return 0;
}

INLINE void say(__u64 address, __u16 peer)
{
    struct learned event = { .peer = peer };
    __builtin_memcpy(event.mac, &address, 6);
    if (map_push(&events, &event, 0))
        note(EVENT_LOST);
}

// Read a frame's outer header, of either family. Not 0 if it has none.
INLINE long outer(struct __sk_buff *skb, struct bpf_tunnel_key *key, struct host *remote)
{
    __u64 family = 0;
    long failed = get_key(skb, key, sizeof(*key), family);
    if (failed == OTHER_FAMILY) {
        family = BPF_F_TUNINFO_IPV6;
        failed = get_key(skb, key, sizeof(*key), family);
    }
    if (failed == OTHER_SIZE)  // Kernels before 6.0.
        failed = get_key(skb, key, OLD_KEY, family);
    __builtin_memcpy(remote, key->remote_ipv6, sizeof(*remote));
    return failed;
}

// Whether a frame has an outer header, of either family.
INLINE int addressed(struct __sk_buff *skb)
{
    struct bpf_tunnel_key key;
    long failed = get_key(skb, &key, OLD_KEY, 0);
    return !failed || failed == OTHER_FAMILY;
}

INLINE int same(const struct host *one, const struct host *other)
{
    return one->word[3] == other->word[3] && one->word[2] == other->word[2] && one->word[1] == other->word[1] &&
           one->word[0] == other->word[0];
}

// Set the outer header that leads a frame to a next hop.
INLINE long aim(struct __sk_buff *skb, const struct peer *next, __u32 vni, __u32 ttl)
{
    struct bpf_tunnel_key key = { 0 };
    key.tunnel_ttl = ttl;
    key.tunnel_id = vni;
    __builtin_memcpy(key.remote_ipv6, &next->hop, sizeof(next->hop));
    __builtin_memcpy(key.local_ipv6, &next->local, sizeof(next->local));
    skb->tc_index = ADDRESSED;
    long failed = set_key(skb, &key, sizeof(key), next->flags);
    if (failed)  // Kernels before 6.0 choose the source address by the route.
        failed = set_key(skb, &key, OLD_KEY, next->flags);
    return failed;
}

// Whether the last frame's decision applies to this one. If not, a new run begins, valid once `becomes` was called.
INLINE int goes_on(struct run *run, __u64 target, __u64 source, __u32 number, const struct host *remote)
{
    if (run->target == target && run->source == source && run->number == number && run->tick == ticks() &&
        (!remote || same(&run->remote, remote)))
        return 1;
    run->tick = 0;
    run->target = target;
    run->source = source;
    run->number = number;
    if (remote)
        run->remote = *remote;
    return 0;
}

INLINE void becomes(struct run *run, __u32 device, __u32 link)
{
    run->device = device;
    run->link = link;
    run->tick = ticks();
}

// Count a frame that is sent over one link.
INLINE void leaves(struct __sk_buff *skb, struct cpu *cpu, __u32 link, __u32 what)
{
    sent(cpu, link, frames(skb), skb->len);
    cpu->counts[what]++;
}

// Send by the run's transmit device. It caches its route, while a tunnel key would cost a route look-up for each frame.
INLINE int transmit(struct __sk_buff *skb, struct cpu *cpu)
{
    leaves(skb, cpu, cpu->out.link, OUT_UNICAST);
    return redirect(cpu->out.device, 0);
}

// Send a frame that we captured to the next hop towards its peer.
INLINE int carry(struct __sk_buff *skb, struct cpu *cpu, const struct peer *next, __u32 vni)
{
    if (next->wired) {
        becomes(&cpu->out, next->wired, next->link);
        return transmit(skb, cpu);
    }
    leaves(skb, cpu, next->link, OUT_UNICAST);
    if (aim(skb, next, vni, ORIGIN_TTL))
        return drop(NO_KEY);
    return next->device == skb->ifindex ? TC_ACT_OK : redirect(next->device, 0);
}

// Send a copy to a next hop on this data path. Returns the index of its counters, or -1.
ALONE int copy(struct __sk_buff *skb, __u32 hop, __u32 source, __u32 ttl)
{
    struct peer *next = map_lookup(&peers, &hop);
    if (!next || next->kind != FAST)
        return -1;
    __u32 link = next->link;
    if (!aim(skb, next, source | hop << 12, ttl))
        clone_redirect(skb, next->device, 0);
    return link;
}

// Send copies to all next hops on this data path. Returns whether there are others. Counts as one flood.
INLINE int flood(struct __sk_buff *skb, struct cpu *cpu, const struct tree *tree, __u32 source, __u32 ttl, __u32 what)
{
    __u32 number = frames(skb), bytes = skb->len;
    cpu->counts[what]++;
    // The verifier follows every round of this loop, so rounds must leave the same state whatever they did. Skipping an
    // inlined `copy` does; after a call of it a skipped next hop is counted as zero instead.
    for (int i = 0; i < MAX_HOPS; i++) {
        if (i >= tree->count)
            break;
        int link = copy(skb, tree->hops[i], source, ttl);
#ifdef WITH_BTF
        __u32 carried = ~(link >> 31);
#else
        const __u32 carried = ~0U;
        if (link < 0)
            continue;
#endif
        sent(cpu, link, number & carried, bytes & carried);
    }
    return tree->sleeve;
}

// Whether a unicast frame with this outer TTL is one of several copies. Its headers do not show that otherwise.
INLINE int marks_flood(__u32 ttl)
{
    return ttl > ORIGIN_TTL && ttl <= FLOOD_TTL;
}

// Pass a frame to the daemon, behind a header that says why. The caller must not use the frame any more.
INLINE int ask(struct __sk_buff *skb, const struct config *ours, __u8 reason, __u32 vni, const struct host *remote)
{
    struct header header = { .reason = reason };
    header.vni = __builtin_bswap32(vni);
    header.remote = *remote;
    if (change_head(skb, sizeof(header), 0) || store_bytes(skb, 0, &header, sizeof(header), 0))
        return drop(MALFORMED);
    note(reason == HEARTBEAT ? HEARTBEATS : TO_DAEMON);
    return redirect(ours->ctl, 0);
}

// Learn the source address of a frame from the local bridge. Returns 0, or the reason to drop it.
INLINE int learn_local(__u64 source, __u32 port)
{
    __u64 now = now_ns();
    struct address *known = map_lookup(&locals, &source);
    if (known) {
        if (now - known->seen > SECOND)
            known->seen = now;
        // The address moved from the port that was recorded for it.
        if (known->port && known->port != port)
            known->port = 0;
        return 0;
    }
    struct address *elsewhere = map_lookup(&remotes, &source);
    if (elsewhere) {
        if (now - elsewhere->seen < REFLECTION_GUARD)
            return REFLECTED;
        map_delete(&remotes, &source);
        note(MOVED);
    }
    struct address here = { .seen = now, .peer = NO_SHORT };
    if (map_update(&locals, &source, &here, BPF_ANY)) {
        note(LOCAL_FULL);
    } else {
        note(NEW_LOCAL);
        say(source, NO_SHORT);
    }
    return 0;
}

INLINE void learn_remote(__u64 source, __u16 peer)
{
    __u64 now = now_ns();
    struct address *known = map_lookup(&remotes, &source);
    if (known && known->peer == peer) {
        if (now - known->seen > SECOND / 4)
            known->seen = now;
        return;
    }
    struct address there = { .seen = now, .peer = peer };
    if (known || !map_delete(&locals, &source))
        note(MOVED);
    else
        note(NEW_REMOTE);
    map_update(&remotes, &source, &there, BPF_ANY);
    say(source, peer);
}

SECTION("egress") int frame_out(struct __sk_buff *skb)
{
    __u64 target, source;
    // A frame with an outer header was sent here by a program of ours, as are all copies of a flood.
    if (skb->tc_index == ADDRESSED && addressed(skb))
        return TC_ACT_OK;
    struct cpu *cpu = this_cpu();
    if (!cpu)
        return TC_ACT_OK;
    if (addresses(skb, &target, &source))
        return drop(MALFORMED);
    if (goes_on(&cpu->out, target, source, skb->ingress_ifindex, 0))
        return transmit(skb, cpu);
    struct config *ours = configured();
    if (!ours)
        return TC_ACT_OK;
    if (!target && !source)
        return drop(MALFORMED);  // The peer would take it for a heartbeat.
    // The bridge passes sleeve's frames on only if another program has cleared the ports' isolation.
    if (skb->ingress_ifindex == ours->sleeve)
        return drop(REFLECTED);
    if (!(source & GROUP)) {
        int problem = learn_local(source, skb->ingress_ifindex);
        if (problem)
            return drop(problem);
    }
    __u32 ourself = ours->ourself;
    if (target & GROUP) {
        if (target == STP)
            return drop(STP_DROPPED);
    } else {
        struct address *known = map_lookup(&remotes, &target);
        if (known) {
            __u32 peer = known->peer;
            struct peer *next = map_lookup(&peers, &peer);
            if (!next || next->kind == SLEEVE) {
                note(OUT_TO_SLEEVE);
                return redirect(ours->sleeve, 0);
            }
            if (next->kind != FAST)
                return drop(NO_ROUTE);
            return carry(skb, cpu, next, ourself | peer << 12);
        }
        if (map_lookup(&locals, &target))
            return drop(LOCAL);
    }
    struct tree *tree = map_lookup(&trees, &ourself);
    __u32 ttl = target & GROUP ? ORIGIN_TTL : FLOOD_TTL;
    int sleeve = tree ? flood(skb, cpu, tree, ourself, ttl, OUT_FLOOD) : 1;
    // The bridge itself sends group frames to sleeve's port, but no unicast frames that only we cannot place.
    if (sleeve && !(target & GROUP)) {
        note(OUT_TO_SLEEVE);
        return redirect(ours->sleeve, 0);
    }
    return TC_ACT_SHOT;
}

// Deliver to a container that bypasses the bridge. The kernel had marked the frame as meant for another host.
INLINE int enter(struct __sk_buff *skb, struct cpu *cpu, __u32 port)
{
    cpu->counts[BYPASSED]++;
    change_type(skb, HOST);
    return redirect_peer(port, 0);
}

// Deliver a frame from a link to a local container, by its port or by the bridge.
INLINE int deliver(struct __sk_buff *skb, struct cpu *cpu, __u32 port)
{
    if (port)
        return enter(skb, cpu, port);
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

// Return a probe along our route to its sender, which shows that we forward in both directions without the daemon.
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
    if (store_bytes(skb, ETHERNET, &reply, sizeof(reply), 0) || aim(skb, sender, vni, ORIGIN_TTL))
        return drop(NO_KEY);
    return redirect(sender->device, 0);
}

INLINE int arrive(struct __sk_buff *skb, int bypass)
{
    struct bpf_tunnel_key key;
    struct host remote;
    __u64 target, source;
    struct cpu *cpu = this_cpu();
    if (!cpu)
        return TC_ACT_SHOT;
    if (outer(skb, &key, &remote))
        return TC_ACT_OK;  // The bridge's copy of a flood, made below.
    __u32 vni = key.tunnel_id & 0xffffff;
    if (addresses(skb, &target, &source))
        return drop(MALFORMED);
    if (goes_on(&cpu->in, target, source, vni, &remote)) {
        arrived(skb, cpu, cpu->in.link);
        return deliver(skb, cpu, bypass ? cpu->in.device : 0);
    }
    struct config *ours = configured();
    if (!ours)
        return TC_ACT_SHOT;
    __u32 from = vni & SHORT_MASK, to = vni >> 12;
    struct peer *sender = map_lookup(&peers, &from);
    __u32 link;
    // Most frames come directly from the peer that captured them, which is its own next hop and needs no further check.
    if (sender && sender->kind == FAST && same(&sender->hop, &remote)) {
        link = sender->link;
    } else {
        __u32 *admitted = map_lookup(&sources, &remote);
        if (!admitted)
            return drop(BAD_SOURCE);
        link = *admitted;
    }
    int special = !target && !source, for_us = to == ours->ourself || to == ours->former;
    if (special) {
        enum probe_kind probe = read_probe(skb);
        if (probe == NO_PROBE || (for_us && probe != REQUEST))
            return ask(skb, ours, HEARTBEAT, vni, &remote);
        if (for_us)
            return sender ? answer_probe(skb, sender, to | from << 12) : TC_ACT_SHOT;
    } else {
        arrived(skb, cpu, link);
    }
    if (from == ours->ourself || from == ours->former)
        return drop(FROM_OURSELF);
    if (!sender || sender->kind == NONE)
        return drop(UNKNOWN_PEER);
    int on_tree = link == (__u32)((sender->upstream & ~RETAINED) ?: sender->link);
    __u32 ttl = sender->near && link == sender->link ? RELAY_TTL : key.tunnel_ttl - (key.tunnel_ttl > 0);
    if (!for_us) {
        struct peer *next = map_lookup(&peers, &to);
        if (!next || next->kind == NONE)
            return drop(NO_ROUTE);
        // Retained routes belong to an earlier topology than the trees. Only the TTL limits their frames.
        if (!on_tree && !((sender->upstream | next->upstream) & RETAINED))
            return drop(REVERSE_PATH);
        if (!ttl)
            return drop(TTL_EXPIRED);
        if (next->kind == SLEEVE || next->direct)
            return special ? TC_ACT_SHOT : ask(skb, ours, RELAY, vni, &remote);
        if (same(&next->hop, &remote))
            return drop(HAIRPIN);
        leaves(skb, cpu, next->link, RELAYED);
        if (aim(skb, next, vni, ttl))
            return drop(NO_KEY);
        return redirect(next->device, 0);
    }
    if (!on_tree && ((target & GROUP) || marks_flood(key.tunnel_ttl)))
        return drop(DUPLICATE);
    // If our own route is in the kernel, unicast that was sent to us alone is delivered whoever brings it, so that a
    // restart loses nothing. It goes no further.
    if (!on_tree && sender->kind != FAST)
        return drop(REVERSE_PATH);
    if (!(source & GROUP))
        learn_remote(source, from);
    if (!(target & GROUP)) {
        // If a flood would end here, it does not matter whether the target is known.
        int last = sender->leaf || !on_tree;
        struct address *here = bypass || !last ? map_lookup(&locals, &target) : 0;
        if (here || last) {
            __u32 port = bypass && here ? here->port : 0;
            becomes(&cpu->in, port, link);
            return deliver(skb, cpu, port);
        }
    }
    cpu->counts[IN_FLOOD]++;
    if (!ttl)
        return TC_ACT_OK;
    if (!(target & GROUP) && !marks_flood(ttl))
        ttl = FLOOD_TTL;
    struct tree *tree = map_lookup(&trees, &from);
    int sleeve = tree ? flood(skb, cpu, tree, from, ttl, FLOODED_ON) : 1;
    if (!sleeve)
        return TC_ACT_OK;
    clone_redirect(skb, ours->port, BPF_F_INGRESS);
    return ask(skb, ours, tree ? FLOOD_SLEEVE : FLOOD_ALL, vni, &remote);
}

SECTION("ingress") int frame_in(struct __sk_buff *skb)
{
    return arrive(skb, 0);
}

SECTION("ingress_bypass") int frame_in_bypass(struct __sk_buff *skb)
{
    return arrive(skb, 1);
}

// Frames from a container that bypasses the bridge. Those that are not plainly for one known address go to the bridge.
SECTION("bypass") int frame_past(struct __sk_buff *skb)
{
    __u64 target, source;
    struct config *ours = configured();
    struct cpu *cpu = this_cpu();
    if (!ours || !cpu || addresses(skb, &target, &source) || (target | source) & GROUP)
        return TC_ACT_OK;
    if (goes_on(&cpu->out, target, source, skb->ifindex, 0))
        return transmit(skb, cpu);
    struct address *sender = map_lookup(&locals, &source);
    if (!sender)
        return TC_ACT_OK;  // On the bridge's way the address is learned.
    __u64 now = now_ns();
    if (now - sender->seen > SECOND)
        sender->seen = now;
    if (sender->port != skb->ifindex)
        sender->port = skb->ifindex;
    struct address *known = map_lookup(&remotes, &target);
    if (!known) {
        known = map_lookup(&locals, &target);
        return known && known->port ? enter(skb, cpu, known->port) : TC_ACT_OK;
    }
    __u32 peer = known->peer;
    struct peer *next = map_lookup(&peers, &peer);
    return next && next->kind == FAST ? carry(skb, cpu, next, ours->ourself | peer << 12) : TC_ACT_OK;
}

// Drop everything that arrives at a transmit device, since its UDP port is open to any sender.
SECTION("refuse") int frame_refused(struct __sk_buff *skb)
{
    (void)skb;
    return drop(REFUSED);
}
