"""Interfaces to the parts of the router that the network plugin uses."""

from collections.abc import Mapping
from typing import Protocol

from weave_py.docker.options import NetworkOptions
from weave_py.ipam import api
from weave_py.ipam.ranges import Subnet


class Addresses(api.Addresses, Protocol):
    """Address allocation (`weave_py.ipam.service.Ipam`)."""

    @property
    def universe(self) -> Subnet: ...


class Endpoints(Protocol):
    """Containers' interfaces in the kernel (`weave_py.docker.endpoint`). All calls block and can raise HostError."""

    def create(self, network: str, endpoint: str, cidr: str, mac: str, hairpin: bool = True, mtu: int = 0) -> str:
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

    def bridge_mtu(self) -> int:
        """The largest MTU that an endpoint can have, in bytes."""
        ...

    def has_multicast_route(self, sandbox: str) -> bool:
        """Whether a container's namespace exists and has the multicast route."""
        ...

    def add_multicast_route(self, endpoint: str, sandbox: str) -> None:
        """Route multicast through an endpoint, if it is still in the container."""
        ...


class Networks(Protocol):
    """Stores the options of networks, which the engine passes only when a network is created."""

    async def options(self, network: str) -> NetworkOptions: ...
    async def remember(self, network: str, options: NetworkOptions) -> None: ...
    async def forget(self, network: str) -> None: ...


# The decoded body of a call, or an answer before it is encoded.
Document = Mapping[str, object]
