"""A simulated peer that sends the router whatever the router sends to it, in its own name.

A full mesh is symmetric, so this gives the router the heartbeats, probes, digests and updates of a real peer, at the
rates of its own release. Its topology entry is made up, and so is what `remote_node` publishes about its pods.
"""

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from random import Random
from typing import cast

from bench.node.layout import REAL_NODE, locate_node, make_short_id, name_node
from bench.node.remote_kernels import ROUTER_VXLAN
from fastdp.codec import DEFAULT_MTU, encode_packet
from lab.router import peer_name
from mesh.base.config import DEFAULT_PORT, LIMITS, MeshConfig
from mesh.base.context import Context
from mesh.base.names import PeerName, parse_peer_name
from mesh.base.timing import TIMING
from mesh.gossip.replication import VersionDigest
from mesh.handshakes import HandshakeFactory
from mesh.overlay.bindings_wire import BindingCodec
from mesh.overlay.frames import is_special
from mesh.peering.address_book import LostConnection
from mesh.session import messages
from mesh.session.handshake import HandshakeResult
from mesh.session.messages import ExtensionTag, Tag
from mesh.tcp import LoopScheduler
from mesh.topology import wire
from mesh.topology.deltas import Delta, encode_delta
from mesh.topology.links import ListedLink
from mesh.topology.peers import Topology
from sleeve.datagram import PlainSession, decode_frames, frame_header
from sleeve.link import build_heartbeat
from weave_py.router.monitor.codec import MonitorCodec
from weave_py.shared.ipam.wire import decode_state, encode_state

_ROUTER_NAME, _ROUTER_ADDRESS = parse_peer_name(peer_name(REAL_NODE)), locate_node(REAL_NODE)
_FEATURES = {"Overlays": "fastdp sleeve", "FastdpHealth": "1", "BridgeMTU": str(DEFAULT_MTU)}
_CONNECT_TIMEOUT_S = 120
# The channels on which `remote_node` publishes, so that only digests are reflected.
_REPLICATED = ("view", "bindings", "vacancies", "owners")
# Source: docs/protocol/extensions.md, "Vacancies". A reply confirms all addresses, since none is reused soon.
_CLEAN, _REPLY, _QUERY = b"\1\4", b"\1\5", b"\1\6"


@dataclass
class MirroredMesh:
    """What all mirrors share. `ring_versions` counts the changes of each peer's free addresses."""

    router_short_id: int
    mirrors: dict[PeerName, "Mirror"] = field(default_factory=dict)
    ring_versions: Counter[PeerName] = field(default_factory=Counter)
    rng: Random = field(default_factory=lambda: Random(1))


class Mirror(asyncio.Protocol):
    """The peer with this `number`, which dials the router."""

    def __init__(self, mesh: MirroredMesh, number: int, version: int = 0) -> None:
        self.mesh, self.number, self.version = mesh, number, version
        self.name, self.host = parse_peer_name(peer_name(number)), locate_node(number)
        self.uid, self._short_id = mesh.rng.getrandbits(63), make_short_id(mesh.router_short_id, number)
        self._loop = asyncio.get_running_loop()
        self._connected = asyncio.Event()
        self._sleeve = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._sleeve.bind((self.host, DEFAULT_PORT))
        self._loop.add_reader(self._sleeve, lambda: self._reflect_sleeve(self._sleeve.recv(65536)))
        config = MeshConfig(self.name, name_node(number))
        topology = Topology(self.name, config.nickname, self.uid, rng=mesh.rng, short_id=self._short_id)
        context = Context(LoopScheduler(self._loop), mesh.rng, TIMING, LIMITS, logging.getLogger())
        factory = HandshakeFactory(config, topology, mesh.rng.randbytes, context)
        self._handshake = factory.create(_ROUTER_ADDRESS, 1, (), _FEATURES, LostConnection(), optional=False)
        mesh.mirrors[self.name] = self

    async def connect(self) -> None:
        await self._loop.create_connection(lambda: self, _ROUTER_ADDRESS, DEFAULT_PORT, local_addr=(self.host, 0))
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            while not self._connected.is_set():
                await asyncio.sleep(0.05)
                if self._handshake.result is not None:
                    self._send_frame(build_heartbeat(self._handshake.result.connection_uid))

    def close(self) -> None:
        del self.mesh.mirrors[self.name]
        self._transport.abort()
        self._loop.remove_reader(self._sleeve)
        self._sleeve.close()

    # --- what is made up ---

    def announce_entry(self, changed: PeerName | None = None) -> None:
        """Announce links to all others. If only one has `changed`, the router gets a delta."""
        self.version += 1
        mirrors = self.mesh.mirrors
        if changed is not None:
            listed, removed = ([changed], []) if changed in mirrors else ([], [changed])
            delta = Delta(self.version - 1, removed, self._describe_entry(listed))
            self._send_message(ExtensionTag.DELTA, encode_delta(delta))
            return
        entry = self._describe_entry([_ROUTER_NAME, *mirrors.keys() - {self.name}])
        self._send_gossip(Tag.GOSSIP, "topology", wire.encode_stream([wire.encode_messages(wire.encode_entry(entry))]))

    def _describe_entry(self, names: Collection[PeerName]) -> wire.DecodedEntry:
        links = {}
        for name in names:
            other = self.mesh.mirrors.get(name)
            host, outbound = (other.host, self.name < name) if other else (_ROUTER_ADDRESS, True)
            links[name] = ListedLink(
                name, f"{host}:{DEFAULT_PORT if outbound else 32768 + self.number}", outbound, True
            )
        return wire.DecodedEntry(self.name, name_node(self.number), self.uid, self.version, self._short_id, True, links)

    def broadcast(self, channel: str, message: bytes) -> None:
        self._send_gossip(Tag.GOSSIP_BROADCAST, channel, message)

    def flood_frame(self, frame: bytes) -> None:
        if not self._transport.is_closing():
            self._sleeve.sendto(encode_packet(self._short_id, self.mesh.router_short_id, frame), ROUTER_VXLAN)

    # --- the control connection ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport: asyncio.Transport = cast(asyncio.Transport, transport)
        self._transport.write(self._handshake.start(self._loop.time()))

    def data_received(self, data: bytes) -> None:
        if self._handshake.result is None:
            self._transport.write(self._handshake.receive(data, self._loop.time()))
            if self._handshake.result is None:
                return
            self._session: HandshakeResult = self._handshake.result
            data = self._session.leftover
        for message in self._session.codec.feed(data):
            self._reflect_message(message[0], message[1:])

    def _reflect_message(self, tag: int, payload: bytes) -> None:
        if tag in (Tag.HEARTBEAT, Tag.OVERLAY_CONTROL, ExtensionTag.DIGEST):
            self._send_message(tag, payload)
        elif tag == Tag.GOSSIP_UNICAST:
            channel, origin, destination, data = messages.decode_gossip_unicast(payload)
            if channel == "vacancies" and data.startswith((_CLEAN, _QUERY)):
                data = _REPLY + data[len(_REPLY) :]
            self._send_message(tag, messages.encode_gossip_unicast(channel, destination, origin, data))
        elif tag in (Tag.GOSSIP, Tag.GOSSIP_BROADCAST):
            channel, source, data = messages.decode_gossip(payload)
            if tag == Tag.GOSSIP_BROADCAST and channel in _REPLICATED:
                return
            if source == _ROUTER_NAME and (reflected := self._reflect_gossip(channel, data)):
                self._send_gossip(tag, channel, reflected)

    def _reflect_gossip(self, channel: str, data: bytes) -> bytes | None:
        if channel == "IPallocation":
            # The ring of each new connection would only make the benchmark's start long.
            return self._reflect_ring(data) if self.version else None
        if channel in _REPLICATED:
            codec = MonitorCodec(self.name) if channel == "view" else BindingCodec()
            digest = codec.decode(self.name, data)
            return codec.encode(digest._replace(sender=self.name)) if isinstance(digest, VersionDigest) else None
        return None if channel == "topology" else data

    def _reflect_ring(self, message: bytes) -> bytes:
        state, versions = decode_state(message), self.mesh.ring_versions
        nicknames = {name: name_node(mirror.number) for name, mirror in self.mesh.mirrors.items()}
        if ring := state.ring:
            entries = tuple(entry._replace(version=versions[entry.peer] or entry.version) for entry in ring.entries)
            ring = ring._replace(holder=self.name, entries=entries)
        return encode_state(state._replace(nicknames={**state.nicknames, **nicknames}, ring=ring))

    def _send_gossip(self, tag: int, channel: str, data: bytes) -> None:
        self._send_message(tag, messages.encode_gossip(channel, self.name, data))

    def _send_message(self, tag: int, payload: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(self._session.codec.encode(bytes((tag,)) + payload))

    # --- sleeve; `remote_kernels` answers VXLAN and the pods' frames ---

    def _reflect_sleeve(self, datagram: bytes) -> None:
        self._connected.set()
        for _, _, frame in decode_frames(datagram[PlainSession.overhead :]):
            if is_special(frame):
                self._send_frame(frame)
            else:
                self._sleeve.sendto(encode_packet(0, 0, frame), (self.host, DEFAULT_PORT + 1))

    def _send_frame(self, frame: bytes) -> None:
        body = frame_header(self.name, _ROUTER_NAME, len(frame)) + frame
        self._sleeve.sendto(PlainSession(self.name).seal(body, df=True), (_ROUTER_ADDRESS, DEFAULT_PORT))
