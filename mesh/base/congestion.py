"""Detects that routers are short of CPU time, so that work that can wait is postponed (RFC 4222, section 2).

Overloaded routers set up links slowly. With their usual intervals they would announce each new link alone, dial peers
whose calls are on their way, and repeat requests. That slows all of them further, until handshakes time out. The signal
is the time that recent links took to be established, since it includes the delays at both ends.
Source: docs/protocol/topology.md, "Announcements".
"""

from collections import deque
from statistics import median

# The median of this many links counts, so that single slow peers have no effect.
_SAMPLES = 7
_MEMORY_S = 15.0
# Up to this many seconds are explained by round trips.
_USUAL_SETUP_S = 0.2
_FACTOR = 6.0
# The cost of an announcement grows with the mesh, and so does the longest delay.
_LONGEST_S_PER_PEER, _LONGEST_S = 0.1, 10.0


class Congestion:
    """The setup times of recent links. Times are the scheduler's, in seconds."""

    def __init__(self) -> None:
        self._setups: deque[float] = deque(maxlen=_SAMPLES)
        self._recorded_at = 0.0

    def record_setup(self, seconds: float, now: float) -> None:
        """A link was established so long after its TCP connection."""
        if not self._setups or now - self._recorded_at > _MEMORY_S:
            self._setups.extend([0.0] * _SAMPLES)
        self._setups.append(seconds)
        self._recorded_at = now

    def delay(self, now: float, peers: int) -> float:
        """Seconds by which work that can wait is postponed; 0 unless routers are overloaded."""
        if not self._setups or now - self._recorded_at > _MEMORY_S:
            return 0.0
        excess = max(0.0, median(self._setups) - _USUAL_SETUP_S)
        return min(_FACTOR * excess, peers * _LONGEST_S_PER_PEER, _LONGEST_S)
