"""The state machine of one fast link: heartbeats, their acknowledgement, and whether the link may carry frames.

A link is established when the peer has acknowledged one of our heartbeats and we have received one of its own.

Between routers of this project a heartbeat is sent every two seconds. After twelve seconds without any a link is
silent; two in a row end that. Each side tells the other whether it receives heartbeats, so both stop using a path that
works in one direction only. They tell it over the control connection, which still passes then, and in heartbeats, since
the connection may be delayed for as long as the fault lasted. After three missing heartbeats a router requests one
every second, so a path with some loss stays in use. With Weave Net 2.8 its times apply: a heartbeat every ten seconds,
silence after a minute, and the first heartbeat ends it. A heartbeat is as long as the longest frame and may not be
fragmented, so it detects a path MTU that is too small. No sockets and no clock. Source: docs/protocol/vxlan.md,
"Heartbeats".
"""

from typing import Protocol

from fastdp.codec import IPV6_MORE_BYTES, OVERHEAD_BYTES, Cause, Control, is_heartbeat, said_heard
from mesh.base.timers import HoldTimer

FAST_HEARTBEAT_S = 0.5
SLOW_HEARTBEAT_S = 10.0
TIMEOUT_S = 60.0
OUR_HEARTBEAT_S = 2.0
OUR_TIMEOUT_S = 12.0
# Two heartbeats within this time end a silence between our routers. As long without a refusal by size ends that
# problem.
_CLOSE_S = 2.5 * OUR_HEARTBEAT_S
_HEARTBEATS_TO_RECOVER = 2
_ASK_S = 1.0
_OVERDUE_S = 1.5 * OUR_HEARTBEAT_S


class LinkEffects(Protocol):
    """The actions that a link requests."""

    def beat(self, heard: bool | None) -> int | None:
        """Send a heartbeat.

        Returns the path MTU (octets of IP packet) if the kernel refused it as too long, else None.

        `heard`: what the heartbeat says about the peer's.
        """

    def send_control(self, tag: int, payload: bytes) -> None: ...

    def established(self) -> None: ...

    def healthy(self, health: bool) -> None: ...

    def fits_again(self) -> None:
        """Long heartbeats pass again after they were refused for their size."""

    def renew_key(self) -> None:
        """Nothing passes on an encrypted link: its keys may have been removed from the kernel."""


class FastLink:
    """The state of one link. `ours`: the peer understands HEALTH. `mtu` is that of a frame's content, in octets.

    `esp`: octets that encryption adds to a heartbeat, None without encryption. With encryption nothing is sent before
    `keyed`.
    """

    def __init__(
        self,
        effects: LinkEffects,
        connection_uid: int,
        mtu: int,
        *,
        ours: bool,
        port: int,
        v6: bool = False,
        esp: int | None = None,
    ) -> None:
        self._effects = effects
        self._uid = connection_uid
        # The path MTU that is required, in octets of IP packet.
        self.needs = mtu + OVERHEAD_BYTES + (IPV6_MORE_BYTES if v6 else 0) + (esp or 0)
        self._ours = ours
        self._where = f"on UDP port {port}" if esp is None else "by ESP, IP protocol 50"
        self._keyed = esp is None
        self._encrypted = esp is not None
        self._renewed = 0.0
        self._beat_at: float | None = None
        hold_s = OUR_TIMEOUT_S if ours else TIMEOUT_S
        self._hold = HoldTimer(hold_s, hold_s / 4)
        self._ask_at: float | None = None
        self._beaten = 0.0
        self._acknowledged_by_peer = False
        self._receiving = True
        self._heard = True
        self._barred = self._barred_there = Cause.NOTHING
        self._healthy = True
        self._last_beat: float | None = None
        # When a heartbeat of the peer last confirmed that it receives ours.
        self._said_heard: float | None = None
        self._passed = 0
        self.path_mtu: int | None = None
        self.confirmed = False
        self.established = False
        self.changes = 0

    @property
    def trouble(self) -> str:
        """Why the link carries no frames; empty if it may."""
        if self.path_mtu is not None:
            return f"path MTU {self.path_mtu} < {self.needs}"
        if self._barred:
            return "frames have to be relayed here, which this kernel does not do without BPF"
        if self._barred_there:
            return "the peer has to relay frames, which its kernel does not do without BPF"
        if not self._keyed:
            return "encrypted, and the peer has sent no key for ESP"
        if not self._receiving:
            return f"nothing is received {self._where}: is it blocked, or the path MTU < {self.needs}?"
        if not self._heard:
            return f"the peer receives nothing {self._where}: is it blocked, or the path MTU < {self.needs}?"
        if not self.established:
            return f"no answer yet {self._where}"
        return ""

    # --- events ---

    def confirm(self, now: float) -> None:
        """The mesh added the connection."""
        self.confirmed = True
        self._hold.restart(now)
        self._renewed = now
        if self._keyed:
            self._beat(now)

    def keyed(self, now: float) -> None:
        """The kernel has the peer's key, or a new one."""
        self._keyed = True
        self._beat(now)

    def heartbeat(self, frame: bytes, now: float) -> bool:
        """Handle a special frame from the peer; returns whether it was a heartbeat of this connection."""
        if not self.confirmed or not is_heartbeat(frame, self._uid):
            return False
        first = self._last_beat is None
        if first:
            self._effects.send_control(Control.HEARTBEAT_ACK, b"")
        close = self._last_beat is not None and now - self._last_beat <= _CLOSE_S
        self._last_beat = now
        self._hold.restart(now)
        self._ask_at = now + OUR_TIMEOUT_S / 2 if self._ours else None
        if self._ours:
            self._hear(said_heard(frame), now)
        if not self._receiving and (close or not self._ours):
            self._receive(True, now)
        if first and self._keyed and not self._acknowledged_by_peer:
            # The peer may have dropped our earlier heartbeats, since it did not know the connection yet.
            self._beat_at = now
        self._establish(now)
        return True

    def is_overdue(self, now: float) -> bool:
        """Whether an established link to a weave_py router has missed a heartbeat."""
        return self._ours and self.established and now - (self._last_beat or 0.0) > _OVERDUE_S

    def probe_answered(self, now: float) -> None:
        """The peer's kernel returned a probe: frames of the full MTU pass both ways, even if its router is stopped."""
        self._hold.restart(now)
        self._hear(True, now)
        if not self._receiving:
            self._receive(True, now)

    def _establish(self, now: float) -> None:
        if self._acknowledged_by_peer and self._last_beat is not None and not self.established:
            self.established = True
            self._beat_at = now + self._interval
            self._effects.established()

    def _hear(self, said: bool | None, now: float) -> None:
        if said is not None:
            self._said_heard = now if said else None
            self._heard = said
            self._judge()

    def control(self, tag: int, payload: bytes, now: float) -> None:
        """Handle a private control message; unknown ones are ignored."""
        if tag == Control.HEARTBEAT_ACK:
            self._acknowledged_by_peer = self._keyed
            self._establish(now)
        elif tag == Control.HEALTH and payload and self._ours:
            self._barred_there = Cause.RELAYS if payload[1:2] == bytes((Cause.RELAYS,)) else Cause.NOTHING
            # A heartbeat's statement is newer than a message that may have been delayed.
            lately = self._said_heard is not None and now - self._said_heard <= _CLOSE_S
            self._heard = bool(payload[0]) or bool(self._barred_there) or lately
            self._judge()
            if self._beat_at is not None:
                # A peer that receives our heartbeats and says so again requests one.
                soon = max(now, self._beaten + FAST_HEARTBEAT_S) if self._heard else now + OUR_HEARTBEAT_S
                self._beat_at = min(self._beat_at, soon)

    def bar(self, cause: Cause) -> None:
        """Forbid the use of a working link for a reason, or allow it again with None. The peer is told."""
        if cause != self._barred:
            self._barred = cause
            self._tell()

    def next_timer(self) -> float | None:
        """The time for the next `tick`, None for never."""
        return min((at for at in (self._beat_at, self._hold.at, self._ask_at) if at is not None), default=None)

    def tick(self, now: float) -> None:
        """Time has passed."""
        if self._hold.expire(now):
            # The next heartbeat sets this time again.
            self._ask_at = None
            self._receive(False, now)
        if self._ask_at is not None and now >= self._ask_at:
            self._ask_at = now + _ASK_S
            self._tell()
        if self._beat_at is not None and now >= self._beat_at:
            self._beat(now)

    def stop(self) -> None:
        """Stop all timers."""
        self._beat_at = self._ask_at = None
        self._hold.stop()

    # --- reactions ---

    @property
    def _interval(self) -> float:
        if not self.established and self._receiving:
            return FAST_HEARTBEAT_S
        # An unhealthy link is probed more often than 2.8 does, so that it recovers soon.
        return OUR_HEARTBEAT_S if self._ours or not self._healthy else SLOW_HEARTBEAT_S

    def _beat(self, now: float) -> None:
        self._beaten = now
        limit = self._effects.beat(self._receiving if self._ours else None)
        if limit is not None and limit < self.needs:
            self._passed = 0
            self.path_mtu = limit
        elif self.path_mtu is not None:
            self._passed += 1
            if self._passed >= _HEARTBEATS_TO_RECOVER:
                self.path_mtu = None
                self._effects.fits_again()
        self._judge()
        self._beat_at = now + self._interval
        silent = not (self._receiving and self._heard)
        if self._encrypted and self._ours and silent and now - self._renewed >= OUR_TIMEOUT_S:
            self._renewed = now
            self._effects.renew_key()

    def _receive(self, receiving: bool, now: float) -> None:
        self._receiving = receiving
        self._tell()
        if self._ours and self._beat_at is not None:
            self._beat_at = now

    def _tell(self) -> None:
        if self._ours:
            healthy = self._receiving and not self._barred
            self._effects.send_control(Control.HEALTH, bytes((healthy, *([self._barred] if self._barred else []))))
        self._judge()

    def _judge(self) -> None:
        barred = self._barred or self._barred_there
        healthy = self._receiving and self._heard and self.path_mtu is None and not barred
        if healthy != self._healthy:
            self._healthy = healthy
            self.changes += 1
            self._effects.healthy(healthy)
