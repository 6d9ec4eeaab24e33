"""The sans-IO state machine that decides whether one link routes one IP family directly, without encapsulation.

A *round* sends one probe of each kind, and repeats the unanswered ones at each tick. It succeeds when all kinds were
reflected, and fails after a number of attempts.

    state        event                              next state
    unproven     a round succeeds                   direct
    direct       a round fails                      failed
    failed       three rounds in a row succeed      direct

In the state `direct`, each successful round renews the path's *lifetime* in the kernel. Packets leave without
encapsulation only within it, so the kernel returns to VXLAN even if the router is stopped or slow. The state, however,
counts attempts instead of seconds, and does not change because the router got no CPU time.

Rounds take the addresses of both hosts in turn, new ones first. A pair that has failed is kept, so that a filter for a
single address holds the link in VXLAN instead of making it flap. Source: docs/protocol/extensions.md, "Direct routing".
"""

from collections.abc import Collection
from enum import Enum, auto
from typing import NamedTuple

from fastdp.direct.codec import DirectProbeKind
from fastdp.timing import TIMING
from mesh.base.timers import Backoff

# A path in use gets attempts until it expires. Any other is only monitored, since it may never work.
_ATTEMPTS_IN_USE = round((TIMING.direct_lifetime - TIMING.direct_round) / TIMING.kernel_poll)
_ATTEMPTS = 2
_ROUNDS_TO_RECOVER = 3
_BACKOFF = Backoff(TIMING.kernel_poll, 8.0)  # after a failed round


class DirectState(Enum):
    UNPROVEN = auto()
    DIRECT = auto()
    FAILED = auto()


class Attempt(NamedTuple):
    """The probes to send now."""

    source: bytes
    destination: bytes
    kinds: Collection[DirectProbeKind]


class _AddressRotation:
    """Chooses among one host's addresses the one that has gone longest without a successful round."""

    def __init__(self) -> None:
        self._proven_at: dict[bytes, float] = {}
        self.current = b""

    def choose(self, addresses: Collection[bytes]) -> bytes:
        """Return the current address, or the next one if it is proven or no longer among `addresses`."""
        if self.current not in addresses:
            self._proven_at = {address: self._proven_at.get(address, -1.0) for address in addresses}
            self.current = min(self._proven_at, key=self._proven_at.__getitem__)
        return self.current

    def advance(self, now: float) -> None:
        self._proven_at[self.current], self.current = now, b""


class DirectPath:
    """One IP family on one link."""

    def __init__(self) -> None:
        self.state = DirectState.UNPROVEN
        # Until this time the kernel may send directly.
        self.valid_until = 0.0
        # The number of the open round, or None.
        self.serial: int | None = None
        # The kinds of probe that the last failed round lost.
        self.lost: Collection[DirectProbeKind] = ()
        self._sources, self._destinations = _AddressRotation(), _AddressRotation()
        self._unanswered: set[DirectProbeKind] = set()
        self._attempts = self._successes = self._failures = 0
        self._started_at = self._retry_at = 0.0

    @property
    def is_undecided(self) -> bool:
        """Whether the state is about to change, so that even an idle link needs its next round soon."""
        return self.state is not DirectState.DIRECT and self._failures < _ROUNDS_TO_RECOVER

    def start_round(self, serial: int, now: float) -> None:
        """Open a round, unless one is open or the backoff after a failure lasts. `attempt` must follow."""
        if self.serial is None and now >= self._retry_at:
            self.serial, self._started_at = serial, now
            self._unanswered, self._attempts = set(DirectProbeKind), 0

    def attempt(self, sources: Collection[bytes], destinations: Collection[bytes], now: float) -> Attempt | None:
        """Return the open round's next probes between two hosts' addresses, or None if the round has failed."""
        pair = self._sources.current, self._destinations.current
        if pair != (self._sources.choose(sources), self._destinations.choose(destinations)):
            # Probes for a container that has just ended prove nothing about the path.
            self._attempts = 0
        if self._attempts < (_ATTEMPTS_IN_USE if self.state is DirectState.DIRECT else _ATTEMPTS):
            self._attempts += 1
            return Attempt(self._sources.current, self._destinations.current, sorted(self._unanswered))
        self.serial, self.valid_until, self.lost = None, 0.0, sorted(self._unanswered)
        self._successes, self._failures = 0, self._failures + 1
        self._retry_at = now + _BACKOFF.delay(self._failures)
        if self.state is DirectState.DIRECT:
            self.state = DirectState.FAILED
        return None

    def on_reply(self, serial: int, kind: DirectProbeKind) -> bool:
        """Handle a reflected probe. Return whether the path's lifetime was renewed."""
        if serial != self.serial:
            return False
        self._unanswered.discard(kind)
        if self._unanswered:
            return False
        self.serial, self._successes, self._failures = None, self._successes + 1, 0
        self._sources.advance(self._started_at)
        self._destinations.advance(self._started_at)
        if self.state is DirectState.FAILED and self._successes < _ROUNDS_TO_RECOVER:
            return False
        # A late reply proves only that the path worked when the probe was sent.
        self.state, self.valid_until, self.lost = DirectState.DIRECT, self._started_at + TIMING.direct_lifetime, ()
        return True
