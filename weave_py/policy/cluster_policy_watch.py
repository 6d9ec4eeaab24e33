"""Feeds ClusterNetworkPolicies to the controller, if the cluster has that resource and we may read it.

If the resource exists, the first commit waits for its list, or a restart would lift its rules for a moment. If it is
missing or forbidden, weave-npc is ready without it. What was read before a 403 stays in force.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from http import HTTPStatus

from weave_py.policy import problems
from weave_py.policy.catch_up import PolicyWatch
from weave_py.policy.controller import Controller
from weave_py.policy.kinds import CLUSTER_POLICY, NETWORK_POLICY
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.informer import Applied, Change, Deleted, Discovered, Synced
from weave_py.shared.runtime.problems import Problem


class ClusterPolicyWatch(PolicyWatch):
    """The watch of ClusterNetworkPolicies. It reports a missing RBAC rule to `on_forbidden` too."""

    def __init__(
        self,
        client: KubeClient,
        controller: Controller,
        log: logging.Logger,
        on_forbidden: Callable[[str], None] = lambda text: None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        super().__init__(CLUSTER_POLICY.resource, CLUSTER_POLICY.trim, optional=True, sleep=sleep, log=log)
        self._client = client
        self._controller = controller
        self._on_forbidden = on_forbidden
        # Clearing this problem also clears the other one of its group.
        self._forbidden = Problem(problems.CLUSTER_POLICIES_FORBIDDEN, log)
        controller.expect_kind(CLUSTER_POLICY)
        controller.catch_up.watches.append(self)

    async def feed_controller(self) -> None:
        """Run until cancelled."""
        # An API server that has just started forbids everything for a moment. After this list, a 403 is meant.
        await self._controller.wait_until_listed(NETWORK_POLICY)
        await self.run(self._client, self._apply_change)

    def _apply_change(self, change: Change) -> None:
        match change:
            case Applied(trimmed):
                self._controller.apply(CLUSTER_POLICY, trimmed)
            case Deleted(trimmed):
                self._controller.delete(CLUSTER_POLICY, trimmed)
            case Synced():
                self._mark_listed()
            case Discovered(version):
                self._record_version(version)

    def on_watch_opened(self, now: float) -> None:
        super().on_watch_opened(now)
        self._forbidden.clear()

    def on_error(self, error: KubeError) -> None:
        super().on_error(error)
        # A single failure is part of normal operation, such as an expired resourceVersion.
        if self.failures > 1:
            self.report_unavailable(error)

    def _mark_listed(self) -> None:
        if CLUSTER_POLICY.name in self._controller.unlisted_kinds():
            self._controller.mark_listed(CLUSTER_POLICY)

    def _record_version(self, version: str) -> None:
        if version != self._controller.cluster_policy_version:
            self._log.info("ClusterNetworkPolicy: %s", f"version {version}" if version else "no longer installed")
        self._controller.cluster_policy_version = version
        if not version:
            self._forbidden.clear()

    def report_unavailable(self, error: KubeError) -> None:
        if error.status != HTTPStatus.FORBIDDEN:
            Problem(problems.CLUSTER_POLICIES_UNREAD, self._log).set(error=error)
            return
        resource = CLUSTER_POLICY.resource
        objects = "changes of ClusterNetworkPolicies" if self.objects else "ClusterNetworkPolicies"
        rule = f"{{apiGroups: [{resource.group}], resources: [{resource.plural}], verbs: [list, watch]}}"
        if not self._controller.cluster_policy_version:
            rule = f"{{nonResourceURLs: [/apis/*], verbs: [get]}} and {rule}"
        values = {"objects": objects, "rule": rule}
        is_new = values != self._forbidden.values
        self._forbidden.set(**values)
        if is_new:
            self._on_forbidden(problems.CLUSTER_POLICIES_FORBIDDEN.line.format(**values))
        self._mark_listed()
