"""Queries this node's weave-npc: whether network policy is in force, refused connections, and pods' addresses."""

import asyncio
import json
import os
from collections.abc import Mapping
from typing import Any

from weave_py.monitor.wire import Value, fitting
from weave_py.npc import SOCKET

_ANSWER_S = 5.0
_PAUSE_S = 15.0
_MAX_LINE_BYTES = 16 << 20
_MOST_REFUSED = 200


class Policy:
    """weave-npc on its socket (WEAVE_NPC_SOCKET). `state` is empty if none is expected."""

    def __init__(self, *, expected: bool) -> None:
        self._expected = expected
        self._path = os.environ.get("WEAVE_NPC_SOCKET") or SOCKET
        # State, problem, and the number of foreign changes of the rules that were undone.
        self.state: Value | None = None
        # `namespace/pod` by address.
        self.pods: Mapping[str, str] = {}

    async def follow(self) -> None:
        """Query at intervals, until cancelled."""
        while self._expected:
            try:
                found = await self._ask("status")
                wrong = "; ".join(f"{reason}: {text}" for reason, text in found["degraded"].items())
                self.state = (str(found["state"]), fitting(wrong), int(found["repairs"]))
                rows = await self._ask("pods")
                self.pods = {
                    str(address).partition("/")[0]: str(row["pod"])
                    for row in rows
                    if not row["hostNetwork"]
                    for address in row["addresses"]
                }
            except (OSError, ValueError, KeyError, TypeError, TimeoutError) as error:
                self.state = ("silent", fitting(f"weave-npc does not answer: {error}"), 0)
            await asyncio.sleep(_PAUSE_S)

    async def refused(self, arguments: Mapping[str, Any]) -> list[dict[str, Any]]:
        """The latest refused connections, with the policies that refused them."""
        if not self._expected:
            return []
        try:
            return list(await self._ask("drops"))[-_MOST_REFUSED:]
        except (OSError, ValueError, KeyError, TypeError, TimeoutError):
            return []

    async def _ask(self, question: str) -> Any:
        async with asyncio.timeout(_ANSWER_S):
            reader, writer = await asyncio.open_unix_connection(self._path, limit=_MAX_LINE_BYTES)
            try:
                writer.write(json.dumps({"ask": question}).encode() + b"\n")
                return json.loads(await reader.readline())["answer"]
            finally:
                writer.close()
