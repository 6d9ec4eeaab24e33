"""Checks whether network policy is enforced on this node, according to weave-npc."""

from collections.abc import Iterator
from pathlib import Path

from weave_py.runtime import npc_client
from weave_py.runtime.check import Check, CheckedHost
from weave_py.runtime.finding import Finding, abbreviate_names, error, warning

_NPC_TIMEOUT_S = 2.0


def find_unenforced_policy(host: CheckedHost, path: str = "") -> Iterator[Finding]:
    """weave-npc does not answer, or does not enforce all policies."""
    path = path or npc_client.find_socket()
    if not Path(path).exists():
        return
    try:
        status = next(npc_client.stream_responses(path, {"ask": "status"}, _NPC_TIMEOUT_S), {})["answer"]
        degraded = status["degraded"]
    except (OSError, ValueError, KeyError) as failure:
        yield error(
            f"weave-npc does not answer at {path} ({failure}): network policy is not kept up to date",
            "restart it; its log shows why it exited",
            key="weave-npc",
        )
        return
    if unread := status.get("warnings", {}).get("cluster-policies"):
        what, _, remedy = unread.partition(": ")
        yield error(what, remedy, key="cluster-policies")
    if unpublished := status.get("warnings", {}).get("pod-addresses"):
        what, _, remedy = unpublished.partition(": ")
        yield warning(what, remedy, key="pod-addresses")
    if nodes := status.get("unpublishedNodes"):
        yield warning(
            f"the pods' addresses on {abbreviate_names(nodes)} are not published, so policies do not hold from a pod's "
            "start to its end: there, new and force-deleted pods can pass Deny rules",
            "upgrade weave-net on these nodes, or read the log of their weave-npc",
            key="unpublished-nodes",
        )
    for reason, text in degraded.items():
        what, _, remedy = text.partition(": ")
        yield error(
            f"network policy is not enforced: {what}", remedy or "see 'weave npc status' and its log", key=reason
        )


CHECKS = (Check("policy", find_unenforced_policy),)
