"""The routes of IPAM: /ip, /ring, /peer and /ipinfo.

A request that waits for an address is cancelled if its client closes the connection. With `timeout` (in seconds; an
addition to Weave Net's API), it ends by itself, and the response explains what it waited for. Source: docs/api.md.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from ipaddress import ip_address
from typing import Protocol, TypeVar

from mesh.base.names import InvalidPeerNameError, PeerName, parse_peer_name
from weave_py.http.messages import JSON, HttpError, Request, Response, Routes, parse_boolean
from weave_py.ipam.api import Addresses
from weave_py.ipam.interfaces import Cidr, IpamError, Unavailable
from weave_py.ipam.ranges import Subnet
from weave_py.status.report import to_json

ANONYMOUS = "_"
_ALIVE, _LENIENT = "check-alive", "noErrorOnUnknown"
T = TypeVar("T")
Rejoin = Callable[[], Awaitable[None]]


class Allocation(Addresses, Protocol):
    """IPAM, as administrators and clients use it (`weave_py.ipam.service.Ipam`)."""

    def lookup(self, ident: str, subnet: Subnet | None = None) -> Sequence[Cidr]: ...
    async def wait_for_ring(self, *, timeout: float | None = None) -> None: ...
    async def shut_down(self) -> None: ...
    async def take_over(self, peer: str, *, force: bool = False) -> int: ...


def add_routes(routes: Routes, ipam: Allocation, tracker: str, rejoin: Rejoin) -> None:
    """Add the routes to a listener that permits changes.

    `tracker` names the feature that tracks this host's ranges, if any. `rejoin` drops the ring and waits for that of
    the other peers.
    """
    handlers = _IpamHandlers(ipam, tracker, rejoin)
    routes.add("GET", "/ip", handlers.list_owners)
    for path in ("/ip/{ident}", "/ip/{ident}/{ip}/{prefixlen}"):
        routes.add("GET", path, handlers.lookup)
        routes.add("POST", path, handlers.allocate, endless=True)
    routes.add("PUT", "/ip/{ident}/{ip}/{prefixlen}", handlers.claim, endless=True)
    routes.add("DELETE", "/ip/{ident}", handlers.delete)
    routes.add("DELETE", "/ip/{ident}/{ip}", handlers.free)
    # A request that waits for the ring creates it if there is none.
    routes.add("GET", "/ring", handlers.ring, changes=True, endless=True)
    routes.add("DELETE", "/ring", handlers.rejoin, endless=True)
    routes.add("GET", "/ipinfo/defaultsubnet", handlers.default_subnet)
    routes.add("GET", "/ipinfo/tracker", handlers.tracker)
    routes.add("DELETE", "/peer", handlers.leave)
    routes.add("DELETE", "/peer/{peer}", handlers.take_over)


def add_routes_without_allocation(routes: Routes, peer_removed: Callable[[PeerName], None] = lambda name: None) -> None:
    """Without IPAM there are no ranges to take over, so the response is empty, as in Weave Net.

    `peer_removed` is called if the peer is given by its peer name.
    """

    async def remove_peer(request: Request) -> Response:
        with contextlib.suppress(InvalidPeerNameError):
            peer_removed(parse_peer_name(request.path_variables["peer"]))
        return Response()

    routes.add("DELETE", "/peer/{peer}", remove_peer)


class _IpamHandlers:
    """The handlers. A refused operation gives the status 400, and one that may succeed later gives 503."""

    def __init__(self, ipam: Allocation, tracker: str, rejoin: Rejoin) -> None:
        self._ipam = ipam
        self._rejoin = rejoin
        self._tracker = tracker

    async def list_owners(self, request: Request) -> Response:
        rows = [
            {"containerid": ident, "addrs": [str(cidr) for cidr in owner.cidrs]}
            for ident, owner in self._ipam.owned().items()
        ]
        document = to_json({"owned": rows or None}, indent=False)
        return Response(f"{document}\n", kind=JSON)

    async def lookup(self, request: Request) -> Response:
        subnet = await _await_operation(self._parse_subnet(request))
        return Response(" ".join(map(str, self._ipam.lookup(request.path_variables["ident"], subnet))))

    async def allocate(self, request: Request) -> Response:
        form = request.form()
        alive, timeout = _parse_flag(form, _ALIVE), _parse_timeout(form)
        subnet = await _await_operation(self._parse_subnet(request))
        ident = request.path_variables["ident"]
        allocation = self._ipam.allocate(ident, subnet, is_container=alive, timeout=timeout)
        return Response(str(await _await_operation(allocation)))

    async def claim(self, request: Request) -> Response:
        form = request.form()
        alive, lenient, timeout = _parse_flag(form, _ALIVE), _parse_flag(form, _LENIENT), _parse_timeout(form)
        try:
            cidr = self._ipam.parse_cidr(_read_cidr(request))
        except IpamError as error:
            raise HttpError(400, str(error)) from error
        ident = request.path_variables["ident"]
        claim = self._ipam.claim(ident, cidr, is_container=alive, no_error_on_unknown=lenient, timeout=timeout)
        await _await_operation(claim, "Unable to claim: ")
        return Response(status=204)

    async def delete(self, request: Request) -> Response:
        await _await_operation(self._ipam.delete(request.path_variables["ident"]))
        return Response(status=204)

    async def free(self, request: Request) -> Response:
        text = request.path_variables["ip"]
        try:
            address = ip_address(text)
        except ValueError:
            raise HttpError(400, f"invalid IP Address: {text}") from None
        await _await_operation(self._ipam.free(request.path_variables["ident"], address), "Unable to free: ")
        return Response(status=204)

    async def ring(self, request: Request) -> Response:
        await _await_operation(self._ipam.wait_for_ring(timeout=_parse_timeout(request.form())))
        return Response()

    async def rejoin(self, request: Request) -> Response:
        await _await_operation(self._rejoin())
        return Response(status=204)

    async def default_subnet(self, request: Request) -> Response:
        return Response(str(self._ipam.default_subnet))

    async def tracker(self, request: Request) -> Response:
        return Response(f"{self._tracker}\n")

    async def leave(self, request: Request) -> Response:
        await _await_operation(self._ipam.shut_down())
        return Response(status=204)

    async def take_over(self, request: Request) -> Response:
        peer = request.path_variables["peer"]
        # Taking over from a reachable peer needs `force`, since that peer would keep allocating the same addresses.
        force = _parse_flag(request.form(), "force")
        count = await _await_operation(self._ipam.take_over(peer, force=force))
        return Response(f"{count} IPs taken over from {peer}\n")

    async def _parse_subnet(self, request: Request) -> Subnet | None:
        return self._ipam.parse_subnet(_read_cidr(request)) if "ip" in request.path_variables else None


def _read_cidr(request: Request) -> str:
    return f"{request.path_variables['ip']}/{request.path_variables['prefixlen']}"


Form = Mapping[str, Sequence[str]]


def _parse_flag(form: Form, name: str) -> bool:
    return parse_boolean(name, form.get(name, ["false"])[0])


def _parse_timeout(form: Form) -> float | None:
    text = form.get("timeout", [""])[0]
    if not text:
        return None
    try:
        seconds = float(text)
        if not 0 < seconds < math.inf:
            raise ValueError
    except ValueError:
        raise HttpError(400, f"unable to parse timeout option: {text!r} is no number of seconds above 0") from None
    return seconds


async def _await_operation(operation: Awaitable[T], prefix: str = "") -> T:
    """Await an IPAM operation, and turn its errors into HttpError."""
    try:
        return await operation
    except Unavailable as error:
        raise HttpError(503, str(error)) from error
    except IpamError as error:
        raise HttpError(400, f"{prefix}{error}") from error
