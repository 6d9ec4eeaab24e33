"""Describes cluster policies for `weave npc list`. Sans-IO."""

from collections.abc import Mapping

from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod
from weave_py.policy.model.traffic import Direction


def list_cluster_policies(model: Model, node: str, dropped: Mapping[str, int]) -> list[dict[str, object]]:
    """All cluster policies in the order of their evaluation, each with its subjects on this node."""
    subjects: dict[str, list[str]] = {}
    for pod in model.pods.values():
        if pod.node == node:
            for policy in model.cluster_policies_selecting(pod, audit=True):
                subjects.setdefault(policy.name, []).append(str(pod))
    return [
        {
            "policy": str(policy),
            "tier": policy.tier.value,
            "priority": policy.priority,
            "directions": [direction.name.lower() for direction in Direction if direction in policy.rules],
            "pods": sorted(subjects.get(policy.name, ())),
            "dropped": dropped.get(policy.name, 0),
            "error": "; ".join(policy.faults),
            "audit": policy.audit,
        }
        for policy in model.rank_cluster_policies()
    ]


def name_cluster_policies(model: Model, pod: Pod) -> list[str]:
    """The enforced cluster policies whose subject includes a pod."""
    return [str(policy) for policy in model.cluster_policies_selecting(pod)]
