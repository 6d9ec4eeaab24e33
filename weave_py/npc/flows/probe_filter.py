"""Tells a node's other clients of a probed port from its kubelet, which has the same address. Sans-IO.

The kubelet opens one connection in each period of a probe, and closes it within the timeout. So a connection that
lasts is a client's, and so are those that overflow a leaky bucket which drains at the probes' rate. The kubelet uses up
that rate, so even a rare client fills the bucket in the end.
"""

from dataclasses import dataclass
from datetime import datetime

from weave_py.npc.flows.counters import Sighting
from weave_py.npc.flows.timing import TIMING
from weave_py.npc.model.objects import Pod

# For the extra readiness probes of a pod that is not ready.
_SPARE_CONNECTIONS = 4
# Beyond the timeout, for a busy kubelet to close its connection.
_CLOSE_DELAY_S = 10.0


@dataclass(slots=True)
class _Bucket:
    """`first` and `last` are the Unix times of sightings."""

    first: float
    last: float
    level: float = 0.0


class ProbeFilter:
    def __init__(self) -> None:
        self._buckets: dict[tuple[str, int], _Bucket] = {}

    def subtract_probes(self, sighting: Sighting, pod: Pod) -> Sighting | None:
        """Return the part of a sighting from the pod's node that its probes do not explain."""
        probes = [probe for probe in pod.probes if probe.port == sighting.port]
        if not sighting.packets:
            timeout = max((one.timeout for one in probes), default=0)
            return sighting if sighting.open_for > timeout + _CLOSE_DELAY_S else None
        if (key := (pod.uid, sighting.port)) not in self._buckets:
            created = datetime.fromisoformat(pod.created).timestamp() if pod.created else 0.0
            self._buckets[key] = _Bucket(sighting.at, created)
        bucket = self._buckets[key]
        running = (one for one in probes if not one.startup_time or bucket.last < bucket.first + one.startup_time)
        expected = sum(max(0.0, sighting.at - bucket.last) / one.period for one in running)
        bucket.level = max(0.0, bucket.level + sighting.packets - expected)
        bucket.last = max(bucket.last, sighting.at)
        # Each probe may be one connection ahead of its rate.
        surplus = int(bucket.level) - len(probes) - _SPARE_CONNECTIONS
        if surplus <= 0:
            return None
        bucket.level -= surplus
        return sighting._replace(packets=surplus)

    def expire(self, now: float) -> None:
        self._buckets = {key: one for key, one in self._buckets.items() if one.last > now - TIMING.probe_retention}
