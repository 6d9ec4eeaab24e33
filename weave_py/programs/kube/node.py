"""Connects this node's router with its cluster: finds peers at the start, and follows the nodes while it runs.

At the start it determines whether the stored state is valid, who the other nodes are, and their number. A node with a
ring makes one short attempt, since its ranges may have been taken over; if that fails, it starts with its stored peers
and `Membership` queries the API server in the background. A node without a ring waits, since it would create a second
ring.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from linux.netlink.links import own_addresses
from mesh.base.names import InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from weave_py.daemon.components.exposure import ExposeError
from weave_py.host.containers.discovery import EXPOSED
from weave_py.ipam.interfaces import IpamError
from weave_py.kube.backoff import delay
from weave_py.kube.client import Client
from weave_py.kube.config import Config
from weave_py.kube.errors import KubeError
from weave_py.kube.membership import Membership
from weave_py.kube.peers import is_heard, name_of, peer_addresses, trim_node
from weave_py.kube.reclaim import Registry
from weave_py.kube.registry import Listed
from weave_py.kube.resource import NODES, Object
from weave_py.programs.kube.environment import KubeEnvironment
from weave_py.programs.kube.names import follow_pods
from weave_py.store.store import Store

if TYPE_CHECKING:
    from weave_py.daemon.daemon import Daemon

_RETRY_S = 5.0
# Seconds for the API server at the start: for one attempt with a ring, and for all attempts without.
_API_LIMIT_WITH_RING_S, _API_LIMIT_S = 2.0, 120.0
# Set once the cluster listed our peer. If it is missing from the list after that, another node removed it.
_FLAG, _LISTED = "peer-reclaim", "ok"


class Node:
    """This node with the peer `name`. `config`: the API server, or None if it is not needed."""

    def __init__(self, told: KubeEnvironment, config: Config | None, name: PeerName, log: logging.Logger) -> None:
        self._told = told
        self._config = config
        self._own = Listed(format_peer_name(name), told.node)
        self._log = log
        self._rng = Random()
        # Why the API server could not be used; empty if unknown.
        self._refusal = ""

    # --- at the start ---

    async def join(self, store: Store) -> tuple[list[str], int]:
        """The addresses to dial, and the number of nodes for the first ring. Raises KubeError, StoreError."""
        # Use the cluster's peers, not those of the last run.
        store.set_running(False)
        here = await asyncio.to_thread(own_addresses)
        if self._config is None:
            given = list(self._told.peers or ())
            return given, len(set(given) - here) + 1
        self._refusal = "it does not answer"
        async with Client(self._config) as api:
            query = partial(self._query_cluster, Registry(api, self._own, log=self._log), api, store, here)
            if store.ring() is not None:
                try:
                    return await asyncio.wait_for(query(), _API_LIMIT_WITH_RING_S)
                except (TimeoutError, KubeError) as error:
                    self._refusal = str(error) or self._refusal
            # The attempt may have discarded the ring.
            if store.ring() is None:
                return await self._retry_query(query)
        known = self._told.peers if self._told.peers is not None else store.direct_peers()
        text = "The API server cannot be used (%s): continuing with the stored peers: %s"
        self._log.error(text, self._refusal, " ".join(known))
        return list(known), 1

    async def _retry_query(self, query: Callable[[], Awaitable[tuple[list[str], int]]]) -> tuple[list[str], int]:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_API_LIMIT_S):
                for failures in itertools.count(1):
                    try:
                        return await query()
                    except KubeError as error:
                        self._refusal = str(error)
                        if failures == 1:
                            self._log.error("Failed to get peers: %s; trying again", error)
                    await asyncio.sleep(delay(failures, self._rng))
        raise KubeError(f"Failed to get peers: {self._refusal}")

    async def _query_cluster(
        self, registry: Registry, api: Client, store: Store, here: frozenset[str]
    ) -> tuple[list[str], int]:
        if store.ring() is not None and store.flag(_FLAG) == _LISTED and await registry.lacks_us():
            self._forget(store)
        nodes = [trim_node(node) for node in await api.list_all(NODES)]
        peers = self._told.peers
        if peers is None:
            peers = tuple(peer_addresses(nodes, self._told.node, here))
        count = await registry.consensus(nodes) if store.ring() is None else len(peers) + 1
        if any(name_of(node) == self._told.node for node in nodes):
            store.set_flag(_FLAG, _LISTED)
        return list(peers), count

    def _forget(self, store: Store) -> None:
        """Another node took over our ranges while we were away, so forget ring and addresses."""
        copy = store.forget_addresses("removed")
        self._log.warning("Peer not in list; removing persisted data; a copy of the state is %s", copy)

    # --- while the router runs ---

    async def follow(self, daemon: "Daemon") -> None:
        """Follow the cluster until cancelled; errors do not end it."""
        steps = [self._expose]
        if self._config is not None:
            steps.append(self._be_member)
            if self._told.names:
                steps.append(self._name_pods)
        await asyncio.gather(*(self._go_on(step, daemon) for step in steps))

    async def _go_on(self, step: Callable[["Daemon"], Awaitable[None]], daemon: "Daemon") -> None:
        while True:
            try:
                await step(daemon)
                return
            except Exception:
                self._log.exception("unexpected error beside the router; trying again")
            await asyncio.sleep(_RETRY_S)

    async def _be_member(self, daemon: "Daemon") -> None:
        assert self._config is not None, "asked only with an API server"
        async with Client(self._config) as api:
            router = MemberRouter(daemon, self._log)
            registry = Registry(api, self._own, reachable=router.reachable, log=self._log)
            here = await asyncio.to_thread(own_addresses)
            member = Membership(api, registry, router, here, follow_nodes=self._told.peers is None, log=self._log)
            router.others = lambda: [node for node in member.nodes.objects.values() if _other(node, self._told.node)]
            daemon.cluster_trouble = lambda: member.trouble
            await member.run()

    async def _name_pods(self, daemon: "Daemon") -> None:
        assert self._config is not None, "asked only with an API server"
        service, ipam = daemon.parts.services.names, daemon.parts.services.ipam
        assert service is not None and ipam is not None, "the environment asks for both"
        await follow_pods(self._config, self._told.node, service, str(ipam.universe), self._log)

    async def _expose(self, daemon: "Daemon") -> None:
        """Give this host an address in the overlay, the gateway of its pods, as soon as there is a ring."""
        ipam = daemon.parts.services.ipam
        assert ipam is not None, "IPALLOC_RANGE has a default"
        while True:
            try:
                for wish in self._told.expose:
                    if wish.address is not None:
                        cidr = ipam.cidr(str(wish.address))
                        await ipam.claim(EXPOSED, cidr, no_error_on_unknown=True)
                    else:
                        cidr = await ipam.allocate(EXPOSED, ipam.subnet(wish.subnet) if wish.subnet else None)
                    await daemon.exposure.expose(str(cidr), masquerade=True)
                    self._log.info("This host is %s in the overlay", cidr)
                return
            except (IpamError, ExposeError) as error:
                self._log.error("unable to expose this host: %s; trying again", error)
            await asyncio.sleep(_RETRY_S)


class MemberRouter:
    """The router as `weave_py.kube.membership` uses it. `others`: whether other nodes are alive."""

    def __init__(self, daemon: "Daemon", log: logging.Logger) -> None:
        self._daemon = daemon
        self._log = log
        self.others: Callable[[], Sequence[Object]] = lambda: ()

    async def connect(self, addresses: Sequence[str], replace: bool) -> None:
        for line in await self._daemon.connect(list(addresses), replace):
            self._log.error("%s", line)

    async def remove_peer(self, peer: str) -> None:
        ipam = self._daemon.parts.services.ipam
        if ipam is None or not ipam.ready:
            # Without a ring the router would take over nothing, but the peer would be removed from the list.
            raise KubeError("there is no ring yet")
        try:
            count = await ipam.take_over(peer)
        except IpamError as error:
            raise KubeError(str(error)) from error
        self._log.info("[kube] %d IPs taken over from %s", count, peer)

    def trouble(self) -> str:
        """Why pods have no connectivity. Without other nodes a lone router is no problem."""
        if not self.has_ring() or self.others():
            return self._daemon.ready.obstacle()
        return ""

    def has_ring(self) -> bool:
        ipam = self._daemon.parts.services.ipam
        return ipam is not None and ipam.ready

    def reachable(self, peer: str) -> bool:
        """Whether a peer with this name is in the mesh."""
        try:
            return self._daemon.parts.service.router.knows(parse_peer_name(peer))
        except InvalidPeerNameError:
            return False


def _other(node: Object, own: str) -> bool:
    return name_of(node) != own and is_heard(node)
