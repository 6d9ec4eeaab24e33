"""Interfaces to the parts of the router that the network plugin uses."""

from collections.abc import Mapping
from typing import Protocol

from ipam import api


class Addresses(api.Addresses, Protocol):
    """Address allocation (`ipam.service.Ipam`)."""


class Endpoints(Protocol):
    """Containers' interfaces in the kernel (`moby.endpoint`). All calls block and can raise HostError."""

    def create(self, network: str, endpoint: str, cidr: str, mac: str, hairpin: bool = True) -> str:
        """Create a pair of interfaces, one of them a port of the bridge. Returns the MAC address of the other one."""
        ...

    def delete(self, endpoint: str) -> None:
        """Remove the pair; has no effect if it does not exist."""
        ...

    def settle(self, endpoint: str, sandbox: str) -> bool:
        """Configure the interface in the container's namespace; returns False until the engine has moved it."""
        ...

    def holder(self, address: str) -> str | None:
        """The port on the bridge whose alias has this address."""
        ...


class Networks(Protocol):
    """Stores the options of networks, which the engine passes only when a network is created."""

    async def has_multicast(self, network: str) -> bool: ...
    async def has_hairpin(self, network: str) -> bool: ...
    async def remember(self, network: str, *, multicast: bool, hairpin: bool) -> None: ...
    async def forget(self, network: str) -> None: ...


# The decoded body of a call, or an answer before it is encoded.
Document = Mapping[str, object]
