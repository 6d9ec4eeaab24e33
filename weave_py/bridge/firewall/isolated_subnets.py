"""Makes this host the gateway of subnets that are not exposed, without connecting them to any other subnet.

Such a subnet has a route through the bridge, NAT on the way out, and DNS. The host has no address in it. The routes are
recognised by their metric. Invariant: a route comes after its rules and goes before them. The rules have chains of
their own, which an earlier release leaves in force after a rollback.
"""

import contextlib
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import IPv4Network, IPv6Network

from linux.netlink.route_tables import RouteTables
from linux.netlink.rtnetlink import Link, Route, Rtnetlink
from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.ruleset import Transaction
from linux.nft.wire import NftError
from weave_py.bridge.firewall.chains import FORWARD, HOOKS, INPUT, NAT
from weave_py.bridge.firewall.plan import PlannedRule

Network = IPv4Network | IPv6Network

_TO_HOST, _OUTBOUND, _INBOUND, _NAT = "isolated_input", "isolated_forward", "isolated_inbound", "isolated_postrouting"
# Each direction has its own base chain, so that an exception for one end of a packet does not cover the other.
_CHAINS = {_TO_HOST: HOOKS[INPUT], _OUTBOUND: HOOKS[FORWARD], _INBOUND: HOOKS[FORWARD], _NAT: HOOKS[NAT]}
_METRIC = 678300
_RTPROT_STATIC = 4
_ANY_INTERFACE = 0
# Shorter prefixes are default routes, or a VPN's halves of one.
_MIN_PREFIX_BITS = 8
_DNS_PORT = 53
_ICMP_PROTOCOLS = {4: 1, 6: 58}


def list_subnets() -> set[Network]:
    """Return the subnets that have our route. Raises OSError."""
    with RouteTables() as host:
        return {route.destination for route in host.find_main_routes(_RTPROT_STATIC) if route.metric == _METRIC}


def has_rules(table: str) -> bool:
    """Whether any subnet has rules, which may come from a saved ruleset. False on a kernel without nftables."""
    with contextlib.suppress(NftError, OSError):
        return bool(readback.list_rules(table, _TO_HOST))
    return False


def remove_routes(keep: Collection[Network] = ()) -> None:
    """Raises OSError."""
    with Rtnetlink() as host:
        for subnet in list_subnets().difference(keep):
            host.delete_route(_ANY_INTERFACE, Route(subnet, priority=_METRIC))


def apply_subnets(table: str, bridge: Link, subnets: Sequence[Network], no_masq_to: Sequence[Network]) -> list[Network]:
    """Serve exactly these subnets, as far as no other route leads there; return those. Raises NftError, OSError."""
    with Rtnetlink() as host:
        others = _list_other_routes(host) if subnets else []
        overlaps = {
            subnet: [other for other in others if other.version == subnet.version and other.overlaps(subnet)]
            for subnet in subnets
        }
        served = [net for net in subnets if all(other.prefixlen > net.prefixlen for other in overlaps[net])]
        planned: dict[str, list[PlannedRule]] = {chain: [] for chain in _CHAINS}
        for subnet in served:
            for chain, purpose, rule in _build_rules(bridge, subnet, overlaps[subnet], no_masq_to):
                planned[chain].append(PlannedRule(f"{subnet} {purpose}, checksum {zlib.crc32(rule):08x}", (rule,)))
        remove_routes(keep=served)
        _write_chains(table, planned)
        for subnet in served:
            host.add_route(bridge.index, Route(subnet, priority=_METRIC), static=True)
    return served


def _list_other_routes(host: Rtnetlink) -> list[Network]:
    routes = [entry.route.destination for family in FAMILY_BY_VERSION.values() for entry in host.list_routes(family)]
    for subnet in list_subnets().intersection(routes):
        routes.remove(subnet)
    return [network for network in routes if network.prefixlen >= _MIN_PREFIX_BITS]


def _build_rules(
    bridge: Link, subnet: Network, excluded: Sequence[Network], no_masq_to: Sequence[Network]
) -> Iterator[tuple[str, str, nf.Expression]]:
    """Yield the chain, the purpose and the expressions of each rule. A DNAT rule is the operator's consent."""
    source, destination = nf.ip_source(str(subnet)), nf.ip_destination(str(subnet))
    # Each exception is a rule, since a rule has at most 128 expressions.
    for part in map(str, excluded):
        for chain in _CHAINS:
            in_part = nf.ip_destination(part) if chain == _INBOUND else nf.ip_source(part)
            yield chain, "part with its own route", in_part + nf.accept()
    from_bridge, to_bridge = nf.in_interface(bridge.name), nf.out_interface(bridge.name)
    outbound, inbound = source + from_bridge, destination + to_bridge

    for protocol in nf.TransportProtocol:
        yield _TO_HOST, "DNS", outbound + nf.destination_port(protocol, _DNS_PORT) + nf.accept()
    yield _TO_HOST, "ICMP", outbound + nf.protocol(_ICMP_PROTOCOLS[subnet.version]) + nf.accept()
    yield _TO_HOST, "replies", outbound + nf.ct_is_reply() + nf.accept()
    yield _TO_HOST, "to this host", outbound + nf.drop()

    # With br_netfilter, bridged frames pass this hook too. Only routed ones are addressed to the bridge.
    is_routed = nf.to_macs(bridge.mac.replace(":", ""), "ffffffffffff")
    for chain, direction in ((_OUTBOUND, outbound + to_bridge), (_INBOUND, inbound + from_bridge)):
        yield chain, "published ports", direction + nf.ct_has_dnat() + nf.accept()
        yield chain, "and other subnets", direction + is_routed + nf.drop()
    from_outside = inbound + nf.in_interface(bridge.name, negate=True)
    for is_invited in (nf.ct_is_reply(), nf.ct_state(nf.ConntrackState.RELATED), nf.ct_has_dnat()):
        yield _INBOUND, "replies and published ports", from_outside + is_invited + nf.accept()
    yield _INBOUND, "from outside", from_outside + nf.drop()

    for network in no_masq_to:
        if network.version == subnet.version:
            yield _NAT, "without NAT", source + nf.ip_destination(str(network)) + nf.accept()
    yield _NAT, "out", source + nf.out_interface(bridge.name, negate=True) + nf.masquerade()


def _write_chains(table: str, planned: Mapping[str, Sequence[PlannedRule]]) -> None:
    """Write the rules only if they differ, since that invalidates the flow cache."""
    installed = [rule.comment for name in planned for rule in readback.list_rules(table, name)]
    if installed == [rule.comment for rules in planned.values() for rule in rules]:
        return
    with Transaction(table) as change:
        change.ensure_table()
        for name, rules in planned.items():
            hook, priority, kind = _CHAINS[name]
            change.add_chain(name, hook, priority, kind=kind)
            change.flush_chain(name)
            for rule in rules:
                change.add_rule(name, *rule.expressions, comment=rule.comment)
            if not rules:
                change.delete_chain(name)
