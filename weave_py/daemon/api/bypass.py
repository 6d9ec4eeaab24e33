"""HTTP route POST /bypass: find containers that are to bypass the bridge. An addition to Weave Net's API."""

from collections.abc import Awaitable, Callable

from weave_py.http.messages import HttpError, Request, Response, Routes


def add_routes(routes: Routes, look: Callable[[], Awaitable[str]]) -> None:
    """Add the route to a listener that permits changes.

    `look` returns why no container can bypass the bridge, or None.
    """

    async def bypass(request: Request) -> Response:
        problem = await look()
        if problem:
            raise HttpError(409, problem)
        return Response(status=204)

    routes.add("POST", "/bypass", bypass)
