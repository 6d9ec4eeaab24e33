"""Chooses the selector for a workload, which must also select the pods of its next rollout or run. Sans-IO.

A controller's own selector is immutable, so it always does. Other pods, such as those of Jobs, are selected by the
labels that by convention name an application or a part of it.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from weave_py.npc.flows.records import FlowEndpoint
from weave_py.npc.flows.workloads import is_volatile
from weave_py.npc.model.selector import Requirement, Selector

_ARGO = "workflows.argoproj.io/"
_NAMING_LABELS = (
    *("app.kubernetes.io/name", "app", "k8s-app", "name"),
    *(f"{_ARGO}workflow-template", f"{_ARGO}cron-workflow", "tekton.dev/task"),
)
_PART_LABELS = ("app.kubernetes.io/instance", "app.kubernetes.io/component", "component", "role", "tier")
# Every run has these labels, with a value of its own.
_RUN_LABELS = (f"{_ARGO}workflow", f"{_ARGO}completed", "tekton.dev/taskRun", "tekton.dev/pipelineRun")
# The name of a Deployment's pod has room for so many characters of the Deployment's name, besides the hashes.
_MAX_INTACT_NAME = 46

# The names and selectors of the Deployments, StatefulSets and DaemonSets in each namespace.
Controllers = Mapping[str, Sequence[tuple[str, Selector]]]


class Choice(NamedTuple):
    """`is_guess`: nothing shows that the selector's labels outlast the present pods."""

    selector: Selector
    is_guess: bool = False


def choose_selector(workload: FlowEndpoint, controllers: Controllers) -> Choice:
    labels = dict(workload.labels)
    for name, selector in sorted(controllers.get(workload.namespace, ()), key=lambda one: one[0] != workload.name):
        # A selector may have a label such as `version`, which records lack.
        recorded = Selector(tuple(one for one in selector.requirements if not is_volatile(one.key)))
        if recorded.matches(labels) if name == workload.name else _is_unnamed_owner(name, selector, labels):
            return Choice(selector)
    is_named = any(key in labels for key in _NAMING_LABELS)
    requirements = (
        Requirement(key, "Exists", ()) if key in _RUN_LABELS else Requirement(key, "In", (value,))
        for key, value in workload.labels
        if not is_named or key in _NAMING_LABELS + _PART_LABELS
    )
    return Choice(Selector(tuple(requirements)), is_guess=not is_named)


def is_later_rollout(present: FlowEndpoint, recorded: FlowEndpoint) -> bool:
    """Whether a rollout explains how two workloads differ. A name is not enough: a Job may have a Deployment's."""
    if present.name != recorded.name:
        return False
    old, new = dict(recorded.labels), dict(present.labels)
    changed = {key for key in old if old[key] != new.get(key)}
    is_renamed = changed == old.keys() and not changed.isdisjoint(_NAMING_LABELS)
    return old.keys() <= new.keys() and all(old.get(key) == new.get(key) for key in _PART_LABELS) and not is_renamed


def _is_unnamed_owner(name: str, selector: Selector, labels: Mapping[str, str]) -> bool:
    return len(name) > _MAX_INTACT_NAME and selector.matches(labels)
