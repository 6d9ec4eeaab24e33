"""Describes the rules of other programs that keep this host from forwarding containers' packets.

On a plain host, only a catch-all rule or policy is reported, since a rule about containers is the operator's choice.
On a Kubernetes node, every rule that cuts off all pods is reported, even if it only *may* do so.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from socket import IPPROTO_ICMPV6, IPPROTO_TCP, IPPROTO_UDP
from typing import NamedTuple

from linux.nft.ruleset import Family, Hook
from weave_py.router.bridge.foreign_rules import legacy
from weave_py.router.bridge.foreign_rules.chains import (
    FILTER_TABLE,
    FIREWALLD_TABLE,
    IP_VERSIONS,
    is_iptables_chain,
    list_foreign_chains,
    open_chain,
    open_legacy_chain,
)
from weave_py.router.bridge.foreign_rules.closing_rule import PROTOCOLS, ChainEnding, match_ordinary
from weave_py.router.bridge.foreign_rules.model import NEW, OTHER_INTERFACE, Chain, Entry, Rule, Traffic, Verdict
from weave_py.router.bridge.foreign_rules.packets import build_forwarded, complete_packet
from weave_py.router.bridge.foreign_rules.remedies import Drop, Remedy, locate_drop
from weave_py.router.bridge.foreign_rules.tracing import Trace, match_exactly, trace_drops, trace_packet
from weave_py.router.bridge.programs import IPTABLES, find_legacy_iptables

_UFW_REJECT_CHAINS = ("ufw-reject-forward", "ufw6-reject-forward")
# The kinds of traffic in the order of `build_forwarded`, each with its match for iptables.
_POD_TRAFFIC = {
    "connections between pods": "-i {0} -o {0}",
    "pods' connections to the outside": "-i {0} ! -o {0}",
    "replies to pods from the outside": "-o {0} -m conntrack --ctstate RELATED,ESTABLISHED",
}


class Blockage(NamedTuple):
    """What drops containers' packets. Its string is the line for the log and the report."""

    cause: str
    remedy: Remedy

    def __str__(self) -> str:
        return f"{self.cause}: {self.remedy.text}"


def describe_blocking_chains(bridge: str, *, ipv6: bool = False, is_node: bool = False) -> list[Blockage]:
    """Describe, with a remedy, each forward chain that drops containers' packets. Raises HostError, NftError."""
    blockages: list[Blockage] = []
    describe_iptables = _describe_node_rules if is_node else _describe_catch_all
    for family in filter(legacy.has_filter_table, IPTABLES if ipv6 else (Family.IP,)):
        if program := find_legacy_iptables(family):
            with open_legacy_chain(program, FILTER_TABLE, "FORWARD", "-v") as chain:
                blockages += describe_iptables(chain, IP_VERSIONS[family], Path(program).name, bridge)
        else:
            name = IPTABLES[family]
            remedy = Remedy(f"install it, or accept packets in the FORWARD chain that enter or leave by {bridge}")
            blockages.append(Blockage(f"this host filters with legacy {name} and has no {name}-legacy", remedy))
    for base in list_foreign_chains(Hook.FORWARD, ipv6=ipv6):
        # firewalld has a check of its own, and discards rules that others add.
        if base.table == FIREWALLD_TABLE:
            continue
        versions = (4, 6) if ipv6 and base.family is Family.INET else (IP_VERSIONS.get(base.family, 4),)
        with open_chain(base) as chain:
            if is_iptables_chain(base):
                blockages += describe_iptables(chain, versions[0], IPTABLES[base.family], bridge)
            elif blockage := _describe_native_chain(chain, versions, bridge, is_node):
                blockages.append(blockage)
    return blockages


def list_interface_rules(chain: Chain, packet: Traffic, entries: Sequence[Entry] | None = None) -> set[Rule]:
    """Return the rules that may apply to a packet only because of the interface on which it arrives."""
    unrelated = packet._replace(input=OTHER_INTERFACE, input_index=0)
    return trace_packet(chain, packet, entries).matched - trace_packet(chain, unrelated, entries).matched


def _describe_native_chain(chain: Chain, versions: Sequence[int], bridge: str, is_node: bool) -> Blockage | None:
    """Describe the first obstacle in a chain that was written with nft, and therefore has no rules of ours."""
    matches = f"iifname {bridge}", f"oifname {bridge}"
    for version in versions:
        if (position := _find_catch_all(chain, chain.entries, version, bridge)) is not None:
            kind, prefix = ("packets", "") if version == versions[0] else ("IPv6 packets", "meta nfproto ipv6 ")
            drop = locate_drop(chain, position, bridge, version)
            remedy = drop.build_nft_remedy(*(prefix + match for match in matches))
            return Blockage(f"chain {chain.name} drops containers' {kind}", remedy)
    for version in versions if is_node else ():
        for kind, _, position in _find_pod_drops(chain, chain.entries[:-1], version, bridge):
            remedy = Drop(chain, position, position).build_nft_remedy(*matches)
            return Blockage(f"chain {chain.name} may drop {kind}", Remedy(f"unless that is intended, {remedy.text}"))
    return None


def _list_preceding(chain: Chain) -> list[Entry]:
    """Return the rules before ours; none if ours are missing."""
    return chain.entries[: next((at for at, rule in enumerate(chain.rules) if rule.is_ours), 0)]


# --- plain hosts ---


def _describe_catch_all(chain: Chain, version: int, program: str, bridge: str) -> Iterator[Blockage]:
    """Describe the rule of iptables that lets no new connection reach ours."""
    preceding = _list_preceding(chain)
    if (position := _find_catch_all(chain, preceding, version, bridge)) is None:
        return
    number = position + 1
    subject = f"rule {number} of {program}'s FORWARD chain drops all new connections, also those of containers"
    is_plain = all(rule.verdict is Verdict.DROP and not rule.excepts_interface for rule in preceding[position])
    if any(rule.jump in _UFW_REJECT_CHAINS for rule in preceding[position]):
        # A rule that is added with iptables would last only until the next boot.
        commands = " && ".join(f"ufw route allow {direction} on {bridge}" for direction in ("in", "out"))
        advice = f"accept theirs before it, with {commands}"
    elif number == len(preceding) and is_plain:
        advice = f"make it the chain's policy, with {program} -P FORWARD DROP && {program} -D FORWARD {number}"
    else:
        commands = " && ".join(f"{program} -I FORWARD {number} {match} {bridge} -j ACCEPT" for match in ("-i", "-o"))
        advice = f"accept theirs before it, with {commands}"
    yield Blockage(subject, Remedy(advice))


def _find_catch_all(chain: Chain, entries: Sequence[Entry], version: int, bridge: str) -> int | None:
    """Return the position of the entry that drops containers' connections along with everybody else's.

    If a rule accepts some packets because they come from the bridge, the operator means to drop the others.
    """
    between, leaving, _ = build_forwarded(bridge, version)
    for direction in (between, leaving):
        packets = [complete_packet(direction[0], protocol) for protocol in (IPPROTO_TCP, IPPROTO_UDP)]
        traces = trace_drops(chain, packets, entries)
        if traces and all(map(_is_catch_all, traces, packets, strict=False)):
            special = list_interface_rules(chain, leaving[0]._replace(output=None, output_index=None), entries)
            is_intended = any(rule.verdict is Verdict.ACCEPT for rule in special)
            return None if is_intended else min(trace.position for trace in traces)
    return None


def _is_catch_all(trace: Trace, packet: Traffic) -> bool:
    """Return whether the rules that dropped a packet test only its protocol, or are a VPN's kill switch."""
    for interface in (packet.input, OTHER_INTERFACE):
        anything = Traffic(packet.version, packet.protocol, NEW, input=interface, output=interface)
        for rule in trace.path:
            applies = match_exactly(rule, anything)
            if not (rule.excepts_interface if applies is None else applies):
                return False
    return True


# --- Kubernetes nodes ---


def _describe_node_rules(chain: Chain, version: int, program: str, bridge: str) -> Iterator[Blockage]:
    """Describe the rules before ours that cut off all pods, and the drops behind ours that pods never meet."""
    # Weave Net's rules enforce policy until ours replace them, and the remedy would bypass them.
    if any(rule.jump == "WEAVE-NPC" for entry in chain.entries for rule in entry):
        return
    for kind, verb, position in _find_pod_drops(chain, _list_preceding(chain), version, bridge):
        command = f"{program} -I FORWARD {position + 1} {_POD_TRAFFIC[kind].format(bridge)} -j ACCEPT"
        yield Blockage(
            f"rule {position + 1} of {program}'s FORWARD chain {verb} {kind}",
            Remedy(f"unless that is intended, accept them before it, with {command}"),
        )
    ending = ChainEnding(chain, version, bridge)
    behind = max((number for number, rule in enumerate(chain.rules, 1) if rule.is_ours), default=len(chain.rules))
    for number, rule in enumerate(chain.rules[behind:], behind + 1):
        if ending.drops_selectively(rule.entry):
            advice = f"replace it by rules before rule {behind + 1} that name their interfaces"
            yield Blockage(
                f"rule {number} of {program}'s FORWARD chain drops some traffic, but not that of pods, "
                "since it is or follows the closing rule",
                Remedy(f"{advice}, such as -i {bridge} for pods"),
            )


def _find_pod_drops(
    chain: Chain, entries: Sequence[Entry], version: int, bridge: str
) -> Iterator[tuple[str, str, int]]:
    """Yield each kind of pods' traffic that one entry `drops` or `may drop`, with that verb and the position."""
    for kind, packets in zip(_POD_TRAFFIC, build_forwarded(bridge, version), strict=True):
        found = []
        for protocol in PROTOCOLS[version]:
            ends = [packet._replace(protocol=protocol) for packet in packets]
            certain = trace_drops(chain, (sample for end in ends for sample in _spread_samples(end)), entries)
            suspected = trace_drops(chain, ends, entries, _match_suspected)
            for verb, traces in (("drops", certain), ("may drop", suspected)):
                if len({trace.position for trace in traces}) == 1:
                    found.append((kind, verb, traces[0].position))
        if found:
            # A certain drop sorts before a suspected one.
            yield min(found)


def _match_suspected(rule: Rule, packet: Traffic) -> bool:
    """Guess that an undecided rule applies if half of all packets match it, or if its counter shows that some do."""
    if (applies := match_exactly(rule, packet)) is not None:
        return applies
    undecided = []
    for condition in rule.conditions:
        results = [condition(sample) for sample in _spread_samples(packet)]
        if results.count(False) > len(results) / 2:
            return False
        if None in results:
            undecided.append(condition)
    if match_ordinary(replace(rule, conditions=undecided), packet):
        return True
    is_specific = rule.selects_few or rule.per_packet == "TCP flags" or packet.protocol == IPPROTO_ICMPV6
    return rule.has_matched and not is_specific and (rule.verdict is Verdict.DROP or bool(rule.jump))


@lru_cache
def _spread_samples(traffic: Traffic) -> list[Traffic]:
    """Return unmarked, unencrypted packets of this traffic, spread over the ports and the public addresses."""
    samples = []
    for quarter in range(4):
        port = quarter << 14 | 0x1357
        address = bytes((port >> 8, 1, 1, 1)) if traffic.version == 4 else bytes((0x20 + 4 * quarter, *[1] * 15))
        addressed = traffic._replace(source=traffic.source or address, destination=traffic.destination or address)
        samples.append(addressed._replace(port=port, source_port=port, mark=0, has_ipsec=False))
    return samples
