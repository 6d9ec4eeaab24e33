"""Builds this host's firewall rules from a plan.

They are in the table `inet weave`, with a base chain for each hook that needs one.
A chain of type nat makes the kernel track all connections of the host, so there is none until an address is exposed.
If conntrack is active, VXLAN is exempted (notrack): its source port is a hash of the inner flow, so tracking would cost
time for every frame and fill the conntrack table with flows that never get a reply. An accept in our table does not
overrule a drop in another table; `weave_py.router.bridge.firewall.forward_chain` handles those.

All packets of the host pass the base chains, so those only select: by one cheap test, they jump to a guard or accept
what no further rule concerns. A port is the cheapest test, since the kernel makes it without a function call.

The mesh's ports are closed to containers, both on this host and, as their packets leave it, on other hosts. Peers trust
a frame because of the host that it comes from, and with source NAT a container could spoof its host. The rule matches
the kind of the input interface, so it covers bridges that do not exist yet;
`weave_py.router.bridge.firewall.underlay_bridges` finds the exceptions. `weave_py.router.bridge.firewall.tunnel_guard`
closes the peers' ports to this host's processes.
"""

from collections.abc import Iterator
from itertools import product

from linux.nft import expressions as nf
from linux.nft.ruleset import ChainType, Hook
from weave_py.router.bridge.firewall import (
    dns_port,
    dns_rules,
    docker_rules,
    mss_rules,
    nat_rules,
    router_cgroup,
    routing_rules,
    socket_rules,
    tunnel_guard,
)
from weave_py.router.bridge.firewall.forward_chain import AcceptRule
from weave_py.router.bridge.firewall.plan import FirewallPlan, PlannedRule, select_chain

INPUT, FORWARD, NAT = "input", "forward", "postrouting"
PREROUTING, OUTPUT, UNROUTABLE = "prerouting", "output", "nowhere"
# The regular chain for packets from a bridge to the mesh's ports.
FROM_BRIDGES = "from_bridges"
# The regular chains for packets to this host's ports of the tunnel, for VXLAN among them, and for IPv6 at two hooks.
TO_TUNNEL, TO_VXLAN, OUTPUT6, FORWARD6 = "to_tunnel", "to_vxlan", "output6", "forward6"
FROM_CLUSTERS, FROM_SOCKETS = "from_clusters", "from_sockets"
_RAW_PRIORITY, _MANGLE_PRIORITY = -300, -150
HOOKS = {
    PREROUTING: (Hook.PREROUTING, _RAW_PRIORITY, ChainType.FILTER),
    OUTPUT: (Hook.OUTPUT, _RAW_PRIORITY, ChainType.FILTER),
    # This chain runs after conntrack, and before the DNAT rules of node ports and published ports. 0.4.0 must know the
    # name.
    FROM_CLUSTERS: (Hook.PREROUTING, _MANGLE_PRIORITY, ChainType.FILTER),
    # This chain runs after the DNAT rules that translate a service's address to that of a pod.
    UNROUTABLE: (Hook.PREROUTING, 0, ChainType.FILTER),
    INPUT: (Hook.INPUT, 0, ChainType.FILTER),
    FORWARD: (Hook.FORWARD, 0, ChainType.FILTER),
    NAT: (Hook.POSTROUTING, 100, ChainType.NAT),
    # This chain runs before other programs' rules that set a priority.
    FROM_SOCKETS: (Hook.POSTROUTING, _RAW_PRIORITY, ChainType.FILTER),
    **dns_port.HOOKS,
}
MESH_PORTS = "mesh_ports"
DROP_COUNTER = "to_mesh_ports"
_LOOPBACK = "127.0.0.1"
# The MAC addresses that IEEE 802.1D reserves, and their mask.
_BRIDGE_GROUPS = "0180c2000000", "fffffffffff0"


def build_chains(plan: FirewallPlan) -> dict[str, tuple[PlannedRule, ...]]:
    cgroups = router_cgroup.list_digests() if plan.distrusts_net_raw and plan.mesh_port is not None else ()
    return {
        FROM_BRIDGES: tuple(_filter_bridges(plan)),
        **socket_rules.build_regular_chains(plan, cgroups),
        **dns_port.build_chains(plan),
        **routing_rules.build_regular_chains(plan),
        docker_rules.CHAIN: tuple(docker_rules.filter_networks(plan, routing_rules.INBOUND_COUNTER)),
        TO_TUNNEL: tuple(_filter_tunnel_ports(plan)),
        TO_VXLAN: tuple(_filter_vxlan(plan)),
        OUTPUT6: tuple(_filter_output6(plan)),
        FORWARD6: tuple(_filter_forward6(plan)),
        mss_rules.CHAIN: tuple(mss_rules.build_clamps(plan)),
        PREROUTING: tuple(_build_prerouting(plan)),
        OUTPUT: tuple(_build_output(plan, knows_cgroup=bool(cgroups))),
        FROM_SOCKETS: tuple(socket_rules.filter_sockets(plan)),
        FROM_CLUSTERS: (*_filter_clusters(plan), *routing_rules.select_own_addresses(plan)),
        UNROUTABLE: (*routing_rules.restore_mark(plan), *_build_unroutable(plan)),
        INPUT: tuple(_build_input(plan)),
        FORWARD: tuple(_build_forward(plan)),
        NAT: tuple(nat_rules.build_nat(plan)),
    }


def build_accepts(plan: FirewallPlan) -> tuple[AcceptRule, ...]:
    """Return the rules for other programs' FORWARD chains. With network policy, they accept whatever its table does."""
    bridge = plan.bridge
    if plan.expect_npc:
        inbound = [AcceptRule("what network policy let pass", bridge, enters=True)]
    else:
        inbound = [AcceptRule("between containers", bridge, within=True)]
        inbound += [AcceptRule(f"to {net}", bridge, enters=True, destination=net) for net in plan.list_routed()]
    replies = AcceptRule("answers to containers", bridge, enters=True, established=True)
    return (*inbound, AcceptRule("from containers", bridge, leaves=True), replies)


def _build_notrack(plan: FirewallPlan, between_hosts: nf.Expression) -> Iterator[PlannedRule]:
    if plan.vxlan_port is not None and plan.tracking:
        vxlan = nf.port(plan.vxlan_port) + nf.protocol(nf.TransportProtocol.UDP)
        yield PlannedRule(f"untracked VXLAN, port {plan.vxlan_port}", (vxlan, between_hosts, nf.notrack()))


def _build_prerouting(plan: FirewallPlan) -> Iterator[PlannedRule]:
    yield from _refuse_flooded_unicast(plan)
    yield from routing_rules.select_mesh_sources(plan)
    # This comes last, since it gives a packet the state by which those rules recognise the host's own.
    yield from _build_notrack(plan, nf.in_interface(plan.bridge, negate=True))


def _refuse_flooded_unicast(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Drop unicast packets to this host in a frame to a group.

    The host's copy of such a frame confirms its conntrack entry before a policy can deny the pod its node.
    """
    if plan.expect_npc:
        flooded = (nf.to_group_mac(), nf.in_interface(plan.bridge))
        yield PlannedRule("unicast to this host in a flood", (*flooded, nf.to_this_host(), nf.drop()))


def _build_output(plan: FirewallPlan, *, knows_cgroup: bool) -> Iterator[PlannedRule]:
    """Build the chain for the host's own packets, which drops ICMP redirects.

    Packets to an alias leave by the bridge on which they came, which makes the kernel send ICMP redirects.

    A pod that obeyed one would keep using a failed gateway for minutes. The sysctl cannot be cleared for one interface
    alone. IPv6 sends no redirect to a global address (RFC 4861, section 8).

    The same holds between exposed subnets without NAT, whose containers would stay connected after `weave hide`.
    """
    yield from dns_port.select_responses(plan)
    yield from _build_notrack(plan, nf.out_interface(plan.bridge, negate=True))
    yield from select_chain("IPv6", nf.ip_version(6), OUTPUT6, _filter_output6(plan))
    yield from _set_tunnel_dscp(plan)
    if plan.aliases or (plan.no_masq_local and len(plan.list_networks()) > 1):
        redirects = (nf.icmp(4, socket_rules.ICMP_REDIRECT), nf.out_interface(plan.bridge))
        yield PlannedRule("redirects to a gateway", (*redirects, nf.drop()))
    yield from socket_rules.select_datagrams(plan, knows_cgroup=knows_cgroup)


def _filter_output6(plan: FirewallPlan) -> Iterator[PlannedRule]:
    yield from socket_rules.refuse_container_sources(plan)
    # IPVS sends what it has translated through this hook. The host itself sends from `::` only to groups.
    unicast = nf.ip_destination(nat_rules.MULTICAST_RANGES[6], negate=True)
    yield from _refuse_on_link_clients(plan, unicast + nf.from_this_host(negate=True))


def _set_tunnel_dscp(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Set the DSCP of the tunnel's outer headers.

    One rule covers all kinds of VXLAN device. eBPF encapsulates no flow whose outer header a rule changes.
    """
    if plan.dscp and plan.mesh_port is not None:
        for (packets, match), version in product(tunnel_guard.match_own_datagrams(plan.bridge, plan.mesh_port), (4, 6)):
            yield PlannedRule(f"DSCP {plan.dscp} for {packets}, IPv{version}", (match, nf.set_dscp(version, plan.dscp)))


def _refuse_on_link_clients(plan: FirewallPlan, is_translated: nf.Expression) -> Iterator[PlannedRule]:
    """Keep on-link sources from reaching a pod through a Service.

    kube-proxy masquerades sources outside the pods' range, so they would pass other nodes' policies as this node.
    A router must not forward these sources (RFC 4291, 2.5.2 and 2.5.6), but br_netfilter and IPVS do so after DNAT.
    """
    # Matching a translation starts conntrack, which a host without NAT is spared.
    may_translate = plan.tracking or plan.exposed or plan.exposed6
    for source in nat_rules.ON_LINK_SOURCES if plan.expect_npc and may_translate else ():
        to_pod = (nf.ip_source(source), nf.out_interface(plan.bridge), is_translated)
        yield PlannedRule(f"{source} through a Service", (*to_pod, nf.counter(), nf.drop()))


def _filter_clusters(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Accept an alias as the source only from the bridge, and at this host itself only in replies.

    The node of a new gateway picks connections up in their middle, but not at a FIN or a reset. Conntrack finds such a
    segment invalid, and kube-proxy would drop it and all its retransmissions, so it is marked as untracked instead.
    """
    is_closing = nf.tcp_flags(nf.TcpFlag(0), nf.TcpFlag.FIN | nf.TcpFlag.RST, negate=True)
    unknown_close = (is_closing, nf.ct_state(nf.ConntrackState.INVALID))
    unsolicited = nf.ct_state(nf.ConntrackState.NEW | nf.ConntrackState.INVALID | nf.ConntrackState.UNTRACKED)
    for alias in map(str, plan.aliases):
        source = nf.ip_source(alias)
        yield PlannedRule(f"{alias} from elsewhere", (source, nf.in_interface(plan.bridge, negate=True), nf.drop()))
        yield PlannedRule(f"{alias} to this host", (source, unsolicited, nf.to_other_host(negate=True), nf.drop()))
        yield PlannedRule(f"unknown close from {alias}", (*unknown_close, source, nf.notrack()))
        yield PlannedRule(f"unknown close to {alias}", (*unknown_close, nf.ip_destination(alias), nf.notrack()))


def _match_mesh_ports(plan: FirewallPlan) -> Iterator[PlannedRule]:
    if plan.mesh_port is not None:
        in_set = nf.in_set((nf.PacketField.PROTOCOL, nf.PacketField.DESTINATION_PORT), MESH_PORTS)
        matches = (nf.port_range(plan.mesh_port, plan.mesh_port + 1), nf.in_interface_kind("bridge"), in_set)
        yield PlannedRule(f"mesh ports from {plan.mesh_port}, from bridges", (*matches, nf.jump(FROM_BRIDGES)))


def _filter_bridges(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Drop packets from a bridge to the mesh's ports, unless they come from a peer or go to a container.

    With br_netfilter, frames that stay on one bridge also pass the forward hook. At the input hook, there is no output
    interface.
    """
    if plan.mesh_port is None:
        return
    refuse = (nf.named_counter(DROP_COUNTER), nf.drop())
    names = [bridge.name for bridge in plan.underlay.bridges]
    for name in names:
        yield PlannedRule(f"from the underlay on {name!a}", (nf.in_interface(name), nf.return_to_caller()))
    for name, address in plan.underlay.peers:
        yield PlannedRule(
            f"from peer {address} on {name!a}",
            (nf.in_interface(name), nf.ip_source(address), nf.return_to_caller()),
        )
    for name in (plan.bridge, *names):
        yield PlannedRule(
            f"to hosts on {name!a}", (nf.out_interface(name), nf.in_interface(name, negate=True), *refuse)
        )
    for name, address in plan.underlay.peers:
        routed = (nf.out_interface(name), nf.in_interface(name, negate=True))
        yield PlannedRule(f"to peer {address} on {name!a}", (*routed, nf.ip_destination(address), *refuse))
    yield PlannedRule("between containers", (nf.out_interface_kind("bridge"), nf.return_to_caller()))
    yield PlannedRule("to this host and others", refuse)


def _filter_tunnel_ports(plan: FirewallPlan) -> Iterator[PlannedRule]:
    yield from select_chain("VXLAN", tunnel_guard.IS_VXLAN, TO_VXLAN, _filter_vxlan(plan))
    yield from _match_mesh_ports(plan)


def _filter_vxlan(plan: FirewallPlan) -> Iterator[PlannedRule]:
    if plan.mesh_port is not None:
        for packets, match in tunnel_guard.match_arrivals_off_link(plan.mesh_port):
            yield PlannedRule(packets, (match, nf.counter(), nf.drop()))
        packets, match = tunnel_guard.match_containers_to_other_ports(plan.mesh_port)
        yield PlannedRule(f"from bridges {packets}", (match, nf.jump(FROM_BRIDGES)))


def _build_input(plan: FirewallPlan) -> Iterator[PlannedRule]:
    if plan.mesh_port is not None:
        # A bridge leaves such a frame to its port, where no rule that names the bridge sees it. No IP packet needs one.
        yield PlannedRule("past the bridge", (nf.to_group_mac(), nf.to_macs(*_BRIDGE_GROUPS), nf.drop()))
        yield PlannedRule("to a port of the tunnel", (tunnel_guard.TO_TUNNEL_PORT, nf.jump(TO_TUNNEL)))
    if plan.control_port is not None:
        control_port = (nf.port(plan.control_port), nf.protocol(nf.TransportProtocol.TCP), nf.ip_destination(_LOOPBACK))
        from_elsewhere = (*control_port, nf.from_this_host(negate=True))
        yield PlannedRule(f"control port {plan.control_port}, from elsewhere", (*from_elsewhere, nf.drop()))
    if from_containers := tuple(dns_rules.filter_input(plan)):
        yield PlannedRule(f"not from {plan.bridge!a}", (nf.in_interface(plan.bridge, negate=True), nf.accept()))
        yield from from_containers


def _filter_forward6(plan: FirewallPlan) -> Iterator[PlannedRule]:
    return _refuse_on_link_clients(plan, nf.ct_state(nf.ConntrackState.NEW) + nf.ct_has_dnat())


def _build_forward(plan: FirewallPlan) -> Iterator[PlannedRule]:
    yield from select_chain("IPv6", nf.ip_version(6), FORWARD6, _filter_forward6(plan))
    yield from select_chain("SYN", mss_rules.IS_SYN, mss_rules.CHAIN, mss_rules.build_clamps(plan))
    if crossing := tuple(_filter_crossing(plan)):
        within = (nf.in_interface(plan.bridge), nf.out_interface(plan.bridge))
        yield PlannedRule(f"within {plan.bridge!a}", (*within, nf.accept()))
        yield from crossing


def _filter_crossing(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Yield the rules for forwarded packets that do not stay on our bridge."""
    yield from _match_mesh_ports(plan)
    for packets, match in tunnel_guard.match_containers_to_peers(plan.bridge) if plan.mesh_port is not None else ():
        yield PlannedRule(f"from bridges {packets}", (match, nf.jump(FROM_BRIDGES)))
    yield from docker_rules.isolate_default_bridge(plan)
    yield from docker_rules.select_networks(plan)
    yield from routing_rules.select_forwarded(plan)
    yield from dns_rules.filter_forwarded(plan)


def _build_unroutable(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Reset IPv6 connections for which this host has no route, so that applications fall back to IPv4 at once.

    Connections to another cluster are spared, since they survive a time without a gateway.
    """
    for alias in (str(alias) for alias in plan.aliases if alias.version == 6):
        yield PlannedRule(f"to {alias}", (nf.ip_destination(alias), nf.return_to_caller()))
    for net in map(str, plan.list_networks6()):
        yield PlannedRule(f"{net} to nowhere", (nf.ip_source(net), nf.no_route(), nf.reset()))
