"""Forwards questions to upstream servers: chooses the server, repeats questions, and selects the answer.

Equal questions of several clients are sent once; this also ends loops, since a question that comes back to us waits for
itself. Servers are asked in order: the next one as well if an answer takes long, and at once if one refuses or fails.
The first good answer counts. A server that was slow is asked last for a while, one that forwards our questions back to
us (found by a probe) not at all. Waiting queries, TCP connections and the cache are limited and shared among clients.
Source: RFC 5452, RFC 6891, RFC 7766, RFC 9520.
"""

import logging
import struct
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from dns.cache import ReplyCache
from dns.interfaces import Client
from dns.message import (
    AUTHENTIC,
    CHECKING_DISABLED,
    FORMERR,
    NOTIMP,
    RCODE,
    RECURSION_DESIRED,
    REFUSED,
    SERVFAIL,
    TRUNCATED,
    TXT,
    MessageError,
    Query,
    build_reply,
    opt_record,
)
from dns.resolv_conf import Server
from dns.shares import Shares
from dns.upstream_reply import Reply, failure_reply, parse_reply
from mesh.base.scheduler import Scheduler, Timer

MOST_WAITING = 1000
MOST_TCP, MOST_TCP_PER_CLIENT = 256, 64
_NEXT_AFTER_S = 1.0
_TICK_S = 0.25
MOST_TRIES = 6
_SLOW_FOR_S = 10.0
_WITHOUT_EDNS_FOR_S = 60.0
_PROBE_INTERVAL_S, _LOOP_MEMORY_S = 60.0, 130.0
_FAILURES = (FORMERR, SERVFAIL, NOTIMP, REFUSED)
_FORWARDED = RECURSION_DESIRED | AUTHENTIC | CHECKING_DISABLED
_ID_AND_FLAGS = struct.Struct(">HH")
_RANDOM_IDS = struct.Struct("256H")
_WITH_OPT, _WITHOUT = b"\0\1\0\0\0\0\0\1", b"\0\1\0\0\0\0\0\0"
_OPT, _OPT_DO = opt_record(False), opt_record(True)
BUCKETS_S = (0.002, 0.01, 0.05, 0.2, 1.0, 5.0)


class Upstream(Protocol):
    """The sockets that a forwarder uses."""

    def send(self, server: Server, number: int, message: bytes) -> None:
        """Send a datagram from the port of query id `number`. Replies and errors are reported to the forwarder."""

    def release(self, number: int) -> None:
        """Close the port of a query id."""

    def ask_tcp(self, server: Server, message: bytes, done: Callable[[bytes | None], None]) -> None:
        """Send one message over TCP; `done` is called once, with the answer or None."""


@dataclass(slots=True, eq=False)
class _Pending:
    """A question in progress. `tries`: the servers that have not answered, by query id.

    `without_edns`: the servers that rejected it with an OPT record. `rcode`: the answer if no server resolves it.
    """

    key: bytes
    query: Query
    order: Sequence[Server]
    since: float
    next_at: float
    waiting: dict["_Waiter", None]
    tries: dict[int, Server]
    asked: int = 0
    tcp: int = 0
    without_edns: tuple[Server, ...] = ()
    rcode: int = SERVFAIL


@dataclass(slots=True, eq=False)
class _Waiter:
    """A client's query that waits for a question in progress."""

    pending: _Pending
    query: Query
    client: Client


class Forwarder:
    """Forwards questions. `entropy(n)` gives n unpredictable bytes; `domain` is ours, in wire form.

    `charge(client, size)` is called for each reply that came by TCP, with its size in bytes.
    """

    def __init__(
        self,
        upstream: Upstream,
        scheduler: Scheduler,
        *,
        timeout: float,
        domain: bytes,
        entropy: Callable[[int], bytes],
        counts: Counter[str],
        log: logging.Logger,
        charge: Callable[[bytes, int], None],
        most_waiting: int = MOST_WAITING,
    ) -> None:
        self._upstream = upstream
        self._scheduler = scheduler
        self._timeout = timeout
        self._domain = domain
        self._entropy = entropy
        self._counts = counts
        self._log = log
        self._charge = charge
        self._most_waiting = most_waiting
        self._random: list[int] = []
        self.servers: tuple[Server, ...] = ()
        self._slow: dict[Server, float] = {}
        self._replied_at: dict[Server, float] = {}
        # Until when each server that does not support EDNS is queried without it.
        self._plain: dict[Server, float] = {}
        self._loops: dict[Server, float] = {}
        self._probes: dict[bytes, Server] = {}
        self._probe_at = 0.0
        self._pending: dict[bytes, _Pending] = {}
        self._by_id: dict[int, _Pending] = {}
        self._waiters: Shares[_Waiter] = Shares()
        self._tcp: Shares[object] = Shares()
        self._cache = ReplyCache()
        self._timer: Timer | None = None
        # Number of answers by duration, for BUCKETS_S and above, and the sum of durations.
        self.latency = [0] * (len(BUCKETS_S) + 1)
        self.latency_sum = 0.0

    # --- servers ---

    def set_servers(self, servers: Sequence[Server]) -> None:
        """Use these servers from now on."""
        if tuple(servers) != self.servers:
            self.servers = tuple(servers)
            self._cache.clear()
            self._slow.clear()
            self._replied_at.clear()
            self._plain.clear()
            self._probe_at = self._scheduler.now()

    @property
    def loops(self) -> list[Server]:
        """Servers that are not used because they forward our questions to us."""
        oldest = self._scheduler.now() - _LOOP_MEMORY_S
        return [server for server in self.servers if self._loops.get(server, -_LOOP_MEMORY_S) > oldest]

    @property
    def pending(self) -> int:
        """The number of questions in progress."""
        return len(self._pending)

    def probed(self, name: bytes) -> None:
        """A question arrived that only this router sends: the server that got it forwards to us."""
        server = self._probes.get(name)
        if server is None:
            return
        if server not in self.loops:
            self._log.warning("upstream DNS server %s forwards to this one, so it is not asked", server)
        self._loops[server] = self._scheduler.now()
        for number in [number for number, pending in self._by_id.items() if pending.tries[number] == server]:
            self.failed(number)

    def _probe(self, now: float) -> None:
        self._probe_at = now + _PROBE_INTERVAL_S
        self._probes.clear()
        for server in self.servers:
            label = b"weave-loop-" + self._entropy(8).hex().encode()
            name = bytes((len(label),)) + label + self._domain
            self._probes[name] = server
            question = name + TXT.to_bytes(2, "big") + b"\0\1"
            number = self._number()
            self._upstream.send(server, number, _ID_AND_FLAGS.pack(number, RECURSION_DESIRED) + _WITHOUT + question)
            # Only the probe's return as a query matters, not the reply.
            self._upstream.release(number)

    # --- questions ---

    def ask(self, query: Query, client: Client, rcode: int) -> None:
        """Answer a client's valid query, at once or later; with `rcode` if there is no server."""
        # Only the name is lower-cased: the bytes of a type, such as HTTPS (65), may be letters.
        dnssec_ok = query.edns is not None and query.edns.dnssec_ok
        key = query.name + query.question[-4:] + _ID_AND_FLAGS.pack(dnssec_ok, query.flags & _FORWARDED)
        now = self._scheduler.now()
        kept = self._cache.get(key, now)
        if kept is not None:
            self._counts["cached"] += 1
            client.send(kept[0].for_client(query, client.tcp, kept[1]))
            return
        if self._waiters.total >= self._most_waiting and not self._evict_waiter(client):
            client.send(build_reply(query, client.tcp, rcode=SERVFAIL))
            return
        pending = self._pending.get(key)
        if pending is None:
            if now >= self._probe_at and self.servers:
                self._probe(now)
            order = self._order(now) if self._slow or self._loops else self.servers
            if not order:
                self._counts["no-upstream"] += 1
                client.send(build_reply(query, client.tcp, rcode=rcode))
                return
            pending = self._pending[key] = _Pending(key, query, order, now, now + _NEXT_AFTER_S, {}, {})
            self._counts["forwarded"] += 1
            self._try(pending)
            if self._timer is None:
                self._timer = self._scheduler.call_later(_TICK_S, self._tick)
        waiter = _Waiter(pending, query, client)
        pending.waiting[waiter] = None
        self._waiters.add(client.address, waiter)

    def _evict_waiter(self, client: Client) -> bool:
        """Fail the oldest query of the client with the most. Returns False if `client` has the most itself."""
        self._counts["too-many-pending"] += 1
        victim = self._waiters.choose_victim(client.address)
        if victim is None:
            return False
        self._waiters.remove(victim.client.address, victim)
        del victim.pending.waiting[victim]
        if not victim.pending.waiting:
            self._end(victim.pending)
        victim.client.send(build_reply(victim.query, victim.client.tcp, rcode=SERVFAIL))
        return True

    def _order(self, now: float) -> list[Server]:
        """The servers in the order in which to ask them."""
        loops = self.loops
        servers = [server for server in self.servers if server not in loops]
        return sorted(servers, key=lambda server: self._slow.get(server, 0.0) > now)

    def _uses_edns(self, pending: _Pending, server: Server) -> bool:
        """Whether to send an OPT record. DNSSEC needs one, so its queries always try it first (RFC 6891 §6.2.2)."""
        if server in pending.without_edns:
            return False
        if self._plain.get(server, 0.0) <= pending.since:
            return True
        return pending.query.edns is not None and pending.query.edns.dnssec_ok

    def _message(self, pending: _Pending, server: Server, number: int) -> bytes:
        query = pending.query
        head = _ID_AND_FLAGS.pack(number, query.flags & _FORWARDED)
        if (self._plain or pending.without_edns) and not self._uses_edns(pending, server):
            return head + _WITHOUT + query.question
        opt = _OPT_DO if query.edns is not None and query.edns.dnssec_ok else _OPT
        return head + _WITH_OPT + query.question + opt

    def _number(self) -> int:
        """An unused, unpredictable query id."""
        while True:
            if not self._random:
                self._random = list(_RANDOM_IDS.unpack(self._entropy(_RANDOM_IDS.size)))
            number = self._random.pop()
            if number not in self._by_id:
                return number

    def _try(self, pending: _Pending, again: Server | None = None) -> bool:
        """Ask the next server, or one again; False if all were asked often enough."""
        if pending.asked >= MOST_TRIES or (again is None and pending.asked >= 2 * len(pending.order)):
            return False
        server = again or pending.order[pending.asked % len(pending.order)]
        pending.asked += 1
        for number, asked in pending.tries.items():  # noqa: B007
            if asked == server:
                # A retransmission keeps its id and port: a second pair would double a forger's chance.
                break
        else:
            number = self._number()
            pending.tries[number] = server
            self._by_id[number] = pending
        self._upstream.send(server, number, self._message(pending, server, number))
        return True

    def _end_try(self, number: int) -> Server:
        """Stop waiting for the reply with this id; returns its server."""
        self._upstream.release(number)
        return self._by_id.pop(number).tries.pop(number)

    # --- answers of servers ---

    def received(self, number: int, datagram: bytes) -> None:
        """Handle a datagram that arrived at the port of query id `number`."""
        pending = self._by_id.get(number)
        if pending is None:
            return
        if not _is_reply(datagram, number, pending.query):
            self._counts["reply-mismatch"] += 1
            return
        server = self._end_try(number)
        now = self._replied_at[server] = self._scheduler.now()
        if self._slow and server in self._slow:
            del self._slow[server]
            self._log.info("upstream DNS server %s answers again", server)
        if datagram[2] & TRUNCATED >> 8:
            # A truncated reply is not used: the missing part may be the essential one (RFC 2181 §9, RFC 7766 §5).
            self._retry_by_tcp(pending, server, datagram)
        else:
            self._judge(pending, server, datagram, now)

    def _retry_by_tcp(self, pending: _Pending, server: Server, truncated: bytes) -> None:
        client = min((waiter.client.address for waiter in pending.waiting), key=self._tcp.count)
        if self._tcp.total >= MOST_TCP or self._tcp.count(client) >= MOST_TCP_PER_CLIENT:
            self._counts["too-many-tcp"] += 1
            self._judge(pending, server, truncated, self._scheduler.now())
            return
        pending.tcp += 1
        self._counts["tcp-retries"] += 1
        number = self._number()

        def done(reply: bytes | None) -> None:
            self._tcp.remove(client, done)
            pending.tcp -= 1
            if self._pending.get(pending.key) is not pending:
                return
            if reply is None or not _is_reply(reply, number, pending.query):
                reply = truncated
            self._charge(client, len(reply))
            self._judge(pending, server, reply, self._scheduler.now())

        self._tcp.add(client, done)
        self._upstream.ask_tcp(server, self._message(pending, server, number), done)

    def _judge(self, pending: _Pending, server: Server, message: bytes, now: float) -> None:
        """Deliver a reply, unless another server may have a better one."""
        try:
            reply = parse_reply(message, 12 + len(pending.query.question) * message[5])
        except MessageError:
            if message[3] & RCODE not in _FAILURES:
                self._counts["malformed-replies"] += 1
                self._failure(pending)
                return
            # Old servers reject a query by returning its header, with counts of records that are not there.
            reply = failure_reply(message[3] & RCODE)
        # Extended response codes concern our OPT record, not the client's.
        if reply.rcode in _FAILURES or reply.rcode > RCODE:
            self._counts["upstream-failures"] += 1
            pending.rcode = SERVFAIL if reply.rcode > RCODE else reply.rcode
            if reply.rcode in (FORMERR, NOTIMP) and not reply.edns and self._uses_edns(pending, server):
                pending.without_edns += (server,)
                if self._try(pending, server):
                    return
            self._failure(pending)
            return
        if server in pending.without_edns:
            # Only this success shows that the server rejected EDNS and not the question.
            self._plain[server] = now + _WITHOUT_EDNS_FOR_S
        took = now - pending.since
        self.latency[bisect_left(BUCKETS_S, took)] += 1
        self.latency_sum += took
        self._deliver(pending, reply, now)

    def failed(self, number: int) -> None:
        """The query with this id cannot reach its server: ask another one."""
        pending = self._by_id.get(number)
        if pending is not None:
            self._mark_slow(self._end_try(number))
            self._failure(pending)

    def _failure(self, pending: _Pending) -> None:
        """One server fewer can still answer."""
        now = self._scheduler.now()
        fresh = pending.asked < len(pending.order)
        if fresh and self._try(pending):
            pending.next_at = now + _NEXT_AFTER_S
        elif not pending.tries and not pending.tcp:
            self._deliver(pending, failure_reply(pending.rcode), now)

    def _deliver(self, pending: _Pending, reply: Reply, now: float) -> None:
        """Cache the result of a question and send it to all waiting clients."""
        self._end(pending)
        if reply.ttl and pending.query.flags & RECURSION_DESIRED:
            self._cache.put(pending.key, reply, now, next(iter(pending.waiting)).client.address)
        for waiter in pending.waiting:
            client = waiter.client
            self._waiters.remove(client.address, waiter)
            client.send(reply.for_client(waiter.query, client.tcp))
        # Waiters refer to their question, and the cycle would be left to the garbage collector.
        pending.waiting.clear()

    def _end(self, pending: _Pending) -> None:
        del self._pending[pending.key]
        while pending.tries:
            self._end_try(next(iter(pending.tries)))

    # --- timers ---

    def _tick(self) -> None:
        now = self._scheduler.now()
        for pending in list(self._pending.values()):
            if now >= pending.since + self._timeout:
                self._counts["timeouts"] += 1
                self._late(pending)
                self._deliver(pending, failure_reply(pending.rcode), now)
            elif now >= pending.next_at:
                self._late(pending)
                pending.next_at = now + _NEXT_AFTER_S
                self._try(pending)
        self._timer = self._scheduler.call_later(_TICK_S, self._tick) if self._pending else None

    def _late(self, pending: _Pending) -> None:
        for server in pending.tries.values():
            # If the server answered other queries meanwhile, the name is slow, not the server.
            if self._replied_at.get(server, -1.0) <= pending.since:
                self._mark_slow(server)

    def _mark_slow(self, server: Server) -> None:
        if server not in self._slow:
            self._log.info("upstream DNS server %s does not answer", server)
        self._slow[server] = self._scheduler.now() + _SLOW_FOR_S

    def stop(self) -> None:
        """Drop all questions."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _is_reply(message: bytes, number: int, query: Query) -> bool:
    """Whether a message replies to this id and question. The name's case may differ; an error may omit the question."""
    if len(message) < 12 or message[0] << 8 | message[1] != number or message[2] & 0xF8 != 0x80 or message[4]:
        return False
    if message[5] != 1:
        return not message[5] and message[3] & RCODE in _FAILURES
    question = message[12 : 12 + len(query.question)]
    return question == query.question or (question[:-4].lower(), question[-4:]) == (query.name, query.question[-4:])
