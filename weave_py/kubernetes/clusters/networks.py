"""Reads from Kubernetes objects where a cluster can be reached, and which networks no alias may overlap."""

from collections import Counter
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address, ip_network

from mesh.base.names import address_text
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.records import MAX_NETWORKS
from weave_py.kubernetes.clusters.token import MAX_ADDRESSES, parse_address
from weave_py.kubernetes.node.peers import condition_of
from weave_py.shared.kube_api.resource import Object

# Every node's port leads to the gateway, and all addresses are dialled at once, so a few are enough.
_PUBLISHED_NODES, _PUBLISHED_ADDRESSES = 3, 5
# By IP version: the assumed prefix lengths of a network of nodes, and of the Service range.
_NODE_BITS, _SERVICE_BITS = {4: 24, 6: 64}, {4: 16, 6: 108}
_KUBEADM_SERVICES = IPv4Network("10.96.0.0/12")


def list_serving_nodes(service: Object, slices: Iterable[Object]) -> set[str]:
    """The only nodes whose port answers, now or after a failover; empty if all do. `slices` have the gateways' pods."""
    if service["spec"].get("externalTrafficPolicy") != "Local":
        return set()
    return {endpoint.get("nodeName", "") for part in slices for endpoint in part.get("endpoints") or ()}


def choose_addresses(service: Object, nodes: Iterable[Object]) -> tuple[str, ...]:
    """Where other clusters reach the gateways' Service: at its load balancer, or at some of these nodes."""
    port = service["spec"]["ports"][0]
    if service["spec"]["type"] == "NodePort":
        return choose_node_addresses(nodes, port["nodePort"])
    ingress = service.get("status", {}).get("loadBalancer", {}).get("ingress") or []
    hosts = [host for entry in ingress if (host := entry.get("ip") or entry.get("hostname"))]
    return tuple(parse_address(host, port["port"]) for host in hosts[:MAX_ADDRESSES])


def choose_node_addresses(nodes: Iterable[Object], port: int) -> tuple[str, ...]:
    """`HOST:PORT` of a few nodes, ready ones first: the best address of each, and the first node's other ones."""
    ranked = sorted(nodes, key=lambda node: (not _is_ready(node), node["metadata"]["name"]))
    by_node = list(filter(None, map(_list_addresses, ranked)))[:_PUBLISHED_NODES]
    addresses = [own[0] for own in by_node] + [address for own in by_node[:1] for address in own[1:]]
    return tuple(address_text((str(address), port)) for address in dict.fromkeys(addresses))[:_PUBLISHED_ADDRESSES]


def list_other_networks(
    nodes: Iterable[Object], service_cidrs: Sequence[Object], api_service: Object | None
) -> tuple[Network, ...]:
    """The networks of Services and nodes. Without ServiceCIDRs, the address of `api_service` suggests the range."""
    networks = {ip_network(cidr, strict=False) for item in service_cidrs for cidr in item["spec"]["cidrs"]}
    if not networks and api_service is not None:
        address = ip_address(api_service["spec"]["clusterIP"])
        guessed = ip_network((address, _SERVICE_BITS[address.version]), strict=False)
        networks.add(_KUBEADM_SERVICES if address in _KUBEADM_SERVICES else guessed)
    for address in (address for node in nodes for address in _list_addresses(node)):
        networks.add(ip_network((address, _NODE_BITS[address.version]), strict=False))
    while len(networks) > MAX_NETWORKS:
        # The nodes' networks have the most common size.
        size = Counter((network.version, network.prefixlen) for network in networks).most_common(1)[0][0]
        networks = {net.supernet() if (net.version, net.prefixlen) == size else net for net in networks}
    return tuple(sorted(networks, key=lambda network: (network.version, network.network_address, network.prefixlen)))


def _is_ready(node: Object) -> bool:
    return (condition_of(node, "Ready") or {}).get("status") == "True"


def _list_addresses(node: Object) -> list[IPv4Address | IPv6Address]:
    entries = node.get("status", {}).get("addresses") or []
    return [
        ip_address(entry["address"])
        for kind in ("ExternalIP", "InternalIP")
        for entry in entries
        if entry["type"] == kind
    ]
