"""Finds running pods that have no port on the bridge, because they outlived an uninstallation. Sans-IO.

Kubernetes still shows such a pod as ready, with an address that another pod may get. Only pods that existed when the
router started can be affected. After a reboot all of them look like this, until the kubelet has created them again.
"""

from collections.abc import Callable, Collection, Iterable, Mapping

from weave_py.router.bridge.ports.discovery import EXPOSED, AttachedContainer
from weave_py.router.bridge.ports.pod_port import MAX_POD_NAME

# The holder of an address that is leased for another bridge.
_ELSEWHERE = "another bridge"


def map_holders(attached: Iterable[AttachedContainer], leased: Iterable[str]) -> dict[str, str]:
    """Map each address in use to the NAMESPACE/NAME of its pod, which is empty for a port without a name."""
    holders = dict.fromkeys(leased, _ELSEWHERE)
    for container in attached:
        name = EXPOSED if container.ident == EXPOSED else container.pod
        holders |= {cidr.partition("/")[0]: name for cidr in container.cidrs}
    return holders


class DetachedPods:
    """Finds the running pods of this node that have no port on the bridge."""

    def __init__(self) -> None:
        # The addresses of pods without a port, by NAMESPACE/NAME.
        self.suspects: dict[str, Collection[str]] = {}
        # The suspects that have stayed without a port.
        self.confirmed: set[str] = set()

    def find_suspects(self, pods: Mapping[str, Collection[str]], holders: Mapping[str, str]) -> None:
        """Examine the pods that exist at the start. A port without a name is from Weave Net."""
        for pod, addresses in pods.items():
            if addresses and not _holds_address(pod, addresses, holders) and "" not in map(holders.get, addresses):
                self.suspects[pod] = addresses

    def clear_attached(self, holders: Mapping[str, str]) -> list[str]:
        """Clear and return the suspects that have a port now."""
        attached = [pod for pod, addresses in self.suspects.items() if _holds_address(pod, addresses, holders)]
        for pod in attached:
            self.forget(pod)
        return attached

    def confirm_suspects(self, is_running: Callable[[str], bool]) -> list[str]:
        """Confirm the suspects that have a running container, and return those that were not confirmed before."""
        new = sorted(filter(is_running, self.suspects.keys() - self.confirmed))
        self.confirmed.update(new)
        return new

    def forget(self, pod: str) -> None:
        self.suspects.pop(pod, None)
        self.confirmed.discard(pod)


def _holds_address(pod: str, addresses: Collection[str], holders: Mapping[str, str]) -> bool:
    return any(holders.get(address) in (pod[:MAX_POD_NAME], _ELSEWHERE) for address in addresses)
