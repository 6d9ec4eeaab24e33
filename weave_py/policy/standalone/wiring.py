"""Recognises how another CNI plugin has connected the pods of this node.

Both tested plugins name a pod's port `veth` and eight hexadecimal digits. `bridge`, which Flannel calls, puts the first
host address of the node's podCIDR on the bridge. `ptp` puts it on each port, and adds a host route to the pod.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from ipaddress import ip_address
from typing import NamedTuple

from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.netlink.rtnetlink.address import RT_SCOPE_LINK, AddressEntry
from linux.nft.ruleset import Family
from linux.nft.table import Table
from weave_py.policy.model.ranges import Network
from weave_py.policy.standalone.results import Attachment
from weave_py.shared.runtime.finding import abbreviate_names

PORT_PREFIX = "veth"
# This stands for the bridge's name in the rules if there is no bridge.
ROUTED = f"{PORT_PREFIX}*"
_PORT_NAME = re.compile(f"{PORT_PREFIX}[0-9a-f]{{8}}")
_TESTED_TUNNELS = ("vxlan", "wireguard", "ipip")
_CILIUM_DEVICE = "cilium_host"
_OTHER_TABLES = ("kube-network-policies", "kindnet-network-policies")
_OTHER_CHAINS = ("KUBE-ROUTER-FORWARD", "cali-FORWARD")


class Sandbox(NamedTuple):
    """A pod's network namespace: its port on the node, its addresses, and the pod's ID."""

    ifindex: int
    port: str
    addresses: tuple[bytes, ...]
    pod_id: str


class Wiring(NamedTuple):
    """How another plugin has connected this node's pods."""

    # The name of the pods' bridge, or ROUTED; empty while nothing shows the plugin.
    bridge: str = ""
    sandboxes: tuple[Sandbox, ...] = ()
    # These have the prefix of pods' ports, but lead to no known sandbox.
    other_ports: frozenset[str] = frozenset()
    # The IP versions in which a tunnel has the podCIDR's lowest address, as in Flannel.
    tunnel_versions: frozenset[int] = frozenset()
    vxlan_ports: frozenset[int] = frozenset()
    has_ipip: bool = False
    # The untested features.
    faults: tuple[str, ...] = ()
    # The `other_ports` that are wired like pods' ports, but have no attachment.
    unrecorded_ports: frozenset[str] = frozenset()
    # The IDs of the pods with an attachment of another kind.
    foreign_pods: frozenset[str] = frozenset()


def read_wiring(networks: Sequence[Network], attachments: Collection[Attachment], known: Iterable[Sandbox]) -> Wiring:
    """Inspect the node's interfaces. `networks` are the node's podCIDRs. Takes milliseconds. Raises OSError.

    The `known` sandboxes last as long as their ports, since a bridge that is being repaired has no address or no ports.
    """
    with Rtnetlink() as host:
        links = {link.index: link for link in host.list_links()}
        entries = [one for one in host.dump_addresses(0, None) if one.scope < RT_SCOPE_LINK and one.ifindex in links]
    first, lowest = ({network[offset].packed for network in networks} for offset in (1, 0))
    gateways = {one.ifindex for one in entries if one.packed in first}
    tunnels = [one for one in entries if one.packed in lowest]
    ports = [link for link in links.values() if _is_pod_port(link, links, gateways)]
    sandboxes = {one.port: one for one in known if one.ifindex in links and links[one.ifindex].name == one.port}
    new_ports = {link.name: link.index for link in ports if link.name not in sandboxes}
    sandboxes |= {one.port: one for one in _list_sandboxes(new_ports, attachments)}
    bridges = {links[link.master].name if link.master else ROUTED for link in ports}
    faults = list(_list_faults(links, ports, entries, networks))
    kinds = {links[one.ifindex].name: links[one.ifindex].kind for one in tunnels}
    untested = sorted(name for name, kind in kinds.items() if kind not in _TESTED_TUNNELS)
    faults += (f"the tunnel {name} is not VXLAN, WireGuard or IPIP, and only those are tested" for name in untested)
    held = (address for one in sandboxes.values() for address in one.addresses)
    if strays := sorted(str(ip_address(one)) for one in held if not _is_pod_address(one, networks)):
        faults.append(f"pods have addresses that the Node's podCIDRs do not provide ({abbreviate_names(strays)})")
    if len(bridges) > 1:
        faults.append(f"pods are connected in several ways ({', '.join(sorted(bridges))})")
    others = frozenset(link.name for link in links.values() if link.name.startswith(PORT_PREFIX)).difference(sandboxes)
    return Wiring(
        min(bridges, default=""),
        tuple(sandboxes.values()),
        others,
        frozenset(one.cidr.version for one in tunnels),
        frozenset(filter(None, (link.vxlan_port for link in links.values()))),
        "ipip" in kinds.values(),
        tuple(faults),
        others.intersection(new_ports),
        frozenset(one.pod_id for one in attachments if not any(map(is_pod_port_name, set(one.interfaces) - others))),
    )


def _is_pod_port(link: Link, links: dict[int, Link], gateways: Collection[int]) -> bool:
    if link.kind != "veth" or link.peer_nsid is None or not is_pod_port_name(link.name):
        return False
    return link.master in gateways and links[link.master].kind == "bridge" if link.master else link.index in gateways


def _list_sandboxes(ports: dict[str, int], attachments: Iterable[Attachment]) -> Iterator[Sandbox]:
    for attachment in attachments:
        for name in ports.keys() & attachment.interfaces:
            addresses = tuple(ip_address(text).packed for text in attachment.addresses)
            yield Sandbox(ports[name], name, addresses, attachment.pod_id)


def is_pod_port_name(name: str) -> bool:
    return bool(_PORT_NAME.fullmatch(name))


def _is_pod_address(address: bytes, networks: Iterable[Network]) -> bool:
    ip = ip_address(address)
    reserved = (0, 1, -1) if ip.version == 4 else (0, 1)
    return any(ip in network and all(ip != network[offset] for offset in reserved) for network in networks)


def _list_faults(
    links: dict[int, Link], ports: Sequence[Link], entries: Iterable[AddressEntry], networks: Sequence[Network]
) -> Iterator[str]:
    gateways, pod_ports = {link.master or link.index for link in ports}, {link.index for link in ports}
    for link in links.values():
        if link.name == _CILIUM_DEVICE:
            yield f"the node has Cilium's device {link.name}, and Cilium can bypass netfilter"
        if link.master and link.master in gateways and link.index not in pod_ports:
            yield f"the bridge {links[link.master].name} has the port {link.name}, which is not that of a pod"
    # A DHCP client without a lease may add a link-local address with global scope.
    cidrs = {one.cidr for one in entries if one.ifindex in gateways and not one.cidr.ip.is_link_local}
    for cidr in sorted(cidrs, key=str):
        if not any(cidr.ip in network and cidr.network.prefixlen >= network.prefixlen for network in networks):
            yield f"the pods' gateway has the address {cidr}, whose subnet is not within the Node's podCIDRs"


def list_other_controllers() -> list[str]:
    """Name the tables and chains of other policy controllers. Raises NftError."""
    tables = [f"table inet {name}" for name in _OTHER_TABLES if Table(name).exists()]
    filters = [Table("filter", family) for family in (Family.IP, Family.IP6)]
    return tables + [f"chain {name}" for name in _OTHER_CHAINS if any(table.has_chain(name) for table in filters)]
