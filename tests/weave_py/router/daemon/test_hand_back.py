"""Rollback to Weave Net: our devices and rules are removed, containers keep their interfaces."""

from ipaddress import IPv4Interface, IPv6Interface

from linux.nft import readback
from linux.nft.ruleset import Transaction
from tests.namespaces import namespace, run, within
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall
from weave_py.router.bridge.ports.attach import attach
from weave_py.router.bridge.vxlan.external import ensure_vxlan
from weave_py.router.daemon.hand_back import disable_container_offloads, hand_back

NAME = "0a:00:00:00:00:01"


def checksums(place: str, interface: str) -> str:
    """`on` or `off`."""
    return run("ip", "netns", "exec", place, "ethtool", "-k", interface).partition("tx-checksumming: ")[2].split()[0]


def test_rollback_removes_our_devices_and_rules_and_keeps_containers() -> None:
    with namespace() as host, namespace() as container:
        within(host, lambda: ensure_bridge("weave", NAME, 1376))
        within(host, lambda: ensure_vxlan("weave", 6784, 1376, floods=True))
        run("ip", "-n", host, "addr", "add", "10.32.0.1/12", "dev", "weave")
        within(host, lambda: attach(container, [IPv4Interface("10.32.0.2/12"), IPv6Interface("fd12::a20:2/108")]))
        exposed = {IPv4Interface("10.32.0.1/12"): True}
        within(
            host,
            Firewall(FirewallPlan("weave", exposed=exposed, exposed6={IPv6Interface("fd12::a20:1/108"): True})).apply,
        )
        within(host, add_policy_table)
        face = run("ip", "-n", container, "-br", "addr", "show", "ethwe")
        assert (checksums(host, "weave"), checksums(container, "ethwe")) == ("on", "on")
        lines = within(host, lambda: hand_back("weave"))
        assert lines[:3] == ["removed vxlan-6784", "removed table inet weave", "removed table inet weave_npc"]
        assert lines[3] == f"checksums of container {container} are computed in software"
        assert lines[4].endswith("start Weave Net with --no-fastdp (WEAVE_NO_FASTDP=1)") and len(lines) == 5
        assert within(host, readback.list_tables) == ()
        assert (checksums(host, "weave"), checksums(container, "ethwe")) == ("off", "off")
        assert run("ip", "-n", container, "-br", "addr", "show", "ethwe") == face
        assert "10.32.0.1/12" in run("ip", "-n", host, "addr", "show", "weave")
        run("ip", "netns", "exec", host, "ping", "-c", "1", "-W", "3", "10.32.0.2")
        assert within(host, lambda: hand_back("weave"))[0].startswith("checksums of container")


def test_rollback_disables_offload_in_containers_attached_meanwhile() -> None:
    """The first containers are handled while the router still forwards, and not again after it exits."""
    with namespace() as host, namespace() as early, namespace() as late:
        within(host, lambda: ensure_bridge("weave", NAME, 1376))
        within(host, lambda: attach(early, [IPv4Interface("10.32.0.2/12")]))
        before = within(host, lambda: disable_container_offloads("weave"))
        assert checksums(early, "ethwe") == "off"
        run("ip", "netns", "exec", early, "ethtool", "-K", "ethwe", "tx", "on")
        assert within(host, lambda: hand_back("weave", before=before)) == list(before.lines)
        assert checksums(early, "ethwe") == "on"
        within(host, lambda: attach(late, [IPv4Interface("10.32.0.3/12")]))
        lines = within(host, lambda: hand_back("weave", before=before))
        assert len(lines) == len(before.lines) + 1
        assert (checksums(early, "ethwe"), checksums(late, "ethwe")) == ("off", "off")


def add_policy_table() -> None:
    with Transaction("weave_npc") as change:
        change.ensure_table()


def test_host_without_a_bridge_yields_nothing() -> None:
    with namespace() as host:
        assert within(host, lambda: hand_back("weave")) == []


def test_rollback_reports_that_the_dns_address_becomes_exposed() -> None:
    with namespace() as host:
        within(host, lambda: ensure_bridge("weave", NAME, 1376))
        within(host, Firewall(FirewallPlan("weave", dns_only=IPv4Interface("10.32.0.1/12"))).apply)
        assert any("'weave hide net:10.32.0.0/12'" in line for line in within(host, lambda: hand_back("weave")))
