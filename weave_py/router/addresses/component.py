"""Runs IP address management (IPAM), and applies the address ring to this host's bridge and packet rules."""

import asyncio
import contextlib
import json
import logging
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, summarize_address_range
from typing import NamedTuple

from linux.netlink.peer_addresses import list_peer_addresses
from mesh.base.interfaces import Gossip
from mesh.base.names import PeerName, format_peer_name, parse_peer_name
from mesh.router import Router
from weave_py.router.addresses import routes as addresses
from weave_py.router.addresses.problems import IPV6_PREFIX_CHANGED
from weave_py.router.addresses.report import list_ipam_families
from weave_py.router.agreement.gossip import compute_digest
from weave_py.router.bridge.expose import list_bridge_addresses
from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.ports.discovery import EXPOSED
from weave_py.shared.config.settings import Settings
from weave_py.shared.http.messages import HttpRoutes, Request, Response
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.interfaces import CHANNEL, Address
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.ring import Ring, TokenEntry
from weave_py.shared.ipam.service import Ipam
from weave_py.shared.ipam.wire import decode_state
from weave_py.shared.log import create_prefixed_logger
from weave_py.shared.runtime.component import Component, Detail, OpenChannel, Report, SubjectDigest
from weave_py.shared.runtime.finding import pluralize
from weave_py.shared.runtime.metrics import MetricFamily
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.flag import StoredFlag
from weave_py.shared.store.ipam import IpamJournal
from weave_py.shared.store.store import Store, StoreError

# The stored value is a JSON object with the nickname of each other owner, by peer name.
_NICKNAMES = "owner-nicknames"


class _MeshAdapter(NamedTuple):
    """The mesh, as IPAM uses it (`weave_py.shared.ipam.interfaces.Mesh`)."""

    router: Router
    knows: Callable[[PeerName], bool]
    nickname: Callable[[PeerName], str]
    names: Callable[[], Iterable[PeerName]]
    count_unresolved: Callable[[], int]

    def target_count(self) -> int:
        """Count the targets. Unresolved peers count too, so that a slow resolver does not reduce the quorum."""
        return self.router.connection_maker.count_quorum_peers() + self.count_unresolved()


class IpamComponent(Component):
    """The address allocator. Raises IpamError for an invalid range.

    `on_peer_removed` is called for a peer that has lost its last range of the ring, whichever router caused that, and
    for a peer that `weave rmpeer` names on this router. The peer may still be in the topology.
    """

    name = "ipam"
    in_overview = True

    _gossip: Gossip

    def __init__(
        self,
        settings: Settings,
        router: Router,
        store: Store,
        exposure: Exposure,
        count_unresolved: Callable[[], int],
        on_peer_removed: Callable[[PeerName], None],
        log: logging.Logger,
    ) -> None:
        assert settings.ipalloc_range is not None, "without a range there is no IPAM"
        self._ourself = format_peer_name(router.ourself)
        self._store = store
        self._left_at = store.range_left_at(str(settings.ipalloc_range))
        self._stored_nicknames = StoredFlag(store, _NICKNAMES, "{}")
        # The owners whose nicknames are stored.
        self._named_owners: frozenset[PeerName] = frozenset()
        self._exposure = exposure
        self._log = log
        self._family_config = settings.ip_families
        self._no_masq_local = settings.no_masq_local
        self._server_manages_address = settings.names is not None and settings.dns_address is None
        self._local_networks: list[IPv4Network] = []
        # The ring from which those were derived.
        self._local_ring: Ring | None = None
        self._prefix_changed = Problem(IPV6_PREFIX_CHANGED, log)
        self._has_checked_prefixes = False
        self._applied_families: Families | None = None
        # The DNS component sets these. The first gets the addresses whose leases have ended, as text.
        self.on_released: Callable[[list[str]], None] = lambda released: None
        self.on_prefix_known: Callable[[], Awaitable[None]] | None = None
        self.on_ring_dropped: Callable[[], Awaitable[None]] = lambda: exposure.set_dns_address(None)
        # Called when an exposed address was hidden because another host has it.
        self.on_address_lost: Callable[[], None] = lambda: None
        self.service = Ipam(
            router.ourself,
            router.config.nickname,
            settings.ipalloc_range,
            settings.ipalloc_default_subnet,
            settings.ipalloc_init,
            uid=router.topology.ourself.uid,
            mesh=_MeshAdapter(router, router.knows, router.nickname, router.names, count_unresolved),
            journal=IpamJournal(store, self._format_with_ipv6),
            rng=random.Random(secrets.randbits(256)),
            log=create_prefixed_logger(log, f"[allocator {self._ourself}]"),
            awaits_ring=store.lost is not None,
            reclaim=settings.ipalloc_reclaim,
            peer_removed=on_peer_removed,
            released=self.remove_names,
        )
        self.service.list_presumed = lambda: [address.ip for address in exposure.records.list_presumed()]
        exposure.families = self.families

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._gossip = open_channel(CHANNEL, self.service)

    async def restore_ring(self) -> None:
        """Load the ring and the leases; `LocalContainers` calls this. Raises JournalError, IpamError."""
        stored = json.loads(self._stored_nicknames.text).items()
        await self.service.start(self._gossip, {parse_peer_name(name): nickname for name, nickname in stored})
        if self._left_at is not None:
            self.service.expect_peers(refused_s=time.time() - self._left_at)

    async def run(self) -> None:
        await Reconciler(self.name, self._apply_ring, self._log, interval=self._choose_poll_interval).run()

    async def stop(self) -> None:
        await self.service.stop()
        if self.service.ready:
            await self._store_nicknames()

    async def _store_nicknames(self) -> None:
        """Keep the other owners' nicknames, which a router without links could not learn again."""
        self._named_owners = self.service.owners
        nicknames = {format_peer_name(name): nickname for name, nickname in sorted(self.list_owners().items())}
        nicknames.pop(self._ourself, None)
        with contextlib.suppress(StoreError):
            await self._stored_nicknames.write(json.dumps(nicknames))

    def list_failures(self) -> list[str]:
        error = self.service.commit_error
        return [f"no addresses are available yet: {error}"] if error and not self.service.ready else []

    def on_peer_gone(self, name: PeerName) -> None:
        self.service.peer_gone(name)

    def add_routes(self, routes: HttpRoutes) -> None:
        tracker = "no-masq-local" if self._no_masq_local else ""
        addresses.add_routes(routes, self.service, tracker, self._rejoin_ring, self._list_host_addresses)
        routes.add("GET", "/ipinfo/families", self._show_families)

    def _list_host_addresses(self) -> list[Address]:
        return [cidr.ip for cidr in self._exposure.list_addresses()]

    async def _show_families(self, request: Request) -> Response:
        """Show the address families.

        The command line derives IPv6 addresses from them, so that allocations by HTTP still get one IPv4 address.
        """
        return Response(f"{self.families()}\n")

    def families(self) -> Families:
        """The address families of containers, with the IPv6 prefix, which may depend on the ring."""
        return self._family_config.resolve_families(self.service.universe, self.service.seeds)

    def get_ring(self) -> Ring:
        return self.service.ring

    def list_owners(self) -> dict[PeerName, str]:
        """Return the nickname of each peer that owns a part of the ring, reachable or not."""
        return {name: self.service.nickname(name) for name in self.service.owners}

    def remove_names(self, released: Iterable[Address]) -> None:
        """Have the DNS records of these addresses removed."""
        self.on_released(self._format_with_ipv6(released))

    def _format_with_ipv6(self, ring_addresses: Iterable[Address]) -> list[str]:
        return self.families().format_with_ipv6(ring_addresses)

    async def _rejoin_ring(self) -> None:
        """Drop our ring and wait for the other peers' ring. Raises IpamError if containers use its addresses.

        The bridge's DNS address is freed. DNS is served there again once there is a ring.
        """
        host_leases = {cidr.addr for cidr in self.service.lookup(EXPOSED, self.service.universe)}
        await self.service.rejoin(EXPOSED if host_leases <= {self._exposure.dns_lease} else None)
        if self._exposure.dns_address is not None:
            await self.on_ring_dropped()

    # --- effects of the ring on this host ---

    def _choose_poll_interval(self) -> float:
        waiting = not self.service.ready or self._store.lost is not None
        return TIMING.ring_poll_waiting if waiting or self._no_masq_local else TIMING.ring_poll

    async def _apply_ring(self) -> None:
        # During `weave reset`, our addresses would seem to be another host's.
        if not self.service.ready or self.service.has_left:
            return
        if self._store.lost is not None and not self.service.report()["PendingClaims"]:
            await asyncio.to_thread(self._store.clear_lost)
            self._log.info("The address ring is known again, and the holders of addresses on this host")
        if self.service.owners != self._named_owners:
            await self._store_nicknames()
        await self._remove_foreign_addresses()
        if not self._server_manages_address:
            await self._yield_dns_address()
        await self._exposure.sync_ipv6()
        if self._no_masq_local:
            await self._update_local_networks()
        if not self._has_checked_prefixes or self._prefix_changed.is_set:
            await self._check_container_prefixes()
        if self.on_prefix_known is not None and (families := self.families()) != self._applied_families:
            await self.on_prefix_known()
            self._applied_families = families
        if self._left_at is not None:
            await asyncio.to_thread(self._store.clear_left_range)
            self._left_at = None

    async def _check_container_prefixes(self) -> None:
        """Report the containers that got their IPv6 address from a router with another prefix. Raises OSError."""
        families, universe = self.families(), self.service.universe
        outdated = []
        for container in await asyncio.to_thread(list_peer_addresses, self._exposure.bridge):
            cidrs = [address.cidr for address in container if address.on_bridge]
            outdated += [str(cidr.ip) for cidr in cidrs if families.has_other_prefix(cidr, universe)][:1]
        self._has_checked_prefixes = True
        if outdated:
            self._prefix_changed.set(
                containers=pluralize(len(outdated), "container"),
                example=min(outdated),
                setting="no IPv6 prefix" if families.prefix is None else f"the prefix {families.prefix}",
            )
        else:
            self._prefix_changed.clear()

    async def _remove_foreign_addresses(self) -> None:
        """Hide the addresses from before this start that another host has got meanwhile."""
        exposure = self._exposure
        while address := next(filter(self._is_foreign, exposure.carried_over), None):
            if await self._is_reserved_here(address.ip):
                exposure.carried_over.pop(address, None)
                continue
            await exposure.hide(str(address))
            self.remove_names([address.ip])
            text = "Took %s from bridge %s: it existed before this router, and belongs to another host"
            self._log.warning(f"{text}; 'weave expose' gives this host another address", address, exposure.bridge)
            if not exposure.is_own(address.ip) and self.service.is_claimed(EXPOSED, address.ip):
                await self.service.free(EXPOSED, address.ip)
            self.on_address_lost()

    async def _yield_dns_address(self) -> None:
        """Remove the DNS address of an earlier start if another host has got it meanwhile."""
        ipam, ip = self.service, self._exposure.dns_lease
        if ip is None or not ipam.ring or not ipam.universe.contains(ip):
            return
        is_refused = not ipam.is_claimed(EXPOSED, ip) and format_peer_name(ipam.ring.owner(int(ip))) != self._ourself
        if is_refused or ipam.is_duplicate(ip):
            await self._exposure.set_dns_address(None)
            self._log.warning("Took %s from bridge %s: it belongs to another host", ip, self._exposure.bridge)
            if ipam.is_claimed(EXPOSED, ip):
                await ipam.free(EXPOSED, ip)

    async def _is_reserved_here(self, ip: IPv4Address) -> bool:
        """Whether a client of the API has leased an address on this host, and no container has it. Raises OSError."""
        if self.service.find_holder(ip) in (None, EXPOSED):
            return False
        containers = await asyncio.to_thread(list_peer_addresses, self._exposure.bridge)
        return not any(found.on_bridge and found.cidr.ip == ip for container in containers for found in container)

    def _is_foreign(self, address: IPv4Interface) -> bool:
        ipam, ip = self.service, address.ip
        if not ipam.ring or not ipam.universe.contains(ip):
            return False
        if ipam.is_claimed(EXPOSED, ip):
            # A duplicate that never left the bridge may be the gateway of running containers, so the operator decides.
            return self._exposure.carried_over[address] and ipam.is_duplicate(ip)
        if ipam.is_free(int(ip)) and address in self._exposure.records.list_presumed():
            # Its lease has ended because it had left. If it is back, the next scan claims it.
            return address not in list_bridge_addresses(self._exposure.bridge)
        # A client of the API may expose an address of our ranges under any holder.
        return (
            address in self._exposure.records.inherited or format_peer_name(ipam.ring.owner(int(ip))) != self._ourself
        )

    async def _update_local_networks(self) -> None:
        if (ring := self.service.latest_ring) is self._local_ring:
            return
        networks: list[IPv4Network] = []
        for span in ring.ranges_of(parse_peer_name(self._ourself)):
            networks += summarize_address_range(IPv4Address(span.start), IPv4Address(span.end - 1))
        if networks != self._local_networks:
            await self._exposure.set_local_networks(networks)
        self._local_ring, self._local_networks = ring, networks

    # --- status ---

    def report(self, detail: Detail) -> Report:
        prefix, order = self.families().prefix, self.families().order
        return {"IPAM": {**self.service.report(), "Range6": str(prefix or ""), "Families": list(order)}}

    def metrics(self) -> Iterable[MetricFamily]:
        return list_ipam_families(self.service.metrics(), str(self.families().prefix or ""))

    def digests(self) -> dict[str, SubjectDigest]:
        digests, current = {"ring": compute_ring_digest(self.service.latest_ring)}, self.families()
        if current.prefix is not None or not self._family_config:
            # The order is sorted, since hosts may prefer different families.
            digests["prefix"] = compute_digest(
                [] if current.prefix is None else [f"{current.prefix} {sorted(current.order)}"]
            )
        return digests

    def digest_gossip(self, message: bytes) -> SubjectDigest | None:
        """Return the digest of the ring in a neighbour's gossip."""
        return digest_gossiped_ring(message, self.service.universe)


# --- the ring's digest for `weave status agree`; docs/protocol/extensions.md, "Digests" ---


@lru_cache(maxsize=2)
def compute_ring_digest(ring: Ring) -> SubjectDigest:
    """Hash the start, size and owner of each range.

    Versions are omitted: they change with every allocation, and lag.
    """
    return _digest_ranges(Ring(ring.universe, tuple(TokenEntry(entry.token, entry.peer) for entry in ring.entries)))


@lru_cache(maxsize=1)
def _digest_ranges(ring: Ring) -> SubjectDigest:
    address = ring.universe.address
    ranges = [f"{address(span.start)} {span.size} {format_peer_name(entry.peer)}" for entry, span in ring.iter_ranges()]
    return SubjectDigest(compute_digest([*ranges, str(ring.universe)]).value, len(ranges))


def digest_gossiped_ring(message: bytes, universe: Subnet) -> SubjectDigest | None:
    """The digest of a neighbour's ring, or None if it has none. The message has been merged already, so it is valid."""
    copy = decode_state(message).ring
    return None if copy is None or copy.bounds != universe.range else compute_ring_digest(copy.to_ring(universe))
