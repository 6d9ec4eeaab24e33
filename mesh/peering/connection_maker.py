"""Decides when to dial the addresses of the address book, and follows each attempt to its outcome.

The name of the peer that answered at an address is remembered, so a router does not dial a peer to which it already has
a connection in either direction. A silent address is retried at once when another router reaches it. With
`--mesh-degree` or in a sparse mesh, a router dials until it has that many neighbours, and then only peers that no relay
reaches. `demands` dials the others while there are frames for them. A punched link (`mesh.nat`) does not count as a
connection to its peer's addresses: they are dialled quietly and seldom, and only once while it sleeps.
Source: docs/protocol/handshake.md, "Connection maker".
"""

import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator
from math import inf

from mesh.base.context import Context
from mesh.base.errors import (
    AddressGoneError,
    GoodbyeError,
    MeshError,
    PeerTimeoutError,
    RefusalError,
    RenegotiationError,
)
from mesh.base.names import PeerName, host_of
from mesh.base.status import NOT_DIALLED, ConnectionRow
from mesh.base.timers import CoalescedCall, Timer
from mesh.base.underlay import is_public_ipv6
from mesh.peering.address_book import AddressBook, DirectPeer
from mesh.peering.demands import Demands
from mesh.peering.discovery import Discovery
from mesh.peering.targets import Target, TargetState
from mesh.session.connection import Connection
from mesh.topology.local_router import LocalRouter


class ConnectionMaker:
    """Keeps the targets and has them dialled. `dial(address, attempt)` starts one attempt and returns at once."""

    def __init__(self, router: LocalRouter, dial: Callable[[str, int], None], context: Context) -> None:
        self._router, self._topology, self._config = router, router.topology, router.config
        self._scheduler, self._rng, self._timing, self._limits, self._log = context
        scheduler, timing = context.scheduler, context.timing
        self._dial = dial
        self.discovery = Discovery(router, context)
        self.book = AddressBook(router, self.discovery, context)
        self.demands = Demands(router, self._list_dialable, dial, context)
        router.density.observers.append(self.request_search)
        self._targets: dict[str, Target] = {}
        # The last error of each absent peer's handshakes, with its time.
        self._handshake_errors: dict[PeerName | None, tuple[str, float]] = {}
        self._search_needed = True
        self._next_search = 0.0
        self._evaluation = CoalescedCall(
            scheduler, timing.evaluation_delay.base, self.evaluate_targets, prompt=timing.prompt_delay
        )
        # Whether due targets wait for a running handshake to complete.
        self._throttled = False
        self._continuation = CoalescedCall(scheduler, 2 * timing.prompt_delay, self.evaluate_targets)
        self._timer: Timer | None = None
        self._timer_at = inf
        self._waiting_targets = 0
        self._stopped = False
        # The number of peers at the last evaluation, and when it last grew.
        self._peer_count = 1
        self._grew_at = scheduler.now()
        # Called when `list_firewalled_peers` may have grown.
        self.on_unreached: Callable[[], None] = lambda: None

    # --- direct peers ---

    def add_direct_peers(self, peers: Iterable[DirectPeer], *, replace: bool = False) -> None:
        """Dial these peers; with `replace` no others. A peer that waits for its next attempt is dialled now."""
        peers = list(peers)
        if replace:
            self.remove_direct_peers(self.book.direct_peers.keys() - {peer.given for peer in peers})
            self.book.direct_peers.clear()
        for peer in peers:
            self.book.direct_peers[peer.given] = peer
            for target in filter(None, map(self._targets.get, peer.addresses)):
                if target.state is not TargetState.ATTEMPTING:
                    target.retry_now(self._scheduler.now())
        self._next_search = 0.0
        self.request_search()

    def recheck_direct_peers(self, peers: Iterable[str]) -> None:
        """Forget who has last answered at these peers' unconnected addresses, which other hosts may have by now."""
        for peer in filter(None, map(self.book.direct_peers.get, peers)):
            for target in filter(None, map(self._targets.get, peer.addresses)):
                if target.state is TargetState.SUSPENDED:
                    target.name = None
        self._evaluate_soon()

    def remove_direct_peers(self, peers: Iterable[str]) -> None:
        """Stop dialling these peers; existing connections stay."""
        for peer in peers:
            removed = self.book.direct_peers.pop(peer, None)
            self.book.remembered.forget_peers_at([peer] if removed is None else removed.addresses)
        self._next_search = 0.0
        self.request_search()

    def forget_removed_peer(self, name: PeerName) -> None:
        """Stop dialling a peer that was removed from the mesh, unless it is a direct one."""
        self.book.remembered.forget_peer(name)
        self._handshake_errors.pop(name, None)
        self.request_search()

    @property
    def direct_addresses(self) -> set[str]:
        """The resolved addresses of the direct peers, as `ip:port`."""
        return self.book.direct_addresses

    @property
    def direct_peers(self) -> tuple[str, ...]:
        """The direct peers as the operator gave them."""
        return tuple(self.book.direct_peers)

    def find_direct_peers(self, address: str) -> list[str]:
        """The direct peers, as the operator gave them, that have resolved to this address."""
        return [peer.given for peer in self.book.direct_peers.values() if address in peer.addresses]

    def find_direct_address(self, name: PeerName) -> str:
        """The direct address at which this peer has answered, even if it is now connected at another; or empty."""
        addresses = [target.address for target in self._targets.values() if target.name == name]
        if (connection := self._router.connections.get(name)) is not None:
            addresses.insert(0, self.book.find_listening_address(connection))
        return next(filter(self.find_direct_peers, addresses), "")

    def find_last_peer(self, address: str) -> PeerName | None:
        """The peer that was last connected at an address, in either direction."""
        target = self._targets.get(address)
        return (target and (target.last_peer or target.name)) or self.book.remembered.find_peer(address)

    def find_handshake_error(self, name: PeerName) -> str:
        """Why the last handshake with an absent peer's address has failed; empty if that host may have stopped."""
        error, at = self._handshake_errors.get(name, ("", -inf))
        return error if self._scheduler.now() - at < self._timing.collision_memory else ""

    def list_errors(self) -> dict[str, str]:
        """The last error of each address that has failed since it was last connected."""
        needed = (target for target in self._targets.values() if not target.is_spare)
        return {target.address: target.last_error for target in needed if target.last_error}

    def list_unreached_peers(self, is_stalled: Callable[[Connection], bool]) -> list[DirectPeer]:
        """The direct peers whose last attempt has failed, or whose connection has stalled."""
        failed = {address for address, target in self._targets.items() if target.last_error is not None}
        stalled = {connection.address for connection in self._router.connections.values() if is_stalled(connection)}
        peers = self.book.direct_peers.values()
        return [peer for peer in peers if failed.issuperset(peer.addresses) or stalled.intersection(peer.addresses)]

    def count_quorum_peers(self) -> int:
        """The number of direct peers that the default quorum counts: not ourselves, and none that is never retried."""
        return sum(
            any(target is None or target.try_after is not None for target in map(self._targets.get, peer.addresses))
            for peer in self.book.direct_peers.values()
        )

    # --- calls from NAT traversal ---

    def add_verified_address(self, name: PeerName, address: str, *, await_inbound: bool) -> None:
        """Dial an address at which this peer has answered a connectivity check, whenever it has no TCP connection."""
        self.book.verified[name] = address, self._timing.inbound_wait.base if await_inbound else 0.0
        self._next_search = 0.0
        self.request_search()

    def replace_connection(self, connection: Connection, address: str) -> None:
        """Dial an address at which a neighbour has answered without NAT. Its connection stays if that fails."""
        self.book.expect_replacement(connection, address)
        self._dial(address, 1)

    def list_firewalled_peers(self) -> set[PeerName]:
        """The peers whose public IPv6 address has not answered. Home gateways drop such dials (RFC 6092)."""
        silent = (target.address for target in self._targets.values() if target.silent_since is not None)
        peers = {address: self.discovery.get_peer(address) for address in silent}
        # A demand cannot wait for its dial to time out.
        peers |= {demand.address: name for name, demand in self.demands.list_current().items() if demand.address}
        return {name for address, name in peers.items() if name and is_public_ipv6(host_of(address))}

    def forget_earlier_addresses(self, name: PeerName) -> None:
        """Stop dialling the peer where it was verified or lost, since either host may have moved to another network."""
        if self.book.forget_peer(name):
            self.request_search()

    # --- changes of passwords ---

    def retry_refused(self) -> None:
        """End the backoff of all targets, since we have a password that they may accept."""
        self._retry_waiting(self._targets)
        self._evaluate_soon()

    def dial_again(self, address: str) -> None:
        """Dial an address to which we have a connection. A failure leaves its target as it is."""
        attempt = 1
        if (target := self._targets.get(address)) is not None:
            attempt = target.attempts = target.attempts + 1
        self._dial(address, attempt)

    def _is_connected(self, address: str) -> bool:
        """Whether the target at this address has a connection that is part of the mesh."""
        target = self._targets.get(address)
        connection = None if target is None or target.name is None else self._router.connections.get(target.name)
        return connection is not None and self._target_of(connection) is target

    # --- events ---

    def request_search(self) -> None:
        """Search for addresses soon, because the topology, the connections or the direct peers changed."""
        self._search_needed = True
        self._evaluate_soon()

    def redial_lost_peers(self) -> None:
        """After an address change, dial the peers that were lost with an old address, and the remembered ones."""
        if addresses := [*self.book.redials, *self.book.only_remembered]:
            self._retry_waiting(addresses)
            self.request_search()

    def on_identified(self, connection: Connection) -> None:
        """Remember which peer answered at the address that was dialled."""
        self.book.remembered.on_identified(connection)
        if (target := self._target_of(connection)) is not None:
            target.name = connection.name
            if target.silent_since is not None:
                # The backoff only spaced the log lines; the peer has not refused us.
                target.silent_since, target.quiet, target.failures = None, False, 0

    def on_connected(self, connection: Connection) -> None:
        self.book.on_connected(connection)
        self._handshake_errors.pop(connection.name, None)
        if (listening := self._targets.get(self.book.find_listening_address(connection))) is not None:
            listening.last_peer = connection.name
        if (target := self._target_of(connection)) is not None:
            target.state = TargetState.CONNECTED
            target.connected_at = self._scheduler.now()
            target.last_error = None
            if self._throttled:
                self._continuation.request()
        self.request_search()

    def on_dial_failed(self, address: str, error: Exception) -> None:
        """An address did not answer, or this host lost the attempt's source address."""
        if self.demands.on_dial_failed(address, error) or self._is_connected(address):
            return
        self._handshake_errors.pop(self.find_last_peer(address), None)
        if (target := self._targets.get(address)) is not None and self._retry_restarting(target):
            return
        if self.book.cancel_failed_redial(address) or self.book.remembered.count_absences():
            self.request_search()
        if target is not None and target.silent_since is None and is_public_ipv6(host_of(address)):
            self.on_unreached()
        level = logging.INFO if target is None else self._choose_log_level(target)
        self._log.log(level, "->[%s] error during connection attempt: %s", address, error)
        if target is not None:
            target.record_error(str(error), dial_failed=True)
            if address in self.book.only_remembered:
                target.retry_remembered(self._scheduler.now(), self._timing, self._rng)
            elif address in self.book.unreported:
                target.back_off(self._scheduler.now(), self._timing, self._rng)
            else:
                target.retry_silent(self._scheduler.now(), self._timing, self._rng, self._waiting_targets)
            if isinstance(error, AddressGoneError):
                self._retry_waiting([address])
        if target is None or target.try_after is None or self._router.density.degree is not None:
            self._evaluate_soon()
        else:
            self._evaluate_by(target.try_after)

    def on_closed(self, connection: Connection, error: Exception, *, permanent: bool) -> None:
        """A connection ended, in whatever state. After a `permanent` error its address is not dialled again."""
        self.demands.on_closed(connection, error)
        name = self.find_last_peer(self.book.find_listening_address(connection))
        if name is not None and not self._topology.knows(name) and not self._router.awaited.has_said_goodbye(name):
            self._handshake_errors[name] = str(error), self._scheduler.now()
        if isinstance(error, RefusalError) and connection.outbound:
            self.book.remembered.forget_peers_at([connection.address])
        if (target := self._target_of(connection)) is not None and not self._is_connected(target.address):
            target.state = TargetState.WAITING
            target.record_error(str(error))
            if permanent:
                target.try_after = None
            elif isinstance(error, RenegotiationError):
                target.last_error = None
                target.retry_now(self._scheduler.now())
            elif isinstance(error, GoodbyeError):
                target.last_error, target.connected_at = None, inf
                target.retry_now(self._scheduler.now())
            elif not self._retry_restarting(target):
                self._schedule_reconnect(target, error)
        self.request_search()

    def _retry_restarting(self, target: Target) -> bool:
        """Dial again soon if the target's router is restarting, which is no failure. Return whether it is."""
        name = target.name or target.last_peer
        if name is None or target.try_after is None or not self._router.awaited.has_said_goodbye(name):
            return False
        target.state, target.last_error = TargetState.WAITING, None
        target.retry_now(self._scheduler.now() + self._timing.dial_window)
        self._evaluate_by(target.try_after)
        return True

    def _schedule_reconnect(self, target: Target, error: Exception) -> None:
        now = self._scheduler.now()
        if isinstance(error, AddressGoneError):
            target.retry_now(now)
            return
        lifetime, target.connected_at = now - target.connected_at, inf
        if target.try_after is not None and lifetime > self._timing.retry_reset:
            target.retry_now(now)
        elif target.attempts == 1 and self._router.awaited.has_inherited():
            # After our restart, requests wait for this link. The other router may just have stopped, too.
            target.retry_now(now + self._timing.dial_window)
        elif isinstance(error, PeerTimeoutError):
            target.retry_silent(now, self._timing, self._rng, self._waiting_targets)
        else:
            target.back_off(now, self._timing, self._rng)

    def _target_of(self, connection: Connection) -> Target | None:
        return self._targets.get(connection.address) if connection.outbound and not connection.punched else None

    def _choose_log_level(self, target: Target) -> int:
        return (
            logging.DEBUG if target.quiet or target.is_spare or target.address in self.book.unreported else logging.INFO
        )

    def _retry_waiting(self, addresses: Iterable[str]) -> None:
        for target in filter(None, map(self._targets.get, addresses)):
            if target.retry_pending:
                target.retry_now(self._scheduler.now())

    # --- dialling ---

    def evaluate_targets(self) -> None:
        """Update the targets, dial those that are due, and set the timer for the next one."""
        self._evaluation.cancel()
        if self._stopped:
            return
        now = self._scheduler.now()
        is_served = self._router.density.is_sparse and self.discovery.missing_neighbours() <= 0
        if is_served and now < self._next_search and not self.book.redials:
            # Every node of a cluster is a target, and every link on demand would have them all examined.
            self._cancel_timer()
            self._evaluate_by(self._next_search)
            return
        if len(self._topology) > self._peer_count:
            self._grew_at = now
        self._peer_count = len(self._topology)
        self._search_addresses(now)
        self._end_overdue_attempts(now)
        for address in self._targets.keys() - self.book.addresses.keys():
            if self._targets[address].state is not TargetState.ATTEMPTING:
                del self._targets[address]
        if added := self.book.addresses.keys() - self._targets.keys():
            self._add_targets(added, now)
        idle = [target for target in self._targets.values() if target.state is not TargetState.ATTEMPTING]
        due = self._stagger_alternatives(list(self._update_states(now)), now)
        if self._router.density.degree is None:
            self._dial_due(due)
        else:
            self._dial_due([target for target in due if target.address in self.book.beyond_degree])
            attempting = self._targets.keys() - {target.address for target in idle} - self.book.beyond_degree
            due = [target for target in due if target.address not in self.book.beyond_degree]
            self._dial_up_to_degree(due, now, len(attempting))
        self._set_timer(now)

    def _end_overdue_attempts(self, now: float) -> None:
        """Fail the dials that have not reported their outcome. A handshake has time limits of its own."""
        for target in self._targets.values():
            if target.state is TargetState.ATTEMPTING and now >= target.dialled_at + self._timing.attempt_timeout:
                if any(self._target_of(connection) is target for connection in self._router.all_connections()):
                    target.dialled_at = now
                else:
                    self.on_dial_failed(target.address, MeshError(f"dial tcp {target.address}: i/o timeout"))

    def _add_targets(self, addresses: set[str], now: float) -> None:
        """Add the missing targets.

        A connection outlives its target, as after `weave forget`, so a new target may have one already.
        """
        for address in sorted(addresses):
            wait, lost = self.book.addresses[address], self.book.lost_connection(address)
            # A neighbour is discovered only after its connection has ended, so its target takes over how that ended.
            peer = self.discovery.get_peer(address) if lost.uid else None
            self._targets[address] = Target(
                address, now + wait, awaits_inbound=wait > 0, last_error=lost.timeout, last_peer=peer
            )
        for name, connection in self._router.connections.items():
            if connection.address in addresses and (target := self._target_of(connection)):
                target.name, target.connected_at = name, connection.opened_at

    def _search_addresses(self, now: float) -> None:
        """Collect the addresses to dial, if they may have changed and the last search is long enough ago."""
        if self._router.density.degree is None:
            if not self._search_needed:
                return
            if now < self._next_search and not self.book.redials:
                self._evaluation.request(self._next_search - now)
                return
        self._search_needed = False
        self._next_search = now + self._timing.search_interval.for_peers(len(self._topology))
        self._next_search += self._router.congestion_delay() / 2
        self._retry_waiting(self.book.search_addresses(self._targets))

    def _update_states(self, now: float) -> Iterator[Target]:
        """Derive the state of each target from the connections, and yield those that are due."""
        connected = {connection.address for connection in self._router.all_connections() if not connection.punched}
        neighbours = {name: other for name, other in self._router.connections.items() if not other.punched}
        inbound_hosts = {connection.remote[0] for connection in neighbours.values() if not connection.outbound}
        dialled = {connection.address for connection in neighbours.values()}

        def is_served(address: str) -> bool:
            target = self._targets.get(address)
            is_inbound = address not in self.book.with_explicit_port and host_of(address) in inbound_hosts
            return is_inbound or address in dialled or (target is not None and target.name in neighbours)

        for target in self._targets.values():
            if target.state is TargetState.ATTEMPTING:
                # A dial cannot be cancelled. One that NAT drops outlasts the peer's own by seconds.
                target.is_spare |= target.address not in self.book.addresses or is_served(target.address)
                continue
            # A name may stand for several hosts, which meet at its first address. That one is therefore never given up.
            first, *others = self.book.list_alternatives(target.address)
            target.is_spare = bool(others) and any(map(is_served, (first, *others)))
            if target.address in connected:
                target.state = TargetState.CONNECTED
            elif is_served(target.address) or (target.is_spare and target.address != first):
                target.state = TargetState.SUSPENDED
                if target.try_after is not None:
                    # The peer is running, so the last failure would mislead when this connection ends.
                    target.last_error = None
            else:
                target.state = TargetState.WAITING
                if target.awaits_inbound and target.is_due(now):
                    # An overloaded peer dials late, and our connection would become a duplicate.
                    target.awaits_inbound, target.try_after = False, now + 2 * self._router.congestion_delay()
                if target.is_due(now):
                    yield target

    def _stagger_alternatives(self, due: list[Target], now: float) -> list[Target]:
        """Postpone the later addresses of a name while an earlier one has its head start, and return the others."""
        delay = self._timing.next_address_delay
        # Go from the last address to the first, since postponing one ends its head start.
        named = (target for target in due if target.address in self.book.alternatives)
        for target in sorted(named, key=lambda target: -self.book.alternatives[target.address].index(target.address)):
            addresses = self.book.alternatives[target.address]
            earlier = filter(None, map(self._targets.get, addresses[: addresses.index(target.address)]))
            if any(other.has_head_start(now, delay) for other in earlier):
                target.try_after = now + delay
        return [target for target in due if target.is_due(now)]

    def _dial_due(self, due: list[Target]) -> None:
        # Silent addresses have no connection, so they do not count against the limit.
        handshakes = sum(connection.outbound and not connection.active for connection in self._router.all_connections())
        free_slots = max(0, self._limits.outbound_handshakes - handshakes)
        self._throttled = len(due) > free_slots
        if len(due) > self._limits.sparse_above:
            # The mesh may turn out to be sparse, and all routers that start would have the same first neighbours.
            self._rng.shuffle(due)
        for target in due[:free_slots]:
            self._dial_target(target)

    def _dial_up_to_degree(self, due: list[Target], now: float, attempting: int) -> None:
        self._rng.shuffle(due)
        chosen, routes = self.discovery.chosen, self._router.routes.unicast_all
        missing, probes = self.discovery.missing_neighbours() - attempting, self._limits.probes - attempting
        unnamed = any(target.name is None and target.address not in chosen for target in due)
        by_host = self.discovery.peers_by_host(set(routes)) if unnamed else {}
        # While new peers keep appearing, a direct peer that no relay reaches may be among the next ones.
        stable = now - self._grew_at >= self._timing.discovery_wait
        for target in due:
            name = target.name or chosen.get(target.address) or by_host.get(host_of(target.address))
            reachable = name in routes
            full = reachable and name is not None and not self.discovery.has_room(name)
            may_probe = not reachable and probes > 0 and (stable or target.last_error is not None)
            target.was_relayed |= reachable
            if may_probe and self._is_left_to_chance(target, now):
                may_probe = self._rng.random() * len(routes) < self._limits.probes
            if not full and (missing > 0 or may_probe):
                self._dial_target(target)
                missing -= 1
                probes -= 1
            elif reachable and (target.address not in chosen or self.book.is_direct(target.address)):
                # A relay serves this peer, so no further attempt would replace the outdated error.
                target.last_error = None

    def _is_left_to_chance(self, target: Target, now: float) -> bool:
        """Whether all routers of a sparse mesh may have an absent peer as a target, and would storm it when it starts.

        That is so if they were given each other, as in Kubernetes. A new address there is tried once, after the time
        in which a new node would have dialled by itself.
        """
        is_given_all = self._config.discovery and len(self.book.direct_peers) > self._limits.sparse_above // 2
        is_new = not (target.attempts or target.was_relayed)
        is_overdue = is_new and now > (target.try_after or 0.0) + self._timing.new_peer_wait
        return self._router.density.is_sparse and is_given_all and not is_overdue

    def _dial_target(self, target: Target) -> None:
        limit, now = self._config.conn_limit, self._scheduler.now()
        # A connection that replaces a punched link takes its place within the limit.
        listed = sum(not connection.is_unlisted for connection in self._router.all_connections()) if limit else 0
        if limit and listed - (target.address in self.book.unreported) >= limit:
            target.record_error(f"Connection limit reached ({limit})")
            target.quiet = False
            target.back_off(now, self._timing, self._rng)
            return
        if target.attempts and self._has_sleeping_link(target.address):
            target.quiet = False
            target.back_off(now, self._timing, self._rng)
            return
        if objection := self._find_objection(target.address):
            target.record_error(f"{NOT_DIALLED}: {objection}")
            target.quiet = False
            target.back_off(now, self._timing, self._rng)
            return
        target.state, target.dialled_at = TargetState.ATTEMPTING, now
        target.attempts += 1
        target.quiet = now < target.backoff_until
        self._log.log(self._choose_log_level(target), "->[%s] attempting connection", target.address)
        self._dial(target.address, target.attempts)

    def _list_dialable(self, name: PeerName) -> list[str]:
        """The addresses at which a peer may be dialled on demand."""
        found = self.discovery.list_addresses(name)
        if not self._config.discovery:
            return list(filter(self.book.is_direct, found))
        return [address for address in found if not self._find_objection(address)]

    def _has_sleeping_link(self, address: str) -> bool:
        """Whether a connection to this address would only replace a punched link that sleeps."""
        name = self.book.punched.get(address) if address in self.book.unreported else None
        connection = None if name is None else self._router.connections.get(name)
        return connection is not None and connection.is_asleep

    def _find_objection(self, address: str) -> str:
        """Return why an address must not be dialled.

        The operator's own peers are dialled wherever they are. Other peers may have listed any text.
        """
        with contextlib.suppress(ValueError):
            return "" if self.book.is_direct(address) else self._router.underlay.find_objection(host_of(address))
        return ""

    # --- timers ---

    def _evaluate_soon(self) -> None:
        self._evaluation.delay = self._timing.evaluation_delay.for_peers(len(self._topology))
        self._evaluation.request()

    def _set_timer(self, now: float) -> None:
        self._cancel_timer()
        times = [target.try_after or 0.0 for target in self._targets.values() if target.retry_pending]
        self._waiting_targets = len(times)
        attempts = (target for target in self._targets.values() if target.state is TargetState.ATTEMPTING)
        times += (target.dialled_at + self._timing.attempt_timeout for target in attempts)
        if times:
            # Targets that are due but throttled are evaluated again after a pause.
            pause = self._timing.dial_window if self._router.density.degree is None else self._timing.discovery_wait
            self._evaluate_by(min(at if at > now else now + pause for at in times))

    def _evaluate_by(self, at: float) -> None:
        """Evaluate at this time at the latest. All targets share one timer."""
        if at < self._timer_at:
            self._cancel_timer()
            self._timer_at = at
            delay = max(at - self._scheduler.now(), self._timing.dial_window)
            self._timer = self._scheduler.call_later(delay, self.evaluate_targets)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = None, inf

    def stop(self) -> None:
        """Stop dialling permanently, even though the connections that end next request an evaluation."""
        self._stopped = True
        self._evaluation.cancel()
        self._continuation.cancel()
        self.demands.stop()
        self._cancel_timer()

    def status_rows(self, format_time: Callable[[float], str]) -> Iterator[ConnectionRow]:
        """The status rows of targets that are not connected. A sparse mesh leaves most so, and omits those."""
        targets = self._targets.items()
        shown = [row for row in targets if row[1].last_error] if self._router.density.is_sparse else targets
        reported = (target for address, target in sorted(shown) if address not in self.book.unreported)
        failed_demands = map(self.demands.describe_failure, sorted(self.demands.list_current()))
        return filter(None, (*(target.describe(format_time) for target in reported), *failed_demands))
