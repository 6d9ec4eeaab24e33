"""With no value set, a cluster has a password: a new one encrypts, and one that had none keeps its traffic."""

import pytest

from lab.net import inside
from lab.releases import LATEST_RELEASE, make_program_command
from lab.router import RANGE, peer_name, wait_until
from lab.traffic import ping
from tests.clusters import mesh_links
from tests.e2e.test_default_password import expect_refusal
from tests.e2e.test_kube_secret import TIMEOUT_S, await_state, kube, read_mesh_password, start, write_secret
from tests.kube_nodes import node
from tests.pings import list_lost_pings
from tests.releases import require_release
from tests.rings import await_one_ring

__all__ = ["kube"]
pytestmark = pytest.mark.timeout(600)
UNENCRYPTED_PEER, NEW_PEER = "peer requested an unencrypted connection", "is new to this mesh"


def replace(kube, number, *, is_old=False, **variables):
    """Replace a node's pod by one of this release or of 0.4.0, and wait for its links."""
    if number in kube.testbed.routers:
        kube.testbed.routers[number].stop()
    program = {"program": make_program_command(require_release(LATEST_RELEASE), "weave-kube")} if is_old else {}
    router = start(kube, number, WEAVE_NO_FASTDP="", **program, **variables)
    kube.testbed.await_links(mesh_links(len(kube.testbed.routers)))
    return router


def add_node(kube, number, **options):
    kube.testbed.underlay.host(number)
    kube.add(number)
    return replace(kube, number, **options)


def start_old_cluster(kube):
    """Start two nodes of 0.4.0 without a password, and return what pings from the one to the other."""
    for number in (1, 2):
        replace(kube, number, is_old=True)
    await_one_ring(kube.testbed)
    client, server = kube.testbed.attach(1), kube.testbed.attach(2)
    wait_until("pods reach each other", lambda: ping(client.namespace, server.address), TIMEOUT_S)
    return list_lost_pings(inside(client.namespace), server.address)


def list_frames(router):
    return {row["Info"].split()[0] for row in router.report()["Router"]["Connections"] if row["State"] == "established"}


def read_record(kube):
    return kube.api.objects.get("configmaps", "weave-net", "kube-system").get("data")


@pytest.mark.gate
def test_nodes_that_start_together_agree_on_a_password_and_encrypt(kube):
    routers = [start(kube, number, wait=False) for number in (1, 2)]
    wait_until("the nodes answer", lambda: all(router.is_responding() for router in routers), TIMEOUT_S)
    kube.testbed.await_links(mesh_links(2))
    assert list_frames(routers[0]) == {"encrypted"}
    assert len(password := read_mesh_password(kube)) >= 32
    assert not any(password in router.log or "PasswordChanged" in router.log for router in routers)
    assert read_record(kube) == {"frames": "encrypted", "password": "required"}
    expect_refusal(kube.testbed, 9, 1, UNENCRYPTED_PEER)


def test_new_node_does_not_listen_before_it_has_a_password(kube):
    kube.api.objects.remove("secrets", "weave-mesh", "kube-system")
    router = start(kube, 1, wait=False)
    wait_until("it names the Secret", lambda: "Secret weave-mesh" in router.log, TIMEOUT_S)
    assert "Our name is" not in router.log
    write_secret(kube, "", "weave-mesh")
    wait_until("it starts", router.is_responding, TIMEOUT_S)
    assert router.report()["Listener"]["RequiresPassword"]


def test_new_node_that_follows_no_secret_is_refused_each_time(kube):
    for attempt in (1, 2):
        router = kube.start(1, wait=False, WEAVE_PASSWORD="")
        assert router.process.wait(120) == 1 and router.log.count("this node has no password") == attempt


def test_open_cluster_generates_no_password(kube):
    start(kube, 1, WEAVE_PASSWORD_OPTIONAL="1")
    kube.testbed.start(2, [1], "--ipalloc-init", "observer")
    kube.testbed.await_links(mesh_links(2))
    assert (read_mesh_password(kube), read_record(kube)) == ("", None)


def test_upgrade_loses_no_ping_when_it_is_stopped_halfway_rolled_back_and_completed(kube):
    with start_old_cluster(kube) as lost:
        replace(kube, 1)
        await_state(kube, "encrypting", 1)
        expect_refusal(kube.testbed, 9, 1, NEW_PEER)
        assert not replace(kube, 1, is_old=True).report()["Router"]["Encryption"]
        replace(kube, 1)
        third = add_node(kube, 3)
        assert read_record(kube) == {"frames": "cleartext", "password": "optional"}
        replace(kube, 2)
        await_state(kube, "in use", 1, 2, 3)
    assert lost == []
    expect_refusal(kube.testbed, 9, 1, UNENCRYPTED_PEER)
    wait_until("the end is recorded", lambda: read_record(kube)["password"] == "required", TIMEOUT_S)
    assert list_frames(third) == list_frames(add_node(kube, 4)) == {"unencrypted"}

    for number in (1, 2, 3, 4):
        replace(kube, number, WEAVE_ENCRYPTION="1")
    assert list_frames(replace(kube, 1)) == list_frames(add_node(kube, 5)) == {"encrypted"}


def test_new_cluster_on_nodes_with_the_state_of_an_unencrypted_one_encrypts(kube):
    for number in (1, 2):
        first = replace(kube, number, WEAVE_ENCRYPTION="0")
    assert list_frames(first) == {"unencrypted"} and "Encryption: disabled" in first.get("/status")
    for number in (1, 2):
        kube.testbed.routers.pop(number).stop()
    kube.api.objects.remove("configmaps", "weave-net", "kube-system")
    write_secret(kube, "", "weave-mesh")
    routers = [start(kube, number) for number in (1, 2)]
    wait_until("the nodes encrypt", lambda: all(list_frames(one) == {"encrypted"} for one in routers), TIMEOUT_S)
    assert read_record(kube)["frames"] == "encrypted" and "Encryption: enabled" in routers[0].get("/status")


def test_new_node_that_is_the_first_of_this_release_joins_the_old_ones(kube):
    with start_old_cluster(kube) as lost:
        add_node(kube, 3)
        await_state(kube, "encrypting", 3)
    assert lost == [] and read_record(kube) == {"frames": "cleartext", "password": "optional"}


def test_node_that_is_upgraded_without_its_secret_admits_no_stranger_and_gets_the_password_later(kube):
    kube.api.objects.remove("secrets", "weave-mesh", "kube-system")
    with start_old_cluster(kube) as lost:
        for number in (1, 2):
            replace(kube, number)
        expect_refusal(kube.testbed, 9, 1, NEW_PEER)
        await_state(kube, "missing", 1, 2)
        write_secret(kube, "", "weave-mesh")
        await_state(kube, "in use", 1, 2)
    assert lost == []
    expect_refusal(kube.testbed, 9, 1, UNENCRYPTED_PEER)


@pytest.mark.parametrize("is_prepared", [True, False])
def test_rollback_of_a_completed_upgrade_keeps_the_cluster_together(kube, is_prepared):
    """Without the step of the manual, 0.4.0 keeps the password and encrypts, which pauses the traffic."""
    with start_old_cluster(kube) as lost:
        for number in (1, 2):
            replace(kube, number)
        await_state(kube, "in use", 1, 2)
        for number in (1, 2) if is_prepared else ():
            replace(kube, number, WEAVE_PASSWORD_OPTIONAL="1")
        routers = [replace(kube, number, is_old=True) for number in (1, 2)]
    assert [router.report()["Router"]["Encryption"] for router in routers] == [not is_prepared] * 2
    assert lost == [] or not is_prepared
    replace(kube, 1)
    assert read_record(kube)["password"] == ("optional" if is_prepared else "required")


def test_host_outside_the_cluster_stays_and_is_named_while_a_second_one_is_refused(kube):
    testbed = kube.testbed
    with start_old_cluster(kube):
        outside = testbed.start(3, [1], "--ipalloc-init", "observer", "--no-discovery")
        testbed.await_links(mesh_links(3))
        outside.allocate("container")
    write_secret(kube, "chosen")
    for number in (1, 2):
        testbed.routers[number].stop()
        start(kube, number, "chosen")
        testbed.await_links(mesh_links(3))
    first = testbed.routers[1]
    expect_refusal(testbed, 9, 1, NEW_PEER)
    waiting = [f"{peer_name(3)}(host3)"]
    wait_until("the host is named", lambda: first.report()["Cluster"]["Secret"]["Waiting"] == waiting, TIMEOUT_S)
    assert not outside.report()["Router"]["Encryption"]
    outside.stop()
    testbed.start(3, [1], "--ipalloc-init", "observer", password="chosen")
    await_state(kube, "in use", 1, 2)


def test_peer_with_the_password_of_another_upgraded_cluster_stays_connected(kube):
    testbed = kube.testbed
    kube.api.objects.remove("nodes", node(2))
    replace(kube, 1, is_old=True).await_ring()
    flags = "--ipalloc-init", "observer", "--ipalloc-range", RANGE
    testbed.start(2, [1], *flags).allocate("container")
    testbed.routers[1].weave("connect", testbed.address(2))
    replace(kube, 1)
    testbed.routers[2].stop()
    testbed.start(2, [1], *flags, "--password-optional", password="that of the other cluster")
    testbed.await_links(mesh_links(2))
