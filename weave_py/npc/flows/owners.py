"""Remembers which pod had an address at which time. Sans-IO.

The kernel's counters are read up to half a minute after a packet. By then its pod may be gone, and another one may have
the address. The time of a flow's last packet selects the pod.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from weave_py.npc.flows.timing import TIMING
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import Pod, PodKey

# The kernel keeps the time of a packet in ticks of up to 10 ms.
_CLOCK_TOLERANCE_S = 0.02


@dataclass(slots=True)
class _Tenure:
    pod: Pod
    start: float
    end: float = math.inf


class AddressOwners:
    """The present and recent owners of all pod addresses, as the `node` learned of them. Times are Unix times."""

    def __init__(self, model: Model, node: str) -> None:
        self._model = model
        self._node = node
        self._addresses: dict[PodKey, tuple[bytes, ...]] = {}
        self._present: dict[bytes, _Tenure] = {}
        self._previous: dict[bytes, list[_Tenure]] = {}
        # Pods on other nodes that have no address yet.
        self.starting: set[PodKey] = set()
        self.is_complete = False

    def update(self, keys: Iterable[PodKey], now: float) -> bool:
        """Apply the changes of these pods; the first call has all pods. Returns whether a local pod lost an address."""
        changed = [(key, self._model.pods.get(key), self._model.addresses(key)) for key in keys]
        has_local_end = False
        for key, pod, addresses in changed:
            for address in self._addresses.pop(key, ()):
                tenure = self._present[address]
                if pod is None or pod.uid != tenure.pod.uid or address not in addresses:
                    tenure.end = now
                    self._previous.setdefault(address, []).append(self._present.pop(address))
                    has_local_end |= tenure.pod.node == self._node
        start = now if self.is_complete else -math.inf
        for key, pod, addresses in changed:
            self.starting.discard(key)
            if pod is None:
                continue
            if addresses:
                self._addresses[key] = addresses
            elif pod.node not in ("", self._node) and not (pod.host_network or pod.finished):
                self.starting.add(key)
            for address in addresses:
                self._present.setdefault(address, _Tenure(pod, start)).pod = pod
        self.is_complete = True
        return has_local_end

    def find_pod(self, address: bytes, at: float) -> Pod | None:
        tenure = self._present.get(address)
        if address in self._previous:
            tenure = next(
                (previous for previous in self._previous[address] if at <= previous.end + _CLOCK_TOLERANCE_S), tenure
            )
        return tenure.pod if tenure is not None and at >= tenure.start - TIMING.status_delay else None

    def was_recently_released(self, address: bytes) -> bool:
        """Whether another pod had the address recently."""
        return address in self._previous

    def list_local_addresses(self) -> frozenset[bytes]:
        return frozenset(address for address, tenure in self._present.items() if tenure.pod.node == self._node)

    def expire(self, now: float) -> None:
        self._previous = {
            address: recent
            for address, tenures in self._previous.items()
            if (recent := [tenure for tenure in tenures if tenure.end > now - TIMING.owner_retention])
        }
