"""Chooses the host's addresses that peers are offered, and the discovered addresses that the router may send to."""

import contextlib
from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address

from linux.netlink.links import interface_name
from linux.netlink.rtnetlink import Rtnetlink
from mesh.base.underlay import Underlay, is_private, is_public
from mesh.fwmark import get_mark

_EXCLUDED = "--exclude-underlay excludes it"


class HostUnderlay(Underlay):
    """The networks of this host. `bound` is the address of `--host`, and `excluded` has networks and interfaces.

    `find_objection` only looks up routes, which the kernel answers without a lock.
    """

    def __init__(self, bridge: str, bound: str, excluded: Sequence[IPv4Network | IPv6Network | str]) -> None:
        self._bridge = bridge
        self._bound = "" if bound and ip_address(bound).is_unspecified else bound
        self._networks = [each for each in excluded if not isinstance(each, str)]
        self._interfaces = {each for each in excluded if isinstance(each, str)}
        self._usable: list[str] = []
        # The interfaces that have addresses, whether they are up or not.
        self.addressed: set[int] = set()

    def _is_in_excluded_network(self, host: str) -> bool:
        return any(ip_address(host) in network for network in self._networks)

    def read_addresses(self) -> bool:
        """Read the addresses from which `select_addresses` chooses, and return whether they have changed. Blocks."""
        previous = self._usable
        with contextlib.suppress(OSError):
            self._usable = [host for host in self._list_addresses() if not self._is_in_excluded_network(host)]
        return self._usable != previous

    def select_addresses(self, in_use: Sequence[str]) -> Sequence[str]:
        # Few are offered, and IPv6 interfaces have several. Each family's best one comes before any other.
        ranked = sorted(self._usable, key=lambda host: (host not in in_use, not is_public(host)))
        firsts = {ip_address(host).version: host for host in reversed(ranked)}.values()
        return sorted(ranked, key=lambda host: host not in in_use and host not in firsts)

    def _list_addresses(self) -> list[str]:
        with Rtnetlink() as kernel:
            addresses = kernel.list_global_addresses()
            self.addressed = {index for index, _ in addresses}
            links = filter(None, map(kernel.get_link_by_index, self.addressed))
            ignored = self._bridge, *self._interfaces
            kinds = {link.index: link.kind for link in links if link.up and link.name not in ignored}
        usable = [(index, host) for index, host in addresses if index in kinds and self._bound in ("", str(host))]
        # A host has a bridge for each network of containers, and seldom one that leads to a peer.
        return [str(host) for _, host in sorted(usable, key=lambda row: kinds[row[0]] == "bridge")]

    def find_objection(self, host: str) -> str:
        if self._is_in_excluded_network(host):
            return _EXCLUDED
        # Without a route, the attempt itself fails with the kernel's reason.
        with contextlib.suppress(OSError), Rtnetlink() as kernel:
            address = ip_address(host)
            route = kernel.resolve_route(address, mark=get_mark())
            if route is None:
                return ""
            interface = interface_name(route.ifindex)
            if interface == self._bridge:
                return "its route leads through the overlay"
            if interface in self._interfaces:
                return _EXCLUDED
            # Providers take such packets for a scan of their own networks.
            source = self._bound or (str(ip_address(route.source)) if route.source else "")
            leaves_site = is_private(host) and source and is_public(source)
            if leaves_site and kernel.has_only_default_route(address, mark=get_mark()):
                return "it is private, and only a public default route leads there"
        return ""
