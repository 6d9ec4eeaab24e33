"""The table `inet weave_routes` of a host that uses routes: it marks published ports, and guards an exit.

Routing alone leaks: by a route that DHCP pushes, by a socket bound to an interface, and by the LAN's name server.
With an exit, a packet therefore leaves the host only if a rule here names it. Unlike our other chains, the guard drops
by default, and it knows the interfaces that are *not* uplinks, so a new network is closed even while no router runs.
"""

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import collapse_addresses, ip_network
from itertools import product

from linux import sysctl
from linux.errors import as_host_error
from linux.netlink.sock_diag import SocketDiagnostics
from linux.nft import expressions as nf
from linux.nft.elements import Key
from linux.nft.own_tables import ROUTES
from linux.nft.ruleset import ChainType, Description, Hook
from linux.nft.wire import NftError
from mesh.base.config import ROUTER_PRIORITY
from weave_py.hosts.routes.host_view import HostView
from weave_py.hosts.routes.table import Steering
from weave_py.hosts.routes.targets import Prefix, is_within
from weave_py.router.bridge.firewall.dns_port import DNS_PORT
from weave_py.router.bridge.firewall.plan import PlannedRule, describe_chains
from weave_py.router.bridge.firewall.routing_rules import NOT_INTERNET

_ALLOWED = "allowed"
_HOOKS = {
    "arrivals": (Hook.PREROUTING, -149, ChainType.FILTER),
    "published": (Hook.PREROUTING, -90, ChainType.FILTER),
    "dns_prerouting": (Hook.PREROUTING, -102, ChainType.NAT),
    "dns_output": (Hook.OUTPUT, -102, ChainType.NAT),
    "connections": (Hook.OUTPUT, -150, ChainType.FILTER),
    "guard": (Hook.POSTROUTING, 300, ChainType.FILTER),
}
_LANS, _ON_LINK, _TUNNELLED, _KEYS = {4: "lans", 6: "lans6"}, "on_link", "tunnelled", {4: Key.IPV4, 6: Key.IPV6}
_LISTENING = "listening"
_LINK_LOCAL = ip_network("fe80::/10")
_TCP, _UDP, _ESP = nf.TransportProtocol.TCP, nf.TransportProtocol.UDP, 50
_DNS_OVER_TLS_PORT, _DHCP_PORTS = 853, ((68, 67), (546, 547))
# Multicast listener discovery and neighbour discovery (RFC 3810, RFC 4861).
_LINK_ICMPV6 = (131, 132, 133, 135, 136, 143)


def has_packet_rules() -> bool:
    """Raises HostError."""
    with as_host_error(f"unable to read {ROUTES}", NftError):
        return ROUTES.exists()


def write_packet_rules(steering: Steering | None, view: HostView | None = None) -> bool:
    """Write the table, or remove it for None. Return whether that changed anything. Raises HostError.

    Without a `view`, as at boot, no network of the host is open.
    """
    with as_host_error(f"unable to write {ROUTES}", NftError):
        if steering is None:
            return ROUTES.remove()
        # A strict reverse path filter would otherwise expect a published port's clients behind the bridge.
        if "1" in (sysctl.read("ipv4/conf/all/rp_filter"), sysctl.read("ipv4/conf/default/rp_filter")):
            sysctl.write("ipv4/conf/all/src_valid_mark", "1")
        return bool(ROUTES.ensure(_describe_table(steering, view)))


def _describe_table(steering: Steering, view: HostView | None) -> Description:
    description, mark = ROUTES.describe(), (steering.mark, steering.mark_mask)
    # A connection with the mark keeps its path. One that the operator has marked follows the operator's rules.
    keep_path = nf.ct_state(nf.ConntrackState.NEW) + nf.ct_mark(0, steering.mark_mask) + nf.set_ct_mark(*mark)
    arrives = (nf.in_interface(steering.bridge, negate=True), nf.to_this_host(), keep_path)
    to_offered = tuple(
        PlannedRule(f"{mesh} to {offered}", (nf.ip_source(str(mesh)), nf.ip_destination(str(offered)), keep_path))
        for mesh, offered in product(steering.mesh, steering.offered)
        if mesh.version == offered.version
    )
    chains: dict[str, tuple[PlannedRule, ...]] = {
        "arrivals": (PlannedRule("to this host, outside the mesh", arrives), *to_offered),
        "published": (PlannedRule("published ports", (nf.ct_mark(*mark), nf.ct_has_dnat(), nf.set_mark(*mark))),),
    }
    if steering.has_exit:
        _add_sets(description, steering, view or HostView())
        is_new = (nf.protocol(_TCP), nf.ct_state(nf.ConntrackState.NEW), nf.port(DNS_PORT, negate=True))
        redirections = tuple(_redirect_queries(steering))
        chains |= {
            _ALLOWED: tuple(_allow_packets(steering, view)),
            "dns_prerouting": tuple(_select_containers(redirections, view or HostView())),
            "dns_output": redirections,
            # A program must learn at once that it should try another address, such as one of IPv4.
            "connections": (
                *to_offered,
                PlannedRule("new connections", (*is_new, nf.jump(_ALLOWED))),
                PlannedRule("refused", (*is_new, nf.reset())),
            ),
            "guard": (PlannedRule("all", (nf.jump(_ALLOWED),)), PlannedRule("leaks", (nf.counter(), nf.drop()))),
        }
    describe_chains(description, chains, _HOOKS)
    return description


def _add_sets(description: Description, steering: Steering, view: HostView) -> None:
    def add_set(name: str, version: int, networks: Iterable[Prefix]) -> None:
        collapsed = collapse_addresses(net for net in networks if net.version == version)  # type: ignore[type-var]
        description.add_set(name, _KEYS[version], interval=True)
        description.add_elements(name, _KEYS[version], map(str, collapsed), interval=True)

    # A hostile Wi-Fi could otherwise take any server out of the tunnel, by giving the host an address next to it.
    private = [lan for lan in view.lans if any(is_within(str(lan), net) for net in NOT_INTERNET)]
    for version, name in _LANS.items():
        add_set(name, version, (*private, _LINK_LOCAL))
    add_set(_ON_LINK, 4, view.lans)
    inner = (net for net, name in view.local.items() if name in view.inner_bridges)
    add_set(_TUNNELLED, 4, (*steering.routed, *steering.mesh, *inner))
    description.add_set(_LISTENING, Key.PORT)
    # A kernel without sock_diag must still get the guard.
    with contextlib.suppress(OSError), SocketDiagnostics() as sockets:
        description.add_elements(_LISTENING, Key.PORT, map(str, sorted(sockets.list_listening_ports())))


def _redirect_queries(steering: Steering) -> Iterator[PlannedRule]:
    """Lead the queries for a server of the underlay to the exit, which would not forward to a private address."""
    if not steering.name_server:
        return
    mark, leave = (steering.mark, steering.mark_mask), nf.return_to_caller()
    yield PlannedRule("other ports", (nf.port(DNS_PORT, negate=True), leave))
    yield PlannedRule("to this host", (nf.to_this_host(), leave))
    yield PlannedRule("the router's", (nf.mark(*mark), leave))
    yield PlannedRule("to an offered network", (nf.ct_mark(*mark), leave))
    for protocol in _UDP, _TCP:
        query, redirect = nf.destination_port(protocol, DNS_PORT), nf.dnat(steering.name_server)
        yield PlannedRule(f"to the LAN, {protocol.name}", (query, nf.destination_in(_ON_LINK, 4), redirect))
        for net in (net for net in NOT_INTERNET if ":" not in net):
            elsewhere = (nf.ip_destination(net), nf.destination_in(_TUNNELLED, 4, negate=True))
            yield PlannedRule(f"to {net}, {protocol.name}", (query, *elsewhere, redirect))


def _select_containers(rules: Sequence[PlannedRule], view: HostView) -> Iterator[PlannedRule]:
    """Limit rules to this host's containers. A DNAT would admit the LAN's other machines to the mesh."""
    for name in view.outer_bridges if rules else ():
        yield PlannedRule(f"from machines on {name!a}", (nf.in_interface(name), nf.return_to_caller()))
    yield from (rule._replace(expressions=(nf.in_interface_kind("bridge"), *rule.expressions)) for rule in rules)


def _allow_packets(steering: Steering, view: HostView | None) -> Iterator[PlannedRule]:
    def allow(comment: str, *matches: nf.Expression) -> PlannedRule:
        return PlannedRule(comment, (*matches, nf.accept()))

    def refuse(comment: str, *matches: nf.Expression) -> PlannedRule:
        return PlannedRule(comment, (*matches, nf.return_to_caller()))

    mark = steering.mark, steering.mark_mask
    yield allow("into the mesh", nf.out_interface(steering.bridge))
    yield allow("the router's", nf.mark(*mark), nf.has_socket())
    yield allow("loopback", nf.out_interface("lo"))
    yield allow("ESP", nf.protocol(_ESP))
    for port in steering.vxlan_ports:
        # Any program can send to this port. Only the tunnel's packets have an input interface or this priority.
        vxlan = nf.destination_port(_UDP, port)
        yield allow(f"heartbeats to {port}", vxlan, nf.priority(ROUTER_PRIORITY))
        yield refuse(f"programs to {port}", vxlan, nf.has_no_input())
        yield allow(f"VXLAN to {port}", vxlan)
    yield allow("replies", nf.ct_is_reply())
    # Conntrack may have started in the middle of a session, such as that of SSH, and then mistakes its direction.
    is_open = nf.tcp_flags(nf.TcpFlag(0), nf.TcpFlag.SYN)
    yield allow("open connections of servers", is_open, nf.in_set((nf.PacketField.SOURCE_PORT,), _LISTENING))
    yield allow("connections that keep their path", nf.ct_mark(*mark))
    yield allow("ICMP errors", nf.ct_state(nf.ConntrackState.RELATED))
    for client, server in _DHCP_PORTS:
        yield allow(f"DHCP to {server}", nf.destination_port(_UDP, server), nf.from_port(client))
    yield from (allow(f"ICMPv6 type {kind}", nf.icmp(6, kind)) for kind in _LINK_ICMPV6)
    if view is None:
        return
    outer = (nf.out_interface(name, negate=True) for name in view.outer_bridges)
    yield allow("to containers", nf.out_interface_kind("bridge"), *outer)
    for protocol, port in product((_UDP, _TCP), (DNS_PORT, _DNS_OVER_TLS_PORT)):
        yield refuse(f"DNS, {protocol.name} {port}", nf.destination_port(protocol, port))
    for version, name in _LANS.items():
        yield allow(f"the LAN, IPv{version}", nf.destination_in(name, version))
