"""Forwards queries to upstream servers: selects the server, retransmits, and validates and caches the response.

A query that misses the cache joins a *resolution*. Identical queries share one, which prevents birthday attacks and
also ends forwarding loops: a query that comes back to us waits for itself. A resolution queries the servers in order,
the next one as well after a second, and at once after an error. Each server gets a random query ID and a random source
port, and a response must match both and the question section (RFC 5452). A truncated response is retried over TCP
(RFC 7766), and FORMERR without EDNS (RFC 6891). The first valid response goes to all waiting clients. If there is
none, they get an error, which is cached briefly (RFC 9520).

A server that was slow is queried last for a while, and one that returns our loop probe is not queried at all. Waiting
queries, TCP connections and the cache are limited and shared fairly among clients. The module is sans-IO.
"""

import logging
import struct
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from dns.cache import ResponseCache
from dns.interfaces import DnsClient
from dns.message import (
    AUTHENTIC_DATA,
    CHECKING_DISABLED,
    FORMERR,
    NOTIMP,
    NXDOMAIN,
    RCODE,
    RECURSION_DESIRED,
    SERVFAIL,
    TRUNCATED,
    TXT,
    MessageError,
    Query,
    build_response,
    encode_opt,
)
from dns.resolv_conf import UpstreamServer
from dns.shares import Shares
from dns.upstream_response import (
    FAILURES,
    UpstreamResponse,
    declines_recursion,
    failure_response,
    matches_query,
    parse_response,
)
from mesh.base.timers import Scheduler, Timer

# A query without a response goes to the next server after this time. One timer checks all queries at each tick.
_RETRANSMIT_S = 1.0
_TICK_S = 0.25
# A server gets at most three queries (RFC 9520 §3.1). The last round waits longer, so that it outlasts a failover.
_ROUNDS, _LAST_ROUND_WAIT_S = 3, 2.0
# How long a server that timed out is queried last, and one that rejected EDNS is queried without it.
_SLOW_SERVER_S = 10.0
_NO_EDNS_S = 60.0
# A server is reported after this many names in a row without a response, since a single name may be slow.
_SILENT_NAMES = 3
_SILENT_MEMORY_S = 120.0
# The interval of loop probes. A detected loop is remembered for two of them, since a probe may be lost.
_LOOP_PROBE_S = 60.0
_LOOP_MEMORY_S = 130.0
# Probes must take the way of forwarded queries, so they are outside our zone: a server may send us just that zone.
_PROBE_DOMAIN = b"\x10weave-loop-probe\0"

MAX_WAITING = 1000
MAX_TCP, MAX_TCP_PER_CLIENT = 256, 64
MAX_TRANSMISSIONS = 6
_FORWARDED_FLAGS = RECURSION_DESIRED | AUTHENTIC_DATA | CHECKING_DISABLED
_ID_AND_FLAGS = struct.Struct(">HH")
_RANDOM_IDS = struct.Struct("256H")
_COUNTS_EDNS, _COUNTS = b"\0\1\0\0\0\0\0\1", b"\0\1\0\0\0\0\0\0"
_NO_ANSWERS = b"\0\0"
_OPT, _OPT_DO = encode_opt(False), encode_opt(True)
BUCKETS_S = (0.002, 0.01, 0.05, 0.2, 1.0, 5.0)


class Upstream(Protocol):
    """The sockets that a forwarder uses."""

    def send(self, server: UpstreamServer, query_id: int, message: bytes) -> None:
        """Send a datagram from the source port of this query ID. Responses and errors are reported to the forwarder."""

    def release(self, query_id: int) -> None:
        """Close the source port of a query ID."""

    def query_over_tcp(self, server: UpstreamServer, message: bytes, done: Callable[[bytes | None], None]) -> None:
        """Send one query over TCP; `done` is called once, with the response or None."""


@dataclass(slots=True, eq=False, repr=False)
class _Resolution:
    """The work on one question."""

    key: bytes
    query: Query
    servers: Sequence[UpstreamServer]
    started_at: float
    retransmit_at: float
    waiters: list[_Waiter]
    # The servers that have not responded, by query ID.
    outstanding: dict[int, UpstreamServer]
    transmissions: int = 0
    tcp_exchanges: int = 0
    # The servers that rejected its OPT record.
    rejected_edns: tuple[UpstreamServer, ...] = ()
    # The servers that sent only a referral.
    referred: tuple[UpstreamServer, ...] = ()
    rcode: int = SERVFAIL  # what clients get if no server resolves it

    @property
    def turns(self) -> int:
        """How often the next server was chosen. A retry without EDNS goes to the same one."""
        return self.transmissions - len(self.rejected_edns)

    @property
    def has_other_servers(self) -> bool:
        """Whether a server has not been queried yet, or may still respond."""
        return self.turns < len(self.servers) or bool(self.outstanding or self.tcp_exchanges)


# A client's query that waits for a resolution. It is a plain tuple, since one is made for every query.
_Waiter = tuple[DnsClient, Query, _Resolution]


class QueryForwarder:
    """A caching forwarder. `entropy(n)` returns n unpredictable bytes.

    `charge(client, size)` is called for each response that came over TCP, with its size in bytes.
    """

    def __init__(
        self,
        upstream: Upstream,
        scheduler: Scheduler,
        *,
        timeout: float,
        entropy: Callable[[int], bytes],
        counts: Counter[str],
        log: logging.Logger,
        charge: Callable[[bytes, int], None],
        max_waiting: int = MAX_WAITING,
    ) -> None:
        self._upstream = upstream
        self._scheduler = scheduler
        self._now = scheduler.now
        self._timeout = timeout
        self._entropy = entropy
        self._counts = counts
        self._log = log
        self._charge = charge
        self._max_waiting = max_waiting
        self._random_ids: list[int] = []
        self.servers: tuple[UpstreamServer, ...] = ()
        # The servers that alone are asked about a domain, by its name in wire format.
        self._zones: Mapping[bytes, Sequence[UpstreamServer]] = {}
        self._slow_until: dict[UpstreamServer, float] = {}
        self._unanswered: dict[UpstreamServer, set[bytes]] = {}
        self._responded_at: dict[UpstreamServer, float] = {}
        self._no_edns_until: dict[UpstreamServer, float] = {}
        self._looped_at: dict[UpstreamServer, float] = {}
        self._probes: dict[bytes, UpstreamServer] = {}
        self._probe_at = 0.0
        self._resolutions: dict[bytes, _Resolution] = {}
        self._by_id: dict[int, _Resolution] = {}
        self._waiters: Shares[_Waiter] = Shares()
        self._tcp: Shares[object] = Shares()
        self._cache = ResponseCache()
        self._timer: Timer | None = None
        # A histogram of response times: the count for each of BUCKETS_S and above, and their sum.
        self.latency = [0] * (len(BUCKETS_S) + 1)
        self.latency_sum = 0.0

    # --- servers ---

    def set_servers(self, servers: Sequence[UpstreamServer]) -> None:
        """Use these servers from now on."""
        if tuple(servers) != self.servers:
            self.servers = tuple(servers)
            self._cache.clear()
            self._slow_until.clear()
            self._unanswered.clear()
            self._responded_at.clear()
            self._no_edns_until.clear()
            self._probe_at = self._now()
            self._restart_misdirected()

    def set_zones(self, zones: Mapping[bytes, Sequence[UpstreamServer]]) -> None:
        """Ask only these servers about the names in their domains. The longest domain that matches applies."""
        if zones != self._zones:
            self._zones = zones
            self._cache.clear()
            self._restart_misdirected()

    def _restart_misdirected(self) -> None:
        """Resolve again what waits for a former server, which has often been replaced because it does not answer."""
        for resolution in list(self._resolutions.values()):
            zone = self.find_zone(resolution.query.name)
            if not set(resolution.servers).issubset(self.servers if zone is None else zone):
                self._end_resolution(resolution)
                while resolution.waiters:
                    client, query, _ = waiter = resolution.waiters.pop()
                    self._waiters.remove(client.address, waiter)
                    self.resolve(query, client, SERVFAIL)

    def find_zone(self, name: bytes) -> Sequence[UpstreamServer] | None:
        """Return the servers of the domain of `set_zones` that has a name, or None."""
        while self._zones and name:
            if name in self._zones:
                return self._zones[name]
            name = name[name[0] + 1 :]
        return None

    @property
    def loops(self) -> list[UpstreamServer]:
        """The servers that are not used because they forward our queries back to us."""
        oldest = self._now() - _LOOP_MEMORY_S
        return [server for server in self.servers if self._looped_at.get(server, oldest) > oldest]

    @property
    def silent(self) -> list[UpstreamServer]:
        """The servers that have left the last queries unanswered, if those are recent."""
        oldest, loops = self._now() - _SILENT_MEMORY_S, self.loops
        failing = (server for server in self.servers if len(self._unanswered.get(server, ())) >= _SILENT_NAMES)
        return [server for server in failing if self._slow_until[server] > oldest and server not in loops]

    @property
    def pending(self) -> int:
        """The number of resolutions in progress."""
        return len(self._resolutions)

    def _on_probe(self, name: bytes) -> None:
        """Handle a query that may be our own loop probe. If it is, the server that got the probe forwards to us."""
        server = self._probes.get(name)
        if server is None:
            return
        if server not in self.loops:
            self._log.warning("upstream DNS server %s forwards to this one, so it is not asked", server)
        self._looped_at[server] = self._now()
        for query_id, resolution in list(self._by_id.items()):
            if resolution.outstanding.get(query_id) == server:
                self.on_unreachable(query_id)

    def _send_loop_probes(self, now: float) -> None:
        self._probe_at = now + _LOOP_PROBE_S
        self._probes.clear()
        for server in self.servers:
            label = self._entropy(8).hex().encode()
            name = bytes((len(label),)) + label + _PROBE_DOMAIN
            self._probes[name] = server
            question = name + TXT.to_bytes(2, "big") + b"\0\1"
            query_id = self._choose_id()
            self._upstream.send(server, query_id, _ID_AND_FLAGS.pack(query_id, RECURSION_DESIRED) + _COUNTS + question)
            # Only the probe's return as a query matters, not the response.
            self._upstream.release(query_id)

    def _rank_servers(self, servers: Sequence[UpstreamServer], now: float) -> list[UpstreamServer]:
        """The usable ones of these servers, slow ones last."""
        loops = self.loops
        usable = [server for server in servers if server not in loops]
        return sorted(usable, key=lambda server: self._slow_until.get(server, 0.0) > now)

    def _mark_slow(self, server: UpstreamServer, name: bytes) -> None:
        if len(names := self._unanswered.setdefault(server, set())) < _SILENT_NAMES:
            names.add(name)
        if server not in self._slow_until:
            self._log.info("upstream DNS server %s does not answer", server)
        self._slow_until[server] = self._now() + _SLOW_SERVER_S

    # --- queries ---

    def resolve(self, query: Query, client: DnsClient, rcode: int) -> None:
        """Answer a client's valid query, at once or later; with `rcode` if there is no upstream server."""
        if query.name.endswith(_PROBE_DOMAIN):
            self._on_probe(query.name)
            client.send(build_response(query, client.tcp, rcode=NXDOMAIN))
            return
        # Only the name is lower-cased: the bytes of a type, such as HTTPS (65), may be letters.
        dnssec_ok = query.edns is not None and query.edns.dnssec_ok
        key = query.name + query.question[-4:] + _ID_AND_FLAGS.pack(dnssec_ok, query.flags & _FORWARDED_FLAGS)
        now = self._now()
        cached = self._cache.get(key, now)
        if cached is not None:
            self._counts["cached"] += 1
            client.send(cached[0].encode_for(query, client.tcp, cached[1]))
            return
        if self._waiters.total >= self._max_waiting and not self._evict_waiter(client):
            client.send(build_response(query, client.tcp, rcode=SERVFAIL))
            return
        resolution = self._resolutions.get(key)
        if resolution is None:
            if (servers := self.find_zone(query.name)) is None:
                servers = self.servers
                if now >= self._probe_at and servers:
                    self._send_loop_probes(now)
            else:
                rcode = SERVFAIL
            if self._slow_until or self._looped_at:
                servers = self._rank_servers(servers, now)
            if not servers:
                self._counts["no-upstream"] += 1
                client.send(build_response(query, client.tcp, rcode=rcode))
                return
            resolution = self._resolutions[key] = _Resolution(key, query, servers, now, now + _RETRANSMIT_S, [], {})
            self._counts["forwarded"] += 1
            self._transmit_query(resolution, servers[0], self._choose_id())
            if self._timer is None:
                self._timer = self._scheduler.call_later(_TICK_S, self._on_tick)
        waiter = client, query, resolution
        resolution.waiters.append(waiter)
        self._waiters.add(client.address, waiter)

    def _evict_waiter(self, client: DnsClient) -> bool:
        """Fail the oldest query of the client with the most. Returns False if `client` has the most itself."""
        self._counts["too-many-pending"] += 1
        waiter = self._waiters.choose_victim(client.address)
        if waiter is None:
            return False
        victim, query, resolution = waiter
        self._waiters.remove(victim.address, waiter)
        resolution.waiters.remove(waiter)
        if not resolution.waiters:
            self._end_resolution(resolution)
        victim.send(build_response(query, victim.tcp, rcode=SERVFAIL))
        return True

    def _uses_edns(self, resolution: _Resolution, server: UpstreamServer) -> bool:
        """Whether to send an OPT record. DNSSEC needs one, so its queries always try it first (RFC 6891 §6.2.2)."""
        if server in resolution.rejected_edns:
            return False
        if self._no_edns_until.get(server, 0.0) <= resolution.started_at:
            return True
        return resolution.query.edns is not None and resolution.query.edns.dnssec_ok

    def _encode_query(self, resolution: _Resolution, server: UpstreamServer, query_id: int) -> bytes:
        query = resolution.query
        head = _ID_AND_FLAGS.pack(query_id, query.flags & _FORWARDED_FLAGS)
        if (self._no_edns_until or resolution.rejected_edns) and not self._uses_edns(resolution, server):
            return head + _COUNTS + query.question
        opt = _OPT_DO if query.edns is not None and query.edns.dnssec_ok else _OPT
        return head + _COUNTS_EDNS + query.question + opt

    def _choose_id(self) -> int:
        """An unused, unpredictable query ID."""
        while True:
            if not self._random_ids:
                self._random_ids = list(_RANDOM_IDS.unpack(self._entropy(_RANDOM_IDS.size)))
            query_id = self._random_ids.pop()
            if query_id not in self._by_id:
                return query_id

    def _transmit_query(self, resolution: _Resolution, server: UpstreamServer, query_id: int) -> None:
        resolution.transmissions += 1
        resolution.outstanding[query_id] = server
        self._by_id[query_id] = resolution
        self._upstream.send(server, query_id, self._encode_query(resolution, server, query_id))

    def _retransmit_query(self, resolution: _Resolution, server: UpstreamServer | None = None) -> bool:
        """Query `server` again, or else the next one. Returns False if all were queried often enough."""
        count, servers = resolution.turns, resolution.servers
        if resolution.transmissions >= MAX_TRANSMISSIONS or (server is None and count >= _ROUNDS * len(servers)):
            return False
        server = server or servers[count % len(servers)]
        # A retransmission keeps its ID and port, since a second pair would double the chance of a spoofed response.
        query_ids = [query_id for query_id, queried in resolution.outstanding.items() if queried == server]
        self._transmit_query(resolution, server, query_ids[0] if query_ids else self._choose_id())
        return True

    def _release_id(self, query_id: int) -> UpstreamServer:
        """Stop waiting for the response with this ID; returns its server."""
        self._upstream.release(query_id)
        return self._by_id.pop(query_id).outstanding.pop(query_id)

    # --- responses ---

    def on_datagram(self, query_id: int, datagram: bytes) -> None:
        """Handle a datagram that arrived at the source port of this query ID."""
        resolution = self._by_id.get(query_id)
        if resolution is None:
            return
        if not matches_query(datagram, query_id, resolution.query):
            self._counts["reply-mismatch"] += 1
            return
        server = self._release_id(query_id)
        now = self._responded_at[server] = self._now()
        if self._slow_until and server in self._slow_until:
            del self._slow_until[server], self._unanswered[server]
            self._log.info("upstream DNS server %s answers again", server)
        if datagram[2] & TRUNCATED >> 8:
            # A truncated response is not used: the missing part may be the essential one (RFC 2181 §9, RFC 7766 §5).
            self._retry_over_tcp(resolution, server, datagram)
        else:
            self._handle_response(resolution, server, datagram, now)

    def on_unreachable(self, query_id: int) -> None:
        """Handle the error that the query with this ID cannot reach its server."""
        resolution = self._by_id.get(query_id)
        if resolution is not None:
            self._mark_slow(self._release_id(query_id), resolution.query.name)
            self._fail_over(resolution)

    def _retry_over_tcp(self, resolution: _Resolution, server: UpstreamServer, truncated: bytes) -> None:
        client = min((client.address for client, _, _ in resolution.waiters), key=self._tcp.count)
        if self._tcp.total >= MAX_TCP or self._tcp.count(client) >= MAX_TCP_PER_CLIENT:
            self._counts["too-many-tcp"] += 1
            self._handle_response(resolution, server, truncated, self._now())
            return
        resolution.tcp_exchanges += 1
        self._counts["tcp-retries"] += 1
        query_id = self._choose_id()

        def on_done(message: bytes | None) -> None:
            self._tcp.remove(client, on_done)
            resolution.tcp_exchanges -= 1
            if self._resolutions.get(resolution.key) is not resolution:
                return
            if message is None or not matches_query(message, query_id, resolution.query):
                if truncated[6:8] == _NO_ANSWERS and resolution.has_other_servers:
                    self._counts["upstream-failures"] += 1
                    self._fail_over(resolution)
                    return
                message = truncated
            self._charge(client, len(message))
            self._handle_response(resolution, server, message, self._now())

        self._tcp.add(client, on_done)
        self._upstream.query_over_tcp(server, self._encode_query(resolution, server, query_id), on_done)

    def _handle_response(self, resolution: _Resolution, server: UpstreamServer, message: bytes, now: float) -> None:
        """Deliver a response, unless it is an error and another server may have a better one."""
        try:
            response = parse_response(message, 12 + len(resolution.query.question) * message[5])
        except MessageError:
            if message[3] & RCODE not in FAILURES:
                self._counts["malformed-replies"] += 1
                self._fail_over(resolution)
                return
            # Old servers reject a query by returning its header, with counts of records that are not there.
            response = failure_response(message[3] & RCODE)
        # Extended RCODEs concern our OPT record, not the client's.
        if response.rcode in FAILURES or response.rcode > RCODE:
            self._counts["upstream-failures"] += 1
            resolution.rcode = SERVFAIL if response.rcode > RCODE else response.rcode
            if response.rcode in (FORMERR, NOTIMP) and not response.edns and self._uses_edns(resolution, server):
                resolution.rejected_edns += (server,)
                if self._retransmit_query(resolution, server):
                    return
            self._fail_over(resolution)
            return
        if declines_recursion(message, response, resolution.query):
            resolution.referred += (server,)
            # If another server fails, clients must get its error, after which they try again.
            if any(other not in resolution.referred for other in resolution.servers):
                self._counts["upstream-failures"] += 1
                self._fail_over(resolution)
                return
        if server in resolution.rejected_edns:
            # Only this success shows that the server rejected EDNS and not the question.
            self._no_edns_until[server] = now + _NO_EDNS_S
        elapsed = now - resolution.started_at
        self.latency[bisect_left(BUCKETS_S, elapsed)] += 1
        self.latency_sum += elapsed
        self._deliver_response(resolution, response, now)

    def _fail_over(self, resolution: _Resolution) -> None:
        """After a server failed, query one that was not tried yet, or give up if no response can come any more."""
        now = self._now()
        if resolution.turns < len(resolution.servers) and self._retransmit_query(resolution):
            resolution.retransmit_at = now + _RETRANSMIT_S
        elif not resolution.outstanding and not resolution.tcp_exchanges:
            self._deliver_response(resolution, failure_response(resolution.rcode), now)

    def _deliver_response(self, resolution: _Resolution, response: UpstreamResponse, now: float) -> None:
        """Cache the result of a resolution and send it to all waiting clients."""
        self._end_resolution(resolution)
        if response.ttl and resolution.query.flags & RECURSION_DESIRED:
            self._cache.put(resolution.key, response, now, resolution.waiters[0][0].address)
        for waiter in resolution.waiters:
            client, query, _ = waiter
            self._waiters.remove(client.address, waiter)
            client.send(response.encode_for(query, client.tcp))
        # Waiters refer to their resolution, and the cycle would be left to the garbage collector.
        resolution.waiters.clear()

    def _end_resolution(self, resolution: _Resolution) -> None:
        del self._resolutions[resolution.key]
        while resolution.outstanding:
            self._release_id(next(iter(resolution.outstanding)))

    # --- timers ---

    def _on_tick(self) -> None:
        now, self._timer = self._now(), None
        for resolution in list(self._resolutions.values()):
            if now >= resolution.started_at + self._timeout:
                self._counts["timeouts"] += 1
                self._mark_silent_servers(resolution)
                self._deliver_response(resolution, failure_response(resolution.rcode), now)
            elif now >= resolution.retransmit_at:
                self._mark_silent_servers(resolution)
                self._retransmit_query(resolution)
                is_last_next = resolution.turns == (_ROUNDS - 1) * len(resolution.servers)
                resolution.retransmit_at = now + (_LAST_ROUND_WAIT_S if is_last_next else _RETRANSMIT_S)
        self._timer = self._scheduler.call_later(_TICK_S, self._on_tick) if self._resolutions else None

    def _mark_silent_servers(self, resolution: _Resolution) -> None:
        for server in resolution.outstanding.values():
            # If the server answered other queries meanwhile, the name is slow, not the server.
            if self._responded_at.get(server, -1.0) <= resolution.started_at:
                self._mark_slow(server, resolution.query.name)

    def stop(self) -> None:
        """Stop the timer, which abandons all resolutions."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
