"""Checks whether network policy is enforced on this node, according to weave-npc."""

from collections.abc import Iterator
from pathlib import Path

from weave_py.doctor.check import CheckedHost
from weave_py.doctor.finding import Finding, error
from weave_py.doctor.timing import TIMING
from weave_py.npc import client


def find_unenforced_policy(host: CheckedHost, path: str = "") -> Iterator[Finding]:
    """weave-npc does not answer, or does not enforce all policies."""
    path = path or client.find_socket()
    if not Path(path).exists():
        return
    try:
        status = next(client.stream_responses(path, {"ask": "status"}, TIMING.npc_timeout), {})["answer"]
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
    for reason, text in degraded.items():
        what, _, remedy = text.partition(": ")
        yield error(
            f"network policy is not enforced: {what}", remedy or "see 'weave npc status' and its log", key=reason
        )
