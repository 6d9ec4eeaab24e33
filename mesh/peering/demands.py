"""Dials the peers of a sparse mesh to which this host's frames take a relay. Sans-IO.

The data paths report such a peer every few seconds, for as long as frames flow. Its *demand* ends when a link to it is
established. Until then it is dialled with backoff, and `mesh.nat` may punch a hole to it. Relays carry the frames
meanwhile. Source: docs/protocol/extensions.md, "Unlisted links".
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from mesh.base.context import Context
from mesh.base.errors import MeshError
from mesh.base.extensions import SPARSE_FEATURE
from mesh.base.names import PeerName
from mesh.base.status import ConnectionRow
from mesh.base.timers import CoalescedCall
from mesh.session.connection import Connection
from mesh.topology.local_router import LocalRouter


@dataclass(slots=True, eq=False, repr=False)
class Demand:
    """The need for a link to one incarnation of a peer. Times are the scheduler's."""

    uid: int
    since: float
    reported_at: float
    dial_at: float
    attempts: int = 0
    # The address of the last attempt, and why that has failed.
    address: str = ""
    error: str = ""
    # Whether that error is that no TCP connection could be made.
    dial_failed: bool = False


class Demands:
    """The demands of one router. `list_addresses(name)` returns where a peer may be dialled, the best address first."""

    def __init__(
        self,
        router: LocalRouter,
        list_addresses: Callable[[PeerName], list[str]],
        dial: Callable[[str, int], None],
        context: Context,
    ) -> None:
        self._router, self._list_addresses, self._dial = router, list_addresses, dial
        self._scheduler, self._rng, self._timing, self._limits, self._log = context
        self._demands: dict[PeerName, Demand] = {}
        # The peer for which each address is being dialled, and each connection was.
        self._dials: dict[str, PeerName] = {}
        self._connections: dict[Connection, PeerName] = {}
        self._round = CoalescedCall(context.scheduler, self._timing.demand_round, self._dial_due)
        # Called at each attempt, even if the peer has no address to dial.
        self.on_attempt: Callable[[], None] = lambda: None

    def stop(self) -> None:
        self._round.cancel()
        self._demands.clear()

    def find(self, name: PeerName) -> Demand | None:
        """The demand for a peer, unless frames to it have ceased."""
        demand = self._demands.get(name)
        return demand if demand and self._scheduler.now() - demand.reported_at < self._timing.demand_memory else None

    def list_current(self) -> dict[PeerName, Demand]:
        return {name: self._demands[name] for name in filter(self.find, self._demands)}

    def describe_failure(self, name: PeerName) -> ConnectionRow | None:
        """The status row of a peer that cannot be dialled. A first failure may only mean that its router restarts."""
        demand, router = self.find(name), self._router
        if demand is None or not demand.error or demand.attempts < 2:
            return None
        if name in router.connections or name not in router.routes.unicast_all:
            return None
        return ConnectionRow(demand.address, True, "failed", demand.error, None, dial_failed=demand.dial_failed)

    # --- events ---

    def on_relayed(self, name: PeerName) -> None:
        """Handle the report that this host has a frame for a peer, and may have no link to it."""
        router = self._router
        if not router.density.is_sparse or (entry := router.topology.get(name)) is None:
            return
        connection, now = router.connections.get(name), self._scheduler.now()
        if connection is not None and connection.established and not connection.goodbye:
            return
        if (demand := self._demands.get(name)) is None or demand.uid != entry.uid:
            # Both ends of a flow have a demand. If both dialled, one connection would lose its frames in flight.
            wait = self._timing.demand_wait * (router.config.name > name)
            demand = self._demands[name] = Demand(entry.uid, now, -inf, now + wait)
        is_new, demand.reported_at = self.find(name) is None, now
        if is_new or demand.dial_at <= now:
            self._round.request()

    def on_stream_opened(self, connection: Connection) -> bool:
        """Take note of a dialled stream. Return False if it is needless, because its peer has connected meanwhile."""
        if (name := self._dials.pop(connection.address, None)) is None:
            return True
        self._connections[connection] = name
        return name not in self._router.connections

    def check_peer(self, connection: Connection) -> None:
        """Raise MeshError if a peer that was dialled on demand would list the link. It is not dialled again."""
        assert connection.features is not None
        if connection in self._connections and SPARSE_FEATURE not in connection.features.raw:
            if (demand := self._demands.get(connection.name)) is not None:
                demand.dial_at = inf
            raise MeshError("the peer's release has no links on demand: upgrade it")

    def on_established(self, connection: Connection) -> None:
        self._connections.pop(connection, None)
        self._demands.pop(connection.name, None)

    def on_dial_failed(self, address: str, error: Exception) -> bool:
        """Record the failure of a dial, and return whether it was one on demand."""
        name = self._dials.pop(address, None)
        if name is not None:
            self._log.debug("->[%s] error during connection attempt: %s", address, error)
            self._record_error(name, error, dial_failed=True)
        return name is not None

    def on_closed(self, connection: Connection, error: Exception) -> None:
        if (name := self._connections.pop(connection, None)) is not None:
            self._record_error(name, error, dial_failed=False)
        if self._demands:
            self._round.request()

    def _record_error(self, name: PeerName, error: Exception, *, dial_failed: bool) -> None:
        if (demand := self._demands.get(name)) is not None and name not in self._router.connections:
            demand.error, demand.dial_failed = str(error), dial_failed

    def expire(self) -> None:
        """Forget the backoff of the peers that have long had no frames. Call it regularly."""
        oldest = self._scheduler.now() - self._timing.unlisted_idle
        self._demands = {name: demand for name, demand in self._demands.items() if demand.reported_at > oldest}

    # --- dialling ---

    def _dial_due(self) -> None:
        router, now = self._router, self._scheduler.now()
        free_slots = self._limits.outbound_handshakes - sum(not each.active for each in self._connections)
        busy = {*self._dials.values(), *self._connections.values()}
        for name, demand in self.list_current().items() if router.density.is_sparse else ():
            # The next report starts a round for a demand in backoff.
            if name in busy or name in router.connections or demand.dial_at > now + self._timing.demand_wait:
                continue
            if demand.dial_at > now or free_slots <= 0 or name not in router.routes.unicast_all:
                self._round.request()
            else:
                free_slots -= self._dial_peer(name, demand, now)

    def _dial_peer(self, name: PeerName, demand: Demand, now: float) -> bool:
        """Dial the peer's next address. Return False if it has none."""
        demand.attempts += 1
        demand.dial_at = now + self._timing.retry.delay(demand.attempts, self._rng)
        self.on_attempt()
        # Peers behind one NAT gateway have the same address.
        if not (addresses := [address for address in self._list_addresses(name) if address not in self._dials]):
            return False
        demand.address = addresses[(demand.attempts - 1) % len(addresses)]
        self._dials[demand.address] = name
        self._log.debug("->[%s] attempting connection", demand.address)
        self._dial(demand.address, demand.attempts)
        return True
