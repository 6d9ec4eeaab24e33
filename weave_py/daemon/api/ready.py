"""HTTP route GET /ready, for probes: 200 if containers can be connected, else 503 and one line with the reason."""

import time
from collections.abc import Callable, Sequence

from mesh.base.status import MeshStatus
from weave_py.daemon.api.readiness import Readiness
from weave_py.http.messages import Request, Response, Routes

_OURSELF = "cannot connect to ourself"


class Ready:
    """The readiness of this router. `ring`: whether addresses can be allocated, or none are needed.

    `failures`: the kernel objects that the router could not restore.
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

    def obstacle(self) -> str:
        """Why the router is not ready; empty if it is."""
        others = [row for row in self._status().connections if _OURSELF not in row.info]
        established = sum(row.state == "established" for row in others)
        mesh = self._readiness.obstacle(len(others), established, addresses=self._ring(), now=time.monotonic())
        return "; ".join(self._failures()) or mesh


def add_routes(routes: Routes, ready: Ready) -> None:
    """Add the route."""

    async def answer(request: Request) -> Response:
        why = ready.obstacle()
        return Response(f"{why or 'ready'}\n", 503 if why else 200)

    routes.add("GET", "/ready", answer)
