"""Keeps a container's DNS names through `podman network reload`, which is a DEL and an ADD.

DEL frees the address and so removes its names, including any from `weave dns-add`, which nobody would add again. They
return if the same interface soon gets the same address in the same namespace.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from weave_py.router.cni.wire import ShimRequest

if TYPE_CHECKING:
    from dns.registry import NameRegistry

_RELOAD_S = 30.0  # from the DEL of a reload until the end of its ADD


class _Saved(NamedTuple):
    """Host names with their addresses, and the monotonic time at which they expire."""

    records: list[tuple[str, str]]
    until: float


class ReloadedNames:
    """The names of the containers that have recently had a DEL. `now` is the monotonic time in seconds."""

    def __init__(self, names: NameRegistry) -> None:
        self._names = names
        self._saved: dict[tuple[str, ...], _Saved] = {}

    def save_names(self, request: ShimRequest, now: float) -> None:
        """Remember a container's names before a DEL."""
        self._saved = {key: saved for key, saved in self._saved.items() if now < saved.until}
        container = request.getenv("CONTAINERID")
        if records := self._names.list_names(container):
            self._saved[_identify_interface(request)] = _Saved(records, now + _RELOAD_S)

    def restore_names(self, request: ShimRequest, addresses: Collection[str], now: float) -> None:
        """Register the names of the addresses that an ADD has given back."""
        saved = self._saved.pop(_identify_interface(request), None)
        if saved is None or now >= saved.until:
            return
        for name, address in saved.records:
            if address in addresses:
                self._names.add(name, request.getenv("CONTAINERID"), address)


def _identify_interface(request: ShimRequest) -> tuple[str, ...]:
    return tuple(map(request.getenv, ("CONTAINERID", "NETNS", "IFNAME")))
