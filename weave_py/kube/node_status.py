"""Decides when to set the NetworkUnavailable condition of our node. Only `patch_condition` does I/O.

The condition becomes False, with the same reason as in Weave Net 2.8, as soon as the router works. It becomes True,
which keeps new pods off the node, after some time without connectivity. It is written after each change, and again if
another program changed it.
"""

from collections.abc import Callable
from dataclasses import dataclass

from weave_py.kube.client import KubeClient
from weave_py.kube.peers import NETWORK_UNAVAILABLE, condition_of
from weave_py.kube.resource import NODES, Object, format_time
from weave_py.kube.timing import TIMING

UP = "WeaveIsUp"
DOWN = "WeaveHasNoConnectivity"
_UP_TEXT = "Weave pod has set this"


@dataclass(frozen=True, slots=True)
class Condition:
    """The condition to write; `text` is its message."""

    unavailable: bool
    text: str

    @property
    def reason(self) -> str:
        return DOWN if self.unavailable else UP

    def is_set_on(self, node: Object) -> bool:
        current = condition_of(node, NETWORK_UNAVAILABLE) or {}
        return (current.get("status"), current.get("reason")) == (str(self.unavailable), self.reason)


class NodeStatus:
    """Decides when to write the condition. All times are seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._unhealthy_since: float | None = None
        self._desired: Condition | None = None
        self._written: Condition | None = None
        self._written_at = 0.0

    def record_health(self, now: float, problem: str) -> None:
        """Record the router's health. `problem` describes its problem, and is empty if it works."""
        if not problem:
            self._unhealthy_since = None
            self._desired = Condition(False, _UP_TEXT)
            return
        if self._unhealthy_since is None:
            self._unhealthy_since = now
        lasting = now - self._unhealthy_since >= TIMING.unavailable_after
        if lasting and not (self._desired and self._desired.unavailable):
            self._desired = Condition(True, problem)

    def due(self, now: float, node: Object | None) -> Condition | None:
        """The condition to write now, or None. `node` is the Node object in the cluster, or None if it is unknown."""
        if self._desired is None or (
            self._desired == self._written and now - self._written_at < TIMING.condition_repeat
        ):
            return None
        if self._desired == self._written and (node is None or self._desired.is_set_on(node)):
            return None
        return self._desired

    def record_written(self, now: float, condition: Condition) -> None:
        self._written, self._written_at = condition, now


async def patch_condition(client: KubeClient, node: str, condition: Condition, clock: Callable[[], float]) -> None:
    """Write the condition. `clock` returns seconds since the epoch. Raises KubeError."""
    now = format_time(clock())
    entry = {
        "type": NETWORK_UNAVAILABLE,
        "status": str(condition.unavailable),
        "reason": condition.reason,
        "message": condition.text,
        "lastHeartbeatTime": now,
        "lastTransitionTime": now,
    }
    await client.patch(NODES, node, {"status": {"conditions": [entry]}}, subresource="status")
