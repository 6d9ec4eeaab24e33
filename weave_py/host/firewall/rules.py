"""The packet rules of this host: made from a plan, written in one transaction, restored if they are removed.

They are in the table `inet weave`, with a base chain for each hook that needs one. A chain of type nat makes the kernel
track all connections of the host, so there is none until an address is exposed. If connections are tracked, VXLAN is
excluded: its source port is a hash of the inner flow, so tracking would cost time for every frame and fill the table
with connections that are never answered. An accept in our table does not overrule other tables;
`weave_py.host.firewall.forward_chain` handles those. A comment identifies each rule. Acts on the calling thread's
namespace.

The mesh's ports are closed to containers, on this host and (as their packets leave it) on others: peers trust a frame
by the host that it comes from, and with source NAT a container's packets come from its host. The rule matches the kind
of the input interface, so it covers bridges that do not exist yet; `weave_py.host.firewall.underlay_bridges` finds the
exceptions.
"""

import threading
from collections.abc import Iterator, Mapping
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network, collapse_addresses
from typing import NamedTuple

from linux.errors import HostError
from linux.nft import readback
from linux.nft.elements import Key, Member, key_bytes
from linux.nft.expressions import (
    Expression,
    Field,
    Protocol,
    accept,
    count,
    destination_in,
    destination_port,
    drop,
    from_this_host,
    in_interface,
    in_interface_kind,
    ip_destination,
    ip_source,
    jump,
    leave,
    masquerade,
    no_route,
    notrack,
    out_interface,
    out_interface_kind,
    reset,
    within,
)
from linux.nft.ruleset import ChainType, Hook, Transaction
from linux.nft.wire import Channel, NftError
from weave_py.host.firewall import forward_chain
from weave_py.host.firewall.forward_chain import Accept
from weave_py.host.firewall.underlay_bridges import Underlay

TABLE = "weave"
POLICY_TABLE = "weave_npc"
# weave-npc's tables: policies, ended connections, and the stand-in while the first is replaced.
POLICY_TABLES = (POLICY_TABLE, "weave_npc_ended", "weave_npc_stand_in")
INPUT, FORWARD, NAT = "input", "forward", "postrouting"
ARRIVES, LEAVES, LOST = "prerouting", "output", "nowhere"
# The chain for packets from a bridge to the mesh's ports; it has no hook.
FROM_BRIDGES = "from_bridges"
_RAW_PRIORITY = -300
_HOOKS = {
    ARRIVES: (Hook.PREROUTING, _RAW_PRIORITY, ChainType.FILTER),
    LEAVES: (Hook.OUTPUT, _RAW_PRIORITY, ChainType.FILTER),
    # Behind the rules that give a service's packets the address of a pod.
    LOST: (Hook.PREROUTING, 0, ChainType.FILTER),
    INPUT: (Hook.INPUT, 0, ChainType.FILTER),
    FORWARD: (Hook.FORWARD, 0, ChainType.FILTER),
    NAT: (Hook.POSTROUTING, 100, ChainType.NAT),
}
_LOCAL, _LOCAL6 = "local", "local6"
_MESH_PORTS = "mesh_ports"
_MESH_PORTS_KEY = (Key.PROTOCOL, Key.PORT)
_CLOSED = "to_mesh_ports"
_GROUPS = {4: "224.0.0.0/4", 6: "ff00::/8"}
_LOOPBACK = "127.0.0.1"
_DNS_PORT = 53
_UNEXPOSED = "{} is not exposed"


class Rule(NamedTuple):
    """One rule, identified by its comment."""

    comment: str
    expressions: tuple[Expression, ...]


class DockerBridge(NamedTuple):
    """Docker's bridge: its containers cannot reach the overlay directly."""

    name: str
    address: str


class Plan(NamedTuple):
    """All that the rules depend on. `exposed`: addresses of the bridge, and whether their traffic is masqueraded.

    `dns_only`: an address of the bridge that serves names and is not exposed; containers reach nothing else there.
    `mesh_port`: the mesh's port for TCP and sleeve, the next one is for VXLAN; both are closed to all bridges except
    the `underlay`. `local`, with `no_masq_local`: the networks whose addresses are on this host. `vxlan_port`: the UDP
    port on which the kernel carries frames, or None. `tracking`: whether the kernel tracks connections, for any reason.
    """

    bridge: str
    control_port: int | None = None
    mesh_port: int | None = None
    underlay: Underlay = Underlay()
    exposed: Mapping[IPv4Interface, bool] | None = None
    dns_only: IPv4Interface | None = None
    docker: DockerBridge | None = None
    expect_npc: bool = False
    no_masq_local: bool = False
    local: tuple[IPv4Network, ...] = ()
    vxlan_port: int | None = None
    tracking: bool = False
    # The same addresses and networks in IPv6, where containers have it.
    exposed6: Mapping[IPv6Interface, bool] | None = None
    local6: tuple[IPv6Network, ...] = ()

    def networks(self) -> tuple[IPv4Network, ...]:
        """The exposed networks, in order, without duplicates."""
        return tuple(dict.fromkeys(address.network for address in self.exposed or {}))

    def masqueraded(self) -> tuple[IPv4Network, ...]:
        """The exposed networks with NAT."""
        return tuple(dict.fromkeys(address.network for address, nat in (self.exposed or {}).items() if nat))

    def networks6(self, *, masqueraded: bool = False) -> tuple[IPv6Network, ...]:
        """The exposed IPv6 networks; with `masqueraded` only those with NAT."""
        exposed = (self.exposed6 or {}).items()
        return tuple(dict.fromkeys(address.network for address, nat in exposed if nat or not masqueraded))

    def quiet(self) -> IPv4Interface | None:
        """The address that only serves names; None once its network is exposed."""
        hidden = self.dns_only
        return None if hidden is None or any(map(hidden.network.subnet_of, self.networks())) else hidden


# --- content ---


def chains(plan: Plan) -> dict[str, tuple[Rule, ...]]:
    """The rules of each of our chains."""
    return {
        FROM_BRIDGES: tuple(_filter_bridges(plan)),
        ARRIVES: tuple(_untracked(plan, in_interface(plan.bridge, negate=True))),
        LEAVES: tuple(_untracked(plan, out_interface(plan.bridge, negate=True))),
        LOST: tuple(_lost(plan)),
        INPUT: tuple(_input(plan)),
        FORWARD: tuple(_forward(plan)),
        NAT: tuple(_nat(plan)),
    }


def accepts(plan: Plan) -> tuple[Accept, ...]:
    """Accepts for other programs' FORWARD chains; with network policy, for all packets that its table accepts."""
    bridge = plan.bridge
    if plan.expect_npc:
        inner = [Accept("what network policy let pass", bridge, enters=True)]
    else:
        inner = [Accept("between containers", bridge, within=True)]
        networks = map(str, (*plan.networks(), *plan.networks6()))
        inner += [Accept(f"to {net}", bridge, enters=True, destination=net) for net in networks]
    answers = Accept("answers to containers", bridge, enters=True, known=True)
    return (*inner, Accept("from containers", bridge, leaves=True), answers)


def _untracked(plan: Plan, between_hosts: Expression) -> Iterator[Rule]:
    if plan.vxlan_port is not None and plan.tracking:
        frames = destination_port(Protocol.UDP, plan.vxlan_port)
        yield Rule("VXLAN is no connection", (frames, between_hosts, notrack()))


def _match_mesh_ports(plan: Plan) -> Iterator[Rule]:
    if plan.mesh_port is not None:
        port = within((Field.PROTOCOL, Field.DESTINATION_PORT), _MESH_PORTS)
        yield Rule("mesh ports, from bridges", (in_interface_kind("bridge"), port, jump(FROM_BRIDGES)))


def _filter_bridges(plan: Plan) -> Iterator[Rule]:
    """Drop packets from a bridge to the mesh's ports, unless they come from a peer or go to a container.

    With br_netfilter, frames that stay on one bridge pass the forward hook, too. Input has no output interface.
    """
    if plan.mesh_port is None:
        return
    refuse = (count(_CLOSED), drop())
    names = [bridge.name for bridge in plan.underlay.bridges]
    for name in names:
        yield Rule(f"from the underlay on {name!a}", (in_interface(name), leave()))
    for name, address in plan.underlay.peers:
        yield Rule(f"from peer {address} on {name!a}", (in_interface(name), ip_source(address), leave()))
    for name in (plan.bridge, *names):
        yield Rule(f"to hosts on {name!a}", (out_interface(name), in_interface(name, negate=True), *refuse))
    for name, address in plan.underlay.peers:
        routed = (out_interface(name), in_interface(name, negate=True))
        yield Rule(f"to peer {address} on {name!a}", (*routed, ip_destination(address), *refuse))
    yield Rule("between containers", (out_interface_kind("bridge"), leave()))
    yield Rule("to this host and others", refuse)


def _input(plan: Plan) -> Iterator[Rule]:
    yield from _match_mesh_ports(plan)
    if plan.control_port is not None:
        where = (ip_destination(_LOOPBACK), destination_port(Protocol.TCP, plan.control_port))
        yield Rule("control port, from elsewhere", (*where, from_this_host(negate=True), drop()))
    quiet = plan.quiet()
    if quiet is None:
        return
    inside = in_interface(plan.bridge)
    for protocol in Protocol:
        names = (ip_destination(str(quiet.ip)), destination_port(protocol, _DNS_PORT))
        yield Rule(f"names, {protocol.name.lower()}", (inside, *names, accept()))
    for net in plan.networks():
        yield Rule(f"from {net}", (inside, ip_source(str(net)), accept()))
    yield Rule(_UNEXPOSED.format(quiet.network), (inside, ip_source(str(quiet.network)), drop()))


def _forward(plan: Plan) -> Iterator[Rule]:
    enters, leaves = out_interface(plan.bridge), in_interface(plan.bridge)
    yield from _match_mesh_ports(plan)
    if plan.docker is not None and plan.docker.name != plan.bridge:
        yield Rule("Docker containers to the overlay", (in_interface(plan.docker.name), enters, drop()))
    quiet = plan.quiet()
    if quiet is None:
        return
    for net in plan.networks():
        yield Rule(f"from {net}", (leaves, ip_source(str(net)), accept()))
        yield Rule(f"to {net}", (enters, ip_destination(str(net)), accept()))
    net = quiet.network
    outside = (leaves, out_interface(plan.bridge, negate=True), ip_source(str(net)))
    inside = (enters, in_interface(plan.bridge, negate=True), ip_destination(str(net)))
    yield Rule(f"{net} is not exposed, out", (*outside, drop()))
    yield Rule(f"{net} is not exposed, in", (*inside, drop()))


def _lost(plan: Plan) -> Iterator[Rule]:
    """Reset IPv6 connections for which this host has no route: applications then use IPv4 without a delay."""
    for net in map(str, plan.networks6()):
        yield Rule(f"{net} to nowhere", (ip_source(net), no_route(), reset()))


def _nat(plan: Plan) -> Iterator[Rule]:
    networks: tuple[IPv4Network | IPv6Network, ...] = (*plan.masqueraded(), *plan.networks6(masqueraded=True))
    if networks and plan.no_masq_local:
        yield Rule("to local containers", (destination_in(_LOCAL, 4), leave()))
    if plan.networks6(masqueraded=True) and plan.no_masq_local:
        yield Rule("to local containers, IPv6", (destination_in(_LOCAL6, 6), leave()))
    for version, net in ((each.version, str(each)) for each in networks):
        yield Rule(f"{net} multicast", (ip_source(net), ip_destination(_GROUPS[version]), leave()))
        yield Rule(f"{net} in", (ip_destination(net), ip_source(net, negate=True), masquerade()))
        yield Rule(f"{net} out", (ip_source(net), ip_destination(net, negate=True), masquerade()))


# --- writing ---


def _write(plan: Plan) -> None:
    with Transaction(TABLE) as change:
        change.ensure_table()
        if plan.no_masq_local:
            change.add_set(_LOCAL, Key.IPV4, interval=True)
            change.flush_set(_LOCAL)
            local = map(str, collapse_addresses(plan.local))
            change.add_elements(_LOCAL, Key.IPV4, local, interval=True)
            change.add_set(_LOCAL6, Key.IPV6, interval=True)
            change.flush_set(_LOCAL6)
            change.add_elements(_LOCAL6, Key.IPV6, map(str, collapse_addresses(plan.local6)), interval=True)
        if plan.mesh_port is not None:
            change.add_counter(_CLOSED)
            change.add_set(_MESH_PORTS, _MESH_PORTS_KEY)
            change.flush_set(_MESH_PORTS)
            change.add_members(_MESH_PORTS, _MESH_PORTS_KEY, _mesh_ports(plan.mesh_port))
        wanted = chains(plan)
        # All chains are emptied first, since one that a rule jumps to cannot be deleted.
        for name in wanted:
            hook, priority, kind = _HOOKS.get(name, (None, 0, ChainType.FILTER))
            change.add_chain(name, hook, priority, kind=kind)
            change.flush_chain(name)
        for name, rules in wanted.items():
            for rule in rules:
                change.add_rule(name, *rule.expressions, comment=rule.comment)
            if not rules:
                change.delete_chain(name)


def _mesh_ports(port: int) -> list[Member]:
    """Ports of control connections, sleeve and VXLAN."""
    rows = ((Protocol.TCP, port), (Protocol.UDP, port), (Protocol.UDP, port + 1))
    return [Member(key_bytes(_MESH_PORTS_KEY, str(int(protocol)), str(number))) for protocol, number in rows]


def _missing(plan: Plan) -> tuple[str, ...]:
    """The chains whose rules in the kernel differ from the plan."""
    wanted = {name: [rule.comment for rule in rules] for name, rules in chains(plan).items()}
    return tuple(
        f"chain inet {TABLE} {name}"
        for name, comments in wanted.items()
        if comments != [rule.comment for rule in readback.rules(TABLE, name)]
    )


class Rules:
    """The rules in force. Methods block for milliseconds and may be called from any thread."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._lock = threading.Lock()

    @property
    def plan(self) -> Plan:
        """The current plan."""
        return self._plan

    def apply(self) -> None:
        """Write all rules, replacing what exists. Raises HostError."""
        with self._lock:
            self._apply(self._plan)

    def change(self, **changes: object) -> None:
        """Change fields of the plan. Raises HostError; the old plan then stays in force."""
        with self._lock:
            plan = self._plan._replace(**changes)  # type: ignore[arg-type]
            self._apply(plan)
            self._plan = plan

    def check(self) -> tuple[str, ...]:
        """Restore missing rules; returns their names. Raises HostError."""
        with self._lock:
            try:
                missing = _missing(self._plan)
                if missing:
                    _write(self._plan)
                if forward_chain.ensure(accepts(self._plan), ipv6=bool(self._plan.exposed6)):
                    missing += (f"chain ip {forward_chain.TABLE} {forward_chain.CHAIN}",)
            except (NftError, OSError) as error:
                raise HostError(f"unable to check the packet rules: {error}") from error
        return missing

    def obstacles(self) -> list[str]:
        """Rules of other programs that drop the overlay's packets: a line with the remedy for each.

        Raises HostError.
        """
        try:
            return forward_chain.obstacles(self._plan.bridge, (TABLE, POLICY_TABLE), ipv6=bool(self._plan.exposed6))
        except NftError as error:
            raise HostError(str(error)) from error

    def dropped(self) -> int:
        """The number of packets from containers to the mesh's ports that were dropped since the table was written."""
        try:
            with Channel() as channel:
                return readback.counters(channel, TABLE).get(_CLOSED, (0, 0))[0]
        except (NftError, OSError):
            return 0

    def _apply(self, plan: Plan) -> None:
        try:
            _write(plan)
            forward_chain.ensure(accepts(plan), ipv6=bool(plan.exposed6))
        except (NftError, OSError) as error:
            raise HostError(f"unable to write the packet rules: {error}") from error


def is_unexposed(network: IPv4Network) -> bool:
    """Whether the rules in the kernel allow this network only to query names. Raises HostError."""
    try:
        return any(rule.comment == _UNEXPOSED.format(network) for rule in readback.rules(TABLE, INPUT))
    except (NftError, OSError) as error:
        raise HostError(f"unable to read the packet rules: {error}") from error


def remove() -> list[str]:
    """Remove all our rules, also from other programs' chains; returns their names. Raises HostError."""
    removed = []
    try:
        for name in (TABLE, *POLICY_TABLES):
            if name in readback.tables():
                with Transaction(name) as change:
                    change.delete_table()
                removed.append(f"table inet {name}")
        if forward_chain.ensure(()):
            removed.append(f"rules of {forward_chain.TABLE} {forward_chain.CHAIN}")
    except (NftError, OSError) as error:
        raise HostError(f"unable to remove the packet rules: {error}") from error
    return removed
