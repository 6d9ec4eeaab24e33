"""The DNS service: the registry of names, and a server that is authoritative for them and forwards other queries."""

import asyncio
import logging
import math
import os
import resource
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from dns.authoritative import NotAuthoritative, Zone
from dns.clients import ClientPolicy, HostNetworks, parse_networks
from dns.entries import NameEntry
from dns.forwarder import BUCKETS_S, MAX_TRANSMISSIONS, MAX_WAITING, QueryForwarder
from dns.interfaces import ClientNetworks, DnsClient, NameJournal
from dns.listener import Listener, open_listener
from dns.message import MessageError, Query, build_response, encode_name, error_response, parse_query
from dns.reachability import Scope
from dns.registry import NameRegistry
from dns.replicas import UnknownHost
from dns.resolv_conf import PORT, UpstreamServer, parse_servers
from dns.settings import LISTEN_REMEDY, NameSettings
from dns.table import NameTable
from dns.tcp import TcpServer
from dns.udp import UdpServer, is_address_missing, open_server_sockets
from dns.upstream import ResolvConf, UpstreamSockets
from dns.waiting import WaitingQueries
from linux.background import BackgroundJob
from mesh.base.names import PeerName, address_text, format_peer_name
from mesh.tcp import LoopScheduler

if TYPE_CHECKING:
    from dns.report_types import DnsEntry, DnsReport

# How long a server that stops waits for the responses to the queries that it has read, and how often it checks.
_DRAIN_S, _DRAIN_POLL_S = 0.3, 0.005
# A query has resolv.conf checked if the last check is this old, and waits for the disk at most the second time.
_RESOLV_CONF_S, _RESOLV_CONF_WAIT_S = 5.0, 0.1


class _Forwarding(Enum):
    """Which of a listener's queries go upstream."""

    NONE = auto()
    ZONES = auto()  # those for the domains of `set_zones`
    ALL = auto()


class StatusEntry(NamedTuple):
    """An entry of the registry as status shows it, with its address as text."""

    hostname: str
    origin: PeerName
    container: str
    address: str
    version: int
    tombstone: int


class DnsMetrics(NamedTuple):
    """The values for metrics."""

    own: int  # the number of our own live entries
    live: int  # the number of all live entries
    counts: dict[str, int]  # the server's counters since its start
    pending: int  # the resolutions in progress
    # A histogram of upstream response times: the upper bound and the count of each bucket.
    latency: list[tuple[float, int]]
    latency_sum: float  # the sum of those times, in seconds


class NameService(NameRegistry):
    """Serves the registry's names over DNS. Construct it, then call `attach` and `start`.

    `scan_networks` reads this host's container networks, at most once a second; None means a failure.
    Without `networks`, every client gets all addresses of a name.
    """

    def __init__(
        self,
        ourself: PeerName,
        settings: NameSettings,
        *,
        known: Callable[[PeerName], bool],
        clock: Callable[[], float],
        rng: Random,
        journal: NameJournal | None,
        log: logging.Logger,
        scan_networks: Callable[[], Awaitable[HostNetworks | None]] | None = None,
        networks: ClientNetworks | None = None,
    ) -> None:
        self.zone = Zone(settings.domain, settings.ttl, rng)
        super().__init__(ourself, settings.domain, known, clock, journal, log, self.zone.invalidate)
        self.zone.set_tables(self._v4, self._v6)
        self._settings = settings
        self.counts: Counter[str] = Counter()
        request_scan = scan_networks and BackgroundJob(partial(self._update_clients, scan_networks)).request
        self.clients = ClientPolicy(request_scan, parse_networks(settings.clients), self._loop.time, self.counts)
        # Whether a client, by its packed address, may resolve other domains.
        self.may_forward: Callable[[bytes], bool] = lambda client: True
        self._networks = networks
        if networks is not None:
            self.zone.get_scope = networks.get_scope
        self._sockets = UpstreamSockets(self._loop, settings.timeout)
        self._forwarder = QueryForwarder(
            self._sockets,
            LoopScheduler(self._loop),
            timeout=settings.timeout,
            entropy=os.urandom,
            counts=self.counts,
            log=log,
            charge=self.clients.charge_response,
            # Each transmission may have a socket, and half of the descriptors must remain for the rest of the router.
            max_waiting=min(MAX_WAITING, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // (2 * MAX_TRANSMISSIONS)),
        )
        self._sockets.forwarder = self._forwarder
        self._waiting = WaitingQueries(self._loop, self.zone.may_learn_soon)
        # The number of queries that wait for something else than an upstream server.
        self._deferred = 0
        self._resolv_conf: ResolvConf | None = None
        self._reloading = BackgroundJob(self._reload_resolv_conf)
        self._reload_at = 0.0
        # Opens the sockets at an address and port. The owner may replace it to use inherited ones.
        self.open_sockets = open_server_sockets
        self._endpoints: dict[tuple[str, int], Listener] = {}
        self.address: tuple[str, int] | None = None
        # The reason why the server does not listen although it should; else empty.
        self.listen_error = ""
        # Servers that are asked before those of resolv.conf.
        self._preferred: Sequence[UpstreamServer] = []
        # The domains of `set_zones`.
        self.routed_domains: Collection[str] = ()
        self.on_zones_changed: Callable[[], None] = lambda: None

    # --- start and stop ---

    async def start(self, address: tuple[str, int] | None) -> None:
        """Restore the names before the mesh starts, then listen at (ip, port), if given. Raises OSError."""
        await self.restore_names()
        if address is not None:
            await self.listen(address)

    async def listen(self, *addresses: tuple[str, int], bound_port: int | None = None) -> None:
        """Listen at exactly these (ip, port), on UDP and TCP. The first one that works becomes `address`.

        With `bound_port`, new sockets bind that port instead, and the caller leads the queries to it.
        Raises OSError, after all were tried, if one cannot be used.
        """
        for unwanted in self._endpoints.keys() - addresses:
            self._endpoints.pop(unwanted).close()
        errors = {}
        for address in addresses:
            try:
                if address not in self._endpoints:
                    self._endpoints[address] = await self._open_endpoint(address, bound_port)
            except OSError as error:
                errors[address] = error
        first = next((self._endpoints[address].address for address in addresses if address not in errors), None)
        if first is not None and first != self.address:
            # On another port, the server that resolv.conf names at our address is not this one.
            await self._choose_upstream(first[0] if first[1] == PORT else "")
        self.address, self.listen_error = first, ""
        for address, failure in errors.items():
            self.listen_error = format_listen_error((address[0], bound_port or address[1]), failure)
            raise failure

    def listens_at(self, address: tuple[str, int]) -> bool:
        return address in self._endpoints

    async def _open_endpoint(self, address: tuple[str, int], bound_port: int | None) -> Listener:
        bound = address[0], bound_port or address[1]
        listener = await self._open_listener(bound, self._handle_message)
        return listener._replace(address=address) if bound_port else listener

    async def serve_isolated(self, udp: socket.socket, tcp: socket.socket, client: IPv4Address) -> Callable[[], None]:
        """Serve one container on sockets in its namespace, without forwarding. Returns the call that closes them."""
        clients = ClientPolicy(None, [IPv4Network(client)], self._loop.time, self.counts)
        handle = partial(self._handle_message, forward=_Forwarding.NONE)
        tcp_server = TcpServer(handle, clients, self.counts, client.packed)
        listener = await self._loop.create_server(tcp_server, sock=tcp)
        udp_server = UdpServer(self._loop, udp, self.zone.try_fast_path, handle, clients, self.counts, client.packed)
        return Listener(udp.getsockname(), udp_server, tcp_server, listener).close

    async def serve_resolver(self, address: tuple[str, int]) -> Listener:
        """Serve the host's own resolver at (ip, port), until the caller closes the listener. Raises OSError.

        That resolver is our upstream server unless the settings name one, so a forwarded query would wait for itself.
        """
        handle = partial(
            self._handle_message, forward=_Forwarding.ALL if self._settings.upstream else _Forwarding.ZONES
        )
        return await self._open_listener(address, handle)

    async def _open_listener(self, address: tuple[str, int], handle: Callable[[bytes, DnsClient], bool]) -> Listener:
        return await open_listener(
            address, self.zone.try_fast_path, handle, self.clients, self.counts, self.open_sockets
        )

    def stop_listening(self) -> None:
        """Close the server's sockets until `listen` is called again."""
        while self._endpoints:
            self._endpoints.popitem()[1].close()
        self.address = None

    async def stop(self) -> None:
        """Stop the server, and wait until all changes are stored. Unread queries stay for its successor."""
        for listener in self._endpoints.values():
            listener.stop_reading()
        deadline = self._loop.time() + _DRAIN_S
        while (self._deferred or self._forwarder.pending) and self._loop.time() < deadline:
            await asyncio.sleep(_DRAIN_POLL_S)
        self.stop_listening()
        self._forwarder.stop()
        self._sockets.close()
        await super().stop()

    def set_upstream(self, servers: Sequence[UpstreamServer]) -> None:
        """Use these upstream servers from now on."""
        self._forwarder.set_servers(servers)

    def set_zones(self, zones: Mapping[str, Sequence[str]], sources: Sequence[str] = ()) -> None:
        """Ask only these servers about these domains, from one of `sources`. The domain "" has all other names."""

        def make_server(host: str) -> UpstreamServer:
            return UpstreamServer(host, source=next((each for each in sources if (":" in each) == (":" in host)), ""))

        names = {domain: encode_name(f"{domain}.") if domain else b"\0" for domain in zones}
        self._forwarder.set_zones({name: list(map(make_server, zones[each])) for each, name in names.items() if name})
        if zones.keys() != set(self.routed_domains):
            self.routed_domains = list(zones)
            self.on_zones_changed()

    def prefer_upstream(self, servers: Sequence[UpstreamServer]) -> None:
        """Ask these servers before those of resolv.conf. The settings' own upstream servers replace both."""
        previous, self._preferred = self._preferred, servers
        if servers != previous and self._resolv_conf is not None:
            self._use_resolv_conf(self._resolv_conf)

    async def _choose_upstream(self, own_host: str) -> None:
        if self._settings.upstream:
            self.set_upstream(parse_servers(self._settings.upstream))
        elif self._settings.resolv_conf:
            self._resolv_conf = ResolvConf(self._settings.resolv_conf, own_host, self._log)
            await self._reloading.run()

    async def check_resolv_conf(self) -> None:
        """Follow a change of resolv.conf, if a check is due."""
        if self._take_due_check():
            await self._reloading.run(_RESOLV_CONF_WAIT_S)

    def _take_due_check(self) -> bool:
        if is_due := self._resolv_conf is not None and self._loop.time() >= self._reload_at:
            self._reload_at = self._loop.time() + _RESOLV_CONF_S
        return is_due

    async def _reload_resolv_conf(self) -> None:
        if (file := self._resolv_conf) is not None and await asyncio.to_thread(file.reload_if_changed):
            self._use_resolv_conf(file)

    def _use_resolv_conf(self, file: ResolvConf) -> None:
        self.set_upstream(list(dict.fromkeys((*self._preferred, *file.servers))))

    # --- queries ---

    async def _update_clients(self, scan: Callable[[], Awaitable[HostNetworks | None]]) -> None:
        found = None
        try:
            found = await scan()
        finally:
            self.clients.set_networks(found)

    def _handle_message(self, message: bytes, client: DnsClient, forward: _Forwarding = _Forwarding.ALL) -> bool:
        """The slow path: parse a query and answer it. Returns False if the message is no query."""
        try:
            query = parse_query(message)
        except MessageError:
            self.counts["malformed"] += 1
            client.send(error_response(message))
            return True
        if query is None:
            self.counts["no-query"] += 1
            return False
        if self.zone.may_learn_soon(query.name):
            self._waiting.add(query.name, self._defer_query(query, client, forward))
        else:
            self._answer_query(query, client, forward)
        return True

    def _defer_query(self, query: Query, client: DnsClient, forward: _Forwarding) -> Callable[..., None]:
        """Return the call that answers a query later. It takes the client's scope, if that is known."""
        self._deferred += 1
        return partial(self._answer_deferred_query, query, client, forward)

    def _answer_deferred_query(
        self, query: Query, client: DnsClient, forward: _Forwarding, scope: Scope | None = None
    ) -> None:
        self._deferred -= 1
        # A server that has stopped meanwhile must not open new upstream sockets.
        self._answer_query(query, client, forward if self._endpoints else _Forwarding.NONE, scope)

    def _answer_query(self, query: Query, client: DnsClient, forward: _Forwarding, scope: Scope | None = None) -> None:
        answer = self.zone.answer(query, client.tcp, client.address, scope)
        if answer is None:
            assert self._networks is not None, "otherwise every scope is known"
            self._networks.request_scope(client.address, self._defer_query(query, client, forward))
        elif isinstance(answer, UnknownHost):
            self.zone.replicas.await_reply(answer.host, partial(self._defer_query(query, client, forward), scope))
        elif not isinstance(answer, NotAuthoritative):
            client.send(answer)
        elif not (self._is_forwarded(query, forward) and self.may_forward(client.address)):
            client.send(build_response(query, client.tcp, rcode=answer.rcode))
        elif self._take_due_check():
            # A laptop's first query in another network must not go to the servers of the previous one.
            check = self._loop.create_task(self._reloading.run(_RESOLV_CONF_WAIT_S))
            resume = self._defer_query(query, client, forward)
            check.add_done_callback(lambda _: resume(scope))
        else:
            self._forwarder.resolve(query, client, answer.rcode)

    def _is_forwarded(self, query: Query, forward: _Forwarding) -> bool:
        if forward is _Forwarding.ZONES:
            return self._forwarder.find_zone(query.name) is not None
        return forward is _Forwarding.ALL

    # --- status ---

    def entries(self, *, removed: bool = True) -> list[StatusEntry]:
        """The entries of the mesh in table order; `removed` includes tombstones."""
        rows = [self._describe_entry(table, each) for table in self._tables for each in table.entries(removed=removed)]
        if len(self._v6):
            rows.sort(key=lambda row: (row.hostname.lower(), row.origin, row.container))
        return rows

    def _describe_entry(self, table: NameTable, entry: NameEntry) -> StatusEntry:
        address = self._format_address(table, entry)
        return StatusEntry(entry.hostname, entry.origin, entry.container, address, entry.version, entry.tombstone)

    def report(self, *, entries: bool = True) -> DnsReport:
        """The report's `DNS` object. Without `entries` it has their number, `EntryCount`, in place of their list."""
        self._count_refused_names()
        skews = self._channel4.skews | self._channel6.skews
        report: DnsReport = {
            "Domain": self.domain,
            "Upstream": self.upstream(),
            "Address": address_text(self.address or ("", 0)),
            "TTL": self._settings.ttl,
            "Entries": (list(map(_report_entry, self.entries())) or None) if entries else None,
            "EntryCount": self.digest()[1],
            "ClockSkews": {format_peer_name(name): skew for name, skew in sorted(skews.items())},
            "UpstreamLoops": [str(server) for server in self._forwarder.loops] or None,
            "Counts": dict(sorted(self.counts.items())),
            "Error": self.listen_error or None,
            "RefusedClients": self.clients.refused_clients() or None,
            "LimitedClients": self.clients.limited_clients() or None,
        }
        if hidden := [self._describe_entry(table, each) for table in self._tables for each in table.list_hidden()]:
            report["HiddenEntries"] = list(map(_report_entry, hidden))
        if silent := self._forwarder.silent:
            report["SilentUpstream"] = list(map(str, silent))
        if self.address is not None and is_address_missing(self.address[0]):
            report["AddressMissing"] = True
        if entries:
            del report["EntryCount"]
        else:
            del report["Entries"]
        return report

    def upstream(self) -> list[str]:
        """The upstream servers as status shows them."""
        return [str(server) for server in self._forwarder.servers]

    def metrics(self) -> DnsMetrics:
        self._count_refused_names()
        own, forwarder = len(self._v4.own()) + len(self._v6.own()), self._forwarder
        latency = list(zip((*BUCKETS_S, math.inf), forwarder.latency, strict=True))
        return DnsMetrics(own, self.digest()[1], dict(self.counts), forwarder.pending, latency, forwarder.latency_sum)

    def _count_refused_names(self) -> None:
        if refused := self._v4.refused + self._v6.refused:
            self.counts["names-refused"] = refused


def format_listen_error(address: tuple[str, int], error: OSError) -> str:
    """The error message for a DNS server that cannot listen at (ip, port)."""
    host, port = address
    return f"Unable to start dns server: listen {host}:{port}: {error.strerror or error}; {LISTEN_REMEDY}"


def _report_entry(entry: StatusEntry) -> DnsEntry:
    return {
        "Hostname": entry.hostname,
        "Origin": format_peer_name(entry.origin),
        "ContainerID": entry.container,
        "Address": entry.address,
        "Version": entry.version,
        "Tombstone": entry.tombstone,
    }
