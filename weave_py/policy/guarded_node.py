"""Gives the model what the policies for nodes need besides the watched objects: this node's and the API's addresses."""

import asyncio
import logging
import random

from weave_py.policy.controller import Controller
from weave_py.policy.kernel import bridge
from weave_py.shared.kube_api.api_servers import list_api_servers
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.runtime.component import Component, Tasks

_ADDRESS_INTERVAL_S = 5.0
# weave-npc may not watch EndpointSlices, so it lists the API servers after one to two times these values.
_LIST_INTERVAL_S, _RETRY_S = 30.0, 2.0


class GuardedNode(Component):
    """Keeps `own_addresses` and `api_servers` of the model up to date. After a failure, the last ones stay."""

    def __init__(self, controller: Controller, client: KubeClient, log: logging.Logger) -> None:
        self._controller = controller
        self._model = controller.model
        self._client = client
        self._log = log

    async def start(self) -> None:
        await self._read_addresses()

    def list_tasks(self) -> Tasks:
        return {"own-addresses": self._follow_addresses, "api-servers": self._follow_api_servers}

    async def _follow_addresses(self) -> None:
        while True:
            await asyncio.sleep(_ADDRESS_INTERVAL_S)
            await self._read_addresses()

    async def _read_addresses(self) -> None:
        try:
            addresses = await asyncio.to_thread(bridge.list_host_addresses)
        except OSError as error:
            self._log.error("unable to list this node's addresses: %s", error)
            return
        if addresses != self._model.own_addresses:
            self._model.own_addresses = addresses
            self._controller.schedule_commit()

    async def _follow_api_servers(self) -> None:
        while True:
            try:
                listed = await list_api_servers(self._client)
            except KubeError as error:
                self._log.debug("unable to list the API servers: %s", error)
                listed = {}
            # The only API server removes its endpoint while it restarts.
            servers = frozenset((address.packed, port) for address, ports in listed.items() for port in ports)
            if servers and servers != self._model.api_servers:
                self._model.api_servers = servers
                self._model.policy_version += 1
                self._controller.schedule_commit()
            await asyncio.sleep((_LIST_INTERVAL_S if self._model.api_servers else _RETRY_S) * (1 + random.random()))
