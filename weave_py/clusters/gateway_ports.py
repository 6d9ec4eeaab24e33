"""What a node does for the gateway pods that run on it. The functions block, and raise OSError or HostError."""

import contextlib
import socket
from collections.abc import Collection
from ipaddress import ip_address, ip_interface

from fastdp import anti_spoofing
from linux.netlink.conntrack import Conntrack
from weave_py.bridge.device import Prefix
from weave_py.bridge.ports.discovery import scan_bridge
from weave_py.bridge.ports.pod_port import parse_pod_name
from weave_py.cni.pod import list_pod_ports
from weave_py.ipam.inet6 import Families


class GatewayPorts:
    """Exempts the gateways' ports on a bridge from anti-spoofing, for the other clusters' aliases only."""

    def __init__(self, bridge: str) -> None:
        self._bridge = bridge
        # The indexes of the exempt ports; None while they may include any that a previous router chose.
        self._exempt: set[int] | None = None

    def permit_aliases(self, pods: Collection[str], aliases: Collection[Prefix]) -> None:
        """Let these pods, given as NAMESPACE/NAME, and no others send from the aliases."""
        if not pods and self._exempt == set():
            return
        previous, self._exempt, exempt = self._exempt, None, set()
        for port, _ in list_pod_ports(self._bridge):
            if parse_pod_name(port.altnames) in pods:
                exempt.add(port.index)
                _permit_sources(port.index, aliases)
            elif previous is None or port.index in previous:
                _permit_sources(port.index, ())
        self._exempt = exempt


def _permit_sources(port: int, sources: Collection[Prefix]) -> None:
    if (port_filter := anti_spoofing.find_filter(port)) is not None:
        with contextlib.closing(port_filter):
            port_filter.permit(anti_spoofing.SourceOrigin.CLUSTER_GATEWAY, sources)


def delete_transit_entries(bridge: str, aliases: Collection[Prefix], families: Families) -> None:
    """Delete the conntrack entries of TCP connections between other clusters and pods on other nodes.

    They remain from the last time that this node had the active gateway. The connections have moved on since, so
    conntrack would find their segments invalid, and kube-proxy would drop them. Without an entry they are picked up.
    """
    cidrs = (ip_interface(cidr) for container in scan_bridge(bridge) for cidr in container.cidrs)
    local = {address.ip.packed for cidr in cidrs for address in families.interfaces(cidr)}
    with Conntrack() as conntrack:
        for entry in conntrack.list_entries():
            original, reply = entry.original, entry.reply
            ends = (original.source, original.destination)
            if (
                original.protocol == socket.IPPROTO_TCP
                and ends == (reply.destination, reply.source)
                and local.isdisjoint(ends)
                and any(ip_address(end) in alias for end in ends for alias in aliases)
            ):
                conntrack.delete_entry(entry)
