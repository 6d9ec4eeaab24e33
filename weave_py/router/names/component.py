"""Runs the DNS server, and chooses the addresses on which it listens.

Unless an address is configured, it listens on Docker's bridge, or else on ours. Our bridge's address is leased from the
ring only once a ring exists, because a lone router must not create one before the operator wants it.
Where Docker's bridge is expected, it is leased only once a client asks for it: the router starts before the engine,
and would take the `--ip` of a container that is not running yet.

At these addresses, the server leaves port 53 free for others; see `weave_py.router.bridge.firewall.dns_port`.
"""

import asyncio
import contextlib
import itertools
import logging
import random
import secrets
import time
from collections.abc import Iterable
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, ip_address, ip_network
from typing import TYPE_CHECKING

from dns.clients import HostNetworks
from dns.resolv_conf import UpstreamServer
from dns.service import NameService
from linux.errors import HostError
from linux.sockets import list_ip_listeners
from mesh.base.names import PeerName, format_peer_name, host_of
from mesh.router import Router
from weave_py.router.addresses.component import IpamComponent
from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.firewall.dns_port import DNS_PORT, EXEMPT_SOURCE, SERVER_PORT
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.bridge.ports.discovery import EXPOSED
from weave_py.router.names import routes as names
from weave_py.router.names.clients import list_mesh_hosts, scan_client_networks
from weave_py.router.names.firewalld import FirewalldRules
from weave_py.router.names.host_names import renumber_host_names
from weave_py.router.names.networks import ContainerNetworks
from weave_py.router.names.report import list_dns_families
from weave_py.router.names.sockets import keep_server_sockets, list_waiting_hosts, release_server_sockets
from weave_py.shared.config.settings import Settings
from weave_py.shared.http.messages import HttpRoutes
from weave_py.shared.ipam.inet6 import extract_ipv4
from weave_py.shared.log import create_prefixed_logger
from weave_py.shared.runtime.component import Component, Detail, OpenChannel, Report, SubjectDigest, Tasks
from weave_py.shared.runtime.errors import ExposeError, StartError
from weave_py.shared.runtime.metrics import MetricFamily
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.store import Store, StoreError

if TYPE_CHECKING:
    from weave_py.router.names.resolved import ResolvedLink

_LOOPBACK = "127.0.0.1"
_VERSIONS_KEY = "dns families"


class DnsComponent(Component):
    """The DNS server."""

    in_overview = True

    def __init__(
        self,
        settings: Settings,
        router: Router,
        host: HostModel,
        store: Store,
        exposure: Exposure,
        ipam: IpamComponent | None,
        log: logging.Logger,
    ) -> None:
        assert settings.names is not None, "with --no-dns there is no DNS server"
        self._exposure = exposure
        self._ipam = ipam
        self._log = log
        self._fixed_address = address = settings.dns_address
        # An owner that follows the host's addresses sets them here, in place of the fixed one.
        # It must call `update_sockets` after a change, and again after an error.
        self.hosts: list[str] | None = None
        self._bridge_addresses: list[tuple[str, int]] = []
        self._store = store
        # The IP versions in which containers have been given the bridge's address. They outlast `--ip-families`.
        self._versions = set(map(int, (store.flag(_VERSIONS_KEY) or "").split()))
        exposure.keeps_dns6 = 6 in self._versions
        self._previous_addresses: set[IPv4Address] = set()
        # Whether the server uses an address whose claim the owner of its range has not answered yet.
        self._awaits_lease = False
        self._awaits_docker = settings.docker is not None and bool(exposure.docker_bridge)
        self._bridge_listener: Reconciler | None = None
        self._listening: list[tuple[str, int]] = []
        # The addresses of the last attempt to listen, which may have failed for some.
        self._requested: list[tuple[str, int]] = []
        self._sockets_lock = asyncio.Lock()
        self._shares_port = True
        self._serves_other_hosts = False
        self._firewalld = FirewalldRules(log)
        bridge, universe = exposure.bridge, None if ipam is None else ipam.service.universe
        dns_log = create_prefixed_logger(log, f"[nameserver {format_peer_name(router.ourself)}]")
        # On another port the clients are resolvers, such as CoreDNS, which share their responses with others.
        networks = ContainerNetworks(bridge, host, dns_log) if address is None or address[1] == DNS_PORT else None

        async def scan_networks() -> HostNetworks | None:
            # The queries that have waited for a restart are read before the first link is up.
            nodes = list(map(ip_network, exposure.nodes))
            if not nodes and self.hosts is not None:
                # A node has stored none at this release's first start, but was given the others as peers.
                nodes = [ip_network(host_of(address)) for address in router.connection_maker.direct_addresses]
            hosts = itertools.chain(list_mesh_hosts(router.topology), nodes)
            try:
                return await asyncio.to_thread(scan_client_networks, bridge, universe, hosts)
            except OSError as error:
                dns_log.warning("unable to read the networks of this host's clients: %s", error)
                return None

        self.service = NameService(
            router.ourself,
            settings.names,
            known=router.states.is_kept,
            clock=time.time,
            rng=random.Random(secrets.randbits(256)),
            journal=store,
            log=dns_log,
            networks=networks,
            scan_networks=scan_networks,
        )
        self.service.zone.is_incomplete = lambda: router.states.is_resuming(has_gossip=self.service.has_gossip)
        # An operator who names an upstream server may keep the reverse zones there.
        if ipam is not None and not settings.names.upstream:
            self.service.zone.owns_address = partial(_is_in_range, ipam)
        self.service.open_sockets = keep_server_sockets
        self._list_away = router.states.list_away
        self._watchers = {} if networks is None else {"dns-scopes": networks.run}
        self._resolved: ResolvedLink | None = None
        if settings.systemd_resolved:
            from weave_py.router.names import resolved

            self._resolved = resolved.ResolvedLink(bridge, settings.names.domain, self.service, log)
            self._watchers["dns-resolved"] = self._resolved.run
        exposure.serves_dns_at = self._may_listen_at
        if ipam is not None:
            ipam.on_released = self.service.release_addresses
            ipam.on_ring_dropped = partial(self._leave_dropped_ring, ipam)
            ipam.on_prefix_known = lambda: renumber_host_names(self.service, store, exposure.exposed, ipam.families())

    @staticmethod
    def list_inherited_hosts() -> tuple[str, ...]:
        """Return the addresses whose queries wait in inherited sockets, to which the rules must keep leading."""
        # systemd-resolved sends its queries to that port itself.
        return tuple(host for host in list_waiting_hosts(SERVER_PORT) if host != _LOOPBACK)

    def open_channels(self, open_channel: OpenChannel) -> None:
        self.service.attach(open_channel)

    async def start(self) -> None:
        if self._fixed_address is None and self._ipam is None and not self._exposure.docker_address:
            self._fixed_address = "0.0.0.0", DNS_PORT
        try:
            if self._fixed_address is not None and ":" in self._fixed_address[0]:
                # It may be one of the bridge's, which are missing after a reboot until they are derived again.
                await self._exposure.sync_ipv6()
            await self.update_sockets()
        except (ExposeError, HostError) as error:
            # Another server on Docker's bridge must not stop the router; a task logs it and retries.
            if self._fixed_address is not None and self.hosts is None:
                raise StartError(str(error)) from error
        if self._resolved is not None:
            await self._resolved.start()

    def list_tasks(self) -> Tasks:
        tasks = dict(self._watchers)
        if self._fixed_address is None:
            tasks["dns-firewalld"] = self._firewalld.run
        if self._fixed_address is None and self._exposure.docker_bridge:
            step = self._follow_docker_bridge
            docker = Reconciler(
                "dns-docker-bridge", step, self._log, interval=TIMING.rules_check, retry=TIMING.dns_retry
            )
            self._exposure.on_docker_changed = docker.wake
            tasks["dns-docker-bridge"] = docker.run
        if self._fixed_address is None and self._ipam is not None:
            listen = partial(self._listen_on_bridge, self._ipam)
            self._bridge_listener = Reconciler("dns-bridge", listen, self._log, interval=self._choose_poll_interval)
            tasks["dns-bridge"] = self._bridge_listener.run
        return tasks

    async def stop(self) -> None:
        await self.service.stop()

    def on_peer_gone(self, name: PeerName) -> None:
        self.service.peer_gone(name)

    def add_routes(self, routes: HttpRoutes) -> None:
        names.add_routes(routes, self.service, self._request_bridge_address, self._find_host_address)

    async def prepare_report(self) -> None:
        await self.service.check_resolv_conf()

    def report(self, detail: Detail) -> Report:
        report = self.service.report(entries=detail is Detail.FULL)
        if self._resolved is not None:
            own = (name.lower() for name, holder, _ in self.service.own_names() if holder == EXPOSED)
            if in_domain := [name for name in own if name.endswith(f".{self.service.domain.lower()}")]:
                report["HostName"] = min(in_domain).rstrip(".")
        return {"DNS": report}

    def metrics(self) -> Iterable[MetricFamily]:
        return list_dns_families(self.service.metrics())

    def digests(self) -> dict[str, SubjectDigest]:
        # Routers keep the names of an absent peer for different times, which is no disagreement.
        return {"names": SubjectDigest(*self.service.digest(without=self._list_away()))}

    # --- listening addresses ---

    def _find_host_address(self) -> str:
        """Return the address to give containers if the server listens on all; empty if they reach none."""
        exposure = self._exposure
        addresses = [cidr.ip for cidr in exposure.list_addresses()]
        if self._ipam is not None:
            subnet, versions = self._ipam.service.default_subnet, self._ipam.families().order
            usable = (ip for ip in addresses if ip.version in versions)
            addresses = sorted(usable, key=lambda ip: not subnet.contains(extract_ipv4(ip)))
        serves_ipv6 = self._fixed_address is not None and ":" in self._fixed_address[0]
        return exposure.docker_address or next((str(ip) for ip in addresses if ip.version == 4 or serves_ipv6), "")

    def _may_listen_at(self, ip: IPv4Address) -> bool:
        """Whether the settings let the server use an address of the bridge, or its IPv6 counterpart."""
        if self._fixed_address is None:
            return True
        if self.hosts is not None:
            return False
        fixed = ip_address(self._fixed_address[0])
        return fixed.is_unspecified or extract_ipv4(fixed) == ip

    def serve_other_hosts(self) -> str:
        """Listen in the mesh, even beside Docker's bridge. Return the address there, or "" if there will be none."""
        exposed = [cidr.ip for cidr in self._exposure.gateways]
        if self._fixed_address is not None:
            return next(
                (str(ip) for ip in exposed if self._fixed_address[1] == DNS_PORT and self._may_listen_at(ip)), ""
            )
        if not self._serves_other_hosts and self._bridge_listener is not None:
            self._bridge_listener.wake()
        self._serves_other_hosts = True
        address = self._exposure.dns_address
        return "" if self._ipam is None or not exposed else str(address.ip if address else exposed[0])

    def _needs_bridge_address(self) -> bool:
        """Whether to begin listening on our bridge: there is no other address, or containers know that one."""
        listens = bool(self._bridge_addresses) and all(map(self.service.listens_at, self._bridge_addresses))
        if (self._exposure.dns_address is not None or self._serves_other_hosts) and not listens:
            return True
        return self.service.address is None and (not self._awaits_docker or bool(self._exposure.exposed))

    def _request_bridge_address(self) -> None:
        """Stop waiting for Docker's bridge, since a client needs the server now."""
        if self._awaits_docker and self._bridge_listener is not None:
            self._awaits_docker = False
            self._bridge_listener.wake()

    def _choose_poll_interval(self) -> float:
        return TIMING.ring_poll_waiting if self._needs_bridge_address() else TIMING.ring_poll

    async def _listen_on_bridge(self, ipam: IpamComponent) -> None:
        # A duplicate that is exposed needs `weave hide` first.
        if (lease := self._exposure.dns_lease) is not None and ipam.service.is_duplicate(lease):
            self._awaits_docker = False
            await self._move_server(ipam, None)
            self._log.warning("DNS leaves %s, which another host uses: restart the containers that query it", lease)
        await self._free_previous_leases(ipam)
        if not (self._awaits_lease or self._needs_bridge_address()):
            return
        # An IPv6 address may depend on the ring.
        if self._is_claim_pending(ipam) and (ipam.service.ready or 4 in ipam.families().order):
            # Running containers query this address, so only a refusal is a reason to move.
            self._awaits_lease = True
            if self._needs_bridge_address():
                await self._move_server(ipam, self._exposure.dns_address)
            return
        if not ipam.service.ready:
            return
        leases = [IPv4Interface(str(cidr)) for cidr in await ipam.service.ensure_host_leases()]
        previous, subnet_bits = self._exposure.dns_address, ipam.service.default_subnet.prefix_len
        address = self._exposure.choose_dns_address(leases, subnet_bits)
        await self._move_server(ipam, address)
        self._awaits_lease = False
        if previous is not None and previous.ip != address.ip:
            self._log.warning("DNS moves from %s to %s: restart the containers that query it", previous, address)
        await self._free_previous_leases(ipam)

    def _is_claim_pending(self, ipam: IpamComponent) -> bool:
        """Whether the server's address is claimed, but there is no ring yet, or it is in another peer's range."""
        address, service = self._exposure.dns_address, ipam.service
        if address is None or not service.default_subnet.contains(address.ip):
            return False
        return service.find_holder(address.ip) is None and service.is_claimed(EXPOSED, address.ip)

    async def _move_server(self, ipam: IpamComponent, address: IPv4Interface | None) -> None:
        """Replace the server's address on the bridge, or remove it. Raises ExposeError, HostError."""
        previous, self._bridge_addresses = self._exposure.dns_address, []
        await self._exposure.set_dns_address(address)
        if previous is not None:
            self._previous_addresses.add(previous.ip)
        if address is not None:
            families = ipam.families()
            # Containers without IPv4 send their queries over IPv6.
            current = min(families.interfaces(address), key=lambda interface: interface.version)
            await self._record_version(current.version)
            interfaces = filter(None, dict.fromkeys((current, address, families.derive_ipv6(address))))
            self._bridge_addresses = [(str(cidr.ip), DNS_PORT) for cidr in interfaces if cidr.version in self._versions]
        await self.update_sockets()

    async def _record_version(self, version: int) -> None:
        if version not in self._versions:
            self._versions.add(version)
            # A full disk must not stop the server. The next start tries again.
            with contextlib.suppress(StoreError):
                await asyncio.to_thread(self._store.set_flag, _VERSIONS_KEY, " ".join(map(str, sorted(self._versions))))

    async def _free_previous_leases(self, ipam: IpamComponent) -> None:
        """End the leases of the server's previous addresses, unless a record still names them. Raises IpamError."""
        for ip in sorted(self._previous_addresses):
            if not self._exposure.is_own(ip) and ipam.service.is_claimed(EXPOSED, ip):
                await ipam.service.free(EXPOSED, ip)
            self._previous_addresses.discard(ip)

    async def _leave_dropped_ring(self, ipam: IpamComponent) -> None:
        try:
            await self._move_server(ipam, None)
        except (ExposeError, HostError) as error:
            # The next DNS address will replace this one.
            self._log.error("%s", error)
        # The leases have ended with the ring.
        self._previous_addresses.clear()

    async def _follow_docker_bridge(self) -> None:
        """Listen on Docker's bridge, and forward other domains to the server that would have answered there."""
        await self.update_sockets()
        docker = self._exposure.docker_address
        self.service.prefer_upstream(_find_other_server(docker) if docker and self._shares_port else [])

    async def _redirect_queries(self, hosts: tuple[str, ...]) -> int | None:
        """Return the port to which rules lead the queries; None if the kernel refuses them. Raises ExposeError."""
        self._firewalld.set_addresses(hosts)
        try:
            if self._shares_port:
                await self._exposure.set_dns_servers(tuple(sorted({*hosts, *self.list_inherited_hosts()})))
        except ExposeError as error:
            if self._listening:
                raise
            self._shares_port = False
            self._log.warning("DNS binds port %d itself: %s", DNS_PORT, error)
        return SERVER_PORT if self._shares_port else None

    async def update_sockets(self) -> None:
        """Listen on the current addresses. Docker's comes first, since all containers reach it. Raises HostError."""
        async with self._sockets_lock:
            docker = self._exposure.docker_address
            candidates = [(docker, DNS_PORT) if docker else None, *self._bridge_addresses]
            addresses = [self._fixed_address] if self._fixed_address else list(filter(None, candidates))
            if self.hosts is not None:
                addresses = [(host, port) for _, port in addresses for host in self.hosts]
            port = None if self._fixed_address else await self._redirect_queries(tuple(ip for ip, _ in addresses))
            for host, own_port in {*self._requested} - {*addresses}:
                release_server_sockets(host, port or own_port)
            self._requested = addresses
            try:
                await self.service.listen(*addresses, bound_port=port)
            except OSError as error:
                raise HostError(self.service.listen_error) from error
            for address in addresses:
                if address not in self._listening:
                    self._log.info("Listening for DNS queries on %s:%d", *address)
            self._listening = addresses


def _is_in_range(ipam: IpamComponent, number: int, size: int) -> bool:
    """Whether the mesh allocates an address of `size` bytes, or derives it from one that it allocates."""
    address = ipam.families().ring_address(ip_address(number.to_bytes(size)))
    return isinstance(address, IPv4Address) and ipam.service.universe.contains(address)


def _find_other_server(address: str) -> list[UpstreamServer]:
    """Return how to reach the host's own name server, if it has port 53 of this address."""
    bound = list_ip_listeners("udp", DNS_PORT).values()
    if ip_address(address) in bound:
        return [UpstreamServer(address, source=EXEMPT_SOURCE)]
    # dnsmasq binds the wildcard address but may ignore an interface. It always serves loopback.
    return [UpstreamServer(_LOOPBACK)] if any(ip.is_unspecified for ip in bound) else []
