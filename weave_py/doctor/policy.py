"""Checks whether network policy is enforced on this node, according to weave-npc."""

import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path

from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, error
from weave_py.npc import SOCKET

_ANSWER_LIMIT_S = 2.0


def not_enforced(host: Host, path: str = "") -> Iterator[Finding]:
    """Reports if weave-npc runs but does not enforce all policies."""
    path = path or os.environ.get("WEAVE_NPC_SOCKET") or SOCKET
    if not Path(path).exists():
        return
    try:
        degraded = _status(path)["degraded"]
    except (OSError, ValueError, KeyError) as trouble:
        yield error(
            f"weave-npc does not answer at {path} ({trouble}): network policy is not kept up to date",
            "start it again; its log says why it ended",
            key="weave-npc",
        )
        return
    for reason, text in degraded.items():
        what, _, remedy = text.partition(": ")
        yield error(
            f"network policy is not enforced: {what}", remedy or "see 'weave npc status' and its log", key=reason
        )


def _status(path: str) -> dict[str, dict[str, str]]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.settimeout(_ANSWER_LIMIT_S)
        sock.connect(path)
        sock.sendall(b'{"ask": "status"}\n')
        with sock.makefile("rb") as lines:
            answer: dict[str, dict[str, str]] = json.loads(next(lines, b"{}"))["answer"]
    return answer
