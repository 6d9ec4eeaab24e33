"""The sets of the addresses that DNS has given for the name patterns in the policies of local pods.

The plan has these sets without their elements, which another process adds. An audited policy has its sets too, so that
they are already filled when it is enforced.
"""

from collections.abc import Collection, Container, Iterable

from weave_py.npc.compiler.plan import ElementSet
from weave_py.npc.compiler.plan_edit import PlanEditor
from weave_py.npc.compiler.pod_sets import ADDRESS_KEYS
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import PodKey
from weave_py.npc.names.patterns import make_set_name


class NameSets:
    """`clients` maps the local pods that have name patterns to them, and `patterns` is their union."""

    def __init__(self, model: Model, editor: PlanEditor) -> None:
        self._model = model
        self._editor = editor
        self.clients: dict[PodKey, set[str]] = {}
        self.patterns: Collection[str] = frozenset()

    def update(self, changed: Iterable[PodKey], local: Container[PodKey]) -> None:
        """Apply the changes of pods that are or were local, and of their policies."""
        has_changed = False
        for key in changed:
            patterns = self._model.name_patterns_of(self._model.pods[key]) if key in local else set()
            has_changed |= patterns != self.clients.pop(key, set())
            if patterns:
                self.clients[key] = patterns
        if has_changed:
            self._replace_sets(frozenset().union(*self.clients.values()))

    def _replace_sets(self, patterns: frozenset[str]) -> None:
        for size, key in ADDRESS_KEYS.items():
            for pattern in patterns.difference(self.patterns):
                self._editor.add_set(ElementSet(make_set_name(pattern, size), key, comment=pattern, external=True))
            for pattern in set(self.patterns) - patterns:
                self._editor.drop_set(make_set_name(pattern, size))
        self.patterns = patterns
