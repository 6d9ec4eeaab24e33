"""Decides who owns an interface on the bridge, and what kind of holder a lease has.

Several parties attach containers: `weave attach`, Docker's plugin, and the CNI plugin, which podman uses too. Only the
owner of an interface removes it or what it depends on. The router attaches a container with WEAVE_CIDR on the user's
behalf, so that interface is the user's, as after `weave attach`. The evidence is the same for Weave Net's containers.
"""

from enum import Enum, auto
from ipaddress import IPv4Address, IPv6Address

from weave_py.shared.ipam.interfaces import EXPOSED as EXPOSED

# The prefix of the holders of Docker's endpoints.
ENDPOINT_HOLDER_PREFIX = "docker:"
_HOST_HOLDER_PREFIX = "weave:"
# The prefixes of the ports of `weave attach` and the CNI plugin, and of those of Docker's plugin.
PORT_PREFIX, DOCKER_PORT_PREFIX = "vethwepl", "vethwl"
# The container's end of a port of `weave attach`.
INTERFACE = "ethwe"
_SHORT_ID_DIGITS = 12
_HEX_DIGITS = set("0123456789abcdef")
_ID_DIGITS = 64


class Owner(Enum):
    """The party that has created an interface. `OTHER` is a program that has added a port by itself."""

    HOST = auto()
    ATTACH = auto()
    CNI = auto()
    DOCKER = auto()
    OTHER = auto()


class HolderKind(Enum):
    """What the identifier of a lease or DNS record stands for."""

    HOST = auto()  # this host, a reservation of a Docker network, or a record without a container
    ANONYMOUS = auto()  # the address itself: another program's, or an endpoint of Weave Net's plugin
    ENDPOINT = auto()  # an endpoint of Docker's plugin, which does not identify its container
    CONTAINER = auto()


def classify_port(port: str, interface: str = "", *, has_pod_alias: bool = False) -> Owner:
    """Return the owner of a port, whose peer in the container is `interface`. Weave Net's pods have no alias."""
    if has_pod_alias:
        return Owner.CNI
    if port.startswith(PORT_PREFIX):
        return Owner.ATTACH if interface == INTERFACE else Owner.CNI
    return Owner.DOCKER if port.startswith(DOCKER_PORT_PREFIX) else Owner.OTHER


def classify_holder(ident: str, address: IPv4Address | IPv6Address) -> HolderKind:
    """Return the kind of the identifier that holds an address."""
    if ident.startswith(_HOST_HOLDER_PREFIX):
        return HolderKind.HOST
    if ident.startswith(ENDPOINT_HOLDER_PREFIX):
        return HolderKind.ENDPOINT
    return HolderKind.ANONYMOUS if ident == str(address) else HolderKind.CONTAINER


def is_container_id(identifier: str) -> bool:
    return len(identifier) == _ID_DIGITS and set(identifier) <= _HEX_DIGITS


def shorten_id(identifier: str) -> str:
    """The short form of a container's ID. Other identifiers are shown in full."""
    return identifier[:_SHORT_ID_DIGITS] if is_container_id(identifier) else identifier
