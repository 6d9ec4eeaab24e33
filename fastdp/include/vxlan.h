// Adds and removes the VXLAN header over IPv4 without a VXLAN device. The packets are the same as a device's.
//
// The programs know no routes. A flow's packet first goes through a device, the host's routing, IPsec policies and packet
// rules. If it reaches the underlay as plain VXLAN, its outer headers serve the flow for a lease, and then the next packet
// goes that way. A transmit device has one route for all flows, so its last packet also serves those that are new or not
// cached. Likewise, the copy that renews a decapsulated flow passes the host's input path, and a handshake is
// decapsulated only just after that path has admitted a packet of its link.
//
// Whatever is unusual is left to the device, as is a packet for which the kernel refuses `adjust_room`.
// Source: RFC 7348, RFC 6040, docs/protocol/vxlan.md.
#pragma once
#include "flow_cache.h"

#define HEARTBEAT_LEASE (12 * SECOND)    // longer than the interval towards Weave Net 2.8
#define ROUTER_PRIORITY 0x7e300000      // of heartbeats; mesh/base/config.py has the same
#define TUNNEL_LEASE (SECOND / 2)
#define VXLAN_OVERHEAD 50
#define HAS_VNI NET32(0x08000000)
#define DONT_FRAGMENT NET16(0x4000)
#define MAX_IP_LENGTH 0xffff
#define ECT_0 2
#define CE 3
// Flags of `adjust_room` that Debian 12's headers lack.
#define DECAP_L3_IPV6 (1ULL << 8)
#define DECAP_L4_UDP (1ULL << 10)

// A kernel without BPF_F_ADJ_ROOM_ENCAP_L2_ETH (Linux 5.13) could not segment the packet.
#define ENCAP_FLAGS (BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 | BPF_F_ADJ_ROOM_ENCAP_L4_UDP | \
                     BPF_F_ADJ_ROOM_ENCAP_L2_ETH | BPF_F_ADJ_ROOM_ENCAP_L2(ETHERNET))
#define DECAP_FLAGS (BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET)

// What follows the outer Ethernet header.
struct outer {
    __u8 version, tos; __u16 length, id, fragment; __u8 ttl, protocol; __u16 checksum; __u32 source, destination;
    __u16 source_port, destination_port, udp_length, udp_checksum;
    __u32 flags, vni;
    struct macs inner_macs;
    __u16 inner_type;
};

// Returns the one's complement sum of the IP header.
INLINE __u16 sum_ip_header(const struct outer *outer)
{
    const __u32 *word = (const __u32 *)outer;
    return fold_sum((__u64)word[0] + word[1] + word[2] + word[3] + word[4]);
}

// Returns how the host sends a new flow's packets to a peer, or 0 if that may depend on the flow.
INLINE struct tunnel *find_shared_tunnel(__u32 peer, const struct peer *route)
{
    struct sighting *sighting = route && route->tx_ifindex ? map_lookup(&sightings, &peer) : 0;
    return sighting ? &sighting->tunnel : 0;
}

// Returns the verdict for a frame with these MAC addresses, or NEXT if it is unchanged and a device must send it.
INLINE int encapsulate(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                       const struct macs *macs, const struct tunnel *tunnel, const struct link *link, __u32 vni)
{
    const struct settings *options = context->settings;
    __u64 now = context->cpu->now;
    __u32 length = READ_CONTEXT(skb, len) - ETHERNET + VXLAN_OVERHEAD;
    if (!link->encapsulate || now >= options->encapsulate_until || now >= tunnel->expires ||
        tunnel->remote != link->remote.word[0] || length > MAX_IP_LENGTH ||
        get_wire_size(skb, packet) + VXLAN_OVERHEAD > link->mtu)
        return NEXT;
    __u16 port = tunnel->source_port;
    if (RARELY(!port)) {
        // The device derives its source port in the same way, so a flow keeps its path through the underlay.
        __u32 hash = get_hash(skb);
        port = NET16(options->first_port + ((__u64)(hash ^ hash << 16) * options->port_count >> 32));
    }
    __u32 id = context->cpu->next_id, ecn = packet->tos & ECN_MASK;
    context->cpu->next_id += count_segments(skb);
    if (adjust_room(skb, VXLAN_OVERHEAD, BPF_ADJ_ROOM_MAC, ENCAP_FLAGS))
        return NEXT;
    __u8 *frame = FRAME(skb);
    if (frame + ETHERNET + VXLAN_OVERHEAD > FRAME_END(skb))
        return TC_ACT_SHOT;
    *(struct macs *)frame = tunnel->exit.macs;
    *(__u16 *)(frame + 12) = TYPE_IPV4;
    struct outer *outer = (void *)(frame + ETHERNET);
    outer->version = NO_OPTIONS, outer->tos = ecn == CE ? ECT_0 : ecn;
    outer->length = NET16(length), outer->id = NET16(id), outer->fragment = DONT_FRAGMENT;
    outer->ttl = ORIGIN_TTL, outer->protocol = UDP, outer->checksum = 0;
    outer->source = NET32(link->local.word[0]), outer->destination = NET32(link->remote.word[0]);
    outer->checksum = ~sum_ip_header(outer);
    outer->source_port = port, outer->destination_port = link->udp_port;
    outer->udp_length = NET16(length - IPV4_HEADER), outer->udp_checksum = 0;
    outer->flags = HAS_VNI, outer->vni = NET32(vni << 8);
    outer->inner_macs = *macs, outer->inner_type = packet->key.is_ipv6 ? TYPE_IPV6 : TYPE_IPV4;
    context->cpu->counts[ENCAPSULATED]++;
    return redirect_to_underlay(skb, context, tunnel->exit.ifindex);
}

// Returns the headers of an IPv4 packet that may be VXLAN, or 0.
INLINE const struct outer *find_outer(struct __sk_buff *skb)
{
    const __u8 *frame = FRAME(skb);
    const struct outer *outer = (const void *)(frame + ETHERNET);
    if (frame + ETHERNET + VXLAN_OVERHEAD > FRAME_END(skb) || *(const __u16 *)(frame + 12) != TYPE_IPV4 ||
        outer->protocol != UDP || outer->flags != HAS_VNI || outer->version != NO_OPTIONS || outer->fragment & IS_FRAGMENT)
        return 0;
    return outer;
}

// Learns the outer headers of the flow `sample`, if this is its packet and `encapsulate` could have made it.
INLINE void learn_tunnel(struct __sk_buff *skb, const struct context *context, const struct outer *outer)
{
    struct packet inner;
    __u64 hash = context->cpu->sample;
    __u32 peer = NET32(outer->vni) >> 20;
    const struct link *link = map_lookup(&links, &peer);
    if (!link || outer->source != NET32(link->local.word[0]) || outer->destination != NET32(link->remote.word[0]) ||
        outer->destination_port != link->udp_port || outer->tos & ~ECN_MASK || outer->ttl != ORIGIN_TTL ||
        outer->udp_checksum || READ_CONTEXT(skb, mark) || READ_CONTEXT(skb, priority) ||
        !parse_packet(skb, VXLAN_OVERHEAD, 0, &inner))
        return;
    struct flow *flow = lookup_hash(context, &inner.key, &hash);
    const __u8 *frame = (const __u8 *)outer - ETHERNET;
    if (!flow || flow->action.to_peer != peer || flow->action.ports != inner.key.ports ||
        differ(&flow->action.addresses, &inner.key.addresses, sizeof(inner.key.addresses)))
        return;
    struct tunnel *tunnel = &flow->tunnel;
    tunnel->exit = (struct exit){ READ_CONTEXT(skb, ifindex), *(const struct macs *)frame };
    tunnel->remote = link->remote.word[0], tunnel->source_port = outer->source_port;
    tunnel->expires = context->cpu->now + TUNNEL_LEASE;
    context->cpu->sample = 0;
    struct tunnel *shared = find_shared_tunnel(peer, find_route(peer));
    if (shared)
        *shared = (struct tunnel){ tunnel->expires, tunnel->exit, tunnel->remote, 0, 0 };
}

// Returns whether a packet has the link's addresses, and has come the way by which its heartbeats leave in the clear. The
// host's rules, reverse path filter and IPsec policies may refuse any other one, while they pass those that renew leases.
INLINE int is_from_link(struct __sk_buff *skb, const struct context *context, const struct outer *outer,
                        const struct link *link, __u32 peer)
{
    if (!link->encapsulate || outer->source != NET32(link->remote.word[0]) ||
        outer->destination != NET32(link->local.word[0]) || outer->destination_port != link->udp_port)
        return 0;
    const struct sighting *sighting = map_lookup(&sightings, &peer);
    const __u8 *frame = FRAME(skb);
    return LIKELY(sighting && frame + ETHERNET <= (const __u8 *)FRAME_END(skb) &&
                  context->cpu->now < sighting->sent + HEARTBEAT_LEASE && sighting->exit.ifindex == READ_CONTEXT(skb, ifindex) &&
                  get_destination_mac(&sighting->exit.macs) == get_source_mac((const struct macs *)frame));
}

// Returns whether the outer headers are valid, and hold nothing that the device would check or pass on.
INLINE int is_plain(struct __sk_buff *skb, const struct outer *outer, const struct packet *inner)
{
    __u32 length = READ_CONTEXT(skb, len) - ETHERNET, ecn = outer->tos & ECN_MASK;
    return NET16(outer->length) == length && NET16(outer->udp_length) == length - IPV4_HEADER && !outer->udp_checksum &&
           !(outer->vni >> 24) && (!ecn || ecn == (inner->tos & ECN_MASK)) && sum_ip_header(outer) == 0xffff;
}

// Without BPF_F_ADJ_ROOM_DECAP_L4_UDP a GSO packet would remain marked as a tunnel's. The other packets would overtake it,
// which TCP takes for a loss unless they are mere acknowledgements.
INLINE int can_decapsulate(struct __sk_buff *skb, const struct context *context, const struct packet *inner)
{
    __u32 headers = VXLAN_OVERHEAD + ETHERNET + inner->header_size;
    return LIKELY(context->settings->decapsulate_gso) ||
           (!READ_CONTEXT(skb, gso_size) && (inner->key.protocol != TCP || READ_CONTEXT(skb, len) == headers));
}

// Notes that the host's input path has passed a packet of a link to the VXLAN device. A packet that it has marked counts
// against the link, since the bridge's rules see that mark.
INLINE void record_admission(struct __sk_buff *skb, const struct context *context, __u32 peer)
{
    struct sighting *sighting = map_lookup(&sightings, &peer);
    __u64 admitted = READ_CONTEXT(skb, mark) ? 0 : context->cpu->now;
    if (sighting && sighting->admitted != admitted)
        sighting->admitted = admitted;
}

// Returns whether a packet belongs to a handshake that the VXLAN device would pass to the bridge, and do nothing else with.
INLINE int is_admitted_handshake(struct __sk_buff *skb, const struct context *context, const struct packet *inner,
                                 const struct match *match, __u32 peer)
{
    if (!(inner->tcp_flags & SYN || (match->flow && match->flow->tcp.opening)) || !is_cacheable(context, inner) ||
        !fits_bridge(skb, context, inner))
        return 0;
    __u64 destination = get_destination_mac(&inner->macs);
    const struct address *local = map_lookup(&locals, &destination);
    const struct sighting *sighting = map_lookup(&sightings, &peer);
    return local && !local->port && sighting && context->cpu->now < sighting->admitted + TUNNEL_LEASE;
}

// Sends the copy that renews a lease to the host's IP stack, which passes it to the VXLAN device. The group bit in its
// inner source marks it: no tag would be safe from other filters and GRO, and every bridge drops such a frame.
INLINE void send_outer_renewal(struct __sk_buff *skb, const struct packet *inner)
{
    const __u32 offset = VXLAN_OVERHEAD + sizeof(__u32);
    __u32 marked = inner->macs.word[1] | GROUP << 16;
    if (store_bytes(skb, offset, &marked, sizeof(marked), BPF_F_RECOMPUTE_CSUM))
        return;
    clone_redirect(skb, READ_CONTEXT(skb, ifindex), BPF_F_INGRESS);
    store_bytes(skb, offset, &inner->macs.word[1], sizeof(marked), BPF_F_RECOMPUTE_CSUM);
}

// Removes the outer headers, and leaves the MAC addresses to the caller. Returns non-zero if a device must do it.
INLINE long decapsulate(struct __sk_buff *skb, const struct context *context, const struct packet *inner)
{
    __u64 flags = DECAP_FLAGS | (inner->key.is_ipv6 ? DECAP_L3_IPV6 : 0);
    if (context->settings->decapsulate_gso)
        flags |= DECAP_L4_UDP;
    if (adjust_room(skb, -VXLAN_OVERHEAD, BPF_ADJ_ROOM_MAC, flags))
        return -1;
    // The first checksum that the NIC has verified is the outer one.
    csum_level(skb, BPF_CSUM_LEVEL_DEC);
    __u8 *frame = FRAME(skb);
    if (frame + ETHERNET <= FRAME_END(skb))
        *(__u16 *)(frame + 12) = inner->key.is_ipv6 ? TYPE_IPV6 : TYPE_IPV4;
    context->cpu->counts[DECAPSULATED]++;
    return 0;
}
