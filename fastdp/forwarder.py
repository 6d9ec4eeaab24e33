"""fastdp on one connection: the I/O around `FastLink`, and the base class of the two VXLAN data paths.

The kernel sends the bridge's frames by itself. A forwarder sends heartbeats, and the few frames that come from Python.
Source: docs/protocol/vxlan.md, "Heartbeats".
"""

import asyncio
import contextlib
import errno
import logging
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from ipaddress import IPv6Address

from fastdp import udp
from fastdp.codec import encode_heartbeat, encode_heartbeat_probe, encode_packet, make_vni
from fastdp.esp import UDP_FEATURE, UDP_HEADER_BYTES, packet_overhead
from fastdp.esp_link import EspLink
from fastdp.esp_session import EspSession
from fastdp.kernel import KernelError
from fastdp.kernel_thread import KernelThread
from fastdp.link import FastLink
from fastdp.link_probes import FastProber
from fastdp.maps import KernelRoute, LinkCounters, RecordedReply
from fastdp.timing import TIMING
from mesh.base.config import ROUTER_PRIORITY
from mesh.base.interfaces import AttrValue, ConnectionParams, OverlayError
from mesh.base.names import PeerName, address_text, peer_label
from mesh.base.probing import MTU_TRIAL, RECEIPT, ProbeKind, Prober
from mesh.base.timers import LinkTimer
from mesh.overlay.bridge_mtu import MIN_MTU, parse_announced_mtu
from mesh.overlay.frames import ETHERNET_HEADER
from mesh.overlay.interfaces import ForwarderEvents, KernelSink, LinkTraffic, PathTraits

# The handshake feature of a peer that understands HEALTH messages, which every weave_py router does.
HEALTH_FEATURE = "FastdpHealth"
# The feature of a peer with per-peer VXLAN: from a neighbour it accepts only frames that the neighbour captured for it.
PER_PEER_FEATURE = "FastdpDirect"
# The feature with a router's own VXLAN port, to which it sends on the connections that it has accepted.
PORT_FEATURE = "FastdpPort"
# The most frames to read in one turn of the event loop, and the buffer for one of them.
BATCH_FRAMES, MAX_FRAME_BYTES = 64, 65536 + 64
_COUNTER_NAMES = tuple(name.replace("_", "-") for name in LinkCounters._fields)


class VxlanDataPath(ABC):
    """What the eBPF and the per-peer data path share. `port` is our mesh port, and `mtu` the bridge's, in bytes."""

    name = "fastdp"
    traits = PathTraits(has_flood_mark=True, logs_faults=True)
    # Whether `set_link_mtu` has an effect.
    has_link_mtus = False
    # `attach` sets it before the first connection.
    sink: KernelSink

    def __init__(
        self, loop: asyncio.AbstractEventLoop, ourself: PeerName, port: int, mtu: int, log: logging.Logger
    ) -> None:
        self.loop = loop
        self.ourself = ourself
        self.mtu = mtu
        self.log = log
        self.counts: Counter[str] = Counter()
        self.kernel_thread = KernelThread(loop)
        # Called with the MTU of a peer that announces none, as its heartbeats show it.
        self.on_unannounced_mtu: Callable[[int], None] = lambda mtu: None
        # The UDP ports of all links so far. Their devices are created later, and must be guarded from the start.
        self.link_ports: set[int] = set()
        self._mesh_port = port
        self._links: dict[PeerName, FastForwarder] = {}
        self._timer: asyncio.TimerHandle | None = None

    @property
    def revision(self) -> object:
        return [(link.reason, link.link.mtu.current, link.direct, link.direct_reason) for link in self._links.values()]

    def features(self) -> Mapping[str, str]:
        return {HEALTH_FEATURE: "1", UDP_FEATURE: "1", PORT_FEATURE: str(self._mesh_port + 1)}

    def links(self) -> Sequence[FastForwarder]:
        return list(self._links.values())

    def set_mtu(self, mtu: int) -> None:
        """Follow a change of the bridge's MTU. It applies to later links."""
        self.mtu = mtu

    def choose_port(self, params: ConnectionParams) -> int:
        """Return the UDP port of a connection: one above the mesh port of the end that accepted it."""
        return (params.remote_address[1] if params.outbound else self._mesh_port) + 1

    @abstractmethod
    def list_hosts(self) -> Collection[str]:
        """Return the addresses that the kernel exchanges VXLAN with, also without a connection."""

    @abstractmethod
    def list_ports(self) -> Collection[int]:
        """Return the UDP ports at which the kernel accepts VXLAN."""

    def is_port_open(self, port: int) -> bool:
        """Return whether a link can use this UDP port without `open_port`."""
        return True

    def serves(self, forwarder: FastForwarder) -> bool:
        """Return whether the kernel still exchanges packets with the host of a new link, at its port."""
        return False

    def open_port(self, port: int) -> None:
        """Accept VXLAN at this UDP port. It runs on the `KernelThread`. Raises KernelError, IpsecError."""
        return

    @abstractmethod
    def short_id(self, name: PeerName) -> int | None:
        """Return the short id of a peer, or None if it owns none."""

    @abstractmethod
    def register(self, forwarder: FastForwarder) -> int:
        """Add a link, and return the index of its counters. Raises KernelError."""

    @abstractmethod
    def unregister(self, forwarder: FastForwarder) -> None: ...

    def expel_peer(self, name: PeerName) -> None:
        """Refuse at once what a peer could still send on its ended links, if this data path encrypts them."""
        return

    def send_by_device(self, route: KernelRoute, vni: int, probe: bytes, priority: int) -> bool:
        """Have a VXLAN device send a probe or a heartbeat. Return False if this data path cannot."""
        return False

    def is_device_blocked(self, peer: PeerName) -> bool:
        """Return whether the host drops the packets of a link's device, so that a socket's packets prove nothing."""
        return False

    def set_link_mtu(self, index: int, mtu: int) -> None:
        """Have the kernel pass larger packets for the link with this index up to the router."""
        return

    def read_last_reply(self, peer: PeerName) -> RecordedReply | None:
        """Return the peer's last reply to a kernel probe, if this data path records it."""
        return None

    @abstractmethod
    def read_link_counters(self, index: int) -> LinkCounters: ...

    @abstractmethod
    def poll_frames(self, forwarder: FastForwarder) -> None:
        """Pass the frames that the kernel has counted on a link to its prober. Later ones must reach it, too."""


class FastForwarder:
    """fastdp on one connection (`mesh.overlay.interfaces.Forwarder`, `FastLinkEffects`, `ProberEffects`).

    `esp` is set if the link is encrypted. Raises OverlayError, OSError.
    """

    def __init__(
        self,
        path: VxlanDataPath,
        params: ConnectionParams,
        events: ForwarderEvents,
        route: KernelRoute,
        esp: EspSession | None = None,
    ) -> None:
        self._path = path
        self._events = events
        self.send_control, self.on_established = events.send_control, events.on_established
        self.peer = params.remote
        self.route = route
        self.port = port = path.choose_port(params)
        remote = params.remote_address[0]
        self._v6 = ":" in remote
        if self._v6 and IPv6Address(remote).is_link_local:
            raise OverlayError("the peer's address is link-local")
        self._endpoint = address_text((remote, port))
        self._label = peer_label(params.remote, params.remote_nickname)
        self.connection_uid = params.connection_uid
        self._is_dialer = params.outbound
        self.features = params.features
        # The MTU of the peer's bridge. If that announces none, it is 0 until the length of a heartbeat shows it.
        self.peer_mtu = parse_announced_mtu(params.features) or 0
        # Whether containers' IP packets leave without encapsulation, and why some or all do not (`fastdp.direct`).
        self.direct, self.direct_reason = False, "this host has no eBPF"
        self.esp = esp
        self.cipher = "" if esp is None else "IPsec"
        self._esp_overhead = None if esp is None else packet_overhead(path.mtu)
        self.link = FastLink(
            self, self.connection_uid, path.mtu, weave_py=is_weave_py(params), port=port, v6=self._v6,
            esp_overhead=self._esp_overhead, can_narrow=path.has_link_mtus and not params.is_weave_net,
        )  # fmt: skip
        if esp is not None:
            esp.link_works = lambda: self.link.works
        self.prober = FastProber(
            self, self.link, self.connection_uid, peer_detects=not params.is_weave_net,
            kernel_answers=params.features.get(PER_PEER_FEATURE) != "1",
        )  # fmt: skip
        self.counts: Counter[str] = Counter()
        self._counters_at_start = LinkCounters()
        self._reply_polled_at = path.loop.time()
        self._socket = udp.connect_socket(params.local_address[0], remote, port)
        path.link_ports.add(port)
        # Only heartbeats prove the path to a peer that answers no probes. Weave Net sends its frames to their source,
        # which a device takes from the route before Linux 6.0.
        self._has_device_heartbeats = not self.prober.can_probe and (
            is_weave_py(params) or udp.find_source(remote, port) == params.local_address[0]
        )
        self._timer = LinkTimer(path.loop, self.link)
        self._is_opened = self._is_registered = self._stopped = False
        self.esp_link: EspLink | None = None
        if esp is not None:
            thread = path.kernel_thread
            self.esp_link = EspLink(path.loop, thread, esp, self.link, events, self._timer.arm, self.log_event)

    # --- calls from the data path selection ---

    def confirm(self) -> None:
        """Start the link, once its port is open and cleartext is blocked. It sends nothing until then."""
        if self._stopped or self._is_opened:
            return
        self._is_opened = True
        if self._path.serves(self):
            # Without a link, the kernel's retained entry for the peer would give way to sleeve meanwhile.
            self._register()
        open_port = partial(self._path.open_port, self.port)
        if self.esp_link is not None:
            self.esp_link.open(open_port, self._start_late)
        elif self._path.is_port_open(self.port):
            self._start_link()
        else:
            self._path.kernel_thread.call(open_port, lambda _: self._start_late(), self._fail)

    def _start_late(self) -> None:
        if not self._stopped:
            self._start_link()
            self._path.sink.rewrite_tables(self.peer)

    def _start_link(self) -> None:
        self._register()
        if not self._stopped:
            self.link.confirm(self._path.loop.time())
            self._timer.arm()

    def _register(self) -> None:
        if not self._is_registered:
            try:
                self.use_counters(self._path.register(self))
                self._is_registered = True
            except KernelError as error:
                self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._events.on_failed(OverlayError(str(error)))

    def on_control_message(self, tag: int, payload: bytes) -> None:
        if self._stopped:
            return
        self.link.on_control(tag, payload, self._path.loop.time())
        if self.esp_link is not None:
            self.esp_link.on_control_message(tag, payload)
        self._timer.arm()

    def list_probers(self) -> Sequence[Prober]:
        return (self.prober,)

    def set_slow_heartbeats(self, slow: bool) -> None:
        self.link.set_slow_heartbeats(slow)
        self._timer.arm()

    def set_asleep(self, asleep: bool) -> None:
        self.link.set_asleep(asleep, self._path.loop.time(), is_dialer=self._is_dialer)
        self._timer.set_paused(asleep)
        if self.esp_link is not None:
            self.esp_link.pause_trials(asleep)

    def accept_new_key(self, key: bytes) -> None:
        if self.esp_link is not None:
            self.esp_link.accept_new_key(key)

    def send_with_new_key(self) -> None:
        if self.esp_link is not None:
            self.esp_link.send_with_new_key()

    def count_encrypted_packets(self) -> int:
        return 0 if self.esp_link is None else self.esp_link.count_packets()

    def stop(self) -> None:
        if self._stopped:
            return
        self._stopped = True
        self.link.stop()
        self._timer.stop()
        if self.esp_link is not None:
            self.esp_link.stop()
        self._socket.close()
        if self._is_registered:
            self._path.unregister(self)

    def accepts(self, source: PeerName, destination: PeerName) -> bool:
        if not self.link.confirmed or (
            self.route.per_peer and (source, destination) != (self._path.ourself, self.peer)
        ):
            return False
        return self._path.short_id(source) is not None and self._path.short_id(destination) is not None

    def send(self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool) -> None:
        source_id, destination_id = self._path.short_id(source), self._path.short_id(destination)
        flooded_unicast = broadcast and not frame[0] & 1
        if self._stopped or source_id is None or destination_id is None:
            self.counts["no-short-id"] += 1
        elif (mtu := self.link.mtu.current) < min(self._path.mtu, len(frame) - ETHERNET_HEADER):
            self._path.sink.on_oversize(source, destination, frame, self.peer, mtu, flooded=broadcast)
        elif self._send_packet(encode_packet(source_id, destination_id, frame), flooded_unicast) is None:
            self.counts["frames-out"] += 1
            self.counts["bytes-out"] += len(frame)
            self.prober.add_frames(sent=0 if broadcast else 1, received=0)
        else:
            self.counts["over-path-mtu"] += 1

    def attrs(self) -> Mapping[str, AttrValue]:
        attrs: dict[str, AttrValue] = {"name": self._path.name, "mtu": self.link.mtu.current, "direct": self.direct}
        if self.direct_reason:
            attrs["direct-reason"] = self.direct_reason
        return attrs if self.esp is None else {**attrs, "encrypted": True}

    @property
    def reason(self) -> str:
        return self.link.reason

    def read_traffic(self) -> LinkTraffic:
        counters = self._read_counters()
        # Every VXLAN packet carries one frame.
        frames = counters.frames_in, counters.frames_out
        return LinkTraffic(counters.bytes_in, counters.bytes_out, *frames, *frames)

    # --- calls from the data path ---

    def use_counters(self, index: int) -> None:
        """Count the kernel's frames by the counters with this index, beginning at zero."""
        self.route = self.route._replace(link=index)
        self._counters_at_start = self._path.read_link_counters(index)

    def read_counts(self) -> dict[str, int]:
        """Return frames, bytes and errors since the link began. Links to the same address are counted together."""
        counts = (*self.counts.items(), *zip(_COUNTER_NAMES, self._read_counters(), strict=True))
        return {name: count for name, count in counts if count}

    def _read_counters(self) -> LinkCounters:
        """Return the traffic of the kernel and of our socket. A device that was replaced counts from zero again."""
        kernel = self._path.read_link_counters(self.route.link).since(self._counters_at_start)
        pairs = zip(_COUNTER_NAMES, kernel, strict=True)
        return LinkCounters(*[max(0, count + self.counts.get(name, 0)) for name, count in pairs])

    def on_heartbeat(self, frame: bytes) -> bool:
        """Handle a special frame from the peer. Return whether it was a heartbeat of this connection."""
        valid = not self._stopped and self.link.on_heartbeat(frame, self._path.loop.time())
        self._timer.arm()
        if valid:
            if not self.peer_mtu:
                self._learn_peer_mtu(len(frame) - ETHERNET_HEADER)
            self.prober.on_heartbeat(frame, self._path.loop.time())
        if valid and self.esp_link is not None:
            self.esp_link.on_received()
        return valid

    def _learn_peer_mtu(self, mtu: int) -> None:
        self.peer_mtu = mtu
        if mtu >= MIN_MTU:
            if self._path.has_link_mtus:
                self.link.limit_mtu(mtu)
            self._path.on_unannounced_mtu(mtu)

    def on_probe_reply(self) -> None:
        """Note that the peer's kernel has answered a probe, which makes up for an overdue heartbeat."""
        if not self._stopped and self.link.is_overdue(self._path.loop.time()):
            self.link.on_probe_reply(self._path.loop.time())
            self._timer.arm()
            if self.esp_link is not None:
                self.esp_link.on_received()

    # --- effects of the link's state machine and of its prober ---

    def send_heartbeat(self, receiving: bool | None) -> int | None:
        uid, mtu = self.connection_uid, self.link.mtu.current
        if self.link.is_unproven:
            heartbeat = encode_heartbeat_probe(uid, mtu, self.link.receiving, ProbeKind.REQUEST, RECEIPT)
        else:
            heartbeat = encode_heartbeat(uid, mtu, receiving)
        if not self._has_device_heartbeats:
            return self.send_special(heartbeat)
        with contextlib.suppress(OSError):
            udp.refresh_route(self._socket)
        # By this priority, the underlay's program recognises a heartbeat.
        return self.send_probe_frame(heartbeat, ROUTER_PRIORITY)

    def send_mtu_trial(self) -> None:
        mtu, receiving = self.link.mtu.full, self.link.receiving
        self.send_special(encode_heartbeat_probe(self.connection_uid, mtu, receiving, ProbeKind.REQUEST, MTU_TRIAL))

    def apply_mtu(self, mtu: int) -> None:
        self._path.set_link_mtu(self.route.link, mtu)

    def expect_heartbeat(self) -> None:
        self.link.expect_heartbeat(self._path.loop.time())
        self._timer.arm()

    def poll_frames(self) -> None:
        if not self._stopped:
            self._path.poll_frames(self)

    def poll_reply(self) -> None:
        reply = self._path.read_last_reply(self.peer)
        if reply is None or reply.seen <= self._reply_polled_at:
            return
        self._reply_polled_at = reply.seen
        if reply.link == self.route.link:
            self.prober.on_kernel_reply(reply.serial)
            is_recent = self._path.loop.time() - reply.seen < TIMING.heartbeat
            if is_recent and reply.size >= self.link.mtu.both_ways + ETHERNET_HEADER:
                self.on_probe_reply()

    def send_special(self, frame: bytes) -> int | None:
        if not self.link.confirmed or self._path.is_device_blocked(self.peer):
            return None
        own_id, peer_id = self._path.short_id(self._path.ourself), self._path.short_id(self.peer)
        if own_id is None or peer_id is None:
            self.counts["no-short-id"] += 1
            return None
        return self._send_packet(encode_packet(own_id, peer_id, frame))

    def send_probe_frame(self, frame: bytes, priority: int = 0) -> int | None:
        """Send a probe through the VXLAN device if it fits, or else through the socket.

        The host may treat a socket's packets differently from a device's, as a firewall that tests their owner does.
        Only the socket can send more than the route's MTU, and so find out whether that still applies.
        """
        own_id, peer_id = self._path.short_id(self._path.ourself), self._path.short_id(self.peer)
        fits = self.link.path_mtu is None and (self.read_path_mtu() or 0) >= self.link.required_mtu
        if own_id is None or peer_id is None or not fits or not self.link.confirmed:
            return self.send_special(frame)
        is_sent = self._path.send_by_device(self.route, make_vni(own_id, peer_id), frame, priority)
        return None if is_sent else self.send_special(frame)

    def on_health_changed(self, healthy: bool) -> None:
        self.log_event("works again" if healthy else f"on hold: {self.link.reason}")
        self._events.on_health_changed(healthy)
        self._timer.arm()
        if not healthy and self.esp_link is not None:
            self.esp_link.on_hold()

    def flush_path_mtu(self) -> None:
        """Flush the kernel's cached path MTU, which it would otherwise use for ten minutes."""
        if (path_mtu := self.read_path_mtu()) is not None and path_mtu < self.link.full_path_mtu:
            with contextlib.suppress(OSError):
                udp.ROUTE_FLUSH[self._v6].write_text("1")
                udp.refresh_route(self._socket)

    def rekey(self) -> None:
        if self.esp_link is not None:
            self.esp_link.rekey()

    # --- socket ---

    def _send_packet(self, packet: bytes, flooded_unicast: bool = False) -> int | None:
        """Send a packet. Return the path MTU if that is too small, else None. Other errors are only counted."""
        for attempt in range(2):
            try:
                self._socket.sendmsg([packet], [udp.FLOOD_MARK[self._v6]] if flooded_unicast else [])
            except OSError as error:
                if error.errno == errno.EMSGSIZE:
                    path_mtu = self.read_path_mtu()
                    if attempt or (path_mtu or 0) < self.link.required_mtu:
                        return path_mtu
                # The first error may belong to an earlier packet, such as a trial of the full MTU.
                if attempt:
                    self.counts[errno.errorcode.get(error.errno or 0, "send-error")] += 1
            else:
                break
        return None

    def read_path_mtu(self) -> int | None:
        """Return the path MTU in bytes of the outer IP packet. The kernel's value excludes what ESP adds."""
        in_udp = self.esp is not None and self.esp.sends_in_udp
        # This fails while there is no route.
        with contextlib.suppress(OSError):
            return udp.read_path_mtu(self._socket) + (self._esp_overhead or 0) + (UDP_HEADER_BYTES if in_udp else 0)
        return None

    def log_event(self, text: str) -> None:
        self._path.log.info("fastdp ->[%s|%s]: %s", self._endpoint, self._label, text)


def is_weave_py(params: ConnectionParams) -> bool:
    """Return whether the peer runs weave_py rather than Weave Net."""
    return params.features.get(HEALTH_FEATURE) == "1"
