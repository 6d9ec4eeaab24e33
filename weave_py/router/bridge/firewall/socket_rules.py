"""The rules of `inet weave` that keep the IP sockets of this host out of the tunnel, and from forging a source."""

from collections.abc import Iterator
from itertools import product

from linux.nft import expressions as nf
from linux.nft.features import has_input_at_postrouting
from mesh.base.config import ROUTER_PRIORITY
from weave_py.router.bridge.firewall import router_cgroup, tunnel_guard
from weave_py.router.bridge.firewall.plan import FirewallPlan, PlannedRule, select_chain

# The regular chains for UDP with the router's priority, and for that of other sockets.
AS_ROUTER, OTHER_SOCKETS = "as_router", "other_sockets"
# The regular chains after DNAT: for sockets' packets to the tunnel and into the bridge, and for our other devices.
ROUTED_SOCKETS, INTO_BRIDGE, INTO_DEVICES = "routed_sockets", "into_bridge", "into_devices"
# What the names of those devices have in common.
_COMMON_PREFIX = "v"
# The prefix of the TAP devices.
_DEVICE_PREFIX = "vethwe-"
# The prefix of containers' ports, also those of Docker's plugin.
_PORT_PREFIX = "vethw"
# The tag of a packet to a peer that belongs to another socket than the router's.
_FOREIGN_PRIORITY = 0x7E200000
ICMP_REDIRECT = 5
# The ICMP messages that change a pod's next hop, by IP version: redirects and neighbour discovery (RFC 4861).
_NEXT_HOP_MESSAGES = ((4, ICMP_REDIRECT), *((6, kind) for kind in range(133, 138)))
_REFUSE = nf.counter() + nf.drop()
_OF_SOCKET = nf.has_no_input() + nf.has_socket()


def build_regular_chains(plan: FirewallPlan, cgroups: tuple[int, ...]) -> dict[str, tuple[PlannedRule, ...]]:
    """Return the chains to which the other functions' rules jump. `cgroups` are the digests of the router's."""
    return {
        OTHER_SOCKETS: tuple(_tag_other_sockets(plan)),
        AS_ROUTER: tuple(_verify_priority(cgroups)),
        ROUTED_SOCKETS: tuple(_filter_routed_sockets(plan)),
        INTO_BRIDGE: tuple(_filter_into_bridge(plan)),
        INTO_DEVICES: tuple(_filter_into_devices(plan)),
    }


def select_datagrams(plan: FirewallPlan, *, knows_cgroup: bool) -> Iterator[PlannedRule]:
    """Yield the rules of the hook OUTPUT that have the datagrams of sockets checked."""
    if knows_cgroup:
        as_router = (nf.priority(ROUTER_PRIORITY), tunnel_guard.OF_SOCKET)
        yield PlannedRule("with the router's priority", (*as_router, nf.jump(AS_ROUTER)))
    if plan.mesh_port is not None:
        yield from _select_by_port(plan.mesh_port, tunnel_guard.OF_OTHER_SOCKET + nf.jump(OTHER_SOCKETS))


def _select_by_port(mesh_port: int, rest: nf.Expression) -> Iterator[PlannedRule]:
    """Select all that `tunnel_guard.match_tunnel` may match."""
    yield PlannedRule("sockets, to a port of the tunnel", (tunnel_guard.TO_TUNNEL_PORT, rest))
    yield PlannedRule(f"sockets, from port {mesh_port}", (nf.from_port(mesh_port), rest))


def _verify_priority(cgroups: tuple[int, ...]) -> Iterator[PlannedRule]:
    """Take the router's priority from the packets of other cgroups, so that all later rules can trust it."""
    for digest, level in product(cgroups, router_cgroup.LEVELS):
        yield PlannedRule(
            f"cgroup {digest:08x}, level {level}", (nf.socket_cgroup(level, digest), nf.return_to_caller())
        )
    if cgroups:
        yield PlannedRule("of other cgroups", (nf.counter(), nf.set_priority(0)))


def _tag_other_sockets(plan: FirewallPlan) -> Iterator[PlannedRule]:
    if plan.mesh_port is None:
        return
    for packets, match in tunnel_guard.match_tunnel(plan.bridge, plan.mesh_port, reserves_port=plan.distrusts_net_raw):
        yield PlannedRule(packets, (match, nf.set_priority(_FOREIGN_PRIORITY), nf.return_to_caller()))


def refuse_container_sources(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Refuse this host's packets with a container's source address.

    With IP_FREEBIND, an unprivileged socket can send from any IPv6 address. IPv4 demands a capability.
    """
    on_link = dict.fromkeys(address.network for address in plan.list_addresses6())
    for net in map(str, (*on_link, *(alias for alias in plan.aliases if alias.version == 6))):
        is_forged = (nf.ip_source(net), nf.has_socket(), nf.from_this_host(negate=True))
        yield PlannedRule(f"sockets with another's address in {net}", (*is_forged, nf.drop()))


def filter_sockets(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Drop what other processes send to a peer's port, or straight into a device of the tunnel.

    Only this hook can distinguish their datagrams from a VXLAN device's. The output chain selects them.
    """
    if plan.mesh_port is None or not has_input_at_postrouting():
        return
    yield PlannedRule("into our devices", (nf.out_interface_prefix(_COMMON_PREFIX), nf.jump(INTO_DEVICES)))
    yield from _select_by_port(plan.mesh_port, _OF_SOCKET + nf.jump(ROUTED_SOCKETS))
    yield PlannedRule("VXLAN of other sockets", (nf.priority(_FOREIGN_PRIORITY), nf.has_no_input(), _REFUSE))
    into_bridge = nf.out_interface(plan.bridge) + _OF_SOCKET
    yield from select_chain(f"of sockets, into {plan.bridge!a}", into_bridge, INTO_BRIDGE, _filter_into_bridge(plan))


def _filter_routed_sockets(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Check a socket's datagram when DNAT has settled its destination, and before source NAT hides its source."""
    if plan.mesh_port is None:
        return
    # The operator's rules in the hook OUTPUT may have replaced the tag with a traffic class.
    of_other_user = (nf.socket_of_other_user(plan.router_uid), tunnel_guard.OF_OTHER_SOCKET)
    yield PlannedRule(f"UDP of other users than {plan.router_uid}", (*of_other_user, nf.jump(OTHER_SOCKETS)))
    # Our own NAT starts conntrack before the plan shows that.
    if plan.tracking or plan.list_masqueraded():
        translated = (nf.ct_has_dnat(), tunnel_guard.OF_OTHER_SOCKET)
        yield PlannedRule("DNAT of other sockets", (*translated, nf.jump(OTHER_SOCKETS)))


def _filter_into_bridge(plan: FirewallPlan) -> Iterator[PlannedRule]:
    if plan.mesh_port is None:
        return
    if plan.distrusts_net_raw:
        yield PlannedRule("another's address", (nf.from_this_host(negate=True), _REFUSE))
    for version, kind in _NEXT_HOP_MESSAGES if plan.is_node else ():
        yield PlannedRule(f"ICMPv{version} type {kind}", (nf.icmp(version, kind), _REFUSE))


def _filter_into_devices(plan: FirewallPlan) -> Iterator[PlannedRule]:
    if plan.mesh_port is None:
        return
    if plan.distrusts_net_raw:
        is_forged = (nf.out_interface_prefix(_PORT_PREFIX), _OF_SOCKET, nf.from_this_host(negate=True))
        yield PlannedRule(f"another's address into {_PORT_PREFIX}*", (*is_forged, _REFUSE))
    yield PlannedRule("into our VXLAN devices", (tunnel_guard.INTO_VXLAN_DEVICE, _REFUSE))
    yield PlannedRule(f"into {_DEVICE_PREFIX}*", (nf.out_interface_prefix(_DEVICE_PREFIX), _REFUSE))
