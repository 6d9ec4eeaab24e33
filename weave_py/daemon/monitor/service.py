"""Runs the view in the router: sends this node's changes to the mesh, and stores those of other nodes.

Connects `entries` to the event loop's clock and, by `mesh.gossip.replication`, to the channel `view`. It starts after
the router, whose start it does not delay.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any

from fastdp.datapath import FastDataPath
from fastdp.per_peer import DirectDataPath
from mesh.base.config import LIMITS
from mesh.base.counters import Guard
from mesh.base.interfaces import GossipError
from mesh.base.names import InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from mesh.base.scheduler import stretch, until_beat
from mesh.gossip.replication import Replica
from mesh.peering.pending_handshakes import Allowance
from mesh.tcp import MeshService
from mesh.topology.peers import Entry
from sleeve.datapath import SleeveDataPath
from weave_py import __version__
from weave_py.config.settings import Settings
from weave_py.daemon.components.ipam_dns import Services
from weave_py.daemon.monitor.collect import Collector, Source
from weave_py.daemon.monitor.journal import Journal
from weave_py.daemon.monitor.policy import Policy
from weave_py.daemon.monitor.readers import Readers
from weave_py.monitor import wire
from weave_py.monitor.changes import changes, membership
from weave_py.monitor.codec import ViewCodec
from weave_py.monitor.entries import Entries
from weave_py.monitor.mesh import Node, gone_node, node_of
from weave_py.monitor.search import Name
from weave_py.monitor.wire import AnyNews, Parts
from weave_py.store.events import Events, Row
from weave_py.store.store import Store

# Seconds between two comparisons of this node's state; more in a large mesh.
_TICK_S, _TICK_S_PER_PEER, _LONG_TICK_S = 1.0, 1 / 10, 4.0
# Seconds between two echoes to a neighbour, and from a comparison to the echoes: meanwhile all routers are busy.
_ECHO_S, _ECHO_S_PER_PEER, _QUIET_AFTER_S = 5.0, 4.0, 0.4
_ECHOES_KEPT = 3
_ANSWER_S = 5.0
_SETTLED_S = 60.0
# The queries that are answered: at once and each second, for one peer and for all. Probes count apart from the others.
_QUERY_BURST, QUERIES_PER_S, QUERIES_OF_ALL_PER_S = 20, 10, 50
_MAX_ANSWERING = 256

if TYPE_CHECKING:
    from weave_py.daemon.monitor.ping import Reflector

Handler = Callable[[Mapping[str, Any]], Awaitable[Any]]


def _call_later(delay: float, call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_later(delay, call)


class View:
    """This node's view of the mesh."""

    def __init__(
        self,
        source: Source,
        journal: Journal,
        log: logging.Logger,
        clock: Callable[[], float] = time.time,
        later: Callable[[float, Callable[[], None]], object] = _call_later,
    ) -> None:
        self.source = source
        self._clock = clock
        self._later = later
        self.entries = Entries(self.ourself, source.service.topology.ourself.uid, clock, self._notify)
        self.collector = Collector(source, clock())
        self.journal = journal
        self.handlers: dict[str, Handler] = {"events": journal.answer, "probe": self._probe,
                                            "refused": source.policy.refused}  # fmt: skip
        self._reflector: Reflector | None = None
        # The parts and links at the last comparison; the peers by nickname, and the digest and size of their topology.
        self._before: tuple[Parts, Parts] = {}, {}
        self._peers: dict[PeerName, str] = {}
        self._topology: tuple[int, int] | None = None
        # The nicknames of all peers of this run, since events name those that left.
        self._called: dict[PeerName, str] = {}
        # Why links ended since the last comparison, by the peer's name.
        self._ended: dict[str, str] = {}
        self.unknown_messages = 0
        self._log = log
        self.replica: Replica[AnyNews] | None = None
        self._echoes: dict[int, tuple[PeerName, float]] = {}
        self._trips: dict[PeerName, list[float]] = {}
        # Neighbours with an older release, which do not tell what they measure.
        self._reticent: set[PeerName] = set()
        self._next_echo = self._next_measure = 0.0
        self._replies: dict[int, asyncio.Future[tuple[wire.Reply, float]]] = {}
        self._answering: set[asyncio.Task[None]] = set()
        self._allowance = Allowance(_QUERY_BURST, QUERIES_PER_S, LIMITS.peers)
        self._allowance_of_all = Allowance(2 * QUERIES_OF_ALL_PER_S, QUERIES_OF_ALL_PER_S, 2)
        # Changes whenever there may be something new.
        self.serial = 0
        self._changed = asyncio.Event()
        self._gone: dict[PeerName, Entry] = {}
        self.readers = Readers()

    @property
    def ourself(self) -> PeerName:
        """This node."""
        return self.source.service.router.ourself

    def work(self) -> tuple[Coroutine[None, None, None], ...]:
        """The tasks that run as long as the router."""
        return self.follow(), self.journal.follow(), self.source.policy.follow()

    async def follow(self) -> None:
        """Run until cancelled. This is the outermost level, so an unexpected error is logged and does not end it."""
        self.begin()
        while True:
            try:
                self.turn()
            except Exception:
                self._log.exception("unexpected error while looking at this node")
            await asyncio.sleep(until_beat(self.pause, time.time()))

    def begin(self) -> None:
        """Start to use the channel."""
        open_channel = self.source.service.router.open_channel
        self.replica = Replica(wire.CHANNEL, open_channel, ViewCodec(self.ourself), self.entries, self.on_unicast)
        self.journal.note([Row(self._clock(), "start", "", f"router {__version__} started")])
        self.source.service.router.link_ended = self._link_ended

    def _link_ended(self, name: PeerName, error: Exception) -> None:
        self._ended.setdefault(format_peer_name(name), wire.fitting(str(error)))

    @property
    def pause(self) -> float:
        """Seconds between two comparisons: in a large mesh a multiple of five, to coincide with other timers."""
        pause = _TICK_S + (len(self.source.service.topology) - 1) * _TICK_S_PER_PEER
        return round(pause) if pause < _LONG_TICK_S else 5 * round(pause / 5)

    async def changed(self, since: int, timeout: float) -> bool:
        """Wait until `serial` differs from `since`, at most `timeout` seconds. Returns whether it differs."""
        with contextlib.suppress(TimeoutError):
            if self.serial == since:
                await asyncio.wait_for(self._changed.wait(), timeout)
            return True
        return False

    def nodes(self) -> dict[PeerName, Node]:
        """All nodes of the mesh, as this node knows them."""
        topology, others = self.source.service.topology, self.entries.others
        found = {}
        for name in topology.names():
            entry = topology.get(name)
            if entry is None:
                continue
            if name == topology.ourself.name:
                found[name] = node_of(entry, self.entries.own, (1, self.entries.changes))
            elif name in others:
                other = others[name]
                found[name] = node_of(entry, other.parts, (other.run, other.version), other.ahead)
            else:
                found[name] = node_of(entry, None)
        for name in self.collector.unreachable.keys() - found.keys():
            found[name] = gone_node(self._gone[name])
        return found

    def ring(self) -> list[tuple[str, int, str, str]]:
        """The owners of addresses: first address, count, peer's name and nickname."""
        ipam = self.source.services.ipam
        entries = None if ipam is None else ipam.report()["Entries"]
        return [(each["Token"], each["Size"], each["Peer"], each["Nickname"]) for each in entries or () if each["Size"]]

    def turn(self) -> None:
        """Read this node's state, and send changes to the others."""
        assert self.replica is not None, "begin opens it"
        now = self._clock()
        topology = self.source.service.topology
        self.source.service.router.guards[Guard.VIEWS_REFUSED] = self.entries.dropped
        if now >= self._next_echo:
            self._next_echo = now + _ECHO_S + len(self._neighbours()) * _ECHO_S_PER_PEER * stretch(len(topology))
            self._later(_QUIET_AFTER_S, self._echo)
        # Counters of all links take long to read: often only while a page shows them.
        measure = now >= self._next_measure or bool(self.readers.pages)
        if measure:
            self._next_measure = now + self.entries.figures_pause
        parts = self.collector.parts(now, measure=measure)
        self._gone = {
            name: self._gone.get(name) or Entry(name, nickname) for name, nickname in self.collector.unreachable.items()
        }
        self.entries.renew(parts)
        self._note(parts, now)
        news = self.entries.news(now, len(topology) - 1)
        if news is not None:
            self.replica.publish(news)
        self._notify()

    def _note(self, parts: Parts, now: float) -> None:
        """Record the changes since the last comparison as events."""
        state = parts, self.collector.links
        if state != self._before or self._ended:
            before, self._before = self._before, state
            ended, self._ended = self._ended, {}
            self.journal.note(changes({**before[0], **before[1]}, {**parts, **self.collector.links}, now, ended))
        topology = self.source.service.topology
        state_of_mesh = topology.digest, len(topology)
        if state_of_mesh == self._topology:
            return
        self._topology = state_of_mesh
        peers = {name: topology.nickname(name) or format_peer_name(name) for name in topology.names()}
        if peers != self._peers:
            self._called = {**(self._called if len(self._called) < LIMITS.peers else {}), **peers}
        # Nodes that were there before this one did not join.
        if peers.keys() != self._peers.keys() and now - self.collector.started > _SETTLED_S:
            self.journal.note(membership(self._peers, peers, now))
        self._peers = peers

    def nickname(self, name: str) -> str:
        """The nickname of a peer given by its name as text, also of one that left; empty for none."""
        try:
            peer = parse_peer_name(name) if name else None
        except InvalidPeerNameError:
            return ""
        if peer is None:
            return ""
        known = self.source.service.topology.nickname(peer)
        return known or self._called.get(peer) or self.collector.unreachable.get(peer, "")

    async def _probe(self, arguments: Mapping[str, Any]) -> Any:
        if self._reflector is None:
            from weave_py.daemon.monitor.ping import Reflector

            self._reflector = Reflector(self.source.bridge)
        return await self._reflector.answer(arguments)

    def names(self) -> list[Name]:
        """The mesh's names, as this node knows them."""
        service = self.source.services.names
        entries = () if service is None else service.entries(removed=False)
        return [(entry.hostname, entry.origin, entry.address) for entry in entries]

    def named(self, word: str) -> tuple[PeerName, str] | None:
        """The nodes that registered a name, with or without the domain, and the addresses."""
        service = self.source.services.names
        wanted = {word.lower().rstrip(".") + end for end in (".", f".{service.domain}" if service else ".")}
        rows = ((origin, address) for name, origin, address in self.names() if name.lower().rstrip(".") + "." in wanted)
        return next(rows, None)

    def path_to(self, neighbour: PeerName) -> str:
        """The data path in use to a neighbour."""
        connection = self.source.service.router.connections.get(neighbour)
        overlay = None if connection is None else connection.overlay
        return "none" if overlay is None else str(overlay.attrs().get("name", "none"))

    def _notify(self) -> None:
        self.serial += 1
        self._changed.set()
        self._changed.clear()

    def _tell(self, name: PeerName, message: wire.Message) -> bool:
        """Send to one node. Returns whether there is a path."""
        if self.replica is None:
            return False
        try:
            self.replica.channel.unicast(name, wire.encode(message))
        except GossipError:
            return False
        return True

    # --- round trips ---

    def _neighbours(self) -> list[PeerName]:
        """The neighbours of this project."""
        return [name for name in self.source.service.router.connections if name in self.entries.others]

    def _echo(self) -> None:
        """Send echoes, all at once. Of two neighbours, the one with the lower name measures, and tells the other."""
        neighbours = self._neighbours()
        self._echoes.clear()
        self._trips = {name: trips for name, trips in self._trips.items() if name in neighbours}
        self._reticent &= set(neighbours)
        for name in neighbours:
            if name < self.ourself and name not in self._reticent:
                continue
            number = secrets.randbits(32)
            self._echoes[number] = name, self._clock()
            self._tell(name, wire.Echo(number, self.collector.round_trips.get(name, 0.0)))

    def _echoed(self, sender: PeerName, reply: wire.EchoReply) -> None:
        name, asked = self._echoes.pop(reply.number, (None, 0.0))
        took = self._clock() - asked
        # The clock may have been set meanwhile.
        if name != sender or took < 0:
            return
        trips = self._trips.setdefault(sender, [])
        trips.append(took)
        del trips[:-_ECHOES_KEPT]
        # The shortest of some round trips: a busy router answers late, although the path is as fast as before.
        self.collector.round_trips[sender] = min(trips)

    # --- questions ---

    async def ask(self, name: PeerName, what: str, arguments: Mapping[str, Any], timeout: float = _ANSWER_S) -> Any:
        """Send a query to a node. Returns its answer, and how many seconds its clock is ahead. Raises TimeoutError."""
        number = secrets.randbits(48)
        reply: asyncio.Future[tuple[wire.Reply, float]] = asyncio.get_running_loop().create_future()
        self._replies[number] = reply
        asked = self._clock()
        try:
            if not self._tell(name, wire.Ask(number, what, arguments)):
                raise TimeoutError("there is no way to it")
            found, came = await asyncio.wait_for(reply, timeout)
        finally:
            del self._replies[number]
        return found.answer, found.clock - (asked + came) / 2

    def _may_query(self, sender: PeerName, ask: wire.Ask) -> bool:
        """Take a token of the sender's allowance. A peer beyond its own does not use that of all."""
        kind, now = "probe" if ask.what == "probe" else "other", time.monotonic()
        allowed = self._allowance.take(f"{sender} {kind}", now) and self._allowance_of_all.take(kind, now)
        return allowed and len(self._answering) < _MAX_ANSWERING

    async def _answer(self, sender: PeerName, ask: wire.Ask) -> None:
        try:
            answer = await self.handlers[ask.what](ask.arguments)
            self._tell(sender, wire.Reply(ask.number, self._clock(), wire.fit_answer(answer)))
        except (KeyError, ValueError, TypeError, OverflowError, RecursionError):
            # A query of a later version, or an invalid one.
            self.unknown_messages += 1
        except Exception:
            self._log.exception("unexpected error while answering a peer")

    # --- the channel ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """Process a message that is no part of replication: an echo, a query, or the reply to one."""
        match wire.decode(message):
            case wire.Echo(number, trip):
                self._tell(sender, wire.EchoReply(number, self._clock()))
                if trip is None:
                    self._reticent.add(sender)
                elif trip:
                    self.collector.round_trips[sender] = trip
            case wire.EchoReply() as reply:
                self._echoed(sender, reply)
            case wire.Ask() as ask:
                if self._may_query(sender, ask):
                    task = asyncio.get_running_loop().create_task(self._answer(sender, ask))
                    self._answering.add(task)
                    task.add_done_callback(self._answering.discard)
            case wire.Reply() as reply:
                waiting = self._replies.get(reply.number)
                if waiting is not None and not waiting.done():
                    waiting.set_result((reply, self._clock()))
            case _:
                self.unknown_messages += 1


def view_of(
    settings: Settings,
    store: Store,
    service: MeshService,
    sleeve: SleeveDataPath,
    fast: FastDataPath | DirectDataPath | None,
    services: Services,
    findings: Callable[[], list[Any]],
    log: logging.Logger,
) -> View:
    """Create the view of a router from these parts."""
    policy = Policy(expected=settings.expect_npc)
    source = Source(service, sleeve, fast, services, findings, settings.bridge, policy)
    return View(source, Journal(Events(store.file) if settings.events else None, log), log)
