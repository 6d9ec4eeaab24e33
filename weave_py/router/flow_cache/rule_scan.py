"""Reads the chains that cached packets would pass, from nftables and legacy iptables, for `rule_walk` to examine."""

import socket
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache
from itertools import product
from pathlib import Path
from typing import NamedTuple

from linux import legacy_tables
from linux.errors import HostError, as_host_error
from linux.netlink.codec import Attributes, decode_be
from linux.netlink.links import get_link
from linux.nft.own_tables import is_own_table
from linux.nft.ruleset import Family, Hook
from linux.nft.wire import NftError, NftSession
from weave_py.router.bridge.foreign_rules import legacy, xtables
from weave_py.router.bridge.foreign_rules.index import list_all_chains
from weave_py.router.bridge.foreign_rules.model import ESTABLISHED, INVALID, NEW, UNTRACKED, Rule, Traffic, Verdict
from weave_py.router.bridge.foreign_rules.nft_table import BRIDGE, FAMILY_NAMES, NETDEV, PARSER_ERRORS, NftTable
from weave_py.router.bridge.programs import find_legacy_iptables
from weave_py.router.flow_cache.rule_walk import Findings, examine_chains, find_diverting_rules

_INET_INGRESS = 5
_NETDEV_INGRESS, _CONNTRACK_PRIORITY = 0, -200
_VERSIONS: dict[int, tuple[int, ...]] = {Family.IP: (4,), Family.IP6: (6,)}
_BRIDGED_HOOKS = (Hook.PREROUTING, Hook.FORWARD, Hook.POSTROUTING)
_HOST_HOOKS = (Hook.PREROUTING, Hook.INPUT, Hook.OUTPUT, Hook.POSTROUTING)
_PROTOCOLS = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_FLOW_KINDS = ((socket.IPPROTO_TCP, ESTABLISHED), (socket.IPPROTO_UDP, ESTABLISHED), (socket.IPPROTO_UDP, NEW))
_UNREADABLE = "unable to read the host's packet rules"


class CachedTraffic(NamedTuple):
    """What the cache carries."""

    bridge: str
    is_filtered: bool  # br_netfilter passes the bridge's packets to the IP hooks
    vxlan_ports: Collection[int]


class _Table(NamedTuple):
    family: int
    entries: Mapping[int, Mapping[str, Verdict]]  # the base chains with their policies, by hook
    read_chain: Callable[[str], Sequence[Rule]]
    early: Mapping[str, Verdict]  # those that a checkpoint passes before conntrack
    stateless: Collection[str]  # those in which conntrack may not have seen a packet yet


def find_packet_rules(cached: CachedTraffic) -> dict[str, Findings]:
    """Return the foreign rules that miss packets if `tcp` or `udp` is cached. Blocks. Raises HostError."""
    with as_host_error(_UNREADABLE, NftError, *PARSER_ERRORS), NftSession() as session:
        # These rules are not read, so each of them may judge single packets.
        unread = (name for name in legacy_tables.list_ebtables() if legacy_tables.count_ebtables_rules(name))
        judging = frozenset(f"the rules of ebtables-legacy -t {name} (unknown)" for name in unread)
        found = dict.fromkeys(_PROTOCOLS.values(), Findings(judging))
        diverting = set(judging)
        bridge = get_link(cached.bridge)
        tables = (*_list_nft_tables(session), *_list_legacy_tables())
        may_untrack = any(map(_may_untrack, tables))
        for table in tables:
            for hook, chains in table.entries.items():
                for traffic, protocols in _list_traffic(cached, bridge.index if bridge else None, table.family, hook):
                    for findings in _examine_states(table, chains, traffic, may_untrack=may_untrack):
                        found |= {protocol: found[protocol].merge(findings) for protocol in protocols}
            diverting.update(_list_diverting_rules(table, cached.bridge, bridge.index if bridge else None))
    if cached.is_filtered:
        found["tcp"] = found["tcp"]._replace(diverting=frozenset(diverting))
    return {protocol: Findings(*map(_escape_names, findings)) for protocol, findings in found.items()}


def _examine_states(
    table: _Table, chains: Mapping[str, Verdict], traffic: Traffic, *, may_untrack: bool
) -> Iterator[Findings]:
    """Examine the chains of one hook with each state that conntrack may give to the traffic."""
    for state in (traffic.state, UNTRACKED) if may_untrack else (traffic.state,):
        yield examine_chains(chains, table.read_chain, traffic._replace(state=state))
    stateless = {chain: policy for chain, policy in chains.items() if chain in table.stateless}
    yield examine_chains(stateless, table.read_chain, traffic._replace(state=INVALID))


def _list_diverting_rules(table: _Table, bridge: str, bridge_index: int | None) -> Iterator[str]:
    at_port = table.family in (NETDEV, BRIDGE)
    interfaces = () if at_port else _name_interfaces(bridge, bridge_index, Hook.PREROUTING)
    for version in _VERSIONS.get(table.family, (4, 6)):
        traffic = Traffic(version, socket.IPPROTO_TCP, None, None, *interfaces)
        yield from find_diverting_rules(table.early, table.read_chain, traffic, at_port=at_port)


def _may_untrack(table: _Table) -> bool:
    """Return whether a table has a rule that may exempt packets from conntrack."""
    unread = [chain for hook in (Hook.PREROUTING, Hook.OUTPUT) for chain in table.entries.get(hook, ())]
    seen = set(unread)
    while unread:
        for rule in table.read_chain(unread.pop()):
            if rule.may_untrack:
                return True
            if rule.jump and rule.jump not in seen:
                seen.add(rule.jump)
                unread.append(rule.jump)
    return False


def _escape_names(names: frozenset[str]) -> frozenset[str]:
    """Escape comments and the names of chains, which can be arbitrary bytes."""
    return frozenset("".join(char if char.isprintable() else ascii(char)[1:-1] for char in name) for name in names)


def _list_traffic(
    cached: CachedTraffic, bridge_index: int | None, family: int, hook: int
) -> Iterator[tuple[Traffic, Collection[str]]]:
    """Yield the kinds of packets that pass a hook, each with the cached protocols that it carries."""
    at_device = family == NETDEV or (family, hook) == (Family.INET, _INET_INGRESS)
    at_ip_hook = not at_device and family != BRIDGE
    if at_device or (hook in _BRIDGED_HOOKS and (cached.is_filtered or not at_ip_hook)):
        interfaces = _name_interfaces(cached.bridge, bridge_index, hook) if at_ip_hook else ()
        for version, (protocol, state) in product(_VERSIONS.get(family, (4, 6)), _FLOW_KINDS):
            yield Traffic(version, protocol, state, None, *interfaces), (_PROTOCOLS[protocol],)
    # VXLAN in eBPF serves IPv4 only. No VXLAN packet answers another, so each is new unless our rules untrack it.
    if family != Family.IP6 and (at_device or (at_ip_hook and hook in _HOST_HOOKS)):
        for port, state in product(cached.vxlan_ports, (NEW, UNTRACKED)):
            yield Traffic(4, socket.IPPROTO_UDP, state, port), _PROTOCOLS.values()


def _name_interfaces(bridge: str, index: int | None, hook: int) -> tuple[str, int | None, str, int | None]:
    """Return the names and indexes of the input and output interfaces that a bridged packet has at an IP hook."""
    before = ("", 0) if hook == Hook.POSTROUTING else (bridge, index)
    after = ("", 0) if hook == Hook.PREROUTING else (bridge, index)
    return *before, *after


def _list_nft_tables(session: NftSession) -> Iterator[_Table]:
    entries: dict[tuple[int, str], dict[int, dict[str, Verdict]]] = defaultdict(lambda: defaultdict(dict))
    early: dict[tuple[int, str], dict[str, Verdict]] = defaultdict(dict)
    stateless: dict[tuple[int, str], set[str]] = defaultdict(set)
    for family, table, _, name, hook, drops, is_nat in list_all_chains():
        # A chain of the type nat sees only the first packet of a flow.
        if hook and not is_nat and family in FAMILY_NAMES and not is_own_table(family, table):
            policy = Verdict.DROP if drops else Verdict.ACCEPT
            entries[family, table][decode_be(hook[1])][name] = policy
            is_at_device = family in (NETDEV, BRIDGE) or decode_be(hook[1]) == _INET_INGRESS
            if is_at_device or _read_priority(hook) <= _CONNTRACK_PRIORITY:
                stateless[family, table].add(name)
            if _precedes_conntrack(family, hook):
                early[family, table][name] = policy
    for (family, table), hooks in entries.items():
        read_chain = cache(NftTable(session, family, table).read_chain)
        yield _Table(family, hooks, read_chain, early[family, table], stateless[family, table])


def _read_priority(hook: Attributes) -> int:
    return int.from_bytes(hook[2], "big", signed=True)


def _precedes_conntrack(family: int, hook: Attributes) -> bool:
    """Return whether a checkpoint passes a chain with these hook attributes before conntrack sees it."""
    if (family, decode_be(hook[1])) in ((NETDEV, _NETDEV_INGRESS), (Family.INET, _INET_INGRESS)):
        return b"vxlan-" in hook.get(3, b"") + hook.get(4, b"")
    is_early = family == BRIDGE or _read_priority(hook) <= _CONNTRACK_PRIORITY
    return family != NETDEV and decode_be(hook[1]) == Hook.PREROUTING and is_early


def _list_legacy_tables() -> Iterator[_Table]:
    for family, name in legacy.list_filtering_tables():
        if (program := find_legacy_iptables(family)) is None:
            raise HostError(f"unable to read the legacy table {name}: install iptables")
        listing = legacy.list_rules(program, name)
        policies, chains = xtables.parse_table(listing, f"the rule {Path(program).name} -t {name}")
        hooks: dict[int, Mapping[str, Verdict]] = {Hook[chain]: {chain: policies[chain]} for chain in policies}
        early, stateless = (hooks[Hook.PREROUTING], policies) if name == "raw" else ({}, {})
        yield _Table(family, hooks, chains.__getitem__, early, stateless)
