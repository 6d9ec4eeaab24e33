"""Options, images and the life of networks with a real engine and Compose. Each test shares one engine among cases."""

import json
import re

import pytest

from lab.net import LabError
from lab.router import wait_until
from tests.weave_py.hosts.docker.docker_host import docker_hosts
from tests.weave_py.hosts.docker.manual import TABLE
from tests.weave_py.hosts.docker.scenarios import EXAMPLE, MESH, list_leftovers, pings, resolve_name, start

pytestmark = [pytest.mark.release, pytest.mark.timeout(600), pytest.mark.usefixtures("real_compose")]
GROUPS = "224.0.0.0/4"
PROJECT = """
services:
  app:
    image: busybox
    stop_signal: SIGKILL
    networks:
      front: {ipv4_address: 10.40.0.9, aliases: [shop], link_local_ips: [169.254.7.7]}
      back: {}
networks:
  front:
    name: named
    driver: weavemesh
    attachable: true
    labels: {team: shop}
    driver_opts:
      works.weave.multicast: "true"
      com.docker.network.driver.mtu: 1200
      com.docker.network.container_iface_prefix: mesh
    ipam:
      driver: weavemesh
      config: [{subnet: 10.40.0.0/24, gateway: 10.40.0.1, aux_addresses: {floating: 10.40.0.2}}]
  back:
    driver: weavemesh
    internal: true
    driver_opts: {works.weave.multicast: "true"}
    ipam: {driver: weavemesh, config: [{subnet: 10.40.1.0/24, ip_range: 10.40.1.128/25}]}
"""


def inside(host, container, *command):
    return host.docker("exec", container, *command)


def holders(host):
    """The identifiers that hold addresses, without the host's own."""
    script = "import urllib.request as u; print(u.urlopen('http://127.0.0.1:6784/ip').read().decode())"
    owned = json.loads(host.run("python3", "-c", script))["owned"] or ()
    return {each["containerid"] for each in owned} - {"weave:expose"}


def log(host):
    return "".join(path.read_text() for path in host.directory.glob("weave*.log"))


def test_options_of_compose_and_command_line_are_applied_or_refused():
    with docker_hosts(1, "wp") as (host,):
        start(host, 1, "--ipalloc-range6", "fd12::/64")
        for command in ("create", "connect"):
            flags = set(re.findall(r"^ +(?:-\w, )?(--[\w-]+)", host.docker("network", command, "--help"), re.MULTILINE))
            assert flags and not flags - {"--help"} - TABLE.keys()
        check_project(host)
        check_ipv6(host)
        check_derived_subnets(host)
        check_refusals(host)

        # The host has a route to the default subnet, which makes the engine request another pool.
        host.weave("expose")
        host.docker("network", "create", *MESH, "unnumbered")
        host.container("guest", network="unnumbered")
        assert pings(host, "guest", host.container("member"))

        template = ("--ipam-driver", "weavemesh", "--subnet", "10.42.0.0/24", "--aux-address", "kept=10.42.0.1")
        host.docker("network", "create", "--config-only", *template, "template")
        host.docker("network", "create", *MESH[:2], "--config-from", "template", "copy")
        assert host.container("copied", network="copy") not in ("", "10.42.0.1")


def check_project(host):
    shop = host.project("shop", PROJECT)
    host.compose(shop, "up", "-d")
    links, addresses = (inside(host, "shop-app-1", "ip", "-o", kind) for kind in ("link", "addr"))
    assert re.search(r"mesh0.* mtu 1200 ", links) and not re.search(r"ethwe0.* mtu 1200 ", links)
    assert " 10.40.0.9/24 " in addresses and " 169.254.7.7/16 " in addresses
    assert int(host.address("shop-app-1", "shop_back").removeprefix("10.40.1.")) >= 128
    wait_until("the alias", lambda: resolve_name(host, "shop") == "10.40.0.9", 30)
    assert {"weave:gateway:10.40.0.1", "weave:aux:10.40.0.2"} <= holders(host)
    with pytest.raises(LabError, match="weave:aux"):
        host.container("intruder", "--ip", "10.40.0.2", network="named")
    host.docker("rm", "intruder")

    # Whichever network is left has the multicast route.
    (device,) = re.findall(rf"{GROUPS} dev (\w+)", inside(host, "shop-app-1", "ip", "route"))
    host.docker("network", "disconnect", "named" if device == "mesh0" else "shop_back", "shop-app-1")
    assert GROUPS in inside(host, "shop-app-1", "ip", "route")
    host.docker("network", "connect", "named" if device == "mesh0" else "shop_back", "shop-app-1")
    host.compose(shop, "down")
    wait_until("nothing is held", lambda: not holders(host), 60)


def check_ipv6(host):
    subnets = ("--ipv6", "--subnet", "10.41.0.0/24", "--subnet", "fd12::/64")
    host.docker("network", "create", *MESH, *subnets, "--gateway", "fd12::1", "--aux-address", "a=fd12::a29:1", "six")
    assert holders(host) == {"weave:aux:fd12::a29:1"}
    host.container("both", "--ip", "10.41.0.7", "--ip6", "fd12::a29:7", network="six")
    assert " fd12::a29:7/" in inside(host, "both", "ip", "-o", "addr")
    host.docker("rm", "-f", "both")
    host.docker("network", "rm", "six")
    assert not holders(host)


def check_derived_subnets(host):
    """A container joins two networks without an IPv6 subnet, one of which has a range of one address."""
    host.docker("network", "create", *MESH, "--ipv6", "--subnet", "10.43.0.0/24", "--ip-range", "10.43.0.7/32", "one")
    host.docker("network", "create", *MESH, "--ipv6", "--subnet", "10.44.0.0/24", "two")
    assert host.container("twice", network="one") == "10.43.0.7"
    host.docker("network", "connect", "--ip", "10.44.0.9", "two", "twice")
    host.docker("restart", "-t", "0", "twice")
    addresses = inside(host, "twice", "ip", "-o", "addr")
    assert " fd12::a2b:7/120 " in addresses and " fd12::a2c:9/120 " in addresses
    host.docker("rm", "-f", "twice")
    host.docker("network", "rm", "one", "two")


def check_refusals(host):
    refused = [
        (("-o", "com.docker.network.bridge.enable_icc=false"), "enable_icc is not supported"),
        (("-o", "com.docker.network.driver.mtu=65536"), "exceeds the mesh's MTU"),
        (("--ipam-opt", "foo=bar"), "--ipam-opt foo"),
        (("--ingress",), "[Ii]ngress"),
    ]
    if host.engine_release >= 28:
        refused.append((("--ipv4=false", "--ipv6"), "--ipv4=false"))
    for flags, reason in refused:
        with pytest.raises(LabError, match=f"Error response.*{reason}"):
            host.docker("network", "create", *MESH, *flags, "refused")
    with pytest.raises(LabError, match="option foo is not supported"):
        host.container("odd", network="name=weave,driver-opt=foo=bar")
    host.docker("network", "create", *MESH, "--subnet", "10.2.0.0/24", "outside")
    with pytest.raises(LabError, match="--ipalloc-range"):
        host.container("far", network="outside")


def test_only_the_user_marks_a_container_and_no_image_stops_names():
    with docker_hosts(1, "wi") as (host,):
        start(host)
        host.import_image("labelled", "LABEL works.weave.cidr=10.32.0.77/12")
        host.import_image("variable", "ENV WEAVE_CIDR=10.32.0.78/12")
        labels = host.directory / "labels"
        labels.write_text("".join(f"m{number}={'x' * 50_000}\n" for number in range(40)))
        for name, *words in (
            ("by-label", "--network", "none", "labelled"),
            ("by-variable", "variable"),
            ("elsewhere", "--network", "weave", "-e", "WEAVE_CIDR=", "busybox"),
            ("large", "--network", "weave", "--label-file", str(labels), "busybox"),
            ("by-user", "--network", "none", "-l", "works.weave.cidr=10.32.0.79/12", "variable"),
        ):
            host.docker("run", "-d", "--pull", "never", "--name", name, *words)
        wait_until("the user's address", lambda: resolve_name(host, "by-user") == "10.32.0.79", 30)
        wait_until("the name of the large container", lambda: resolve_name(host, "large"), 30)
        wait_until("a line for each image", lambda: log(host).count("its image has the same value") == 2, 30)
        wait_until("a line for the other network", lambda: log(host).count("add network_mode: bridge") == 1, 30)
        assert "ethwe" not in inside(host, "by-label", "ip", "link") + inside(host, "by-variable", "ip", "link")
        assert log(host).count("Watching Docker's containers") == 1


def test_network_weave_returns_after_prune_with_ipv6_and_the_example_routes_multicast():
    def remedies():
        return host.weave("doctor", check=False)

    def has_ipv6():
        return host.docker("network", "inspect", "-f", "{{.EnableIPv6}}", "weave", check=False) == "true"

    with docker_hosts(1, "wu") as (host,):
        start(host, 1, "--ipalloc-range6", "auto")
        # The first address creates the ring, and with it the prefix.
        host.container("first")
        wait_until("the finding", lambda: "docker network rm weave" in remedies(), 30)
        host.docker("rm", "-f", "first")
        assert "weave" in host.docker("network", "prune", "-f").split()
        wait_until("the network with IPv6", has_ipv6, 60)
        host.container("second")
        assert " fd" in inside(host, "second", "ip", "-o", "addr")
        assert "docker network rm weave" not in remedies()

        host.compose(EXAMPLE, "up", "-d", "web")
        assert f"{GROUPS} dev ethwe0" in inside(host, "compose-web-1", "ip", "route")


def test_objects_removed_while_no_router_ran_are_cleaned_up():
    """The engine waits 15 s for each call that no router answers."""
    with docker_hosts(1, "wg") as (host,):
        start(host)
        host.docker("network", "create", *MESH, "--subnet", "10.40.0.0/24", "--gateway", "10.40.0.1", "gone")
        address = host.container("ended")
        host.weave("stop")
        both = "docker rm -f ended & docker network rm gone; wait"
        assert sorted(host.lines("sh", "-c", both)) == ["ended\n", "gone\n"]
        assert any("vethwl" in line for line in host.run("ip", "-o", "link").splitlines())
        host.launch("--ipalloc-init=consensus=1")
        wait_until(
            "nothing left", lambda: not list_leftovers(host) and "weave:gateway:10.40.0.1" not in holders(host), 60
        )
        assert host.container("again", "--ip", address) == address


def test_multicast_route_moves_to_a_network_that_the_previous_router_has_joined():
    with docker_hosts(1, "wm") as (host,):
        start(host)
        for number, multicast in enumerate(("true", "false", "true")):
            flags = f"--subnet=10.40.{number}.0/24", f"--opt=works.weave.multicast={multicast}"
            host.docker("network", "create", *MESH, *flags, f"net{number}")
        host.container("app", network="net0")
        for network in ("net1", "net2"):
            host.docker("network", "connect", network, "app")
        host.launch("--replace")
        host.docker("network", "disconnect", "net0", "app")
        assert re.findall(rf"{GROUPS} dev (\w+)", inside(host, "app", "ip", "route")) == ["ethwe2"]
        host.docker("network", "connect", "net0", "app")
        host.docker("network", "disconnect", "net0", "app")
        assert re.findall(rf"{GROUPS} dev (\w+)", inside(host, "app", "ip", "route")) == ["ethwe2"]


def test_multicast_route_moves_between_the_plugin_and_an_attached_interface():
    with docker_hosts(1, "wm") as (host,):
        start(host)
        host.container("app")
        host.weave("attach", "192.168.7.7/24", "app")
        host.docker("network", "disconnect", "weave", "app")
        assert re.findall(rf"{GROUPS} dev (\w+)", inside(host, "app", "ip", "route")) == ["ethwe"]
        host.docker("network", "connect", "weave", "app")
        host.weave("detach", "app")
        wait_until("the plugin's interface has the route", lambda: GROUPS in inside(host, "app", "ip", "route"), 60)
