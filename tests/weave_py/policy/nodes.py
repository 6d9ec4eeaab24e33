"""Simulated nodes: a planner for each on a common model, and the path of a packet through them."""

from weave_py.policy.compiler.base_chains import SENDERS, Options
from weave_py.policy.compiler.plan import (
    Chain,
    Change,
    Count,
    DialledInSet,
    ElementSet,
    Goto,
    InSet,
    Jump,
    Plan,
    RangeSet,
    Set,
    TrackedFromSet,
    VerdictMap,
)
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.explain.simulate import plan_accepts
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.verdict import PolicyConnection
from weave_py.policy.names.patterns import is_name_set


class Nodes:
    """The plans of several nodes, which follow each change like a kernel."""

    def __init__(self, model: Model, *names: str, options: Options | None = None) -> None:
        self.model = model
        self.planners = {name: Planner(model, name, options or Options()) for name in names}
        self.kernels = {name: Plan() for name in names}

    def update(self) -> dict[str, Change]:
        """Update all nodes from the model; returns the change of each."""
        dirty = self.model.take_dirty()
        changes = {name: planner.update(dirty) for name, planner in self.planners.items()}
        for name, change in changes.items():
            apply(self.kernels[name], change)
        return changes

    def passes(self, connection: PolicyConnection) -> bool:
        """Whether a packet passes the nodes of both its ends. Packets from a node to itself are not filtered."""
        source, destination = self._find_node(connection.source), self._find_node(connection.destination)
        if self.model.node_of(connection.source) and self.model.owner(connection.destination) is None:
            # The unknown destination may be a container on the sending node.
            return True
        here = [name for name in dict.fromkeys((source, destination)) if name in self.kernels]
        for name in here:
            own = self.model.node_addresses(name)
            if connection.source in own or connection.loopback:
                continue
            if not plan_accepts(
                self.kernels[name], connection, self.model.learned, to_node=connection.destination in own
            ):
                return False
        return True

    def _find_node(self, address: bytes) -> str:
        """The node of an address; an unknown address is a container on one of them."""
        pod = self.model.owner(address)
        return self.model.node_of(address) or next(iter(self.kernels)) if pod is None else pod.node


def apply(plan: Plan, change: Change) -> None:
    """Apply a change to a plan in the kernel's order, and refuse what the kernel refuses."""
    assert not plan.counters & change.new_counters
    plan.counters |= change.new_counters
    for name, new in change.new_sets.items():
        assert name not in plan.sets
        plan.sets[name] = copy_of(new)
    for name, mapped in change.new_maps.items():
        assert name not in plan.maps
        plan.maps[name] = VerdictMap(name, mapped.key)
    for name, base in change.new_chains.items():
        assert name not in plan.chains
        plan.chains[name] = Chain(name, (), base)
    for name, added in change.added.items():
        into = elements_of(plan, name)
        assert not into & added
        into |= added
    for name, rules in change.rules.items():
        plan.chains[name] = Chain(name, rules, plan.chains[name].base)
    for name, gone in change.unmapped.items():
        for key in gone:
            del plan.maps[name].chains[key]
    for name, led in change.mapped.items():
        assert not plan.maps[name].chains.keys() & led.keys()
        assert plan.chains.keys() >= set(led.values())
        plan.maps[name].chains.update(led)
    for name, removed in change.removed.items():
        from_there = elements_of(plan, name)
        assert from_there >= removed
        from_there -= removed
    for objects, names in (
        (plan.chains, change.gone_chains),
        (plan.sets, change.gone_sets),
    ):
        for name in names:
            del objects[name]
    assert plan.counters >= change.gone_counters
    plan.counters -= change.gone_counters
    assert_whole(plan)


def copy_of(new: Set) -> Set:
    """A new set as a transaction makes it: ranges with what is in them, others empty."""
    return new if isinstance(new, RangeSet) else ElementSet(new.name, new.key, set(), new.comment, new.external)


def elements_of(plan: Plan, name: str) -> set[bytes]:
    found = plan.sets[name]
    assert isinstance(found, ElementSet)
    return found.elements


def assert_whole(plan: Plan) -> None:
    """Everything that the table refers to exists, and everything in it is referred to."""
    chains = {name for mapped in plan.maps.values() for name in mapped.chains.values()}
    sets: set[str] = set()
    counters: set[str] = set()
    for chain in plan.chains.values():
        if chain.base is not None:
            chains.add(chain.name)
        for rule in chain.rules:
            sets |= {each.name for each in rule.matches if isinstance(each, InSet | TrackedFromSet | DialledInSet)}
            chains |= {each.chain for each in rule.actions if isinstance(each, Jump | Goto)}
            counters |= {each.counter for each in rule.actions if isinstance(each, Count)}
    assert chains == plan.chains.keys()
    # A set that no rule refers to is the other family's twin of a set that is used.
    assert plan.sets.keys() >= sets
    unused = {name for name in plan.sets.keys() - sets - set(SENDERS.values()) if not is_name_set(name)}
    assert {_other_family(name) for name in unused} <= sets
    assert counters == plan.counters


def _other_family(name: str) -> str:
    kind, dash, stem = name.partition("-")
    return f"{kind[:-1]}{'6' if kind.endswith('4') else '4'}{dash}{stem}"
