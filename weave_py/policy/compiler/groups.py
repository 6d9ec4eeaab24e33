"""Plans how ingress policies apply to broadcast and multicast, whose destination is no pod's address.

The bridge makes a copy for each port, but the IP hooks do not see the port. So each copy for a pod that ingress rules
can deny, a *receiver*, takes these steps:

1. The table `bridge weave_npc` writes the port's tag into the tc priority. A veth clears that, so no pod can set it.
2. After the egress rules, the chain `receivers` replaces the destination by the pod's address, from a map of tags.
3. The ingress rules judge the copy like a unicast packet.
4. The chain `restore-group` takes the destination back from conntrack. Checksums are never touched.

`group_egress` takes the same steps for the senders' egress rules. If only it needs a port's tag, that has a bit which
hides it from `receivers`.

Only a pod knows its prefix length, and it accepts its subnet's broadcast address in a frame to any MAC address. So a
copy is judged if its destination is the broadcast address of *any* subnet around the pod's address. Judging every
foreign destination would report each flooded unicast frame as a connection to the pod.
"""

import sys
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Set

from weave_py.policy.compiler import plan
from weave_py.policy.compiler.plan import Chain, ElementSet, FilteredPodPort, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.model.link_local import ANONYMOUS_SOURCES

RECEIVERS, _RESTORE = "receivers", "restore-group"
# By address size in bytes: the IP version, and the name and type of the map from tags to addresses.
_MAPS = {4: (4, "receivers4", plan.Key.PRIORITY_TO_ADDRESS4), 16: (6, "receivers6", plan.Key.PRIORITY_TO_ADDRESS6)}
# No qdisc has these handles, and pfifo_fast reads only the lowest four bits.
_TAG, _TAG_MASK, _HAS_DENY_RULE = 0x7E600000, 0xFFE00000, 0x00100000
_HIDDEN = 0x00800000
_SLOTS, _SLOT_SHIFT = 1 << 16, 4
IS_TAGGED = plan.HasPriority(_TAG, _TAG_MASK)
HAS_ANY_TAG, HAS_NO_TAG = (plan.HasPriority(_TAG, _TAG_MASK & ~_HIDDEN, negate) for negate in (False, True))
SET_DESTINATION = tuple(plan.SetDestination(version, name) for version, name, _ in _MAPS.values())


def plan_ports(
    ports: Mapping[str, tuple[bytes, ...]],
    pods: Iterable[tuple[bytes, ...]],
    filtered: Set[bytes],
    isolated: Set[bytes],
    with_deny_rule: Set[bytes],
    with_tag: Set[bytes],
) -> Iterator[FilteredPodPort]:
    """Yield the ports of pods that are `filtered` or `with_tag`. A tag follows from the name, and outlasts others."""
    slots: set[int] = set()
    of_same_pod = {address: addresses for addresses in pods for address in addresses}
    for name, addresses in sorted(ports.items()):
        if filtered.isdisjoint(addresses) and with_tag.isdisjoint(addresses):
            continue
        tag, has_deny_rule = 0, not with_deny_rule.isdisjoint(addresses)
        is_judged = has_deny_rule or not isolated.isdisjoint(addresses)
        if is_judged or not with_tag.isdisjoint(addresses):
            slot = zlib.crc32(name.encode()) % _SLOTS
            while slot in slots:
                slot = (slot + 1) % _SLOTS
            slots.add(slot)
            tag = _TAG | (_HAS_DENY_RULE if has_deny_rule else 0) | (0 if is_judged else _HIDDEN) | slot << _SLOT_SHIFT
        siblings = frozenset(of_same_pod.get(addresses[0], ())).difference(addresses)
        own = tuple(address for address in addresses if address in filtered or address in with_tag)
        yield FilteredPodPort(name, own, tag, siblings, not filtered.isdisjoint(addresses))


def plan_unknown_ports(ports: Mapping[str, tuple[bytes, ...]], deniable: Set[bytes]) -> frozenset[str] | None:
    """Return the known ports, or None if they include those of all pods to which a copy can be denied."""
    return None if deniable <= {address for addresses in ports.values() for address in addresses} else frozenset(ports)


def is_receiver(port: FilteredPodPort) -> bool:
    return port.tag & _TAG_MASK == _TAG


def list_broadcast_addresses(port: FilteredPodPort) -> set[bytes]:
    """Both ends of all IPv4 subnets around the port's addresses. Before Linux 5.14, the lowest is a broadcast too."""
    numbers = [int.from_bytes(address, "big") for address in port.addresses if len(address) == 4]
    host_masks = [(1 << bits) - 1 for bits in range(2, 32)]
    ends = {end for number in numbers for mask in host_masks for end in (number & ~mask, number | mask)}
    return {end.to_bytes(4, "big") for end in ends}.difference(port.addresses, port.siblings)


def update_receiver_maps(editor: PlanEditor, receivers: Collection[FilteredPodPort], *, is_needed: bool) -> None:
    """Map each tag to an address of its port in each family."""
    for size, (_, name, key) in _MAPS.items():
        if not is_needed:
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


def make_receivers_chain(link_local_drops: str) -> Chain:
    """Create the chain that gives a tagged copy its pod's address, or else a verdict."""
    drop, has_deny_rule = (plan.Drop(),), plan.HasPriority(_HAS_DENY_RULE, _HAS_DENY_RULE)
    rules = [Rule((plan.FromNetwork(source),), (plan.Jump(link_local_drops),)) for source in ANONYMOUS_SOURCES]
    rules.append(Rule((has_deny_rule, plan.FromNetwork("0.0.0.0/32")), drop, "might be any pod"))
    rules.append(Rule((plan.Untracked(),), drop, "could not be restored"))
    rules += [Rule((), (action, plan.Return())) for action in SET_DESTINATION]
    return Chain(RECEIVERS, (*rules, Rule((), drop, "the pod has no address in this family")))


def make_restore_chain(ingress: plan.Base) -> Chain:
    """Return the chain that restores the destination of a group's packet.

    Only new packets were given another destination. For a reply, conntrack's would be the source.
    """
    untagged = Rule((HAS_NO_TAG,), (plan.Accept(),))
    rules = (Rule((plan.New(),), (plan.RestoreDestination(version),)) for version in (4, 6))
    return Chain(_RESTORE, (untagged, *rules), plan.Base(ingress.hook, ingress.priority + 1))
