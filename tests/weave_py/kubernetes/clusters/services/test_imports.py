"""An import has the objects of the specification, and they are repaired. Other objects are never touched."""

from typing import Any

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
from weave_py.kubernetes.clusters.services.objects import name_derived_service

DERIVED = name_derived_service("web")


async def test_import_has_the_specified_spec_status_and_labels(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    export_service(west.objects, ["10.32.0.5"], trafficDistribution="PreferClose", internalTrafficPolicy="Local")
    await clusters.settle()
    (service,), (part,) = east.list_imported("services"), east.list_imported("endpointslices")
    assert east.get_import()["spec"] == {
        "type": "ClusterSetIP",
        "ips": service["spec"]["clusterIPs"],
        "ipFamilies": ["IPv4"],
        "ports": [{"name": "http", "protocol": "TCP", "port": 80}],
        "sessionAffinity": "None",
        "internalTrafficPolicy": "Local",
        "trafficDistribution": "PreferClose",
    }
    assert east.list_reasons(plural="serviceimports") == ["Ready=True Ready"]
    assert "selector" not in service["spec"]
    assert part["metadata"]["labels"] == {
        "weave.works/imported": "true",
        "endpointslice.kubernetes.io/managed-by": "imports.weave.works",
        "multicluster.kubernetes.io/service-name": "web",
        "multicluster.kubernetes.io/source-cluster": "west",
        "kubernetes.io/service-name": service["metadata"]["name"],
    }
    assert [owner["uid"] for owner in part["metadata"]["ownerReferences"]] == [east.get_import()["metadata"]["uid"]]
    # Both clusters may have a node of this name.
    assert "nodeName" not in part["endpoints"][0]
    assert west.list_imported("endpointslices")[0]["endpoints"][0]["nodeName"] == "node1"


async def test_each_cluster_serves_the_united_ports_that_it_has_at_its_own_target_ports(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    put_service(west.objects, ports=[{"port": 80}])
    put_slice(west.objects, ["10.32.0.5"], ports={"": 8080})
    put_export(west.objects)
    put_service(east.objects, ports=[{"name": "web", "port": 80}, {"name": "admin", "port": 81}])
    put_slice(east.objects, ["10.32.0.6"], ports={"web": 3000, "admin": 3001})
    put_slice(east.objects, ["10.32.0.7"], ports={"web": 4000}, suffix="b")
    put_export(east.objects, created=NEW)
    await clusters.settle()
    assert [(port.get("name"), port["port"]) for port in west.get_import()["spec"]["ports"]] == [
        (None, 80),
        ("admin", 81),
    ]
    assert [port["name"] for port in west.list_imported("services")[0]["spec"]["ports"]] == ["unnamed-0", "admin"]
    assert west.list_backends() == {
        *("unnamed-0 10.32.0.5:8080", "unnamed-0 248.32.0.6:3000", "unnamed-0 248.32.0.7:4000", "admin 248.32.0.6:3001")
    }
    assert west.list_reasons()[2] == east.list_reasons()[2] == "Conflict=True PortConflict"


@pytest.mark.parametrize("distribution", ["PreferClose", "PreferSameZone", "PreferSameNode"])
async def test_local_cluster_is_preferred_for_each_port_while_it_has_a_ready_endpoint(
    clusters: ClusterSet, west: Cluster, east: Cluster, distribution: str
) -> None:
    export_service(west.objects, ["10.32.0.5"], trafficDistribution=distribution)
    put_service(east.objects, ports=[{"name": "http", "port": 80}, {"name": "admin", "port": 81}])
    put_slice(east.objects, ["10.32.0.6"], ports={"http": 8080, "admin": 81})
    put_export(east.objects, created=NEW)
    for local, used in (("10.32.0.5", "10.32.0.5"), ("!10.32.0.5", "248.32.0.6"), ("10.32.0.7", "10.32.0.7")):
        put_slice(west.objects, [local])
        await clusters.settle()
        assert west.list_backends() == {f"http {used}:8080", "admin 248.32.0.6:81"}


async def test_import_waits_for_its_namespace(clusters: ClusterSet, west: Cluster, east: Cluster) -> None:
    export_service(west.objects, ["10.32.0.5"], namespace="later")
    await clusters.settle()
    assert east.take_writes() == []
    for _ in range(2):
        east.objects.put("namespaces", {"metadata": {"name": "later"}})
        await clusters.settle()
        assert east.list_backends() == {"http 248.16.0.5:8080"}
        east.take_writes()
        east.objects.put("namespaces", {"metadata": {"name": "later", "deletionTimestamp": NEW}})
        await clusters.settle()
        east.objects.delete(east.objects.resource("namespaces"), "", "later")
        await clusters.settle()
        assert east.take_writes() == []


async def test_longest_names_that_differ_only_at_their_end_get_valid_objects(
    clusters: ClusterSet, west: Cluster
) -> None:
    await clusters.add_cluster("c" * 63)
    for last in "12":
        export_service(clusters.clusters[1].objects, [f"10.32.0.{last}"], "a" * 62 + last)
    await clusters.settle()
    assert [len(service["metadata"]["name"]) for service in west.list_imported("services")] == [63, 63]
    for part in west.list_imported("endpointslices"):
        assert len(part["metadata"]["name"]) <= 253
        assert max(map(len, part["metadata"]["labels"].values())) == 63


async def test_deleted_or_edited_objects_are_restored_with_the_same_address(
    clusters: ClusterSet, west: Cluster, east: Cluster
) -> None:
    def describe_import() -> list[Any]:
        fields = ("spec", "endpoints", "ports")
        plurals = ("serviceimports", "services", "endpointslices")
        return [[item.get(field) for field in fields] for plural in plurals for item in east.list_imported(plural)]

    export_service(west.objects, ["10.32.0.5"])
    await clusters.settle()
    expected = describe_import()
    edits: list[tuple[str, Any]] = [
        *((plural, None) for plural in ("serviceimports", "services", "endpointslices")),
        ("serviceimports", {"spec": {"ips": "none", "ports": 5}}),
        ("serviceimports", {"metadata": {"annotations": {"weave.works/exports": "{"}}}),
        ("services", {"spec": {"type": "NodePort", "externalIPs": ["192.0.2.1"]}}),
        ("services", {"spec": {"ports": [{"port": 1}]}}),
        ("endpointslices", {"endpoints": [{"addresses": ["192.0.2.1"]}]}),
        ("endpointslices", {"metadata": {"labels": {"multicluster.kubernetes.io/service-name": "other"}}}),
    ]
    for plural, patch in edits:
        name = east.list_imported(plural)[0]["metadata"]["name"]
        if patch is None:
            east.objects.remove(plural, name, NAMESPACE)
        else:
            east.objects.patch(east.objects.resource(plural), NAMESPACE, name, patch, "application/merge-patch+json")
        await clusters.settle(lambda: describe_import() == expected)
        assert east.take_writes()


async def test_service_that_got_a_selector_is_replaced_so_that_its_own_slices_end(
    clusters: ClusterSet, west: Cluster
) -> None:
    export_service(west.objects, ["10.32.0.5"])
    await clusters.settle()
    (original,) = west.list_imported("services")
    west.objects.put("services", original | {"spec": original["spec"] | {"selector": {"app": "other"}}})
    await clusters.settle()
    (replaced,) = west.list_imported("services")
    assert replaced["spec"] == original["spec"]
    assert replaced["metadata"]["uid"] != original["metadata"]["uid"]


async def test_deleted_service_gets_a_new_address_if_its_previous_one_is_taken(
    clusters: ClusterSet, west: Cluster
) -> None:
    export_service(west.objects, ["10.32.0.5"])
    await clusters.settle()
    previous = west.get_import()["spec"]["ips"]
    west.objects.cluster_ips.taken.update(previous)
    west.objects.remove("services", DERIVED, NAMESPACE)
    await clusters.settle(lambda: west.list_imported("services"))
    assert west.get_import()["spec"]["ips"] == west.list_imported("services")[0]["spec"]["clusterIPs"] != previous


async def test_errors_of_the_api_server_delay_an_import_but_keep_its_address(
    clusters: ClusterSet, west: Cluster
) -> None:
    export_service(west.objects, ["10.32.0.5"])
    await clusters.settle()
    previous = west.get_import()["spec"]["ips"]
    west.server.fail(503, method="POST", times=4)
    west.objects.remove("services", DERIVED, NAMESPACE)
    await clusters.settle(lambda: west.list_imported("services"))
    assert west.get_import()["spec"]["ips"] == previous
    assert west.controller.writer.count_failing() == 0


async def test_foreign_objects_with_our_names_are_reported_and_left_alone(
    clusters: ClusterSet, west: Cluster, east: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    copied = {"weave.works/imported": "true", "multicluster.kubernetes.io/service-name": "gone"}
    east.objects.put("services", {"metadata": {"namespace": NAMESPACE, "name": "copy", "labels": copied}})
    east.objects.put("serviceimports", {"metadata": {"namespace": NAMESPACE, "name": "db"}})
    put_service(east.objects, DERIVED)
    put_slice(east.objects, ["192.0.2.1"], DERIVED)
    foreign = {plural: east.objects.all(plural) for plural in ("services", "serviceimports", "endpointslices")}
    export_service(west.objects, ["10.32.0.5"])
    export_service(west.objects, ["10.32.0.6"], "db")
    await clusters.settle(lambda: east.controller.writer.count_failing() == 2 and east.list_imported("serviceimports"))
    assert east.get_conditions(plural="serviceimports")["Ready"]["message"].endswith("already exists")
    assert "Failed to create serviceimports shop/db" in caplog.text

    for name in ("web", "db"):
        west.objects.remove("serviceexports", name, NAMESPACE)
    await clusters.settle()
    assert {plural: east.objects.all(plural) for plural in foreign} == foreign


async def test_exported_labels_come_and_go_and_others_stay(clusters: ClusterSet, west: Cluster) -> None:
    put_service(west.objects)
    put_export(west.objects, exportedLabels={"tier": "a", "weave.works/imported": "no"}, exportedAnnotations={"x": "é"})
    await clusters.settle()
    document = west.get_import()
    assert document["metadata"]["labels"] == {"tier": "a", "weave.works/imported": "true"}
    assert document["metadata"]["annotations"]["x"] == "é"
    document["metadata"]["labels"]["added"] = "here"
    west.objects.put("serviceimports", document)
    put_export(west.objects)
    await clusters.settle()
    assert west.get_import()["metadata"]["labels"] == {"added": "here", "weave.works/imported": "true"}
    assert "x" not in west.get_import()["metadata"]["annotations"]


async def test_each_cluster_imports_the_ip_families_that_it_has(clusters: ClusterSet, west: Cluster) -> None:
    dual, other = await clusters.add_cluster("dual", 2), await clusters.add_cluster("other", 2)
    other.objects.cluster_ips.families = dual.objects.cluster_ips.families = ["IPv4", "IPv6"]
    export_service(dual.objects, ["10.32.0.5"])
    await clusters.settle()
    (first,) = other.get_import()["spec"]["ips"]

    put_service(dual.objects, ipFamilies=["IPv6", "IPv4"])
    put_slice(dual.objects, ["fd32::5"], suffix="b")
    await clusters.settle()
    spec = other.get_import()["spec"]
    assert (spec["ipFamilies"], spec["ips"][0]) == (["IPv4", "IPv6"], first)
    assert other.list_backends() == {"http 248.32.0.5:8080", "http fd02::5:8080"}
    assert west.list_backends() == {"http 248.32.0.5:8080"}

    put_service(dual.objects, ipFamilies=["IPv6"])
    await clusters.settle()
    assert other.get_import()["spec"]["ips"] == spec["ips"][1:]
    assert west.list_reasons(plural="serviceimports") == ["Ready=False IPFamilyNotSupported"]
    assert west.list_imported("services") == west.list_imported("endpointslices") == []
