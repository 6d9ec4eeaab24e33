"""Reads the pods' ports on this node, and the networks of their bridge.

A port exists for exactly as long as its pod's interface. Its ID is `CONTAINER/INTERFACE`, as in the router's requests.
A port of Weave Net has no such alias, so its name is its ID.
"""

from ipaddress import ip_interface
from typing import NamedTuple

from linux.netlink.links import get_link, list_addresses, list_links
from weave_py.policy.model.objects import Pod, pack_address
from weave_py.policy.model.ranges import Network
from weave_py.router.bridge.ports.attach import propose_veth_names
from weave_py.router.bridge.ports.pod_port import (
    FIRST_INTERFACE,
    MAX_POD_NAME,
    derive_weave_net_port_name,
    parse_pod_alias,
    parse_pod_name,
)

_WEAVE_NET_PREFIX = derive_weave_net_port_name("")


class Port(NamedTuple):
    """A pod's port, with its address in the ring and the pod's NAMESPACE/NAME. Either may be empty."""

    address: bytes
    pod: str
    name: str = ""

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
            ports[f"{alias.container}/{alias.interface}"] = Port(address or b"", name, link.name)
        elif link.name.startswith(_WEAVE_NET_PREFIX):
            ports[link.name] = Port(b"", name, link.name)
    return ports


def propose_port_name(interface: str) -> str:
    """Return the name that the port with this ID gets, unless another link has it."""
    container, _, name = interface.partition("/")
    return propose_veth_names(container, name)[0]


def find_port_name(interface: str) -> str:
    """Return the name of the port with this ID; empty if there is none. Usually one look-up. Raises OSError."""
    link = get_link(propose_port_name(interface))
    if link and (alias := parse_pod_alias(link.alias)) and f"{alias.container}/{alias.interface}" == interface:
        return link.name
    port = list_ports().get(interface)
    return port.name if port else ""


def list_pod_networks(bridge: str) -> tuple[Network, ...]:
    """Return the networks in which the node is its pods' gateway. Blocks. Raises OSError.

    Unlike the flags of weave-npc, they include a range that only the router was given, or has derived.
    """
    link = get_link(bridge)
    networks = {ip_interface(cidr).network for cidr in (list_addresses(link.index) if link else ())}
    return tuple(sorted((network for network in networks if network.num_addresses > 1), key=str))


def is_port_id(interface: str) -> bool:
    """Whether a request's name for an interface is one that `list_ports` can return."""
    return "/" in interface or interface.startswith(_WEAVE_NET_PREFIX)


def list_port_ids(interface: str) -> tuple[str, ...]:
    """The IDs that the port of a request's interface can have."""
    container, _, name = interface.partition("/")
    return (interface, derive_weave_net_port_name(container)) if name == FIRST_INTERFACE else (interface,)
