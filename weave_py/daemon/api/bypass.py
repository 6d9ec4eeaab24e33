"""The route POST /bypass, which scans for containers that can bypass the bridge. Weave Net does not have it."""

from collections.abc import Awaitable, Callable

from weave_py.http.messages import HttpError, Request, Response, Routes


def add_routes(routes: Routes, scan: Callable[[], Awaitable[str]]) -> None:
    """Add the route to a listener that permits changes. `scan` returns the reason if no container can bypass."""

    async def bypass(request: Request) -> Response:
        problem = await scan()
        if problem:
            raise HttpError(409, problem)
        return Response(status=204)

    routes.add("POST", "/bypass", bypass)
