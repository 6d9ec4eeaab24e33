"""Deletes the conntrack entries of unused addresses, and never one of an address's next owner.

An entry does not show its age, and the notice of a release may be old when a slow router reads it. A *cleanup*
therefore has three steps, whose order makes it safe at any speed:

1. It lists the entries of all addresses that are due, in one walk of the table.
2. For the addresses that have entries, it asks their hosts whether they are still unused.
3. It deletes the listed entries of those that are.

Source: docs/protocol/extensions.md, "Vacancies".
"""

import asyncio
import contextlib
import itertools
import logging
import struct
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from enum import IntEnum

from mesh.base.interfaces import GossipError
from mesh.base.names import PeerName
from mesh.gossip.channels import GossipChannel
from weave_py.router.containers.stale_entries import Entries, delete_entries, extract_number, find_entries
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.ranges import Range, RangeSet
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.waiting import run_until_first_ends, wait_for_event

# Unless a pod waits, a cleanup follows the previous one after this many times its CPU time, or after the maximum.
_PAUSE_FACTOR, MAX_PAUSE_S = 200, 30.0
_REPLY_TIMEOUT_S = 3.0
_FORMAT = 1
_HEADER, _RUN = struct.Struct(">BBI"), struct.Struct(">II")
_MAX_RUNS = 8192


class _Kind(IntEnum):
    """The kinds of unicasts. Replication uses the lower numbers."""

    CLEAN = 4
    REPLY = 5
    QUERY = 6


def collect_ranges(numbers: Iterable[int]) -> RangeSet:
    return RangeSet(Range(number, number + 1) for number in numbers)


class ConntrackCleaner:
    """Carries out this host's cleanups, and asks the other hosts for theirs.

    `select_unused(host, addresses)` returns those that are unused, or None if the host must be asked.
    """

    channel: GossipChannel

    def __init__(
        self,
        ourself: PeerName,
        universe: Range,
        families: Callable[[], Families],
        select_unused: Callable[[PeerName, Collection[int]], RangeSet | None],
        log: logging.Logger,
    ) -> None:
        self._ourself = ourself
        self._universe = universe
        self._families = families
        self._select_unused = select_unused
        self._log = log
        self._due: defaultdict[PeerName, RangeSet] = defaultdict(RangeSet)
        # Our addresses that were due when the running cleanup began.
        self._running = RangeSet()
        # The number of each request that a peer's pod waits for.
        self._requests: dict[PeerName, int] = {}
        self._is_requested = asyncio.Event()
        self._numbers = itertools.count(1)
        self._replies: dict[tuple[PeerName, int], asyncio.Future[RangeSet]] = {}
        # No pod waits for the peers that have missed a reply, such as those of Weave Net.
        self._silent: set[PeerName] = set()
        self.reconciler = Reconciler("conntrack-deletion", self._clean_and_pause, log)

    def schedule(self, host: PeerName, addresses: Iterable[Range]) -> None:
        """Include a host's unused addresses in the next cleanup."""
        for run in addresses:
            self._due[host].add(run.clip(self._universe))
        self.reconciler.wake()

    def schedule_at(self, peer: PeerName, addresses: RangeSet) -> None:
        """Have a peer include unused addresses of ours in its next cleanup."""
        self._send(peer, _encode_message(_Kind.CLEAN, 0, addresses))

    def is_due(self, number: int) -> bool:
        """Whether one of our addresses still waits for a cleanup on this host."""
        return number in self._running or number in self._due.get(self._ourself, ())

    async def clean_here(self, addresses: RangeSet) -> None:
        """Clean up addresses of ours on this host now. Raises OSError."""
        await self._clean({self._ourself: addresses}, {})

    async def clean_everywhere(self, addresses: RangeSet) -> None:
        """Have all hosts clean up addresses of ours now. Raises OSError if that fails here."""
        number = next(self._numbers)
        peers = set(self.channel.incarnations.peers)
        message, awaited = _encode_message(_Kind.CLEAN, number, addresses), peers - self._silent
        for peer in peers - awaited:
            self._send(peer, message)
        calls = asyncio.gather(*(self._call(peer, number, message) for peer in awaited))
        try:
            await self.clean_here(addresses)
        finally:
            await calls

    def forget_peers(self, peers: Collection[PeerName]) -> None:
        self._silent.difference_update(peers)

    # --- cleanups ---

    async def _clean_and_pause(self) -> None:
        self._is_requested.clear()
        due, requests, self._due, self._requests = self._due, self._requests, defaultdict(RangeSet), {}
        self._running = due.get(self._ourself, RangeSet())
        try:
            pause = min(_PAUSE_FACTOR * await self._clean(due, requests), MAX_PAUSE_S) if due else 0.0
        except OSError as error:
            self._log.warning("unable to delete the conntrack entries of released addresses: %s", error)
            for host, addresses in due.items():
                self.schedule(host, addresses)
            pause = MAX_PAUSE_S
        self._running = RangeSet()
        await wait_for_event(self._is_requested, pause)

    async def _clean(self, due: dict[PeerName, RangeSet], requests: dict[PeerName, int]) -> float:
        """Return the CPU seconds that the listing has taken. Raises OSError."""
        addresses = RangeSet(itertools.chain.from_iterable(due.values()))
        found, seconds = await asyncio.to_thread(_measure_listing, addresses, self._families())
        tracked = collect_ranges(map(extract_number, found))
        suspects = {host: tracked.intersection(addresses) for host, addresses in due.items()}

        async def serve_request(host: PeerName, number: int) -> None:
            await self._delete_confirmed({host: suspects.pop(host)}, found, asyncio.Event())
            self._send(host, _encode_message(_Kind.REPLY, number, ()))

        # A host that is slow to reply must not keep another one's pod waiting.
        await asyncio.gather(*itertools.starmap(serve_request, requests.items()))
        await self._delete_confirmed(suspects, found, self._is_requested)
        return seconds

    async def _delete_confirmed(self, suspects: dict[PeerName, RangeSet], found: Entries, stop: asyncio.Event) -> None:
        """Delete the entries of the addresses that are unused. Hosts that do not confirm before `stop` stay due."""
        answers = {host: self._select_unused(host, _list_numbers(runs)) for host, runs in suspects.items() if runs}
        asked = [host for host in answers if answers[host] is None and host in self.channel.incarnations.peers]

        async def ask(host: PeerName, number: int) -> None:
            answers[host] = await self._call(host, number, _encode_message(_Kind.QUERY, number, suspects[host]))

        async def ask_all() -> None:
            await asyncio.gather(*map(ask, asked, self._numbers, strict=False))

        await run_until_first_ends(ask_all(), stop.wait())
        for host in asked:
            if answers[host] is None:
                self.schedule(host, suspects[host])
        if unused := RangeSet(run for runs in answers.values() for run in runs or ()):
            stale = {address: entries for address, entries in found.items() if extract_number(address) in unused}
            count = await asyncio.to_thread(delete_entries, stale)
            self._log.debug("deleted %d conntrack entries of %d addresses", count, len(stale))

    # --- messages ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """Raises GossipError."""
        if message[0] != _FORMAT or message[1] not in tuple(_Kind) or sender not in self.channel.incarnations.peers:
            return
        kind, number, addresses = _decode_message(message, self._universe)
        self._silent.discard(sender)
        if kind is _Kind.QUERY:
            unused = self._select_unused(self._ourself, _list_numbers(addresses))
            self._send(sender, _encode_message(_Kind.REPLY, number, unused or ()))
        elif kind is _Kind.CLEAN:
            self.schedule(sender, addresses)
            if number:
                self._requests[sender] = number
                self._is_requested.set()
        elif (reply := self._replies.get((sender, number))) and not reply.done():
            reply.set_result(addresses)

    async def _call(self, peer: PeerName, number: int, message: bytes) -> RangeSet | None:
        """Send a message, and return the addresses of its reply; None if there is none in time."""
        reply = self._replies[peer, number] = asyncio.Future[RangeSet]()
        try:
            self._send(peer, message)
            return await asyncio.wait_for(reply, _REPLY_TIMEOUT_S)
        except TimeoutError:
            self._silent.add(peer)
            return None
        finally:
            del self._replies[peer, number]

    def _send(self, peer: PeerName, message: bytes) -> None:
        with contextlib.suppress(GossipError):
            self.channel.unicast(peer, message)


def _list_numbers(addresses: RangeSet) -> list[int]:
    return list(itertools.islice((number for run in addresses for number in range(*run)), _MAX_RUNS))


def _measure_listing(addresses: RangeSet, families: Families) -> tuple[Entries, float]:
    started = time.thread_time()
    return find_entries(addresses, families), time.thread_time() - started


def _encode_message(kind: _Kind, number: int, addresses: Iterable[Range]) -> bytes:
    runs = (_RUN.pack(run.start, run.end - 1) for run in itertools.islice(addresses, _MAX_RUNS))
    return _HEADER.pack(_FORMAT, kind, number) + b"".join(runs)


def _decode_message(message: bytes, universe: Range) -> tuple[_Kind, int, RangeSet]:
    count, rest = divmod(len(message) - _HEADER.size, _RUN.size)
    if rest or not 0 <= count <= _MAX_RUNS:
        raise GossipError(f"vacancies: a message of {len(message)} bytes is no list of up to {_MAX_RUNS} ranges")
    _, kind, number = _HEADER.unpack_from(message)
    runs = _RUN.iter_unpack(message[_HEADER.size :])
    return _Kind(kind), number, RangeSet(Range(first, last + 1).clip(universe) for first, last in runs)
