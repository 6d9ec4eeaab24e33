"""Measures the round-trip time to each neighbour with echoes on the mesh monitor's channel."""

import secrets
from collections.abc import Callable

from mesh.base.names import PeerName
from mesh.router import Router
from weave_py.router.monitor import wire
from weave_py.router.monitor.collect import StateCollector
from weave_py.router.monitor.store import StateStore

# The time between two echoes on a dormant link through NAT, where a host may pay for each byte.
_DORMANT_ECHO_S = 600.0
_RTT_SAMPLES = 3


class RoundTripMeter:
    """Measures round-trip times by echoes, for the collector's `round_trips`. `clock` returns the Unix time."""

    def __init__(
        self,
        router: Router,
        store: StateStore,
        collector: StateCollector,
        send_message: Callable[[PeerName, wire.Message], object],
        clock: Callable[[], float],
    ) -> None:
        self._router = router
        self._store = store
        self._collector = collector
        self._send_message = send_message
        self._clock = clock
        self._echoes: dict[int, tuple[PeerName, float]] = {}
        self._echoed_at: dict[PeerName, float] = {}
        self._rtts: dict[PeerName, list[float]] = {}

    def list_neighbours(self) -> list[PeerName]:
        """The neighbours that run the mesh monitor."""
        return [name for name in self._router.neighbours if name in self._store.others]

    def send_echoes(self) -> None:
        """Send all echoes at once. Of two neighbours, the one with the lower name measures, and reports the result."""
        router, neighbours = self._router, self.list_neighbours()
        self._echoes.clear()
        self._echoed_at = {name: at for name, at in self._echoed_at.items() if name in router.connections}
        self._rtts = {name: rtts for name, rtts in self._rtts.items() if name in neighbours}
        for name in neighbours:
            if name < router.ourself or router.connections[name].is_asleep:
                continue
            is_costly = router.failover.is_dormant(name) and router.nat.crosses_nat(name)
            if is_costly and 0 <= self._clock() - self._echoed_at.get(name, 0.0) < _DORMANT_ECHO_S:
                continue
            number = secrets.randbits(32)
            self._echoes[number] = name, self._clock()
            self._echoed_at[name] = self._clock()
            self._send_message(name, wire.Echo(number, self._collector.round_trips.get(name, 0.0)))

    def on_echo_reply(self, sender: PeerName, reply: wire.EchoReply) -> None:
        name, sent_at = self._echoes.pop(reply.number, (None, 0.0))
        elapsed = self._clock() - sent_at
        # The clock may have been set meanwhile.
        if name != sender or elapsed < 0:
            return
        rtts = self._rtts.setdefault(sender, [])
        rtts.append(elapsed)
        del rtts[:-_RTT_SAMPLES]
        # Take the minimum of a few samples, since a busy router answers late although the path is as fast as before.
        self._collector.round_trips[sender] = min(rtts)

    def on_echo(self, sender: PeerName, echo: wire.Echo) -> None:
        """Answer an echo, and adopt the round-trip time that its sender has measured."""
        self._send_message(sender, wire.EchoReply(echo.number, self._clock()))
        if echo.rtt:
            self._collector.round_trips[sender] = echo.rtt
