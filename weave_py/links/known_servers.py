"""Stores which peers are servers, so that one that has died is still missed after this router has restarted."""

import asyncio
import contextlib
import logging

from mesh.base.names import format_peer_name, parse_peer_name
from mesh.topology.states import PeerStates
from weave_py.runtime.component import Component
from weave_py.runtime.reconciler import Reconciler
from weave_py.runtime.timing import TIMING
from weave_py.store.store import Store, StoreError

_KEY = "servers"
# The peers that connect within this time cost one write.
_SETTLE_S = 2.0


class KnownServers(Component):
    name = "known-servers"

    def __init__(self, states: PeerStates, store: Store, log: logging.Logger) -> None:
        self._states = states
        self._store = store
        self._writer = Reconciler(self.name, self._store_servers, log, settle=_SETTLE_S, retry=TIMING.store_retry)
        self._stored = store.flag(_KEY) or ""
        states.servers.update(map(parse_peer_name, self._stored.split()))
        states.on_servers_changed = self._writer.wake

    async def run(self) -> None:
        await self._writer.run(at_once=False)

    async def stop(self) -> None:
        with contextlib.suppress(StoreError):
            await self._store_servers()

    async def _store_servers(self) -> None:
        names = " ".join(map(format_peer_name, sorted(self._states.servers)))
        if names != self._stored:
            await asyncio.to_thread(self._store.set_flag, _KEY, names)
            self._stored = names
