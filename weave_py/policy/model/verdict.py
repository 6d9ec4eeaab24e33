"""Decides from the model alone whether a connection is allowed: the basis of `explain`, and the rules' reference.

Both the source's egress and the destination's ingress must allow it, even on different nodes. At each end:

1. The first matching rule of the Admin tier accepts or denies. Pass, or no match, leads to the next step.
2. If NetworkPolicies isolate the pod in this direction, one of their rules must match, or an exemption must apply.
3. Otherwise the first matching rule of the Baseline tier decides likewise, and after it everything is allowed.

An unknown address in the pods' networks matches every Deny rule that has pods as peers, and no other selector.
A guarded host (`weave_py.policy.model.hosts`) has only the second step, with exemptions of its own.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum
from ipaddress import ip_address

from weave_py.policy.model.cluster import Model
from weave_py.policy.model.cluster_policy import Action, ClusterPolicy, ClusterRule, Tier
from weave_py.policy.model.hosts import ESP, VRRP, Clients, is_host
from weave_py.policy.model.link_local import NO_FILTER, LinkLocalFilter
from weave_py.policy.model.multicast import IGMP, derive_group_rule, is_chosen_group, names_group
from weave_py.policy.model.objects import Pod
from weave_py.policy.model.policy import IpBlockPeer, NamedPort, NamePeer, NodePeer, Peer, Policy, PolicyRule
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.traffic import ECHO_REQUESTS, Direction, PortRange, Protocol
from weave_py.policy.names.patterns import matches_pattern

ICMP, ICMP6 = 1, 58
# Without neighbour discovery and MLD, a pod cannot resolve any neighbour. They are exempt only in the form that stays
# on the link: a routed packet never has the hop limit 255 (RFC 4861), and MLD goes to a group with the hop limit 1.
ND_TYPES, ND_HOP_LIMIT = ((133, 137),), 255
MLD_TYPES, MLD_HOP_LIMIT = ((130, 132), (143, 143)), 1
LINK_LOCAL_REASON = "link-local and unspecified addresses would bypass the policies of this node's pods"


@dataclass(frozen=True, slots=True)
class PolicyConnection:
    """The first packet of a connection. Addresses are in network byte order, after the DNAT of Services."""

    source: bytes
    destination: bytes
    protocol: int
    port: int = 0  # the destination port, or 0 for a protocol without ports
    icmp_type: int = 128  # this and `hop_limit` apply to ICMPv6
    # The packet never leaves the pod, unlike one by which a pod reaches itself through a Service.
    loopback: bool = False
    hop_limit: int = 64
    # The source's node has the destination, even if its Node does not list that, as with NodeLocal DNS.
    to_own_node: bool = False
    # An end is an ExternalIP that the pod's node does not have itself, so the packets are forwarded.
    via_gateway: bool = False
    # The source is a node that has dialled another node's port, and may have masqueraded a pod.
    may_hide_pod: bool = False
    # If set, the packet is the destination's copy of one to this address (`weave_py.policy.model.multicast`).
    group: bytes = b""


@dataclass(frozen=True, slots=True)
class Ends:
    """The pods at both ends of a connection, and the DNS names that its destination is known to have."""

    source: Pod | None
    destination: Pod | None
    names: tuple[str, ...] = ()
    # The guarded host that has the destination or, with `is_routed`, forwards the packet to it.
    host: Pod | None = None
    is_routed: bool = False


class PolicyExemption(Enum):
    """Why a connection passes regardless of NetworkPolicies."""

    SELF = "a pod reaches itself"
    OWN_NODE = "a pod and its own node reach each other"
    DISCOVERY = "neighbour discovery and multicast listening are never filtered"


@dataclass(frozen=True, slots=True)
class RuleMatch:
    """The rule that allows a connection: its index in the policy, and its matching peer and port (None: any)."""

    policy: Policy
    rule: int
    peer: Peer | None
    port: PortRange | NamedPort | None


@dataclass(frozen=True, slots=True)
class TierMatch:
    """The first matching rule of a tier: its index in the policy, and its matching peer and port (None: any)."""

    policy: ClusterPolicy
    number: int
    rule: ClusterRule
    peer: Peer | None
    port: PortRange | NamedPort | None
    is_unknown: bool = False  # it matches only because no pod is known to have the other end's address


@dataclass(frozen=True, slots=True)
class Reason:
    """What decided a verdict."""

    text: str
    direction: Direction | None = None
    tier: str = ""  # Admin, NetworkPolicy or Baseline; empty if no policy did
    policy: str = ""
    rule: str = ""

    def __str__(self) -> str:
        return self.text


@dataclass(frozen=True, slots=True)
class Side:
    """The verdict at one end: its pod, the policies that isolate the pod in this direction, and the allowing rule."""

    direction: Direction
    pod: Pod | None
    policies: tuple[Policy, ...]
    match: RuleMatch | None
    tiers: tuple[TierMatch, ...] = ()  # the matching rules of cluster policies; only the last can be other than Pass
    exemption: str = ""  # why no policy of a host can deny the connection

    @property
    def decision(self) -> TierMatch | None:
        """The rule of a cluster policy that accepts or denies."""
        return self.tiers[-1] if self.tiers and self.tiers[-1].rule.action is not Action.PASS else None

    @property
    def denied_by_tier(self) -> bool:
        return bool(self.tiers) and self.tiers[-1].rule.action is Action.DENY

    @property
    def allowed(self) -> bool:
        if self.decision is not None:
            return not self.denied_by_tier
        return not self.policies or self.match is not None or bool(self.exemption)

    @property
    def is_final_denial(self) -> bool:
        """Whether it denies even what is exempt from the policies of pods."""
        return self.denied_by_tier or (is_host(self.pod) and not self.allowed)

    @property
    def reason(self) -> Reason | None:
        """The rule that decides at this end, or the policies that isolate it; None if there is neither."""
        if (decision := self.decision) is not None:
            policy, name = decision.policy, f" ({decision.rule.name})" if decision.rule.name else ""
            text = f"{policy}#{decision.number}{name}"
            return Reason(text, self.direction, policy.tier.value, policy.name, str(decision.number))
        if self.exemption and self.policies:
            return Reason(self.exemption, self.direction)
        if (match := self.match) is not None:
            rule = match.policy.label_rule(self.direction, match.rule)
            return Reason(f"{match.policy}#{rule}", self.direction, "NetworkPolicy", str(match.policy), rule)
        names = ", ".join(map(str, self.policies))
        return Reason(f"isolated by {names}", self.direction, "NetworkPolicy", names) if names else None


@dataclass(frozen=True, slots=True)
class Verdict:
    """The verdict on a connection.

    Both ends are evaluated, even if the first one denies or the connection is exempt.
    """

    exemption: PolicyExemption | None
    egress: Side
    ingress: Side
    closed: bool = False  # the destination is an unknown address that pods may not reach
    link_local: bool = False  # the node's `LinkLocalFilter` drops the connection

    @property
    def denied_by_tier(self) -> bool:
        return self.egress.denied_by_tier or self.ingress.denied_by_tier

    @property
    def allowed(self) -> bool:
        if self.link_local or self.egress.denied_by_tier or self.ingress.is_final_denial:
            return False
        return self.exemption is not None or (self.egress.allowed and self.ingress.allowed and not self.closed)

    def restrict_to(self, node: str) -> Verdict:
        """The verdict of one node's rules, which judge only the ends that are its own pods."""
        egress, ingress = (
            side if side.pod is None or side.pod.node == node else Side(side.direction, side.pod, (), None)
            for side in (self.egress, self.ingress)
        )
        return replace(self, egress=egress, ingress=ingress)

    @property
    def reason(self) -> Reason:
        """The deciding reason: the first end's denial, or else the ingress rule, or else the egress rule."""
        if self.link_local:
            return Reason(LINK_LOCAL_REASON)
        if not self.allowed:
            sides = (self.egress, self.ingress)
            denying = (side for side in sides if side.is_final_denial or not (side.allowed or self.exemption))
            return next((side.reason for side in denying), None) or Reason("no pod and no node has this address")
        if self.exemption is not None and not (is_host(self.ingress.pod) and self.ingress.policies):
            return Reason(self.exemption.value)
        return self.ingress.reason or self.egress.reason or Reason("no policy")


def judge(
    model: Model,
    connection: PolicyConnection,
    *,
    closed: tuple[Network, ...] = (),
    audit: bool = False,
    ends: Ends | None = None,
    link_local: LinkLocalFilter = NO_FILTER,
) -> Verdict:
    """Evaluate the policies for a connection.

    Connections to unknown addresses in the `closed` networks are denied. Those from a node are not, since the node may
    run a container with that address. With `audit`, audited policies count as enforced. `ends` replaces the present
    owners of the addresses, for a connection of the past. `link_local` is the filter of the node that sees the packet.
    """
    if ends is None:
        source, destination = model.owner(connection.source), model.owner(connection.destination)
        ends = Ends(source, destination, host=None if destination else model.find_host_at(connection.destination))
    exemption = _find_exemption(model, connection, ends.source, ends.destination)
    # A pod's node always reaches the pod, or the kubelet's probes would fail.
    from_own_node = exemption is PolicyExemption.OWN_NODE and ends.source is None and not connection.may_hide_pod
    tiered = not (from_own_node or connection.loopback or exemption is PolicyExemption.DISCOVERY)
    return Verdict(
        exemption,
        _evaluate_side(model, Direction.EGRESS, connection, ends, audit=audit, tiered=tiered),
        _evaluate_host(model, connection, ends, audit=audit)
        if ends.host
        else _evaluate_side(model, Direction.INGRESS, connection, ends, audit=audit, tiered=tiered),
        ends.destination is None and _is_closed_destination(model, connection, closed),
        exemption is not PolicyExemption.DISCOVERY and link_local.drops(connection.source, connection.destination),
    )


def list_egress_ports(model: Model, connection: PolicyConnection) -> Iterator[PortRange]:
    """Yield the matching port range of each egress rule that would allow a connection, whichever rule decides."""
    ends = Ends(model.owner(connection.source), model.owner(connection.destination))
    if ends.source is None:
        return
    egress = Direction.EGRESS
    rules = [rule for policy in model.policies_selecting(ends.source) for rule in policy.rules.get(egress, ())]
    for policy in model.cluster_policies_selecting(ends.source):
        rules += (one.traffic for one in policy.rules.get(egress, ()) if one.traffic and one.action is Action.ACCEPT)
    for rule in rules:
        if (matched := _match_rule(model, rule, egress, connection, ends)) and isinstance(matched[1], PortRange):
            yield matched[1]


def _is_closed_destination(model: Model, connection: PolicyConnection, closed: tuple[Network, ...]) -> bool:
    ip = ip_address(connection.destination)
    if not any(ip in network for network in closed):
        return False
    return not model.node_of(connection.destination) and not model.node_of(connection.source)


def _is_discovery(connection: PolicyConnection) -> bool:
    if connection.protocol not in (IGMP, ICMP6):
        return False
    is_to_group = ip_address(connection.destination).is_multicast
    if connection.protocol == IGMP:
        return is_to_group and len(connection.destination) == 4
    types = {ND_HOP_LIMIT: ND_TYPES, MLD_HOP_LIMIT: MLD_TYPES if is_to_group else ()}.get(connection.hop_limit, ())
    return any(first <= connection.icmp_type <= last for first, last in types)


def _find_exemption(
    model: Model, connection: PolicyConnection, source: Pod | None, destination: Pod | None
) -> PolicyExemption | None:
    if _is_discovery(connection):
        return PolicyExemption.DISCOVERY
    if source is not None and connection.source == connection.destination:
        return PolicyExemption.SELF
    if connection.to_own_node:
        return PolicyExemption.OWN_NODE
    for pod, other in ((source, connection.destination), (destination, connection.source)):
        if pod is not None and pod.node and model.node_of(other) == pod.node and not connection.via_gateway:
            return PolicyExemption.OWN_NODE
    return None


def _evaluate_side(
    model: Model, direction: Direction, connection: PolicyConnection, ends: Ends, *, audit: bool, tiered: bool
) -> Side:
    own = ends.destination if direction is Direction.INGRESS else ends.source
    if own is None:
        return Side(direction, None, (), None)
    policies = tuple(policy for policy in model.policies_selecting(own, audit=audit) if direction in policy.rules)
    match = next(_find_matches(model, direction, policies, connection, ends), None)
    cluster_policies = model.cluster_policies_selecting(own, audit=audit) if tiered else []
    tiers: list[TierMatch] = []
    for tier in (Tier.ADMIN,) if policies else Tier:
        in_tier = [policy for policy in cluster_policies if policy.tier is tier]
        if in_tier and (first := _find_tier_match(model, direction, in_tier, connection, ends)) is not None:
            tiers.append(first)
            if first.rule.action is not Action.PASS:
                break
    return Side(direction, own, policies, match, tuple(tiers))


def _evaluate_host(model: Model, connection: PolicyConnection, ends: Ends, *, audit: bool) -> Side:
    policies = tuple(model.policies_guarding(ends.host, audit=audit))
    applying = tuple(
        one
        for one in policies
        if (any(connection.destination in block for block in one.routed) if ends.is_routed else not one.routed)
    )
    match = next(_find_matches(model, Direction.INGRESS, applying, connection, ends), None)
    return Side(Direction.INGRESS, ends.host, policies, match, exemption=_find_host_exemption(model, connection, ends))


def _find_host_exemption(model: Model, connection: PolicyConnection, ends: Ends) -> str:
    assert model.guard and ends.host
    source, destination, guard = connection.source, connection.destination, model.guard
    if model.find_host_at(source) == ends.host and not model.is_external_address(destination):
        return "a host reaches itself"
    if _is_discovery(connection):
        return PolicyExemption.DISCOVERY.value
    if ends.is_routed:
        is_local = ends.source is not None and ends.source.node == ends.host.node
        return "a host forwards the packets of its own containers" if is_local else ""
    if connection.protocol == ESP and not guard.is_joined:
        return "ESP is never filtered"
    if (
        connection.protocol == Protocol.TCP
        and (destination, connection.port) in model.api_servers | model.api_balancers
    ):
        return "the API server is never filtered"
    clients = {Clients.ALL, Clients.PODS if ends.source or model.in_pod_networks(source) else Clients.UNDERLAY}
    if (model.host_of(source) and model.host_of(destination)) or source in model.list_control_plane():
        clients = set(Clients)
    if connection.protocol == VRRP and Clients.UNDERLAY in clients and not guard.is_joined:
        return "VRRP is never filtered"
    candidates = (one for one in guard.open_ports if one.clients in clients)
    return next((one.reason for one in candidates if any(port_matches(its, connection, None) for its in one.ports)), "")


def _find_matches(
    model: Model, direction: Direction, policies: tuple[Policy, ...], connection: PolicyConnection, ends: Ends
) -> Iterator[RuleMatch]:
    for policy in policies:
        for number, rule in enumerate(policy.rules[direction]):
            if matched := _match_allowing_rule(model, rule, direction, connection, ends):
                yield RuleMatch(policy, number, *matched)


def _find_tier_match(
    model: Model, direction: Direction, policies: list[ClusterPolicy], connection: PolicyConnection, ends: Ends
) -> TierMatch | None:
    is_ingress = direction is Direction.INGRESS
    address, other = (connection.source, ends.source) if is_ingress else (connection.destination, ends.destination)
    is_unknown = model.is_unknown(address, other)
    for policy in policies:
        for number, rule in enumerate(policy.rules.get(direction, ())):
            match_rule = _match_rule if rule.action is Action.DENY else _match_allowing_rule
            if rule.traffic is not None and (matched := match_rule(model, rule.traffic, direction, connection, ends)):
                return TierMatch(policy, number, rule, *matched)
            traffic = rule.select_unknown_traffic(direction) if is_unknown else None
            if is_ingress and connection.may_hide_pod and rule.traffic and rule.matches_hidden_pod:
                traffic = replace(rule.traffic, peers=())
            if traffic is not None and (matched := _match_rule(model, traffic, direction, connection, ends)):
                return TierMatch(policy, number, rule, *matched, is_unknown=True)
    return None


def _match_allowing_rule(
    model: Model, rule: PolicyRule, direction: Direction, connection: PolicyConnection, ends: Ends
) -> tuple[Peer | None, PortRange | NamedPort | None] | None:
    matched = _match_rule(model, rule, direction, connection, ends)
    if matched or direction is Direction.INGRESS or not is_chosen_group(connection.destination):
        return matched
    to_groups = derive_group_rule(rule)
    return _match_rule(model, to_groups, direction, connection, ends) if to_groups else None


def _match_rule(
    model: Model, rule: PolicyRule, direction: Direction, connection: PolicyConnection, ends: Ends
) -> tuple[Peer | None, PortRange | NamedPort | None] | None:
    """The matching peer and port of a rule, each None if the rule names none; None if the rule does not match."""
    port: PortRange | NamedPort | None = None
    ports: tuple[PortRange | NamedPort, ...] = (*rule.ports, *rule.named)
    for port in ports:
        if port_matches(port, connection, ends.destination):
            break
    else:
        if not (rule.portless or (rule.allows_ping and is_ping(connection))):
            return None
        port = None
    is_ingress = direction is Direction.INGRESS
    address, other = (connection.source, ends.source) if is_ingress else (connection.destination, ends.destination)
    group = b"" if is_ingress else connection.group
    for peer in rule.peers:
        if group and isinstance(peer, NamePeer):
            # The receiver's node does not know the addresses of the sender's names.
            continue
        if peer_matches(model, peer, address, other, ends.names):
            return peer, port
        if group and names_group(peer) and peer_matches(model, peer, group, None):
            return peer, port
    return None if rule.peers else (None, port)


def is_ping(connection: PolicyConnection) -> bool:
    return connection.protocol == ICMP or (connection.protocol, connection.icmp_type) == (ICMP6, ECHO_REQUESTS[6])


def peer_matches(model: Model, peer: Peer, address: bytes, pod: Pod | None, names: tuple[str, ...] = ()) -> bool:
    """Whether an address, the pod that owns it, or one of its DNS `names`, is one of the peers."""
    if isinstance(peer, IpBlockPeer):
        return address in peer
    if isinstance(peer, NodePeer):
        return model.is_node_address(peer, address)
    if isinstance(peer, NamePeer):
        is_learned = address in model.learned.get(peer.pattern, ())
        return is_learned or any(matches_pattern(peer.pattern, name) for name in names)
    return pod is not None and model.is_peer(peer, pod)


def port_matches(entry: PortRange | NamedPort, connection: PolicyConnection, destination: Pod | None) -> bool:
    """Whether the destination port matches the entry; a name is looked up in the destination pod."""
    if connection.protocol != entry.protocol:
        return False
    if isinstance(entry, PortRange):
        return entry.first <= connection.port <= entry.last
    return destination is not None and destination.port_number(entry) == connection.port
