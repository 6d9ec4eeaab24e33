"""Sends the probes that prove direct routing (`fastdp.direct.path`), and decides which link's turn it is.

A link in use is probed once a second. Idle links take turns, so their paths may expire; their first packets then use
VXLAN, and the kernel's count of those packets brings the link back into use. Source: docs/internals/data-paths.md.
"""

import contextlib
import random
import socket
from collections import deque
from collections.abc import Callable, Collection
from itertools import count

from fastdp.direct.codec import ProbeMarker, encode_direct_probe, parse_direct_reply
from fastdp.direct.neighbour import FAMILIES, DirectNeighbour
from fastdp.direct.path import DirectPath, DirectState
from fastdp.timing import TIMING
from fastdp.underlay import UnderlayLinks
from mesh.base.names import PeerName

TICKS_PER_ROUND = round(TIMING.direct_round / TIMING.kernel_poll)


class DirectProber:
    """The probes of all links. Their size and addresses come from `links`.

    `confirm_exit` precedes each round, and returns whether the link may be probed. `on_changed` is called when a
    neighbour's paths may have changed.
    """

    def __init__(
        self,
        links: UnderlayLinks,
        ourself: PeerName,
        short_id: Callable[[PeerName], int | None],
        confirm_exit: Callable[[DirectNeighbour], bool],
        on_changed: Callable[[DirectNeighbour], None],
    ) -> None:
        self._links = links
        self._ourself = ourself
        self._short_id = short_id
        self._confirm_exit = confirm_exit
        self._on_changed = on_changed
        self._turns: deque[DirectNeighbour] = deque()
        self._probing: set[DirectNeighbour] = set()
        self._serials = count(1)
        self._socket: socket.socket | None = None

    @property
    def is_open(self) -> bool:
        return self._socket is not None

    def open(self) -> None:
        """Open the socket. Raises OSError."""
        self._socket = _open_packet_socket()

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()

    def add_neighbour(self, neighbour: DirectNeighbour) -> None:
        self._turns.appendleft(neighbour)

    def remove_neighbour(self, neighbour: DirectNeighbour) -> None:
        self._probing.discard(neighbour)
        if neighbour in self._turns:
            self._turns.remove(neighbour)

    def tick(self, phase: int, now: float) -> None:
        """Send the probes that are due. `phase` counts the ticks within a round."""
        self._start_rounds(phase, now)
        for neighbour in tuple(self._probing):
            self._send_probes(neighbour, now)

    def _start_rounds(self, phase: int, now: float) -> None:
        """Start this tick's share of the rounds: a quarter of the links in use, and one idle link."""
        due = [
            neighbour
            for neighbour in self._turns
            if (neighbour.underlay.short_id or 0) % TICKS_PER_ROUND == phase and neighbour.is_busy(now)
        ]
        # A small mesh leaves some ticks without an idle link, so that none is probed more than once a round.
        if phase < len(self._turns):
            self._turns.rotate(-1)
            if not (idle := self._turns[-1]).is_busy(now):
                due.append(idle)
        for neighbour in due:
            if neighbour.underlay.usable and self._confirm_exit(neighbour):
                for size in FAMILIES:
                    neighbour.paths.setdefault(size, DirectPath()).start_round(next(self._serials) & 0xFFFFFFFF, now)
                self._probing.add(neighbour)

    def _send_probes(self, neighbour: DirectNeighbour, now: float) -> None:
        """Make the next attempt of a link's open rounds."""
        self._probing.discard(neighbour)
        own_id, link, way = self._short_id(self._ourself), neighbour.link, neighbour.exit
        peer_id = neighbour.underlay.short_id
        for size, path in tuple(neighbour.paths.items()):
            if path.serial is None or own_id is None or peer_id is None or way is None:
                continue
            sources = self._list_addresses(self._ourself, size)
            if not sources or not (destinations := self._list_addresses(link.peer, size)):
                del neighbour.paths[size]
                continue
            serial, was_direct = path.serial, path.state is DirectState.DIRECT
            if (attempt := path.attempt(sources, destinations, now)) is not None:
                self._probing.add(neighbour)
                for kind in attempt.kinds:
                    marker = ProbeMarker(own_id, peer_id, link.connection_uid, serial, kind)
                    ends, entropy = (attempt.source, attempt.destination), random.getrandbits(32)
                    macs = way.next_hop_mac + way.local_mac
                    frame = encode_direct_probe(marker, macs, *ends, self._links.mtu, entropy)
                    self._send_frame(neighbour.underlay.hop.interface, frame)
            elif was_direct:
                neighbour.fallbacks += 1
                link.log_event(f"direct routing gives way to VXLAN: {neighbour.explain_paths()}")
        self._on_changed(neighbour)

    def _list_addresses(self, host: PeerName, size: int) -> Collection[bytes]:
        bindings = self._links.bindings
        return [one for one in bindings.full_state(host) if len(one) == size and len(bindings.claims(one)) == 1]

    def _send_frame(self, interface: str, frame: bytes) -> None:
        # A probe that cannot be sent is a lost probe.
        with contextlib.suppress(OSError):
            if self._socket is not None:
                self._socket.sendto(frame, (interface, int.from_bytes(frame[12:14], "big")))

    def on_reply(self, neighbour: DirectNeighbour, frame: bytes) -> None:
        """Handle a probe that a peer's kernel has reflected."""
        marker = parse_direct_reply(frame)
        if marker is None or marker.connection_uid != neighbour.link.connection_uid:
            return
        for size, path in neighbour.paths.items():
            had_failed = path.state is DirectState.FAILED
            if path.on_reply(marker.serial, marker.kind):
                if had_failed:
                    neighbour.link.log_event(f"direct routing of {FAMILIES[size]} works again")
                self._on_changed(neighbour)
                return


def _open_packet_socket() -> socket.socket:
    # With protocol 0 the socket receives nothing, and so costs other packets nothing.
    return socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
