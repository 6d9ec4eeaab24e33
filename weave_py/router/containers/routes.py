"""The routes /endpoints, through which the commands use the table of endpoints. Source: docs/reference/api.md."""

import asyncio
import re

from weave_py.router.bridge.ports.identity import Identity, has_ended
from weave_py.router.containers.holders import Holders
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.http.messages import JSON, HttpError, HttpRoutes, Request, Response
from weave_py.shared.ipam.interfaces import EXPOSED, Address, Cidr, IpamError
from weave_py.shared.runtime.report import to_json
from weave_py.shared.store.endpoint import Kind

# A command that was killed blocks the release of its addresses this long. It exceeds the wait for a namespace's lock.
_REQUEST_TIMEOUT_S = 30.0
_FORMATS = {
    "port": r"[0-9]{1,9}",
    "request": r"[0-9]{1,18}",
    "process": r"[0-9]{1,9} [0-9]{1,20}",
    "client": r"[0-9]{1,9} [0-9]{1,20}",
    "namespace": r"[0-9a-f-]{36} [0-9]{1,20} [0-9a-f]{0,16}",
}


class EndpointRoutes:
    """The handlers. The addresses themselves are requested from /ip, between POST and PUT."""

    def __init__(self, table: EndpointTable, holders: Holders) -> None:
        self._table = table
        self._holders = holders

    def add_to(self, routes: HttpRoutes) -> None:
        routes.add("POST", "/endpoints/{holder}", self._find_holder)
        routes.add("PUT", "/endpoints/{holder}", self._end_attach)
        routes.add("DELETE", "/endpoints/{holder}/{ip}", self._release_address)

    async def _find_holder(self, request: Request) -> Response:
        """Respond with a container's holder. With `attach`, also begin an attach, and give its number."""
        holder, attaches = request.path_variables["holder"], request.flag("attach")
        cookie, process, client, port = (
            _read_field(request, key) for key in ("namespace", "process", "client", "port")
        )
        # The router may run in another PID namespace than the command.
        is_shared = bool(client) and not has_ended(client, self._table.host.proc)
        kind, identity = Kind.BRIDGE, Identity(EXPOSED)
        if holder != EXPOSED:
            try:
                resolving = self._holders.resolve(
                    Identity(holder, cookie), int(port or 0), attaches=attaches, shares_processes=is_shared
                )
                # A client that disconnects must not leave a holder half renamed.
                chosen = await asyncio.shield(resolving)
            except (IpamError, OSError) as error:
                raise HttpError(503, str(error)) from error
            kind, identity = Kind.ATTACH, Identity(chosen, cookie, process if is_shared and chosen == holder else "")
        number = self._table.open_request(kind, identity, timeout=_REQUEST_TIMEOUT_S) if attaches else 0
        return Response(to_json({"Holder": identity.holder, "Request": number}, indent=False) + "\n", kind=JSON)

    async def _end_attach(self, request: Request) -> Response:
        """End an attach, and respond with the addresses that the holder has lost meanwhile."""
        holder, addresses = request.path_variables["holder"], list(map(_parse_ip, request.form().get("address", ())))
        number, port = (int(_read_field(request, name) or 0) for name in ("request", "port"))
        self._table.close_request(holder, number, port)
        lost = [str(address) for address in addresses if not self._table.leases.holds(holder, address)]
        await self._table.refresh(holder)
        await self._table.commit()
        return Response(" ".join(lost))

    async def _release_address(self, request: Request) -> Response:
        try:
            await self._table.release(request.path_variables["holder"], [_parse_ip(request.path_variables["ip"])])
        except IpamError as error:
            raise HttpError(503, str(error)) from error
        return Response(status=204)


def _read_field(request: Request, name: str) -> str:
    text = request.form().get(name, [""])[0]
    if text and not re.fullmatch(_FORMATS[name], text):
        raise HttpError(400, f"invalid {name} {text[:80]!a}: it must match {_FORMATS[name]}")
    return text


def _parse_ip(text: str) -> Address:
    try:
        return Cidr.parse(f"{text}/0").addr
    except IpamError:
        raise HttpError(400, f"invalid IP Address: {text}") from None
