"""Encodes the allocator's messages, and sends them to other peers. Source: docs/protocol/ipam.md, "Messages"."""

from collections.abc import Callable, Iterable

from mesh.base.interfaces import Gossip, GossipError
from mesh.base.timers import Backoff
from weave_py.shared.ipam import wire
from weave_py.shared.ipam.allocator import Allocator
from weave_py.shared.ipam.operations import Broadcast, Unicast
from weave_py.shared.ipam.ring import Ring

# A router that has just started learns of the ring before it has a route to the owners, so it resends requests.
_RESEND = Backoff(0.1, 0.8)
_MAX_RESENDS = 4


class Sender:
    """Sends the committed state and requests. `on_effects` is called if an undeliverable message has consequences."""

    def __init__(
        self,
        allocator: Allocator,
        gossip: Gossip,
        clock: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], object],
        on_effects: Callable[[], None],
    ) -> None:
        self._allocator = allocator
        self._gossip = gossip
        self._clock = clock
        self._call_later = call_later
        self._on_effects = on_effects
        self._encoded: tuple[int, Ring, bytes] | None = None

    def encode_state(self) -> bytes:
        """Encode our state. With a ring it is cached for a second, since a round of gossip goes to many neighbours."""
        now, ring = int(self._clock()), self._allocator.ledger.published
        if self._encoded is None or self._encoded[0] != now or self._encoded[1] is not ring or not ring:
            self._encoded = (now, ring, self._allocator.encode_state(now))
        return self._encoded[2]

    def send_messages(self, messages: Iterable[Broadcast | Unicast]) -> None:
        """Send the messages of one commit, in order."""
        state, has_broadcast = self.encode_state(), False
        for message in messages:
            if isinstance(message, Unicast):
                self._send_unicast(message, state)
            elif not has_broadcast:
                # Each broadcast contains the whole committed state, so one is enough.
                self._gossip.broadcast(state)
                has_broadcast = True

    def _send_unicast(self, send: Unicast, state: bytes, failures: int = 0) -> None:
        if send.requested is None:
            message = bytes((wire.MessageKind.RING_UPDATE,)) + state
        else:
            message = wire.encode_request(send.kind, send.requested)
        try:
            self._gossip.unicast(send.peer, message)
        except GossipError as error:
            if send.requested is not None and send.requested.size > 1 and failures < _MAX_RESENDS:
                self._call_later(_RESEND.delay(failures + 1), lambda: self._send_unicast(send, state, failures + 1))
            else:
                self._allocator.on_undeliverable(send, str(error))
                if self._allocator.effects:
                    self._on_effects()
