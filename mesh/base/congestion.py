"""Detects that routers are short of CPU time, so that deferrable work is postponed (RFC 4222, section 2).

Overloaded routers set up links slowly. With their normal intervals they would announce each new link separately, dial
peers that are already dialling them, and repeat requests. That slows all of them further, until handshakes time out.
The signal is the time that recent links took to be established, since it includes the delays at both ends.
Source: docs/protocol/topology.md, "Announcements".
"""

from collections import deque

from mesh.base.timing import TIMING, Timing

# The median of this many links is used, so that a single slow peer has no effect.
_SAMPLES = 7
# Work is postponed by this multiple of the excess setup time.
_DELAY_FACTOR = 6.0


class Congestion:
    """The setup times of recent links. Times are the scheduler's, in seconds."""

    def __init__(self, timing: Timing = TIMING) -> None:
        self._timing = timing
        self._setups: deque[float] = deque(maxlen=_SAMPLES)
        self._recorded_at = self._excess = 0.0

    def record_setup(self, seconds: float, now: float) -> None:
        """Record that a link was established this many seconds after its TCP connection."""
        if not self._setups or now - self._recorded_at > self._timing.congestion_memory:
            self._setups.extend([0.0] * _SAMPLES)
        self._setups.append(seconds)
        self._recorded_at = now
        self._excess = max(0.0, sorted(self._setups)[_SAMPLES // 2] - self._timing.normal_setup)

    def delay(self, now: float, peers: int) -> float:
        """Seconds by which deferrable work is postponed; 0 unless routers are overloaded."""
        if not self._setups or now - self._recorded_at > self._timing.congestion_memory:
            return 0.0
        return min(_DELAY_FACTOR * self._excess, self._timing.max_congestion_delay.for_peers(peers))
