"""Collects this node's state for the other nodes (channel `view`): a map of parts, each a list of values.

`about` version, kernel, start; `space` range, addresses owned and used, state; `policy` state, text; `link:PEER` state,
data path, reason why no better one is used, MTU, encryption, address; `rate:PEER` round-trip time in s, lost segments
in 1/1000, octets a second received and sent; `call:ADDRESS` state, and the reason why this target is not connected;
`pod:IDENT` addresses; `exposed` the host's own addresses; `called:ADDRESS` the pod's name; `finding:ID` severity,
check, text, remedy, time.
"""

import hashlib
import math
import os
import re
import struct
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_interface
from typing import Any, NamedTuple

from fastdp.datapath import FastDataPath
from fastdp.per_peer import DirectDataPath
from mesh.base.names import PeerName, format_peer_name, parse_peer_name
from mesh.session.connection import Connection
from mesh.tcp import MeshService
from sleeve.datapath import SleeveDataPath
from weave_py import __version__
from weave_py.daemon.components.ipam_dns import Services
from weave_py.daemon.monitor.policy import Policy
from weave_py.ipam.inet6 import Families
from weave_py.ipam.interfaces import Cidr
from weave_py.monitor.entries import NO_FIGURES
from weave_py.monitor.wire import Parts, Value, fitting

# struct tcp_info of linux/tcp.h: rtt and min_rtt in microseconds, total_retrans, data_segs_out.
_TRIP, _RETRANSMITTED, _LEAST_TRIP, _SEGMENTS = 68, 100, 148, 156
# Loss is measured over at least this many segments and seconds.
_ENOUGH_SEGMENTS, _LOSS_S = 20, 60.0
# Figures that differ by a smaller factor count as unchanged.
_STEP = 1.5
_QUIET_BYTES_S = 2000.0
_QUICK_S = 0.0005
# The number of links that all nodes together report, and the least number of one node. In larger meshes a node reports
# its most important links.
_LINKS_OF_ALL, _LEAST_LINKS = 150_000, 32
_MAX_PODS = 2000
_MAX_FINDINGS_PER_CHECK = 5
_SPI = re.compile(r"association [0-9a-f]{8}\b")


class Source(NamedTuple):
    """The parts of the running router that are read."""

    service: MeshService
    sleeve: SleeveDataPath
    fast: FastDataPath | DirectDataPath | None
    services: Services
    findings: Callable[[], list[Any]]
    bridge: str
    policy: Policy


@dataclass(slots=True)
class _Count:
    """A link's counters at one time: octets of frames, and segments of its TCP connection."""

    at: float
    octets_in: int
    octets_out: int
    retransmitted: int = 0
    segments: int = 0


class Collector:
    """Reads the router's parts, and remembers earlier counters to compute rates.

    `started` in seconds since the epoch.
    """

    def __init__(self, source: Source, started: float) -> None:
        self._source = source
        self.started = started
        self._about: Value = (__version__, os.uname().release, round(started), os.uname().machine)
        self._counts: dict[PeerName, _Count] = {}
        # For each link the counters from which loss is computed now, and the ones for later.
        self._segments: dict[PeerName, tuple[_Count, _Count]] = {}
        self._figures: dict[PeerName, Value] = {}
        # Unreachable owners of addresses, by nickname.
        self.unreachable: dict[PeerName, str] = {}
        # All links, by the names of their parts; those that are reported, with their figures; what both follow from.
        self.links: Parts = {}
        self._told: dict[str, Value] = {}
        self._causes: object = None
        # Round-trip times in seconds, as measured by echoes.
        self.round_trips: dict[PeerName, float] = {}

    def parts(self, now: float, *, measure: bool) -> Parts:
        """All current parts; `now` in seconds since the epoch. Without `measure`, links keep their last figures."""
        found: dict[str, Value] = {"about": self._about}
        if self._source.policy.state is not None:
            found["policy"] = self._source.policy.state
        found |= self._links(now, measure=measure)
        found |= self._addresses()
        for finding in _first_of_each_check(self._source.findings()):
            text = (finding["Severity"], finding["Check"], fitting(finding["What"]), fitting(finding["Remedy"]))
            found[f"finding:{short_hash(finding['Check'] + finding['What'])}"] = (*text, finding["Since"])
        return found

    def _links(self, now: float, *, measure: bool) -> dict[str, Value]:
        router = self._source.service.router
        sleeve, fast = self._source.sleeve, self._source.fast
        if measure:
            self._measure(now)
        limit = max(_LEAST_LINKS, _LINKS_OF_ALL // max(1, len(router.topology)))
        troubles = [] if fast is None else [link.reason for link in fast.links()]
        causes = router.topology.ourself.version, sleeve.changes, troubles, limit
        if measure or causes != self._causes:
            self._causes = causes
            ciphers = {link.peer: link.channel.cipher for link in sleeve.links()}
            self._select({peer: _link(one, ciphers.get(peer)) for peer, one in router.connections.items()}, limit)
        found = dict(self._told)
        for target in router.maker.rows(lambda when: ""):
            if target.state in ("failed", "retrying"):
                reason = target.info.rpartition(", retry: ")[0] if target.state == "failed" else target.info
                # A running attempt to connect is not reported.
                found[f"call:{target.address}"] = ("failed", fitting(reason))
        return found

    def _select(self, links: Mapping[PeerName, Value], limit: int) -> None:
        """Choose the links that this node reports."""
        rows: list[tuple[float, str, Value, Value]] = []
        for peer, link in links.items():
            figures = self._figures.get(peer, NO_FIGURES)
            rows.append((_weight(link, figures), format_peer_name(peer), link, figures))
        rows.sort(key=lambda row: (-row[0], row[1]))
        self.links = {f"link:{name}": link for _, name, link, _ in rows}
        self._told = {}
        for _, name, link, figures in rows[:limit]:
            self._told[f"link:{name}"] = link
            if any(figures):
                self._told[f"rate:{name}"] = figures

    def _measure(self, now: float) -> None:
        """Update the figures of all links."""
        connections, carried = self._source.service.router.connections, self._carried()
        self._figures = {
            peer: steady(self._figures.get(peer), self._rate(peer, connection, carried.get(peer, {}), now))
            for peer, connection in connections.items()
        }
        for held in (self._counts, self._segments, self.round_trips):
            for peer in held.keys() - connections.keys():
                del held[peer]

    def _carried(self) -> dict[PeerName, Mapping[str, int]]:
        counts = {link.peer: link.counts for link in self._source.sleeve.links()}
        for link in () if self._source.fast is None else self._source.fast.links():
            counts[link.peer] = Counter(counts.get(link.peer, {})) + link.traffic()
        return counts

    def _rate(self, peer: PeerName, connection: Connection, carried: Mapping[str, int], now: float) -> Value:
        count = _Count(now, carried.get("bytes-in", 0), carried.get("bytes-out", 0))
        # What a new link sends to find its path MTU is no traffic.
        before = self._counts.get(peer, count)
        if connection.established:
            self._counts[peer] = count
        elapsed = now - before.at
        octets = count.octets_in - before.octets_in, count.octets_out - before.octets_out
        rates = [max(0, number) / elapsed if elapsed > 0 else 0.0 for number in octets]
        info = self._source.service.tcp_info(connection)
        if len(info) < _SEGMENTS + 4:
            return (_rounded(self.round_trips.get(peer, 0.0)), 0, *map(_rounded, rates))
        trip, retransmitted, least, segments = (
            int(struct.unpack_from("=I", info, place)[0]) for place in (_TRIP, _RETRANSMITTED, _LEAST_TRIP, _SEGMENTS)
        )
        # Busy routers delay an echo, and late acknowledgements the kernel's figure, so the shorter one is right. For a
        # peer without echoes, use the kernel's shortest one.
        trip = trip if peer in self.round_trips else least
        round_trip = min(self.round_trips.get(peer, math.inf), trip / 1e6)
        loss = self._loss(peer, _Count(now, 0, 0, retransmitted, segments))
        return (_rounded(round_trip), loss, *map(_rounded, rates))

    def _loss(self, peer: PeerName, count: _Count) -> int:
        """Repeated segments of the control connection, per thousand."""
        base, recent = self._segments.get(peer, (count, count))
        if count.segments < recent.segments:
            # This is a new connection.
            base = recent = count
        if count.at - recent.at >= _LOSS_S:
            base, recent = recent, count
        self._segments[peer] = base, recent
        sent, again = count.segments - base.segments, count.retransmitted - base.retransmitted
        # The kernel repeats a last segment early, so a single one is no loss.
        return min(1000, 1000 * again // sent) if sent >= _ENOUGH_SEGMENTS and again > 1 else 0

    def _addresses(self) -> dict[str, Value]:
        ipam = self._source.services.ipam
        if ipam is None:
            return {}
        report = ipam.report()
        ourself = format_peer_name(self._source.service.router.ourself)
        owned = sum(entry["Size"] for entry in report["Entries"] or () if entry["Peer"] == ourself)
        self.unreachable = {
            parse_peer_name(entry["Peer"]): entry["Nickname"]
            for entry in report["Entries"] or ()
            if entry["Size"] and not entry["IsKnownPeer"]
        }
        problems = " · ".join([*(report["Disputes"] or ()), *(row["Reason"] for row in report["Waiting"] or ())])
        found: dict[str, Value] = {"space": (report["Range"], owned, report["ActiveIPs"], fitting(problems))}
        families, called = self._source.services.families(), self._source.policy.pods
        for ident, held in list(ipam.owned().items())[:_MAX_PODS]:
            if held.cidrs and len(ident) <= 80:
                key = f"pod:{ident}" if held.is_container else "exposed"
                found[key] = tuple(each for cidr in held.cidrs[:4] for each in _interfaces(families, cidr))
                for address in (str(each).partition("/")[0] for each in found[key]):
                    if name := called.get(address):
                        found[f"called:{address}"] = (fitting(name),)
        return found


def _first_of_each_check(findings: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """The findings to report. A fault of the mesh can give every node one about every other: N³ for all to read."""
    counts: Counter[str] = Counter()
    for finding in findings:
        check = finding["Check"]
        counts[check] += 1
        if counts[check] <= _MAX_FINDINGS_PER_CHECK:
            yield finding
        elif counts[check] == _MAX_FINDINGS_PER_CHECK + 1:
            yield {**finding, "What": "there are more findings", "Remedy": "run 'weave doctor' on this node"}


@lru_cache(maxsize=2 * _MAX_PODS)
def _interfaces(families: Families, cidr: Cidr) -> tuple[str, ...]:
    """What a container has for an address of the ring, in the order of its families."""
    return tuple(map(str, families.interfaces(ip_interface(str(cidr)))))


def _link(connection: Connection, cipher: str | None) -> Value:
    attrs = connection.overlay.attrs() if connection.overlay is not None else {}
    path = str(attrs.get("name", "none"))
    encryption = ""
    if connection.encrypted_overlay:
        encryption = "IPsec" if path == "fastdp" else cipher or "encrypted"
    state = "established" if connection.established else "pending"
    return state, path, _shared(str(attrs.get("reason", ""))), attrs.get("mtu", 0), encryption, connection.address


@lru_cache(maxsize=256)
def _shared(reason: str) -> str:
    """A reason without the number of an IPsec association.

    That means nothing to other nodes, and would make every reason different.
    """
    return fitting(_SPI.sub("association", reason))


def _weight(link: Value, figures: Value) -> float:
    """The importance of a link, for nodes that report only some of their links."""
    trouble = (link[0] != "established") * 4 + bool(link[2]) * 2 + bool(figures[1])
    octets = sum(rate for rate in figures[2:] if isinstance(rate, int | float))
    return trouble * 100 + math.log1p(octets)


def _rounded(number: float) -> float:
    """Rounded to two significant digits."""
    return float(f"{number:.2g}")


def steady(before: Value | None, figures: Value) -> Value:
    """A link's figures. Almost unchanged ones keep their old value, so that noise causes no messages."""
    new = [_calm(figures[0], _QUICK_S), figures[1], *(_calm(rate, _QUIET_BYTES_S) for rate in figures[2:])]
    if before is None:
        return tuple(new)
    return tuple(old if _alike(old, one) else one for old, one in zip(before, new, strict=True))


def _calm(figure: Any, quiet: float) -> float:
    """Zero for figures that are too small to matter. A measured round-trip time is never zero."""
    if figure >= quiet:
        return float(figure)
    return quiet if quiet < 1 and figure else 0.0


def _alike(one: Any, other: Any) -> bool:
    return bool(one == other or (one and other and 1 / _STEP < one / other < _STEP))


def short_hash(text: str) -> str:
    """A short hash that makes the names of parts different."""
    return hashlib.blake2b(text.encode("utf-8", "replace"), digest_size=6).hexdigest()
