"""Stores a Docker endpoint's network, ID and address in the alias of its port on the bridge.

The kernel keeps the alias as long as the port exists. So the addresses of Docker's containers are known without a
separate list, even after the engine or the router was killed. `ip link` shows the alias.
"""

from typing import NamedTuple

from weave_py.router.bridge.ports.owners import DOCKER_PORT_PREFIX, ENDPOINT_HOLDER_PREFIX

_ALIAS_PREFIX = "weave-docker"


class DockerPort(NamedTuple):
    """An endpoint of the network plugin."""

    network: str
    endpoint: str
    cidr: str  # as `ip/prefix`

    def alias(self) -> str:
        """Encode the endpoint as an interface alias."""
        return f"{_ALIAS_PREFIX} {self.network} {self.endpoint} {self.cidr}"

    @property
    def ident(self) -> str:
        """The identifier under which the router claims the address if it has no lease."""
        return f"{ENDPOINT_HOLDER_PREFIX}:{self.endpoint}"

    @property
    def address(self) -> str:
        """The address without its prefix length."""
        return self.cidr.partition("/")[0]


def parse_docker_alias(alias: str) -> DockerPort | None:
    """Decode an alias; None if the port does not belong to Docker."""
    fields = alias.split(" ")
    return DockerPort(*fields[1:]) if len(fields) == 4 and fields[0] == _ALIAS_PREFIX else None


def derive_port_name(endpoint: str) -> str:
    """Return the name of an endpoint's port on the bridge, which is the same as in Weave Net 2.8."""
    return DOCKER_PORT_PREFIX + endpoint[:9]


def derive_guest_name(endpoint: str) -> str:
    """Return the name that the container's interface has until the engine moves and renames it."""
    return f"vethwg{endpoint[:9]}"
