"""All nodes and links with their problems, derived from the topology and from what nodes report. Pure functions.

The topology contains all nodes; only routers of this project report more. Peers may send anything: a part that does not
have the right form is ignored.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple

from mesh.base.names import PeerName, format_peer_name
from mesh.topology.peers import Entry
from weave_py.monitor.entries import under
from weave_py.monitor.wire import Parts, Value

_LOSSY = 10
# The address is left out, since the link has it already.
_DIALLED = re.compile(r"^dial tcp \S+: (connect: )?")
_NOTHING: Parts = {}


class Health(IntEnum):
    """The state of a link or node; higher is worse."""

    WELL = 0
    # Carries frames, but not in the best way.
    POOR = 1
    BROKEN = 2


class Way(NamedTuple):
    """The properties of a link as one end reports them, which many links have in common.

    `reason` tells why there is no better path, or no path.
    """

    health: Health
    path: str
    reason: str = ""
    mtu: int = 0
    encryption: str = ""


class Figures(NamedTuple):
    """Round-trip time in seconds, lost segments per thousand, octets a second received and sent.

    0: too small or unknown.
    """

    round_trip: float = 0.0
    loss: int = 0
    received: float = 0.0
    sent: float = 0.0


UNTOLD = Way(Health.WELL, "")
UNESTABLISHED = Way(Health.BROKEN, "none", "connected, but no data path works yet")


_QUIET = Figures()


class Problem(NamedTuple):
    """A problem of a node."""

    severity: str
    check: str
    what: str
    remedy: str
    since: str = ""


@dataclass(slots=True)
class Node:
    """One node. `parts` is None for a router that does not use the channel, such as Weave Net's.

    `mark` changes whenever the parts change. `ahead` is how many seconds the node's clock is ahead. `gone`: the node
    owns addresses, but is unreachable.
    """

    name: PeerName
    nickname: str
    parts: Parts | None
    topology: Entry
    mark: tuple[int, int] = (0, 0)
    ahead: float = 0.0
    problems: list[Problem] = field(default_factory=list)
    gone: bool = False

    @property
    def label(self) -> str:
        """The name for display."""
        return self.nickname or format_peer_name(self.name)

    def part(self, key: str, *like: str | int | float) -> tuple[str | int | float, ...]:
        """A part's values, each with the type of its default."""
        return shaped((self.parts or _NOTHING).get(key), *like)

    @property
    def health(self) -> Health:
        """The state of the node itself, without its links."""
        if any(problem.severity == "error" for problem in self.problems):
            return Health.BROKEN
        return Health.POOR if self.problems else Health.WELL


def shaped(value: Value | None, *like: str | int | float) -> tuple[str | int | float, ...]:
    """Values with the types of their defaults. A missing value, or one of another type, becomes the default."""
    found = []
    for place, default in enumerate(like):
        item = value[place] if value is not None and place < len(value) else None
        right = isinstance(item, str) if isinstance(default, str) else isinstance(item, int | float)
        found.append(item if right and item is not None and not isinstance(item, bool) else default)
    return tuple(found)


def node_of(entry: Entry, parts: Parts | None, mark: tuple[int, int] = (0, 0), ahead: float = 0.0) -> Node:
    """A node from its entry in the topology and its reported parts."""
    node = Node(entry.name, entry.nickname, parts, entry, mark, ahead)
    for _, value in under("finding:", parts or _NOTHING):
        severity, check, what, remedy, since = map(str, shaped(value, "warning", "", "", "", ""))
        node.problems.append(Problem(severity, check, what, remedy, since))
    policy = node.part("policy", "", "")
    if policy[0] not in ("", "ready"):
        node.problems.append(Problem("error", "policy", str(policy[1]) or str(policy[0]), "weave npc status"))
    return node


def gone_node(entry: Entry) -> Node:
    """A node that left the mesh and still owns addresses. It has no entry in the topology, so one is created."""
    node = Node(entry.name, entry.nickname, None, entry, gone=True)
    remedy = f"start it again; if it is gone for good: weave rmpeer {format_peer_name(entry.name)}"
    node.problems.append(Problem("error", "mesh", "cannot be reached", remedy))
    return node


def links_of(node: Node) -> Iterator[tuple[PeerName, Way, Figures]]:
    """A node's links, as that node sees them."""
    parts = node.parts or _NOTHING
    for peer, link in node.topology.links.items():
        name = format_peer_name(peer)
        told = parts.get(f"link:{name}")
        if told is None:
            yield peer, UNTOLD if link.established else UNESTABLISHED, _QUIET
            continue
        rate = parts.get(f"rate:{name}")
        figures = _QUIET if rate is None else _figures(rate[:4])
        # Without the address, which differs between links.
        way = _way(told[:5])
        if way.health is Health.WELL and figures.loss >= _LOSSY:
            way = way._replace(health=Health.POOR)
        yield peer, way, figures


# Figures have two digits, so that many links of a large mesh have the same ones.
@lru_cache(maxsize=1024)
def _figures(told: Value) -> Figures:
    return Figures(*shaped(told, *_QUIET))  # type: ignore[arg-type]


@lru_cache(maxsize=1024)
def _way(told: Value) -> Way:
    state, path, reason, mtu, encryption = shaped(told, "", "", "", 0, "")
    if state != "established":
        return Way(Health.BROKEN, "none", str(reason) or UNESTABLISHED.reason)
    return Way(Health.POOR if reason else Health.WELL, str(path), str(reason), int(mtu), str(encryption))


def failed_calls(node: Node, at: Mapping[str, PeerName]) -> Iterator[tuple[PeerName, Way]]:
    """Peers of the mesh that a node cannot connect to. `at` returns the peer at an address (without port)."""
    for address, value in under("call:", node.parts or _NOTHING):
        peer = at.get(host_of(address))
        if peer is not None and peer != node.name and peer not in node.topology.links:
            reason = without_addresses(str(shaped(value, "", "")[1]))
            yield peer, Way(Health.BROKEN, "none", f"no connection: {reason}")


def without_addresses(reason: str) -> str:
    """The reason why a connection failed, without addresses."""
    return _DIALLED.sub("", reason)


def host_of(address: str) -> str:
    """`ip:port` without the port."""
    return address.rpartition(":")[0]


def addresses(entries: Iterable[Entry]) -> dict[str, PeerName]:
    """The peer at each address, according to the connections of others. Addresses with several peers are left out."""
    found: dict[str, PeerName | None] = {}
    for entry in entries:
        for peer, link in entry.links.items():
            host = host_of(link.address)
            if found.setdefault(host, peer) != peer:
                found[host] = None
    return {host: peer for host, peer in found.items() if peer is not None}


class Link(NamedTuple):
    """A link with the views of both ends: `way` is the worse one. Rates are those of `one`."""

    one: Node
    other: Node
    way: Way
    figures: Figures


def all_links(nodes: Mapping[PeerName, Node]) -> list[Link]:
    """Every link once, the worst first, then the busiest."""
    found: dict[tuple[PeerName, PeerName], tuple[Way, Figures]] = {}

    def add(source: PeerName, peer: PeerName, way: Way, figures: Figures) -> None:
        if peer not in nodes:
            return
        mirrored = source > peer
        pair = (peer, source) if mirrored else (source, peer)
        if mirrored:
            figures = figures._replace(received=figures.sent, sent=figures.received)
        before = found.get(pair)
        if before is not None:
            # A reported way tells more than an unknown one.
            if way is not before[0]:
                way = max(before[0], way, key=lambda one: (one.health, bool(one.reason), bool(one.path)))
            figures = _joined(before[1], figures)
        found[pair] = way, figures

    at = addresses(node.topology for node in nodes.values())
    for node in nodes.values():
        for peer, way, figures in links_of(node):
            add(node.name, peer, way, figures)
        for peer, way in failed_calls(node, at):
            if peer in nodes and node.name not in nodes[peer].topology.links:
                add(node.name, peer, way, Figures())
    links = [Link(nodes[one], nodes[other], way, figures) for (one, other), (way, figures) in found.items()]
    links.sort(key=lambda link: (-link.way.health, -(link.figures.received + link.figures.sent), link.one.label))
    return links


@lru_cache(maxsize=4096)
def _joined(one: Figures, other: Figures) -> Figures:
    """Combine the views of both ends. The shorter round-trip time is right, since a busy end only adds to it."""
    trips = [figures.round_trip for figures in (one, other) if figures.round_trip]
    return Figures(
        min(trips, default=0.0),
        max(one.loss, other.loss),
        max(one.received, other.received),
        max(one.sent, other.sent),
    )
