"""Explains why a connection is allowed or denied: the policies at both ends, and the rules that match or do not.

`Explanation` contains the model's verdict (`weave_py.policy.model.verdict`). Its `document` is the JSON form, which
`format_lines` renders. The caller may add the kernel's state: `programmed` (a text), `drops` and `flows` (lists).
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from ipaddress import ip_address
from json import dumps
from typing import Any

from weave_py.policy.explain.query import BACKEND, End, ExplainQuery
from weave_py.policy.explain.reasons import explain_mismatch, format_port
from weave_py.policy.explain.suggest_fix import ProposedFix, propose
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.cluster_policy import Action
from weave_py.policy.model.link_local import NO_FILTER, LinkLocalFilter
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.traffic import Direction
from weave_py.policy.model.verdict import (
    LINK_LOCAL_REASON,
    PolicyConnection,
    RuleMatch,
    Side,
    TierMatch,
    Verdict,
    judge,
)
from weave_py.shared.runtime.finding import abbreviate_names

_SIDE_LABELS = {Direction.EGRESS: "egress of", Direction.INGRESS: "ingress to"}
_PARTICIPLES = {Action.ACCEPT.value: "accepted", Action.DENY.value: "denied", Action.PASS.value: "passed on"}


@dataclass(frozen=True, slots=True)
class CandidateRule:
    """A rule, or a whole policy without rules, that does not match, and the reason."""

    rule: str
    reasons: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ExplainedSide:
    """One end with its verdict. If it denies, also the rules that failed to match, and a change that would allow."""

    end: End
    side: Side
    candidates: tuple[CandidateRule, ...]
    proposal: ProposedFix | None

    def document(self) -> dict[str, Any]:
        """The JSON form."""
        match = self.side.match
        document: dict[str, Any] = {
            "end": str(self.end),
            "isolated": bool(self.side.policies),
            "policies": [str(policy) for policy in self.side.policies],
            "allowed": self.side.allowed,
        }
        if self.end.cluster:
            document["cluster"] = self.end.cluster
        if self.side.tiers:
            document["tiers"] = [_describe_tier_match(tier_match) for tier_match in self.side.tiers]
        if match is not None and self.side.decision is None:
            document["allowedBy"] = _describe_match(match, self.side.direction)
        elif self.side.exemption and self.side.policies:
            document["exempt"] = self.side.exemption
        if self.candidates:
            document["candidates"] = [{"rule": rule.rule, "reasons": list(rule.reasons)} for rule in self.candidates]
        if self.proposal is not None:
            document["proposal"] = self.proposal.document()
        return document


@dataclass(frozen=True, slots=True)
class Explanation:
    query: ExplainQuery
    verdict: Verdict
    egress: ExplainedSide
    ingress: ExplainedSide

    @property
    def allowed(self) -> bool:
        return self.verdict.allowed

    @property
    def connection(self) -> PolicyConnection:
        return self.query.connection

    def document(self) -> dict[str, Any]:
        """The JSON form, which `format_lines` takes too."""
        exemption = self.verdict.exemption
        return {
            "verdict": "allow" if self.allowed else "deny",
            "source": str(self.query.source),
            "destination": str(self.query.destination),
            "sourceAddress": str(ip_address(self.connection.source)),
            "destinationAddress": str(ip_address(self.connection.destination)),
            "port": self.query.port_text,
            "exempt": None if exemption is None else exemption.value,
            "unknownDestination": self.verdict.closed,
            **({"linkLocal": True} if self.verdict.link_local else {}),
            "egress": self.egress.document(),
            "ingress": self.ingress.document(),
            "notes": list(self.query.notes),
        }


def explain_query(
    model: Model,
    query: ExplainQuery,
    *,
    closed: tuple[Network, ...] = (),
    link_local: LinkLocalFilter = NO_FILTER,
    proposals: bool = False,
) -> Explanation:
    """Explain the verdict of `judge` on one query. With `proposals`, add a change that would allow the connection."""
    verdict = judge(model, query.connection, closed=closed, link_local=link_local)
    if verdict.allowed and model.is_group(query.connection.destination):
        query = _find_receivers(model, query)
        verdict = judge(model, query.connection, closed=closed, link_local=link_local)
    if verdict.link_local:
        # No policy can change this verdict.
        proposals = False
    else:
        query = replace(query, notes=(*query.notes, *_list_notes(model, query, verdict, closed)))

    def explain_side(end: End, side: Side) -> ExplainedSide:
        proposal = propose(model, side, query.connection) if proposals and not verdict.allowed else None
        return ExplainedSide(end, side, list_candidates(model, side, query.connection), proposal)

    egress, ingress = explain_side(query.source, verdict.egress), explain_side(query.destination, verdict.ingress)
    return Explanation(query, verdict, egress, ingress)


def _find_receivers(model: Model, query: ExplainQuery) -> ExplainQuery:
    """Name the pods whose copies of a group's datagram pass. If there is none, return the query for one copy."""
    connection, group = query.connection, query.destination
    copies = {
        str(pod): replace(connection, destination=address, group=group.address)
        for key, pod in sorted(model.pods.items())
        for address in model.addresses(key)
        if len(address) == len(group.address) and pod is not query.source.pod
    }
    if not copies:
        return query
    if receivers := [name for name, copy in copies.items() if judge(model, copy).allowed]:
        note = f"copies may reach {len(receivers)} of {len(copies)} other pods: {abbreviate_names(receivers)}"
        return replace(query, notes=(*query.notes, note))
    name, copy = next(iter(copies.items()))
    receiver = End(name, copy.destination, model.owner(copy.destination), "")
    note = f"no other pod may get a copy of a datagram to {group}; this is the verdict on one copy"
    return replace(query, destination=receiver, connection=copy, notes=(*query.notes, note))


def _list_notes(model: Model, query: ExplainQuery, verdict: Verdict, closed: tuple[Network, ...]) -> Iterator[str]:
    """Note where the verdict would be different: for a node's bridge, through a Service, or with audited policies."""
    source = query.source
    is_bridge = source.node and source.address not in model.nodes[source.node]
    if is_bridge and verdict.ingress.policies and not (verdict.allowed or model.blocks_match_bridges):
        yield "an ipBlock with the node's own address admits it only if networkPolicy.ipBlocksMatchBridges is set"
    if source.node and verdict.allowed:
        hidden = judge(model, replace(query.connection, may_hide_pod=True), closed=closed)
        if not hidden.allowed:
            yield f"through another node's port it is denied, since it might be any pod: {hidden.reason}"
    if query.connection.loopback:
        hairpin = judge(model, replace(query.connection, loopback=False), closed=closed)
        if not hairpin.allowed:
            yield f"through a Service ({BACKEND}{query.destination.argument}) it is denied: {hairpin.reason}"
    audited = judge(model, query.connection, closed=closed, audit=True)
    if audited.allowed != verdict.allowed:
        outcome = "allowed" if audited.allowed else "denied"
        yield f"if the audited policies were enforced, it would be {outcome}: {audited.reason}"


def list_candidates(
    model: Model, side: Side, connection: PolicyConnection, *, is_terse: bool = False
) -> tuple[CandidateRule, ...]:
    """List every rule of a denying end with the reasons why it does not match; empty if the end allows.

    A terse reason of a NetworkPolicy says nothing of the other end.
    """
    if side.allowed:
        return ()
    if side.decision is not None:
        return tuple(_list_earlier_accepts(model, side.decision, side.direction, connection))
    candidates = []
    for policy in side.policies:
        rules = policy.rules[side.direction]
        if policy.error:
            candidates.append(CandidateRule(str(policy), (f"cannot be used and allows nothing: {policy.error}",)))
        elif not rules:
            candidates.append(CandidateRule(str(policy), (f"allows no {side.direction.name.lower()} at all",)))
        for number, rule in enumerate(rules):
            peers, ports = explain_mismatch(model, rule, side.direction, connection)
            if is_terse:
                peers, ports = peers and ("none of its peers matches",), ports and ("none of its ports matches",)
            candidates.append(CandidateRule(f"{policy}#{policy.label_rule(side.direction, number)}", (*peers, *ports)))
        if policy.faults:
            candidates.append(CandidateRule(str(policy), policy.faults))
    return tuple(candidates)


def _list_earlier_accepts(
    model: Model, denial: TierMatch, direction: Direction, connection: PolicyConnection
) -> Iterator[CandidateRule]:
    """The exceptions that precede a Deny rule in its policy, with the reasons why they do not match."""
    for number, rule in enumerate(denial.policy.rules[direction][: denial.number]):
        if rule.traffic is None:
            yield CandidateRule(f"{denial.policy}#{number}", (rule.fault,))
        elif rule.action is not Action.DENY:
            peers, ports = explain_mismatch(model, rule.traffic, direction, connection)
            yield CandidateRule(f"{denial.policy}#{number}", (*peers, *ports))


def _describe_tier_match(match: TierMatch) -> dict[str, object]:
    return {
        "tier": match.policy.tier.value,
        "policy": match.policy.name,
        "priority": match.policy.priority,
        "rule": match.number,
        "ruleName": match.rule.name,
        "action": match.rule.action.value,
        "fault": match.rule.fault,
        **_describe_peer_and_port(match),
        **({"peer": "an unknown address in the pods' network, which might be any pod"} if match.is_unknown else {}),
    }


def _describe_match(match: RuleMatch, direction: Direction) -> dict[str, str]:
    rule = f"{match.policy}#{match.policy.label_rule(direction, match.rule)}"
    return {"rule": rule, **_describe_peer_and_port(match)}


def _describe_peer_and_port(match: RuleMatch | TierMatch) -> dict[str, str]:
    return {
        "peer": "any" if match.peer is None else str(match.peer),
        "port": "any" if match.port is None else format_port(match.port),
    }


# --- text ---


def format_lines(document: Mapping[str, Any]) -> list[str]:
    """Render `Explanation.document`, with the caller's additions, for a terminal."""
    lines = [f"{document['verdict']}: {document['source']} -> {document['destination']} {document['port']}"]
    if document["exempt"] and document["verdict"] == "allow":
        lines.append(f"  exempt: {document['exempt']}")
    if document["unknownDestination"]:
        lines.append("  closed: no pod and no node has the destination's address (--unknown=drop)")
    if document.get("linkLocal"):
        lines.append(f"  closed: {LINK_LOCAL_REASON}")
    for direction in (Direction.EGRESS, Direction.INGRESS):
        lines += _format_side(document[direction.name.lower()], direction)
    if "request" in document:
        lines.append(f"  {document['request']['text']}")
    lines += [f"  note: {note}" for note in document["notes"]]
    lines += [f"  not considered: {text}" for text in document.get("unseen", ())]
    if "programmed" in document:
        lines.append(f"  on this node: {document['programmed']}")
    lines += [f"  flow: {flow}" for flow in document.get("flows", ())]
    lines += [f"  dropped: {drop}" for drop in document.get("drops", ())]
    return lines


def _format_side(side: Mapping[str, Any], direction: Direction) -> list[str]:
    if "cluster" in side or "hidden" in side:
        # The policies of that end are unknown, as another line explains.
        return []
    heading = f"  {_SIDE_LABELS[direction]} {side['end']}"
    tiers = side.get("tiers", ())
    if tiers and tiers[-1]["action"] != Action.PASS.value:
        lines = [f"{heading}: decided by the {tiers[-1]['tier']} tier"]
    elif side["isolated"]:
        lines = [f"{heading}: isolated by {', '.join(side['policies'])}"]
    else:
        lines = [f"{heading}: not isolated by any policy"]
    for match in tiers:
        if "policy" not in match:
            lines.append(f"    {_PARTICIPLES[match['action']]} by a ClusterNetworkPolicy")
            continue
        name = f"{match['ruleName']}, " if match["ruleName"] else ""
        rule = f"{match['tier']}/{match['policy']}#{match['rule']} ({name}priority {match['priority']})"
        matched = match["fault"] or f"peer {match['peer']}, port {match['port']}"
        lines.append(f"    {_PARTICIPLES[match['action']]} by {rule}: {matched}")
    if "allowedBy" in side:
        match = side["allowedBy"]
        lines.append(f"    allowed by {match['rule']}: peer {match['peer']}, port {match['port']}")
    if "exempt" in side:
        lines.append(f"    exempt: {side['exempt']}")
    for candidate in side.get("candidates", ()):
        lines += [f"    {candidate['rule']}: {reason}" for reason in candidate["reasons"]]
    if "proposal" in side:
        proposal = side["proposal"]
        lines.append(
            f"    to allow it, add to {proposal['add to']} of {proposal['policy']}: {dumps(proposal['value'])}"
        )
    return lines
