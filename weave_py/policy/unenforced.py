"""Reports policies that are not enforced: foreign kinds, and our own features on nodes without our weave-npc."""

import asyncio
import logging
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from http import HTTPStatus

from weave_py.policy import problems
from weave_py.policy.controller import Controller
from weave_py.policy.kinds import FOREIGN_POLICIES, NETWORK_POLICY
from weave_py.policy.model.objects import Document, Pod
from weave_py.policy.timing import TIMING
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.informer import Change, Discovered, Informer, Synced
from weave_py.shared.kube_api.resource import Resource
from weave_py.shared.runtime.component import Component, Tasks
from weave_py.shared.runtime.finding import abbreviate_names
from weave_py.shared.runtime.metrics import MetricFamily, gauge
from weave_py.shared.runtime.problems import Problem


class _ForeignKind(Informer):
    """The watch of a foreign kind of policy, which keeps the namespace and the name of each object."""

    def __init__(self, resource: Resource, log: logging.Logger) -> None:
        super().__init__(resource, _identify_object, optional=True, sleep=self._pause, log=log)
        self.resource_name = f"{resource.plural}.{resource.group}"
        # The objects have been listed, and still may be.
        self.is_known = self._is_absent = False

    def record_change(self, change: Change) -> None:
        if isinstance(change, Discovered):
            self.is_known = self._is_absent = not change.version
        self.is_known |= isinstance(change, Synced)

    def report_unavailable(self, error: KubeError) -> None:
        """Note a refusal. An unreachable API server has its own problem."""
        if error.status == HTTPStatus.FORBIDDEN:
            self.is_known = self._is_absent = False

    async def _pause(self, seconds: float) -> None:
        await asyncio.sleep(TIMING.foreign_discovery_interval if self._is_absent else seconds)


def _identify_object(document: Document) -> tuple[str, str]:
    return document["metadata"].get("namespace") or "", document["metadata"]["name"]


class UnenforcedPolicies(Component):
    def __init__(self, client: KubeClient, controller: Controller, log: logging.Logger) -> None:
        self._client = client
        self._controller = controller
        self._log = log
        self._kinds = {name: _ForeignKind(resource, log) for name, resource in FOREIGN_POLICIES.items()}

    def list_tasks(self) -> Tasks:
        watches = {kind.resource_name: partial(self._watch_kind, kind) for kind in self._kinds.values()}
        return {"unenforced": self._report_problems, **watches}

    def metrics(self) -> Iterator[MetricFamily]:
        counts = {kind.resource_name: len(kind.objects) for kind in self._kinds.values() if kind.is_known}
        yield gauge("weavenpc_unenforced_policies", "Policies of kinds that nobody enforces.", counts, "resource")

    def describe_foreign(self, namespaces: Collection[str] | None = None) -> Iterator[str]:
        """Yield lines about the foreign policies that may apply in these namespaces, or in any."""
        if objects := self._name_objects(namespaces):
            yield problems.FOREIGN_POLICIES_EXIST.line.format(objects=objects)
        if resources := self._name_unread_resources():
            yield problems.FOREIGN_POLICIES_UNREAD.line.format(resources=resources)

    def list_unconfirmed_nodes(self, pods: Iterable[Pod]) -> list[str]:
        """Return the nodes of those pods whose policies need a feature that their node is not known to have."""
        model = self._controller.model
        if not model.cluster_policies and not any(one.audit or one.name_patterns for one in model.policies.values()):
            return []
        # Weave Net's weave-npc does not publish its pods' addresses.
        unconfirmed, found = set(model.list_unpublished_nodes()) - {self._controller.node}, []
        for pod in pods if unconfirmed else ():
            if pod.node in unconfirmed and (
                model.cluster_policies_selecting(pod)
                or any(one.audit or one.name_patterns for one in model.policies_selecting(pod, audit=True))
            ):
                unconfirmed.remove(pod.node)
                found.append(pod.node)
        return sorted(found)

    def _name_objects(self, namespaces: Collection[str] | None = None) -> str:
        return abbreviate_names(
            [
                f"{label} {namespace}/{name}" if namespace else f"{label} {name}"
                for label, kind in self._kinds.items()
                for namespace, name in sorted(kind.objects.values())
                if namespaces is None or not namespace or namespace in namespaces
            ]
        )

    def _name_unread_resources(self) -> str:
        return ", ".join(kind.resource_name for kind in self._kinds.values() if not kind.is_known)

    async def _watch_kind(self, kind: _ForeignKind) -> None:
        # An API server that has just started forbids everything for a moment.
        await self._controller.wait_until_listed(NETWORK_POLICY)
        await kind.run(self._client, kind.record_change)

    async def _report_problems(self) -> None:
        foreign = Problem(problems.FOREIGN_POLICIES_EXIST, self._log)
        # A list, and a node's publication, may be under way.
        unread = Problem(problems.FOREIGN_POLICIES_UNREAD, self._log, threshold=2)
        unconfirmed = Problem(problems.UNCONFIRMED_NODES, self._log, threshold=2)
        await self._controller.wait_until_listed(NETWORK_POLICY)
        while True:
            await asyncio.sleep(TIMING.api_check_interval)
            pods = self._controller.model.pods.values()
            nodes = self.list_unconfirmed_nodes(pods) if self._controller.synced else []
            kinds = ",".join(kind.resource_name for kind in self._kinds.values() if kind.objects)
            for problem, field, text in (
                (foreign, "objects", self._name_objects()),
                (unread, "resources", self._name_unread_resources()),
                (unconfirmed, "nodes", abbreviate_names(nodes)),
            ):
                problem.set(**{field: text, "kinds": kinds}) if text else problem.clear()
