"""Runs the allocator on the event loop, and is the `Gossiper` of the channel `IPallocation`.

Operations change memory, while their results and messages are held back. At the end of the event loop's turn, one
`Journal.commit` on a worker thread stores all changes (group commit); then results and messages go out in order.
Changes made during a commit form the next one. If a commit fails, all changes that are not durable are rolled back,
their operations fail with the journal's error, and the service continues. Source: docs/protocol/ipam.md, "Messages".
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Address
from random import Random
from typing import TYPE_CHECKING, Any

from mesh.base.interfaces import Gossip
from mesh.base.names import UNKNOWN, PeerName
from mesh.base.timers import until_aligned_tick
from weave_py.ipam import operations, status
from weave_py.ipam.allocator import Allocator
from weave_py.ipam.gossip import receive_state, receive_unicast
from weave_py.ipam.interfaces import (
    EXPOSED,
    Address,
    BootstrapMode,
    Cidr,
    IpamError,
    Journal,
    JournalError,
    Lease,
    Mesh,
    Unavailable,
)
from weave_py.ipam.ledger import IsBound, Transaction
from weave_py.ipam.operations import AllocatorCommand, Completion, Effect, Operation
from weave_py.ipam.paxos import ElectorId
from weave_py.ipam.ranges import Range, Subnet
from weave_py.ipam.refusals import Seeds
from weave_py.ipam.ring import Ring
from weave_py.ipam.sender import Sender

if TYPE_CHECKING:
    from weave_py.ipam.report_types import IpamReport

# At each tick, pending operations are retried and free counts are stored.
_TICK_S = 5.0


class Ipam:
    """The IPAM service of one peer. `uid` identifies its incarnation. Call `start` before anything else.

    `lost`: this host's state was lost, so it waits for the ring of others and claims the addresses of its containers.
    `reclaim`: seconds after which the ranges of unreachable owners are taken over, or None for never.
    `peer_removed` is called for another peer that has lost its last range, or that `take_over` was called for.
    `released` is called with the addresses that a commit took from their holders, before any client or peer gets them.
    """

    _allocator: Allocator

    def __init__(
        self,
        name: PeerName,
        nickname: str,
        universe: Subnet,
        default_subnet: Subnet | None = None,
        init: BootstrapMode | None = None,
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
        # Called after each commit, before its results, with the addresses whose users have ended.
        self.on_commit: Callable[[Collection[Address]], None] = lambda vacated: None
        # Awaited before `allocate` or `claim` returns an address that was free.
        self.prepare_address: Callable[[Address], Awaitable[None]] | None = None
        # Set before `start`. Free addresses that containers are using are not allocated.
        self.is_bound: IsBound = lambda address, requester: False
        # Returns the holder, if any, that gives up an address when this identifier claims it.
        self.find_yielding_holder: Callable[[str, Address], str | None] = lambda ident, address: None
        # Returns the addresses that the host may hold for another program. It never chooses one of these.
        self.list_presumed: Callable[[], Collection[Address]] = tuple
        # Set before `start`; see `Allocator`.
        self.explain_unreached: Callable[[], str] = str
        self._ourself = name
        self._is_frozen = False
        self._peer_removed = peer_removed
        self._released = released
        self._journal = journal
        self._log = log
        self._worker = ThreadPoolExecutor(1, "ipam-journal")
        self._loop = asyncio.get_running_loop()
        self._sender: Sender | None = None
        self._futures: dict[Operation, asyncio.Future[Cidr | None]] = {}
        self._committing: asyncio.Future[None] | None = None
        self._commit_handle: asyncio.Handle | None = None
        self._tick_timer: asyncio.TimerHandle | None = None
        # Why the last commit failed; empty if it did not.
        self.commit_error = ""
        self._make_allocator = partial(
            Allocator, ElectorId(name, uid), nickname, universe, init or BootstrapMode(),
            mesh=mesh, rng=rng, log=log, lost=lost, reclaim=reclaim,
        )  # fmt: skip

    # --- start and stop ---

    async def start(self, gossip: Gossip) -> None:
        """Load the stored state and start gossiping. Call it before the mesh starts. Raises JournalError."""
        saved = await self._loop.run_in_executor(self._worker, self._journal.load)
        self._allocator = self._make_allocator(saved=saved)
        self._sender = Sender(self._allocator, gossip, time.time, self._loop.call_later, self.schedule_commit)
        self._allocator.ledger.is_bound = self.is_bound
        self._allocator.explain_unreached = self.explain_unreached
        self._allocator.ledger.is_frozen = self._is_frozen
        self._update_owners()
        self._tick_timer = self._loop.call_later(_TICK_S, self._on_tick)
        self.schedule_commit()

    async def stop(self) -> None:
        """Commit the last changes, fail all pending operations, and stop."""
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        if self._sender is not None:
            self._allocator.ledger.report_free()
            self._start_commit()
            while self._committing is not None:
                await asyncio.wait([self._committing])
                # The callback of one commit may have begun the next.
                await asyncio.sleep(0)
        for future in self._futures.values():
            if not future.done():
                future.set_exception(Unavailable("the router is stopping"))
        if self._commit_handle is not None:
            self._commit_handle.cancel()
        self._worker.shutdown()

    @property
    def ready(self) -> bool:
        """Whether there is a ring."""
        return self._sender is not None and bool(self._allocator.ledger.ring)

    @property
    def has_pending_allocations(self) -> bool:
        return self.ready and bool(self._allocator.allocates)

    @property
    def ring(self) -> Ring:
        """The committed ring, which peers know too; empty if there is none. Only after `start`."""
        return self._allocator.ledger.committed

    @property
    def latest_ring(self) -> Ring:
        return self._allocator.ledger.ring

    @property
    def seeds(self) -> tuple[PeerName, ...] | None:
        """The peers among which the first ring was divided, equal on all its peers; None without a ring."""
        return self._allocator.ledger.ring.seeds if self.ready else None

    # --- parsing ---

    def parse_cidr(self, text: str) -> Cidr:
        """Parse an address with a prefix length. Raises IpamError with the texts of Weave Net 2.8."""
        cidr = Cidr.parse(text)
        if cidr.addr.version != self.universe.first.version:
            family = self.universe.first.version
            raise IpamError(f"invalid Non-IPv{family} address not supported: {text}")
        return cidr

    def parse_subnet(self, text: str) -> Subnet:
        """Parse a subnet. Raises IpamError with the texts of Weave Net 2.8."""
        self.parse_cidr(text)
        return Subnet.parse(text)

    # --- operations: cancel the calling task when its client is gone ---

    async def allocate(
        self,
        ident: str,
        subnet: Subnet | None = None,
        *,
        is_container: bool = False,
        avoid: tuple[Range, ...] = (),
        longest_free: bool = False,
        timeout: float | None = None,
    ) -> Cidr:
        """Allocate an address of a subnet durably. Waits without limit, or at most `timeout` seconds.

        Raises IpamError; Unavailable, with the reason, after `timeout` or if this router has left the ring.
        """
        subnet = subnet or self.default_subnet
        ignored = self.list_presumed() if ident == EXPOSED else ()
        operation = operations.Allocate(ident, subnet, is_container, avoid, longest_free, ignored)
        held = {cidr.addr for cidr in self.lookup(ident, subnet)}
        value = await self._run_operation(operation, self._allocator.allocate, timeout)
        assert value is not None, "an allocation is answered with an address"
        if self.prepare_address and value.addr not in held:
            await self.prepare_address(value.addr)
        return value

    async def ensure_host_leases(self, timeout: float | None = None) -> list[Cidr]:
        """Return the leases in the default subnet that the host may use. Without one, it is like `allocate`."""
        leases = [cidr for cidr in self.lookup(EXPOSED) if cidr.addr not in self.list_presumed()]
        return leases or [await self.allocate(EXPOSED, timeout=timeout)]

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
        operation = operations.Claim(ident, cidr, is_container, lenient=no_error_on_unknown)
        operation.evicts = self.find_yielding_holder(ident, cidr.addr)
        was_free = self.is_free(int(cidr.addr))
        await self._run_operation(operation, self._allocator.claim, timeout)
        if self.prepare_address and was_free:
            await self.prepare_address(cidr.addr)

    async def wait_for_ring(self, *, timeout: float | None = None) -> None:
        """Wait until there is a ring. Raises Unavailable."""
        await self._run_operation(operations.AwaitRing(), self._allocator.wait_for_ring, timeout)

    def lookup(self, ident: str, subnet: Subnet | None = None) -> list[Cidr]:
        return self._allocator.lookup(ident, subnet or self.default_subnet)

    def find_range(self, address: Address) -> Range:
        """The range of the ring's entry that has a leased address of the universe."""
        return self._allocator.ledger.ring.find_range(int(address))

    def is_free(self, number: int) -> bool:
        """Whether an address, as an integer, is in our ranges and has no holder."""
        return number in self._allocator.ledger.space.free

    def is_duplicate(self, address: Address) -> bool:
        """Whether a peer that took over our range has allocated this address of ours again."""
        return int(address) in self._allocator.ledger.list_duplicates()

    def find_holder(self, address: Address) -> str | None:
        return self._allocator.ledger.leases.holder(address)

    def list_released(self) -> list[Address]:
        """The addresses that this host has released last, also before a restart, the oldest first."""
        return [IPv4Address(number) for number in self._allocator.ledger.recent]

    def may_split(self, requested: Range) -> bool:
        """Whether the ring has room for the tokens that an untrusted client's request for this range can add."""
        return self._allocator.ledger.ring.may_split(requested)

    def owned(self) -> Mapping[str, Lease]:
        """All identifiers with their addresses."""
        return self._allocator.ledger.leases.owned

    async def free(self, ident: str, address: Address) -> None:
        """Free one address, durably. Raises IpamError."""
        await self._run_operation(AllocatorCommand(), lambda command: self._allocator.free(command, ident, address))

    async def delete(self, ident: str) -> None:
        """Free all addresses of an identifier, durably. Raises IpamError."""
        await self._run_operation(AllocatorCommand(), lambda command: self._allocator.delete(command, ident))

    async def shut_down(self) -> None:
        """Transfer our ranges to another peer, and refuse operations until the next start."""
        await self._run_operation(AllocatorCommand(), self._allocator.shut_down)

    async def take_over(self, peer: str, *, force: bool = False) -> int:
        """Take over the ranges of a dead peer, given by nickname or name. Returns the number of addresses.

        Raises IpamError, also for a reachable peer unless `force` is set.
        """
        counts: list[int] = []
        name = self._allocator.nicknames.find(peer, self._allocator.ledger.ring.owners())
        await self._run_operation(
            AllocatorCommand(), lambda command: counts.append(self._allocator.take_over(command, peer, force=force))
        )
        # If the peer owned ranges, the commit has reported its removal.
        if name is not None and name != self._ourself and not counts[0]:
            self._peer_removed(name)
        return counts[0]

    async def rejoin(self, spare: str | None = None) -> None:
        """Drop our ring durably, with the addresses of `spare`, and wait for the ring of others. Raises IpamError."""
        await self._run_operation(AllocatorCommand(), lambda command: self._allocator.rejoin(command, spare))

    async def _run_operation(self, operation: Any, submit: Any, timeout: float | None = None) -> Cidr | None:
        future: asyncio.Future[Cidr | None] = self._loop.create_future()
        self._futures[operation] = future
        try:
            submit(operation)
            self.schedule_commit()
            async with asyncio.timeout(timeout):
                return await asyncio.shield(future)
        except TimeoutError:
            reason = status.explain_wait(self._allocator, operation)
            self._allocator.cancel(operation)
            raise Unavailable(reason) from None
        except asyncio.CancelledError:
            self._allocator.cancel(operation)
            raise
        finally:
            del self._futures[operation]

    # --- events on this host ---

    def claim_addresses_in_use(
        self, found: Iterable[tuple[str, Cidr, bool]], stale: Iterable[tuple[str, Address]] = ()
    ) -> None:
        """Claim the addresses that are in use on this host, each as (identifier, address, is_container).

        `stale`: stored holders, each with an address that it loses.
        """
        evicted = {address: ident for ident, address in stale}
        for ident, cidr, is_container in found:
            evicts = evicted.pop(cidr.addr, None)
            self._allocator.claim(operations.Claim(ident, cidr, is_container, lenient=True, in_use=True, evicts=evicts))
        for address, ident in evicted.items():
            self._allocator.ledger.release(ident, address)
        self.schedule_commit()

    def expect_peers(self, refused_s: float = 0.0) -> None:
        """Create no ring alone before the peers of an earlier one have had the time to connect."""
        self._allocator.bootstrap.expect_peers(refused_s)

    def set_quorum(self, quorum: int, *, awaits_peers: bool) -> None:
        """Create the first ring once this many peers agree; with 0, only wait for that of others."""
        self._allocator.bootstrap.set_quorum(quorum, awaits_peers=awaits_peers)
        self._allocator.start_bootstrap()
        self.schedule_commit()

    def withdraw_claim(self, ident: str, address: Address) -> None:
        """Undo `claim_addresses_in_use` for one address."""
        self._allocator.withdraw_claim(ident, address)
        self.schedule_commit()

    def is_claimed(self, ident: str, address: Address) -> bool:
        """Whether an identifier holds an address, or waits for it."""
        waits = any((claim.ident, claim.cidr.addr) == (ident, address) for claim in self._allocator.claims)
        return waits or self._allocator.ledger.leases.holder(address) == ident

    def set_frozen(self, is_frozen: bool) -> None:
        """Give no address to a new holder or another peer, or do so again. It may precede `start`."""
        self._is_frozen = is_frozen
        if self._sender is not None:
            self._allocator.ledger.is_frozen = is_frozen

    def await_bindings(self) -> None:
        """After a restart, make allocations wait for `resume_allocations`. Leases and claims are still served."""
        self._allocator.ledger.awaits_bindings = self._allocator.has_stored_ring

    def resume_allocations(self) -> None:
        self._allocator.ledger.awaits_bindings = False
        self.retry_pending()

    def retry_pending(self) -> None:
        """Try the pending operations again, since a free address is no longer bound."""
        self._allocator.retry_pending()
        self.schedule_commit()

    def transfer_lease(self, address: Address, ident: str) -> None:
        """Move a lease to its container's current identifier. The address keeps its DNS records."""
        if self.find_holder(address) is not None:
            self._allocator.ledger.leases.transfer(address, ident)
            self.schedule_commit()

    def keep_until_deleted(self, ident: str) -> None:
        """Make an identifier's lease outlast its container."""
        self._allocator.containers.mark_alive(ident)
        self._allocator.ledger.leases.unmark_container(ident)
        self.schedule_commit()

    def container_died(self, ident: str) -> None:
        self._allocator.container_died(ident, self._loop.time())
        self.schedule_commit()

    def container_started(self, ident: str) -> None:
        self._allocator.containers.mark_alive(ident)

    def container_destroyed(self, ident: str) -> None:
        self._allocator.container_destroyed(ident)
        self.schedule_commit()

    def reconcile(self, live: Mapping[str, Iterable[Address]]) -> list[str]:
        """Compare the leases with the identifiers and addresses on this host; returns the holders that do not exist.

        Containers among them lose their addresses if they are still missing half a minute later.
        """
        return self._allocator.containers.reconcile(live, self._loop.time())

    def confirm_holders(self, live: Mapping[str, Iterable[Address]]) -> None:
        """Keep the addresses of the holders that an incomplete scan has found, even if an earlier one missed them."""
        self._allocator.containers.confirm_holders(live)

    def nickname(self, name: PeerName) -> str:
        """The nickname of a peer, also of an unreachable owner; empty if unknown."""
        return self._allocator.nicknames.get(name)

    def map_conflicting_rings(self) -> dict[str, Seeds]:
        """The ring of each owner in our ring or a refused one, by nickname; empty if no ring was refused."""
        refused, ring = self._allocator.refused_rings.seeds_by_owner, self._allocator.ledger.ring
        return refused | dict.fromkeys(map(self.nickname, ring.owners()), frozenset(ring.seeds)) if refused else {}

    def peer_gone(self, name: PeerName) -> None:
        """Handle a peer's removal from the mesh."""
        self._allocator.peer_gone(name)

    def list_waiting(self) -> list[str]:
        """The identifiers that wait for an address."""
        return [operation.ident for operation in self._allocator.allocates]

    def count_free_addresses(self, enough: int) -> tuple[int, int]:
        """The free addresses of the default subnet that this router can get, until `enough`, and unreachable ones."""
        return status.count_free_addresses(self._allocator, self.default_subnet, enough)

    def explain_missing_ring(self) -> str:
        """Explain in one line why there is no ring yet."""
        return self.commit_error or status.explain_missing_ring(self._allocator)

    def report(self) -> "IpamReport":
        """The report's `IPAM` object."""
        return status.build_report(self._allocator, self.default_subnet)

    def metrics(self) -> dict[str, float]:
        return status.collect_metrics(self._allocator)

    # --- gossip ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        receive_unicast(self._allocator, sender, message)
        self.schedule_commit()

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes | None:
        relay = receive_state(self._allocator, source, message)
        self.schedule_commit()
        return message if relay else None

    def on_gossip(self, message: bytes) -> bytes | None:
        self.on_broadcast(UNKNOWN, message)
        return None

    def gossip(self) -> bytes | None:
        return None if self._sender is None else self._sender.encode_state()

    # --- commits ---

    def _on_tick(self) -> None:
        self._tick_timer = self._loop.call_later(until_aligned_tick(_TICK_S, time.time()), self._on_tick)
        self._allocator.tick(self._loop.time())
        self.schedule_commit()

    def schedule_commit(self) -> None:
        """Commit at the end of this turn of the event loop, or after the commit in progress."""
        if self._commit_handle is None and self._committing is None:
            self._commit_handle = self._loop.call_soon(self._start_commit)

    def _start_commit(self) -> None:
        self._commit_handle = None
        if self._committing is not None:
            return
        transaction, effects = self._allocator.take_changes()
        if not transaction.change:
            self._apply_effects(effects)
            return
        self._committing = self._loop.run_in_executor(self._worker, self._journal.commit, transaction.change)
        self._committing.add_done_callback(lambda done: self._on_commit_done(done, transaction, effects))

    def _on_commit_done(self, done: asyncio.Future[None], transaction: Transaction, effects: list[Effect]) -> None:
        self._committing = None
        try:
            done.result()
        except JournalError as error:
            effects = self._roll_back(effects, str(error))
        except Exception as error:
            # An unexpected error of the worker counts as a failed commit.
            self._log.error("unexpected error of the journal", exc_info=error)
            effects = self._roll_back(effects, f"unexpected error: {error}")
        else:
            self._allocator.ledger.commit(transaction)
            self.commit_error = ""
            if transaction.change.ring is not None:
                self._update_owners()
            if transaction.change.released:
                self._released(transaction.change.released)
            self.on_commit(transaction.change.released - self._allocator.list_adopted_addresses())
            # After a failure this is left to the next operation or tick.
            self.schedule_commit()
        self._apply_effects(effects)

    def _update_owners(self) -> None:
        """Report the peers that the committed ring no longer has. Discarding our own ring removes no peer."""
        before, self.owners = self.owners, frozenset(self._allocator.ledger.committed.owners())
        if self.owners:
            for name in sorted(before - self.owners - {self._ourself}):
                self._loop.call_soon(self._peer_removed, name)

    def _roll_back(self, effects: list[Effect], reason: str) -> list[Effect]:
        if reason != self.commit_error:
            self.commit_error = reason
            self._log.error("%s; no address is allocated until this is resolved", reason)
        return self._allocator.roll_back(effects, reason)

    def _apply_effects(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Completion):
                self._resolve_future(effect)
        if messages := [effect for effect in effects if not isinstance(effect, Completion)]:
            assert self._sender is not None, "start comes first"
            self._sender.send_messages(messages)

    def _resolve_future(self, answer: Completion) -> None:
        future = self._futures.get(answer.operation)
        if future is None or future.done():
            return
        if answer.error is not None:
            future.set_exception(answer.error)
        else:
            future.set_result(answer.value)
