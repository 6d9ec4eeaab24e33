"""Explains a connection to somebody who may read only one namespace. Sans-IO.

The operands are resolved in a `NamespaceView`, so no error or note can depend on another namespace's objects. The
verdict comes from the whole model, but only for the ends in this namespace, and is described by their own
NetworkPolicies. Of another pod it reveals only whether those select it, and of cluster policies only their action.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from weave_py.policy.explain.explanation import ExplainedSide, Explanation, list_candidates
from weave_py.policy.explain.query import End, ExplainQuery, QueryError
from weave_py.policy.explain.suggest_fix import propose
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.verdict import Side, judge


class NamespaceView(Model):
    """A model with only one namespace, its pods and its policies. It shares the model's objects: only read it."""

    def __init__(self, model: Model, namespace: str) -> None:
        vars(self).update(vars(model))
        self._whole = model
        self.namespaces = {name: labels for name, labels in model.namespaces.items() if name == namespace}
        self.policies = {key: policy for key, policy in model.policies.items() if key[0] == namespace}
        self.pods_in = {namespace: model.pods_in.get(namespace, set())}
        self.pods = {key: model.pods[key] for key in self.pods_in[namespace]}

    def owner(self, address: bytes) -> Pod | None:
        pod = self._whole.owner(address)
        return pod if pod is not None and pod.key in self.pods else None


def explain_in_namespace(
    model: Model, query: ExplainQuery, namespace: str, *, closed: tuple[Network, ...] = (), proposals: bool = False
) -> dict[str, Any]:
    """Return the document for a query that was parsed in the namespace's view. Raises QueryError."""
    if not (query.source.pod or query.destination.pod):
        raise QueryError(f"one end must be a pod of the namespace {namespace} that is not on its node's network")
    connection = query.connection
    verdict = judge(model, connection, closed=closed)
    has_hidden_end = any(_may_be_other_pod(model, end) for end in (query.source, query.destination))
    egress, ingress = (
        side if end.pod else Side(side.direction, None, (), None)
        for end, side in ((query.source, verdict.egress), (query.destination, verdict.ingress))
    )
    verdict = replace(verdict, egress=egress, ingress=ingress, closed=verdict.closed and not has_hidden_end)

    def explain_side(end: End, side: Side) -> ExplainedSide:
        if side.decision is not None:
            return ExplainedSide(end, side, (), None)
        proposal = propose(model, side, connection) if proposals and not verdict.allowed else None
        # A new rule would select the other pod by its labels.
        if proposal and proposal.rule is None and has_hidden_end:
            proposal = None
        return ExplainedSide(end, side, list_candidates(model, side, connection, is_terse=has_hidden_end), proposal)

    sides = explain_side(query.source, egress), explain_side(query.destination, ingress)
    document = Explanation(query, verdict, *sides).document()
    for end, side in zip((query.source, query.destination), (document["egress"], document["ingress"]), strict=True):
        if "tiers" in side:
            side["tiers"] = [{"tier": match["tier"], "action": match["action"]} for match in side["tiers"]]
        if _may_be_other_pod(model, end) or (model.guard and end.node and end is query.destination):
            side["hidden"] = True
    doubts = [*query.unseen, *_list_doubts(model, query, egress)]
    is_stale = query.source.is_stale or query.destination.is_stale
    unseen = list(dict.fromkeys([*query.describe_unseen(), *doubts]))
    if has_hidden_end:
        unseen.append(f"the policies of pods outside the namespace {namespace}")
    return document | {"unseen": unseen, "unconfirmed": bool(doubts) or is_stale}


def _may_be_other_pod(model: Model, end: End) -> bool:
    if end.pod or model.owner(end.address):
        return not end.pod
    return not end.node and (model.in_pod_networks(end.address) or model.is_group(end.address))


def _list_doubts(model: Model, query: ExplainQuery, egress: Side) -> Iterator[str]:
    """Yield the reasons why not even a denial is certain. The model has learned only a name that was given."""
    if query.destination.node:
        yield "a pod or Service to which the node may forward this port"
    if query.destination.node and model.guard:
        yield "the policies that guard the node"
    is_outside = not (query.destination.pod or _may_be_other_pod(model, query.destination))
    if is_outside and egress.pod and not model.learned and model.name_patterns_of(egress.pod):
        yield "the addresses of DNS names: give the destination by its name"
