"""The data paths as a component. `weave_py.router.links.datapaths` builds them."""

import asyncio
import contextlib
from collections.abc import Callable

from mesh.base.names import InvalidPeerNameError, PeerName, parse_peer_name
from weave_py.router.links.datapaths.assembly import DataPaths
from weave_py.router.links.datapaths.setup import HostDatapath
from weave_py.shared.config.settings import Settings
from weave_py.shared.http.messages import HttpError, HttpRoutes, Request, Response
from weave_py.shared.runtime.component import Component, Tasks


class Forwarding(Component):
    """The forwarding of frames."""

    def __init__(self, datapaths: DataPaths, settings: Settings, host: HostDatapath) -> None:
        self._datapaths = datapaths
        self._settings = settings
        self._host = host

    def list_tasks(self) -> Tasks:
        return {
            "mac-expiry": self._datapaths.maintain_tables,
            "inherited-datapath": self._datapaths.retire_inherited,
        }

    async def stop(self) -> None:
        self._datapaths.close()

    async def prepare_report(self) -> None:
        await self._datapaths.prepare_report()

    def add_routes(self, routes: HttpRoutes) -> None:
        routes.add("POST", "/bypass", self._enable_bypass)

    async def _enable_bypass(self, request: Request) -> Response:
        if problem := await asyncio.to_thread(self._host.enable_bypass, self._settings.bridge):
            raise HttpError(409, problem)
        return Response(status=204)


class WithoutIpam(Component):
    """The routes that a router without IPAM still serves, so that `weave rmpeer` works."""

    def __init__(self, on_peer_removed: Callable[[PeerName], None]) -> None:
        self._on_peer_removed = on_peer_removed

    def add_routes(self, routes: HttpRoutes) -> None:
        routes.add("DELETE", "/peer/{peer}", self._remove_peer)

    async def _remove_peer(self, request: Request) -> Response:
        """Remove a peer by its name. No ranges are taken over, so the response is empty, as in Weave Net."""
        with contextlib.suppress(InvalidPeerNameError):
            self._on_peer_removed(parse_peer_name(request.path_variables["peer"]))
        return Response()
