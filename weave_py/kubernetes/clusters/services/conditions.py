"""Plans the conditions of ServiceExports and ServiceImports. Source: Kubernetes API conventions. Sans-IO."""

from collections.abc import Iterable, Sequence

from weave_py.kubernetes.clusters.services.exporter import ExportVerdict
from weave_py.kubernetes.clusters.services.merge import NO_CONFLICTS, MergedService
from weave_py.kubernetes.clusters.services.model import Condition
from weave_py.kubernetes.clusters.services.objects import ExportObject
from weave_py.kubernetes.clusters.services.writes import Write, plan_patch
from weave_py.shared.kube_api.resource import SERVICE_EXPORTS, Object, format_time

_NO_MEMBER = Condition("Ready", False, "Pending", "This cluster is no member: see 'kubectl weave cluster status'")


def update_conditions(
    existing: Sequence[Object], wanted: Iterable[Condition], now: float, generation: int | None = None
) -> list[Object]:
    """Return the conditions, with our own types replaced. A condition's time changes only with its status."""
    by_type = {str(entry.get("type")): entry for entry in existing}
    for condition in wanted:
        previous, status = by_type.get(condition.type, {}), str(condition.status)
        since = previous.get("lastTransitionTime") if previous.get("status") == status else None
        entry: Object = condition._asdict() | {"status": status, "lastTransitionTime": since or format_time(now)}
        by_type[condition.type] = entry | ({"observedGeneration": generation} if generation else {})
    return list(by_type.values())


def plan_export_status(
    export: ExportObject, verdict: ExportVerdict, merged: MergedService | None, now: float
) -> list[Write]:
    """Plan the status of a ServiceExport.

    `merged` is None for an exported Service only while this cluster is no member.
    """
    if verdict.service is None:
        wanted = verdict.valid, verdict.ready, NO_CONFLICTS
    elif merged is None:
        wanted = verdict.valid, _NO_MEMBER, NO_CONFLICTS
    else:
        wanted = verdict.valid, verdict.ready, merged.conflict
    conditions = update_conditions(export.conditions, wanted, now, export.generation)
    if conditions == export.conditions:
        return []
    # The patch replaces the whole list, so it must fail if another controller has added a condition meanwhile.
    patch = {"metadata": {"resourceVersion": export.revision.version}, "status": {"conditions": conditions}}
    return [plan_patch(SERVICE_EXPORTS, export, patch, "status")]
