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
//   egress          bridge to VXLAN: send the frame to the peer behind its destination MAC, or flood it along our tree.
//                   In a sparse mesh, an ARP request goes to its target's owner (include/address_resolution.h)
//   ingress         VXLAN to bridge: check the sender; relay a frame for another peer; otherwise learn its source MAC,
//                   pass a flood on along the tree of the peer that captured it, and deliver it
//   bypass          on a container's port: forward known unicast without the bridge; ingress_bypass is the reverse
//   send_probe      never attached: the daemon runs it to send a probe as a VXLAN device sends a container's frame
//
// Loops are prevented in two ways. A frame is flooded or relayed only if it comes from our parent in its source's tree
// (reverse path forwarding, RPF), and each relay decrements the outer TTL.
//
// Heartbeats, and frames that need a decision, go to the daemon's control TAP as upcalls. Frames for sleeve links go to
// sleeve's TAP. A per-CPU cache of the last decision in each direction saves most map look-ups. The maps are in
// include/forwarding.h. Source: docs/protocol/vxlan.md.
#include "include/address_resolution.h"
#include "include/forwarding.h"
#include "include/mss.h"
#include "include/probes.h"
#include "include/senders.h"

// The MTU of the bridge, or 0 until the daemon has written it.
struct map DATA("maps") bridge_mtu = { BPF_MAP_TYPE_ARRAY, 4, sizeof(__u32), 1, 0 };
// Whether the frames of other processes' packet sockets are dropped; see senders.bpf.c.
struct map DATA("maps") checks_senders = { BPF_MAP_TYPE_ARRAY, 4, sizeof(__u32), 1, 0 };
// When each ARP, RARP or all-nodes frame was last delivered, by its first bytes. With it the daemon tells the announcement
// of a MAC address that has moved here from a reflection (mesh/overlay/mac.py).
#define ANNOUNCEMENT_KEY 42
#define ALL_NODES 0x010000003333ULL  // 33:33:00:00:00:01, as `mac_to_u64` returns it
struct map DATA("maps") announcements = { BPF_MAP_TYPE_LRU_HASH, ANNOUNCEMENT_KEY, sizeof(__u64), 4096, 0 };
// The floods of each link. They are counted apart from other frames, so that they do not make the daemon probe all links.
// `size` is the IP packet's in the current flood, and `is_too_long` is set if that has exceeded the MTU of a link.
struct floods { struct traffic links[CPU_LINKS]; __u32 size, is_too_long; };
struct map DATA("maps") floods = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct floods), 1, 0 };

INLINE struct floods *get_floods(void)
{
    __u32 zero = 0;
    return map_lookup(&floods, &zero);
}

// In `input` of a cached decision. The programs of 0.4.0 share the cache during an upgrade, and set it too.
#define CACHES_VNI (1U << 31)

// Returns whether the cached decision applies to this frame. A miss replaces the flow; `cache_store` makes it valid.
INLINE int cache_hit(struct last_frame *cache, __u64 destination, __u64 source, __u32 input, const struct host *remote)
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

INLINE void cache_store(struct last_frame *cache, __u32 device, __u32 link)
{
    cache->device = device;
    cache->link = link;
    cache->tick = jiffies();
}

// Sends a frame that we captured to the next hop towards its peer.
INLINE int send_unicast(struct __sk_buff *skb, struct cpu *cpu, const struct peer *route, __u32 vni)
{
    count_sent(skb, cpu, route->link, OUT_UNICAST);
    report_relayed(route, vni >> 12);
    if (set_tunnel_key(skb, route, vni, ORIGIN_TTL))
        return drop(NO_KEY);
    return route->device == skb->ifindex ? TC_ACT_OK : redirect(route->device, 0);
}

// Sends an ARP request or neighbour solicitation to its target's owner alone. Returns TC_ACT_UNSPEC if it must be flooded.
INLINE int send_to_owner(struct __sk_buff *skb, struct cpu *cpu, __u32 ourself, __u64 destination, __u64 source)
{
    const struct binding *owner = find_requested_binding(skb, destination, source);
    if (!owner)
        return TC_ACT_UNSPEC;
    if (owner->host == THIS_HOST)
        return drop(OUT_DIRECTED);  // The bridge has delivered it.
    const __u32 *peer = map_lookup(&short_ids, &owner->host);
    const struct peer *route = peer ? map_lookup(&peers, peer) : 0;
    if (!route || route->kind != FAST || store_bytes(skb, 0, &owner->mac, 6, 0))
        return TC_ACT_UNSPEC;
    cpu->counts[OUT_DIRECTED]++;
    return send_unicast(skb, cpu, route, ourself | *peer << 12);
}

// Returns the route of the last frame that we captured, if this one is like it. `device` in the cache then has the VNI.
INLINE const struct peer *find_last_route(struct cpu *cpu, __u64 destination, __u64 source, __u32 port)
{
    if (!cache_hit(&cpu->out, destination, source, port | CACHES_VNI, 0))
        return 0;
    __u32 peer = cpu->out.device >> 12;
    const struct peer *route = map_lookup(&peers, &peer);
    return route && route->kind == FAST && !get_link_mtu(route->link) ? route : 0;
}

// Sends a copy to a next hop on fastdp, if it fits that link. A global function must return a number.
GLOBAL int send_copy(struct __sk_buff *skb, __u32 hop, __u32 source, __u32 ttl)
{
    struct peer *route = map_lookup(&peers, &hop);
    struct floods *flood = get_floods();
    if (!route || route->kind != FAST || !flood)
        return 0;
    __u32 mtu = get_link_mtu(route->link);
    if (mtu && flood->size > mtu) {
        flood->is_too_long = 1;
        return 0;
    }
    add_traffic(flood->links, route->link, SENT, count_segments(skb), skb->len);
    return set_tunnel_key(skb, route, source | hop << 12, ttl) || clone_redirect(skb, route->device, 0);
}

// Sends copies to SLICE_HOPS next hops of a source's tree, from the one at `first` on. Returns whether more may follow.
// The verifier follows every iteration of a loop, so two short ones load much faster than a long one.
GLOBAL int flood_slice(struct __sk_buff *skb, __u32 source, __u32 ttl, __u32 first)
{
    __u32 key = source | (first >= TREE_HOPS ? TREE_CONTINUATION : 0);
    struct tree *tree = map_lookup(&trees, &key);
    if (!tree)
        return 0;
    first &= TREE_HOPS - SLICE_HOPS;
#pragma nounroll
    for (__u32 i = 0; i < SLICE_HOPS; i++) {
        if (first + i >= tree->count)
            return 0;
        send_copy(skb, tree->hops[first + i], source, ttl);
    }
    return 1;
}

enum unserved { SLEEVE_HOPS = 1, NARROW_HOPS = 2 };

// Sends copies to all next hops on fastdp, counted as one flood. Returns the kinds of next hops that are left to the daemon.
INLINE int flood_tree(struct __sk_buff *skb, struct cpu *cpu, const struct tree *tree, __u32 source, __u32 ttl,
                      __u32 counter)
{
    struct floods *flood = get_floods();
    if (!flood)
        return 0;
    flood->size = measure_packet(skb);
    flood->is_too_long = 0;
    cpu->counts[counter]++;
#pragma nounroll
    for (__u32 first = 0; first < 2 * TREE_HOPS; first += SLICE_HOPS)
        if (!flood_slice(skb, source, ttl, first))
            break;
    return (tree->sleeve ? SLEEVE_HOPS : 0) | (flood->is_too_long ? NARROW_HOPS : 0);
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

INLINE int refuses_injected_frames(void)
{
    __u32 zero = 0;
    const __u32 *enabled = map_lookup(&checks_senders, &zero);
    return enabled && *enabled;
}

SECTION("egress") int frame_out(struct __sk_buff *skb)
{
    __u64 destination, source;
    // A frame with a tunnel key was redirected here by one of our programs, as are all copies of a flood.
    if (skb->tc_index == HAS_KEY && has_tunnel_key(skb))
        return TC_ACT_OK;
    // The flow cache drops its copies itself, except while its filter is missing from this device.
    if (skb->tc_index == RENEWAL)
        return TC_ACT_SHOT;
    if (is_injected(skb) && refuses_injected_frames())
        return drop(REFUSED);
    struct cpu *cpu = this_cpu();
    if (!cpu)
        return TC_ACT_OK;
    if (read_macs(skb, &destination, &source))
        return drop(MALFORMED);
    const struct peer *last = find_last_route(cpu, destination, source, skb->ingress_ifindex);
    if (last)
        return send_unicast(skb, cpu, last, cpu->out.device);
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
        int verdict = send_to_owner(skb, cpu, ourself, destination, source);
        if (verdict != TC_ACT_UNSPEC)
            return verdict;
    } else {
        struct address *entry = map_lookup(&remotes, &destination);
        if (entry) {
            __u32 peer = entry->peer;
            struct peer *route = map_lookup(&peers, &peer);
            if (!route || route->kind == SLEEVE || exceeds_link_mtu(skb, route->link)) {
                increment(OUT_TO_SLEEVE);
                return redirect(settings->sleeve_ifindex, 0);
            }
            if (route->kind != FAST)
                return drop(NO_ROUTE);
            clamp_mss(skb, route->link);
            cache_store(&cpu->out, ourself | peer << 12, route->link);
            return send_unicast(skb, cpu, route, cpu->out.device);
        }
        if (map_lookup(&locals, &destination))
            return drop(LOCAL);
    }
    struct tree *tree = map_lookup(&trees, &ourself);
    __u32 ttl = destination & GROUP ? ORIGIN_TTL : FLOOD_TTL;
    int unserved = tree ? flood_tree(skb, cpu, tree, ourself, ttl, OUT_FLOOD) : SLEEVE_HOPS;
    // The bridge floods multicast to sleeve's port itself, but not unicast whose destination only we do not know.
    if ((unserved & SLEEVE_HOPS) && !(destination & GROUP)) {
        increment(OUT_TO_SLEEVE);
        clone_redirect(skb, settings->sleeve_ifindex, 0);
    }
    struct host no_sender = { 0 };
    return unserved & NARROW_HOPS ? send_upcall(skb, settings, FLOOD_NARROW, ourself, &no_sender) : TC_ACT_SHOT;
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

INLINE void count_flood_received(const struct __sk_buff *skb, __u32 link)
{
    struct floods *flood = get_floods();
    if (flood)
        add_traffic(flood->links, link, RECEIVED, count_segments(skb), skb->len);
}

// Returns whether the parent of this source has just changed, so that the previous one may have delivered a flood.
INLINE int is_held_down(__u32 source)
{
    __u64 *until = map_lookup(&hold_downs, &source);
    // The difference wraps around after the deadline. The bound also voids a deadline from another time namespace.
    return until && *until - now_ns() < SECOND;
}

// Returns whether the bridge or the next link would drop a frame for its size. The bridge passes every GSO frame.
INLINE int exceeds_bridge_mtu(const struct __sk_buff *skb)
{
    __u32 zero = 0;
    const __u32 *mtu = map_lookup(&bridge_mtu, &zero);
    return mtu && *mtu && skb->len > *mtu + ETHERNET && !skb->gso_size;
}

INLINE void record_announcement(struct __sk_buff *skb, __u64 destination)
{
    __u8 key[ANNOUNCEMENT_KEY];
    __u32 protocol = skb->protocol;
    if (protocol != __builtin_bswap16(0x0806) && protocol != __builtin_bswap16(0x8035) && destination != ALL_NODES)
        return;
    __u64 now = now_ns();
    if (!load_bytes(skb, 0, key, sizeof(key)))
        map_update(&announcements, key, &now, BPF_ANY);
}

INLINE int receive_frame(struct __sk_buff *skb, int bypass)
{
    struct bpf_tunnel_key key;
    struct host remote;
    __u64 destination, source;
    struct cpu *cpu = this_cpu();
    if (!cpu)
        return TC_ACT_SHOT;
    // A frame without a key is the bridge's copy of a flood, cloned below. While the flow cache's filter is missing, it
    // may also be one of the cache's copies, whose tag TC_ACT_OK would erase.
    if (read_tunnel_key(skb, &key, &remote))
        return (skb->tc_index & ~SHORT_MASK) == RENEWAL_FROM ? TC_ACT_SHOT : TC_ACT_OK;
    __u32 vni = key.tunnel_id & 0xffffff;
    if (read_macs(skb, &destination, &source))
        return drop(MALFORMED);
    if (cache_hit(&cpu->in, destination, source, vni, &remote) && !exceeds_bridge_mtu(skb)) {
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
        if (probe == REPLY && for_us)
            record_reply(skb, from, link);
        if (probe == NO_PROBE || (for_us && probe != REQUEST))
            return send_upcall(skb, settings, HEARTBEAT, vni, &remote);
        if (for_us)
            return sender ? answer_probe(skb, sender, to | from << 12) : TC_ACT_SHOT;
    } else if (for_us && ((destination & GROUP) || marks_flood(key.tunnel_ttl))) {
        count_flood_received(skb, link);
    } else {
        count_received(skb, cpu, link);
    }
    if (from == settings->ourself || from == settings->previous)
        return drop(FROM_OURSELF);
    if (!sender || sender->kind == NONE)
        return drop(UNKNOWN_PEER);
    int from_parent = link == (__u32)((sender->upstream & LINK_MASK) ?: sender->link);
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
        if (route->kind == SLEEVE || route->per_peer ||
            (!special && (exceeds_bridge_mtu(skb) || exceeds_link_mtu(skb, route->link))))
            return special ? TC_ACT_SHOT : send_upcall(skb, settings, RELAY, vni, &remote);
        if (same_host(&route->next_hop, &remote))
            return drop(HAIRPIN);
        clamp_mss(skb, route->link);
        count_sent(skb, cpu, route->link, RELAYED);
        if (set_tunnel_key(skb, route, vni, ttl))
            return drop(NO_KEY);
        return redirect(route->device, 0);
    }
    // Unicast that is not a flood is delivered from any neighbour, but not passed on. Its source may choose a relay, and
    // learns of a new link or of a restart at another time than we do.
    if (((destination & GROUP) || marks_flood(key.tunnel_ttl)) && (!from_parent || is_held_down(from)))
        return drop(DUPLICATE);
    if (!(source & GROUP))
        learn_remote(source, from, now_ns());
    // The daemon fragments the packet or answers it with an ICMP error (mesh/overlay/bridge_mtu.py).
    if (exceeds_bridge_mtu(skb))
        return send_upcall(skb, settings, RELAY, vni, &remote);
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
    record_announcement(skb, destination);
    cpu->counts[IN_FLOOD]++;
    if (!ttl)
        return TC_ACT_OK;
    if (!(destination & GROUP) && !marks_flood(ttl))
        ttl = FLOOD_TTL;
    struct tree *tree = map_lookup(&trees, &from);
    if (tree && !flood_tree(skb, cpu, tree, from, ttl, FLOODED_ON))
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
    const struct peer *last = find_last_route(cpu, destination, source, skb->ifindex);
    if (last)
        return send_unicast(skb, cpu, last, cpu->out.device);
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
    if (!route || route->kind != FAST || exceeds_link_mtu(skb, route->link))
        return TC_ACT_OK;
    clamp_mss(skb, route->link);
    cache_store(&cpu->out, settings->ourself | peer << 12, route->link);
    return send_unicast(skb, cpu, route, cpu->out.device);
}

#define PROBE_HEAD 64
// A probe's first bytes, after which it has only zeros, and how to send it. fastdp/maps.py encodes it.
struct probe_order { __u8 head[PROBE_HEAD]; struct peer route; __u32 vni, size, priority; };

// Returns 0 if a VXLAN device has taken the probe.
SECTION("send_probe") int order_from_daemon(struct __sk_buff *skb)
{
    struct probe_order order;
    if (load_bytes(skb, 0, &order, sizeof(order)) || change_tail(skb, PROBE_HEAD, 0) || change_tail(skb, order.size, 0) ||
        set_tunnel_key(skb, &order.route, order.vni, ORIGIN_TTL))
        return -1;
    skb->priority = order.priority;
    clone_redirect(skb, order.route.device, 0);
    // The kernel returns the frame to the daemon, whose buffer is small.
    return change_tail(skb, PROBE_HEAD, 0);
}
