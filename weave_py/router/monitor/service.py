"""Runs the mesh monitor in the router: exchanges and stores the nodes' states, and answers queries.

It connects `weave_py.router.monitor.store` to the event loop and, through `mesh.gossip.replication`, to the channel
`view`. It starts after the router is up, so it does not delay the start.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any

from linux.background import BackgroundJob
from mesh.base.config import LIMITS
from mesh.base.counters import RefusalReason
from mesh.base.errors import DuplicateError, GoodbyeError
from mesh.base.interfaces import GossipError
from mesh.base.names import InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from mesh.base.rate_limit import SourceLimiter
from mesh.base.timers import ScaledWait, interval_scale, until_aligned_tick
from mesh.gossip.replication import Replica
from mesh.overlay.datapath_selection import DataPathConnection
from mesh.overlay.interfaces import Forwarder
from mesh.overlay.peer_paths import PeerPath, find_peer_path
from mesh.report import describe_link
from mesh.topology.peers import PeerEntry
from mesh.topology.relays import RelayChooser
from mesh.topology.states import PeerState
from weave_py import __version__
from weave_py.router.monitor import wire
from weave_py.router.monitor.absence import AbsentPeers
from weave_py.router.monitor.changes import diff_peers, diff_states
from weave_py.router.monitor.codec import MonitorCodec
from weave_py.router.monitor.collect import MonitorSources, StateCollector
from weave_py.router.monitor.history import KnownNode, MeshHistory
from weave_py.router.monitor.journal import EventJournal
from weave_py.router.monitor.mesh import MeshNode, OwnedRange, build_absent_node, build_node
from weave_py.router.monitor.readers import ReaderLimits
from weave_py.router.monitor.relay_metrics import RelayMetrics
from weave_py.router.monitor.round_trips import RoundTripMeter
from weave_py.router.monitor.store import StateStore
from weave_py.router.monitor.timing import TIMING
from weave_py.router.monitor.wire import AnyUpdate, Fields
from weave_py.shared.store.events import StoredEvent

if TYPE_CHECKING:
    from weave_py.router.monitor.probe import PingReflector
    from weave_py.router.monitor.search import DnsRecord

# The time between two collections of this node's state. From `_LONG_TICK_S` on, it is rounded to coincide with other
# timers.
_TICK = ScaledWait(1.0, 1 / 10)
_LONG_TICK_S = 4.0
# Peers that appear within this time after the start were there before, so they cause no "joined" event.
_STARTUP_S = 60.0
# While the kernel is busy for longer, new pods are published without their names.
_NAMING_TIMEOUT_S = 1.0
# The delay from a tick to its echoes: all routers are busy at the tick, which would inflate the round-trip time.
_ECHO_DELAY_S = 0.4
_MAX_POSTPONEMENTS = 4
# A router that has not ticked for this long was stopped or suspended, so the history has a gap.
_MAX_TICK_DELAY = ScaledWait(5.0, 1 / 3)
_CONVERGENCE = ScaledWait(5.0, 1 / 20)
# The rate limits on queries: the burst and the rate for one peer, and the rate for all. Probes have their own buckets.
_QUERY_BURST, QUERIES_PER_S, QUERIES_OF_ALL_PER_S = 20, 10, 50
_MAX_ANSWERING = 256
# Relays are chosen after this many ticks even if the topology keeps changing.
_MAX_SKIPPED = 10

QueryHandler = Callable[[Mapping[str, Any]], Awaitable[Any]]


def until_tick(uid: int, interval: float, now: float) -> float:
    """The wait for a router's next tick. Routers take turns in a long interval, or all updates would arrive at once."""
    return until_aligned_tick(interval, now - 10 * (uid % max(1, int(interval // 10))))


def _call_later(delay: float, call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_later(delay, call)


class MeshMonitor:
    """This node's copy of the state of the whole mesh. `clock` returns the Unix time."""

    def __init__(
        self,
        sources: MonitorSources,
        journal: EventJournal,
        log: logging.Logger,
        clock: Callable[[], float] = time.time,
        call_later: Callable[[float, Callable[[], None]], object] = _call_later,
    ) -> None:
        self._sources = sources
        self._service = sources.service
        self._journal = journal
        self._log = log
        self._clock = clock
        self._call_later = call_later
        self.ourself = sources.service.router.ourself
        self.bridge = sources.bridge
        self.store = StateStore(self.ourself, sources.service.topology.ourself.uid, clock, self._wake_readers)
        self._states = sources.service.router.states
        self.collector = StateCollector(sources, clock())
        self.absent = AbsentPeers(sources, self.collector, self.store, self._find_nickname, clock)
        self._naming = BackgroundJob(lambda: self.collector.read_pod_names(clock()))
        self.replica: Replica[AnyUpdate] | None = None
        self._relays: RelayChooser | None = None
        # What the last choice of relays was based on.
        self._relay_inputs: object = None
        self._skipped_choices = 0
        self.readers = ReaderLimits()
        self.history = MeshHistory()
        # A Kubernetes node replaces this, with the section ClusterSet of its report.
        self.report_cluster_set: Callable[[], object] = lambda: None
        # This is incremented whenever readers may find something new.
        self.serial = 0
        self._changed = asyncio.Event()
        # As of the last tick: the fields and links, the nicknames of peers, and the digest and size of the topology.
        self._before: tuple[Fields, Fields] = {}, {}
        self._peers: dict[PeerName, str] = {}
        self._topology: tuple[int, int] | None = None
        self._topology_changed_at = 0.0
        # The nicknames of all peers since the start, because events also name peers that have left.
        self._nicknames: dict[PeerName, str] = {}
        # The reasons why links went down since the last tick, by peer name.
        self._link_errors: dict[str, str] = {}
        # The last entry of each node that is shown. Readers compare entries by identity.
        self._entries: dict[PeerName, PeerEntry] = {}
        # The peers whose last link ended by plan.
        self._stopped_peers: set[str] = set()
        self.echoes = RoundTripMeter(sources.service.router, self.store, self.collector, self._send_message, clock)
        self._next_echo = self._next_measure = 0.0
        self.handlers: dict[str, QueryHandler] = {
            "events": journal.answer_query,
            "flows": sources.policy.read_flows,
            "pod": self._find_own_pod,
            "probe": self._answer_probe,
            "refused": sources.policy.list_drops,
        }
        self._reflector: PingReflector | None = None
        self._replies: dict[int, asyncio.Future[tuple[wire.Reply, float]]] = {}
        self._answering: set[asyncio.Task[None]] = set()
        self._peer_limit = SourceLimiter(_QUERY_BURST, QUERIES_PER_S, LIMITS.peers)
        self._shared_limit = SourceLimiter(2 * QUERIES_OF_ALL_PER_S, QUERIES_OF_ALL_PER_S, 2)

    def tasks(self) -> dict[str, Callable[[], Coroutine[None, None, None]]]:
        """The background tasks by name. Each may be started again after it has failed."""
        return {"monitor": self.run, "monitor-events": self._journal.run, "monitor-policy": self._sources.policy.run}

    async def run(self) -> None:
        """Tick until cancelled. An error in one tick is only logged: a fault of monitoring must not stop the router."""
        self.open_channel()
        while True:
            try:
                await self._naming.run(_NAMING_TIMEOUT_S)
                self.tick()
            except Exception:
                self._log.exception("unexpected error while collecting this host's state")
            await asyncio.sleep(until_tick(self._service.topology.ourself.uid, self.tick_interval, time.time()))
            # The state of an overloaded mesh is outdated before it is published.
            for _ in range(_MAX_POSTPONEMENTS):
                if delay := self._service.router.congestion_delay():
                    await asyncio.sleep(delay)

    def open_channel(self) -> None:
        """Join the gossip channel, unless that has been done."""
        if self.replica is not None:
            return
        router = self._service.router
        self.replica = Replica(
            wire.CHANNEL, router.open_channel, MonitorCodec(self.ourself), self.store, self.on_unicast
        )
        self._journal.record([StoredEvent(self._clock(), "start", "", f"router {__version__} started")])
        router.on_link_ended = self._on_link_ended
        self._relays = RelayChooser(self.ourself, router.routes, RelayMetrics(self.ourself, self.store).read_metrics)

    def _on_link_ended(self, name: PeerName, error: Exception) -> None:
        self._link_errors.setdefault(format_peer_name(name), wire.truncate_text(str(error)))
        if isinstance(error, GoodbyeError | DuplicateError) and len(self._stopped_peers) < LIMITS.peers:
            self._stopped_peers.add(format_peer_name(name))
        else:
            self._stopped_peers.discard(format_peer_name(name))

    def has_stopped_by_plan(self, name: str) -> bool:
        """Whether the last link to the peer with this formatted name ended with its goodbye, or for a duplicate."""
        return name in self._stopped_peers

    def is_in_mesh(self, name: str) -> bool:
        return self._states.read_state(parse_peer_name(name)) is PeerState.CONNECTED

    @property
    def tick_interval(self) -> float:
        """Seconds between two ticks. In a large mesh it is a multiple of ten, to coincide with other timers."""
        interval = _TICK.for_peers(len(self._service.topology) - 1)
        return round(interval) if interval < _LONG_TICK_S else 10 * max(1, round(interval / 10))

    async def wait_for_change(self, since: int, timeout: float) -> bool:
        """Wait until `serial` differs from `since`, at most `timeout` seconds. Returns whether it differs."""
        with contextlib.suppress(TimeoutError):
            if self.serial == since:
                async with asyncio.timeout(timeout):
                    await self._changed.wait()
            return True
        return False

    def list_nodes(self) -> dict[PeerName, MeshNode]:
        """All nodes of the mesh, as this node knows them."""
        topology, others = self._service.topology, self.store.others
        nodes = {}
        for name in topology.names():
            entry = topology.get(name)
            if entry is None:
                continue
            if name == topology.ourself.name:
                nodes[name] = build_node(entry, self.store.own, (1, self.store.changes))
            elif state := others.get(name):
                nodes[name] = build_node(entry, state.fields, (state.incarnation, state.version), state.skew)
            else:
                nodes[name] = build_node(entry, None)
        return nodes | {name: self._build_absent_node(self._find_entry(name)) for name in self.absent.list_departed()}

    def _find_entry(self, name: PeerName) -> PeerEntry:
        """The last entry of a departed peer."""
        return self._entries.get(name) or self._entries.setdefault(name, PeerEntry(name, self._find_nickname(name)))

    def _build_absent_node(self, entry: PeerEntry) -> MeshNode:
        name = entry.name
        return build_absent_node(entry, self._states.read_state(name), self.history.find_last_messages(name))

    @property
    def is_converging(self) -> bool:
        """Whether the topology has just changed, so that its entries may contradict each other."""
        topology = self._service.topology
        is_recent = abs(self._clock() - self._topology_changed_at) < _CONVERGENCE.for_peers(len(topology))
        return is_recent or (topology.digest, len(topology)) != self._topology

    @property
    def on_kubernetes(self) -> bool:
        return self._sources.on_kubernetes

    def list_shown_nodes(self) -> dict[PeerName, MeshNode]:
        """Like `list_nodes`, but silent peers are gone already, as they will be when their connections time out."""
        nodes, silent = self.list_nodes(), self.absent.silent.refresh()
        # Our own fields are as old as the last tick, which is long ago in a large mesh.
        own = {key: value for key, value in self.store.own.items() if not key.startswith("finding:")}
        own |= self.collector.collect_findings()
        nodes[self.ourself] = build_node(nodes[self.ourself].topology, own, nodes[self.ourself].revision)
        return nodes | {name: self._build_absent_node(nodes[name].topology) for name in silent & nodes.keys()}

    def list_ranges(self) -> list[OwnedRange]:
        """The ranges of the IPAM ring, with their owners, as of the last tick."""
        return self.collector.ranges

    def tick(self) -> None:
        """Collect this node's state, record events, and publish an update if one is due."""
        assert self.replica is not None, "open_channel was not called"
        now = self._clock()
        topology = self._service.topology
        self._service.router.refusals[RefusalReason.MONITOR_STATES_REFUSED] = self.store.dropped
        wire.limit_interned_fields(len(topology))
        if now >= self._next_echo:
            self._next_echo = now + TIMING.echo.for_peers(
                len(self.echoes.list_neighbours()) * interval_scale(len(topology))
            )
            self._call_later(_ECHO_DELAY_S, self.echoes.send_echoes)
        # Reading the counters of all links is slow, so it happens at every tick only while the web UI is open.
        measure = now >= self._next_measure or bool(self.readers.streams)
        if measure:
            self._next_measure = now + self.store.statistics_interval
        self._choose_relays()
        fields = self.collector.collect_fields(now, measure=measure)
        self.store.set_own_fields(fields)
        self._record_events(fields, now)
        self.absent.notify_doctor()
        if (update := self.store.take_due_update(now, len(topology) - 1)) is not None:
            self.replica.publish(update)
        self._record_history(now)
        self._wake_readers()

    def _record_history(self, now: float) -> None:
        read_state, others = self._states.read_state, self.store.others
        nodes = {name: KnownNode(self._find_entry(name), read_state(name)) for name in self.absent.list_departed()}
        for entry in self._service.topology.entries():
            name = entry.name
            if name in others:
                nodes[name] = KnownNode(entry, read_state(name), others[name].messages, others[name].skew)
            else:
                messages = self.store.own_messages if name == self.ourself else ()
                nodes[name] = KnownNode(entry, read_state(name), messages)
        self.history.record(now, nodes, self.collector.ranges, _MAX_TICK_DELAY.for_peers(len(nodes)))

    def _choose_relays(self) -> None:
        """Update the preferred next hops, if a node's state or the routes have changed."""
        router = self._service.router
        inputs = self.store.changes, self.store.applied, router.topology.digest
        # While a mesh forms, most relays are about to be replaced by links, and a search would decode every state.
        if (router.topology.digest, len(router.topology)) != self._topology and self._skipped_choices < _MAX_SKIPPED:
            self._skipped_choices += 1
        elif self._relays is not None and inputs != self._relay_inputs:
            self._skipped_choices = 0
            # Routes that lag behind the topology are recalculated soon, and then need another choice.
            self._relay_inputs = None if router.topology.changed else inputs
            if self._relays.update():
                router.overlay.on_routes_changed()

    def find_path(self, peer: PeerName) -> PeerPath | None:
        """How frames reach a peer; None if it is unknown."""
        return find_peer_path(self._service.router, peer)

    def trace_route(self, nodes: Mapping[PeerName, MeshNode], start: PeerName, target: PeerName) -> list[PeerName]:
        """The nodes that frames pass. Only this node's own unlisted links are known."""
        from weave_py.router.monitor.paths import trace_route

        hop = self._service.router.unicast(target) if start == self.ourself != target else None
        return trace_route(nodes, start, target, hop if hop in nodes else None)

    def _record_events(self, fields: Fields, now: float) -> None:
        """Record the changes since the last tick as events."""
        state = fields, self.collector.links
        if state != self._before or self._link_errors:
            before, self._before = self._before, state
            link_errors, self._link_errors = self._link_errors, {}
            links = self.collector.links
            previous, router = {**before[0], **before[1]}, self._service.router
            # A link that has become unlisted is not down.
            for name in router.connections.keys() - router.neighbours.keys() if before[1] != links else ():
                previous.pop(f"link:{format_peer_name(name)}", None)
            self._journal.record(diff_states(previous, {**fields, **links}, now, link_errors))
        topology = self._service.topology
        fingerprint = topology.digest, len(topology)
        if fingerprint == self._topology:
            return
        self._topology, self._topology_changed_at = fingerprint, now
        departed = {name: self._entries[name] for name in self.absent.list_departed() & self._entries.keys()}
        self._entries = departed | {entry.name: entry for entry in topology.entries()}
        peers = {name: topology.nickname(name) or format_peer_name(name) for name in topology.names()}
        if peers != self._peers:
            self._nicknames = {**(self._nicknames if len(self._nicknames) < LIMITS.peers else {}), **peers}
        if peers.keys() != self._peers.keys() and now - self.collector.started > _STARTUP_S:
            self._journal.record(diff_peers(self._peers, peers, now))
        self._peers = peers

    def find_nickname(self, name: str) -> str:
        """The nickname for a formatted peer name, even if the peer has left; empty if it is unknown."""
        try:
            return self._find_nickname(parse_peer_name(name))
        except InvalidPeerNameError:
            return ""

    def _find_nickname(self, peer: PeerName) -> str:
        nickname = self._service.topology.nickname(peer)
        return nickname or self._nicknames.get(peer) or self.collector.owners.get(peer, "")

    def list_dns_records(self) -> list[DnsRecord]:
        """The DNS records of the whole mesh, as this node knows them."""
        dns = self._sources.names
        entries = () if dns is None else dns.entries(removed=False)
        return [(entry.hostname, entry.origin, entry.address) for entry in entries]

    def resolve_dns_name(self, hostname: str) -> tuple[PeerName, str] | None:
        """The node and the address of the first record for a name, which may omit the domain."""
        dns, records = self._sources.names, self.list_dns_records()
        fqdns = {hostname.lower().rstrip(".") + suffix for suffix in (".", f".{dns.domain}" if dns else ".")}
        return next(
            ((node, address) for name, node, address in records if name.lower().rstrip(".") + "." in fqdns), None
        )

    def list_forwarders(self, neighbour: PeerName) -> dict[str, Forwarder] | None:
        """The working forwarders to a neighbour, by data path, or None if there is no connection."""
        connection = self._service.router.connections.get(neighbour)
        if connection is None:
            return None
        slots = connection.overlay.slots if isinstance(connection.overlay, DataPathConnection) else ()
        offered = (slot for slot in slots if not slot.traits.is_last_resort or slot.usable)
        return {slot.name: slot.forwarder for slot in offered if slot.forwarder is not None}

    def find_active_path(self, neighbour: PeerName) -> str:
        """The name of the data path that carries frames to a neighbour."""
        connection = self._service.router.connections.get(neighbour)
        return "none" if connection is None else describe_link(self._service.router, connection).path

    def _wake_readers(self) -> None:
        self.serial += 1
        self._changed.set()
        self._changed.clear()

    def _send_message(self, name: PeerName, message: wire.Message) -> bool:
        """Send a message to one node. Returns whether there is a route."""
        if self.replica is None:
            return False
        try:
            self.replica.channel.unicast(name, wire.encode(message))
        except GossipError:
            return False
        return True

    # --- queries ---

    async def query(
        self, name: PeerName, kind: str, arguments: Mapping[str, Any], timeout: float = TIMING.query_timeout
    ) -> tuple[Any, float]:
        """Query a node. Returns its answer, and the seconds by which its clock is ahead. Raises TimeoutError."""
        if name == self.ourself:
            return await self.handlers[kind](arguments), 0.0
        number = secrets.randbits(48)
        reply: asyncio.Future[tuple[wire.Reply, float]] = asyncio.get_running_loop().create_future()
        self._replies[number] = reply
        sent_at = self._clock()
        try:
            if not self._send_message(name, wire.MonitorQuery(number, kind, arguments)):
                raise TimeoutError("no route to the host")
            async with asyncio.timeout(timeout):
                message, received_at = await reply
        finally:
            del self._replies[number]
        return message.answer, message.clock - (sent_at + received_at) / 2

    async def _find_own_pod(self, arguments: Mapping[str, Any]) -> str | dict[str, str]:
        """The address of a pod of this node, which may have started since the last tick; empty if there is none."""
        from weave_py.router.monitor.paths import AmbiguousTargetError, find_pod, find_pod_by_short_name

        await self._naming.run(_NAMING_TIMEOUT_S)
        self.tick()
        name, own = str(arguments["name"]), {self.ourself: self.list_nodes()[self.ourself]}
        try:
            found = find_pod(own, name) or find_pod_by_short_name(own, name)
        except AmbiguousTargetError as error:
            return {"ambiguous": str(error)}
        return found[1] if found else ""

    async def _answer_probe(self, arguments: Mapping[str, Any]) -> Any:
        if self._reflector is None:
            from weave_py.router.monitor.probe import PingReflector

            self._reflector = PingReflector(self.bridge)
        return await self._reflector.answer_query(arguments)

    def _admit_query(self, sender: PeerName, query: wire.MonitorQuery) -> bool:
        """Apply the rate limits. A peer that exceeds its own limit takes no token from the shared bucket."""
        kind, now = "probe" if query.kind == "probe" else "other", time.monotonic()
        allowed = self._peer_limit.take(f"{sender} {kind}", now) and self._shared_limit.take(kind, now)
        return allowed and len(self._answering) < _MAX_ANSWERING

    async def _answer_query(self, sender: PeerName, query: wire.MonitorQuery) -> None:
        try:
            answer = await self.handlers[query.kind](query.arguments)
            self._send_message(sender, wire.Reply(query.number, self._clock(), wire.fit_answer(answer)))
        except KeyError, ValueError, TypeError, OverflowError, RecursionError:
            pass  # The query is invalid, or of a later release.
        except Exception:
            self._log.exception("unexpected error while answering a peer's query")

    # --- the channel ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """Handle a message that is not part of replication: an echo, a query, or the reply to either."""
        match wire.decode(message):
            case wire.Echo() as echo:
                self.echoes.on_echo(sender, echo)
            case wire.EchoReply() as reply:
                self.echoes.on_echo_reply(sender, reply)
            case wire.MonitorQuery() as query:
                if self._admit_query(sender, query):
                    task = asyncio.get_running_loop().create_task(self._answer_query(sender, query))
                    self._answering.add(task)
                    task.add_done_callback(self._answering.discard)
            case wire.Reply() as reply:
                waiting = self._replies.get(reply.number)
                if waiting is not None and not waiting.done():
                    waiting.set_result((reply, self._clock()))
