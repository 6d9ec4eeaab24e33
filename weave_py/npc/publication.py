"""Publishes the addresses of this node's pods in an annotation of its Node, which every weave-npc watches.

Other nodes then know a pod from CNI ADD until CNI DEL, without waiting for its status. The annotation outlasts restarts
on both sides. A pod does not wait for the write, unless other nodes would take it for its address's previous owner.
"""

import asyncio
import logging
from collections.abc import Collection, Mapping

from mesh.base.timers import Backoff
from weave_py.kube.client import KubeClient
from weave_py.kube.errors import KubeError
from weave_py.kube.resource import NODES, POD_ADDRESSES
from weave_py.npc import problems
from weave_py.npc.controller import Controller
from weave_py.npc.model.objects import Node, PodAddresses, PodKey, format_pod_addresses_annotation
from weave_py.runtime.problems import Problem

# Changes of the pods' addresses within this time share a write to the Node, which follows the response to ADD.
_PUBLICATION_WINDOW_S = 0.05
_PUBLICATION_RETRY = Backoff(0.5, 10.0)


class AddressPublisher:
    """Keeps the annotation equal to `Controller.pod_addresses`."""

    def __init__(self, client: KubeClient, controller: Controller, log: logging.Logger) -> None:
        self._client = client
        self._controller = controller
        self._problem = Problem(problems.OWN_PODS_UNPUBLISHED, log)
        # The content of the annotation according to our last write or the last event, whichever came later.
        self._published: Mapping[PodKey, PodAddresses] | None = None
        self._observed: Node | None = None
        self._check_due, self._checked = asyncio.Event(), asyncio.Condition()
        controller.after_commit.append(self._schedule_check)

    async def _schedule_check(self) -> None:
        self._check_due.set()

    async def wait_until_replaced(self, key: PodKey, addresses: Collection[bytes]) -> None:
        """Wait until a starting pod is published, if another pod is still known by one of its addresses."""
        node = self._controller.own_node
        # What other nodes may know: our last write, the last that we have seen, and the statuses of this node's pods.
        sources = (self._published, node.pod_addresses if node else None, self._controller.pod_addresses)
        others = (entry for pods in sources if pods for other, entry in pods.items() if other != key)
        is_listed = any(address in entry.addresses + entry.outdated for entry in others for address in addresses)
        if is_listed or any(map(self._controller.model.is_contested, addresses)):
            async with self._checked:
                await self._checked.wait_for(self._is_current)

    async def run(self) -> None:
        """Write the annotation after each change, until cancelled."""
        failures = 0
        while True:
            await self._check_due.wait()
            await asyncio.sleep(_PUBLICATION_WINDOW_S)
            self._check_due.clear()
            try:
                await self._write_annotation()
            except KubeError as error:
                self._problem.set(error=error)
                failures += 1
                self._check_due.set()
                await asyncio.sleep(_PUBLICATION_RETRY.delay(failures))
                continue
            failures = 0
            self._problem.clear()
            async with self._checked:
                self._checked.notify_all()

    def _is_current(self) -> bool:
        """Whether no write is needed. The entry of a pod that has ended can wait for the next one."""
        if self._controller.node not in self._controller.model.nodes:
            return True
        pods, published = self._controller.pod_addresses, self._published
        if published is None or not pods.items() <= published.items():
            return False
        return not any(published[key].addresses for key in published.keys() - pods.keys())

    async def _write_annotation(self) -> None:
        node, pods = self._controller.own_node, self._controller.pod_addresses
        if node is not self._observed:
            self._observed, self._published = node, node.pod_addresses if node else None
        if node is None or self._is_current():
            return
        patch = {"metadata": {"annotations": {POD_ADDRESSES: format_pod_addresses_annotation(pods, node.boot_id)}}}
        # The status subresource accepts annotations, so the right to change a whole Node is not needed.
        await self._client.patch(NODES, node.name, patch, subresource="status")
        self._published = pods
