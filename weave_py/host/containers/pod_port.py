"""Stores a pod's network, container ID, interface and address in the alias of its port on the bridge.

The kernel keeps the alias as long as the port exists. So a port's pod is known without a separate list, even if the
container's processes are not visible. `ip link` shows the alias.
"""

import hashlib
from typing import NamedTuple
from urllib.parse import quote, unquote

_ALIAS_PREFIX = "weave-cni"
# The bytes left for the network's name: the kernel's limit, less container ID, interface, address and spaces.
_MAX_NETWORK_BYTES = 120
# The interface's name unless the runtime asks for another.
FIRST_INTERFACE = "eth0"


class PodPort(NamedTuple):
    """The pod interface behind a port. `cidr` is `ip/prefix`."""

    network: str
    container: str
    interface: str
    cidr: str

    def alias(self) -> str:
        """Encode the pod as an interface alias. A network name that is too long is replaced by its digest."""
        network = quote(self.network, safe="") or "-"
        if len(network) > _MAX_NETWORK_BYTES:
            network = hashlib.sha256(network.encode()).hexdigest()
        return f"{_ALIAS_PREFIX} {network} {self.container} {self.interface} {self.cidr}"

    def belongs_to(self, network: str) -> bool:
        """Return whether the pod belongs to a network, comparing the names as the alias stores them."""
        return PodPort(network, "", "", "").alias().split(" ")[1] == self.alias().split(" ")[1]

    @property
    def ident(self) -> str:
        """The identifier that owns the address in IPAM."""
        return derive_owner_id(self.container, self.interface)


def parse_pod_alias(alias: str) -> PodPort | None:
    """Parse an alias; None if it names no pod."""
    fields = alias.split(" ")
    if len(fields) != 5 or fields[0] != _ALIAS_PREFIX:
        return None
    return PodPort(unquote(fields[1]) if fields[1] != "-" else "", *fields[2:])


def derive_owner_id(container: str, interface: str) -> str:
    """Return the identifier that owns an address in IPAM: the container's ID, and the interface unless it is eth0."""
    return container if interface == FIRST_INTERFACE else f"{container}@{interface}"
