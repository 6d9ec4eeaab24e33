"""Policy routes that bypass the bridge, like those of VPNs, are found, and the shown command corrects them."""

from collections.abc import Iterator
from ipaddress import IPv4Interface, IPv6Interface

import pytest

from tests.namespaces import namespace, run, within
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.expose import add_address
from weave_py.router.bridge.problems import routing
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding

PODS: dict[str, object] = {"CNI": {"Calls": {"ADD": {"ok": 1}}}}


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        within(name, lambda: ensure_bridge("weave", "02:00:00:00:00:01", 1400))
        within(name, lambda: add_address("weave", IPv4Interface("10.32.0.1/12")))
        run("ip", "-n", name, "link", "add", "vpn0", "type", "bridge")
        run("ip", "-n", name, "link", "set", "vpn0", "up")
        yield name


def found(host: str, report: dict[str, object] | None = None) -> list[Finding]:
    def run_checks() -> list[Finding]:
        off = [] if report is None else routing.find_disabled_forwarding(CheckedHost(report))
        return [*routing.find_policy_routes(CheckedHost()), *off]

    return within(host, run_checks)


@pytest.mark.parametrize("by_command", [True, False])
@pytest.mark.parametrize("route", ["default dev vpn0", "unreachable default"])
def test_diverting_ipv4_rule_is_found_and_corrected(host: str, route: str, by_command: bool) -> None:
    assert found(host) == []
    run("ip", "-n", host, "route", "add", *route.split(), "table", "52")
    run("ip", "-n", host, "rule", "add", "lookup", "52", "priority", "5270")
    (finding,) = found(host)
    assert ("leaves by vpn0" if "vpn0" in route else "is dropped") in finding.what
    assert finding.remedy == "ip rule add to 10.32.0.0/12 lookup main priority 5269"
    if by_command:
        run("ip", "-n", host, *finding.remedy.split()[1:])
    else:
        assert finding.fix is not None
        assert within(host, finding.fix) == f"{finding.remedy} (until the next boot)"
    assert found(host) == []


@pytest.mark.parametrize("by_command", [True, False])
@pytest.mark.parametrize("route", ["default dev vpn0", "unreachable default"])
def test_diverting_ipv6_rule_is_found_and_corrected(host: str, route: str, by_command: bool) -> None:
    within(host, lambda: add_address("weave", IPv6Interface("fd12::1/64")))
    run("ip", "-n", host, "-6", "route", "add", *route.split(), "table", "52")
    assert found(host) == []
    run("ip", "-n", host, "-6", "rule", "add", "lookup", "52", "priority", "5270")
    (finding,) = found(host)
    assert finding.what.startswith("traffic from this host to containers in fd12::/64")
    assert ("leaves by vpn0" if "vpn0" in route else "is dropped") in finding.what
    if by_command:
        run("ip", "-n", host, *finding.remedy.split()[1:])
    else:
        assert finding.fix is not None
        within(host, finding.fix)
    assert found(host) == []


@pytest.mark.parametrize("network", ["10.32.0.0/12", "fd12::/64"])
def test_deleted_route_is_not_blamed_on_a_rule(host: str, network: str) -> None:
    within(host, lambda: add_address("weave", IPv6Interface("fd12::1/64")))
    run("ip", "-n", host, "route", "del", network)
    (finding,) = found(host)
    assert "ip rule" not in finding.what
    run("ip", "-n", host, *finding.remedy.split()[1:])
    assert found(host) == []


def test_added_rule_follows_the_rule_for_the_local_table(host: str) -> None:
    """This also holds where Cilium has moved that rule after others."""
    for rule in ("add lookup local priority 100", "del lookup local priority 0", "add fwmark 2 lookup 9 priority 9"):
        run("ip", "-n", host, "rule", *rule.split())
    run("ip", "-n", host, "route", "add", "default", "dev", "vpn0", "table", "52")
    run("ip", "-n", host, "rule", "add", "lookup", "52", "priority", "5270")
    (finding,) = found(host)
    run("ip", "-n", host, *finding.remedy.split()[1:])
    assert found(host) == []
    assert run("ip", "-n", host, "route", "get", "10.32.0.1").startswith("local 10.32.0.1")


@pytest.mark.parametrize("setting", ["net.ipv4.ip_forward", "net.ipv4.conf.weave.forwarding"])
def test_disabled_forwarding_is_reported(host: str, setting: str) -> None:
    run("ip", "netns", "exec", host, "sysctl", "-qw", "net.ipv4.ip_forward=1", f"{setting}=0")
    assert found(host, {"Exposure": {"Addresses": []}, "CNI": {"Calls": {}}}) == []
    exposed = {"Addresses": [{"Address": "10.32.0.1/12"}]}
    assert found(host, {"Exposure": exposed}) == [], "a host without containers forwards nothing"
    assert found(host, {"Exposure": {**exposed, "RouteFrom": ["192.168.1.0/24"]}})
    run("ip", "-n", host, "link", "add", "vethwepl1", "master", "weave", "type", "veth", "peer", "name", "inside")
    for report in ({"Exposure": exposed}, PODS):
        (finding,) = found(host, report)
        assert finding.what.startswith(f"{setting} is 0")
    assert finding.fix is not None
    assert within(host, finding.fix).startswith(f"sysctl -w {setting}=1")
    assert found(host, PODS) == []


def test_further_addresses_of_the_host_are_not_taken_for_diverted_containers(host: str) -> None:
    for cidr in ("10.47.255.254/12", "10.2.0.1/30", "10.2.0.2/30"):
        run("ip", "-n", host, "address", "add", cidr, "dev", "weave")
    assert found(host) == []


@pytest.mark.parametrize(("subnet", "part"), [("10.2.0.0/24", "10.2.0.128/25"), ("fd12::/120", "fd12::80/121")])
def test_diverted_isolated_subnet_is_found_and_corrected(host: str, subnet: str, part: str) -> None:
    ip = ("ip", "-n", host, "-6" if ":" in subnet else "-4")
    run(*ip, "route", "add", subnet, "dev", "weave", "proto", "static", "metric", "678300")
    run(*ip, "route", "add", subnet, "dev", "vpn0", "table", "52")
    run(*ip, "rule", "add", "lookup", "52", "priority", "5270")
    (finding,) = found(host)
    run("ip", "-n", host, *finding.remedy.split()[1:])
    assert found(host) == []
    run(*ip, "route", "add", part, "dev", "vpn0")
    assert found(host) == []


def test_joined_host_needs_no_forwarding_for_attached_containers(host: str) -> None:
    run("ip", "netns", "exec", host, "sysctl", "-w", "net.ipv4.ip_forward=0")
    run("ip", "-n", host, "link", "add", "port", "master", "weave", "type", "veth")
    exposed, joined = {"Exposure": {"Addresses": ["10.32.0.1/12"]}}, {"HostKeys": {}}
    assert [len(found(host, exposed | more)) for more in ({}, joined, joined | PODS)] == [1, 0, 1]
