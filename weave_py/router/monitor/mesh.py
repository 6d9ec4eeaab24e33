"""The model of the mesh: nodes, pods and links with their health, from the topology and nodes' reports. Sans-IO.

The topology has every node, but only weave_py routers report fields. Peers may send anything, so a value of the wrong
type is replaced by a default.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple

from mesh.base.names import InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from mesh.nat.status import explain_translated_path
from mesh.topology.links import ListedLink
from mesh.topology.peers import PeerEntry
from mesh.topology.states import PeerState
from weave_py.router.bridge.ports.pod_port import MAX_POD_NAME
from weave_py.router.monitor.store import select_fields
from weave_py.router.monitor.wire import Fields, FieldValue

_SHORT_ID_DIGITS, _MIN_ID_DIGITS = 12, 8

# From this loss per thousand on, a link counts as poor.
_LOSSY = 10
# The start of a dial error, which only repeats the link's address.
_DIAL_PREFIX = re.compile(r"^dial tcp \S+: (connect: )?")
_NO_FIELDS: Fields = {}
# A range of the IPAM ring: the first address, the size, and the owner's name and nickname.
OwnedRange = tuple[str, int, str, str]


class Health(IntEnum):
    """The health of a link or node; higher is worse."""

    WELL = 0
    # The link carries frames, but not over the best data path, or with loss.
    POOR = 1
    BROKEN = 2


class LinkField(NamedTuple):
    """The field `link:PEER`: a `mesh.report.LinkStatus` on the wire. Values may be missing at its end."""

    state: str = ""
    path: str = ""
    reason: str = ""
    mtu: int = 0
    encryption: str = ""
    address: str = ""
    direct: int = 0
    direct_reason: str = ""
    nat: str = ""

    @classmethod
    def parse_value(cls, value: FieldValue | None) -> LinkField:
        return cls._make(coerce_values(value, *cls()))


class ReportedLink(NamedTuple):
    """The properties of a link as one end reports them. Many links have the same ones."""

    health: Health
    path: str
    reason: str = ""  # why no better data path is in use, or none at all
    mtu: int = 0
    encryption: str = ""
    direct: bool = False
    # Why packets are encapsulated, which is normal in many networks and does not affect `health`.
    direct_reason: str = ""
    nat: str = ""  # `punched`, `nat` for another link through NAT, or empty
    via: str = ""  # the relay that carries the frames in the link's place

    @property
    def kind(self) -> str:
        """How frames pass between the ends (`mesh.overlay.peer_paths.PathKind`)."""
        if self.via or self.health is Health.BROKEN:
            return "relayed" if self.via else "none"
        return "punched" if self.nat == "punched" else "tcp" if self.path == "tcp" else "direct"

    def describe_path(self) -> str:
        """The data path with its qualifier, such as `fastdp direct` or `fastdp IPsec`."""
        if self.via:
            return f"relayed via {self.via}"
        qualifier = "direct" if self.direct else "hole-punched" if self.nat == "punched" else ""
        return " ".join(filter(None, (self.path, qualifier, self.encryption)))


class LinkStatistics(NamedTuple):
    """The round-trip time in seconds, lost packets per thousand, and bytes a second. 0 means negligible or unknown."""

    round_trip: float = 0.0
    loss: int = 0
    received: float = 0.0
    sent: float = 0.0


UNREPORTED = ReportedLink(Health.WELL, "")
UNESTABLISHED = ReportedLink(Health.BROKEN, "none", "connected, but no data path works yet")
LOST = ReportedLink(Health.BROKEN, "none", "one of its ends does not answer")


_IDLE = LinkStatistics()


class NodeFinding(NamedTuple):
    """A finding that a node reports."""

    severity: str
    check: str
    what: str
    remedy: str
    since: str = ""
    code: str = ""
    fault: str = ""  # a `Fault`, if it is about peers
    peers: str = ""  # their names or addresses, separated by spaces


@dataclass(slots=True)
class MeshNode:
    """One node. Only a connected node has links."""

    name: PeerName
    nickname: str
    fields: Fields | None  # None for a router that does not use the channel, such as Weave Net's
    topology: PeerEntry
    revision: tuple[int, int] = (0, 0)  # changes whenever the fields change
    skew: float = 0.0  # the seconds by which the node's clock is ahead
    reported: list[NodeFinding] = field(default_factory=list)  # what its own doctor has found
    # What is wrong with this node, whoever has found it (`weave_py.router.monitor.diagnosis`).
    problems: list[NodeFinding] = field(default_factory=list)
    state: PeerState = PeerState.CONNECTED
    last_messages: tuple[bytes, ...] = ()  # the last state of an absent node (`NodeState.messages`)

    @property
    def is_absent(self) -> bool:
        return self.state is not PeerState.CONNECTED

    @property
    def addresses(self) -> list[str]:
        """The host's own addresses in the mesh, without prefix length."""
        return [str(cidr).partition("/")[0] for cidr in (self.fields or _NO_FIELDS).get("exposed", ())]

    @property
    def is_sparse(self) -> bool:
        """Whether the node opens further links on demand, which it does not report."""
        return "sparse" in (self.fields or _NO_FIELDS)

    @property
    def label(self) -> str:
        """The name for display."""
        return self.nickname or format_peer_name(self.name)

    def read_field(self, key: str, *defaults: str | int | float) -> tuple[str | int | float, ...]:
        """The values of a field, coerced to the types of the defaults."""
        return coerce_values((self.fields or _NO_FIELDS).get(key), *defaults)

    @property
    def links(self) -> Mapping[PeerName, ListedLink]:
        """The links that the node lists. The entry of a silent node is outdated."""
        return {} if self.is_absent else self.topology.links

    @property
    def health(self) -> Health:
        """The health of the node itself, regardless of its links."""
        if any(problem.severity == "error" for problem in self.problems):
            return Health.BROKEN
        return Health.POOR if self.problems else Health.WELL


def coerce_values(value: FieldValue | None, *defaults: str | int | float) -> tuple[str | int | float, ...]:
    """Give values the types of their defaults. A missing value, or one of another type, becomes the default."""
    values = []
    for index, default in enumerate(defaults):
        item = value[index] if value is not None and index < len(value) else None
        matches = isinstance(item, str) if isinstance(default, str) else isinstance(item, int | float)
        values.append(item if matches and item is not None and not isinstance(item, bool) else default)
    return tuple(values)


def build_node(
    entry: PeerEntry, fields: Fields | None, revision: tuple[int, int] = (0, 0), skew: float = 0.0
) -> MeshNode:
    """Build a node from its topology entry and the fields that it reported."""
    node = MeshNode(entry.name, entry.nickname, fields, entry, revision, skew)
    for _, value in select_fields("finding:", fields or _NO_FIELDS):
        node.reported.append(NodeFinding._make(map(str, coerce_values(value, *NodeFinding("warning", "", "", "")))))
    policy = node.read_field("policy", "", "")
    if policy[0] not in ("", "ready"):
        node.reported.append(NodeFinding("error", "policy", str(policy[1]) or str(policy[0]), "weave npc status"))
    return node


def build_absent_node(entry: PeerEntry, state: PeerState, last_messages: tuple[bytes, ...] = ()) -> MeshNode:
    """Build a node that is gone, or whose router is away, from its last entry."""
    return MeshNode(entry.name, entry.nickname, None, entry, state=state, last_messages=last_messages)


def list_node_links(node: MeshNode) -> Iterator[tuple[PeerName, ReportedLink, LinkStatistics]]:
    """A node's links, as that node reports them."""
    fields = node.fields or _NO_FIELDS
    for peer, link in node.links.items():
        name = format_peer_name(peer)
        reported = fields.get(f"link:{name}")
        if reported is None:
            yield peer, UNREPORTED if link.established else UNESTABLISHED, _IDLE
            continue
        rate = fields.get(f"rate:{name}")
        statistics = _IDLE if rate is None else _parse_statistics(rate[:4])
        # The address is omitted, since it differs between links and would defeat the cache.
        state = _parse_link_state((*reported[:5], "", *reported[6:9]))
        if state.health is Health.WELL and statistics.loss >= _LOSSY:
            state = state._replace(health=Health.POOR)
        yield peer, state, statistics


# Statistics are rounded to two digits, so many links of a large mesh have the same ones.
@lru_cache(maxsize=1024)
def _parse_statistics(reported: FieldValue) -> LinkStatistics:
    return LinkStatistics(*coerce_values(reported, *_IDLE))  # type: ignore[arg-type]


@lru_cache(maxsize=1024)
def _parse_link_state(reported: FieldValue) -> ReportedLink:
    link = LinkField.parse_value(reported)
    if link.state != "established":
        # The reason explains only why fastdp is not used, as on a kernel without ESP, and not why sleeve fails too.
        return UNESTABLISHED
    health = Health.POOR if link.reason else Health.WELL
    reason = link.reason or explain_translated_path(link.path, translated=link.nat == "nat")
    routing = bool(link.direct), link.direct_reason, link.nat
    return ReportedLink(health, link.path, reason, int(link.mtu), link.encryption, *routing)


def list_failed_dials(node: MeshNode, peers_by_host: Mapping[str, PeerName]) -> Iterator[tuple[PeerName, ReportedLink]]:
    """The peers of the mesh that a node fails to dial. `peers_by_host` is the result of `map_hosts_to_peers`."""
    for address, value in select_fields("call:", node.fields or _NO_FIELDS):
        peer = peers_by_host.get(strip_port(address))
        if peer is not None and peer != node.name and peer not in node.topology.links:
            reason = strip_addresses(str(coerce_values(value, "", "")[1]))
            yield peer, ReportedLink(Health.BROKEN, "none", f"no connection: {reason}")


def list_relayed_links(node: MeshNode) -> Iterator[tuple[PeerName, ReportedLink]]:
    """The links that a node expects but lacks or does not use, each with the relay that takes its place."""
    for name, value in select_fields("via:", node.fields or _NO_FIELDS):
        relay, nickname, reason, across_nat = coerce_values(value, "", "", "", 0)
        # Between some kinds of NAT a relay is the only way, so nothing is broken.
        health = Health.POOR if across_nat else Health.BROKEN
        with suppress(InvalidPeerNameError):
            if reason:
                state = ReportedLink(
                    health, "none", str(reason), nat="nat" * bool(across_nat), via=str(nickname or relay)
                )
                yield parse_peer_name(name), state


def list_missing_links(node: MeshNode, peers_by_host: Mapping[str, PeerName]) -> dict[PeerName, ReportedLink]:
    """The results of `list_failed_dials` and `list_relayed_links` together."""
    links = dict(list_failed_dials(node, peers_by_host))
    for peer, state in list_relayed_links(node):
        # Unless NAT is the cause, the error of the dial is more informative.
        links[peer] = links[peer]._replace(via=state.via) if peer in links and not state.nat else state
    return links


def strip_addresses(reason: str) -> str:
    """Remove the addresses from the error of a failed connection."""
    return _DIAL_PREFIX.sub("", reason)


def strip_port(address: str) -> str:
    """`ip:port` without the port."""
    return address.rpartition(":")[0]


def map_hosts_to_peers(entries: Iterable[PeerEntry]) -> dict[str, PeerName]:
    """The peer at each IP address, according to the links of others. Addresses with several peers are omitted."""
    peers: dict[str, PeerName | None] = {}
    for entry in entries:
        for peer, link in entry.links.items():
            host = strip_port(link.address)
            if peers.setdefault(host, peer) != peer:
                peers[host] = None
    return {host: peer for host, peer in peers.items() if peer is not None}


class MergedLink(NamedTuple):
    """A link that combines the reports of both ends."""

    one: MeshNode
    other: MeshNode
    state: ReportedLink  # the worse of the two
    statistics: LinkStatistics  # rates are as seen from `one`


def list_links(nodes: Mapping[PeerName, MeshNode]) -> list[MergedLink]:
    """List every link once, the worst first, then the busiest."""
    merged: dict[tuple[PeerName, PeerName], tuple[ReportedLink, LinkStatistics]] = {}

    def merge_link(source: PeerName, peer: PeerName, state: ReportedLink, statistics: LinkStatistics) -> None:
        if peer not in nodes or nodes[peer].is_absent:
            return
        mirrored = source > peer
        pair = (peer, source) if mirrored else (source, peer)
        if mirrored:
            statistics = statistics._replace(received=statistics.sent, sent=statistics.received)
        before = merged.get(pair)
        if before is not None:
            # Of two equally healthy states, prefer the one with more detail.
            if state is not before[0]:
                state = max(before[0], state, key=_rank_end)
            statistics = _merge_statistics(before[1], statistics)
        merged[pair] = state, statistics

    peers_by_host = map_hosts_to_peers(node.topology for node in nodes.values())
    for node in nodes.values():
        for peer, state, statistics in list_node_links(node):
            merge_link(node.name, peer, state, statistics)
        for peer, state in list_missing_links(node, peers_by_host).items():
            if peer in nodes and peer != node.name and (state.via or node.name not in nodes[peer].topology.links):
                merge_link(node.name, peer, state, LinkStatistics())
    links = [
        MergedLink(nodes[one], nodes[other], state, statistics) for (one, other), (state, statistics) in merged.items()
    ]
    links.sort(
        key=lambda link: (-link.state.health, -(link.statistics.received + link.statistics.sent), link.one.label)
    )
    return links


def _rank_end(end: ReportedLink) -> tuple[int, ...]:
    # The end that names a relay knows more than one that only fails to dial.
    return bool(end.via), end.health, bool(end.reason), bool(end.path), bool(end.direct_reason), bool(end.nat)


@lru_cache(maxsize=4096)
def _merge_statistics(one: LinkStatistics, other: LinkStatistics) -> LinkStatistics:
    """Merge the statistics of both ends. The shorter round-trip time is right, since a busy end only adds delay."""
    rtts = [statistics.round_trip for statistics in (one, other) if statistics.round_trip]
    return LinkStatistics._make(map(max, one, other, strict=True))._replace(round_trip=min(rtts, default=0.0))


class ReportedPod(NamedTuple):
    """A pod or container."""

    ident: str
    name: str  # NAMESPACE/NAME; empty outside Kubernetes
    addresses: list[str]  # without prefix length

    @property
    def label(self) -> str:
        """The name for display."""
        return self.name or self.ident[:_SHORT_ID_DIGITS]

    def is_identified_by(self, text: str) -> bool:
        """Whether the text is an address of the pod, its NAMESPACE/NAME, or a prefix of its container ID."""
        is_id = self.ident.startswith(text) and len(text) >= min(_MIN_ID_DIGITS, len(self.ident))
        return is_id or text in self.addresses or self.name == text[:MAX_POD_NAME] != ""

    def has_short_name(self, text: str) -> bool:
        """Whether the text is the pod's name without its namespace."""
        return self.name == f"{self.name.partition('/')[0]}/{text}"[:MAX_POD_NAME]


def list_reported_pods(node: MeshNode) -> Iterator[ReportedPod]:
    """Yield the pods and containers of a node."""
    fields = node.fields or {}
    for ident, cidrs in select_fields("pod:", fields):
        addresses = [str(cidr).partition("/")[0] for cidr in cidrs]
        names = (value[0] for address in addresses if (value := fields.get(f"called:{address}")))
        yield ReportedPod(ident, str(next(names, "")), addresses)
