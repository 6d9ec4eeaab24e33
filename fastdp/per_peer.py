"""The data path `fastdp` for kernels that accept no BPF program: a plain VXLAN device for each directly connected peer.

The bridge learns, floods and forwards. A device accepts only frames that its peer captured and that are for this host,
which we announce (feature `FastdpDirect`); all other frames use sleeve, and so does a peer whose floods we must relay.
Devices stay when the router ends, and while frames arrive after a connection has ended. These devices do not check
the sender: anybody who knows the network identifier can send. Source: docs/protocol/vxlan.md, "VNI".
"""

import asyncio
import contextlib
import logging
import socket
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol

from fastdp.codec import DEFAULT_MTU, Cause, vni
from fastdp.diagnostics import describe_per_peer_path
from fastdp.forwarder import DIRECT_FEATURE, HEALTH, HEALTH_FEATURE, FastForwarder, is_ours, port_of
from fastdp.kernel import KernelError, present
from fastdp.maps import Kind, Route, Traffic, host, host_text
from fastdp.retention import GRACE_S
from linux.bpf import socket_filter
from mesh.base.interfaces import ConnectionParams, OverlayError
from mesh.base.names import PeerName
from mesh.overlay.interfaces import Forwarder, ForwarderEvents, KernelSink, PeerRoute, Topology

_ALL_PROTOCOLS = 3
_SOL_PACKET, _IGNORE_OUTGOING = 263, 23
_MAX_FRAME = 65536 + 64
_BATCH_FRAMES = 64
_CHECK_S = 1.0
_STATISTICS = Path("/proc/self/net/dev")
# Socket filter for frames whose first twelve octets are zero: LD W ABS 0, JEQ, and so on (<linux/filter.h>).
_FILTER = (
    (0x20, 0, 0, 0), (0x15, 0, 5, 0), (0x20, 0, 0, 4), (0x15, 0, 3, 0), (0x20, 0, 0, 8), (0x15, 0, 1, 0),
    (0x06, 0, 0, _MAX_FRAME), (0x06, 0, 0, 0),
)  # fmt: skip


class Ends(NamedTuple):
    """The two ends of a device: short ids and addresses of ourselves and the peer, and the UDP port."""

    ourself: int
    peer: int
    local: str
    remote: str
    port: int

    @property
    def name(self) -> str:
        return f"{self.peer:x}"

    def text(self) -> str:
        return f"{self.ourself} {self.peer} {self.local} {self.remote} {self.port}"

    @classmethod
    def parse(cls, text: str) -> "Ends":
        """Read the ends from a device's alias. Raises ValueError."""
        ourself, peer, local, remote, port = text.split()
        return cls(int(ourself), int(peer), local, remote, int(port))


class Devices(Protocol):
    """The plain VXLAN devices of this host, identified by a short name. All methods raise KernelError."""

    def found(self) -> Sequence[tuple[str, int, bool]]:
        """The existing devices: (ends, index, whether it is on the bridge)."""

    def make(self, ends: Ends, vnis: tuple[int, int]) -> int:
        """Make a device, up and off the bridge, replacing one with the same name. `vnis`: in, out.

        Returns its index.
        """

    def join(self, name: str) -> None:
        """Add the device to the bridge."""

    def leave(self, name: str) -> None: ...

    def remove(self, name: str) -> None: ...


@dataclass(slots=True)
class _Device:
    """A device. `until`: when to remove it if its link has ended, in the clock's seconds.

    `peer`: None for an inherited device. `frames`: the number that it had received at the last check without a link.
    """

    ends: Ends
    index: int
    joined: bool
    until: float | None
    ear: socket.socket | None = None
    peer: PeerName | None = None
    frames: int = 0
    removed: bool = False


class DirectDataPath:
    """All links of a router whose kernel accepts no BPF program (`mesh.overlay.interfaces.DataPath`,
    `ForwardingTable`).

    `port` is our mesh port, `mtu` that of the bridge in octets, `problem` the reason why there is no program.
    """

    name = "fastdp"

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        topology: Topology,
        devices: Devices,
        *,
        port: int,
        mtu: int = DEFAULT_MTU,
        problem: str,
        log: logging.Logger,
    ) -> None:
        self.loop = loop
        self.ourself = topology.ourself
        self.log = log
        self.mtu = mtu
        self.problem = problem
        self.table = self
        self.counts: Counter[str] = Counter()
        self._topology = topology
        self.interfaces = devices
        self._port = port
        self._links: dict[PeerName, FastForwarder] = {}
        self._chosen: set[PeerName] = set()
        self._sink: KernelSink | None = None
        self._devices: dict[int, _Device] = {}
        for text, index, joined in devices.found():
            with contextlib.suppress(ValueError):
                ends = Ends.parse(text)
                self._devices[ends.peer] = _Device(ends, index, joined, loop.time() + GRACE_S)
        self.adopted = bool(self._devices)
        self._timer: asyncio.TimerHandle | None = loop.call_later(_CHECK_S, self._check)

    def attach(self, sink: KernelSink) -> None:
        """Set the receiver of learned addresses."""
        self._sink = sink

    def features(self) -> Mapping[str, str]:
        return {HEALTH_FEATURE: HEALTH, DIRECT_FEATURE: "1"}

    def now(self) -> float:
        return self.loop.time()

    def short(self, name: PeerName) -> int | None:
        return self._topology.short_id(name)

    def carries(self, link: FastForwarder, source: PeerName, destination: PeerName) -> bool:
        return source == self.ourself and destination == link.peer

    def serves(self, source: PeerName, hop: PeerName) -> bool:
        """Whether the bridge sends the floods of a source to this neighbour."""
        short = self.short(hop)
        device = None if short is None else self._devices.get(short)
        return source == self.ourself and device is not None and device.joined

    def traffic(self, link: int) -> Traffic:
        """The traffic of a device, given by its index; a frame of several segments counts once."""
        with contextlib.suppress(OSError):
            name = socket.if_indextoname(link)
            for line in _STATISTICS.read_text().splitlines():
                found, _, numbers = line.partition(":")
                if found.strip() == name:
                    figures = [int(number) for number in numbers.split()]
                    return Traffic(figures[9], figures[8], figures[1], figures[0])
        return Traffic()

    def prepare(self, params: ConnectionParams, events: ForwarderEvents) -> FastForwarder:
        local, remote = params.local_address[0], params.remote_address[0]
        if not is_ours(params):
            raise OverlayError(f"{self.problem}, and peers of Weave Net send what takes it")
        if params.session_key is not None:
            raise OverlayError(f"the connection is encrypted, and {self.problem}")
        try:
            return FastForwarder(self, params, events, Route(Kind.FAST, host(remote), host(local), direct=True))
        except (OSError, ValueError) as error:
            raise OverlayError(str(error)) from error

    def port_of(self, params: ConnectionParams) -> int:
        return port_of(params, self._port)

    def report(self) -> Mapping[str, object]:
        return {"Fastdp": describe_per_peer_path(self)}

    @property
    def revision(self) -> object:
        return [link.reason for link in self._links.values()]

    def links(self) -> Sequence[FastForwarder]:
        return list(self._links.values())

    @property
    def ports(self) -> list[int]:
        """The UDP ports that we listen on."""
        return sorted({device.ends.port for device in self._devices.values()})

    # --- devices ---

    def register(self, forwarder: FastForwarder) -> int:
        """A link begins; its device is made now. Returns the index of its counters. Raises KernelError."""
        device = self._device(forwarder)
        device.removed = False
        self._links[forwarder.peer] = forwarder
        return device.index

    def _device(self, forwarder: FastForwarder) -> _Device:
        """The device of a link, made again if its ends have changed. Raises KernelError."""
        ourself, peer = self.short(self.ourself), self.short(forwarder.peer)
        if ourself is None or peer is None:
            raise KernelError("there is no short id")
        ends = Ends(ourself, peer, host_text(forwarder.route.local), host_text(forwarder.route.hop), forwarder.port)
        device = self._devices.get(peer)
        if device is None or device.ends != ends:
            if device is not None:
                self._forget(device)
            index = self.interfaces.make(ends, (vni(peer, ourself), vni(ourself, peer)))
            device = self._devices[peer] = _Device(ends, index, joined=False, until=None)
        device.until, device.peer = None, forwarder.peer
        if device.ear is None:
            device.ear = _ear(device.index)
            self.loop.add_reader(device.ear, self._readable, device.ear, forwarder.peer)
        return device

    def unregister(self, forwarder: FastForwarder) -> None:
        if self._links.get(forwarder.peer) is not forwarder:
            return
        del self._links[forwarder.peer]
        self._chosen.discard(forwarder.peer)
        peer = self.short(forwarder.peer)
        device = None if peer is None else self._devices.get(peer)
        if device is not None:
            device.until = self.now() + GRACE_S

    def set_passwords(self, passwords: Sequence[bytes]) -> None:
        """Nothing to do: these devices serve no encrypted connection."""

    def drop_peer(self, name: PeerName) -> None:
        """A peer was removed from the mesh: its device ends with its link."""
        for device in self._devices.values():
            device.removed |= device.peer == name

    def _is_abandoned(self, device: _Device) -> bool:
        """Whether a device has no link, and its peer is removed or has sent nothing for the grace time."""
        if device.until is None:
            return False
        frames, before = self.traffic(device.index).frames_in, device.frames
        # A peer that is reached by a relay needs no device.
        if frames > before and device.peer is not None and self._topology.unicast(device.peer) is None:
            device.until = self.now() + GRACE_S
        device.frames = frames
        return device.removed or device.until <= self.now()

    def _check(self) -> None:
        """Remove devices whose links ended long ago; replace those that were removed by other programs."""
        self._timer = self.loop.call_later(_CHECK_S, self._check)
        for device in list(self._devices.values()):
            if self._is_abandoned(device):
                self._forget(device)
            elif not present(device.index):
                self._forget(device)
                link = next((one for one in self.links() if self.short(one.peer) == device.ends.peer), None)
                with self._counted():
                    if link is not None:
                        made = self._device(link)
                        if device.joined:
                            self.interfaces.join(made.ends.name)
                        made.joined = device.joined

    def _forget(self, device: _Device) -> None:
        self._devices.pop(device.ends.peer, None)
        if device.ear is not None:
            self.loop.remove_reader(device.ear)
            device.ear.close()
        with self._counted():
            self.interfaces.remove(device.ends.name)

    def close(self) -> None:
        """Close our sockets; the kernel continues to forward."""
        if self._timer is not None:
            self._timer.cancel()
        for device in self._devices.values():
            if device.ear is not None:
                self.loop.remove_reader(device.ear)
                device.ear.close()

    @contextlib.contextmanager
    def _counted(self) -> Iterator[None]:
        try:
            yield
        except KernelError as error:
            self.counts["device-error"] += 1
            self.log.warning("fastdp: %s", error)

    def _readable(self, ear: socket.socket, peer: PeerName) -> None:
        for _ in range(_BATCH_FRAMES):
            try:
                frame = ear.recv(_MAX_FRAME)
            except OSError:
                return
            link = self._links.get(peer)
            if link is None or not link.heard(frame):
                self.counts["foreign-heartbeat"] += 1

    # --- forwarding table ---

    def address(self, mac: bytes, owner: PeerName | None) -> None:
        """Nothing to do: the bridge learns addresses itself."""

    def seen(self, mac: bytes) -> float:
        return 0.0

    def flood(self, source: PeerName, hops: Mapping[PeerName, Forwarder]) -> None:
        """Nothing to do: the bridge floods to its devices."""

    def routes(self, peers: Sequence[PeerRoute]) -> Collection[PeerName]:
        for peer, link in list(self._links.items()):
            link.bar(Cause.RELAYS if self._topology.broadcast(peer) else Cause.NOTHING)
        carried = {name: forwarder for name, forwarder, _ in peers if forwarder is not None}
        for device in list(self._devices.values()):
            self._place(device, carried)
        return {peer.name for peer in peers if self.serves(self.ourself, peer.name)}

    def _place(self, device: _Device, carried: Mapping[PeerName, Forwarder]) -> None:
        """Put a device on the bridge if its link carries the peer's frames. Without a link it stays as it is."""
        peer = next((name for name in carried if self.short(name) == device.ends.peer), None)
        if peer is None:
            return
        with self._counted():
            wanted = carried[peer] is self._links.get(peer)
            if wanted:
                device = self._device(self._links[peer])
            if wanted and not device.joined:
                assert self._sink is not None, "attach comes before routes"
                self.interfaces.join(device.ends.name)
                # The bridge learns the peer's addresses now. An entry in our table would cause a second copy.
                self._sink.forget(peer)
            elif not wanted and device.joined:
                self.interfaces.leave(device.ends.name)
            device.joined = wanted


def _ear(index: int) -> socket.socket:
    """A socket that receives frames with zeros as addresses from a device; the bridge drops them.

    Raises KernelError.
    """
    try:
        ear = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        socket_filter.attach(ear, _FILTER)
        with contextlib.suppress(OSError):
            ear.setsockopt(_SOL_PACKET, _IGNORE_OUTGOING, 1)
        ear.bind((socket.if_indextoname(index), _ALL_PROTOCOLS))
        return ear
    except OSError as error:
        raise KernelError(f"heartbeats cannot be heard: {error.strerror}") from error
