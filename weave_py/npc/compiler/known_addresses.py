"""The sets of all pods' and nodes' addresses, which `--unknown=drop` needs."""

from collections import Counter
from collections.abc import Iterable

from weave_py.npc.compiler.base_chains import KNOWN
from weave_py.npc.compiler.plan import ElementSet
from weave_py.npc.compiler.plan_edit import PlanEditor
from weave_py.npc.model.cluster import Model, Touched
from weave_py.npc.model.objects import PodKey


class KnownAddresses:
    """Keeps the sets of known addresses up to date."""

    def __init__(self, model: Model, editor: PlanEditor) -> None:
        self._model = model
        self._editor = editor
        self._of: dict[PodKey | str, tuple[bytes, ...]] = {}
        # A new pod may have the address of one that is just ending.
        self._owners: Counter[bytes] = Counter()

    def update(self, touched: Touched) -> None:
        """Follow changes of pods and nodes."""
        for key in touched.pods:
            self._settle(key, self._model.addresses(key))
        for name in touched.nodes:
            self._settle(name, self._model.nodes.get(name, ()))

    def _settle(self, owner: PodKey | str, addresses: Iterable[bytes]) -> None:
        after = tuple(addresses)
        before = self._of.pop(owner, ())
        if after:
            self._of[owner] = after
        for address in after:
            self._owners[address] += 1
            if self._owners[address] == 1:
                self._editor.add_element(self._set(address), address)
        for address in before:
            self._owners[address] -= 1
            if not self._owners[address]:
                del self._owners[address]
                self._editor.remove_element(self._set(address), address)

    def _set(self, address: bytes) -> ElementSet:
        found = self._editor.plan.sets[KNOWN[len(address)]]
        assert isinstance(found, ElementSet)
        return found
