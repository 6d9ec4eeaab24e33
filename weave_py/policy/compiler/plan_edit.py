"""Edits a plan and records the difference. Edits that cancel each other out leave nothing in the record."""

from collections.abc import Iterable

from weave_py.policy.compiler.plan import Chain, Change, ElementSet, Plan, RangeSet, VerdictMap


class PlanEditor:
    """Edits a plan in place."""

    def __init__(self) -> None:
        self.plan = Plan()
        self._change = Change()
        self._chains_before: dict[str, Chain | None] = {}
        self._map_before: dict[str, dict[bytes, str | None]] = {}

    def take_change(self) -> Change:
        """Return the net change since the last call."""
        change = self._change
        for name, before in self._chains_before.items():
            self._diff_chain(change, before, self.plan.chains.get(name))
        for name, keys in self._map_before.items():
            self._diff_map(change, name, keys)
        for elements in (change.added, change.removed):
            for name in [name for name, keys in elements.items() if not keys]:
                del elements[name]
        self._change, self._chains_before, self._map_before = Change(), {}, {}
        return change

    # --- chains and counters ---

    def put_chain(self, chain: Chain) -> None:
        """Add a chain, or replace its rules."""
        self._chains_before.setdefault(chain.name, self.plan.chains.get(chain.name))
        self.plan.chains[chain.name] = chain

    def drop_chain(self, name: str) -> None:
        """Remove a chain to which nothing jumps any more."""
        self._chains_before.setdefault(name, self.plan.chains.get(name))
        del self.plan.chains[name]

    def replace_chains(self, old: Iterable[Chain], new: Iterable[Chain]) -> None:
        for chain in old:
            self.drop_chain(chain.name)
        for chain in new:
            self.put_chain(chain)

    def _diff_chain(self, change: Change, before: Chain | None, after: Chain | None) -> None:
        if after is None:
            if before is not None:
                change.gone_chains[before.name] = before.base
            return
        if before is None:
            change.new_chains[after.name] = after.base
        if before is None or before.rules != after.rules:
            change.rules[after.name] = after.rules

    def add_counter(self, name: str) -> None:
        self.plan.counters.add(name)
        _record_edit(self._change.new_counters, self._change.gone_counters, name)

    def drop_counter(self, name: str) -> None:
        self.plan.counters.discard(name)
        _record_edit(self._change.gone_counters, self._change.new_counters, name)

    # --- sets ---

    def add_set(self, new: ElementSet | RangeSet) -> None:
        """Add a set; the elements of a hash set are added separately."""
        self.plan.sets[new.name] = new
        self._change.new_sets[new.name] = new

    def drop_set(self, name: str) -> None:
        """Remove a set with its elements."""
        del self.plan.sets[name]
        self._change.added.pop(name, None)
        self._change.removed.pop(name, None)
        if self._change.new_sets.pop(name, None) is None:
            self._change.gone_sets.add(name)

    def add_element(self, target: ElementSet, element: bytes) -> None:
        """Add a new element."""
        target.elements.add(element)
        self._record_element(self._change.added, self._change.removed, target.name, element)

    def add_elements(self, target: ElementSet, elements: set[bytes]) -> None:
        """Add new elements."""
        target.elements |= elements
        restored = self._change.removed.get(target.name, set()) & elements
        if restored:
            self._change.removed[target.name] -= restored
        self._change.added.setdefault(target.name, set()).update(elements - restored if restored else elements)

    def remove_element(self, target: ElementSet, element: bytes) -> None:
        """Remove an existing element."""
        target.elements.discard(element)
        self._record_element(self._change.removed, self._change.added, target.name, element)

    def replace_elements(self, target: ElementSet, elements: set[bytes]) -> None:
        for element in target.elements - elements:
            self.remove_element(target, element)
        self.add_elements(target, elements - target.elements)

    def _record_element(
        self, edits: dict[str, set[bytes]], opposite: dict[str, set[bytes]], name: str, element: bytes
    ) -> None:
        _record_edit(edits.setdefault(name, set()), opposite.setdefault(name, set()), element)

    # --- maps ---

    def add_map(self, new: VerdictMap) -> None:
        self.plan.maps[new.name] = new
        self._change.new_maps[new.name] = new

    def map_key(self, name: str, key: bytes, chain: str | None) -> None:
        """Set the chain for a key of a verdict map; None removes the key."""
        chains = self.plan.maps[name].chains
        self._map_before.setdefault(name, {}).setdefault(key, chains.get(key))
        if chain is None:
            chains.pop(key, None)
        else:
            chains[key] = chain

    def _diff_map(self, change: Change, name: str, keys: dict[bytes, str | None]) -> None:
        chains = self.plan.maps[name].chains
        for key, before in keys.items():
            after = chains.get(key)
            if before == after:
                continue
            if before is not None:
                change.unmapped.setdefault(name, set()).add(key)
            if after is not None:
                change.mapped.setdefault(name, {})[key] = after


def _record_edit[T: (str, bytes)](edits: set[T], opposite: set[T], item: T) -> None:
    """Record an edit, or cancel the opposite edit if that was recorded."""
    if item in opposite:
        opposite.discard(item)
    else:
        edits.add(item)
