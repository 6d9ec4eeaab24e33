"""Distinguishes a node's other clients of a probed port from its kubelet, which has the same address. Sans-IO.

The kubelet opens one connection in each period of a probe, and closes it within the timeout. So a connection that
lasts is a client's. A leaky bucket that drains at the rate of the running probes finds any surplus of short ones. That
is only a suspicion, unless it is more than redirects and repeated SYNs can explain.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from weave_py.policy.flows.counters import Sighting
from weave_py.policy.flows.timing import TIMING
from weave_py.policy.model.objects import Pod, Probe

# These allow for the extra readiness probes of a pod that is not ready.
_SPARE_CONNECTIONS = 4
# A busy kubelet may close its connection this long after the timeout.
_CLOSE_DELAY_S = 10.0
# The kubelet follows redirects, each on a new connection.
_MAX_HTTP_REQUESTS = 10


class Surplus(NamedTuple):
    packets: int
    may_be_probes: bool = False


@dataclass(slots=True)
class _Bucket:
    """The leaky bucket that counts the connections to one probed port."""

    last: float  # the Unix time of the last sighting
    probes: list[Probe]  # as they were at that time
    level: float = 0.0


class ProbeFilter:
    def __init__(self) -> None:
        self._buckets: dict[tuple[str, int], _Bucket] = {}

    def subtract_probes(self, sighting: Sighting, pod: Pod) -> Surplus | None:
        """Return the part of a sighting from the pod's node that exceeds its probes' schedule."""
        probes = [probe for probe in pod.probes if probe.port == sighting.port]
        if not sighting.packets:
            timeout = max((one.timeout for one in probes), default=0)
            return Surplus(0) if sighting.open_for > timeout + _CLOSE_DELAY_S else None
        if (key := (pod.uid, sighting.port)) not in self._buckets:
            created = datetime.fromisoformat(pod.created).timestamp() if pod.created else 0.0
            self._buckets[key] = _Bucket(max(created, sighting.since), [])
        bucket = self._buckets[key]
        if sighting.at < bucket.last and bucket.probes:
            # The clock was set back, or a new table's counters were read first, so only its own interval counts.
            if not 0 < sighting.since <= sighting.at:
                return None
            bucket = _Bucket(sighting.since, [])
        elapsed = max(0.0, sighting.at - bucket.last)
        expected = sum(_measure_running_time(one, bucket, sighting.at) / one.period for one in probes)
        bucket.level = max(0.0, bucket.level + sighting.packets - expected)
        bucket.last, bucket.probes = bucket.last + elapsed, probes
        # Each probe may be one connection ahead of its rate.
        surplus = int(bucket.level) - len(probes) - _SPARE_CONNECTIONS
        if surplus <= 0:
            return None
        bucket.level -= surplus
        return Surplus(surplus, sighting.packets <= sum(_count_most_packets(one, elapsed) for one in probes))

    def expire(self, now: float) -> None:
        self._buckets = {key: one for key, one in self._buckets.items() if one.last > now - TIMING.probe_retention}


def _measure_running_time(probe: Probe, bucket: _Bucket, now: float) -> float:
    """Return for how long the probe may have run since the last sighting."""
    if probe in bucket.probes:
        return max(0.0, now - max(bucket.last, probe.begins)) if probe.is_active else 0.0
    # The status does not record when the phase changed.
    elapsed = max(0.0, now - bucket.last)
    return min(elapsed, probe.startup_time) if probe.startup_time and not probe.is_active else elapsed


def _count_most_packets(probe: Probe, seconds: float) -> float:
    """Return the most SYNs that the probes can have sent.

    This bound ignores the phase, since the status may be late. A SYN is repeated at most once a second.
    """
    attempts = seconds / probe.period + 1 + _SPARE_CONNECTIONS
    return attempts * ((_MAX_HTTP_REQUESTS if probe.is_http else 1) + probe.timeout)
