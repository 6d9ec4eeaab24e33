"""Plans how a node applies the ingress rules of other nodes' pods to what its own pods send them.

A packet that only the destination's node drops leaves a conntrack entry on the sender's node, which then takes the
destination's packets for replies. Two pods that deny each other would open both nodes for each other. No packet tells
that from an allowed exchange, so the sender's node must know the verdict, and drop the packet before it has an entry.

This concerns only *senders*: the local pods to which ingress rules can deny something. And it concerns neither TCP nor
ICMP, whose replies differ from requests. The exception is TCP's simultaneous open, so a SYN is never taken for a reply.

The remote pods that ingress rules can deny something are in a set. Those with the same policies form a class, which has
a chain only if a rule could match a sender; packets to all others are dropped. The base chain runs after SNAT, so that
it sees the source that the destination's node will. Without senders nothing is computed.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from weave_py.npc.compiler import base_chains as base
from weave_py.npc.compiler import plan
from weave_py.npc.compiler.base_chains import REMOTE, REMOTE_CLASSES, REMOTE_INGRESS, SENDERS
from weave_py.npc.compiler.naming import NameAllocator
from weave_py.npc.compiler.plan import Chain, ElementSet, InSet, Rule
from weave_py.npc.compiler.plan_edit import PlanEditor
from weave_py.npc.compiler.pod_sets import ADDRESS_KEYS, PodSets, SetIdentity
from weave_py.npc.compiler.policy_rules import combine_conditions
from weave_py.npc.model.cluster import DirtyKeys, Model
from weave_py.npc.model.cluster_policy import Action, ClusterPolicy, Tier
from weave_py.npc.model.objects import Pod, PodKey
from weave_py.npc.model.policy import NamedPort, PodPeer, PolicyKey, PolicyRule
from weave_py.npc.model.ranges import merge_ports
from weave_py.npc.model.traffic import Direction, PortRange, Protocol
from weave_py.npc.model.verdict import ICMP, ICMP6

_INGRESS = Direction.INGRESS
_LEFT_TO_DESTINATION = (Protocol.TCP, ICMP, ICMP6)
_DENIED = "remote-denied"
_AFTER_SNAT = 101
_ACCEPT, _DENY = (plan.Accept(),), (plan.Goto(_DENIED),)
_VERDICTS: dict[Action, tuple[plan.Action, ...]] = {
    Action.ACCEPT: _ACCEPT,
    Action.DENY: _DENY,
    Action.PASS: (plan.Return(),),
}


class _ClassKey(NamedTuple):
    """All that a pod's ingress rules depend on. The cluster policies are in the order of their evaluation."""

    policies: tuple[PolicyKey, ...]
    cluster_policies: tuple[str, ...]
    named_ports: tuple[tuple[NamedPort, int], ...]


class _Clause(NamedTuple):
    """A rule without TCP and named ports."""

    traffic: PolicyRule
    action: Action
    comment: str


@dataclass(slots=True, eq=False)
class _RemoteClass:
    key: _ClassKey
    stem: str
    addresses: set[bytes] = field(default_factory=set)
    admin: Sequence[_Clause] = ()
    # Those of the NetworkPolicies, or else of the Baseline tier.
    later: Sequence[_Clause] = ()
    peers: set[PodPeer] = field(default_factory=set)
    chains: tuple[Chain, ...] = ()


class _Selection(NamedTuple):
    """The senders that a peer selects, and the classes whose clauses have it."""

    senders: set[PodKey]
    classes: set[_RemoteClass]


class RemoteIngress:
    """Call `update`, and then `record_review` with the resulting change."""

    def __init__(self, model: Model, node: str, editor: PlanEditor, sets: PodSets) -> None:
        self._model = model
        self._node = node
        self._editor = editor
        self._sets = sets
        self._names = NameAllocator()
        self._senders: Mapping[PodKey, tuple[bytes, ...]] = {}
        self._classes: dict[_ClassKey, _RemoteClass] = {}
        self._placed: dict[PodKey, tuple[_RemoteClass, tuple[bytes, ...]]] = {}
        self._peers: dict[PodPeer, _Selection] = {}
        self._review: set[bytes] = set()

    @property
    def is_active(self) -> bool:
        return REMOTE_INGRESS in self._editor.plan.chains

    def covers(self, source: bytes, destination: bytes, protocol: int) -> bool:
        """Whether the rules judge such a connection. Its source is that before SNAT."""
        if not self.is_active or protocol in _LEFT_TO_DESTINATION:
            return False
        size = len(source)
        return source in self._get_set(SENDERS[size]).elements and destination in self._get_set(REMOTE[size]).elements

    def update(self, dirty: DirtyKeys, pods: set[PodKey], senders: Mapping[PodKey, tuple[bytes, ...]]) -> None:
        """Apply changes of the model. `pods` are those that have changed, or whose namespace has."""
        if not senders and not self._senders:
            return
        changed_senders = (senders.keys() ^ self._senders.keys()) | (senders.keys() & pods)
        if not senders:
            pods = set(self._placed)
        elif not self._senders:
            pods = set(self._model.pods)
        else:
            pods = pods | self._list_affected_pods(dirty)
        self._senders = senders
        desired = dict(self._classify_pods(pods)) if senders else {}
        was_active = self.is_active
        if desired and not was_active:
            self._add_objects()
        if not self.is_active:
            return
        stale = self._place_pods(pods, desired)
        if dirty.policies or dirty.cluster_policies:
            stale.update(one for one in self._classes.values() if _has_changed_policy(one.key, dirty))
        for remote_class in stale:
            self._read_clauses(remote_class)
            self._review |= remote_class.addresses
        stale.update(self._select_senders(changed_senders))
        self._review.update(address for key in changed_senders for address in senders.get(key, ()))
        for remote_class in stale:
            self._compile_class(remote_class)
        if not self._placed:
            self._write_senders({})
            self._drop_objects()
        elif changed_senders or not was_active:
            self._write_senders(senders)

    def record_review(self, change: plan.Change) -> None:
        """Record the addresses whose connections may have lost a permission."""
        change.review |= self._review
        self._review.clear()

    # --- remote pods ---

    def _list_affected_pods(self, dirty: DirtyKeys) -> set[PodKey]:
        """Return the pods that a changed policy selects, or may have selected."""
        model = self._model
        pods = {key for namespace in {key[0] for key in dirty.policies} for key in model.pods_in.get(namespace, ())}
        for name in dirty.cluster_policies:
            policy = model.cluster_policies.get(name)
            if policy is not None and policy.subject is not None and _INGRESS in policy.rules:
                pods.update(pod.key for pod in model.peers(policy.subject))
        if dirty.cluster_policies:
            changed = {one for one in self._classes.values() if _has_changed_policy(one.key, dirty)}
            pods.update(key for key, (remote_class, _) in self._placed.items() if remote_class in changed)
        return pods

    def _classify_pods(self, keys: Iterable[PodKey]) -> Iterator[tuple[PodKey, _ClassKey]]:
        """Yield the remote pods to which ingress rules can deny something."""
        model = self._model
        by_namespace: dict[str, list[tuple[ClusterPolicy, bool]]] = {}
        for key in keys:
            pod = model.pods.get(key)
            if pod is None or pod.node == self._node or not model.addresses(key):
                continue
            if pod.namespace not in by_namespace:
                by_namespace[pod.namespace] = list(self._list_cluster_policies(pod.namespace))
            policies = tuple(policy.key for policy in model.policies_selecting(pod) if _INGRESS in policy.rules)
            tiers = {
                policy.name: can_deny
                for policy, can_deny in by_namespace[pod.namespace]
                if policy.subject and policy.subject.pods.matches(pod.labels)
                if policy.tier is Tier.ADMIN or not policies
            }
            if policies or any(tiers.values()):
                yield key, _ClassKey(policies, tuple(tiers), _list_named_ports(pod))

    def _list_cluster_policies(self, namespace: str) -> Iterator[tuple[ClusterPolicy, bool]]:
        """Yield those with ingress rules for pods of a namespace, each with whether it has a Deny rule."""
        for policy in self._model.rank_cluster_policies():
            rules = () if policy.audit else policy.rules.get(_INGRESS, ())
            if rules and policy.subject and self._model.in_namespaces(policy.subject, namespace):
                yield policy, any(rule.action is Action.DENY for rule in rules)

    def _place_pods(self, keys: Iterable[PodKey], desired: Mapping[PodKey, _ClassKey]) -> set[_RemoteClass]:
        """Move pods between classes, and return the classes that are new or empty."""
        left, new = set(), set()
        for key in keys:
            if key not in self._placed:
                continue
            remote_class, addresses = self._placed[key]
            if (remote_class.key, addresses) != (desired.get(key), self._model.addresses(key)):
                del self._placed[key]
                left.add(remote_class)
                remote_class.addresses.difference_update(addresses)
                self._map_addresses(addresses, ())
                for address in addresses:
                    self._editor.remove_element(self._get_set(REMOTE[len(address)]), address)
        for key in desired.keys() - self._placed.keys():
            if (class_key := desired[key]) not in self._classes:
                self._classes[class_key] = _RemoteClass(class_key, self._names.allocate(repr(class_key)))
                new.add(self._classes[class_key])
            remote_class, addresses = self._placed[key] = self._classes[class_key], self._model.addresses(key)
            remote_class.addresses.update(addresses)
            self._map_addresses(addresses, remote_class.chains)
            for address in addresses:
                self._editor.add_element(self._get_set(REMOTE[len(address)]), address)
            self._review.update(addresses)
        empty = {one for one in left if not one.addresses}
        for remote_class in empty:
            del self._classes[remote_class.key]
            self._names.free(remote_class.stem)
        return new | empty

    def _map_addresses(self, addresses: Iterable[bytes], chains: Sequence[Chain]) -> None:
        for address in addresses:
            self._editor.map_key(REMOTE_CLASSES[len(address)], address, chains[0].name if chains else None)

    # --- classes ---

    def _read_clauses(self, remote_class: _RemoteClass) -> None:
        if not remote_class.addresses:
            self._hold_peers(remote_class, set())
            return
        model, key = self._model, remote_class.key
        clauses: dict[Tier, list[_Clause]] = {Tier.ADMIN: [], Tier.BASELINE: []}
        for cluster_policy in (model.cluster_policies[name] for name in key.cluster_policies):
            for number, rule in enumerate(cluster_policy.rules[_INGRESS]):
                if rule.traffic and (traffic := _resolve_ports(rule.traffic, key.named_ports)):
                    clauses[cluster_policy.tier].append(_Clause(traffic, rule.action, f"{cluster_policy}#{number}"))
        remote_class.admin = clauses[Tier.ADMIN]
        remote_class.later = clauses[Tier.BASELINE] + [
            _Clause(traffic, Action.ACCEPT, f"{policy}#{number}")
            for policy in (model.policies[policy_key] for policy_key in key.policies)
            for number, policy_rule in enumerate(policy.rules[_INGRESS])
            if (traffic := _resolve_ports(policy_rule, key.named_ports))
        ]
        peers = (peer for clause in (*remote_class.admin, *remote_class.later) for peer in clause.traffic.peers)
        self._hold_peers(remote_class, {peer for peer in peers if isinstance(peer, PodPeer)})

    def _hold_peers(self, remote_class: _RemoteClass, peers: set[PodPeer]) -> None:
        for peer in peers - remote_class.peers:
            if peer not in self._peers:
                senders = {key for key in self._senders if self._model.is_peer(peer, self._model.pods[key])}
                self._peers[peer] = _Selection(senders, set())
            self._peers[peer].classes.add(remote_class)
        for peer in remote_class.peers - peers:
            self._peers[peer].classes.remove(remote_class)
            if not self._peers[peer].classes:
                del self._peers[peer]
        remote_class.peers = peers

    def _select_senders(self, keys: set[PodKey]) -> Iterator[_RemoteClass]:
        """Match these present or former senders again. Yield the classes of each peer that ends or begins to match."""
        pods = [self._model.pods[key] for key in keys if key in self._senders]
        for peer, (senders, classes) in self._peers.items() if keys else ():
            had_senders = bool(senders)
            senders -= keys
            senders.update([pod.key for pod in pods if self._model.is_peer(peer, pod)])
            if had_senders != bool(senders):
                yield from classes

    def _compile_class(self, remote_class: _RemoteClass) -> None:
        """Write the chains of a class, or remove them if it is empty or denies the senders everything."""
        held: set[SetIdentity] = set()

        def set_name(identity: SetIdentity, size: int) -> str:
            held.add(identity)
            return self._sets.ensure_set(identity, size)

        def compile_clauses(clauses: Iterable[_Clause]) -> Iterator[Rule]:
            for traffic, action, comment in clauses if remote_class.addresses else ():
                peers = tuple(one for one in traffic.peers if not isinstance(one, PodPeer) or self._peers[one].senders)
                if peers or not traffic.peers:
                    for matches in combine_conditions(replace(traffic, peers=peers), _INGRESS, set_name):
                        yield Rule(matches, _VERDICTS[action], comment)

        name = plan.REMOTE_CLASS + remote_class.stem
        admin = Chain(f"{name}-admin", tuple(compile_clauses(remote_class.admin)))
        rules = [*([Rule((), (plan.Jump(admin.name),))] if admin.rules else []), *compile_clauses(remote_class.later)]
        if remote_class.addresses and (rules or not remote_class.key.policies):
            rules.append(Rule((), _DENY if remote_class.key.policies else _ACCEPT))
        self._sets.hold((("remote/", remote_class.stem), _INGRESS), held)
        for chain in remote_class.chains:
            self._editor.drop_chain(chain.name)
        had_chains = bool(remote_class.chains)
        remote_class.chains = tuple(chain for chain in (Chain(name, tuple(rules)), admin) if chain.rules)
        for chain in remote_class.chains:
            self._editor.put_chain(chain)
        if had_chains != bool(remote_class.chains):
            self._map_addresses(remote_class.addresses, remote_class.chains)

    # --- common objects ---

    def _get_set(self, name: str) -> ElementSet:
        found = self._editor.plan.sets[name]
        assert isinstance(found, ElementSet)
        return found

    def _write_senders(self, senders: Mapping[PodKey, tuple[bytes, ...]]) -> None:
        for size, name in SENDERS.items():
            addresses = {address for own in senders.values() for address in own if len(address) == size}
            self._editor.replace_elements(self._get_set(name), addresses)

    def _add_objects(self) -> None:
        rules = [Rule((plan.Established(),), _ACCEPT)]
        rules += (Rule((plan.IpProtocol(number),), _ACCEPT) for number in _LEFT_TO_DESTINATION)
        for size, key in ADDRESS_KEYS.items():
            self._editor.add_set(ElementSet(REMOTE[size], key, comment="other nodes' pods with ingress rules"))
            destination = base.OWN_ADDRESS[_INGRESS][size]
            covered = InSet((destination,), REMOTE[size]), plan.TrackedFromSet(size, SENDERS[size])
            rules += Rule(covered, (plan.Vmap(destination, REMOTE_CLASSES[size]),)), Rule(covered, _DENY)
        self._editor.put_chain(Chain(REMOTE_INGRESS, tuple(rules), plan.Base(plan.Hook.POSTROUTING, _AFTER_SNAT)))
        self._editor.add_counter(REMOTE_INGRESS)
        count_and_log = Rule((), (plan.Count(REMOTE_INGRESS), plan.Log(f"wnpc:{_INGRESS.value}:{REMOTE_INGRESS}")))
        self._editor.put_chain(Chain(_DENIED, (count_and_log, Rule((), (plan.Drop(counted=True),)))))

    def _drop_objects(self) -> None:
        self._editor.drop_chain(REMOTE_INGRESS)
        self._editor.drop_chain(_DENIED)
        self._editor.drop_counter(REMOTE_INGRESS)
        for name in REMOTE.values():
            self._editor.drop_set(name)


def _has_changed_policy(key: _ClassKey, dirty: DirtyKeys) -> bool:
    return not (dirty.policies.isdisjoint(key.policies) and dirty.cluster_policies.isdisjoint(key.cluster_policies))


def _list_named_ports(pod: Pod) -> tuple[tuple[NamedPort, int], ...]:
    return tuple(port for port in pod.ports if port[0].protocol is not Protocol.TCP)


def _resolve_ports(rule: PolicyRule, declared: Sequence[tuple[NamedPort, int]]) -> PolicyRule | None:
    """Return the rule without TCP, and with the numbers of its named ports; None if no port remains."""
    if rule.portless:
        return rule
    # If several containers declare a name, the first one counts.
    numbers = dict(reversed(declared))
    ports = [span for span in rule.ports if span.protocol is not Protocol.TCP]
    ports += (PortRange(named.protocol, numbers[named], numbers[named]) for named in rule.named if named in numbers)
    return PolicyRule(rule.peers, merge_ports(ports), ()) if ports else None
