"""The gossip channel on which routers of this project exchange digests; runs `agreement` on the event loop.

    agreement = AgreementGossip(hold=..., peers=..., uid=uid)
    agreement.start(service.channel(agreement.CHANNEL, agreement))
    service.router.listen(agreement.neighbour_said)
    ...
    agreement.document()        # for the report, `/status/agree` and `weave doctor`
    agreement.stop()

All messages are broadcasts of about fifty bytes. Weave Net 2.8 relays them and stores none.
Source: docs/protocol/extensions.md, "Channels".
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from mesh.interfaces import Gossip
from mesh.names import PeerName
from mesh.scheduler import tick_interval, until_beat
from weave_py.router.agreement import CHANNEL, Agreement, Digest, decode, encode

Reader = Callable[[bytes], Digest | None]
_LEAST_STEP_S = 2.0


class AgreementGossip:
    """The user of the gossip channel for digests (`mesh.interfaces.Gossiper`).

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
        self._channel: Gossip | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.unknown_records = 0

    # --- start and stop ---

    def start(self, channel: Gossip) -> None:
        """Use this channel."""
        self._channel = channel
        self._turn()

    def stop(self) -> None:
        """Stop sending."""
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

    def _turn(self) -> None:
        now = self._now()
        wait = until_beat(self._tick or tick_interval(self._others), now)
        self._timer = asyncio.get_running_loop().call_later(wait, self._turn)
        holding = self._hold()
        if holding != self._held or len(self._agreement) > self._others:
            names = [name for name, _ in self._peers()]
            self._held, self._others = dict(holding), len(names)
            self._agreement.keep(names)
        self._agreement.hold(holding, now)
        if self._channel is not None and self._agreement.due(now):
            self._channel.broadcast(encode(self._agreement.record(self._uid, now)))

    # --- gossip ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """This channel has no unicasts."""

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        """Take a peer's record. Records of a later format are relayed, too."""
        record = decode(message)
        if record is None:
            self.unknown_records += 1
        else:
            self._agreement.heard(source, record, self._now())
        return message

    def on_gossip(self, message: bytes) -> None:
        """This channel has no gossip between neighbours."""

    def gossip(self) -> None:
        """None: each router broadcasts its own record."""

    def neighbour_said(self, name: PeerName, channel: str, message: bytes) -> None:
        """Gossip of a neighbour on any channel, after its user has merged it."""
        if channel not in self._readers:
            return
        subject, reader = self._readers[channel]
        now = time.time()
        if self._agreement.glance_due(name, subject, now):
            found = reader(message)
            if found is not None:
                self._agreement.hold(self._hold(), now)
                self._agreement.glanced(name, subject, found, now)

    # --- output ---

    def differing(self) -> int:
        """The number of peers that have differed for longer than a change takes."""
        return self._agreement.differing(time.time())

    def document(self) -> dict[str, Any]:
        """The report's object `Agreement`."""
        now = time.time()
        self._agreement.hold(self._hold(), now)
        return self._agreement.document(self._peers(), now)
