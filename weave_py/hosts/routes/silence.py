"""Finds the gateways that do not answer. Sans-IO.

The mesh takes many seconds to give up a peer. So the gateways that have a standby are probed, but only while frames go
to one of them: an idle host sends nothing.
"""

from collections.abc import Callable, Collection, Iterable

from mesh.base.names import PeerName
from mesh.base.timers import Scheduler
from mesh.liveness import HostLiveness, Liveness
from mesh.router import Router
from mesh.topology.states import PeerState

# A change of gateway breaks connections, so it waits this much longer than a change of DNS answers.
_PATIENCE_S = 1.0
# A router that has said goodbye is back within this time, or else it has been stopped.
_RESTART_PATIENCE_S = 2.5
# A download sends nothing once its gateway has died, so probing goes on for this long after the last frame.
_LINGER_S = 10.0


class GatewayWatch:
    """`inherited` are the gateways of the previous router. They get `grace` seconds to connect.

    `on_change` asks for a call of `list_silent`.
    """

    def __init__(
        self,
        router: Router,
        scheduler: Scheduler,
        inherited: Collection[PeerName],
        grace: float,
        on_change: Callable[[], None],
    ) -> None:
        self._router, self._scheduler = router, scheduler
        self._inherited, self._grace_end = inherited, scheduler.now() + grace
        self._liveness = HostLiveness(
            router, scheduler, take_used=tuple, on_change=lambda host: on_change(), is_mixed=lambda: False
        )
        self._unanswered_since: dict[PeerName, float] = {}
        # When each gateway was last excused by its restart.
        self._restarting_at: dict[PeerName, float] = {}

    def stop(self) -> None:
        self._liveness.stop()

    def list_silent(self, gateways: Iterable[PeerName], redundant: Collection[PeerName]) -> frozenset[PeerName]:
        """Return the silent gateways. While there are `redundant` ones, call it twice a second."""
        now, states = self._scheduler.now(), self._router.states
        present = [peer for peer in redundant if states.read_state(peer) is not PeerState.GONE]
        if not any(map(self._is_in_use, present)):
            present = [peer for peer in present if peer in self._unanswered_since or not self._router.unicast(peer)]
        watched = self._liveness.watch(present).items()
        self._unanswered_since = {
            peer: self._unanswered_since.get(peer, now)
            for peer, liveness in watched
            if liveness is Liveness.SILENT or (liveness is Liveness.AWAY and not self._is_awaited(peer))
        }
        gone = (peer for peer in gateways if states.read_state(peer) is PeerState.GONE and not self._is_awaited(peer))
        overdue = (peer for peer, since in self._unanswered_since.items() if self._is_overdue(peer, since, now))
        return frozenset((*gone, *overdue))

    def _is_overdue(self, peer: PeerName, since: float, now: float) -> bool:
        if not self._router.states.is_restarting(peer):
            # A router that is back needs as long to answer as any other.
            return now - max(since, self._restarting_at.get(peer, since)) >= _PATIENCE_S
        if now - since < _RESTART_PATIENCE_S:
            self._restarting_at[peer] = now
            return False
        return True

    def _is_awaited(self, peer: PeerName) -> bool:
        """Return whether our own restart explains that no route leads to a gateway."""
        return peer in self._inherited and self._scheduler.now() < self._grace_end

    def _is_in_use(self, peer: PeerName) -> bool:
        hop = self._router.unicast(peer)
        link = None if hop is None else self._router.failover.find_link(hop)
        # Without a link, nothing shows whether programs are waiting for this gateway.
        return link is None or self._scheduler.now() - link.used_at < _LINGER_S
