"""The route GET /ready, for readiness probes: 200 if containers can be connected, or else 503 with the reason."""

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from mesh.base.status import MeshStatus
from weave_py.daemon.readiness import Readiness
from weave_py.http.messages import Request, Response
from weave_py.links.problems.failures import classify_failure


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
