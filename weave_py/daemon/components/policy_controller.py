"""Asks weave-npc whether a pod may start, which is when its rules are in force.

At that time the pod's network exists but no process uses it, so the rules precede its first packet. If weave-npc is
just starting, as after an update of a node, the pod waits. Containers that are not Kubernetes' are not asked for.
"""

import asyncio
import json
import os
import time
from collections.abc import Mapping, Sequence

from weave_py.cni.errors import TRY_AGAIN_LATER, CniError
from weave_py.npc import SOCKET

# Seconds to wait for one answer; weave-npc itself gives up after five.
_ANSWER_LIMIT_S = 7.0
# Seconds to wait for weave-npc to start, and between two attempts.
_START_LIMIT_S = 20.0
_RETRY_S = 0.2


class PolicyController:
    """The client for weave-npc's socket (WEAVE_NPC_SOCKET).

    `patience`: seconds to wait for its start (WEAVE_NPC_PATIENCE).
    """

    def __init__(self, path: str = "", patience: float | None = None) -> None:
        self._path = path or os.environ.get("WEAVE_NPC_SOCKET") or SOCKET
        self._patience = float(os.environ.get("WEAVE_NPC_PATIENCE") or _START_LIMIT_S) if patience is None else patience

    async def ready(self, addresses: Sequence[str], pod: Mapping[str, str]) -> None:
        """Return when the pod may start. Raises CniError: try again later."""
        identity = _identity(pod)
        if identity is None:
            return
        ends = time.monotonic() + self._patience
        while reason := await self._obstacle(addresses, identity):
            if time.monotonic() >= ends:
                raise CniError(reason, TRY_AGAIN_LATER)
            await asyncio.sleep(_RETRY_S)

    async def _obstacle(self, addresses: Sequence[str], identity: Mapping[str, str]) -> str:
        """Why the pod may not start yet; empty if it may."""
        try:
            answer = await self._ask({"wait": list(addresses), **identity})
        except (OSError, ValueError, TimeoutError) as error:
            return f"network policy is not in force: weave-npc does not answer: {error}"
        return "" if answer.get("ok") else str(answer.get("reason") or answer.get("error"))

    async def gone(self, pod: Mapping[str, str]) -> None:
        """The pod has no network any more. The API server tells weave-npc so only later."""
        identity = _identity(pod)
        if identity is not None:
            try:
                await self._ask({"release": True, **identity})
            except (OSError, ValueError, TimeoutError):
                return

    async def _ask(self, question: Mapping[str, object]) -> dict[str, object]:
        async with asyncio.timeout(_ANSWER_LIMIT_S):
            reader, writer = await asyncio.open_unix_connection(self._path)
            try:
                writer.write(json.dumps(question).encode() + b"\n")
                answer = json.loads(await reader.readline())
            finally:
                writer.close()
        if not isinstance(answer, dict):
            raise ValueError(f"no answer but {answer!r}")
        return answer


def _identity(pod: Mapping[str, str]) -> dict[str, str] | None:
    """A pod's namespace, name and UID; None if it is no pod. podman also gives a name, but no namespace."""
    names = {"namespace": "K8S_POD_NAMESPACE", "name": "K8S_POD_NAME", "uid": "K8S_POD_UID", "interface": "interface"}
    found = {field: pod.get(name, "") for field, name in names.items()}
    return found if found["namespace"] and found["name"] else None
