"""Exchanges pods' addresses with the router and the API server, as `weave_py.policy.publication` decides."""

import asyncio
import contextlib
import json
import logging
import math
import os
import time
from collections.abc import Collection
from functools import cached_property
from typing import TYPE_CHECKING

from linux.nft.wire import NftError
from mesh.base.timers import Backoff
from weave_py.policy import problems
from weave_py.policy.controller import Controller
from weave_py.policy.model.descriptions import describe_pod
from weave_py.policy.model.objects import Pod, PodKey, format_pod_addresses_annotation
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.model.publications import Descriptions
from weave_py.policy.publication import PublicationState
from weave_py.policy.timing import TIMING
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import NODES, POD_ADDRESSES
from weave_py.shared.runtime.finding import abbreviate_names
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.waiting import wait_for_event

if TYPE_CHECKING:
    from mesh.session.signatures import PrivateKey

# Changes of the pods' addresses within this time share a write to the Node, which follows the response to ADD.
_PUBLICATION_WINDOW_S = 0.05
_PUBLICATION_RETRY = Backoff(0.5, 10.0)


class AddressPublisher:
    """Publishes `Controller.pod_addresses`, and passes the other nodes' publications to the model.

    In a cluster of more than `sparse_above` nodes it also describes the pods.
    """

    def __init__(
        self, client: KubeClient, controller: Controller, log: logging.Logger, sparse_above: float = math.inf
    ) -> None:
        self.is_mesh_sparse = False
        self._sparse_above = sparse_above
        # Whether the watch of this node's pods, or the commits, have stopped.
        self._is_outdated = False
        # The pods of this node and their descriptions. Both are None in a small cluster, and the latter after a change.
        self._local_pods: set[PodKey] | None = None
        self._described: Descriptions | None = None
        self._client = client
        self._controller = controller
        self._log = log
        self._problem = Problem(problems.OWN_PODS_UNPUBLISHED, log)
        self._state = PublicationState(controller, time.monotonic())
        self._router: asyncio.StreamWriter | None = None
        self._check_due, self._checked = asyncio.Event(), asyncio.Condition()
        controller.before_commit.append(self._track_local_pods)
        controller.after_commit.append(self._follow_commit)

    def _track_local_pods(self, dirty: DirtyKeys) -> None:
        if self._local_pods is not None:
            self._local_pods.update(filter(self._is_local, dirty.pods))
            if not self._local_pods.isdisjoint(dirty.pods):
                self._described = None

    def _is_local(self, key: PodKey) -> bool:
        pod = self._controller.model.pods.get(key)
        return pod is not None and pod.node == self._controller.node

    def _describe_pods(self) -> Descriptions | None:
        model = self._controller.model
        if not model.publications.is_large(self._sparse_above):
            self._local_pods = self._described = None
        elif self._described is None:
            self._local_pods = set(filter(self._is_local, model.pods if self._local_pods is None else self._local_pods))
            pods = (self._describe_pod(model.pods[key]) for key in self._local_pods)
            self._described = {pod.key: pod for pod in pods if pod}
        return self._described

    def _describe_pod(self, pod: Pod) -> Pod | None:
        try:
            return describe_pod(pod, self._controller.pod_addresses.get(pod.key))
        except ValueError as error:
            # Were this node to fall silent instead, any tenant could make all nodes watch all pods.
            self._log.warning("no selector on other nodes matches the pod %s: %s; remove some", pod, error)
            return None

    @cached_property
    def _key(self) -> PrivateKey:
        from mesh.session.signatures import PrivateKey  # late, since a small cluster does not need PyNaCl

        return PrivateKey(os.urandom(32))

    async def set_outdated(self, is_outdated: bool) -> None:
        """Withdraw the signature of the descriptions, or restore it. Other nodes ask the API server meanwhile."""
        if is_outdated != self._is_outdated:
            self._is_outdated = is_outdated
            if self._state.public_key:
                await self._follow_commit()

    async def await_other_nodes(self) -> None:
        """Delay the first commit until other nodes have published their pods.

        The rules in the kernel may allow pods whose status has no address yet.
        """
        # The others may be waiting for us.
        await self._follow_commit()
        with contextlib.suppress(NftError):
            if not self._controller.table.exists():
                return
        deadline, others = time.monotonic() + TIMING.mesh_settles_after, self._controller.model.publications
        while self._controller.has_policies and (awaited := others.list_awaited_nodes()):
            if time.monotonic() >= deadline:
                self._log.warning("the pods on %s are known only by their status", abbreviate_names(awaited))
                return
            await asyncio.sleep(_PUBLICATION_WINDOW_S)

    async def _follow_commit(self) -> None:
        now = time.monotonic()
        deadline = self._state.find_deadline(now)
        described = self._describe_pods()
        self._state.public_key = "" if described is None else self._key.public.hex()
        sign = None if described is None or self._is_outdated else self._key.sign
        self._state.on_commit(self._controller.pod_addresses, now, described, sign)
        self._send_changes()
        if self._state.plan_write(now) is not None or self._state.find_deadline(now) != deadline:
            self._check_due.set()

    async def wait_until_replaced(self, key: PodKey, addresses: Collection[bytes]) -> None:
        """Wait until a starting pod is published, if another pod may still be known by one of its addresses."""
        if not self._state.is_published(time.monotonic()) and self._state.may_be_mistaken(key, addresses):
            self._check_due.set()
            async with self._checked:
                await self._checked.wait_for(lambda: self._state.is_published(time.monotonic()))

    # --- the mesh ---

    async def serve_router(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Exchange publications until the connection ends. Raises ConnectionError, ValueError."""
        if self._router is not None:
            # The end of the previous connection has not been read yet, and the router tries again.
            return
        self._state.on_router_connected(time.monotonic())
        self._set_router(writer)
        try:
            async for line in reader:
                peer, rows = json.loads(line)
                if peer is None:
                    self._state.peer, self.is_mesh_sparse = rows["peer"], rows["sparse"]
                    self._check_due.set()
                elif self._controller.model.apply_publication(peer, rows):
                    self._controller.schedule_commit(is_churn=True)
                else:
                    self._state.on_peer_left(time.monotonic())
                    self._check_due.set()
        finally:
            self._state.on_router_lost(time.monotonic())
            self._set_router(None)

    def _set_router(self, writer: asyncio.StreamWriter | None) -> None:
        self._router, self.is_mesh_sparse = writer, False
        self._controller.model.publications.forget_peers()
        self._check_due.set()
        self._send_changes()

    def _send_changes(self) -> None:
        if self._router is None or self._router.is_closing():
            return
        if rows := self._state.take_changes(time.monotonic()):
            self._router.write(json.dumps(rows).encode() + b"\n")

    # --- the annotation ---

    async def run(self) -> None:
        """Write the annotation whenever it must change, until cancelled."""
        failures, checked_at = 0, 0.0
        while True:
            deadline = self._state.find_deadline(checked_at)
            await wait_for_event(self._check_due, None if deadline is None else deadline - time.monotonic())
            await asyncio.sleep(_PUBLICATION_WINDOW_S)
            self._check_due.clear()
            checked_at = time.monotonic()
            self._send_changes()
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

    async def _write_annotation(self) -> None:
        planned, own = self._state.plan_write(time.monotonic()), self._state.own
        if planned is None:
            return
        text = format_pod_addresses_annotation(
            planned.pods, own.boot_id, planned.carrier, own.version, planned.describer
        )
        # The status subresource accepts annotations, so the right to change a whole Node is not needed.
        await self._client.patch(
            NODES, own.node, {"metadata": {"annotations": {POD_ADDRESSES: text}}}, subresource="status"
        )
        self._state.on_written(planned)
        # The pods may have changed back during the write.
        self._check_due.set()
