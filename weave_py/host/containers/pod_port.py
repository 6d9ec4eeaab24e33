"""The alias of a pod's port on the bridge, which names network, container, interface and address.

The kernel keeps it as long as the port exists. So a port's pod is known without a list of our own, even if the
container's processes are not visible. `ip link` shows it.
"""

import hashlib
from typing import NamedTuple
from urllib.parse import quote, unquote

_FIRST = "weave-cni"
# Octets of the network's name: the kernel's limit less container id, interface, address and blanks.
_LONGEST_NETWORK = 120
# The interface's name unless the runtime asks for another.
FIRST_INTERFACE = "eth0"


class PodPort(NamedTuple):
    """The pod interface behind a port. `cidr` is `ip/prefix`."""

    network: str
    container: str
    interface: str
    cidr: str

    def alias(self) -> str:
        """The text of the alias."""
        network = quote(self.network, safe="") or "-"
        if len(network) > _LONGEST_NETWORK:
            network = hashlib.sha256(network.encode()).hexdigest()
        return f"{_FIRST} {network} {self.container} {self.interface} {self.cidr}"

    def is_of(self, network: str) -> bool:
        """Whether the pod belongs to a network; a digest replaces names that are too long."""
        return PodPort(network, "", "", "").alias().split(" ")[1] == self.alias().split(" ")[1]

    @property
    def ident(self) -> str:
        """The identifier that holds the address."""
        return owner(self.container, self.interface)


def pod_port(alias: str) -> PodPort | None:
    """Parse an alias; None if it names no pod."""
    words = alias.split(" ")
    if len(words) != 5 or words[0] != _FIRST:
        return None
    return PodPort(unquote(words[1]) if words[1] != "-" else "", *words[2:])


def owner(container: str, interface: str) -> str:
    """The identifier that holds an address: the container's id, and the interface unless it is eth0."""
    return container if interface == FIRST_INTERFACE else f"{container}@{interface}"
