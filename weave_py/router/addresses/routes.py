"""The routes of IPAM: /ip, /ring, /peer and /ipinfo.

A request that waits for an address is cancelled if its client closes the connection. With `timeout` (in seconds; an
addition to Weave Net's API), it ends by itself, and the response explains what it waited for.
Source: docs/reference/api.md.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Collection, Iterator
from ipaddress import ip_address

from weave_py.router.bridge.exposure import read_cidr
from weave_py.shared.http.messages import JSON, HttpError, HttpRoutes, Request, Response
from weave_py.shared.ipam.interfaces import EXPOSED, Address, IpamError, Unavailable
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.service import Ipam
from weave_py.shared.runtime.report import to_json

Rejoin = Callable[[], Awaitable[None]]
ListAddresses = Callable[[], Collection[Address]]


def add_routes(
    routes: HttpRoutes, ipam: Ipam, tracker: str, rejoin: Rejoin, list_host_addresses: ListAddresses = tuple
) -> None:
    """Add the routes to a listener that permits changes.

    `tracker` names the feature that tracks this host's ranges, if any. `rejoin` drops the ring and waits for that of
    the other peers. `list_host_addresses` returns those that the router keeps on the bridge.
    """
    handlers = _IpamHandlers(ipam, tracker, rejoin, list_host_addresses)
    routes.add("GET", "/ip", handlers.list_owners)
    for path in ("/ip/{ident}", "/ip/{ident}/{ip}/{prefixlen}"):
        routes.add("GET", path, handlers.lookup)
        routes.add("POST", path, handlers.allocate, endless=True)
    routes.add("PUT", "/ip/{ident}/{ip}/{prefixlen}", handlers.claim, endless=True)
    routes.add("DELETE", "/ip/{ident}", handlers.delete)
    routes.add("DELETE", "/ip/{ident}/{ip}", handlers.free)
    # A request that waits for the ring creates it if there is none.
    routes.add("GET", "/ring", handlers.ring, changes=True, endless=True)
    routes.add("POST", "/ring", handlers.force_ring)
    routes.add("DELETE", "/ring", handlers.rejoin, endless=True)
    routes.add("GET", "/ipinfo/defaultsubnet", handlers.default_subnet)
    routes.add("GET", "/ipinfo/tracker", handlers.tracker)
    routes.add("DELETE", "/peer", handlers.leave)
    routes.add("DELETE", "/peer/{peer}", handlers.take_over)


class _IpamHandlers:
    """The handlers. A refused operation gives the status 400, and one that may succeed later gives 503."""

    def __init__(self, ipam: Ipam, tracker: str, rejoin: Rejoin, list_host_addresses: ListAddresses) -> None:
        self._ipam = ipam
        self._list_host_addresses = list_host_addresses
        self._rejoin = rejoin
        self._tracker = tracker

    async def list_owners(self, request: Request) -> Response:
        rows = [
            {"containerid": ident, "addrs": [str(cidr) for cidr in owner.cidrs]}
            for ident, owner in self._ipam.owned().items()
        ]
        return Response(to_json({"owned": rows or None}, indent=False) + "\n", kind=JSON)

    async def lookup(self, request: Request) -> Response:
        subnet = self._parse_subnet(request)
        return Response(" ".join(map(str, self._ipam.lookup(request.path_variables["ident"], subnet))))

    async def allocate(self, request: Request) -> Response:
        alive, timeout = request.flag("check-alive"), _parse_timeout(request)
        ident, subnet = request.path_variables["ident"], self._parse_subnet(request)
        with _as_http_error():
            return Response(str(await self._ipam.allocate(ident, subnet, is_container=alive, timeout=timeout)))

    async def claim(self, request: Request) -> Response:
        alive, lenient, timeout = request.flag("check-alive"), request.flag("noErrorOnUnknown"), _parse_timeout(request)
        with _as_http_error():
            ident, cidr = request.path_variables["ident"], self._ipam.parse_cidr(read_cidr(request))
        with _as_http_error("Unable to claim: "):
            await self._ipam.claim(ident, cidr, is_container=alive, no_error_on_unknown=lenient, timeout=timeout)
        return Response(status=204)

    async def delete(self, request: Request) -> Response:
        ident = request.path_variables["ident"]
        with _as_http_error():
            self._protect_host_leases(ident)
            await self._ipam.delete(ident)
        return Response(status=204)

    async def free(self, request: Request) -> Response:
        ident, address = request.path_variables["ident"], parse_address(request.path_variables["ip"])
        with _as_http_error("Unable to free: "):
            self._protect_host_leases(ident, address)
            await self._ipam.free(ident, address)
        return Response(status=204)

    def _protect_host_leases(self, ident: str, only: Address | None = None) -> None:
        """Raise IpamError if a lease to be freed is of an address that the host keeps: a container would get it too."""
        for address in self._list_host_addresses() if ident == EXPOSED else ():
            if only in (None, address) and self._ipam.find_holder(address) == EXPOSED:
                raise IpamError(f"this host uses {address}: 'weave hide' frees it, unless names are served there")

    async def ring(self, request: Request) -> Response:
        with _as_http_error():
            await self._ipam.wait_for_ring(timeout=_parse_timeout(request))
        return Response()

    async def force_ring(self, request: Request) -> Response:
        with _as_http_error():
            await self._ipam.force_ring()
        return Response(status=204)

    async def rejoin(self, request: Request) -> Response:
        with _as_http_error():
            await self._rejoin()
        return Response(status=204)

    async def default_subnet(self, request: Request) -> Response:
        return Response(str(self._ipam.default_subnet))

    async def tracker(self, request: Request) -> Response:
        return Response(f"{self._tracker}\n")

    async def leave(self, request: Request) -> Response:
        with _as_http_error():
            await self._ipam.shut_down()
        return Response(status=204)

    async def take_over(self, request: Request) -> Response:
        peer = request.path_variables["peer"]
        # Taking over from a reachable peer needs `force`, since that peer would keep allocating the same addresses.
        with _as_http_error():
            count = await self._ipam.take_over(peer, force=request.flag("force"))
        return Response(f"{count} IPs taken over from {peer}\n")

    def _parse_subnet(self, request: Request) -> Subnet | None:
        with _as_http_error():
            return self._ipam.parse_subnet(read_cidr(request)) if "ip" in request.path_variables else None


def parse_address(text: str) -> Address:
    try:
        return ip_address(text)
    except ValueError:
        raise HttpError(400, f"invalid IP Address: {text}") from None


def _parse_timeout(request: Request) -> float | None:
    text = request.form().get("timeout", [""])[0]
    if not text:
        return None
    with contextlib.suppress(ValueError):
        if 0 < float(text) < math.inf:
            return float(text)
    raise HttpError(400, f"unable to parse timeout option: {text!r} is no number of seconds above 0")


@contextlib.contextmanager
def _as_http_error(prefix: str = "") -> Iterator[None]:
    try:
        yield
    except Unavailable as error:
        raise HttpError(503, str(error)) from error
    except IpamError as error:
        raise HttpError(400, f"{prefix}{error}") from error
