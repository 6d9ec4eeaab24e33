"""Keeps this node part of its cluster: dials other nodes, takes over departed ones' addresses, reports its condition.

    await Membership(client, Registry(client, own, reachable=…), router, own_addresses).run()      until cancelled

A new node is dialled. When a node is deleted, all routers try to take over its addresses after a random delay, and one
succeeds; then the node is no longer dialled. Errors of the API server only cause delays.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from random import Random
from typing import Protocol, TypeVar

from weave_py.kube import node_status
from weave_py.kube.backoff import delay
from weave_py.kube.client import Client
from weave_py.kube.errors import ApiError, KubeError
from weave_py.kube.node_status import NodeStatus
from weave_py.kube.peers import Targets, trim_node
from weave_py.kube.reclaim import Registry
from weave_py.kube.reflector import Follower
from weave_py.kube.resource import NODES, Object
from weave_py.kube.watch import Deleted, watch

_T = TypeVar("_T")
_LOG = logging.getLogger("weave.kube")
# Reclaiming from a gone node begins after a random delay up to this, so that nodes do not do it all at once.
_MAX_RECLAIM_DELAY_S = 5.0
_RECLAIM_RETRY_S = 60.0
_HEALTH_INTERVAL_S = 5.0
_NOT_FOUND = 404


class Router(Protocol):
    """The router, as this module uses it."""

    async def connect(self, addresses: Sequence[str], replace: bool) -> None:
        """Connect to these addresses; with `replace`, forget all others."""

    async def remove_peer(self, peer: str) -> None:
        """Take over the addresses of a peer. Raises KubeError if that fails; trying again later."""

    def trouble(self) -> str:
        """Why pods of this node have no connectivity; empty if they have."""

    def has_ring(self) -> bool:
        """Whether the address ring exists."""


class Membership:
    """Runs until cancelled. `own_addresses`: this host's, as texts. `follow_nodes`: dial the nodes of the cluster."""

    def __init__(
        self,
        client: Client,
        registry: Registry,
        router: Router,
        own_addresses: Collection[str],
        *,
        follow_nodes: bool = True,
        rng: Random | None = None,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        log: logging.Logger = _LOG,
    ) -> None:
        self._client = client
        self._registry = registry
        self._router = router
        self._follow_nodes = follow_nodes
        self._rng = rng or Random()
        self._clock = clock
        self._sleep = sleep
        self._log = log
        self._targets = Targets(registry.own.node, own_addresses)
        self._status = NodeStatus()
        self.nodes = Follower(trim_node, self._rng)
        self._departed = asyncio.Event()
        # What was refused and is being tried again, with the reason.
        self._refused: dict[str, str] = {}

    @property
    def trouble(self) -> str:
        """Why this node cannot follow its cluster; empty if it does."""
        return next(iter(self._refused.values()), self.nodes.trouble)

    async def run(self) -> None:
        """Run until cancelled; errors of the API server do not end it."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch())
            tasks.create_task(self._reclaim())
            tasks.create_task(self._tell())
            tasks.create_task(self._record())

    async def _watch(self) -> None:
        """Follow the nodes: dial new ones at once, report deleted ones to `_reclaim`."""
        events = watch(self._client, NODES, trim_node, follower=self.nodes, clock=self._clock, sleep=self._sleep)
        async with contextlib.aclosing(events) as told:
            async for event in told:
                if isinstance(event, Deleted):
                    self._departed.set()
                elif self.nodes.synced:
                    await self._dial(dropping=not self._departed.is_set())

    async def _dial(self, *, dropping: bool) -> None:
        if not self._follow_nodes:
            return
        change = self._targets.update(list(self.nodes.objects.values()), dropping=dropping)
        if change is not None:
            addresses, replace = change
            await self._router.connect(addresses, replace)

    async def _reclaim(self) -> None:
        """Take over the addresses of departed nodes, at the start and after each deletion, until nothing is left."""
        await self._insist("listing this node's peer", self._be_listed)
        while True:
            self._departed.clear()
            left = not await self._insist("removing peers of nodes that are gone", self._reclaim_once)
            if self.nodes.synced:
                # If another node was deleted meanwhile, its addresses come first: until then it is still dialled.
                await self._dial(dropping=not self._departed.is_set())
            with contextlib.suppress(TimeoutError):
                retry = _RECLAIM_RETRY_S * (1 + self._rng.random()) if left else None
                await asyncio.wait_for(self._departed.wait(), retry)
                await self._sleep(_MAX_RECLAIM_DELAY_S * self._rng.random())

    async def _be_listed(self) -> None:
        """List this peer in the cluster.

        Not with a node name that does not exist: other nodes would take over its addresses.
        """
        own = self._registry.own.node
        try:
            await self._client.get(NODES, own)
        except ApiError as error:
            if error.status != _NOT_FOUND:
                raise
            raise KubeError(f"the cluster has no node {own}: HOSTNAME must be its name there (spec.nodeName)") from None
        await self._registry.add()

    async def _reclaim_once(self) -> bool:
        return await self._registry.reclaim(self._router.remove_peer)

    async def _tell(self) -> None:
        """Keep this node's condition up to date."""
        failures = 0
        own = self._registry.own.node
        while True:
            self._status.health(self._clock(), self._router.trouble())
            condition = self._status.due(self._clock(), self._own_node())
            wait = _HEALTH_INTERVAL_S
            if condition is not None:
                try:
                    await node_status.patch(self._client, own, condition, time.time)
                except KubeError as error:
                    failures += 1
                    wait = delay(failures, self._rng, error.retry_after if isinstance(error, ApiError) else None)
                    self._complain("setting the condition of this node", error, failures)
                else:
                    failures = 0
                    self._status.said(self._clock(), condition)
                    self._log.info("[kube] node %s: %s", own, condition.reason)
            await self._sleep(wait)

    def _own_node(self) -> Object | None:
        return self.nodes.objects.get(("", self._registry.own.node)) if self.nodes.synced else None

    async def _record(self) -> None:
        """Record in the cluster that a ring exists, as soon as there is one."""
        while not self._router.has_ring():
            await self._sleep(_HEALTH_INTERVAL_S)
        await self._insist("recording that there is a ring", self._registry.founded)

    async def _insist(self, what: str, act: Callable[[], Awaitable[_T]]) -> _T:
        """Repeat an action until API server and router accept it."""
        failures = 0
        while True:
            try:
                done = await act()
                self._refused.pop(what, None)
                return done
            except KubeError as error:
                failures += 1
                self._refused[what] = str(error)
                self._complain(what, error, failures)
                await self._sleep(
                    delay(failures, self._rng, error.retry_after if isinstance(error, ApiError) else None)
                )

    def _complain(self, what: str, error: Exception, failures: int) -> None:
        self._log.log(logging.WARNING if failures == 1 else logging.DEBUG, "[kube] %s: %s", what, error)
