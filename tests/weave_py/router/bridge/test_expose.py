"""Exposed addresses, conflicting routes, and a host that is unchanged afterwards."""

from collections.abc import Iterator
from ipaddress import IPv4Interface, ip_interface
from pathlib import Path

import pytest

from linux.errors import HostError
from linux.netlink.routes import find_route_overlap
from tests.namespaces import namespace, run, within
from tests.vectors import ROOT
from tests.weave_py.router.bridge.exposing import expose_address, hide_address
from tests.weave_py.router.bridge.iptables import LEGACY, NATIVE, iptables, works
from tests.weave_py.router.bridge.views import addresses, ruleset, watching
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.expose import list_bridge_addresses
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall
from weave_py.router.bridge.ports.attach import attach
from weave_py.router.daemon.reset import reset_host

MAC = "00:00:00:00:00:01"
ONE, SECOND, OTHER = (IPv4Interface(text) for text in ("10.32.0.2/12", "10.32.0.3/12", "10.33.7.1/24"))


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        within(name, lambda: ensure_bridge("weave", MAC, 1400))
        yield name


def test_exposed_host_equals_the_weave_net_capture(host: str) -> None:
    rules = Firewall(FirewallPlan("weave"))
    for _ in range(2):
        within(host, lambda: expose_address(rules, ONE, True))
    captured = (ROOT / "api/ip-addr.host1-exposed.txt").read_text()
    line = "inet 10.32.0.2/12 brd 10.47.255.255 scope global weave"
    assert line in captured
    # A newer iproute2 also prints the protocol with which the router tags its addresses.
    assert line in run("ip", "-n", host, "addr").replace(" proto 0x57", "")
    route = (ROOT / "api/ip-route.host1-exposed.txt").read_text().splitlines()[0].strip()
    assert run("ip", "-n", host, "route").replace(" linkdown", "").strip() == route
    assert within(host, lambda: list_bridge_addresses("weave")) == (ONE,)
    within(host, lambda: hide_address(rules, ONE))
    within(host, lambda: hide_address(rules, ONE))
    assert run("ip", "-n", host, "route") == ""
    assert rules.plan.exposed == {}


def test_hiding_the_primary_address_keeps_the_routes_through_the_bridge(host: str) -> None:
    settings = (f"net.ipv4.conf.{name}.promote_secondaries=0" for name in ("all", "weave"))
    run("ip", "netns", "exec", host, "sysctl", "-qw", *settings)
    rules = Firewall(FirewallPlan("weave"))
    within(host, lambda: expose_address(rules, ONE, True))
    within(host, lambda: expose_address(rules, SECOND, True))
    run("ip", "-n", host, "route", "add", "192.0.2.0/24", "via", "10.32.0.9")
    within(host, lambda: hide_address(rules, ONE))
    assert f"via 10.32.0.9 dev weave src {SECOND.ip}" in run("ip", "-n", host, "route", "get", "192.0.2.1")


def test_hiding_one_address_keeps_the_other_in_its_subnet(host: str) -> None:
    rules = Firewall(FirewallPlan("weave"))
    for address in (ONE, SECOND, OTHER):
        within(host, lambda address=address: expose_address(rules, address, True))  # type: ignore[misc]
    within(host, lambda: hide_address(rules, ONE))
    assert addresses(host, "weave") == {"10.32.0.3/12", "10.33.7.1/24"}
    assert "10.32.0.0/12" in ruleset(host)
    within(host, lambda: hide_address(rules, SECOND))
    assert "10.32.0.0/12" not in ruleset(host)


def test_exposed_address_is_announced_by_gratuitous_arp(host: str) -> None:
    with namespace() as container:
        within(host, lambda: attach(container, [ip_interface("10.32.0.9/12")]))

        with watching(container) as sock:
            within(host, lambda: expose_address(Firewall(FirewallPlan("weave")), ONE, True))
            assert sock.recv(100)[22:42] == bytes.fromhex("000000000001") + ONE.ip.packed + b"\xff" * 6 + ONE.ip.packed


def test_without_a_bridge_nothing_is_exposed() -> None:
    with namespace() as empty:
        assert within(empty, lambda: list_bridge_addresses("weave")) == ()
        with pytest.raises(HostError, match="bridge weave does not exist: is the router running"):
            within(empty, lambda: expose_address(Firewall(FirewallPlan("weave")), ONE, True))
        within(empty, lambda: hide_address(Firewall(FirewallPlan("weave")), ONE))


@pytest.mark.parametrize(
    ("wanted", "problem"),
    [
        ("10.32.0.0/12", "Network 10.32.0.0/12 overlaps with existing route 10.40.0.0/16 on host"),
        ("10.40.5.1/24", "Address 10.40.5.1/24 overlaps with existing route 10.40.0.0/16 on host"),
        ("10.41.0.1/12", None),
        ("172.16.0.0/12", None),
        ("10.50.0.0/16", None),
    ],
)
def test_overlapping_route_is_reported(host: str, wanted: str, problem: str | None) -> None:
    run("ip", "-n", host, "link", "set", "lo", "up")
    run("ip", "-n", host, "route", "add", "10.40.0.0/16", "dev", "lo")
    run("ip", "-n", host, "route", "add", "default", "dev", "lo")
    run("ip", "-n", host, "addr", "add", "10.50.0.1/16", "dev", "weave")
    found = within(host, lambda: find_route_overlap(IPv4Interface(wanted), "weave"))
    assert (None if found is None else str(found)) == problem


def test_blackhole_route_overlaps_with_and_without_a_bridge(host: str) -> None:
    """Calico leaves such routes behind; the remedy is a command that removes the route."""
    run("ip", "-n", host, "route", "add", "blackhole", "10.42.139.128/26")
    for bridge in ("weave", "none"):
        found = within(host, lambda bridge=bridge: find_route_overlap(IPv4Interface("10.32.0.0/12"), bridge))  # type: ignore[misc]
        assert str(found) == "Network 10.32.0.0/12 overlaps with existing route 10.42.139.128/26 on host"
        assert found.remedy.endswith(": ip route del blackhole 10.42.139.128/26")
    run("ip", "-n", host, *found.remedy.rpartition(": ip ")[2].split())
    assert within(host, lambda: find_route_overlap(IPv4Interface("10.32.0.0/12"), "weave")) is None


def test_split_default_route_is_not_an_overlap(host: str) -> None:
    """VPNs install two /1 routes to override the host's default route."""
    for half in ("0.0.0.0/1", "128.0.0.0/1"):
        run("ip", "-n", host, "route", "add", half, "dev", "weave")
    assert within(host, lambda: find_route_overlap(IPv4Interface("10.32.0.0/12"), "lo")) is None
    run("ip", "-n", host, "route", "add", "10.0.0.0/8", "dev", "weave")
    found = within(host, lambda: find_route_overlap(IPv4Interface("10.32.0.0/12"), "lo"))
    assert (found.routes, found.suggestion) == (("10.0.0.0/8 dev weave",), "172.30.0.0/16")


# --- reset ---


def state(place: str) -> tuple[str, ...]:
    """Links, addresses, routes, rules and settings of a host."""
    shown = [run("ip", "-n", place, *words) for words in (("-o", "link"), ("-o", "addr"), ("route",), ("rule",))]
    settings = run("ip", "netns", "exec", place, "sysctl", "-a", check=False)
    stable = [line for line in settings.splitlines() if line.startswith("net.") and "_count" not in line]
    return (*shown, ruleset(place), "\n".join(stable))


@pytest.mark.parametrize("program", [None, NATIVE, LEGACY])
def test_reset_leaves_the_host_as_it_was(tmp_path: Path, program: str | None) -> None:
    with namespace() as host, namespace() as container:
        if program is not None:
            works(host, program)
            iptables(host, program, "-P", "FORWARD", "DROP")
        before, inside = state(host), state(container)
        filtered = "" if program is None else iptables(host, program, "-S")
        within(host, lambda: ensure_bridge("weave", MAC, 1400))
        within(host, lambda: attach(container, [ip_interface("10.32.0.9/12")]))
        rules = Firewall(FirewallPlan("weave", control_port=6784))
        within(host, lambda: expose_address(rules, ONE, True))
        assert state(host) != before
        within(host, lambda: reset_host("weave"))
        assert state(host) == before
        assert state(container) == inside
        assert program is None or iptables(host, program, "-S") == filtered
