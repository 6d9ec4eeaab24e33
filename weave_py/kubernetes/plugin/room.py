"""Finds the nodes on which the scheduler would evict a workload to place a second router pod. Sans-IO."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from weave_py.kubernetes.plugin.objects import Object, get_field
from weave_py.kubernetes.plugin.quantity import parse_quantity
from weave_py.kubernetes.plugin.routers import Router
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import ProblemType

NO_ROOM = ProblemType(
    "no-room-for-update",
    "pod",
    Severity.WARNING,
    "the requests of a second router pod do not fit, so an update would evict a workload",
    "move a pod to another node, or set the Helm value updates.overlap=false (maxSurge: 0 and maxUnavailable: 1)",
)


def has_surge(daemonset: Object | None) -> bool:
    """Whether an update starts a node's new pod beside its old one."""
    strategy = get_field(daemonset, "spec", "updateStrategy") or {}
    surge = get_field(strategy, "rollingUpdate", "maxSurge")
    return strategy.get("type") != "OnDelete" and surge not in (None, 0, "0%")


def list_full_nodes(routers: Iterable[Router], nodes: Iterable[Object], pods: Iterable[Object]) -> list[str]:
    """Return the routers' nodes that lack room for a copy of their pod. `pods` are all that have not finished."""
    allocatable = {node["metadata"]["name"]: get_field(node, "status", "allocatable") or {} for node in nodes}
    placed: dict[str, list[Object]] = {}
    for pod in pods:
        placed.setdefault(pod["spec"].get("nodeName", ""), []).append(pod)
    return [
        router.node
        for router in routers
        if not _fits(router.pod, placed.get(router.node, ()), allocatable[router.node])
    ]


def _fits(pod: Object, others: Sequence[Object], allocatable: Object) -> bool:
    for resource, amount in allocatable.items():
        # No container requests `pods`. The routers themselves handle that limit.
        needed, limit = _sum_requests(pod, resource), parse_quantity(amount) or 0.0
        # A thousandth is the smallest amount.
        if needed and round(needed + sum(_sum_requests(other, resource) for other in others) - limit, 3) > 0:
            return False
    return True


def _sum_requests(pod: Object, resource: str) -> float:
    """Return what the scheduler reserves. Init containers run before the others, and one at a time."""

    def list_amounts(kind: str) -> list[float]:
        texts = (get_field(container, "resources", "requests", resource) for container in pod["spec"].get(kind) or ())
        return [parse_quantity(text or "") or 0.0 for text in texts]

    return max([sum(list_amounts("containers")), *list_amounts("initContainers")])
