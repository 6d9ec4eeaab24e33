"""The table `bridge weave_npc`: drops the frames that a pod would accept as IP, but that no policy can judge.

br_netfilter passes no frame with a VLAN tag to the IP hooks, while a receiver ignores any number of tags with VLAN ID
0. The sysctl that changes the former applies to all bridges of the host, and to one tag only. Tagged packets are
therefore dropped if the policies could forbid them without the tag; those between other containers pass.

Packets from 0.0.0.0 belong to no pod, though every pod may send them. Only DHCP and IGMP need that address.

Only this table sees ports. It therefore also marks each pod's copy of broadcast and multicast for the policies
(`weave_py.policy.compiler.groups`).

The table exists only while it has something to protect. Rules that name no address apply to the ports of filtered pods,
or to the ports of all containers while one of these is unknown. Source: IEEE 802.1Q, RFC 2131, RFC 3376.
"""

import socket
from collections.abc import Collection, Iterator, Set
from functools import lru_cache
from ipaddress import ip_network

from linux.nft import expressions as nf
from linux.nft.audit import explain_differences
from linux.nft.elements import Key, KeyType, SetMember
from linux.nft.own_tables import POLICY_FRAMES
from linux.nft.ruleset import Description, Family, Hook, Transaction
from linux.nft.wire import NftSession
from weave_py.policy.compiler.groups import RECEIVERS, list_broadcast_addresses
from weave_py.policy.compiler.plan import TABLE, FilteredPodPort, FramePlan, Log
from weave_py.policy.model.link_local import ANONYMOUS_SOURCES, LINK_LOCAL
from weave_py.policy.model.multicast import MULTICAST
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.traffic import Direction
from weave_py.policy.model.verdict import ICMP6, MLD_HOP_LIMIT, MLD_TYPES, ND_HOP_LIMIT, ND_TYPES

FRAME_TABLE = str(POLICY_FRAMES)
# The chain that counts, logs and drops tagged frames.
TAG_DROPS = "vlan-tag"
_COMMENT = "frames that network policy cannot judge; rewritten by weave-npc"
_TAGGED, _TWO_TAGS, _TWO_TAGS_PODS = "tagged", "two-tags", "two-tags-pods"
_CONTAINERS, _TWO_TAGS_CONTAINERS, _ANONYMOUS = "containers", "two-tags-containers", "anonymous"
_GROUPS, _TWO_TAGS_GROUPS = "tagged-groups", "two-tags-groups"
_TO_SUBNET, _FLOODED = "to-subnet", "flooded"
_UNKNOWN_PORT, _TWO_TAGS_UNKNOWN_PORT = "unknown-port", "two-tags-unknown-port"
_TO_PORT, _CLOSED = "to-port", "closed"
_BASE_CHAINS = {"forward": Hook.FORWARD, "input": Hook.INPUT}
_CHAINS = (
    _TAGGED, _TWO_TAGS, _TWO_TAGS_PODS, _CONTAINERS, _TWO_TAGS_CONTAINERS, _GROUPS, _TWO_TAGS_GROUPS, TAG_DROPS,
    _ANONYMOUS, RECEIVERS, _TO_SUBNET, _FLOODED, _UNKNOWN_PORT, _TWO_TAGS_UNKNOWN_PORT, _TO_PORT, _CLOSED,
)  # fmt: skip
_PRIORITY = -200
_PORT_PREFIX = "vethwepl"
_TAG_TYPES, _TAG_BYTES = (0x8100, 0x88A8), 4
_DHCP_PORT = 67
_ARP = 0x0806
# The rules of all pods are written again when one ends.
_CACHED_ADDRESSES = 1024
# The EtherTypes, by address size in bytes.
_ETHERTYPES = {4: 0x0800, 16: 0x86DD}
_SETS = {4: "pods4", 16: "pods6"}
_PORTS, _KNOWN_PORTS, _BROADCASTS = "ports", "known-ports", "broadcasts"
_KEYS: dict[str, KeyType] = {
    _SETS[4]: Key.IPV4,
    _SETS[16]: Key.IPV6,
    _BROADCASTS: (Key.INTERFACE, Key.IPV4),
    **dict.fromkeys((_PORTS, _KNOWN_PORTS), Key.INTERFACE),
}
_UNSPECIFIED, _BROADCAST = ip_network("0.0.0.0/32"), ip_network("255.255.255.255/32")
_ABOVE_UNICAST = ip_network("224.0.0.0/3")
_ANY_GROUP = (*map(ip_network, MULTICAST), _BROADCAST, _UNSPECIFIED)
# The group bit of a MAC address, and its mask.
_GROUP_MACS, _UNICAST_MACS = ("010000000000", "010000000000"), ("000000000000", "010000000000")
_SOURCE, _DESTINATION = {4: 12, 16: 8}, {4: 16, 16: 24}
_NEXT_HEADER, _HOP_LIMIT, _IPV6_HEADER = 6, 7, 40


class FrameTable:
    """The table `bridge weave_npc`. The methods block for about a millisecond, and raise NftError."""

    def __init__(self, channel: NftSession) -> None:
        self._channel = channel
        # The plan in the kernel; None until the table has been written or found correct.
        self._written: FramePlan | None = None

    def replace(self, plan: FramePlan) -> None:
        """Write the whole table, or remove it if the plan needs none."""
        self._written = None
        if plan.needs_table:
            self._channel.commit(_build_table(plan).messages)
        else:
            POLICY_FRAMES.remove(self._channel)
        self._written = plan

    def update(self, after: FramePlan) -> None:
        """Follow a change of the plan. A pod that starts costs only its own elements and rules."""
        before = self._written
        if before == after:
            return
        if before is None or not before.needs_table or not after.needs_table:
            self.replace(after)
            return
        change = Transaction(TABLE, Family.BRIDGE)
        if _has_only_new_pods(before, after):
            _add_pods(change, after.filtered - before.filtered, after.ports - before.ports)
        else:
            # The chains stay, since the kernel drops queued DNS responses when a base chain is deleted.
            for chain in (*_BASE_CHAINS, *_CHAINS):
                change.flush_chain(chain)
            for name in _KEYS.keys() - {_BROADCASTS}:
                change.flush_set(name)
            _fill_table(change, after)
        _update_broadcasts(change, before.ports, after.ports)
        self._channel.commit(change.messages)
        self._written = after

    def audit(self, plan: FramePlan) -> list[str]:
        """The objects that differ from the plan; empty if none."""
        if plan.needs_table:
            differences = explain_differences(POLICY_FRAMES.compare(_build_table(plan), self._channel))
        else:
            differences = ["left over"] if POLICY_FRAMES.exists(self._channel) else []
        self._written = None if differences else plan
        return [f"{FRAME_TABLE}: {difference}" for difference in differences]


def _has_only_new_pods(before: FramePlan, after: FramePlan) -> bool:
    return (
        before.filtered <= after.filtered
        and before.ports <= after.ports
        and (before.pod_networks, before.closed) == (after.pod_networks, after.closed)
        and before.known_ports == after.known_ports
        and (bool(before.filtered), bool(before.ports)) == (bool(after.filtered), bool(after.ports))
        and before.has_all_ports == after.has_all_ports
    )


def _build_table(plan: FramePlan) -> Description:
    change = Description(TABLE, Family.BRIDGE)
    change.unordered_chains = {_TWO_TAGS_PODS, RECEIVERS}
    change.replace_table(_COMMENT)
    for name, key in _KEYS.items():
        change.add_set(name, key)
    for chain, hook in _BASE_CHAINS.items():
        change.add_chain(chain, hook, _PRIORITY)
    for chain in _CHAINS:
        change.add_chain(chain)
    _fill_table(change, plan)
    _update_broadcasts(change, frozenset(), plan.ports)
    return change


def _fill_table(change: Transaction, plan: FramePlan) -> None:
    rules = list(_list_closing_rules()) if plan.closes_unknown else []
    rules += [*_list_unicast_rules(plan), *_list_tag_rules(plan.closed), *_list_flood_rules(plan)]
    if plan.filtered:
        rules += _list_container_rules(knows_ports=plan.has_all_ports)
    if plan.filtered or plan.ports:
        rules += _list_group_rules()
    if (known := plan.known_ports) is not None:
        change.add_members(_KNOWN_PORTS, Key.INTERFACE, (SetMember(nf.encode_ifname(name)) for name in known))
        rules += () if plan.closes_unknown else _list_unknown_port_rules(plan.pod_networks)
    for chain, expressions in rules:
        change.add_rule(chain, expressions)
    _add_pods(change, plan.filtered, plan.ports)


def _add_pods(change: Transaction, addresses: Collection[bytes], ports: Collection[FilteredPodPort]) -> None:
    """Add the rules for these pods' addresses.

    Behind a second tag, each address has its own rules: nft could not load a saved ruleset with a set look-up.
    """
    for size, name in _SETS.items():
        change.add_members(name, _KEYS[name], (SetMember(address) for address in addresses if len(address) == size))
    for address in addresses:
        for rule in _encode_pod_rules(address):
            change.add_rule(_TWO_TAGS_PODS, rule)
    names = (nf.encode_ifname(port.name) for port in ports if port.is_filtered)
    change.add_members(_PORTS, Key.INTERFACE, map(SetMember, names))
    for port in ports:
        if port.tag:
            change.add_rule(RECEIVERS, nf.out_interface(port.name), nf.set_priority(port.tag), nf.return_to_caller())


def _update_broadcasts(change: Transaction, before: Set[FilteredPodPort], after: Set[FilteredPodPort]) -> None:
    """Update the ports' broadcast addresses. Each port has dozens, so only the difference is written."""
    old, new = (
        {nf.encode_ifname(port.name) + address for port in ports for address in list_broadcast_addresses(port)}
        for ports in (before - after, after - before)
    )
    change.delete_members(_BROADCASTS, _KEYS[_BROADCASTS], map(SetMember, old - new))
    change.add_keys(_BROADCASTS, new - old)


@lru_cache(_CACHED_ADDRESSES)
def _encode_pod_rules(address: bytes) -> tuple[nf.Expression, ...]:
    size = len(address)
    has_type, refuse = _match_type(_ETHERTYPES[size], 2), nf.jump(TAG_DROPS)
    return tuple(
        has_type + nf.network_bytes(_TAG_BYTES + end[size], address) + refuse for end in (_SOURCE, _DESTINATION)
    )


def _match_type(ethertype: int, tags: int) -> nf.Expression:
    """Frames with this EtherType after one or two tags.

    For two, another rule must have matched the second tag: nft 1.0 aborts when it lists both matches in one rule.
    """
    return nf.network_protocol(ethertype) if tags == 1 else nf.network_bytes(2, ethertype.to_bytes(2, "big"))


def _match_network(network: Network, offsets: dict[int, int], tags: int) -> nf.Expression:
    size = network.max_prefixlen // 8
    offset = offsets[size] + (tags - 1) * _TAG_BYTES
    in_network = nf.network_bytes(offset, network.network_address.packed, network.netmask.packed)
    return _match_type(_ETHERTYPES[size], tags) + in_network


def _list_tag_rules(closed: Collection[Network]) -> Iterator[tuple[str, nf.Expression]]:
    """The chain and the expressions of each rule that drops tagged frames by their addresses."""
    refuse = nf.jump(TAG_DROPS)
    for tag_type in _TAG_TYPES:
        yield "forward", nf.ethertype(tag_type) + nf.jump(_TAGGED)
        yield _TAGGED, _match_type(tag_type, 1) + nf.jump(_TWO_TAGS)
    yield _TWO_TAGS, nf.jump(_TWO_TAGS_PODS)
    for size, name in _SETS.items():
        for offset in (_SOURCE[size], _DESTINATION[size]):
            yield _TAGGED, _match_type(_ETHERTYPES[size], 1) + nf.network_bytes_in(offset, size, name) + refuse
    for network in closed:
        yield _TAGGED, _match_network(network, _DESTINATION, 1) + refuse
        yield _TWO_TAGS, _match_network(network, _DESTINATION, 2) + refuse
    log = Log(f"wnpc:{Direction.INGRESS.value}:{TAG_DROPS}")
    for ethertype in _ETHERTYPES.values():
        logged = nf.limit(log.rate, log.burst) + nf.log(log.prefix, log.group, log.snaplen)
        yield TAG_DROPS, _match_type(ethertype, 1) + logged
    yield TAG_DROPS, nf.counter() + nf.drop()


def _list_closing_rules() -> Iterator[tuple[str, nf.Expression]]:
    """The rules that close a container until the plan has it.

    They need its port, since the plan may still have its address as that of an earlier container.
    """
    close, leave = nf.jump(_CLOSED), nf.return_to_caller()
    yield "forward", nf.in_interface_prefix(_PORT_PREFIX) + nf.in_interface_in(_KNOWN_PORTS, negate=True) + close
    yield "forward", nf.out_interface_prefix(_PORT_PREFIX) + nf.jump(_TO_PORT)
    yield _TO_PORT, nf.out_interface_in(_KNOWN_PORTS, negate=True) + close
    for size, name in _SETS.items():
        yield _TO_PORT, _match_type(_ETHERTYPES[size], 1) + nf.network_bytes_in(_DESTINATION[size], size, name) + leave
    yield from ((_TO_PORT, _match_network(group, _DESTINATION, 1) + leave) for group in _ANY_GROUP)
    yield _TO_PORT, _match_type(_ETHERTYPES[4], 1) + nf.out_interface_and_destination_in(_BROADCASTS) + leave
    yield from ((_TO_PORT, _match_type(ethertype, 1) + close) for ethertype in _ETHERTYPES.values())
    yield _CLOSED, nf.ethertype(_ARP) + leave
    yield from ((_CLOSED, rule) for rule in _exempt_discovery(1))
    yield _CLOSED, nf.counter() + nf.drop()


def _list_unicast_rules(plan: FramePlan) -> Iterator[tuple[str, nf.Expression]]:
    """Spare most packets all other rules, which concern only tags, IPv6, groups and the source 0.0.0.0."""

    def exclude(offsets: dict[int, int], network: Network) -> nf.Expression:
        return nf.network_bytes(offsets[4], network.network_address.packed, network.netmask.packed, negate=True)

    has_source = _match_type(_ETHERTYPES[4], 1) + exclude(_SOURCE, _UNSPECIFIED)
    yield "input", has_source + nf.to_macs(*_UNICAST_MACS) + nf.accept()
    if plan.known_ports is not None and not plan.closes_unknown:
        return
    is_unicast = has_source + exclude(_DESTINATION, _UNSPECIFIED) + exclude(_DESTINATION, _ABOVE_UNICAST)
    # This match comes last, since nft would otherwise take it for implied, and omit it from a saved ruleset.
    accept_untagged = nf.ethertype(_ETHERTYPES[4]) + nf.accept()
    yield "forward", nf.protocol(socket.IPPROTO_TCP) + is_unicast + accept_untagged
    yield "forward", is_unicast + nf.out_interface_and_destination_in(_BROADCASTS, negate=True) + accept_untagged


def _list_container_rules(*, knows_ports: bool) -> Iterator[tuple[str, nf.Expression]]:
    """The rules for packets whose addresses are unreadable, or belong to no pod."""
    if knows_ports:
        from_container, to_container = nf.in_interface_in(_PORTS), nf.out_interface_in(_PORTS)
    else:
        from_container, to_container = nf.in_interface_prefix(_PORT_PREFIX), nf.out_interface_prefix(_PORT_PREFIX)
    for port in (from_container, to_container):
        yield _TAGGED, port + nf.jump(_CONTAINERS)
        yield _TWO_TAGS, port + nf.jump(_TWO_TAGS_CONTAINERS)
    for tag_type in _TAG_TYPES:
        yield "input", _match_type(tag_type, 1) + from_container + nf.jump(_TWO_TAGS_CONTAINERS)
        yield _TWO_TAGS_CONTAINERS, _match_type(tag_type, 2) + nf.jump(TAG_DROPS)
    yield _TWO_TAGS_CONTAINERS, _match_network(_UNSPECIFIED, _SOURCE, 2) + nf.jump(TAG_DROPS)
    for tags, chain in enumerate((_CONTAINERS, _TWO_TAGS_CONTAINERS), 1):
        yield from ((chain, rule) for rule in (*_exempt_discovery(tags), *_refuse_link_local(tags)))
    is_anonymous = _match_network(_UNSPECIFIED, _SOURCE, 1)
    yield "forward", is_anonymous + to_container + nf.jump(_ANONYMOUS)
    for chain in _BASE_CHAINS:
        yield chain, is_anonymous + from_container + nf.jump(_ANONYMOUS)
    yield _ANONYMOUS, nf.destination_port(nf.TransportProtocol.UDP, _DHCP_PORT) + nf.return_to_caller()
    yield _ANONYMOUS, nf.protocol(socket.IPPROTO_IGMP) + nf.return_to_caller()
    yield _ANONYMOUS, nf.counter() + nf.drop()


def _list_group_rules() -> Iterator[tuple[str, nf.Expression]]:
    """The rules for broadcast and multicast to a filtered pod. Linux accepts these in a frame to any MAC address."""
    for tags, (caller, chain) in enumerate(((_TAGGED, _GROUPS), (_TWO_TAGS, _TWO_TAGS_GROUPS)), 1):
        yield caller, nf.out_interface_in(_PORTS) + nf.jump(chain)
        yield from ((chain, rule) for rule in _exempt_discovery(tags))
        yield from ((chain, _match_network(group, _DESTINATION, tags) + nf.jump(TAG_DROPS)) for group in _ANY_GROUP)
    to_subnet = _match_type(_ETHERTYPES[4], 1) + nf.out_interface_and_destination_in(_BROADCASTS)
    yield _GROUPS, to_subnet + nf.jump(TAG_DROPS)
    # No set can be used behind a second tag.
    yield _TWO_TAGS_GROUPS, _match_type(_ETHERTYPES[4], 2) + nf.jump(TAG_DROPS)
    for group in _ANY_GROUP:
        yield "forward", _match_network(group, _DESTINATION, 1) + nf.jump(RECEIVERS)
    yield "forward", to_subnet + nf.jump(_TO_SUBNET)
    # TCP accepts no broadcast.
    yield _TO_SUBNET, nf.protocol(socket.IPPROTO_TCP) + nf.return_to_caller()
    # If this copy were allowed, it would create a conntrack entry for the other pod.
    yield _TO_SUBNET, _match_filtered_destination() + nf.counter() + nf.drop()
    yield _TO_SUBNET, nf.jump(RECEIVERS)


def _match_filtered_destination() -> nf.Expression:
    return _match_type(_ETHERTYPES[4], 1) + nf.network_bytes_in(_DESTINATION[4], 4, _SETS[4])


def _list_node_groups(pod_networks: Collection[Network]) -> list[Network]:
    """The multicast and broadcast addresses that the node accepts on its bridge."""
    ends = [ip_network(net[end]) for net in pod_networks if net.version == 4 and net.prefixlen < 31 for end in (0, -1)]
    return [*_ANY_GROUP, *ends]


def _list_flood_rules(plan: FramePlan) -> Iterator[tuple[str, nf.Expression]]:
    """Return the rules for the node's copy of a frame to a group.

    That copy confirms the conntrack entry, even if a policy drops all other copies.
    """
    for ethertype in _ETHERTYPES.values():
        yield "input", nf.to_macs(*_GROUP_MACS) + nf.ethertype(ethertype) + nf.jump(_FLOODED)
    for group in _list_node_groups(plan.pod_networks):
        yield _FLOODED, _match_network(group, _DESTINATION, 1) + nf.return_to_caller()
    # All bridges of the host meet these rules, and other IPv4 packets may be the broadcasts of their subnets.
    matches = [_match_type(_ETHERTYPES[16], 1), _match_filtered_destination()]
    matches.append(_match_type(_ETHERTYPES[4], 1) + nf.network_bytes_in(_SOURCE[4], 4, _SETS[4]))
    matches += (_match_network(one, _DESTINATION, 1) for one in (*plan.pod_networks, *plan.closed) if one.version == 4)
    yield from ((_FLOODED, match + nf.counter() + nf.drop()) for match in matches)


def _list_unknown_port_rules(pod_networks: Collection[Network]) -> Iterator[tuple[str, nf.Expression]]:
    """The rules that drop the copies of broadcast and multicast whose receiver is unknown."""
    refuse, leave = nf.counter() + nf.drop(), nf.return_to_caller()
    for tags, (caller, chain) in enumerate((("forward", _UNKNOWN_PORT), (_TWO_TAGS, _TWO_TAGS_UNKNOWN_PORT)), 1):
        yield caller, nf.out_interface_prefix(_PORT_PREFIX) + nf.jump(chain)
        yield chain, nf.out_interface_in(_KNOWN_PORTS) + leave
        yield from ((chain, rule) for rule in _exempt_discovery(tags))
    yield from ((_UNKNOWN_PORT, rule) for rule in _exempt_mld())
    to_multicast = _match_network(ip_network(MULTICAST[0]), _DESTINATION, 1)
    yield _UNKNOWN_PORT, to_multicast + nf.protocol(socket.IPPROTO_IGMP) + leave
    yield _UNKNOWN_PORT, _match_filtered_destination() + leave
    for tags, chain in enumerate((_UNKNOWN_PORT, _TWO_TAGS_UNKNOWN_PORT), 1):
        for group in _list_node_groups(pod_networks):
            yield chain, _match_network(group, _DESTINATION, tags) + refuse
        yield chain, nf.to_macs(*_GROUP_MACS) + _match_type(_ETHERTYPES[4], tags) + refuse


def _exempt_mld() -> Iterator[nf.Expression]:
    to_group = _match_network(ip_network(MULTICAST[1]), _DESTINATION, 1)
    on_link = to_group + nf.network_bytes(_HOP_LIMIT, bytes((MLD_HOP_LIMIT,)))
    for kind in (kind for first, last in MLD_TYPES for kind in range(first, last + 1)):
        yield on_link + nf.icmp(6, kind) + nf.return_to_caller()


def _exempt_discovery(tags: int) -> Iterator[nf.Expression]:
    start = (tags - 1) * _TAG_BYTES
    is_on_link = _match_type(_ETHERTYPES[16], tags) + nf.network_bytes(
        start + _NEXT_HEADER, bytes((ICMP6, ND_HOP_LIMIT))
    )
    for kind in (kind for first, last in ND_TYPES for kind in range(first, last + 1)):
        yield is_on_link + nf.network_bytes(start + _IPV6_HEADER, bytes((kind,))) + nf.return_to_caller()


def _refuse_link_local(tags: int) -> Iterator[nf.Expression]:
    for offsets, network in ((_DESTINATION, LINK_LOCAL), *((_SOURCE, source) for source in ANONYMOUS_SOURCES)):
        yield _match_network(ip_network(network), offsets, tags) + nf.jump(TAG_DROPS)
