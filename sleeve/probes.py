"""Failure detection on one sleeve link: the format of its probes, and which to send. Sans-IO.

A peer with the extension answers a probe in its packet path. Weave Net gets a *looped* probe, a frame addressed to
ourselves, which it relays back. That works only while their routes use the link, so the recovery of a silent link is
tested with an MTU test instead, which they acknowledge over TCP.

If MTU tests were still acknowledged when the link fell silent, they prove nothing, so a datagram of the peer must
arrive too. That is its next heartbeat, within 10 s.
Source: docs/protocol/failover.md.
"""

import struct
from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from mesh.base.names import PeerName
from mesh.base.probing import (
    RECEIPT,
    Activity,
    ProbeEvents,
    ProbeKind,
    ProbePurpose,
    encode_looped_probe,
    parse_looped_probe,
)
from mesh.overlay.frames import ETHERNET_HEADER, is_special
from sleeve.link import ControlTag, SleeveLink

if TYPE_CHECKING:
    from sleeve.path import PacketChannel

_PROBE = struct.Struct(">14xBH")
_KINDS = {kind.value: kind for kind in ProbeKind}
# An MTU test that is smaller than all those of path MTU discovery, and its acknowledgement.
_MTU_TEST = bytes(ETHERNET_HEADER + 10)
_MTU_TEST_ACK = (ControlTag.MTU_VERIFIED, b"\0\x0a")


class Probe(NamedTuple):
    kind: ProbeKind
    serial: int


def encode_probe(kind: ProbeKind, serial: int) -> bytes:
    return _PROBE.pack(kind, serial)


def parse_probe(frame: bytes) -> Probe | None:
    """Decode a probe or its reply. Return None for other frames."""
    if len(frame) != _PROBE.size or not is_special(frame):
        return None
    kind, serial = _PROBE.unpack(frame)
    return Probe(_KINDS[kind], serial) if kind in _KINDS else None


class SleeveProber:
    """The probes of one sleeve link (`mesh.base.probing.Prober`, `KeepaliveSender`).

    `send_special(frame, df)` sends a special frame to the peer.
    """

    can_probe = True

    def __init__(
        self,
        link: SleeveLink,
        channel: PacketChannel,
        send_special: Callable[[bytes, bool], None],
        ends: tuple[PeerName, PeerName],
        *,
        peer_detects: bool,
    ) -> None:
        self._link = link
        self._channel = channel
        self._send_special = send_special
        self._ourself, self._peer = ends
        self._peer_detects = peer_detects
        self.min_frames = 1 if peer_detects else inf
        self._events: ProbeEvents | None = None
        self._serial = RECEIPT
        self._purpose = ProbePurpose.FIRST
        # The count of received datagrams when only the direction towards us was found silent; else None.
        self._silent_at_count: int | None = None

    @property
    def works(self) -> bool:
        return self._link.established and not self._link.on_hold

    @property
    def receives(self) -> bool:
        return self._silent_at_count is None or self._silent_at_count != self._count_datagrams()

    def _count_datagrams(self) -> int:
        return self._channel.counts.get("datagrams-in", 0)

    def attach(self, events: ProbeEvents) -> None:
        self._events = events

    def take_activity(self) -> Activity:
        return self._channel.take_activity()

    def send_probe(self, serial: int, purpose: ProbePurpose) -> None:
        self._serial, self._purpose = serial, purpose
        if purpose is ProbePurpose.FIRST:
            self._silent_at_count = None
        else:
            # A NAT may have given us a new address, and the peer follows only heartbeats.
            self._send_special(self._link.heartbeat, True)
        if self._peer_detects:
            self._send_special(encode_probe(ProbeKind.REQUEST, serial), True)
            return
        if purpose is not ProbePurpose.RECOVERY:
            self._channel.send_alone(self._ourself, self._ourself, encode_looped_probe(serial), True)
        if purpose is not ProbePurpose.FIRST:
            self._send_special(_MTU_TEST, True)

    def send_receipt(self) -> None:
        self._send_special(encode_probe(ProbeKind.REPLY, RECEIPT), True)

    def send_keepalive(self, number: int) -> None:
        self._channel.send_keepalive(number)

    def set_bypassed(self, bypassed: bool) -> None:
        """Do nothing: no monitored data path follows sleeve."""

    # --- calls from the forwarder ---

    def on_activity(self) -> None:
        if self._events is not None:
            self._events.on_activity()

    def on_keepalive(self, number: int) -> None:
        if self._events is not None:
            self._events.on_keepalive(number)

    def on_heartbeat_missed(self) -> None:
        if self._events is not None:
            self._events.on_heartbeat_missed()

    def on_special_frame(self, source: PeerName, destination: PeerName, frame: bytes) -> bool:
        """Handle a special frame. Return whether it was a reply."""
        if source == destination == self._ourself:
            serial = parse_looped_probe(frame)
        elif (source, destination) == (self._peer, self._ourself) and (probe := parse_probe(frame)) is not None:
            serial = probe.serial
        else:
            return False
        if serial is not None and self._events is not None:
            self._events.on_reply(self, serial)
        return serial is not None

    def on_control_message(self, tag: int, payload: bytes) -> None:
        """Handle the acknowledgement of an MTU test, which proves only the direction towards the peer."""
        if (tag, payload) != _MTU_TEST_ACK or self._events is None:
            return
        if self._purpose is ProbePurpose.RETRY:
            self._silent_at_count = self._count_datagrams()
        elif self._purpose is ProbePurpose.RECOVERY:
            self._events.on_reply(self, self._serial)
