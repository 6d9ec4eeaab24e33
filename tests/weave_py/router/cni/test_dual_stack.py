"""Pods with both families: a real router, the plugin as a runtime calls it, pods as namespaces."""

import socket
from collections.abc import Iterator

import pytest

from lab.router import RANGE, wait_until
from tests.clusters import Cluster, cluster
from tests.namespaces import namespace, run, within
from tests.weave_py.router.cni.plugin import CONFLIST, Plugin

pytestmark = pytest.mark.release

PREFIX = "fd12:3456:789a::/64"


@pytest.fixture(scope="module")
def node() -> Iterator[Cluster]:
    with cluster(ipam=RANGE) as made:
        made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"), "--ipalloc-range6", PREFIX)
        yield made


@pytest.fixture(scope="module")
def plugin(node: Cluster) -> Plugin:
    return Plugin(node.directory, node.directory / "h1/weaver.sock", node.directory / "h1/cni")


def test_add_assigns_both_families_and_both_work_at_once(node: Cluster, plugin: Plugin) -> None:
    with namespace() as pod, namespace() as other:
        result, second = plugin.add("a" * 64, pod), plugin.add("b" * 64, other)
        four, six = result["ips"]
        assert (four["address"], six["address"]) == ("10.32.0.1/12", "fd12:3456:789a::a20:1/108")
        assert (four["gateway"], six["gateway"]) == ("10.32.0.2", "fd12:3456:789a::a20:2")
        everywhere = [{"dst": "0.0.0.0/0", "gw": four["gateway"]}, {"dst": "::/0", "gw": six["gateway"]}]
        assert result["routes"] == everywhere
        assert f"default via {six['gateway']} dev eth0" in run("ip", "-n", pod, "-6", "route")
        assert "tentative" not in run("ip", "-n", pod, "addr")
        underlay = node.underlay.host(1).address6
        for target in (second["ips"][1]["address"].partition("/")[0], six["gateway"], underlay):
            run("ip", "netns", "exec", pod, "ping", "-c", "1", "-W", "2", target)
        # ADD is idempotent. CHECK succeeds, and fails once something is removed.
        assert plugin.add("a" * 64, pod) == result
        left = {**CONFLIST, "prevResult": result}
        assert plugin.call("CHECK", "a" * 64, pod, configuration=left).status == 0
        run("ip", "-n", pod, "-6", "route", "del", "default")
        lost = plugin.call("CHECK", "a" * 64, pod, configuration=left)
        assert "the default route is missing" in lost.text
        run("ip", "-n", pod, "addr", "del", six["address"], "dev", "eth0")
        lost = plugin.call("CHECK", "a" * 64, pod, configuration=left)
        assert "address fd12:3456:789a::a20:1 is missing" in lost.text
        plugin.delete("a" * 64, pod)
        plugin.delete("b" * 64, other)
        wait_until("both are gone", lambda: "aaaa" not in node.routers[1].get("/ip"), 10)


def test_first_ipv6_packet_is_not_delayed_by_duplicate_address_detection(node: Cluster, plugin: Plugin) -> None:
    """No address is tentative, which would delay the first packet by a second."""
    with namespace() as far:
        target = plugin.add("f0", far)["ips"][1]["address"].partition("/")[0]
        with within(far, lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)) as server:
            server.bind((target, 0))
            server.settimeout(10)
            for number in range(1, 6):
                with namespace() as pod:
                    own = plugin.add(f"f{number}", pod)["ips"][1]["address"].partition("/")[0]
                    assert "tentative" not in run("ip", "-n", pod, "-6", "address", "show", "scope", "global")
                    with within(pod, lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)) as client:
                        client.sendto(b"first", server.getsockname())
                    assert server.recvfrom(9)[1][0] == own
                    plugin.delete(f"f{number}", pod)
        plugin.delete("f0", far)


def test_spoofed_ipv6_source_is_dropped(node: Cluster, plugin: Plugin) -> None:
    with namespace() as pod:
        gateway = plugin.add("g1", pod)["ips"][1]["gateway"]
        run("ip", "netns", "exec", pod, "ping", "-c", "1", "-W", "2", gateway)
        run("ip", "-n", pod, "addr", "add", "fd12:3456:789a::a20:99/108", "dev", "eth0", "nodad")
        ping = ("ip", "netns", "exec", pod, "ping", "-c", "1", "-W", "1")
        assert " 0 received" in run(*ping, "-I", "fd12:3456:789a::a20:99", gateway, check=False)
        plugin.delete("g1", pod)


def test_requested_address_of_either_family_selects_both(node: Cluster, plugin: Plugin) -> None:
    with namespace() as pod:
        for ips in (["10.40.0.7"], ["fd12:3456:789a::a28:7"], ["fd12:3456:789A:0::A28:7/64", "10.40.0.7/12"]):
            configuration = {**CONFLIST, "runtimeConfig": {"ips": ips}}
            found = [each["address"] for each in plugin.add("s1", pod, configuration=configuration)["ips"]]
            assert found == ["10.40.0.7/12", "fd12:3456:789a::a28:7/108"]
        for ips, message in (
            (["fd00::7"], "does not belong to an address of fd12:3456:789a::/64"),
            (["10.40.0.7/12", "fd12:3456:789a::a28:8"], "10.40.0.7/12 comes with fd12:3456:789a::a28:7/108"),
            (["fd00::7", "fd00::8"], "more than one IPv6 address was requested"),
        ):
            refused = plugin.call("ADD", "s2", pod, "eth1", configuration={**CONFLIST, "runtimeConfig": {"ips": ips}})
            assert message in refused.document["msg"]
        plugin.delete("s1", pod)


def test_configured_routes_replace_the_default_routes(node: Cluster, plugin: Plugin) -> None:
    with namespace() as pod:
        routes = [{"dst": "fd77::/64"}, {"dst": "10.9.0.0/16", "gw": "10.32.0.1"}]
        six = plugin.add("r1", pod, configuration={**CONFLIST, "ipam": {"routes": routes}})["ips"][1]
        assert f"fd77::/64 via {six['gateway']} dev" in run("ip", "-n", pod, "-6", "route")
        assert "default" not in run("ip", "-n", pod, "-6", "route")
        plugin.delete("r1", pod)


def test_results_of_old_versions_have_both_families(node: Cluster, plugin: Plugin) -> None:
    with namespace() as pod:
        old = plugin.add("v1", pod, configuration={**CONFLIST, "cniVersion": "0.2.0"})
        assert old["ip6"]["ip"].startswith("fd12:3456:789a::")
        assert [route["dst"] for route in old["ip6"]["routes"]] == ["::/0"]
        newer = plugin.add("v1", pod, configuration={**CONFLIST, "cniVersion": "0.4.0"})
        assert [each["version"] for each in newer["ips"]] == ["4", "6"]
        plugin.delete("v1", pod)


def test_result_lists_addresses_in_the_order_of_ip_families() -> None:
    with cluster(ipam=RANGE) as made, namespace() as pod:
        socket = made.directory / "h1/weaver.sock"
        made.start(1, [], "--socket", str(socket), "--ipalloc-range6", PREFIX, "--ip-families", "6,4")
        plugin = Plugin(made.directory, socket, made.directory / "h1/cni")
        result = plugin.add("o1", pod)
        found = [each["address"] for each in result["ips"]]
        assert found == ["fd12:3456:789a::a20:1/108", "10.32.0.1/12"]
        assert plugin.call("CHECK", "o1", pod, configuration={**CONFLIST, "prevResult": result}).status == 0
        # GC frees both addresses of a pod that the runtime does not know any more.
        known = {**CONFLIST, "cniVersion": "1.1.0", "cni.dev/valid-attachments": []}
        assert plugin.call("GC", configuration=known).status == 0
        wait_until("its addresses are free", lambda: '"o1"' not in made.routers[1].get("/ip"), 10)
        assert found[0] not in run("ip", "-n", made.underlay.host(1).namespace, "-6", "route")


def test_ipv6_only_pods_get_one_address_and_reach_each_other() -> None:
    with cluster(ipam=RANGE) as made, namespace() as pod, namespace() as other:
        socket = made.directory / "h1/weaver.sock"
        made.start(1, [], "--socket", str(socket), "--ipalloc-range6", PREFIX, "--ip-families", "6")
        plugin = Plugin(made.directory, socket, made.directory / "h1/cni")
        result, second = plugin.add("a1", pod), plugin.add("a2", other)
        (six,) = result["ips"]
        assert result["routes"] == [{"dst": "::/0", "gw": six["gateway"]}]
        assert "inet " not in run("ip", "-n", pod, "addr", "show", "eth0")
        for target in (second["ips"][0]["address"].partition("/")[0], made.underlay.host(1).address6):
            run("ip", "netns", "exec", pod, "ping", "-c", "1", "-W", "2", target)
        assert plugin.call("CHECK", "a1", pod, configuration={**CONFLIST, "prevResult": result}).status == 0
        plugin.delete("a1", pod)
        wait_until("its address is free", lambda: '"a1"' not in made.routers[1].get("/ip"), 10)


@pytest.mark.parametrize("routes", [[], [{"dst": "0.0.0.0/0"}]])
def test_two_networks_share_a_gateway_outside_their_subnets(plugin: Plugin, routes: list[dict[str, str]]) -> None:
    container = f"m{len(routes)}"
    with namespace() as pod:
        for interface, subnet in (("eth0", "10.41.0.0/24"), ("net1", "10.42.0.0/24"), ("net1", "10.42.0.0/24")):
            configuration = {**CONFLIST, "name": interface, "ipam": {"subnet": subnet, "routes": routes}}
            result = plugin.add(container, pod, interface=interface, configuration=configuration)
        for family in ("-4", "-6"):
            default, backup = run("ip", "-n", pod, family, "route", "show", "default").splitlines()
            assert "dev eth0" in default and "dev net1" in backup
        for gateway in filter(None, (address.get("gateway") for address in result["ips"])):
            run("ip", "netns", "exec", pod, "ping", "-c", "1", "-W", "10", gateway)
        plugin.delete(container, pod)
        wait_until("eth0 is gone", lambda: "eth0" not in run("ip", "-n", pod, "link"), 30)
        assert all("dev net1" in run("ip", "-n", pod, "route", "get", ip) for ip in ("192.0.2.1", "2001:db8::1"))
        plugin.delete(container, pod, interface="net1")
