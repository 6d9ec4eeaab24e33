"""The tables `inet weave_npc_gate` and `bridge weave_npc_gate`, which stand in for our CNI plugin and its filters.

- A port that is not in the set `open` is closed, except for other networks' unicast. So a new sandbox is closed
  before weave-npc has seen it, even if it has the address of a known pod. Routed ports show in `inet`, and
  others in `bridge`. The kubelet has no exemption, so the probes of a closed pod fail, and a rollout stops.
- A routed port passes only the sources that the node routes to it.
- No pod sends to the VXLAN port of any address, nor IPIP if the nodes use that. Inside, it could have any source.
- A counter shows whether the node masquerades connections between pods.
"""

import socket
from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from typing import NamedTuple

from linux.nft import expressions as nf
from linux.nft.elements import Key, SetMember
from linux.nft.readback import list_elements, list_tables, read_counters
from linux.nft.ruleset import Description, Family, Hook, Transaction
from linux.nft.wire import NftSession
from weave_py.policy.kernel.cleanup import GATE_TABLE, GATES
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.verdict import MLD_HOP_LIMIT, MLD_TYPES, ND_HOP_LIMIT, ND_TYPES
from weave_py.policy.standalone.wiring import PORT_PREFIX

_COMMENT = "closes new pods until their policies are in force; rewritten by weave-npc"
_ARRIVING, _LEAVING, _FROM_PORT, _TO_PORT = "arriving", "leaving", "from-port", "to-port"
_TO_NODE, _FORWARDED, _TRANSLATED, _MASQUERADED = "to-node", "forwarded", "translated", "masqueraded"
# Of the connections through a Service: those that are masqueraded, and those that kube-proxy has marked for that.
_UNTRANSLATED, _VIA_SERVICE, _MARKED = "untranslated", "masqueraded-via-service", "marked"
_COUNTERS = _MASQUERADED, _VIA_SERVICE, _MARKED
_BEFORE_CONNTRACK, _AFTER_IPVS, _BEFORE_SOURCE_NAT, _AFTER_SOURCE_NAT = -300, 110, 99, 110
_PORT_HOOKS = {_ARRIVING: (Hook.PREROUTING, _BEFORE_CONNTRACK), _LEAVING: (Hook.POSTROUTING, 0)}
_BASE_CHAINS = {
    Family.BRIDGE: _PORT_HOOKS,
    Family.INET: {
        **_PORT_HOOKS,
        _TO_NODE: (Hook.INPUT, _AFTER_IPVS),
        _FORWARDED: (Hook.FORWARD, 0),
        _UNTRANSLATED: (Hook.POSTROUTING, _BEFORE_SOURCE_NAT),
        _TRANSLATED: (Hook.POSTROUTING, _AFTER_SOURCE_NAT),
    },
}
_OPEN, _OTHERS = "open", "others"
# By IP version.
_ETHERTYPES, _SOURCE, _DESTINATION = {4: 0x0800, 6: 0x86DD}, {4: 12, 6: 8}, {4: 16, 6: 24}
_HOP_LIMIT, _ARP = 7, 0x0806
# Unspecified, link-local, multicast and broadcast addresses work on every link.
_ON_ANY_LINK = tuple(map(ip_network, ("0.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/128", "fe80::/10", "ff00::/8")))

_Rules = Iterator[tuple[str, nf.Expression]]


class GateRules(NamedTuple):
    """The inputs of the gate's rules. Masquerading is counted from `bridge` to the `remote_networks`."""

    networks: tuple[Network, ...]  # this node's podCIDRs
    remote_networks: tuple[Network, ...]
    bridge: str
    vxlan_ports: frozenset[int]
    has_ipip: bool
    closes_new_ports: bool


class GatePlan(NamedTuple):
    """The gate's rules, and the ports that it leaves open."""

    rules: GateRules
    open_ports: frozenset[str]
    other_ports: frozenset[str]  # no rule applies to these


class Gate:
    """The tables that keep a new pod's port closed until its rules are in force.

    The methods block for milliseconds, and raise NftError.
    """

    def __init__(self) -> None:
        # The gate's own writes need no audit, and no flow cache runs here that would have to follow them.
        self._channel = NftSession(unwatched=True)
        self._written: GatePlan | None = None
        self._is_known = False

    def close(self) -> None:
        self._channel.close()

    def write(self, plan: GatePlan | None) -> None:
        """Make the tables follow a plan, or remove them. A pod that starts or ends costs one element."""
        before = self._written if self._is_known else None
        if self._is_known and plan == before:
            return
        self._is_known = False
        if plan is None:
            self.remove()
        elif before is not None:
            self._commit_changes([_build_change(gate.family, before, plan) for gate in GATES])
        elif not self._is_in_kernel(plan):
            self._commit_changes([_build_table(gate.family, plan) for gate in GATES])
        self._written, self._is_known = plan, True

    def audit(self) -> None:
        """Make the next `write` replace the tables if another program has changed them."""
        self._is_known &= self._written is None or self._is_in_kernel(self._written)

    def remove(self) -> None:
        self._written = None
        for gate in GATES:
            gate.remove()

    def select_unopened(self, ports: Iterable[str]) -> set[str]:
        """Return those that the kernel's table does not list as open; none without a table."""
        if GATE_TABLE not in list_tables(channel=self._channel):
            return set()
        opened = {
            member.key for name in (_OPEN, _OTHERS) for member in list_elements(GATE_TABLE, name, channel=self._channel)
        }
        return {port for port in ports if nf.encode_ifname(port) not in opened}

    def count_masqueraded(self) -> int:
        # `marked` counts first and is read last, so a packet in between causes no excess.
        direct, via_service, marked = (read_counters(self._channel, GATE_TABLE).get(one, (0,))[0] for one in _COUNTERS)
        return direct + max(0, via_service - marked)

    def _commit_changes(self, changes: list[Transaction]) -> None:
        self._channel.commit([message for change in changes for message in change.messages])

    def _is_in_kernel(self, plan: GatePlan) -> bool:
        return not any(gate.compare(_build_table(gate.family, plan), self._channel) for gate in GATES)


def _build_table(family: Family, plan: GatePlan) -> Description:
    change = Description(GATE_TABLE, family)
    change.replace_table(_COMMENT)
    for name, keys in _list_set_keys(plan).items():
        change.add_set(name, Key.INTERFACE)
        change.add_members(name, Key.INTERFACE, map(SetMember, keys))
    for chain, (hook, priority) in _BASE_CHAINS[family].items():
        change.add_chain(chain, hook, priority)
    change.add_chain(_FROM_PORT)
    change.add_chain(_TO_PORT)
    if family is Family.INET:
        for name in _COUNTERS:
            change.add_chain(name)
            change.add_counter(name)
    for chain, rule in _list_rules(family, plan.rules):
        change.add_rule(chain, rule)
    return change


def _build_change(family: Family, before: GatePlan, after: GatePlan) -> Transaction:
    """Return the transaction that rewrites the gate.

    The chains stay, since the kernel drops queued DNS responses when a base chain is deleted.
    """
    change, earlier = Transaction(GATE_TABLE, family), _list_set_keys(before)
    for name, keys in _list_set_keys(after).items():
        change.delete_members(name, Key.INTERFACE, map(SetMember, earlier[name] - keys))
        change.add_members(name, Key.INTERFACE, map(SetMember, keys - earlier[name]))
    if before.rules != after.rules:
        change.flush_table()
        for chain, rule in _list_rules(family, after.rules):
            change.add_rule(chain, rule)
    return change


def _list_set_keys(plan: GatePlan) -> dict[str, set[bytes]]:
    ports = {_OPEN: plan.open_ports, _OTHERS: plan.other_ports}
    return {name: set(map(nf.encode_ifname, members)) for name, members in ports.items()}


def _list_rules(family: Family, rules: GateRules) -> _Rules:
    yield _ARRIVING, nf.in_interface_prefix(PORT_PREFIX) + nf.jump(_FROM_PORT)
    yield _FROM_PORT, nf.in_interface_in(_OTHERS) + nf.accept()
    if family is Family.INET:
        # The check of the reverse path exempts a broadcast from this source.
        for is_forged in (nf.lacks_reverse_path(), nf.ip_source("0.0.0.0/8")):
            yield _FROM_PORT, is_forged + nf.counter() + nf.drop()
        # After br_netfilter's DNAT the kernel forwards these sources, which no rule can attribute to a pod.
        for source in map(nf.ip_source, ("fe80::/10", "::/128")):
            yield _FORWARDED, source + nf.in_interface(rules.bridge) + nf.ct_has_dnat() + nf.counter() + nf.drop()
        yield from _list_tunnel_rules(rules)
        yield from _list_masquerade_rules(rules)
    if rules.closes_new_ports:
        yield from _list_closing_rules(rules.networks)


def _list_closing_rules(networks: tuple[Network, ...]) -> _Rules:
    yield _LEAVING, nf.out_interface_prefix(PORT_PREFIX) + nf.jump(_TO_PORT)
    yield _FROM_PORT, nf.in_interface_in(_OPEN) + nf.accept()
    for name in (_OPEN, _OTHERS):
        yield _TO_PORT, nf.out_interface_in(name) + nf.accept()
    for chain in (_FROM_PORT, _TO_PORT):
        for match in _match_discovery():
            yield chain, match + nf.accept()
        for network in (*networks, *_ON_ANY_LINK):
            for end in (_SOURCE, _DESTINATION):
                yield chain, _match_network(end, network) + nf.counter() + nf.drop()
        # Docker's ports have the same prefix, and not every kernel can match a port's bridge (nft_meta_bridge).
        for ethertype in _ETHERTYPES.values():
            yield chain, nf.network_protocol(ethertype) + nf.accept()
        yield chain, nf.counter() + nf.drop()


def _match_discovery() -> Iterator[nf.Expression]:
    yield nf.network_protocol(_ARP)
    for kinds, hops in ((ND_TYPES, ND_HOP_LIMIT), (MLD_TYPES, MLD_HOP_LIMIT)):
        on_link = nf.network_protocol(_ETHERTYPES[6]) + nf.network_bytes(_HOP_LIMIT, bytes((hops,)))
        yield from (on_link + nf.icmp(6, kind) for first, last in kinds for kind in range(first, last + 1))


def _match_network(end: dict[int, int], network: Network) -> nf.Expression:
    has_version = nf.network_protocol(_ETHERTYPES[network.version])
    mask = network.netmask.packed if network.num_addresses > 1 else b""
    return has_version + nf.network_bytes(end[network.version], network[0].packed, mask)


def _list_tunnel_rules(rules: GateRules) -> _Rules:
    """Yield the rules that keep pods from sending to a tunnel.

    All three chains follow DNAT, so a Service is no way round.
    """
    tunnels = [nf.destination_port(nf.TransportProtocol.UDP, port) for port in sorted(rules.vxlan_ports)]
    if rules.has_ipip:
        tunnels.append(nf.protocol(socket.IPPROTO_IPIP))
    drop = nf.counter() + nf.drop()
    for to_tunnel in tunnels:
        for chain in (_TO_NODE, _FORWARDED):
            yield chain, to_tunnel + nf.in_interface(rules.bridge) + drop
            # A pod of another node reaches a node port from outside, and may be masqueraded.
            yield chain, to_tunnel + nf.ct_has_dnat() + drop
        # What IPVS forwards passes neither of those.
        for network in rules.networks:
            yield _LEAVING, to_tunnel + nf.ip_source(str(network)) + drop


def _list_masquerade_rules(rules: GateRules) -> _Rules:
    # Every packet before the first reply is NEW, but kube-proxy marks only the one that creates the entry.
    is_new = nf.ct_is_unconfirmed()
    yield _TRANSLATED, is_new + nf.in_interface(rules.bridge) + nf.from_this_host() + nf.jump(_MASQUERADED)
    # kube-proxy masquerades the clients of a node port on every network.
    is_marked = nf.ct_has_dnat() + nf.mark(0, negate=True)
    yield _UNTRANSLATED, is_new + nf.in_interface(rules.bridge) + is_marked + nf.jump(_MARKED)
    yield _MASQUERADED, nf.ct_has_dnat() + nf.jump(_VIA_SERVICE)
    yield _MASQUERADED, nf.ct_has_dnat() + nf.accept()
    for network in rules.remote_networks:
        for name in _COUNTERS:
            yield name, nf.ip_destination(str(network)) + nf.named_counter(name)
