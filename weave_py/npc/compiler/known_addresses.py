"""The sets of all pod and node addresses, which `--unknown=drop` needs."""

from collections import Counter
from collections.abc import Iterable

from weave_py.npc.compiler.base_chains import KNOWN
from weave_py.npc.compiler.plan import ElementSet
from weave_py.npc.compiler.plan_edit import PlanEditor
from weave_py.npc.model.cluster import DirtyKeys, Model
from weave_py.npc.model.objects import PodKey


class KnownAddresses:
    def __init__(self, model: Model, editor: PlanEditor) -> None:
        self._model = model
        self._editor = editor
        self._by_owner: dict[PodKey | str, tuple[bytes, ...]] = {}
        # Addresses are reference-counted, since a new pod may have the address of a terminating one.
        self._references: Counter[bytes] = Counter()

    def update(self, dirty: DirtyKeys) -> None:
        """Apply the changes of pods and nodes."""
        for key in dirty.pods:
            self._replace_addresses(key, self._model.addresses(key))
        for name in dirty.nodes:
            self._replace_addresses(name, self._model.node_addresses(name))

    def _replace_addresses(self, owner: PodKey | str, addresses: Iterable[bytes]) -> None:
        after = tuple(addresses)
        before = self._by_owner.pop(owner, ())
        if after:
            self._by_owner[owner] = after
        for address in after:
            self._references[address] += 1
            if self._references[address] == 1:
                self._editor.add_element(self._set_for(address), address)
        for address in before:
            self._references[address] -= 1
            if not self._references[address]:
                del self._references[address]
                self._editor.remove_element(self._set_for(address), address)

    def _set_for(self, address: bytes) -> ElementSet:
        known = self._editor.plan.sets[KNOWN[len(address)]]
        assert isinstance(known, ElementSet)
        return known
