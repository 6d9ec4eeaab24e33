"""Proposes the smallest change of a policy that would allow a connection, for `weave npc explain --why-not`.

If a rule matches except for the port, the proposal adds the port to that rule. Otherwise it adds a new rule for this
port and for pods with the peer's labels. It uses an ipBlock unless the peer is a labelled pod of a known namespace.
The ipBlock for another cluster is its whole alias, since the addresses of its pods change.
"""

from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any

from weave_py.policy.explain.reasons import explain_mismatch
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import NAMESPACE_LABEL, Pod, is_volatile
from weave_py.policy.model.policy import Policy
from weave_py.policy.model.traffic import Direction, Protocol
from weave_py.policy.model.verdict import PolicyConnection, Side

_SECTIONS = {Direction.INGRESS: ("ingress", "from"), Direction.EGRESS: ("egress", "to")}


@dataclass(frozen=True, slots=True)
class ProposedFix:
    """An addition to a policy: to the ports of the rule with the index `rule`, or a new rule if that is None."""

    policy: str
    section: str
    rule: int | None
    addition: dict[str, Any]

    def document(self) -> dict[str, Any]:
        """The JSON form."""
        where = self.section if self.rule is None else f"{self.section}[{self.rule}].ports"
        return {"policy": self.policy, "add to": f"spec.{where}", "value": self.addition}


def propose(model: Model, side: Side, connection: PolicyConnection) -> ProposedFix | None:
    """A change that would make a denying end allow; None if it allows, or if no NetworkPolicy could make it."""
    usable = [policy for policy in side.policies if not policy.error]
    if side.allowed or side.denied_by_tier or not usable:
        return None
    section, peers = _SECTIONS[side.direction]
    port = _propose_port(connection)
    for policy in usable if port else ():
        number = _find_rule_lacking_port(model, policy, side.direction, connection)
        if number is not None:
            return ProposedFix(str(policy), section, number, port)
    address = connection.source if side.direction is Direction.INGRESS else connection.destination
    if side.direction is Direction.INGRESS and model.blocks_match_bridges:
        address = _prefer_node_address(model, address)
    rule: dict[str, Any] = {peers: [_propose_peer(model, usable[0], address)]}
    if port:
        rule["ports"] = [port]
    return ProposedFix(str(usable[0]), section, None, rule)


def _prefer_node_address(model: Model, address: bytes) -> bytes:
    """Replace a bridge address by its node's address. A pod may get the bridge address once the node is replaced."""
    listed = model.nodes.get(model.node_of(address), frozenset())
    candidates = (one for one in listed if len(one) == len(address))
    return min(candidates, key=lambda one: (one != address, model.is_external_address(one), one), default=address)


def _find_rule_lacking_port(
    model: Model, policy: Policy, direction: Direction, connection: PolicyConnection
) -> int | None:
    """Find a rule of the policy whose peers match, so that only the port is missing."""
    for number, rule in enumerate(policy.rules[direction]):
        peers, _ = explain_mismatch(model, rule, direction, connection)
        if rule.peers and not peers and not rule.has_names:
            return number
    return None


def _propose_port(connection: PolicyConnection) -> dict[str, Any]:
    """The connection's port as a NetworkPolicyPort; empty for protocols that policies cannot name."""
    if connection.protocol not in list(Protocol):
        return {}
    return {"protocol": Protocol(connection.protocol).name, "port": connection.port}


def _propose_peer(model: Model, policy: Policy, address: bytes) -> dict[str, Any]:
    pod = model.owner(address)
    if pod is None and (alias := model.find_alias(address)):
        return {"ipBlock": {"cidr": str(alias.network)}}
    labels = {} if pod is None else model.namespaces.get(pod.namespace, {})
    if pod is None or not pod.labels or (pod.namespace != policy.namespace and not labels):
        ip = ip_address(address)
        return {"ipBlock": {"cidr": f"{ip}/{ip.max_prefixlen}"}}
    peer: dict[str, Any] = {"podSelector": {"matchLabels": _stable_labels(pod)}}
    if pod.namespace != policy.namespace:
        match_labels = {NAMESPACE_LABEL: pod.namespace} if NAMESPACE_LABEL in labels else dict(labels)
        peer["namespaceSelector"] = {"matchLabels": match_labels}
    return peer


def _stable_labels(pod: Pod) -> dict[str, str]:
    """Return the labels by which to select a pod.

    They are never empty for a pod with labels, since an empty selector would allow the whole namespace.
    """
    return {key: value for key, value in pod.labels.items() if not is_volatile(key)} or dict(pod.labels)
