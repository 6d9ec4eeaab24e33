"""The fast data path on one connection: its state machine, heartbeats, and frames that do not come from the bridge.

Source: docs/protocol/vxlan.md, "Heartbeats".
"""

import asyncio
import contextlib
import errno
import logging
from collections import Counter
from collections.abc import Mapping
from typing import Protocol

from fastdp import udp
from fastdp.codec import Cause, Control, heartbeat, packet
from fastdp.esp import BodyError, overhead
from fastdp.ipsec import IpsecError, Session
from fastdp.kernel import KernelError
from fastdp.link import FastLink
from fastdp.maps import Route, Traffic, host_text
from fastdp.transmit_devices import Tunnel
from mesh.base.interfaces import AttrValue, ConnectionParams, OverlayError
from mesh.base.names import PeerName, peer_label
from mesh.base.timers import Alarm
from mesh.overlay.interfaces import ForwarderEvents, LinkTraffic

HEALTH_FEATURE = "FastdpHealth"
# The feature of a peer that accepts from a neighbour only frames which that neighbour captured for it.
DIRECT_FEATURE = "FastdpDirect"
HEALTH = "1"


class LinkPath(Protocol):
    """The data path, as its links use it."""

    ourself: PeerName
    loop: asyncio.AbstractEventLoop
    log: logging.Logger
    mtu: int

    def now(self) -> float: ...

    def short(self, name: PeerName) -> int | None: ...

    def port_of(self, params: ConnectionParams) -> int: ...

    def carries(self, link: "FastForwarder", source: PeerName, destination: PeerName) -> bool:
        """Whether a link may carry frames that `source` captured for `destination`."""

    def register(self, forwarder: "FastForwarder") -> int:
        """A link begins. Returns the index of its counters. Raises KernelError."""

    def unregister(self, forwarder: "FastForwarder") -> None: ...

    def traffic(self, link: int) -> Traffic:
        """The kernel's counters with this index."""


class FastForwarder:
    """The fast data path on one connection (`mesh.overlay.interfaces.Forwarder`, `LinkEffects`); `esp` if encrypted."""

    def __init__(
        self,
        path: LinkPath,
        params: ConnectionParams,
        events: ForwarderEvents,
        route: Route,
        esp: Session | None = None,
    ) -> None:
        self._path = path
        self._events = events
        self.peer = params.remote
        self.route = route
        self.port = port = path.port_of(params)
        self._v6 = ":" in params.remote_address[0]
        self._target = f"[{params.remote_address[0]}]:{port}" if self._v6 else f"{params.remote_address[0]}:{port}"
        self._label = peer_label(params.remote, params.remote_nickname)
        self._uid = params.connection_uid
        self.esp = esp
        self._more = 0 if esp is None else overhead(path.mtu)
        added = None if esp is None else self._more
        self.link = FastLink(
            self, params.connection_uid, path.mtu, ours=is_ours(params), port=port, v6=self._v6, esp=added
        )
        self.counts: Counter[str] = Counter()
        self._before = Traffic()
        self._socket = udp.connected(params.local_address[0], params.remote_address[0], port)
        self._alarm = Alarm(path.loop, self.link)
        self._stopped = False

    # --- calls from the data path selection ---

    def confirm(self) -> None:
        if self._stopped or self.link.confirmed:
            return
        try:
            key = None if self.esp is None else self.esp.open()
            self.route = self.route._replace(link=self._path.register(self))
        except (KernelError, IpsecError) as error:
            self._events.failed(OverlayError(str(error)))
            return
        self._before = self._path.traffic(self.route.link)
        self.link.confirm(self._path.now())
        if key is not None:
            self._events.send_control(Control.INIT_SA_REMOTE, key)
        self._alarm.arm()

    def control_message(self, tag: int, payload: bytes) -> None:
        if self._stopped:
            return
        if tag == Control.INIT_SA_REMOTE:
            self._accept_key(payload)
        else:
            self.link.control(tag, payload, self._path.now())
        self._alarm.arm()

    def _accept_key(self, payload: bytes) -> None:
        if self.esp is None:
            return
        try:
            self.esp.accept(payload)
        except (BodyError, IpsecError) as error:
            self._events.failed(OverlayError(str(error)))
        else:
            self.link.keyed(self._path.now())

    def new_key(self, key: bytes) -> None:
        if self.esp is not None and not self._stopped:
            self.esp.key = key
            self.renew_key()

    def use_key(self) -> None:
        if self.esp is not None:
            self.esp.use_key()

    def sealed(self) -> int:
        if self.esp is None or self._stopped:
            return 0
        try:
            return sum(state.packets for state in self.esp.found() if state is not None)
        except IpsecError:
            return 0

    def stop(self) -> None:
        if self._stopped:
            return
        self._stopped = True
        self.link.stop()
        self._alarm.stop()
        self._socket.close()
        if self.link.confirmed:
            self._path.unregister(self)
        if self.esp is not None:
            self.esp.close()

    def accepts(self, source: PeerName, destination: PeerName) -> bool:
        known = self._path.short(source) is not None and self._path.short(destination) is not None
        return known and self._path.carries(self, source, destination)

    def send(self, source: PeerName, destination: PeerName, frame: bytes, broadcast: bool) -> None:
        """Send a frame that did not reach the kernel's programs by way of the bridge."""
        origin, target = self._path.short(source), self._path.short(destination)
        if self._stopped or origin is None or target is None:
            self.counts["no-short-id"] += 1
        elif self._send(packet(origin, target, frame), flooded=broadcast and not frame[0] & 1) is None:
            self.counts["frames-out"] += 1
            self.counts["bytes-out"] += len(frame)
        else:
            self.counts["over-path-mtu"] += 1

    def tunnel(self, number: int) -> Tunnel | None:
        """The transmit device that this link needs for a network identifier; None if it cannot have one."""
        if self._v6 or self.esp is not None:
            return None
        return Tunnel(host_text(self.route.local), host_text(self.route.hop), self.port, number)

    def attrs(self) -> Mapping[str, AttrValue]:
        attrs: dict[str, AttrValue] = {"name": "fastdp", "mtu": self._path.mtu}
        return attrs if self.esp is None else {**attrs, "encrypted": True}

    @property
    def reason(self) -> str:
        return self.link.trouble

    @property
    def cipher(self) -> str:
        return "" if self.esp is None else "IPsec"

    def read_traffic(self) -> LinkTraffic:
        counts = self.traffic()
        # Every VXLAN packet carries one frame.
        frames = counts["frames-in"], counts["frames-out"]
        return LinkTraffic(counts["bytes-in"], counts["bytes-out"], *frames, *frames)

    def traffic(self) -> Counter[str]:
        """Frames and bytes since the link began, and errors. Links to one address are counted together."""
        carried = self._path.traffic(self.route.link).since(self._before)
        return self.counts + Counter({name.replace("_", "-"): number for name, number in carried._asdict().items()})

    def bar(self, cause: Cause) -> None:
        """Forbid the use of this link for a reason, or allow it again with None."""
        self.link.bar(cause)

    # --- effects of the link's state machine ---

    def beat(self, heard: bool | None) -> int | None:
        ourself, peer = self._path.short(self._path.ourself), self._path.short(self.peer)
        if ourself is None or peer is None:
            self.counts["no-short-id"] += 1
            return None
        return self._send(packet(ourself, peer, heartbeat(self._uid, self._path.mtu, heard)))

    def send_control(self, tag: int, payload: bytes) -> None:
        self._events.send_control(tag, payload)

    def established(self) -> None:
        self._events.established()

    def healthy(self, health: bool) -> None:
        if health:
            self._log("works again")
        else:
            self._log("on hold: %s", self.link.trouble)
        self._events.healthy(health)

    def fits_again(self) -> None:
        """Make the kernel forget a small path MTU, which it would otherwise use for ten minutes."""
        if self._path_mtu() < self.link.needs:
            with contextlib.suppress(OSError):
                udp.FLUSH[self._v6].write_text("1")

    def renew_key(self) -> None:
        if self.esp is None:
            return
        try:
            self._events.send_control(Control.INIT_SA_REMOTE, self.esp.renew())
        except IpsecError as error:
            self._log("%s", error)

    def heard(self, frame: bytes) -> bool:
        """Handle a special frame from the peer; returns whether it was a heartbeat of this connection."""
        valid = not self._stopped and self.link.heartbeat(frame, self._path.now())
        self._alarm.arm()
        return valid

    def probe_answered(self) -> None:
        """The peer's kernel has returned a probe."""
        if not self._stopped:
            self.link.probe_answered(self._path.now())
            self._alarm.arm()

    # --- socket ---

    def _send(self, data: bytes, *, flooded: bool = False) -> int | None:
        """Send a packet. Returns the path MTU if that is too small, else None; other errors are counted.

        `flooded`: it is a copy of a flooded unicast frame.
        """
        for attempt in range(2):
            try:
                self._socket.sendmsg([data], [udp.FLOOD_TTL[self._v6]] if flooded else [])
            except OSError as error:
                if error.errno == errno.EMSGSIZE:
                    return self._path_mtu()
                # The first error may belong to an earlier packet.
                if attempt:
                    self.counts[errno.errorcode.get(error.errno or 0, "send-error")] += 1
            else:
                break
        return None

    def _path_mtu(self) -> int:
        """The path MTU in octets of IP packet. The kernel's value does not include what ESP adds."""
        return udp.path_mtu(self._socket) + self._more

    def _log(self, text: str, *values: object) -> None:
        self._path.log.info("fastdp ->[%s|%s]: " + text, self._target, self._label, *values)


def is_ours(params: ConnectionParams) -> bool:
    """Whether the peer runs this project."""
    return params.features.get(HEALTH_FEATURE) == HEALTH


def port_of(params: ConnectionParams, own: int) -> int:
    """The UDP port of a connection: one above the mesh port of the side that accepted it; `own` is our mesh port."""
    return (params.remote_address[1] if params.outbound else own) + 1
