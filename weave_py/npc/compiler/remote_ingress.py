"""Plans how a node applies the ingress rules of other nodes' pods to what its own pods send them.

A packet that only the destination's node drops leaves a conntrack entry on the sender's node, which then takes the
destination's packets for replies. Two pods that deny each other would open both nodes for each other. No packet tells
that from an allowed exchange, so the sender's node must know the verdict, and drop the packet before it has an entry.

This concerns only *senders*: the local pods to which ingress rules can deny something. And it concerns neither TCP nor
ICMP, whose replies differ from requests. The exception is TCP's simultaneous open, so a SYN is never taken for a reply
if it comes from such a remote pod, or from a node, which may have masqueraded one.

The remote pods that ingress rules can deny something are in a set. Those with the same NetworkPolicies form a class,
which has a chain only if one of these could match a sender (`remote_rules`). The base chain runs after SNAT, so that
it sees the source that the destination's node will. Without senders nothing is computed.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from weave_py.npc.compiler import base_chains as base
from weave_py.npc.compiler import plan
from weave_py.npc.compiler.base_chains import ESTABLISHED, REMOTE_CLASSES, REMOTE_INGRESS, SENDERS
from weave_py.npc.compiler.naming import NameAllocator
from weave_py.npc.compiler.plan import Chain, ElementSet, InSet, Rule
from weave_py.npc.compiler.plan_edit import PlanEditor
from weave_py.npc.compiler.pod_sets import ADDRESS_KEYS, PodSets
from weave_py.npc.compiler.remote_rules import DENIED, RemoteRules, make_denied_chain
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.cluster_policy import Action, ClusterPolicy, Tier
from weave_py.npc.model.objects import PodKey
from weave_py.npc.model.pods import DirtyKeys
from weave_py.npc.model.policy import NodePeer, PodPeer, Policy, PolicyKey
from weave_py.npc.model.selector import EVERYTHING, Labels, Selector
from weave_py.npc.model.traffic import Direction, Protocol
from weave_py.npc.model.verdict import ICMP, ICMP6

_INGRESS = Direction.INGRESS
_LEFT_TO_DESTINATION = (Protocol.TCP, ICMP, ICMP6)
_REMOTE = {4: "remote4", 16: "remote6"}
# Those of the remote pods that no NetworkPolicy isolates.
_UNISOLATED = {4: "remote-unisolated4", 16: "remote-unisolated6"}
# The chain of the tiers and the classes. What it does not accept is dropped.
_POLICIES = "remote-policies"
_ALL_NODES, _NODES_USER = NodePeer(EVERYTHING), (("remote/", "nodes"), _INGRESS)
_AFTER_SNAT = 101
_ACCEPT = (plan.Accept(),)

_ClassKey = tuple[PolicyKey, ...]


@dataclass(slots=True, eq=False)
class _RemoteClass:
    policies: _ClassKey
    stem: str
    addresses: set[bytes] = field(default_factory=set)
    chain: Chain | None = None


class _Placement(NamedTuple):
    """A remote pod, as far as its verdicts depend on it. Other labels may select other cluster policies."""

    remote_class: _RemoteClass
    addresses: tuple[bytes, ...]
    uid: str
    labels: Labels
    namespace_labels: Labels | None


class RemoteIngress:
    """Call `update`, and then `record_review` with the resulting change."""

    def __init__(self, model: Model, node: str, editor: PlanEditor, sets: PodSets) -> None:
        self._model = model
        self._node = node
        self._editor = editor
        self._sets = sets
        self._rules = RemoteRules(model, editor, sets)
        self._names = NameAllocator()
        self._senders: Mapping[PodKey, tuple[bytes, ...]] = {}
        # The subjects of the cluster policies with an ingress Deny rule.
        self._deniable: set[PodPeer] = set()
        self._classes: dict[_ClassKey, _RemoteClass] = {}
        self._classes_of: dict[PolicyKey, set[_RemoteClass]] = {}
        self._placed: dict[PodKey, _Placement] = {}
        # The selector of each NetworkPolicy that isolates pods for ingress, as of the last update.
        self._targets: dict[PolicyKey, Selector] = {}
        self._review: set[bytes] = set()

    @property
    def is_active(self) -> bool:
        return REMOTE_INGRESS in self._editor.plan.chains

    def covers(self, source: bytes, destination: bytes, protocol: int) -> bool:
        """Whether the rules judge such a connection. Its source is that before SNAT."""
        if not self.is_active or protocol in _LEFT_TO_DESTINATION:
            return False
        size = len(source)
        return source in self._get_set(SENDERS[size]).elements and destination in self._get_set(_REMOTE[size]).elements

    def update(self, dirty: DirtyKeys, pods: set[PodKey], senders: Mapping[PodKey, tuple[bytes, ...]]) -> None:
        """Apply changes of the model. `pods` are those that have changed, or whose namespace has."""
        if not senders and not self._senders:
            return
        changed_senders = (senders.keys() ^ self._senders.keys()) | (senders.keys() & pods)
        affected = pods | self._list_affected_pods(dirty) if senders else set(self._placed)
        self._senders = senders
        desired = dict(self._classify_pods(affected)) if senders else {}
        was_active = self.is_active
        if desired and not was_active:
            self._add_objects()
        if not self.is_active:
            return
        classes = self._place_pods(affected, desired)
        changed = self._list_changed_policies(dirty, classes, was_active)
        for key in self._rules.update(changed, senders, changed_senders):
            classes |= self._classes_of.get(key, set())
        for remote_class in classes:
            self._compile_class(remote_class)
        if not self._placed:
            self._write_senders({})
            self._drop_objects()
            return
        if changed_senders or not was_active:
            self._write_senders(senders)
        self._editor.put_chain(Chain(_POLICIES, tuple(self._make_policy_rules())))
        self._schedule_reviews(dirty, changed_senders)

    def _schedule_reviews(self, dirty: DirtyKeys, changed_senders: set[PodKey]) -> None:
        for key in dirty.policies:
            self._review.update(*(one.addresses for one in self._classes_of.get(key, ())))
        senders = self._senders.keys() if dirty.cluster_policies else changed_senders & self._senders.keys()
        self._review.update(*(self._senders[key] for key in senders))

    def record_review(self, change: plan.Change) -> None:
        """Record the addresses whose connections may have lost a permission."""
        change.review |= self._review
        self._review.clear()

    # --- remote pods ---

    def _list_affected_pods(self, dirty: DirtyKeys) -> set[PodKey]:
        """Return the pods whose class a changed policy may change; all, if there were no senders."""
        model, before = self._model, self._deniable
        if dirty.cluster_policies or not self._senders:
            self._deniable = set(filter(None, map(_find_deniable_subject, model.cluster_policies.values())))
        if not self._senders:
            self._targets = {key: one.target for key, one in model.policies.items() if _isolates_ingress(one)}
            return set(model.pods)
        pods = {pod for key in dirty.policies for pod in self._update_target(key)}
        subjects = before ^ self._deniable if dirty.cluster_policies else ()
        return pods.union(pod.key for subject in subjects for pod in model.peers(subject))

    def _update_target(self, key: PolicyKey) -> set[PodKey]:
        """Return the pods that a changed policy begins or ceases to isolate."""
        before, after = self._targets.pop(key, None), None
        if (policy := self._model.policies.get(key)) and _isolates_ingress(policy):
            after = self._targets[key] = policy.target
        pods: set[PodKey] = set()
        for target in (before, after) if before != after else ():
            if target is not None:
                pods ^= {pod.key for pod in self._model.peers(PodPeer(key[0], None, target))}
        return pods

    def _classify_pods(self, keys: Iterable[PodKey]) -> Iterator[tuple[PodKey, _ClassKey]]:
        """Yield the remote pods to which ingress rules can deny something."""
        model = self._model
        deniable_in: dict[str, set[Selector]] = {}
        for key in keys:
            pod = model.pods.get(key)
            if pod is None or pod.node == self._node or not model.addresses(key):
                continue
            if pod.namespace not in deniable_in:
                subjects = (one for one in self._deniable if model.in_namespaces(one, pod.namespace))
                deniable_in[pod.namespace] = {subject.pods for subject in subjects}
            policies = tuple(policy.key for policy in model.policies_selecting(pod) if _INGRESS in policy.rules)
            if policies or any(selector.matches(pod.labels) for selector in deniable_in[pod.namespace]):
                yield key, policies

    def _place_pods(self, keys: Iterable[PodKey], desired: Mapping[PodKey, _ClassKey]) -> set[_RemoteClass]:
        """Move pods between classes, and return the classes that are new or empty."""
        model, new = self._model, set()
        before = {one.addresses: one for key in keys if (one := self._placed.pop(key, None))}
        entered = []
        for key, class_key in desired.items():
            if class_key not in self._classes:
                self._classes[class_key] = _RemoteClass(class_key, self._names.allocate(repr(class_key)))
                new.add(self._classes[class_key])
            pod, addresses = model.pods[key], model.addresses(key)
            placement = _Placement(
                self._classes[class_key], addresses, pod.uid, pod.labels, model.namespaces.get(key[0])
            )
            self._placed[key] = placement
            if before.get(addresses) == placement:
                del before[addresses]
            else:
                entered.append(placement)
        for remote_class, addresses, *_ in before.values():
            remote_class.addresses.difference_update(addresses)
            self._map_addresses(addresses, None)
            for target, address in self._list_elements(remote_class, addresses):
                self._editor.remove_element(target, address)
        for remote_class, addresses, *_ in entered:
            remote_class.addresses.update(addresses)
            self._map_addresses(addresses, remote_class.chain)
            for target, address in self._list_elements(remote_class, addresses):
                self._editor.add_element(target, address)
            self._review.update(addresses)
        empty = {one.remote_class for one in before.values() if not one.remote_class.addresses}
        for remote_class in empty:
            del self._classes[remote_class.policies]
            self._names.free(remote_class.stem)
        return new | empty

    def _list_elements(
        self, remote_class: _RemoteClass, addresses: tuple[bytes, ...]
    ) -> Iterator[tuple[ElementSet, bytes]]:
        for names in (_REMOTE,) if remote_class.policies else (_REMOTE, _UNISOLATED):
            yield from ((self._get_set(names[len(address)]), address) for address in addresses)

    def _map_addresses(self, addresses: Iterable[bytes], chain: Chain | None) -> None:
        for address in addresses:
            self._editor.map_key(REMOTE_CLASSES[len(address)], address, chain.name if chain else None)

    # --- policies and classes ---

    def _list_changed_policies(
        self, dirty: DirtyKeys, classes: Iterable[_RemoteClass], was_active: bool
    ) -> dict[PolicyKey, Policy | ClusterPolicy | None]:
        """Index these new or empty classes. Return the policies that have changed, or come into or out of use."""
        model, index = self._model, self._classes_of
        was_used: dict[PolicyKey, bool] = {}
        for remote_class in classes:
            for key in remote_class.policies:
                was_used.setdefault(key, key in index)
                users = index.setdefault(key, set())
                users.add(remote_class) if remote_class.addresses else users.remove(remote_class)
                if not users:
                    del index[key]
        keys = {key for key, used in was_used.items() if used != (key in index)} | (dirty.policies & index.keys())
        changed: dict[PolicyKey, Policy | ClusterPolicy | None]
        changed = {key: model.policies[key] if key in index else None for key in keys}
        if not self._placed:
            return changed | {("", name): None for name in self._rules.list_cluster_policies()}
        names = dirty.cluster_policies if was_active else model.cluster_policies
        return changed | {("", name): model.cluster_policies.get(name) for name in names}

    def _compile_class(self, remote_class: _RemoteClass) -> None:
        """Write the chain of a class, or remove it if the class is empty or denies the senders everything."""
        names = filter(None, map(self._rules.get_chain, remote_class.policies if remote_class.addresses else ()))
        rules, before = tuple(Rule((), (plan.Jump(name),)) for name in names), remote_class.chain
        remote_class.chain = Chain(plan.REMOTE_CLASS + remote_class.stem, rules) if rules else None
        self._editor.replace_chains(filter(None, [before]), filter(None, [remote_class.chain]))
        if bool(before) != bool(rules):
            self._map_addresses(remote_class.addresses, remote_class.chain)

    def _make_policy_rules(self) -> Iterator[Rule]:
        """No class jumps to a tier or to `denied`, since the kernel checks all chains behind each element of a map."""
        admin, baseline = map(self._rules.get_tier_chain, (Tier.ADMIN, Tier.BASELINE))
        if admin:
            yield Rule((), (plan.Jump(admin),))
        for size, destination in base.OWN_ADDRESS[_INGRESS].items():
            yield Rule((), (plan.Vmap(destination, REMOTE_CLASSES[size]),))
            yield Rule((InSet((destination,), _UNISOLATED[size], negate=True),), (plan.Return(),))
        if baseline:
            yield Rule((), (plan.Jump(baseline),))
        yield Rule((), _ACCEPT)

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
        for size, key in ADDRESS_KEYS.items():
            self._editor.add_set(ElementSet(_REMOTE[size], key, comment="other nodes' pods with ingress rules"))
            self._editor.add_set(ElementSet(_UNISOLATED[size], key, comment="those with only cluster policies"))
        self._editor.put_chain(_make_base_chain())
        self._editor.add_counter(REMOTE_INGRESS)
        self._editor.put_chain(make_denied_chain(DENIED, plan.Log(f"wnpc:{_INGRESS.value}:{REMOTE_INGRESS}")))
        self._editor.put_chain(self._make_established_chain())

    def _make_established_chain(self) -> Chain:
        """It accepts established connections, except for the SYN of a pod that may have denied ours."""
        judged = [
            Rule((plan.SimultaneousOpen(), InSet((source,), name)), (plan.Return(),))
            for size, source in base.OWN_ADDRESS[Direction.EGRESS].items()
            for name in (_REMOTE[size], self._sets.ensure_set(_ALL_NODES, size))
        ]
        self._sets.hold(_NODES_USER, {_ALL_NODES})
        return Chain(ESTABLISHED, (*judged, Rule((), _ACCEPT)))

    def _drop_objects(self) -> None:
        for name in (REMOTE_INGRESS, _POLICIES, DENIED, ESTABLISHED):
            self._editor.drop_chain(name)
        self._editor.drop_counter(REMOTE_INGRESS)
        self._sets.hold(_NODES_USER, set())
        for name in (*_REMOTE.values(), *_UNISOLATED.values()):
            self._editor.drop_set(name)


def _make_base_chain() -> Chain:
    """All packets of the node pass it, so the commonest leave first. One without a conntrack entry has no sender."""
    tcp, *icmp = map(plan.IpProtocol, _LEFT_TO_DESTINATION)
    elsewhere = (InSet((end,), _REMOTE[size], negate=True) for size, end in base.OWN_ADDRESS[_INGRESS].items())
    exempt: tuple[plan.Match, ...] = (plan.New(negate=True), tcp, *elsewhere, *icmp)
    rules = [Rule((match,), _ACCEPT) for match in exempt]
    for size, name in SENDERS.items():
        from_sender = (plan.TrackedFromSet(size, name),)
        rules += Rule(from_sender, (plan.Jump(_POLICIES),)), Rule(from_sender, (plan.Goto(DENIED),))
    return Chain(REMOTE_INGRESS, tuple(rules), plan.Base(plan.Hook.POSTROUTING, _AFTER_SNAT))


def _isolates_ingress(policy: Policy) -> bool:
    """A deleted policy is kept only for local pods."""
    return _INGRESS in policy.rules and not (policy.audit or policy.kept_for)


def _find_deniable_subject(policy: ClusterPolicy) -> PodPeer | None:
    can_deny = not policy.audit and any(rule.action is Action.DENY for rule in policy.rules.get(_INGRESS, ()))
    return policy.subject if can_deny else None
