"""Parses a ClusterNetworkPolicy: its tier, priority and subject, and its ordered rules.

The API server checks little of this kind, and a later version of it may have new fields. Parsing fails closed:

    unreadable                     in an Accept rule     in a Deny or Pass rule
    a peer                         matches nothing       denies everything
    a protocol                     matches nothing       denies its peers on all protocols
    the action                     the rule is a Deny rule
    subject, tier or priority      the policy selects no pod

Each such case is recorded in `faults`. Source: Kubernetes SIG Network Policy API, policy.networking.k8s.io/v1alpha2.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

from weave_py.policy.model import selector
from weave_py.policy.model.annotations import EGRESS_NAMES, list_unknown_annotations, parse_audit
from weave_py.policy.model.errors import PolicyError
from weave_py.policy.model.policy import (
    IpBlockPeer,
    NamedPort,
    NamePeer,
    NodePeer,
    Peer,
    PodPeer,
    PolicyRule,
    collect_name_patterns,
    parse_cidr,
)
from weave_py.policy.model.ranges import merge_ports
from weave_py.policy.model.selector import EVERYTHING, Selector
from weave_py.policy.model.traffic import ALL_PORTS, Direction, PortRange, Protocol
from weave_py.policy.names.patterns import parse_pattern

# For each direction: the field of its rules, the field of a rule's peers, and the kinds of peers.
_SECTIONS = {
    Direction.INGRESS: ("ingress", "from", ("namespaces", "pods")),
    Direction.EGRESS: ("egress", "to", ("namespaces", "pods", "nodes", "networks", "domainNames")),
}
_MAX_PRIORITY = 1000
_ALL_TRAFFIC = PolicyRule((), (), ())
_ALL_PODS = PodPeer(None, EVERYTHING, EVERYTHING)


class Tier(Enum):
    """A cluster policy's tier. Admin precedes NetworkPolicy, and Baseline follows it."""

    ADMIN = "Admin"
    BASELINE = "Baseline"


class Action(Enum):
    """A rule's action. Accept and Deny are final for their direction. Pass skips the rest of the tier."""

    ACCEPT = "Accept"
    DENY = "Deny"
    PASS = "Pass"


@dataclass(frozen=True, slots=True)
class ClusterRule:
    """A rule as it is enforced."""

    name: str
    action: Action
    traffic: PolicyRule | None  # None if the rule matches nothing
    fault: str = ""  # names what was unreadable

    def select_unknown_traffic(self, direction: Direction) -> PolicyRule | None:
        """The ports on which the rule matches an unknown address, which might be any pod; None if it does not.

        Only a Deny rule with pods as peers does. A named port of an unknown destination might be any port.
        """
        traffic = self.traffic
        if self.action is not Action.DENY or not traffic or not any(isinstance(p, PodPeer) for p in traffic.peers):
            return None
        return _ALL_TRAFFIC if traffic.named and direction is Direction.EGRESS else replace(traffic, peers=())

    @property
    def matches_hidden_pod(self) -> bool:
        """Whether the rule matches a node that may have masqueraded a pod: it denies some pods, or selects all."""
        peers = self.traffic.peers if self.traffic else ()
        return _ALL_PODS in peers or (self.action is Action.DENY and any(isinstance(one, PodPeer) for one in peers))


@dataclass(frozen=True, slots=True)
class ClusterPolicy:
    """A ClusterNetworkPolicy."""

    name: str
    tier: Tier
    priority: int
    subject: PodPeer | None  # without one, the policy selects no pod
    rules: Mapping[Direction, tuple[ClusterRule, ...]]  # only for the directions that have rules
    audit: bool = False
    faults: tuple[str, ...] = ()
    name_patterns: frozenset[str] = frozenset()

    @property
    def rank(self) -> tuple[bool, int, str]:
        """Sorts policies in the order of their evaluation."""
        return self.tier is Tier.BASELINE, self.priority, self.name

    def __str__(self) -> str:
        # No namespace has a capital letter, so this is never the name of a NetworkPolicy.
        return f"{self.tier.value}/{self.name}"


def parse(document: Mapping[str, Any]) -> ClusterPolicy:
    """Parse a ClusterNetworkPolicy object. Never raises for errors in its spec."""
    metadata, spec = document["metadata"], document.get("spec")
    spec = spec if isinstance(spec, Mapping) else {}
    faults: list[str] = []
    tier, priority, subject = Tier.ADMIN, 0, None
    try:
        tier = _parse_tier(spec.get("tier"))
        priority = _parse_integer(spec.get("priority"), 0, _MAX_PRIORITY, "spec.priority")
        subject = _parse_pods(
            *_take_choice(spec.get("subject"), ("namespaces", "pods"), "spec.subject"), "spec.subject"
        )
    except PolicyError as error:
        faults.append(f"{error}; the policy selects no pod")
    rules = {direction: parsed for direction in Direction if (parsed := _parse_rules(spec, direction))}
    faults += [rule.fault for section in rules.values() for rule in section if rule.fault]
    if EGRESS_NAMES in (metadata.get("annotations") or {}):
        faults.append(f"{EGRESS_NAMES} is for NetworkPolicies; use domainNames in an Accept rule")
    faults += list_unknown_annotations(metadata)
    audit = parse_audit(metadata, faults)
    patterns = collect_name_patterns(rule.traffic for rule in rules.get(Direction.EGRESS, ()) if rule.traffic)
    return ClusterPolicy(str(metadata["name"]), tier, priority, subject, rules, audit, tuple(faults), patterns)


def _parse_tier(value: object) -> Tier:
    try:
        return Tier(value)
    except ValueError:
        raise PolicyError(f"spec.tier: {value!r} is not one of Admin, Baseline") from None


def _parse_rules(spec: Mapping[str, Any], direction: Direction) -> tuple[ClusterRule, ...]:
    section = _SECTIONS[direction][0]
    documents = spec.get(section) or []
    if not isinstance(documents, list):
        return (ClusterRule("", Action.DENY, _ALL_TRAFFIC, f"spec.{section} is not a list; everything is denied"),)
    return tuple(
        _parse_rule(rule if isinstance(rule, Mapping) else {}, direction, f"spec.{section}[{number}]")
        for number, rule in enumerate(documents)
    )


def _parse_rule(document: Mapping[str, Any], direction: Direction, path: str) -> ClusterRule:
    name, fault = str(document.get("name") or ""), ""
    try:
        action = Action(document.get("action"))
    except ValueError:
        action = Action.DENY
        fault = f"{path}.action: {document.get('action')!r} is not one of Accept, Deny, Pass; the rule denies"
    peers: tuple[Peer, ...] = ()
    try:
        peers = tuple(_parse_peers(document, direction, action, path))
        return ClusterRule(name, action, _parse_protocols(document.get("protocols"), peers, f"{path}.protocols"), fault)
    except PolicyError as error:
        if action is Action.ACCEPT:
            return ClusterRule(name, action, None, f"{error}; the rule matches nothing")
        denied = "its peers on all protocols" if peers else "everything"
        return ClusterRule(name, Action.DENY, PolicyRule(peers, (), ()), f"{error}; the rule denies {denied}")


# --- peers ---


def _parse_peers(rule: Mapping[str, Any], direction: Direction, action: Action, rule_path: str) -> Iterator[Peer]:
    _, field, kinds = _SECTIONS[direction]
    for path, document in _enumerate_list(rule.get(field), f"{rule_path}.{field}"):
        kind, value = _take_choice(document, kinds, path)
        if kind == "nodes":
            yield NodePeer(_parse_selector(value, f"{path}.nodes"))
        elif kind == "networks":
            yield from (IpBlockPeer(parse_cidr(text, at), ()) for at, text in _enumerate_list(value, f"{path}.{kind}"))
        elif kind == "domainNames":
            if action is not Action.ACCEPT:
                raise PolicyError(f"{path}.domainNames: only Accept rules can have names")
            yield from (_parse_name(text, at) for at, text in _enumerate_list(value, f"{path}.{kind}"))
        else:
            yield _parse_pods(kind, value, path)


def _parse_pods(kind: str, value: object, path: str) -> PodPeer:
    """Parse `namespaces` or `pods`. Unlike in a NetworkPolicy, an absent namespaceSelector means all namespaces."""
    if kind == "namespaces":
        return PodPeer(None, _parse_selector(value, f"{path}.namespaces"), EVERYTHING)
    fields = ("namespaceSelector", "podSelector")
    if not isinstance(value, Mapping) or not value or any(field not in fields for field in value):
        raise PolicyError(f"{path}.pods: expected podSelector and namespaceSelector, got {value!r}")
    namespaces, pods = (_parse_selector(value.get(field) or {}, f"{path}.pods.{field}") for field in fields)
    return PodPeer(None, namespaces, pods)


def _parse_selector(value: object, path: str) -> Selector:
    try:
        return selector.parse(value, path)
    except TypeError, AttributeError:
        raise PolicyError(f"{path} is not a label selector: {value!r}") from None


def _parse_name(text: object, path: str) -> NamePeer:
    try:
        return NamePeer(parse_pattern(str(text)))
    except ValueError as error:
        raise PolicyError(f"{path}: {error}") from None


# --- protocols ---


def _parse_protocols(documents: object, peers: tuple[Peer, ...], list_path: str) -> PolicyRule:
    ports: list[PortRange] = []
    named: set[NamedPort] = set()
    for path, document in () if documents is None else _enumerate_list(documents, list_path):
        kind, value = _take_choice(document, ("tcp", "udp", "sctp", "destinationNamedPort"), path)
        if kind != "destinationNamedPort":
            ports.append(PortRange(Protocol[kind.upper()], *_parse_ports(value, f"{path}.{kind}")))
        elif isinstance(value, str) and value:
            # The destination pod's declaration decides the protocol, too.
            named.update(NamedPort(value, protocol) for protocol in Protocol)
        else:
            raise PolicyError(f"{path}.{kind}: {value!r} is not the name of a port")
    return PolicyRule(peers, merge_ports(ports), tuple(sorted(named)))


def _parse_ports(document: object, path: str) -> tuple[int, int]:
    _, port = _take_choice(document, ("destinationPort",), path)
    kind, value = _take_choice(port, ("number", "range"), f"{path}.destinationPort")
    path = f"{path}.destinationPort.{kind}"
    if kind == "number":
        number = _parse_integer(value, 1, ALL_PORTS[1], path)
        return number, number
    limits = value if isinstance(value, Mapping) else {}
    first = _parse_integer(limits.get("start"), 1, ALL_PORTS[1], f"{path}.start")
    return first, _parse_integer(limits.get("end"), first, ALL_PORTS[1], f"{path}.end")


# --- values ---


def _take_choice(document: object, kinds: tuple[str, ...], path: str) -> tuple[str, object]:
    """The name and value of an object's only field, which must be one of `kinds`."""
    fields = (
        {name: value for name, value in document.items() if value is not None} if isinstance(document, Mapping) else {}
    )
    if len(fields) != 1 or next(iter(fields)) not in kinds:
        found = ", ".join(map(str, fields)) or "nothing"
        raise PolicyError(f"{path}: expected one of {', '.join(kinds)}, got {found}")
    return next(iter(fields.items()))


def _enumerate_list(value: object, path: str) -> list[tuple[str, object]]:
    """The items of a list that must not be empty, each after its path."""
    if not isinstance(value, list) or not value:
        raise PolicyError(f"{path}: expected a list that is not empty, got {value!r}")
    return [(f"{path}[{number}]", item) for number, item in enumerate(value)]


def _parse_integer(value: object, lowest: int, highest: int, path: str) -> int:
    if type(value) is not int or not lowest <= value <= highest:
        raise PolicyError(f"{path}: {value!r} is not a number from {lowest} to {highest}")
    return value
