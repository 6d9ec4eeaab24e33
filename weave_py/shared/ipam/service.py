"""Runs the allocator on the event loop, and is the `Gossiper` of the channel `IPallocation`.

Operations change memory. Their results and messages go out, in order, once `commits` has stored the changes.
Source: docs/protocol/ipam.md, "Messages".
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from ipaddress import IPv4Address
from random import Random
from typing import TYPE_CHECKING, Any

from mesh.base.interfaces import Gossip
from mesh.base.names import UNKNOWN, PeerName
from mesh.base.timers import until_aligned_tick
from weave_py.shared.ipam import operations, status
from weave_py.shared.ipam.allocator import Allocator
from weave_py.shared.ipam.commits import GroupCommit
from weave_py.shared.ipam.gossip import receive_state, receive_unicast
from weave_py.shared.ipam.interfaces import (
    EXPOSED,
    Address,
    BootstrapMode,
    Cidr,
    IpamError,
    Journal,
    JournalChange,
    Lease,
    Mesh,
    Unavailable,
)
from weave_py.shared.ipam.ledger import IsBound
from weave_py.shared.ipam.operations import AllocatorCommand, Completion, Effect, Operation
from weave_py.shared.ipam.paxos import ElectorId
from weave_py.shared.ipam.ranges import Range, Subnet
from weave_py.shared.ipam.refusals import Seeds
from weave_py.shared.ipam.ring import Ring
from weave_py.shared.ipam.sender import Sender

if TYPE_CHECKING:
    from weave_py.shared.ipam.report_types import IpamReport

# At each tick, pending operations are retried and free counts are stored.
_TICK_S = 5.0


class Ipam:
    """The IPAM service of one peer. `uid` identifies its incarnation. Call `start` before anything else.

    `awaits_ring`: the mesh has a ring, which this host may lack or have an old copy of, so it never creates one.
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
        awaits_ring: bool = False,
        reclaim: float | None = None,
        peer_removed: Callable[[PeerName], None] = lambda name: None,
        released: Callable[[Collection[Address]], None] = lambda addresses: None,
    ) -> None:
        if universe.end >= 1 << universe.first.max_prefixlen:
            raise IpamError(f"invalid range {universe}: its last address is the last one there is")
        self.universe = universe
        # Whether the mesh confines this host.
        self.is_guest = False
        self.default_subnet = default_subnet or universe
        # The owners in the committed ring; empty without a ring.
        self.owners: frozenset[PeerName] = frozenset()
        # Called after each commit, before its results, with the addresses whose users have ended.
        self.on_commit: Callable[[Collection[Address]], None] = lambda released: None
        # The table of endpoints sets these. The first is `Allocator.on_granted`. The second is called after each
        # commit, with the holders that it has changed and the addresses that it has released.
        self.on_granted: Callable[[str, Address, bool], None] = lambda holder, address, is_container: None
        self.on_stored: Callable[[Collection[str], Collection[Address]], None] = lambda holders, released: None
        # This is awaited before `allocate` or `claim` returns an address that was free.
        self.prepare_address: Callable[[Address], Awaitable[None]] | None = None
        # Set before `start`. Free addresses that containers are using are not allocated.
        self.is_bound: IsBound = lambda address, requester: False
        # Returns the holder, if any, that gives up an address when this identifier claims it.
        self.find_yielding_holder: Callable[[str, Address], str | None] = lambda ident, address: None
        # Checks whether the holder of an address still runs. If not, it returns in how many seconds the lease ends.
        self.find_expiry: Callable[[Address], Awaitable[float | None]] | None = None
        # Returns the addresses that the host may hold for another program. It never chooses one of these.
        self.list_presumed: Callable[[], Collection[Address]] = tuple
        # Set before `start`; see `Allocator`.
        self.explain_unreached: Callable[[], str] = str
        self._ourself = name
        self._is_frozen = self._is_restored = False
        self._peer_removed = peer_removed
        self._released = released
        self._commits = GroupCommit(journal, self._announce_change, self._apply_effects, log)
        self._loop = asyncio.get_running_loop()
        self._sender: Sender | None = None
        self._futures: dict[Operation, asyncio.Future[Cidr | None]] = {}
        self._tick_timer: asyncio.TimerHandle | None = None
        self._make_allocator = partial(
            Allocator, ElectorId(name, uid), nickname, universe, init or BootstrapMode(),
            mesh=mesh, rng=rng, log=log, awaits_ring=awaits_ring, reclaim=reclaim,
        )  # fmt: skip

    # --- start and stop ---

    async def start(self, gossip: Gossip, nicknames: Mapping[PeerName, str] | None = None) -> None:
        """Load the stored state and start gossiping. Call it before the mesh starts. Raises JournalError."""
        self._allocator = await self._commits.restore(lambda saved: self._make_allocator(saved=saved))
        self._allocator.nicknames.learn(nicknames or {})
        self._allocator.on_granted = lambda *grant: self.on_granted(*grant)
        self._sender = Sender(self._allocator, gossip, time.time, self._loop.call_later, self.schedule_commit)
        self._allocator.ledger.is_bound = self.is_bound
        self._allocator.explain_unreached = self.explain_unreached
        self._allocator.ledger.is_frozen = self._is_frozen
        self._allocator.ledger.is_outdated = self._is_restored and self._allocator.has_stored_ring
        self._update_owners()
        self._tick_timer = self._loop.call_later(_TICK_S, self._on_tick)
        self.schedule_commit()

    async def stop(self) -> None:
        """Commit the last changes, fail all pending operations, and stop."""
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        if self._sender is not None:
            self._allocator.ledger.report_free()
            await self._commits.flush()
        for future in self._futures.values():
            if not future.done():
                future.set_exception(Unavailable("the router is stopping"))
        self._commits.close()

    @property
    def commit_error(self) -> str:
        """Why the last commit failed; empty if it did not."""
        return self._commits.error

    @property
    def has_left(self) -> bool:
        return self._allocator.shutting_down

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
        ignored: Collection[Address] = (),
        timeout: float | None = None,
    ) -> Cidr:
        """Allocate an address of a subnet durably. Waits without limit, or at most `timeout` seconds.

        A lease that the identifier has in the subnet is returned instead, unless its address is `ignored`.
        Raises IpamError; Unavailable, with the reason, after `timeout` or if this router has left the ring.
        """
        subnet = subnet or self.default_subnet
        ignored = self.list_presumed() if ident == EXPOSED else ignored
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
        is_taken = self.find_holder(cidr.addr) not in (None, ident)
        expiry = await self.find_expiry(cidr.addr) if is_taken and self.find_expiry else None
        operation = operations.Claim(ident, cidr, is_container, lenient=no_error_on_unknown)
        operation.evicts = self.find_yielding_holder(ident, cidr.addr)
        was_free = self.is_free(int(cidr.addr))
        try:
            await self._run_operation(operation, self._allocator.claim, timeout)
        except IpamError as error:
            if expiry is not None and self.find_holder(cidr.addr) not in (None, ident):
                error.args = (f"{error}, which has ended: try again in {expiry:.0f} s, when the address is free",)
            raise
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
        if self.is_guest:
            raise IpamError("a guest takes over no addresses: run this command on another host")
        counts: list[int] = []
        name = self._allocator.nicknames.find(peer, self._allocator.ledger.ring.owners())
        await self._run_operation(
            AllocatorCommand(), lambda command: counts.append(self._allocator.take_over(command, peer, force=force))
        )
        # If the peer owned ranges, the commit has reported its removal.
        if name is not None and name != self._ourself and not counts[0]:
            self._peer_removed(name)
        return counts[0]

    async def force_ring(self) -> None:
        """Stop waiting for the peers' ring: use the restored one, or else create one alone. Raises Unavailable."""
        await self._run_operation(AllocatorCommand(), self._allocator.force_ring)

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
            reason = self.commit_error or status.explain_wait(self._allocator, operation)
            self._allocator.cancel(operation)
            raise Unavailable(reason) from None
        except asyncio.CancelledError:
            self._allocator.cancel(operation)
            raise
        finally:
            del self._futures[operation]

    # --- events on this host ---

    def claim_addresses_in_use(self, found: Iterable[tuple[str, Cidr, bool]]) -> None:
        """Claim the addresses that are in use on this host, each as (identifier, address, is_container)."""
        for ident, cidr, is_container in found:
            self._allocator.claim(operations.Claim(ident, cidr, is_container, lenient=True, in_use=True))
        self.schedule_commit()

    def expect_peers(self, refused_s: float = 0.0) -> None:
        """Create no ring alone before the peers of an earlier one have had the time to connect."""
        self._allocator.bootstrap.expect_peers(refused_s)

    def expect_ring(self, *, is_restored: bool) -> None:
        """Create no ring, and use a restored one only after merging a peer's. Call it before `start`."""
        self._make_allocator, self._is_restored = partial(self._make_allocator, awaits_ring=True), is_restored

    def set_quorum(self, quorum: int, *, awaits_peers: bool) -> None:
        """Create the first ring once this many peers agree; with 0, only wait for the peers' ring."""
        self._allocator.bootstrap.set_quorum(quorum, awaits_peers=awaits_peers)
        self._allocator.start_bootstrap()
        self.schedule_commit()

    def release(self, ident: str, address: Address) -> None:
        """End a lease, or the claim of an address in use. `await_commit` waits until that is durable."""
        self._allocator.release(ident, address)
        self.schedule_commit()

    def is_claimed(self, ident: str, address: Address) -> bool:
        """Whether an identifier holds an address, or waits for it."""
        waits = any((claim.ident, claim.cidr.addr) == (ident, address) for claim in self._allocator.claims)
        return waits or self._allocator.ledger.leases.holder(address) == ident

    def is_stored(self, ident: str, address: Address) -> bool:
        """Whether an identifier holds an address in the last commit, to which a failed one returns."""
        return self._allocator.ledger.leases.is_stored(ident, address)

    def is_waiting(self, ident: str) -> bool:
        """Whether a client waits for an address for this identifier."""
        claims = (claim.ident for claim in self._allocator.claims if not claim.answered)
        return ident in (*claims, *self.list_waiting())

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

    def transfer_lease(self, ident: str, cidr: Cidr, *, is_container: bool) -> None:
        """Move a lease to the identifier that uses its address. The address keeps its DNS records."""
        self._allocator.ledger.leases.transfer(ident, cidr, is_container=is_container)
        self.schedule_commit()

    def cancel_requests(self, ident: str) -> None:
        """Fail the pending operations of a container that has ended."""
        self._allocator.cancel_requests(ident)
        self.schedule_commit()

    def set_orphans(self, idents: Iterable[str]) -> None:
        """Report these holders as having no container on this host."""
        self._allocator.orphans = sorted(idents)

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

    def report(self) -> IpamReport:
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
        self._commits.schedule()

    async def await_commit(self) -> None:
        """Wait until the changes of this turn are durable. Raises Unavailable if they were rolled back."""
        await self._run_operation(AllocatorCommand(), lambda done: self._allocator.effects.append(Completion(done)))

    def _announce_change(self, change: JournalChange) -> None:
        if change.ring is not None:
            self._update_owners()
        if change.released:
            self._released(change.released)
        self.on_stored(change.owned.keys(), change.released)
        self.on_commit(change.released - self._allocator.list_adopted_addresses())

    def _update_owners(self) -> None:
        """Report the peers that the committed ring no longer has. Discarding our own ring removes no peer."""
        before, self.owners = self.owners, frozenset(self._allocator.ledger.committed.owners())
        if self.owners:
            for name in sorted(before - self.owners - {self._ourself}):
                self._loop.call_soon(self._peer_removed, name)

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
