"""Decides which addresses to dial, and when to try again after a failure: given and discovered peers, back-off, degree.

A target is an address. The name of the peer that answered there is remembered, so a router that already has a
connection to that peer, in either direction, does not dial it again. Back-off applies to peers that answer and refuse;
an address that does not answer is dialled every second at first, and at once when another router reaches it. With
`--mesh-degree` a router dials until it has that many neighbours, then only peers that no relay reaches.
Source: docs/protocol/handshake.md, "Connection maker".
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from math import inf
from random import Random
from typing import NamedTuple, Protocol

from mesh.base.config import Limits, MeshConfig, Timing
from mesh.base.errors import AddressGoneError, SilenceError
from mesh.base.names import PeerName
from mesh.base.scheduler import counted
from mesh.base.status import ConnectionRow
from mesh.base.timers import CoalescedCall, Scheduler, Timer
from mesh.peering.candidates import Candidates, host_of, with_port
from mesh.session.connection import Connection
from mesh.topology.peers import Topology
from mesh.topology.routes import Routes

# A replacing connection gets a lower uid than the old one. Below this bound, its uid would be easy to guess.
_LEAST_BEATEN_UID = 1 << 40


class TargetState(Enum):
    """The state of a target."""

    WAITING = auto()
    ATTEMPTING = auto()
    CONNECTED = auto()
    SUSPENDED = auto()


@dataclass(slots=True)
class Target:
    """One address (`ip:port`) that we dial. Times are the scheduler's; `try_after` None means never.

    `interval` is the back-off. Attempts before `told_after` are `quiet`: they are not logged.
    """

    address: str
    try_after: float | None
    interval: float
    state: TargetState = TargetState.WAITING
    last_error: str | None = None
    attempts: int = 0
    told_after: float = 0.0
    quiet: bool = False
    # The peer that answered here last.
    name: PeerName | None = None
    # Since when the address has not answered, and since when its connection has existed.
    silent_since: float | None = None
    connected_at: float = inf
    # Whether the first attempt waits for the peer to dial us.
    awaited: bool = False


class DirectPeer(NamedTuple):
    """A peer as the operator gave it, with the addresses that its name resolved to."""

    typed: str
    addresses: tuple[str, ...]
    explicit_port: bool


class Predecessor(NamedTuple):
    """An ended connection that the peer may still hold, and for whose sake it would refuse a new one as a duplicate.

    `beats`: the uid that a new connection must stay below for Weave Net 2.8 to prefer it, or 0.
    """

    uid: int = 0
    beats: int = 0
    remembered_until: float = 0.0


class MakerMesh(Protocol):
    """The router, as the connection maker uses it."""

    @property
    def connections(self) -> Mapping[PeerName, Connection]: ...

    @property
    def routes(self) -> Routes: ...

    def congestion_delay(self) -> float:
        """Seconds by which work that can wait is postponed (`mesh.base.congestion`)."""

    def all_connections(self) -> Iterable[Connection]:
        """Connections in every state, the handshake included."""


Dial = Callable[[str, int], None]


class ConnectionMaker:
    """Keeps the targets and has them dialled. `dial(address, attempt)` starts one attempt and returns at once."""

    def __init__(
        self,
        mesh: MakerMesh,
        topology: Topology,
        config: MeshConfig,
        dial: Dial,
        *,
        scheduler: Scheduler,
        rng: Random,
        timing: Timing,
        limits: Limits,
        log: logging.Logger,
    ) -> None:
        self._limits = limits
        self._mesh = mesh
        self._topology = topology
        self._config = config
        self._dial = dial
        self._scheduler = scheduler
        self._rng = rng
        self._timing = timing
        self._log = log
        self._candidates = Candidates(mesh.connections, topology, config, limits)
        self._direct: dict[str, DirectPeer] = {}
        self._targets: dict[str, Target] = {}
        self._wanted: set[str] = set()
        # Addresses given with a port. A peer that called us from an address need not listen on that port.
        self._explicit: set[str] = set()
        self._discovered: set[str] = set()
        # With `--mesh-degree`: the peer for which each discovered address was chosen.
        self._owners: dict[str, PeerName] = {}
        # Discovered addresses of peers that will dial us, and the seconds for which we wait for that.
        self._awaited: dict[str, float] = {}
        # Addresses of peers that were lost because this host lost an address, and until when they are dialled.
        self._moved: dict[str, float] = {}
        self._predecessors: dict[str, Predecessor] = {}
        self._news = True
        self._next_search = 0.0
        self._evaluation = CoalescedCall(scheduler, timing.maker_delay, self.evaluate, prompt=timing.prompt_delay)
        # Whether due targets wait for a running handshake to complete.
        self._held_back = False
        self._continuation = CoalescedCall(scheduler, 2 * timing.prompt_delay, self.evaluate)
        self._alarm: Timer | None = None
        self._alarm_at = inf
        self._waiting = 0
        self._stopped = False
        # The number of peers at the last evaluation, and when it last grew.
        self._peers = 1
        self._grew_at = scheduler.now()

    # --- the operator's wishes ---

    def add_direct(self, peers: Iterable[DirectPeer], *, replace: bool) -> None:
        """Dial these peers; with `replace` no others. A peer that waits for its next attempt is dialled now."""
        if replace:
            self._direct.clear()
        for peer in peers:
            self._direct[peer.typed] = peer
            for address in peer.addresses:
                target = self._targets.get(address)
                if target is not None and target.state is not TargetState.ATTEMPTING:
                    self._retry_now(target)
        self._next_search = 0.0
        self.changed()

    @property
    def direct_addresses(self) -> set[str]:
        """The resolved addresses of the direct peers, as `ip:port`."""
        return {address for peer in self._direct.values() for address in peer.addresses}

    def forget(self, typed: Iterable[str]) -> None:
        """Stop dialling these peers; existing connections stay."""
        for name in typed:
            self._direct.pop(name, None)
        self._next_search = 0.0
        self.changed()

    @property
    def targets(self) -> tuple[str, ...]:
        """Direct peers as the operator gave them."""
        return tuple(self._direct)

    def tried_direct_peers(self) -> int:
        """The number of direct peers except ourselves and those refused for good (the default quorum counts them)."""
        return sum(
            any(target is None or target.try_after is not None for target in map(self._targets.get, peer.addresses))
            for peer in self._direct.values()
        )

    def is_direct(self, address: str) -> bool:
        """Whether an address belongs to a direct peer: only there a peer of unknown name is accepted."""
        return address in self._moved or any(address in peer.addresses for peer in self._direct.values())

    def predecessor(self, address: str) -> Predecessor:
        """The last connection to the peer at this address; its uid is 0 if there was none."""
        return self._predecessors.get(address, Predecessor())

    def disconnected(self, connection: Connection) -> None:
        """A connection left the mesh. The peer may not learn of that, since a reset can be lost."""
        # Choosing a lower uid delays the handshake, which a restarted peer is spared.
        beats = 0 if connection.ended_by_peer or connection.uid < _LEAST_BEATEN_UID else connection.uid
        until = self._scheduler.now() + self._timing.moved_memory
        self._predecessors[self._listening_address(connection)] = Predecessor(connection.uid, beats, until)

    def moved(self, connection: Connection) -> None:
        """This host lost the address of this connection. The peer does not know our new address, so we must dial."""
        if connection.outbound or self._config.discovery:
            self._moved[self._listening_address(connection)] = self._scheduler.now() + self._timing.moved_memory

    def _listening_address(self, connection: Connection) -> str:
        return connection.address if connection.outbound else with_port(connection.address, self._config.port)

    def call_moved(self) -> None:
        """The host's addresses changed: dial the peers that were lost with an old address."""
        for address in self._moved:
            target = self._targets.get(address)
            if target is not None and target.state is TargetState.WAITING and target.try_after is not None:
                self._retry_now(target)
        if self._moved:
            self.changed()

    # --- events ---

    def changed(self) -> None:
        """Topology, connections or targets changed: evaluate soon."""
        self._news = True
        self._evaluate_soon()

    def _evaluate_soon(self) -> None:
        peers = counted(len(self._topology))
        self._evaluation.delay = self._timing.maker_delay + peers * self._timing.maker_delay_per_peer
        self._evaluation.request()

    def identified(self, connection: Connection) -> None:
        """A peer gave its name: remember it for the address that was dialled."""
        if connection.outbound:
            target = self._targets.get(connection.address)
            if target is not None:
                target.name = connection.name
                if target.silent_since is not None:
                    # The back-off grew for the log's sake; the peer has not refused us.
                    target.silent_since, target.quiet = None, False
                    target.interval = self._timing.retry_initial

    def connected(self, connection: Connection) -> None:
        """A connection joined the mesh."""
        target = self._targets.get(connection.address) if connection.outbound else None
        self._moved.pop(connection.address, None)
        self._predecessors.pop(self._listening_address(connection), None)
        if target is not None:
            target.state = TargetState.CONNECTED
            target.connected_at = self._scheduler.now()
            target.last_error = None
            if self._held_back:
                self._continuation.request()
        self.changed()

    def unanswered(self, address: str, error: Exception) -> None:
        """An address did not answer."""
        target = self._targets.get(address)
        level = logging.DEBUG if target is not None and target.quiet else logging.INFO
        self._log.log(level, "->[%s] error during connection attempt: %s", address, error)
        if target is not None:
            target.last_error = str(error)
            self._retry_later(target, silent=True)
        if target is None or target.try_after is None or self._config.mesh_degree is not None:
            self._evaluate_soon()
        else:
            self._wake(target.try_after)

    def ended(self, connection: Connection, error: Exception, *, never_again: bool) -> None:
        """A connection ended, in whatever state. With `never_again` the address is not dialled any more."""
        target = self._targets.get(connection.address) if connection.outbound else None
        if target is not None:
            target.last_error = str(error)
            if never_again:
                target.state = TargetState.WAITING
                target.try_after = None
            elif isinstance(error, AddressGoneError):
                target.state = TargetState.WAITING
                self._retry_now(target)
            else:
                self._retry_after_end(target, silent=isinstance(error, SilenceError))
        self.changed()

    def _retry_after_end(self, target: Target, *, silent: bool) -> None:
        lifetime, target.connected_at = self._scheduler.now() - target.connected_at, inf
        if target.try_after is not None and lifetime > self._timing.retry_reset:
            target.state = TargetState.WAITING
            self._retry_now(target)
        else:
            self._retry_later(target, silent=silent)

    def _retry_now(self, target: Target) -> None:
        target.interval, target.awaited = self._timing.retry_initial, False
        target.try_after = target.told_after = self._scheduler.now()

    def _retry_later(self, target: Target, *, silent: bool = False) -> None:
        target.state = TargetState.WAITING
        if target.try_after is None:
            return
        now = self._scheduler.now()
        if not target.quiet:
            target.told_after = now + target.interval * self._rng.uniform(0.5, 1.5)
            target.interval = min(target.interval * self._timing.retry_factor, self._timing.retry_max)
        target.try_after = target.told_after
        if silent:
            if target.silent_since is None:
                target.silent_since = now
            pause = self._silent_pause(now - target.silent_since)
            target.try_after = min(target.try_after, now + pause * self._rng.uniform(0.5, 1.5))

    def _silent_pause(self, silence: float) -> float:
        """Mean seconds between two attempts at an address that has not answered for `silence` seconds."""
        timing = self._timing
        pause = min(max(silence * timing.retry_silent_share, timing.retry_silent_min), timing.retry_silent)
        return max(pause, timing.retry_spacing * self._waiting)

    # --- deciding ---

    def evaluate(self) -> None:
        """Update the list of targets, dial those that are due, and set the timer for the next one."""
        self._evaluation.cancel()
        if self._stopped:
            return
        now = self._scheduler.now()
        if len(self._topology) > self._peers:
            self._grew_at = now
        self._peers = len(self._topology)
        wanted = self._look_around()
        for address in [address for address in self._targets if address not in wanted]:
            if self._targets[address].state is not TargetState.ATTEMPTING:
                del self._targets[address]
        for address in sorted(wanted):
            if address not in self._targets:
                wait = self._awaited.get(address, 0.0)
                self._targets[address] = Target(address, now + wait, self._timing.retry_initial, awaited=wait > 0)
        connected = {connection.address for connection in self._mesh.all_connections()}
        callers = {one.remote[0] for one in self._mesh.connections.values() if not one.outbound}
        busy = {target.address for target in self._targets.values() if target.state is TargetState.ATTEMPTING}
        due: list[Target] = []
        for target in self._targets.values():
            if target.address in busy:
                continue
            if target.address in connected:
                target.state = TargetState.CONNECTED
            elif self._suspended(target, callers):
                target.state = TargetState.SUSPENDED
                if target.try_after is not None:
                    # The peer runs, so the last failure would mislead when this connection ends.
                    target.last_error = None
            else:
                target.state = TargetState.WAITING
                if target.awaited and target.try_after is not None and target.try_after <= now:
                    # The call of an overloaded peer is late. Ours would become a duplicate connection.
                    target.awaited, target.try_after = False, now + 2 * self._mesh.congestion_delay()
                if target.try_after is not None and target.try_after <= now:
                    due.append(target)
        self._dial_due(due, now, len(busy))
        self._set_alarm(now)

    def _look_around(self) -> set[str]:
        """The addresses that should be dialled."""
        bounded = self._config.mesh_degree is not None
        now = self._scheduler.now()
        if not (self._news or bounded):
            return self._wanted
        if now < self._next_search and not (bounded or self._moved):
            self._evaluation.request(self._next_search - now)
            return self._wanted
        self._news = False
        self._next_search = now + len(self._topology) * self._timing.maker_search_per_peer
        self._next_search += self._mesh.congestion_delay() / 2
        self._wanted = self.direct_addresses
        self._explicit = {address for peer in self._direct.values() if peer.explicit_port for address in peer.addresses}
        self._moved = {address: until for address, until in self._moved.items() if until > now}
        self._predecessors = {at: last for at, last in self._predecessors.items() if last.remembered_until > now}
        self._wanted |= self._moved.keys()
        if self._config.discovery:
            discovered = self._discover()
            if not bounded:
                # Another router reaches an address that did not answer us: try it now.
                for address in discovered - self._discovered:
                    target = self._targets.get(address)
                    if target is not None and target.state is TargetState.WAITING and target.try_after is not None:
                        self._retry_now(target)
            self._discovered = discovered
            self._wanted |= discovered
        return self._wanted

    def _discover(self) -> set[str]:
        """Addresses of peers that other routers are connected to and we are not."""
        self._awaited = {}
        connections = self._mesh.connections
        ourself = self._topology.ourself.name
        absent = self._topology.names() - connections.keys() - {ourself}
        if not absent:
            return set()
        if self._config.mesh_degree is not None:
            return self._few_discovered(absent)
        found: set[str] = set()
        waits = {name: self._time_to_await(name) for name in absent}
        for name, address in self._candidates.addresses(absent):
            found.add(address)
            if address not in self._wanted:
                self._awaited[address] = waits[name]
            if len(found) >= self._limits.targets:
                break
        return found

    def _time_to_await(self, name: PeerName) -> float:
        """Seconds to wait for this peer to dial us, as both ends learn of each other at about the same time."""
        if not self._candidates.dials_first(name):
            return self._timing.await_call + len(self._topology) * self._timing.await_call_per_peer
        return self._timing.await_call if self._candidates.is_newcomer(name) else 0.0

    def _few_discovered(self, missing: set[PeerName]) -> set[str]:
        """With `--mesh-degree`: as many random addresses as neighbours are lacking, kept until they were tried."""
        lacking = self._lacking()
        if lacking <= 0:
            return {target.address for target in self._targets.values() if target.state is TargetState.ATTEMPTING}
        willing = set(filter(self._candidates.has_room, missing))
        former = self._candidates.one_address_each(willing.intersection(self._owners.values()))
        self._owners = {address: name for name, address in former.items() if address in self._targets}
        # While a failed address waits for its next attempt, another one takes its place.
        promising = [address for address in self._owners if self._targets[address].last_error is None]
        chosen = self._candidates.choose(willing.difference(self._owners.values()), lacking - len(promising), self._rng)
        self._owners |= {address: name for name, address in self._candidates.one_address_each(chosen).items()}
        return set(self._owners)

    def _lacking(self) -> int:
        """With `--mesh-degree`: how many peers to dial now. That is half of those lacking, since others dial us too."""
        return ((self._config.mesh_degree or 0) - len(self._mesh.connections) + 1) // 2

    def _suspended(self, target: Target, callers: set[str]) -> bool:
        """Whether the peer at this address has a connection to us that it dialled itself."""
        if target.name is not None and target.name in self._mesh.connections:
            return True
        return target.address not in self._explicit and host_of(target.address) in callers

    def _dial_due(self, due: list[Target], now: float, attempting: int) -> None:
        if self._config.mesh_degree is None:
            # Addresses that do not answer have no connection here, and delay nobody.
            greeting = sum(1 for one in self._mesh.all_connections() if one.outbound and not one.active)
            room = max(0, self._limits.handshakes - greeting)
            self._held_back = len(due) > room
            for target in due[:room]:
                self._attempt(target)
            return
        self._rng.shuffle(due)
        room = self._lacking() - attempting
        unnamed = any(target.name is None and target.address not in self._owners for target in due)
        reached = self._candidates.hosts(set(self._mesh.routes.unicast_all)) if unnamed else {}
        # While new peers keep appearing, a given peer that no relay reaches may be among the next ones.
        settled = now - self._grew_at >= self._timing.discovery_wait
        probes = self._limits.probes - attempting
        for target in due:
            name = target.name or self._owners.get(target.address) or reached.get(host_of(target.address))
            reachable = name is not None and name in self._mesh.routes.unicast_all
            full = reachable and name is not None and not self._candidates.has_room(name)
            if not full and (room > 0 or (not reachable and probes > 0 and (settled or target.last_error is not None))):
                self._attempt(target)
                room -= 1
                probes -= 1
            elif reachable and (target.address not in self._owners or self.is_direct(target.address)):
                # A relay serves this peer, so no further attempt would replace the outdated error.
                target.last_error = None

    def _attempt(self, target: Target) -> None:
        limit = self._config.conn_limit
        if limit and sum(1 for _ in self._mesh.all_connections()) >= limit:
            target.last_error = f"Connection limit reached ({limit})"
            target.quiet = False
            self._retry_later(target)
            return
        target.state = TargetState.ATTEMPTING
        target.attempts += 1
        target.quiet = self._scheduler.now() < target.told_after
        level = logging.DEBUG if target.quiet else logging.INFO
        self._log.log(level, "->[%s] attempting connection", target.address)
        self._dial(target.address, target.attempts)

    def _set_alarm(self, now: float) -> None:
        self._cancel_alarm()
        waiting = [
            target.try_after
            for target in self._targets.values()
            if target.state is TargetState.WAITING and target.try_after is not None
        ]
        self._waiting = len(waiting)
        if waiting:
            # Targets that are due but held back are evaluated again after a pause.
            pause = self._timing.dial_window if self._config.mesh_degree is None else self._timing.discovery_wait
            self._wake(min(at if at > now else now + pause for at in waiting))

    def _wake(self, at: float) -> None:
        """Evaluate at this time at the latest. Many targets share one timer."""
        if at < self._alarm_at:
            self._cancel_alarm()
            self._alarm_at = at
            delay = max(at - self._scheduler.now(), self._timing.dial_window)
            self._alarm = self._scheduler.call_later(delay, self.evaluate)

    def _cancel_alarm(self) -> None:
        self._alarm_at = inf
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None

    def stop(self) -> None:
        """Stop dialling for good, even though the connections that end next request an evaluation."""
        self._stopped = True
        self._evaluation.cancel()
        self._continuation.cancel()
        self._cancel_alarm()

    # --- status ---

    def rows(self, format_time: Callable[[float], str]) -> Iterator[ConnectionRow]:
        """The rows of targets that are not connected."""
        for target in sorted(self._targets.values(), key=lambda target: target.address):
            error = target.last_error
            if target.state is TargetState.ATTEMPTING:
                state = "connecting" if error is None else "retrying"
                yield ConnectionRow(target.address, True, state, error or "", None)
            elif target.state is TargetState.WAITING:
                until = "never" if target.try_after is None else format_time(target.try_after)
                if error is None:
                    yield ConnectionRow(target.address, True, "waiting", f"until: {until}", None)
                else:
                    yield ConnectionRow(target.address, True, "failed", f"{error}, retry: {until}", None)
