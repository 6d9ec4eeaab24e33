"""The state machine of one sleeve link: heartbeats, the peer's address, whether fragments arrive, and the path MTU.

It has no sockets and no clock: every event carries the time, effects go to a `LinkEffects`. Only the dialling side
knows the peer's UDP address; the accepting side learns it from the first valid heartbeat. Both follow a peer whose
address changes. Source: docs/protocol/sleeve.md, "Heartbeats" and "Path MTU".
"""

from enum import IntEnum
from typing import Protocol

from mesh.names import PeerName
from overlay.frames import ETHERNET_HEADER
from sleeve.pmtu import PathMtu, Probe

# Interval of heartbeats until the peer answers, doubled each time. The peer may not know the connection at first.
FIRST_HEARTBEAT_S = 0.02
FAST_HEARTBEAT_S = 0.5
SLOW_HEARTBEAT_S = 10.0
# In a large mesh whose routers request missing heartbeats. It is short enough to keep the entries of NAT gateways.
RARE_HEARTBEAT_S = 20.0
HEARTBEAT_TIMEOUT_S = 60.0
# After this silence heartbeats are requested. The peer sends so many that a link bears as much loss as with slow ones.
_MISSED_S = RARE_HEARTBEAT_S + 5.0
_REQUESTED_HEARTBEATS, _REQUESTED_HEARTBEAT_S = 4, 3.0
FRAGMENT_TEST_INTERVAL_S = 300.0
HEARTBEAT_SIZE = ETHERNET_HEADER + 8
FRAGMENT_TEST_SIZE = 60001
PMTU_TRIGGER_SIZE = 60000
_HEADER = bytes(ETHERNET_HEADER)

Address = tuple[str, int]


class Control(IntEnum):
    """Sleeve's private control messages."""

    ESTABLISHED = 1
    FRAGMENTED = 2
    MTU_VERIFIED = 3
    # Only to peers that announce it.
    HEARTBEAT_REQUEST = 4


class LinkEffects(Protocol):
    """The actions that a link requests."""

    def send_special(self, frame: bytes, df: bool) -> None:
        """Send a special frame to the peer's current address, alone in its datagram."""

    def send_control(self, tag: int, payload: bytes) -> None:
        """Send a private control message over the mesh connection."""

    def established(self) -> None:
        """The peer receives our datagrams."""

    def failed(self, error: Exception) -> None:
        """The link has failed for good."""

    def mtu_verified(self, mtu: int) -> None:
        """The search for the path MTU has ended."""

    def moved(self, remote: Address) -> None:
        """The peer's address, from now on."""

    def silence(self) -> float:
        """Seconds since the last heartbeat that the link was not told of; infinite where there was none."""


def heartbeat(connection_uid: int) -> bytes:
    """The special frame that identifies the connection, and so the peer, whatever its address."""
    return _HEADER + connection_uid.to_bytes(8, "big")


class SleeveTimeoutError(Exception):
    """The peer was silent for too long."""

    def __init__(self) -> None:
        super().__init__("timed out waiting for UDP heartbeat")


class SleeveLink:
    """The state of one link. `remote` is the peer's UDP address, None until it is known.

    Once it works, the data path sends its `heartbeat`, with those of all others. `probe_wait`: the least number of
    seconds that the peer gets to acknowledge a probe of the path MTU.
    """

    def __init__(
        self,
        effects: LinkEffects,
        peer: PeerName,
        connection_uid: int,
        path: PathMtu,
        remote: Address | None,
        probe_wait: float = 0.0,
    ) -> None:
        self._probe_wait = probe_wait
        self._effects = effects
        self.peer = peer
        self.heartbeat = heartbeat(connection_uid)
        self.path = path
        self.remote = remote
        self.confirmed = False
        self.established = False
        self.fragments_pass = False
        self._acknowledged = False
        self._requested = 0
        self._interval = FIRST_HEARTBEAT_S
        self._heartbeat_at: float | None = None
        self._timeout_at: float | None = None
        self._fragment_test_at: float | None = None
        self._probe_at: float | None = None

    # --- events ---

    def confirm(self, now: float) -> None:
        """The mesh added the connection."""
        self.confirmed = True
        self._timeout_at = now + HEARTBEAT_TIMEOUT_S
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
            self._on_established()
        elif tag == Control.FRAGMENTED:
            self.fragments_pass = True
        elif tag == Control.MTU_VERIFIED and len(payload) >= 2:
            self._follow(self.path.acknowledged(int.from_bytes(payload[:2], "big")), now)
        elif tag == Control.HEARTBEAT_REQUEST and self.established and not self._requested:
            self._requested = _REQUESTED_HEARTBEATS
            self._beat(now)

    def too_big(self, path_mtu: int, now: float) -> None:
        """The kernel refused a datagram; `path_mtu` bytes of IP packet would have fit."""
        probe = self.path.reported(path_mtu)
        if probe is not None:
            self._follow(probe, now)

    def fragmented(self, now: float) -> None:
        """A frame had to be cut to pieces here: the underlay may do that for us, if its fragments arrive.

        The test takes 60 KB, and most links never carry such a frame.
        """
        if self.established and self._fragment_test_at is None:
            self._test_fragments(now)

    def heard(self, at: float) -> None:
        """The last heartbeat that the link was not told of came at this time."""
        if self._timeout_at is not None:
            self._timeout_at = max(self._timeout_at, at + HEARTBEAT_TIMEOUT_S)

    def misses_heartbeats(self, now: float) -> bool:
        """Whether one of the peer's is overdue, even if they are rare."""
        return self._timeout_at is not None and self._timeout_at - now < HEARTBEAT_TIMEOUT_S - _MISSED_S

    def next_timer(self) -> float | None:
        """The time for the next `tick`, None for never."""
        times = (self._heartbeat_at, self._timeout_at, self._fragment_test_at, self._probe_at)
        return min([at for at in times if at is not None], default=None)

    def tick(self, now: float) -> None:
        """Time has passed."""
        if self._timeout_at is not None and now >= self._timeout_at:
            self.heard(now - self._effects.silence())
        if self._timeout_at is not None and now >= self._timeout_at:
            self.stop()
            self._effects.failed(SleeveTimeoutError())
            return
        if self._heartbeat_at is not None and now >= self._heartbeat_at:
            self._beat(now)
        if self._fragment_test_at is not None and now >= self._fragment_test_at:
            self._test_fragments(now)
        if self._probe_at is not None and now >= self._probe_at:
            self._follow(self.path.expired(), now)

    def stop(self) -> None:
        """Stop all timers."""
        self._heartbeat_at = self._timeout_at = self._fragment_test_at = self._probe_at = None

    # --- reactions ---

    def _on_heartbeat(self, frame: bytes, source: Address, now: float) -> None:
        if frame != self.heartbeat:
            return
        known = self.remote is not None
        if source != self.remote:
            self.remote = source
            self._effects.moved(source)
        if not known and self.confirmed:
            self._beat(now)
        if not self._acknowledged:
            self._acknowledged = True
            self._effects.send_control(Control.ESTABLISHED, b"")
        self._timeout_at = now + HEARTBEAT_TIMEOUT_S

    def _on_established(self) -> None:
        if not self.established:
            self.established = True
            self._heartbeat_at = None
            self._effects.established()
        self._effects.send_special(bytes(PMTU_TRIGGER_SIZE), df=True)

    def _beat(self, now: float) -> None:
        if not self.established:
            self._heartbeat_at = now + self._interval
            self._interval = min(2 * self._interval, FAST_HEARTBEAT_S)
        else:
            self._requested = max(0, self._requested - 1)
            self._heartbeat_at = now + _REQUESTED_HEARTBEAT_S if self._requested else None
        self._effects.send_special(self.heartbeat, df=True)

    def _test_fragments(self, now: float) -> None:
        self.fragments_pass = False
        self._fragment_test_at = now + FRAGMENT_TEST_INTERVAL_S
        self._effects.send_special(bytes(FRAGMENT_TEST_SIZE), df=False)

    def _follow(self, probe: Probe | None, now: float) -> None:
        if probe is not None:
            # Set the timer before sending: the send may report a smaller path MTU at once, which starts the next probe.
            self._probe_at = now + max(probe.timeout, self._probe_wait)
            self._effects.send_special(bytes(ETHERNET_HEADER + probe.candidate), df=True)
        elif not self.path.searching and self._probe_at is not None:
            self._probe_at = None
            self._effects.mtu_verified(self.path.mtu)
