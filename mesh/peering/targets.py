"""A target is an address that this router dials. This module keeps its state and decides when to retry it.

Exponential backoff applies to peers that answer and refuse. A silent address is retried every second at first, and
backoff only spaces the log lines about it.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from math import inf
from random import Random

from mesh.base.names import PeerName
from mesh.base.status import ConnectionRow
from mesh.base.timing import Timing


class TargetState(Enum):
    """The state of a target. It is suspended while its peer is connected to us in another way."""

    WAITING = auto()
    ATTEMPTING = auto()
    CONNECTED = auto()
    SUSPENDED = auto()


@dataclass(slots=True, eq=False, repr=False)
class Target:
    """One address (`ip:port`) to dial. Times are the scheduler's."""

    address: str
    try_after: float | None  # None if it is never retried
    # Whether the first attempt is waiting for the peer to dial us instead.
    awaits_inbound: bool = False
    state: TargetState = TargetState.WAITING
    last_error: str | None = None
    # Whether that error is that no TCP connection could be made.
    dial_failed: bool = False
    attempts: int = 0
    dialled_at: float = -inf
    # Attempts before `backoff_until` are quiet: they are not logged, and do not count as `failures`.
    failures: int = 0
    backoff_until: float = 0.0
    quiet: bool = False
    # Whether another address of its name is connected, or its attempt has become needless. Failures are not reported.
    is_spare: bool = False
    # The peer that last answered at this address.
    name: PeerName | None = None
    # The peer that was last connected, also by dialling us from this host. It does not suspend the target.
    last_peer: PeerName | None = None
    # Whether a relay has ever reached its peer.
    was_relayed: bool = False
    silent_since: float | None = None
    connected_at: float = inf

    @property
    def retry_pending(self) -> bool:
        return self.state is TargetState.WAITING and self.try_after is not None

    def is_due(self, now: float) -> bool:
        return self.state is TargetState.WAITING and self.try_after is not None and self.try_after <= now

    def has_head_start(self, now: float, delay: float) -> bool:
        """Whether it has just been dialled, or is about to be. An address that keeps failing holds up no other."""
        if self.state is TargetState.ATTEMPTING:
            return now < self.dialled_at + delay
        return self.is_due(now) and not self.failures

    def describe(self, format_time: Callable[[float], str]) -> ConnectionRow | None:
        """Its status row, unless its peer is connected."""
        error = self.last_error
        if self.is_spare:
            return None
        if self.state is TargetState.ATTEMPTING:
            if error is None:
                return ConnectionRow(self.address, True, "connecting", "", None)
            return ConnectionRow(self.address, True, "retrying", error, None, dial_failed=self.dial_failed)
        if self.state is not TargetState.WAITING:
            return None
        until = "never" if self.try_after is None else format_time(self.try_after)
        if error is None:
            return ConnectionRow(self.address, True, "waiting", f"until: {until}", None)
        return ConnectionRow(
            self.address, True, "failed", f"{error}, retry: {until}", None, dial_failed=self.dial_failed
        )

    def retry_now(self, now: float) -> None:
        """Reset the backoff, and make the target due."""
        self.failures, self.awaits_inbound = 0, False
        self.try_after = self.backoff_until = now

    def record_error(self, text: str, *, dial_failed: bool = False) -> None:
        self.last_error, self.dial_failed = text, dial_failed

    def back_off(self, now: float, timing: Timing, rng: Random) -> None:
        """Schedule the next attempt after a failure."""
        self.state = TargetState.WAITING
        if self.try_after is None:
            return
        if not self.quiet:
            self.failures += 1
            self.backoff_until = now + timing.retry.delay(self.failures, rng)
        self.try_after = self.backoff_until

    def retry_silent(self, now: float, timing: Timing, rng: Random, waiting_targets: int) -> None:
        """Schedule the next attempt after one that got no answer."""
        self.back_off(now, timing, rng)
        if self.try_after is None:
            return
        if self.silent_since is None:
            self.silent_since = now
        pause = max((now - self.silent_since) * timing.retry_silent_share, timing.retry_silent_min)
        pause = max(min(pause, timing.retry_silent_max), timing.retry_spacing * waiting_targets)
        self.try_after = min(self.try_after, now + pause * rng.uniform(*timing.retry.jitter))

    def retry_remembered(self, now: float, timing: Timing, rng: Random) -> None:
        """Schedule the next attempt at the address of an absent peer, which may well be switched off."""
        self.back_off(now, timing, rng)
        if self.try_after is not None:
            self.try_after = min(self.try_after, now + timing.retry_remembered_max * rng.uniform(*timing.retry.jitter))
