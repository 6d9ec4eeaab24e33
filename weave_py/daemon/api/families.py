"""HTTP route `GET /ipinfo/families`: the prefix and order of IPv6 addresses, as `PREFIX ORDER`.

Commands derive IPv6 addresses themselves. So programs that request an address by HTTP still get one IPv4 address.
"""

from collections.abc import Callable

from weave_py.http.messages import Request, Response, Routes
from weave_py.ipam.inet6 import Families


def add_routes(routes: Routes, families: Callable[[], Families]) -> None:
    """Add the route to a listener."""

    async def answer(request: Request) -> Response:
        return Response(f"{families()}\n")

    routes.add("GET", "/ipinfo/families", answer)
