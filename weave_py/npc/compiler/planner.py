"""Computes a node's plan from the model, and updates it with the model's changes.

In each direction a local pod belongs to the class of pods that the same policies isolate. A class has a chain, which
jumps to the chain of each policy and then drops; so adding a pod to a class costs one map element for each address.
Policies have chains while they isolate a local pod, and sets exist while such a policy uses them. The cost of an update
depends on the size of the change, and the result equals that of a new planner.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from weave_py.npc.compiler import base_chains as base
from weave_py.npc.compiler.known_addresses import KnownAddresses
from weave_py.npc.compiler.naming import Names
from weave_py.npc.compiler.plan import (
    CLASS,
    POLICY,
    Chain,
    Change,
    Count,
    Direction,
    Drop,
    ElementSet,
    Jump,
    Log,
    Plan,
    Rule,
    element,
)
from weave_py.npc.compiler.plan_edit import PlanEditor
from weave_py.npc.compiler.pod_sets import Identity, PodSets, User
from weave_py.npc.compiler.policy_rules import compile_rules
from weave_py.npc.model.cluster import Model, Touched
from weave_py.npc.model.objects import PodKey
from weave_py.npc.model.policy import PolicyKey


@dataclass(slots=True, eq=False)
class PodClass:
    """The local pods that the same policies isolate in a direction; `name` is that of its chain and counter."""

    direction: Direction
    policies: tuple[PolicyKey, ...]
    stem: str
    pods: set[PodKey] = field(default_factory=set)

    @property
    def name(self) -> str:
        """The name of its chain and counter."""
        return f"{CLASS}{self.direction.value}-{self.stem}"


ClassKey = tuple[Direction, tuple[PolicyKey, ...]]


@dataclass(slots=True)
class _Local:
    """A local pod as it is in the plan."""

    addresses: tuple[bytes, ...] = ()
    classes: dict[Direction, PodClass] = field(default_factory=dict)


@dataclass(slots=True)
class _ActivePolicy:
    """A policy that isolates local pods in a direction."""

    stem: str
    chain: str
    classes: set[PodClass] = field(default_factory=set)


class Planner:
    """Computes the plan of a node. The first update must contain everything in the model."""

    def __init__(self, model: Model, node: str, options: base.Options = base.Options()) -> None:  # noqa: B008
        self._model = model
        self._node = node
        self._editor = PlanEditor()
        self._names = Names()
        self._sets = PodSets(model, node, self._editor)
        self._known = KnownAddresses(model, self._editor) if options.closed else None
        self._locals: dict[PodKey, _Local] = {}
        self._locals_in: dict[str, set[PodKey]] = {}
        self._classes: dict[ClassKey, PodClass] = {}
        self._active: dict[User, _ActivePolicy] = {}
        self._review: set[PodKey] = set()
        for mapped in base.maps():
            self._editor.add_map(mapped)
        for made in base.sets(options):
            self._editor.add_set(made)
        for counter in base.counters(options):
            self._editor.add_counter(counter)
        for chain in base.chains(options):
            self._editor.put_chain(chain)

    @property
    def plan(self) -> Plan:
        """The current plan. Only updates may change it."""
        return self._editor.plan

    def update(self, touched: Touched) -> Change:
        """Apply changes of the model; every result of its `take` must be passed here once, in order."""
        pods = set(touched.pods)
        for namespace in touched.namespaces:
            pods |= self._model.pods_in.get(namespace, set())
        self._sets.place(pods)
        if self._known is not None:
            self._known.update(touched)
        for key in touched.policies:
            pods |= self._locals_in.get(key[0], set())
        fresh: set[User] = set()
        self._settle(pods, fresh)
        for key in touched.policies:
            fresh.update((key, direction) for direction in Direction)
        for user in fresh:
            self._compile(user)
        self._collect()
        self._sets.collect()
        change = self._editor.take()
        self._note_review(change)
        return change

    # --- local pods ---

    def _settle(self, keys: Iterable[PodKey], fresh: set[User]) -> None:
        """Move pods between address maps and classes: first remove them from the old ones, then add them to the new."""
        wanted = [(key, *self._wanted(key)) for key in keys]
        for key, addresses, classes in wanted:
            known = self._locals.get(key)
            if known is None:
                continue
            for direction, pod_class in list(known.classes.items()):
                if classes.get(direction) != pod_class.policies:
                    pod_class.pods.discard(key)
                    del known.classes[direction]
                    self._lead(direction, known.addresses, None)
            gone = tuple(each for each in known.addresses if each not in addresses)
            self._lead_all(gone, {})
            self._reach_self(gone, self._editor.remove_element)
        for key, addresses, classes in wanted:
            self._settle_one(key, addresses, classes, fresh)

    def _wanted(self, key: PodKey) -> tuple[tuple[bytes, ...], dict[Direction, tuple[PolicyKey, ...]]]:
        """The addresses of a local pod and the policies that isolate it; empty for other pods."""
        pod = self._model.pods.get(key)
        if pod is None or pod.node != self._node:
            return (), {}
        addresses = self._model.addresses(key)
        if not addresses:
            return (), {}
        selecting = self._model.selecting(pod)
        isolating = {
            direction: tuple(each.key for each in selecting if direction in each.rules) for direction in Direction
        }
        return addresses, {direction: keys for direction, keys in isolating.items() if keys}

    def _settle_one(
        self,
        key: PodKey,
        addresses: tuple[bytes, ...],
        classes: dict[Direction, tuple[PolicyKey, ...]],
        fresh: set[User],
    ) -> None:
        known = self._locals.get(key)
        if not addresses:
            if known is not None:
                del self._locals[key]
                self._locals_in[key[0]].discard(key)
                if not self._locals_in[key[0]]:
                    del self._locals_in[key[0]]
            return
        if known is None:
            known = self._locals[key] = _Local()
            self._locals_in.setdefault(key[0], set()).add(key)
        new = tuple(each for each in addresses if each not in known.addresses)
        self._reach_self(new, self._editor.add_element)
        if new:
            self._review.add(key)
        known.addresses = addresses
        for direction, policies in classes.items():
            if direction not in known.classes:
                known.classes[direction] = self._class(direction, policies, fresh)
                known.classes[direction].pods.add(key)
                self._review.add(key)
        self._lead_all(addresses, known.classes)

    def _lead_all(self, addresses: tuple[bytes, ...], classes: dict[Direction, PodClass]) -> None:
        for direction in Direction:
            self._lead(direction, addresses, classes.get(direction))

    def _lead(self, direction: Direction, addresses: tuple[bytes, ...], pod_class: PodClass | None) -> None:
        for address in addresses:
            name = base.ISOLATED[direction][len(address)]
            self._editor.lead(name, address, None if pod_class is None else pod_class.name)

    def _reach_self(self, addresses: tuple[bytes, ...], edit: Callable[[ElementSet, bytes], None]) -> None:
        for address in addresses:
            into = self.plan.sets[base.SELF[len(address)]]
            assert isinstance(into, ElementSet)
            edit(into, element(address, address))

    # --- classes and policies ---

    def _class(self, direction: Direction, policies: tuple[PolicyKey, ...], fresh: set[User]) -> PodClass:
        """The class for these policies, created with its chain if needed.

        Policies used for the first time are added to `fresh`.
        """
        known = self._classes.get((direction, policies))
        if known is not None:
            return known
        stem = self._names.take(["class", direction.value, [[*each] for each in policies]])
        made = self._classes[direction, policies] = PodClass(direction, policies, stem)
        jumps = []
        for key in policies:
            active = self._active.get((key, direction))
            if active is None:
                active = self._activate((key, direction))
                fresh.add((key, direction))
            active.classes.add(made)
            jumps.append(Rule((), (Jump(active.chain),)))
        self._editor.add_counter(made.name)
        why = f"isolated by {', '.join('/'.join(each) for each in policies)}"
        noted = Rule((), (Count(made.name), Log(f"wnpc:{direction.value}:{stem}")), why)
        self._editor.put_chain(Chain(made.name, (*jumps, noted, Rule((), (Drop(),)))))
        return made

    def _activate(self, user: User) -> _ActivePolicy:
        key, direction = user
        stem = self._names.take(["policy", direction.value, [*key]])
        active = self._active[user] = _ActivePolicy(stem, f"{POLICY}{direction.value}-{stem}")
        return active

    def _compile(self, user: User) -> None:
        """Compile the rules of a policy that isolates local pods."""
        key, direction = user
        active, policy = self._active.get(user), self._model.policies.get(key)
        if active is None or policy is None:
            return
        held: set[Identity] = set()

        def name(identity: Identity, size: int) -> str:
            held.add(identity)
            return self._sets.name(identity, size)

        rules = compile_rules(policy, direction, name)
        self._sets.hold(user, held)
        before = self.plan.chains.get(active.chain)
        if before is not None and before.rules != rules:
            self._review.update(pod for each in active.classes for pod in each.pods)
        self._editor.put_chain(Chain(active.chain, rules))

    def _collect(self) -> None:
        """Remove classes without pods, and policies without classes."""
        for key in [key for key, pod_class in self._classes.items() if not pod_class.pods]:
            gone = self._classes.pop(key)
            self._names.free(gone.stem)
            self._editor.drop_chain(gone.name)
            self._editor.drop_counter(gone.name)
            for policy in gone.policies:
                self._active[policy, gone.direction].classes.discard(gone)
        for user in [user for user, active in self._active.items() if not active.classes]:
            idle = self._active.pop(user)
            self._names.free(idle.stem)
            self._editor.drop_chain(idle.chain)
            self._sets.hold(user, set())

    # --- look-ups ---

    def _note_review(self, change: Change) -> None:
        """Record isolated addresses that may have lost a permission, by a change of their class, its rules or peers."""
        for name in change.removed:
            for user in self._sets.users(name):
                active = self._active.get(user)
                if active is not None:
                    self._review.update(pod for each in active.classes for pod in each.pods)
        for key in self._review:
            known = self._locals.get(key)
            if known is not None and known.classes:
                change.review.update(known.addresses)
        self._review.clear()

    def policies_of(self, chain: str) -> tuple[PolicyKey, ...]:
        """The policies of a class, by the name of its chain or counter; none if it does not exist."""
        found = (each.policies for each in self._classes.values() if each.name == chain)
        return next(found, ())
