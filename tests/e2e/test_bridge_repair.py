"""Other programs change the bridge while routers run: containers have connectivity again without a restart."""

import json

import pytest

from lab.net import inside, run
from lab.router import wait_until, weave
from lab.traffic import ping
from tests.clusters import cluster
from tests.e2e.fast_links import all_fast

BACK = 5.0


@pytest.mark.parametrize("fastdp", [True, False])
def test_deleted_bridge_and_flushed_address_are_restored(fastdp: bool) -> None:
    with cluster(ipam="10.32.0.0/12", fastdp=fastdp) as testbed:
        testbed.start_all(2)
        testbed.await_links({1: {2}, 2: {1}})
        one, two = testbed.attach(1), testbed.attach(2)
        wait_until("the containers reach each other", lambda: ping(one.namespace, two.address), 20)
        host = testbed.underlay.host(1)
        exposed = weave(host, "expose").strip()
        if fastdp:
            wait_until("all links use fastdp", lambda: all_fast(testbed), 20)
        run(*inside(host.namespace, "ip", "addr", "flush", "dev", "weave"))
        wait_until("the host is reachable", lambda: ping(two.namespace, exposed), BACK)
        run(*inside(host.namespace, "ip", "link", "del", "weave"))
        wait_until(
            "connectivity is restored", lambda: ping(one.namespace, two.address) and ping(two.namespace, exposed), BACK
        )
        repairs = [row["What"] for row in json.loads(weave(host, "report"))["Bridge"]["Repairs"]]
        assert f"address {exposed}/12 was gone" in repairs and "the bridge was gone" in repairs
        assert two.namespace in weave(testbed.underlay.host(2), "ps")
        assert one.namespace in weave(host, "ps")


def test_the_port_of_an_attached_bridge_is_restored() -> None:
    with cluster() as testbed:
        router = testbed.start(1, [])
        host = router.host.namespace
        run("ip", "-n", host, "link", "add", "docker9", "type", "bridge")
        weave(router.host, "attach-bridge", "docker9")
        run("ip", "-n", host, "link", "set", "vethwebldocker9", "nomaster")
        wait_until(
            "the port is on the bridge again",
            lambda: "master weave" in run("ip", "-n", host, "link", "show", "vethwebldocker9"),
            20,
        )


def test_stale_address_of_a_previous_cluster_is_removed_from_the_bridge() -> None:
    """The state was deleted but the bridge was not, and the address now belongs to another host."""
    with cluster(ipam="10.32.0.0/12") as testbed:
        first = testbed.underlay.host(1)
        testbed.start(1, [])
        taken = weave(first, "expose").strip()
        second = testbed.underlay.host(2).namespace
        run(*inside(second, "ip", "link", "add", "weave", "type", "bridge"))
        for address in (f"{taken}/12", "192.168.200.1/24"):
            run(*inside(second, "ip", "address", "add", address, "dev", "weave"))
        router = testbed.start(2, [1])
        wait_until("the address is removed", lambda: f"Took {taken}/12 from bridge weave" in router.log, 30)
        assert taken not in run(*inside(second, "ip", "-brief", "address", "show", "dev", "weave"))
        document = json.loads(weave(testbed.underlay.host(2), "report"))
        assert document["Exposure"]["Found"] == ["192.168.200.1/24"]
        assert "192.168.200.1/24 before this router" in weave(testbed.underlay.host(2), "doctor", check=False)
