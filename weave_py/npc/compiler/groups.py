"""Plans how ingress policies apply to broadcast and multicast, whose destination is no pod's address.

The bridge makes a copy for each port, but the IP hooks do not see the port. So each copy for a pod that ingress rules
can deny, a *receiver*, takes these steps:

1. The table `bridge weave_npc` writes the port's tag into the tc priority. A veth clears that, so no pod can set it.
2. After the egress rules, the chain `receivers` replaces the destination by the pod's address, from a map of tags.
3. The ingress rules judge the copy like a unicast packet.
4. The chain `restore-group` takes the destination back from conntrack. Checksums are never touched.

NetworkPolicy exempts the groups that a pod has chosen to join. Those that its kernel joins count as broadcast.

Only a pod knows its prefix length, and it accepts its subnet's broadcast address in a frame to any MAC address. So a
copy is judged if its destination is the broadcast address of *any* subnet around the pod's address. Judging every
foreign destination would report each flooded unicast frame as a connection to the pod.
"""

import sys
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Set

from weave_py.npc.compiler import plan
from weave_py.npc.compiler.plan import Chain, ElementSet, FilteredPodPort, Rule, UnknownPorts
from weave_py.npc.compiler.plan_edit import PlanEditor
from weave_py.npc.model.link_local import ANONYMOUS_SOURCES
from weave_py.npc.model.verdict import MULTICAST

RECEIVERS, _RESTORE = "receivers", "restore-group"
# By address size in bytes: the IP version, and the name and type of the map from tags to addresses.
_MAPS = {4: (4, "receivers4", plan.Key.PRIORITY_TO_ADDRESS4), 16: (6, "receivers6", plan.Key.PRIORITY_TO_ADDRESS6)}
# No qdisc has these handles, and pfifo_fast reads only the lowest four bits.
_TAG, _TAG_MASK, _HAS_DENY_RULE = 0x7E600000, 0xFFE00000, 0x00100000
_IGMP = 2
_SLOTS, _SLOT_SHIFT = 1 << 16, 4
IS_TAGGED = plan.HasPriority(_TAG, _TAG_MASK)
# For each range of groups: all hosts, and the solicited-node groups (RFC 1112, RFC 4291).
JOINED_BY_KERNEL = dict(zip(MULTICAST, (("224.0.0.1/32",), ("ff02::1/128", "ff02::1:ff00:0/104")), strict=True))


def plan_ports(
    ports: Mapping[str, tuple[bytes, ...]],
    pods: Iterable[tuple[bytes, ...]],
    filtered: Set[bytes],
    isolated: Set[bytes],
    with_deny_rule: Set[bytes],
) -> Iterator[FilteredPodPort]:
    """Yield the ports that have a `filtered` address. A tag follows from the name, so it outlasts other ports."""
    slots: set[int] = set()
    of_same_pod = {address: addresses for addresses in pods for address in addresses}
    for name, addresses in sorted(ports.items()):
        if filtered.isdisjoint(addresses):
            continue
        tag, has_deny_rule = 0, not with_deny_rule.isdisjoint(addresses)
        if has_deny_rule or not isolated.isdisjoint(addresses):
            slot = zlib.crc32(name.encode()) % _SLOTS
            while slot in slots:
                slot = (slot + 1) % _SLOTS
            slots.add(slot)
            tag = _TAG | (_HAS_DENY_RULE if has_deny_rule else 0) | slot << _SLOT_SHIFT
        siblings = frozenset(of_same_pod.get(addresses[0], ())).difference(addresses)
        yield FilteredPodPort(name, tuple(address for address in addresses if address in filtered), tag, siblings)


def plan_unknown_ports(
    ports: Mapping[str, tuple[bytes, ...]], isolated: Set[bytes], deniable: Set[bytes], *, multicast: bool
) -> UnknownPorts | None:
    """Return None if all receivers' ports are known. Those that are `deniable` can be denied a chosen group too."""
    placed = {address for addresses in ports.values() for address in addresses}
    if isolated <= placed and deniable <= placed:
        return None
    return UnknownPorts(frozenset(ports), multicast and deniable <= placed)


def list_broadcast_addresses(port: FilteredPodPort) -> set[bytes]:
    """Both ends of all IPv4 subnets around the port's addresses. Before Linux 5.14, the lowest is a broadcast too."""
    numbers = [int.from_bytes(address, "big") for address in port.addresses if len(address) == 4]
    host_masks = [(1 << bits) - 1 for bits in range(2, 32)]
    ends = {end for number in numbers for mask in host_masks for end in (number & ~mask, number | mask)}
    return {end.to_bytes(4, "big") for end in ends}.difference(port.addresses, port.siblings)


def match_chosen_groups(*, tracked: bool) -> Iterator[tuple[plan.Match, ...]]:
    """Match the groups that reach a pod only if it joins them; with `tracked`, after the destination was replaced."""
    match = plan.TrackedToNetwork if tracked else plan.ToNetwork
    for groups, exceptions in JOINED_BY_KERNEL.items():
        yield match(groups), *(match(group, negate=True) for group in exceptions)


def update_receiver_maps(editor: PlanEditor, receivers: Collection[FilteredPodPort]) -> None:
    """Map each tag to an address of its port in each family. The maps exist only while there are receivers."""
    for size, (_, name, key) in _MAPS.items():
        if not receivers:
            if name in editor.plan.sets:
                editor.drop_set(name)
            continue
        if name not in editor.plan.sets:
            editor.add_set(ElementSet(name, key))
        planned = editor.plan.sets[name]
        assert isinstance(planned, ElementSet)
        by_tag = {port.tag: address for port in receivers for address in port.addresses if len(address) == size}
        wanted = {tag.to_bytes(4, sys.byteorder) + address for tag, address in by_tag.items()}
        for element in planned.elements - wanted:
            editor.remove_element(planned, element)
        editor.add_elements(planned, wanted - planned.elements)


def make_receivers_chain(link_local_drops: str, *, multicast: bool) -> Chain:
    """Create the chain that gives a tagged copy its pod's address, or else a verdict."""
    accept, drop = (plan.Accept(),), (plan.Drop(),)
    only_isolated, has_deny_rule = (plan.HasPriority(bit, _HAS_DENY_RULE) for bit in (0, _HAS_DENY_RULE))
    rules = [Rule((plan.ToNetwork(MULTICAST[0]), plan.IpProtocol(_IGMP)), accept, "IGMP")]
    if multicast:
        rules += [Rule((only_isolated, *group), accept, "multicast") for group in match_chosen_groups(tracked=False)]
    rules += [Rule((plan.FromNetwork(source),), (plan.Jump(link_local_drops),)) for source in ANONYMOUS_SOURCES]
    rules.append(Rule((has_deny_rule, plan.FromNetwork("0.0.0.0/32")), drop, "might be any pod"))
    rules.append(Rule((plan.Untracked(),), drop, "could not be restored"))
    rules += [Rule((), (plan.SetDestination(version, name), plan.Return())) for version, name, _ in _MAPS.values()]
    return Chain(RECEIVERS, (*rules, Rule((), drop, "the pod has no address in this family")))


def make_restore_chain(ingress: plan.Base) -> Chain:
    """Only new packets were given another destination. For a reply, conntrack's would be the source."""
    untagged = Rule((plan.HasPriority(_TAG, _TAG_MASK, negate=True),), (plan.Accept(),))
    rules = (Rule((plan.New(),), (plan.RestoreDestination(version),)) for version in (4, 6))
    return Chain(_RESTORE, (untagged, *rules), plan.Base(ingress.hook, ingress.priority + 1))
