"""Finds the networks whose DNS queries this host answers: its own, and those of containers on any of its bridges.

The mesh's other hosts and a cluster's machines are served, too: nodes send the queries of their pods, which they
masquerade. A bridge that also has a network card, for example, is connected to other machines and is not served, unless
it is the overlay's. `--dns-clients` adds networks.
"""

import contextlib
from collections.abc import Iterable, Sequence
from functools import lru_cache
from ipaddress import ip_address, ip_interface, ip_network

from dns.clients import HostNetworks, Network
from linux.netlink.rtnetlink import Link, Rtnetlink
from mesh.base.names import host_of
from mesh.topology.peers import Topology
from weave_py.router.bridge.firewall.isolated_subnets import list_subnets
from weave_py.shared.ipam.ranges import Subnet

# The kinds of bridge ports that lead to containers and virtual machines.
_INNER_PORTS = ("veth", "tun", "dummy")


def list_mesh_hosts(topology: Topology) -> frozenset[Network]:
    """Return the addresses at which the mesh's hosts are connected. Peers supply them, so they may be any text."""
    return _read_mesh_hosts(topology, topology.digest)


@lru_cache(maxsize=1)
def _read_mesh_hosts(topology: Topology, digest: int) -> frozenset[Network]:
    """Read the addresses of the mesh's hosts.

    The result is cached while the topology has this `digest`, since a mesh has up to N² links.
    """
    networks = set()
    for host in {host_of(link.address) for entry in topology.entries() for link in entry.links.values()}:
        with contextlib.suppress(ValueError):
            networks.add(ip_network(ip_address(host.partition("%")[0])))
    return frozenset(networks)


def scan_client_networks(bridge: str, universe: Subnet | None, hosts: Iterable[Network] = ()) -> HostNetworks:
    """Return this host's addresses and its clients' networks, including the overlay's range and the mesh's `hosts`."""
    with Rtnetlink() as host:
        own = frozenset(ip_interface(text).packed for text in host.list_addresses())
        bridges = list_inner_bridges(tuple(host.list_links()), bridge)
        inner = [ip_interface(text) for index in bridges for text in host.list_addresses(index)]
    networks: list[Network] = [*hosts, *list_subnets(), *(address.network for address in inner)]
    if universe is not None:
        networks.append(ip_network(str(universe)))
    return HostNetworks(own, tuple(networks))


def list_inner_bridges(links: Sequence[Link], overlay: str) -> list[int]:
    """Return the indices of the bridges that have only containers, and of the overlay's."""
    outer = {link.master for link in links if link.kind not in _INNER_PORTS}
    return [link.index for link in links if link.kind == "bridge" and (link.name == overlay or link.index not in outer)]
