"""Address allocation of one peer: pending operations, creation of the first ring, messages of other peers.

No I/O and no clock. Each call changes memory and adds to `effects`, which the caller carries out once the changes in
`Ledger` are durable. Operations wait in three queues, and are tried again when the ring changes, an address becomes
free, or five seconds have passed. Source: docs/protocol/ipam.md, "Requests for space".
"""

import logging
from collections.abc import Iterable, Mapping
from random import Random

from mesh.base.interfaces import GossipError
from mesh.base.names import UNKNOWN, PeerName, format_peer_name
from mesh.gob import GobError
from weave_py.ipam import wire
from weave_py.ipam.attempts import Attempts, Lack, Over
from weave_py.ipam.bootstrap import Bootstrap, Init, Step
from weave_py.ipam.containers import Containers
from weave_py.ipam.interfaces import Address, Cidr, IpamError, Mesh, Saved, Unavailable
from weave_py.ipam.ledger import Ledger, Record
from weave_py.ipam.merge import RangeDiffersError, RingFullError, SeedsDifferError
from weave_py.ipam.nicknames import Nicknames
from weave_py.ipam.operations import Allocate, Answer, Broadcast, Claim, Effect, Operation, Order, Prime, Send
from weave_py.ipam.paxos import Node
from weave_py.ipam.ranges import Range, Subnet
from weave_py.ipam.rebalance import Rebalancer
from weave_py.ipam.reclaim import Reclaim
from weave_py.ipam.requests import Requests
from weave_py.ipam.ring import Copy, RingError
from weave_py.ipam.unreachable import UnreachableOwners
from weave_py.ipam.wire import Kind

_CLAIM_ATTEMPTS = 5


class Allocator:
    """Address allocation of one peer. `me`: this run of it, with a new number at each start."""

    def __init__(
        self,
        me: Node,
        nickname: str,
        universe: Subnet,
        init: Init,
        *,
        mesh: Mesh,
        rng: Random,
        log: logging.Logger,
        saved: Saved | None = None,
        lost: bool = False,
        reclaim: float | None = None,
    ) -> None:
        self.ourself = me.name
        self.universe = universe
        self.effects: list[Effect] = []
        self.primes: list[Prime] = []
        self.claims: list[Claim] = []
        self.allocates: list[Allocate] = []
        self.shutting_down = False
        self.orphans: list[str] = []
        self.unreachable = UnreachableOwners()
        self.reclaim = Reclaim(me.name, reclaim)
        self.rebalancer = Rebalancer(me.name)
        self.ledger = Ledger(me.name, universe, saved, log)
        self.bootstrap = Bootstrap(me, init, mesh, log, lost=lost)
        self.requests = Requests(rng)
        self.nicknames = Nicknames(me.name, nickname, mesh)
        self.containers = Containers(self.ledger.leases)
        self._attempts = Attempts(me.name, universe, self.ledger, self.containers)
        # Claims of addresses in use here that are not durable yet: those of this turn, and of the commit in progress.
        self._found_unsaved: list[Claim] = []
        self._found_committing: list[Claim] = []
        self._mesh = mesh
        self._log = log
        self._begin(init.seeds)

    def _begin(self, seeds: tuple[PeerName, ...]) -> None:
        if self.ledger.ring:
            self._log.info("Initialising with persisted data")
            if seeds:
                self._log.info("Found persisted IPAM data, ignoring supplied IPAM seed")
            return
        self._log.info("No valid persisted data")
        if self.bootstrap.seeds:
            self._log.info("Initialising with supplied IPAM seed")
            self.ledger.seed(self.bootstrap.seeds)
        elif self.bootstrap.elector:
            self._log.info("Initialising via deferred consensus")
        else:
            self._log.info("Initialising as observer - awaiting IPAM data from another peer")

    # --- operations ---

    def prime(self, operation: Prime) -> None:
        """Wait until there is a ring; the operation is answered then."""
        if not self._try_first(operation):
            self.primes.append(operation)

    def claim(self, operation: Claim) -> None:
        """Claim an address; the operation is answered when we hold it."""
        if not self._try_first(operation):
            self.claims.append(operation)

    def allocate(self, operation: Allocate) -> None:
        """Allocate an address in a subnet; the operation is answered with it."""
        if not self._try_first(operation):
            self.allocates.append(operation)

    def cancel(self, operation: Operation) -> None:
        """The client closed its connection: cancel its operation."""
        self.primes = [each for each in self.primes if each is not operation]
        self.claims = [each for each in self.claims if each is not operation]
        self.allocates = [each for each in self.allocates if each is not operation]
        self._log.info("[allocator]: %s", operation.cancelled())

    def free(self, order: Order, ident: str, address: Address) -> None:
        """Free one address. Raises IpamError where the identifier does not hold it."""
        if not self.ledger.release(ident, address):
            raise IpamError(f"Free: address {address} not found for {ident}")
        self._freed()
        self._answer(order)

    def delete(self, order: Order, ident: str) -> None:
        """Free all addresses of an identifier. Raises IpamError where it has none."""
        if not self.ledger.drop(ident):
            raise IpamError(f"Delete: no addresses for {ident}")
        self._freed()
        self._answer(order)

    def lookup(self, ident: str, subnet: Subnet) -> list[Cidr]:
        """The addresses of an identifier among the hosts of a subnet."""
        held = self.ledger.leases.of(ident)
        return [cidr for cidr in held if subnet.holds(cidr.addr) and subnet.hosts.holds(int(cidr.addr))]

    def _try_first(self, operation: Prime | Claim | Allocate) -> bool:
        """Try a new operation; True if it was answered. This may create the ring, and replace the lists of others."""
        if self.shutting_down:
            self._answer(operation, error=Unavailable(f"{operation.cancelled()}: this router left the ring"))
            return True
        return self._attempt(operation)

    def _attempt(self, operation: Prime | Claim | Allocate) -> bool:
        """Try an operation; True if it was answered. Otherwise ask peers for what is missing."""
        if isinstance(operation, Claim) and operation.evicts is not None:
            self.ledger.release(operation.evicts, operation.cidr.addr)
        outcome = self._attempts.at(operation)
        if outcome is Lack.RING:
            self._establish()
            outcome = self._attempts.at(operation)
        if isinstance(outcome, Over):
            if isinstance(operation, Claim) and operation.found and outcome.error is None:
                self._found_unsaved.append(operation)
            self._answer(operation, outcome.value, outcome.error)
            return True
        if isinstance(operation, Allocate) and outcome is Lack.SPACE:
            self._ask(operation.subnet.range)
        elif isinstance(operation, Claim):
            if outcome is Lack.ADDRESS:
                self._ask_for(operation)
            elif operation.lenient:
                self._answer(operation)
        return False

    def _answer(self, operation: Operation, value: Cidr | None = None, error: IpamError | None = None) -> None:
        if isinstance(operation, Claim):
            if operation.answered:
                if error is not None:
                    self._log.warning("Unable to claim: %s", error)
                return
            operation.answered = True
        self.effects.append(Answer(operation, value, error))

    # --- waiting operations ---

    def waits(self) -> bool:
        """Whether any operation waits."""
        return bool(self.primes or self.claims or self.allocates)

    def _retry(self) -> None:
        """Try all waiting operations again; without a ring none of them can succeed."""
        if self.ledger.ring and not self.shutting_down:
            self.primes = [operation for operation in self.primes if not self._attempt(operation)]
            self.claims = [operation for operation in self.claims if not self._attempt(operation)]
            self.allocates = [operation for operation in self.allocates if not self._attempt(operation)]

    def _freed(self) -> None:
        """Addresses of ours became free: settle disputes about them, then try waiting operations."""
        if self.ledger.settle():
            self._ring_changed()
        else:
            self._retry()

    def _cancel_all(self, reason: str, ident: str | None = None) -> None:
        waiting: list[Operation] = [*self.primes, *self.claims, *self.allocates]
        for operation in waiting:
            if ident is None or (isinstance(operation, Claim | Allocate) and operation.ident == ident):
                self.cancel(operation)
                self._answer(operation, error=Unavailable(f"{operation.cancelled()}: {reason}"))

    def tick(self, now: float) -> None:
        """Called every five seconds with a monotonic time in seconds."""
        self.bootstrap.tick(now)
        for ident in self.containers.expired(now):
            self.container_destroyed(ident)
        self.unreachable.look(self.ledger.ring.owners(), self.is_known, now)
        self._reclaim(now)
        self._return(now)
        self.ledger.report_free()
        for peer, number in self.ledger.wanted_back():
            self.effects.append(Send(peer, Kind.SPACE_REQUEST, Range(number, number + 1)))
        for claim in self.claims:
            claim.asked = None
        self.requests.tick([operation.subnet.range for operation in self.allocates])
        if self.ledger.ring:
            self._retry()
        elif self.bootstrap.waiting:
            self._found(self.bootstrap.seek())
        elif self.waits():
            self._establish()

    # --- creation of the first ring ---

    def _establish(self) -> None:
        if not (self.ledger.ring or self.bootstrap.waiting or self.shutting_down):
            self._found(self.bootstrap.begin())

    def _found(self, step: Step) -> None:
        """Carry out a step towards the first ring; create the ring if that was the last one."""
        if step.tell:
            self.effects.append(Broadcast())
        if step.names is not None and not self.ledger.ring:
            self.ledger.seed(step.names)
            self.effects.append(Broadcast())
            self._ring_changed()

    def _ring_changed(self) -> None:
        self.bootstrap.waiting = False
        self.nicknames.prune(self.ledger.ring.owners())
        self._retry()

    # --- asking peers ---

    def _ask(self, wanted: Range) -> None:
        candidates = self.ledger.ring.candidates(wanted, self.ourself)
        reachable = {peer: spare for peer, spare in candidates.items() if self._mesh.knows(peer)}
        peer = self.requests.choose(wanted, reachable)
        if peer is not None:
            self.effects.append(Send(peer, Kind.SPACE_REQUEST, wanted))

    def _ask_for(self, claim: Claim) -> None:
        """Ask the owner of an address for it, at most once a tick.

        Without the limit each grant, which changes the ring, would cause new requests.
        """
        number = int(claim.cidr.addr)
        owner = self.ledger.ring.owner(number)
        if claim.asked != owner:
            claim.asked = owner
            self.effects.append(Send(owner, Kind.SPACE_REQUEST, Range(number, number + 1)))

    def undeliverable(self, send: Send, reason: str) -> None:
        """A message to a peer could not be sent."""
        if send.kind is not Kind.SPACE_REQUEST or send.wanted is None:
            self._log.info("unable to tell %s: %s", format_peer_name(send.peer), reason)
            return
        self._refused(send.wanted, send.peer, reached=False)
        for claim in [claim for claim in self.claims if _is_for(claim, send.wanted)]:
            claim.attempts += 1
            if claim.lenient:
                self._answer(claim)
            elif claim.attempts > _CLAIM_ATTEMPTS:
                self.claims.remove(claim)
                self._answer(claim, error=self._owned_by_other(claim, send.peer, f" - {reason}"))

    def _owned_by_other(self, claim: Claim, peer: PeerName, reason: str = "") -> IpamError:
        shown = f"{format_peer_name(peer)} ({self.nicknames.of(peer)})"
        return IpamError(f"address {claim.cidr} is owned by other peer {shown}{reason}")

    # --- messages of other peers ---

    def received(self, sender: PeerName, message: bytes) -> bool:
        """Handle gossip or a broadcast; `sender` is unknown for gossip. Raises GossipError: the connection must end.

        Returns whether to pass it on. A 2.8 router closes connections that bring counts of free addresses above what
        exists.
        """
        try:
            state = wire.decode_state(message)
        except GobError as error:
            raise GossipError(str(error)) from error
        self._hear(sender, state)
        if state.ring is None:
            return True
        ring = state.ring.over(self.universe)
        return ring.clamped() is ring

    def received_unicast(self, sender: PeerName, message: bytes) -> None:
        """Handle a message to us alone. Raises GossipError: the connection must end."""
        if not message:
            raise GossipError("an empty message about addresses")
        kind, body = message[0], message[1:]
        try:
            if kind == Kind.RING_UPDATE:
                state = wire.decode_state(body)
            elif kind in (Kind.SPACE_REQUEST, Kind.SPACE_REQUEST_DENIED):
                wanted = wire.decode_request(body)
            else:
                raise GossipError(f"a message about addresses of an unknown kind: {kind}")
        except GobError as error:
            raise GossipError(str(error)) from error
        if kind == Kind.RING_UPDATE:
            self.requests.answered(sender)
            self._hear(sender, state)
        elif kind == Kind.SPACE_REQUEST:
            self._donate(wanted, sender)
        else:
            self._denied(wanted, sender)

    def _hear(self, sender: PeerName, state: wire.State) -> None:
        self.nicknames.learn(state.nicknames)
        if state.ring is not None:
            self._merge(state.ring)
        elif self.ledger.ring:
            if sender != UNKNOWN:
                self.effects.append(Send(sender, Kind.RING_UPDATE))
        elif state.paxos is not None:
            self._found(self.bootstrap.heard(state.paxos))
        elif self.bootstrap.elector and sender != UNKNOWN:
            self._establish()

    def _merge(self, copy: Copy) -> None:
        try:
            updated = self.ledger.merge(copy)
        except SeedsDifferError as error:
            received, ours = self.nicknames.text(copy.seeds), self.nicknames.text(self.ledger.ring.seeds)
            text = f"IP allocation was seeded by different peers (received: [{received}], ours: [{ours}])"
            raise GossipError(text) from error
        except RangeDiffersError as error:
            received = wire.bounds_text(copy.bounds)
            text = f"Incompatible IP allocation ranges (received: {received}, ours: {self.universe})"
            raise GossipError(text) from error
        except RingFullError as error:
            # The ring may be another peer's, which this neighbour only passed on: keep the connection.
            self._log.warning("%s", error)
            return
        except RingError as error:
            raise GossipError(str(error)) from error
        if updated or (self.bootstrap.waiting and self.ledger.ring):
            self._ring_changed()

    def _donate(self, wanted: Range, peer: PeerName) -> None:
        if not self.ledger.ring:
            return
        if self.ledger.give(wanted, peer):
            self.effects.append(Broadcast())
        else:
            self.effects.append(Send(peer, Kind.SPACE_REQUEST_DENIED, wanted))
        self.effects.append(Send(peer, Kind.RING_UPDATE))

    def _denied(self, wanted: Range, peer: PeerName) -> None:
        for claim in list(self.claims):
            # Only the owner can refuse an address.
            if _is_for(claim, wanted) and self.ledger.ring and self.ledger.ring.owner(int(claim.cidr.addr)) == peer:
                self.claims.remove(claim)
                self._answer(claim, error=self._owned_by_other(claim, peer))
        if self._refused(wanted, peer) and self.ledger.ring:
            self.allocates = [operation for operation in self.allocates if not self._attempt(operation)]

    def _refused(self, wanted: Range, peer: PeerName, *, reached: bool = True) -> bool:
        """Remember that a peer gives nothing of a range; whether an operation waits for that range."""
        waits = any(operation.subnet.range == wanted for operation in self.allocates)
        if waits:
            self.requests.refused(wanted, peer, reached=reached)
        return waits

    # --- containers ---

    def container_died(self, ident: str, now: float) -> None:
        """A container died: free its addresses later, since it may start again; cancel its operations now."""
        self.containers.died(ident, now)
        self._cancel_all("the container died", ident)

    def container_started(self, ident: str) -> None:
        self.containers.lives(ident)

    def container_destroyed(self, ident: str) -> None:
        """A container was removed: free its addresses."""
        self.containers.lives(ident)
        if self.ledger.drop(ident):
            self._freed()

    def reconcile(self, live: Mapping[str, Iterable[Address]], now: float) -> list[str]:
        """Free the addresses of containers that no longer exist.

        Returns the holders that were not found on this host.
        """
        self.orphans = self.containers.reconcile(live, now)
        return self.orphans

    # --- administration ---

    def take_over(self, order: Order, peer: str, *, force: bool = False) -> int:
        """Take over the ranges of a dead peer, by nickname or name; returns the number of addresses. Raises IpamError.

        0 if the peer is unknown, owns nothing, or is ourselves.
        """
        name = self.nicknames.find(peer, self.ledger.ring.owners())
        if name is None or name == self.ourself or not self.ledger.ring:
            self._answer(order)
            return 0
        if self._mesh.knows(name) and not force:
            shown = self.nicknames.text([name])
            raise IpamError(f"{shown} is reachable: two peers would own its addresses; stop it first, or --force")
        count = self._take_over(name)
        self._answer(order)
        return count

    def _take_over(self, name: PeerName) -> int:
        count = self.ledger.transfer(name, self.ourself)
        if count:
            self.effects.append(Broadcast())
            self._ring_changed()
        return count

    def _reclaim(self, now: float) -> None:
        """Take over the ranges of owners that were unreachable for too long, if enabled and this peer's task."""
        for name, seconds in self.reclaim.due(self.ledger.ring.owners(), self.unreachable.rows(), now):
            if not self.shutting_down:
                shown = self.nicknames.text([name])
                count = self._take_over(name)
                self._log.warning("Took over %d addresses of %s, out of reach for %d seconds", count, shown, seconds)

    def _return(self, now: float) -> None:
        """Return an empty part to the peer beside it, unless an operation here waits for addresses."""
        if self.shutting_down or self.allocates:
            return
        due = self.rebalancer.due(self.ledger.ring, self.ledger.space, self.is_known, now)
        if due is not None:
            self.ledger.grant(*due)
            self.effects.append(Broadcast())

    def shut_down(self, order: Order) -> None:
        """Transfer our ranges to another peer and refuse operations until the next start."""
        self._log.info("Shutdown")
        self.shutting_down = True
        self._cancel_all("this router left the ring")
        heir = self.nicknames.heir([entry.peer for entry in self.ledger.ring.entries])
        self.ledger.leave(heir)
        if heir is not None:
            self.effects.append(Broadcast())
        self._answer(order)

    def rejoin(self, order: Order, spare: str | None) -> None:
        """Drop our ring and wait for that of others. Raises IpamError if a holder outside `spare` has addresses."""
        if not self.ledger.ring:
            raise IpamError("there is no ring here to discard")
        self.ledger.drop_ring(spare)
        self._log.warning("Discarding our ring - awaiting IPAM data from another peer")
        self.bootstrap.leave_to_others()
        self._establish()
        self._answer(order)

    def is_known(self, name: PeerName) -> bool:
        """Whether a peer can be reached; true for ourselves."""
        return name == self.ourself or self._mesh.knows(name)

    def peer_gone(self, name: PeerName) -> None:
        """The mesh removed a peer. It still owns its ranges."""
        if name not in self.ledger.ring.owners():
            self.nicknames.forget(name)

    # --- calls from the service ---

    def state(self, now: int) -> bytes:
        """The committed state for a message, with the time in Unix seconds (2.8 ignores it)."""
        nicknames = self.nicknames.told()
        ring = self.ledger.committed
        if ring:
            return wire.encode_state(wire.State(now, nicknames), ring, self.ourself)
        return wire.encode_state(wire.State(now, nicknames, self.bootstrap.knowledge()))

    def take_turn(self) -> tuple[Record, list[Effect]]:
        """All changes since the last call, and the effects to carry out once they are durable."""
        effects, self.effects = self.effects, []
        self._found_committing, self._found_unsaved = self._found_unsaved, []
        return self.ledger.record_turn(), effects

    def roll_back(self, effects: list[Effect], reason: str) -> list[Effect]:
        """The journal failed: undo all changes that are not durable, and answer their operations with the reason."""
        undone, self.effects = [*effects, *self.effects], []
        self.ledger.roll_back()
        self.bootstrap.waiting = self.bootstrap.waiting and not self.ledger.ring
        # Containers keep using these addresses, so the next commit must contain them again.
        found, self._found_committing, self._found_unsaved = [*self._found_committing, *self._found_unsaved], [], []
        for claim in found:
            self.claim(claim)
        failure = Unavailable(reason)
        return [
            each if each.error is not None else Answer(each.operation, None, failure)
            for each in undone
            if isinstance(each, Answer)
        ]


def _is_for(claim: Claim, wanted: Range) -> bool:
    return wanted.holds(int(claim.cidr.addr))
