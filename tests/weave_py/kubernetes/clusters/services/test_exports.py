"""A ServiceExport is judged, reaches the other clusters, and reports conflicts."""

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from tests.weave_py.kubernetes.clusters.services.clusterset import Cluster, ClusterSet
from tests.weave_py.kubernetes.clusters.services.documents import (
    NAMESPACE,
    NEW,
    export_service,
    put_export,
    put_service,
    put_slice,
)
from tests.weave_py.shared.kube_api.resources import MULTICLUSTER
from weave_py.kubernetes.clusters.services import rooms
from weave_py.kubernetes.clusters.services.objects import name_derived_service

EXPORTED = ["Valid=True Valid", "Ready=True Exported", "Conflict=False NoConflicts"]


@pytest.mark.release
async def test_export_reaches_a_chain_of_clusters_and_ends_with_its_deletion(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    north = await clusters.add_cluster("north")
    export_service(west.objects, ["10.32.0.5", "10.47.255.6", "!10.32.0.7"], type="NodePort")
    put_service(west.objects, "private")
    await clusters.settle()
    assert west.list_reasons() == EXPORTED
    assert west.list_backends() == {"http 10.32.0.5:8080", "http 10.47.255.6:8080"}
    assert east.list_backends() == north.list_backends() == {"http 248.16.0.5:8080", "http 248.31.255.6:8080"}
    assert east.controller.catalog.count_exports() == {"west": (1, 2), "east": (0, 0), "north": (0, 0)}
    assert east.take_writes() == [
        *("create services", "create serviceimports", "create endpointslices", "patch serviceimports/status")
    ]

    west.objects.remove("serviceexports", "web", NAMESPACE)
    await clusters.settle()
    for plural in ("serviceimports", "services", "endpointslices"):
        assert west.list_imported(plural) == north.list_imported(plural) == []
    assert len(west.objects.all("services")) == 2


@pytest.mark.release
async def test_change_of_readiness_costs_one_slice_whatever_else_is_exported(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    for number in range(10):
        export_service(west.objects, [f"10.33.{number}.{host}" for host in range(20)], f"other{number}")
        put_slice(west.objects, [f"10.34.{number}.{host}" for host in range(20)], suffix=str(number))
    export_service(west.objects, ["10.32.0.5", "10.32.0.6"])
    await clusters.settle()
    west.take_writes(), east.take_writes()
    publish = west.controller._replica.publish = Mock(wraps=west.controller._replica.publish)  # type: ignore[method-assign]
    put_slice(west.objects, ["10.32.0.5", "!10.32.0.6"])
    await clusters.settle()
    assert {b for b in east.list_backends() if "248.16." in b} == {"http 248.16.0.5:8080"}
    assert west.take_writes() == east.take_writes() == ["patch endpointslices"]
    assert [len(change.slices) for call in publish.call_args_list for change in call.args[0].values()] == [1]


async def test_export_follows_its_service_from_missing_to_external_name(clusters: ClusterSet, west: Cluster) -> None:
    put_export(west.objects)
    await clusters.settle()
    assert west.list_reasons()[:2] == ["Valid=False NoService", "Ready=False Failed"]
    put_service(west.objects)
    await clusters.settle()
    assert west.list_reasons() == EXPORTED

    derived = name_derived_service("web")
    put_export(west.objects, derived)
    await clusters.settle()
    assert west.list_reasons(derived)[0] == "Valid=False InvalidServiceType"

    put_service(west.objects, type="ExternalName", externalName="example.org")
    await clusters.settle()
    assert west.list_reasons()[0] == "Valid=False InvalidServiceType"
    assert west.list_imported("serviceimports") == []


async def test_endpoints_outside_the_pod_range_are_reported_and_stay_local(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    export_service(west.objects, ["10.32.0.5", "192.168.99.11"])
    await clusters.settle()
    assert east.list_backends() == {"http 248.16.0.5:8080"}
    assert "http 192.168.99.11:8080" in west.list_backends()
    ready = west.get_conditions()["Ready"]
    assert (ready["status"], ready["message"].rpartition(": ")[2]) == ("True", "left out 192.168.99.11")

    put_slice(west.objects, ["192.168.99.11"])
    await clusters.settle()
    assert west.list_reasons()[1] == "Ready=False Failed"
    assert east.list_backends() == set()


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"exportedLabels": {"a b": "c"}}, "invalid label key 'a b'"),
        ({"exportedLabels": ["a"]}, "spec.exportedLabels is not a map"),
        ({"exportedAnnotations": {"a": 1}}, "invalid annotation value 1"),
    ],
)
async def test_export_that_other_gateways_would_refuse_fails_alone(
    clusters: ClusterSet, west: Cluster, east: Cluster, spec: dict[str, Any], message: str
) -> None:
    export_service(west.objects, ["10.32.0.5"])
    export_service(west.objects, ["10.32.0.6"], "db")
    await clusters.settle()
    put_export(west.objects, **spec)
    await clusters.settle()
    assert west.get_conditions()["Ready"]["message"] == f"Not exported: {message}"
    assert east.list_backends() == {"http 248.16.0.6:8080"}


@pytest.mark.release
async def test_export_beyond_the_size_limit_fails_until_there_is_room(
    clusters: ClusterSet, west: Cluster, east: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rooms, "MAX_STATE_BYTES", 300)
    export_service(west.objects, ["10.32.0.6"], "db")
    await clusters.settle()
    export_service(west.objects, ["10.32.0.5"])
    await clusters.settle()
    assert "share of the cluster's 4 MiB" in west.get_conditions()["Ready"]["message"]
    assert east.list_backends() == {"http 248.16.0.6:8080"}
    west.objects.remove("serviceexports", "db", NAMESPACE)
    await clusters.settle()
    assert east.list_backends() == {"http 248.16.0.5:8080"}


@pytest.mark.release
async def test_namespace_that_fills_the_table_displaces_no_other_even_after_a_failover(
    clusters: ClusterSet, west: Cluster, east: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rooms, "MAX_STATE_BYTES", 4000)
    west.objects.put("namespaces", {"metadata": {"name": "a"}})
    export_service(west.objects, ["10.32.0.5"], created=NEW)
    await clusters.settle()
    for number in range(30):
        export_service(west.objects, ["10.32.1.1"], f"s{number}", namespace="a")
    await clusters.settle()
    await west.stop_gateway()
    west.start_gateway()
    await clusters.settle()
    export_service(west.objects, ["10.32.0.6"], "db", created=NEW)
    await clusters.settle()
    assert east.list_backends() == {"http 248.16.0.5:8080", "http 248.16.0.6:8080"}


@pytest.mark.release
async def test_namespace_that_grows_while_no_gateway_is_active_costs_no_export(
    clusters: ClusterSet, west: Cluster, east: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rooms, "MAX_STATE_BYTES", 4000)
    west.objects.put("namespaces", {"metadata": {"name": "a"}})
    export_service(west.objects, ["10.32.0.5"], created=NEW)
    for number in range(15):
        export_service(west.objects, ["10.32.1.1"], f"s{number}", namespace="a")
    await clusters.settle()
    await west.stop_gateway()
    for number in range(15):
        spec = {"exportedAnnotations": {"k": "x" * (400 if number < 7 else 10 * (15 - number))}}
        west.objects.put("serviceexports", west.objects.get("serviceexports", f"s{number}", "a") | {"spec": spec})
    west.start_gateway()
    await clusters.settle()
    assert east.list_backends() == {"http 248.16.0.5:8080"}
    assert east.controller.catalog.count_exports()["west"] == (16, 16)


@pytest.mark.release
async def test_export_that_outgrows_its_share_has_as_many_endpoints_as_fit(
    clusters: ClusterSet, west: Cluster, east: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rooms, "MAX_STATE_BYTES", 400)
    export_service(west.objects, ["10.32.0.5", "10.32.0.6"])
    await clusters.settle()
    put_slice(west.objects, [f"10.32.0.{host}" for host in range(6, 60)])
    await clusters.settle()
    assert east.list_backends() == {f"http 248.16.0.{host}:8080" for host in range(6, 14)}
    assert "a part of its endpoints" in west.get_conditions()["Ready"]["message"]
    await west.stop_gateway()
    west.start_gateway()
    await clusters.settle()
    assert east.list_backends() == {f"http 248.16.0.{host}:8080" for host in range(6, 14)}
    assert "a part of its endpoints" in west.get_conditions()["Ready"]["message"]


@pytest.mark.release
async def test_large_namespace_loses_no_endpoint_to_another_in_a_rollout_or_a_failover(
    clusters: ClusterSet, west: Cluster, east: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rooms, "MAX_STATE_BYTES", 4000)
    west.objects.put("namespaces", {"metadata": {"name": "a"}})
    old, new = ([f"10.32.{net}.{host}" for host in range(100, 220)] for net in (2, 3))
    export_service(west.objects, old)
    await clusters.settle()
    for number in range(20):
        export_service(west.objects, ["10.32.1.1"], f"s{number}", namespace="a")
    for addresses in old, old[:10], new, new + old:
        put_slice(west.objects, addresses)
        await clusters.settle()
        assert len(east.list_backends()) == min(len(addresses), len(old))
    await west.stop_gateway()
    west.start_gateway()
    await clusters.settle()
    assert len(east.list_backends()) == len(old)


@pytest.mark.release
async def test_service_keeps_its_room_through_a_failover_during_its_rollout(
    clusters: ClusterSet, west: Cluster, east: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rooms, "MAX_STATE_BYTES", 4000)
    west.objects.put("namespaces", {"metadata": {"name": "a"}})
    addresses = [f"10.32.2.{host}" for host in range(100, 220)]
    export_service(west.objects, addresses)
    await clusters.settle()
    for number in range(20):
        export_service(west.objects, ["10.32.1.1"], f"s{number}", namespace="a")
    put_slice(west.objects, addresses[:60])
    await clusters.settle()
    await west.stop_gateway()
    west.start_gateway()
    await clusters.settle()
    put_slice(west.objects, addresses)
    await clusters.settle()
    assert len(east.list_backends()) == len(addresses)


@pytest.mark.release
async def test_conflict_is_reported_in_both_clusters_and_the_oldest_export_wins(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    export_service(west.objects, ["10.32.0.5"], created=NEW, clusterIP="None")
    await clusters.settle()
    assert east.get_import()["spec"]["type"] == "Headless"
    assert east.list_imported("services") == []

    export_service(east.objects, ["10.32.0.5"], sessionAffinity="ClientIP")
    await clusters.settle()
    for cluster in (west, east):
        assert cluster.list_reasons()[2] == "Conflict=True TypeConflict,SessionAffinityConflict"
        assert "in cluster east, takes precedence over west" in cluster.get_conditions()["Conflict"]["message"]
        (derived,) = cluster.list_imported("services")
        assert derived["spec"]["sessionAffinityConfig"] == {"clientIP": {"timeoutSeconds": 10800}}
        assert cluster.get_import()["spec"]["type"] == "ClusterSetIP"
        assert cluster.get_import()["status"]["clusters"] == [{"cluster": "east"}, {"cluster": "west"}]

    east.objects.remove("serviceexports", "web", NAMESPACE)
    await clusters.settle()
    assert west.list_reasons() == EXPORTED
    assert "ips" not in west.get_import()["spec"]
    assert west.list_imported("services") == []


async def test_headless_import_gives_coredns_no_malformed_and_no_second_ptr_record(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    export_service(west.objects, ["10.32.0.5"], clusterIP="None")
    await clusters.settle()
    (local,), (remote,) = (cluster.list_imported("endpointslices") for cluster in (west, east))
    assert all(part["metadata"]["labels"]["kubernetes.io/service-name"] for part in (local, remote))
    assert local["endpoints"][0]["conditions"] == {"ready": False, "serving": True}
    assert remote["endpoints"][0]["conditions"] == {"ready": True}


async def test_foreign_conditions_and_unchanged_transition_times_stay(clusters: ClusterSet, west: Cluster) -> None:
    foreign = {"type": "Audited", "status": "True", "reason": "Done"}
    valid = {"type": "Valid", "status": "True", "reason": "Other", "lastTransitionTime": NEW}
    put_service(west.objects)
    meta = {"namespace": NAMESPACE, "name": "web", "generation": 7}
    west.objects.put("serviceexports", {"metadata": meta, "status": {"conditions": [foreign, valid]}})
    await clusters.settle()
    assert west.list_reasons() == ["Audited=True Done", *EXPORTED]
    assert west.get_conditions()["Valid"].items() >= {"lastTransitionTime": NEW, "observedGeneration": 7}.items()


async def test_version_of_the_custom_resources_is_discovered(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    await west.stop_gateway()
    for resource in MULTICLUSTER:
        west.objects.install(replace(resource, version="v1alpha1"))
    export_service(west.objects, ["10.32.0.5"])
    west.start_gateway()
    await clusters.settle()
    assert west.list_reasons() == EXPORTED
    (created,) = [r.body for r in west.server.requests if (r.verb, r.resource) == ("create", "serviceimports")]
    assert (created["apiVersion"], created["kind"]) == ("multicluster.x-k8s.io/v1alpha1", "ServiceImport")
    assert east.list_backends() == {"http 248.16.0.5:8080"}
