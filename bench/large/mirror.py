"""A simulated peer that sends the router whatever the router sends to it, in its own name.

A full mesh is symmetric, so this gives the router the heartbeats, probes, digests and updates of a real peer, at the
rates of its own release. Only topology entries and the addresses of pods are made up.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from random import Random
from typing import cast

from fastdp.codec import DEFAULT_MTU, encode_packet, split_vni
from lab.router import peer_name
from mesh.base.config import DEFAULT_PORT, LIMITS, MeshConfig
from mesh.base.context import Context
from mesh.base.names import PeerName, parse_peer_name
from mesh.base.timing import TIMING
from mesh.gossip.replication import Update, Updates, Version, VersionDigest
from mesh.handshakes import HandshakeFactory
from mesh.overlay.bindings_wire import BindingCodec, Macs
from mesh.overlay.frames import is_special
from mesh.peering.address_book import LostConnection
from mesh.session import messages
from mesh.session.features import has_extension
from mesh.session.handshake import HandshakeResult
from mesh.session.messages import ExtensionTag, Tag
from mesh.tcp import LoopScheduler
from mesh.topology import wire
from mesh.topology.deltas import DELTA_EXTENSION, Delta, encode_delta
from mesh.topology.links import ListedLink
from mesh.topology.peers import Topology
from sleeve.datagram import PlainSession, decode_frames, frame_header
from sleeve.link import build_heartbeat
from weave_py.ipam.wire import decode_state, encode_state
from weave_py.monitor import wire as monitor
from weave_py.monitor.codec import MonitorCodec

NETWORK = "10.100.0.0/16"
PODS = 30
_FEATURES = {"Overlays": "fastdp sleeve", "FastdpHealth": "1", "FloodMark": "1", "BridgeMTU": str(DEFAULT_MTU)}
_VXLAN_HEADER_BYTES = 8


@dataclass
class MirroredMesh:
    """What all mirrors share. `state` has the fields that the router has published in the mesh monitor."""

    router_name: PeerName
    router_address: str
    router_short_id: int
    mirrors: dict[PeerName, "Mirror"] = field(default_factory=dict)
    state: dict[str, monitor.FieldValue] = field(default_factory=dict)
    rng: Random = field(default_factory=lambda: Random(1))


class Mirror(asyncio.Protocol):
    """The peer with this `number`, which dials the router."""

    def __init__(self, mesh: MirroredMesh, number: int, version: int = 0) -> None:
        self._mesh, self.number, self.version = mesh, number, version
        self.name, self.host = parse_peer_name(peer_name(number)), str(IPv4Address("10.100.0.0") + number)
        self._uid, self._short_id = mesh.rng.getrandbits(63), (mesh.router_short_id + number) % 4096
        self._loop = asyncio.get_running_loop()
        self._connected = asyncio.Event()
        self._state_version = 0
        self._sleeve = self._open_socket(DEFAULT_PORT, self._reflect_sleeve)
        self._vxlan = self._open_socket(DEFAULT_PORT + 1, self._reflect_vxlan)
        config = MeshConfig(self.name, f"host{number}")
        topology = Topology(self.name, config.nickname, self._uid, rng=mesh.rng, short_id=self._short_id)
        context = Context(LoopScheduler(self._loop), mesh.rng, TIMING, LIMITS, logging.getLogger())
        factory = HandshakeFactory(config, topology, mesh.rng.randbytes, context)
        self._handshake = factory.create(mesh.router_address, 1, (), _FEATURES, LostConnection(), optional=False)
        mesh.mirrors[self.name] = self

    async def connect(self) -> None:
        await self._loop.create_connection(
            lambda: self, self._mesh.router_address, DEFAULT_PORT, local_addr=(self.host, 0)
        )
        while not self._connected.is_set():
            await asyncio.sleep(0.05)
            if self._handshake.result is not None:
                self._send_frame(build_heartbeat(self._handshake.result.connection_uid))

    def close(self) -> None:
        del self._mesh.mirrors[self.name]
        self._transport.abort()
        for sock in (self._sleeve, self._vxlan):
            self._loop.remove_reader(sock)
            sock.close()

    # --- what is made up ---

    def announce_entry(self, changed: PeerName | None = None) -> None:
        """Announce links to all others. If only one has `changed`, a router that supports deltas gets one."""
        self.version += 1
        mirrors = self._mesh.mirrors
        if changed is not None and has_extension(self._session.features, DELTA_EXTENSION):
            listed, removed = ([changed], []) if changed in mirrors else ([], [changed])
            delta = Delta(self.version - 1, removed, self._describe_entry(listed))
            self._send_message(ExtensionTag.DELTA, encode_delta(delta))
            return
        entry = self._describe_entry([self._mesh.router_name, *mirrors.keys() - {self.name}])
        self._send_gossip(Tag.GOSSIP, "topology", wire.encode_stream([wire.encode_messages(wire.encode_entry(entry))]))

    def _describe_entry(self, names: Collection[PeerName]) -> wire.DecodedEntry:
        links = {}
        for name in names:
            other = self._mesh.mirrors.get(name)
            host, outbound = (other.host, self.name < name) if other else (self._mesh.router_address, True)
            links[name] = ListedLink(
                name, f"{host}:{DEFAULT_PORT if outbound else 32768 + self.number}", outbound, True
            )
        return wire.DecodedEntry(self.name, f"host{self.number}", self._uid, self.version, self._short_id, True, links)

    def announce_pods(self) -> None:
        macs: Macs = {address.packed: b"\2\0" + address.packed for address in self._list_pods()}
        update = Update(Version(self.name, self._uid, 1), 0, macs)
        self._send_gossip(Tag.GOSSIP_BROADCAST, "bindings", BindingCodec().encode(Updates([update])))

    def _list_pods(self) -> list[IPv4Address]:
        return [IPv4Address("10.40.0.0") + self.number * PODS + pod for pod in range(PODS)]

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
            self._send_message(tag, messages.encode_gossip_unicast(channel, destination, origin, data))
        elif tag in (Tag.GOSSIP, Tag.GOSSIP_BROADCAST):
            channel, source, data = messages.decode_gossip(payload)
            if source == self._mesh.router_name and (reflected := self._reflect_gossip(channel, data)):
                self._send_gossip(tag, channel, reflected)

    def _reflect_gossip(self, channel: str, data: bytes) -> bytes | None:
        if channel == "IPallocation":
            state = decode_state(data)
            nicknames = {name: f"host{mirror.number}" for name, mirror in self._mesh.mirrors.items()}
            ring = state.ring and state.ring._replace(holder=self.name)
            return encode_state(state._replace(nicknames={**state.nicknames, **nicknames}, ring=ring))
        if channel == "view" and isinstance(update := monitor.decode(data), monitor.StateUpdate):
            return monitor.encode(self._reflect_state(update))
        if channel in ("view", "bindings"):
            codec = MonitorCodec(self.name) if channel == "view" else BindingCodec()
            digest = codec.decode(self.name, data)
            return codec.encode(digest._replace(sender=self.name)) if isinstance(digest, VersionDigest) else None
        return None if channel == "topology" else data

    def _reflect_state(self, update: monitor.StateUpdate) -> monitor.StateUpdate:
        state = self._mesh.state
        state.update(update.changed)
        for key in update.removed:
            state.pop(key, None)
        if not update.base or update.base != self._state_version:
            pods = {f"pod:{int(address):064x}": (f"{address}/12",) for address in self._list_pods()}
            names = {f"called:{address}": (f"shop/web-{int(address):x}",) for address in self._list_pods()}
            update = update._replace(base=0, changed=state | pods | names, removed=())
        self._state_version = update.version
        # The router shares equal fields between nodes, but the half of all links that is inbound has its own ports.
        links = [(key, value) for key, value in update.changed.items() if key.startswith("link:")]
        inbound = {key: (*value[:5], f"{value[5]}{self.number}", *value[6:]) for key, value in links[::2]}
        return update._replace(incarnation=self._uid, changed={**update.changed, **inbound})

    def _send_gossip(self, tag: int, channel: str, data: bytes) -> None:
        self._send_message(tag, messages.encode_gossip(channel, self.name, data))

    def _send_message(self, tag: int, payload: bytes) -> None:
        self._transport.write(self._session.codec.encode(bytes((tag,)) + payload))

    # --- the data paths ---

    def _open_socket(self, port: int, reflect: Callable[[bytes], None]) -> socket.socket:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.bind((self.host, port))
        self._loop.add_reader(sock, lambda: reflect(sock.recv(65536)))
        return sock

    def _reflect_sleeve(self, datagram: bytes) -> None:
        self._connected.set()
        for _, _, frame in decode_frames(datagram[PlainSession.overhead :]):
            if is_special(frame):
                self._send_frame(frame)

    def _send_frame(self, frame: bytes) -> None:
        body = frame_header(self.name, self._mesh.router_name, len(frame)) + frame
        self._sleeve.sendto(PlainSession(self.name).seal(body, df=True), (self._mesh.router_address, DEFAULT_PORT))

    def _reflect_vxlan(self, packet: bytes) -> None:
        if is_special(frame := packet[_VXLAN_HEADER_BYTES:]):
            source, destination = split_vni(int.from_bytes(packet[4:7]))
            self._vxlan.sendto(encode_packet(destination, source, frame), (self._mesh.router_address, DEFAULT_PORT + 1))
