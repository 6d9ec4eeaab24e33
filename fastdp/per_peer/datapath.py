"""Per-peer VXLAN: the data path `fastdp` for kernels that accept no eBPF program, with one device for each neighbour.

The bridge learns, floods and forwards. A device accepts only frames that its peer captured for this host, which the
feature `FastdpDirect` announces. All other frames use sleeve, and so does a peer whose floods we must relay. Devices
outlive the router, and outlive a connection while frames arrive. They do not check the sender's address, so anybody who
knows the VNI can send to them. Source: docs/protocol/vxlan.md, "VNI".

A thread changes the devices, since that takes the kernel's RTNL lock. A device's record follows once the change is
complete, so that sleeve carries the peer's frames until the bridge does.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol

from fastdp.codec import HoldCause, make_vni, parse_probe_reply, parse_probe_serial
from fastdp.diagnostics import describe_path
from fastdp.forwarder import BATCH_FRAMES, MAX_FRAME_BYTES, PER_PEER_FEATURE, FastForwarder, VxlanDataPath, is_weave_py
from fastdp.kernel import KernelError
from fastdp.maps import KernelPathKind, KernelRoute, LinkCounters, format_host, pack_host
from fastdp.per_peer.drops import DeviceDrops
from fastdp.timing import TIMING
from linux.background import OrderedWriter, call_when_done
from linux.bpf import socket_filter
from linux.interface_counters import InterfaceCounters, read_interface_counters
from linux.netlink.links import interface_exists
from mesh.base.interfaces import ConnectionParams, OverlayError
from mesh.base.names import PeerName
from mesh.overlay.bridge_mtu import parse_announced_mtu
from mesh.overlay.interfaces import Forwarder, ForwarderEvents, ForwardingTopology, KernelSink, PeerRoute

_ETH_P_ALL = 3
_SOL_PACKET, _PACKET_IGNORE_OUTGOING = 263, 23
# A classic BPF filter for frames whose MAC addresses are both zero: LD W ABS 0, JEQ, and so on (<linux/filter.h>).
_HEARTBEAT_FILTER = (
    (0x20, 0, 0, 0), (0x15, 0, 5, 0), (0x20, 0, 0, 4), (0x15, 0, 3, 0), (0x20, 0, 0, 8), (0x15, 0, 1, 0),
    (0x06, 0, 0, MAX_FRAME_BYTES), (0x06, 0, 0, 0),
)  # fmt: skip
_ALL_FRAMES_FILTER = ((0x06, 0, 0, MAX_FRAME_BYTES),)
_ZERO_MACS = bytes(12)
_DEVICE_CHECK_S = 1.0  # between two checks of the devices


class TunnelEnds(NamedTuple):
    """The two VTEPs of a device: their short ids, their addresses, and the UDP port."""

    own_id: int
    peer_id: int
    local: str
    remote: str
    port: int

    @property
    def name(self) -> str:
        return f"{self.peer_id:x}"

    def format_alias(self) -> str:
        return " ".join(map(str, self))

    @classmethod
    def parse(cls, alias: str) -> TunnelEnds:
        """Parse a device's alias. Raises ValueError."""
        own_id, peer_id, local, remote, port = alias.split()
        return cls(int(own_id), int(peer_id), local, remote, int(port))


class PerPeerBackend(Protocol):
    """The per-peer VXLAN devices of this host, identified by `TunnelEnds.name`. All methods raise KernelError."""

    def list_devices(self) -> Sequence[tuple[TunnelEnds, int, bool]]:
        """Return the ends and the ifindex of each device, and whether it is on the bridge."""

    def create_device(self, ends: TunnelEnds, vnis: tuple[int, int]) -> int:
        """Create or replace a device, up but off the bridge, with these VNIs (in, out). Return its ifindex."""

    def join_bridge(self, name: str) -> None: ...

    def leave_bridge(self, name: str) -> None: ...

    def remove_device(self, name: str) -> None: ...


@dataclass(slots=True, eq=False, repr=False)
class _PeerDevice:
    ends: TunnelEnds
    # 0 until the kernel has created the device.
    ifindex: int
    joined: bool
    # When to remove the device, on the event loop's clock. None while it has a link.
    expires_at: float | None
    heartbeat_socket: socket.socket | None = None
    # None for an inherited device.
    peer: PeerName | None = None
    # The number of frames received, at the last check without a link.
    frames_in: int = 0
    peer_removed: bool = False
    # Whether the thread is still creating the device, or moving it onto or off the bridge.
    is_changing: bool = False
    # While the link is idle, the socket takes all frames, so that the first one is noticed without polling.
    idle: bool = False
    # The special frames that the socket has read, and the other frames that the prober knows of.
    specials: int = 0
    reported_out: int = 0
    reported_in: int = 0
    drops: DeviceDrops = field(default_factory=DeviceDrops)


class PerPeerDataPath(VxlanDataPath):
    """All links on per-peer VXLAN (`mesh.overlay.interfaces.DataPath`, and its own `KernelForwardingTable`).

    `problem` is the reason why this host runs no eBPF programs.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        topology: ForwardingTopology,
        backend: PerPeerBackend,
        *,
        port: int,
        mtu: int,
        problem: str,
        log: logging.Logger,
    ) -> None:
        super().__init__(loop, topology.ourself, port, mtu, log)
        self.table = self
        self._problem = problem
        self._topology = topology
        self._backend = backend
        self._writer = OrderedWriter("vxlan")
        self._is_closed = False
        self._devices = {
            ends.peer_id: _PeerDevice(ends, ifindex, joined, loop.time() + TIMING.grace)
            for ends, ifindex, joined in backend.list_devices()
        }
        self._adopted = bool(self._devices)
        # The kernel's errors since the last check, and in the interval before it. A lasting error is logged once.
        self._errors: set[str] = set()
        self._previous_errors: set[str] = set()

    def features(self) -> Mapping[str, str]:
        return {**super().features(), PER_PEER_FEATURE: "1"}

    def attach(self, sink: KernelSink) -> None:
        self.sink = sink
        self._timer = self.loop.call_later(_DEVICE_CHECK_S, self._check_devices)

    def prepare(self, params: ConnectionParams, events: ForwarderEvents) -> FastForwarder:
        local, remote = params.local_address[0], params.remote_address[0]
        if not is_weave_py(params):
            raise OverlayError(f"{self._problem}, which Weave Net's peers require")
        if params.session_key is not None:
            # An unencrypted connection that this one replaces has ended by then.
            self.loop.call_soon(self._remove_unlinked_device, params.remote)
            raise OverlayError(f"the connection is encrypted, and {self._problem}")
        if (peer_mtu := parse_announced_mtu(params.features) or 0) > self.mtu:
            # The device would pass larger packets straight to the bridge, which drops them.
            self.loop.call_soon(self._remove_unlinked_device, params.remote)
            raise OverlayError(f"the peer's MTU {peer_mtu} exceeds ours, and {self._problem}")
        try:
            return FastForwarder(
                self,
                params,
                events,
                KernelRoute(KernelPathKind.FAST, pack_host(remote), pack_host(local), per_peer=True),
            )
        except (OSError, ValueError) as error:
            raise OverlayError(str(error)) from error

    def list_hosts(self) -> set[str]:
        return {device.ends.remote for device in self._devices.values()}

    def list_ports(self) -> set[int]:
        return {self._mesh_port + 1, *(device.ends.port for device in self._devices.values())}

    def report(self) -> Mapping[str, object]:
        ports = sorted({device.ends.port for device in self._devices.values()})
        return {"Fastdp": describe_path(self, "a device per peer", self._problem, ports, self._adopted, {})}

    def set_passwords(self, passwords: Sequence[bytes], holders: Collection[PeerName], *, encrypts: bool) -> None:
        """Do nothing: these devices serve no encrypted connection."""

    def drop_peer(self, name: PeerName) -> None:
        for device in self._devices.values():
            device.peer_removed |= device.peer == name

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        for device in self._devices.values():
            self._close_socket(device)

    # --- calls from forwarders ---

    def short_id(self, name: PeerName) -> int | None:
        return self._topology.short_id(name)

    def register(self, forwarder: FastForwarder) -> int:
        # A new peer may connect before gossip has brought its short id. `_follow_short_ids` then creates the device.
        if self.short_id(forwarder.peer) is not None:
            self._ensure_device(forwarder).peer_removed = False
        self._links[forwarder.peer] = forwarder
        return forwarder.route.link

    def unregister(self, forwarder: FastForwarder) -> None:
        if self._links.get(forwarder.peer) is forwarder:
            del self._links[forwarder.peer]
            for device in self._devices.values():
                if device.peer == forwarder.peer:
                    device.expires_at = self.loop.time() + TIMING.grace

    def is_device_blocked(self, peer: PeerName) -> bool:
        device = self._find_device(peer)
        return device is not None and device.drops.is_blocked(self.loop.time())

    def read_link_counters(self, index: int) -> LinkCounters:
        """Return the counters of the device with this ifindex. A GSO frame counts once."""
        counters = _read_counters(index)
        return LinkCounters(counters.tx_packets, counters.tx_bytes, counters.rx_packets, counters.rx_bytes)

    def poll_frames(self, forwarder: FastForwarder) -> None:
        device = self._find_device(forwarder.peer)
        if device is None or device.heartbeat_socket is None or device.idle:
            return
        counters = _read_counters(device.ifindex)
        device.drops.record_counters(counters.tx_packets, counters.tx_drops, self.loop.time())
        # A peer without probes gives no such evidence, and sleeve is the safe choice then.
        if forwarder.prober.take_answered() or not forwarder.prober.can_probe:
            device.drops.record_answer(self.loop.time())
        # The device counts special frames too. Reading them afterwards ensures that none passes for a container's.
        self._read_heartbeats(device)
        sent = max(0, counters.tx_packets + counters.tx_drops - device.reported_out)
        received = max(0, counters.rx_packets - device.specials - device.reported_in)
        device.reported_out += sent
        device.reported_in += received
        forwarder.prober.add_frames(sent, received)
        if not (sent or received):
            _set_idle(device, True)

    # --- devices ---

    def _find_device(self, peer: PeerName) -> _PeerDevice | None:
        peer_id = self.short_id(peer)
        return None if peer_id is None else self._devices.get(peer_id)

    def _ensure_device(self, link: FastForwarder) -> _PeerDevice:
        """Return the device of a link, recreated if its ends have changed. Raises KernelError."""
        own_id, peer_id = self.short_id(self.ourself), self.short_id(link.peer)
        if own_id is None or peer_id is None:
            raise KernelError("there is no short id")
        ends = TunnelEnds(own_id, peer_id, format_host(link.route.local), format_host(link.route.next_hop), link.port)
        device = self._devices.get(peer_id)
        if device is None or device.ends != ends:
            if device is not None:
                self._remove_device(device)
            device = self._create_device(ends)
        device.expires_at, device.peer = None, link.peer
        if link.route.link != device.ifindex:
            link.use_counters(device.ifindex)
        if device.ifindex and device.heartbeat_socket is None:
            device.heartbeat_socket = _open_heartbeat_socket(device.ifindex)
            self.loop.add_reader(device.heartbeat_socket, self._read_heartbeats, device)
            _set_idle(device, True)
        return device

    def _create_device(self, ends: TunnelEnds) -> _PeerDevice:
        """Begin to create a device. If that fails, `_check_devices` finds it missing. Raises KernelError."""
        device = self._devices[ends.peer_id] = _PeerDevice(ends, ifindex=0, joined=False, expires_at=None)
        vnis = make_vni(ends.peer_id, ends.own_id), make_vni(ends.own_id, ends.peer_id)

        def record_ifindex(ifindex: int) -> None:
            device.ifindex = ifindex

        self._change_device(device, partial(self._backend.create_device, ends, vnis), record_ifindex)
        return device

    def _change_device[T](self, device: _PeerDevice, change: Callable[[], T], record: Callable[[T], None]) -> None:
        """Run `change` in the thread, and pass its result to `record`. Raises KernelError, unless that comes late."""
        future = self._writer.write(change)
        if future.done():
            record(future.result())
            return

        def finish() -> None:
            device.is_changing = False
            with self._count_errors():
                result = future.result()
                if not self._is_closed:
                    record(result)
                    self.sink.rewrite_tables()

        device.is_changing = True
        call_when_done(self.loop, future, finish)

    def _follow_short_ids(self) -> None:
        """Give each link a device for the current short ids, which may arrive late, and change after a collision."""
        for outdated in list(self._devices.values()):
            if outdated.peer is not None and self.short_id(outdated.peer) not in (None, outdated.ends.peer_id):
                self._remove_device(outdated)
        for link in self.links():
            if (peer_id := self.short_id(link.peer)) is None:
                continue
            device = self._devices.get(peer_id)
            # While two neighbours claim one short id, the one that has the device keeps it.
            if device is None or device.peer == link.peer or device.peer not in self._links:
                with self._count_errors():
                    self._ensure_device(link)

    def _is_abandoned(self, device: _PeerDevice) -> bool:
        """Return whether a device has no link, and its peer was removed or has sent nothing for the grace period."""
        if device.expires_at is None:
            return False
        frames_in = self.read_link_counters(device.ifindex).frames_in
        # A peer that is reached through a relay needs no device.
        if frames_in > device.frames_in and device.peer is not None and self._topology.unicast(device.peer) is None:
            device.expires_at = self.loop.time() + TIMING.grace
        device.frames_in = frames_in
        return device.peer_removed or device.expires_at <= self.loop.time()

    def _check_devices(self) -> None:
        """Remove abandoned devices. Have `set_routes` replace deleted ones, and retry what the kernel has refused."""
        self._timer = self.loop.call_later(_DEVICE_CHECK_S, self._check_devices)
        self._previous_errors, self._errors = self._errors, set()
        for device in list(self._devices.values()):
            if self._is_abandoned(device):
                self._remove_device(device)
            elif not device.is_changing and not interface_exists(device.ifindex):
                self._remove_device(device)
                self.sink.rewrite_tables()
        if self._previous_errors:
            self.sink.rewrite_tables()

    def _remove_unlinked_device(self, peer: PeerName) -> None:
        if peer not in self._links and (device := self._find_device(peer)) is not None:
            self._remove_device(device)

    def _remove_device(self, device: _PeerDevice) -> None:
        self._devices.pop(device.ends.peer_id, None)
        self._close_socket(device)
        removal = self._writer.submit(partial(self._backend.remove_device, device.ends.name))

        def check_removal() -> None:
            with self._count_errors():
                removal.result()

        call_when_done(self.loop, removal, check_removal)

    def _close_socket(self, device: _PeerDevice) -> None:
        if device.heartbeat_socket is not None:
            self.loop.remove_reader(device.heartbeat_socket)
            # Closing a packet socket waits for an RCU grace period.
            self._writer.submit(device.heartbeat_socket.close)
            device.heartbeat_socket = None

    @contextlib.contextmanager
    def _count_errors(self) -> Iterator[None]:
        try:
            yield
        except KernelError as error:
            self.counts["device-error"] += 1
            if str(error) not in self._errors and str(error) not in self._previous_errors:
                self.log.warning("fastdp: %s", error)
            self._errors.add(str(error))

    def _read_heartbeats(self, device: _PeerDevice) -> None:
        for _ in range(BATCH_FRAMES):
            if device.heartbeat_socket is None:
                return
            try:
                frame = device.heartbeat_socket.recv(MAX_FRAME_BYTES)
            except BlockingIOError:
                return
            except OSError:
                # The device was set down, and libuv stops watching a socket that has had an error.
                self.loop.remove_reader(device.heartbeat_socket)
                self.loop.add_reader(device.heartbeat_socket, self._read_heartbeats, device)
                return
            link = None if device.peer is None else self._links.get(device.peer)
            if not frame.startswith(_ZERO_MACS):
                _set_idle(device, False)
                if link is not None:
                    link.prober.report_activity()
                continue
            device.specials += 1
            if link is not None and parse_probe_reply(frame) is not None:
                link.prober.on_kernel_reply(parse_probe_serial(frame))
            elif link is None or not link.on_heartbeat(frame):
                self.counts["foreign-heartbeat"] += 1

    # --- forwarding table ---

    def set_mac_owner(self, mac: bytes, owner: PeerName | None) -> None:
        """Do nothing: the bridge learns addresses in its own FDB."""

    def read_last_seen(self, mac: bytes) -> float:
        return 0.0

    def set_flood_hops(self, source: PeerName, hops: Mapping[PeerName, Forwarder]) -> None:
        """Do nothing: the bridge floods to all its ports."""

    def floods_to(self, source: PeerName, hop: PeerName) -> bool:
        device = self._find_device(hop)
        return source == self.ourself and device is not None and device.joined

    def set_routes(self, peers: Sequence[PeerRoute]) -> Collection[PeerName]:
        self._follow_short_ids()
        for link in self.links():
            # The bridge floods to every device, and an unlisted link must carry no floods.
            is_unlisted = self._topology.unicast(link.peer) == link.peer != self._topology.upstream(link.peer)
            must_relay = is_unlisted or self._topology.broadcast(link.peer)
            link.link.set_hold_cause(HoldCause.MUST_RELAY if must_relay else HoldCause.NONE)
        forwarders = {peer.name: peer.forwarder for peer in peers if peer.forwarder is not None}
        for device in list(self._devices.values()):
            self._update_bridge_port(device, forwarders)
        return {peer.name for peer in peers if self.floods_to(self.ourself, peer.name)}

    def _update_bridge_port(self, device: _PeerDevice, forwarders: Mapping[PeerName, Forwarder]) -> None:
        """Keep a device on the bridge exactly while its link carries the peer's frames. Without a route it stays."""
        peer = next((name for name in forwarders if self.short_id(name) == device.ends.peer_id), None)
        if peer is None:
            return
        with self._count_errors():
            selected = forwarders[peer] is self._links.get(peer)
            if selected:
                # A new neighbour that claims the same short id may have taken the device.
                device = self._ensure_device(self._links[peer])
            if selected == device.joined or device.is_changing or not device.ifindex:
                return

            def record_port(_: None) -> None:
                device.joined = selected
                if selected:
                    # The bridge learns the peer's addresses now. An entry in our MAC table would cause a second copy.
                    self.sink.forget_peer_macs(peer)

            move = self._backend.join_bridge if selected else self._backend.leave_bridge
            self._change_device(device, partial(move, device.ends.name), record_port)


def _read_counters(ifindex: int) -> InterfaceCounters:
    """Return a device's counters, or zeros if it has been deleted."""
    with contextlib.suppress(OSError):
        if counters := read_interface_counters(socket.if_indextoname(ifindex)):
            return counters
    return InterfaceCounters(0, 0, 0, 0, 0, 0)


def _set_idle(device: _PeerDevice, idle: bool) -> None:
    """Let the device's socket take all frames in both directions, or only the special frames that arrive."""
    if device.idle != idle and device.heartbeat_socket is not None:
        device.idle = idle
        with contextlib.suppress(OSError):
            socket_filter.attach(device.heartbeat_socket, _ALL_FRAMES_FILTER if idle else _HEARTBEAT_FILTER)
            device.heartbeat_socket.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, not idle)


def _open_heartbeat_socket(ifindex: int) -> socket.socket:
    """Open a packet socket for the heartbeats on a device, which the bridge would drop. Raises KernelError."""
    try:
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        socket_filter.attach(sock, _HEARTBEAT_FILTER)
        with contextlib.suppress(OSError):
            sock.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
        sock.bind((socket.if_indextoname(ifindex), _ETH_P_ALL))
        return sock
    except OSError as error:
        raise KernelError(f"unable to receive heartbeats: {error.strerror}") from error
