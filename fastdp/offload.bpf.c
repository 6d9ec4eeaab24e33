// The eBPF programs that take packets past the bridge and the VXLAN devices: the flow cache, direct routing, and VXLAN
// encapsulation. Whatever they do not take goes on to the next filter, so fastdp.bpf.c works with or without them.
//
//   weave_port_in   a container's port: forward a cached flow, or trace the packet. With tcx it runs before the
//                   anti-spoofing filter; a packet that this drops is never learned
//   weave_port_out  the same port's egress: learn the flow of a traced packet
//   weave_plain_in  a port that is not cached: follow the connections that were cached before
//   weave_tap_in    sleeve's TAP: deliver a cached flow that the router has received, or trace the packet
//   weave_tap_out   the same device's egress: learn the flow of a traced packet
//   tunnel_in       a VXLAN device, before fastdp.bpf.c: deliver a cached flow, or trace the packet. Decapsulated and directly
//                   routed packets, the copies that renew flows from peers, and checkpoints enter the bridge here too
//   tunnel_out      the same device's egress: learn the flow of a traced packet; route directly or encapsulate
//   weave_link_in   the underlay's interface: decapsulate; receive direct routing and its probes
//   weave_link_out  the same interface's egress: learn how the host sends VXLAN packets
//   weave_sink      every other way out of the bridge: drop the copies that renew lifetimes
//   weave_conntrack a netlink socket of the daemon: forget the connections whose conntrack entries end
//   hand_back       never attached: requests a checkpoint when the router ends the cache
//   features        never attached: shows which flags this kernel has
//
// Only a link that the daemon has written to `links` sends without a VXLAN device. It writes none for encrypted links, so
// their packets always meet IPsec or sleeve, and are decapsulated only if an association has decrypted them.
// Without the daemon, all packets return to the full path within seconds.
#include "include/checkpoints.h"
#include "include/checksum_offload.h"
#include "include/conntrack_events.h"
#include "include/direct_routing.h"
#include "include/mss.h"
#include "include/senders.h"
#include "include/vxlan.h"

// fastdp/offload_maps.py has the same flags.
enum feature { CAN_ENCAPSULATE = 1, CAN_DECAPSULATE_GSO = 2, CAN_DECAPSULATE_IPV6 = 4 };

INLINE int is_untagged(struct __sk_buff *skb)
{
    return LIKELY(!READ_CONTEXT(skb, vlan_present));
}

// Returns the verdict for a packet that leaves the bridge with this tag.
INLINE int drop_if_copy(struct __sk_buff *skb, __u32 tag)
{
    return tag & TRACED_COPY || READ_CONTEXT(skb, tc_index) == RENEWAL ? TC_ACT_SHOT : NEXT;
}

// Sends a packet of a cached flow to its peer, by the cheapest path that is permitted now.
INLINE int send_flow(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                     const struct match *match, const struct peer *route)
{
    const struct action *action = &match->flow->action;
    __u32 peer = action->to_peer, vni = context->config->ourself | peer << 12;
    count_frames_out(route, count_segments(skb), READ_CONTEXT(skb, len));
    report_relayed(route, peer);
    const struct link *link = find_link(peer, route);
    if (link) {
        if (choose_direct(skb, context, packet, &action->addresses, action->ports, action->routable, route, link))
            return send_direct(skb, context, link);
        int verdict = encapsulate(skb, context, packet, &action->macs_after, link, peer);
        if (verdict != NEXT)
            return verdict;
        context->cpu->sample = identify_sample(peer, action->ports);
    }
    if (write_macs(skb, &action->macs_after))
        return TC_ACT_SHOT;
    return set_tunnel_key(skb, route, vni, ORIGIN_TTL) ? drop(NO_KEY) : redirect(route->device, 0);
}

INLINE int is_hit_from(const struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                       const struct match *match, __u32 peer)
{
    return is_hit(skb, context, packet, match) && match->flow->action.from_peer == peer &&
           same_macs(&match->flow->action.macs_before, &packet->macs);
}

// Delivers a packet of a cached flow from a peer.
INLINE int receive_flow(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                        const struct match *match, int tracked)
{
    struct flow *flow = match->flow;
    int renewed = claim_renewal(context, packet, flow);
    if (renewed)
        send_renewal(skb, flow, context->config->vxlan_ifindex, RENEWAL_FROM | (flow->action.from_peer & SHORT_MASK));
    return apply_flow(skb, context, packet, match, renewed) ? TC_ACT_SHOT : deliver_flow(skb, context, flow, tracked);
}

// Returns whether the way that an action names is still in use and fits the packet, and sets `route` if that is fastdp.
INLINE int find_exit(struct __sk_buff *skb, const struct action *action, const struct peer **route)
{
    if (action->port)
        return 1;
    return (*route = find_route(action->to_peer)) ? !exceeds_link_mtu(skb, (*route)->link) : leads_to_sleeve(action->to_peer);
}

// Handles a packet at the ingress of a container's port or of sleeve's TAP.
INLINE int forward_from_port(struct __sk_buff *skb, const int is_tap)
{
    struct context context;
    struct packet packet;
    struct match match;
    __u32 port = READ_CONTEXT(skb, ifindex), from_peer = is_tap ? VIA_SLEEVE : NO_SHORT;
    if (!is_untagged(skb) || !load_context(&context) || !parse_packet(skb, 0, is_tap ? 0 : port, &packet))
        return drop_if_copy(skb, 0);
    if (RARELY(READ_CONTEXT(skb, tc_index) == RENEWAL)) {
        trace_packet(skb, &context, &packet, from_peer, 1);
        return NEXT;
    }
    find_match(&context, &packet, &match);
    struct flow *flow = match.flow;
    const struct peer *route = 0;
    // Flows from peers end at a port, and only the router writes to the TAP. A capture would show the copy that renews a
    // lifetime, so the packet then does that itself.
    if (!flow || !is_hit_from(skb, &context, &packet, &match, from_peer) ||
        (RARELY(context.terms->ports_captured) && is_renewal_due(&context, flow)) ||
        (!is_tap && (!find_exit(skb, &flow->action, &route) || has_untrusted_checksum(skb)))) {
        enum miss miss = follow_miss(skb, &context, &packet, &match);
        if (miss == TRACE)
            trace_packet(skb, &context, &packet, from_peer, 0);
        return pass_miss(skb, miss);
    }
    int renewed = claim_renewal(&context, &packet, flow);
    if (renewed)
        send_renewal(skb, flow, port, RENEWAL);
    if (apply_flow(skb, &context, &packet, &match, renewed))
        return TC_ACT_SHOT;
    if (route)
        return send_flow(skb, &context, &packet, &match, route);
    if (is_tap || flow->action.port)
        return deliver_flow(skb, &context, flow, 0);
    return write_macs(skb, &flow->action.macs_after) ? TC_ACT_SHOT : redirect(context.config->sleeve_ifindex, 0);
}

SECTION("weave_port_in") int packet_from_port(struct __sk_buff *skb)
{
    return forward_from_port(skb, 0);
}

SECTION("weave_tap_in") int packet_from_tap(struct __sk_buff *skb)
{
    return forward_from_port(skb, 1);
}

SECTION("weave_plain_in") int packet_from_plain_port(struct __sk_buff *skb)
{
    struct context context;
    struct packet packet;
    struct match match;
    __u32 port = READ_CONTEXT(skb, ifindex);
    if (READ_CONTEXT(skb, tc_index) == RENEWAL)
        return TC_ACT_SHOT;
    if (!is_untagged(skb) || !load_context(&context) ||
        !parse_packet(skb, 0, port == context.config->sleeve_ifindex ? 0 : port, &packet) || !is_followed(&context, &packet.key))
        return NEXT;
    find_match(&context, &packet, &match);
    return pass_miss(skb, follow_miss(skb, &context, &packet, &match));
}

SECTION("weave_port_out") int packet_to_port(struct __sk_buff *skb)
{
    struct context context;
    struct packet packet;
    __u32 tag = take_tag(skb), port = READ_CONTEXT(skb, ifindex);
    if (RARELY((READ_CONTEXT(skb, tc_index) & ~SHORT_MASK) == RENEWAL_FROM)) {
        // A copy keeps this tag if another program has removed the filters of the VXLAN device.
        const struct config *config = get_config();
        if (config && READ_CONTEXT(skb, ingress_ifindex) == config->vxlan_ifindex)
            return TC_ACT_SHOT;
    }
    if (tag && is_untagged(skb) && load_context(&context) && parse_packet(skb, 0, 0, &packet) &&
        matches_trace(skb, &context.cpu->trace, &packet, tag)) {
        // The bridge floods some frames to all ports, so only the port of the destination's owner counts.
        const struct binding *owner = map_lookup(&bindings, &packet.key.addresses.destination);
        if (owner && owner->port == port && owner->mac == get_destination_mac(&packet.macs))
            learn_flow(skb, &context, &packet, tag, port, NO_SHORT, 0);
    }
    return drop_if_copy(skb, tag);
}

SECTION("weave_tap_out") int packet_to_tap(struct __sk_buff *skb)
{
    struct context context;
    struct packet packet;
    __u32 tag = take_tag(skb);
    if (tag && is_untagged(skb) && load_context(&context) && context.cpu->trace.packet.key.port &&
        parse_packet(skb, 0, 0, &packet) && matches_trace(skb, &context.cpu->trace, &packet, tag)) {
        __u64 destination = get_destination_mac(&packet.macs);
        const struct address *owner = map_lookup(&remotes, &destination);
        if (owner && leads_to_sleeve(VIA_SLEEVE | owner->peer))
            learn_flow(skb, &context, &packet, tag, 0, VIA_SLEEVE | owner->peer, 0);
    }
    return drop_if_copy(skb, tag);
}

// Passes a frame from a peer to the bridge. fastdp.bpf.c does not see it, so its source is learned here.
INLINE int enter_bridge(struct __sk_buff *skb, const struct context *context, const struct packet *packet, __u32 peer,
                        int is_copy)
{
    __u64 source = get_source_mac(&packet->macs);
    if (!(source & GROUP))
        learn_remote(source, peer, context->cpu->now);
    if (is_copy)
        trace_packet(skb, context, packet, peer, 1);
    // With this verdict, the kernel copies the class to `tc_index`.
    skb->tc_classid = is_copy ? RENEWAL : 0;
    return TC_ACT_OK;
}

// Handles the frames that make up a checkpoint.
INLINE int pass_checkpoint(struct __sk_buff *skb, __u32 tag)
{
    struct context context;
    const __u8 *frame = FRAME(skb);
    if (frame + ETHERNET > FRAME_END(skb))
        return TC_ACT_SHOT;
    struct macs request = *(const struct macs *)frame, macs = join_macs(CHECKPOINT_MAC, CHECKPOINT_MAC);
    if (tag == CHECKPOINT_REQUEST) {
        if (load_context(&context))
            send_checkpoint(skb, &context, &request);
        return TC_ACT_SHOT;
    }
    if (tag == LAST_SEGMENT) {
        end_connection(&request);
        write_macs(skb, &macs);
    }
    skb->priority = FOR_CONNTRACK;
    skb->tc_classid = RENEWAL;
    return TC_ACT_OK;
}

SECTION("tunnel_in") int packet_from_tunnel(struct __sk_buff *skb)
{
    struct context context;
    struct packet packet;
    struct match match;
    struct bpf_tunnel_key key;
    struct host remote;
    const struct peer *route = 0;
    // The next router finds the maps through this program, so it must refer to all of them.
    asm volatile("" : : "r"(&senders), "r"(&bulk_flows));
    // Every packet from the network has a tunnel key, so no sender can forge the tags.
    int is_ours = read_tunnel_key(skb, &key, &remote) != 0;
    __u32 tag = READ_CONTEXT(skb, tc_index), kind = tag & ~SHORT_MASK;
    if (is_ours && (tag == CHECKPOINT_REQUEST || tag == CHECKPOINT_SEGMENT || tag == LAST_SEGMENT))
        return pass_checkpoint(skb, tag);
    if (is_ours && kind != PACKET_FROM && kind != RENEWAL_FROM)
        return NEXT;
    if (!is_untagged(skb) || !load_context(&context) || !parse_packet(skb, 0, 0, &packet))
        return is_ours ? TC_ACT_SHOT : NEXT;
    __u32 peer = (is_ours ? tag : key.tunnel_id) & SHORT_MASK;
    if (is_ours && kind == RENEWAL_FROM)
        return enter_bridge(skb, &context, &packet, peer, 1);
    if (!is_ours) {
        if (key.tunnel_id >> 12 != context.config->ourself)
            return NEXT;
        // A frame that has come another way than ours would go is not cached, but conntrack sees it.
        if (!(route = find_route(peer)) || marks_flood(key.tunnel_ttl) || !same_host(&route->next_hop, &remote)) {
            if (!map_lookup(&sources, &remote))
                return NEXT;
            route = 0;
        }
        if (route)
            record_admission(skb, &context, &packet, peer);
        record_received(&packet, map_lookup(&links, &peer), 0);
    }
    if (RARELY(get_source_mac(&packet.macs) & GROUP))
        return TC_ACT_SHOT;
    // The compiler would otherwise combine the pointer and the flag with a bitwise OR, which most verifiers refuse.
    int may_cache = route != 0;
    asm volatile("" : "+r"(may_cache));
    may_cache |= is_ours;
    find_match(&context, &packet, &match);
    // While a packet of ours has waited in the backlog, the one before it may have begun a lifetime.
    if (may_cache && match.flow && is_hit_from(skb, &context, &packet, &match, peer)) {
        if (route)
            count_frame_in(skb, route);
        return receive_flow(skb, &context, &packet, &match, 0);
    }
    enum miss miss = follow_miss(skb, &context, &packet, &match);
    if (miss == DROP)
        return TC_ACT_SHOT;
    if (miss == DEFER)
        return redirect_to_bridge(skb, &context, &packet.macs, peer);
    if (miss == TRACE && may_cache)
        trace_packet(skb, &context, &packet, peer, 0);
    return is_ours ? enter_bridge(skb, &context, &packet, peer, 0) : NEXT;
}

// Returns the route of a frame from the bridge and sets `peer`, or returns 0 if fastdp.bpf.c must decide.
INLINE const struct peer *find_unicast_route(struct __sk_buff *skb, const struct context *context, const struct packet *packet,
                                             __u32 *peer)
{
    __u64 destination = get_destination_mac(&packet->macs), source = get_source_mac(&packet->macs);
    const struct address *entry = map_lookup(&remotes, &destination);
    // The source may be new, or have moved.
    struct address *local = entry ? map_lookup(&locals, &source) : 0;
    if (!entry || !local || (local->port && local->port != READ_CONTEXT(skb, ingress_ifindex)))
        return 0;
    if (context->cpu->now > local->seen + SECOND)
        local->seen = context->cpu->now;
    return find_route(*peer = entry->peer);
}

SECTION("tunnel_out") int packet_to_tunnel(struct __sk_buff *skb)
{
    struct context context;
    struct packet packet;
    __u32 tag = take_tag(skb);
    // fastdp.bpf.c decides on injected frames.
    if (READ_CONTEXT(skb, tc_index) == HAS_KEY || is_injected(skb) || !is_untagged(skb) || !load_context(&context) ||
        !parse_packet(skb, 0, 0, &packet))
        return drop_if_copy(skb, tag);
    __u32 peer = NO_SHORT;
    const struct peer *route = find_unicast_route(skb, &context, &packet, &peer);
    const struct link *link = route ? find_link(peer, route) : 0;
    // A mark may select the route of the VXLAN packet.
    int routable = link && link->accept && !READ_CONTEXT(skb, mark) && is_routable(&context, &packet, link);
    if (route && tag && context.cpu->trace.packet.key.port && matches_trace(skb, &context.cpu->trace, &packet, tag))
        learn_flow(skb, &context, &packet, tag, 0, peer, routable);
    if (drop_if_copy(skb, tag) != NEXT)
        return TC_ACT_SHOT;
    if (!route || !link || exceeds_link_mtu(skb, route->link))
        return NEXT;
    if (packet.tcp_flags & SYN)
        clamp_mss(skb, route->link);
    __u32 frames = count_segments(skb), bytes = READ_CONTEXT(skb, len);
    int verdict = NEXT;
    if (choose_direct(skb, &context, &packet, &packet.key.addresses, packet.key.ports, routable, route, link))
        verdict = send_direct(skb, &context, link);
    else if (may_skip_device(&context, &packet) && !READ_CONTEXT(skb, mark) && !READ_CONTEXT(skb, priority))
        verdict = encapsulate(skb, &context, &packet, &packet.macs, link, peer);
    if (verdict == NEXT)
        context.cpu->sample = identify_sample(peer, packet.key.ports);
    else
        count_frames_out(route, frames, bytes);
    return verdict;
}

SECTION("weave_link_in") int packet_from_underlay(struct __sk_buff *skb)
{
    struct context context;
    struct packet packet;
    struct match match;
    struct neighbour sender;
    int verdict;
    // ESP does not authenticate the MAC addresses, by which a macvlan device would get the decrypted frame.
    if (RARELY(READ_CONTEXT(skb, pkt_type) != HOST))
        return find_esp_sender(skb) ? TC_ACT_SHOT : NEXT;
    pull_headers(skb);
    const struct outer *outer = find_outer(skb);
    if (!outer && !routes_directly())
        return NEXT;
    if (!is_untagged(skb) || !load_context(&context) || RARELY(context.cpu->now >= context.settings->accept_until))
        return NEXT;
    __u32 peer = outer ? NET32(outer->vni) >> 8 & SHORT_MASK : 0;
    if (outer && NET32(outer->vni) >> 20 == context.config->ourself && (sender.route = find_route(peer)) &&
        ((sender.link = find_link(peer, sender.route)) ? is_from_link(outer, sender.link)
                                                       : is_from_esp_link(skb, &context, outer, sender.route))) {
        if (marks_flood(outer->ttl) || !parse_packet(skb, VXLAN_OVERHEAD, 0, &packet) || !is_plain(skb, outer, &packet) ||
            RARELY(get_source_mac(&packet.macs) & GROUP) || !may_skip_device(&context, &packet) ||
            !can_decapsulate(skb, &context, &packet) ||
            !(sender.link ? check_admission(skb, &context, &packet, peer) : check_esp_admission(skb, &context, outer, peer)))
            return NEXT;
        find_match(&context, &packet, &match);
        if (!is_hit_from(skb, &context, &packet, &match, peer))
            match.flow = 0;
        if ((!match.flow && !is_for_bridge(skb, &context, &packet)) || decapsulate(skb, &context, &packet))
            return NEXT;
        record_received(&packet, sender.link, 0);
        count_frame_in(skb, sender.route);
        if (!match.flow)
            return redirect_to_bridge(skb, &context, &packet.macs, peer);
    } else {
        if (!parse_packet(skb, 0, 0, &packet))
            return NEXT;
        if (!admit_direct(skb, &context, &packet, &sender, &verdict))
            return verdict;
        count_frame_in(skb, sender.route);
        find_match(&context, &packet, &match);
        if (!match.flow || !is_hit_from(skb, &context, &packet, &match, sender.short_id))
            return receive_direct(skb, &context, &packet, &sender);
    }
    return receive_flow(skb, &context, &packet, &match, context.settings->bridged_underlay);
}

SECTION("weave_link_out") int packet_to_underlay(struct __sk_buff *skb)
{
    struct context context;
    struct packet packet;
    const struct outer *outer = READ_CONTEXT(skb, tc_index) == SENT_BY_US ? 0 : find_outer(skb);
    if (LIKELY(!outer && READ_CONTEXT(skb, priority) != ROUTER_PRIORITY && !routes_directly()))
        return NEXT;
    if (!load_context(&context) || LIKELY(is_sent_by_us(skb, &context)) || !is_untagged(skb) ||
        RARELY(context.cpu->now >= context.settings->accept_until))
        return NEXT;
    if (outer && context.cpu->sample)
        learn_tunnel(skb, &context, outer);
    int is_direct = context.settings->routes_directly;
    if (LIKELY(!is_direct && READ_CONTEXT(skb, priority) != ROUTER_PRIORITY))
        return NEXT;
    pull_headers(skb);
    if (!parse_packet(skb, 0, 0, &packet))
        return NEXT;
    record_heartbeat(skb, &context, &packet);
    if (!is_direct || !imitates_overlay(skb, &packet))
        return NEXT;
    context.cpu->counts[FORGED]++;
    return TC_ACT_SHOT;
}

SECTION("weave_sink") int packet_to_sink(struct __sk_buff *skb)
{
    return drop_if_copy(skb, take_tag(skb));
}

// A socket filter: it returns the number of bytes that pass.
SECTION("weave_conntrack") int filter_event(struct __sk_buff *skb)
{
    forget_entry(skb);
    return 0;
}

// It is run on a frame that has the form of a checkpoint's request.
SECTION("hand_back") int pass_request(struct __sk_buff *skb)
{
    const struct config *config = get_config();
    skb->tc_index = CHECKPOINT_REQUEST;
    return config ? clone_redirect(skb, config->vxlan_ifindex, BPF_F_INGRESS) : 0;
}

// Returns the flags of `enum feature`. It is run once, on an IPv4 packet with room for three sets of outer headers.
SECTION("features") int list_features(struct __sk_buff *skb)
{
    int features = adjust_room(skb, -VXLAN_OVERHEAD, BPF_ADJ_ROOM_MAC, DECAP_FLAGS | DECAP_L4_UDP) ? 0 : CAN_DECAPSULATE_GSO;
    features |= adjust_room(skb, -VXLAN_OVERHEAD, BPF_ADJ_ROOM_MAC, DECAP_FLAGS | DECAP_L3_IPV6) ? 0 : CAN_DECAPSULATE_IPV6;
    return features | (adjust_room(skb, VXLAN_OVERHEAD, BPF_ADJ_ROOM_MAC, ENCAP_FLAGS) ? 0 : CAN_ENCAPSULATE);
}
