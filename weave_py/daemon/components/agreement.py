"""The gossip channel on which routers of this project exchange digests; runs `agreement` on the event loop.

    agreement = AgreementGossip(hold=..., peers=..., uid=uid)
    agreement.start(service.channel(agreement.CHANNEL, agreement))
    service.router.listen(agreement.neighbour_said)
    ...
    agreement.document()        # for the report, `/status/agree` and `weave doctor`
    agreement.stop()

Messages have about a hundred bytes. Weave Net 2.8 relays them and stores none.
Source: docs/protocol/extensions.md, "Digests".
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from dns.gossip_wire import CHANNEL_V4, CHANNEL_V6
from mesh.base.interfaces import GossipError
from mesh.base.names import PeerName
from mesh.base.scheduler import tick_interval, until_beat
from mesh.gossip.channels import Channel
from weave_py.ipam.service import CHANNEL as IPAM_CHANNEL
from weave_py.status.agreement import CHANNEL, Agreement, Digest, Record, decode, decode_unicast, encode, encode_unicast

Reader = Callable[[bytes], Digest | None]
_LEAST_STEP_S = 2.0
# Seconds between two comparisons after a change.
_ALERT_TICK_S, _PEERS_PER_ALERT_TICK_S = 1.0, 25
# The channels whose whole state repairs a subject.
_CHANNELS = {"ring": (IPAM_CHANNEL,), "names": (CHANNEL_V4, CHANNEL_V6)}


class AgreementGossip:
    """The user of the gossip channel for digests (`mesh.base.interfaces.Gossiper`).

    `hold` returns our digests by subject; unused subjects are missing. `peers` returns name and nickname of all other
    peers in the topology. `uid` is the mesh's. `readers`: for a channel, the subject and a function that makes a digest
    of a neighbour's message (`{"IPallocation": ("ring", lambda message: neighbour_ring(message, universe))}`); None if
    the message has none.
    """

    CHANNEL = CHANNEL

    def __init__(
        self,
        *,
        hold: Callable[[], Mapping[str, Digest]],
        peers: Callable[[], Iterable[tuple[PeerName, str]]],
        uid: int,
        readers: Mapping[str, tuple[str, Reader]] | None = None,
        tick: float | None = None,
    ) -> None:
        self._hold = hold
        self._peers = peers
        self._uid = uid
        self._readers = readers or {}
        self._tick = tick
        self._agreement = Agreement()
        # The time of day minus the monotonic time, which changes only when the clock is set.
        self._offset_s = time.time() - time.monotonic()
        # The number of other peers, and our digests when they were counted: that of the topology changes with them.
        self._others = 0
        self._held: Mapping[str, Digest] | None = None
        self._channel: Channel | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.unknown_records = 0

    # --- start and stop ---

    def start(self, channel: Channel) -> None:
        """Use this channel."""
        self._channel = channel
        self._turn()
        channel.membership.subscribe(self)

    def stop(self) -> None:
        """Stop sending."""
        self._channel = None
        if self._timer is not None:
            self._timer.cancel()

    def _now(self) -> float:
        """The time of day; notices that the clock was set."""
        now = time.time()
        step_s = now - time.monotonic() - self._offset_s
        if abs(step_s) >= _LEAST_STEP_S:
            self._offset_s += step_s
            self._agreement.clock_stepped(step_s)
        return now

    def _plan_turn(self, *, soon: bool) -> None:
        """Set the timer, unless it is set to an earlier time."""
        if self._channel is None:
            return
        interval = tick_interval(self._others)
        if soon:
            interval = min(interval, _ALERT_TICK_S + self._others // _PEERS_PER_ALERT_TICK_S)
        loop = asyncio.get_running_loop()
        when = loop.time() + until_beat(self._tick or interval, time.time())
        if self._timer is not None:
            if self._timer.when() <= when:
                return
            self._timer.cancel()
        self._timer = loop.call_at(when, self._turn)

    def _turn(self) -> None:
        assert self._channel is not None, "stop cancels the timer"
        now, agreement = self._now(), self._agreement
        self._timer = None
        self._plan_turn(soon=False)
        holding = self._hold()
        if holding != self._held or len(agreement) > self._others:
            names = [name for name, _ in self._peers()]
            self._held, self._others = dict(holding), len(names)
            agreement.keep(names)
        agreement.hold(holding, now)
        record = agreement.record(self._uid, now)
        if agreement.due(now):
            self._channel.broadcast(encode(record))
        for name in agreement.choose_queries(now):
            self._send(name, encode_unicast(record))
        if (repair := agreement.choose_repair()) is not None:
            name, subjects = repair
            for channel in (channel for subject in sorted(subjects) for channel in _CHANNELS[subject]):
                self._channel.send_state(channel, name)
        self._plan_turn(soon=agreement.is_alert(now))

    def _send(self, name: PeerName, message: bytes) -> None:
        # Without a route, a later query tries again.
        with contextlib.suppress(GossipError):
            if self._channel is not None:
                self._channel.unicast(name, message)

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        """Compare soon after peers have come or gone (`mesh.gossip.membership.Subscriber`)."""
        self._plan_turn(soon=True)

    def on_heartbeat(self) -> None:
        """This user has its own timer."""

    # --- gossip ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """Take the record in a peer's query or reply, and answer a query."""
        found = decode_unicast(message)
        if found is None:
            self.unknown_records += 1
            return
        (record, echo), now = found, self._now()
        self._agreement.hold(self._hold(), now)
        self._receive(sender, record, echo)
        if not echo:
            self._send(sender, encode_unicast(self._agreement.record(self._uid, now), record.clock or 1))

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        """Take a peer's record. Records of a later format are relayed, too."""
        record = decode(message)
        if record is None:
            self.unknown_records += 1
        else:
            self._receive(source, record, 0)
        return message

    def _receive(self, name: PeerName, record: Record, echo: int) -> None:
        now = self._now()
        self._agreement.heard(name, record, now, echo)
        if self._agreement.is_alert(now):
            self._plan_turn(soon=True)

    def on_gossip(self, message: bytes) -> None:
        """This channel has no gossip between neighbours."""

    def gossip(self) -> None:
        """None: each router broadcasts its own record."""

    def neighbour_said(self, name: PeerName, channel: str, message: bytes) -> None:
        """Gossip of a neighbour on any channel, after its user has merged it."""
        if channel not in self._readers:
            return
        subject, reader = self._readers[channel]
        now = self._now()
        if self._agreement.glance_due(name, subject, now):
            found = reader(message)
            if found is not None:
                self._agreement.hold(self._hold(), now)
                self._agreement.glanced(name, subject, found, now)

    # --- output ---

    def differing(self) -> int:
        """The number of peers that have differed for longer than a change takes."""
        return self._agreement.differing(self._now())

    def document(self) -> dict[str, Any]:
        """The report's object `Agreement`."""
        now = self._now()
        self._agreement.hold(self._hold(), now)
        return self._agreement.document(self._peers(), now)
