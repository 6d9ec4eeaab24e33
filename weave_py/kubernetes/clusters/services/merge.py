"""Combines the exports of one Service: the oldest export wins a conflict, and ports and IP families are united.

Source: KEP-1645, "Constraints and Conflict Resolution". Sans-IO.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from weave_py.kubernetes.clusters.services.model import Condition, Export, ExportedPort, Source

NO_CONFLICTS = Condition("Conflict", False, "NoConflicts", "No other export of this Service differs")


class _Property(NamedTuple):
    """Something in which exports can differ."""

    reason: str
    words: str
    read: Callable[[Export], object]  # returns None for an export to which the property does not apply


_PROPERTIES = (
    _Property("PortConflict", "ports", lambda export: frozenset(export.spec.ports)),
    _Property("TypeConflict", "type (headless or not)", lambda export: export.spec.headless),
    _Property("SessionAffinityConflict", "session affinity", lambda export: bool(export.spec.affinity_s)),
    _Property("SessionAffinityConfigConflict", "affinity timeout", lambda export: export.spec.affinity_s or None),
    _Property("LabelsConflict", "exported labels", lambda export: export.labels),
    _Property("AnnotationsConflict", "exported annotations", lambda export: export.annotations),
    _Property("InternalTrafficPolicyConflict", "internal traffic policy", lambda export: export.spec.internal_policy),
    _Property("TrafficDistributionConflict", "traffic distribution", lambda export: export.spec.distribution),
    _Property("IPFamilyConflict", "IP families", lambda export: frozenset(export.spec.families)),
)


class MergedService(NamedTuple):
    """The Service of the clusterset, its sources from the oldest, and the condition for each of their exports."""

    export: Export
    sources: Sequence[Source]
    conflict: Condition


def merge_sources(sources: Iterable[Source]) -> MergedService | None:
    """Merge a Service's exports; None without a source.

    Every cluster gets the same result, since names decide between equally old exports.
    """
    ordered = sorted(sources, key=lambda source: (source.export.created, source.cluster))
    if not ordered:
        return None
    oldest, specs = ordered[0].export, [source.export.spec for source in ordered]
    spec = oldest.spec._replace(
        ports=_unite_ports(port for spec in specs for port in spec.ports),
        families=tuple(dict.fromkeys(family for spec in specs for family in spec.families)),
    )
    return MergedService(oldest._replace(spec=spec), ordered, _find_conflicts(ordered))


def _unite_ports(ports: Iterable[ExportedPort]) -> tuple[ExportedPort, ...]:
    """The ports without those whose name, or whose protocol and number, an earlier one has."""
    by_name: dict[str, ExportedPort] = {}
    numbers = set()
    for port in ports:
        if port.name not in by_name and (port.protocol, port.number) not in numbers:
            by_name[port.name] = port
            numbers.add((port.protocol, port.number))
    return tuple(by_name.values())


def _find_conflicts(sources: Sequence[Source]) -> Condition:
    exports = {source.export._replace(created=0) for source in sources}
    conflicts = [entry for entry in _PROPERTIES if len(set(map(entry.read, exports)) - {None}) > 1]
    if not conflicts:
        return NO_CONFLICTS
    oldest = sources[0]
    differing = [
        source.cluster
        for source in sources
        if any(entry.read(source.export) != entry.read(oldest.export) for entry in conflicts)
    ]
    message = (
        f"Conflicting {', '.join(entry.words for entry in conflicts)}: the oldest export, in cluster {oldest.cluster}, "
        f"takes precedence over {', '.join(differing)}"
    )
    return Condition("Conflict", True, ",".join(entry.reason for entry in conflicts), message)
