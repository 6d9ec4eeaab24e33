"""A synthetic mesh of any size, without routers, for the tests and screenshots of the web UI.

python -m tests.weave_py.router.monitor.synthetic 300        serves http://127.0.0.1:8784/ui
"""

import asyncio
import json
import logging
import sys
import time
from collections.abc import Callable
from ipaddress import IPv4Address
from random import Random

from mesh.base.names import PeerName, format_peer_name
from mesh.overlay.tcp_path import TCP_REASON
from mesh.topology.links import ListedLink
from mesh.topology.peers import PeerEntry
from weave_py.router.daemon import routes as server
from weave_py.router.monitor import routes, wire
from weave_py.router.monitor.history import MeshHistory
from weave_py.router.monitor.mesh import MeshNode, build_node
from weave_py.router.monitor.paths import trace_route
from weave_py.router.monitor.readers import ReaderLimits
from weave_py.shared.http.messages import HttpRoutes, Request, Response
from weave_py.shared.store.events import StoredEvent

NO_FASTDP = "no fastdp: nothing is received on UDP port 6784: is it blocked, or the path MTU < 1450?"


class SyntheticMesh:
    """Stands in for `MeshMonitor` in the routes. It is a full mesh, except for the `broken` links."""

    def __init__(self, count: int, *, poor: int = 0, broken: int = 0, ill: int = 0, seed: int = 7) -> None:
        self.rng = Random(seed)
        self.peers = [PeerName(0x0A0000000001 + number) for number in range(count)]
        self.ourself = self.peers[0]
        self.serial = 0
        self.readers = ReaderLimits()
        self.history = MeshHistory()
        self.nicknames = {name: f"node{place + 1}" for place, name in enumerate(self.peers)}
        self._known: tuple[int, dict[PeerName, MeshNode]] = (-1, {})
        self.parts: dict[PeerName, dict[str, tuple]] = {}
        self.on_kubernetes = True
        # By how many seconds clocks are ahead, and what network policy refused on this node.
        self.ahead: dict[PeerName, float] = {}
        self.refused: list[dict[str, str]] = []
        self.report_cluster_set: Callable[[], object] = lambda: None
        self._changed = asyncio.Event()
        now = time.time()
        for number, name in enumerate(self.peers):
            started = round(now - self.rng.randrange(3600, 90 * 86400))
            self.parts[name] = {
                "about": ("0.1.0", "6.1.0-28-amd64", started, "x86_64"),
                "space": ("10.32.0.0/12", (1 << 20) // count, self.rng.randrange(5, 60), ""),
                **{f"pod:{self.rng.getrandbits(256):064x}": (f"10.32.{number}.{pod}/12",) for pod in range(1, 12)},
            }
            for other in self.peers:
                if other != name:
                    self.link(name, other)
                    busy = self.rng.random() < 3 / count
                    rates = [round(self.rng.lognormvariate(12, 2)) if busy else 0 for _ in range(2)]
                    self.parts[name][f"rate:{format_peer_name(other)}"] = (self.rng.randrange(20, 60) / 1e5, 0, *rates)
        pairs = [(one, other) for one in self.peers for other in self.peers if one < other]
        chosen = self.rng.sample(pairs, min(len(pairs), poor + broken))
        for one, other in chosen[:poor]:
            self.link(one, other, path="sleeve", reason=NO_FASTDP)
            self.link(other, one, path="sleeve", reason=NO_FASTDP)
        for one, other in chosen[poor:]:
            self.break_link(one, other)
        self.events = self._invent_events(chosen, now)
        for name in self.rng.sample(self.peers, ill):
            finding = ("error", "firewall", "UDP port 6784 is closed by firewalld", "firewall-cmd --add-port 6784/udp")
            self.parts[name]["finding:1"] = (*finding, "2026-12-21T03:10:00Z")

    def _invent_events(self, pairs: list[tuple[PeerName, PeerName]], now: float) -> dict[PeerName, list[StoredEvent]]:
        """The events that led to the current state, and a few others."""
        up = json.dumps(["established", "fastdp", "", 1376, "IPsec"])
        found: dict[PeerName, list[StoredEvent]] = {}
        for one, other in pairs:
            at = now - self.rng.randrange(600, 60_000)
            for here, there in ((one, other), (other, one)):
                link = self.parts[here].get(f"link:{format_peer_name(there)}")
                text = f"path changed: in user space: {NO_FASTDP}" if link else "link down: i/o timeout"
                after = json.dumps(link[:5]) if link else ""
                row = StoredEvent(
                    at + self.rng.random(), "path" if link else "link", format_peer_name(there), text, up, after
                )
                found.setdefault(here, []).append(row)
        for name in self.rng.sample(self.peers, min(len(self.peers), 8)):
            started = StoredEvent(now - self.rng.randrange(86_000), "start", "", "router 0.1.0 started")
            found.setdefault(name, []).append(started)
        return found

    def link(self, one: PeerName, other: PeerName, *, path: str = "fastdp", reason: str = "") -> None:
        row = ("established", path, reason, 1376, "IPsec" if path == "fastdp" else "aegis-256", _format_address(other))
        self.parts[one][f"link:{format_peer_name(other)}"] = row

    def break_link(self, one: PeerName, other: PeerName) -> None:
        for here, there in ((one, other), (other, one)):
            self.parts[here].pop(f"link:{format_peer_name(there)}", None)
            reason = f"dial tcp :0->{_format_address(there)}: i/o timeout"
            self.parts[here][f"call:{_format_address(there)}"] = ("failed", reason)

    def restore_link(self, one: PeerName, other: PeerName) -> None:
        for here, there in ((one, other), (other, one)):
            self.parts[here].pop(f"call:{_format_address(there)}", None)
            self.link(here, there)

    def spread_over_sites(self) -> None:
        """Make a cloud of the first 40 % of the nodes, an office of the next 40 %, and a home of each other node.

        The last home is behind symmetric NAT, and the one before it passes only TCP.
        """
        count, hub = len(self.peers), self.ourself
        sites = {name: min(place * 5 // (2 * count), 2) for place, name in enumerate(self.peers)}
        sites = {name: site if site < 2 else place for place, (name, site) in enumerate(sites.items())}
        for place, one in enumerate(self.peers):
            parts = self.parts[one]
            address = f"203.0.113.{sites[one]}" if sites[one] else f"198.51.100.{place + 1}"
            parts["nat"] = (int(sites[one] > 0), address, "endpoint-independent" if sites[one] else "none")
            for other in (other for other in self.peers if sites[other] != sites[one]):
                name, edges = format_peer_name(other), bool(sites[one] and sites[other])
                link = ("established", "sleeve", "", 1376, "aegis-256", _format_address(other), 0, "")
                parts[f"link:{name}"] = (*link, "punched" if edges else "nat")
                parts[f"rate:{name}"] = (0.02 * (1 + edges), 0, 0, 0)
                if {one, other} == {hub, self.peers[-2]}:
                    parts[f"link:{name}"] = ("established", "tcp", TCP_REASON, *link[3:], "nat")
                elif self.peers[-2] in (one, other):
                    del parts[f"link:{name}"]
                elif edges and self.peers[-1] in (one, other):
                    del parts[f"link:{name}"]
                    parts[f"via:{name}"] = (format_peer_name(hub), self.nicknames[hub], "hole punching failed", 1)

    def notify(self) -> None:
        self.serial += 1
        self._changed.set()
        self._changed.clear()

    # --- as the routes see it ---

    trace_route = staticmethod(trace_route)

    def list_nodes(self) -> dict[PeerName, MeshNode]:
        """The same objects until something changes, as a router's are."""
        if self._known[0] != self.serial:
            self._known = self.serial, self._build_nodes()
        return self._known[1]

    def list_shown_nodes(self) -> dict[PeerName, MeshNode]:
        return self.list_nodes()

    def _build_nodes(self) -> dict[PeerName, MeshNode]:
        """Unchanged nodes keep their objects."""
        before, found = self._known[1], {}
        for number, name in enumerate(self.peers):
            parts, nickname = self.parts[name], self.nicknames[name]
            old = before.get(name)
            if old is not None and old.fields == parts and old.nickname == nickname:
                found[name] = old
                continue
            links = {
                other: ListedLink(other, _format_address(other), True, True)
                for other in self.peers
                if f"link:{format_peer_name(other)}" in parts
            }
            entry = PeerEntry(name, nickname, 1, 1, number, True, links)
            found[name] = build_node(entry, dict(parts), (1, self.serial))
        return found

    def list_ranges(self) -> list[tuple[str, int, str, str]]:
        size, first = (1 << 20) // len(self.peers), int(IPv4Address("10.32.0.0"))
        return [
            (str(IPv4Address(first + place * size)), size, format_peer_name(name), self.nicknames[name])
            for place, name in enumerate(self.peers)
        ]

    def find_nickname(self, name: str) -> str:
        return next((nick for peer, nick in self.nicknames.items() if format_peer_name(peer) == name), "")

    def list_dns_records(self) -> list[tuple[str, PeerName, str]]:
        return [("web.weave.local.", name, f"10.32.{place}.1") for place, name in enumerate(self.peers[:3])]

    async def query(self, name: PeerName, kind: str, arguments: dict) -> tuple[list, float]:
        refused = self.refused if name == self.ourself else []
        return self.events.get(name, []) if kind == "events" else refused, self.ahead.get(name, 0.0)

    async def wait_for_change(self, since: int, timeout: float) -> bool:
        try:
            if self.serial == since:
                await asyncio.wait_for(self._changed.wait(), timeout)
            return True
        except TimeoutError:
            return False


class RecordingChannel:
    """A channel that records the unicasts that are sent."""

    def __init__(self) -> None:
        self.sent: list[tuple[PeerName, wire.Message | None]] = []

    def unicast(self, name: PeerName, message: bytes) -> None:
        self.sent.append((name, wire.decode(message)))


def _format_address(name: PeerName) -> str:
    return f"192.168.{name >> 8 & 255}.{name & 255}:6783"


async def serve(made: SyntheticMesh, address: str) -> server.HttpServer:
    """Serve its routes on an address, as a router does."""

    async def list_no_routes(request: Request) -> Response:
        return Response('{"Routes": [], "Exits": []}')

    table = HttpRoutes()
    table.add("GET", "/routes", list_no_routes)
    routes.add_routes(table, made, read_only=True)  # type: ignore[arg-type]
    return await server.listen(table, address, logging.getLogger("made-up"))


async def _serve_forever(count: int, port: int) -> None:
    made = SyntheticMesh(count, poor=count // 10, broken=1 + count // 50 if count > 3 else 0, ill=count // 25)
    await serve(made, f"127.0.0.1:{port}")
    await asyncio.sleep(3600)


if __name__ == "__main__":
    asyncio.run(_serve_forever(int(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 8784))
