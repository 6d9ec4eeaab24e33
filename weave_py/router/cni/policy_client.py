"""Asks weave-npc whether a pod may start, which it may once its policy rules are in force.

At that time the pod's network exists but no process uses it, so the rules precede its first packet. If weave-npc is
just starting, as after an update of a node, the pod waits. Containers that are not Kubernetes pods never wait.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Mapping, Sequence

from weave_py.router.cni.errors import TRY_AGAIN_LATER, CniError
from weave_py.shared.runtime import npc_client

_NPC_RESPONSE_TIMEOUT_S = 7.0  # weave-npc itself gives up after five
_NPC_ANNOUNCEMENT_TIMEOUT_S = 1.0  # how long an ADD waits for the rules that are written ahead of time
_NPC_START_TIMEOUT_S = 20.0
_NPC_RETRY_S = 0.2
_VARIABLES = {"namespace": "K8S_POD_NAMESPACE", "name": "K8S_POD_NAME", "uid": "K8S_POD_UID", "interface": "interface"}


class PolicyClient:
    """The client of weave-npc's socket. `start_timeout`: the seconds to wait for weave-npc to start."""

    def __init__(self, path: str = "", start_timeout: float | None = None) -> None:
        self._path = path or npc_client.find_socket()
        if start_timeout is None:
            start_timeout = float(os.environ.get("WEAVE_NPC_PATIENCE") or _NPC_START_TIMEOUT_S)
        self._start_timeout = start_timeout

    async def describe_obstacle(self) -> str:
        """Return why every pod would be refused now; empty if pods can start."""
        try:
            response = await self._send_query({"ask": "obstacle"})
        except (OSError, ValueError, TimeoutError) as error:
            return _describe_failure(error)
        return f"network policy is not in force: {response['answer']}" if response.get("answer") else ""

    async def announce_pod(self, addresses: Sequence[str], pod: Mapping[str, str]) -> None:
        """Report a pod whose interface is being created. `wait_until_enforced` must follow."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_NPC_ANNOUNCEMENT_TIMEOUT_S):
                await self._report(pod, {"expect": list(addresses)})

    async def wait_until_enforced(self, addresses: Sequence[str], pod: Mapping[str, str]) -> None:
        """Return when the pod may start. Raises CniError: try again later."""
        identity = _identify_pod(pod)
        if identity is None:
            return
        deadline = time.monotonic() + self._start_timeout
        while reason := await self._find_obstacle(addresses, identity):
            if time.monotonic() >= deadline:
                raise CniError(reason, TRY_AGAIN_LATER)
            await asyncio.sleep(_NPC_RETRY_S)

    async def _find_obstacle(self, addresses: Sequence[str], identity: Mapping[str, str]) -> str:
        """Return why the pod may not start yet; empty if it may."""
        try:
            response = await self._send_query({"wait": list(addresses), **identity})
        except (OSError, ValueError, TimeoutError) as error:
            return _describe_failure(error)
        return "" if response.get("ok") else str(response.get("reason") or response.get("error"))

    async def report_removal(self, pod: Mapping[str, str]) -> None:
        """Report that the pod has no network any more. weave-npc learns that from the API server only later."""
        await self._report(pod, {"release": True})

    async def _report(self, pod: Mapping[str, str], event: Mapping[str, object]) -> None:
        if (identity := _identify_pod(pod)) is not None:
            with contextlib.suppress(OSError, ValueError, TimeoutError):
                await self._send_query({**event, **identity})

    async def _send_query(self, query: Mapping[str, object]) -> dict[str, object]:
        return await npc_client.send_request(self._path, query, _NPC_RESPONSE_TIMEOUT_S)


def _describe_failure(error: Exception) -> str:
    return f"network policy is not in force: weave-npc does not answer: {str(error) or 'the request timed out'}"


def _identify_pod(pod: Mapping[str, str]) -> dict[str, str] | None:
    """Return a pod's namespace, name and UID, or None for another container. podman gives a name but no namespace."""
    identity = {field: pod.get(name, "") for field, name in _VARIABLES.items()}
    return identity if identity["namespace"] and identity["name"] else None
