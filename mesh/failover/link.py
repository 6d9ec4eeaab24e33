"""Failover for one connection: sends its echoes, and decides when its link is withdrawn, listed again or redialled.

    state       event                                                        next state
    up          the detector finds all data paths silent                     silent
    silent      an echo has returned through a relay                         withdrawn
    silent      the peer relays, is stalled, and a detour has answered       withdrawn
    silent      a data path works again                                      up
    withdrawn   a data path works again, and a direct echo has returned      up
    withdrawn   no route leads to the peer, or TCP carries the frames        silent

The echo through a relay shows that withdrawing the link helps: that neither our own uplink nor the peer is what failed.
It reaches the peer only if that has the extension and the relay is its neighbour. Otherwise it returns from the relay,
and the topology has to vouch for the rest of the way.

A relay that has failed answers no echo at all. Its link is withdrawn for the sake of the peers behind it, and stays so
while it is stalled, even if no route leads to the relay any more. An unlisted link (`mesh.listing`) is never withdrawn:
its frames take the routes while it is silent. Source: docs/protocol/failover.md.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import NamedTuple, Protocol

from mesh.base.context import Context
from mesh.base.extensions import SLEEP_FEATURE
from mesh.base.names import PeerName
from mesh.base.probing import KeepaliveSender, ProbeKind, Prober
from mesh.failover.detector import EchoState, LinkDetector
from mesh.failover.echo import ECHO_CHANNEL, encode_echo
from mesh.failover.sleep import LevelLimits, LinkSleep
from mesh.failover.status import STALLED_REASON, LinkState, ProbeStatus
from mesh.session.connection import Connection
from mesh.session.messages import Tag, encode_gossip_unicast


class Relays(NamedTuple):
    """The first hops of the shortest detours to a peer, by name."""

    hops: Sequence[Connection]
    adjacent: bool  # they are the peer's neighbours


class LinkOwner(Protocol):
    """What a link needs of `mesh.failover.links.Failover`, where the members are documented."""

    ourself: PeerName
    sleep_limits: LevelLimits
    on_suspected: Callable[[PeerName], None]

    def activate(self, link: MonitoredLink) -> None: ...

    def check_link(self, name: PeerName) -> None: ...

    def find_relays(self, name: PeerName) -> Relays: ...

    def find_detours(self, relay: PeerName) -> Sequence[Connection]: ...

    def set_state(self, link: MonitoredLink, state: LinkState) -> None: ...

    def redial(self, link: MonitoredLink) -> None: ...


class MonitoredLink:
    """An established connection (`mesh.base.probing.ProbeEvents`, `DetectorEffects`)."""

    def __init__(self, owner: LinkOwner, connection: Connection, probers: Sequence[Prober], context: Context) -> None:
        assert connection.features is not None
        self._owner = owner
        self.connection = connection
        self._scheduler, self._rng, self._timing, _, _ = context
        self.peer_detects = not connection.is_weave_net
        self.detector = LinkDetector(probers, self, self._timing, peer_detects=self.peer_detects)
        self.state = LinkState.UP
        self.has_tcp_carrier = False
        self.tcp_used_at = -inf
        self._probers = probers
        self.sleep: LinkSleep | None = None
        path = next((prober for prober in probers if isinstance(prober, KeepaliveSender)), None)
        if path is not None and SLEEP_FEATURE in connection.features.raw:
            probe_link = partial(owner.check_link, connection.name)
            self.sleep = LinkSleep(connection, path, owner.sleep_limits, probe_link, context)
        # How often slow heartbeats were put on hold, and until when.
        self._slow_holds, self._slow_held_until = 0, -inf
        self._was_dormant = self._skips_probe = False
        # The connection's `bytes_out` after the last direct echo, and when that returned.
        self._echo_end = 0
        self._echo_returned_at = -inf
        self._relay_confirmed_at = self._detour_confirmed_at = -inf
        # Whether routes could avoid the peer as a relay, at the last echoes; and whether no route leads to it.
        self._has_detour = self._is_last_way = False
        # Whether the last relayed echoes went all the way to the peer.
        self._end_to_end = False
        # The rounds of echoes since the link became silent, and the earliest times for the next actions.
        self._rounds = 0
        self._next_round_at = self._next_dial_at = self._listed_until = -inf

    @property
    def used_at(self) -> float:
        """When the link last carried frames, over UDP or TCP."""
        return max(self.detector.used_at, self.tcp_used_at)

    @property
    def is_stalled(self) -> bool:
        """Whether the control connection is as silent as the data paths."""
        return self.state is not LinkState.UP and self._echo_returned_at == inf

    @property
    def is_dormant(self) -> bool:
        """Whether the link works, and has long carried no frames. One that sleeps may have carried floods."""
        idle_s = self._scheduler.now() - max(self.detector.used_at, self.connection.opened_at)
        return self.state is LinkState.UP and (idle_s >= self._timing.dormancy or self.connection.is_asleep)

    @property
    def tolerates_slow_heartbeats(self) -> bool:
        """Whether the link works, and has long shown no sign of a stateful firewall that closes between them."""
        return self._scheduler.now() >= self._slow_held_until and not self.detector.is_silent

    def read_status(self) -> ProbeStatus:
        history = self.detector.history
        reason = "" if self.state is LinkState.UP else self.explain_silence()
        return ProbeStatus(self.state, reason, history.round_trip, history.estimate_current_loss(self._scheduler.now()))

    def explain_silence(self) -> str:
        if self.detector.is_recovering:
            return "UDP is answered again, and the link returns once it is stable"
        return STALLED_REASON if self.is_stalled else "UDP is not answered, although TCP is"

    # --- events of the probers and the detector ---

    def on_activity(self) -> None:
        self._owner.activate(self)

    def on_heartbeat_missed(self) -> None:
        self._record_miss()
        if self.peer_detects:
            self._owner.check_link(self.connection.name)

    def on_reply(self, prober: Prober, serial: int) -> None:
        self.detector.on_reply(prober, serial, self._scheduler.now())

    def on_keepalive(self, number: int) -> None:
        if self.sleep is not None:
            self.sleep.on_keepalive(number)

    def on_suspected(self, *, is_new: bool) -> None:
        if is_new:
            self._wake()
            self._record_miss()
            # An earlier echo does not show that our uplink passes packets now.
            self._relay_confirmed_at = self._detour_confirmed_at = -inf
            self._owner.on_suspected(self.connection.name)
        self._send_direct_echo()
        self._send_relayed_echoes()

    def _record_miss(self) -> None:
        if self.connection.has_slow_heartbeats and (now := self._scheduler.now()) >= self._slow_held_until:
            self._slow_holds += 1
            self._slow_held_until = now + self._timing.slow_heartbeat_hold.delay(self._slow_holds)

    def read_echo(self) -> EchoState:
        # A router that answers the echo after a pause has the probes before it in its socket, too.
        if self._scheduler.now() - self._echo_returned_at >= self._timing.probe_tick / 2:
            return EchoState.RETURNED
        if self._echo_returned_at < inf or self.connection.is_acknowledged(self._echo_end):
            return EchoState.ACKNOWLEDGED
        if self._relay_confirmed_at > -inf:
            return EchoState.OVERTAKEN
        return EchoState.DETOURED if self._detour_confirmed_at > -inf else EchoState.UNACKNOWLEDGED

    # --- keeping a NAT's mappings ---

    def refresh_mapping(self) -> None:
        """Probe a link that leads out through NAT. The host may pay for each byte, so a dormant link sends less."""
        if self.is_dormant != self._was_dormant:
            self._was_dormant = self.is_dormant
            self.connection.wire.relax_keepalive(self._was_dormant)
        self._skips_probe = self._was_dormant and not self._skips_probe
        if not (self._skips_probe or self.connection.is_asleep):
            self._owner.check_link(self.connection.name)

    def review_sleep(self) -> None:
        """Offer sleep on this link through NAT, or withdraw the offer."""
        if self.sleep is not None:
            self.sleep.review_offer(is_idle=self._may_sleep(self.sleep))

    def _may_sleep(self, sleep: LinkSleep) -> bool:
        """Whether the link is idle, and the path that the keep-alives hold open can carry its first frame."""
        return self._is_unused and self.state is LinkState.UP and sleep.path.works and not self.has_tcp_carrier

    @property
    def _is_unused(self) -> bool:
        used_at = max(self.detector.unicast_at, self.connection.opened_at)
        return self._scheduler.now() - used_at >= self._timing.dormancy

    def _wake(self) -> None:
        if self.sleep is not None:
            self.sleep.wake()

    # --- echoes ---

    def on_echo_returned(self, *, direct: bool, looped: bool) -> None:
        """Handle an echo that has returned. One that is `looped` has turned back at the first hop."""
        if direct:
            self._echo_returned_at = min(self._echo_returned_at, self._scheduler.now())
        elif looped and self._end_to_end:
            self._detour_confirmed_at = self._scheduler.now()
        else:
            self._relay_confirmed_at = self._scheduler.now()

    def on_keepalives_missed(self) -> None:
        """Send an echo. The detector suspects only UDP paths, so a link over TCP needs one to count as stalled."""
        if self._echo_returned_at < inf:
            self._send_direct_echo()

    def _send_direct_echo(self) -> None:
        # TCP retransmits an echo that is not acknowledged.
        if self._echo_returned_at < inf or self.connection.is_acknowledged(self._echo_end):
            self._send_echo(self.connection, to_peer=self.peer_detects)
            self._echo_end, self._echo_returned_at = self.connection.bytes_out, inf

    def _send_relayed_echoes(self) -> None:
        hops, adjacent = self._owner.find_relays(self.connection.name)
        self._end_to_end = self.peer_detects and adjacent
        self._ask_hops(hops, to_peer=self._end_to_end)
        detours = self._owner.find_detours(self.connection.name)
        self._has_detour = bool(detours)
        # Otherwise the echoes above turn back at the first hop, and show the same.
        if self._end_to_end or not hops:
            self._ask_hops(detours, to_peer=False)

    def _ask_hops(self, hops: Sequence[Connection], *, to_peer: bool) -> None:
        """Ask the hop that the routes would choose, and a random one in case that is cut off too."""
        for hop in (*hops[:1], *self._rng.sample(hops[1:], len(hops) > 1)):
            self._owner.check_link(hop.name)
            self._send_echo(hop, to_peer=to_peer)

    def _send_echo(self, hop: Connection, *, to_peer: bool) -> None:
        ourself, peer = self._owner.ourself, self.connection.name
        kind, destination = (ProbeKind.REQUEST, peer) if to_peer else (ProbeKind.REPLY, ourself)
        hop.send(Tag.GOSSIP_UNICAST, encode_gossip_unicast(ECHO_CHANNEL, ourself, destination, encode_echo(kind, peer)))

    # --- transitions ---

    def tick(self, now: float, *, routed: bool, late: bool, sample_interval: float) -> bool:
        """Advance by one tick. Return whether to tick again."""
        busy = self.detector.tick(now, routed=routed, late=late, sample_interval=sample_interval)
        silent = self.detector.is_silent
        if silent or not self._is_unused:
            self._wake()
        if not self.connection.active:
            return False
        if self.state is LinkState.UP and silent:
            self._rounds, self._next_round_at = 0, now + self._timing.echo_rounds.initial
            allowance = 0.0 if self.detector.has_waited else self._timing.queue_allowance
            self._next_dial_at = max(self._next_dial_at, now + allowance)
            self._owner.set_state(self, LinkState.SILENT)
        elif self.state is not LinkState.UP and not silent and not (self.connection.withdrawn and self.is_stalled):
            self._owner.set_state(self, LinkState.UP)
        self._is_last_way &= self.state is LinkState.WITHDRAWN
        if self.state is LinkState.UP:
            return busy
        self._relist_last_way()
        self._work_around_silence(now)
        return True

    def _work_around_silence(self, now: float) -> None:
        may_withdraw = self.state is LinkState.SILENT and not self.has_tcp_carrier and now >= self._listed_until
        may_withdraw &= not self.connection.is_unlisted
        confirmed_at = max(self._relay_confirmed_at, self._detour_confirmed_at if self._is_failed_relay else -inf)
        confirmed = now - confirmed_at <= self._timing.relay_confirmation
        if may_withdraw and confirmed and not self.detector.is_recovering and self._has_other_way():
            self._owner.set_state(self, LinkState.WITHDRAWN)
        elif now >= self._next_round_at:
            self._rounds += 1
            self._next_round_at = now + self._timing.echo_rounds.delay(self._rounds)
            if self.is_stalled:
                self._send_direct_echo()
            if may_withdraw:
                self._send_relayed_echoes()
        if self.is_stalled and now >= self._next_dial_at:
            self._next_dial_at = now + self._timing.dial_timeout + self._timing.probe_tick
            self._owner.redial(self)

    @property
    def _is_failed_relay(self) -> bool:
        return self._has_detour and self.is_stalled

    def _has_other_way(self) -> bool:
        return self._is_failed_relay or self._has_relay()

    def _has_relay(self) -> bool:
        return bool(self._owner.find_relays(self.connection.name).hops)

    def on_routes_changed(self, *, reachable: bool) -> None:
        """Search for a relay again; or list the withdrawn link, if it is the last way to the peer."""
        self._is_last_way = self.state is LinkState.WITHDRAWN and not reachable
        if self.state is LinkState.SILENT:
            self._rounds, self._next_round_at = 0, -inf
        self._relist_last_way()

    def _relist_last_way(self) -> None:
        if self.state is LinkState.WITHDRAWN and self._is_last_way and not self._is_failed_relay:
            if not self._end_to_end:
                # The peer may have failed. All its neighbours would then withdraw their links again at once.
                self._listed_until = self._scheduler.now() + self._timing.relisting_hold
            self._relay_confirmed_at = -inf
            self._owner.set_state(self, LinkState.SILENT)

    def set_tcp_carrier(self, carries: bool) -> None:
        self.has_tcp_carrier = carries
        if self.connection.outbound:
            # The data path has keep-alives of its own.
            self.connection.wire.relax_keepalive(carries)
        if carries and self.state is LinkState.WITHDRAWN:
            self._owner.set_state(self, LinkState.SILENT)
        elif not carries and self.detector.is_silent and not self.connection.withdrawn and self._has_relay():
            self._owner.set_state(self, LinkState.WITHDRAWN)
        self._owner.activate(self)
