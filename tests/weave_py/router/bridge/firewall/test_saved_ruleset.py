"""Administrators save the live ruleset in /etc/nftables.conf, so a reload brings back our rules of that day."""

from ipaddress import ip_address, ip_interface, ip_network

import pytest

from lab.net import inside, run
from tests.namespaces import namespace, within
from weave_py.router.bridge.firewall.plan import DockerBridge, FirewallPlan, MeshRoutes
from weave_py.router.bridge.firewall.rules import Firewall
from weave_py.router.bridge.firewall.underlay_bridges import BridgedPeer, UnderlayBridges

PLAN = FirewallPlan(
    "weave",
    control_port=6784,
    mesh_port=6783,
    vxlan_port=6784,
    tracking=True,
    route_from=(),
    route_to=(),
    docker=DockerBridge("docker0", "172.17.0.1"),
    no_masq_local=True,
    dns_only=ip_interface("10.64.0.1/12"),
    exposed={ip_interface("10.32.0.1/12"): True},
    exposed6={ip_interface("fd12::a20:1/108"): True},
)
CHANGES = {
    "clamps_mss": True,
    "routes_directly": True,
    "dns_servers": ("172.17.0.1", "fd12::1"),
    "local": (ip_network("10.40.0.0/13"),),
    "local6": (ip_network("fd12::a28:0/109"),),
    "dns_only": ip_interface("10.64.0.9/12"),
    "dns_only6": ip_interface("fd12::a40:1/108"),
    "control_port": 7000,
    "mesh_port": 7000,
    "vxlan_port": 7001,
    "bridge": "br1",
    "docker": DockerBridge("docker1", "172.17.0.1"),
    "underlay": UnderlayBridges(peers=(BridgedPeer("br0", "192.0.2.2"),)),
    "exposed": {ip_interface("10.32.0.1/12"): False},
    "exposed6": {ip_interface("fd34::a20:1/108"): True},
    "no_masq_local": False,
    "no_masq_to": (ip_network("192.0.2.0/24"),),
    "aliases": (ip_network("10.128.0.0/12"),),
    "isolated": frozenset({ip_network("10.80.0.0/24")}),
    "tracking": False,
    "expect_npc": True,
    "dscp": 46,
    "router_uid": 1000,
    "distrusts_net_raw": True,
    "is_node": True,
    "route_from": (ip_network("192.168.1.0/24"),),
    "route_to": (ip_network("192.168.2.0/24"),),
    "mesh_routes": MeshRoutes((ip_network("192.168.3.0/24"),), True, (ip_network("0.0.0.0/0"),)),
    "nodes": frozenset(map(ip_address, ("192.0.2.7", "2001:db8::7"))),
    "shared": frozenset({"10.32.0.1"}),
    "foreign": (ip_interface("10.96.0.1/24"),),
}


# `allocated` changes the rules only through `shared`.
@pytest.mark.parametrize("field", sorted(set(FirewallPlan._fields) - {"allocated"}))
def test_outdated_rules_are_replaced(field):
    firewall = Firewall(PLAN._replace(is_node=field == "nodes"))
    with namespace() as host:
        list_ruleset = inside(host, "nft", "list", "ruleset")
        within(host, firewall.apply)
        saved = run(*list_ruleset)
        within(host, lambda: firewall.update_plan(**{field: CHANGES[field]}))
        assert not within(host, firewall.restore_missing)
        current = run(*list_ruleset)
        run(*inside(host, "nft", "-f", "-"), stdin=f"flush ruleset\n{saved}")
        assert within(host, firewall.restore_missing)
        assert run(*list_ruleset) == current
        assert not within(host, firewall.restore_missing)


@pytest.mark.parametrize("repair", [Firewall.apply, Firewall.restore_missing])
def test_only_our_dormant_tables_are_woken(repair):
    firewall = Firewall(PLAN)
    with namespace() as host:
        within(host, firewall.apply)
        for table in ("inet weave", "inet weave_esp", "inet weave_flow_cache", "bridge weave", "inet weave_custom"):
            run(*inside(host, "nft", f"add table {table} {{ flags dormant; }}"))
        within(host, lambda: repair(firewall))
        assert run(*inside(host, "nft", "list ruleset")).count("dormant") == 1
        assert "dormant" in run(*inside(host, "nft", "list table inet weave_custom"))
        assert not within(host, firewall.restore_missing)


@pytest.mark.parametrize(
    ("damage", "restored"),
    [
        ("flush set inet weave mesh_ports", "set inet weave mesh_ports"),
        ("add element inet weave local { 10.33.0.0/16 }", "set inet weave local"),
        ("add chain inet weave input { policy drop; }", "chain inet weave input"),
    ],
)
def test_change_that_leaves_all_rules_in_place_is_undone(damage, restored):
    firewall = Firewall(PLAN)
    with namespace() as host:
        within(host, firewall.apply)
        intact = run(*inside(host, "nft", "list ruleset"))
        run(*inside(host, "nft", damage))
        assert within(host, firewall.restore_missing) == (restored,)
        assert run(*inside(host, "nft", "list ruleset")) == intact
