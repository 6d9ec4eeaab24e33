"""The list of optional features. Each is one package, which the router never imports by name.

A feature takes part through *hooks*: names in files that are imported when they are needed. Each hook is optional.

    file       hook                                 purpose
    component  create_components(core)              yields its components, made from `weave_py.daemon.core.Core`
               prepare_components(settings)         runs before the bridge exists, and returns such a function
    node       create_components(core, member)      the same on a Kubernetes node, whose `ClusterMember` it gets
    report     format_overview(report)              returns its part of `weave status`
               STATUS_PAGES                         its pages below /status
               list_families(report)                yields the metrics that it derives from the report
    problems   CHECKS                               its checks of `weave doctor`
               list_notes(host)                     returns what else the doctor should say, by the key in its JSON
    cleanup    prepare_reset(report)                runs in `weave reset` while the router still answers
               reset(bridge)                        removes what it has left on the host, and returns the names
               hand_back(bridge)                    the same before Weave Net takes over the containers
    launch     check_flags(flags)                   raises HostError before `weave launch` stops a running router
    commands   run_cluster_step(step)               a step of `kubectl weave cluster`
    policy     update_model(model, client, log)     a task of weave-npc
               create_extension(parts)              returns its `weave_py.npc.extension.Extension`, or None if it is off
               prepare_extension(settings)          runs while it is still root, and returns such a function or None
               allows_request(method, path, query)  whether one of these may send a request to the API server

Flags, the synopses of commands and the report's fields are in one file each, which is also their reference.
"""

from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from weave_py.config.settings import Settings


class Feature(NamedTuple):
    """A package and its `files` with hooks. Unless it `runs`, the router does not import its `component`."""

    package: str
    files: tuple[str, ...]
    runs: "Callable[[Settings], bool]" = lambda settings: True


# Components start in this order.
FEATURES = (
    Feature("bgp", ("component", "report", "problems", "cleanup", "launch")),
    Feature("flow_cache", ("component", "report", "problems", "cleanup")),
    Feature("monitor", ("component",)),
    Feature("npc", ("problems",)),
    Feature("http_policy", ("policy",)),
    Feature("npc.standalone", ("policy",)),
    Feature("kubernetes", ("problems",)),
    Feature("clusters", ("node", "report", "problems", "cleanup", "commands", "policy")),
    Feature("docker", ("component", "problems", "cleanup"), runs=lambda settings: settings.docker is not None),
)


def load_hooks(file: str, name: str, settings: "Settings | None" = None) -> list[Any]:
    """Return one hook of all features that have it; with `settings`, only of those that run."""
    modules = (
        import_module(f"weave_py.{feature.package}.{file}")
        for feature in FEATURES
        if file in feature.files and (settings is None or feature.runs(settings))
    )
    return [getattr(module, name) for module in modules if hasattr(module, name)]
