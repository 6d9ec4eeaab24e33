"""Parses a NetworkPolicy: the pods it selects, its directions, and what its rules allow.

Defaults of the API server are applied here, too. A policy with invalid rules allows nothing and isolates its pods; if
even its selector is invalid, all pods of the namespace. The error is stored with it.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_network
from typing import Any, TypeVar

from weave_py.npc.compiler.plan import Direction, PortRange, Protocol
from weave_py.npc.model import selector
from weave_py.npc.model.errors import PolicyError
from weave_py.npc.model.ranges import Network, merged_ports
from weave_py.npc.model.selector import EVERYTHING, Selector

ALL_PORTS = (0, 65535)
_SECTIONS = {Direction.INGRESS: ("Ingress", "ingress", "from"), Direction.EGRESS: ("Egress", "egress", "to")}

PolicyKey = tuple[str, str]


@dataclass(frozen=True, slots=True, order=True)
class PodPeer:
    """Pods selected by `pods`, in one namespace or in those that a selector selects."""

    namespace: str | None
    namespaces: Selector | None
    pods: Selector

    def __str__(self) -> str:
        where = f"namespace {self.namespace}" if self.namespaces is None else f"namespaces {self.namespaces}"
        return f"pods {self.pods} of {where}"


@dataclass(frozen=True, slots=True)
class BlockPeer:
    """An address block without its exceptions."""

    network: Network
    exceptions: tuple[Network, ...]

    def __str__(self) -> str:
        exceptions = ", ".join(str(each) for each in self.exceptions)
        return f"{self.network} except {exceptions}" if exceptions else str(self.network)


@dataclass(frozen=True, slots=True, order=True)
class NamedPort:
    """A port by the name that the destination pod declares."""

    name: str
    protocol: Protocol

    def __str__(self) -> str:
        return f"{self.name}/{self.protocol.name}"


Peer = PodPeer | BlockPeer
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class PolicyRule:
    """What a rule allows. No peers: everyone; no ports: all protocols. `ports` are merged."""

    peers: tuple[Peer, ...]
    ports: tuple[PortRange, ...]
    named: tuple[NamedPort, ...]

    @property
    def portless(self) -> bool:
        """Whether the rule names no port, so that it also allows ICMP."""
        return not self.ports and not self.named


@dataclass(frozen=True, slots=True)
class Policy:
    """A policy. `rules` has an entry for each direction in which it isolates; `error`: why it is invalid."""

    namespace: str
    name: str
    target: Selector
    rules: Mapping[Direction, tuple[PolicyRule, ...]]
    error: str = ""

    @property
    def key(self) -> PolicyKey:
        """Namespace and name."""
        return self.namespace, self.name

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    def refused(self, error: str) -> "Policy":
        """The same policy without its rules: it isolates and allows nothing."""
        return replace(self, rules=dict.fromkeys(self.rules, ()), error=error)


def parse(document: Mapping[str, Any]) -> Policy:
    """Parse a NetworkPolicy object. Never raises for errors in its spec."""
    metadata = document["metadata"]
    namespace = str(metadata["namespace"])
    spec = document.get("spec") or {}
    errors: list[str] = []
    target = _kept(lambda: selector.parse(spec.get("podSelector") or {}, "spec.podSelector"), EVERYTHING, errors)
    directions = _kept(lambda: _directions(spec), tuple(Direction), errors)
    nothing: tuple[PolicyRule, ...] = ()
    rules = {each: _kept(partial(_section, spec, each, namespace), nothing, errors) for each in directions}
    policy = Policy(namespace, str(metadata["name"]), target, rules)
    return policy.refused(errors[0]) if errors else policy


def _kept(read: Callable[[], T], otherwise: T, errors: list[str]) -> T:
    """The parsed value or, if it is invalid, the strictest substitute."""
    try:
        return read()
    except PolicyError as error:
        errors.append(str(error))
    except (TypeError, AttributeError, KeyError, ValueError) as error:
        errors.append(f"not as the API describes a NetworkPolicy: {error}")
    return otherwise


def _directions(spec: Mapping[str, Any]) -> tuple[Direction, ...]:
    """The directions in which the policy isolates: as declared, else ingress, and egress if it has such rules."""
    named = spec.get("policyTypes")
    if not named:
        return tuple(Direction) if spec.get("egress") else (Direction.INGRESS,)
    known = {section[0]: direction for direction, section in _SECTIONS.items()}
    if unknown := [each for each in named if each not in known]:
        raise PolicyError(f"spec.policyTypes: {unknown[0]!r} is none of {', '.join(known)}")
    return tuple(direction for name, direction in known.items() if name in named)


def _section(spec: Mapping[str, Any], direction: Direction, namespace: str) -> tuple[PolicyRule, ...]:
    _, section, peers = _SECTIONS[direction]
    return tuple(
        _rule(rule, peers, namespace, f"spec.{section}[{number}]")
        for number, rule in enumerate(spec.get(section) or ())
    )


def _rule(document: Mapping[str, Any], peers: str, namespace: str, what: str) -> PolicyRule:
    found = tuple(
        _peer(peer, namespace, f"{what}.{peers}[{number}]") for number, peer in enumerate(document.get(peers) or ())
    )
    ports = [_port(port, f"{what}.ports[{number}]") for number, port in enumerate(document.get("ports") or ())]
    return PolicyRule(
        found,
        merged_ports(each for each in ports if isinstance(each, PortRange)),
        tuple(sorted({each for each in ports if isinstance(each, NamedPort)})),
    )


def _peer(document: Mapping[str, Any], namespace: str, what: str) -> Peer:
    """Parse a peer. One with only unknown fields is refused, since it may be of a newer kind."""
    block, pods, namespaces = (document.get(name) for name in ("ipBlock", "podSelector", "namespaceSelector"))
    if block is not None:
        if pods is not None or namespaces is not None:
            raise PolicyError(f"{what}: ipBlock beside a selector")
        return _block(block, f"{what}.ipBlock")
    if pods is None and namespaces is None:
        raise PolicyError(f"{what}: neither ipBlock, podSelector nor namespaceSelector")
    selected = EVERYTHING if pods is None else selector.parse(pods, f"{what}.podSelector")
    if namespaces is None:
        return PodPeer(namespace, None, selected)
    return PodPeer(None, selector.parse(namespaces, f"{what}.namespaceSelector"), selected)


def _block(document: Mapping[str, Any], what: str) -> BlockPeer:
    network = _network(document.get("cidr"), f"{what}.cidr")
    exceptions = tuple(_network(each, f"{what}.except") for each in document.get("except") or ())
    for each in exceptions:
        if each.version != network.version:
            raise PolicyError(f"{what}.except: {each} is of another family than {network}")
    return BlockPeer(network, exceptions)


def _network(text: object, what: str) -> Network:
    """Parse a network; host bits are ignored."""
    if not isinstance(text, str):
        raise PolicyError(f"{what}: {text!r} is no network")
    try:
        return ip_network(text, strict=False)
    except ValueError as error:
        raise PolicyError(f"{what}: {text!r} is no network") from error


def _port(document: Mapping[str, Any], what: str) -> PortRange | NamedPort:
    protocol, port, end = (document.get(name) for name in ("protocol", "port", "endPort"))
    try:
        known = Protocol[protocol or "TCP"]
    except KeyError:
        raise PolicyError(f"{what}.protocol: {protocol!r} is none of TCP, UDP, SCTP") from None
    if port is None:
        if end is not None:
            raise PolicyError(f"{what}: endPort {end} without port")
        return PortRange(known, *ALL_PORTS)
    if isinstance(port, str):
        if end is not None:
            raise PolicyError(f"{what}: endPort {end} beside the named port {port}")
        return NamedPort(port, known)
    last = port if end is None else end
    if not (isinstance(port, int) and isinstance(last, int) and 1 <= port <= last <= ALL_PORTS[1]):
        raise PolicyError(f"{what}: {port} to {last} is no range of ports")
    return PortRange(known, port, last)
