"""Finds why new pods would not work on this node, and tells the pods that wait for an address."""

import asyncio
import logging

from weave_py.bridge.ports.discovery import EXPOSED
from weave_py.daemon.ready import ReadinessProbe
from weave_py.ipam.service import Ipam
from weave_py.kube.client import KubeClient
from weave_py.kube.errors import KubeError
from weave_py.kube.events import EventRecorder
from weave_py.kube.resource import PODS
from weave_py.kubernetes.node_status import DOWN, EXHAUSTED, STARTING, NodeProblem
from weave_py.links.problems.mesh import find_main_failure

_KUBE_WAITING_PODS_S = 10.0  # between two checks for pods that wait for an address


class NodeHealth:
    """The health of the router on `node`."""

    def __init__(self, node: str, ipam: Ipam, readiness: ReadinessProbe) -> None:
        self._node = node
        self._ipam = ipam
        self._readiness = readiness

    def find_problem(self, *, has_others: bool) -> NodeProblem | None:
        """The router's problem, if any. Having no connection is none unless other nodes are alive (`has_others`)."""
        if self._ipam.ready and has_others and (reason := self._readiness.find_unready_reason()):
            return NodeProblem(DOWN, "; ".join(filter(None, (reason, self._explain_connections()[1]))))
        return self._find_address_problem()

    def _find_address_problem(self) -> NodeProblem | None:
        if not self._ipam.ready:
            code, cause = self._explain_connections()
            text = f"no addresses are available yet: {cause or self._ipam.explain_missing_ring()}"
            # In a new cluster, some routers always start before others listen.
            return NodeProblem(STARTING if code in ("", "connection-refused") else DOWN, text, certain=True)
        reachable, unreachable = self._ipam.count_free_addresses()
        subnet = self._ipam.default_subnet
        if reachable:
            return None
        if unreachable:
            # For a moment after each start, all peers are unreachable.
            text = f"the free addresses of {subnet} belong to unreachable nodes: start them, or delete their Nodes"
            return NodeProblem(EXHAUSTED, text)
        text = f"the range {subnet} is exhausted: delete pods, or uninstall and install again with a larger range"
        return NodeProblem(EXHAUSTED, text, certain=True)

    def _explain_connections(self) -> tuple[str, str]:
        """Return the code and the line of the most informative failure; both are empty if there is none."""
        found = find_main_failure((row.address, row.state, row.info) for row in self._readiness.status().connections)
        return ("", "") if found is None else (found.code, f"{found.what}; {found.remedy}")

    async def notify_waiting_pods(self, api: KubeClient, events: EventRecorder, log: logging.Logger) -> None:
        """Record an Event on each pod that waits for an address, until cancelled.

        The scheduler is not asked for a pod that names its node, and the kubelet reports only when CNI's ADD times out.
        """
        query = {"fieldSelector": f"spec.nodeName={self._node},status.phase=Pending"}
        while True:
            await asyncio.sleep(_KUBE_WAITING_PODS_S)
            has_requests = any(ident != EXPOSED for ident in self._ipam.list_waiting())
            if not has_requests or (problem := self._find_address_problem()) is None:
                continue
            try:
                pods = (await api.list(PODS, query=query)).get("items") or ()
            except KubeError as error:
                log.debug("[kube] listing the pods that wait: %s", error)
                continue
            for pod in pods:
                if not pod["spec"].get("hostNetwork") and not pod["status"].get("podIP"):
                    meta = pod["metadata"]
                    events.record_pod_event(meta["namespace"], meta["name"], meta["uid"], "NoAddress", problem.text)
