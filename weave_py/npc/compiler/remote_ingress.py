"""Plans how a node applies the ingress rules of other nodes' pods to what its own pods send them.

A packet that only the destination's node drops leaves a conntrack entry on the sender's node, which then takes the
destination's packets for replies. Two pods that deny each other would open both nodes for each other. No packet tells
that from an allowed exchange, so the sender's node must know the verdict, and drop the packet before it has an entry.

This concerns only *senders*: the local pods to which ingress rules can deny something. And it concerns neither TCP nor
ICMP, whose replies differ from requests. The exception is TCP's simultaneous open, so a SYN is never taken for a reply
if it comes from such a remote pod, or from a node, which may have masqueraded one.

The remote pods that ingress rules can deny something are in a set, and `remote_rules` has the policies that could match
a sender. The base chain runs after SNAT, so that it sees the source that the destination's node will. Nothing is
computed before the first sender. The sets outlast the last one, since filling them visits every pod.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from weave_py.npc.compiler import base_chains as base
from weave_py.npc.compiler import plan
from weave_py.npc.compiler.base_chains import ESTABLISHED, REMOTE_INGRESS, SENDERS
from weave_py.npc.compiler.plan import Chain, ElementSet, InSet, Rule
from weave_py.npc.compiler.plan_edit import PlanEditor
from weave_py.npc.compiler.pod_sets import ADDRESS_KEYS, PodSets
from weave_py.npc.compiler.remote_rules import BUCKETS, DENIED, RemoteRules, choose_bucket, make_denied_chain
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
# Each is also in one group: its bucket, or this one if no NetworkPolicy isolates it. Only a group with rules has sets.
_UNISOLATED = "remote-unisolated"
_GROUP_SETS = {group: {4: f"{group}-4", 16: f"{group}-6"} for group in (_UNISOLATED, *BUCKETS)}
# The chain of the tiers and the buckets. What it does not accept is dropped.
_POLICIES = "remote-policies"
_ALL_NODES, _NODES_USER = NodePeer(EVERYTHING), (("remote/", "nodes"), _INGRESS)
_AFTER_SNAT = 101
_ACCEPT = (plan.Accept(),)


class _Placement(NamedTuple):
    """A pod, as far as its verdicts depend on it. A sender has no group."""

    group: str
    addresses: tuple[bytes, ...]
    uid: str
    labels: Labels
    namespace_labels: Labels | None


class RemoteIngress:
    """Call `update`, and then `record_review` with the resulting change."""

    def __init__(self, model: Model, node: str, editor: PlanEditor, sets: PodSets) -> None:
        # Whether the remote pods are being followed.
        self.is_tracking = False
        self._model = model
        self._node = node
        self._editor = editor
        self._sets = sets
        self._rules = RemoteRules(model, editor, sets)
        self._senders: Mapping[PodKey, tuple[bytes, ...]] = {}
        self._placed_senders: dict[PodKey, _Placement] = {}
        # The subjects of the cluster policies with an ingress Deny rule.
        self._deniable: set[PodPeer] = set()
        self._placed: dict[PodKey, _Placement] = {}
        # The selector of each NetworkPolicy that isolates pods for ingress, by namespace and name.
        self._targets: dict[str, dict[str, Selector]] = {}
        self._layout: object = None
        self._groups: set[str] = set()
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
        if senders or self.is_tracking:
            self._apply_changes(dirty, pods, senders)
            self.is_tracking = bool(senders) or self.is_active

    def _apply_changes(self, dirty: DirtyKeys, pods: set[PodKey], senders: Mapping[PodKey, tuple[bytes, ...]]) -> None:
        changed_senders = (senders.keys() ^ self._senders.keys()) | (senders.keys() & pods)
        affected = pods | self._list_affected_pods(dirty)
        had_senders, self._senders = bool(self._senders), senders
        present = {key: self._describe_pod(key, "") for key in changed_senders if key in senders}
        _, altered_senders = _replace_placements(self._placed_senders, changed_senders, present)
        desired = dict(self._classify_pods(affected))
        was_active = self.is_active
        if desired and not was_active:
            self._add_objects()
        if not self.is_active:
            return
        self._place_pods(affected, desired)
        if not had_senders:
            # Each connection that the rules judge has a new sender, which is reviewed below.
            self._review.clear()
        self._rules.update(self._list_changed_policies(dirty, was_active), senders, changed_senders)
        if not self._placed:
            self._write_senders({})
            self._drop_objects()
            return
        if changed_senders or not was_active:
            self._write_senders(senders)
        layout = self._rules.list_used_buckets(), *map(self._rules.get_tier_chain, Tier)
        if layout != self._layout or not was_active:
            self._layout = layout
            self._write_groups({_UNISOLATED, *self._rules.list_used_buckets()})
            self._editor.put_chain(Chain(_POLICIES, tuple(self._make_policy_rules())))
        self._review.update(*(senders.values() if dirty.cluster_policies else altered_senders))

    def record_review(self, change: plan.Change) -> None:
        """Record the addresses whose connections may have lost a permission."""
        change.review |= self._review
        self._review.clear()

    # --- remote pods ---

    def _list_affected_pods(self, dirty: DirtyKeys) -> set[PodKey]:
        """Return the pods whose group a changed policy may change; all, if none was followed so far."""
        model, before = self._model, self._deniable
        if dirty.cluster_policies or not self.is_tracking:
            self._deniable = set(filter(None, map(_find_deniable_subject, model.cluster_policies.values())))
        if not self.is_tracking:
            self._targets = {}
            for policy in filter(_isolates_ingress, model.policies.values()):
                self._targets.setdefault(policy.namespace, {})[policy.key[1]] = policy.target
            return set(model.pods)
        pods = {pod for key in dirty.policies for pod in self._update_target(key)}
        subjects = before ^ self._deniable if dirty.cluster_policies else ()
        return pods.union(pod.key for subject in subjects for pod in model.peers(subject))

    def _update_target(self, key: PolicyKey) -> set[PodKey]:
        """Return the pods that may begin or cease to be isolated. Those to which it allowed something are reviewed."""
        (namespace, name), policy = key, self._find_policy(key)
        targets = self._targets.pop(namespace, {})
        before, after = targets.pop(name, None), policy.target if policy else None
        if self._rules.has_chain(key):
            self._review.update(*map(self._model.addresses, self._select_pods(namespace, before) & self._placed.keys()))
        is_same = before == after or EVERYTHING in targets.values()
        if after is not None:
            targets[name] = after
        if targets:
            self._targets[namespace] = targets
        return set() if is_same else self._select_pods(namespace, before) ^ self._select_pods(namespace, after)

    def _select_pods(self, namespace: str, target: Selector | None) -> set[PodKey]:
        return set() if target is None else {pod.key for pod in self._model.peers(PodPeer(namespace, None, target))}

    def _classify_pods(self, keys: Iterable[PodKey]) -> Iterator[tuple[PodKey, _Placement]]:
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
            is_isolated = any(_INGRESS in policy.rules for policy in model.policies_selecting(pod))
            if is_isolated or any(selector.matches(pod.labels) for selector in deniable_in[pod.namespace]):
                yield key, self._describe_pod(key, choose_bucket(pod.namespace) if is_isolated else _UNISOLATED)

    def _describe_pod(self, key: PodKey, group: str) -> _Placement:
        model, pod = self._model, self._model.pods[key]
        return _Placement(group, model.addresses(key), pod.uid, pod.labels, model.namespaces.get(pod.namespace))

    def _place_pods(self, keys: Iterable[PodKey], desired: Mapping[PodKey, _Placement]) -> None:
        before, altered = _replace_placements(self._placed, keys, desired)
        for target, address in self._list_elements(before):
            self._editor.remove_element(target, address)
        for target, address in self._list_elements(desired.values()):
            self._editor.add_element(target, address)
        self._review.update(*altered)

    def _list_elements(self, placements: Iterable[_Placement]) -> Iterator[tuple[ElementSet, bytes]]:
        for placement in placements:
            for address in placement.addresses:
                yield self._get_set(_REMOTE[len(address)]), address
                if placement.group in self._groups:
                    yield self._get_set(_GROUP_SETS[placement.group][len(address)]), address

    # --- policies ---

    def _find_policy(self, key: PolicyKey) -> Policy | None:
        policy = self._model.policies.get(key)
        return policy if policy and _isolates_ingress(policy) else None

    def _list_changed_policies(
        self, dirty: DirtyKeys, was_active: bool
    ) -> Mapping[PolicyKey, Policy | ClusterPolicy | None]:
        if not self._placed:
            return dict.fromkeys(self._rules.list_policies())
        changed = dirty if was_active else self._model
        of_cluster = {("", name): self._model.cluster_policies.get(name) for name in changed.cluster_policies}
        return of_cluster | {key: self._find_policy(key) for key in changed.policies}

    def _make_policy_rules(self) -> Iterator[Rule]:
        admin, baseline = map(self._rules.get_tier_chain, (Tier.ADMIN, Tier.BASELINE))
        if admin:
            yield Rule((), (plan.Jump(admin),))
        for size, destination in base.OWN_ADDRESS[_INGRESS].items():
            for bucket in self._rules.list_used_buckets():
                yield Rule((InSet((destination,), _GROUP_SETS[bucket][size]),), (plan.Goto(bucket),))
            yield Rule((InSet((destination,), _GROUP_SETS[_UNISOLATED][size], negate=True),), (plan.Return(),))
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

    def _write_groups(self, groups: set[str]) -> None:
        for group in self._groups - groups:
            for name in _GROUP_SETS[group].values():
                self._editor.drop_set(name)
        for group in groups - self._groups:
            addresses = [address for one in self._placed.values() if one.group == group for address in one.addresses]
            for size, name in _GROUP_SETS[group].items():
                self._editor.add_set(target := ElementSet(name, ADDRESS_KEYS[size]))
                self._editor.add_elements(target, {address for address in addresses if len(address) == size})
        self._groups = groups

    def _add_objects(self) -> None:
        for size, key in ADDRESS_KEYS.items():
            self._editor.add_set(ElementSet(_REMOTE[size], key, comment="other nodes' pods with ingress rules"))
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
        self._write_groups(set())
        for name in _REMOTE.values():
            self._editor.drop_set(name)


def _replace_placements(
    placed: dict[PodKey, _Placement], keys: Iterable[PodKey], desired: Mapping[PodKey, _Placement]
) -> tuple[Iterable[_Placement], list[tuple[bytes, ...]]]:
    """Return the earlier placements, and the addresses of those that differ. A lingering pod only has another key."""
    before = {one.addresses: one for key in keys if (one := placed.pop(key, None))}
    placed.update(desired)
    return before.values(), [one.addresses for one in desired.values() if before.get(one.addresses) != one]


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
