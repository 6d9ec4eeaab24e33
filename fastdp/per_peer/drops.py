"""Notices that this host drops the packets of a per-peer VXLAN device, although it passes the probes. Sans-IO.

Without eBPF, only a socket can send a probe, and a firewall may test a packet's owner. A container's frame has none.
The device counts such drops, so probes and heartbeats are withheld in turn, and the link takes another path.
Drops that affect the probes too are an ordinary outage, whose end the probes must be able to show.
"""

from math import inf

# An answer this long after the first drop does not belong to an earlier probe. A full queue passes some frames
# meanwhile.
_MIN_DURATION_S, _MIN_DROPS = 3.0, 5
# Only containers' frames can show that the drops have ended, and a failed attempt loses them until the next failover.
RETRY_S = 300.0


class DeviceDrops:
    def __init__(self) -> None:
        self._sent = -1
        self._dropped = 0
        # The number of drops since a frame was last sent, and the time of the first.
        self._run, self._run_began_at = 0, inf
        self._answered_at = self._blocked_until = -inf

    def record_counters(self, sent: int, dropped: int, now: float) -> None:
        if sent != self._sent:
            self._run, self._run_began_at, self._blocked_until = 0, inf, -inf
        elif dropped > self._dropped:
            self._run += dropped - self._dropped
            self._run_began_at = min(self._run_began_at, now)
            if self._run >= _MIN_DROPS and self._answered_at - self._run_began_at >= _MIN_DURATION_S:
                self._blocked_until = now + RETRY_S
        self._sent, self._dropped = sent, dropped

    def record_answer(self, now: float) -> None:
        """Note that a probe has passed. Record the counters first, since only later drops contradict that."""
        self._answered_at = now

    def is_blocked(self, now: float) -> bool:
        return now < self._blocked_until
