"""Adds this node to the cluster's registry of peers, and removes peers whose nodes are gone.

    registry = Registry(client, Listed("7a:…", "node-1"))
    await registry.lacks_us()                         whether our peer was removed while we were away
    await registry.consensus(nodes)                   for a router without a ring: N of `consensus=N`
    await registry.add()                              list our peer
    await registry.reclaim(remove_peer)               take over from departed nodes; True: nothing is left to do
    await registry.founded()                          record that there is a ring

A peer's removal needs a lock, an annotation that Weave Net 2.8 respects, too. Every change is a PUT of the object as
read, with one thing changed; after an update conflict (409) it is read again. A missing object is created. All calls
raise KubeError.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from random import Random

from weave_py.kube import registry
from weave_py.kube.client import Client
from weave_py.kube.errors import ApiError
from weave_py.kube.peers import name_of
from weave_py.kube.registry import Listed, Ring
from weave_py.kube.resource import CONFIG_MAPS, NODES, Object

_LOG = logging.getLogger("weave.kube")
# After an update conflict, retry after a random delay between this and twice this.
_CONFLICT_RETRY_S = 2.0
_MAX_PASSES = 3

Change = Callable[[Object], Object | None]


class Registry:
    """The registry of peers. `own`: our peer name and node name.

    `reachable`: whether a peer is connected, directly or not.
    """

    def __init__(
        self,
        client: Client,
        own: Listed,
        *,
        reachable: Callable[[str], bool] = lambda peer: False,
        rng: Random | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        log: logging.Logger = _LOG,
    ) -> None:
        self.own = own
        self._client = client
        self._reachable = reachable
        self._rng = rng or Random()
        self._sleep = sleep
        self._log = log

    async def lacks_us(self) -> bool:
        """Whether other peers are listed and ours is not: they took over our ranges, so our stored state is void.

        An empty list means nothing, since the peer that removes others is always listed.
        """
        peers = registry.listed_peers(await self._read())
        return bool(peers) and all(entry.peer != self.own.peer for entry in peers)

    async def consensus(self, nodes: Sequence[Object]) -> int:
        """N for `--ipalloc-init consensus=N`, ours included. The first caller in the cluster records it.

        Call this before `add`.
        """

        def record(document: Object) -> Object | None:
            if not registry.begins_ring(document, self.own):
                return None
            return registry.with_ring(document, Ring(registry.router_count(nodes), founded=False))

        return registry.consensus(await self._change(record), nodes)

    async def founded(self) -> None:
        """Record that a ring exists, so that no node creates another one."""

        def record(document: Object) -> Object | None:
            said = registry.ring(document) or Ring(0, founded=False)
            return None if said.founded else registry.with_ring(document, Ring(said.nodes, founded=True))

        await self._change(record)

    async def add(self) -> None:
        """Add this node's peer to the list unless it is there."""
        await self._change(lambda document: registry.with_peer(document, self.own))

    async def reclaim(self, remove_peer: Callable[[str], Awaitable[None]]) -> bool:
        """Have the router take over the addresses of departed peers, and remove these from the list.

        False: some are left, because another node removes them or they are still connected; call again later.
        """
        for _ in range(_MAX_PASSES):
            document = await self._read()
            nodes = {name_of(node) for node in await self._client.list_all(NODES)}
            if self.own.node not in nodes:
                self._log.warning("[kube] the cluster has no node %r: no peers are removed", self.own.node)
                return False
            gone = registry.departed(document, self.own, nodes)
            if not gone:
                if registry.holds_locks(document, self.own.peer):
                    # A previous run of ours ended while it held a lock.
                    await self._change(lambda found: registry.without_locks_of(found, self.own.peer))
                return True
            done = [await self._remove(entry, remove_peer) for entry in gone]
            if not any(done):
                return False
        return False

    # --- changes ---

    async def _remove(self, gone: Listed, remove_peer: Callable[[str], Awaitable[None]]) -> bool:
        """Remove one peer; False if another node holds the lock for it."""
        if self._reachable(gone.peer):
            self._log.info("[kube] peer %s is still connected, although its node %s was removed", gone.peer, gone.node)
            return False
        if not await self._locked(gone):
            return False
        if any(entry.peer == gone.peer for entry in registry.listed_peers(await self._read())):
            await remove_peer(gone.peer)
            self._log.info("[kube] took over the addresses of peer %s, whose node %s was removed", gone.peer, gone.node)
        document = await self._change(lambda found: registry.without_locks_of(found, gone.peer))
        document = await self._change(lambda found: registry.without_peer(found, gone.peer), document)
        await self._change(lambda found: registry.without_lock(found, gone.peer), document)
        return True

    async def _locked(self, gone: Listed) -> bool:
        """Take the lock; returns whether we hold it. An update conflict about another field is retried."""

        def take(document: Object) -> Object | None:
            holder = registry.lock_holder(document, gone.peer)
            taken = holder == self.own.peer or any(entry.peer == holder for entry in registry.listed_peers(document))
            return None if taken else registry.with_lock(document, gone.peer, self.own.peer)

        return registry.lock_holder(await self._change(take), gone.peer) == self.own.peer

    async def _change(self, change: Change, document: Object | None = None) -> Object:
        """Apply a change to the object and write it, unless `change` returns None. Returns the object as it is then.

        `document`: the object, if it was read already.
        """
        while True:
            if document is None:
                document = await self._read()
            changed = change(document)
            if changed is None:
                return document
            try:
                return await self._write(changed)
            except ApiError as error:
                if not error.conflict:
                    raise
            document = None
            await self._sleep(_CONFLICT_RETRY_S * (1 + self._rng.random()))

    async def _write(self, document: Object) -> Object:
        return await self._client.update(CONFIG_MAPS, document, manager=registry.MANAGER)

    async def _read(self) -> Object:
        """Read the object; create it if it does not exist."""
        while True:
            try:
                return await self._client.get(CONFIG_MAPS, registry.NAME, registry.NAMESPACE)
            except ApiError as error:
                if error.status != 404:
                    raise
            meta = {"name": registry.NAME, "namespace": registry.NAMESPACE}
            document = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta}
            try:
                return await self._client.create(CONFIG_MAPS, document, registry.NAMESPACE, manager=registry.MANAGER)
            except ApiError as error:
                if error.reason != "AlreadyExists":
                    raise
