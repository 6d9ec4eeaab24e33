"""The mesh of the simulated nodes: its topology, and the way of each peer's gossip and frames to the real router.

In a full mesh every peer has a link to the router. A sparse one is a random graph, in which a distant peer sends
through its *parent*: the router's neighbour on the shortest path. Such a peer accepts the router's unlisted link.
"""

import asyncio
import struct
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from multiprocessing.sharedctypes import RawArray
from random import Random

from bench.node.layout import REAL_NODE, locate_node, make_short_id, name_node
from bench.node.mirror import ROUTER_NAME, Mirror
from fastdp.codec import encode_packet
from lab.router import peer_name
from mesh.base.config import DEFAULT_PORT
from mesh.base.names import PeerName, parse_peer_name, peer_name_to_bytes
from mesh.base.timing import TIMING
from mesh.session import messages
from mesh.session.messages import ExtensionTag, Tag
from mesh.topology import wire
from mesh.topology.deltas import Delta, encode_delta
from mesh.topology.links import ListedLink
from weave_py.router.agreement import gossip as agreement

DEGREE = 16
_CONCURRENT_DIALS = 50
# Source: docs/protocol/extensions.md, "Topology digests".
_NOTICE = struct.Struct(">6sQQ")
# The routers of a large mesh spread their digest records, so that each receives this many in a second.
_RECORDS_PER_S = 10
# The updates of one tick arrive within this time, since clocks and paths differ.
_TICK_SPREAD_S = 0.01


class SimulatedPeer:
    """One incarnation of the router of the node with this `number`. `link` is its connection to the real router."""

    def __init__(self, mesh: SimulatedMesh, number: int, version: int = 0) -> None:
        self.mesh, self.number, self.version = mesh, number, version
        self.name, self.host = parse_peer_name(peer_name(number)), locate_node(number)
        self.uid, self.short_id = mesh.rng.getrandbits(63), make_short_id(mesh.router_short_id, number)
        self.link: Mirror | None = None
        self._updates: list[tuple[str, bytes]] = []

    @property
    def _parent_link(self) -> Mirror | None:
        parent = self.mesh.peers.get(self.mesh.parents[self.number])
        return parent.link if parent and self.mesh.peers.get(self.number) is self else None

    def list_neighbours(self) -> list[int]:
        """Return the numbers of the running nodes to which this one lists a link."""
        peers = self.mesh.peers
        candidates = self.mesh.graph[self.number] if self.mesh.is_sparse else (REAL_NODE, *peers)
        return [other for other in candidates if other != self.number and (other == REAL_NODE or other in peers)]

    def announce_entry(self, changed: int | None = None) -> None:
        """Announce all links. If only that to one node has `changed`, a neighbour sends the router a delta."""
        self.version += 1
        if changed is not None and self.mesh.parents[self.number] == self.number:
            listed, removed = ([changed], []) if changed in self.mesh.peers else ([], [self.mesh.names[changed]])
            delta = Delta(self.version - 1, removed, self._describe_entry(listed))
            self.send_message(ExtensionTag.DELTA, encode_delta(delta))
            return
        entry = wire.encode_stream(
            [wire.encode_messages(wire.encode_entry(self._describe_entry(self.list_neighbours())))]
        )
        self.send_message(Tag.GOSSIP, messages.encode_gossip("topology", self.name, entry))

    def _describe_entry(self, numbers: Iterable[int]) -> wire.DecodedEntry:
        links = {}
        for other in numbers:
            name, outbound = self.mesh.names[other], other == REAL_NODE or self.number < other
            port = DEFAULT_PORT if outbound else 32768 + self.number
            links[name] = ListedLink(name, f"{locate_node(other)}:{port}", outbound, True)
        return wire.DecodedEntry(self.name, name_node(self.number), self.uid, self.version, self.short_id, True, links)

    def broadcast(self, channel: str, message: bytes) -> None:
        self.send_message(Tag.GOSSIP_BROADCAST, messages.encode_gossip(channel, self.name, message))

    def broadcast_update(self, channel: str, message: bytes) -> None:
        """Broadcast as `mesh.gossip.channels` does: in a sparse mesh at the next tick."""
        if not self.mesh.is_sparse:
            self.broadcast(channel, message)
            return
        if not self._updates:
            wait = TIMING.update_tick - time.time() % TIMING.update_tick + self.mesh.rng.uniform(0, _TICK_SPREAD_S)
            asyncio.get_running_loop().call_later(wait, self._send_updates)
        self._updates.append((channel, message))

    def _send_updates(self) -> None:
        updates, self._updates = self._updates, []
        for channel, message in updates:
            self.broadcast(channel, message)

    def unicast(self, channel: str, message: bytes) -> None:
        self.send_message(Tag.GOSSIP_UNICAST, messages.encode_gossip_unicast(channel, self.name, ROUTER_NAME, message))

    def send_message(self, tag: int, payload: bytes) -> None:
        if link := self._parent_link:
            link.send_message(tag, payload)

    def send_frame(self, frame: bytes) -> None:
        if link := self._parent_link:
            link.send_vxlan(encode_packet(self.short_id, self.mesh.router_short_id, frame))


class SimulatedMesh:
    """The running peers by number, and what they share."""

    def __init__(self, nodes: int, *, is_sparse: bool) -> None:
        self.is_sparse, self.router_short_id, self.rng = is_sparse, 0, Random(1)
        self.names = {number: parse_peer_name(peer_name(number)) for number in range(1, nodes + 1)}
        self.peers: dict[int, SimulatedPeer] = {}
        # This counts the changes of each peer's free addresses.
        self.ring_versions = Counter[PeerName]()
        self.graph = defaultdict[int, set[int]](set)
        for _ in range(DEGREE // 2 if is_sparse else 0):
            cycle = self.rng.sample(sorted(self.names), nodes)
            for one, other in zip(cycle, cycle[1:] + cycle[:1], strict=True):
                self.graph[one].add(other)
                self.graph[other].add(one)
        # Each node's parent, in memory that child processes share.
        self.parents = RawArray("H", nodes + 1)
        self.nearest_first = self._choose_parents()
        self._record = b""
        self._awaiting_record: set[int] = set()

    def _choose_parents(self, absent: int = REAL_NODE) -> list[int]:
        """Set the parents, and return the nodes by their distance. Of equal paths, the lowest neighbour's counts."""
        parents = {one: one for one in sorted(self.graph[REAL_NODE] or self.names) if one not in (REAL_NODE, absent)}
        for number in (queue := list(parents)):
            self.parents[number] = parents[number]
            further = sorted(self.graph[number].difference(parents, (REAL_NODE, absent)))
            parents |= dict.fromkeys(further, parents[number])
            queue += further
        return queue

    async def start(self, router_short_id: int) -> None:
        """Start all peers, connect the router's neighbours, and send it the topology."""
        self.router_short_id = router_short_id
        self.peers = {number: SimulatedPeer(self, number) for number in self.nearest_first}
        neighbours = self._list_router_neighbours()
        for start in range(0, len(neighbours), _CONCURRENT_DIALS):
            await asyncio.gather(*(Mirror(peer).dial() for peer in neighbours[start : start + _CONCURRENT_DIALS]))
        for peer in self.peers.values():
            peer.announce_entry()
            await asyncio.sleep(0)

    async def accept_links(self) -> None:
        await asyncio.get_running_loop().create_server(lambda: Mirror(mesh=self), "0.0.0.0", DEFAULT_PORT, backlog=1024)

    def _list_router_neighbours(self) -> list[SimulatedPeer]:
        return [peer for number, peer in self.peers.items() if self.parents[number] == number]

    async def restart_peer(self, old: SimulatedPeer, downtime: float) -> SimulatedPeer:
        """Replace a peer by its next incarnation."""
        neighbours = [self.peers[number] for number in old.list_neighbours() if number != REAL_NODE]
        del self.peers[old.number]
        if old.link:
            old.link.close()
        self._choose_parents(absent=old.number)
        self._announce_change(neighbours, old.number)
        await asyncio.sleep(downtime)
        new = SimulatedPeer(self, old.number, old.version)
        if self.parents[new.number] == new.number:
            await Mirror(new).dial()
        self.peers[new.number] = new
        self._choose_parents()
        new.announce_entry()
        self._announce_change(neighbours, new.number)
        return new

    def _announce_change(self, peers: Collection[SimulatedPeer], changed: int) -> None:
        """Announce the entries of these peers. In a sparse mesh, each neighbour of the router also sends notices."""
        for peer in peers:
            peer.announce_entry(changed)
        notices = b"".join(_NOTICE.pack(peer_name_to_bytes(peer.name), peer.uid, peer.version) for peer in peers)
        for neighbour in self._list_router_neighbours() if self.is_sparse else ():
            asyncio.get_running_loop().call_later(0.25, neighbour.send_message, ExtensionTag.SUMMARY, b"\0" + notices)

    def repeat_record(self, record: bytes) -> None:
        """Have each distant peer broadcast a digest record, as the router has done."""
        self._record, loop = record, asyncio.get_running_loop()
        for number in self.peers.keys() - self._awaiting_record:
            if self.parents[number] != number:
                self._awaiting_record.add(number)
                loop.call_later(self.rng.uniform(0, len(self.names) / _RECORDS_PER_S), self._send_record, number)

    def _send_record(self, number: int) -> None:
        self._awaiting_record.remove(number)
        if (peer := self.peers.get(number)) and (record := agreement.decode_record(self._record)):
            peer.broadcast(agreement.CHANNEL, agreement.encode_record(record._replace(clock=int(time.time() * 1000))))
