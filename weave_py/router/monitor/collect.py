"""Collects this node's state for the mesh monitor: a map of fields, each a list of values.

about           version, kernel, start time, machine
space           the IPAM range, addresses owned, addresses in use, problems
policy          state, problems, repairs
sparse          1: this node opens links on demand, and reports only those that it lists
link:PEER       see `weave_py.router.monitor.mesh.LinkField`
via:PEER        the relay of frames to this peer, its nickname, why there is no direct link, whether NAT is the cause
stalled:PEER    1: the link answers neither UDP nor TCP
nat             whether this host is behind NAT, its public address, the kind of mapping
relay           1: this node marks flooded unicast, so others may choose it as their relay
rate:PEER       round-trip time in seconds, lost probes or segments per thousand, bytes a second received and sent
call:ADDRESS    state, and the reason why this target is not connected
pod:IDENT       the pod's addresses; `exposed` has the host's addresses
called:ADDRESS  the pod's NAMESPACE/NAME
finding:ID      severity, check, text, remedy, time, code, and for one about peers its `Fault` and their names

Times are Unix seconds. `via` and `stalled` list at most 64 peers, and `via` only those with a reason or a preferred
relay. The fourth value of `policy` is the version of the query `flows`. Each check has at most five findings, and a
sixth that indicates more. `link` has the state, the data path, why no better one is used, the MTU, the encryption, an
unused text, 1 or 0 for direct routing, why that is not used, and `punched` or `nat` for a link through NAT.
"""

import hashlib
import math
import os
import re
import struct
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from ipaddress import ip_interface
from typing import TYPE_CHECKING, NamedTuple

from fastdp.codec import DEFAULT_MTU
from mesh.base.names import PeerName, format_peer_name, parse_peer_name
from mesh.failover.status import LOSSY
from mesh.overlay.interfaces import LinkTraffic
from mesh.overlay.peer_paths import list_peer_paths, list_stalled_neighbours
from mesh.report import LinkStatus, describe_link
from mesh.tcp import MeshService
from weave_py import __version__
from weave_py.router.bridge.ports.pod_names import read_port_names
from weave_py.router.bridge.ports.pod_port import replace_container_ids
from weave_py.router.containers.leases import PodNameCache, group_leases
from weave_py.router.links.problems.failures import NO_ANSWER, classify_failure
from weave_py.router.monitor.mesh import OwnedRange
from weave_py.router.monitor.policy import PolicyPoller
from weave_py.router.monitor.silence import format_stalled_key
from weave_py.router.monitor.store import NO_STATISTICS
from weave_py.router.monitor.wire import Fields, FieldValue, truncate_text
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.interfaces import Cidr
from weave_py.shared.runtime.finding import find_needed_owners

if TYPE_CHECKING:
    from dns.service import NameService
    from weave_py.router.links.datapaths.assembly import DataPaths
    from weave_py.shared.ipam.service import Ipam
    from weave_py.shared.runtime.report_types import FindingReport

# Packet loss is averaged over at least this time.
_LOSS_WINDOW_S = 60.0
# From struct tcp_info of linux/tcp.h: rtt, total_retrans, min_rtt and data_segs_out. Times are in microseconds.
_TCP_INFO = struct.Struct("=68xI28xI44xI4xI")
# Loss is reported only if at least this many segments were sent.
_MIN_SEGMENTS = 20
# Statistics that change by a smaller factor count as unchanged.
_HYSTERESIS = 1.5
# A rate whose mean over this time differs by this factor has changed too, since that is no noise.
_RATE_WINDOW_S, _RATE_TOLERANCE = 10.0, 1.1
# Lower rates are reported as zero, and shorter round-trip times as this minimum.
_MIN_BYTES_PER_S, _MIN_RTT_S = 2000.0, 0.0005
_MAX_PODS, _MAX_POD_ADDRESSES, _MAX_ID_LENGTH = 2000, 4, 80
MAX_FINDINGS_PER_CHECK = 5
_MAX_RELAYED = _MAX_STALLED = 64
# This many peer names fit into a field's text.
_MAX_NAMED_PEERS = 22
_Statistics = tuple[float, ...]
_parse_owner = lru_cache(maxsize=4096)(parse_peer_name)
_SPI = re.compile(r"association [0-9a-f]{8}\b")


class MonitorSources(NamedTuple):
    """The parts of the running router that the monitor reads."""

    service: MeshService
    datapaths: DataPaths
    ipam: Ipam | None
    names: NameService | None
    families: Callable[[], Families]
    findings: Callable[[], list[FindingReport]]
    bridge: str
    policy: PolicyPoller
    on_kubernetes: bool = False
    # Called after a change of the links or the absent peers, with whether any of them may be a fault.
    on_links_changed: Callable[[bool], None] = lambda is_faulty: None


@dataclass(slots=True, eq=False, repr=False)
class _Sample:
    """A link's counters at one time: the bytes of its frames, and the segments of its TCP connection."""

    at: float
    bytes_in: int
    bytes_out: int
    retransmitted: int = 0
    segments: int = 0


class StateCollector:
    """Reads the router's state, and keeps earlier counters to compute rates. `started` is a Unix time."""

    def __init__(self, sources: MonitorSources, started: float) -> None:
        self._sources = sources
        self.started = started
        self._about: FieldValue = (__version__, os.uname().release, round(started), os.uname().machine)
        self._samples: dict[PeerName, _Sample] = {}
        # For each link, the sample from which its mean rates are computed.
        self._windows: dict[PeerName, _Sample] = {}
        # For each link, the sample from which loss is computed now, and the one that will replace it.
        self._segments: dict[PeerName, tuple[_Sample, _Sample]] = {}
        self._statistics: dict[PeerName, _Statistics] = {}
        # The nicknames of the peers that own addresses.
        self.owners: dict[PeerName, str] = {}
        self.needed_owners: set[str] = set()
        self.ranges: list[OwnedRange] = []
        # The fields of all links, the same as they are reported, and the inputs that both were computed from.
        self.links: Fields = {}
        self._reported: dict[str, FieldValue] = {}
        self._inputs: object = None
        # The neighbours whose links are not well, and the failed dials, relays and stalled links by key.
        self.poor_links: set[PeerName] = set()
        self.failures: Fields = {}
        # The fields of relayed peers, and the inputs that they were computed from.
        self._relays: dict[str, FieldValue] = {}
        self._relay_inputs: object = None
        # Round-trip times in seconds, as measured by echoes.
        self.round_trips: dict[PeerName, float] = {}
        self._pod_names = PodNameCache(partial(read_port_names, sources.bridge))

    def describe_encryption(self) -> str:
        """Return `enabled`, `disabled`, or `optional` while unencrypted connections are accepted too."""
        router = self._sources.service.router
        if not router.passwords or router.config.trusts_all:
            return "disabled"
        return "optional" if router.accepts_unencrypted() else "enabled"

    async def read_pod_names(self, now: float) -> None:
        """Find the names of new pods, for the next `collect_fields`."""
        if (ipam := self._sources.ipam) is not None:
            await self._pod_names.update_names(group_leases(ipam.owned())[1], now)

    def collect_fields(self, now: float, *, measure: bool) -> Fields:
        """All current fields at the Unix time `now`. Without `measure`, links keep their last statistics."""
        fields: dict[str, FieldValue] = {"about": self._about, "relay": (1,)}
        nat = self._sources.service.router.nat.status()
        if nat.public_hosts:
            fields["nat"] = (int(bool(nat.behind_nat)), nat.public_hosts[0], nat.mapping.value)
        if self._sources.service.router.density.is_sparse:
            fields["sparse"] = (1,)
        if self._sources.policy.state is not None:
            fields["policy"] = self._sources.policy.state
        fields |= self._collect_links(now, measure=measure)
        fields |= self._collect_addresses()
        return {**fields, **self.collect_findings()}

    def collect_findings(self) -> Fields:
        """The fields of this node's findings."""
        fields: dict[str, FieldValue] = {}
        for finding in _cap_findings(self._sources.findings()):
            check, what, peers = finding["Check"], finding["What"], sorted(finding.get("Peers", ()))
            # The values in the text of a finding about peers keep changing, which is no new event.
            key = f"{finding['Code']} {peers}" if peers else check + what
            digest = hashlib.blake2b(key.encode("utf-8", "replace"), digest_size=6).hexdigest()
            texts = truncate_text(what), truncate_text(finding["Remedy"]), finding["Since"], finding["Code"]
            fault = finding.get("Fault", ""), truncate_text(" ".join(peers[:_MAX_NAMED_PEERS]))
            fields[f"finding:{digest}"] = (finding["Severity"], check, *texts, *fault)
        return fields

    def _collect_links(self, now: float, *, measure: bool) -> dict[str, FieldValue]:
        router, datapaths = self._sources.service.router, self._sources.datapaths
        revisions = datapaths.revision, router.failover.revision, router.nat.revision, router.listing.revision
        inputs = router.topology.ourself.version, revisions
        if measure or inputs != self._inputs:
            self._inputs = inputs
            links = {peer: describe_link(router, connection) for peer, connection in router.neighbours.items()}
            if measure:
                self._measure_links(links, now)
            self._encode_links(links)
            self._relay_inputs = None
        fields: dict[str, FieldValue] = {}
        for target in router.connection_maker.status_rows(lambda when: ""):
            if target.state in ("failed", "retrying"):
                # An attempt that is in progress is not reported.
                fields[f"call:{target.address}"] = ("failed", truncate_text(classify_failure(target.info).error))
        if (router.routes.unicast, fields) != self._relay_inputs:
            self._relay_inputs, self._relays = (router.routes.unicast, fields), self._collect_relays()
        stalled = list_stalled_neighbours(router)
        # The retransmissions of an outage would show the link as lossy for minutes after its end.
        for peer in stalled:
            self._segments.pop(peer, None)
        stalled_fields: Fields = {format_stalled_key(peer): (1,) for peer in stalled[:_MAX_STALLED]}
        # The errors of a dead host alternate, which must not keep the doctor busy.
        dials = {key: (classify_failure(str(value[1])).type in NO_ANSWER,) for key, value in fields.items()}
        self.failures = {**dials, **self._relays, **stalled_fields}
        return {**self._reported, **fields, **self._relays, **stalled_fields}

    def _collect_relays(self) -> dict[str, FieldValue]:
        """The peers whose relay has a reason that the topology does not show."""
        router = self._sources.service.router
        if len(router.routes.unicast) == len(router.routes.list_neighbours(router.ourself)) + 1:
            return {}
        # In a sparse mesh, a preferred relay carries only the first frames.
        is_full = not router.density.is_sparse
        paths = [path for path in list_peer_paths(router) if path.reason or (path.instead_of and is_full)]
        fields: dict[str, FieldValue] = {}
        for path in sorted(paths, key=lambda path: not path.reason):
            if path.via is not None and len(fields) < _MAX_RELAYED:
                relay = format_peer_name(path.via), truncate_text(router.nickname(path.via))
                fields[f"via:{format_peer_name(path.peer)}"] = *relay, truncate_text(path.reason), int(path.across_nat)
        return fields

    def _encode_links(self, links: Mapping[PeerName, LinkStatus]) -> None:
        self.poor_links = {peer for peer, link in links.items() if _is_suspect(link)}
        encoded, self._reported = {}, {}
        for peer, link in links.items():
            name = format_peer_name(peer)
            value = encoded[f"link:{name}"] = _encode_link(link, self._sources.datapaths.find_cipher(peer))
            # The topology has the address. Without it most links are equal, and receivers store them once.
            self._reported[f"link:{name}"] = (*value[:5], "", *value[6:])
            if any(statistics := self._statistics.get(peer, NO_STATISTICS)):
                self._reported[f"rate:{name}"] = statistics
        self.links = encoded

    def _measure_links(self, links: Mapping[PeerName, LinkStatus], now: float) -> None:
        """Update the statistics of all links."""
        traffic = self._sources.datapaths.read_traffic()
        for peer, link in links.items():
            before = self._statistics.get(peer)
            after = _apply_hysteresis(before, self._measure_link(peer, link, traffic.get(peer), now))
            self._statistics[peer] = self._correct_rates(peer, before or after, after)
        for by_peer in (self._statistics, self._samples, self._windows, self._segments, self.round_trips):
            for peer in by_peer.keys() - links.keys():
                del by_peer[peer]

    def _correct_rates(self, peer: PeerName, before: _Statistics, after: _Statistics) -> _Statistics:
        """Replace the rates that the hysteresis has kept, as after a burst, by their means since."""
        if (sample := self._samples.get(peer)) is None:
            return after
        start = self._windows.setdefault(peer, sample)
        if after[2:] != before[2:]:
            self._windows[peer] = sample
        elif abs(sample.at - start.at) >= _RATE_WINDOW_S:
            self._windows[peer] = sample
            means = zip(after[2:], _compute_rates(start, sample), strict=True)
            rates = (old if not old or _is_similar(old, mean, _RATE_TOLERANCE) else mean for old, mean in means)
            return (*after[:2], *rates)
        return after

    def _measure_link(self, peer: PeerName, link: LinkStatus, traffic: LinkTraffic | None, now: float) -> _Statistics:
        connection = self._sources.service.router.connections[peer]
        sample = _Sample(now, 0, 0) if traffic is None else _Sample(now, traffic.bytes_in, traffic.bytes_out)
        # The probes of a new link's path MTU discovery do not count as traffic.
        before = self._samples.get(peer, sample)
        if connection.established:
            self._samples[peer] = sample
        rates = _compute_rates(before, sample)
        # The loss is per thousand, and only what the doctor reports.
        lost_probes = round(1000 * link.loss) if link.loss and link.loss >= LOSSY else 0
        info = self._sources.service.tcp_info(connection)
        if len(info) < _TCP_INFO.size:
            return (_round_statistic(self.round_trips.get(peer, 0.0)), lost_probes, *rates)
        smoothed_rtt, retransmitted, min_rtt, segments = _TCP_INFO.unpack_from(info)
        # A busy router delays echoes, and delayed ACKs inflate TCP's estimate, so the shorter time is right. For a peer
        # that answers no echoes, use TCP's minimum.
        tcp_rtt = smoothed_rtt if peer in self.round_trips else min_rtt
        round_trip = min(self.round_trips.get(peer, math.inf), tcp_rtt / 1e6)
        # A sleeping link has no echoes. An update for the noise in TCP's estimate would cost traffic on every link.
        if connection.is_asleep and peer in self._statistics:
            round_trip = self._statistics[peer][0]
        lost_segments = self._measure_loss(peer, _Sample(now, 0, 0, retransmitted, segments))
        # Probes take the frames' way, so TCP counts only for a link that has none.
        loss = lost_segments if link.loss is None else lost_probes
        return (_round_statistic(round_trip), loss, *rates)

    def _measure_loss(self, peer: PeerName, sample: _Sample) -> int:
        """The retransmitted segments of the control connection, per thousand."""
        base, recent = self._segments.get(peer, (sample, sample))
        if sample.segments < recent.segments:
            # This is a new connection.
            base = recent = sample
        if sample.at - recent.at >= _LOSS_WINDOW_S:
            base, recent = recent, sample
        self._segments[peer] = base, recent
        sent, resent = sample.segments - base.segments, sample.retransmitted - base.retransmitted
        # A single retransmission may be a tail loss probe, which does not indicate loss.
        return min(1000, 1000 * resent // sent) if sent >= _MIN_SEGMENTS and resent > 1 else 0

    def _collect_addresses(self) -> dict[str, FieldValue]:
        ipam = self._sources.ipam
        if ipam is None:
            return {}
        report = ipam.report()
        ourself = format_peer_name(self._sources.service.router.ourself)
        owned = sum(entry["Size"] for entry in report["Entries"] or () if entry["Peer"] == ourself)
        rows = (row for row in report["Entries"] or () if row["Size"])
        self.ranges = [(row["Token"], row["Size"], row["Peer"], row["Nickname"]) for row in rows]
        self.owners = {_parse_owner(name): nickname for _, _, name, nickname in self.ranges}
        self.needed_owners = find_needed_owners(report, on_kubernetes=self._sources.on_kubernetes)
        host, pods = group_leases(ipam.owned())
        names = {container: self._pod_names.names.get(container, "") for container in pods}
        problems = " · ".join([*(report["Disputes"] or ()), *(row["Reason"] for row in report["Waiting"] or ())])
        problems = truncate_text(replace_container_ids(problems, names))
        fields: dict[str, FieldValue] = {"space": (report["Range"], owned, report["ActiveIPs"], problems)}
        if host:
            fields["exposed"] = self._list_addresses(host)
        for container, cidrs in list(pods.items())[:_MAX_PODS]:
            if cidrs and len(container) <= _MAX_ID_LENGTH:
                fields[f"pod:{container}"] = addresses = self._list_addresses(cidrs)
                if names[container]:
                    fields |= {f"called:{text.partition('/')[0]}": (names[container],) for text in addresses}
        return fields

    def _list_addresses(self, cidrs: list[Cidr]) -> tuple[str, ...]:
        families = self._sources.families()
        return tuple(text for cidr in cidrs[:_MAX_POD_ADDRESSES] for text in _format_addresses(families, cidr))


def _cap_findings(findings: list[FindingReport]) -> Iterator[FindingReport]:
    """Cap the findings of each check. One fault can give every node a finding about every other: N³ to read in all."""
    counts: Counter[str] = Counter()
    for finding in findings:
        check = finding["Check"]
        counts[check] += 1
        if counts[check] <= MAX_FINDINGS_PER_CHECK:
            yield finding
        elif counts[check] == MAX_FINDINGS_PER_CHECK + 1:
            what, remedy = "there are more findings", "run 'weave doctor' on this host"
            yield {**finding, "What": what, "Remedy": remedy, "Fault": "", "Peers": {}}


@lru_cache(maxsize=2 * _MAX_PODS)
def _format_addresses(families: Families, cidr: Cidr) -> tuple[str, ...]:
    """The addresses that a container has for one address of the ring, in the order of its IP families."""
    return tuple(map(str, families.interfaces(ip_interface(str(cidr)))))


def _encode_link(link: LinkStatus, cipher: str) -> FieldValue:
    """Return the values of a `LinkField`."""
    encryption = cipher or "encrypted" if link.is_encrypted else ""
    values = link.state, link.path, _strip_spi(link.cause), link.attrs.get("mtu", 0), encryption, link.address
    direct = int(link.attrs.get("direct", 0)), truncate_text(str(link.attrs.get("direct-reason", "")))
    if link.nat:
        return *values, *direct, link.nat
    return (*values, *direct) if "direct" in link.attrs else values


@lru_cache(maxsize=256)
def _strip_spi(reason: str) -> str:
    """Remove the SPI of an IPsec association from a reason: it would make every reason unique, and defeat interning."""
    return truncate_text(_SPI.sub("association", reason))


def _is_suspect(link: LinkStatus) -> bool:
    """Whether the doctor may have a finding about a link."""
    is_narrow = int(link.attrs.get("mtu", DEFAULT_MTU)) < DEFAULT_MTU
    return link.state != "established" or link.path == "tcp" or is_narrow or (link.loss or 0) >= LOSSY


def _round_statistic(number: float) -> float:
    """Round to two significant digits."""
    return float(f"{number:.2g}")


def _compute_rates(before: _Sample, after: _Sample) -> list[float]:
    """The bytes a second that were received and sent between two samples."""
    elapsed, transferred = after.at - before.at, (after.bytes_in - before.bytes_in, after.bytes_out - before.bytes_out)
    return [_round_statistic(max(0, number) / elapsed) if elapsed > 0 else 0.0 for number in transferred]


def _apply_hysteresis(before: _Statistics | None, statistics: _Statistics) -> _Statistics:
    """Keep the previous value of each statistic that barely changed, so that noise causes no updates."""
    rtt, loss, *rates = statistics
    latest = (rtt and max(rtt, _MIN_RTT_S), loss, *(rate if rate >= _MIN_BYTES_PER_S else 0.0 for rate in rates))
    if before is None:
        return latest
    return tuple(old if _is_similar(old, new) else new for old, new in zip(before, latest, strict=True))


def _is_similar(old: float, new: float, factor: float = _HYSTERESIS) -> bool:
    return bool(old == new or (old and new and 1 / factor < old / new < factor))
