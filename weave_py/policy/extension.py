"""How an optional feature takes part in weave-npc: the class `Extension`, and the hooks of its file `policy`."""

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, NamedTuple

from weave_py.policy.controller import Controller
from weave_py.policy.explain.query import ExplainQuery
from weave_py.policy.model.cluster import Model
from weave_py.policy.node import NodeMonitor
from weave_py.policy.server import Request
from weave_py.policy.settings import NpcSettings
from weave_py.shared.features import Hook
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.events import EventRecorder
from weave_py.shared.runtime.component import Component

TopicHandler = Callable[[Request], Awaitable[object]]


class NpcParts(NamedTuple):
    settings: NpcSettings
    controller: Controller
    node: NodeMonitor
    client: KubeClient
    events: EventRecorder
    log: logging.Logger


class Extension(Component):
    """A component that also adds to the answers on the control socket."""

    def list_topics(self) -> Mapping[str, TopicHandler]:
        """Return the handlers of further values of `ask`."""
        return {}

    def extend_status(self, status: dict[str, Any]) -> None:
        """Add to the answer of `weave npc status`."""

    def list_rule_faults(self) -> Iterable[str]:
        """Return further reasons why the rules may not do what the policies specify."""
        return ()

    def list_policies(self) -> Iterable[dict[str, object]]:
        """Return further entries of `weave npc list policies`."""
        return ()

    def extend_explanation(self, request: Request, query: ExplainQuery, document: dict[str, Any]) -> None:
        """Add to one address family's answer of `weave npc explain`. Raises RequestError."""


ExtensionFactory = Callable[[NpcParts], Extension | None]

# Returns the feature's extension, or None if the feature is off.
CREATE_EXTENSION: Hook[ExtensionFactory] = Hook("policy")
# For a feature that must act while weave-npc is still root. The function that it returns is called later.
PREPARE_EXTENSION: Hook[Callable[[NpcSettings], ExtensionFactory | None]] = Hook("policy")
# A task that keeps a part of the model up to date. It calls the given function after a change that needs a commit.
UPDATE_MODEL: Hook[Callable[[Model, Callable[[], None], KubeClient, logging.Logger], Awaitable[None]]] = Hook("policy")
# Takes the method, path and query of a request to the API server, and returns whether the feature needs it.
ALLOWS_REQUEST: Hook[Callable[[str, str, Mapping[str, str]], bool]] = Hook("policy")
