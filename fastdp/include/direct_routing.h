// Direct routing: packets between containers cross the underlay without encapsulation.
//
// The sender replaces the containers' MAC addresses with those of the underlay, and the receiver restores them from its
// bindings. Neither host routes the packet, so its TTL stays. Probes between the same addresses prove the path.
// Source: docs/direct-routing.md.
#pragma once
#include "offload.h"

// Routers between racks decrement the TTL. It must not run out, and 255 proves that a packet was not routed (RFC 5082).
#define MIN_ROUTED_TTL 8
#define MAX_TTL 255
#define PROBE_OFFSET (ETHERNET + 64)
#define PROBE_MAGIC __builtin_bswap64(0x7765617665647270)  // "weavedrp"
// Both states have the same Internet checksum.
#define REQUEST_STATE NET32(0x00010000)
#define REPLY_STATE NET32(0x00000001)

struct direct_probe { __u64 magic; __u32 state, short_ids; __u64 token; };
// The link over which a directly routed packet came, and the MAC address to give its source.
struct sender { const struct link *link; const struct peer *route; __u64 mac; __u32 short_id; };

// Returns whether the peer at the end of a link would restore this frame's MAC addresses.
INLINE int is_routable(const struct packet *packet, const struct link *link)
{
    const struct binding *destination = map_lookup(&bindings, &packet->key.addresses.destination);
    if (!destination || destination->host != link->name || destination->mac != get_destination_mac(&packet->macs))
        return 0;
    const struct binding *source = map_lookup(&bindings, &packet->key.addresses.source);
    return source && source->host == THIS_HOST && source->mac == get_source_mac(&packet->macs);
}

// Decides whether a routable packet is routed directly, and counts it.
INLINE int choose_direct(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                         const struct peer *route, const struct link *link)
{
    if (RARELY(route->upstream & RETAINED || get_wire_size(skb, packet) > link->mtu) ||
        (RARELY(link->routed) && (packet->ttl < MIN_ROUTED_TTL || packet->ttl == MAX_TTL)))
        return 0;
    struct direct_traffic *traffic = &context->cpu->links[route->link % MAX_LINKS];
    if (RARELY(context->cpu->now >= link->direct_until[packet->key.is_ipv6 & 1])) {
        traffic->missed += count_segments(skb);
        return 0;
    }
    traffic->sent += count_segments(skb);
    context->cpu->counts[DIRECT_OUT]++;
    return 1;
}

INLINE int send_direct(struct __sk_buff *skb, const struct link *link)
{
    return write_macs(skb, &link->macs) ? TC_ACT_SHOT : redirect(link->ifindex, 0);
}

// Returns whether a directly routed packet may have come over a link. Behind a gateway, the MAC address proves nothing.
INLINE int accepts_direct(struct __sk_buff *skb, const struct link *link, const struct packet *packet)
{
    return LIKELY(link->accept) &&
           (RARELY(link->routed) || LIKELY(link->ifindex == READ_CONTEXT(skb, ifindex) &&
                                           get_destination_mac(&link->macs) == get_source_mac(&packet->macs)));
}

INLINE void count_direct_in(struct __sk_buff *skb, const struct context *context, const struct peer *route)
{
    context->cpu->links[route->link % MAX_LINKS].received += count_segments(skb);
    context->cpu->counts[DIRECT_IN]++;
}

// Looks up a link by a key of `senders`. Returns whether there is one.
INLINE int find_sender(__u64 key, struct sender *sender)
{
    const __u32 *short_id = map_lookup(&senders, &key);
    if (!short_id)
        return 0;
    sender->short_id = *short_id;
    return (sender->route = find_route(sender->short_id)) && (sender->link = find_link(sender->short_id, sender->route));
}

// Returns a probe to its sender, or passes the reply to the daemon.
INLINE int handle_probe(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                        const struct direct_probe *probe, const struct sender *sender)
{
    const struct ip_pair *addresses = &packet->key.addresses;
    if (probe->token != sender->link->token)
        return TC_ACT_SHOT;
    context->cpu->counts[PROBES]++;
    if (probe->state == REPLY_STATE)
        return send_upcall(skb, context->config, PROBE_REPLY, sender->short_id | context->config->ourself << 12,
                           &sender->link->remote);
    if (probe->state != REQUEST_STATE || context->cpu->now >= context->settings->reflect_until)
        return TC_ACT_SHOT;
    __u32 state = REPLY_STATE;
    long error = store_bytes(skb, PROBE_OFFSET + __builtin_offsetof(struct direct_probe, state), &state, sizeof(state), 0);
    if (packet->key.is_ipv6) {
        error |= store_bytes(skb, ETHERNET + 8, &addresses->destination, sizeof(struct ip), 0);
        error |= store_bytes(skb, ETHERNET + 24, &addresses->source, sizeof(struct ip), 0);
    } else {
        __u32 swapped[2] = { addresses->destination.word[3], addresses->source.word[3] };
        error |= store_bytes(skb, ETHERNET + 12, swapped, sizeof(swapped), 0);
    }
    return error ? TC_ACT_SHOT : send_direct(skb, sender->link);
}

// Handles a packet from the underlay that belongs to no cached flow. All but directly routed packets go on to the host.
INLINE int receive_direct(struct __sk_buff *skb, const struct context *context, const struct packet *packet)
{
    const struct binding *destination = map_lookup(&bindings, &packet->key.addresses.destination);
    if (!destination || destination->host != THIS_HOST)
        return NEXT;
    __u64 destination_mac = destination->mac;
    struct direct_probe probe;
    int is_probe = READ_CONTEXT(skb, len) >= PROBE_OFFSET + sizeof(probe) &&
                   !load_bytes(skb, PROBE_OFFSET, &probe, sizeof(probe)) && probe.magic == PROBE_MAGIC;
    const struct binding *source = map_lookup(&bindings, &packet->key.addresses.source);
    struct sender sender;
    int has_owner = source && find_sender(source->host, &sender);
    if (has_owner && accepts_direct(skb, sender.link, packet)) {
        sender.mac = source->mac;
    } else if (find_sender(get_source_mac(&packet->macs), &sender) && accepts_direct(skb, sender.link, packet)) {
        // The peer's binding has not arrived yet. Its name is the MAC address of its bridge, and stands in.
        sender.mac = sender.link->name & ~(NAME_FLAG | GROUP);
    } else {
        context->cpu->counts[WRONG_SENDER] += has_owner;
        return has_owner || is_probe ? TC_ACT_SHOT : NEXT;
    }
    if (is_probe)
        return handle_probe(skb, context, packet, &probe, &sender);
    count_frame_in(skb, sender.route);
    count_direct_in(skb, context, sender.route);
    struct macs macs = join_macs(destination_mac, sender.mac);
    const struct address *local = map_lookup(&locals, &destination_mac);
    if (!local || !local->port)
        return redirect_to_bridge(skb, context, &macs, PACKET_FROM | (sender.short_id & SHORT_MASK));
    // The container bypasses the bridge.
    learn_remote(sender.mac, sender.short_id, context->cpu->now);
    increment(BYPASSED);
    if (write_macs(skb, &macs))
        return TC_ACT_SHOT;
    return redirect_to_container(skb, local->port, context->settings->bridged_underlay);
}
