"""Reads what the choice of routes needs to know of this host: its own networks, and which targets it reaches."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from linux.errors import as_host_error
from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION
from linux.netlink.rtnetlink.route import REJECT_TYPES
from weave_py.hosts.routes.targets import MIN_PREFIX_BITS, Prefix
from weave_py.router.names.clients import list_inner_bridges


class HostView(NamedTuple):
    """The host's networks. An *inner* bridge has only containers or virtual machines, or is the mesh's."""

    # The destinations of its routes, other than parts of a default route, each with its interface.
    local: Mapping[Prefix, str] = {}
    # The interfaces of its default routes, by IP version.
    uplinks: Mapping[int, Collection[str]] = {}
    # The networks of its addresses on interfaces that lead to other machines.
    lans: tuple[Prefix, ...] = ()
    inner_bridges: Collection[str] = ()
    outer_bridges: tuple[str, ...] = ()
    with_carrier: Collection[str] = ()
    # The mesh's bridge; 0 unless it is up.
    bridge_index: int = 0
    bridge_mtu: int = 0

    def list_interfaces(self, prefix: Prefix) -> list[str]:
        """Return the interfaces by which routes other than the default one lead to other machines of a network."""
        return [name for net, name in self.local.items() if name not in self.inner_bridges and prefix.overlaps(net)]

    def explain_unreachable(self, prefix: Prefix, *, needs_own_route: bool = False) -> str:
        """Return why this host cannot forward to a network, or "".

        With `needs_own_route`, the default route does not count: it only takes over when the LAN's interface is down.
        """
        interfaces: Collection[str] = self.list_interfaces(prefix) if prefix.prefixlen else ()
        if not interfaces and not needs_own_route:
            interfaces = self.uplinks.get(prefix.version, ())
        if any(name in self.with_carrier for name in interfaces):
            return ""
        return f"the gateway's {min(interfaces)} has no carrier" if interfaces else "the gateway has no route to it"


def read_host_view(bridge: str) -> HostView:
    """Raises HostError."""
    with as_host_error("unable to read the host's routes"), Rtnetlink() as host:
        links = host.list_links()
        entries = [entry for family in FAMILY_BY_VERSION.values() for entry in host.list_routes(family)]
        addresses = list(host.dump_addresses(0, None))
    names: dict[int | None, str] = {link.index: link.name for link in links}
    routes = [
        (entry.route.destination, REJECT_TYPES.get(entry.kind) or names.get(entry.index or entry.first_hop_index, "?"))
        for entry in entries
    ]
    uplinks = {
        version: {name for net, name in routes if (net.version, net.prefixlen) == (version, 0) and name != bridge}
        for version in FAMILY_BY_VERSION
    }
    # In a container, an uplink is a veth too.
    inner = {names[index] for index in list_inner_bridges(links, bridge)}.difference(*uplinks.values())
    lans = (each.cidr.network for each in addresses if names.get(each.ifindex, "lo") not in (*inner, "lo"))
    return HostView(
        # The route with the lowest metric is listed first.
        {net: name for net, name in reversed(routes) if net.prefixlen >= MIN_PREFIX_BITS},
        uplinks,
        tuple(dict.fromkeys(lan for lan in lans if lan.prefixlen >= MIN_PREFIX_BITS)),
        inner,
        tuple(link.name for link in links if link.kind == "bridge" and link.name not in inner),
        {link.name for link in links if link.has_carrier},
        *next(((link.index, link.mtu) for link in links if link.name == bridge and link.up), (0, 0)),
    )
