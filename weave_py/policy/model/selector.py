"""Label selectors: matching, the reason for a mismatch, and an index that finds the selectors for given labels.

Selectors have a canonical form, so that equivalent ones are equal and share one set in the kernel.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from sys import intern
from typing import Any

from weave_py.policy.model.errors import PolicyError

Labels = Mapping[str, str]
Label = tuple[str, str]

_OPERATORS = ("In", "NotIn", "Exists", "DoesNotExist")


@dataclass(frozen=True, slots=True, order=True)
class Requirement:
    """One condition on a label."""

    key: str
    operator: str
    values: tuple[str, ...]  # sorted; empty for Exists and DoesNotExist

    def matches(self, labels: Labels) -> bool:
        """Whether labels meet the condition. A missing label meets NotIn."""
        if self.operator == "In":
            return labels.get(self.key) in self.values
        if self.operator == "NotIn":
            return labels.get(self.key) not in self.values
        return (self.key in labels) == (self.operator == "Exists")

    def __str__(self) -> str:
        if self.operator == "In" and len(self.values) == 1:
            return f"{self.key}={self.values[0]}"
        if self.operator in ("In", "NotIn"):
            return f"{self.key} {self.operator.lower()} ({','.join(self.values)})"
        return self.key if self.operator == "Exists" else f"!{self.key}"


@dataclass(frozen=True, slots=True, order=True)
class Selector:
    """A list of requirements that must all be met; an empty one selects everything."""

    requirements: tuple[Requirement, ...]

    def matches(self, labels: Labels) -> bool:
        """Whether labels meet every requirement."""
        # This runs for every pod of a namespace, and a plain loop is cheaper than a generator.
        for requirement in self.requirements:  # noqa: SIM110
            if not requirement.matches(labels):
                return False
        return True

    def first_unmet(self, labels: Labels) -> Requirement | None:
        """The first requirement that the labels do not meet."""
        return next((requirement for requirement in self.requirements if not requirement.matches(labels)), None)

    def required_label(self) -> Label | None:
        """A label that every selected object has; None if the selector requires no single value."""
        for requirement in self.requirements:
            if requirement.operator == "In" and len(requirement.values) == 1:
                return requirement.key, requirement.values[0]
        return None

    def __str__(self) -> str:
        return ",".join(map(str, self.requirements)) or "all"


EVERYTHING = Selector(())


def parse(document: object, path: str) -> Selector:
    """Parse a LabelSelector of the API. Raises PolicyError, whose text begins with `path`."""
    if not isinstance(document, Mapping):
        raise PolicyError(f"{path} is not a label selector: {document!r}")
    labels = document.get("matchLabels") or {}
    if not isinstance(labels, Mapping):
        raise PolicyError(f"{path}.matchLabels is not a map: {labels!r}")
    requirements = {_make_requirement(str(key), "In", (str(value),)) for key, value in labels.items()}
    for expression in document.get("matchExpressions") or ():
        requirements.add(_parse_expression(expression, f"{path}.matchExpressions"))
    return Selector(tuple(sorted(requirements)))


def _parse_expression(document: Mapping[str, Any], path: str) -> Requirement:
    operator, values = document.get("operator"), document.get("values") or ()
    if operator not in _OPERATORS:
        raise PolicyError(f"{path}: operator {operator!r} is not one of {', '.join(_OPERATORS)}")
    if not document.get("key"):
        raise PolicyError(f"{path}: a requirement has no key")
    if (operator in ("In", "NotIn")) != bool(values):
        raise PolicyError(f"{path}: {operator} of {document['key']} with {'' if values else 'no '}values")
    return _make_requirement(str(document["key"]), str(operator), values)


def _make_requirement(key: str, operator: str, values: Iterable[str]) -> Requirement:
    return Requirement(intern(key), intern(operator), tuple(sorted({intern(str(value)) for value in values})))


class SelectorIndex[Item]:
    """Maps selectors to items, and finds the items that match given labels without trying every selector.

    Each scope (a namespace) is separate. A selector that requires a certain label is stored under that label.
    """

    def __init__(self) -> None:
        self._buckets: dict[tuple[str, Label | None], dict[Item, Selector]] = {}

    def add(self, scope: str, selector: Selector, item: Item) -> None:
        """Add an item. It may occur only once in a scope."""
        self._buckets.setdefault((scope, selector.required_label()), {})[item] = selector

    def discard(self, scope: str, selector: Selector, item: Item) -> None:
        """Remove an item that was added with this selector."""
        bucket = (scope, selector.required_label())
        items = self._buckets.get(bucket, {})
        items.pop(item, None)
        if not items:
            self._buckets.pop(bucket, None)

    def copy(self) -> SelectorIndex[Item]:
        copied: SelectorIndex[Item] = SelectorIndex()
        copied._buckets = {bucket: dict(items) for bucket, items in self._buckets.items()}
        return copied

    def matching(self, scope: str, labels: Labels) -> Iterator[Item]:
        """The items of a scope whose selectors match the labels."""
        for pair in (None, *labels.items()):
            for item, selector in self._buckets.get((scope, pair), {}).items():
                if selector.matches(labels):
                    yield item
