"""Checks of other programs' IPv4 rules on a Kubernetes node: those that close the mesh's ports, or masquerade pods.

Unlike other hosts, a node expects connections from all its peers, and its policies depend on source addresses.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from socket import IPPROTO_TCP, IPPROTO_UDP, PACKET_HOST
from typing import NamedTuple

from linux.errors import as_host_error
from linux.netlink.links import interface_name
from linux.netlink.rtnetlink import Rtnetlink
from linux.nft.own_tables import is_own_table
from linux.nft.ruleset import ChainPolicy, Family, Hook
from linux.nft.wire import NftSession
from mesh.base.names import host_of
from weave_py.bridge.firewall.foreign_filters import format_chain
from weave_py.bridge.firewall.iptables import list_legacy_tables
from weave_py.bridge.firewall.remedies import find_link_index
from weave_py.bridge.foreign_rules import xtables
from weave_py.bridge.foreign_rules.forwarding import Entry
from weave_py.bridge.foreign_rules.index import list_base_chains
from weave_py.bridge.foreign_rules.model import NEW, Rule, Traffic, Verdict
from weave_py.bridge.foreign_rules.nft_table import PARSER_ERRORS, NftTable
from weave_py.bridge.foreign_rules.tracing import find_certain_match, is_drop, is_source_nat
from weave_py.bridge.programs import WAIT_FOR_LOCK, run_iptables
from weave_py.runtime.check import CheckedHost
from weave_py.runtime.finding import Finding, Severity, abbreviate_names
from weave_py.runtime.problems import ProblemType

_IPTABLES_TABLES = ("filter", "nat", "mangle", "raw")
# firewalld discards rules that others add, and has a check of its own.
_SKIPPED_TABLES = ("firewalld",)
# By these marks, kube-proxy and portmap ask later rules of the chain to masquerade a pod's connection to itself.
_HAIRPIN_MARKS = 0x6000
_ADVICE = "unless that is intended, run this, and add it to the firewall's configuration: {command}"

MESH_PORT_CLOSED = ProblemType(
    "mesh-port-closed", "firewall", Severity.WARNING, "{subject} drops {ports} {direction} the nodes {peers}", _ADVICE
)
RULE_MASQUERADES_PODS = ProblemType(
    "rule-masquerades-pods",
    "firewall",
    Severity.WARNING,
    "{subject} changes the source of connections between pods, so policies cannot recognise the client",
    _ADVICE,
)


class _Chain(NamedTuple):
    """A base chain, whose last entry is its policy. `program` is iptables with its table; empty for nftables."""

    name: str
    program: str
    entries: Sequence[Entry]
    read_chain: Callable[[str], Sequence[Rule]]
    handles: Sequence[int] = ()

    def describe_entry(self, index: int) -> str:
        chain = f"chain {self.name} ({self.program or 'nftables'})"
        return f"rule {index + 1} of {chain}" if index < len(self.entries) - 1 else f"the policy of {chain}"

    def format_accept(self, index: int, iptables_match: str, nft_match: str) -> str:
        """Return the command that accepts packets directly before an entry, so that earlier rules stay in force."""
        if self.program:
            return f"{self.program} -I {self.name} {index + 1} {iptables_match} -j ACCEPT"
        if index < len(self.handles):
            return f"nft insert rule {self.name} position {self.handles[index]} {nft_match} accept"
        return f"nft add rule {self.name} {nft_match} accept"


def find_closed_node_ports(host: CheckedHost) -> Iterator[Finding]:
    """Rules that drop new connections or frames between this node and its peers."""
    if "Cluster" not in host.sections:
        return
    ports = [("tcp", IPPROTO_TCP, host.port), ("udp", IPPROTO_UDP, host.port)]
    if host.sections["Router"].get("Fastdp"):
        ports.append(("udp", IPPROTO_UDP, host.port + 1))
    with as_host_error("unable to read the firewall", *PARSER_ERRORS), NftSession() as session:
        for hook, direction in ((Hook.INPUT, "from"), (Hook.OUTPUT, "to")):
            samples = dict(_list_peer_traffic(host, hook))
            for chain in _list_chains(session, hook, "filter"):
                drops = [
                    (index, (name, port), peer)
                    for name, protocol, port in ports
                    for peer, sample in samples.items()
                    if (index := _find_drop(chain, sample._replace(protocol=protocol, port=port))) is not None
                ]
                if drops:
                    yield _describe_first_drop(chain, drops, direction)


def _find_drop(chain: _Chain, traffic: Traffic) -> int | None:
    return find_certain_match(chain.entries, chain.read_chain, traffic, is_drop)


def _describe_first_drop(chain: _Chain, drops: Sequence[tuple[int, tuple[str, int], str]], direction: str) -> Finding:
    """The remedy admits only the peers, since a mesh without a password relies on its firewall."""
    first = min(index for index, _, _ in drops)
    ports = sorted({port for index, port, _ in drops if index == first})
    peers = sorted({peer for index, _, peer in drops if index == first})
    end, listed = "s" if direction == "from" else "d", ",".join(peers)
    commands = (
        chain.format_accept(
            first, f"-{end} {listed} -p {name} --dport {port}", f"ip {end}addr '{{{listed}}}' {name} dport {port}"
        )
        for name, port in ports
    )
    return MESH_PORT_CLOSED.describe(
        chain.describe_entry(first),
        ports=", ".join(f"{name.upper()} {port}" for name, port in ports),
        direction=direction,
        peers=abbreviate_names(peers),
        command=" && ".join(commands),
    )


def _list_peer_traffic(host: CheckedHost, hook: Hook) -> Iterator[tuple[str, Traffic]]:
    """Yield the IPv4 address of each peer, with a new connection from or to it."""
    with Rtnetlink() as kernel:
        for row in host.sections["Router"]["Connections"] or ():
            with contextlib.suppress(ValueError):
                peer = IPv4Address(host_of(row["Address"]))
                if not (index := kernel.find_output_interface(peer)) or (name := interface_name(index)) == "lo":
                    continue
                new = Traffic(4, state=NEW, input="", output="", packet_type=PACKET_HOST)
                if hook is Hook.INPUT:
                    yield str(peer), new._replace(input=name, input_index=index, source=peer.packed)
                else:
                    yield str(peer), new._replace(output=name, output_index=index, destination=peer.packed)


def find_masquerading_rules(host: CheckedHost) -> Iterator[Finding]:
    """Rules that are meant for traffic to the outside, but also see bridged packets, because of br_netfilter."""
    if "Cluster" not in host.sections or "IPAM" not in host.sections:
        return
    pods = IPv4Network(host.sections["IPAM"]["Range"])
    bridged = Traffic(4, IPPROTO_TCP, NEW, output=host.bridge, output_index=find_link_index(host.bridge), mark=0)
    between = bridged._replace(source=pods[1].packed, destination=pods[-2].packed)
    matches = f"-s {pods} -d {pods} -m mark --mark 0/{_HAIRPIN_MARKS:#x}", f"ip saddr {pods} ip daddr {pods}"
    with as_host_error("unable to read the NAT rules", *PARSER_ERRORS), NftSession() as session:
        for chain in _list_chains(session, Hook.POSTROUTING, "nat"):
            if (index := find_certain_match(chain.entries, chain.read_chain, between, is_source_nat)) is not None:
                command = chain.format_accept(index, *matches)
                yield RULE_MASQUERADES_PODS.describe(chain.describe_entry(index), command=command)


def _list_chains(session: NftSession, hook: Hook, iptables_table: str) -> Iterator[_Chain]:
    """Yield the other programs' chains that IPv4 packets pass at a hook, in nftables and in a table of iptables."""
    for base in list_base_chains(hook):
        if base.family is Family.IP6 or base.table in _SKIPPED_TABLES or is_own_table(base.family, base.table):
            continue
        is_iptables = base.family is Family.IP and base.table in _IPTABLES_TABLES and base.name == hook.name
        if is_iptables and base.table != iptables_table:
            continue
        table = NftTable(session, base.family, base.table)
        by_handle = table.read_by_handle(base.name)
        policy = Rule("", verdict=Verdict.DROP if base.policy is ChainPolicy.DROP else Verdict.ACCEPT)
        name, program = (base.name, f"iptables -t {base.table}") if is_iptables else (format_chain(base), "")
        yield _Chain(name, program, [*by_handle.values(), [policy]], cache(table.read_chain), list(by_handle))
    for program, name in list_legacy_tables():
        if name == iptables_table:
            policies, chains = xtables.parse_table(run_iptables(program, *WAIT_FOR_LOCK, "-t", name, "-S"), program)
            entries = [[rule] for rule in (*chains[hook.name], Rule("", verdict=policies[hook.name]))]
            yield _Chain(hook.name, f"{Path(program).name} -t {name}", entries, chains.__getitem__)
