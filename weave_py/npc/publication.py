"""Advertises to the other nodes which pod has which address, and learns the same from them.

They then know a pod from CNI ADD until CNI DEL, without waiting for its status. The router carries this through the
mesh (`weave_py.cni.owner_relay`), and an annotation of the Node merely announces that. Since every node receives each
write of a Node, the annotation lists the pods only while somebody may miss them otherwise:

- a ready node runs 0.3.0;
- a policy exists, and some ready node's weave-npc has no router;
- a policy exists, and the pods change just after a router has left. Its node still forwards packets, and its weave-npc
  reports that it has no router only after a restart would have ended;
- a policy exists, and a pod has just got an address that another had recently. A stalled router would hide that;
- a policy exists, and a Pod's status shows an address that has passed on, which would mislead a node after a rollback.

A pod does not wait for such a write, unless other nodes would take it for its address's previous owner.
"""

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import Collection
from typing import NamedTuple

from linux.nft.wire import NftError
from mesh.base.timers import Backoff
from weave_py.kube.client import KubeClient
from weave_py.kube.errors import KubeError
from weave_py.kube.resource import NODES, POD_ADDRESSES
from weave_py.npc import problems
from weave_py.npc.controller import Controller
from weave_py.npc.model.objects import Carrier, Node, PodKey, format_pod_addresses_annotation, make_lingering_key
from weave_py.npc.model.publications import Pods, Publication
from weave_py.npc.timing import TIMING
from weave_py.runtime.finding import abbreviate_names
from weave_py.runtime.problems import Problem
from weave_py.runtime.waiting import wait_for_event

# Changes of the pods' addresses within this time share a write to the Node, which follows the response to ADD.
_PUBLICATION_WINDOW_S = 0.05
_PUBLICATION_RETRY = Backoff(0.5, 10.0)


class _Annotation(NamedTuple):
    carrier: Carrier
    pods: Pods | None


class AddressPublisher:
    """Publishes `Controller.pod_addresses`."""

    def __init__(self, client: KubeClient, controller: Controller, log: logging.Logger) -> None:
        self._client = client
        self._controller = controller
        self._others = controller.model.publications
        self._log = log
        self._problem = Problem(problems.OWN_PODS_UNPUBLISHED, log)
        self._own = Publication()
        # The addresses of our pods, and the other pods whose status has shown one of them.
        self._addresses: set[bytes] = set()
        self._previous_owners: list[PodKey] = []
        # When a pod has lost an address, for as long as a node that has missed this may keep the pod.
        self._released: dict[tuple[bytes, PodKey], float] = {}
        self._router: asyncio.StreamWriter | None = None
        # What the router has got on this connection, and what has last gone into a settled mesh.
        self._sent = self._delivered = Publication()
        self._router_due_at = time.monotonic() + TIMING.router_absent_after
        self._mesh_settles_at = time.monotonic() + TIMING.mesh_settles_after
        # The content of the annotation according to our last write or the last event, whichever came later.
        self._annotation = _Annotation(Carrier.NONE, None)
        self._observed: Node | None = None
        self._check_due, self._checked = asyncio.Event(), asyncio.Condition()
        controller.before_first_commit = self._await_other_nodes
        controller.after_commit.append(self._follow_commit)

    async def _await_other_nodes(self) -> None:
        """The previous process's rules know owners that no status shows, so they stay until we know those too."""
        # The others may be waiting for us.
        await self._follow_commit()
        with contextlib.suppress(NftError):
            if not self._controller.table.exists():
                return
        deadline = time.monotonic() + TIMING.mesh_settles_after
        while self._controller.has_policies and (awaited := self._others.list_awaited_nodes()):
            if time.monotonic() >= deadline:
                self._log.warning("the pods on %s are known only by their status", abbreviate_names(awaited))
                return
            await asyncio.sleep(_PUBLICATION_WINDOW_S)

    async def _follow_commit(self) -> None:
        node, pods = self._controller.own_node, self._controller.pod_addresses
        if node and (node.name, node.boot_id, pods) != (self._own.node, self._own.boot_id, self._own.pods):
            self._track_releases(_list_holdings(self._own.pods), _list_holdings(pods))
            # This clock counts from the boot, so the next process continues our versions.
            self._own = Publication(node.name, node.boot_id, time.monotonic_ns(), pods)
            self._addresses = {address for pod in pods.values() for address in pod.addresses}
            self._previous_owners = [key for key, pod in pods.items() if not self._addresses.isdisjoint(pod.outdated)]
        self._send_changes()
        if not self._is_current():
            self._check_due.set()

    def _track_releases(self, before: set[tuple[bytes, PodKey]], after: set[tuple[bytes, PodKey]]) -> None:
        """The mesh acknowledges nothing, so it is not trusted alone with an address that has passed on."""
        now, gained = time.monotonic(), dict(after - before)
        self._released = {holding: at for holding, at in self._released.items() if now - at < TIMING.linger_limit}
        self._released |= dict.fromkeys(before - after, now)
        if any(gained.get(address, pod) != pod for address, pod in self._released):
            self._unsettle_mesh()

    async def wait_until_replaced(self, key: PodKey, addresses: Collection[bytes]) -> None:
        """Wait until a starting pod is published, if another pod may still be known by one of its addresses."""
        if self._is_current() or self._plan_annotation().pods is None:
            return
        node = self._controller.own_node
        # What other nodes may know: our last write, the last that we have seen, the mesh's copy, and the statuses.
        sources = (self._annotation.pods, node.pod_addresses if node else None, self._delivered.pods, self._own.pods)
        others = (entry for pods in sources if pods for other, entry in pods.items() if other != key)
        is_listed = any(address in entry.addresses + entry.outdated for entry in others for address in addresses)
        # We do not know what the mesh had before our start, or before the router's.
        is_unknown = self._annotation == (Carrier.MESH, None) and not self._delivered.version
        is_reused = any(address in addresses for address, _ in self._released)
        if is_listed or is_unknown or is_reused or any(map(self._controller.model.is_contested, addresses)):
            self._check_due.set()
            async with self._checked:
                await self._checked.wait_for(lambda: self._is_current() or self._plan_annotation().pods is None)

    # --- the mesh ---

    async def serve_router(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Exchange publications until the connection ends. Raises ConnectionError, ValueError."""
        if self._router is not None:
            # The end of the previous connection has not been read yet, and the router tries again.
            return
        self._set_router(writer)
        try:
            async for line in reader:
                if self._controller.model.apply_publication(*json.loads(line)):
                    self._controller.schedule_commit(is_churn=True)
                else:
                    self._unsettle_mesh()
        finally:
            self._set_router(None)

    def _set_router(self, writer: asyncio.StreamWriter | None) -> None:
        self._router, self._sent, self._delivered = writer, Publication(), Publication()
        self._router_due_at = time.monotonic() + TIMING.router_absent_after
        self._others.forget_peers()
        self._unsettle_mesh()
        self._send_changes()

    def _unsettle_mesh(self) -> None:
        self._mesh_settles_at = time.monotonic() + TIMING.mesh_settles_after
        self._check_due.set()

    def _send_changes(self) -> None:
        if self._router is None or self._router.is_closing():
            return
        if self._sent.version != self._own.version:
            self._router.write(json.dumps(self._own.encode_changes(self._sent.pods)).encode() + b"\n")
            self._sent = self._own
        if time.monotonic() >= self._mesh_settles_at:
            self._delivered = self._own

    # --- the annotation ---

    async def run(self) -> None:
        """Write the annotation whenever it must change, until cancelled."""
        failures, checked_at = 0, 0.0
        while True:
            deadlines = (at for at in (self._router_due_at, self._mesh_settles_at) if at > checked_at)
            await wait_for_event(self._check_due, min((at - time.monotonic() for at in deadlines), default=None))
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

    def _plan_annotation(self) -> _Annotation:
        controller, others = self._controller, self._others
        has_mesh = self._router is not None or (controller.network is None and time.monotonic() < self._router_due_at)
        statuses = (pod.addresses for pod in map(controller.model.pods.get, self._previous_owners) if pod)
        may_be_missed = (
            others.has_ready_node(Carrier.ANNOTATION)
            or self._delivered.version != self._own.version
            or not all(map(self._addresses.isdisjoint, statuses))
        )
        lists_pods = others.has_ready_node(Carrier.LEGACY) or (may_be_missed and controller.has_policies)
        return _Annotation(Carrier.MESH if has_mesh else Carrier.ANNOTATION, self._own.pods if lists_pods else None)

    def _is_current(self) -> bool:
        """Whether no write is needed. The entry of a pod that has ended can wait for the next one."""
        node = self._controller.own_node
        if node is None or node.name not in self._controller.model.nodes or not self._own.version:
            return True
        if node is not self._observed:
            self._observed, self._annotation = node, _Annotation(node.carrier, node.pod_addresses)
        planned = self._plan_annotation()
        pods, written = planned.pods, self._annotation.pods
        if pods is None or written is None or planned.carrier is not self._annotation.carrier:
            return planned == self._annotation
        return pods.items() <= written.items() and not any(written[key].addresses for key in written.keys() - pods)

    async def _write_annotation(self) -> None:
        if self._is_current():
            return
        planned, own = self._plan_annotation(), self._own
        text = format_pod_addresses_annotation(planned.pods, own.boot_id, planned.carrier, own.version)
        # The status subresource accepts annotations, so the right to change a whole Node is not needed.
        await self._client.patch(
            NODES, own.node, {"metadata": {"annotations": {POD_ADDRESSES: text}}}, subresource="status"
        )
        self._annotation = planned
        # The pods may have changed back during the write.
        self._check_due.set()


def _list_holdings(pods: Pods) -> set[tuple[bytes, PodKey]]:
    """Return each address with a key of its pod that stays when the pod begins to linger."""
    return {(address, make_lingering_key(key, pod.uid)) for key, pod in pods.items() for address in pod.addresses}
