"""Evaluates a plan in plain Python, as the kernel would for the first packet of a connection.

`weave npc explain` uses it to show what the loaded rules do. The result must equal the verdict that
`weave_py.policy.model.verdict` derives from the model.
"""

from bisect import bisect_right
from collections.abc import Container, Mapping
from ipaddress import ip_address, ip_network

from weave_py.policy.compiler import hosts
from weave_py.policy.compiler import plan as nft
from weave_py.policy.compiler.plan import Chain, Field, Hook, Match, Plan, RangeSet, element
from weave_py.policy.model.traffic import ECHO_REQUESTS
from weave_py.policy.model.verdict import ICMP6, PolicyConnection, is_ping

_SOURCES = (Field.SOURCE4, Field.SOURCE6)
# The addresses of each DNS name pattern, which the plan lacks.
Learned = Mapping[str, Container[bytes]]


def plan_accepts(
    plan: Plan, connection: PolicyConnection, learned: Learned | None = None, *, to_node: bool = False
) -> bool:
    """Whether a packet passes that is forwarded or, with `to_node`, is for this node.

    A drop in any base chain is final, so their order does not matter. The chains for hosts are left out.
    """
    chains = (chain for chain in plan.chains.values() if chain.base and (chain.base.hook is Hook.INPUT) == to_node)
    names = (chain.name for chain in chains if not chain.name.startswith(hosts.BASE))
    return all(chain_accepts(plan, name, connection, learned) for name in names)


def chain_accepts(plan: Plan, name: str, connection: PolicyConnection, learned: Learned | None = None) -> bool:
    return _evaluate_chain(plan, plan.chains[name], connection, learned or {}) is not False


def _evaluate_chain(plan: Plan, chain: Chain, connection: PolicyConnection, learned: Learned) -> bool | None:
    """Whether a chain accepts; None if the packet returns or reaches its end."""
    for rule in chain.rules:
        if not all(_evaluate_match(plan, match, connection, learned) for match in rule.matches):
            continue
        for action in rule.actions:
            match action:
                case nft.Accept() | nft.Drop():
                    return isinstance(action, nft.Accept)
                case nft.Return():
                    return None
                case nft.Jump(target):
                    if (verdict := _evaluate_chain(plan, plan.chains[target], connection, learned)) is not None:
                        return verdict
                case nft.Goto(target):
                    return _evaluate_chain(plan, plan.chains[target], connection, learned)
                case nft.Vmap(field, name):
                    if mapped := plan.maps[name].chains.get(_extract_field(field, connection)):
                        return _evaluate_chain(plan, plan.chains[mapped], connection, learned)
    return None


def _extract_field(field: Field, connection: PolicyConnection) -> bytes:
    """The bytes of a field; empty if it is an address of the other family."""
    if field is Field.PROTOCOL:
        return bytes((connection.protocol,))
    if field is Field.PORT:
        return connection.port.to_bytes(2, "big")
    address = connection.source if field in _SOURCES else connection.destination
    return address if len(address) == field.size else b""


def _evaluate_match(plan: Plan, match: Match, connection: PolicyConnection, learned: Learned) -> bool:
    match match:
        case nft.InSet(fields, name, negate):
            parts = [_extract_field(field, connection) for field in fields]
            return all(parts) and _in_set(plan, name, element(*parts), learned) != negate
        case nft.TrackedFromSet(size, name):
            return len(connection.source) == size and _in_set(plan, name, connection.source, learned)
        case nft.DialledInSet(size, name):
            return len(connection.destination) == size and _in_set(plan, name, connection.destination, learned)
        case nft.SimultaneousOpen() | nft.LaterSegment() | nft.Redirected() | nft.HasSocket() | nft.ToOwnNode():
            return False
        case nft.IcmpType(version, number):
            has_version = ip_address(connection.source).version == version
            return has_version and number == ECHO_REQUESTS[version] and is_ping(connection)
        case nft.PortsIn(ranges):
            candidates = (ports for ports in ranges if ports.protocol == connection.protocol)
            return any(ports.first <= connection.port <= ports.last for ports in candidates)
        case nft.Icmp6Types(types, hop_limit):
            has_type = any(first <= connection.icmp_type <= last for first, last in types)
            return connection.protocol == ICMP6 and connection.hop_limit == hop_limit and has_type
        case nft.ToNetwork(network, negate) | nft.TrackedToNetwork(network, negate):
            group = connection.group if isinstance(match, nft.TrackedToNetwork) else b""
            destination, parsed = ip_address(group or connection.destination), ip_network(network)
            return destination.version == parsed.version and (destination in parsed) != negate
        case nft.FromNetwork(network):
            return ip_address(connection.source) in ip_network(network)
        case nft.InInterface(negate=True) | nft.NotFromTunnel():
            return False
        case nft.InInterface() | nft.OutInterface():
            # The rules name only the pods' bridge.
            return True
        case nft.IpProtocol(number):
            return connection.protocol == number
        case nft.New(negate):
            return not negate
        case nft.HasPriority(negate=negate):
            # The packet is not one port's copy of group traffic.
            return negate
        case nft.NotRouted():
            return True
        case nft.Established() | nft.Untracked() | nft.FromOwnNode():
            # The packet is new, and has no address of this node as its source.
            return False


def _in_set(plan: Plan, name: str, key: bytes, learned: Learned) -> bool:
    planned_set = plan.sets[name]
    if isinstance(planned_set, RangeSet):
        position = bisect_right(planned_set.ranges, key, key=lambda span: span[0]) - 1
        return position >= 0 and key <= planned_set.ranges[position][1]
    return key in (learned.get(planned_set.comment, ()) if planned_set.external else planned_set.elements)
