"""The rules that let the mesh meet another network only where the operator has allowed it.

    direction   judged                                                      admitted
    in          routed to the bridge, or to this host's address on it       `route_from`, Nodes, this host's containers
    out         from other hosts of the mesh, routed off the bridge         `route_to`, `mesh_routes`

Replies pass in both directions, and a DNAT rule is the operator's consent. This host's address is judged before DNAT,
since a port that is published there is meant for the mesh.

The IP hooks see only the bridge as the input interface, so a chain of the bridge family marks what comes from the
tunnel. Unlike a list of local addresses, that is right from a container's first packet on, and needs no router. Frames
that stay on the bridge, which are all that the flow cache carries, pass neither that chain nor these.

After a rollback, 0.4.0 deletes the chains that it knows and does not need, so only its base chains may jump to them.
"""

from collections.abc import Iterator

from linux.nft import expressions as nf
from linux.nft.elements import Key
from linux.nft.own_tables import SENDER_LABELS
from linux.nft.ruleset import Description, Hook
from weave_py.router.bridge.firewall.plan import FirewallPlan, PlannedRule

INTO_MESH, OUT_OF_MESH = "into_mesh", "out_of_mesh"
# The regular chain for packets with a source in the mesh that arrive on another interface than the bridge.
OFF_BRIDGE = "off_bridge"
INBOUND_COUNTER, OUTBOUND_COUNTER = "not_routed", "not_routed_out"
_NODES = {4: ("nodes", Key.IPV4, nf.PacketField.SOURCE4), 6: ("nodes6", Key.IPV6, nf.PacketField.SOURCE6)}
_FROM_TUNNEL = "from_tunnel"
# The VXLAN devices and the TAP devices.
_TUNNEL_PORT_PREFIXES = ("vxlan-", "vethwe-")
TUNNEL_MARK, _TUNNEL_PRIORITY = 0x02000000, 0x7E220000
# Our chain runs after other programs' chains.
_LAST = 10_000
# What an exit does not forward to: private, shared and link-local addresses, which include clouds' metadata services.
NOT_INTERNET = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16", "fc00::/7")


def add_objects(description: Description, plan: FirewallPlan) -> None:
    """Describe the sets and counters of `inet weave` that the chains use."""
    if plan.restricts_routing or plan.isolates_docker_networks:
        description.add_counter(INBOUND_COUNTER)
    if plan.route_to is not None:
        description.add_counter(OUTBOUND_COUNTER)
    for version, (name, key, _) in _NODES.items() if plan.is_node else ():
        description.add_set(name, key)
        description.add_elements(name, key, sorted(str(ip) for ip in plan.nodes or () if ip.version == version))


def describe_marks() -> Description:
    """Describe the chain of `bridge weave` that marks the frames which the tunnel passes to this host."""
    label = (nf.set_mark(TUNNEL_MARK, TUNNEL_MARK), nf.set_priority(_TUNNEL_PRIORITY))
    description = SENDER_LABELS.describe()
    description.add_chain(_FROM_TUNNEL, Hook.INPUT, _LAST)
    for prefix in _TUNNEL_PORT_PREFIXES:
        description.add_rule(_FROM_TUNNEL, nf.in_interface_prefix(prefix), *label, comment=f"from {prefix}*")
    return description


def build_regular_chains(plan: FirewallPlan) -> dict[str, tuple[PlannedRule, ...]]:
    return {
        INTO_MESH: tuple(_filter_inbound(plan)),
        OUT_OF_MESH: tuple(_filter_outbound(plan)),
        OFF_BRIDGE: tuple(_filter_mesh_sources(plan)),
    }


# --- the rules of the base chains ---


def select_mesh_sources(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Yield the rules for the hook PREROUTING, before conntrack."""
    off_bridge = nf.in_interface(plan.bridge, negate=True)
    for net in _list_confined_networks(plan):
        yield PlannedRule(f"{net} off the bridge", (nf.ip_source(net), off_bridge, nf.jump(OFF_BRIDGE)))


def restore_mark(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Yield the rule for the hook PREROUTING, after programs such as wg-quick have reset the mark.

    The priority alone would not do, since routing resets it. On a node, br_netfilter runs this hook before the marking.
    """
    if plan.route_to is not None and not plan.is_node:
        has_lost_mark = (nf.priority(_TUNNEL_PRIORITY), nf.mark(0))
        yield PlannedRule("from the tunnel", (*has_lost_mark, nf.set_mark(TUNNEL_MARK, TUNNEL_MARK)))


def select_own_addresses(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Yield the rules for the hook PREROUTING, after conntrack and before DNAT."""
    from_elsewhere = (nf.in_interface(plan.bridge, negate=True), nf.in_interface("lo", negate=True))
    for address in plan.list_own_ips() if plan.restricts_routing else ():
        # An operator who has exposed the address of the uplink must not be locked out.
        if address not in plan.shared:
            yield PlannedRule(f"routed to {address}", (nf.ip_destination(address), *from_elsewhere, nf.jump(INTO_MESH)))


def select_forwarded(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Yield the rules for forwarded packets that do not stay on the bridge."""
    if plan.restricts_routing:
        inbound = (nf.in_interface(plan.bridge, negate=True), nf.out_interface(plan.bridge))
        yield PlannedRule("routed into the overlay", (*inbound, nf.jump(INTO_MESH)))
    if plan.route_to is not None:
        outbound = (nf.mark(TUNNEL_MARK, TUNNEL_MARK), nf.in_interface(plan.bridge), nf.set_mark(0, TUNNEL_MARK))
        yield PlannedRule("routed out of the overlay", (*outbound, nf.jump(OUT_OF_MESH)))


# --- the regular chains ---


def _pass_invited(plan: FirewallPlan, *dnat_conditions: nf.Expression) -> Iterator[PlannedRule]:
    if plan.tracks_routed:
        # Not every established packet: a connection must end when its network is no longer named.
        yield PlannedRule("replies", (nf.ct_is_reply(), nf.return_to_caller()))
        yield PlannedRule("related packets", (nf.ct_state(nf.ConntrackState.RELATED), nf.return_to_caller()))
        yield PlannedRule("related connections", (nf.ct_is_expected(), nf.return_to_caller()))
        yield PlannedRule("forwarded ports", (*dnat_conditions, nf.ct_has_dnat(), nf.return_to_caller()))


def _pass_named_sources(plan: FirewallPlan) -> Iterator[PlannedRule]:
    for net in map(str, plan.route_from or ()):
        yield PlannedRule(f"from {net}", (nf.ip_source(net), nf.return_to_caller()))


def _refuse_machines(plan: FirewallPlan) -> nf.Expression:
    """Drop a packet of another machine. The named counter makes the doctor suggest `route_from`.

    That would be wrong with direct routing, where a peer's packet for a container that has just ended gets here too.
    """
    return (nf.counter() if plan.routes_directly else nf.named_counter(INBOUND_COUNTER)) + nf.drop()


def _filter_inbound(plan: FirewallPlan) -> Iterator[PlannedRule]:
    if not plan.restricts_routing:
        return
    # A packet for this host's address has no output interface yet, so its connection's DNAT does not admit it.
    yield from _pass_invited(plan, nf.out_interface(plan.bridge))
    yield from _pass_named_sources(plan)
    for version, (name, _, source) in _NODES.items() if plan.is_node else ():
        yield PlannedRule(f"from the cluster, IPv{version}", (nf.in_set((source,), name), nf.return_to_caller()))
    for bridge in plan.underlay.bridges:
        yield PlannedRule(f"from machines on {bridge.name!a}", (nf.in_interface(bridge.name), _refuse_machines(plan)))
    yield PlannedRule("from this host's containers", (nf.in_interface_kind("bridge"), nf.return_to_caller()))
    yield PlannedRule("from other machines", (_refuse_machines(plan),))


def _filter_outbound(plan: FirewallPlan) -> Iterator[PlannedRule]:
    if plan.route_to is None:
        return
    yield from _pass_invited(plan)
    for net in map(str, dict.fromkeys((*plan.route_to, *plan.mesh_routes.offered))):
        yield PlannedRule(f"to {net}", (nf.ip_destination(net), nf.return_to_caller()))
    if plan.mesh_routes.is_exit:
        # A public address does not make the host's own networks and containers a part of the Internet.
        for net in dict.fromkeys((*NOT_INTERNET, *map(str, plan.mesh_routes.lans))):
            yield PlannedRule(f"not to {net}", (nf.ip_destination(net), nf.drop()))
        own = (nf.out_interface(bridge.name, negate=True) for bridge in plan.underlay.bridges)
        yield PlannedRule("not to containers", (nf.out_interface_kind("bridge"), *own, nf.drop()))
        yield PlannedRule("to the Internet", (nf.return_to_caller(),))
        return
    yield PlannedRule("to other networks", (nf.named_counter(OUTBOUND_COUNTER), nf.drop()))


def _list_confined_networks(plan: FirewallPlan) -> list[str]:
    """Return the networks whose packets are checked if they arrive on another interface than the bridge."""
    exposed = (*plan.list_networks(), *plan.list_networks6())
    if plan.is_node:
        return list(map(str, exposed))
    if not plan.restricts_routing or plan.no_masq_to:
        return []
    return list(dict.fromkeys(map(str, (*exposed, *(address.network for address, _ in plan.iter_unexposed())))))


def _filter_mesh_sources(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Drop the packets that would pass for those of the mesh (reverse path filter, RFC 3704)."""
    if not _list_confined_networks(plan):
        return
    if plan.is_node:
        # No flag admits these, since network policy trusts a pod's address.
        refuse = nf.counter() + nf.drop()
        # Conntrack has not run yet, so only a packet that has passed the hook OUTPUT has a state.
        is_injected = (nf.in_interface("lo"), nf.ct_state(nf.ConntrackState.INVALID), nf.from_this_host(negate=True))
        yield PlannedRule("written to lo", (*is_injected, refuse))
    else:
        refuse = _refuse_machines(plan)
        yield PlannedRule("from this host", (nf.in_interface("lo"), nf.return_to_caller()))
        yield from _pass_named_sources(plan)
    # A load balancer in one of these networks may return a pod's packet unchanged.
    if plan.no_masq_to:
        return
    masqueraded = {*plan.list_masqueraded(), *plan.list_networks6(masqueraded=True)}
    for net in (*plan.list_networks(), *plan.list_networks6()):
        if net not in masqueraded:
            yield PlannedRule(f"{net} is routed", (nf.ip_source(str(net)), nf.return_to_caller()))
    # The underlay may use a part of the mesh's range, which then has a route of its own.
    refuse_forged = (nf.source_behind(plan.bridge), refuse)
    for bridge in plan.underlay.bridges:
        yield PlannedRule(f"from machines on {bridge.name!a}", (nf.in_interface(bridge.name), *refuse_forged))
    yield PlannedRule("from a bridge that may be joined", (nf.in_interface_kind("bridge"), nf.return_to_caller()))
    yield PlannedRule("from other machines", refuse_forged)
