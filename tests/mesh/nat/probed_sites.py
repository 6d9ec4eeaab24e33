"""Simulated sites whose links carry frames, sleeve's probes and keep-alives through the gateways."""

from collections import Counter
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from mesh.base.interfaces import ConnectionEvents, ConnectionParams
from mesh.base.names import PeerName
from mesh.base.probing import Activity, ProbeKind
from mesh.nat.interfaces import Address
from mesh.session.connection import Connection
from sleeve.probes import SleeveProber, encode_probe, parse_probe
from tests.mesh.nat.sites import HEARTBEAT, Gateway, SiteNode, Sites
from tests.mesh.sim import SimOverlayConnection, _NodeOverlay

UNICAST, FLOOD = b"unicast", b"flood"


class SiteSleeve(SimOverlayConnection):
    """Sleeve on one link (`mesh.base.probing.Probed`, `Sleeper`), which is also its prober's channel."""

    def __init__(self, overlay: _SiteOverlay, params: ConnectionParams, events: ConnectionEvents) -> None:
        super().__init__(overlay, params.remote, events)
        self._node = overlay.node
        self.counts: Counter[str] = Counter()
        self.frames: list[bytes] = []
        self._activity = Activity()
        link: Any = SimpleNamespace(established=True, on_hold=False, heartbeat=HEARTBEAT)
        channel: Any = self
        self._ends = self._node.router.ourself, params.remote
        self._prober = SleeveProber(link, channel, self.send_special, self._ends, peer_detects=True)

    def list_probers(self) -> Sequence[SleeveProber]:
        return (self._prober,)

    def set_asleep(self, asleep: bool) -> None:
        if not asleep:
            self.send_special(HEARTBEAT)

    def take_activity(self) -> Activity:
        activity, self._activity = self._activity, Activity()
        return activity

    def send_special(self, frame: bytes, df: bool = True) -> None:
        if (address := self._node.find_remote(self._remote)) is not None and self._node.alive:
            self._node.network.route_datagram(self._node, frame, address, 64)

    def send_keepalive(self, number: int) -> None:
        self.send_special(bytes((number,)))

    def send_frame(self, frame: bytes) -> None:
        self.send_special(frame)
        self._add_activity(frame, sent=True)

    def receive(self, payload: bytes, source: Address) -> None:
        if payload in (UNICAST, FLOOD):
            self.frames.append(payload)
            self._add_activity(payload, sent=False)
        elif len(payload) == 1 and source == self._node.find_remote(self._remote):
            self._prober.on_keepalive(payload[0])
        elif (probe := parse_probe(payload)) is not None and probe.kind is ProbeKind.REQUEST:
            self.send_special(encode_probe(ProbeKind.REPLY, probe.serial))
        else:
            self._prober.on_special_frame(self._ends[1], self._ends[0], payload)

    def _add_activity(self, frame: bytes, *, sent: bool) -> None:
        before = self._activity
        only_floods = frame == FLOOD and (before.only_floods or not any(before))
        self._activity = Activity(before.sent or sent, before.received + (not sent), only_floods)
        self._prober.on_activity()


class _SiteOverlay(_NodeOverlay):
    def __init__(self, node: ProbedSiteNode) -> None:
        super().__init__(node)
        self.node = node

    def prepare_connection(self, params: ConnectionParams, events: ConnectionEvents) -> SiteSleeve:
        return SiteSleeve(self, params, events)


class ProbedSiteNode(SiteNode):
    def place(self, host: str, gateway: Gateway | None) -> None:
        self.router.attach_overlay(_SiteOverlay(self))
        super().place(host, gateway)

    def find_connection(self, other: SiteNode) -> Connection:
        return self.router.connections[PeerName(other.number)]

    def find_sleeve(self, other: SiteNode) -> SiteSleeve:
        overlay = self.find_connection(other).overlay
        assert isinstance(overlay, SiteSleeve)
        return overlay

    def find_remote(self, peer: PeerName) -> Address | None:
        connection = self.router.connections.get(peer)
        if connection is None:
            return None
        return connection.remote if connection.outbound or connection.punched else self.find_link_address(peer)

    def receive_datagram(self, sender: int, payload: bytes, source: Address) -> None:
        super().receive_datagram(sender, payload, source)
        connection = self.router.connections.get(PeerName(sender))
        if connection is not None and isinstance(connection.overlay, SiteSleeve):
            connection.overlay.receive(payload, source)


class ProbedSites(Sites):
    """Sites that count the datagrams of all kinds, by their size."""

    node_class = ProbedSiteNode

    def __init__(self, seed: int = 1) -> None:
        super().__init__(seed)
        self.sizes: Counter[int] = Counter()

    def route_datagram(self, sender: SiteNode, payload: bytes, destination: Address, ttl: int) -> None:
        self.sizes[len(payload)] += 1
        super().route_datagram(sender, payload, destination, ttl)
