"""The state machine of one sleeve link: heartbeats, the peer's address, whether fragments arrive, and the path MTU.

It has no sockets and no clock: every event carries the time, effects go to a `LinkEffects`. Only the dialling side
knows the peer's UDP address; the accepting side learns it from the first valid heartbeat. Both follow a peer whose
address changes. A link is established when heartbeats have passed in both directions. A silent link is put on hold
and keeps sending heartbeats, so it returns if fastdp has kept the connection alive.
Source: docs/protocol/sleeve.md, "Heartbeats" and "Path MTU".
"""

from enum import IntEnum
from math import inf
from typing import Protocol

from mesh.base.names import PeerName
from mesh.base.timers import HoldTimer
from mesh.overlay.frames import ETHERNET_HEADER
from sleeve.pmtu import PathMtu

# Interval of heartbeats until the peer answers, doubled each time. The peer may not know the connection at first.
FIRST_HEARTBEAT_S = 0.02
FAST_HEARTBEAT_S = 0.5
SLOW_HEARTBEAT_S = 10.0
# A silent link has to return before fastdp's hold time ends the connection.
SILENT_HEARTBEAT_S = 3.0
HEARTBEAT_TIMEOUT_S = 60.0
_GRACE_S = 5.0
# An overloaded peer answers late, and repeated probes would add to its work. Until the path MTU is verified, a probe
# waits for this multiple of the time that the first heartbeats took.
_PROBE_WAIT_FACTOR, _PROBE_WAIT_MAX_S = 3.0, 3.0
FRAGMENT_TEST_INTERVAL_S = 300.0
HEARTBEAT_SIZE = ETHERNET_HEADER + 8
FRAGMENT_TEST_SIZE = 60001
_HEADER = bytes(ETHERNET_HEADER)

Address = tuple[str, int]


class Control(IntEnum):
    """Sleeve's private control messages."""

    ESTABLISHED = 1
    FRAGMENTED = 2
    MTU_VERIFIED = 3


class LinkEffects(Protocol):
    """The actions that a link requests."""

    def send_special(self, frame: bytes, df: bool) -> None:
        """Send a special frame to the peer's current address, alone in its datagram."""

    def send_control(self, tag: int, payload: bytes) -> None:
        """Send a private control message over the mesh connection."""

    def established(self) -> None:
        """Datagrams pass in both directions."""

    def healthy(self, health: bool) -> None:
        """The peer's heartbeats have timed out (False), or arrive again (True)."""

    def kernel_mtus(self) -> tuple[int, int] | None:
        """The MTU of the interface to the peer and the kernel's path MTU, in bytes; None without a route."""

    def mtu_verified(self, mtu: int) -> None:
        """Path MTU discovery has ended with a new result."""

    def moved(self, remote: Address) -> None:
        """Send to this address from now on, and pass the next heartbeat from it to the link."""

    def silence(self) -> float:
        """Seconds since the last heartbeat that the link was not told of; infinite where there was none."""


def heartbeat(connection_uid: int) -> bytes:
    """The special frame that identifies the connection, and so the peer, whatever its address."""
    return _HEADER + connection_uid.to_bytes(8, "big")


class SleeveLink:
    """The state of one link. `remote` is the peer's UDP address, None until it is known.

    Once it works, its heartbeats are sent in the data path's rounds.
    """

    def __init__(
        self,
        effects: LinkEffects,
        peer: PeerName,
        connection_uid: int,
        path: PathMtu,
        remote: Address | None,
    ) -> None:
        self._probe_wait = 0.0
        self._effects = effects
        self.peer = peer
        self.heartbeat = heartbeat(connection_uid)
        self.path = path
        self.remote = remote
        self.confirmed = False
        self.established = False
        self.fragments_pass = False
        self.silent = False
        # When the last check of the path MTU began.
        self.checked_at = -inf
        self._acknowledged = self._acknowledged_by_peer = False
        self._received_at = -inf
        self._confirmed_at = inf
        self._verified_mtu: int | None = None
        self._interval = FIRST_HEARTBEAT_S
        self._hold = HoldTimer(HEARTBEAT_TIMEOUT_S, _GRACE_S)
        self._heartbeat_at: float | None = None
        self._fragment_test_at: float | None = None

    @property
    def trouble(self) -> str:
        """Why the link carries no frames; empty if it may."""
        if self.silent:
            return "timed out waiting for UDP heartbeat"
        return "" if self.established else "no answer to heartbeats yet"

    # --- events ---

    def confirm(self, now: float) -> None:
        """The mesh added the connection."""
        self.confirmed, self._confirmed_at = True, now
        self._hold.restart(now)
        if self.remote is not None:
            self._beat(now)

    def special(self, frame: bytes, source: Address, now: float) -> None:
        """Handle a special frame from the peer; its length tells its kind."""
        if len(frame) == HEARTBEAT_SIZE:
            self._on_heartbeat(frame, source, now)
        elif len(frame) == FRAGMENT_TEST_SIZE:
            if not any(frame):
                self._effects.send_control(Control.FRAGMENTED, b"")
        else:
            self._effects.send_control(Control.MTU_VERIFIED, (len(frame) - ETHERNET_HEADER).to_bytes(2, "big"))

    def control(self, tag: int, payload: bytes, now: float) -> None:
        """Handle a private control message; unknown ones are ignored."""
        if tag == Control.ESTABLISHED:
            self._acknowledged_by_peer = True
            self._establish(now)
        elif tag == Control.FRAGMENTED:
            self.fragments_pass = True
        elif tag == Control.MTU_VERIFIED and len(payload) >= 2:
            self.path.acknowledged(int.from_bytes(payload[:2], "big"), now)
            self._report_mtu()

    def read_kernel_mtus(self, now: float) -> None:
        """Follow the MTU of the interface to the peer, for example after the kernel has refused a datagram."""
        mtus = self._effects.kernel_mtus()
        if mtus is not None:
            self.path.set_kernel_mtus(*mtus, now)

    def check_mtu(self, now: float) -> None:
        """Confirm the path MTU, and probe for a larger one."""
        if self.established and not self.silent:
            self.checked_at = now
            self.read_kernel_mtus(now)
            self.path.check(now)

    def fragmented(self, now: float) -> None:
        """A frame had to be cut to pieces here: the underlay may do that for us, if its fragments arrive.

        The test takes 60 KB, and most links never carry such a frame.
        """
        if self.established and self._fragment_test_at is None:
            self._test_fragments(now)

    def heartbeat_round(self, now: float) -> None:
        """The data path's round: send a heartbeat unless the link's own timer does, and account for the peer's."""
        if self._heartbeat_at is None and self.remote is not None:
            self._effects.send_special(self.heartbeat, df=True)
        self._read_silence(now)

    def next_timer(self) -> float | None:
        """The time for the next `tick`, None for never."""
        times = (self._heartbeat_at, self._hold.at, self._fragment_test_at, self.path.probe_at)
        return min([at for at in times if at is not None], default=None)

    def tick(self, now: float) -> None:
        """Time has passed."""
        if self._hold.at is not None and now >= self._hold.at:
            self._read_silence(now)
        if self._hold.expire(now):
            self.stop()
            self.silent = True
            if self.remote is not None:
                self._heartbeat_at = now
                self._effects.moved(self.remote)
            self._effects.healthy(False)
        if self._heartbeat_at is not None and now >= self._heartbeat_at:
            self._beat(now)
        if self._fragment_test_at is not None and now >= self._fragment_test_at:
            self._test_fragments(now)
        if self.path.probe_at is not None and now >= self.path.probe_at:
            for size in self.path.take_probes(now, self._probe_wait):
                self._effects.send_special(bytes(ETHERNET_HEADER + size), df=True)

    def stop(self) -> None:
        """Stop all timers."""
        self._heartbeat_at = None
        self._hold.stop()
        self.path.stop()
        self._forget_fragment_test()

    # --- reactions ---

    def _on_heartbeat(self, frame: bytes, source: Address, now: float) -> None:
        if frame != self.heartbeat:
            return
        known, moved = self.remote is not None, source != self.remote
        if moved:
            self.remote = source
            self._effects.moved(source)
        if not known and self.confirmed:
            self._beat(now)
        # The core may have recorded this heartbeat's time before it arrives here, so that time cannot stand in.
        if not self._acknowledged:
            self._acknowledged = True
            self._effects.send_control(Control.ESTABLISHED, b"")
        self._received(now, now)
        if moved:
            self.check_mtu(now)
        self._establish(now)

    def _read_silence(self, now: float) -> None:
        received_at = now - self._effects.silence()
        # An older heartbeat must not begin the grace period again.
        if now - received_at < HEARTBEAT_TIMEOUT_S - _GRACE_S:
            self._received(max(received_at, self._received_at), now)

    def _received(self, at: float, now: float) -> None:
        self._received_at = at
        self._hold.restart(at)
        if self.silent:
            self.silent = False
            if self.remote is not None:
                # The peer may be waiting for a heartbeat, too.
                self._effects.send_special(self.heartbeat, df=True)
            if self.established:
                self._heartbeat_at = None
            self._effects.healthy(True)
            self.check_mtu(now)

    def _establish(self, now: float) -> None:
        if self._acknowledged_by_peer and self._received_at > -inf and not self.established:
            self.established = True
            self._heartbeat_at = None
            self._probe_wait = min(_PROBE_WAIT_FACTOR * max(0.0, now - self._confirmed_at), _PROBE_WAIT_MAX_S)
            self.check_mtu(now)
            self._effects.established()

    def _beat(self, now: float) -> None:
        self._heartbeat_at = now + (SILENT_HEARTBEAT_S if self.silent else self._interval)
        self._interval = min(2 * self._interval, FAST_HEARTBEAT_S)
        self._effects.send_special(self.heartbeat, df=True)

    def _test_fragments(self, now: float) -> None:
        self.fragments_pass = False
        self._fragment_test_at = now + FRAGMENT_TEST_INTERVAL_S
        self._effects.send_special(bytes(FRAGMENT_TEST_SIZE), df=False)

    def _forget_fragment_test(self) -> None:
        self.fragments_pass = False
        self._fragment_test_at = None

    def _report_mtu(self) -> None:
        if self.path.verified and not self.path.probing and self.path.mtu != self._verified_mtu:
            self._verified_mtu, self._probe_wait = self.path.mtu, 0.0
            # The kernel's fragments may be too large for the new path.
            self._forget_fragment_test()
            self._effects.mtu_verified(self.path.mtu)
