"""Lets a rolling update pass a node that is at its limit of pods, without evicting a workload.

The scheduler would make room for a second router pod by preemption. So a full node gets a label, which is the topology
key of the routers' anti-affinity. Preemption cannot resolve that conflict, and the new pod stays pending. The old pod
then reports itself unready, upon which the DaemonSet deletes it. That needs no right to delete pods.
Source: Kubernetes, "Pod Priority and Preemption"; `podsShouldBeOnNode` of the DaemonSet controller.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable

from mesh.base.notices import Notices
from weave_py.kubernetes.node.peers import get_revision, is_ready, kubelet_is_alive, name_of
from weave_py.kubernetes.node.registry import NAME, NAMESPACE
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.informer import Applied, Change, Informer
from weave_py.shared.kube_api.resource import FULL_LABEL, NODES, PODS, Object
from weave_py.shared.kube_api.timing import TIMING

# All nodes watch each change of the label, and a free place on a busy node is soon taken again.
_KEEP_LABEL_S = 300.0
_ROUTERS = {"labelSelector": f"name={NAME}"}


def _is_labelled(node: Object) -> bool:
    return FULL_LABEL in node["metadata"]["labels"]


class NodeRoom:
    """This node's label, and its readiness for a pending successor. `count_pods` is None until it is known."""

    def __init__(self, node: str, count_pods: Callable[[], int | None], log: logging.Logger) -> None:
        self._node, self._count_pods = node, count_pods
        self._failures = Notices(log, logging.WARNING, "[kube] keeping room for an update: %s; trying again")
        self._obstacles = Notices(log, logging.WARNING, "The update of this full node waits for the new pod of %s")
        # Set it when a pod of this node has changed.
        self.changed = asyncio.Event()
        self._full_at = -math.inf
        query = _ROUTERS | {"fieldSelector": "spec.nodeName="}
        self.pending = Informer(PODS, self._trim_successor, namespace=NAMESPACE, query=query)
        # Whether this pod must turn unready.
        self.gives_way = False

    def on_node_changed(self, change: Change) -> None:
        if not isinstance(change, Applied) or name_of(change.object) == self._node:
            self.changed.set()

    async def run(self, client: KubeClient, nodes: Informer) -> None:
        """Run until cancelled. Only a node that has been full watches for a successor."""
        async with asyncio.TaskGroup() as tasks:
            watch = None
            while True:
                self.changed.clear()
                try:
                    has_label = await self.update(client, nodes, time.monotonic())
                    self._failures.replace()
                except KubeError as error:
                    has_label = True
                    self._failures.replace(str(error))
                if has_label:
                    watch = watch or tasks.create_task(self.pending.run(client, lambda change: None))
                await (asyncio.sleep(TIMING.health_interval) if has_label else self.changed.wait())

    async def update(self, client: KubeClient, nodes: Informer, now: float) -> bool:
        """Set or remove the label, and return whether the node has it. Raises KubeError."""
        node, count = nodes.objects.get(("", self._node)), self._count_pods()
        if node is None or count is None or not nodes.synced:
            return False
        is_full = count >= int(node["status"]["allocatable"]["pods"] or 1 << 31)
        successor = next(iter(self.pending.objects.values()), None)
        if is_full or successor is not None:
            self._full_at = now if is_full else -math.inf
        # Nodes with equal values would count as one place, so the value is the Node's UID.
        wanted = nodes.get_uid(("", self._node)) if now - self._full_at < _KEEP_LABEL_S else None
        if wanted != node["metadata"]["labels"].get(FULL_LABEL):
            await client.patch(NODES, self._node, {"metadata": {"labels": {FULL_LABEL: wanted}}}, subresource="status")
        self.gives_way = is_full and successor is not None and await self._is_safe(client, nodes, successor)
        return wanted is not None

    async def _is_safe(self, client: KubeClient, nodes: Informer, successor: Object) -> bool:
        """Return whether a pod's revision has failed on no other full node. On the rest, a failure stops the update."""
        full = {name_of(node) for node in nodes.objects.values() if _is_labelled(node) and kubelet_is_alive(node)}
        failing = ""
        if full - {self._node}:
            query = {"labelSelector": f"name={NAME},controller-revision-hash={get_revision(successor)}"}
            pods = (await client.list(PODS, NAMESPACE, query=query, limit=0)).get("items") or []
            unready = (pod["spec"].get("nodeName") for pod in pods if not is_ready(pod))
            failing = next((name for name in unready if name in full), "")
        self._obstacles.replace(failing)
        return not failing

    def _trim_successor(self, pod: Object) -> Object | None:
        """Keep only a pod that the DaemonSet has created for this node."""
        affinity = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
        terms = affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get("nodeSelectorTerms", ())
        names = (name for term in terms for field in term.get("matchFields", ()) for name in field.get("values", ()))
        return {"metadata": pod["metadata"]} if self._node in names else None
