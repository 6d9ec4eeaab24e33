"""Reads the networks that a cluster states: `podSubnet` and `serviceSubnet` in kubeadm's ClusterConfiguration.

Kubernetes itself has no field for the first. Source: kubeadm Configuration (v1beta4). The range that the mesh really
uses is in the annotations of the ConfigMap `weave-net`.
"""

import re
from http import HTTPStatus
from ipaddress import IPv4Network, IPv6Network, ip_network
from urllib.parse import urlsplit

from weave_py.shared.kube_api import DEFAULT_RANGE
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import ApiConfigError, ApiError, KubeError
from weave_py.shared.kube_api.resource import CONFIG_MAPS, Object

PodSubnets = tuple[IPv4Network | IPv6Network, ...]

PEERS_ANNOTATION = "kube-peers.weave.works/peers"
# The range of the ring, and the one that the first router chose before there was a ring.
RANGE_ANNOTATION, CHOSEN_RANGE_ANNOTATION = "weave-py/range", "weave-py/chosen-range"

_NAME, _NAMESPACE = "kubeadm-config", "kube-system"
_API_PORT = 6443
_REMEDY = "set IPALLOC_RANGE to a network such as 10.32.0.0/12"
_COMMENT = re.compile(r"(?:^|\s)#.*")
_CIDR = r"[^\s,\"'{}]+"
# In YAML's block style and in its flow style, which includes JSON.
_BEFORE_KEY, _VALUE = r"""(?:^|[\s{,])["']?""", rf"""["']?[ \t]*:[ \t]*["']?({_CIDR}(?:,[ \t]*{_CIDR}/\d+)*)"""


def parse_pod_subnets(text: str) -> PodSubnets:
    """Parse comma-separated networks, at most one of each family. Raises ConfigError."""
    try:
        subnets = tuple(ip_network(cidr.strip(), strict=False) for cidr in text.split(","))
    except ValueError:
        subnets = ()
    if not subnets or len({subnet.version for subnet in subnets}) < len(subnets):
        raise ApiConfigError(f"the cluster's podSubnet {text!r} is not one network for each family: {_REMEDY}")
    return subnets


def find_pod_subnets(configuration: str) -> PodSubnets:
    """The networks in the text of a ClusterConfiguration, the primary family first. Raises ConfigError."""
    if not (networks := _find_networks("podSubnet", configuration)):
        raise ApiConfigError(f"the cluster does not state its pod network: {_NAME} has no podSubnet; {_REMEDY}")
    return parse_pod_subnets(networks)


def _find_networks(key: str, configuration: str) -> str:
    match = re.search(_BEFORE_KEY + key + _VALUE, _COMMENT.sub("", "\n".join(configuration.splitlines())))
    return match[1] if match else ""


async def read_service_subnets(client: KubeClient) -> PodSubnets:
    """Ask the cluster for its Service range; empty if that is unknown. Raises KubeError if a retry may succeed."""
    try:
        config_map = await client.get(CONFIG_MAPS, _NAME, _NAMESPACE)
        return parse_pod_subnets(_find_networks("serviceSubnet", _read_configuration(config_map)))
    except ApiConfigError:
        return ()
    except ApiError as error:
        if error.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
            raise
        return ()


async def read_control_plane_endpoint(client: KubeClient) -> tuple[str, int] | None:
    """Ask the cluster for the host and port that its nodes dial. Raises KubeError if a retry may succeed."""
    try:
        config_map = await client.get(CONFIG_MAPS, _NAME, _NAMESPACE)
        endpoint = urlsplit("//" + _find_networks("controlPlaneEndpoint", _read_configuration(config_map)))
        return (endpoint.hostname, endpoint.port or _API_PORT) if endpoint.hostname else None
    except ApiError as error:
        if error.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
            raise
        return None
    except ValueError:
        return None


async def read_pod_subnets(client: KubeClient) -> PodSubnets:
    """Query the cluster. Raises ConfigError if it has no answer, and KubeError if another attempt may succeed."""
    try:
        config_map = await client.get(CONFIG_MAPS, _NAME, _NAMESPACE)
    except ApiError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            text = f"the cluster does not state its pod network: there is no ConfigMap {_NAMESPACE}/{_NAME}; {_REMEDY}"
            raise ApiConfigError(text) from None
        if error.status == HTTPStatus.FORBIDDEN:
            text = f"the ConfigMap {_NAMESPACE}/{_NAME} may not be read: allow get in the Role, or {_REMEDY}"
            raise ApiConfigError(text) from None
        raise
    return find_pod_subnets(_read_configuration(config_map))


def _read_configuration(config_map: Object) -> str:
    return str((config_map.get("data") or {}).get("ClusterConfiguration", ""))


def find_mesh_range(config_map: Object) -> IPv4Network | None:
    """The range according to the ConfigMap `weave-net`; None for a new installation. Raises ApiConfigError."""
    annotations = config_map["metadata"].get("annotations") or {}
    for name in (RANGE_ANNOTATION, CHOSEN_RANGE_ANNOTATION):
        if text := annotations.get(name):
            try:
                return IPv4Network(text)
            except ValueError:
                where = f"the annotation {name} of the ConfigMap weave-net"
                raise ApiConfigError(f"{where} is {text[:80]!r}: set it to the pods' IPv4 range") from None
    # A router records the range before it lists its peer, unless it is Weave Net's.
    return IPv4Network(DEFAULT_RANGE) if annotations.get(PEERS_ANNOTATION) else None


async def read_mesh_range(client: KubeClient) -> IPv4Network:
    """Ask the cluster for the routers' range. Raises KubeError, also while they have none."""
    try:
        config_map = await client.get(CONFIG_MAPS, "weave-net", _NAMESPACE)
    except ApiError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        remedy = "if it was deleted, set ipam.range or IPALLOC_RANGE to the range in 'kubectl weave status'"
        raise KubeError(f"there is no ConfigMap {_NAMESPACE}/weave-net; {remedy}") from None
    if (found := find_mesh_range(config_map)) is None:
        raise KubeError("no router has chosen one yet; read the log of the container weave")
    return found
