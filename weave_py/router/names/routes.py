"""The routes of the DNS service: /name, /domain and /dns-address. Source: docs/reference/api.md."""

from collections.abc import Callable
from ipaddress import ip_address

from dns.entries import VALID_TEXT, is_valid_text
from dns.service import NameService
from weave_py.router.addresses.routes import parse_address
from weave_py.shared.http.messages import JSON, HttpError, HttpRoutes, Request, Response
from weave_py.shared.runtime.report import to_json


def add_routes(
    routes: HttpRoutes,
    names: NameService,
    on_missing_address: Callable[[], None] = lambda: None,
    find_host_address: Callable[[], str] = str,
) -> None:
    """Add the routes to a listener that permits changes. `on_missing_address`: a client has asked for it in vain.

    `find_host_address` returns an address at which containers reach this host, or an empty text.
    """
    handlers = _DnsHandlers(names, on_missing_address, find_host_address)
    routes.add("GET", "/domain", handlers.domain)
    routes.add("GET", "/dns-address", handlers.address)
    routes.add("GET", "/dns-address-port", handlers.address_and_port)
    routes.add("GET", "/name", handlers.list_records)
    routes.add("PUT", "/name/{container}/{ip}", handlers.add)
    for path in ("/name/{container}/{ip}", "/name/{container}", "/name"):
        routes.add("DELETE", path, handlers.delete)


class _DnsHandlers:
    """The handlers. Changes are stored before the client gets its response."""

    def __init__(
        self, names: NameService, on_missing_address: Callable[[], None], find_host_address: Callable[[], str]
    ) -> None:
        self._find_host_address = find_host_address
        self._names = names
        self._on_missing_address = on_missing_address

    async def domain(self, request: Request) -> Response:
        return Response(self._names.domain)

    async def address(self, request: Request) -> Response:
        host = self._require_address()[0]
        return Response((self._find_host_address() or host) if ip_address(host).is_unspecified else host)

    async def address_and_port(self, request: Request) -> Response:
        host, port = self._require_address()
        return Response(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")

    def _require_address(self) -> tuple[str, int]:
        if self._names.address is None:
            self._on_missing_address()
            reason = self._names.listen_error or "the name server needs an address from the ring"
            raise HttpError(503, f"names are not served yet: {reason}")
        return self._names.address

    async def list_records(self, request: Request) -> Response:
        if request.headers.get("accept") != JSON:
            return Response(status=405)
        rows = [
            {
                "ContainerID": entry.container,
                "Origin": entry.origin,
                "Addr": entry.address,
                "Hostname": entry.hostname,
                "Version": entry.version,
                "Tombstone": entry.tombstone,
            }
            for entry in self._names.entries()
        ]
        return Response(to_json(rows or None, indent=False) + "\n")

    async def add(self, request: Request) -> Response:
        container, address, form = request.path_variables["container"], request.path_variables["ip"], request.form()
        parse_address(address)
        hostname = _qualify_name(form.get("fqdn", [""])[0])
        for text in (hostname, container):
            # The request's decoder has replaced bytes that are not UTF-8.
            if not is_valid_text(text) or "\N{REPLACEMENT CHARACTER}" in text:
                raise HttpError(400, f"invalid text {text[:80]!a}: {VALID_TEXT}")
        if self._names.prepare_owner is not None:
            await self._names.prepare_owner(container, form.get("check-alive", [""])[0] == "true")
        self._names.add(hostname, container, address)
        if self._names.store_owner is not None:
            await self._names.store_owner()
        return await self._await_stored()

    async def delete(self, request: Request) -> Response:
        variables = request.path_variables
        if "ip" in variables:
            parse_address(variables["ip"])
        name = request.form().get("fqdn", [""])[0]
        # Weave Net's wildcard, which is the only way to select an address whatever its container.
        container = None if variables.get("container") == "*" else variables.get("container")
        if not (name or variables) and not request.flag("all"):
            raise HttpError(400, "which name? give fqdn=NAME, or all=true for every name that was registered here")
        hostname = _qualify_name(name) if name else None
        self._names.delete(hostname=hostname, container=container, address=variables.get("ip"))
        return await self._await_stored()

    async def _await_stored(self) -> Response:
        problem = await self._names.flush_journal()
        if problem is not None:
            raise HttpError(500, f"done, but a restart would undo it until the router can store it: {problem}")
        return Response(status=204)


def _qualify_name(name: str) -> str:
    return name if name.endswith(".") else f"{name}."
