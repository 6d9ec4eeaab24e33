"""The inputs and the output of the functions that build the rules of the table `inet weave`."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from typing import NamedTuple

from linux.nft import expressions as nf
from linux.nft.ruleset import ChainType, Description, Hook
from weave_py.router.bridge.firewall.underlay_bridges import UnderlayBridges


class PlannedRule(NamedTuple):
    """A rule of our table, with the comment that `nft list` shows."""

    comment: str
    expressions: tuple[nf.Expression, ...]


def select_chain(comment: str, match: nf.Expression, chain: str, rules: Iterable[PlannedRule]) -> Iterator[PlannedRule]:
    """Yield the jump to a regular chain, which exists only if it has rules."""
    if any(rules):
        yield PlannedRule(comment, (match, nf.jump(chain)))


def describe_chains(
    description: Description,
    chains: Mapping[str, Sequence[PlannedRule]],
    hooks: Mapping[str, tuple[Hook, int, ChainType]],
) -> None:
    """Add chains and their rules to a description. A chain without rules must not exist."""
    for name, rules in chains.items():
        if rules:
            hook, priority, kind = hooks.get(name, (None, 0, ChainType.FILTER))
            description.add_chain(name, hook, priority, kind=kind)
        else:
            description.absent_chains.add(name)
    for name, rules in chains.items():
        for rule in rules:
            description.add_rule(name, *rule.expressions, comment=rule.comment)


class DockerBridge(NamedTuple):
    """Docker's bridge, whose containers may not reach the overlay directly."""

    name: str
    address: str
    # The bridges of its other networks.
    networks: tuple[str, ...] = ()


class MeshRoutes(NamedTuple):
    """This host's part in the routes that the mesh distributes."""

    # The networks of which it is a gateway, and whether it is one of the Internet.
    offered: tuple[IPv4Network | IPv6Network, ...] = ()
    is_exit: bool = False
    # The networks within which it uses other gateways.
    used: tuple[IPv4Network | IPv6Network, ...] = ()
    # The networks in which an exit has addresses.
    lans: tuple[IPv4Network | IPv6Network, ...] = ()
    # On a gateway, the MTU of the bridge; otherwise 0.
    mtu: int = 0


class FirewallPlan(NamedTuple):
    """All inputs of the rules."""

    bridge: str
    control_port: int | None = None
    # The mesh's port for TCP and sleeve, followed by that for VXLAN. Both are closed to all bridges except the
    # `underlay`.
    mesh_port: int | None = None
    underlay: UnderlayBridges = UnderlayBridges()
    # The addresses of the bridge, and whether their traffic is masqueraded.
    exposed: Mapping[IPv4Interface, bool] | None = None
    # The DNS server's address on the bridge. Containers outside the exposed networks reach only DNS there.
    dns_only: IPv4Interface | None = None
    docker: DockerBridge | None = None
    expect_npc: bool = False
    no_masq_local: bool = False
    local: tuple[IPv4Network, ...] = ()  # with `no_masq_local`: the networks whose addresses are on this host
    vxlan_port: int | None = None  # the UDP port of the fast data path, or None
    tracking: bool = False  # whether conntrack is active, for any reason
    # The IPv6 counterparts of `exposed`, `dns_only` and `local`; `weave_py.router.bridge.host_addresses` derives them.
    exposed6: Mapping[IPv6Interface, bool] | None = None
    dns_only6: IPv6Interface | None = None
    local6: tuple[IPv6Network, ...] = ()
    # The networks that route to containers, so that packets to them keep their source address.
    no_masq_to: tuple[IPv4Network | IPv6Network, ...] = ()
    aliases: tuple[IPv4Network | IPv6Network, ...] = ()  # the address ranges of joined Kubernetes clusters
    # The networks from which this host routes into the overlay; None for all.
    route_from: tuple[IPv4Network | IPv6Network, ...] | None = None
    # The networks to which it routes for other hosts; None for all.
    route_to: tuple[IPv4Network | IPv6Network, ...] | None = None
    mesh_routes: MeshRoutes = MeshRoutes()
    # The addresses of the cluster's Nodes and API servers, which count like `route_from`; None while they are unknown.
    nodes: frozenset[IPv4Address | IPv6Address] | None = frozenset()
    # A node of Kubernetes also distrusts its underlay and `lo`, to which processes with CAP_NET_RAW can write.
    is_node: bool = False
    # The host is a node or has a password, so the IP sockets of processes with CAP_NET_RAW are checked too.
    distrusts_net_raw: bool = False
    dscp: int = 0  # of the tunnel's outer headers
    # Other programs' addresses on the bridge give this host a route into the overlay too.
    foreign: tuple[IPv4Interface | IPv6Interface, ...] = ()
    # The addresses that both the bridge and another interface have. Those in `allocated` never count as such, since a
    # DHCP server could otherwise open them.
    shared: frozenset[str] = frozenset()
    allocated: IPv4Network | None = None
    router_uid: int = 0
    # The addresses at which the DNS server answers on port 53 without binding it.
    dns_servers: tuple[str, ...] = ()
    # The subnets that are routed but not exposed; `isolated_subnets` has their filter.
    isolated: frozenset[IPv4Network | IPv6Network] = frozenset()
    # The mesh has jumbo frames although no flag asks for them; see `mss_rules`.
    clamps_mss: bool = False
    # Peers may send containers' packets over the underlay without a tunnel.
    routes_directly: bool = False

    @property
    def restricts_routing(self) -> bool:
        """Whether `route_from` has rules. They exist before the host can route, since any program may add a route."""
        return self.route_from is not None and self.nodes is not None

    @property
    def isolates_docker_networks(self) -> bool:
        """Whether the containers on Docker's other bridges have a route into the overlay."""
        return bool(self.docker and self.docker.networks and self.list_routed()) and not self.is_node

    @property
    def tracks_routed(self) -> bool:
        """Whether those rules pass replies. That starts conntrack, which a host without an address is spared."""
        return bool(self.tracking or self.exposed or self.exposed6 or self.foreign)

    def list_networks(self) -> tuple[IPv4Network, ...]:
        """Return the exposed networks, in order and without duplicates."""
        return tuple(dict.fromkeys(address.network for address in self.exposed or {}))

    def list_masqueraded(self) -> tuple[IPv4Network, ...]:
        """Return the exposed networks with NAT."""
        return tuple(dict.fromkeys(address.network for address, nat in (self.exposed or {}).items() if nat))

    def list_networks6(self, *, masqueraded: bool = False) -> tuple[IPv6Network, ...]:
        """Return the exposed IPv6 networks; with `masqueraded`, only those with NAT."""
        exposed = (self.exposed6 or {}).items()
        return tuple(dict.fromkeys(address.network for address, nat in exposed if nat or not masqueraded))

    def list_routed(self) -> list[str]:
        """Return the networks of both families that this host is the gateway of."""
        exposed = map(str, (*self.list_networks(), *self.list_networks6()))
        return list(dict.fromkeys((*exposed, *sorted(map(str, self.isolated)))))

    def match_gateway_destinations(self) -> Iterator[tuple[IPv4Network | IPv6Network, nf.Expression]]:
        """Yield each network in which gateways are used, with a match for its addresses outside the mesh."""
        unexposed = (each.network for each in (*(address for address, _ in self.iter_unexposed()), *self.foreign))
        mesh = dict.fromkeys(
            map(str, (*self.list_routed(), *unexposed, *filter(None, [self.allocated]), *self.aliases))
        )
        for network in self.mesh_routes.used:
            outside = (nf.ip_destination(net, negate=True) for net in mesh if (":" in net) == (network.version == 6))
            yield network, nf.ip_destination(str(network)) + b"".join(outside)

    def list_addresses6(self) -> tuple[IPv6Interface, ...]:
        """Return the host's IPv6 addresses, exposed or not."""
        return tuple(dict.fromkeys(filter(None, (*(self.exposed6 or {}), self.dns_only6))))

    def list_own_ips(self) -> list[str]:
        """Return all IP addresses of this host in the overlay."""
        addresses = (*(self.exposed or {}), self.dns_only, *self.list_addresses6(), *self.foreign)
        return list(dict.fromkeys(str(address.ip) for address in addresses if address))

    def iter_unexposed(self) -> Iterator[tuple[IPv4Interface | IPv6Interface, Sequence[IPv4Network | IPv6Network]]]:
        """Yield each DNS address whose network is not wholly exposed, with the routed networks of its family."""
        isolated = sorted(self.isolated, key=str)
        if self.dns_only and not any(map(self.dns_only.network.subnet_of, self.list_networks())):
            yield self.dns_only, (*self.list_networks(), *(net for net in isolated if net.version == 4))
        if self.dns_only6 and not any(map(self.dns_only6.network.subnet_of, self.list_networks6())):
            yield self.dns_only6, (*self.list_networks6(), *(net for net in isolated if net.version == 6))
