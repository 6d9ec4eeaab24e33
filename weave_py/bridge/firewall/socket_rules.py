"""The rules of `inet weave` that keep the IP sockets of this host out of the tunnel, and from forging a source."""

from collections.abc import Iterator
from itertools import product

from linux.nft import expressions as nf
from linux.nft.features import has_input_at_postrouting
from mesh.base.config import ROUTER_PRIORITY
from weave_py.bridge.firewall import router_cgroup, tunnel_guard
from weave_py.bridge.firewall.plan import FirewallPlan, PlannedRule

# The regular chains for UDP of all sockets, for that with the router's priority, and for that of other sockets.
UDP_SOCKETS, AS_ROUTER, OTHER_SOCKETS = "udp_sockets", "as_router", "other_sockets"
# The regular chain for the packets of all sockets after DNAT.
ROUTED_SOCKETS = "routed_sockets"
# The prefix of the TAP and transmit devices.
_DEVICE_PREFIX = "vethwe-"
# The prefix of containers' ports, also those of Docker's plugin.
_PORT_PREFIX = "vethw"
# The tag of a packet to a peer that belongs to another socket than the router's.
_FOREIGN_PRIORITY = 0x7E200000
# After a rollback nothing has that tag, so a rule with this match may stay.
HAS_FOREIGN_TAG = nf.priority(_FOREIGN_PRIORITY)
ICMP_REDIRECT = 5
# The ICMP messages that change a pod's next hop, by IP version: redirects and neighbour discovery (RFC 4861).
_NEXT_HOP_MESSAGES = ((4, ICMP_REDIRECT), *((6, kind) for kind in range(133, 138)))
_SELECT_AS_ROUTER = PlannedRule("with the router's priority", (nf.priority(ROUTER_PRIORITY), nf.jump(AS_ROUTER)))
_SELECT_OTHER_SOCKETS = PlannedRule("of other sockets", (tunnel_guard.OF_OTHER_SOCKET, nf.jump(OTHER_SOCKETS)))


def build_regular_chains(plan: FirewallPlan, cgroups: tuple[int, ...]) -> dict[str, tuple[PlannedRule, ...]]:
    """Return the chains to which the other functions' rules jump. `cgroups` are the digests of the router's."""
    return {
        OTHER_SOCKETS: tuple(_tag_other_sockets(plan)),
        AS_ROUTER: tuple(_verify_priority(cgroups)),
        UDP_SOCKETS: (_SELECT_AS_ROUTER, _SELECT_OTHER_SOCKETS) if cgroups else (),
        ROUTED_SOCKETS: tuple(_filter_routed_sockets(plan)),
    }


def select_datagrams(plan: FirewallPlan, *, knows_cgroup: bool) -> Iterator[PlannedRule]:
    """Yield the rule of the hook OUTPUT that has the datagrams of sockets checked."""
    if knows_cgroup:
        yield PlannedRule("UDP of sockets", (tunnel_guard.OF_SOCKET, nf.jump(UDP_SOCKETS)))
    elif plan.mesh_port is not None:
        yield _SELECT_OTHER_SOCKETS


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
    """With IP_FREEBIND, an unprivileged socket can send from any IPv6 address. IPv4 demands a capability."""
    on_link = dict.fromkeys(address.network for address in plan.list_addresses6())
    for net in map(str, (*on_link, *(alias for alias in plan.aliases if alias.version == 6))):
        is_forged = (nf.ip_source(net), nf.has_socket(), nf.from_this_host(negate=True))
        yield PlannedRule(f"sockets with another's address in {net}", (*is_forged, nf.drop()))


def filter_sockets(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Drop what other processes send to a peer's port, or straight into a device of the tunnel.

    Only this hook can tell their datagrams from a VXLAN device's. The output chain selects them, because an earlier
    release rewrites that chain after a rollback. It leaves this one, and its own sockets lack the router's priority.
    """
    if plan.mesh_port is None or not has_input_at_postrouting():
        return
    refuse = (nf.counter(), nf.drop())
    yield PlannedRule("of sockets", (nf.has_no_input(), nf.has_socket(), nf.jump(ROUTED_SOCKETS)))
    yield PlannedRule("VXLAN of other sockets", (HAS_FOREIGN_TAG, nf.has_no_input(), *refuse))
    yield PlannedRule("into our VXLAN devices", (tunnel_guard.INTO_VXLAN_DEVICE, *refuse))
    yield PlannedRule(f"into {_DEVICE_PREFIX}*", (nf.out_interface_prefix(_DEVICE_PREFIX), *refuse))


def _filter_routed_sockets(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Check a socket's packet when DNAT has settled its destination, and before source NAT hides its source."""
    if plan.mesh_port is None:
        return
    # The operator's rules in the hook OUTPUT may have replaced the tag with a traffic class.
    of_other_user = (nf.socket_of_other_user(plan.router_uid), tunnel_guard.OF_OTHER_SOCKET)
    yield PlannedRule(f"UDP of other users than {plan.router_uid}", (*of_other_user, nf.jump(OTHER_SOCKETS)))
    # Our own NAT starts conntrack before the plan says so.
    if plan.tracking or plan.list_masqueraded():
        translated = (tunnel_guard.OF_OTHER_SOCKET, nf.ct_has_dnat())
        yield PlannedRule("DNAT of other sockets", (*translated, nf.jump(OTHER_SOCKETS)))
    if plan.distrusts_net_raw:
        refuse_forged = (nf.from_this_host(negate=True), nf.counter(), nf.drop())
        yield PlannedRule(f"another's address into {plan.bridge!a}", (nf.out_interface(plan.bridge), *refuse_forged))
        to_port = nf.out_interface_prefix(_PORT_PREFIX)
        yield PlannedRule(f"another's address into {_PORT_PREFIX}*", (to_port, *refuse_forged))
    for version, kind in _NEXT_HOP_MESSAGES if plan.is_node else ():
        to_pods = (nf.icmp(version, kind), nf.out_interface(plan.bridge))
        yield PlannedRule(f"ICMPv{version} type {kind} into {plan.bridge!a}", (*to_pods, nf.counter(), nf.drop()))
