"""Notices that this host drops the packets of a per-peer VXLAN device, although it passes the probes. Sans-IO.

Without eBPF, only a socket can send a probe, and a firewall may test a packet's owner. A container's frame has none.
The device counts such drops, so the probes are withheld in turn, and failure detection finds another path.
"""

from math import inf

# Drops that affect the probes too cause a failover well within this time, and a full queue passes some frames.
_MIN_DURATION_S, _MIN_DROPS = 3.0, 5
# Only containers' frames can show that the drops have ended, and a failed attempt loses them until the next failover.
RETRY_S = 300.0


class DeviceDrops:
    def __init__(self) -> None:
        self._sent = -1
        self._dropped = 0
        # The number of drops since a frame was last sent, and the time of the first.
        self._run, self._run_began_at = 0, inf
        self._blocked_until = -inf

    def record_counters(self, sent: int, dropped: int, now: float) -> None:
        if sent != self._sent:
            self._run, self._run_began_at, self._blocked_until = 0, inf, -inf
        elif dropped > self._dropped:
            self._run += dropped - self._dropped
            self._run_began_at = min(self._run_began_at, now)
            if self._run >= _MIN_DROPS and now - self._run_began_at >= _MIN_DURATION_S:
                self._blocked_until = now + RETRY_S
        self._sent, self._dropped = sent, dropped

    def is_blocked(self, now: float) -> bool:
        return now < self._blocked_until
