// Direct routing: packets between containers cross the underlay without encapsulation.
//
// The sender replaces the containers' MAC addresses with those of the underlay, and the receiver restores them from its
// bindings. Neither host routes the packet, so its TTL stays. Probes between the same addresses prove the path.
//
// A host's IP stack has the same MAC address as these programs. The receiver therefore admits only sources that are bound
// to the sender, and only while the sender probes. A sender that probes drops such packets of its own stack.
//
// A stateful firewall that has missed a TCP segment refuses the later ones. A connection is therefore routed directly only
// from its SYN until one of its segments uses VXLAN, in either direction. Source: docs/internals/data-paths.md.
#pragma once
#include "offload.h"

// Routers between racks decrement the TTL. It must not run out, and 255 proves that a packet was not routed (RFC 5082).
#define MIN_ROUTED_TTL 8
#define MAX_TTL 255
// Twice the lifetime that a reflected probe gives to its sender.
#define ADMISSION (5 * SECOND)
#define PROBE_OFFSET (ETHERNET + 64)
#define PROBE_MAGIC __builtin_bswap64(0x7765617665647270)  // "weavedrp"
// Both states have the same Internet checksum.
#define REQUEST_STATE NET32(0x00010000)
#define REPLY_STATE NET32(0x00000001)

// The values of `accept` in a link.
enum acceptance { REFUSE, ACCEPT_PACKETS, ACCEPT_PROBES };

struct direct_probe { __u64 magic; __u32 state, short_ids; __u64 token; };
// The host to which an address is bound, if its link accepts direct routing.
struct neighbour { const struct link *link; const struct peer *route; __u32 short_id; };

// Unless this holds, the host's own packets leave the underlay's programs before these load their context.
INLINE int routes_directly(void)
{
    __u32 zero = 0;
    const struct settings *options = map_lookup(&settings, &zero);
    return RARELY(options && options->routes_directly);
}

// Looks up the neighbour that a binding names. Returns whether there is one.
INLINE int find_neighbour(const struct binding *binding, struct neighbour *neighbour)
{
    const __u32 *short_id = binding ? map_lookup(&senders, &binding->host) : 0;
    if (!short_id)
        return 0;
    neighbour->short_id = *short_id;
    return (neighbour->route = find_route(neighbour->short_id)) &&
           (neighbour->link = find_link(neighbour->short_id, neighbour->route));
}

// --- TCP connections ---

// Returns the key in `direct_tcp` of a segment from a peer.
INLINE __u64 hash_received(const struct packet *packet)
{
    struct flow_key key = reverse_key(&packet->key, &packet->key.addresses, packet->key.ports, 0);
    return hash_key(&key);
}

INLINE __u64 hash_sent(const struct packet *packet, const struct ip_pair *addresses, __u32 ports)
{
    struct flow_key key = { *addresses, ports, 0, TCP, packet->key.is_ipv6, { 0 } };
    return hash_key(&key);
}

// Records whether a segment is routed `directly`. Returns whether all segments of its connection have been. Those that
// took sleeve or a relay are not seen here, but then the link has a new epoch.
INLINE int record_segment(const struct packet *packet, const struct link *link, __u64 hash, int directly)
{
    __u64 epoch = link->token + link->epoch;
    if (directly && (packet->tcp_flags & (SYN | ACK)) == SYN)
        return !map_update(&direct_tcp, &hash, &epoch, BPF_ANY);
    const __u64 *opened = map_lookup(&direct_tcp, &hash);
    if (opened && !directly)
        map_delete(&direct_tcp, &hash);
    return directly && opened && *opened == epoch;
}

INLINE void record_received(const struct packet *packet, const struct link *link, int directly)
{
    if (RARELY(link && link->accept) && packet->key.protocol == TCP && (!directly || packet->tcp_flags & SYN))
        record_segment(packet, link, hash_received(packet), directly);
}

// --- sending ---

// Returns whether the peer at the end of a link would restore this frame's MAC addresses.
INLINE int is_routable(const struct context *context, const struct packet *packet, const struct link *link)
{
    const struct binding *destination = map_lookup(&bindings, &packet->key.addresses.destination);
    if (!destination || destination->host != link->name || destination->mac != get_destination_mac(&packet->macs))
        return 0;
    const struct binding *source = map_lookup(&bindings, &packet->key.addresses.source);
    return source && source->host == THIS_HOST && source->mac == get_source_mac(&packet->macs) &&
           context->cpu->now >= source->known_at * SECOND;
}

// VXLAN hides a container's DSCP from the underlay (RFC 2475), so a packet that has one stays in it.
INLINE int suits_path(struct __sk_buff *skb, const struct packet *packet, const struct peer *route, const struct link *link)
{
    return !(route->upstream & RETAINED) && get_wire_size(skb, packet) <= link->mtu && !(packet->tos & ~ECN_MASK) &&
           !(RARELY(link->routed) && (packet->ttl < MIN_ROUTED_TTL || packet->ttl == MAX_TTL));
}

// Decides whether a packet is routed directly, and counts it. It leaves with these addresses and ports.
INLINE int choose_direct(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                         const struct ip_pair *addresses, __u32 ports, int routable, const struct peer *route,
                         const struct link *link)
{
    if (LIKELY(!link->accept))
        return 0;
    struct direct_traffic *traffic = get_direct_traffic(context, route->link);
    int directly = routable && suits_path(skb, packet, route, link);
    if (directly && context->cpu->now >= link->direct_until[packet->key.is_ipv6 & 1])
        traffic->missed += count_segments(skb), directly = 0;
    if (packet->key.protocol == TCP)
        directly = record_segment(packet, link, hash_sent(packet, addresses, ports), directly);
    if (directly)
        traffic->sent += count_segments(skb), context->cpu->counts[DIRECT_OUT]++;
    return directly;
}

INLINE int send_direct(struct __sk_buff *skb, const struct context *context, const struct link *link)
{
    return write_macs(skb, &link->macs) ? TC_ACT_SHOT : redirect_to_underlay(skb, context, link->ifindex);
}

// Returns whether a packet is a probe of this link. No container knows the token, so no payload can pass for one.
INLINE int read_probe(struct __sk_buff *skb, const struct link *link, struct direct_probe *probe)
{
    return READ_CONTEXT(skb, len) >= PROBE_OFFSET + sizeof(*probe) && !load_bytes(skb, PROBE_OFFSET, probe, sizeof(*probe)) &&
           RARELY(probe->magic == PROBE_MAGIC) && probe->token == link->token;
}

// Returns whether a peer would take this packet of the host's IP stack for one from our containers.
INLINE int imitates_overlay(struct __sk_buff *skb, const struct packet *packet)
{
    const struct binding *source = map_lookup(&bindings, &packet->key.addresses.source);
    struct neighbour receiver;
    struct direct_probe probe;
    return source && source->host == THIS_HOST &&
           find_neighbour(map_lookup(&bindings, &packet->key.addresses.destination), &receiver) &&
           !read_probe(skb, receiver.link, &probe);
}

// Records how the host sends a UDP datagram, if it is a heartbeat or a kernel probe of fastdp.
INLINE void record_heartbeat(struct __sk_buff *skb, const struct context *context, const struct packet *packet)
{
    struct { __u32 flags, vni; struct macs macs; } vxlan;
    if (packet->key.protocol != UDP || load_bytes(skb, ETHERNET + packet->header_size, &vxlan, sizeof(vxlan)) ||
        vxlan.macs.word[0] | vxlan.macs.word[1] | vxlan.macs.word[2])
        return;
    __u32 peer = NET32(vxlan.vni) >> 20;
    const struct link *link = map_lookup(&links, &peer);
    struct sighting *sighting = map_lookup(&sightings, &peer);
    const struct ip *destination = &packet->key.addresses.destination;
    if (!link || !sighting || link->udp_port != packet->key.ports >> 16 ||
        (packet->key.is_ipv6 ? differ(destination, &link->remote, sizeof(*destination))
                             : destination->word[3] != NET32(link->remote.word[0])))
        return;
    sighting->exit = (struct exit){ READ_CONTEXT(skb, ifindex), packet->macs };
    sighting->sent = context->cpu->now;
}

// --- receiving ---

// Returns a probe to its sender, or passes the reply to the daemon.
INLINE int handle_probe(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                        const struct direct_probe *probe, const struct neighbour *sender, struct sighting *sighting)
{
    const struct ip_pair *addresses = &packet->key.addresses;
    if (sender->link->accept != ACCEPT_PROBES)
        return TC_ACT_SHOT;
    context->cpu->counts[PROBES]++;
    if (probe->state == REPLY_STATE)
        return send_upcall(skb, context->config, PROBE_REPLY, sender->short_id | context->config->ourself << 12,
                           &sender->link->remote);
    if (probe->state != REQUEST_STATE || context->cpu->now >= context->settings->reflect_until)
        return TC_ACT_SHOT;
    sighting->reflected = context->cpu->now;
    sighting->probed = (struct exit){ sender->link->ifindex, sender->link->macs };
    __u32 state = REPLY_STATE;
    long error = store_bytes(skb, PROBE_OFFSET + __builtin_offsetof(struct direct_probe, state), &state, sizeof(state), 0);
    if (packet->key.is_ipv6) {
        error |= store_bytes(skb, ETHERNET + 8, &addresses->destination, sizeof(struct ip), 0);
        error |= store_bytes(skb, ETHERNET + 24, &addresses->source, sizeof(struct ip), 0);
    } else {
        __u32 swapped[2] = { addresses->destination.word[3], addresses->source.word[3] };
        error |= store_bytes(skb, ETHERNET + 12, swapped, sizeof(swapped), 0);
    }
    return error ? TC_ACT_SHOT : send_direct(skb, context, sender->link);
}

// Returns whether a packet has come the reverse of a way out. Behind a gateway, the MAC address proves nothing.
INLINE int arrives_by(struct __sk_buff *skb, const struct packet *packet, const struct link *link, __u32 ifindex,
                      const struct macs *macs)
{
    return link->routed || (ifindex == READ_CONTEXT(skb, ifindex) && get_destination_mac(macs) == get_source_mac(&packet->macs));
}

// Returns whether a packet from the underlay is a container's, from `sender`, and then restores `packet->macs`.
// Otherwise `verdict` is set: all but probes go on to the host.
INLINE int admit_direct(struct __sk_buff *skb, const struct context *context, struct packet *packet, struct neighbour *sender,
                        int *verdict)
{
    *verdict = NEXT;
    const struct binding *destination = map_lookup(&bindings, &packet->key.addresses.destination);
    if (!destination || destination->host != THIS_HOST)
        return 0;
    const struct binding *source = map_lookup(&bindings, &packet->key.addresses.source);
    struct sighting *sighting;
    if (!source || !find_neighbour(source, sender) || !(sighting = map_lookup(&sightings, &sender->short_id)))
        return 0;
    const struct link *link = sender->link;
    struct direct_probe probe;
    if (read_probe(skb, link, &probe)) {
        int is_expected = arrives_by(skb, packet, link, link->ifindex, &link->macs);
        *verdict = is_expected ? handle_probe(skb, context, packet, &probe, sender, sighting) : TC_ACT_SHOT;
        return 0;
    }
    if (context->cpu->now >= sighting->reflected + ADMISSION)
        return 0;
    // After our way to the peer has changed, the peer uses the last proven one until it expires.
    if (!arrives_by(skb, packet, link, sighting->probed.ifindex, &sighting->probed.macs)) {
        context->cpu->counts[WRONG_SENDER]++;
        return 0;
    }
    packet->macs = join_macs(destination->mac, source->mac);
    record_received(packet, link, 1);
    get_direct_traffic(context, sender->route->link)->received += count_segments(skb);
    context->cpu->counts[DIRECT_IN]++;
    return 1;
}

// Delivers a directly routed packet that belongs to no cached flow.
INLINE int receive_direct(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                          const struct neighbour *sender)
{
    __u64 destination = get_destination_mac(&packet->macs);
    const struct address *local = map_lookup(&locals, &destination);
    if (!local || !local->port)
        return redirect_to_bridge(skb, context, &packet->macs, sender->short_id);
    // The container bypasses the bridge.
    learn_remote(get_source_mac(&packet->macs), sender->short_id, context->cpu->now);
    increment(BYPASSED);
    if (write_macs(skb, &packet->macs))
        return TC_ACT_SHOT;
    return redirect_to_container(skb, context, local->port, context->settings->bridged_underlay);
}
