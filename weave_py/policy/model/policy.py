"""Parses a NetworkPolicy: the pods that it selects, its policy types, and what its rules allow.

The API server's defaults are applied here too. Parsing fails closed: a policy with an invalid rule isolates its pods
and allows nothing, and one with an invalid podSelector isolates its whole namespace. The policy records the error.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import ip_address, ip_network
from typing import Any

from weave_py.policy.model import selector
from weave_py.policy.model.annotations import EGRESS_NAMES, list_unknown_annotations, parse_audit, parse_egress_names
from weave_py.policy.model.errors import PolicyError
from weave_py.policy.model.ranges import Network, merge_ports
from weave_py.policy.model.selector import EVERYTHING, Selector
from weave_py.policy.model.traffic import ALL_PORTS, Direction, PortRange, Protocol

# For each direction: its name in `policyTypes`, the field of its rules, and the field of a rule's peers.
_SECTIONS = {Direction.INGRESS: ("Ingress", "ingress", "from"), Direction.EGRESS: ("Egress", "egress", "to")}
# The private networks of RFC 1918, RFC 6598 and RFC 4193.
_PRIVATE = tuple(map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")))
# The reserved addresses that stand for the pods of joined clusters by default.
_ALIAS_SPACE = ip_network("248.0.0.0/6")
# A smaller exception names single hosts.
_MIN_SUBNET_ADDRESSES = 256

PolicyKey = tuple[str, str]


@dataclass(frozen=True, slots=True, order=True)
class PodPeer:
    """The pods that `pods` selects, either in one namespace or in those that a namespaceSelector selects."""

    namespace: str | None
    namespaces: Selector | None
    pods: Selector

    def __str__(self) -> str:
        where = f"namespace {self.namespace}" if self.namespaces is None else f"namespaces {self.namespaces}"
        return f"pods {self.pods} of {where}"


@dataclass(frozen=True, slots=True)
class IpBlockPeer:
    """An ipBlock: a CIDR without its `except` ranges."""

    network: Network
    exceptions: tuple[Network, ...]

    def __str__(self) -> str:
        exceptions = ", ".join(map(str, self.exceptions))
        return f"{self.network} except {exceptions}" if exceptions else str(self.network)

    def __contains__(self, address: bytes) -> bool:
        ip = ip_address(address)
        return ip in self.network and not any(ip in excepted for excepted in self.exceptions)

    @property
    def is_internet(self) -> bool:
        """Whether it is all addresses except a private network. Its author does not mean another cluster's pods."""
        subnets = (one for one in self.exceptions if one.num_addresses >= _MIN_SUBNET_ADDRESSES)
        return not self.network.prefixlen and any(one.overlaps(private) for one in subnets for private in _PRIVATE)

    def without_aliases(self, aliases: Iterable[Network]) -> IpBlockPeer:
        """The same block, which also excepts these networks if it stands for the Internet."""
        if not self.is_internet:
            return self
        exceptions = list(self.exceptions)
        for alias in (alias for alias in aliases if alias.version == self.network.version):
            if not any(one.overlaps(alias) and one.prefixlen <= alias.prefixlen for one in exceptions):
                exceptions.append(alias)
        return replace(self, exceptions=tuple(exceptions))


@dataclass(frozen=True, slots=True)
class NodePeer:
    """All addresses of the selected nodes. With `blocks`, only the bridge addresses of the nodes within these."""

    nodes: Selector
    blocks: tuple[IpBlockPeer, ...] = ()
    with_others: bool = False  # it includes their `other_addresses`

    def __str__(self) -> str:
        return f"bridges of nodes in {' or '.join(map(str, self.blocks))}" if self.blocks else f"nodes {self.nodes}"


@dataclass(frozen=True, slots=True)
class NamePeer:
    """The addresses that DNS has given to this node's pods for the names that match a pattern."""

    pattern: str

    def __str__(self) -> str:
        return f"name {self.pattern}"


@dataclass(frozen=True, slots=True, order=True)
class NamedPort:
    """A port given by the name that the destination pod declares for it."""

    name: str
    protocol: Protocol

    def __str__(self) -> str:
        return f"{self.name}/{self.protocol.name}"


Peer = PodPeer | IpBlockPeer | NodePeer | NamePeer


@dataclass(frozen=True, slots=True)
class PolicyRule:
    """An ingress or egress rule. Without peers it allows all peers, and without ports all protocols."""

    peers: tuple[Peer, ...]
    ports: tuple[PortRange, ...]  # merged ranges
    named: tuple[NamedPort, ...]
    allows_ping: bool = False  # the rule allows echo requests besides its ports

    @property
    def portless(self) -> bool:
        """Whether the rule names no port, so that it also allows ICMP."""
        return not (self.ports or self.named or self.allows_ping)

    @property
    def has_names(self) -> bool:
        return any(isinstance(peer, NamePeer) for peer in self.peers)


@dataclass(frozen=True, slots=True)
class Policy:
    """A NetworkPolicy."""

    namespace: str
    name: str
    target: Selector
    rules: Mapping[Direction, tuple[PolicyRule, ...]]  # has an entry for each direction that the policy isolates
    error: str = ""  # set if the policy is invalid
    audit: bool = False  # if set, the policy is not enforced
    faults: tuple[str, ...] = ()  # the descriptions of invalid annotations
    name_patterns: frozenset[str] = frozenset()
    # If there are such lingering pods, the policy has been deleted, and selects no others.
    kept_for: frozenset[tuple[str, str]] = frozenset()
    # If there are any, the policy applies to what its hosts forward to these blocks, and not to the hosts themselves.
    routed: tuple[IpBlockPeer, ...] = ()
    # The object that the policy was parsed from.
    document: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)

    @property
    def key(self) -> PolicyKey:
        """Namespace and name."""
        return self.namespace, self.name

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    def label_rule(self, direction: Direction, number: int) -> str:
        """What follows `#` in a rule's name: its index, or the name of the annotation that it comes from."""
        return "egress-names" if self.rules[direction][number].has_names else str(number)

    def without_rules(self, error: str) -> Policy:
        """The same policy without its rules, so that it isolates its pods and allows nothing."""
        return replace(self, rules=dict.fromkeys(self.rules, ()), error=error, name_patterns=frozenset())

    def without_aliases(self, aliases: Collection[Network]) -> Policy:
        """The same policy, whose blocks for the Internet except these networks."""

        def narrow(rule: PolicyRule) -> PolicyRule:
            peers = (peer.without_aliases(aliases) if isinstance(peer, IpBlockPeer) else peer for peer in rule.peers)
            return replace(rule, peers=tuple(peers))

        return replace(self, rules={direction: tuple(map(narrow, rules)) for direction, rules in self.rules.items()})

    def with_node_bridges(self) -> Policy:
        """The same policy, whose ingress rules also admit the bridge addresses of the nodes in their ipBlocks."""

        def widen(rule: PolicyRule) -> PolicyRule:
            bridges = NodePeer(EVERYTHING, tuple(peer for peer in rule.peers if isinstance(peer, IpBlockPeer)))
            return replace(rule, peers=(*rule.peers, bridges)) if bridges.blocks and bridges not in rule.peers else rule

        if Direction.INGRESS not in self.rules:
            return self
        return replace(self, rules={**self.rules, Direction.INGRESS: tuple(map(widen, self.rules[Direction.INGRESS]))})


def parse(document: Mapping[str, Any]) -> Policy:
    """Parse a NetworkPolicy object. Never raises for errors in its spec."""
    metadata = document["metadata"]
    namespace = str(metadata["namespace"])
    spec = document.get("spec") or {}
    errors: list[str] = []
    target = _parse_or_fail_closed(
        lambda: selector.parse(spec.get("podSelector") or {}, "spec.podSelector"), EVERYTHING, errors
    )
    directions = _parse_or_fail_closed(lambda: _parse_policy_types(spec), tuple(Direction), errors)
    no_rules: tuple[PolicyRule, ...] = ()
    rules = {
        direction: _parse_or_fail_closed(partial(_parse_rules, spec, direction, namespace), no_rules, errors)
        for direction in directions
    }
    faults: list[str] = []
    name_rules = _parse_name_rules(metadata, directions, faults)
    if name_rules:
        rules[Direction.EGRESS] += name_rules
    faults += list_unknown_annotations(metadata)
    audit, patterns = parse_audit(metadata, faults), collect_name_patterns(name_rules)
    policy = Policy(
        namespace, str(metadata["name"]), target, rules, "", audit, tuple(faults), patterns, document=document
    )
    return policy.without_rules(errors[0]) if errors else policy


def collect_name_patterns(rules: Iterable[PolicyRule]) -> frozenset[str]:
    return frozenset(peer.pattern for rule in rules for peer in rule.peers if isinstance(peer, NamePeer))


def _parse_name_rules(
    metadata: Mapping[str, Any], directions: tuple[Direction, ...], faults: list[str]
) -> tuple[PolicyRule, ...]:
    """The egress rules of the annotation with DNS names, one for each port."""
    try:
        by_port = parse_egress_names(metadata)
    except PolicyError as error:
        faults.append(f"{EGRESS_NAMES}: {error}; the annotation allows nothing")
        return ()
    if by_port and Direction.EGRESS not in directions:
        faults.append(f"{EGRESS_NAMES}: this policy does not restrict egress; add Egress to spec.policyTypes")
        return ()
    return tuple(
        PolicyRule(tuple(map(NamePeer, dict.fromkeys(patterns))), () if port is None else (port,), ())
        for port, patterns in by_port.items()
    )


def _parse_or_fail_closed[T](parser: Callable[[], T], strictest: T, errors: list[str]) -> T:
    """Return the parsed value. If it is invalid, record the error and return the strictest substitute."""
    try:
        return parser()
    except PolicyError as error:
        errors.append(str(error))
    except (TypeError, AttributeError, KeyError, ValueError) as error:
        errors.append(f"malformed NetworkPolicy: {error}")
    return strictest


def _parse_policy_types(spec: Mapping[str, Any]) -> tuple[Direction, ...]:
    """The directions that the policy isolates. The default is ingress, plus egress if the policy has egress rules."""
    policy_types = spec.get("policyTypes")
    if not policy_types:
        return tuple(Direction) if spec.get("egress") else (Direction.INGRESS,)
    known = {section[0]: direction for direction, section in _SECTIONS.items()}
    if unknown := [name for name in policy_types if name not in known]:
        raise PolicyError(f"spec.policyTypes: {unknown[0]!r} is not one of {', '.join(known)}")
    return tuple(direction for name, direction in known.items() if name in policy_types)


def _parse_rules(spec: Mapping[str, Any], direction: Direction, namespace: str) -> tuple[PolicyRule, ...]:
    _, section, peers_field = _SECTIONS[direction]
    return tuple(
        _parse_rule(rule, peers_field, namespace, f"spec.{section}[{number}]")
        for number, rule in enumerate(spec.get(section) or ())
    )


def _parse_rule(document: Mapping[str, Any], peers_field: str, namespace: str, path: str) -> PolicyRule:
    peers = tuple(
        parse_peer(peer, namespace, f"{path}.{peers_field}[{number}]")
        for number, peer in enumerate(document.get(peers_field) or ())
    )
    ports = [_parse_port(port, f"{path}.ports[{number}]") for number, port in enumerate(document.get("ports") or ())]
    return PolicyRule(
        peers,
        merge_ports(port for port in ports if isinstance(port, PortRange)),
        tuple(sorted({port for port in ports if isinstance(port, NamedPort)})),
    )


def parse_peer(document: Mapping[str, Any], namespace: str, path: str) -> PodPeer | IpBlockPeer:
    """Parse a NetworkPolicyPeer. A peer with only unknown fields is rejected, since it may be of a newer kind."""
    block, pods, namespaces = (document.get(name) for name in ("ipBlock", "podSelector", "namespaceSelector"))
    if block is not None:
        if pods is not None or namespaces is not None:
            raise PolicyError(f"{path}: ipBlock cannot be combined with a selector")
        return _parse_ip_block(block, f"{path}.ipBlock")
    if pods is None and namespaces is None:
        raise PolicyError(f"{path}: neither ipBlock, podSelector nor namespaceSelector")
    selected = EVERYTHING if pods is None else selector.parse(pods, f"{path}.podSelector")
    if namespaces is None:
        return PodPeer(namespace, None, selected)
    return PodPeer(None, selector.parse(namespaces, f"{path}.namespaceSelector"), selected)


def _parse_ip_block(document: Mapping[str, Any], path: str) -> IpBlockPeer:
    network = parse_cidr(document.get("cidr"), f"{path}.cidr")
    exceptions = tuple(parse_cidr(text, f"{path}.except") for text in document.get("except") or ())
    for excepted in exceptions:
        if excepted.version != network.version:
            raise PolicyError(f"{path}.except: {excepted} is not of the same address family as {network}")
    # Unlike other aliases, these are excepted before weave-npc has learned of any cluster.
    return IpBlockPeer(network, exceptions).without_aliases((_ALIAS_SPACE,))


def parse_cidr(text: object, path: str) -> Network:
    """Parse a CIDR; host bits are ignored."""
    if not isinstance(text, str):
        raise PolicyError(f"{path}: {text!r} is not a valid CIDR")
    try:
        return ip_network(text, strict=False)
    except ValueError as error:
        raise PolicyError(f"{path}: {text!r} is not a valid CIDR") from error


def _parse_port(document: Mapping[str, Any], path: str) -> PortRange | NamedPort:
    protocol_name, port, end = (document.get(name) for name in ("protocol", "port", "endPort"))
    try:
        protocol = Protocol[protocol_name or "TCP"]
    except KeyError:
        raise PolicyError(f"{path}.protocol: {protocol_name!r} is not one of TCP, UDP, SCTP") from None
    if port is None:
        if end is not None:
            raise PolicyError(f"{path}: endPort {end} without port")
        return PortRange(protocol, *ALL_PORTS)
    if isinstance(port, str):
        if end is not None:
            raise PolicyError(f"{path}: endPort {end} cannot be combined with the named port {port}")
        return NamedPort(port, protocol)
    last = port if end is None else end
    if not (isinstance(port, int) and isinstance(last, int) and 1 <= port <= last <= ALL_PORTS[1]):
        raise PolicyError(f"{path}: {port} to {last} is not a valid port range")
    return PortRange(protocol, port, last)
