"""Nodes that follow the password's Secret, and the conditions and Events of nodes that cannot give addresses."""

import base64
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.net import inside, run
from lab.router import RANGE, Router, wait_until
from lab.traffic import ping
from tests.clusters import cluster, mesh_links
from tests.kube_nodes import Kube, kubernetes, node
from tests.rings import await_one_ring

pytestmark = pytest.mark.timeout(400)
TIMEOUT_S = 60


@pytest.fixture
def kube(tmp_path: Path) -> Iterator[Kube]:
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, tmp_path) as kube_cluster:
        for number in (1, 2):
            testbed.underlay.host(number)
            kube_cluster.add(number)
        write_secret(kube_cluster, "", "weave-mesh")
        yield kube_cluster
        for router in testbed.routers.values():
            assert "Traceback" not in router.log, router.log


def write_secret(kube: Kube, password: str, name: str = "weave-passwd") -> None:
    content = {"weave-passwd": base64.b64encode(password.encode()).decode()} if password else {}
    kube.api.objects.put("secrets", {"metadata": {"name": name, "namespace": "kube-system"}, "data": content})


def read_mesh_password(kube: Kube) -> str:
    content = kube.api.objects.get("secrets", "weave-mesh", "kube-system").get("data") or {}
    return base64.b64decode(content.get("weave-passwd", "")).decode()


def start(kube: Kube, number: int, password: str = "", **variables: str) -> Router:
    """Start a node with the manifest's variables. `password` is that of the Secret weave-passwd."""
    return kube.start(number, WEAVE_PASSWORD=password, WEAVE_PASSWORD_SECRET="weave-passwd", **variables)


def await_state(kube: Kube, state: str, *numbers: int) -> None:
    def list_states() -> set[str]:
        reports = (kube.testbed.routers[number].report() for number in numbers)
        return {report.get("Cluster", {}).get("Secret", {}).get("State") for report in reports}

    wait_until(f"the Secret is {state}", lambda: list_states() == {state}, TIMEOUT_S)


def await_event(kube: Kube, name: str, reason: str, text: str = "") -> None:
    def is_written() -> bool:
        events = kube.api.objects.all("events")
        return any(
            (e["involvedObject"]["name"], e["reason"]) == (name, reason) and text in e["message"] for e in events
        )

    wait_until(f"{name} has the Event {reason}", is_written, TIMEOUT_S)


def await_condition(kube: Kube, number: int, condition: str) -> None:
    wait_until(f"node {number} is {condition}", lambda: kube.condition(number) == condition, TIMEOUT_S)


def test_secret_turns_encryption_on_rotates_it_and_never_turns_it_off(kube: Kube) -> None:
    testbed = kube.testbed
    first, second = (start(kube, number, WEAVE_NO_FASTDP="", WEAVE_ENCRYPTION="0") for number in (1, 2))
    testbed.await_links(mesh_links(2))
    await_one_ring(testbed)
    one, (address,) = testbed.attach(1).namespace, testbed.attach(2).addresses
    wait_until("pods reach each other", lambda: ping(one, address), TIMEOUT_S)

    def list_guards() -> list[bool]:
        rules = run(*inside(testbed.underlay.host(1).namespace, "nft", "list", "ruleset"))
        return ["table bridge weave " in rules, "ICMPv4 type 5" in rules]

    assert all(list_guards())
    assert [row["Info"].split()[0] for row in first.report()["Router"]["Connections"]] == ["unencrypted"]
    write_secret(kube, "hunter-one\n")
    for number in (1, 2):
        await_event(kube, node(number), "EncryptionEnabled")
    report = first.report()["Router"]
    assert (report["Encryption"], report["ProtocolMinVersion"]) == (True, 2)
    assert [row["Info"].split()[0] for row in report["Connections"]] == ["encrypted"]

    def is_on_best_path() -> bool:
        attributes = first.report()["Router"]["Connections"][0]["Attrs"] or {}
        return attributes.get("name") == "fastdp" or "without ESP: unable to" in attributes.get("reason", "")

    wait_until("the kernel encrypts, if it has ESP", is_on_best_path, TIMEOUT_S)
    assert "ends with a line break" in first.report()["Remarks"][0]
    wait_until("pods reach each other", lambda: ping(one, address), TIMEOUT_S)

    # The old password stays while a member is down.
    second.stop(kill=True)
    await_event(kube, node(1), "LinkDown", node(2))
    write_secret(kube, "hunter-two")
    wait_until("node 1 waits", lambda: node(2) in str(first.report()["Cluster"]["Secret"]["Waiting"]), TIMEOUT_S)
    second = start(kube, 2, "hunter-two")
    for number in (1, 2):
        await_event(kube, node(number), "PasswordRotated")
    await_event(kube, node(1), "LinkUp", node(2))
    assert first.report()["Remarks"] == []

    kube.api.objects.remove("secrets", "weave-passwd", "kube-system")
    second.stop()
    second = start(kube, 2, "")
    testbed.await_links(mesh_links(2))
    await_state(kube, "in use", 1, 2)
    assert read_mesh_password(kube) == "hunter-two"
    assert second.report()["Router"]["Connections"][0]["Info"].split()[0] == "encrypted"

    write_secret(kube, "", "weave-mesh")
    wait_until("the routers fill the Secret again", lambda: read_mesh_password(kube) == "hunter-two", TIMEOUT_S)
    kube.api.objects.remove("secrets", "weave-mesh", "kube-system")
    await_event(kube, node(1), "PasswordSecretMissing")
    await_state(kube, "missing", 1, 2)
    assert "hunter" not in first.log + second.log + str(kube.api.objects.all("events"))


def test_update_that_brings_the_first_password_keeps_the_mesh(kube: Kube) -> None:
    testbed = kube.testbed

    for number in (1, 2):
        kube.start(number, WEAVE_NO_FASTDP="")
    await_one_ring(testbed)
    write_secret(kube, "first")
    for number in (1, 2):
        testbed.routers[number].stop()
        start(kube, number, "first", WEAVE_NO_FASTDP="")
        testbed.await_links(mesh_links(2))
    await_state(kube, "in use", 1, 2)


def test_node_with_a_stale_secret_takes_no_pods_until_the_secret_is_mended(kube: Kube) -> None:
    write_secret(kube, "stale")
    kube.api.objects.remove("nodes", node(2))
    first = kube.start(1, WEAVE_PASSWORD="stale")
    await_condition(kube, 1, "False WeaveIsUp")
    assert first.request("POST", "/password", body="password=rotated").status == 200
    assert first.request("POST", "/password/finish").status == 200
    first.stop()
    start(kube, 1, "stale")
    await_state(kube, "stale", 1)

    kube.add(2)
    start(kube, 2, "stale")
    await_condition(kube, 2, "True WeaveHasNoConnectivity")
    await_event(kube, node(2), "WeaveHasNoConnectivity", "the passwords differ")
    write_secret(kube, "rotated")
    await_condition(kube, 2, "False WeaveIsUp")
    await_state(kube, "in use", 1, 2)
    refusal = kube.testbed.routers[2].request("POST", "/password")
    assert (refusal.status, "the Secret weave-passwd" in refusal.text) == (409, True)


def test_exhausted_range_keeps_pods_off_all_nodes_until_an_address_is_free(kube: Kube) -> None:
    run("ip", "netns", "exec", kube.testbed.underlay.host(1).namespace, "sysctl", "net.ipv6.conf.all.disable_ipv6=1")
    first, _ = (kube.start(number, IPALLOC_RANGE="10.32.0.0/29") for number in (1, 2))
    for number in (1, 2):
        await_condition(kube, number, "False WeaveIsUp")
    # Of the six addresses, each node has one.
    for ident in "abcd":
        assert first.request("POST", f"/ip/{ident}").status == 200
    for number in (1, 2):
        await_condition(kube, number, "True WeaveHasNoAddresses")
    await_event(kube, node(1), "WeaveHasNoAddresses", "10.32.0.0/29 is exhausted")
    assert first.request("DELETE", "/ip/a").status == 204
    for number in (1, 2):
        await_condition(kube, number, "False WeaveIsUp")
    for number, host in ((1, "127.0.0.1"), (2, "127.0.0.1"), (2, "[::1]")):
        namespace = kube.testbed.underlay.host(number).namespace
        run("ip", "netns", "exec", namespace, "curl", "-sfg", "--noproxy", "*", f"http://{host}:6782/metrics")
