"""Encodes the mesh for a browser that follows it: first everything, then the nodes that changed.

Properties that many links have in common are sent once, as a *way*. Then a node's links are strings with one character
for each other node, in the order of their numbers: one string with the way, and others with figures on a logarithmic
scale. 300 nodes with 45,000 links fit in 300 KB. `static/live.js` decodes it. Pure functions.
"""

import math
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from mesh.base.names import PeerName, format_peer_name
from weave_py.monitor.entries import under
from weave_py.monitor.mesh import Figures, Node, Way, addresses, failed_calls, links_of

# Characters start at "#". They leave out the backslash, which JSON would escape, and continue far above it.
_FIRST, _COMMON, _FURTHER = 35, 57, 256
_NO_LINK = " "
# Every way is remembered for the life of a feed, and a node can report ever new ones.
_MAX_WAYS = 10_000
# Unit and factor of a step: round-trip time in s, lost segments per thousand, octets a second.
SCALES = ((1e-5, 1.3), (1.0, 1.14), (1000.0, 1.35), (1000.0, 1.35))


def character(number: int) -> str:
    """The character for a number."""
    return chr(_FIRST + number if number < _COMMON else _FURTHER + number - _COMMON)


def level(figure: float, unit: float, factor: float) -> int:
    """The step of a figure on the logarithmic scale; 0 for none."""
    return 0 if figure <= 0 else max(1, min(_COMMON - 1, 1 + round(math.log(figure / unit, factor))))


@lru_cache(maxsize=4096)
def _steps(told: Figures) -> tuple[str, ...]:
    return tuple(character(level(figure, *scale)) for figure, scale in zip(told, SCALES, strict=True))


class Feed:
    """Remembers what one browser has received. `ourself` is this node."""

    def __init__(self, ourself: PeerName) -> None:
        self._ourself = ourself
        self._numbers: dict[PeerName, int] = {}
        self._ways: dict[Way, int] = {}
        self._sent: dict[PeerName, object] = {}
        self._ring: object = None
        self._begun = False

    @property
    def is_full(self) -> bool:
        """Whether the browser should continue with a new feed."""
        return len(self._ways) > _MAX_WAYS

    def update(self, nodes: Mapping[PeerName, Node], ring: Any, now: float) -> dict[str, Any] | None:
        """The changes since the last call, or None. `ring`: the owners of addresses, always sent completely."""
        gone = [name for name in self._sent if name not in nodes]
        for name in gone:
            del self._sent[name]
        for name in sorted(nodes, key=lambda name: (nodes[name].label, name)):
            self._numbers.setdefault(name, len(self._numbers))
        known = len(self._ways)
        changed = [node for node in nodes.values() if self._sent.get(node.name) != (node.topology, node.mark)]
        # Looks at every link, so only where somebody calls in vain.
        vain = any(key.startswith("call:") for node in changed for key in node.parts or ())
        at = addresses(node.topology for node in nodes.values()) if vain else {}
        rows = [self._row(node, at) for node in changed]
        for node in changed:
            self._sent[node.name] = (node.topology, node.mark)
        news: dict[str, Any] = {} if self._begun else {"self": format_peer_name(self._ourself)}
        self._begun = True
        if rows:
            news["nodes"] = rows
        if gone:
            news["gone"] = [self._numbers[name] for name in gone]
        if len(self._ways) > known:
            news["ways"] = [list(way) for way in list(self._ways)[known:]]
        if ring != self._ring:
            self._ring = news["ring"] = ring
        return {"now": round(now, 1), **news} if news else None

    def _row(self, node: Node, at: Mapping[str, PeerName]) -> dict[str, Any]:
        ways = [_NO_LINK] * len(self._numbers)
        figures: list[list[str]] = [[character(0)] * len(ways) for _ in SCALES]
        for peer, way, told in links_of(node):
            self._set(ways, figures, peer, way, told)
        for peer, way in failed_calls(node, at):
            self._set(ways, figures, peer, way, Figures())
        row: dict[str, Any] = {
            "i": self._numbers[node.name],
            "name": format_peer_name(node.name),
            "nick": node.nickname,
            "tells": node.parts is not None,
            "health": int(node.health),
            "gone": node.gone,
            "problems": [list(problem) for problem in node.problems],
            "about": node.part("about", "", "", 0, ""),
            "space": node.part("space", "", 0, 0, ""),
            "policy": node.part("policy", "")[0],
            "ahead": round(node.ahead, 2),
            "pods": sum(1 for _ in under("pod:", node.parts or {})),
            "ways": "".join(ways),
        }
        for name, column in zip(("trip", "loss", "in", "out"), figures, strict=True):
            text = "".join(column)
            if text.strip(character(0)):
                row[name] = text
        return row

    def _set(self, ways: list[str], figures: list[list[str]], peer: PeerName, way: Way, told: Figures) -> None:
        place = self._numbers.get(peer)
        if place is None:
            return
        ways[place] = character(self._ways.setdefault(way, len(self._ways)))
        if any(told):
            for column, step in zip(figures, _steps(told), strict=True):
                column[place] = step
