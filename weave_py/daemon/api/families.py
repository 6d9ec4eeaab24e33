"""The route GET /ipinfo/families: the containers' IPv6 prefix and the order of their IP families, as `PREFIX ORDER`.

The command line derives IPv6 addresses from it, so programs that allocate by HTTP still get one IPv4 address.
"""

from collections.abc import Callable

from weave_py.http.messages import Request, Response, Routes
from weave_py.ipam.inet6 import Families


def add_routes(routes: Routes, families: Callable[[], Families]) -> None:
    """Add the route to a listener."""

    async def show_families(request: Request) -> Response:
        return Response(f"{families()}\n")

    routes.add("GET", "/ipinfo/families", show_families)
