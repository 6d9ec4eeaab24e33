"""Keeps the DNS server from forwarding the queries of containers on podman's `--internal` networks.

The netavark plugin reports each such attachment, and that is stored. A container that another network gives a default
route reaches the outside anyway, and may have no other name server, so its queries are forwarded. Docker's internal
networks are served by `weave_py.hosts.docker.dns_internal`.
"""

import asyncio
import contextlib
import json
import socket
import time
from ipaddress import ip_address

from dns.service import NameService
from linux import netns
from linux.errors import HostError
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.router.containers.records import Records
from weave_py.shared.http.messages import HttpError, HttpRoutes, Request, Response
from weave_py.shared.ipam.inet6 import extract_ipv4
from weave_py.shared.runtime.component import Component
from weave_py.shared.store.store import Store, StoreError

_STORED_KEY = "internal attachments"
# A container's routes are read at most this often.
_VERDICT_LIFETIME_S = 1.0


class InternalContainers(Component):
    """The attachments to internal networks. Without one, a query costs nothing here."""

    def __init__(self, names: NameService, records: Records, store: Store) -> None:
        self._records = records
        self._store = store
        # The path of the network namespace, by container and network.
        self._namespaces = {(row[0], row[1]): row[2] for row in json.loads(store.flag(_STORED_KEY) or "[]")}
        self._verdicts: dict[bytes, bool] = {}
        self._verdicts_end = 0.0
        self._lock = asyncio.Lock()
        names.may_forward = self._may_forward

    def add_routes(self, routes: HttpRoutes) -> None:
        routes.add("PUT", "/internal/{container}/{network}", self._add_attachment)

    async def _add_attachment(self, request: Request) -> Response:
        key = request.path_variables["container"], request.path_variables["network"]
        if not (path := request.form().get("netns", [""])[0]).startswith("/"):
            raise HttpError(400, "which network namespace? give netns=PATH")
        async with self._lock:
            attached = {(record.container, record.network) for record in self._records}
            if key not in attached:
                raise HttpError(400, "the container is not attached to this network")
            self._namespaces = {other: old for other, old in self._namespaces.items() if other in attached}
            self._namespaces[key] = path
            self._verdicts.clear()
            rows = [(*attachment, path) for attachment, path in self._namespaces.items()]
            try:
                await asyncio.to_thread(self._store.set_flag, _STORED_KEY, json.dumps(rows))
            except StoreError as error:
                raise HttpError(500, str(error)) from error
        return Response(status=204)

    def _may_forward(self, client: bytes) -> bool:
        if not self._namespaces:
            return True
        if (now := time.monotonic()) >= self._verdicts_end:
            self._verdicts.clear()
            self._verdicts_end = now + _VERDICT_LIFETIME_S
        if client not in self._verdicts:
            path = self._find_namespace(client)
            self._verdicts[client] = path is None or _has_default_route(path)
        return self._verdicts[client]

    def _find_namespace(self, client: bytes) -> str | None:
        """Return the namespace of the client's container, if any of its networks is internal."""
        address = ip_address(client)
        for holder in self._records.with_address(address) or self._records.with_address(extract_ipv4(address)):
            for record in self._records.of_container(holder.holder):
                if path := self._namespaces.get((record.container, record.network)):
                    return str(path)
        return None


def _has_default_route(namespace: str) -> bool:
    """Whether a namespace has a default route. One that cannot be read has none."""

    def read() -> bool:
        with Rtnetlink() as container:
            routes = (*container.list_routes(socket.AF_INET), *container.list_routes(socket.AF_INET6))
        return any(entry.route.destination.prefixlen == 0 for entry in routes)

    with contextlib.suppress(HostError, OSError):
        return netns.run_in_namespace(namespace, read)
    return False
