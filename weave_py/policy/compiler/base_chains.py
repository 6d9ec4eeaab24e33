"""The part of the table that does not depend on policies: base chains, exemptions and maps of isolated addresses."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from weave_py.policy.compiler import groups, plan
from weave_py.policy.model.cluster_policy import Tier
from weave_py.policy.model.link_local import ANONYMOUS_SOURCES, LINK_LOCAL, NO_FILTER, LinkLocalFilter
from weave_py.policy.model.multicast import IGMP, MULTICAST
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.traffic import Direction, Protocol
from weave_py.policy.model.verdict import MLD_HOP_LIMIT, MLD_TYPES, ND_HOP_LIMIT, ND_TYPES

# The names of the verdict maps of isolated addresses, by direction and address size in bytes.
ISOLATED = {
    Direction.INGRESS: {4: "in4", 16: "in6"},
    Direction.EGRESS: {4: "eg4", 16: "eg6"},
}
SELF = {4: "self4", 16: "self6"}
# The sets of all pod and node addresses, and the counter of packets dropped because their destination is in neither.
KNOWN = {4: "known4", 16: "known6"}
UNKNOWN = "unknown"
# The chain and the counter for the packets that a `LinkLocalFilter` drops.
LINK_LOCAL_DROPS = "link-local"
# The base chain and counter of `remote_ingress`, and its chain for established connections.
REMOTE_INGRESS, ESTABLISHED = "remote-ingress", "accept-established"
# These sets always exist, so that they switch that base chain on and off together with the other rules.
SENDERS = {4: "senders4", 16: "senders6"}
OWN_ADDRESS = {
    Direction.INGRESS: {4: plan.Field.DESTINATION4, 16: plan.Field.DESTINATION6},
    Direction.EGRESS: {4: plan.Field.SOURCE4, 16: plan.Field.SOURCE6},
}
_BOTH_ADDRESSES = {4: (plan.Field.SOURCE4, plan.Field.DESTINATION4), 16: (plan.Field.SOURCE6, plan.Field.DESTINATION6)}
# The chain of `group_egress` runs between these priorities.
_PRIORITIES = {
    plan.Hook.FORWARD: {Direction.EGRESS: -5, Direction.INGRESS: -3},
    plan.Hook.POSTROUTING: {Direction.EGRESS: 93, Direction.INGRESS: 95},
}
_CHAINS = {Direction.INGRESS: "ingress", Direction.EGRESS: "egress"}
_INGRESS_IPV6 = "ingress-ipv6"
# The anti-spoofing chain runs before conntrack, so that spoofed packets create no conntrack entry.
_BEFORE_CONNTRACK = -300
# The chain for packets from pods to this node runs after IPVS, which takes those for Services away before.
TO_NODE, _AFTER_IPVS = "to-node", 101
# This rule is for POSTROUTING. The source alone proves nothing: Linux routes IPv6 packets from its own addresses too.
ACCEPT_OWN_NODE = plan.Rule((plan.NotRouted(), plan.FromOwnNode()), (plan.Accept(),), "own node")
_ACCEPT_ESTABLISHED = plan.Rule((plan.Established(),), (plan.Accept(),))
# These rules precede any test for a simultaneous open, so that packets of running connections meet no other rule.
ACCEPT_RUNNING = tuple(
    plan.Rule((plan.Established(), kind), (plan.Accept(),))
    for kind in (plan.LaterSegment(), plan.IpProtocol(Protocol.UDP))
)
# No policy can deny IGMP.
_ACCEPT_IGMP = plan.Rule((plan.IpProtocol(IGMP), plan.ToNetwork(MULTICAST[0])), (plan.Accept(),), "IGMP")
_ACCEPT_ICMP6 = (
    plan.Rule((plan.Icmp6Types(ND_TYPES, ND_HOP_LIMIT),), (plan.Accept(),), "neighbour discovery"),
    plan.Rule((plan.Icmp6Types(MLD_TYPES, MLD_HOP_LIMIT), plan.ToNetwork(MULTICAST[1])), (plan.Accept(),), "MLD"),
)
ACCEPT_DISCOVERY = (_ACCEPT_IGMP, *_ACCEPT_ICMP6)


@dataclass(frozen=True, slots=True)
class Options:
    """The node's options for its table."""

    hook: plan.Hook = plan.Hook.FORWARD  # FORWARD, or POSTROUTING if kube-proxy uses IPVS
    bridge: str = "weave"
    # In these networks, packets to an address that belongs to no pod or node are dropped.
    closed: tuple[Network, ...] = ()
    counts_flows: bool = True
    # If set, denied packets are counted and logged, but pass.
    audits: bool = False


def make_maps() -> Iterator[plan.VerdictMap]:
    """Create the empty verdict maps of isolated addresses."""
    for names in ISOLATED.values():
        yield plan.VerdictMap(names[4], plan.Key.ADDRESS4)
        yield plan.VerdictMap(names[16], plan.Key.ADDRESS6)


def list_isolated(table: plan.Plan) -> set[bytes]:
    """Return the addresses of the local pods that a NetworkPolicy isolates."""
    return {key for names in ISOLATED.values() for name in names.values() for key in table.maps[name].chains}


def make_sets(options: Options) -> Iterator[plan.ElementSet]:
    """Create the empty sets for hairpin traffic (a pod to itself), for senders and, if needed, for known addresses."""
    yield plan.ElementSet(SELF[4], plan.Key.ADDRESS4_ADDRESS4)
    yield plan.ElementSet(SELF[16], plan.Key.ADDRESS6_ADDRESS6)
    yield plan.ElementSet(SENDERS[4], plan.Key.ADDRESS4)
    yield plan.ElementSet(SENDERS[16], plan.Key.ADDRESS6)
    if options.closed:
        yield plan.ElementSet(KNOWN[4], plan.Key.ADDRESS4)
        yield plan.ElementSet(KNOWN[16], plan.Key.ADDRESS6)


def counter_names(options: Options) -> Iterator[str]:
    """The counters that belong to no pod class."""
    if options.closed:
        yield UNKNOWN


def make_chains(options: Options) -> Iterator[plan.Chain]:
    """Create the chains that the table always has."""
    yield make_ipv6_chain(options, NO_FILTER)
    yield make_policy_chain(Direction.INGRESS, options)
    if options.hook is plan.Hook.POSTROUTING:
        # Anti-spoofing: at POSTROUTING the node's packets are recognised by a source address that a pod could forge.
        spoofed = plan.Rule((plan.InInterface(options.bridge), plan.FromOwnNode()), (plan.Drop(),), "forged source")
        yield plan.Chain("forged", (spoofed,), plan.Base(plan.Hook.PREROUTING, _BEFORE_CONNTRACK))


def make_policy_chain(
    direction: Direction,
    options: Options,
    tiers: Sequence[Tier] = (),
    *,
    has_receivers: bool = False,
    has_remote_pods: bool = False,
    is_joined: bool = False,
) -> plan.Chain:
    """Create a direction's base chain. The egress chain runs first; what it accepts still traverses ingress.

    `tiers` are those that have a chain for this direction. With `has_receivers`, it judges group traffic (`groups`).
    With `has_remote_pods`, it takes no SYN of theirs for a reply (`remote_ingress`). With `is_joined`, it judges
    only what comes from the mesh, and leaves published ports to `hosts`.
    """
    rules = tuple(_make_base_rules(direction, options, tiers, has_receivers))
    if has_remote_pods:
        rules = (*ACCEPT_RUNNING, plan.Rule((plan.Established(),), (plan.Jump(ESTABLISHED),)), *rules[1:])
    if is_joined:
        unjudged: tuple[plan.Match, ...] = plan.InInterface(options.bridge, negate=True), plan.Redirected()
        rules = (rules[0], *(plan.Rule((match,), (plan.Accept(),)) for match in unjudged), *rules[1:])
    return plan.Chain(_CHAINS[direction], rules, make_base(direction, options))


def make_ipv6_chain(options: Options, link_local: LinkLocalFilter) -> plan.Chain:
    """Create the part of the ingress chain that IPv4 skips."""
    return plan.Chain(_INGRESS_IPV6, tuple(_make_ipv6_rules(_match_link_local(options, link_local))))


def make_forwarded_egress_chain(options: Options, tiers: Sequence[Tier]) -> plan.Chain:
    """Create the copy of the egress chain that sees an endpoint's source before IPVS replaces it (`ipvs_replies`)."""
    chain = make_policy_chain(Direction.EGRESS, replace(options, hook=plan.Hook.FORWARD), tiers)
    return replace(chain, name=f"{chain.name}-forwarded")


def make_base(direction: Direction, options: Options) -> plan.Base:
    return plan.Base(options.hook, _PRIORITIES[options.hook][direction])


def make_group_base(options: Options) -> plan.Base:
    return plan.Base(options.hook, _PRIORITIES[options.hook][Direction.EGRESS] + 1)


def make_node_chain(options: Options, tiers: Sequence[Tier]) -> plan.Chain:
    """Create the base chain for packets to this node, to which only the egress rules of cluster policies apply."""
    ends: list[plan.Match] = [plan.ToNetwork(LINK_LOCAL), *map(plan.FromNetwork, ANONYMOUS_SOURCES)]
    link_local = ((end, plan.InInterface(options.bridge)) for end in ends)
    rules = (_ACCEPT_ESTABLISHED, _ACCEPT_IGMP, *_make_ipv6_rules(link_local), *_jump_to_tiers(Direction.EGRESS, tiers))
    return plan.Chain(TO_NODE, rules, plan.Base(plan.Hook.INPUT, _AFTER_IPVS))


def make_link_local_chain() -> plan.Chain:
    """Create the chain that counts, logs and drops link-local packets. They belong to no pod, and so to no flow."""
    log = plan.Log(f"wnpc:{Direction.INGRESS.value}:{LINK_LOCAL_DROPS}")
    count_and_log = plan.Rule((), (plan.Count(LINK_LOCAL_DROPS), log), "would bypass the policies")
    return plan.Chain(LINK_LOCAL_DROPS, (count_and_log, plan.Rule((), (plan.Drop(),))))


def make_accept(direction: Direction) -> plan.Accept:
    """Return the verdict of a policy's rule. Only an ingress verdict is final, and counts the flow as allowed."""
    return plan.Accept(counted=direction is Direction.INGRESS)


def name_tier_chain(tier: Tier, direction: Direction) -> str:
    return f"{tier.value.lower()}-{_CHAINS[direction]}"


def _make_ipv6_rules(link_local: Iterable[tuple[plan.Match, ...]]) -> Iterator[plan.Rule]:
    """Return the rules for what no policy can deny, and for the `link_local` packets that none can allow."""
    yield from _ACCEPT_ICMP6
    for matches in link_local:
        yield plan.Rule(matches, (plan.Jump(LINK_LOCAL_DROPS),))


def _jump_to_tiers(direction: Direction, tiers: Sequence[Tier]) -> Iterator[plan.Rule]:
    for tier in tiers:
        yield plan.Rule((), (plan.Jump(name_tier_chain(tier, direction)),))


def _match_link_local(options: Options, link_local: LinkLocalFilter) -> Iterator[tuple[plan.Match, ...]]:
    """The matches for the forwarded packets that the filter drops. The node's other bridges are not affected."""
    if not link_local.unicast:
        return
    on_bridge = plan.OutInterface(options.bridge)
    yield plan.ToNetwork(LINK_LOCAL), on_bridge
    unicast = plan.ToNetwork(MULTICAST[1], negate=True)
    for source in map(plan.FromNetwork, ANONYMOUS_SOURCES):
        yield (source, on_bridge) if link_local.multicast else (source, unicast, on_bridge)
        if options.hook is plan.Hook.POSTROUTING:
            # Unlike a router, IPVS forwards packets from these sources to other links.
            yield source, unicast, plan.ToNetwork(LINK_LOCAL, negate=True)


def _make_base_rules(
    direction: Direction, options: Options, tiers: Sequence[Tier], has_receivers: bool
) -> Iterator[plan.Rule]:
    yield _ACCEPT_ESTABLISHED
    if options.hook is plan.Hook.POSTROUTING:
        yield ACCEPT_OWN_NODE
    if direction is Direction.INGRESS:
        yield plan.Rule((plan.FromNetwork("::/0"),), (plan.Jump(_INGRESS_IPV6),))
    else:
        yield from _make_ipv6_rules(())
    yield _ACCEPT_IGMP
    if has_receivers:
        yield plan.Rule((groups.IS_TAGGED,), (plan.Jump(groups.RECEIVERS),), "broadcast and multicast")
    yield from _jump_to_tiers(direction, tiers)
    for size, name in SELF.items():
        yield plan.Rule((plan.InSet(_BOTH_ADDRESSES[size], name),), (make_accept(direction),), "pods reach themselves")
    for size, name in ISOLATED[direction].items():
        yield plan.Rule((), (plan.Vmap(OWN_ADDRESS[direction][size], name),))
    if direction is Direction.INGRESS:
        for network in options.closed:
            yield from _make_unknown_address_rules(network)
        yield plan.Rule((), (make_accept(direction),))


def _make_unknown_address_rules(network: Network) -> Iterator[plan.Rule]:
    size = network.max_prefixlen // 8
    unknown = plan.InSet((OWN_ADDRESS[Direction.INGRESS][size],), KNOWN[size], negate=True)
    matches = (plan.ToNetwork(str(network)), unknown)
    count_and_log = (plan.Count(UNKNOWN), plan.Log(f"wnpc:{Direction.INGRESS.value}:{UNKNOWN}"))
    yield plan.Rule(matches, count_and_log, "nobody's address")
    yield plan.Rule(matches, (plan.Drop(counted=True),))
