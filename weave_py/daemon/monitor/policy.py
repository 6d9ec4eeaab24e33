"""Polls this node's weave-npc for the state of network policy and for dropped connections."""

import asyncio
from collections.abc import Mapping
from typing import Any

from weave_py.monitor.timing import TIMING
from weave_py.monitor.wire import FieldValue, truncate_text
from weave_py.npc import client

_MAX_DROPS = 200


class PolicyPoller:
    """A client of weave-npc's socket (WEAVE_NPC_SOCKET). It does nothing unless weave-npc is `expected`."""

    def __init__(self, *, expected: bool) -> None:
        self._expected = expected
        # The state, its problems, and the number of rule changes by other programs that were undone.
        self.state: FieldValue | None = None

    async def run(self) -> None:
        """Poll at intervals, until cancelled."""
        while self._expected:
            try:
                status = await self._query_npc("status")
                problems = "; ".join(f"{reason}: {text}" for reason, text in status["degraded"].items())
                self.state = (str(status["state"]), truncate_text(problems), int(status["repairs"]))
            except (OSError, ValueError, KeyError, TypeError) as error:
                self.state = ("silent", truncate_text(f"weave-npc does not answer: {error}"), 0)
            await asyncio.sleep(TIMING.policy_poll)

    async def list_drops(self, arguments: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Answer a peer's query: the latest dropped connections, with the policies that dropped them."""
        if not self._expected:
            return []
        try:
            return list(await self._query_npc("drops"))[-_MAX_DROPS:]
        except (OSError, ValueError, KeyError, TypeError):
            return []

    async def _query_npc(self, query: str) -> Any:
        return (await client.send_request(client.find_socket(), {"ask": query}, TIMING.query_timeout))["answer"]
