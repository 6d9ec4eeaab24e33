"""Decides when to set the NetworkUnavailable condition of our node. Only `patch_condition` does I/O.

The condition becomes False, with the same reason as in Weave Net 2.8, as soon as the router works. It becomes True,
which keeps new pods off the node, at once if no address can be given, and after some time without connectivity or
weave-npc. It is written after each change, and again if another program changed it.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from weave_py.kubernetes.node.peers import NETWORK_UNAVAILABLE, condition_of
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.resource import NODES, Object, format_time
from weave_py.shared.kube_api.timing import TIMING

UP = "WeaveIsUp"
STARTING = "WeaveIsStarting"
DOWN = "WeaveHasNoConnectivity"
EXHAUSTED = "WeaveHasNoAddresses"
FAILED = "WeaveHasFailed"
# A number that is no part of an address or a name.
_QUANTITY = re.compile(r"(?<![\w.:/-])\d+(?:\.\d+)?(?![\w.:/-])")
_CONDITION_REPEAT_S = 60.0  # a condition that another program changed is restored at most once in this time
_CONDITION_UPDATE_S = 10.0  # a changed message waits this long


def strip_quantities(text: str) -> str:
    """A text without its counts and durations, which change while its problem stays the same."""
    return _QUANTITY.sub("", text)


class NodeProblem(NamedTuple):
    """Why new pods would not work on this node."""

    reason: str
    text: str
    certain: bool = False  # the problem is not the passing effect of a restart


@dataclass(frozen=True, slots=True)
class Condition:
    """The condition to write."""

    reason: str
    text: str  # its message

    @property
    def unavailable(self) -> bool:
        return self.reason != UP

    def is_set_on(self, node: Object) -> bool:
        current = condition_of(node, NETWORK_UNAVAILABLE) or {}
        return (current.get("status"), current.get("reason")) == (str(self.unavailable), self.reason)


AVAILABLE = Condition(UP, "Weave pod has set this")
NOT_STARTED = Condition(STARTING, "the router has not started yet; if this lasts, read the log of the container weave")


class NodeStatus:
    """Decides when to write the condition. All times are seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._unhealthy_since: float | None = None
        self._desired: Condition | None = None
        self.written: Condition | None = None
        self._written_at = 0.0

    def record_health(self, now: float, problem: NodeProblem | None) -> None:
        """Record the router's problem, or None if it works."""
        if problem is None:
            self._unhealthy_since, self._desired = None, AVAILABLE
            return
        if self._unhealthy_since is None:
            self._unhealthy_since = now
        desired = self._desired or AVAILABLE
        # A new node has a ring shortly before it has a link, which is still part of its start.
        replaces = desired.unavailable and (desired.reason != STARTING or problem.reason == STARTING)
        counts = problem.certain or replaces or now - self._unhealthy_since >= TIMING.unavailable_after
        is_same = desired.reason == problem.reason and strip_quantities(desired.text) == strip_quantities(problem.text)
        if counts and not is_same:
            self._desired = Condition(problem.reason, problem.text)

    def due(self, now: float, node: Object | None) -> Condition | None:
        """The condition to write now, or None. `node` is the Node object in the cluster, or None if it is unknown."""
        desired, written, age = self._desired, self.written, now - self._written_at
        if desired is None or written is None or desired.reason != written.reason:
            return desired
        if desired != written:
            return desired if age >= _CONDITION_UPDATE_S else None
        return desired if age >= _CONDITION_REPEAT_S and node is not None and not desired.is_set_on(node) else None

    def record_written(self, now: float, condition: Condition) -> None:
        self.written, self._written_at = condition, now


async def patch_condition(client: KubeClient, node: str, condition: Condition, clock: Callable[[], float]) -> None:
    """Write the condition. `clock` returns seconds since the epoch. Raises KubeError."""
    now = format_time(clock())
    entry = {
        "type": NETWORK_UNAVAILABLE,
        "status": str(condition.unavailable),
        "reason": condition.reason,
        "message": condition.text,
        "lastHeartbeatTime": now,
    }
    # The patch is merged into the current condition, which keeps its time unless the status changes.
    current = condition_of(await client.get(NODES, node), NETWORK_UNAVAILABLE) or {}
    if current.get("status") != entry["status"]:
        entry["lastTransitionTime"] = now
    await client.patch(NODES, node, {"status": {"conditions": [entry]}}, subresource="status")
