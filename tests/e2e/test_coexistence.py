"""From launch to reset, the router leaves an operator's objects alone, even if their names resemble its own."""

import pytest

from fastdp.per_peer import netlink as per_peer
from lab.net import inside, run
from lab.router import RANGE, wait_until
from tests.clusters import cluster
from tests.namespaces import namespace, within
from tests.weave_py.router.bridge.iptables import LEGACY, NATIVE, iptables, works
from tests.weave_py.router.bridge.views import links
from weave_py.router.bridge.tap import TAP_NAME

DEVICES = (
    "datapath type bridge",
    "vxlan-100 master datapath type vxlan id 100 dstport 8472",
    "vxlan-200 type vxlan id 200 dstport 8472",
    "vxlan-4789 type vxlan external dstport 4789",
    "vethweb1 type veth peer web1",
)
RULES = (
    "-N WEAVE-ADMIN",
    "-A WEAVE-ADMIN -s 192.0.2.1 -j DROP",
    "-A INPUT -p tcp --dport 6783 -j WEAVE-ADMIN",
    "-A INPUT -i docker0 -p udp --dport 53 -j ACCEPT",
    "-A FORWARD -o weave -j DROP",
)


@pytest.fixture
def router():
    """A router that is not running, on an empty host."""
    with cluster(fastdp=True) as testbed:
        router = testbed.start(1, [])
        router.stop()
        router.reset_host()
        router.ipam = RANGE
        yield router


def describe_links(host):
    return {name: (link["ifindex"], link["mtu"], link.get("master")) for name, link in links(host).items()}


@pytest.mark.parametrize("program", [NATIVE, LEGACY])
def test_devices_and_rules_of_an_operator_survive_launch_repair_and_reset(router, program):
    host = router.host.namespace
    works(host, program)
    for device in DEVICES:
        run("ip", "-n", host, "link", "add", *device.split())
    for rule in RULES:
        iptables(host, program, *rule.split())
    before = describe_links(host), iptables(host, program, "-S")
    router.launch([])
    run("ip", "-n", host, "link", "set", "vxlan-6784", "nomaster")
    wait_until("the repair", lambda: router.report()["Bridge"]["Repairs"], 30)
    assert [repair["What"] for repair in router.report()["Bridge"]["Repairs"]] == ["vxlan-6784 was off the bridge"]
    router.weave("reset")
    assert (describe_links(host), iptables(host, program, "-S")) == before


def test_commands_use_the_bridge_that_the_router_was_launched_with(router):
    host = router.host.namespace
    before = describe_links(host)
    router.launch([], "--weave-bridge", "weave1")
    with namespace() as container:
        address = router.weave("attach", container).strip()
        assert address in router.weave("ps")
        assert router.weave("bridge-type") == "bridge\n"
        run(*inside(container, "ping", "-c1", "-W30", router.weave("expose").strip()))
        router.weave("reset")
        assert describe_links(host) == before


@pytest.mark.parametrize("remaining_port", ["vxlan", "per-peer", "container"])
def test_forced_reset_removes_the_renamed_bridge_of_a_stopped_router(router, remaining_port):
    host = router.host.namespace
    before = describe_links(host)
    router.launch([], "--weave-bridge", "weave1", *([] if remaining_port == "vxlan" else ["--no-fastdp"]))
    with namespace() as container:
        if remaining_port == "container":
            router.weave("attach", container)
        router.stop()
        if remaining_port == "per-peer":
            within(host, lambda: per_peer.create_device("vxlan-p2", "1 2", ("127.0.0.1",) * 2, 6784, (1, 2), 1376))
            within(host, lambda: per_peer.join_bridge("weave1", "vxlan-p2", TAP_NAME))
        router.weave("reset", "--force", "--db-prefix", str(router.directory / "weave"))
        assert describe_links(host) == before


def test_reset_keeps_an_operators_bridge_that_the_router_shared(router):
    host = router.host.namespace
    run("ip", "-n", host, "link", "add", "br0", "type", "bridge")
    run("ip", "-n", host, "link", "add", "uplink", "master", "br0", "type", "veth", "peer", "switch")
    own = ["192.0.2.1/24", "2001:db8::1/64"]
    for address in own:
        run("ip", "-n", host, "address", "add", address, "dev", "br0")
    before = set(links(host))
    router.launch([], "--weave-bridge", "br0", "--ipalloc-range6", "fd12::/64")
    assert len(router.weave("expose").split()) == 2
    router.weave("reset")
    assert set(links(host)) == before
    assert links(host)["uplink"]["master"] == "br0"
    assert run("ip", "-n", host, "-brief", "address", "show", "br0", "scope", "global").split()[2:] == own
