"""Tracks the ports that lead to no known sandbox, and the running pods that have no known port.

Either is normal while CNI ADD runs. If it lasts, the node has an untested plugin, or its CNI results are missing.
"""

import math
from collections.abc import Callable, Collection, Iterable, Set

from weave_py.policy.model.objects import Pod
from weave_py.policy.standalone.results import format_pod_id
from weave_py.policy.standalone.wiring import Wiring, is_pod_port_name

# The time that a plugin gets to wire a new port, and that the runtime gets to finish CNI ADD. The port is closed.
_WIRING_S, _RECORDING_S = 5.0, 60.0


def identify_pod(pod: Pod) -> str:
    return format_pod_id(pod.namespace, pod.name, pod.uid)


class PortTracker:
    """Tracks the ports and running pods that have no known sandbox.

    Pods are given by their IDs. `select_unopened` returns the given ports that the gate keeps closed.
    """

    def __init__(self, select_unopened: Callable[[Iterable[str]], Set[str]]) -> None:
        self._select_unopened = select_unopened
        self._wiring = Wiring()
        # Whether a tested plugin has connected a pod since the start; and whether pods run here although none has.
        self.is_recognised = self.is_unrecognised = False
        # The pods that run according to their status, and those among them that seem to have no known sandbox.
        self._running_pods: set[str] = set()
        self.missing_pods: set[str] = set()
        # The pods that have, or had, a recorded port of a tested plugin.
        self._connected_pods: set[str] = set()
        # The ports without a sandbox that are past the time in which they may get one.
        self.settled: frozenset[str] = frozenset()
        # When each port without a sandbox was first seen; None before the first update.
        self._first_seen: dict[str, float] | None = None

    @property
    def overdue(self) -> frozenset[str]:
        """The ports whose CNI result should have been recorded by now."""
        return self.settled & self._wiring.unrecorded_ports

    def update(self, wiring: Wiring, attached: Set[str], pods: Collection[Pod], now: float) -> None:
        """Compare the wiring with the node's pods, of which the `attached` have a result. Raises NftError, OSError."""
        self._wiring = wiring
        self.is_recognised |= bool(wiring.sandboxes)
        self._settle_ports(now)
        recorded = (attached - wiring.foreign_pods) | {one.pod_id for one in wiring.sandboxes}
        self._connected_pods = (self._connected_pods | recorded).intersection(map(identify_pod, pods))
        self._running_pods = {identify_pod(pod) for pod in pods if pod.addresses and not pod.lacks_sandbox}
        self.missing_pods = self.list_missing_pods(self.settled)
        self.is_unrecognised = not self.is_recognised and bool(self.missing_pods)

    def _settle_ports(self, now: float) -> None:
        ports = self._wiring.other_ports
        if self._first_seen is None:
            # A start neither closes a port that works, nor opens one that is being set up.
            self._first_seen = dict.fromkeys(ports - self._select_unopened(ports), -math.inf)
        self._first_seen = {port: self._first_seen.get(port, now) for port in ports}
        expected = () if self.is_unrecognised else self._wiring.unrecorded_ports
        self.settled = frozenset(
            port
            for port, since in self._first_seen.items()
            if not is_pod_port_name(port) or now - since >= (_RECORDING_S if port in expected else _WIRING_S)
        )

    def list_missing_pods(self, open_ports: Set[str]) -> set[str]:
        """Return the pods that run without a known sandbox, except those whose status is stale.

        A status counts as stale only if the pod's recorded port has gone, and no open port may be its next one.
        """
        wiring = self._wiring
        pod_ids = self._running_pods.difference(one.pod_id for one in wiring.sandboxes)
        if open_ports.isdisjoint(wiring.unrecorded_ports):
            pod_ids -= self._connected_pods - wiring.foreign_pods
            if wiring.unrecorded_ports:
                # A new status may have overtaken the result of a port that is still closed.
                pod_ids &= self.missing_pods | wiring.foreign_pods
        return pod_ids
