"""Chooses the selector for a workload, which must also select the pods of its next rollout or run. Sans-IO.

A controller's own selector is immutable, so it does, whatever its labels mean: another controller is another workload.
Other pods, such as a Job's pods, are selected by the labels that by convention name an application or a part of it.
One of those that may not last is kept and reported, since dropping it would select other pods.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from weave_py.policy.flows.records import FlowEndpoint
from weave_py.policy.flows.workloads import MAX_NAME_PREFIX
from weave_py.policy.model.objects import is_volatile
from weave_py.policy.model.selector import Requirement, Selector

_ARGO = "workflows.argoproj.io/"
_NAMING_LABELS = (
    *("app.kubernetes.io/name", "app", "k8s-app", "name"),
    *(f"{_ARGO}workflow-template", f"{_ARGO}cron-workflow", "tekton.dev/task"),
)
_INSTANCE, _MANAGED_BY = "app.kubernetes.io/instance", "app.kubernetes.io/managed-by"
_PART_LABELS = (_INSTANCE, "app.kubernetes.io/component", "component", "role", "tier")
# Argo Rollouts relabels pods with these roles as a rollout proceeds, and database operators with those at a failover.
_ROLLOUT_ROLES = {("role", value) for value in ("stable", "canary", "active", "preview")}
_FAILOVER_ROLES = {
    Requirement("role", "In", (value,))
    for value in ("primary", "replica", "master", "slave", "standby", "leader", "follower")
}
# Every run has these labels, with a value of its own.
_RUN_LABELS = (f"{_ARGO}workflow", f"{_ARGO}completed", "tekton.dev/taskRun", "tekton.dev/pipelineRun")
# Knative has a Deployment for each revision, and all have this label.
_KNATIVE = "serving.knative.dev/configuration"
# A serial number, or a UUID.
_REVISION_VALUE = re.compile(r".*-\d{5,}|[0-9a-f]{8}-[-0-9a-f]{27}")
# The name of a Deployment's pod has room for this many characters of the Deployment's name, besides the hashes.
_MAX_INTACT_NAME = 46

# The names and selectors of the Deployments, StatefulSets and DaemonSets in each namespace.
Controllers = Mapping[str, Sequence[tuple[str, Selector]]]


class Choice(NamedTuple):
    """The selector that was chosen for a workload."""

    selector: Selector | None  # None if no selector would exclude other workloads
    doubt: str = ""  # why the selector may miss the next pods


def read_controller_selector(spec: Mapping[str, Any]) -> object:
    """Return the selector for the pods of a controller with this `spec`, as the API writes it."""
    labels = spec.get("template", {}).get("metadata", {}).get("labels") or {}
    return {"matchLabels": {_KNATIVE: labels[_KNATIVE]}} if _KNATIVE in labels else spec["selector"]


def choose_selector(workload: FlowEndpoint, controllers: Controllers) -> Choice:
    labels, neighbours = dict(workload.labels), controllers.get(workload.namespace, ())
    if _KNATIVE in labels:
        return Choice(Selector((Requirement(_KNATIVE, "In", (labels[_KNATIVE],)),)))
    for name, selector in sorted(
        neighbours, key=lambda one: (one[0] != workload.name, not _is_named_after(workload, one[0]))
    ):
        # A selector may have a label such as `version`, which records lack.
        recorded = Selector(tuple(one for one in selector.requirements if not is_volatile(one.key)))
        if recorded.matches(labels) if _is_named_after(workload, name) else _is_unnamed_owner(name, selector, labels):
            return Choice(selector)
    if not labels:
        return Choice(None, "has no lasting labels, so no policy allows its flows: give its pods the label app")
    is_named = any(key in labels for key in _NAMING_LABELS)
    requirements = tuple(
        Requirement(key, "Exists", ()) if key in _RUN_LABELS else Requirement(key, "In", (value,))
        for key, value in workload.labels
        if not is_named or (key in _NAMING_LABELS + _PART_LABELS and (key, value) not in _ROLLOUT_ROLES)
    )
    selector = Selector(requirements)
    if not is_named:
        return Choice(selector, f"is selected by {selector}, which its next pods may lack: give it the label app")
    # An instance is either a release, which lasts, or one run.
    instance = Requirement(_INSTANCE, "In", (labels.get(_INSTANCE, ""),))
    is_release = labels.get(_MANAGED_BY) == "Helm" or any(instance in its.requirements for _, its in neighbours)
    transient = _FAILOVER_ROLES if is_release else _FAILOVER_ROLES | {instance}
    doubtful = (one for one in requirements if one in transient or any(map(_REVISION_VALUE.fullmatch, one.values)))
    text = ",".join(map(str, doubtful))
    remedy = "if so, replace it in the policies by a label that lasts"
    return Choice(selector, text and f"is selected by {text}, which may name one run, revision or state: {remedy}")


def is_later_rollout(present: FlowEndpoint, recorded: FlowEndpoint) -> bool:
    """Whether a rollout explains how two workloads differ. A name is not enough: a Job may have a Deployment's."""
    if present.name != recorded.name:
        return False
    old, new = dict(recorded.labels), dict(present.labels)
    changed = {key for key in old if old[key] != new.get(key)}
    is_renamed = changed == old.keys() and not changed.isdisjoint(_NAMING_LABELS)
    return old.keys() <= new.keys() and all(old.get(key) == new.get(key) for key in _PART_LABELS) and not is_renamed


def _is_named_after(workload: FlowEndpoint, controller: str) -> bool:
    is_cut = len(controller) >= MAX_NAME_PREFIX and len(workload.name) > _MAX_INTACT_NAME
    return controller.startswith(workload.name) if is_cut else controller == workload.name


def _is_unnamed_owner(name: str, selector: Selector, labels: Mapping[str, str]) -> bool:
    """Return whether a controller with a long name selects these labels. Old records name it after a label."""
    return len(name) > _MAX_INTACT_NAME and selector.matches(labels)
