// The maps of offload.bpf.c, and the tags that its programs pass to each other. fastdp/offload_maps.py encodes the values.
#pragma once
#include "bindings.h"

// Programs with another number are inert. Those with the same one share the maps during an upgrade, so raise it, here and in
// fastdp/maps.py, if they would misread a map or a tag. Members named `unused` keep the layout of 0.4.0.
#define OFFLOAD_LAYOUT 4
#define NEXT TC_ACT_UNSPEC
#define VIA_SLEEVE 0x1000               // in an action's peers. No short id has it

// Tags in `tc_index`, which packet rules cannot change. forwarding.h has those of the copies that renew lifetimes.
#define PACKET_FROM 0xd000              // plus a short id, on the way to the VXLAN device: a packet that no device has received
#define SENT_BY_US 0x7eaa               // on the way to the underlay: these programs have written the outer headers
#define CHECKPOINT_REQUEST 0x7eab       // on the way to the VXLAN device; see connections.h
#define CHECKPOINT_SEGMENT 0x7eac
#define LAST_SEGMENT 0x7ead
#define DECRYPTED 0x7eae                // on the way through the host's input path; see `check_esp_admission`
// The tags in `priority`, which a veth clears, so no container can set them. The lowest bits would select a qdisc's band.
#define TRACED 0x7e400000
#define TRACED_COPY 0x00100000          // repeats RENEWAL, which a foreign tc filter would overwrite
#define UNTRACKED 0x00080000            // set by weave_py/router/flow_cache/conntrack_rules.py: policy judges each packet of this flow
#define SERIAL_MASK 0x0007fff0
#define SERIAL_STEP 0x10
#define FOR_CONNTRACK (TRACED | TRACED_COPY)  // no trace has the serial number 0; weave_py/router/flow_cache/conntrack_rules.py drops it

// fastdp/offload_maps.py has the names of these counters, in the same order.
enum offload_count {
    HITS, MISSES, LEARNED, RENEWALS, DIRECT_OUT, DIRECT_IN, ENCAPSULATED, DECAPSULATED, WRONG_SENDER, PROBES,
    CHECKPOINTS, OUT_OF_WINDOW, TABLE_FULL, FORGED, OFFLOAD_COUNTS
};

// Times are in nanoseconds of the monotonic clock. `OffloadSettings` in fastdp/offload_maps.py describes the fields.
// Routers of other releases clear `cache_tcp` and `cache_udp`, so these keep their place.
struct settings {
    __u64 encapsulate_until, reflect_until, accept_until, cache_until;
    __u16 generation, bridge_mtu, first_port, port_count;
    __u8 cache_tcp, cache_udp, decapsulate_gso, bridged_underlay, follow_tcp, peer_counts, routes_directly, decapsulate_esp;
};
// `LifetimeTerms` in fastdp/offload_maps.py describes the fields.
struct terms { __u64 revocation, short_revocation, long_lifetime, ports_captured; };
// A way out to the underlay: an interface, and the MAC addresses of a frame to the next hop.
struct exit { __u32 ifindex; struct macs macs; };
// An unencrypted link to a neighbour; `KernelLink` in fastdp/offload_maps.py describes it. `udp_port` and `token` are in
// network order. Routers of other releases restrict and clear links, so the layout is fixed.
struct link {
    __u8 encapsulate, accept, routed, epoch;
    __u32 ifindex;
    __u64 direct_until[2], name, token;
    struct host remote, local;
    struct macs macs;
    __u16 mtu, udp_port;
};
// What the programs have seen of a link: how its last heartbeat left and when, and when they last reflected a probe and by
// which way.
struct sighting { struct exit exit; __u64 sent, reflected; struct exit probed; __u64 unused[5]; };
// Until `expires`, the host's input path is taken to admit a link's packets. No copy asks it again before `next_copy`.
struct admission { __u64 expires, next_copy; };
// The lifetimes of a link's outer header; see vxlan.h. Until `expires`, packets to the address `remote` leave by `exit`, which
// last changed at `moved`. Packets arrive from the MAC address of the next hop, or from `other_mac`. For an encrypted
// link, that identifies their whole way in.
struct tunnel {
    __u64 expires, moved;
    struct exit exit;
    __u32 remote, uses_last_port;
    __u64 other_mac;
    struct admission from_next_hop, from_other;
};
// What the full path did with a packet. It came from `from_peer` or the key's port, and left for `to_peer` or `port`.
// For sleeve's TAP, `from_peer` is VIA_SLEEVE, and `to_peer` has that flag.
// `routable` means that the receiver can restore the MAC addresses from its bindings.
struct action {
    struct macs macs_before, macs_after;
    __u32 port;
    __u16 from_peer, to_peer;
    __u32 ports;
    __u8 translated, routable, spare[2];
    struct ip_pair addresses;
} __attribute__((aligned(8)));
// One direction of a TCP connection; see connections.h. Sequence numbers are in host order.
struct tcp_side {
    __u32 end;                          // after the last byte sent
    __u32 ack, limit, max_window;       // what this side has acknowledged, and up to where it lets the other one send
    __u32 exposed;                      // the highest `end` that conntrack may have seen
    __u32 shown;                        // the acknowledged position in the last checkpoint
    __u32 shown_limit, due;             // the limit that conntrack knows for this side; the position of the next checkpoint
    __u32 reset;                        // the sequence number of its last RST
    __u16 window;
    __u8 scale, burst, strays;          // the window scale is at least `scale`, and at most `max_scale`
    __u8 opening, reopened, finished;   // it owes the handshake's ACK; a new SYN has passed; it has sent a FIN
    __u8 unsettled;                     // conntrack waits for the acknowledgement of `exposed`
    __u8 cached, behind, was_cached;    // the same on both sides; `behind`: conntrack has missed segments
    __u8 max_scale;
    __u8 ending;                        // the same on both sides: the segment that closes conntrack's entry is queued
    __u8 next_syn;                      // whether a new SYN waits for that
    __u8 must_renew;                    // its next segment renews the lifetime, however long that still lasts
    __u32 stray;                        // the sequence number of the last segment outside the window
};
// `renewing` is set once the copy has been sent. `is_reply`: the other direction came first. `reverse` is its hash, and
// `used` the time of the last packet on the full path, which `header` summarizes. Only UDP has `stream_at`, and only
// TCP under conntrack has `tcp`. Until `queued_until`, that packet may still wait behind the veth of its container.
// No revocation up to the number `checked` concerns the flow.
struct flow {
    __u64 expires;
    __u32 generation, sum_difference;
    struct flow_key key;
    __u8 renewing, is_reply;
    __u16 header;
    __u32 stream_at;
    struct action action;
    __u64 checked;
    __u8 unused[23], is_long;
    __u64 reverse, used;
    struct tcp_side tcp;
    __u64 queued_until;
};
// The packet that this CPU last sent along the full path, as it was before the bridge.
struct trace { struct packet packet; __u32 tag, generation, mark, from_peer; };
// All per-CPU data. The daemon reads `counts` and `links`. `now` is the time at the first packet of jiffy `tick`.
// `sample` identifies the packet that is on its way through a VXLAN device. `fresh` is too large for the stack.
// `checked` is the number of the last revocation before `trace`.
struct offload_cpu {
    __u64 counts[15], checked;
    struct direct_traffic links[CPU_LINKS];
    __u64 tick, now, next_id, sample, sent_from;
    struct trace trace;
    struct flow fresh;
};

struct map DATA("maps") settings = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct settings), 1, 0 };
struct map DATA("maps") terms = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct terms), 1, 0 };
// The number of the last revocation for an address, a pair of addresses or a bridge port, by some bits of its hash.
#define REVOCATION_BITS 16
struct map DATA("maps") revocations = { BPF_MAP_TYPE_ARRAY, 4, 8, 1 << REVOCATION_BITS, 0 };
struct map DATA("maps") links = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct link), 4096, 0 };
struct map DATA("maps") sightings = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct sighting), 4096, 0 };
struct map DATA("maps") tunnels = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct tunnel), 4096, 0 };
// By some bits of a flow's hash, until when it is left to the VXLAN device; see `can_decapsulate`.
#define BULK_BITS 10
struct map DATA("maps") bulk_flows = { BPF_MAP_TYPE_ARRAY, 4, 8, 1 << BULK_BITS, 0 };
// The short ids of the links that accept direct routing, by the peer's name.
struct map DATA("maps") senders = { BPF_MAP_TYPE_HASH, 8, 4, 8192, BPF_F_NO_PREALLOC };
// The flows by `hash_key`. The kernel would take longer to hash and compare a whole key.
struct map DATA("maps") flows = { BPF_MAP_TYPE_LRU_HASH, 8, sizeof(struct flow), 32768, 0 };
// The flows of the TCP connections that conntrack follows. None is evicted, since conntrack may lack what it knows.
struct map DATA("maps") connections = { BPF_MAP_TYPE_HASH, 8, sizeof(struct flow), 131072, BPF_F_NO_PREALLOC };
// The TCP connections that have never used VXLAN; see direct_routing.h.
struct map DATA("maps") direct_tcp = { BPF_MAP_TYPE_LRU_HASH, 8, 8, 16384, 0 };
struct map DATA("maps") offload_cpus = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct offload_cpu), 1, 0 };

// What every program needs.
struct context {
    const struct config *config;
    const struct settings *settings;
    const struct terms *terms;
    struct offload_cpu *cpu;
};

// Returns whether two values differ, which have a size that is a multiple of 8.
INLINE int differ(const void *left, const void *right, const int size)
{
    __u64 difference = 0;
    for (int i = 0; i < size / 8; i++)
        difference |= ((const __u64 *)left)[i] ^ ((const __u64 *)right)[i];
    return difference != 0;
}

// Flows with the same hash displace each other, which costs only time.
INLINE __u64 hash_key(const struct flow_key *key)
{
    const __u64 *word = (const __u64 *)key;
    __u64 hash = 0;
    // Addresses differ in their last bytes, and a product spreads only the low bits of its factors.
    for (int i = 0; i < 4; i++)
        hash = (hash + __builtin_bswap64(word[i])) * HASH_FACTOR;
    return (hash + word[4]) * HASH_FACTOR + word[5];
}

// Returns 0 if the programs must be inert, since a router of another release has taken over.
INLINE int load_context(struct context *context)
{
    __u32 zero = 0;
    const struct config *shared = context->config = get_config();
    if (RARELY(!shared || shared->offload_layout != OFFLOAD_LAYOUT || !(context->settings = map_lookup(&settings, &zero))))
        return 0;
    struct offload_cpu *cpu = context->cpu = map_lookup(&offload_cpus, &zero);
    if (RARELY(!cpu || !(context->terms = map_lookup(&terms, &zero))))
        return 0;
    // Reading the clock costs more than a map look-up, and a jiffy is precise enough.
    __u64 tick = jiffies();
    if (RARELY(cpu->tick != tick))
        cpu->tick = tick, cpu->now = now_ns();
    return 1;
}

// Returns the route to a peer if the kernel carries its frames.
INLINE const struct peer *find_route(__u32 short_id)
{
    const struct peer *route = map_lookup(&peers, &short_id);
    return LIKELY(route && route->kind == FAST) ? route : 0;
}

// Returns whether an action leads to sleeve's TAP, and sleeve still carries the frames of its peer.
INLINE int leads_to_sleeve(__u32 to_peer)
{
    __u32 short_id = to_peer ^ VIA_SLEEVE;
    const struct peer *route = map_lookup(&peers, &short_id);
    return route && route->kind == SLEEVE;
}

// Returns the link to a peer if its route leads over that link.
INLINE const struct link *find_link(__u32 short_id, const struct peer *route)
{
    const struct link *link = map_lookup(&links, &short_id);
    int is_used = link && link->ifindex && route->is_neighbour && !differ(&link->remote, &route->next_hop, sizeof(link->remote));
    return LIKELY(is_used) ? link : 0;
}

// Returns a link's counters of direct routing. CPUs that share them may lose a count.
INLINE struct direct_traffic *get_direct_traffic(const struct context *context, __u32 link)
{
    __u32 zero = 0;
    struct shared_links *shared = RARELY(link >= CPU_LINKS) ? map_lookup(&shared_links, &zero) : 0;
    return shared ? &shared->direct[bound_index(link, MAX_LINKS)] : &context->cpu->links[bound_index(link, CPU_LINKS)];
}

// Counts a unicast frame in the counters of fastdp.bpf.c, whose programs do not see it.
INLINE void count_frames_out(const struct peer *route, __u32 frames, __u32 bytes)
{
    struct cpu *cpu = this_cpu();
    if (LIKELY(cpu)) {
        add_traffic(cpu->links, route->link, SENT, frames, bytes);
        cpu->counts[OUT_UNICAST]++;
    }
}

INLINE void count_frame_in(struct __sk_buff *skb, const struct peer *route)
{
    struct cpu *cpu = this_cpu();
    if (LIKELY(cpu)) {
        count_received(skb, cpu, route->link);
        cpu->counts[IN_UNICAST]++;
    }
}

// Passes a frame from a peer to the bridge, with these MAC addresses and as if the VXLAN device had received it.
INLINE int redirect_to_bridge(struct __sk_buff *skb, const struct context *context, const struct macs *macs, __u32 peer)
{
    if (write_macs(skb, macs))
        return TC_ACT_SHOT;
    skb->tc_index = PACKET_FROM | (peer & SHORT_MASK);
    return redirect(context->config->vxlan_ifindex, BPF_F_INGRESS);
}

INLINE int redirect_to_underlay(struct __sk_buff *skb, const struct context *context, __u32 ifindex)
{
    skb->tc_index = SENT_BY_US;
    context->cpu->sent_from = READ_CONTEXT(skb, ingress_ifindex);
    return redirect(ifindex, 0);
}

// A container's own tc filter can set the tag, but the host routes no packet from the interface of our last one.
INLINE int is_sent_by_us(struct __sk_buff *skb, const struct context *context)
{
    return READ_CONTEXT(skb, tc_index) == SENT_BY_US && READ_CONTEXT(skb, ingress_ifindex) == context->cpu->sent_from;
}

// Puts a frame into a container's namespace, past the host's end of its veth unless it `needs_veth`. One that has crossed
// a bridge does, since it can have a conntrack entry, which only the veth removes before Linux 6.15. So does one that a
// capture on the port must see.
INLINE int redirect_to_container(struct __sk_buff *skb, const struct context *context, __u32 port, int needs_veth)
{
    if (RARELY(needs_veth || !context->settings->peer_counts || context->terms->ports_captured))
        return redirect(port, 0);
    if (READ_CONTEXT(skb, pkt_type) != HOST)
        change_type(skb, HOST);
    skb->mark = 0;
    return redirect_peer(port, 0);
}
