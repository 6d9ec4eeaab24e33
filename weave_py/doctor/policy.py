"""Checks whether network policy is enforced on this node, according to weave-npc."""

import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path

from weave_py.doctor.check import CheckedHost
from weave_py.doctor.finding import Finding, error
from weave_py.doctor.timing import TIMING
from weave_py.npc import SOCKET


def find_unenforced_policy(host: CheckedHost, path: str = "") -> Iterator[Finding]:
    """weave-npc does not answer, or does not enforce all policies."""
    path = path or os.environ.get("WEAVE_NPC_SOCKET") or SOCKET
    if not Path(path).exists():
        return
    try:
        degraded = _query_status(path)["degraded"]
    except (OSError, ValueError, KeyError) as failure:
        yield error(
            f"weave-npc does not answer at {path} ({failure}): network policy is not kept up to date",
            "restart it; its log shows why it exited",
            key="weave-npc",
        )
        return
    for reason, text in degraded.items():
        what, _, remedy = text.partition(": ")
        yield error(
            f"network policy is not enforced: {what}", remedy or "see 'weave npc status' and its log", key=reason
        )


def _query_status(path: str) -> dict[str, dict[str, str]]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.settimeout(TIMING.npc_timeout)
        sock.connect(path)
        sock.sendall(b'{"ask": "status"}\n')
        with sock.makefile("rb") as lines:
            answer: dict[str, dict[str, str]] = json.loads(next(lines, b"{}"))["answer"]
    return answer
