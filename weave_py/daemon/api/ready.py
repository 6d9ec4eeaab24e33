"""The route GET /ready, for readiness probes: 200 if containers can be connected, or else 503 with the reason."""

import time
from collections.abc import Callable, Sequence

from mesh.base.status import MeshStatus
from weave_py.daemon.api.readiness import Readiness
from weave_py.http.messages import Request, Response, Routes

_OURSELF = "cannot connect to ourself"


class ReadinessProbe:
    """Gathers the inputs of `Readiness`.

    `ring` tells whether IPAM is ready or disabled, and `failures` lists the kernel objects that cannot be restored.
    """

    def __init__(
        self,
        readiness: Readiness,
        status: Callable[[], MeshStatus],
        ring: Callable[[], bool],
        failures: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        self._failures = failures
        self._readiness = readiness
        self._status = status
        self._ring = ring

    def find_unready_reason(self) -> str:
        """The reason why the router is not ready, or empty if it is."""
        others = [row for row in self._status().connections if _OURSELF not in row.info]
        established = sum(row.state == "established" for row in others)
        mesh = self._readiness.find_unready_reason(
            len(others), established, addresses=self._ring(), now=time.monotonic()
        )
        return "; ".join(self._failures()) or mesh


def add_routes(routes: Routes, ready: ReadinessProbe) -> None:

    async def show_readiness(request: Request) -> Response:
        reason = ready.find_unready_reason()
        return Response(f"{reason or 'ready'}\n", 503 if reason else 200)

    routes.add("GET", "/ready", show_readiness)
