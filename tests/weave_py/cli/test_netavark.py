"""The netavark plugin, as netavark calls it: each option in docs/hosts/podman.md is implemented or refused."""

import contextlib
import itertools
import json
import re
import select
import socket
import subprocess
import sys
from collections.abc import Iterator
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from lab.net import NETNS, LabError, inside, run
from lab.router import RANGE, Router, socket_in, wait_until
from lab.traffic import lookup, ping
from tests.clusters import cluster
from tests.namespaces import namespace
from weave_py.hosts.docker import netavark
from weave_py.hosts.docker.netavark import _await_dns_server
from weave_py.hosts.docker.podman_options import NetavarkError, PodmanOptions, create_network, parse_attachment
from weave_py.router.cni.install import CNI_SHIM

MANUAL = Path(__file__).parents[3] / "docs/hosts/podman.md"
NETWORK = {"name": "net", "id": "1" * 64, "driver": "weave", "dns_enabled": True, "internal": False}
SUBNET = {"subnet": "10.40.0.0/24"}
_numbers = itertools.count(1)

# What podman passes for the options in the manual, except for `--opt` and `name=value`.
NETWORK_FIELDS: dict[str, dict[str, Any]] = {
    "--driver weave": {},
    "--subnet 10.40.0.0/24": {"subnets": [SUBNET]},
    "--subnet fd12::/64": {"subnets": [{"subnet": "fd12::/64"}]},
    "--ipv6": {"ipv6_enabled": True},
    "--internal": {"internal": True},
    "--route 192.0.2.0/24,10.32.0.9,7": {"routes": [{"destination": "192.0.2.0/24", "gateway": "10.32.0.9"}]},
    "--disable-dns": {"dns_enabled": False},
    "--label a=b": {"labels": {"a": "b"}},
    "--ignore": {},
    "--gateway 10.40.0.1": {"subnets": [{**SUBNET, "gateway": "10.40.0.1"}]},
    "--ip-range 10.40.0.0/25": {"subnets": [{**SUBNET, "lease_range": {"start_ip": "10.40.0.1"}}]},
    "--ipam-driver host-local": {"ipam_options": {"driver": "host-local"}},
    "--interface-name br7": {"network_interface": "br7"},
    "--dns 192.0.2.53": {"network_dns_servers": ["192.0.2.53"]},
}


def list_documented(heading: str) -> list[tuple[str, str]]:
    """The options in a table of the manual, each with its result."""
    section = MANUAL.read_text().split(f"## Options of `{heading}`")[1].split("\n## ")[0]
    rows = re.findall(r"(?m)^\| (`.*?) \| (\w+) \|", section)
    return [(option, result) for options, result in rows for option in re.findall("`(.*?)`", options)]


def make_request(network: dict[str, Any], name: str = "job", **container: Any) -> dict[str, Any]:
    ident = f"db{next(_numbers):010x}".ljust(64, "0")
    options = {"interface_name": "eth0", **container, "aliases": [*container.get("aliases", ()), ident[:12]]}
    return {"container_id": ident, "container_name": name, "network": network, "network_options": options}


@pytest.mark.parametrize(("option", "result"), list_documented("podman network create"))
def test_network_option_has_its_documented_result(option: str, result: str) -> None:
    flag, _, value = option.partition(" ")
    name, _, text = value.partition("=")
    network = {**NETWORK, **({"options": {name: text}} if flag == "--opt" else NETWORK_FIELDS[option])}
    if result == "refused":
        with pytest.raises(NetavarkError, match=f"^{flag}{' ' + name if flag == '--opt' else ''}.*: ."):
            create_network(network)
        return
    ports = [{"container_port": 80, "host_port": 8080}] if name == "ignore_published_ports" else None
    options, warnings = parse_attachment({**make_request(create_network(network)), "port_mappings": ports})
    equals_default = option in ("--driver weave", "--ipv6", "--label a=b", "--ignore", "--opt dns=true")
    assert (options == PodmanOptions(), warnings) == (equals_default, [])


@pytest.mark.parametrize("option", [each for each, result in list_documented("podman run") if result == "refused"])
def test_container_option_is_refused_by_name(option: str) -> None:
    name, equals, value = option.partition("=")
    request = make_request(create_network(NETWORK), options={name: value} if equals else None)
    request["port_mappings"] = None if equals else [{"container_port": 80, "host_port": 8080}]
    with pytest.raises(NetavarkError, match=f"^{name.split()[0]}: ."):
        parse_attachment(request)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"subnets": [SUBNET, {"subnet": "10.41.0.0/24"}]}, "--subnet 10.41.0.0/24"),
        ({"options": {"mtu": "12"}}, "--opt mtu=12"),
        ({"options": {"mtu": "9" * 5000}}, "--opt mtu=9"),
        ({"options": {"mtu": "1300", "com.docker.network.driver.mtu": "1200"}}, "differ"),
        ({"options": {"metric": "-1"}}, "--opt metric=-1"),
        ({"options": {"metric": "5"}, "internal": True}, "--opt metric"),
        ({"options": {"no_default_route": "maybe"}}, "--opt no_default_route=maybe"),
        ({"routes": [{"destination": "192.0.2.0/24", "route_type": "blackhole"}]}, "--route 192.0.2.0/24"),
        ({"routes": [{"destination": "192.0.2.0/24", "gateway": "fd12::1"}]}, "--route 192.0.2.0/24"),
    ],
)
def test_bad_value_is_refused(fields: dict[str, Any], text: str) -> None:
    with pytest.raises(NetavarkError, match=text):
        create_network({**NETWORK, **fields})


def test_network_of_an_earlier_release_works_as_before_with_warnings() -> None:
    stored = {"dns_enabled": False, "ipam_options": {"driver": "weave"}, "subnets": [SUBNET]}
    network = {**NETWORK, **stored, "internal": True, "options": {"isolate": "true"}}
    container = {"static_ips": ["10.40.0.5", "10.40.0.6"], "options": {"host_interface_name": "port7"}}
    options, warnings = parse_attachment(make_request(network, **container))
    assert options == PodmanOptions("10.40.0.0/24", addresses=("10.40.0.5",))
    assert all(word in " ".join(warnings) for word in ("--internal", "--opt isolate", "host_interface_name", "ip="))
    with pytest.raises(NetavarkError, match="several ip="):
        parse_attachment(make_request(create_network(NETWORK), **container))


@pytest.fixture(scope="module")
def router() -> Iterator[Router]:
    with cluster(ipam=RANGE, dns=True) as made:
        yield made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"), "--ipalloc-range6", "fd12::/64")


def call_plugin(router: Router, document: dict[str, Any], *arguments: str) -> Any:
    """The plugin's output, which has the key `error` if the call failed."""
    variables = (f"WEAVE_CNI_SOCKET={router.directory}/weaver.sock", f"WEAVE_CNI_SPOOL={router.directory}/cni")
    command = inside(
        router.host.namespace, "env", *variables, sys.executable, "-m", "weave_py.cli.netavark", *arguments
    )
    done = subprocess.run(command, input=json.dumps(document), capture_output=True, text=True, timeout=300, check=False)
    assert done.stderr == ""
    return json.loads(done.stdout or "{}")


@contextlib.contextmanager
def attach(router: Router, fields: dict[str, Any], name: str = "job", **container: Any) -> Iterator[tuple[str, Any]]:
    """Yield the namespace of a container on a new network, and the result of `setup`."""
    request = make_request(call_plugin(router, {**NETWORK, **fields}, "create"), name, **container)
    with namespace() as netns_name:
        result = call_plugin(router, request, "setup", str(NETNS / netns_name))
        try:
            yield netns_name, result
        finally:
            if "error" not in result:
                assert call_plugin(router, request, "teardown", str(NETNS / netns_name)) == {}
        wait_until("its address is free", lambda: request["container_id"] not in router.list_allocations(), 30)


def list_routes(netns_name: str) -> list[str]:
    """The routes with a gateway."""
    lines = "".join(run("ip", "-n", netns_name, family, "route") for family in ("-4", "-6")).splitlines()
    return [re.sub(r" (proto \w+|pref medium)", "", line).strip() for line in lines if "via" in line]


@pytest.mark.release
def test_names_exist_exactly_as_long_as_the_container(router: Router) -> None:
    # The container's id begins with its name.
    with attach(router, {}, "db", aliases=["store"]) as (_, result):
        assert result["dns_server_ips"] == [router.await_dns_address()]
        assert result["dns_search_domains"] == ["short.weave.local"]
        assert {line.split()[0] for line in router.weave("status", "dns").splitlines()} == {"db", "store"}
    wait_until("the names are gone", lambda: router.weave("status", "dns") == "", 5)


@pytest.mark.release
def test_container_gets_the_requested_interface(router: Router) -> None:
    fields = {"options": {"mtu": "1300"}, "ipv6_enabled": True, "dns_enabled": False}
    container = {"static_ips": ["fd12::a20:9", "10.32.0.9"], "static_mac": "02:00:00:00:00:09"}
    with attach(router, fields, interface_name="mesh0", **container) as (netns_name, result):
        subnets = [{"ipnet": "10.32.0.9/12"}, {"ipnet": "fd12::a20:9/108"}]
        assert result["interfaces"] == {"mesh0": {"mac_address": "02:00:00:00:00:09", "subnets": subnets}}
        assert (result["dns_server_ips"], result["dns_search_domains"]) == ([], [])
        assert " mtu 1300 " in run("ip", "-n", netns_name, "link", "show", "mesh0")


@pytest.mark.release
def test_internal_network_reaches_only_the_name_server(router: Router) -> None:
    with attach(router, {"internal": True, "subnets": [SUBNET]}) as (netns_name, result):
        (server,) = result["dns_server_ips"]
        assert not any(route.startswith("default") for route in list_routes(netns_name))
        assert lookup(netns_name, "job.weave.local", server) == ["10.40.0.1"]


@pytest.mark.release
@pytest.mark.parametrize("fields", [{"subnets": [SUBNET]}, {"dns_enabled": False}], ids=["own subnet", "no DNS"])
def test_queries_of_an_internal_container_are_not_forwarded(fields: dict[str, Any]) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        host = testbed.underlay.host(1).namespace
        flags = f"--socket={testbed.directory}/h1/weaver.sock", "--ipalloc-range6=fd12::/64", "--dns-upstream=127.0.0.9"
        router = testbed.start(1, [], *flags, password="secret")
        with (
            socket_in(host, socket.SOCK_DGRAM) as upstream,
            attach(router, {"name": "open"}) as (ordinary, _),
            attach(router, {"internal": True, **fields}, "db") as (internal, _),
        ):
            upstream.bind(("127.0.0.9", 53))
            server = router.await_dns_address()

            def is_forwarded(container: str, label: str) -> bool:
                for protocol in ("+notcp", "+tcp"):
                    query = (f"@{server}", f"{label}.example.com", protocol, "+tries=1", "+time=1")
                    run(*inside(container, "dig", *query), check=False)
                received = b""
                while select.select([upstream], [], [], 0)[0]:
                    received += upstream.recv(2000).lower()
                return label.encode() in received

            for _ in ("before a restart", "after it"):
                assert lookup(internal, "db.weave.local", server)
                assert not is_forwarded(internal, "private")
                wait_until("others are forwarded", lambda: is_forwarded(ordinary, "public"), 30)
                router.stop(kill=True)
                router = testbed.start(1, [], *flags, password="secret")
                router.await_dns_address()
            # What netavark's driver `bridge` sets up for a further network.
            run("ip", "-n", internal, "link", "add", "eth1", "up", "type", "veth", "peer", "name", "outer")
            run("ip", "-n", internal, "route", "add", "default", "dev", "eth1")
            wait_until("it has a way out", lambda: is_forwarded(internal, "routed"), 30)


@pytest.mark.release
def test_hide_keeps_the_gateway_of_a_container_unless_it_is_named(router: Router) -> None:
    with attach(router, {}) as (netns_name, _):
        gateway = list_routes(netns_name)[0].split()[2]
        with pytest.raises(LabError, match=f"{gateway}/12 stays exposed.* 'weave hide {gateway}/12'"):
            router.weave("hide")
        assert ping(netns_name, gateway)
        assert gateway in router.weave("hide", f"{gateway}/12").split()
        assert router.weave("hide") == "\n"
    with attach(router, {"internal": True}):
        assert gateway in router.weave("hide").split()


@pytest.mark.release
def test_routes_and_metric_are_applied(router: Router) -> None:
    routes = [{"destination": "192.0.2.0/24", "gateway": "10.32.0.9", "metric": 7}]
    routes.append({"destination": "2001:db8::/32", "gateway": "fd12::a20:9"})
    with attach(router, {"routes": routes, "options": {"metric": "200"}}) as (netns_name, _):
        assert [re.sub(r"default via \S+", "default", route) for route in list_routes(netns_name)] == [
            "default dev eth0 metric 200",
            "192.0.2.0/24 via 10.32.0.9 dev eth0 metric 7",
            "2001:db8::/32 via fd12::a20:9 dev eth0 metric 1024",
            "default dev eth0 metric 200",
        ]
    other_gateway = [{"destination": "0.0.0.0/0", "gateway": "10.32.0.9"}]
    with attach(router, {"routes": other_gateway, "options": {"no_default_route": "1"}}) as (netns_name, _):
        assert list_routes(netns_name) == ["default via 10.32.0.9 dev eth0"]


@pytest.mark.release
def test_route_that_the_kernel_refuses_leaves_nothing_behind(router: Router) -> None:
    with attach(router, {"routes": [{"destination": "192.0.2.0/24", "gateway": "198.51.100.1"}]}) as (
        netns_name,
        result,
    ):
        assert result["error"].startswith("--route 192.0.2.0/24,198.51.100.1: ")
        wait_until("its interface is gone", lambda: "eth0" not in run("ip", "-n", netns_name, "link"), 30)


def connect(router: Router, netns_name: str, interface: str, subnet: str, **fields: Any) -> dict[str, Any]:
    """Connect a container to a new network; returns the request, with the reported name server as `server`."""
    network = create_network({**NETWORK, "name": interface, "subnets": [{"subnet": subnet}], **fields})
    request = {**make_request(network, interface_name=interface), "container_id": netns_name}
    result = call_plugin(router, request, "setup", str(NETNS / netns_name))
    assert "error" not in result
    return {**request, "server": result["dns_server_ips"][0]}


def find_outgoing_interfaces(netns_name: str) -> set[str]:
    """The interfaces that the kernel selects for outside addresses of both families. Nothing is sent."""
    routes = (run("ip", "-n", netns_name, "-j", "route", "get", address) for address in ("192.0.2.1", "2001:db8::1"))
    return {json.loads(route)[0]["dev"] for route in routes}


@pytest.mark.release
def test_container_joins_and_leaves_networks_with_their_own_subnets(router: Router) -> None:
    with attach(router, {}), namespace() as netns_name:
        # The gateway is now in the default subnet, outside those below.
        requests = [
            connect(router, netns_name, "eth0", "10.41.0.0/24", internal=True),
            connect(router, netns_name, "eth1", "10.42.0.0/24"),
            connect(router, netns_name, "eth2", "10.43.0.0/24"),
            connect(router, netns_name, "eth3", "10.44.0.0/24", internal=True),
        ]
        # podman removes the server of a disconnected network from resolv.conf, whichever other network has it.
        assert len({request["server"] for request in requests}) == len(requests)
        for request, outgoing in zip(requests, ("eth1", "eth1", "eth2", ""), strict=True):
            if outgoing:
                assert find_outgoing_interfaces(netns_name) == {outgoing}
            else:
                assert not any(route.startswith("default") for route in list_routes(netns_name))
            assert lookup(netns_name, "job.weave.local", router.await_dns_address())
            assert all(lookup(netns_name, "job.weave.local", each["server"]) for each in (request, requests[-1]))
            assert call_plugin(router, request, "teardown", str(NETNS / netns_name)) == {}
            gone = f" {request['network_options']['interface_name']}@"
            wait_until("it is disconnected", lambda: gone not in run("ip", "-n", netns_name, "link"), 30)  # noqa: B023
        wait_until("its addresses are free", lambda: netns_name not in router.get("/ip"), 30)


@pytest.mark.release
def test_static_address_of_a_vanished_container_goes_to_its_successor(router: Router) -> None:
    request = make_request(create_network(NETWORK), static_ips=["10.32.7.7"])
    with namespace() as netns_name:
        assert "error" not in call_plugin(router, request, "setup", str(NETNS / netns_name))
        with attach(router, {}, static_ips=["10.32.7.7"]) as (_, result):
            assert "already owned" in result["error"]
        run("ip", "-n", netns_name, "link", "del", "eth0")
    with attach(router, {}, static_ips=["10.32.7.7"]) as (_, result):
        assert "error" not in result


def attach_by_cni(router: Router, netns_name: str, subnet: str) -> list[str]:
    """Attach as podman's CNI backend does, and return the addresses."""
    variables = (f"CNI_CONTAINERID={netns_name}", f"CNI_NETNS={NETNS / netns_name}", "CNI_IFNAME=eth0")
    (program := router.directory / netns_name / "weave-net").parent.mkdir()
    program.symlink_to(CNI_SHIM)
    shim = ("CNI_COMMAND=ADD", f"WEAVE_CNI_SOCKET={router.directory}/weaver.sock", str(program))
    network = {"cniVersion": "1.0.0", "name": "net", "type": "weave-net", "ipam": {"subnet": subnet}}
    command = inside(router.host.namespace, "env", *variables, *shim)
    result = json.loads(subprocess.check_output(command, input=json.dumps(network).encode(), timeout=300))
    return [entry["address"].partition("/")[0] for entry in result["ips"]]


@pytest.mark.release
def test_subnet_outside_the_default_one_has_dns_and_a_gateway_and_stays_isolated() -> None:
    with cluster(ipam=RANGE, dns=True) as made, namespace() as default, namespace() as one, namespace() as neighbour:
        flags = ("--ipalloc-default-subnet=10.32.0.0/16", "--ipalloc-range6=fd12::/64")
        router = made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"), *flags)
        host, outside = router.host.namespace, made.start(2, []).host.address
        run(*inside(host, "sysctl", "net.ipv4.ip_forward=1"))
        of_default, of_one = attach_by_cni(router, default, ""), attach_by_cni(router, one, "10.41.0.0/24")
        assert all(ping(one, address) for address in attach_by_cni(router, neighbour, "10.41.0.0/24"))
        with attach(router, {"subnets": [SUBNET]}, "web") as (web, result):
            for container in (one, web):
                assert lookup(container, "web.weave.local", result["dns_server_ips"][0]) and ping(container, outside)
            assert all(ping(host, address) for address in of_one)
            for source, targets in ((default, of_one), (web, of_one), (one, of_default)):
                assert not any(ping(source, address) for address in targets)
            router.stop()
            run(*inside(host, "nft", "flush", "ruleset"))
            assert not any(ping(default, address) for address in of_one)
            run("ip", "-n", host, "route", "del", "10.41.0.0/24")
            router = made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"), *flags)
            wait_until("the rules are restored", lambda: ping(one, outside), 60)
            assert not ping(default, of_one[0])
        router.weave("expose", "net:10.41.0.0/24")
        wait_until("no rule is left", lambda: "isolated" not in run(*inside(host, "nft", "list", "chains")), 60)
        listings = (("route", "show", "table", "all"), ("-4", "rule"), ("-6", "rule"))
        wait_until("nor a route", lambda: all("678300" not in run("ip", "-n", host, *each) for each in listings), 60)
        assert all(ping(default, address) for address in of_one)
        run("ip", "-n", host, "route", "add", "blackhole", "10.40.0.0/16")
        with attach(router, {"subnets": [SUBNET]}):
            assert "10.40.0.0/24" not in run("ip", "-n", host, "route")
            assert "no gateway for its containers in 10.40.0.0/24" in router.weave("doctor", check=False)


@pytest.mark.release
def test_only_published_addresses_of_an_isolated_subnet_pass_a_forward_policy_of_drop() -> None:
    with cluster(ipam=RANGE) as made, namespace() as container:
        host, outside = made.underlay.host(1), made.underlay.host(2).namespace
        run(*inside(host.namespace, "sysctl", "net.ipv4.ip_forward=1"))
        run(*inside(host.namespace, "iptables-nft", "-P", "FORWARD", "DROP"))
        flags = ("--socket", str(made.directory / "h1/weaver.sock"), "--ipalloc-default-subnet=10.32.0.0/16")
        (address,) = attach_by_cni(made.start(1, [], *flags), container, "10.41.0.0/24")
        rule = f"-t nat -A PREROUTING -d 10.41.0.200 -j DNAT --to {address}"
        run(*inside(host.namespace, "iptables-nft", *rule.split()))
        run("ip", "-n", outside, "route", "add", "10.41.0.0/24", "via", host.address)
        assert ping(outside, "10.41.0.200")
        assert not ping(outside, address)


@pytest.mark.release
def test_isolated_subnet_without_ipv4_has_dns() -> None:
    with cluster(ipam=RANGE, dns=True) as made:
        flags = ("--ipalloc-default-subnet=10.32.0.0/16", "--ipalloc-range6=fd12::/64", "--ip-families=6")
        router = made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"), *flags)
        with attach(router, {"subnets": [SUBNET]}, "web") as (netns_name, result):
            assert lookup(netns_name, "web.weave.local", result["dns_server_ips"][0], kind="AAAA")


@pytest.mark.release
def test_further_network_without_ipv4_gets_an_alias_of_the_name_server() -> None:
    with cluster(ipam=RANGE, dns=True) as made, namespace() as netns_name:
        flags = ("--ipalloc-range6", "fd12::/64", "--ip-families", "6")
        router = made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"), *flags)
        first, second = (connect(router, netns_name, f"eth{n}", f"10.4{n}.0.0/24")["server"] for n in range(2))
        assert first != second and lookup(netns_name, "job.weave.local", second, kind="AAAA")


@pytest.mark.release
def test_replies_from_published_ports_leave_by_the_bridge_network(router: Router) -> None:
    with attach(router, {"options": {"ignore_published_ports": "true"}}) as (netns_name, _):
        assert find_outgoing_interfaces(netns_name) == {"eth0"}
        # What netavark's driver `bridge` sets up.
        run("ip", "-n", netns_name, "link", "add", "eth1", "up", "type", "veth", "peer", "name", "outer")
        run("ip", "-n", netns_name, "link", "set", "outer", "up")
        for address, gateway in (("10.89.0.2/24", "10.89.0.1"), ("fd89::2/64", "fd89::1")):
            run("ip", "-n", netns_name, "address", "add", address, "dev", "eth1")
            run("ip", "-n", netns_name, "route", "add", "default", "via", gateway, "metric", "100")
        assert find_outgoing_interfaces(netns_name) == {"eth1"}


def test_alias_in_the_domain_does_not_get_it_twice(monkeypatch):
    names = []
    monkeypatch.setattr(netavark, "call_router", lambda *request: "weave.local.")
    monkeypatch.setattr(netavark, "register_name", lambda container, name, addresses, check_alive: names.append(name))
    options = {"aliases": ["pg.weave.local"]}
    netavark._register_names({"container_id": "c", "container_name": "db.1", "network_options": options}, [])
    assert names == ["db.1.weave.local", "pg.weave.local"]


def test_address_that_a_network_reload_repeats_counts_once() -> None:
    request = make_request(create_network(NETWORK), static_ips=["10.32.0.9", "10.32.0.9", "fd12::a20:9"])
    assert parse_attachment(request)[0].addresses == ("10.32.0.9", "fd12::a20:9")


@pytest.mark.release
def test_subnet_outside_the_range_serves_static_addresses(router: Router, monkeypatch, capsys) -> None:
    monkeypatch.setattr(netavark, "call_router", lambda method, path: RANGE)
    network = netavark.handle_create({**NETWORK, "subnets": [{"subnet": "10.2.0.0/24"}]})
    assert f"{RANGE}: give each container an --ip" in capsys.readouterr().err
    request = make_request(network, static_ips=["10.2.0.5"])
    with namespace() as netns_name:
        result = call_plugin(router, request, "setup", str(NETNS / netns_name))
        call_plugin(router, request, "teardown", str(NETNS / netns_name))
    assert {"ipnet": "10.2.0.5/24"} in result["interfaces"]["eth0"]["subnets"]


def test_network_of_0_2_0_only_warns_of_an_address_outside_its_range() -> None:
    network = {**NETWORK, "ipam_options": {"driver": "weave", "options_checked": "true"}}
    (warning,) = netavark.check_addresses(network, ["10.2.0.5"], IPv4Network(RANGE))
    assert "10.2.0.5" in warning


def test_teardown_waits_only_briefly_for_a_router_that_hangs(monkeypatch) -> None:
    stubs = Mock(**{"call_router.side_effect": netavark.CliError(""), "netns.run_in_namespace.return_value": ("", [])})
    for name in ("call_router", "netns", "_call_cni"):
        monkeypatch.setattr(netavark, name, getattr(stubs, name))
    netavark.handle_teardown("", make_request(NETWORK))
    assert stubs.call_router.call_args.kwargs["timeout"] <= 5 and stubs._call_cni.called


@pytest.mark.release
def test_address_outside_its_range_is_refused(router: Router) -> None:
    for subnets, address in (([], "10.2.0.5"), ([SUBNET], "10.41.0.5"), ([SUBNET], "fd12::a29:5")):
        with attach(router, {"subnets": subnets}, static_ips=[address]) as (_, result):
            assert f"{address}: not an address of" in result["error"]


@pytest.mark.release
def test_reload_applies_a_rename_and_keeps_added_names(router: Router) -> None:
    request = make_request(create_network(NETWORK), "old", static_ips=["10.32.0.19"])
    request["network_options"]["aliases"] = []
    with namespace() as netns_name:
        path, request["container_id"] = str(NETNS / netns_name), netns_name
        call_plugin(router, request, "setup", path)
        router.weave("dns-add", netns_name, "-h", "added.weave.local")
        for command in ("teardown", "setup"):
            assert "error" not in call_plugin(router, {**request, "container_name": "new"}, command, path)
        assert {line.split()[0] for line in router.weave("status", "dns").splitlines()} == {"added", "new"}
        call_plugin(router, request, "teardown", path)
        wait_until("the names are gone", lambda: router.weave("status", "dns") == "", 30)


@pytest.mark.release
def test_subnet_outside_the_range_takes_nothing_from_the_default_route() -> None:
    with cluster(ipam=RANGE) as made:
        router, remote = made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock")), made.underlay.host(2)
        run("ip", "-n", remote.namespace, "address", "add", "192.0.2.10/24", "dev", "eth0")
        run("ip", "-n", router.host.namespace, "route", "replace", "default", "via", remote.address)
        network = create_network({**NETWORK, "subnets": [{"subnet": "192.0.2.0/24"}]})
        request = make_request(network, static_ips=["192.0.2.50"])
        assert "error" not in call_plugin(router, request, "setup", str(NETNS / made.underlay.container(1)))
        assert ping(router.host.namespace, "192.0.2.10")
        assert "no gateway for its containers in 192.0.2.0/24" in router.weave("doctor", check=False)


@pytest.mark.release
def test_isolated_subnet_has_any_number_of_exceptions() -> None:
    with cluster(ipam=RANGE) as made, namespace() as one, namespace() as exposed, namespace() as default:
        unmasqueraded = [*(f"172.20.{2 * number}.0/24" for number in range(40)), f"{made.address(3)}/32"]
        flags = ("--ipalloc-default-subnet=10.32.0.0/16", f"--no-masq-to={','.join(unmasqueraded)}")
        router = made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"), *flags)
        run(*inside(router.host.namespace, "sysctl", "net.ipv4.ip_forward=1"))
        for number in range(100, 140):
            run("ip", "-n", router.host.namespace, "route", "add", "blackhole", f"10.41.{number}.0/24")
        router.weave("expose", "net:default", "net:10.41.7.0/24")
        (of_one,), (of_default,) = attach_by_cni(router, one, "10.41.0.0/16"), attach_by_cni(router, default, "")
        attach_by_cni(router, exposed, "10.41.7.0/24")
        assert ping(one, made.address(2)) and not ping(one, made.address(3))
        assert ping(exposed, of_default) and not ping(exposed, of_one)


@pytest.mark.release
@pytest.mark.parametrize("before_start", [True, False])
def test_isolation_of_a_saved_ruleset_is_removed_whenever_it_is_loaded(before_start: bool) -> None:
    saved = (
        "add table inet weave; add chain inet weave isolated_input { type filter hook input priority 0; }; "
        "add rule inet weave isolated_input ip saddr 10.41.0.0/24 drop"
    )
    with cluster(ipam=RANGE) as made:
        nft = inside(made.underlay.host(1).namespace, "nft")
        if before_start:
            run(*nft, saved)
        made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"))
        if not before_start:
            made.attach(1)
            run(*nft, saved)
        wait_until("the chain is gone", lambda: "isolated_input" not in run(*nft, "list chains"), 30)


@pytest.mark.release
def test_isolated_subnet_works_beside_a_vpn_and_a_strict_reverse_path_filter() -> None:
    with cluster(ipam=RANGE) as made, namespace() as default, namespace() as one, namespace() as manual:
        flags = ("--ipalloc-default-subnet=10.32.0.0/16", "--ipalloc-range6=fd12::/64")
        router = made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"), *flags)
        host = router.host.namespace
        run(*inside(host, "sysctl", "net.ipv4.ip_forward=1", "net.ipv4.conf.all.rp_filter=1"))
        run("ip", "-n", host, "route", "add", "10.0.0.0/8", "via", made.address(2))
        run("ip", "-n", host, "route", "add", "::/3", "dev", "eth0")
        of_default, of_one = attach_by_cni(router, default, ""), attach_by_cni(router, one, "10.41.0.0/24")
        assert ping(one, made.address(2))

        restore_mark = "type filter hook prerouting priority 10; meta mark set ct mark;"
        run(*inside(host, "nft", f"table inet vpn {{ chain marks {{ {restore_mark} }}; }}"))
        published = ((default, ("192.0.2.1", "2001:db8::1"), of_one), (one, ("192.0.2.2", "2001:db8::2"), of_default))
        for client, addresses, targets in published:
            for program, address, target in zip(("iptables-nft", "ip6tables-nft"), addresses, targets, strict=True):
                run(
                    *inside(host, program, "-t", "nat", "-A", "PREROUTING", "-d", address, "-j", "DNAT", "--to", target)
                )
                assert ping(client, address)
        with pytest.raises(LabError, match="refused"):
            run(*inside(one, "bash", "-c", ": </dev/tcp/2001:db8::3/80"))

        run("ip", "-n", host, "address", "add", "10.42.0.254/24", "dev", "weave")
        attach_by_cni(router, manual, "10.42.0.0/24")
        assert "no gateway" not in router.weave("doctor", check=False)


@pytest.mark.release
def test_default_subnet_has_a_way_out_if_only_another_is_exposed() -> None:
    with cluster(ipam=RANGE, dns=True) as made, namespace() as default, namespace() as exposed:
        flags = ("--socket", str(made.directory / "h1/weaver.sock"), "--ipalloc-default-subnet=10.32.0.0/16")
        router = made.start(1, [], *flags)
        run(*inside(router.host.namespace, "sysctl", "net.ipv4.ip_forward=1"))
        router.weave("expose", "net:10.41.0.0/24")
        assert router.await_dns_address().startswith("10.32.")
        (address,), _ = attach_by_cni(router, default, ""), attach_by_cni(router, exposed, "10.41.0.0/24")
        assert ping(default, made.address(2)) and ping(router.host.namespace, address)
        assert not ping(exposed, address)


def test_container_gets_no_unspecified_address_as_its_name_server(monkeypatch, capsys):
    monkeypatch.setattr("weave_py.hosts.docker.netavark.await_dns_address", lambda: "0.0.0.0")
    assert _await_dns_server() == [] and "cannot resolve" in capsys.readouterr().err
