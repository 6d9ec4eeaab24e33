"""Polls this node's weave-npc for the state of network policy, and passes it the queries of peers."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from weave_py.router.monitor.timing import TIMING
from weave_py.router.monitor.wire import FieldValue, truncate_text
from weave_py.shared.features import Hook
from weave_py.shared.runtime import npc_client

# Answers a peer's query for a page of this node's flows.
READ_FLOW_PAGE: Hook[Callable[[Mapping[str, Any]], Awaitable[Any]]] = Hook("monitor")

# The time between two polls of weave-npc.
_POLICY_POLL_S = 15.0
_MAX_DROPS = 200
# The version of the query `flows` that this router answers. Routers of 0.4.0 query only a peer that states one.
_FLOWS_VERSION = 1


async def query_npc(request: Mapping[str, object], timeout: float = TIMING.query_timeout) -> Any:
    """Return weave-npc's answer. Raises OSError, and ValueError with its error message."""
    response = await npc_client.send_request(npc_client.find_socket(), request, timeout)
    if "answer" not in response:
        raise ValueError(str(response.get("error")))
    return response["answer"]


class PolicyPoller:
    """A client of weave-npc's socket (WEAVE_NPC_SOCKET). It does nothing unless weave-npc is `expected`."""

    def __init__(self, *, expected: bool) -> None:
        self._expected = expected
        # The state, its problems, the number of rule changes by other programs that were undone, and `_FLOWS_VERSION`.
        self.state: FieldValue | None = None

    async def run(self) -> None:
        """Poll at intervals, until cancelled."""
        while self._expected:
            try:
                status = await query_npc({"ask": "status"})
                problems = "; ".join(f"{reason}: {text}" for reason, text in status["degraded"].items())
                self.state = (str(status["state"]), truncate_text(problems), int(status["repairs"]), _FLOWS_VERSION)
            except (OSError, ValueError, KeyError, TypeError) as error:
                self.state = ("silent", truncate_text(f"weave-npc does not answer: {error}"), 0, _FLOWS_VERSION)
            await asyncio.sleep(_POLICY_POLL_S)

    async def list_drops(self, arguments: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Answer a peer's query: the latest dropped connections, with the policies that dropped them."""
        if not self._expected:
            return []
        try:
            return list(await query_npc({"ask": "drops"}))[-_MAX_DROPS:]
        except OSError, ValueError, KeyError, TypeError:
            return []

    async def read_flows(self, arguments: Mapping[str, Any]) -> Any:
        """Answer a peer's query: a page of this node's flows, or the reason why there is none. Raises ValueError."""
        [read_page] = READ_FLOW_PAGE.load()
        return await read_page(arguments)
