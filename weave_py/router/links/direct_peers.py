"""The direct peers: those that the operator gave to `weave launch` or `weave connect`. They are stored for `--resume`.

A name that cannot be resolved does not prevent the start, since the host may just have booted. It is retried with
backoff, and status shows it as a failed target with the reason. The name of a peer that does not answer is resolved
again, since it may have moved (dynamic DNS).
"""

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Sequence

from linux.background import BackgroundJob
from mesh.base.status import ConnectionRow, MeshStatus
from mesh.base.timers import Backoff
from mesh.tcp import MeshService, is_address, split_peer
from weave_py.router.links.problems.failures import explain_targets
from weave_py.shared.config.settings import SettingsError, normalize_peers
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.store import Store, StoreError

_RESOLVE_RETRY = Backoff(5.0, 60.0)  # for the names of direct peers
_PEERS_UNSTORED = ProblemType(
    "peers-unstored",
    "state",
    Severity.ERROR,
    "{error}; the list of peers is not stored, trying again",
    "remove the cause; the router then stores it by itself",
)


class DirectPeers(Component):
    """The direct peers, including those that the mesh does not know yet because they are unresolved."""

    name = "direct-peers"

    def __init__(self, peers: Sequence[str], service: MeshService, store: Store, log: logging.Logger) -> None:
        self._service = service
        self._store = store
        self._log = log
        # The error of each peer's last look-up; empty before the first.
        self._unresolved = dict.fromkeys(peers, "")
        self._next_attempt = asyncio.get_running_loop().time()
        # The next attempt to store the list, while the last one has failed.
        self._retry: asyncio.TimerHandle | None = None
        self._unstored = Problem(_PEERS_UNSTORED, log, threshold=3)
        self._name_checks = Reconciler("peer-names", self._follow_names, log, settle=TIMING.resolve_again)
        # This stores the list for `--resume`.
        self.storing = BackgroundJob(self._store_peers)
        # Called with all peers whenever they are stored. It may raise StoreError, and is then called again.
        self.on_stored: Callable[[Sequence[str]], Awaitable[None]] | None = None

    def count_unresolved(self) -> int:
        return len(self._unresolved)

    def list_ips(self) -> set[str]:
        """Return the peers' IP addresses, including those that are not dialled yet."""
        return set(
            filter(None, map(_parse_ip, [*self._service.router.connection_maker.direct_addresses, *self._unresolved]))
        )

    async def start(self) -> None:
        """Have the peers that were given by address dialled as soon as the mesh starts."""
        numeric = list(filter(_parse_ip, self._unresolved))
        for peer in numeric:
            del self._unresolved[peer]
        await self._service.connect(numeric)

    async def run(self) -> None:
        """Resolve and dial the other peers. That happens only now, so that a slow resolver does not delay the start."""
        self.storing.request()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._name_checks.run())
            await self._resolve_new_peers()

    async def _follow_names(self) -> None:
        if not all(map(_parse_ip, [*self._service.router.connection_maker.direct_peers, *self._unresolved])):
            self._service.resolve_unreached_peers()
            self._name_checks.wake()

    async def _resolve_new_peers(self) -> None:
        for attempt in itertools.count(1):
            peers, delay = list(self._unresolved), _RESOLVE_RETRY.delay(attempt)
            lookups = (self._service.connect([peer], is_wanted=lambda name: name in self._unresolved) for peer in peers)
            results = await asyncio.gather(*lookups)
            self._next_attempt = asyncio.get_running_loop().time() + delay
            for peer, errors in zip(peers, results, strict=True):
                if not errors:
                    self._unresolved.pop(peer, None)
                elif peer in self._unresolved:
                    self._unresolved[peer] = errors[0]
                    self._log.error("%s; trying again in %.0f s", errors[0], delay)
            if not self._unresolved:
                return
            await asyncio.sleep(delay)

    async def connect(self, peers: Sequence[str], replace: bool) -> list[str]:
        """Add direct peers, or `replace` all. Returns an error for each that cannot be used."""
        try:
            peers = normalize_peers(peers)
        except SettingsError as error:
            return [str(error)]
        if replace:
            self._unresolved.clear()
        errors = await self._service.connect(peers, replace)
        self._name_checks.wake()
        await self.storing.run()
        return errors

    def recheck(self, peers: Sequence[str]) -> None:
        """Dial these peers even if the hosts that last answered there are connected at other addresses."""
        self._service.router.connection_maker.recheck_direct_peers(peers)

    def forget(self, peers: Sequence[str]) -> None:
        """Stop dialling these peers."""
        for peer in peers:
            self._unresolved.pop(peer, None)
        self._service.forget(peers)
        self.storing.request()

    def status(self) -> MeshStatus:
        """Return the mesh's status, with the unresolved peers added."""
        return self._add_unresolved(self._service.status())

    def overview(self) -> MeshStatus:
        """Return the status with the numbers of peers and links in place of their lists."""
        return self._add_unresolved(self._service.overview())

    def explain_unreached(self) -> str:
        """Return why a dialled peer is not connected, with the remedy; empty if all are."""
        rows = ((row.address, row.state, row.info) for row in self.overview().connections)
        return next(iter(explain_targets(rows)), "")

    def _add_unresolved(self, status: MeshStatus) -> MeshStatus:
        if not self._unresolved:
            return status
        retry_time = self._service.format_time(self._next_attempt)
        rows = [
            ConnectionRow(peer, True, "failed", f"{reason}, retry: {retry_time}", None)
            if reason
            else ConnectionRow(peer, True, "connecting", "", None)
            for peer, reason in self._unresolved.items()
        ]
        targets = dict.fromkeys([*status.targets, *self._unresolved])
        return status._replace(connections=(*status.connections, *rows), targets=tuple(targets))

    def _list_peers(self) -> list[str]:
        return list(dict.fromkeys([*self._service.router.connection_maker.direct_peers, *self._unresolved]))

    async def _store_peers(self) -> None:
        """Store the peers. A failed write is logged once and retried until it succeeds."""
        if self._retry is not None:
            self._retry.cancel()
        with self._unstored.catch_errors(StoreError):
            await asyncio.to_thread(self._store.set_direct_peers, self._list_peers())
            if self.on_stored is not None:
                await self.on_stored(self._list_peers())
        if self._unstored.is_set:
            self._retry = asyncio.get_running_loop().call_later(TIMING.store_retry, self.storing.request)


def _parse_ip(peer: str) -> str | None:
    split = split_peer(peer)
    return split[0] if not isinstance(split, str) and is_address(split[0]) else None
