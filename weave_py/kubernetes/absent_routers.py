"""Keeps new pods off nodes whose router does not start, as after an update to an image that cannot be pulled.

Such a node cannot set its own condition, so the node with the lowest name in the mesh does. A router that is missing
from the mesh may only be partitioned, so its pod's status decides. The router resets the condition when it starts.
"""

import logging
import time
from collections.abc import Collection, Iterable
from random import Random

from weave_py.kube.client import KubeClient
from weave_py.kube.resource import PODS, Object
from weave_py.kubernetes.node_status import AVAILABLE, FAILED, Condition, patch_condition
from weave_py.kubernetes.peers import kubelet_is_alive, name_of
from weave_py.kubernetes.registry import NAMESPACE

# In a mesh without links every node has the lowest name. This limit keeps their requests linear in its size.
_MAX_QUERIES = 3
_ROUTER_CONTAINER = "weave"


class AbsentRouters:
    """The nodes that take pods although their router is not in the mesh. Call `check_nodes` periodically."""

    def __init__(self, client: KubeClient, own_node: str, rng: Random, log: logging.Logger) -> None:
        self._client = client
        self._own_node = own_node
        self._rng = rng
        self._log = log
        self._absent: set[str] = set()

    async def check_nodes(self, nodes: Iterable[Object], in_mesh: Collection[str]) -> None:
        """Set the condition of nodes that were absent at the previous call too. Raises KubeError."""
        available = {name_of(node) for node in nodes if kubelet_is_alive(node) and AVAILABLE.is_set_on(node)}
        before, self._absent = self._absent, available.difference(in_mesh, [self._own_node])
        if any(name < self._own_node for name in available.intersection(in_mesh)):
            return
        lasting = sorted(before & self._absent)
        for name in self._rng.sample(lasting, min(len(lasting), _MAX_QUERIES)):
            query = {"labelSelector": "name=weave-net", "fieldSelector": f"spec.nodeName={name}"}
            page = await self._client.list(PODS, NAMESPACE, query=query)
            if cause := find_waiting_cause(page.get("items") or ()):
                condition = Condition(FAILED, f"the router does not start ({cause}): describe its pod weave-net")
                await patch_condition(self._client, name, condition, time.time)
                self._log.warning("[kube] node %s takes no new pods: %s", name, condition.text)


def find_waiting_cause(pods: Iterable[Object]) -> str:
    """Return why a node's router pods wait, in the kubelet's words; empty if a router runs, or there is no pod."""
    causes = []
    for pod in pods:
        status = pod.get("status") or {}
        routers = [one for one in status.get("containerStatuses") or () if one.get("name") == _ROUTER_CONTAINER]
        if any("running" in (one.get("state") or {}) for one in routers):
            return ""
        for container in (*(status.get("initContainerStatuses") or ()), *routers):
            if reason := ((container.get("state") or {}).get("waiting") or {}).get("reason"):
                causes.append(f"{container.get('name')}: {reason}")
    return causes[0] if causes else ""
