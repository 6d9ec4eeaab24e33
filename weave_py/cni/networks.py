"""Remembers the CNI network of each lease, which GC needs once the pod's port and its alias are gone.

A lease belongs to the network of the latest ADD unless it is listed as an exception. So the record changes only when an
ADD names another network than the one before it, and a node with one network stores it once. ADD never waits for that.
The leases that are older than the record have no known network, and the GC of any network may release them.
"""

import asyncio
import logging
from collections.abc import Iterable

from weave_py.runtime.reconciler import STEP_FAILING, Reconciler
from weave_py.store.store import Store, StoredNetworks, StoreError

_RETRY_S = 30.0
_UNSTORED = "[cni] unable to store the networks of pods: {error}"


class LeaseNetworks:
    """The networks of this host's leases."""

    def __init__(self, store: Store, log: logging.Logger) -> None:
        self._store = store
        self._networks = self._stored = StoredNetworks(None, {})
        failure = STEP_FAILING._replace(line=_UNSTORED)
        self.writer = Reconciler("cni-networks", self._write_record, log, retry=_RETRY_S, failure=failure)

    def load(self) -> None:
        """Read the stored record. Raises StoreError."""
        self._networks = self._stored = self._store.cni_networks()

    def find_network(self, ident: str) -> str | None:
        """Return the name of a lease's network; None if it is unknown."""
        return self._networks.exceptions.get(ident, self._networks.latest)

    def record_attachment(self, ident: str, network: str, holders: Iterable[str]) -> None:
        """Record a successful ADD. `holders` are the identifiers of all leases."""
        if network != self._networks.latest or ident in self._networks.exceptions:
            others = ((holder, self.find_network(holder)) for holder in holders if holder != ident)
            self._networks = StoredNetworks(network, {holder: name for holder, name in others if name != network})
            self.writer.wake()

    async def save(self) -> None:
        """Store the record now if it has changed. An error is logged."""
        with self.writer.problem.catch_errors(StoreError):
            await self._write_record()

    async def _write_record(self) -> None:
        if (networks := self._networks) != self._stored:
            await asyncio.to_thread(self._store.set_cni_networks, networks)
            self._stored = networks
