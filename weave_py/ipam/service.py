"""Address allocation as an asyncio service, and the user of the gossip channel `IPallocation`.

Operations change memory; their answers and messages wait. At the end of the event loop's turn one `Journal.commit` on a
worker thread stores all changes, then answers and messages go out in order. Changes made during a commit form the next
one. If a commit fails, all changes that are not durable are undone, the affected operations fail with the journal's
error, and the service continues. Source: docs/protocol/ipam.md, "Messages".
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Any

from mesh.base.interfaces import Gossip, GossipError
from mesh.base.names import UNKNOWN, PeerName
from mesh.base.scheduler import until_beat
from weave_py.ipam import status, wire
from weave_py.ipam.allocator import Allocator
from weave_py.ipam.bootstrap import Init
from weave_py.ipam.interfaces import Address, Cidr, IpamError, Journal, JournalError, Mesh, Owned, Saved, Unavailable
from weave_py.ipam.ledger import Record
from weave_py.ipam.operations import Allocate, Answer, Broadcast, Claim, Effect, Operation, Order, Prime, Send
from weave_py.ipam.paxos import Node
from weave_py.ipam.ranges import Subnet
from weave_py.ipam.ring import Ring
from weave_py.ipam.wire import Kind

CHANNEL = "IPallocation"
_TICK_S = 5.0
# Seconds until a request for addresses is sent again for which there was no route.
_SEND_AGAIN_S = (0.1, 0.2, 0.4, 0.8)


class Ipam:
    """Address allocation of one peer (`mesh.base.interfaces.Gossiper`). `uid` is new at each start of the process.

    `lost`: this host's state was lost, so it waits for the ring of others and claims the addresses of its containers.
    `reclaim`: seconds after which the ranges of unreachable owners are taken over (`weave_py/ipam/reclaim.py`); None:
    never. `peer_removed` is called for another peer that has lost its last range, or that `take_over` was called for.
    `released` is called with the addresses that a commit took from their holders, before any client or peer gets them.
    """

    def __init__(
        self,
        name: PeerName,
        nickname: str,
        universe: Subnet,
        default_subnet: Subnet | None = None,
        init: Init | None = None,
        *,
        uid: int,
        mesh: Mesh,
        journal: Journal,
        rng: Random,
        log: logging.Logger,
        lost: bool = False,
        reclaim: float | None = None,
        peer_removed: Callable[[PeerName], None] = lambda name: None,
        released: Callable[[Collection[Address]], None] = lambda addresses: None,
    ) -> None:
        if universe.end >= 1 << universe.first.max_prefixlen:
            raise IpamError(f"invalid range {universe}: its last address is the last one there is")
        self.universe = universe
        self.default_subnet = default_subnet or universe
        # The owners in the committed ring; empty without a ring.
        self.owners: frozenset[PeerName] = frozenset()
        self._ourself = name
        self._peer_removed = peer_removed
        self._released = released
        self._journal = journal
        self._log = log
        self._worker = ThreadPoolExecutor(1, "ipam-journal")
        self._loop = asyncio.get_running_loop()
        self._gossip: Gossip | None = None
        self._futures: dict[Operation, asyncio.Future[Cidr | None]] = {}
        self._committing: asyncio.Future[None] | None = None
        self._turn_due: asyncio.Handle | None = None
        self._ticks: asyncio.TimerHandle | None = None
        self._trouble = ""
        self._said: tuple[int, Ring, bytes] | None = None

        def begin(saved: Saved | None) -> Allocator:
            node = Node(name, uid)
            return Allocator(
                node,
                nickname,
                universe,
                init or Init(),
                mesh=mesh,
                rng=rng,
                log=log,
                saved=saved,
                lost=lost,
                reclaim=reclaim,
            )

        self._begin = begin
        self._allocator: Allocator | None = None

    # --- start and stop ---

    async def start(self, gossip: Gossip) -> None:
        """Load what is stored and take part; before the mesh starts. Raises JournalError."""
        saved = await self._loop.run_in_executor(self._worker, self._journal.load)
        self._gossip = gossip
        self._allocator = self._begin(saved)
        self._update_owners()
        self._ticks = self._loop.call_later(_TICK_S, self._tick)
        self._soon()

    async def stop(self) -> None:
        """Answer all waiting operations, commit the last changes, and stop."""
        if self._ticks is not None:
            self._ticks.cancel()
        if self._allocator is not None:
            self._allocator.ledger.report_free()
            self._turn()
            while self._committing is not None:
                await asyncio.wait([self._committing])
                # The callback of one commit may have begun the next.
                await asyncio.sleep(0)
        for future in self._futures.values():
            if not future.done():
                future.set_exception(Unavailable("the router is stopping"))
        if self._turn_due is not None:
            self._turn_due.cancel()
        self._worker.shutdown()

    @property
    def _core(self) -> Allocator:
        assert self._allocator is not None, "start comes first"
        return self._allocator

    @property
    def ready(self) -> bool:
        """Whether there is a ring."""
        return self._allocator is not None and bool(self._allocator.ledger.ring)

    @property
    def seeds(self) -> tuple[PeerName, ...] | None:
        """The peers among which the first ring was divided, equal on all its peers; None without a ring."""
        return self._core.ledger.ring.seeds if self.ready else None

    # --- parsing ---

    def cidr(self, text: str) -> Cidr:
        """Parse an address with a prefix length. Raises IpamError with 2.8's texts."""
        made = Cidr.parse(text)
        if made.addr.version != self.universe.first.version:
            family = self.universe.first.version
            raise IpamError(f"invalid Non-IPv{family} address not supported: {text}")
        return made

    def subnet(self, text: str) -> Subnet:
        """Parse a subnet. Raises IpamError with 2.8's texts."""
        self.cidr(text)
        return Subnet.parse(text)

    # --- operations: cancel the task when the client is gone ---

    async def allocate(
        self, ident: str, subnet: Subnet | None = None, *, is_container: bool = False, timeout: float | None = None
    ) -> Cidr:
        """Allocate an address of a subnet durably. Waits without limit, or at most `timeout` seconds.

        Raises IpamError; Unavailable, with the reason, after `timeout` or if this router has left the ring.
        """
        operation = Allocate(ident, subnet or self.default_subnet, is_container)
        value = await self._wait(operation, self._core.allocate, timeout)
        assert value is not None, "an allocation is answered with an address"
        return value

    async def claim(
        self,
        ident: str,
        cidr: Cidr,
        *,
        is_container: bool = False,
        no_error_on_unknown: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Claim this address durably; waits for its owner like `allocate`. Raises IpamError, Unavailable."""
        operation = Claim(ident, cidr, is_container, lenient=no_error_on_unknown)
        await self._wait(operation, self._core.claim, timeout)

    async def prime(self, *, timeout: float | None = None) -> None:
        """Wait until there is a ring. Raises Unavailable."""
        await self._wait(Prime(), self._core.prime, timeout)

    def lookup(self, ident: str, subnet: Subnet | None = None) -> list[Cidr]:
        """The addresses of an identifier in a subnet."""
        return self._core.lookup(ident, subnet or self.default_subnet)

    def owned(self) -> Mapping[str, Owned]:
        """All identifiers with their addresses."""
        return self._core.ledger.leases.owned

    async def free(self, ident: str, address: Address) -> None:
        """Free one address, durably. Raises IpamError."""
        await self._wait(Order(), lambda order: self._core.free(order, ident, address))

    async def delete(self, ident: str) -> None:
        """Free all addresses of an identifier, durably. Raises IpamError."""
        await self._wait(Order(), lambda order: self._core.delete(order, ident))

    async def shut_down(self) -> None:
        """Transfer our ranges to another peer, and refuse operations until the next start."""
        await self._wait(Order(), self._core.shut_down)

    async def take_over(self, peer: str, *, force: bool = False) -> int:
        """Take over the ranges of a dead peer, given by nickname or name. Returns the number of addresses.

        Raises IpamError, also for a reachable peer unless `force` is set.
        """
        counts: list[int] = []
        name = self._core.nicknames.find(peer, self._core.ledger.ring.owners())
        await self._wait(Order(), lambda order: counts.append(self._core.take_over(order, peer, force=force)))
        # An owner was reported by the commit.
        if name is not None and name != self._ourself and not counts[0]:
            self._peer_removed(name)
        return counts[0]

    async def rejoin(self, spare: str | None = None) -> None:
        """Drop our ring durably, with the addresses of `spare`, and wait for the ring of others. Raises IpamError."""
        await self._wait(Order(), lambda order: self._core.rejoin(order, spare))

    async def _wait(self, operation: Any, submit: Any, timeout: float | None = None) -> Cidr | None:
        future: asyncio.Future[Cidr | None] = self._loop.create_future()
        self._futures[operation] = future
        try:
            submit(operation)
            self._soon()
            async with asyncio.timeout(timeout):
                return await asyncio.shield(future)
        except TimeoutError:
            reason = status.reason(self._core, operation)
            self._core.cancel(operation)
            raise Unavailable(reason) from None
        except asyncio.CancelledError:
            self._core.cancel(operation)
            raise
        finally:
            del self._futures[operation]

    # --- events on this host ---

    def pre_claim(self, found: Iterable[tuple[str, Cidr, bool]], stale: Iterable[tuple[str, Address]] = ()) -> None:
        """Claim what is on this host already: identifier, address, whether it is a container's.

        `stale`: stored holders with an address that they lose.
        """
        evicted = {address: ident for ident, address in stale}
        for ident, cidr, is_container in found:
            self._core.claim(
                Claim(ident, cidr, is_container, lenient=True, found=True, evicts=evicted.pop(cidr.addr, None))
            )
        for address, ident in evicted.items():
            self._core.ledger.release(ident, address)
        self._soon()

    def container_died(self, ident: str) -> None:
        self._core.container_died(ident, self._loop.time())
        self._soon()

    def container_started(self, ident: str) -> None:
        self._core.container_started(ident)

    def container_destroyed(self, ident: str) -> None:
        self._core.container_destroyed(ident)
        self._soon()

    def reconcile(self, live: Mapping[str, Iterable[Address]]) -> list[str]:
        """Compare with the identifiers and addresses that exist on this host; returns holders that do not.

        Containers among them lose their addresses if they are still missing half a minute later.
        """
        return self._core.reconcile(live, self._loop.time())

    def nickname(self, name: PeerName) -> str:
        """The nickname of a peer, also of an unreachable owner; empty if unknown."""
        return self._core.nicknames.of(name)

    def peer_gone(self, name: PeerName) -> None:
        """The mesh removed a peer."""
        self._core.peer_gone(name)

    def report(self) -> dict[str, Any]:
        """The report's `IPAM` object."""
        return status.report(self._core, self.default_subnet)

    def metrics(self) -> dict[str, float]:
        """Metrics by name."""
        return status.figures(self._core)

    # --- gossip (mesh.interfaces.Gossiper) ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        self._core.received_unicast(sender, message)
        self._soon()

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes | None:
        travels_on = self._core.received(source, message)
        self._soon()
        return message if travels_on else None

    def on_gossip(self, message: bytes) -> bytes | None:
        self._core.received(UNKNOWN, message)
        self._soon()
        return None

    def gossip(self) -> bytes | None:
        return None if self._allocator is None else self._state()

    def _state(self) -> bytes:
        """Our state, encoded.

        With a ring it is cached for a second, since a round of gossip goes to many neighbours.
        """
        now, ring = int(time.time()), self._core.ledger.committed
        if self._said is None or self._said[0] != now or self._said[1] is not ring or not ring:
            self._said = (now, ring, self._core.state(now))
        return self._said[2]

    # --- commits ---

    def _tick(self) -> None:
        self._ticks = self._loop.call_later(until_beat(_TICK_S, time.time()), self._tick)
        self._core.tick(self._loop.time())
        self._soon()

    def _soon(self) -> None:
        """Commit at the end of this turn of the event loop, or after the commit in progress."""
        if self._turn_due is None and self._committing is None:
            self._turn_due = self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._turn_due = None
        if self._committing is not None:
            return
        record, effects = self._core.take_turn()
        if not record.change:
            self._release(effects)
            return
        self._committing = self._loop.run_in_executor(self._worker, self._journal.commit, record.change)
        self._committing.add_done_callback(lambda done: self._committed(done, record, effects))

    def _committed(self, done: asyncio.Future[None], record: Record, effects: list[Effect]) -> None:
        self._committing = None
        try:
            done.result()
        except JournalError as error:
            effects = self._failed(effects, str(error))
        except Exception as error:
            # An unexpected error of the worker: treat it as a failed commit.
            self._log.error("unexpected error of the journal", exc_info=error)
            effects = self._failed(effects, f"unexpected error: {error}")
        else:
            self._core.ledger.commit(record)
            self._trouble = ""
            if record.change.ring is not None:
                self._update_owners()
            if record.change.released:
                self._released(record.change.released)
            # After a failure the next operation or tick tries again.
            self._soon()
        self._release(effects)

    def _update_owners(self) -> None:
        """Report the peers that the committed ring no longer has. Discarding our own ring removes no peer."""
        before, self.owners = self.owners, frozenset(self._core.ledger.committed.owners())
        if self.owners:
            for name in sorted(before - self.owners - {self._ourself}):
                self._loop.call_soon(self._peer_removed, name)

    def _failed(self, effects: list[Effect], reason: str) -> list[Effect]:
        if reason != self._trouble:
            self._trouble = reason
            self._log.error("%s; no address is allocated until this is resolved", reason)
        return self._core.roll_back(effects, reason)

    def _release(self, effects: list[Effect]) -> None:
        state: bytes | None = None
        told = False
        for effect in effects:
            if isinstance(effect, Answer):
                self._tell(effect)
                continue
            assert self._gossip is not None, "start comes first"
            if state is None:
                state = self._state()
            if isinstance(effect, Broadcast):
                # Each message contains the whole committed state, so one is enough.
                if not told:
                    self._gossip.broadcast(state)
                told = True
            else:
                self._send(self._gossip, effect, state)

    def _send(self, gossip: Gossip, send: Send, state: bytes, failures: int = 0) -> None:
        if send.wanted is None:
            message = bytes((Kind.RING_UPDATE,)) + state
        else:
            message = wire.encode_request(send.kind, send.wanted)
        try:
            gossip.unicast(send.peer, message)
        except GossipError as error:
            # A router that has just started learns of the ring before it has a route to the owners.
            if send.wanted is not None and send.wanted.size > 1 and failures < len(_SEND_AGAIN_S):
                self._loop.call_later(_SEND_AGAIN_S[failures], self._send, gossip, send, state, failures + 1)
            else:
                self._core.undeliverable(send, str(error))
                if self._core.effects:
                    self._soon()

    def _tell(self, answer: Answer) -> None:
        future = self._futures.get(answer.operation)
        if future is None or future.done():
            return
        if answer.error is not None:
            future.set_exception(answer.error)
        else:
            future.set_result(answer.value)
