"""Stores a Docker endpoint's network, identifier and address in the alias of its port on the bridge.

The kernel keeps the alias as long as the port exists. So the addresses of Docker's containers are known without a
separate list, even after the engine or the router was killed. `ip link` shows the alias.
"""

from typing import NamedTuple

_FIRST = "weave-docker"


class DockerPort(NamedTuple):
    """An endpoint of the network plugin. `cidr` is `ip/prefix`."""

    network: str
    endpoint: str
    cidr: str

    def alias(self) -> str:
        """The alias of the port."""
        return f"{_FIRST} {self.network} {self.endpoint} {self.cidr}"

    @property
    def address(self) -> str:
        """The address without its prefix length."""
        return self.cidr.partition("/")[0]


def docker_port(alias: str) -> DockerPort | None:
    """Decode an alias; None if the port does not belong to Docker."""
    words = alias.split(" ")
    return DockerPort(*words[1:]) if len(words) == 4 and words[0] == _FIRST else None


def port_name(endpoint: str) -> str:
    """The name of an endpoint's port on the bridge; the same as in Weave Net 2.8."""
    return f"vethwl{endpoint[:9]}"


def guest_name(endpoint: str) -> str:
    """The name of the container's interface, until the engine moves and renames it."""
    return f"vethwg{endpoint[:9]}"
