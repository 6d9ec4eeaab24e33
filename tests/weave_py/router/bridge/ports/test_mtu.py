"""MTUs of containers follow the bridge's, which follows the underlay's."""

from linux.netlink.links import list_bridge_ports
from tests.namespaces import namespace, run, within
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.ports.mtu import find_underlays, update_container_mtus


def test_container_mtu_follows_the_bridge_unless_it_was_chosen() -> None:
    with namespace() as host, namespace() as container:
        within(host, lambda: ensure_bridge("weave", "02:00:00:00:00:01", 9000))
        run(
            "ip",
            "-n",
            host,
            "link",
            "add",
            "vethwepl1",
            "mtu",
            "9000",
            "type",
            "veth",
            "peer",
            "name",
            "ethwe",
            "mtu",
            "9000",
        )
        run("ip", "-n", host, "link", "set", "vethwepl1", "master", "weave", "up")
        run("ip", "-n", host, "link", "set", "ethwe", "netns", container)
        assert within(host, lambda: update_container_mtus("weave", 9000, 9000)) == []
        assert within(host, lambda: update_container_mtus("weave", 1376, None)) == [container]
        assert "mtu 1376 " in run("ip", "-n", container, "link", "show", "ethwe")
        assert {port.mtu for port in within(host, lambda: list_bridge_ports("weave"))} == {1376}
        assert within(host, lambda: update_container_mtus("weave", 1376, 1376)) == []
        assert within(host, lambda: update_container_mtus("weave", 9000, 1400)) == []
        assert within(host, lambda: update_container_mtus("weave", 9000, 1376)) == [container]
        assert "mtu 9000 " in run("ip", "-n", container, "link", "show", "ethwe")
        assert {port.mtu for port in within(host, lambda: list_bridge_ports("weave"))} == {9000}


def test_underlay_mtu_is_found_by_peer_or_default_route() -> None:
    with namespace() as host:
        assert within(host, find_underlays) == []
        run(
            "ip",
            "-n",
            host,
            "link",
            "add",
            "eth0",
            "mtu",
            "9000",
            "type",
            "veth",
            "peer",
            "name",
            "other",
            "mtu",
            "9000",
        )
        run("ip", "-n", host, "addr", "add", "10.99.0.1/24", "dev", "eth0")
        run("ip", "-n", host, "link", "set", "eth0", "up")
        run("ip", "-n", host, "route", "add", "default", "via", "10.99.0.254")
        assert within(host, find_underlays) == [(9000, False)]
        run("ip", "-n", host, "link", "set", "lo", "up")
        run("ip", "-n", host, "link", "set", "other", "mtu", "1420", "up")
        run("ip", "-n", host, "addr", "add", "10.98.0.1/24", "dev", "other")
        run("ip", "-n", host, "addr", "add", "fd98::1/64", "dev", "other", "nodad")
        peers = ["10.98.0.1", "10.98.0.2:6783", "[fd98::2]:6783", "fd98::3", "host2"]
        assert within(host, lambda: find_underlays(peers)) == [(1420, False), (1420, True), (1420, True)]
        run("ip", "-n", host, "route", "del", "default")
        run("ip", "-n", host, "route", "add", "default", "via", "fd98::fe")
        assert within(host, find_underlays) == [(1420, True)]
