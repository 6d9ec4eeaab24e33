"""What the gateway's components are made from."""

import logging
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from weave_py.kubernetes.clusters.fields import Network
from weave_py.shared.kube_api.client import KubeClient


class OwnPod(NamedTuple):
    """This replica's pod."""

    name: str
    node: str
    addresses: tuple[IPv4Address | IPv6Address, ...]
    ranges: tuple[Network, ...]  # the cluster's pod networks, read from the pod's addresses; IPv4 comes first
    mtu: int


class ReplicaContext(NamedTuple):
    """What all components of a replica share."""

    client: KubeClient
    namespace: str
    log: logging.Logger
    pod: OwnPod
