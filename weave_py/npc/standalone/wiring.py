"""Recognises how another CNI plugin has connected the pods of this node.

Both tested plugins name a pod's port `veth` and eight hexadecimal digits. `bridge`, which Flannel calls, puts the first
host address of the node's podCIDR on the bridge. `ptp` puts it on each port, and adds a host route to the pod.
"""

import contextlib
import re
import socket
from collections.abc import Collection, Iterable, Iterator, Sequence
from ipaddress import ip_address
from itertools import islice
from typing import NamedTuple

from linux.netlink.peer_addresses import MAX_ADDRESSES
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.netlink.rtnetlink.address import RT_SCOPE_LINK, AddressEntry
from linux.nft.readback import list_chains, list_tables
from linux.nft.ruleset import Family
from weave_py.npc.model.ranges import Network
from weave_py.npc.standalone.owners import Sandbox

PORT_PREFIX = "veth"
# Stands for the bridge's name in the rules if there is no bridge.
ROUTED = f"{PORT_PREFIX}*"
_PORT_NAME = re.compile(f"{PORT_PREFIX}[0-9a-f]{{8}}")
_DISCARD_PORT = 9
_CILIUM_DEVICE = "cilium_host"
_OTHER_TABLES = ("kube-network-policies", "kindnet-network-policies")
_OTHER_CHAINS = ("KUBE-ROUTER-FORWARD", "cali-FORWARD")


class Wiring(NamedTuple):
    """`bridge` is the name of the pods' bridge, or ROUTED; empty while nothing shows the plugin.

    `other_ports` have the prefix of pods' ports, but are not wired like them. `faults` are the untested features.
    `tunnel_versions` are the IP versions in which a tunnel has the podCIDR's lowest address, as those of Flannel do.
    """

    bridge: str = ""
    sandboxes: tuple[Sandbox, ...] = ()
    other_ports: frozenset[str] = frozenset()
    tunnel_versions: frozenset[int] = frozenset()
    vxlan_ports: frozenset[int] = frozenset()
    faults: tuple[str, ...] = ()
    # All ports that are named like those of pods, without addresses. They may be recognised later.
    candidates: tuple[Sandbox, ...] = ()


def read_wiring(networks: Sequence[Network], owned: Collection[Sandbox], expected: Iterable[bytes]) -> Wiring:
    """`networks` are the node's podCIDRs. Takes milliseconds. Raises OSError.

    The `owned` sandboxes keep their addresses, whatever a pod with CAP_NET_ADMIN has configured since.
    `expected` are the addresses in the pods' statuses.
    """
    with Rtnetlink() as host:
        links = {link.index: link for link in host.list_links()}
        entries = [one for one in host.dump_addresses(0, None) if one.scope < RT_SCOPE_LINK and one.ifindex in links]
        first, lowest = ({network[offset].packed for network in networks} for offset in (1, 0))
        gateways = {one.ifindex for one in entries if one.packed in first}
        tunnels = [one for one in entries if one.packed in lowest]
        ports = [link for link in links.values() if _is_pod_port(link, links, gateways)]
        # A bridge that is being repaired has no address or no ports for a moment.
        kept = [one for one in owned if one.ifindex in links and links[one.ifindex].name == one.port]
        kept_ports = {one.port for one in kept}
        sandboxes = (*kept, *_read_sandboxes(host, [link for link in ports if link.name not in kept_ports], networks))
        unseen = set(expected).difference(*(one.addresses for one in sandboxes))
        sought = sorted(one for one in unseen if is_pod_address(one, networks))
        sandboxes = tuple(_find_nested_addresses(host, sandboxes, links, sought))
    bridges = {links[link.master].name if link.master else ROUTED for link in ports}
    faults = list(_list_faults(links, ports, entries, networks))
    untested = {link.name for link in (links[one.ifindex] for one in tunnels) if link.kind != "vxlan"}
    faults += (f"the tunnel {name} is not VXLAN, and only vxlan and host-gw are tested" for name in sorted(untested))
    if len(bridges) > 1:
        faults.append(f"pods are connected in several ways ({', '.join(sorted(bridges))})")
    named_alike = frozenset(link.name for link in links.values() if link.name.startswith(PORT_PREFIX))
    return Wiring(
        min(bridges, default=""),
        sandboxes,
        named_alike.difference(one.port for one in sandboxes),
        frozenset(one.cidr.version for one in tunnels),
        frozenset(filter(None, (link.vxlan_port for link in links.values()))),
        tuple(faults),
        tuple(Sandbox(link.index, link.name, ()) for link in links.values() if is_pod_port_name(link.name)),
    )


def _is_pod_port(link: Link, links: dict[int, Link], gateways: Collection[int]) -> bool:
    if link.kind != "veth" or link.peer_nsid is None or not is_pod_port_name(link.name):
        return False
    return link.master in gateways and links[link.master].kind == "bridge" if link.master else link.index in gateways


def _read_sandboxes(host: Rtnetlink, ports: Sequence[Link], networks: Sequence[Network]) -> Iterator[Sandbox]:
    found: dict[int | None, list[bytes]] = {link.index: [] for link in ports}
    if not all(link.master for link in ports):
        for entry in (*host.list_routes(), *host.list_routes(socket.AF_INET6)):
            if entry.index in found and entry.route.destination.num_addresses == 1:
                found[entry.index].append(entry.route.destination[0].packed)
    for link in ports:
        if link.master and link.peer:
            # The sandbox may have ended meanwhile. Without an address it stays closed.
            with contextlib.suppress(OSError):
                in_pod = islice(host.dump_addresses(link.peer, link.peer_nsid), MAX_ADDRESSES)
                found[link.index] = [entry.packed for entry in in_pod]
        yield Sandbox(link.index, link.name, tuple(one for one in found[link.index] if is_pod_address(one, networks)))


def _find_nested_addresses(
    host: Rtnetlink, sandboxes: Sequence[Sandbox], links: dict[int, Link], sought: Sequence[bytes]
) -> Iterator[Sandbox]:
    """gVisor and KubeVirt take the addresses off the pod's interface, so only the replies to ARP and ND show them."""
    found: dict[int | None, list[bytes]] = {}
    for bridge in filter(None, {links[one.ifindex].master for one in sandboxes if not one.addresses}):
        for address in sought:
            with contextlib.suppress(OSError):
                if (mac := host.find_neighbour_mac(bridge, address)) and (port := host.find_fdb_port(bridge, mac)):
                    found.setdefault(port, []).append(address)
                else:
                    _solicit_neighbour(address)
    return (one._replace(addresses=one.addresses or tuple(found.get(one.ifindex, ()))) for one in sandboxes)


def _solicit_neighbour(address: bytes) -> None:
    """An empty datagram makes the kernel resolve the address, for a later survey."""
    with socket.socket(socket.AF_INET if len(address) == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as sender:
        sender.sendto(b"", socket.MSG_DONTWAIT, (str(ip_address(address)), _DISCARD_PORT))


def is_pod_port_name(name: str) -> bool:
    return bool(_PORT_NAME.fullmatch(name))


def is_pod_address(address: bytes, networks: Iterable[Network]) -> bool:
    ip = ip_address(address)
    return any(ip in network and ip not in (network[0], network[1]) for network in networks)


def _list_faults(
    links: dict[int, Link], ports: Sequence[Link], entries: Iterable[AddressEntry], networks: Sequence[Network]
) -> Iterator[str]:
    gateways, pod_ports = {link.master or link.index for link in ports}, {link.index for link in ports}
    for link in links.values():
        if link.name == _CILIUM_DEVICE:
            yield f"the node has Cilium's device {link.name}, and Cilium can bypass netfilter"
        if link.master and link.master in gateways and link.index not in pod_ports:
            yield f"the bridge {links[link.master].name} has the port {link.name}, which is not that of a pod"
    for cidr in sorted({one.cidr for one in entries if one.ifindex in gateways}, key=str):
        if not any(cidr.ip in network for network in networks):
            yield f"the pods' gateway has the address {cidr}, which is outside the Node's podCIDRs"


def list_other_controllers() -> list[str]:
    """Name the tables and chains of other policy controllers. Raises NftError."""
    tables = [f"table inet {name}" for name in list_tables() if name in _OTHER_TABLES]
    chains = {name for family in (Family.IP, Family.IP6) for name in list_chains("filter", family)}
    return tables + [f"chain {name}" for name in _OTHER_CHAINS if name in chains]
