"""Nodes of a cluster with an API server that grants only the rights in the manifest."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.net import load_factor, run
from lab.router import RANGE, peer_name, wait_until
from tests.clusters import cluster, mesh_links
from tests.kube_nodes import Kube, await_ready, kubernetes, node, read_rbac_rules
from tests.rings import await_one_ring, owners

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def kube(tmp_path: Path) -> Iterator[Kube]:
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, tmp_path) as kube_cluster:
        yield kube_cluster


@pytest.mark.gate
def test_nodes_that_start_together_form_one_ring_and_become_ready(kube: Kube) -> None:
    """The nodes use only the permissions that the manifest grants."""
    for number in (1, 2, 3):
        kube.testbed.underlay.host(number)
        kube.add(number)
    for number in (1, 2, 3):
        kube.start(number, wait=False)
    for router in kube.testbed.routers.values():
        wait_until("the router answers", router.is_responding, 60)
    kube.testbed.await_links(mesh_links(3))
    for router in kube.testbed.routers.values():
        await_ready(router)
    await_one_ring(kube.testbed)
    wait_until("all peers are listed", lambda: kube.listed() == {peer_name(number) for number in (1, 2, 3)}, 30)
    well = "False WeaveIsUp"
    wait_until("all nodes report WeaveIsUp", lambda: all(kube.condition(number) == well for number in (1, 2, 3)), 60)
    assert not [reason for number in (1, 2, 3) for reason, _ in kube.list_warnings(number) if "Weave" in reason]
    asked = {(one.verb, one.resource) for one in kube.api.requests if one.resource}
    assert asked >= {("list", "nodes"), ("watch", "nodes"), ("get", "configmaps"), ("update", "configmaps")}
    granted = {(verb, name) for rule in read_rbac_rules() for name in rule["resources"] for verb in rule["verbs"]}
    assert asked <= granted
    assert not [line for one in kube.testbed.routers.values() for line in one.log.splitlines() if "unexpected" in line]


@pytest.mark.parametrize("reboots", [False, True])
def test_added_node_is_dialled_and_deleted_node_is_reclaimed(kube: Kube, reboots: bool) -> None:
    """A deleted node that returns starts without its previous state."""
    for number in (1, 2):
        kube.testbed.underlay.host(number)
        kube.add(number)
        kube.start(number)
    kube.testbed.await_links(mesh_links(2))
    await_one_ring(kube.testbed)
    kube.testbed.underlay.host(3)
    kube.add(3)
    third = kube.start(3)
    kube.testbed.await_links(mesh_links(3))
    await_ready(third)
    wait_until("host 3 has an address", lambda: "This host is" in third.log, 60)
    third.allocate("pod")
    await_one_ring(kube.testbed)
    wait_until("host 3 has a share", lambda: 3 in owners(kube.testbed.routers[1]), 60)
    wait_until("host 3 is listed", lambda: peer_name(3) in kube.listed(), 30)

    (previous,) = third.report()["Exposure"]["Addresses"]
    third.stop(kill=True)
    del kube.testbed.routers[3]
    kube.testbed.await_links(mesh_links(2))
    kube.api.objects.remove("nodes", node(3))
    wait_until("host 3 is no longer listed", lambda: peer_name(3) not in kube.listed(), 180)
    await_one_ring(kube.testbed)
    assert set(owners(kube.testbed.routers[1])) == {1, 2}
    gone = kube.testbed.address(3)
    left = list(kube.testbed.routers.values())
    wait_until("no node dials host 3", lambda: all(gone not in one.get("/status/targets") for one in left), 60)

    wait_until(
        "a pod has the address",
        lambda: any(one.request("PUT", f"/ip/heir/{previous['Address']}").status == 204 for one in left),
        60,
    )
    if reboots:
        run("ip", "-n", third.host.namespace, "link", "delete", "weave")
    kube.add(3)
    third = kube.start(3)
    wait_until("its old address is gone", lambda: previous not in third.report()["Exposure"]["Addresses"], 60)
    assert "Peer not in list; removing persisted data" in third.log
    kube.testbed.await_links(mesh_links(3))
    await_ready(third)
    assert "pod" not in third.list_allocations()
    for router in kube.testbed.routers.values():
        assert "conflict" not in router.log


def test_partitioned_nodes_do_not_create_separate_rings(kube: Kube) -> None:
    """Two nodes start partitioned. With Weave Net, each would have been a quorum by itself."""
    for number in (1, 2):
        kube.testbed.underlay.host(number)
        kube.add(number)
    kube.testbed.underlay.partition([1], [2])
    first = kube.start(1)
    wait_until("the first node has founded the ring", lambda: owners(first), 60)
    second = kube.start(2)
    wait_until("the second node waits", lambda: "waiting for the ring of node-1" in kube.condition_message(2), 60)
    assert not owners(second)
    assert [router.request("GET", "/ready").status for router in (first, second)] == [503, 503]
    for number in (1, 2):
        kube.testbed.underlay.clear(number)
    kube.testbed.await_links(mesh_links(2))
    await_one_ring(kube.testbed)
    for router in kube.testbed.routers.values():
        await_ready(router)
        assert "different peers" not in router.log


def test_api_server_outage_blocks_only_a_node_without_a_ring(kube: Kube) -> None:
    """A node that has a ring continues with its stored peers."""
    for number in (1, 2):
        kube.testbed.underlay.host(number)
        kube.add(number)
    kube.api.fail(503, times=5)
    first = kube.start(1, wait=False)
    wait_until("the request is retried", lambda: "Failed to get peers: " in first.log, 30)
    assert first.stop() == 0, "the router can be stopped while it waits"
    first = kube.start(1)
    kube.start(2)
    kube.testbed.await_links(mesh_links(2))
    await_ready(first)
    held = first.list_allocations()
    assert first.stop() == 0
    kube.api.fail(503, times=100_000)
    begun = time.monotonic()
    again = kube.start(1)
    assert time.monotonic() - begun < 50 * load_factor()
    assert f"continuing with the stored peers: {kube.testbed.address(2)}" in again.log
    kube.testbed.await_links(mesh_links(2))
    assert again.list_allocations() == held
    wait_until("the doctor reports the outage", lambda: "(503" in again.weave("doctor", "--json", check=False), 30)
    assert "this node does not learn of changes in its cluster" in again.weave("doctor", check=False)


def test_target_in_another_cluster_outlasts_a_deleted_node_and_a_restart(kube: Kube) -> None:
    """Host 3 stands for a cluster whose ring the nodes share as observers."""
    testbed, target = kube.testbed, kube.testbed.address(3)
    other = testbed.start(3, [], "--ipalloc-init", "consensus=1", "--no-discovery")
    other.allocate("pod")
    for number in (1, 2, 4):
        kube.add(number)
    first, second = (kube.start(number, IPALLOC_INIT="observer") for number in (1, 2))
    first.post("/connect", f"peer={target}")
    for router in (first, second):
        await_ready(router)

    kube.api.objects.remove("nodes", node(4))
    wait_until("the node is forgotten", lambda: testbed.address(4) not in first.get("/status/targets").split(), 60)
    assert sorted(first.get("/status/targets").split()) == [testbed.address(2), target]

    for router in (first, second, other):
        router.stop()
    first, second = (kube.start(number, IPALLOC_INIT="observer") for number in (1, 2))
    await_ready(second)
    wait_until("the nodes are connected", first.list_established_peers, 30)
    answer = first.request("GET", "/ready")
    assert answer.status == 503
    assert f"if it is gone for good: kubectl weave --node {node(1)} forget {target}" in answer.text
    testbed.start(3, [], "--no-discovery")
    await_ready(first)
    wait_until("the clusters are connected", lambda: peer_name(3) in first.list_established_peers(), 60)


def test_range_with_a_service_is_refused_when_new_and_a_finding_when_in_use(kube: Kube) -> None:
    kube.add(1)
    refused = kube.start(1, wait=False, IPALLOC_RANGE=RANGE, KUBERNETES_SERVICE_HOST="10.43.0.1")
    wait_until("the router gives up", refused.has_exited, 60)
    assert "ipam.range" in refused.log.splitlines()[-1]
    assert kube.condition(1) == "True WeaveHasFailed"
    router = kube.start(1)
    await_ready(router)
    assert router.stop() == 0
    router = kube.start(1, KUBERNETES_SERVICE_HOST="10.43.0.1")
    await_ready(router)
    wait_until("the overlap is reported", lambda: "pod-range-overlap" in str(router.report()), 60)
    assert router.report()["IPAM"]["Range"] == RANGE


def test_routers_keep_their_addresses_after_the_config_map_is_deleted(kube: Kube) -> None:
    # The stand-in's clock stands still, but the node must be older than the new ConfigMap.
    kube.api.objects.put("nodes", {"metadata": {"name": node(2), "creationTimestamp": "2001-01-01T00:00:00Z"}})
    for number in (1, 2):
        kube.testbed.underlay.host(number)
        kube.add(number)
        kube.start(number)
    wait_until("both peers are listed", lambda: len(kube.listed()) == 2, 60)
    wait_until(
        "host 2 has published its address",
        lambda: "weave.works/bridge-addresses" in str(kube.api.objects.get("nodes", node(2))),
        60,
    )
    for router in kube.testbed.routers.values():
        router.stop()
    kube.api.objects.remove("configmaps", "weave-net", "kube-system")
    for number in (1, 2):
        router = kube.start(number)
        wait_until("it is listed", lambda number=number: peer_name(number) in kube.listed(), 60)
        assert "removing persisted data" not in router.log
