"""The route GET /ready, for readiness probes: 200 if containers can be connected, or else 503 with the reason.

A running router may have no working connection. It is ready if it has an established connection to any peer, or knows
no peer. After its last connection has ended, it stays ready for a grace period, since a restarting peer is not this
node's fault. The IPAM ring must exist, too.
"""

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from mesh.base.status import MeshStatus
from weave_py.http.messages import Request, Response
from weave_py.links.problems.failures import classify_failure


class Readiness:
    """`grace_period` is in seconds. With 0, connections do not matter."""

    def __init__(self, grace_period: float) -> None:
        self._grace_period = grace_period
        self._connected_at: float | None = None

    def find_unready_reason(self, known: int, established: int, *, addresses: bool, now: float) -> str:
        """The reason why the node is not ready, or empty if it is.

        `known` counts the peers that are dialled or connected, and `established` the connected ones. `addresses` is
        whether there is a ring. `now` is a monotonic time in seconds.
        """
        if established or not known:
            self._connected_at = now
        if not addresses:
            return "no addresses are available yet: 'weave status ipam' shows the reason"
        if not self._grace_period:
            return ""
        if self._connected_at is None:
            return f"none of {known} known peers was reached yet"
        if now - self._connected_at > self._grace_period:
            return f"none of {known} known peers has been reached for {now - self._connected_at:.0f} seconds"
        return ""


class ReadinessProbe(NamedTuple):
    """Gathers the inputs of `Readiness`.

    `ring` returns whether IPAM is ready or disabled, and `failures` lists the kernel objects that cannot be restored.
    """

    readiness: Readiness
    status: Callable[[], MeshStatus]
    ring: Callable[[], bool]
    failures: Callable[[], Sequence[str]]

    def find_unready_reason(self) -> str:
        """The reason why the router is not ready, or empty if it is."""
        others = [row for row in self.status().connections if classify_failure(row.info).type is not None]
        established = sum(row.state == "established" for row in others)
        mesh = self.readiness.find_unready_reason(len(others), established, addresses=self.ring(), now=time.monotonic())
        return "; ".join(self.failures()) or mesh

    async def show_readiness(self, request: Request) -> Response:
        reason = self.find_unready_reason()
        return Response(f"{reason or 'ready'}\n", 503 if reason else 200)
