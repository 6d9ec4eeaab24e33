"""Anti-entropy: weave_py routers exchange digests of their replicated state, report differences, and repair them.

`weave_py.router.agreement.gossip` makes the decisions; this module gives it a gossip channel and a timer. Messages have
about a hundred bytes. Weave Net 2.8 relays them and stores none. Source: docs/protocol/extensions.md, "Digests".
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from dns.gossip_wire import CHANNEL_V4, CHANNEL_V6
from mesh.base.interfaces import Gossiper, GossipError
from mesh.base.names import PeerName
from mesh.base.timers import tick_interval, until_aligned_tick
from mesh.gossip.channels import GossipChannel
from mesh.router import Router
from mesh.topology.gossip import TOPOLOGY_CHANNEL
from weave_py.router.agreement import gossip as agreement
from weave_py.router.agreement.gossip import CHANNEL, Agreement, DigestRecord
from weave_py.shared.ipam.interfaces import CHANNEL as IPAM_CHANNEL
from weave_py.shared.runtime.component import Component, Detail, OpenChannel, SubjectDigest

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import AgreementReport, Report

_MIN_CLOCK_STEP_S = 2.0  # a smaller change of the wall clock counts as drift
# Returns the digest of the state in a neighbour's gossip message, or None if the message has no such state.
Reader = Callable[[bytes], SubjectDigest | None]
# After a change, digests are compared every second. Each group of this many peers adds a second.
_PEERS_PER_ALERT_SECOND = 25
# A sleeping link carries a record again when its clock has moved by this much against ours.
_SKEW_UNIT_S = 2.0
# The channels whose whole state repairs a subject.
_REPAIR_CHANNELS = {"ring": (IPAM_CHANNEL,), "names": (CHANNEL_V4, CHANNEL_V6)}
_SUBJECTS_BY_CHANNEL = {channel: subject for subject, channels in _REPAIR_CHANNELS.items() for channel in channels}


class AntiEntropy(Component):
    """Compares the digests of all components with the peers'. `digest_ring` is None without IPAM."""

    _channel: GossipChannel

    def __init__(
        self, router: Router, digests: Callable[[], Mapping[str, SubjectDigest]], digest_ring: Reader | None
    ) -> None:
        self._topology = topology = router.topology
        readers: dict[str, tuple[str, Reader]] = {TOPOLOGY_CHANNEL: ("topology", self._digest_topology)}
        if digest_ring is not None:
            readers[IPAM_CHANNEL] = "ring", digest_ring
        self.gossip = AgreementGossip(
            read_digests=digests, list_peers=self._list_peers, uid=topology.ourself.uid, readers=readers
        )
        router.set_state_listener(self.gossip.on_neighbour_gossip)
        router.set_revision_reader(self.gossip.read_agreed_revision)

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._channel = open_channel(CHANNEL, self.gossip)

    async def start(self) -> None:
        self.gossip.start(self._channel)

    async def stop(self) -> None:
        self.gossip.stop()

    def report(self, detail: Detail) -> Report:
        return {"Agreement": self.gossip.report()}

    def _digest_topology(self, message: bytes) -> SubjectDigest | None:
        matches, digest = self._topology.matches(message), self._topology.digest
        return (
            None if matches is None else SubjectDigest(digest if matches else ~digest % (1 << 64), len(self._topology))
        )

    def _list_peers(self) -> Iterable[tuple[PeerName, str]]:
        ourself = self._topology.ourself
        return ((entry.name, entry.nickname) for entry in self._topology.entries() if entry is not ourself)


class AgreementGossip(Gossiper):
    """The receiver of the gossip channel for digests.

    `read_digests` returns our digests by subject, without unused subjects. `list_peers` returns the name and nickname
    of every other peer in the topology. `uid` identifies our incarnation. `readers` has a subject and a `Reader` for
    each channel whose ordinary gossip shows a neighbour's state.
    """

    def __init__(
        self,
        *,
        read_digests: Callable[[], Mapping[str, SubjectDigest]],
        list_peers: Callable[[], Iterable[tuple[PeerName, str]]],
        uid: int,
        readers: Mapping[str, tuple[str, Reader]] | None = None,
        tick: float | None = None,
    ) -> None:
        self._read_digests = read_digests
        self._peers = list_peers
        self._uid = uid
        self._readers = readers or {}
        self._tick = tick
        # The functions that send a subject's state to a peer, for the subjects that have no periodic gossip.
        self.repairs: dict[str, Callable[[PeerName], None]] = {}
        self._agreement = Agreement()
        # The wall clock minus the monotonic clock. It changes only when the wall clock is stepped.
        self._offset_s = time.time() - time.monotonic()
        # The number of other peers, and our digests when they were counted; the topology's digest changes with them.
        self._peer_count = 0
        self._counted_digests: Mapping[str, SubjectDigest] | None = None
        self._channel: GossipChannel | None = None
        self._timer: asyncio.TimerHandle | None = None

    # --- start and stop ---

    def start(self, channel: GossipChannel) -> None:
        """Begin to send on this channel."""
        self._channel = channel
        self._compare_digests()
        channel.incarnations.subscribe(CHANNEL, self)

    def stop(self) -> None:
        """Stop sending."""
        self._channel = None
        if self._timer is not None:
            self._timer.cancel()

    def _read_clock(self) -> float:
        """Return the wall clock's time, and notice if it was stepped."""
        now = time.time()
        step_s = now - time.monotonic() - self._offset_s
        if abs(step_s) >= _MIN_CLOCK_STEP_S:
            self._offset_s += step_s
            self._agreement.on_clock_step(step_s)
        return now

    def _schedule_comparison(self, *, soon: bool) -> None:
        """Set the timer, unless it is set to an earlier time."""
        if self._channel is None:
            return
        interval = tick_interval(self._peer_count)
        if soon:
            interval = min(interval, 1.0 + self._peer_count // _PEERS_PER_ALERT_SECOND)
        loop = asyncio.get_running_loop()
        when = loop.time() + until_aligned_tick(self._tick or interval, time.time())
        if self._timer is not None:
            if self._timer.when() <= when:
                return
            self._timer.cancel()
        self._timer = loop.call_at(when, self._compare_digests)

    def _compare_digests(self) -> None:
        assert self._channel is not None, "stop cancels the timer"
        now, state = self._read_clock(), self._agreement
        self._timer = None
        self._schedule_comparison(soon=False)
        digests = self._read_digests()
        if digests != self._counted_digests or len(state) > self._peer_count:
            names = [name for name, _ in self._peers()]
            self._counted_digests, self._peer_count = dict(digests), len(names)
            state.retain_peers(names)
        state.set_own_digests(digests, now)
        record = state.build_record(self._uid, now)
        if state.claim_broadcast(now):
            self._channel.broadcast(agreement.encode_record(record))
        for name in state.choose_queries(now):
            self._send_unicast(name, record)
        if (repair := state.choose_repair()) is not None:
            name, subjects = repair
            for subject in sorted(subjects):
                for channel in _REPAIR_CHANNELS.get(subject, ()):
                    self._channel.send_state(channel, name)
                if subject in self.repairs:
                    self.repairs[subject](name)
        self._schedule_comparison(soon=state.is_alert(now))

    def query_unconfirmed(self, subject: str) -> None:
        """Query, without the usual backoff, each peer whose last record lacks our digest of a subject."""
        now, digests = self._read_clock(), self._read_digests()
        self._agreement.set_own_digests(digests, now)
        for name, _ in list(self._peers()):
            if not self._agreement.is_confirmed(name, subject, digests.get(subject)):
                self._send_unicast(name, self._agreement.build_record(self._uid, now))

    def _send_unicast(self, name: PeerName, record: DigestRecord, echo: int = 0) -> None:
        # Without a route, a later query tries again.
        with contextlib.suppress(GossipError):
            if self._channel is not None:
                self._channel.unicast(name, agreement.encode_unicast(record, echo))

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        """Compare soon after peers have come or gone (`mesh.gossip.incarnations.Subscriber`)."""
        for name in ended:
            self._agreement.forget_peer(name)
        self._schedule_comparison(soon=True)

    def on_heartbeat(self) -> None:
        """Do nothing: this channel has its own timer."""

    # --- gossip ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """Store the record in a peer's query or response, and answer a query."""
        if (decoded := agreement.decode_unicast(message)) is None:
            return
        (record, echo), now = decoded, self._read_clock()
        self._agreement.set_own_digests(self._read_digests(), now)
        self._store_record(sender, record, echo)
        if not echo:
            self._send_unicast(sender, self._agreement.build_record(self._uid, now), record.clock or 1)

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        """Store a peer's record. Records of a later format are relayed, too."""
        if (record := agreement.decode_record(message)) is not None:
            self._store_record(source, record, 0)
        return message

    def summarise_broadcast(self, message: bytes) -> object:
        """Return a record with its clock's skew in place of its clock (`mesh.gossip.channels.RepeatingGossiper`)."""
        if (record := agreement.decode_record(message)) is None:
            return message
        return record._replace(clock=round((record.clock / 1000 - time.time()) / _SKEW_UNIT_S))

    def _store_record(self, name: PeerName, record: DigestRecord, echo: int) -> None:
        now = self._read_clock()
        self._agreement.on_record(name, record, now, echo)
        if self._agreement.is_alert(now):
            self._schedule_comparison(soon=True)

    def on_neighbour_gossip(self, name: PeerName, channel: str, message: bytes) -> None:
        """Compare the state in a neighbour's gossip on another channel, after that channel has merged it."""
        if channel not in self._readers:
            return
        subject, reader = self._readers[channel]
        now = self._read_clock()
        if self._agreement.is_sample_due(name, subject, now):
            digest = reader(message)
            if digest is not None:
                self._agreement.set_own_digests(self._read_digests(), now)
                self._agreement.store_sample(name, subject, digest, now)

    def read_agreed_revision(self, name: PeerName, channel: str, state: Sequence[bytes]) -> object:
        """Identify our state of a channel, if the neighbour's agrees (`mesh.gossip.channels.RevisionReader`)."""
        if (subject := _SUBJECTS_BY_CHANNEL.get(channel)) is None:
            return None
        digest = self._read_digests().get(subject)
        if not self._agreement.is_confirmed(name, subject, digest):
            return None
        from weave_py.shared.ipam.wire import decode_state

        # The ring's digest omits versions, free counts and the consensus before the first ring. Gossip spreads them.
        return decode_state(state[0])._replace(now=0) if channel == IPAM_CHANNEL else digest

    # --- output ---

    def count_differing_peers(self) -> int:
        """Count the peers that have differed for longer than convergence takes."""
        return self._agreement.count_differing(self._read_clock())

    def report(self) -> AgreementReport:
        now = self._read_clock()
        self._agreement.set_own_digests(self._read_digests(), now)
        return self._agreement.report(self._peers(), now)
