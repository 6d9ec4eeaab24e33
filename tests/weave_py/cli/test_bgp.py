"""`weave bgp-config`, and the flags of route export with `weave launch`."""

import re

import pytest

from lab.router import wait_until
from tests.namespaces import namespace, run, within
from tests.weave_py.cli.launch_site import Site
from tests.weave_py.router.bridge.views import ruleset
from weave_py.cli import main

PEER = ("--as", "64512", "--peer", "192.0.2.1=64513")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--peer 192.0.2.1=1", "missing option --as"),
        ("--as 1", "missing option --peer"),
        ("--as 0 --peer 192.0.2.1=1", "--as: expected an AS number such as 64512, got '0'"),
        ("--as 1 --peer 192.0.2.1=4294967295", "--peer: expected an AS number"),
        ("--as 1 --peer 192.0.2.1=1;", "--peer: expected an AS number"),
        ("--as 1 --peer 192.0.2.1", "--peer: expected ADDRESS=AS"),
        ("--as 1 --peer rack1=2", "--peer: expected ADDRESS=AS"),
        ("--as 1 --peer fe80::1=2", "not link-local"),
        ("--as 1 --peer fd00::1%;}=2", "not link-local"),
        ("--as 1 --peer fd00::1=2 --peer fd00:0::1=3", "fd00::1 is given twice"),
        ("--as 1 --peer 192.0.2.1=2 --table 254", "--table: expected the number of an unused routing table"),
        ("--as 1 --peer 192.0.2.1=2 --table 9 --router-id fd00::1", "--router-id: expected an IPv4 address"),
        ("--as 1 --peer 192.0.2.1=2 --table 9", "this host has no route to 192.0.2.1"),
        ("--as 1 --peer 192.0.2.1=2", "no router runs: give --table"),
    ],
)
def test_wrong_option_prints_no_configuration(arguments: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    with namespace() as host:
        assert within(host, lambda: main.run(["bgp-config", *arguments.split()])) == 1
    output, errors = capsys.readouterr()
    assert output == "" and message in errors


def test_router_id_is_the_address_towards_a_peer_or_differs_by_it(capsys: pytest.CaptureFixture[str]) -> None:
    def derive_router_id(address: str, *peers: str) -> str:
        with namespace() as host:
            run("ip", "-n", host, "address", "add", "172.17.0.1/16", "dev", "lo")
            run("ip", "-n", host, "link", "add", "eth0", "up", "type", "veth", "peer", "name", "other")
            run("ip", "-n", host, "link", "set", "other", "up")
            run("ip", "-n", host, "address", "add", address, "dev", "eth0", *["nodad"] * (":" in address))
            arguments = ["bgp-config", "--as=1", "--table=9", *(f"--peer={peer}=2" for peer in peers)]
            assert within(host, lambda: main.run(arguments)) == 0
        return capsys.readouterr().out.partition("router id ")[2].partition(";")[0]

    assert derive_router_id("192.0.2.11/24", "198.51.100.1", "192.0.2.1") == "192.0.2.11"
    assert derive_router_id("fd01::11/64", "fd01::1") != derive_router_id("fd02::11/64", "fd02::1")


@pytest.mark.parametrize(
    ("address", "expected"), [("192.0.2.11/24", ["on", "off"]), ("203.0.113.11/24", ["on", "on"])], ids=["one", "none"]
)
def test_restart_waits_only_for_peers_on_a_subnet_if_there_are_any(
    address: str, expected: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["bgp-config", *PEER, "--peer=198.51.100.1=64514", "--table=9", "--router-id=192.0.2.11"]
    with namespace() as host:
        run("ip", "-n", host, "address", "add", address, "dev", "lo")
        assert within(host, lambda: main.run(arguments)) == 0
    assert re.findall(r"graceful restart (on|off);", capsys.readouterr().out) == expected


@pytest.mark.release
def test_routes_outlive_the_router_but_not_its_flag(site: Site) -> None:
    def list_routes() -> str:
        return run("ip", "-n", site.host, "-N", "route", "show", "table", "all", "proto", "87").strip()

    assert site.launch("--export-routes=200", "--no-masq-to=192.0.2.0/24")[0] == 0
    assert site.weave("expose")[0] == 0
    assert "ip saddr 10.32.0.0/12 ip daddr 192.0.2.0/24 return" in ruleset(site.host)
    section = "Service: route export\n         Status: ready\n          Table: 200\n       Prefixes: 1\n"
    wait_until("the route is exported", lambda: section in site.weave("status")[1], 60, interval=0.5)
    assert "kernel table 200;" in site.weave("bgp-config", *PEER, "--router-id=192.0.2.11")[1]

    run("ip", "-n", site.host, "rule", "add", "lookup", "201")
    code, _, errors = site.launch("--replace", "--export-routes=201")
    assert code == 1 and errors.startswith("weave launch: --export-routes: rule ")
    assert site.weave("stop") == (0, "", ""), "the router that was to be replaced still ran"
    assert list_routes().endswith("10.32.0.0/12 table 200")

    assert site.launch()[0] == 0
    wait_until("the route is removed", lambda: not list_routes(), 60)
    assert "the router exports no routes" in site.weave("bgp-config", *PEER)[2]
