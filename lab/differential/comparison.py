"""Compares the outcome of a variant with that of the reference. Sans-IO."""

from collections.abc import Iterator

from lab.differential.rounds import ENCAPSULATION_SUBJECT, Outcome
from lab.differential.testbed import Variant


def find_differences(reference: Outcome, outcome: Outcome, variant: Variant) -> Iterator[str]:
    """Yield a line for each difference. A problem of either side explains the subjects that it lacks."""
    yield from outcome.problems
    exempt = (ENCAPSULATION_SUBJECT,) * variant.routes_directly + outcome.exempt
    for subject in reference.record | outcome.record:
        expected, found = reference.record.get(subject), outcome.record.get(subject)
        if (
            subject.startswith(exempt)
            or (found is None and outcome.problems)
            or (expected is None and reference.problems)
        ):
            continue
        if isinstance(expected, tuple) and isinstance(found, tuple):
            if found[1] < expected[0] or expected[1] < found[0]:
                yield f"{subject}: {_format_value(found)}, but the reference has {_format_value(expected)}"
        elif found != expected:
            yield f"{subject}: {_format_value(found)}, but the reference has {_format_value(expected)}"


def _format_value(value: str | tuple[float, float] | None) -> str:
    return f"{value[0]} to {value[1]}" if isinstance(value, tuple) else value or "nothing"
