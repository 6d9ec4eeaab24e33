"""Checks whether network policy is enforced on this node, according to weave-npc."""

from collections.abc import Iterator
from pathlib import Path

from weave_py.runtime import npc_client
from weave_py.runtime.check import Check, CheckedHost
from weave_py.runtime.finding import Finding, Severity, abbreviate_names
from weave_py.runtime.problems import ProblemType

_NPC_TIMEOUT_S = 2.0

NPC_NOT_ANSWERING = ProblemType(
    "npc-not-answering",
    "policy",
    Severity.ERROR,
    "weave-npc does not answer at {path} ({failure}): network policy is not kept up to date",
    "restart it; its log shows why it exited",
    event_reason="PolicyNotEnforced",
)
CLUSTER_POLICIES_UNREAD = ProblemType(
    "cluster-policies-unread",
    "policy",
    Severity.ERROR,
    "{what}",
    "{remedy}",
    event_reason="PolicyNotEnforced",
    summary="weave-npc cannot read the cluster-wide policies",
)
OWN_PODS_UNPUBLISHED = ProblemType(
    "own-pods-unpublished",
    "policy",
    Severity.WARNING,
    "{what}",
    "{remedy}",
    event_reason="PolicyNotEnforced",
    summary="weave-npc cannot publish or read the addresses of pods",
)
NODES_UNPUBLISHED = ProblemType(
    "nodes-unpublished",
    "policy",
    Severity.WARNING,
    "the pods' addresses on {nodes} are not published, so policies do not hold from a pod's start to its end: "
    "there, new and force-deleted pods can pass Deny rules",
    "upgrade weave-net on these nodes, or read the log of their weave-npc",
    event_reason="PolicyNotEnforced",
)
POLICY_NOT_ENFORCED = ProblemType(
    "policy-not-enforced",
    "policy",
    Severity.ERROR,
    "network policy is not enforced: {what}",
    "{remedy}",
    event_reason="PolicyNotEnforced",
)


def find_unenforced_policy(host: CheckedHost, path: str = "") -> Iterator[Finding]:
    """weave-npc does not answer, or does not enforce all policies."""
    path = path or npc_client.find_socket()
    if not Path(path).exists():
        return
    try:
        status = next(npc_client.stream_responses(path, {"ask": "status"}, _NPC_TIMEOUT_S), {})["answer"]
        degraded = status["degraded"]
    except (OSError, ValueError, KeyError) as failure:
        yield NPC_NOT_ANSWERING.describe(path=path, failure=failure)
        return
    if unread := status.get("warnings", {}).get("cluster-policies"):
        what, _, remedy = unread.partition(": ")
        yield CLUSTER_POLICIES_UNREAD.describe(what=what, remedy=remedy)
    if unpublished := status.get("warnings", {}).get("pod-addresses"):
        what, _, remedy = unpublished.partition(": ")
        yield OWN_PODS_UNPUBLISHED.describe(what=what, remedy=remedy)
    if nodes := status.get("unpublishedNodes"):
        yield NODES_UNPUBLISHED.describe(nodes=abbreviate_names(nodes))
    for reason, text in degraded.items():
        what, _, remedy = text.partition(": ")
        yield POLICY_NOT_ENFORCED.describe(reason, what=what, remedy=remedy or "see 'weave npc status' and its log")


CHECKS = (Check("policy", find_unenforced_policy),)
