"""The network of a gateway pod: reads its addresses, and writes its packet rules and its routes into the mesh."""

import logging
import socket
from collections.abc import Iterable, Sequence
from ipaddress import ip_interface, ip_network

from linux import sysctl
from linux.errors import HostError, as_host_error
from linux.netlink.rtnetlink import Route, Rtnetlink
from linux.nft import readback
from linux.nft.own_tables import GATEWAY
from linux.nft.wire import NftError, NftSession
from mesh.base.names import PeerName, peer_name_to_bytes
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.gateway import rules
from weave_py.kubernetes.clusters.gateway.context import OwnPod
from weave_py.kubernetes.clusters.member import MemberView
from weave_py.kubernetes.clusters.problems import GATEWAY_RULES_UNWRITTEN
from weave_py.router.bridge.tap import TAP_NAME
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.metrics import MetricFamily, counter
from weave_py.shared.runtime.problems import Problem

_POD_INTERFACE = "eth0"
_FORWARDING = {4: "ipv4/ip_forward", 6: "ipv6/conf/all/forwarding"}


def read_pod(name: str, node: str) -> OwnPod:
    """Describe the pod in which this process runs. Raises HostError."""
    with as_host_error("unable to read the pod's addresses"), Rtnetlink() as host:
        link = host.get_link(_POD_INTERFACE)
        cidrs = [] if link is None else host.list_addresses(link.index)
    if link is None or not cidrs:
        raise HostError(f"{_POD_INTERFACE} has no address: the gateway must run on the pod network")
    by_version = {address.version: address for address in map(ip_interface, reversed(cidrs))}
    addresses = [by_version[version] for version in sorted(by_version)]
    return OwnPod(name, node, tuple(a.ip for a in addresses), tuple(a.network for a in addresses), link.mtu)


def require_forwarding(pod: OwnPod) -> None:
    """Raises HostError unless the pod forwards packets. Only the CNI plugin can turn that on."""
    for address in pod.addresses:
        if sysctl.read(_FORWARDING[address.version]) != "1":
            raise HostError(
                f"IPv{address.version} forwarding is off in this pod: "
                f"upgrade the DaemonSet weave-net on the node {pod.node}, and then delete the pod"
            )


class PodNetwork(Component):
    """The rules and routes. The rules outlive the process, and the routes end with its TAP device."""

    def __init__(self, pod: OwnPod, log: logging.Logger) -> None:
        self._pod = pod
        self._translations: tuple[rules.Translation, ...] = ()
        self._routes: list[Route] = []
        self._problem = Problem(GATEWAY_RULES_UNWRITTEN, log)

    async def load(self) -> None:
        self._write_rules(())

    def set_members(self, view: MemberView) -> None:
        """Translate to our aliases, and exchange packets with the other members' aliases. Raises HostError."""
        translations = rules.plan_translations(self._pod, view)
        if translations == self._translations and not self._problem.is_set:
            return
        try:
            self._write_rules(translations)
            self._write_routes([member for each in translations for member in each.others.items()])
        except HostError as error:
            self._problem.set(error=error)
            raise
        self._translations = translations
        self._problem.clear()

    def _write_rules(self, translations: Sequence[rules.Translation]) -> None:
        try:
            GATEWAY.ensure(rules.describe_table(self._pod, translations))
        except (NftError, OSError) as error:
            raise HostError(f"unable to write the packet rules: {error}") from error

    def _write_routes(self, members: Sequence[tuple[PeerName, Network]]) -> None:
        """Write the routes to the aliases.

        Each alias is routed through its own first address, a permanent neighbour, so the mesh needs no ARP or ND.
        """
        with as_host_error("unable to route the other clusters' aliases"), Rtnetlink() as host:
            index, routes = socket.if_nametoindex(TAP_NAME), []
            for peer, alias in members:
                host.set_permanent_neighbour(index, alias.network_address, peer_name_to_bytes(peer))
                routes += [Route(ip_network(alias.network_address)), Route(alias, alias.network_address)]
            for route in reversed(self._routes):
                if route not in routes:
                    host.delete_route(index, route)
            self._routes = routes
            for route in routes:
                host.add_route(index, route)

    def metrics(self) -> Iterable[MetricFamily]:
        with NftSession() as session:
            drops = {reason: packets for reason, (packets, _) in readback.read_counters(session, rules.TABLE).items()}
        yield counter("weave_gateway_drops", "Packets that the gateway's rules dropped.", drops, "reason")
