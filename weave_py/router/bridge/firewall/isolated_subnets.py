"""Makes this host the gateway of subnets that are not exposed, without connecting them to any other subnet.

Such a subnet has a route through the bridge, NAT on the way out, and DNS. The routes are recognised by their metric.
Invariant: a route comes after its rules and goes before them. The rules have chains of their own.

Routes outlast a flush of the ruleset. So a routing rule sends packets from the bridge to these subnets to a *dead end*,
a gateway that does not exist, unless our rules have marked them as those of a published port. A blackhole route would
not do: rp_filter looks up the way back without the mark, and must find the bridge. No other traffic needs the mark.

An earlier rule that looks up the main table, such as wg-quick's, takes precedence over the dead end. The host itself
and other machines are kept out only by the chains.
"""

import errno
from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_address

from linux.netlink.route_tables import RTN_UNICAST, RouteTables, TableRoute
from linux.netlink.rtnetlink import Link, Route
from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION
from linux.netlink.rtnetlink.route import RouteEntry
from linux.nft import expressions as nf
from linux.nft.elements import Key
from linux.nft.own_tables import FIREWALL
from linux.nft.ruleset import ChainType, Hook
from linux.nft.wire import NftError
from weave_py.router.bridge.firewall.chains import FORWARD, HOOKS, INPUT, NAT
from weave_py.router.bridge.firewall.dns_port import DNS_PORT
from weave_py.router.bridge.firewall.plan import PlannedRule, describe_chains

Network = IPv4Network | IPv6Network
# See `FirewallPlan.match_gateway_destinations`.
BehindGateways = Sequence[tuple[Network, nf.Expression]]

_BEFORE_ROUTING, _TO_HOST = "isolated_prerouting", "isolated_input"
_FORWARD, _NAT = "isolated_forward", "isolated_postrouting"
# Our chain runs after other programs' chains, which may overwrite the whole mark or save it in the connection.
_END_OF_PREROUTING = (Hook.PREROUTING, 0x7FFFFFFF, ChainType.FILTER)
_CHAINS = {_BEFORE_ROUTING: _END_OF_PREROUTING, _TO_HOST: HOOKS[INPUT], _FORWARD: HOOKS[FORWARD], _NAT: HOOKS[NAT]}
_SETS = {4: ("isolated", Key.IPV4), 6: ("isolated6", Key.IPV6)}
_SOURCES = {4: nf.PacketField.SOURCE4, 6: nf.PacketField.SOURCE6}
_METRIC = _DEAD_END_TABLE = 678300
# Our rule comes after the operator's, and directly before those of the mesh's routes and the main table.
_RULE_PRIORITY = 32764
# A packet has this bit only from the hook PREROUTING to FORWARD.
_ADMITTED_MARK = 0x01000000
# The dummy address of RFC 7600. IPv6 refuses a global gateway that a VPN's route covers.
_DEAD_ENDS = {4: ip_address("192.0.0.8"), 6: ip_address("fe80::dead")}
_RTPROT_STATIC = 4
_ANY_INTERFACE = 0
_ICMP_PROTOCOLS = {4: 1, 6: 58}
# The errors of a kernel that was built without these.
_NO_NFTABLES, _NO_POLICY_ROUTING = (errno.EPROTONOSUPPORT, errno.EINVAL), (errno.EOPNOTSUPP, errno.EAFNOSUPPORT)


def list_subnets() -> set[Network]:
    """Return the subnets that have our route. Raises OSError."""
    with RouteTables() as host:
        return {route.destination for route in host.find_next_hop_routes(_RTPROT_STATIC) if route.metric == _METRIC}


def list_other_routes(bridge: Link, routed: Collection[Network]) -> list[RouteEntry]:
    """Return the main table without our routes, which lead to the `routed` subnets. Raises OSError."""
    with RouteTables() as host:
        entries = [entry for family in FAMILY_BY_VERSION.values() for entry in host.list_routes(family)]
    for subnet in routed:
        if (own := RouteEntry(RTN_UNICAST, Route(subnet), bridge.index, None)) in entries:
            entries.remove(own)
    return entries


def has_rules() -> bool:
    """Whether any subnet has rules, which may come from a saved ruleset. Raises NftError, OSError."""
    try:
        return FIREWALL.has_chain(_TO_HOST)
    except (NftError, OSError) as error:
        if error.errno in _NO_NFTABLES:
            return False
        raise


def remove_routes() -> None:
    """Remove all routes, and the routing rules. Raises OSError."""
    with RouteTables() as host:
        _delete_routes(host, list_subnets())
        _write_dead_ends(host, None, ())


def apply_subnets(
    bridge: Link,
    subnets: Mapping[Network, Sequence[Network]],
    routed: set[Network],
    no_masq_to: Sequence[Network],
    behind_gateways: BehindGateways,
) -> None:
    """Serve these subnets, each without the given parts, in place of the `routed` ones. Raises NftError, OSError."""
    pieces = [piece for subnet, parts in subnets.items() for piece in _subtract_parts(subnet, parts)]
    isolated: list[Network] = [
        *collapse_addresses(piece for piece in pieces if isinstance(piece, IPv4Network)),
        *collapse_addresses(piece for piece in pieces if isinstance(piece, IPv6Network)),
    ]
    with RouteTables() as host:
        _delete_routes(host, routed.difference(subnets))
        _ensure_chains(bridge, isolated, no_masq_to, behind_gateways)
        _write_dead_ends(host, bridge, isolated)
        for subnet in subnets.keys() - routed:
            host.add_route(bridge.index, Route(subnet, priority=_METRIC), static=True)


def _subtract_parts(subnet: Network, parts: Sequence[Network]) -> Iterator[Network]:
    if not (overlapping := [part for part in parts if part.overlaps(subnet)]):
        yield subnet
    elif all(part.prefixlen > subnet.prefixlen for part in overlapping):
        for half in subnet.subnets():
            yield from _subtract_parts(half, overlapping)


def _delete_routes(host: RouteTables, subnets: Collection[Network]) -> None:
    for subnet in subnets:
        host.delete_route(_ANY_INTERFACE, Route(subnet, priority=_METRIC))


def _write_dead_ends(host: RouteTables, bridge: Link | None, isolated: Sequence[Network]) -> None:
    present = set(host.find_routes(table=_DEAD_END_TABLE))
    wanted = {TableRoute(_DEAD_END_TABLE, network, _RTPROT_STATIC, RTN_UNICAST) for network in isolated}
    for version, family in FAMILY_BY_VERSION.items():
        routes = {route for route in wanted if route.destination.version == version}
        try:
            if bridge is None or not routes:
                host.delete_policy_rules(family, _DEAD_END_TABLE)
                continue
            # The rule comes first, since a kernel without policy routing would put the routes into the main table.
            host.add_interface_rule(family, _DEAD_END_TABLE, _RULE_PRIORITY, bridge.name, unless_mark=_ADMITTED_MARK)
            for route in routes - present:
                host.add_gateway_route(route, _DEAD_ENDS[version], bridge.index)
        except OSError as error:
            if error.errno not in _NO_POLICY_ROUTING:
                raise
    for route in present - wanted:
        host.delete_table_route(route)


def _build_rules(
    bridge: Link, version: int, no_masq_to: Sequence[Network], behind_gateways: BehindGateways
) -> Iterator[tuple[str, str, nf.Expression]]:
    """Yield the chain, the purpose and the expressions of each rule. A DNAT rule is the operator's consent."""
    members, _ = _SETS[version]
    source, destination = nf.in_set((_SOURCES[version],), members), nf.destination_in(members, version)
    from_bridge, to_bridge = nf.in_interface(bridge.name), nf.out_interface(bridge.name)
    outbound, inbound = from_bridge + source, to_bridge + destination
    # With br_netfilter, bridged frames pass these hooks too, and also have the packet type `host` there.
    is_routed = nf.to_macs(bridge.mac.replace(":", ""), "ffffffffffff")

    is_admitted = from_bridge + destination + nf.ct_has_dnat()
    yield _BEFORE_ROUTING, "past the dead end", is_admitted + nf.set_mark(_ADMITTED_MARK, _ADMITTED_MARK)
    # The way to the outside may lead back into the bridge, to a gateway of the mesh's routes.
    if outside := [match for network, match in behind_gateways if network.version == version]:
        is_reply = from_bridge + destination + nf.ct_is_reply()
        yield _BEFORE_ROUTING, "replies past the dead end", is_reply + nf.set_mark(_ADMITTED_MARK, _ADMITTED_MARK)
        yield _FORWARD, "from gateways", is_reply + nf.set_mark(0, _ADMITTED_MARK) + nf.accept()
    for match in outside:
        yield _FORWARD, "to gateways", outbound + to_bridge + match + nf.to_other_host() + nf.accept()
        yield _NAT, "to gateways", source + to_bridge + match + nf.to_other_host() + nf.masquerade()
    if version == 6:
        # Applications then fall back to IPv4 at once.
        yield _BEFORE_ROUTING, "to nowhere", outbound + is_routed + nf.no_route() + nf.reset()

    for protocol in nf.TransportProtocol:
        yield _TO_HOST, "DNS", outbound + nf.destination_port(protocol, DNS_PORT) + nf.accept()
    yield _TO_HOST, "ICMP", outbound + nf.protocol(_ICMP_PROTOCOLS[version]) + nf.accept()
    yield _TO_HOST, "replies", outbound + nf.ct_is_reply() + nf.accept()
    yield _TO_HOST, "to this host", outbound + nf.drop()

    yield _FORWARD, "published ports, in", is_admitted + nf.set_mark(0, _ADMITTED_MARK) + nf.accept()
    yield _FORWARD, "published ports, out", outbound + nf.ct_has_dnat() + nf.accept()
    yield _FORWARD, "from other subnets", inbound + from_bridge + is_routed + nf.drop()
    yield _FORWARD, "to other subnets", outbound + to_bridge + is_routed + nf.drop()
    from_outside = inbound + nf.in_interface(bridge.name, negate=True)
    for is_invited in (nf.ct_is_reply(), nf.ct_state(nf.ConntrackState.RELATED), nf.ct_has_dnat()):
        yield _FORWARD, "replies and published ports", from_outside + is_invited + nf.accept()
    yield _FORWARD, "from outside", from_outside + nf.drop()

    for network in no_masq_to:
        if network.version == version:
            yield _NAT, "without NAT", source + nf.ip_destination(str(network)) + nf.accept()
    yield _NAT, "out", source + nf.out_interface(bridge.name, negate=True) + nf.masquerade()


def _ensure_chains(
    bridge: Link, isolated: Sequence[Network], no_masq_to: Sequence[Network], behind_gateways: BehindGateways
) -> None:
    description = FIREWALL.describe()
    planned: dict[str, list[PlannedRule]] = {chain: [] for chain in _CHAINS}
    for version, (name, key) in _SETS.items():
        if isolated:
            description.add_set(name, key, interval=True)
        else:
            description.absent_sets.add(name)
        if networks := [str(network) for network in isolated if network.version == version]:
            description.add_elements(name, key, networks, interval=True)
            for chain, purpose, encoded in _build_rules(bridge, version, no_masq_to, behind_gateways):
                planned[chain].append(PlannedRule(purpose, (encoded,)))
    describe_chains(description, planned, _CHAINS)
    FIREWALL.ensure(description)
