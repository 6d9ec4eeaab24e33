"""Anti-spoofing passes the addresses that a pod was given or is exempt for, and no address of others."""

import json
import shlex
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any

import pytest

from fastdp import anti_spoofing as guard
from lab.net import NETNS
from lab.router import RANGE, socket_in, wait_until, weave
from linux.netlink.links import get_link
from tests.clusters import Cluster, cluster, mesh_links
from tests.namespaces import namespace, run, within
from tests.vectors import ROOT
from tests.weave_py.router.cni.chaining import PLUGINS, run_plugin
from tests.weave_py.router.cni.plugin import CONFLIST, Plugin
from weave_py.router.addresses.problems import find_duplicate_addresses
from weave_py.router.cni.annotations import ALLOWED_SOURCES
from weave_py.router.cni.fields import POD_ANNOTATIONS
from weave_py.router.containers.problems import find_spoofed_sources
from weave_py.shared.runtime.check import CheckedHost

pytestmark = pytest.mark.release


@dataclass
class Pod:
    """A pod with the result of its ADD."""

    name: str
    host: str
    result: dict[str, Any]

    @property
    def mac(self) -> str:
        return str(self.result["interfaces"][-1]["mac"])

    @property
    def address(self) -> str:
        return str(self.result["ips"][-1]["address"].partition("/")[0])

    def ip(self, command: str) -> str:
        return run("ip", "-n", self.name, *command.split())

    def reaches(self, address: str, *options: str) -> bool:
        command = ["nsenter", f"--net={NETNS / self.name}", "ping", "-c1", "-W1", *options, address]
        return subprocess.run(command, capture_output=True, timeout=60, check=False).returncode == 0

    def may_use(self, source: str) -> bool:
        """Whether the pod's filter permits an IP or MAC address."""
        port = within(self.host, lambda: get_link(self.result["interfaces"][-2]["name"]))
        assert port is not None
        held = within(self.host, lambda: guard.find_filter(port.index))
        assert held is not None
        packed = bytes.fromhex(source.replace(":", "")) if source.count(":") == 5 == len(source) - 12 else None
        permitted = held.select_permitted([packed or ip_address(source).packed])
        held.close()
        return bool(permitted)


@dataclass
class Nodes:
    """Two nodes, and the pods of one test."""

    made: Cluster
    pods: ExitStack

    def plugin(self, node: int) -> Plugin:
        directory = self.made.directory / f"h{node}"
        return Plugin(directory, directory / "weaver.sock", directory / "cni")

    def add(self, node: int, arguments: str = "", **more: Any) -> Pod:
        name = self.pods.enter_context(namespace())
        result = self.plugin(node).add(name, name, configuration={**CONFLIST, **more}, arguments=arguments)
        self.pods.callback(self.plugin(node).delete, name, name)
        return Pod(name, self.made.underlay.host(node).namespace, result)

    def list_duplicates(self, node: int) -> str:
        return " ".join(
            each.what for each in find_duplicate_addresses(CheckedHost(report=self.made.routers[node].report()))
        )


@pytest.fixture(scope="module", params=["on", "off"], ids="cache-{}".format)
def made(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with cluster(ipam=RANGE, fastdp=request.param == "on") as started:
        for node in (1, 2):
            path = str(started.directory / f"h{node}/weaver.sock")
            started.start(node, range(1, node), "--socket", path, "--flow-cache", request.param)
        started.await_links(mesh_links(2))
        yield started


@pytest.fixture
def nodes(made: Cluster) -> Iterator[Nodes]:
    with ExitStack() as pods:
        yield Nodes(made, pods)


@pytest.mark.skipif(not (PLUGINS / "tuning").exists(), reason="apt-get install containernetworking-plugins")
def test_mac_of_tuning_works_and_is_final(nodes: Nodes) -> None:
    tuning = json.loads((ROOT / "cni/cni-fixed-mac.conflist").read_bytes())["plugins"][1]
    pod, other = nodes.add(1), nodes.add(2)
    chained = {**tuning, "cniVersion": "1.0.0", "prevResult": pod.result, "dataDir": str(nodes.made.directory)}
    run_plugin(nodes.made, "tuning", "ADD", pod.name, chained)
    assert tuning["mac"] in pod.ip("link show eth0")
    wait_until("the pod has a network", lambda: pod.reaches(other.address), 30)
    assert pod.may_use(pod.mac), "KubeVirt passes the first MAC address to its virtual machine"
    # The doctor's finding shows that the router has seen the change.
    pod.ip(f"link set eth0 address {other.mac}")
    wait_until("the doctor names it", lambda: other.mac in nodes.list_duplicates(1), 30)
    assert not pod.may_use(other.mac)


@pytest.mark.parametrize("owner_node", [1, 2])
def test_starting_pod_cannot_take_a_mac_until_its_owner_has_ended(nodes: Nodes, owner_node: int) -> None:
    owner, pod = nodes.add(owner_node), nodes.add(1)
    wait_until("the owner is known", lambda: pod.reaches(owner.address), 30)
    pod.ip(f"link set eth0 address {owner.mac}")
    wait_until("the doctor names it", lambda: owner.mac in nodes.list_duplicates(1), 30)
    assert not pod.may_use(owner.mac)
    nodes.plugin(owner_node).delete(owner.name, owner.name)
    wait_until("the successor has it", lambda: pod.may_use(owner.mac), 30)


@pytest.mark.parametrize("way", ["runtimeConfig", "args", "CNI_ARGS"])
def test_requested_mac_works_at_once(nodes: Nodes, way: str) -> None:
    mac = f"02:00:00:00:01:{len(way):02x}"
    requests: dict[str, dict[str, Any]] = {
        "runtimeConfig": {"runtimeConfig": {"mac": mac}},
        "args": {"args": {"cni": {"mac": mac}}},
        "CNI_ARGS": {"arguments": f"MAC={mac}"},
    }
    pod = nodes.add(1, **requests[way])
    assert pod.mac == mac and mac in pod.ip("link show eth0") and pod.may_use(mac)


def test_mac_in_use_is_refused_unless_declared_and_then_is_a_finding(nodes: Nodes) -> None:
    owner = nodes.add(1)
    wait_until("the owner is known", lambda: nodes.add(2).reaches(owner.address), 30)
    with namespace() as name:
        error = nodes.plugin(2).call("ADD", name, name, arguments=f"MAC={owner.mac}").document
    assert error["code"] == 11 and "in use" in error["msg"]
    nodes.add(2, runtimeConfig={"mac": owner.mac})
    wait_until("the doctor names it", lambda: owner.mac in nodes.list_duplicates(1), 60)


def test_link_local_address_of_the_kernel_passes_but_not_a_chosen_one(nodes: Nodes) -> None:
    pod = nodes.add(1)
    pod.ip("address add fe80::1/64 dev eth0 nodad")
    pod.ip("address add 10.32.9.9/12 dev eth0")
    run("ip", "netns", "exec", pod.name, "sysctl", "-qw", "net.ipv6.conf.eth0.addr_gen_mode=3")
    listed = json.loads(pod.ip("-j address show dev eth0"))[0]["addr_info"]
    (generated,) = (each["local"] for each in listed if each.get("stable-privacy"))
    wait_until("the filter has it", lambda: pod.may_use(generated), 30)
    assert not pod.may_use("fe80::1") and not pod.may_use("10.32.9.9")


def test_interfaces_of_a_pod_share_their_addresses_until_one_is_deleted(nodes: Nodes) -> None:
    pod, other = nodes.add(1), nodes.add(1)
    second = Pod(pod.name, pod.host, nodes.plugin(1).add(pod.name, pod.name, interface="net1"))
    assert pod.may_use(second.address) and second.may_use(pod.address) and not other.may_use(second.address)
    wait_until("the pod answers by eth0", lambda: other.reaches(second.address), 30)
    nodes.plugin(1).delete(pod.name, pod.name, interface="net1")
    wait_until("the address is free", lambda: "@net1" not in nodes.made.routers[1].get("/ip"), 30)
    assert not pod.may_use(second.address)


@pytest.mark.gate("cache-on")
def test_declared_and_annotated_sources_pass(nodes: Nodes) -> None:
    declared = {"allowedSources": ["192.0.2.0/24"], "annotationSources": {"web": ["10.47.0.0/24"]}}
    earlier = {"ips": [{"address": "198.51.100.9/24"}]}
    runtime = {POD_ANNOTATIONS: {ALLOWED_SOURCES: "10.47.0.5"}}
    pod = nodes.add(1, "K8S_POD_NAMESPACE=web", runtimeConfig=runtime, prevResult=earlier, **declared)
    other = nodes.add(2, allowedSources=["any"])
    pod.ip("address add 10.47.0.5/12 dev eth0")
    wait_until("the floating address answers", lambda: other.reaches("10.47.0.5"), 30)
    sources = ("192.0.2.7", "198.51.100.9", "198.51.100.10", "10.47.0.6")
    assert list(map(pod.may_use, sources)) == [True, True, False, False]
    assert other.may_use("10.47.0.6")


def test_remedy_of_the_doctor_works_without_network_policy(nodes: Nodes) -> None:
    pod, router = nodes.add(1), nodes.made.routers[1]
    with socket_in(pod.name, socket.SOCK_RAW, socket.AF_PACKET) as sock:
        for _ in range(20):
            sock.sendto(b"\xff" * 6 + b"\2" * 6 + b"\x88\xb5" + bytes(46), ("eth0", 0))

    def list_remedies() -> list[str]:
        return [
            each.remedy for each in find_spoofed_sources(CheckedHost(report=router.report())) if pod.name in each.remedy
        ]

    (remedy,) = list_remedies()
    outputs = [weave(router.host, *shlex.split(command)[1:]) for command in remedy.split("'")[1::2]]
    assert f"of pod {pod.name} dropped 20 frames" in outputs[1]
    assert pod.may_use("10.47.0.6") and list_remedies() == []
    ended = router.report()["CNI"]["Guards"]["Ended"].get("mac", 0)
    nodes.plugin(1).delete(pod.name, pod.name)
    wait_until("its drops count", lambda: router.report()["CNI"]["Guards"]["Ended"].get("mac", 0) >= ended + 20, 30)
