"""Decides which absent peers are missed, and gives the doctor what it needs to know of them."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from mesh.base.names import PeerName, format_peer_name
from mesh.base.timing import TIMING
from weave_py.router.monitor.collect import MonitorSources, StateCollector
from weave_py.router.monitor.silence import SilentPeers
from weave_py.router.monitor.store import StateStore
from weave_py.router.monitor.wire import Fields

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import AbsentPeer, FailedTarget, SilentPeer


class AbsentPeers:
    """The peers that are silent or have left, as one router sees them. `clock` returns the Unix time."""

    def __init__(
        self,
        sources: MonitorSources,
        collector: StateCollector,
        store: StateStore,
        find_nickname: Callable[[PeerName], str],
        clock: Callable[[], float],
    ) -> None:
        self._sources, self._collector, self._store = sources, collector, store
        self._router, self._states = sources.service.router, sources.service.router.states
        self._find_nickname, self._clock = find_nickname, clock
        self.silent = SilentPeers(self._router, self._read_fields)
        # What the doctor's checks of links depend on, as of the last `notify_doctor`.
        self._symptoms: object = None

    def _read_fields(self, name: PeerName) -> Fields:
        state = self._store.others.get(name)
        return {} if state is None else state.fields

    def list_departed(self) -> set[PeerName]:
        """The peers outside the topology that are still shown."""
        return self._list_absent_owners().union(self._states.list_away())

    def _list_absent_owners(self) -> set[PeerName]:
        return self._collector.owners.keys() - self._router.topology.names()

    def list_excused(self) -> set[PeerName]:
        """The peers whose silence is no finding: they restart by plan, were removed, or may have lost only UDP."""
        return self.silent.list_unconfirmed().union(self._states.list_restarting(), self._states.list_leaving())

    def _list_missed(self) -> list[PeerName]:
        """The peers whose absence is a fault. A router that has just started has not had the time to reach them."""
        if abs(self._clock() - self._collector.started) < TIMING.restart_grace:
            return []
        return sorted(filter(self._is_needed, self.list_departed().union(self._states.silent) - self.list_excused()))

    def _is_needed(self, name: PeerName) -> bool:
        """Removing a host takes its addresses, and so ends the need for it."""
        if name not in self._collector.owners:
            return self._sources.on_kubernetes and name in self._states.silent
        return format_peer_name(name) in self._collector.needed_owners or name in self._states.servers

    def check_cut_off(self) -> bool:
        """Whether all peers have fallen silent together, and none has answered since."""
        return self.silent.check_cut_off(self._list_absent_owners(), self._clock())

    def notify_doctor(self) -> None:
        """Have the doctor check the links if they have changed, so that findings begin and end with their causes."""
        is_cut_off, collector = self.check_cut_off(), self._collector
        missed = [(name, self._states.read_state(name)) for name in self._list_missed()]
        suspects = is_cut_off, missed, collector.failures, collector.poor_links
        if (symptoms := (suspects, collector.links, self.list_excused())) != self._symptoms:
            self._symptoms = symptoms
            self._sources.on_links_changed(any(suspects))

    def report_silent_peers(self) -> list[SilentPeer]:
        """The report's section `Silent`."""
        return [
            {"Name": format_peer_name(name), "GivenAddress": self.silent.find_given_address(name)}
            for name in sorted(self.silent.refresh())
        ]

    def report_absent_peers(self) -> list[AbsentPeer]:
        """The report's section `Absent`. It has the silent peers as `report_silent_peers` has last found them."""
        missed = self._list_missed()
        return [
            {
                "Name": format_peer_name(name),
                "NickName": self._find_nickname(name),
                "State": self._states.read_state(name).value,
                "Missed": name in missed,
                "Error": self._router.connection_maker.find_handshake_error(name),
            }
            for name in sorted(self.list_departed().union(self._states.silent))
        ]

    def report_failed_targets(self) -> dict[str, FailedTarget]:
        """The report's section `FailedTargets`."""
        maker = self._router.connection_maker
        given, peers = maker.direct_addresses, {at: maker.find_last_peer(at) for at in maker.list_errors()}
        return {
            address: {
                "Peer": format_peer_name(name) if name else "",
                "NickName": self._find_nickname(name) if name else "",
                "Given": address in given,
            }
            for address, name in peers.items()
        }
