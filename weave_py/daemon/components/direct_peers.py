"""The peers that the operator gave to `weave launch`, `connect` and `forget`; stored for `--resume`.

A name that cannot be resolved does not prevent the start, since the host may just have booted. It is tried again, and
status shows it as a failed target with the reason.
"""

import asyncio
import logging
from collections.abc import Sequence

from mesh.base.status import ConnectionRow, MeshStatus
from mesh.tcp import MeshService, is_address, split_peer
from weave_py.store.store import Store, StoreError

_AGAIN_S, _AGAIN_AT_LEAST_S = 5.0, 60.0


class DirectPeers:
    """The operator's peers."""

    def __init__(self, peers: Sequence[str], service: MeshService, store: Store, log: logging.Logger) -> None:
        self._service = service
        self._store = store
        self._log = log
        # Why each is not dialled; empty before the first attempt.
        self._unresolved = dict.fromkeys(peers, "")
        self._next = asyncio.get_running_loop().time()
        # The next attempt to store the list, while the last one has failed.
        self._retry: asyncio.TimerHandle | None = None

    def unresolved(self) -> int:
        """The number of peers without an address."""
        return len(self._unresolved)

    def list_addresses(self) -> list[str]:
        """The peers as `ip:port`, or as they were given until they are resolved."""
        return [*self._service.router.maker.direct_addresses, *self._unresolved]

    async def call(self) -> None:
        """Dial the peers that were given by address as soon as the mesh starts. Names take longer."""
        splits = {peer: split_peer(peer) for peer in self._unresolved}
        known = [peer for peer, split in splits.items() if not isinstance(split, str) and is_address(split[0])]
        for peer in known:
            del self._unresolved[peer]
        await self._service.connect(known)

    async def follow(self) -> None:
        """Resolve and dial the other peers given at the start, until all are resolved."""
        self._remember()
        loop, delay = asyncio.get_running_loop(), _AGAIN_S
        while self._unresolved:
            tried = list(self._unresolved)
            results = await asyncio.gather(*(self._service.connect([peer]) for peer in tried))
            self._next = loop.time() + delay
            for peer, errors in zip(tried, results, strict=True):
                if not errors:
                    self._unresolved.pop(peer, None)
                elif peer in self._unresolved:
                    self._unresolved[peer] = errors[0]
                    self._log.error("%s; trying again in %.0f s", errors[0], delay)
            await asyncio.sleep(delay if self._unresolved else 0)
            delay = min(2 * delay, _AGAIN_AT_LEAST_S)

    async def connect(self, peers: Sequence[str], replace: bool) -> list[str]:
        """Make peers direct targets; returns a line for each that cannot be used."""
        if replace:
            self._unresolved.clear()
        errors = await self._service.connect(peers, replace)
        self._remember()
        return errors

    def forget(self, peers: Sequence[str]) -> None:
        """Stop dialling these."""
        for peer in peers:
            self._unresolved.pop(peer, None)
        self._service.forget(peers)
        self._remember()

    def status(self) -> MeshStatus:
        """The mesh's status, with the unresolved peers added."""
        return self._with_unresolved(self._service.status())

    def overview(self) -> MeshStatus:
        """The status with the numbers of peers and links in place of their lists."""
        return self._with_unresolved(self._service.overview())

    def _with_unresolved(self, status: MeshStatus) -> MeshStatus:
        if not self._unresolved:
            return status
        until = self._service.format_time(self._next)
        rows = [
            ConnectionRow(peer, True, "failed", f"{reason}, retry: {until}", None)
            if reason
            else ConnectionRow(peer, True, "connecting", "", None)
            for peer, reason in self._unresolved.items()
        ]
        targets = dict.fromkeys([*status.targets, *self._unresolved])
        return status._replace(connections=(*status.connections, *rows), targets=tuple(targets))

    def _remember(self) -> None:
        """Store the list for `--resume`. A failed write is logged once and repeated until it succeeds."""
        peers = dict.fromkeys([*self._service.router.maker.targets, *self._unresolved])
        earlier, self._retry = self._retry, None
        if earlier is not None:
            earlier.cancel()
        try:
            self._store.set_direct_peers(list(peers))
        except StoreError as error:
            if earlier is None:
                self._log.error("%s; the list of peers is not stored, trying again", error)
            self._retry = asyncio.get_running_loop().call_later(_AGAIN_S, self._remember)
