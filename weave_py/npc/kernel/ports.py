"""Reads which pods have a port on this node. The kernel keeps that for exactly as long as their interfaces exist.

A port's ID is `CONTAINER/INTERFACE`, as in the router's requests. A port of Weave Net has no such alias, so its
name is its ID.
"""

from typing import NamedTuple

from linux.netlink.links import list_links
from weave_py.host.containers.pod_port import (
    FIRST_INTERFACE,
    MAX_POD_NAME,
    derive_weave_net_port_name,
    parse_pod_alias,
    parse_pod_name,
)
from weave_py.npc.model.objects import Pod, pack_address

_WEAVE_NET_PREFIX = derive_weave_net_port_name("")


class Port(NamedTuple):
    """A pod's port, with its address in the ring and the pod's NAMESPACE/NAME. Either may be empty."""

    address: bytes
    pod: str

    def serves(self, pod: Pod) -> bool:
        """Whether all that is known of the port fits the pod's status. An IPv6 address ends with that in the ring."""
        has_address = any(address.endswith(self.address) for address in pod.addresses)
        return has_address and (self.pod == str(pod)[:MAX_POD_NAME] if self.pod else bool(self.address))


def list_ports() -> dict[str, Port]:
    """Return the ports of pods by ID, on whichever bridge. Blocks. Raises OSError."""
    ports = {}
    for link in list_links():
        name = parse_pod_name(link.altnames)
        if (alias := parse_pod_alias(link.alias)) is not None:
            address = pack_address(alias.cidr.partition("/")[0])
            ports[f"{alias.container}/{alias.interface}"] = Port(address or b"", name)
        elif link.name.startswith(_WEAVE_NET_PREFIX):
            ports[link.name] = Port(b"", name)
    return ports


def is_port_id(interface: str) -> bool:
    """Whether a request's name for an interface is one that `list_ports` can return."""
    return "/" in interface or interface.startswith(_WEAVE_NET_PREFIX)


def list_port_ids(interface: str) -> tuple[str, ...]:
    """The IDs that the port of a request's interface can have."""
    container, _, name = interface.partition("/")
    return (interface, derive_weave_net_port_name(container)) if name == FIRST_INTERFACE else (interface,)
