"""A link on which a simulated peer sends the router whatever the router sends to it, in its own name.

A mesh is symmetric, so this gives the router the heartbeats, probes, digests and updates of a real peer, at the rates
of its own release. The topology is made up (`peers`), and so is what `remote_node` publishes about its pods.
"""

import asyncio
import logging
import socket
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Any, cast

from bench.node.layout import HOSTS, PASSWORD, REAL_NODE, UNDERLAY, locate_node, name_node
from bench.node.remote_kernels import ROUTER_VXLAN
from fastdp.codec import DEFAULT_MTU, encode_packet
from lab.router import peer_name
from mesh.base.config import DEFAULT_PORT, LIMITS, MeshConfig
from mesh.base.context import Context
from mesh.base.extensions import UNLISTED_FEATURE
from mesh.base.names import parse_peer_name
from mesh.base.timing import TIMING
from mesh.gossip.replication import Codec, RepairRequest, Updates, VersionDigest
from mesh.handshakes import HandshakeFactory
from mesh.overlay.bindings_wire import BindingCodec
from mesh.overlay.frames import is_special
from mesh.overlay.owners import OwnerCodec
from mesh.peering.address_book import LostConnection
from mesh.session import messages
from mesh.session.handshake import HandshakeResult
from mesh.session.messages import ExtensionTag, Tag
from mesh.tcp import LoopScheduler
from mesh.topology.peers import Topology
from sleeve.datagram import PlainSession, decode_frames, frame_header
from sleeve.link import build_heartbeat
from weave_py.router.agreement import gossip as agreement
from weave_py.router.monitor.codec import MonitorCodec
from weave_py.shared.ipam.wire import decode_state, encode_state

if TYPE_CHECKING:
    from bench.node.peers import SimulatedMesh, SimulatedPeer

ROUTER_NAME, _ROUTER_ADDRESS = parse_peer_name(peer_name(REAL_NODE)), locate_node(REAL_NODE)
_FEATURES = {"Overlays": "fastdp sleeve", "FastdpHealth": "1", "BridgeMTU": str(DEFAULT_MTU)}
_CONNECT_TIMEOUT_S = 120
# The channels on which `remote_node` publishes, so that only digests are reflected.
_REPLICATED = ("view", "bindings", "vacancies", "owners")
# Source: docs/protocol/extensions.md, "Vacancies". A reply confirms all addresses, since none is reused soon.
CLEAN, _REPLY, _QUERY = b"\1\4", b"\1\5", b"\1\6"


class Mirror(asyncio.Protocol):
    """The link of a `peer` that dials the router, or of whichever peer of the `mesh` the router has dialled."""

    _peer: SimulatedPeer

    def __init__(self, peer: SimulatedPeer | None = None, mesh: SimulatedMesh | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._accepting_mesh = mesh
        self._connected = asyncio.Event()
        self.opened_at = self._loop.time()
        if peer:
            self._bind_peer(peer)

    def _bind_peer(self, peer: SimulatedPeer) -> None:
        if peer.link:
            peer.link.close()
        self._peer, self._mesh, peer.link = peer, peer.mesh, self
        self._sleeve = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._sleeve.bind((peer.host, DEFAULT_PORT))
        self._loop.add_reader(self._sleeve, lambda: self._reflect_sleeve(self._sleeve.recv(65536)))
        config, rng = MeshConfig(peer.name, name_node(peer.number), trusted_subnets=(UNDERLAY,)), peer.mesh.rng
        topology = Topology(peer.name, config.nickname, peer.uid, rng=rng, short_id=peer.short_id)
        context = Context(LoopScheduler(self._loop), rng, TIMING, LIMITS, logging.getLogger())
        features = _FEATURES | ({UNLISTED_FEATURE: "1"} if self._accepting_mesh else {})
        self._handshake = HandshakeFactory(config, topology, rng.randbytes, context).create(
            _ROUTER_ADDRESS,
            int(not self._accepting_mesh),
            [PASSWORD.encode()],
            features,
            LostConnection(),
            optional=False,
        )

    async def dial(self) -> None:
        local = self._peer.host, 0
        await self._loop.create_connection(lambda: self, _ROUTER_ADDRESS, DEFAULT_PORT, local_addr=local)
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            while not self._connected.is_set():
                await asyncio.sleep(0.05)
                if self._handshake.result is not None:
                    self._send_frame(build_heartbeat(self._handshake.result.connection_uid))

    def close(self) -> None:
        self._transport.abort()
        if hasattr(self, "_peer") and self._peer.link is self:
            self._peer.link = None
            self._loop.remove_reader(self._sleeve)
            self._sleeve.close()

    # --- the control connection ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport: asyncio.Transport = cast(asyncio.Transport, transport)
        if self._accepting_mesh:
            number = int(IPv4Address(transport.get_extra_info("sockname")[0])) - int(HOSTS.network_address)
            if number not in self._accepting_mesh.peers:
                self.close()
                return
            self._bind_peer(self._accepting_mesh.peers[number])
        self._transport.write(self._handshake.start(self._loop.time()))

    def connection_lost(self, error: Exception | None) -> None:
        self.close()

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
            self.send_message(tag, payload)
        elif tag == ExtensionTag.LISTING and self._accepting_mesh:
            self.send_message(tag, payload[:1] + f"{_ROUTER_ADDRESS}:{DEFAULT_PORT}".encode())
        elif tag == Tag.GOSSIP_UNICAST:
            channel, origin, destination, data = messages.decode_gossip_unicast(payload)
            if channel in _REPLICATED and isinstance(self._choose_codec(channel).decode(origin, data), Updates):
                return
            if channel == "vacancies":
                if data.startswith(_REPLY):
                    return
                data = _REPLY + data[len(_REPLY) :] if data.startswith((CLEAN, _QUERY)) else data
            self.send_message(tag, messages.encode_gossip_unicast(channel, destination, origin, data))
        elif tag in (Tag.GOSSIP, Tag.GOSSIP_BROADCAST):
            channel, source, data = messages.decode_gossip(payload)
            if tag == Tag.GOSSIP_BROADCAST and channel in _REPLICATED:
                return
            if source == ROUTER_NAME and (reflected := self._reflect_gossip(channel, data)):
                self.send_message(tag, messages.encode_gossip(channel, self._peer.name, reflected))
                if channel == agreement.CHANNEL and self._mesh.is_sparse:
                    self._mesh.repeat_record(data)

    def _reflect_gossip(self, channel: str, data: bytes) -> bytes | None:
        if channel == "IPallocation":
            # The ring of each new connection would only make the benchmark's start long.
            return self._reflect_ring(data) if self._peer.version else None
        if channel in _REPLICATED:
            codec = self._choose_codec(channel)
            digest = codec.decode(self._peer.name, data)
            return codec.encode(digest._replace(sender=self._peer.name)) if isinstance(digest, VersionDigest) else None
        return None if channel == "topology" else data

    def _choose_codec(self, channel: str) -> Codec[Any]:
        if channel == "view":
            return MonitorCodec(self._peer.name)
        return OwnerCodec() if channel == "owners" else BindingCodec()

    def request_states(self) -> None:
        """Ask for the replicated state of all peers, as a neighbour does that has restarted."""
        for channel in _REPLICATED:
            self._peer.unicast(channel, self._choose_codec(channel).encode(RepairRequest([])))

    def _reflect_ring(self, message: bytes) -> bytes:
        state, versions = decode_state(message), self._mesh.ring_versions
        nicknames = {name: name_node(number) for number, name in self._mesh.names.items()}
        if ring := state.ring:
            entries = tuple(entry._replace(version=versions[entry.peer] or entry.version) for entry in ring.entries)
            ring = ring._replace(holder=self._peer.name, entries=entries)
        return encode_state(state._replace(nicknames={**state.nicknames, **nicknames}, ring=ring))

    def send_message(self, tag: int, payload: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(self._session.codec.encode(bytes((tag,)) + payload))

    # --- sleeve; `remote_kernels` answers VXLAN and the pods' frames ---

    def _reflect_sleeve(self, datagram: bytes) -> None:
        self._connected.set()
        for _, _, frame in decode_frames(datagram[PlainSession.overhead :]):
            if is_special(frame):
                self._send_frame(frame)
            else:
                self._sleeve.sendto(encode_packet(0, 0, frame), (self._peer.host, DEFAULT_PORT + 1))

    def send_vxlan(self, packet: bytes) -> None:
        self._sleeve.sendto(packet, ROUTER_VXLAN)

    def _send_frame(self, frame: bytes) -> None:
        body = frame_header(self._peer.name, ROUTER_NAME, len(frame)) + frame
        self._sleeve.sendto(PlainSession(self._peer.name).seal(body, df=True), (_ROUTER_ADDRESS, DEFAULT_PORT))
