"""Follows the pods of other nodes whose rules this node applies too, such as for `remote_ingress`.

The *subjects* are the pods to which the rules of one direction can deny something, and the *counterparts* are the local
pods at the other end. The subjects are in a set, and `remote_rules` has the policies that could match a counterpart.
Nothing is computed before the first counterpart. The sets outlast the last one, since filling them visits every pod.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from weave_py.policy.compiler import plan
from weave_py.policy.compiler.base_chains import OWN_ADDRESS
from weave_py.policy.compiler.plan import Chain, ElementSet, InSet, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_sets import ADDRESS_KEYS, PodSets
from weave_py.policy.compiler.remote_rules import RemoteRules, name_group_set
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.cluster_policy import Action, ClusterPolicy, Tier
from weave_py.policy.model.objects import PodKey
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.model.policy import PodPeer, Policy, PolicyKey
from weave_py.policy.model.selector import EVERYTHING, Labels, Selector


class _Placement(NamedTuple):
    """A pod, as far as its verdicts depend on it. A counterpart has no group."""

    groups: frozenset[str]
    addresses: tuple[bytes, ...]
    uid: str
    labels: Labels
    namespace_labels: Labels | None


class RemotePods(ABC):
    """The sets of the pods to which `RemoteRules` apply.

    The pods of `skipped_node` are no subjects. The chain of the policies returns for an isolated subject.
    """

    def __init__(
        self, rules: RemoteRules, model: Model, editor: PlanEditor, sets: PodSets, skipped_node: str | None = None
    ) -> None:
        scope = rules.scope
        # Whether the subjects are being followed.
        self.is_tracking = False
        self._scope = scope
        self._direction = scope.direction
        self._model = model
        self._skipped_node = skipped_node
        self._editor = editor
        self._sets = sets
        self._rules = rules
        self._policies_chain = f"{scope.prefix}-policies"
        self._subject_sets = {4: f"{scope.prefix}4", 16: f"{scope.prefix}6"}
        # A subject is also in one group: its bucket, or this one if no NetworkPolicy isolates it.
        # Each of its shared rules is a further group.
        self._unisolated = f"{scope.prefix}-unisolated"
        self._counterparts: Mapping[PodKey, tuple[bytes, ...]] = {}
        self._placed_counterparts: dict[PodKey, _Placement] = {}
        # The subjects of the cluster policies with a Deny rule.
        self._deniable: set[PodPeer] = set()
        self._placed: dict[PodKey, _Placement] = {}
        # The selector of each NetworkPolicy that isolates pods, by namespace and name.
        self._targets: dict[str, dict[str, Selector]] = {}
        # The shared rules of the policies that have any.
        self._shared: dict[PolicyKey, tuple[str, ...]] = {}
        self._layout: object = None
        # The groups that have rules, and therefore sets.
        self._groups: set[str] = set()
        # The addresses whose connections may have lost a permission in the last update.
        self._review: set[bytes] = set()

    @property
    def is_active(self) -> bool:
        return self._scope.name in self._editor.plan.chains

    @abstractmethod
    def _add_objects(self) -> None:
        """Add the chains that lead to the policies. One has the scope's name."""

    @abstractmethod
    def _drop_objects(self) -> None: ...

    def _follow_counterparts(self, counterparts: Mapping[PodKey, tuple[bytes, ...]]) -> None:  # noqa: B027
        """React to a change of the counterparts."""

    def _is_needed(self, counterparts: Mapping[PodKey, tuple[bytes, ...]]) -> bool:
        return bool(counterparts)

    def update(self, dirty: DirtyKeys, pods: set[PodKey], counterparts: Mapping[PodKey, tuple[bytes, ...]]) -> None:
        """Apply changes of the model. `pods` are those that have changed, or whose namespace has."""
        self._review.clear()
        is_needed = self._is_needed(counterparts)
        if is_needed or self.is_tracking:
            self._apply_changes(dirty, pods, counterparts)
            self.is_tracking = is_needed or self.is_active

    def _apply_changes(
        self, dirty: DirtyKeys, pods: set[PodKey], counterparts: Mapping[PodKey, tuple[bytes, ...]]
    ) -> None:
        changed = (counterparts.keys() ^ self._counterparts.keys()) | (counterparts.keys() & pods)
        affected = pods | self._list_affected_pods(dirty)
        had_any, self._counterparts = bool(self._counterparts), counterparts
        present = {key: self._describe_pod(key, frozenset()) for key in changed if key in counterparts}
        _, altered = _replace_placements(self._placed_counterparts, changed, present)
        desired = dict(self._classify_pods(affected))
        was_active = self.is_active
        if desired and not was_active:
            self._add_common_objects()
        if not self.is_active:
            return
        self._place_pods(affected, desired)
        if counterparts and not had_any:
            # Each connection that the rules judge has a new counterpart, which is reviewed below.
            self._review.clear()
        self._rules.update(self._list_changed_policies(dirty, was_active), counterparts, changed)
        if not self._placed:
            self._drop_common_objects()
            return
        if changed or not was_active:
            self._follow_counterparts(counterparts)
        self._write_groups({self._unisolated, *self._rules.list_used_buckets(), *self._rules.list_used_shared()})
        layout = self._rules.list_used_buckets(), *map(self._rules.get_tier_chain, Tier)
        if layout != self._layout or not was_active:
            self._layout = layout
            self._editor.put_chain(Chain(self._policies_chain, tuple(self._make_policy_rules())))
        self._review.update(*(counterparts.values() if dirty.cluster_policies else altered))

    # --- subjects ---

    def _list_affected_pods(self, dirty: DirtyKeys) -> set[PodKey]:
        """Return the pods whose group a changed policy may change; all, if none was followed so far."""
        model, before = self._model, self._deniable
        if dirty.cluster_policies or not self.is_tracking:
            self._deniable = set(filter(None, map(self._find_deniable_subject, model.cluster_policies.values())))
        if not self.is_tracking:
            self._targets, self._shared = {}, {}
            for policy in filter(self._isolates, model.policies.values()):
                self._targets.setdefault(policy.namespace, {})[policy.key[1]] = policy.target
                self._replace_shared(policy.key, policy)
            return set(model.pods)
        pods = {pod for key in dirty.policies for pod in self._update_target(key)}
        subjects = before ^ self._deniable if dirty.cluster_policies else ()
        return pods.union(pod.key for subject in subjects for pod in model.peers(subject))

    def _update_target(self, key: PolicyKey) -> set[PodKey]:
        """Return the pods whose groups may change. Those to which it allowed something are reviewed."""
        (namespace, name), policy = key, self._find_policy(key)
        targets = self._targets.pop(namespace, {})
        before, after = targets.pop(name, None), policy.target if policy else None
        if self._rules.has_chain(key):
            self._review.update(*map(self._model.addresses, self._select_pods(namespace, before) & self._placed.keys()))
        is_covered = EVERYTHING in targets.values()
        if after is not None:
            targets[name] = after
        if targets:
            self._targets[namespace] = targets
        earlier_shared = self._replace_shared(key, policy)
        if earlier_shared != self._shared.get(key, ()):
            return self._select_pods(namespace, before) | self._select_pods(namespace, after)
        if before == after or (is_covered and not earlier_shared):
            return set()
        return self._select_pods(namespace, before) ^ self._select_pods(namespace, after)

    def _replace_shared(self, key: PolicyKey, policy: Policy | None) -> tuple[str, ...]:
        earlier = self._shared.pop(key, ())
        if shared := self._rules.list_shared(policy):
            self._shared[key] = shared
        return earlier

    def _select_pods(self, namespace: str, target: Selector | None) -> set[PodKey]:
        return set() if target is None else {pod.key for pod in self._model.peers(PodPeer(namespace, None, target))}

    def _classify_pods(self, keys: Iterable[PodKey]) -> Iterator[tuple[PodKey, _Placement]]:
        """Yield the subjects among these pods."""
        model = self._model
        deniable_in: dict[str, set[Selector]] = {}
        # Pods with the same groups share one object, to save memory.
        distinct: dict[frozenset[str], frozenset[str]] = {}
        for key in keys:
            pod = model.pods.get(key)
            if pod is None or pod.node == self._skipped_node or not model.addresses(key):
                continue
            if pod.namespace not in deniable_in:
                subjects = (one for one in self._deniable if model.in_namespaces(one, pod.namespace))
                deniable_in[pod.namespace] = {subject.pods for subject in subjects}
            is_deniable = any(selector.matches(pod.labels) for selector in deniable_in[pod.namespace])
            if not (is_deniable or self._scope.has_network_policies):
                continue
            policies = [policy for policy in model.policies_selecting(pod) if self._direction in policy.rules]
            if policies or is_deniable:
                group = self._rules.choose_bucket(pod.namespace) if policies else self._unisolated
                groups = frozenset((group,)).union(*(self._shared.get(policy.key, ()) for policy in policies))
                yield key, self._describe_pod(key, distinct.setdefault(groups, groups))

    def _describe_pod(self, key: PodKey, groups: frozenset[str]) -> _Placement:
        model, pod = self._model, self._model.pods[key]
        return _Placement(groups, model.addresses(key), pod.uid, pod.labels, model.namespaces.get(pod.namespace))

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
                yield self._get_set(self._subject_sets[len(address)]), address
                for group in placement.groups & self._groups:
                    yield self._get_set(name_group_set(group, len(address))), address

    # --- policies ---

    def _find_policy(self, key: PolicyKey) -> Policy | None:
        policy = self._model.policies.get(key)
        return policy if policy and self._isolates(policy) else None

    def _list_changed_policies(
        self, dirty: DirtyKeys, was_active: bool
    ) -> Mapping[PolicyKey, Policy | ClusterPolicy | None]:
        if not self._placed:
            return dict.fromkeys(self._rules.list_policies())
        changed = dirty if was_active else self._model
        of_cluster = {("", name): self._model.cluster_policies.get(name) for name in changed.cluster_policies}
        return of_cluster | {key: self._find_policy(key) for key in changed.policies}

    def _isolates(self, policy: Policy) -> bool:
        """Whether a NetworkPolicy isolates its subjects. A deleted policy is kept only for local pods."""
        return self._direction in policy.rules and not (policy.audit or policy.kept_for)

    def _find_deniable_subject(self, policy: ClusterPolicy) -> PodPeer | None:
        rules = () if policy.audit else policy.rules.get(self._direction, ())
        return policy.subject if any(rule.action is Action.DENY for rule in rules) else None

    def _make_policy_rules(self) -> Iterator[Rule]:
        admin, baseline = map(self._rules.get_tier_chain, (Tier.ADMIN, Tier.BASELINE))
        if admin:
            yield Rule((), (plan.Jump(admin),))
        for size, end in OWN_ADDRESS[self._direction].items():
            for bucket in self._rules.list_used_buckets():
                yield Rule((InSet((end,), name_group_set(bucket, size)),), (plan.Goto(bucket),))
            yield Rule((InSet((end,), name_group_set(self._unisolated, size), negate=True),), (plan.Return(),))
        if baseline:
            yield Rule((), (plan.Jump(baseline),))
        yield Rule((), (plan.Accept(),))

    # --- common objects ---

    def _get_set(self, name: str) -> ElementSet:
        found = self._editor.plan.sets[name]
        assert isinstance(found, ElementSet)
        return found

    def _write_groups(self, groups: set[str]) -> None:
        for group in self._groups - groups:
            for size in ADDRESS_KEYS:
                self._editor.drop_set(name_group_set(group, size))
        new: dict[str, list[bytes]] = {group: [] for group in groups - self._groups}
        for placement in self._placed.values() if new else ():
            for group in filter(new.__contains__, placement.groups):
                new[group] += placement.addresses
        for group, addresses in new.items():
            for size, key in ADDRESS_KEYS.items():
                self._editor.add_set(target := ElementSet(name_group_set(group, size), key))
                self._editor.add_elements(target, {address for address in addresses if len(address) == size})
        self._groups = groups

    def _add_common_objects(self) -> None:
        scope = self._scope
        for size, key in ADDRESS_KEYS.items():
            comment = f"pods with {self._direction.name.lower()} rules"
            self._editor.add_set(ElementSet(self._subject_sets[size], key, comment=comment))
        self._editor.add_counter(scope.name)
        if scope.has_network_policies:
            log = plan.Log(f"wnpc:{self._direction.value}:{scope.name}")
            self._editor.put_chain(scope.make_denied_chain(scope.denied, log))
        self._add_objects()

    def _drop_common_objects(self) -> None:
        self._drop_objects()
        self._editor.drop_chain(self._policies_chain)
        if self._scope.has_network_policies:
            self._editor.drop_chain(self._scope.denied)
        self._editor.drop_counter(self._scope.name)
        self._write_groups(set())
        for name in self._subject_sets.values():
            self._editor.drop_set(name)


def _replace_placements(
    placed: dict[PodKey, _Placement], keys: Iterable[PodKey], desired: Mapping[PodKey, _Placement]
) -> tuple[Iterable[_Placement], list[tuple[bytes, ...]]]:
    """Return the earlier placements, and the addresses of those that differ. A lingering pod only has another key."""
    before = {one.addresses: one for key in keys if (one := placed.pop(key, None))}
    placed.update(desired)
    return before.values(), [one.addresses for one in desired.values() if before.get(one.addresses) != one]
