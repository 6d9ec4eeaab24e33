"""A failover changes nothing, an unreachable cluster loses only its endpoints, and a departed member everything."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.weave_py.kubernetes.clusters.services.clusterset import Cluster, ClusterSet
from tests.weave_py.kubernetes.clusters.services.documents import NAMESPACE, NEW, export_service, put_slice
from tests.weave_py.shared.kube_api.members import until
from weave_py.kubernetes.clusters.member import MemberView

LOCAL, REMOTE, ONLY_REMOTE = "http 10.32.0.6:8080", "http 248.16.0.5:8080", "http 248.16.0.7:8080"


@pytest.fixture(autouse=True)
async def _exports(clusters: ClusterSet, west: Cluster, east: Cluster) -> None:
    """Both export `web`, with a conflict that west wins, and west exports `db`."""
    export_service(west.objects, ["10.32.0.5"], sessionAffinity="ClientIP")
    export_service(east.objects, ["10.32.0.6"], created=NEW)
    export_service(west.objects, ["10.32.0.7"], "db")
    await clusters.settle()
    await clusters.pass_time(60)
    assert east.list_backends() == {LOCAL, REMOTE, ONLY_REMOTE}
    west.take_writes(), east.take_writes()


async def test_failover_of_either_or_both_gateways_writes_nothing(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    for failing in ([west], [east], [west, east]):
        for cluster in failing:
            await cluster.stop_gateway()
        await clusters.pass_time(3.9)
        for cluster in failing:
            await clusters.pass_time(5)
            cluster.start_gateway()
            await clusters.settle()
        await clusters.pass_time(60)
        assert west.take_writes() == east.take_writes() == []


async def test_new_gateway_publishes_nothing_before_its_lists_are_complete(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    await west.stop_gateway()
    west.server.hang(path="endpointslices")
    west.start_gateway()
    await until(lambda: sum(informer.synced for informer in west.controller._informers.values()) == 4)
    clusters.network.clock.run(60)
    east.deadlines.run(60)
    await until(east.is_idle)
    assert west.take_writes() == east.take_writes() == []


@pytest.mark.parametrize("restarts", [False, True])
async def test_unreachable_cluster_loses_its_endpoints_after_nine_seconds_and_nothing_else(
    clusters: ClusterSet, west: Cluster, east: Cluster, restarts: bool
) -> None:
    await west.stop_gateway()
    if restarts:
        await east.stop_gateway()
        east.start_gateway()
    await clusters.pass_time(8.9)
    assert east.take_writes() == []
    east.deadlines.run(0.2)
    assert [key.name for key in east.controller.queue._urgent] == ["web"]
    await clusters.settle()
    assert east.list_backends() == {LOCAL}
    assert east.take_writes() == ["delete endpointslices"] * 2

    # The previous endpoints do not return before the current ones.
    put_slice(west.objects, ["10.32.0.8"], "db")
    west.start_gateway()
    await until(east.is_idle)
    assert east.take_writes() == []
    await clusters.settle()
    assert east.list_backends() == {LOCAL, REMOTE, "http 248.16.0.8:8080"}
    assert east.take_writes() == ["create endpointslices"] * 2


async def test_new_gateway_deletes_what_was_unexported_in_its_absence(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    await east.stop_gateway()
    west.objects.remove("serviceexports", "db", NAMESPACE)
    east.objects.remove("serviceexports", "web", NAMESPACE)
    east.start_gateway()
    await clusters.settle()
    assert east.list_backends() == {REMOTE}
    assert west.list_backends() == {"http 10.32.0.5:8080"}
    assert len(east.list_imported("services")) == len(east.list_imported("serviceimports")) == 1


@pytest.mark.parametrize("restarts", [False, True])
async def test_cluster_that_is_no_member_neither_exports_nor_imports(
    clusters: ClusterSet, west: Cluster, east: Cluster, restarts: bool
) -> None:
    if restarts:
        await east.stop_gateway()
    clusters.departed.add("west")
    east.start_gateway() if restarts else clusters.announce_members()
    await clusters.pass_time(10)
    assert east.list_backends() == {LOCAL}
    assert east.list_reasons()[2] == "Conflict=False NoConflicts"
    assert [item["metadata"]["name"] for item in east.list_imported("serviceimports")] == ["web"]
    assert west.list_imported("serviceimports") == []
    assert west.list_reasons()[1] == "Ready=False Pending"


async def test_unexpected_error_with_one_service_is_logged_and_stops_no_other(
    clusters: ClusterSet, west: Cluster, east: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = Mock()
    with monkeypatch.context() as patch:
        patch.setattr(east.controller, "_log", log)
        patch.setattr(east.controller.catalog, "list_sources", Mock(side_effect=ValueError))
        put_slice(west.objects, [], "db")
        await clusters.settle()
    put_slice(west.objects, [])
    await clusters.settle()
    assert REMOTE not in east.list_backends()
    log.exception.assert_called_once()


async def test_failing_probes_withdraw_only_the_endpoints_that_others_replace(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    catalog = east.controller.catalog
    catalog.set_members(MemberView(east.member, (west.member,), frozenset({west.member.gateway})))
    await clusters.pass_time(9.1)
    assert east.list_backends() == {LOCAL, ONLY_REMOTE}
    put_slice(east.objects, [])
    await clusters.settle()
    assert east.list_backends() == {REMOTE, ONLY_REMOTE}
    put_slice(east.objects, ["10.32.0.6"])
    catalog.set_members(MemberView(east.member, (replace(west.member, is_reachable=False),)))
    await clusters.settle()
    assert east.list_backends() == {LOCAL}
    clusters.announce_members()
    await clusters.settle()
    assert east.list_backends() == {LOCAL, REMOTE, ONLY_REMOTE}


async def test_failing_probes_keep_a_port_that_no_other_cluster_serves(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    export_service(west.objects, [], "mail", ports=[{"name": "http", "port": 80}, {"name": "smtp", "port": 25}])
    put_slice(west.objects, ["10.32.0.9"], "mail", ports={"http": 8080, "smtp": 25})
    export_service(east.objects, ["10.32.0.6"], "mail")
    await clusters.settle()
    east.controller.catalog.set_members(MemberView(east.member, (west.member,), frozenset({west.member.gateway})))
    await clusters.pass_time(9.1)
    assert east.list_backends() == {LOCAL, ONLY_REMOTE, "smtp 248.16.0.9:25"}


async def test_failing_probes_keep_the_named_endpoints_of_a_headless_service(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    for cluster in west, east:
        export_service(cluster.objects, ["10.32.0.9"], "peers", clusterIP="None")
    await clusters.settle()
    east.controller.catalog.set_members(MemberView(east.member, (west.member,), frozenset({west.member.gateway})))
    await clusters.pass_time(9.1)
    assert "http 248.16.0.9:8080" in east.list_backends()
