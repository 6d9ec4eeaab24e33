"""The name service: owns the tables of names, their gossip channels and the DNS server.

There are two gossip channels: Weave Net's `nameserver` for IPv4, and one of our own for IPv6. All changes of one turn
of the event loop are sent as one message. Source: docs/protocol/dns.md.
"""

import asyncio
import logging
import math
import os
import resource
import socket
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address
from random import Random
from typing import Any, NamedTuple

from dns.authoritative import Answers, NotOurs
from dns.clients import Clients, Neighbourhood, parse_networks
from dns.entries import VALID_TEXT, Entry, is_valid_text, qualified
from dns.forwarder import BUCKETS_S, MOST_TRIES, MOST_WAITING, Forwarder
from dns.gossip_wire import Family
from dns.interfaces import EXTERNAL, Client, ClientNetworks, Known, NameJournal
from dns.journal import Keeper
from dns.message import MessageError, Query, build_reply, error_reply, parse_query, wire_name
from dns.names_channel import NameChannel
from dns.reachability import Scope
from dns.resolv_conf import Server, parse_servers
from dns.table import NameTable
from dns.tcp import TcpServer
from dns.udp import UdpServer, server_sockets
from dns.upstream import ResolvConf, UpstreamSockets
from mesh.base.interfaces import Gossip, Gossiper
from mesh.base.names import PeerName, format_peer_name
from mesh.base.scheduler import until_beat
from mesh.tcp import LoopScheduler

# Prefix of names that belong to no container; they stay until they are removed.
_RESERVED = "weave:"
# Seconds between two searches for names that were removed long enough ago to be forgotten.
_PURGE_S = 60.0
# RFC 2181 §8.
_MAX_TTL_S = 2**31 - 1


@dataclass(frozen=True, slots=True)
class NameSettings:
    """The values of `--dns-*` and `--resolv-conf`. `timeout`: seconds to wait for upstream servers in total.

    `clients`: networks to serve in addition to this host's. Raises ValueError with the error line.
    """

    domain: str = "weave.local."
    ttl: int = 1
    timeout: float = 5.0
    resolv_conf: str = ""
    upstream: tuple[str, ...] = ()
    clients: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if wire_name(qualified(self.domain)) is None:
            raise ValueError(f'invalid DNS domain "{self.domain}": labels have 1 to 63 bytes, all of it at most 255')
        if not 0 <= self.ttl <= _MAX_TTL_S:
            raise ValueError(f"invalid DNS TTL {self.ttl}: it is 0 to {_MAX_TTL_S} seconds")
        parse_servers(self.upstream)
        parse_networks(self.clients)


class Listed(NamedTuple):
    """An entry for status; the address is text."""

    hostname: str
    origin: PeerName
    container: str
    address: str
    version: int
    tombstone: int


class _Server(NamedTuple):
    """The sockets of one address."""

    address: tuple[str, int]
    datagrams: UdpServer
    streams: TcpServer
    listener: asyncio.Server

    def close(self) -> None:
        """Stop answering there."""
        self.datagrams.close()
        self.listener.close()
        self.streams.close()


@dataclass(slots=True)
class NameFigures:
    """Figures for metrics: existing entries, our own and all, and the server's counters since its start.

    `pending`: questions sent to upstream servers and not answered yet; `latency`: number of answers by duration (the
    last one is for those above all bounds), `latency_sum` the sum of durations in seconds.
    """

    own: int
    live: int
    counts: dict[str, int]
    pending: int
    latency: list[tuple[float, int]]
    latency_sum: float


def listen_address(text: str) -> tuple[str, int]:
    """Parse `IP:PORT`, `[IP6]:PORT` or `:PORT`. Raises ValueError with the error line."""
    invalid = f'invalid DNS listen address "{text}": '
    host, colon, port = text.rpartition(":")
    if not colon or (host.startswith("[") and not host.endswith("]")):
        raise ValueError(f"{invalid}address {text}: missing port in address")
    if not port.isdecimal() or int(port) > 65535:
        raise ValueError(f"{invalid}port {port} is none")
    host = host.removeprefix("[").removesuffix("]") or "0.0.0.0"
    try:
        ip_address(host)
    except ValueError:
        raise ValueError(f"{invalid}{host} is no IP address") from None
    return host, int(port)


class NameService:
    """Names of this host and of the mesh, and the user of the channel `nameserver` (`mesh.base.interfaces.Gossiper`).

    `known` says which peers are in the mesh, `clock` is Unix time in seconds. `look` lists this host's containers; it
    is called at most once a second. Without `networks` every client gets all addresses of a name. Order of calls:
    construct, `attach`, `start`. Use it on the event loop's thread only.
    """

    def __init__(
        self,
        ourself: PeerName,
        settings: NameSettings,
        *,
        known: Known,
        clock: Callable[[], float],
        rng: Random,
        journal: NameJournal | None,
        log: logging.Logger,
        look: Callable[[], Neighbourhood] = Neighbourhood,
        networks: ClientNetworks | None = None,
    ) -> None:
        self._settings = settings
        self._clock = clock
        self._log = log
        self._loop = asyncio.get_running_loop()
        self.counts: Counter[str] = Counter()
        self.clients = Clients(look, parse_networks(settings.clients), self._loop.time, self.counts)
        self.answers = Answers(settings.domain, settings.ttl, rng, self._probed)
        self.domain = self.answers.domain
        self._networks = networks
        if networks is not None:
            self.answers.get_scope = networks.get_scope
        self._v4 = NameTable(ourself, self.domain, known, lambda name, address: self.answers.changed(name, address, 4))
        self._v6 = NameTable(ourself, self.domain, known, lambda name, address: self.answers.changed(name, address, 16))
        self.answers.serve(self._v4, self._v6)
        self._channel = NameChannel(Family.V4, self._v4, self._now, self._loop.call_soon, log)
        self._channel6 = NameChannel(Family.V6, self._v6, self._now, self._loop.call_soon, log)
        self._keeper = Keeper(journal, log)
        # Rows of the journal that were not registered again since the start.
        self._brought: set[tuple[str, str, str]] = set()
        # Containers whose names must end with them; the scan of containers takes them from here.
        self.watched: set[str] = set()
        self._sockets = UpstreamSockets(self._loop, settings.timeout)
        self._forwarder = Forwarder(
            self._sockets,
            LoopScheduler(self._loop),
            timeout=settings.timeout,
            domain=self.answers.wire,
            entropy=os.urandom,
            counts=self.counts,
            log=log,
            charge=self.clients.charge_reply,
            # Each try has a socket, and half of the descriptors must remain for the rest of the router.
            most_waiting=min(MOST_WAITING, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // (2 * MOST_TRIES)),
        )
        self._sockets.forwarder = self._forwarder
        self._resolv_conf: ResolvConf | None = None
        self._servers: dict[tuple[str, int], _Server] = {}
        self._purging: asyncio.TimerHandle | None = None
        self.address: tuple[str, int] | None = None
        # Why the server does not listen although it should; else empty.
        self.problem = ""

    # --- start and stop ---

    def attach(self, open_channel: Callable[[str, Gossiper], Gossip]) -> None:
        """Open our gossip channels (`MeshService.channel`)."""
        self._channel.speak(open_channel(Family.V4.value, self))
        self._channel6.speak(open_channel(Family.V6.value, self._channel6))

    async def start(self, address: tuple[str, int] | None) -> None:
        """Restore stored names, then listen at (ip, port), if given. Raises OSError if the address cannot be used.

        To be called before the mesh starts: else our names that come back from peers would be taken for removed ones.
        """
        for hostname, container, text in await self._keeper.load():
            table, value = self._table(text)
            self._channel_of(table).say(table.add(hostname, container, value))
            self._brought.add((hostname, container, text))
        self._purge_later()
        if address is not None:
            await self.listen(address)

    async def listen(self, *addresses: tuple[str, int]) -> None:
        """Listen at exactly these (ip, port), UDP and TCP. The first one that works becomes `address`.

        Raises OSError, after all were tried, if one cannot be used.
        """
        for former in self._servers.keys() - addresses:
            self._servers.pop(former).close()
        errors = {}
        for address in addresses:
            try:
                self._servers[address] = self._servers.get(address) or await self._serve(address)
            except OSError as error:
                errors[address] = error
        first = next((self._servers[address].address for address in addresses if address not in errors), None)
        if first is not None and first != self.address:
            self._choose_upstream(first[0])
        self.address, self.problem = first, ""
        for address, failure in errors.items():
            self.problem = no_names(address, failure)
            raise failure

    async def _serve(self, address: tuple[str, int]) -> "_Server":
        udp, tcp = server_sockets(*address)
        port = udp.getsockname()[1]
        datagrams = UdpServer(self._loop, udp, self.answers.quick, self._ask, self.clients, self.counts)
        streams = TcpServer(self._ask, self.clients, self.counts)
        return _Server((address[0], port), datagrams, streams, await self._loop.create_server(streams, sock=tcp))

    async def serve_isolated(self, udp: socket.socket, tcp: socket.socket, client: IPv4Address) -> Callable[[], None]:
        """Answer one container on sockets in its namespace, without forwarding. Returns the call that closes them."""
        clients = Clients(Neighbourhood, [IPv4Network(client)], self._loop.time, self.counts)
        ask = partial(self._ask, forward=False)
        streams = TcpServer(ask, clients, self.counts, client.packed)
        listener = await self._loop.create_server(streams, sock=tcp)
        datagrams = UdpServer(self._loop, udp, self.answers.quick, ask, clients, self.counts, client.packed)
        return _Server(udp.getsockname(), datagrams, streams, listener).close

    def silence(self) -> None:
        """Close the server's sockets until `listen` is called again."""
        while self._servers:
            self._servers.popitem()[1].close()
        self.address = None

    async def stop(self) -> None:
        """Stop the server, and wait until all changes are stored."""
        if self._purging is not None:
            self._purging.cancel()
        self.silence()
        self._forwarder.stop()
        self._sockets.close()
        await self._keeper.stop()

    def follow(self, servers: Sequence[Server]) -> None:
        """Use these upstream servers from now on."""
        self._forwarder.set_servers(servers)

    def _choose_upstream(self, own_host: str) -> None:
        if self._settings.upstream:
            self.follow(parse_servers(self._settings.upstream))
        elif self._settings.resolv_conf:
            self._resolv_conf = ResolvConf(self._settings.resolv_conf, own_host, self._log)
            self._refresh()

    def _refresh(self) -> None:
        """Read the file of upstream servers again if it changed."""
        if self._resolv_conf is not None and self._resolv_conf.check(self._loop.time()):
            self.follow(self._resolv_conf.servers)

    # --- names of this host ---

    def add(self, hostname: str, container: str, address: str, *, check_alive: bool = False) -> bool:
        """Register a name. Returns False, and ignores it, if it is invalid or outside the domain. Raises ValueError.

        `check_alive`: the name ends with the container, even if no scan finds that on the bridge.
        """
        table, value = self._table(address)
        if not is_valid_text(qualified(hostname)) or not is_valid_text(container):
            self._log.warning("Ignoring registration %.300r %s %.300r (%s)", hostname, address, container, VALID_TEXT)
            return False
        touched = table.add(hostname, container, value)
        if not touched:
            self._log.info(
                "Ignoring registration %s %s %s (not a subdomain of %s)", hostname, address, container, self.domain
            )
            return False
        if check_alive and not container.startswith(_RESERVED):
            self.watched.add(container)
        self._channel_of(table).say(touched)
        for entry in touched:
            row = entry.hostname, entry.container, _text(entry, table is self._v6)
            self._brought.discard(row)
            self._keeper.add(*row)
        return True

    def delete(self, *, hostname: str | None = None, container: str | None = None, address: str | None = None) -> int:
        """Remove our names that match all given selectors; returns their number. Raises ValueError."""
        value: int | None = None
        tables = [self._v4, self._v6]
        if address is not None:
            table, value = self._table(address)
            tables = [table]
        buried = 0
        for table in tables:
            entries = table.delete(self._now(), hostname=hostname, container=container, address=value)
            buried += self._bury(table, entries)
        return buried

    def container_died(self, container: str) -> int:
        """A container ended: remove its names."""
        return self.delete(container=container)

    def release_addresses(self, addresses: Iterable[str]) -> None:
        """The leases of these addresses ended: remove their names, except static ones."""
        for text in addresses:
            table, value = self._table(text)
            for container in {entry.container for entry in table.own_at(value)} - {EXTERNAL}:
                self.delete(container=container, address=text)

    def own_names(self) -> list[tuple[str, str, str]]:
        """The names registered on this host: hostname, container, address."""
        tables = self._v4, self._v6
        return [(e.hostname, e.container, _text(e, table is self._v6)) for table in tables for e in table.own()]

    def reconcile(self, containers: Collection[str], addresses: Collection[str]) -> int:
        """Remove names of earlier runs whose containers ended meanwhile; returns their number.

        `containers` and `addresses` are those on this host now. Names for `weave:…`, and names registered since the
        start, stay.
        """
        buried = 0
        for hostname, container, text in list(self._brought):
            if not container.startswith(_RESERVED) and container not in containers and text not in addresses:
                buried += self.delete(hostname=hostname, container=container, address=text)
        return buried

    def supersede(self, container: str, names: Collection[tuple[str, str]]) -> int:
        """A container has these (hostname, address) now. If an earlier run knew it at other addresses only, it was
        restarted meanwhile: remove its names at those addresses. Returns their number.
        """
        hostnames = {hostname for hostname, _ in names}
        former = {text for hostname, ident, text in self._brought if ident == container and hostname in hostnames}
        if not former.isdisjoint(address for _, address in names):
            return 0
        return sum(self.delete(container=container, address=text) for text in former)

    async def settled(self) -> str | None:
        """Wait until all changes are stored. Returns the error line if some were not, else None."""
        return await self._keeper.settled()

    def _bury(self, table: NameTable, entries: list[Entry]) -> int:
        self._channel_of(table).say(entries)
        for entry in entries:
            row = entry.hostname, entry.container, _text(entry, table is self._v6)
            self._brought.discard(row)
            self._keeper.remove(*row)
        return len(entries)

    # --- gossip ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """This channel has no unicasts."""

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes | None:
        return self._channel.on_broadcast(source, message)

    def on_gossip(self, message: bytes) -> bytes | None:
        return self._channel.on_gossip(message)

    def gossip(self) -> bytes | list[bytes] | None:
        return self._channel.gossip()

    def peer_gone(self, name: PeerName) -> None:
        """A peer left the mesh."""
        for channel in (self._channel, self._channel6):
            channel.peer_gone(name)

    def purge(self) -> None:
        """Forget entries that were removed long ago."""
        for table in (self._v4, self._v6):
            table.purge(self._now())

    def _count_refused(self) -> None:
        """Add the names of other peers that were refused to the server's counters."""
        if refused := self._v4.refused + self._v6.refused:
            self.counts["names-refused"] = refused

    def _purge_later(self) -> None:
        def purge() -> None:
            self.purge()
            self._purge_later()

        # All routers at the same time: their tables stay equal, and gossip of an equal table is not decoded.
        self._purging = self._loop.call_later(until_beat(_PURGE_S, self._now()), purge)

    # --- queries ---

    def _ask(self, datagram: bytes, client: Client, forward: bool = True) -> bool:
        """Answer a query that no kept answer serves. Returns False if the message is no query."""
        try:
            query = parse_query(datagram)
        except MessageError:
            self.counts["malformed"] += 1
            client.send(error_reply(datagram))
            return True
        if query is None:
            self.counts["no-query"] += 1
            return False
        self._answer_query(query, client, forward)
        return True

    def _answer_query(self, query: Query, client: Client, forward: bool, scope: Scope | None = None) -> None:
        answer = self.answers.answer(query, client.tcp, client.address, scope)
        if answer is None:
            assert self._networks is not None, "otherwise every scope is known"
            self._networks.request_scope(client.address, partial(self._answer_query, query, client, forward))
        elif not isinstance(answer, NotOurs):
            client.send(answer)
        elif forward:
            self._refresh()
            self._forwarder.ask(query, client, answer.rcode)
        else:
            client.send(build_reply(query, client.tcp, rcode=answer.rcode))

    def _probed(self, name: bytes) -> None:
        """Look whether this question is one that we sent to an upstream server."""
        self._forwarder.probed(name)

    # --- for status ---

    def entries(self, *, removed: bool = True) -> list[Listed]:
        """The entries of the mesh in table order, with or without `removed` ones."""
        tables = self._v4, self._v6
        listed = [(e, _text(e, table is self._v6)) for table in tables for e in table.entries(removed=removed)]
        if len(self._v6):
            listed.sort(key=lambda pair: (pair[0].hostname.lower(), pair[0].origin, pair[0].container))
        return [Listed(e.hostname, e.origin, e.container, text, e.version, e.tombstone) for e, text in listed]

    def digest(self) -> tuple[int, int]:
        """64 bits that identify all existing names, equal on peers with equal tables, and the number of names.

        Removed entries do not count, since each peer forgets them at another time.
        """
        # Weigh IPv6 differently, since an address of either family may be the same number.
        value = self._v4.digest + 3 * self._v6.digest
        return value & 0xFFFFFFFFFFFFFFFF, self._v4.live + self._v6.live

    def report(self, *, entries: bool = True) -> dict[str, Any]:
        """The report's `DNS` object. Without `entries` it has their number, `EntryCount`, in place of their list."""
        host, port = self.address or ("", 0)
        listed = {"Entries": list(map(_row, self.entries())) or None} if entries else {"EntryCount": self.digest()[1]}
        self._count_refused()
        skews = self._channel.skews | self._channel6.skews
        return {
            "Domain": self.domain,
            "Upstream": self.upstream(),
            "Address": f"[{host}]:{port}" if ":" in host else f"{host}:{port}",
            "TTL": self._settings.ttl,
            **listed,
            "ClockSkews": {format_peer_name(name): skew for name, skew in sorted(skews.items())},
            "UpstreamLoops": [str(server) for server in self._forwarder.loops] or None,
            "Counts": dict(sorted(self.counts.items())),
            "Error": self.problem or None,
            "RefusedClients": self.clients.strangers() or None,
            "LimitedClients": self.clients.busy() or None,
        }

    def upstream(self) -> list[str]:
        """The upstream servers for status."""
        self._refresh()
        return [str(server) for server in self._forwarder.servers]

    def metrics(self) -> NameFigures:
        """The figures for metrics."""
        self._count_refused()
        own = len(self._v4.own()) + len(self._v6.own())
        live = self._v4.live + self._v6.live
        forwarder = self._forwarder
        latency = list(zip((*BUCKETS_S, math.inf), forwarder.latency, strict=True))
        return NameFigures(own, live, dict(self.counts), forwarder.pending, latency, forwarder.latency_sum)

    # --- helpers ---

    def _now(self) -> int:
        return int(self._clock())

    def _table(self, address: str) -> tuple[NameTable, int]:
        """The table for an address, and the address as a number. Raises ValueError."""
        try:
            ip = ip_address(address)
        except ValueError:
            raise ValueError(f"invalid IP Address: {address}") from None
        if isinstance(ip, IPv6Address):
            if ip.ipv4_mapped is None:
                return self._v6, int(ip)
            ip = ip.ipv4_mapped
        return self._v4, int(ip)

    def _channel_of(self, table: NameTable) -> NameChannel:
        return self._channel if table is self._v4 else self._channel6


def no_names(address: tuple[str, int], error: OSError) -> str:
    """The error line for a DNS server that cannot listen at (ip, port)."""
    host, port = address
    return (
        f"Unable to start dns server: listen {host}:{port}: {error.strerror or error}; is there another DNS server? "
        "Choose --dns-listen-address, or --no-dns"
    )


def _row(entry: Listed) -> dict[str, Any]:
    return {
        "Hostname": entry.hostname,
        "Origin": format_peer_name(entry.origin),
        "ContainerID": entry.container,
        "Address": entry.address,
        "Version": entry.version,
        "Tombstone": entry.tombstone,
    }


def _text(entry: Entry, v6: bool) -> str:
    return str(IPv6Address(entry.address) if v6 else IPv4Address(entry.address))
