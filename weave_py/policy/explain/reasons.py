"""Describes why a policy rule does not match a connection: because of its peers, or because of its ports."""

from collections.abc import Iterator
from ipaddress import ip_address

from weave_py.policy.explain.query import format_protocol_port
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod
from weave_py.policy.model.policy import IpBlockPeer, NamedPort, NamePeer, NodePeer, PodPeer, PolicyRule
from weave_py.policy.model.selector import Labels, Requirement, Selector
from weave_py.policy.model.traffic import ALL_PORTS, Direction, PortRange, Protocol
from weave_py.policy.model.verdict import PolicyConnection, peer_matches, port_matches


def explain_mismatch(
    model: Model, rule: PolicyRule, direction: Direction, connection: PolicyConnection
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Why none of the rule's peers match, and why none of its ports do; both empty if the rule matches."""
    address = connection.source if direction is Direction.INGRESS else connection.destination
    other = model.owner(address)
    peers: tuple[str, ...] = ()
    if rule.peers and not any(peer_matches(model, peer, address, other) for peer in rule.peers):
        # The bridges of the nodes in an ipBlock are worth a reason only if the address belongs to a node.
        named = (one for one in rule.peers if model.node_of(address) or not (isinstance(one, NodePeer) and one.blocks))
        reasons = [_explain_peer(model, peer, address, other) for peer in named if not isinstance(peer, NamePeer)]
        if patterns := [peer.pattern for peer in rule.peers if isinstance(peer, NamePeer)]:
            reasons.append(f"DNS has not given {ip_address(address)} for {', '.join(patterns)} on this node")
        peers = tuple(f"peer: {reason}" for reason in reasons)
    return peers, tuple(_explain_ports(model, rule, connection))


def _explain_peer(model: Model, peer: IpBlockPeer | NodePeer | PodPeer, address: bytes, pod: Pod | None) -> str:
    ip = ip_address(address)
    if isinstance(peer, IpBlockPeer):
        if ip not in peer.network:
            return f"{ip} is not in {peer.network}"
        excepted = next(network for network in peer.exceptions if ip in network)
        return f"{ip} is in the exception {excepted} of {peer.network}"
    if isinstance(peer, NodePeer):
        node = model.host_of(address) if peer.with_others else model.node_of(address)
        return f"{peer} wanted, {ip} is " + (f"node {node}" if node else "not a node")
    if pod is None and (alias := model.find_alias(address)):
        return f"{ip} is in cluster {alias.cluster}, which only an ipBlock selects"
    if pod is None:
        return f"{ip} is not a pod, {peer} wanted"
    return _explain_namespace(model, peer, pod) or _explain_labels(peer.pods, pod.labels, "label", "pod")


def _explain_namespace(model: Model, peer: PodPeer, pod: Pod) -> str:
    """Why the pod's namespace does not match; empty if it does."""
    if model.in_namespaces(peer, pod.namespace):
        return ""
    if peer.namespaces is None:
        return f"namespace {peer.namespace} wanted, pod is in {pod.namespace}"
    labels = model.namespaces.get(pod.namespace)
    if labels is None:
        return f"namespace {pod.namespace} is not known"
    return _explain_labels(peer.namespaces, labels, "namespace label", f"namespace {pod.namespace}")


def _explain_labels(selector: Selector, labels: Labels, label_kind: str, owner: str) -> str:
    missing = selector.first_unmet(labels)
    assert missing is not None
    return f"{label_kind} {missing} wanted, {owner} {_describe_label(missing, labels)}"


def _describe_label(missing: Requirement, labels: Labels) -> str:
    value = labels.get(missing.key)
    return f"has no {missing.key}" if value is None else f"has {missing.key}={value}"


def _explain_ports(model: Model, rule: PolicyRule, connection: PolicyConnection) -> Iterator[str]:
    destination = model.owner(connection.destination)
    entries: tuple[PortRange | NamedPort, ...] = (*rule.ports, *rule.named)
    if rule.portless or any(port_matches(entry, connection, destination) for entry in entries):
        return
    requested = format_protocol_port(connection.protocol, connection.port)
    if rule.ports:
        yield f"port: {requested} not in {', '.join(format_port(entry) for entry in rule.ports)}"
    # A cluster policy's named port stands for all protocols; only the declared one is worth a line.
    declared = {named.name for named in rule.named if destination and destination.port_number(named) is not None}
    for named in rule.named:
        is_for_all = all(NamedPort(named.name, protocol) in rule.named for protocol in Protocol)
        if not is_for_all or (destination and destination.port_number(named) is not None):
            yield _explain_named_port(named, requested, destination)
        elif named.protocol is Protocol.TCP and named.name not in declared:
            yield f"named port {named.name} is not declared by the destination"


def _explain_named_port(named: NamedPort, requested: str, destination: Pod | None) -> str:
    if destination is None:
        return f"named port {named}: the destination is not a pod, so it has no named ports"
    number = destination.port_number(named)
    if number is None:
        return f"named port {named} is not declared by {destination}"
    return f"named port {named.name} is {number}/{named.protocol.name} on {destination}, not {requested}"


def format_port(port: PortRange | NamedPort) -> str:
    """Format an entry of a rule's ports."""
    if isinstance(port, NamedPort):
        return str(port)
    if (port.first, port.last) == ALL_PORTS:
        return f"any {port.protocol.name}"
    numbers = str(port.first) if port.first == port.last else f"{port.first}-{port.last}"
    return f"{numbers}/{port.protocol.name}"
