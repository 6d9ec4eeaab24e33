"""The list of optional features, and `Hook`, through which they take part. The router imports none by name.

A feature is one package. It registers functions with hooks, in files that are imported only when a hook is needed:

    @RESET.register                     # in weave_py/hosts/bgp/cleanup.py
    def reset(bridge: str) -> list[str]: ...

    file                                its hooks are declared in
    component                           weave_py.router.daemon.core
    report, problems, cleanup, launch   weave_py.shared.runtime.hooks and weave_py.shared.runtime.metrics
    monitor                             weave_py.router.monitor.policy and weave_py.router.monitor.routes
    node                                weave_py.kubernetes.node.node
    commands                            weave_py.kubernetes.node.plugin
    policy                              weave_py.policy.extension

Flags, the synopses of commands and the report's fields are in one file each, which is also their reference.
"""

from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from weave_py.shared.config.settings import Settings


class Feature(NamedTuple):
    """A package and its `files` with hooks. Unless it `runs`, the router does not import its `component`."""

    package: str
    files: tuple[str, ...]
    runs: Callable[[Settings], bool] = lambda settings: True


# Components start in this order.
FEATURES = (
    Feature("hosts.bgp", ("component", "report", "problems", "cleanup", "launch")),
    Feature("router.flow_cache", ("component", "report", "problems", "cleanup")),
    Feature("router.replicas", ("component",), runs=lambda settings: settings.names is not None),
    Feature("hosts.invitations", ("component",)),
    Feature("hosts.membership", ("component", "cleanup", "launch"), runs=lambda settings: bool(settings.key_file)),
    Feature("hosts.membership.joined", ("component",), runs=lambda settings: bool(settings.key_file)),
    Feature("hosts.routes", ("component", "problems", "cleanup")),
    Feature("hosts.access", ("component",), runs=lambda settings: bool(settings.key_file)),
    Feature("hosts.access.keyless", ("component",), runs=lambda settings: not settings.key_file),
    Feature("router.monitor", ("component",)),
    Feature("policy", ("problems",)),
    Feature("policy.flows", ("monitor",)),
    Feature("kubernetes.http_policy", ("policy",)),
    Feature("policy.standalone", ("policy",)),
    Feature("kubernetes.node", ("problems",)),
    Feature("kubernetes.clusters", ("node", "report", "problems", "cleanup", "commands", "policy")),
    Feature("hosts.docker", ("component", "problems", "cleanup"), runs=lambda settings: settings.docker is not None),
)


class Hook[Function: Callable[..., object]]:
    """A point at which features are called. Each may register one function, in its module named `file`."""

    def __init__(self, file: str) -> None:
        self._file = file
        self._by_module: dict[str, Function] = {}

    def register(self, function: Function) -> Function:
        """Add a feature's function. Raises ValueError if `load` would skip it, or if it would replace another."""
        module = function.__module__
        if module not in self._list_modules():
            raise ValueError(f"{module} is not listed in FEATURES as a feature's file {self._file!r}")
        if module in self._by_module:
            raise ValueError(f"{module} registers two functions with one hook")
        self._by_module[module] = function
        return function

    def load(self, settings: Settings | None = None) -> list[Function]:
        """Import and return the functions in the order of `FEATURES`; with `settings`, only for features that run."""
        modules = self._list_modules(settings)
        for module in modules:
            import_module(module)
        return [self._by_module[module] for module in modules if module in self._by_module]

    def _list_modules(self, settings: Settings | None = None) -> list[str]:
        return [
            f"weave_py.{feature.package}.{self._file}"
            for feature in FEATURES
            if self._file in feature.files and (settings is None or feature.runs(settings))
        ]
