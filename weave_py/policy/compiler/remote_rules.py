"""Compiles the rules of other nodes' pods for `remote_pods`: each policy once, whatever it selects.

TCP is left out, and so is a peer that selects no counterpart. A NetworkPolicy has a chain if a rule remains. The rules
of cluster policies form a tree for each tier as in `tiers`, where the subject is a set of the whole cluster's pods.

A packet reaches the chains of NetworkPolicies in two steps: through the *bucket* of its subject's namespace, and
then through the set of each policy's pods. A verdict map would need one step, but the kernel validates all its
elements whenever one is added, and for every new rule.

Most namespaces repeat the same egress rules, such as one for DNS. So what an egress rule allows regardless of its
namespace has a *shared* chain, which is named after the content. `remote_pods` keeps a set of the pods with that rule.
"""

import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import NamedTuple

from weave_py.policy.compiler import plan
from weave_py.policy.compiler.base_chains import OWN_ADDRESS
from weave_py.policy.compiler.naming import NameAllocator
from weave_py.policy.compiler.plan import Chain, InSet, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_sets import ADDRESS_KEYS, POD_SET_PREFIXES, NamedPorts, PodSets, SetIdentity
from weave_py.policy.compiler.policy_rules import SetName, combine_cluster_conditions, combine_conditions
from weave_py.policy.compiler.port_index import build_index
from weave_py.policy.compiler.tiers import fold_subjects, locate_subject, make_denial_log
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.cluster_policy import Action, ClusterPolicy, Tier
from weave_py.policy.model.multicast import names_group
from weave_py.policy.model.objects import Pod, PodKey
from weave_py.policy.model.policy import IpBlockPeer, Peer, PodPeer, Policy, PolicyKey, PolicyRule
from weave_py.policy.model.traffic import Direction, Protocol

_BUCKETS = 16


class Scope(NamedTuple):
    """The names and options of the rules of one direction."""

    direction: Direction
    name: str  # of their base chain and counter
    prefix: str  # begins the other names
    counts_flows: bool
    # If false, the subjects are only those of Deny rules, and an isolated one is allowed what no Admin rule denies.
    has_network_policies: bool = True

    @property
    def denied(self) -> str:
        return f"{self.prefix}-denied"

    @property
    def user_namespace(self) -> str:
        """The namespace that these rules have as the user of a set. No real namespace has such a name."""
        return f"{self.prefix}/"

    def make_denied_chain(self, name: str, log: plan.Log) -> Chain:
        return Chain(name, (Rule((), (plan.Count(self.name), log)), Rule((), (plan.Drop(self.counts_flows),))))


class Clause(NamedTuple):
    """A policy's rule as it applies on this node."""

    traffic: PolicyRule
    action: Action
    comment: str
    group: tuple[plan.Match, ...] = ()  # if set, the rule matches all copies for this group
    shared: str = ""  # the name of the rule's chain, if it is shared


@dataclass(slots=True, eq=False)
class _RemotePolicy:
    """A policy as it applies to other nodes' pods."""

    source: Policy | ClusterPolicy
    stem: str
    clauses: tuple[Clause, ...] = ()
    peers: set[Peer] = field(default_factory=set)
    # Has the rules of a NetworkPolicy, or drops what a cluster policy denies.
    chain: Chain | None = None
    shared_chains: tuple[Chain, ...] = ()
    # The policy's part of its bucket's chain, or of its tier's tree.
    entry_rules: tuple[Rule, ...] = ()


class _Selection(NamedTuple):
    """The counterparts that a peer selects, and the policies whose clauses have it."""

    counterparts: set[PodKey]
    policies: set[PolicyKey]


class RemoteRules:
    """The chains that apply policies to other nodes' pods. The key of a cluster policy has an empty namespace."""

    def __init__(self, scope: Scope, model: Model, editor: PlanEditor, sets: PodSets) -> None:
        self.buckets = tuple(f"{scope.prefix}-bucket{number}" for number in range(_BUCKETS))
        self.scope = scope
        self._direction = scope.direction
        self._model = model
        self._editor = editor
        self._sets = sets
        self._names = NameAllocator()
        self._policies: dict[PolicyKey, _RemotePolicy] = {}
        self._peers: dict[Peer, _Selection] = {}
        self._trees: dict[Tier, tuple[Chain, ...]] = {}
        # The NetworkPolicies that have a chain.
        self._buckets: dict[str, set[PolicyKey]] = {name: set() for name in self.buckets}
        self._shared_users: Counter[str] = Counter()

    def choose_bucket(self, namespace: str) -> str:
        return self.buckets[zlib.crc32(namespace.encode()) % _BUCKETS]

    def has_chain(self, key: PolicyKey) -> bool:
        """Whether a NetworkPolicy allows the counterparts anything."""
        return key in self._buckets[self.choose_bucket(key[0])]

    def list_shared(self, policy: Policy | None) -> tuple[str, ...]:
        """The names of a policy's shared rules, including those that match no counterpart."""
        clauses = self._list_clauses(policy) if self._direction is Direction.EGRESS else ()
        return tuple(clause.shared for clause in clauses if clause.shared)

    def list_used_shared(self) -> set[str]:
        """Return the shared rules in use. Each has a chain of its name."""
        return set(self._shared_users)

    def list_used_buckets(self) -> tuple[str, ...]:
        """Return the buckets in use. Each has a chain of its name."""
        return tuple(name for name, policies in self._buckets.items() if policies)

    def get_tier_chain(self, tier: Tier) -> str:
        """Return the name of a tier's chain; empty if no rule of the tier could match a counterpart."""
        return self._name_tier_chain(tier) if self._trees.get(tier) else ""

    def _name_tier_chain(self, tier: Tier) -> str:
        return f"{self.scope.prefix}-{tier.value.lower()}"

    def list_policies(self) -> list[PolicyKey]:
        return list(self._policies)

    def update(
        self,
        changed: Mapping[PolicyKey, Policy | ClusterPolicy | None],
        counterparts: Collection[PodKey],
        altered: set[PodKey],
    ) -> None:
        """Add, replace or, for None, remove policies."""
        for key, source in changed.items():
            if source is not None and key not in self._policies:
                self._policies[key] = _RemotePolicy(source, self._names.allocate([*key, self._direction.value]))
            if policy := self._policies.get(key):
                policy.source, policy.clauses = source or policy.source, tuple(self._list_clauses(source))
                self._hold_peers(key, counterparts)
        stale = {key for key in changed if key in self._policies}.union(
            self._select_counterparts(altered, counterparts)
        )
        self._write_buckets([key for key in stale if self._compile_policy(self._policies[key]) and key[0]])
        for key in stale:
            if key in changed and changed[key] is None:
                self._names.free(self._policies.pop(key).stem)
        if any(not namespace for namespace, _ in stale):
            self._write_trees()

    def _hold_peers(self, key: PolicyKey, counterparts: Iterable[PodKey]) -> None:
        policy, model = self._policies[key], self._model
        peers = {peer for clause in policy.clauses for peer in clause.traffic.peers if self._is_selective(peer)}
        for peer in peers - policy.peers:
            if peer not in self._peers:
                selected = {one for one in counterparts if self._selects(peer, model.pods[one])}
                self._peers[peer] = _Selection(selected, set())
            self._peers[peer].policies.add(key)
        for peer in policy.peers - peers:
            self._peers[peer].policies.remove(key)
            if not self._peers[peer].policies:
                del self._peers[peer]
        policy.peers = peers

    def _list_clauses(self, policy: Policy | ClusterPolicy | None) -> Iterator[Clause]:
        clauses = _list_datagram_clauses(policy, self._direction)
        if isinstance(policy, Policy) and self._direction is Direction.EGRESS:
            return iter(dict.fromkeys(part for clause in clauses for part in _split_shared(clause)))
        return clauses

    def _adapt_match(self, match: plan.Match) -> plan.Match:
        return match

    def _is_selective(self, peer: Peer) -> bool:
        """Whether a peer is left out unless it selects a counterpart. SNAT can give a sender any address."""
        return isinstance(peer, PodPeer) or (self._direction is Direction.EGRESS and not names_group(peer))

    def _selects(self, peer: Peer, pod: Pod) -> bool:
        if isinstance(peer, IpBlockPeer):
            return any(address in peer for address in self._model.addresses(pod.key))
        return isinstance(peer, PodPeer) and self._model.is_peer(peer, pod)

    def _select_counterparts(self, keys: set[PodKey], counterparts: Collection[PodKey]) -> Iterator[PolicyKey]:
        """Match these present or previous counterparts again.

        Yield the policies of each peer that ends or begins to match.
        """
        pods = [self._model.pods[key] for key in keys if key in counterparts]
        namespaces = {None, *(pod.namespace for pod in pods)}
        for peer, (selected, policies) in self._peers.items() if keys else ():
            had_counterparts = bool(selected)
            selected -= keys
            if not isinstance(peer, PodPeer) or peer.namespace in namespaces:
                selected.update([pod.key for pod in pods if self._selects(peer, pod)])
            if had_counterparts != bool(selected):
                yield from policies

    def _compile_policy(self, policy: _RemotePolicy) -> bool:
        """Returns whether its entry rules have changed."""
        held: set[SetIdentity] = set()
        direction, scope = self._direction, self.scope

        def set_name(identity: SetIdentity, size: int) -> str:
            if isinstance(identity, NamedPorts):
                identity = replace(identity, local=direction is Direction.EGRESS)
            held.add(identity)
            return self._sets.ensure_set(identity, size)

        before, earlier_entry, clauses = policy.chain, policy.entry_rules, list(self._select_clauses(policy))
        if isinstance(source := policy.source, ClusterPolicy):
            denied = scope.make_denied_chain(f"{scope.denied}-{policy.stem}", make_denial_log(source, direction))
            policy.entry_rules = tuple(
                replace(rule, matches=tuple(map(self._adapt_match, rule.matches)))
                for rule in _compile_tier_rules(source, direction, clauses, denied.name, set_name)
            )
            policy.chain = denied if any(clause.action is Action.DENY for clause in clauses) else None
        else:
            own = f"{plan.REMOTE_POLICY}{policy.stem}"
            chains = _compile_chains(clauses, own, direction, set_name)
            policy.chain = chains.pop(own, None)
            self._hold_shared_chains(policy, tuple(chains.values()))
            policy.entry_rules = tuple(_compile_entry_rules(policy, source, direction, set_name))
        self._sets.hold(((scope.user_namespace, policy.stem), direction), held)
        self._editor.replace_chains(filter(None, [before]), filter(None, [policy.chain]))
        return earlier_entry != policy.entry_rules

    def _hold_shared_chains(self, policy: _RemotePolicy, chains: tuple[Chain, ...]) -> None:
        for chain in chains:
            self._shared_users[chain.name] += 1
            self._editor.put_chain(chain)
        for chain in policy.shared_chains:
            self._shared_users[chain.name] -= 1
            if not self._shared_users[chain.name]:
                del self._shared_users[chain.name]
                self._editor.drop_chain(chain.name)
        policy.shared_chains = chains

    def _select_clauses(self, policy: _RemotePolicy) -> Iterator[Clause]:
        for clause in policy.clauses:
            listed = clause.traffic.peers
            peers = tuple(peer for peer in listed if not self._is_selective(peer) or self._peers[peer].counterparts)
            if peers or not listed:
                yield clause._replace(traffic=replace(clause.traffic, peers=peers))
            for block in listed if self._direction is Direction.EGRESS else ():
                if isinstance(block, IpBlockPeer) and names_group(block):
                    excepted = (plan.TrackedToNetwork(str(one), negate=True) for one in block.exceptions)
                    group = plan.TrackedToNetwork(str(block.network)), *excepted
                    yield clause._replace(traffic=replace(clause.traffic, peers=()), group=group)

    def _write_buckets(self, changed: Collection[PolicyKey]) -> None:
        for key in changed:
            bucket = self._buckets[self.choose_bucket(key[0])]
            bucket.add(key) if self._policies[key].entry_rules else bucket.remove(key)
        for name in {self.choose_bucket(namespace) for namespace, _ in changed}:
            policies = (self._policies[key] for key in sorted(self._buckets[name]))
            rules = tuple(dict.fromkeys(rule for policy in policies for rule in policy.entry_rules))
            self._editor.put_chain(Chain(name, rules)) if rules else self._editor.drop_chain(name)

    def _write_trees(self) -> None:
        ranked = self._model.rank_cluster_policies()
        for tier in Tier:
            policies = filter(None, (self._policies.get(("", one.name)) for one in ranked if one.tier is tier))
            rules = [rule for policy in policies for rule in policy.entry_rules]
            tree = build_index(self._name_tier_chain(tier), rules) if rules else ()
            chains = tuple(part for chain in tree for part in fold_subjects(chain, self._direction, POD_SET_PREFIXES))
            self._editor.replace_chains(self._trees.get(tier, ()), chains)
            self._trees[tier] = chains


def _list_datagram_clauses(policy: Policy | ClusterPolicy | None, direction: Direction) -> Iterator[Clause]:
    rules: list[tuple[PolicyRule | None, Action]] = []
    if isinstance(policy, Policy):
        rules += ((rule, Action.ACCEPT) for rule in policy.rules[direction])
    elif policy is not None and policy.subject is not None and not policy.audit:
        rules += ((rule.traffic, rule.action) for rule in policy.rules.get(direction, ()))
    for number, (rule, action) in enumerate(rules):
        if rule is not None:
            ports = tuple(span for span in rule.ports if span.protocol is not Protocol.TCP)
            named = tuple(port for port in rule.named if port.protocol is not Protocol.TCP)
            if ports or named or rule.portless or rule.allows_ping:
                yield Clause(PolicyRule(rule.peers, ports, named, rule.allows_ping), action, f"{policy}#{number}")


def _split_shared(clause: Clause) -> Iterator[Clause]:
    """Separate the peers in the policy's own namespace from the rest, which other policies may have too."""
    peers = clause.traffic.peers
    own = tuple(peer for peer in peers if isinstance(peer, PodPeer) and peer.namespace is not None)
    if own:
        yield clause._replace(traffic=replace(clause.traffic, peers=own))
    if len(own) < len(peers) or not peers:
        traffic = replace(clause.traffic, peers=tuple(peer for peer in peers if peer not in own))
        # The digest is too long for a policy's author to find a collision.
        digest = blake2b(repr(traffic).encode(), digest_size=20).hexdigest()
        yield Clause(traffic, clause.action, "", shared=f"{plan.REMOTE_POLICY}{digest}")


def name_group_set(group: str, size: int) -> str:
    """The set of the subjects in a bucket, or of those with a shared rule."""
    return f"{group}-{4 if size == 4 else 6}"


def _compile_chains(clauses: Iterable[Clause], own: str, direction: Direction, set_name: SetName) -> dict[str, Chain]:
    rules: dict[str, list[Rule]] = {}
    for clause in clauses:
        for matches in combine_conditions(clause.traffic, direction, set_name):
            rule = Rule((*matches, *clause.group), (plan.Accept(),), clause.comment)
            rules.setdefault(clause.shared or own, []).append(rule)
    return {name: Chain(name, tuple(listed)) for name, listed in rules.items()}


def _compile_entry_rules(
    policy: _RemotePolicy, source: Policy, direction: Direction, set_name: SetName
) -> Iterator[Rule]:
    for size, end in OWN_ADDRESS[direction].items():
        for chain in policy.shared_chains:
            yield Rule((InSet((end,), name_group_set(chain.name, size)),), (plan.Jump(chain.name),))
        if policy.chain:
            pods = set_name(PodPeer(source.namespace, None, source.target), size)
            yield Rule((InSet((end,), pods),), (plan.Jump(policy.chain.name),))


def _compile_tier_rules(
    policy: ClusterPolicy, direction: Direction, clauses: Iterable[Clause], denied: str, set_name: SetName
) -> Iterator[Rule]:
    verdicts: dict[Action, plan.Action] = {
        Action.ACCEPT: plan.Accept(),
        Action.DENY: plan.Goto(denied),
        Action.PASS: plan.Return(),
    }
    for traffic, action, comment, group, _ in clauses:
        assert policy.subject is not None
        for matches, matched_size in combine_cluster_conditions(traffic, direction, set_name):
            for size in ADDRESS_KEYS if matched_size is None else (matched_size,):
                subject = InSet((OWN_ADDRESS[direction][size],), set_name(policy.subject, size))
                at = locate_subject(Rule(matches, ()))
                yield Rule((*matches[:at], subject, *matches[at:], *group), (verdicts[action],), comment)
