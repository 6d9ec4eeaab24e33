"""The interfaces through which the network plugin uses the rest of the router."""

from collections.abc import Mapping
from typing import Protocol

from weave_py.docker.options import NetworkOptions
from weave_py.ipam import api
from weave_py.ipam.ranges import Subnet


class DockerIpam(api.Addresses, Protocol):
    """IPAM (`weave_py.ipam.service.Ipam`)."""

    @property
    def universe(self) -> Subnet: ...


class Endpoints(Protocol):
    """Containers' interfaces in the kernel (`weave_py.docker.endpoint`). All calls block and can raise HostError."""

    def create(self, network: str, endpoint: str, cidr: str, mac: str, hairpin: bool = True, mtu: int = 0) -> str:
        """Create a veth pair, of which one end is a port of the bridge. Returns the MAC address of the other end."""

    def delete(self, endpoint: str) -> None:
        """Remove the pair, if it exists."""

    def configure_sandbox(self, endpoint: str, sandbox: str) -> bool:
        """Configure the interface in the container's sandbox. Returns False until the engine has moved it there."""

    def find_port(self, address: str) -> str | None:
        """Find the port of the bridge whose container has this address."""

    def bridge_mtu(self) -> int:
        """Read the largest MTU that an endpoint can have, in bytes."""

    def has_multicast_route(self, sandbox: str) -> bool:
        """Whether a container's sandbox exists and has the multicast route."""

    def add_multicast_route(self, endpoint: str, sandbox: str) -> None:
        """Route multicast through an endpoint, if it is still in the sandbox."""


class NetworkStore(Protocol):
    """Stores the options of networks, which the engine passes only when a network is created."""

    async def load_options(self, network: str) -> NetworkOptions: ...
    async def store_options(self, network: str, options: NetworkOptions) -> None: ...
    async def delete_options(self, network: str) -> None: ...


# The decoded body of a call, or a response before it is encoded.
Document = Mapping[str, object]
