"""ClusterNetworkPolicy as a custom resource that comes, goes, changes its version, or is forbidden."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from dataclasses import replace

from tests.weave_py.policy.cluster_policies import cluster_policy
from tests.weave_py.policy.test_controller import MemoryTable, make_controller, table
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.members import until
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES, Resource
from weave_py.policy.cluster_policy_watch import ClusterPolicyWatch
from weave_py.policy.controller import Controller
from weave_py.policy.kinds import KINDS
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig

__all__ = ["table"]
PLURAL = CLUSTER_POLICIES.plural


@contextlib.asynccontextmanager
async def watching(server: ApiServer, table: MemoryTable, events: list[str] | None = None) -> AsyncIterator[Controller]:
    """A controller that has listed all other kinds, with a watch whose pauses are short."""
    controller = make_controller(table)
    async with KubeClient(ApiConfig(server.url)) as client:
        report = [].append if events is None else events.append
        watch = ClusterPolicyWatch(client, controller, logging.getLogger("test"), report, lambda _: asyncio.sleep(0.01))
        for kind in KINDS:
            controller.mark_listed(kind)
        running = asyncio.create_task(watch.feed_controller())
        try:
            yield controller
        finally:
            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running


async def test_resource_is_followed_from_its_installation_to_its_removal(table: MemoryTable) -> None:
    async with ApiServer() as server, watching(server, table) as controller:
        model = controller.model
        await until(lambda: not controller.unlisted_kinds())
        assert (controller.cluster_policy_version, controller.warnings) == ("", {})

        # The group's preferred version has only the resource that this one superseded.
        server.objects.install(Resource(CLUSTER_POLICIES.group, "v1alpha1", "adminnetworkpolicies", "Admin", False))
        server.objects.install(CLUSTER_POLICIES)
        server.objects.put(PLURAL, cluster_policy("first"))
        await until(lambda: "first" in model.cluster_policies and server.watching == 1)
        assert controller.cluster_policy_version == "v1alpha2"

        version, beta = model.policy_version, replace(CLUSTER_POLICIES, version="v1beta1")
        server.objects.install(beta)
        server.end_watches()
        server.objects.put(PLURAL, cluster_policy("second"))
        await until(lambda: "second" in model.cluster_policies and server.watching == 1)
        assert controller.cluster_policy_version == "v1beta1"
        assert model.policy_version == version + 1, "the first policy was in force all the time"

        server.objects.uninstall(beta)
        server.end_watches()
        await until(lambda: not model.cluster_policies)
        assert (controller.cluster_policy_version, controller.warnings) == ("", {})


async def test_first_commit_waits_for_the_list_of_an_existing_resource(table: MemoryTable) -> None:
    async with ApiServer() as server:
        server.objects.install(CLUSTER_POLICIES)
        server.objects.put(PLURAL, cluster_policy("first"))
        server.fail(503, path=f"/{CLUSTER_POLICIES.group}$", times=2)
        server.hang(path=PLURAL)
        async with watching(server, table) as controller:
            await until(lambda: server.hanging == 1)
            assert controller.unlisted_kinds() == ["ClusterNetworkPolicy"]
            server.release()
            await until(lambda: not controller.unlisted_kinds() and not controller.warnings)
            assert "first" in controller.model.cluster_policies


async def test_forbidden_resource_is_reported_once_with_its_rbac_rule(table: MemoryTable) -> None:
    events: list[str] = []
    async with ApiServer() as server:
        server.objects.install(CLUSTER_POLICIES)
        server.objects.put(PLURAL, cluster_policy("first"))
        # A request without a token has no rights as soon as any user is defined.
        server.allow("token")
        async with watching(server, table, events) as controller:
            await until(lambda: len(server.refused) >= 3)
            assert (controller.unlisted_kinds(), controller.degraded) == ([], {})
            rule = "{apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list, watch]}"
            assert events == [controller.warnings["cluster-policies"]] and f"add {rule} to the ClusterRole" in events[0]

            server.disallow("token")
            await until(lambda: "first" in controller.model.cluster_policies and not controller.warnings)

            server.allow("token")
            server.end_watches()
            await until(lambda: "cluster-policies" in controller.warnings)
            assert "first" in controller.model.cluster_policies
