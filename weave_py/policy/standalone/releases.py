"""Deletes the conntrack entries of the addresses that pods of any node have lost, so that no new pod inherits them.

An entry does not show its age. If an address has its next pod before its round, its TCP entries therefore stay, and
`weave_py.policy.review` ends the connections that are denied. A closed pod of this node has no connections yet.
"""

import asyncio
import logging
import socket
import time
from collections.abc import Callable, Collection, Iterable

from linux.nft.wire import NftError
from weave_py.policy.kernel import flows
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import PodKey
from weave_py.policy.standalone import problems
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.waiting import wait_for_event

# Each round reads the whole conntrack table, but must precede an address's next pod, which does not wait.
_MIN_INTERVAL_S = 1.0


class ReleasedAddresses:
    """Deletes the conntrack entries of released addresses, and calls `on_purged` when some have gone."""

    def __init__(self, model: Model, on_purged: Callable[[], None], log: logging.Logger) -> None:
        # The addresses of closed pods whose entries still exist.
        self.pending: set[bytes] = set()
        self._model = model
        # The addresses for the next round, and those that cannot wait for it.
        self._released: set[bytes] = set()
        self._urgent: set[bytes] = set()
        self._on_purged = on_purged
        self._problem = Problem(problems.CONNECTIONS_KEPT, log)
        self._holdings: dict[PodKey, tuple[str, tuple[bytes, ...]]] = {}
        self._changed = asyncio.Event()

    def track_pods(self, changed: Iterable[PodKey]) -> list[bytes]:
        """Return the addresses that these pods have lost."""
        model, released = self._model, list[bytes]()
        for key in changed:
            uid, before = self._holdings.pop(key, ("", ()))
            if after := model.addresses(key):
                self._holdings[key] = model.pods[key].uid, after
                self._expedite(self._released.intersection(after))
            lost = (address for address in before if not ((owner := model.owner(address)) and owner.uid == uid))
            released += filter(model.in_pod_networks, lost)
        return released

    def add(self, addresses: Iterable[bytes]) -> None:
        for address in addresses:
            (self._urgent if self._model.owner(address) else self._released).add(address)
            self._changed.set()

    def purge(self, addresses: Collection[bytes]) -> None:
        """Delete all entries of a closed pod's addresses at once."""
        self.pending.update(addresses)
        self._expedite(addresses)

    def _expedite(self, addresses: Iterable[bytes]) -> None:
        for address in addresses:
            self._released.discard(address)
            self._urgent.add(address)
            self._changed.set()

    async def run(self) -> None:
        next_round = 0.0
        while True:
            await wait_for_event(self._changed, max(0.0, next_round - time.monotonic()) if self._released else None)
            self._changed.clear()
            if self._urgent:
                addresses, self._urgent = self._urgent, set()
                await self._delete_entries(addresses)
                # A listing misses the entries that appear after it.
                self.pending &= self._urgent
                self._on_purged()
            if self._released and time.monotonic() >= next_round:
                addresses, self._released = self._released, set()
                await self._delete_entries(addresses)
                next_round = time.monotonic() + _MIN_INTERVAL_S

    async def _delete_entries(self, addresses: set[bytes]) -> None:
        with self._problem.catch_errors(NftError, OSError):
            tracked = await asyncio.to_thread(flows.list_tracked_flows, addresses)
            unused = {one for one in addresses if one in self.pending or not self._model.owner(one)}
            stale = [
                one
                for one in tracked
                if one.flow.protocol != socket.IPPROTO_TCP or unused & {one.flow.source, one.flow.destination}
            ]
            await asyncio.to_thread(flows.delete_entries, stale)
