"""Confines the sandboxes whose stored rows lack their pods' labels, as those of 0.3.0 and earlier do. Sans-IO."""

from typing import Any

from weave_py.policy.model.cluster import Model
from weave_py.policy.model.cluster_policy import Action, ClusterPolicy, ClusterRule, Tier
from weave_py.policy.model.objects import NAMESPACE_LABEL
from weave_py.policy.model.policy import PodPeer, PolicyRule
from weave_py.policy.model.selector import EVERYTHING, Requirement, Selector
from weave_py.policy.model.traffic import Direction
from weave_py.policy.pod_snapshot import PodSnapshot

# A label and a policy's name. The API server refuses both, because of the parentheses.
_UNIDENTIFIED = "(unidentified)"
_DENY_UNIDENTIFIED = ClusterPolicy(
    _UNIDENTIFIED,
    Tier.ADMIN,
    priority=-1,
    subject=PodPeer(None, EVERYTHING, Selector((Requirement(_UNIDENTIFIED, "Exists", ()),))),
    rules=dict.fromkeys(Direction, (ClusterRule("", Action.DENY, PolicyRule((), (), ())),)),
)


def substitute_snapshot(row: dict[str, Any]) -> PodSnapshot | None:
    """Return a snapshot that marks the pod of a stored row as unidentified; None if the sandbox never had a Pod."""
    # The rows of 0.2.0 also lack `bound`.
    if not row.get("bound", True):
        return None
    return PodSnapshot({_UNIDENTIFIED: ""}, {NAMESPACE_LABEL: str(row["namespace"])})


def confine_unidentified_pods(model: Model) -> None:
    """Deny everything to the pods whose labels are lost, if the cluster has a policy that might concern them."""
    is_needed = (_UNIDENTIFIED, "") in model.pods_with and bool(
        model.policies or model.cluster_policies.keys() - {_UNIDENTIFIED}
    )
    model.put_cluster_policy(_DENY_UNIDENTIFIED) if is_needed else model.delete_cluster_policy(_UNIDENTIFIED)
