"""Other programs change the bridge while routers run: containers have connectivity again without a restart."""

import json

import pytest

from lab.net import inside, run
from lab.router import wait_until, weave
from lab.traffic import ping
from tests.clusters import cluster
from tests.e2e.test_fastdp import all_fast

BACK = 5.0


@pytest.mark.parametrize("fastdp", [True, False])
def test_the_bridge_comes_back(fastdp: bool) -> None:
    with cluster(ipam="10.32.0.0/12", fastdp=fastdp) as made:
        made.start_all(2)
        made.await_links({1: {2}, 2: {1}})
        one, two = made.attach(1), made.attach(2)
        wait_until("they talk", lambda: ping(one.namespace, two.address), 20)
        host = made.underlay.host(1)
        exposed = weave(host, "expose").strip()
        if fastdp:
            wait_until("it is fast", lambda: all_fast(made), 20)
        run(*inside(host.namespace, "ip", "addr", "flush", "dev", "weave"))
        wait_until("the host talks", lambda: ping(two.namespace, exposed), BACK)
        run(*inside(host.namespace, "ip", "link", "del", "weave"))
        wait_until("they talk again", lambda: ping(one.namespace, two.address) and ping(two.namespace, exposed), BACK)
        repairs = [row["What"] for row in json.loads(weave(host, "report"))["Bridge"]["Repairs"]]
        assert f"address {exposed}/12 was gone" in repairs and "the bridge was gone" in repairs
        assert two.namespace in weave(made.underlay.host(2), "ps")
        assert one.namespace in weave(host, "ps")


def test_the_port_of_an_attached_bridge_is_restored() -> None:
    with cluster() as made:
        router = made.start(1, [])
        host = router.host.namespace
        run("ip", "-n", host, "link", "add", "docker9", "type", "bridge")
        weave(router.host, "attach-bridge", "docker9")
        run("ip", "-n", host, "link", "set", "vethwebldocker9", "nomaster")
        wait_until("it is back", lambda: "master weave" in run("ip", "-n", host, "link", "show", "vethwebldocker9"), 20)


def test_an_address_of_an_earlier_cluster_leaves_the_bridge() -> None:
    """The state was wiped, the bridge was not; the address is another host's now."""
    with cluster(ipam="10.32.0.0/12") as made:
        first = made.underlay.host(1)
        made.start(1, [])
        taken = weave(first, "expose").strip()
        second = made.underlay.host(2).namespace
        run(*inside(second, "ip", "link", "add", "weave", "type", "bridge"))
        for address in (f"{taken}/12", "192.168.200.1/24"):
            run(*inside(second, "ip", "address", "add", address, "dev", "weave"))
        router = made.start(2, [1])
        wait_until("it is taken off", lambda: f"Took {taken}/12 from bridge weave" in router.log, 30)
        assert taken not in run(*inside(second, "ip", "-brief", "address", "show", "dev", "weave"))
        document = json.loads(weave(made.underlay.host(2), "report"))
        assert document["Exposure"]["Found"] == ["192.168.200.1/24"]
        assert "192.168.200.1/24 before this router" in weave(made.underlay.host(2), "doctor", check=False)
