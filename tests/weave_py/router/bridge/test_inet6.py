"""IPv6 on interfaces of containers, and a host that forwards it without losing its default route."""

import re
import subprocess
from collections.abc import Iterator
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network, ip_interface
from pathlib import Path

import pytest

from lab.router import wait_until
from linux.netlink.routes6 import describe_route_overlap6, has_route6
from tests.namespaces import namespace, run, within
from tests.weave_py.router.bridge.views import ruleset
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall
from weave_py.router.bridge.forwarding6 import enable_ipv6_forwarding
from weave_py.router.bridge.ports.attach import attach, detach

BRIDGE_MAC = "0a:00:00:00:00:01"
# Intervals and lifetimes in seconds, as short as the daemon takes them.
ADVERTISER = """interface far {
  AdvSendAdvert on; MinRtrAdvInterval 3; MaxRtrAdvInterval 4; AdvDefaultLifetime 30;
  prefix fd77::/64 { AdvValidLifetime 60; AdvPreferredLifetime 60; };
};
"""


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        within(name, lambda: ensure_bridge("weave", BRIDGE_MAC, 1400))
        yield name


def ping(source: str, address: str) -> None:
    run("ip", "netns", "exec", source, "ping", "-c", "1", "-W", "3", address)


def test_addresses_work_at_once_wherever_ipv6_was_off(host: str) -> None:
    with namespace() as one, namespace() as two:
        for name, address in ((one, "fd00::5/64"), (two, "fd00::6/64")):
            run("ip", "netns", "exec", name, "sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1")
            run("ip", "netns", "exec", name, "sysctl", "-qw", "net.ipv6.conf.default.disable_ipv6=1")
            within(host, lambda name=name, address=address: attach(name, [ip_interface(address)]))
        ping(one, "fd00::6")
        ping(one, "::1")
        assert "tentative" not in run("ip", "-n", one, "addr")


def test_neighbours_learn_the_new_owner_of_an_address(host: str) -> None:
    moving = [ip_interface("fd00::5/64")]
    with namespace() as one, namespace() as two, namespace() as other:
        within(host, lambda: attach(other, [ip_interface("fd00::9/64")]))
        within(host, lambda: attach(one, moving))
        ping(other, "fd00::5")
        within(host, lambda: detach(one))
        made = within(host, lambda: attach(two, moving))
        known = run("ip", "-n", other, "neigh", "show", "fd00::5")
        assert made.mac in known
        ping(other, "fd00::5")


def expiry(host: str) -> int:
    """Seconds that the learnt default route lasts; 0 without one."""
    route = re.search(r"default via fe80\S+ dev near proto ra .*expires (\d+)sec", run("ip", "-n", host, "-6", "route"))
    return int(route[1]) if route else 0


@pytest.mark.release
def test_the_learnt_default_route_survives_forwarding(host: str, tmp_path: Path) -> None:
    with namespace() as router:
        run("ip", "-n", host, "link", "add", "near", "type", "veth", "peer", "name", "far", "netns", router)
        run("ip", "netns", "exec", router, "sysctl", "-qw", "net.ipv6.conf.all.forwarding=1")
        for name, link in ((router, "far"), (host, "near")):
            run("ip", "-n", name, "link", "set", link, "up")
        settings = tmp_path / "radvd.conf"
        settings.write_text(ADVERTISER)
        settings.chmod(0o644)
        command = ["radvd", "-n", "-m", "stderr", "-C", str(settings), "-p", str(tmp_path / "pid")]
        daemon = subprocess.Popen(["ip", "netns", "exec", router, *command], stderr=subprocess.DEVNULL)
        try:
            wait_until("a default route is learnt", lambda: expiry(host) > 0, 30)
            assert within(host, has_route6)
            assert within(host, enable_ipv6_forwarding) == ["near"]
            assert expiry(host) > 0
            # Advertisements are still accepted, so the route is renewed.
            wait_until("it counts down", lambda: expiry(host) < 29, 30)
            wait_until("it is renewed", lambda: expiry(host) >= 29, 30)
            # A host that already forwards keeps its own `accept_ra` settings.
            assert within(host, enable_ipv6_forwarding) == []
        finally:
            daemon.terminate()
            daemon.wait()


def test_prefix_with_an_existing_route_is_an_overlap(host: str) -> None:
    run("ip", "-n", host, "link", "add", "lan", "type", "bridge")
    run("ip", "-n", host, "link", "set", "lan", "up")
    run("ip", "-n", host, "addr", "add", "fd12:1::1/64", "dev", "lan", "nodad")
    run("ip", "-n", host, "addr", "add", "fd12:2::1/64", "dev", "weave", "nodad")
    run("ip", "-n", host, "route", "add", "default", "via", "fd12:1::2")
    message = within(host, lambda: describe_route_overlap6(IPv6Network("fd12:1::/48"), "weave"))
    assert message.startswith("Network fd12:1::/48 overlaps with existing route fd12:1::/64 dev lan on host: choose")
    for free in ("fd12:2::/64", "fd12:3::/64"):
        assert within(host, lambda free=free: describe_route_overlap6(IPv6Network(free), "weave")) == ""


def test_the_rules_of_an_exposed_host_are_those_of_ipv4(host: str) -> None:
    # The chain that ip6tables creates; an accept in another table does not overrule its drop.
    chain = "add chain ip6 filter FORWARD { type filter hook forward priority 0; policy drop; }"
    run("ip", "netns", "exec", host, "nft", f"add table ip6 filter; {chain}")
    plan = FirewallPlan(
        "weave",
        exposed={IPv4Interface("10.32.0.1/12"): True},
        exposed6={IPv6Interface("fd12::a20:1/108"): True},
        no_masq_local=True,
        local=(IPv4Network("10.32.0.0/13"),),
        local6=(IPv6Network("fd12::a20:0/109"),),
    )
    within(host, Firewall(plan).apply)
    rules = ruleset(host)
    for line in (
        "elements = { fd12::a20:0/109 }",
        "ip6 daddr @local6 return",
        "ip6 saddr fd12::a20:0/108 ip6 daddr != fd12::a20:0/108 masquerade",
        "ip6 saddr fd12::a20:0/108 fib daddr type unreachable",
        'oifname "weave" ip6 daddr fd12::a20:0/108',
    ):
        assert line in rules, line
    assert within(host, Firewall(plan).restore_missing) == ()
    within(host, Firewall(plan._replace(exposed6=None, local6=())).apply)
    assert "fd12" not in ruleset(host)
