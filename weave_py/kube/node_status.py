"""Decides when to set the condition NetworkUnavailable of our node.

It is False, with the reason that 2.8 gives, as soon as the router works. It is True, which keeps new pods away, after
some time without connectivity. It is written after changes, and again if another program changed it. Only `patch` does
I/O.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime

from weave_py.kube.client import Client
from weave_py.kube.peers import CONDITION, condition_of
from weave_py.kube.resource import NODES, Object

UP = "WeaveIsUp"
DOWN = "WeaveHasNoConnectivity"
_UP_TEXT = "Weave pod has set this"
# The time without connectivity until the condition is set, and the interval at which it is repeated.
PATIENCE_S = 60.0
_REPEAT_S = 60.0


@dataclass(frozen=True, slots=True)
class Condition:
    """The condition to write: `unavailable`, and the reason."""

    unavailable: bool
    text: str

    @property
    def reason(self) -> str:
        return DOWN if self.unavailable else UP

    def holds(self, node: Object) -> bool:
        """Whether the node has this condition."""
        said = condition_of(node, CONDITION) or {}
        return (said.get("status"), said.get("reason")) == (str(self.unavailable), self.reason)


class NodeStatus:
    """Decides when to set the condition. `patience`: seconds; times are seconds on a monotonic clock."""

    def __init__(self, patience: float = PATIENCE_S) -> None:
        self._patience = patience
        self._unwell_since: float | None = None
        self._wanted: Condition | None = None
        self._said: Condition | None = None
        self._said_at = 0.0

    def health(self, now: float, trouble: str) -> None:
        """Report the router's state: empty if it works, else the problem."""
        if not trouble:
            self._unwell_since = None
            self._wanted = Condition(False, _UP_TEXT)
            return
        if self._unwell_since is None:
            self._unwell_since = now
        if now - self._unwell_since >= self._patience and not (self._wanted and self._wanted.unavailable):
            self._wanted = Condition(True, trouble)

    def due(self, now: float, node: Object | None) -> Condition | None:
        """The condition to write now, or None. `node`: as in the cluster, None if unknown."""
        if self._wanted is None or (self._wanted == self._said and now - self._said_at < _REPEAT_S):
            return None
        if self._wanted == self._said and (node is None or self._wanted.holds(node)):
            return None
        return self._wanted

    def said(self, now: float, condition: Condition) -> None:
        """The condition was written."""
        self._said, self._said_at = condition, now


async def patch(client: Client, node: str, condition: Condition, clock: Callable[[], float]) -> None:
    """Write the condition. `clock`: seconds since 1970. Raises KubeError."""
    now = datetime.fromtimestamp(clock(), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    said = {
        "type": CONDITION,
        "status": str(condition.unavailable),
        "reason": condition.reason,
        "message": condition.text,
        "lastHeartbeatTime": now,
        "lastTransitionTime": now,
    }
    await client.patch(NODES, node, {"status": {"conditions": [said]}}, subresource="status")
