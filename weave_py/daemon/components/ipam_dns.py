"""Runs address allocation and the name service, and updates both when containers of this host end.

Stored state is read before the mesh starts, so that peers never receive less than before. Unless an address is given,
names are served on Docker's bridge, or else on ours. Our bridge's address comes from the ring, once there is one: a
lone router must not create a ring before the operator wants it.

A name never outlives its address. Every lease ends in a commit of address allocation, whatever caused it. That commit
deletes the stored names of the address, and `_remove_names` removes them from the mesh before the address can get a new
holder. The scan of containers removes names earlier than that, and those of addresses without a lease.
"""

import asyncio
import functools
import logging
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_interface, summarize_address_range
from typing import TYPE_CHECKING, Any, NamedTuple

from linux.errors import HostError
from mesh.base.names import PeerName, format_peer_name
from mesh.base.scheduler import until_beat
from mesh.tcp import MeshService
from weave_py.config.settings import Settings
from weave_py.daemon.components.dns_clients import mesh_hosts, neighbourhood
from weave_py.daemon.components.exposure import ExposeError, Exposure
from weave_py.daemon.components.stale_state import find_stale_leases, find_stale_names
from weave_py.daemon.takeover import CONNECTIONS_FIRST_S, differences
from weave_py.host.containers.discovery import EXPOSED, Attached, disable_hairpin, identifiers, scan, unseen
from weave_py.ipam.inet6 import Families, ring_cidrs, ring_number
from weave_py.ipam.interfaces import Address, Cidr, IpamError, JournalError
from weave_py.ipam.service import CHANNEL, Ipam
from weave_py.log import prefixed
from weave_py.status.agreement import Digest, digest, neighbour_ring, ring_digest
from weave_py.store.ipam import IpamJournal
from weave_py.store.store import Store, StoreError

if TYPE_CHECKING:
    from dns.service import NameFigures, NameService

# Seconds between two checks of the containers on the bridge, and of whether there is a ring.
_SCAN_INTERVAL_S = 10.0
# Between two looks at the ring: while something waits for it, and later.
_RING_POLL_S, _RING_SETTLED_S = 0.5, 2.0
_DNS_PORT = 53
_ANYWHERE = "0.0.0.0"


class ServiceError(Exception):
    """A service cannot start; the text is one line for people."""


class _Mesh(NamedTuple):
    """The mesh, as address allocation uses it (`weave_py.ipam.interfaces.Mesh`)."""

    service: MeshService
    given: Callable[[], int]

    def knows(self, name: PeerName) -> bool:
        return self.service.router.knows(name)

    def nickname(self, name: PeerName) -> str:
        return self.service.topology.nickname(name)

    def names(self) -> Iterable[PeerName]:
        return self.service.topology.names()

    def target_count(self) -> int:
        """Includes unresolved peers, so that a slow resolver does not reduce the quorum."""
        return self.service.router.maker.tried_direct_peers() + self.given()


class Services:
    """Address allocation (`ipam`) and the name service (`names`); None if switched off.

    `peer_removed` may be replaced. It is called for a peer that has lost its last range of the ring, whichever router
    caused that, and for a peer that `weave rmpeer` names on this router. The peer may still be in the topology.
    """

    def __init__(
        self,
        settings: Settings,
        store: Store,
        exposure: Exposure,
        mesh: MeshService,
        name: PeerName,
        *,
        uid: int,
        unresolved: Callable[[], int],
        log: logging.Logger,
    ) -> None:
        self._settings = settings
        self._store = store
        self._exposure = exposure
        self._mesh = mesh
        self._name = name
        self._log = log
        self.peer_removed: Callable[[PeerName], None] = lambda name: None
        # The containers on the bridge at the last scan, and others whose names must end with them.
        self._seen: set[str] = set()
        self._watched: set[str] = set()
        self._local: tuple[IPv4Network, ...] = ()
        # Names are served at a fixed address, or else on Docker's bridge and on ours, as far as these have addresses.
        self._fixed_dns_address = settings.dns_address
        self._bridge_dns_address: tuple[str, int] | None = None
        self._dns_addresses: list[tuple[str, int]] = []
        self._dns_lock = asyncio.Lock()
        rng = random.Random(secrets.randbits(256))
        self.ipam: Ipam | None = None
        if settings.ipalloc_range is not None:
            self.ipam = Ipam(
                name,
                settings.nickname,
                settings.ipalloc_range,
                settings.ipalloc_default_subnet,
                settings.ipalloc_init,
                uid=uid,
                mesh=_Mesh(mesh, unresolved),
                journal=IpamJournal(store, self._with_derived),
                rng=rng,
                log=prefixed(log, f"[allocator {format_peer_name(name)}]"),
                lost=store.lost is not None,
                reclaim=settings.ipalloc_reclaim,
                peer_removed=self.report_removal,
                released=self._remove_names,
            )
            exposure.families = self.families
        self.names: NameService | None = None
        self._dns_tasks: list[Callable[[], Awaitable[None]]] = []
        if settings.names is not None:
            # Imported late: without the name service the router starts faster.
            from dns import service as name_service
            from weave_py.daemon.components.dns_networks import ContainerNetworks

            names_log = prefixed(log, f"[nameserver {format_peer_name(name)}]")
            # On another port the clients are resolvers, such as CoreDNS, which share their answers with others.
            direct = settings.dns_address is None or settings.dns_address[1] == _DNS_PORT
            networks = ContainerNetworks(settings.bridge, names_log) if direct else None
            self.names = name_service.NameService(
                name,
                settings.names,
                known=mesh.router.knows,
                clock=time.time,
                rng=rng,
                journal=store,
                log=names_log,
                networks=networks,
                look=lambda: neighbourhood(settings.bridge, settings.ipalloc_range, mesh_hosts(mesh.topology)),
            )
            if networks is not None:
                self._dns_tasks.append(networks.run)
            if settings.docker is not None:
                from weave_py.daemon.components.dns_internal import InternalNetworks

                where = settings.bridge, settings.proc_path, settings.docker.engine
                self._dns_tasks.append(InternalNetworks(self.names, *where, names_log).run)

    # --- start and stop ---

    async def load(self) -> None:
        """Load the stored state, correct it by the containers on the bridge, join the gossip. Raises ServiceError."""
        try:
            # Names come first, since the first commit of addresses may remove some.
            if self.names is not None:
                self.names.attach(self._mesh.channel)
                await self.names.start(None)
            if self.ipam is not None:
                await self.ipam.start(self._mesh.channel(CHANNEL, self.ipam))
            if self.ipam is not None or self.names is not None:
                await self._adopt_containers()
        except (JournalError, IpamError) as error:
            raise ServiceError(str(error)) from error

    async def start(self) -> None:
        """Serve names, after `load` and the start of the exposure, before that of the mesh. Raises ServiceError."""
        if self.names is None:
            return
        if self._fixed_dns_address is None and self.ipam is None and not self._exposure.docker_address():
            self._fixed_dns_address = _ANYWHERE, _DNS_PORT
        try:
            await self._update_dns_sockets()
        except ServiceError:
            # Another server on Docker's bridge must not stop the router; `_follow_docker_bridge` logs it and retries.
            if self._fixed_dns_address is not None:
                raise

    async def stop(self) -> None:
        """Answer all waiting requests and store all changes."""
        if self.names is not None:
            await self.names.stop()
        if self.ipam is not None:
            await self.ipam.stop()

    async def follow(self) -> None:
        """Follow the containers of this host until cancelled; errors do not end it."""
        await asyncio.gather(*(self._repeat(step, pause) for step, pause in self._steps()))

    def _steps(self) -> list[tuple[Callable[[], Any], Callable[[], float]]]:
        """Each with the interval in seconds until the next time."""
        steps: list[tuple[Callable[[], Any], Callable[[], float]]] = [(self._look, lambda: _SCAN_INTERVAL_S)]
        # These run until cancelled, and start again after an error.
        steps += [(task, lambda: _SCAN_INTERVAL_S) for task in self._dns_tasks]
        if self.ipam is not None:
            steps.append((self._watch_ring, self._ring_pause))
        if self.names is not None and self._settings.docker_bridge and self._fixed_dns_address is None:
            steps.append((self._follow_docker_bridge, lambda: _SCAN_INTERVAL_S))
        return steps

    def _ring_pause(self) -> float:
        waits = (
            self.ipam is None
            or not self.ipam.ready
            or self._store.lost is not None
            or self._exposure.found
            or self._settings.no_masq_local
            or self._needs_bridge_dns_address()
        )
        return _RING_POLL_S if waits else _RING_SETTLED_S

    async def _repeat(self, step: Callable[[], Any], pause: Callable[[], float]) -> None:
        said = ""
        if step == self._look:
            await asyncio.sleep(CONNECTIONS_FIRST_S)
        while True:
            try:
                await step()
                said = ""
            except (HostError, StoreError, ExposeError, IpamError, ServiceError, OSError) as error:
                if str(error) != said:
                    self._log.error("%s; trying again", error)
                said = str(error)
            except Exception:
                self._log.exception("unexpected error while checking addresses and names")
            await asyncio.sleep(until_beat(pause(), time.time()))

    def peer_gone(self, name: PeerName) -> None:
        """The mesh removed a peer."""
        if self.ipam is not None:
            self.ipam.peer_gone(name)
        if self.names is not None:
            self.names.peer_gone(name)

    def report_removal(self, name: PeerName) -> None:
        """Call the current `peer_removed`."""
        self.peer_removed(name)

    def ring_owners(self) -> frozenset[PeerName] | None:
        """The peers that own a part of the ring, reachable or not; None without a ring."""
        return None if self.ipam is None else self.ipam.owners or None

    def owner_nicknames(self) -> dict[PeerName, str]:
        """The owners in the ring with their nicknames."""
        return {} if self.ipam is None else {name: self.ipam.nickname(name) for name in self.ipam.owners}

    def families(self) -> Families:
        """The address families of containers, with the IPv6 prefix."""
        ipam, wish = self.ipam, self._settings.ip_families
        return Families() if ipam is None else wish.over(ipam.universe, ipam.seeds)

    # --- containers of this host ---

    def _with_derived(self, addresses: Iterable[Address]) -> list[str]:
        """Addresses of the ring as text, with their IPv6 addresses."""
        families, texts = self.families(), list(map(str, addresses))
        derived = (families.derived(ip_interface(text)) for text in texts)
        return texts + [str(each.ip) for each in derived if each is not None]

    def _remove_names(self, addresses: Iterable[Address]) -> None:
        if self.names is not None:
            self.names.release_addresses(self._with_derived(addresses))

    async def _adopt_containers(self) -> None:
        """Make leases and names match the containers on the bridge, before any peer or client sees them."""
        bridge, proc, ipam, names = self._settings.bridge, self._settings.proc_path, self.ipam, self.names
        owned = {} if ipam is None else dict(ipam.owned())
        rows = [] if names is None else names.own_names()
        # Most starts find no mismatch and need not read every process.
        namespaces = functools.cache(lambda: identifiers(proc))

        def identifiers_at(path: str) -> set[str]:
            return namespaces().get(path, set())

        def compare() -> tuple[list[Attached], bool, list[tuple[str, Address]], list[tuple[str, str, str]]]:
            found = scan(bridge, proc)
            leases = [] if ipam is None else find_stale_leases(owned, found, ipam.universe, identifiers_at)
            complete = bool(rows) and not unseen(bridge, found)
            return found, complete, leases, find_stale_names(rows, owned, found, identifiers_at)

        try:
            found, complete, stale_leases, stale_names = await asyncio.to_thread(compare)
        except HostError as error:
            self._log.error("%s; the addresses of containers on this host are not claimed", error)
            return
        self._seen = {one.ident for one in found if one.ident != EXPOSED}
        for ident, address in stale_leases:
            self._log.warning("%s no longer holds %s: the stored state is older than the bridge", ident, address)
        if ipam is not None:
            self._claim_found(ipam, found, stale_leases)
        if names is not None:
            # These names must not wait for a commit, which fails on a full disk.
            self._remove_names(address for _, address in stale_leases)
            for hostname, container, text in stale_names:
                names.delete(hostname=hostname, container=container, address=text)
            if complete:
                names.reconcile(self._seen, _texts(_addresses(found)))

    def _claim_found(self, ipam: Ipam, found: Sequence[Attached], stale: Sequence[tuple[str, Address]]) -> None:
        """Claim the addresses that containers of this host have already, whatever is stored."""
        if self._store.imported is not None:
            for line in differences(self._store.owned(), found):
                self._log.warning("Taken over: %s", line)
        claims = [
            (one.ident, Cidr.parse(text), one.ident != EXPOSED)
            for one in found
            for text in ring_cidrs(one.cidrs, ipam.universe)
        ]
        if claims:
            self._log.info("Claiming %d addresses that are in use on this host", len(claims))
        ipam.pre_claim(claims, stale)

    async def _look(self) -> None:
        """Free the addresses and remove the names of containers that are gone; adapt ports to nested bridges."""
        bridge, proc, names = self._settings.bridge, self._settings.proc_path, self.names
        if names is not None:
            self._watched |= names.watched
            names.watched.clear()
        found = await asyncio.to_thread(scan, bridge, proc)
        await asyncio.to_thread(disable_hairpin, found)
        # If a port's namespace is not visible, its container may be any, so none counts as gone.
        if await asyncio.to_thread(unseen, bridge, found):
            return
        live = _addresses(found)
        if self.ipam is not None:
            self.ipam.reconcile(live)
        containers = {ident for ident in live if ident != EXPOSED}
        if names is not None:
            gone = (self._seen - containers) | await self._find_ended(names, live)
            # A container that registered a name during this scan may be newer than the scan.
            for ident in gone - names.watched:
                names.container_died(ident)
            names.reconcile(containers, _texts(live))
        self._seen = containers

    async def _find_ended(self, names: "NameService", live: Mapping[str, list[Address]]) -> set[str]:
        """The watched containers that no longer exist. One that is not on the bridge may still run."""
        self._watched -= live.keys()
        if self._watched:
            self._watched &= {container for _, container, _ in names.own_names()}
        if not self._watched:
            return set()
        existing = set().union(*(await asyncio.to_thread(identifiers, self._settings.proc_path)).values())
        # A holder whose address is in use exists, even under an identifier that no scan returns.
        in_use, owned = _texts(live), {} if self.ipam is None else self.ipam.owned()
        existing.update(ident for ident, held in owned.items() if any(str(c.addr) in in_use for c in held.cidrs))
        return self._watched - existing

    # --- effects of the ring ---

    async def rejoin(self) -> None:
        """Drop our ring and wait for that of other peers. Raises IpamError if containers use its addresses.

        The address on which names are served is freed. Names are served again once there is a ring.
        """
        ipam = self.ipam
        assert ipam is not None, "asked only where addresses are allocated"
        exposure = self._exposure.report()
        exposed = {row["Address"] for row in exposure["Addresses"]}
        served = exposure["NamesAddress"]
        spared = {str(cidr) for cidr in ipam.lookup(EXPOSED, ipam.universe)} <= {served} - exposed
        await ipam.rejoin(EXPOSED if spared else None)
        if served and self._fixed_dns_address is None and self.names is not None:
            self._bridge_dns_address = None
            try:
                await self._exposure.withdraw_names()
                await self._update_dns_sockets()
            except (ExposeError, ServiceError) as error:
                # The next address for names replaces it.
                self._log.error("%s", error)

    async def _watch_ring(self) -> None:
        ipam = self.ipam
        if ipam is None or not ipam.ready:
            return
        if self._store.lost is not None and not ipam.report()["PendingClaims"]:
            self._store.clear_lost()
            self._log.info("The address ring is known again, and the holders of addresses on this host")
        if self._exposure.found:
            await self._leave_foreign(ipam)
        await self._exposure.follow_families()
        if self._needs_bridge_dns_address():
            await self._serve_names(ipam)
        if self._settings.no_masq_local:
            await self._follow_ranges(ipam.report())

    async def _leave_foreign(self, ipam: Ipam) -> None:
        """Remove addresses from the bridge that existed before this router and that the ring gives to other peers."""
        pending = {claim["CIDR"]["Addr"] for claim in ipam.report()["PendingClaims"] or ()}
        held = {cidr.addr for cidr in ipam.lookup(EXPOSED, ipam.universe)}
        for address in self._exposure.found:
            if ipam.universe.holds(address.ip) and address.ip not in held and str(address.ip) not in pending:
                await self._exposure.leave(address)
                self._log.warning(
                    "Took %s from bridge %s: it existed before this router, and belongs to another host",
                    *(address, self._settings.bridge),
                )

    def _needs_bridge_dns_address(self) -> bool:
        """Whether to begin serving names on our bridge: nothing else serves them, or containers know that address."""
        if self.names is None or self._fixed_dns_address is not None:
            return False
        return self.names.address is None or (self._bridge_dns_address is None and self._exposure.has_names_address())

    async def _serve_names(self, ipam: Ipam) -> None:
        cidrs = ipam.lookup(EXPOSED)
        cidr = cidrs[0] if cidrs else await ipam.allocate(EXPOSED)
        await self._exposure.serve_names(str(cidr))
        # Containers without IPv4 ask by IPv6.
        asked = min(self.families().interfaces(ip_interface(str(cidr))), key=lambda each: each.version)
        self._bridge_dns_address = str(asked.ip), _DNS_PORT
        await self._update_dns_sockets()

    async def _follow_docker_bridge(self) -> None:
        """Serve names on Docker's bridge whenever it has an address, until cancelled. Raises ServiceError."""
        while True:
            self._exposure.docker_changed.clear()
            await self._update_dns_sockets()
            await self._exposure.docker_changed.wait()

    async def _update_dns_sockets(self) -> None:
        """Listen at the current addresses. Docker's comes first, since all containers reach it. Raises ServiceError."""
        names = self.names
        assert names is not None, "called only if names are served"
        async with self._dns_lock:
            docker = self._exposure.docker_address()
            found = [(docker, _DNS_PORT) if docker else None, self._bridge_dns_address]
            wanted = [self._fixed_dns_address] if self._fixed_dns_address else [each for each in found if each]
            try:
                await names.listen(*wanted)
            except OSError as error:
                raise ServiceError(names.problem) from error
            for address in wanted:
                if address not in self._dns_addresses:
                    self._log.info("Listening for DNS queries on %s:%d", *address)
            self._dns_addresses = wanted

    async def _follow_ranges(self, document: Mapping[str, Any]) -> None:
        networks: list[IPv4Network] = []
        for entry in document["Entries"] or ():
            if entry["Peer"] == format_peer_name(self._name) and entry["Size"]:
                first = IPv4Address(entry["Token"])
                networks += summarize_address_range(first, first + entry["Size"] - 1)
        if tuple(networks) != self._local:
            await self._exposure.local(networks)
            self._local = tuple(networks)

    # --- for status ---

    def report(self, *, names: bool) -> dict[str, Any]:
        """The report's objects IPAM and DNS, if the services run; the list of `names` only if wanted."""
        document: dict[str, Any] = {}
        if self.ipam is not None:
            families = self.families()
            six = {"Range6": str(families.prefix or ""), "Families": list(families.order)}
            document["IPAM"] = {**self.ipam.report(), **six}
        if self.names is not None:
            document["DNS"] = self.names.report(entries=names)
        return document

    def figures(self) -> "tuple[dict[str, float] | None, NameFigures | None]":
        """Metrics of addresses and names."""
        addresses = None if self.ipam is None else self.ipam.metrics()
        return addresses, None if self.names is None else self.names.metrics()

    def holding(self) -> dict[str, Digest]:
        """Digests of ring and names, to compare with those of peers."""
        holding = {}
        if self.ipam is not None:
            holding["ring"] = ring_digest(self.ipam.report())
            families = self.families()
            if families.prefix is not None or not self._settings.ip_families:
                # Sorted, since hosts may prefer different families.
                both = f"{families.prefix} {sorted(families.order)}"
                holding["prefix"] = digest([] if families.prefix is None else [both])
        if self.names is not None:
            holding["names"] = Digest(*self.names.digest())
        return holding

    def neighbour_ring(self, message: bytes) -> Digest | None:
        """The digest of a neighbour's ring, from its gossip."""
        universe = self._settings.ipalloc_range
        return None if universe is None else neighbour_ring(message, universe)


def _addresses(found: Iterable[Attached]) -> dict[str, list[Address]]:
    live: dict[str, list[Address]] = {}
    for one in found:
        held = [ip_interface(text).ip for text in one.cidrs]
        # A container may have an address of the ring by its IPv6 address alone.
        held += [ring_number(address) for address in held if isinstance(address, IPv6Address)]
        live.setdefault(one.ident, []).extend(held)
    return live


def _texts(live: Mapping[str, list[Address]]) -> set[str]:
    return {str(address) for held in live.values() for address in held}
