"""Plans the rules of the NetworkPolicies that isolate this node's pods.

In each direction, the local pods that the same policies isolate form a pod class:

    verdict map        class chain                policy chain            shared set
    pod address   ->   jump to each policy,  ->   accept if peer and  ->  pods of a selector,
                       then count, log, drop      port match              named ports, ipBlocks

An object exists only while one to its left refers to it, so a policy that selects no local pod has no chain here, and
a pod that joins an existing class costs one map element for each address.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from weave_py.policy.compiler import base_chains as base
from weave_py.policy.compiler import plan
from weave_py.policy.compiler.naming import NameAllocator
from weave_py.policy.compiler.plan import Change, ElementSet, Rule
from weave_py.policy.compiler.plan_edit import PlanEditor
from weave_py.policy.compiler.pod_sets import PodSets, SetIdentity, SetUser
from weave_py.policy.compiler.policy_rules import compile_rules
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import PodKey
from weave_py.policy.model.policy import PolicyKey
from weave_py.policy.model.traffic import Direction


@dataclass(slots=True, eq=False)
class PodClass:
    """The local pods that the same policies isolate in one direction."""

    direction: Direction
    policies: tuple[PolicyKey, ...]
    stem: str
    pods: set[PodKey] = field(default_factory=set)

    @property
    def name(self) -> str:
        """The name of the class's chain and counter."""
        return f"{plan.CLASS}{self.direction.value}-{self.stem}"


ClassKey = tuple[Direction, tuple[PolicyKey, ...]]


@dataclass(slots=True)
class LocalPod:
    """The addresses and classes that the plan currently has for a local pod."""

    addresses: tuple[bytes, ...] = ()
    classes: dict[Direction, PodClass] = field(default_factory=dict)


@dataclass(slots=True)
class _ActivePolicy:
    """A policy that isolates local pods in a direction."""

    stem: str
    chain: str
    classes: set[PodClass] = field(default_factory=set)


class PodClasses:
    """The classes of the local pods, and their chains.

    Call `update`, `remove_unused`, and then `record_review` with the resulting change. Only read `local_pods`.
    """

    def __init__(self, model: Model, node: str, editor: PlanEditor, sets: PodSets) -> None:
        self._model = model
        self._node = node
        self._editor = editor
        self._sets = sets
        self._names = NameAllocator()
        self.local_pods: dict[PodKey, LocalPod] = {}
        self._locals_in: dict[str, set[PodKey]] = {}
        self._classes: dict[ClassKey, PodClass] = {}
        self._active: dict[SetUser, _ActivePolicy] = {}
        # The classes that have lost a pod since `remove_unused`.
        self._shrunk: set[PodClass] = set()
        self._review: set[PodKey] = set()

    def list_affected_pods(self, policies: Iterable[PolicyKey]) -> set[PodKey]:
        """The local pods in the namespaces of these policies."""
        return {pod for namespace in {key[0] for key in policies} for pod in self._locals_in.get(namespace, ())}

    def update(self, pods: set[PodKey], policies: Iterable[PolicyKey]) -> set[PodKey]:
        """Apply the changes of these pods and policies. Returns the given pods that are or were local."""
        to_compile: set[SetUser] = {(key, direction) for key in policies for direction in Direction}
        known = (self._model.pods.get(key) for key in pods)
        previous_locals = pods & self.local_pods.keys()
        self._reclassify_pods(
            previous_locals.union(pod.key for pod in known if pod and pod.node == self._node), to_compile
        )
        for user in to_compile:
            self._compile_policy(user)
        return previous_locals | (pods & self.local_pods.keys())

    # --- local pods ---

    def _reclassify_pods(self, keys: Iterable[PodKey], to_compile: set[SetUser]) -> None:
        """Move pods between classes and verdict maps: first remove all old entries, then add the new ones."""
        desired = [(key, *self._desired_state(key)) for key in keys]
        for key, addresses, classes in desired:
            local = self.local_pods.get(key)
            if local is None:
                continue
            for direction, pod_class in list(local.classes.items()):
                if classes.get(direction) != pod_class.policies:
                    pod_class.pods.discard(key)
                    self._shrunk.add(pod_class)
                    del local.classes[direction]
                    self._map_addresses(direction, local.addresses, None)
            lost = tuple(address for address in local.addresses if address not in addresses)
            self._map_both_directions(lost, {})
            self._edit_hairpin_sets(lost, self._editor.remove_element)
        for key, addresses, classes in desired:
            self._classify_pod(key, addresses, classes, to_compile)

    def _desired_state(self, key: PodKey) -> tuple[tuple[bytes, ...], dict[Direction, tuple[PolicyKey, ...]]]:
        """The addresses of a local pod and the policies that isolate it; empty for other pods."""
        pod = self._model.pods.get(key)
        if pod is None or pod.node != self._node:
            return (), {}
        addresses = self._model.addresses(key)
        if not addresses:
            return (), {}
        selecting = self._model.policies_selecting(pod)
        isolating = {
            direction: tuple(policy.key for policy in selecting if direction in policy.rules) for direction in Direction
        }
        return addresses, {direction: keys for direction, keys in isolating.items() if keys}

    def _classify_pod(
        self,
        key: PodKey,
        addresses: tuple[bytes, ...],
        classes: dict[Direction, tuple[PolicyKey, ...]],
        to_compile: set[SetUser],
    ) -> None:
        local = self.local_pods.get(key)
        if not addresses:
            if local is not None:
                del self.local_pods[key]
                self._locals_in[key[0]].discard(key)
                if not self._locals_in[key[0]]:
                    del self._locals_in[key[0]]
            return
        if local is None:
            local = self.local_pods[key] = LocalPod()
            self._locals_in.setdefault(key[0], set()).add(key)
        new = tuple(address for address in addresses if address not in local.addresses)
        self._edit_hairpin_sets(new, self._editor.add_element)
        if new:
            self._review.add(key)
        local.addresses = addresses
        for direction, policies in classes.items():
            if direction not in local.classes:
                local.classes[direction] = self._ensure_class(direction, policies, to_compile)
                local.classes[direction].pods.add(key)
                self._review.add(key)
        self._map_both_directions(addresses, local.classes)

    def _map_both_directions(self, addresses: tuple[bytes, ...], classes: dict[Direction, PodClass]) -> None:
        for direction in Direction:
            self._map_addresses(direction, addresses, classes.get(direction))

    def _map_addresses(self, direction: Direction, addresses: tuple[bytes, ...], pod_class: PodClass | None) -> None:
        for address in addresses:
            name = base.ISOLATED[direction][len(address)]
            self._editor.map_key(name, address, None if pod_class is None else pod_class.name)

    def _edit_hairpin_sets(self, addresses: tuple[bytes, ...], edit: Callable[[ElementSet, bytes], None]) -> None:
        for address in addresses:
            hairpin_set = self._editor.plan.sets[base.SELF[len(address)]]
            assert isinstance(hairpin_set, ElementSet)
            edit(hairpin_set, plan.element(address, address))

    # --- classes and policies ---

    def _ensure_class(
        self, direction: Direction, policies: tuple[PolicyKey, ...], to_compile: set[SetUser]
    ) -> PodClass:
        """Return the class for these policies, and create it with its chain if needed.

        Policies that are used for the first time are added to `to_compile`.
        """
        if (direction, policies) in self._classes:
            return self._classes[direction, policies]
        stem = self._names.allocate(["class", direction.value, [[*key] for key in policies]])
        pod_class = self._classes[direction, policies] = PodClass(direction, policies, stem)
        jumps = []
        for key in policies:
            active = self._active.get((key, direction))
            if active is None:
                active = self._activate_policy((key, direction))
                to_compile.add((key, direction))
            active.classes.add(pod_class)
            jumps.append(Rule((), (plan.Jump(active.chain),)))
        self._editor.add_counter(pod_class.name)
        comment = f"isolated by {', '.join('/'.join(key) for key in policies)}"
        count_and_log = Rule((), (plan.Count(pod_class.name), plan.Log(f"wnpc:{direction.value}:{stem}")), comment)
        self._editor.put_chain(
            plan.Chain(pod_class.name, (*jumps, count_and_log, Rule((), (plan.Drop(counted=True),))))
        )
        return pod_class

    def _activate_policy(self, user: SetUser) -> _ActivePolicy:
        key, direction = user
        stem = self._names.allocate(["policy", direction.value, [*key]])
        active = self._active[user] = _ActivePolicy(stem, f"{plan.POLICY}{direction.value}-{stem}")
        return active

    def _compile_policy(self, user: SetUser) -> None:
        """Compile the rules of a policy that isolates local pods."""
        key, direction = user
        active, policy = self._active.get(user), self._model.policies.get(key)
        if active is None or policy is None:
            return
        held: set[SetIdentity] = set()

        def set_name(identity: SetIdentity, size: int) -> str:
            held.add(identity)
            return self._sets.ensure_set(identity, size)

        rules = compile_rules(policy, direction, set_name)
        self._sets.hold(user, held)
        before = self._editor.plan.chains.get(active.chain)
        if before is not None and before.rules != rules:
            self._review.update(pod for pod_class in active.classes for pod in pod_class.pods)
        self._editor.put_chain(plan.Chain(active.chain, rules))

    def remove_unused(self) -> None:
        """Remove classes without pods, and policies without classes."""
        for empty in (pod_class for pod_class in self._shrunk if not pod_class.pods):
            del self._classes[empty.direction, empty.policies]
            self._names.free(empty.stem)
            self._editor.drop_chain(empty.name)
            self._editor.drop_counter(empty.name)
            for policy in empty.policies:
                self._release_policy((policy, empty.direction), empty)
        self._shrunk.clear()

    def _release_policy(self, user: SetUser, pod_class: PodClass) -> None:
        self._active[user].classes.remove(pod_class)
        if not self._active[user].classes:
            unused = self._active.pop(user)
            self._names.free(unused.stem)
            self._editor.drop_chain(unused.chain)
            self._sets.hold(user, set())

    # --- look-ups ---

    def record_review(self, change: Change) -> None:
        """Record the addresses that may have lost a permission: past peers, and pods whose class or rules changed."""
        for name, elements in change.removed.items():
            if any(user in self._active for user in self._sets.users(name)):
                change.review.update(self._sets.list_addresses(name, elements))
        for key in self._review:
            local = self.local_pods.get(key)
            if local is not None and local.classes:
                change.review.update(local.addresses)
        self._review.clear()

    def policies_of(self, chain: str) -> tuple[PolicyKey, ...]:
        """The policies of the class with this chain or counter name; empty if there is no such class."""
        return next((pod_class.policies for pod_class in self._classes.values() if pod_class.name == chain), ())
