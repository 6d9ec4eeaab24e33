"""Translates a plan into one nftables transaction, and a change of a plan into three. Sans-IO.

Objects that the kernel refused can be left out (`without`). A refused policy chain stays empty, so that its pod class
still drops the packets, and rules that use a refused set are omitted.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import pairwise

from linux.nft import expressions as nf
from linux.nft.elements import Key, KeyType, SetMember
from linux.nft.ruleset import Description, Hook, Transaction
from weave_py.policy.compiler import control_ports, flow_counters, plan
from weave_py.policy.compiler.plan import Change, Plan, RangeSet, Rule
from weave_py.policy.model.traffic import ALL_PORTS, PortRange
from weave_py.policy.model.verdict import ICMP6
from weave_py.router.bridge.firewall.routing_rules import TUNNEL_MARK

_COMMENT = "network policy of weave; rewritten by weave-npc"
_KEYS: dict[str, Key] = {
    "ipv4_addr": Key.IPV4,
    "ipv6_addr": Key.IPV6,
    "inet_proto": Key.PROTOCOL,
    "inet_service": Key.PORT,
}
_MAP_VALUES = {plan.Key.PRIORITY_TO_ADDRESS4: Key.IPV4, plan.Key.PRIORITY_TO_ADDRESS6: Key.IPV6}
_FIELDS = {
    plan.Field.SOURCE4: nf.PacketField.SOURCE4,
    plan.Field.SOURCE6: nf.PacketField.SOURCE6,
    plan.Field.DESTINATION4: nf.PacketField.DESTINATION4,
    plan.Field.DESTINATION6: nf.PacketField.DESTINATION6,
    plan.Field.PROTOCOL: nf.PacketField.PROTOCOL,
    plan.Field.PORT: nf.PacketField.DESTINATION_PORT,
}
_HOOKS = {
    plan.Hook.PREROUTING: Hook.PREROUTING,
    plan.Hook.INPUT: Hook.INPUT,
    plan.Hook.FORWARD: Hook.FORWARD,
    plan.Hook.POSTROUTING: Hook.POSTROUTING,
}
_LOOK_UPS = (plan.InSet, plan.TrackedFromSet)
_NOT_NEW = nf.ConntrackState(sum(nf.ConntrackState) - nf.ConntrackState.NEW)
# Thousands of rules are made of far fewer matches and actions, and encoding one takes longer than its look-up.
_CACHED_EXPRESSIONS = 8192

CounterValues = Mapping[str, tuple[int, int]]


def full_table(
    desired: Plan,
    counted: CounterValues | None = None,
    without: Collection[str] = (),
    table: str = plan.TABLE,
    carried: Mapping[str, Iterable[SetMember]] | None = None,
) -> Description:
    """The transaction that replaces the table with a plan.

    Counters start at the packets and bytes in `counted`, and external and control sets with the elements in `carried`.
    """
    initial = counted or {}
    transaction = Description(table)
    transaction.replace_table(_COMMENT)
    transaction.add_chain(flow_counters.ALLOWED)
    transaction.add_chain(flow_counters.DENIED)
    control_ports.add_control_sets(transaction, flow_counters.ALLOWED, carried or {})
    flow_counters.add_flow_counters(transaction, desired.bridge, enabled=desired.counts_flows, audits=desired.audits)
    for name in desired.counters:
        transaction.add_counter(name, *initial.get(name, (0, 0)))
    for planned_set in desired.sets.values():
        if planned_set.name not in without:
            _add_set(transaction, planned_set)
            if members := (carried or {}).get(planned_set.name):
                transaction.add_members(planned_set.name, _key_type(planned_set.key), members)
            elif not isinstance(planned_set, RangeSet):
                _add_elements(transaction, planned_set.name, planned_set.elements, desired)
    for name in desired.maps:
        transaction.add_verdict_map(name, _key_type(desired.maps[name].key))
    for chain in desired.chains.values():
        _add_chain(transaction, chain.name, chain.base)
    for chain in desired.chains.values():
        if chain.name not in without:
            _add_rules(transaction, chain.name, chain.rules, without)
    for verdict_map in desired.maps.values():
        transaction.add_members(verdict_map.name, _key_type(verdict_map.key), _goto_members(verdict_map.chains))
    return transaction


def translate_change(
    change: Change, after: Plan, kept_chains: Collection[str] = ()
) -> tuple[Transaction, Transaction, Transaction]:
    """The transactions that apply a change: additions, then updates, then deletions. `after` is the resulting plan.

    A packet in flight sees maps in their new state, but only the rules that existed when it arrived. With a single
    transaction it could be sent to a chain without visible rules, and pass. The `kept_chains` are emptied instead of
    deleted.
    """
    return _create_objects(change, after), _update_objects(change, after), _delete_objects(change, kept_chains)


def _create_objects(change: Change, after: Plan) -> Transaction:
    """Add the new objects, to which nothing refers yet."""
    transaction = Transaction(plan.TABLE)
    for name in change.new_counters:
        transaction.add_counter(name)
    for new_set in change.new_sets.values():
        _add_set(transaction, new_set)
        _add_elements(transaction, new_set.name, change.added.get(new_set.name, ()), after)
    for verdict_map in change.new_maps.values():
        transaction.add_verdict_map(verdict_map.name, _key_type(verdict_map.key))
    for name, base in change.new_chains.items():
        _add_chain(transaction, name, base)
    for name in change.new_chains:
        _add_rules(transaction, name, change.rules.get(name, ()))
    return transaction


def _update_objects(change: Change, after: Plan) -> Transaction:
    transaction = Transaction(plan.TABLE)
    # Removals come first, since a map's key may get another value.
    for name, elements in change.removed.items():
        keys = (SetMember(member.key) for member in _make_members(after.sets[name], elements))
        transaction.delete_members(name, _key_type(after.sets[name].key), keys)
    for name, elements in change.added.items():
        if name not in change.new_sets:
            _add_elements(transaction, name, elements, after)
    for name, rules in change.rules.items():
        if name not in change.new_chains:
            transaction.flush_chain(name)
            _add_rules(transaction, name, rules)
    for name, elements in change.unmapped.items():
        transaction.delete_members(name, _key_type(after.maps[name].key), map(SetMember, elements))
    for name, chains in change.mapped.items():
        transaction.add_members(name, _key_type(after.maps[name].key), _goto_members(chains))
    return transaction


def _delete_objects(change: Change, kept_chains: Collection[str]) -> Transaction:
    """Delete the objects to which nothing refers any more."""
    transaction = Transaction(plan.TABLE)
    for name in change.gone_chains:
        transaction.flush_chain(name)
    for name in change.gone_chains.keys() - set(kept_chains):
        transaction.delete_chain(name)
    for name in change.gone_sets:
        transaction.delete_set(name)
    for name in change.gone_counters:
        transaction.delete_counter(name)
    return transaction


def _add_elements(transaction: Transaction, name: str, elements: Iterable[bytes], after: Plan) -> None:
    if after.sets[name].key in _MAP_VALUES:
        transaction.add_members(name, _key_type(after.sets[name].key), _make_members(after.sets[name], elements))
    else:
        transaction.add_keys(name, elements)


def _make_members(planned_set: plan.Set, elements: Iterable[bytes]) -> Iterator[SetMember]:
    if planned_set.key not in _MAP_VALUES:
        return map(SetMember, elements)
    size = Key.TC_CLASS.value.size
    return (SetMember(element[:size], value=element[size:]) for element in elements)


def _goto_members(chains: Mapping[bytes, str]) -> Iterator[SetMember]:
    return (SetMember(key, verdict=nf.goto(chain)) for key, chain in chains.items())


def _key_type(kind: plan.Key) -> KeyType:
    if kind in _MAP_VALUES:
        return Key.TC_CLASS
    parts = tuple(_KEYS[name] for name in kind.value)
    return parts if len(parts) > 1 else parts[0]


def _add_set(transaction: Transaction, planned_set: plan.Set) -> None:
    if planned_set.key in _MAP_VALUES:
        transaction.add_map(planned_set.name, _key_type(planned_set.key), _MAP_VALUES[planned_set.key])
        return
    interval = isinstance(planned_set, RangeSet)
    transaction.add_set(planned_set.name, _key_type(planned_set.key), interval=interval, comment=planned_set.comment)
    if isinstance(planned_set, RangeSet):
        ranges = (SetMember(first, last) for first, last in planned_set.ranges)
        transaction.add_members(planned_set.name, _key_type(planned_set.key), ranges, interval=True)


def _add_chain(transaction: Transaction, name: str, base: plan.Base | None) -> None:
    if base is None:
        transaction.add_chain(name)
    else:
        transaction.add_chain(name, _HOOKS[base.hook], base.priority)


# --- rules ---


def _add_rules(transaction: Transaction, chain: str, rules: Iterable[Rule], without: Collection[str] = ()) -> None:
    for rule in rules:
        if not without or not any(isinstance(one, _LOOK_UPS) and one.name in without for one in rule.matches):
            matches = [_translate_match(transaction, match) for match in rule.matches]
            transaction.add_rule(chain, *matches, *map(_translate_action, rule.actions), comment=rule.comment)


def _translate_match(transaction: Transaction, match: plan.Match) -> nf.Expression:
    if isinstance(match, plan.Icmp6Types):
        types = [SetMember(bytes((first,)), bytes((last,))) for first, last in match.ranges]
        anonymous_set = transaction.add_anonymous_set(Key.ICMPV6_TYPE, types, interval=True)
        has_type = nf.protocol(ICMP6) + nf.in_set((nf.PacketField.ICMPV6_TYPE,), anonymous_set)
        return nf.hop_limit(match.hop_limit) + has_type
    return _translate_plain_match(match)


@lru_cache(_CACHED_EXPRESSIONS)
def _translate_plain_match(match: plan.Match) -> nf.Expression:
    """Translate a match that needs no anonymous set."""
    match match:
        case plan.Established():
            return nf.ct_state(nf.ConntrackState.ESTABLISHED | nf.ConntrackState.RELATED)
        case plan.FromOwnNode():
            return nf.from_this_host()
        case plan.ToOwnNode(negate):
            return nf.to_this_host(negate=negate)
        case plan.HasSocket():
            return nf.has_socket()
        case plan.Redirected():
            return nf.ct_has_dnat()
        case plan.IcmpType(version, number):
            return nf.icmp(version, number)
        case plan.NotRouted():
            return nf.has_no_input()
        case plan.InInterface(name, negate):
            return nf.in_interface(name, negate=negate)
        case plan.NotFromTunnel():
            return nf.mark(0, TUNNEL_MARK)
        case plan.OutInterface(name):
            return nf.out_interface(name)
        case plan.ToNetwork(network, negate):
            return nf.ip_destination(network, negate=negate)
        case plan.FromNetwork(network):
            return nf.ip_source(network)
        case plan.TrackedToNetwork(network, negate):
            return nf.ct_destination(network, negate=negate)
        case plan.TrackedFromSet(size, name):
            return nf.ct_source_in(name, 4 if size == 4 else 6)
        case plan.DialledInSet(size, name):
            return nf.ct_original_destination_in(name, 4 if size == 4 else 6)
        case plan.SimultaneousOpen():
            return nf.tcp_flags(nf.TcpFlag.SYN, nf.TcpFlag.SYN | nf.TcpFlag.ACK) + nf.ct_is_reply()
        case plan.LaterSegment():
            return nf.tcp_flags(nf.TcpFlag.SYN, nf.TcpFlag.SYN | nf.TcpFlag.ACK, negate=True)
        case plan.New(negate):
            return nf.ct_state(_NOT_NEW if negate else nf.ConntrackState.NEW)
        case plan.Untracked():
            return nf.ct_state(nf.ConntrackState.INVALID | nf.ConntrackState.UNTRACKED)
        case plan.HasPriority(value, mask, negate):
            return nf.priority(value, mask, negate=negate)
        case plan.IpProtocol(number):
            return nf.protocol(number)
        case plan.InSet(fields, name, negate):
            return nf.in_set([_FIELDS[field] for field in fields], name, negate=negate)
        case plan.PortsIn(ranges):
            return b"".join(_compare_ports(ranges))
    raise AssertionError(f"{match} needs an anonymous set")


def _compare_ports(ranges: tuple[PortRange, ...]) -> Iterator[nf.Expression]:
    """A rule has no "or", so the port must lie between the ends of the list, and in none of its gaps."""
    assert ranges[0].protocol is ranges[-1].protocol
    yield nf.protocol(ranges[0].protocol)
    first, last = ranges[0].first, ranges[-1].last
    if (first, last) != ALL_PORTS:
        yield nf.port(first) if first == last else nf.port_range(first, last)
    for lower, upper in pairwise(ranges):
        start, end = lower.last + 1, upper.first - 1
        yield nf.port(start, negate=True) if start == end else nf.port_outside(start, end)


@lru_cache(_CACHED_EXPRESSIONS)
def _translate_action(action: plan.Action) -> nf.Expression:
    match action:
        case plan.Accept(counted):
            return nf.jump(flow_counters.ALLOWED) if counted else nf.accept()
        case plan.Drop(counted):
            return nf.jump(flow_counters.DENIED) if counted else nf.drop()
        case plan.Return():
            return nf.return_to_caller()
        case plan.Jump(chain):
            return nf.jump(chain)
        case plan.Goto(chain):
            return nf.go_to(chain)
        case plan.Vmap(field, name):
            return nf.verdict_map((_FIELDS[field],), name)
        case plan.SetDestination(version, name):
            return nf.set_destination(version, (nf.PacketField.PRIORITY,), name)
        case plan.RestoreDestination(version):
            return nf.restore_destination(version)
        case plan.Count(counter):
            return nf.named_counter(counter)
        case plan.Log(prefix, group, snaplen, rate, burst):
            return nf.limit(rate, burst) + nf.log(prefix, group, snaplen)
