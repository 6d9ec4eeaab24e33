"""Reads the chains that cached packets would pass, from nftables and legacy iptables, and examines them (`model`)."""

import socket
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError, as_host_error
from linux.netlink.codec import decode_be, decode_string, parse_attributes
from linux.nft import readback
from linux.nft.ruleset import Family, Hook
from linux.nft.wire import NftError, NftSession
from weave_py.host.firewall.forward_chain import WAIT_FOR_LOCK, find_legacy_iptables, run_iptables
from weave_py.host.packet_rules import nftables, xtables
from weave_py.host.packet_rules.model import ESTABLISHED, NEW, Findings, Rule, Traffic, examine_chains

# The rules of these tables are written for the flow cache.
OWN_TABLES = frozenset((
    "weave", "weave_esp", "weave_flow_cache", "weave_npc", "weave_npc_ended", "weave_npc_names", "weave_gateway",
))  # fmt: skip
_NETDEV, _BRIDGE, _INET_INGRESS = 5, 7, 5
_FAMILY_NAMES = {Family.INET: "inet", Family.IP: "ip", Family.IP6: "ip6", _NETDEV: "netdev", _BRIDGE: "bridge"}
_BRIDGED_HOOKS = (Hook.PREROUTING, Hook.FORWARD, Hook.POSTROUTING)
_HOST_HOOKS = (Hook.PREROUTING, Hook.INPUT, Hook.OUTPUT, Hook.POSTROUTING)
_LEGACY_NAMES = {
    Family.IP: Path("/proc/thread-self/net/ip_tables_names"),
    Family.IP6: Path("/proc/thread-self/net/ip6_tables_names"),
}
_PROTOCOLS = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}


class CachedTraffic(NamedTuple):
    """What the cache carries. `is_filtered`: br_netfilter passes the bridge's packets to the IP hooks."""

    bridge: str
    is_filtered: bool
    vxlan_ports: Collection[int]


class _Table(NamedTuple):
    family: int
    entries: Mapping[int, Sequence[str]]  # the base chains by hook
    read_chain: Callable[[str], Sequence[Rule]]


def find_packet_rules(cached: CachedTraffic) -> dict[str, Findings]:
    """Return the foreign rules that miss packets if `tcp` or `udp` is cached. Blocks. Raises HostError."""
    found = dict.fromkeys(_PROTOCOLS.values(), Findings())
    with as_host_error("unable to read the host's packet rules", NftError), NftSession() as session:
        for table in (*_list_nft_tables(session), *_list_legacy_tables()):
            for hook, chains in table.entries.items():
                for traffic, protocols in _list_traffic(cached, table.family, hook):
                    findings = examine_chains(chains, table.read_chain, traffic)
                    found |= {protocol: found[protocol].merge(findings) for protocol in protocols}
    return found


def read_revision() -> int | None:
    """Return a number that changes with the rules, or None if legacy tables hide their changes. Raises HostError."""
    with as_host_error("unable to read the host's packet rules", NftError), NftSession() as session:
        return None if any(map(_list_legacy_names, _LEGACY_NAMES)) else session.get_generation()


def _list_traffic(cached: CachedTraffic, family: int, hook: int) -> Iterator[tuple[Traffic, Collection[str]]]:
    """Yield the kinds of packets that pass a hook, each with the cached protocols that it carries."""
    at_device = family == _NETDEV or (family, hook) == (Family.INET, _INET_INGRESS)
    at_ip_hook = not at_device and family != _BRIDGE
    if at_device or (hook in _BRIDGED_HOOKS and (cached.is_filtered or not at_ip_hook)):
        interface = cached.bridge if at_ip_hook else None
        for protocol, state in (
            (socket.IPPROTO_TCP, ESTABLISHED),
            (socket.IPPROTO_UDP, ESTABLISHED),
            (socket.IPPROTO_UDP, NEW),
        ):
            yield Traffic(protocol, state, None, interface), (_PROTOCOLS[protocol],)
    # VXLAN in eBPF serves IPv4 only. No VXLAN packet answers another, so conntrack takes each for new.
    if family != Family.IP6 and (at_device or (at_ip_hook and hook in _HOST_HOOKS)):
        for port in cached.vxlan_ports:
            yield Traffic(socket.IPPROTO_UDP, NEW, port), _PROTOCOLS.values()


def _list_nft_tables(session: NftSession) -> Iterator[_Table]:
    entries: dict[tuple[int, str], dict[int, list[str]]] = defaultdict(lambda: defaultdict(list))
    for family in _FAMILY_NAMES:
        for chain in session.dump(readback.GETCHAIN, family, b"", "the chains"):
            table = decode_string(chain[1])
            # A chain of the type nat sees only the first packet of a flow.
            if 4 in chain and decode_string(chain.get(7, b"")) != "nat" and table not in OWN_TABLES:
                entries[family, table][decode_be(parse_attributes(chain[4])[1])].append(decode_string(chain[3]))
    for (family, table), hooks in entries.items():
        yield _Table(family, hooks, cache(partial(_read_nft_chain, session, family, table)))


def _read_nft_chain(session: NftSession, family: int, table: str, chain: str) -> list[Rule]:
    def read_set(name: str, is_verdict_map: bool) -> Sequence[readback.SetEntry] | None:
        # A named set may be large, and changes without a new generation.
        is_needed = is_verdict_map or name.startswith("__set")
        return readback.list_set_entries(session, family, table, name) if is_needed else None

    place = f"chain {_FAMILY_NAMES[family]} {table} {chain}"
    return [
        rule
        for handle, expressions in readback.list_rule_expressions(session, family, table, chain)
        for rule in nftables.describe_rule(f"the rule with handle {handle} in {place}", expressions, read_set)
    ]


def _list_legacy_names(family: Family) -> list[str]:
    path = _LEGACY_NAMES[family]
    return [name for name in (path.read_text().split() if path.exists() else ()) if name != "nat"]


def _list_legacy_tables() -> Iterator[_Table]:
    for family in _LEGACY_NAMES:
        for name in _list_legacy_names(family):
            if (program := find_legacy_iptables(family)) is None:
                raise HostError(f"unable to read the legacy table {name}: install iptables")
            listing = run_iptables(program, *WAIT_FOR_LOCK, "-t", name, "-S")
            chains = xtables.parse_table(listing, f"the rule {Path(program).name} -t {name}")
            yield _Table(family, {hook: [hook.name] for hook in Hook if hook.name in chains}, chains.__getitem__)
