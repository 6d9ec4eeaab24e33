"""What the gateway's components are made from."""

import logging
from collections.abc import Callable, Mapping, Sequence
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from mesh.base.names import PeerName
from mesh.tcp import MeshService
from weave_py.clusters.fields import Network
from weave_py.kube.client import KubeClient
from weave_py.kube.resource import Object


class OwnPod(NamedTuple):
    """This replica. `ranges` are the networks of its addresses, which are those of all pods; IPv4 comes first."""

    name: str
    node: str
    addresses: tuple[IPv4Address | IPv6Address, ...]
    ranges: tuple[Network, ...]
    mtu: int


class MeshIdentity(NamedTuple):
    """The cluster as a peer of the gateways' mesh. Both replicas use it, and `name` is also their MAC address."""

    name: PeerName
    nickname: str
    passwords: tuple[bytes, ...]


class ReplicaContext(NamedTuple):
    """For the components that run in both replicas."""

    client: KubeClient
    namespace: str
    log: logging.Logger
    pod: OwnPod


class GatewayContext(NamedTuple):
    """For the components of the active gateway. `secret` is the cluster's Secret as it was at the takeover.

    `set_aliases` takes this cluster's aliases, and those of the other members by their peer names.
    """

    client: KubeClient
    namespace: str
    log: logging.Logger
    pod: OwnPod
    secret: Object
    service: MeshService
    set_aliases: Callable[[Sequence[Network], Mapping[PeerName, Sequence[Network]]], None]
