"""The parts of the router that CNI calls use."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Protocol

from weave_py.cni.exemptions import Exemption
from weave_py.ipam import api

# (bridge, pod network) -> this host's gateway address in that network. Raises CniError.
Gateway = Callable[[str, IPv4Network], Awaitable[IPv4Address]]


class Policy(Protocol):
    """Network policy, as the start and end of a pod use it.

    A pod is described by its CNI_ARGS; `interface` tells its interfaces apart, by sandbox and name.
    """

    async def ready(self, addresses: Sequence[str], pod: Mapping[str, str]) -> None:
        """Return when the rules for a pod with these addresses are in force. Raises CniError if that takes too long."""
        ...

    async def gone(self, pod: Mapping[str, str]) -> None:
        """An interface of a pod was removed. The next user of its addresses is another pod."""
        ...


class AntiSpoofing(Protocol):
    """The anti-spoofing filters of pods' ports."""

    async def protect(self, port: str, exemption: Exemption) -> None:
        """Give the port of a new interface its filter."""
        ...

    async def cover(self) -> None:
        """Bring the filters in line with the ports that exist: a pod loses the addresses of a removed interface."""
        ...

    async def find_mac_owner(self, mac: bytes) -> str:
        """Where another interface has this MAC address; empty if none has."""
        ...


class Addresses(api.Addresses, Protocol):
    """Address allocation, and whether it is ready (`weave_py.ipam.service.Ipam`)."""

    @property
    def ready(self) -> bool: ...

    async def prime(self, *, timeout: float | None = None) -> None:
        """Make the peers agree on an address ring. Raises IpamError after `timeout` seconds at the latest."""
        ...
