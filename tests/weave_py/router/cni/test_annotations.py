"""Pods' annotations and names, with two real routers."""

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from ipaddress import ip_interface, ip_network
from typing import Any

import pytest

from lab.router import RANGE, peer_name, wait_until, weave
from tests.clusters import Cluster, cluster, mesh_links
from tests.namespaces import namespace, run, within
from tests.weave_py.router.cni.plugin import CONFLIST
from tests.weave_py.router.cni.test_anti_spoofing import Nodes, Pod
from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.kubernetes.node.port_names import name_existing_ports
from weave_py.router.cni.annotations import IP, MAC, SUBNET
from weave_py.router.cni.fields import POD_ANNOTATIONS
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig

pytestmark = pytest.mark.release


def start_router(made: Cluster, node: int) -> None:
    made.start(node, range(1, node), "--socket", str(made.directory / f"h{node}/weaver.sock"))


@pytest.fixture(scope="module")
def made() -> Iterator[Cluster]:
    with cluster(ipam=RANGE) as started:
        for node in (1, 2):
            start_router(started, node)
        started.await_links(mesh_links(2))
        yield started


@pytest.fixture
def nodes(made: Cluster) -> Iterator[Nodes]:
    with ExitStack() as pods:
        yield Nodes(made, pods)


def add(nodes: Nodes, node: int, annotations: dict[str, str], name: str = "web", **more: Any) -> Pod:
    arguments = f"K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name}"
    return nodes.add(node, arguments, runtimeConfig={POD_ANNOTATIONS: annotations}, **more)


def try_add(nodes: Nodes, node: int, annotations: dict[str, str]) -> str:
    """Return the message of an ADD; empty if it succeeds."""
    name = nodes.pods.enter_context(namespace())
    nodes.pods.callback(nodes.plugin(node).delete, name, name)
    configuration = {**CONFLIST, "runtimeConfig": {POD_ANNOTATIONS: annotations}}
    return str(nodes.plugin(node).call("ADD", name, name, configuration=configuration).document.get("msg", ""))


def list_pods(nodes: Nodes, node: int) -> list[str]:
    """The pods of a node, as the first router's web UI lists them."""
    rows = json.loads(nodes.made.routers[1].get(f"/ui/pods/{peer_name(node)}"))
    return [row["pod"] for row in rows if row["pod"] != "the host itself"]


def test_fixed_addresses_move_with_their_pod_and_are_not_given_away(nodes: Nodes) -> None:
    fixed = {IP: "10.32.7.7", MAC: "02:00:00:00:07:07"}
    nodes.add(2)
    client, first = nodes.add(1), add(nodes, 2, fixed)
    assert (first.result["ips"][0]["address"], first.mac) == ("10.32.7.7/12", fixed[MAC])
    wait_until("the pod answers", lambda: client.reaches("10.32.7.7"), 30)
    for node in (1, 2):
        assert try_add(nodes, node, {IP: fixed[IP]}).startswith(f'annotation {IP} "10.32.7.7" is in use: choose')
    nodes.plugin(2).delete(first.name, first.name)
    wait_until("the address is free", lambda: "10.32.7.7" not in nodes.made.routers[2].get("/ip"), 30)
    assert nodes.add(2).address != "10.32.7.7", "it is the lowest free address of that node"
    wait_until("the successor starts", lambda: not try_add(nodes, 1, fixed), 60)
    wait_until("the successor answers", lambda: client.reaches("10.32.7.7"), 30)


def test_addresses_of_a_node_are_refused(nodes: Nodes) -> None:
    gateway = nodes.add(2).result["ips"][0]["gateway"]
    assert "is in use" in try_add(nodes, 1, {IP: gateway})
    assert "is in use on the bridge of a node" in try_add(nodes, 1, {MAC: peer_name(2)})


def test_one_of_two_simultaneous_pods_gets_a_mac_address(nodes: Nodes) -> None:
    with ThreadPoolExecutor(2) as pool:
        messages = sorted(pool.map(lambda _: try_add(nodes, 1, {MAC: "02:00:00:00:08:08"}), range(2)))
    assert not messages[0] and messages[1].startswith(f'annotation {MAC} "02:00:00:00:08:08" is in use')


def test_pods_of_a_subnet_keep_the_prefix_of_the_network(nodes: Nodes) -> None:
    nodes.add(2)
    pods = [add(nodes, node, {SUBNET: "10.36.1.0/24"}) for node in (1, 2)]
    for address in (ip_interface(pod.result["ips"][0]["address"]) for pod in pods):
        assert address.ip in ip_network("10.36.1.0/24") and address.network == ip_network(RANGE)
    wait_until("they reach each other", lambda: pods[0].reaches(pods[1].address), 30)
    assert ip_interface(nodes.add(2).address).ip not in ip_network("10.36.1.0/24"), "it is that node's lowest range"


def test_pod_without_annotations_gets_no_reserved_address(nodes: Nodes) -> None:
    pod = add(nodes, 1, {}, reservedAddresses={"db": ["10.32.0.0/24"]})
    assert ip_interface(pod.address).ip not in ip_network("10.32.0.0/24")


def test_port_has_the_name_of_its_pod_and_the_alias_that_earlier_releases_parse(nodes: Nodes) -> None:
    """Two sandboxes of one pod exist while the first one ends."""
    for pod in (add(nodes, 1, {}, "twice"), add(nodes, 1, {}, "twice")):
        show = ("ip", "-n", pod.host, "link", "show", pod.result["interfaces"][1]["name"])
        wait_until("the port is named", lambda show=show: "altname shop/twice" in run(*show), 30)  # type: ignore[misc]
        assert f"alias weave-cni weave {pod.name} eth0 {pod.address}/12\n" in run(*show)


def test_pods_of_an_earlier_release_are_named_from_the_api_server(nodes: Nodes) -> None:
    pod = nodes.add(1)
    run("ip", "-n", pod.host, "link", "set", "lo", "up")

    async def name_ports() -> None:
        async with ApiServer() as server:
            for name, phase in (("ended", "Succeeded"), ("old", "Running")):
                metadata, status = {"namespace": "shop", "name": name}, {"phase": phase, "podIP": pod.address}
                server.objects.put("pods", {"metadata": metadata, "spec": {"nodeName": "n1"}, "status": status})
            async with KubeClient(ApiConfig(server.url)) as client:
                await name_existing_ports(client, "n1", "weave")

    ports = ("ip", "-n", pod.host, "-o", "link", "show", "master", "weave")
    wait_until("earlier pods are gone", lambda: run(*ports).count("vethwepl") == 1, 30)
    within(pod.host, lambda: asyncio.run(name_ports()))
    wait_until("the mesh view has the name", lambda: list_pods(nodes, 1) == ["shop/old"], 90)


def test_pods_are_found_and_protected_across_a_restart_of_their_router(nodes: Nodes) -> None:
    db, _ = add(nodes, 2, {}, "db"), add(nodes, 2, {}, "cache")
    nodes.plugin(2).add(db.name, db.name, interface="net1")
    nodes.pods.callback(nodes.plugin(2).delete, db.name, db.name, interface="net1")
    wait_until("the pods are listed", lambda: list_pods(nodes, 2) == ["shop/cache", "shop/db"], 60)
    router, label = nodes.made.routers[1], nodes.made.routers[2].report()["Router"]["NickName"]
    for target, found in (("shop/db", db.address), ("db", f"shop/db {db.address}"), (db.address, "shop/db")):
        assert weave(router.host, "ping", target, check=False).startswith(f"{target} is {found} on {label}\n")
    assert {port["Pod"] for port in nodes.made.routers[2].report()["CNI"]["Guards"]["Ports"]} == {
        "shop/cache",
        "shop/db",
    }
    assert f"is in use on {peer_name(2)}" in try_add(nodes, 1, {MAC: db.mac})
    nodes.made.routers[2].stop()
    wait_until("the router is away", lambda: not router.list_established_peers(), 30)
    assert f"is in use on {peer_name(2)}" in try_add(nodes, 1, {MAC: db.mac})
    start_router(nodes.made, 2)
    nodes.made.await_links(mesh_links(2))
    wait_until("the pods are listed again", lambda: list_pods(nodes, 2) == ["shop/cache", "shop/db"], 60)
