"""The routes POST and DELETE /expose/{ip}/{prefixlen}. Source: docs/api.md.

Weave Net's command line removes an address by itself. Here the router owns the firewall rules, so it needs DELETE.
"""

from typing import Protocol

from weave_py.daemon.errors import ExposeError
from weave_py.http.messages import HttpError, Request, Response, Routes, parse_boolean

_PATH = "/expose/{ip}/{prefixlen}"


class Exposer(Protocol):
    """Exposes this host to containers."""

    async def expose(self, cidr: str, *, masquerade: bool) -> None: ...

    async def hide(self, cidr: str) -> str: ...


def add_routes(routes: Routes, exposer: Exposer) -> None:
    """Add the routes to a listener that permits changes."""

    async def expose(request: Request) -> Response:
        form = request.form()
        skip_nat = parse_boolean("skipNAT", form.get("skipNAT", ["false"])[0])
        try:
            await exposer.expose(_read_cidr(request), masquerade=not skip_nat)
        except ExposeError as error:
            raise HttpError(error.status, str(error)) from error
        return Response(status=204)

    async def hide(request: Request) -> Response:
        try:
            remark = await exposer.hide(_read_cidr(request))
        except ExposeError as error:
            raise HttpError(error.status, str(error)) from error
        return Response(f"{remark}\n") if remark else Response(status=204)

    routes.add("POST", _PATH, expose)
    routes.add("DELETE", _PATH, hide)


def _read_cidr(request: Request) -> str:
    return f"{request.path_variables['ip']}/{request.path_variables['prefixlen']}"
