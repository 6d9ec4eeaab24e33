"""The ports that a query may have, what a denial names as its reason and remedy, and the modes of weave-npc."""

from ipaddress import ip_address, ip_network

import pytest

from tests.weave_py.npc.flows.samples import make_pod
from tests.weave_py.npc.test_explain import app, explain, explain_lines, ingress, shop
from tests.weave_py.npc.test_planner import Shop
from weave_py.npc.compiler.base_chains import Options
from weave_py.npc.explain.query import QueryError
from weave_py.npc.settings import parse_settings


@pytest.mark.parametrize(("valid", "invalid"), [("1", "0"), ("65535", "65536")])
def test_query_takes_ports_from_1_to_65535(valid: str, invalid: str) -> None:
    assert explain_lines(shop(), "shop/cart", "shop/db", valid)[0].endswith(f" {valid}/TCP")
    with pytest.raises(QueryError, match="not a valid port"):
        explain(shop(), "shop/cart", "shop/db", invalid)


def test_denial_does_not_blame_a_port_that_matches() -> None:
    model = shop(ingress("p", app("db"), {"from": [{"podSelector": app("ops")}], "ports": [{"port": 80}]}))
    lines = explain_lines(model, "shop/cart", "shop/db", "80")
    assert lines[0].startswith("deny") and not any("port:" in line for line in lines)


def test_denial_by_invalid_policies_only_has_no_proposal() -> None:
    model = shop(ingress("bad", app("db"), {"ports": [{"protocol": "GRE"}]}))
    query = model, "shop/cart", "shop/db", "80"
    assert explain_lines(*query, proposals=True) == explain_lines(*query)


def test_closed_network_denies_unknown_addresses_but_not_a_pod_or_a_node() -> None:
    site = Shop(options=Options(closed=(ip_network("0.0.0.0/0"),)))
    node = next(address for address in site.model.nodes["n1"] if len(address) == 4)
    assert [site.passes("10.32.1.2", destination) for destination in ("10.32.1.3", "10.32.9.9")] == [True, False]
    (to_node,) = explain(site.model, "shop/cart", str(ip_address(node)), "80", closed=(ip_network("0.0.0.0/0"),))
    assert to_node.allowed


@pytest.mark.parametrize(("startup", "established", "expected"), [("closed", "keep", True), ("open", "cut", False)])
def test_startup_and_established_flags_select_their_modes(startup: str, established: str, expected: bool) -> None:
    settings = parse_settings([f"--startup={startup}", f"--established={established}"], {"HOSTNAME": "n1"})
    assert settings.startup_closed == settings.keep_established == expected


@pytest.mark.parametrize(
    ("labels", "peer"),
    [
        ({"app": "backup", "job-name": "backup-1"}, {"podSelector": {"matchLabels": {"app": "backup"}}}),
        ({"app": "kv", "statefulset.kubernetes.io/pod-name": "kv-0"}, {"podSelector": {"matchLabels": {"app": "kv"}}}),
        ({"job-name": "once"}, {"podSelector": {"matchLabels": {"job-name": "once"}}}),
        ({}, {"ipBlock": {"cidr": "10.32.9.9/32"}}),
    ],
)
def test_proposed_peer_outlasts_its_pod_and_is_never_the_whole_namespace(labels: dict[str, str], peer: object) -> None:
    model = shop(ingress("closed", {}))
    model.put_pod(make_pod("shop/client", "10.32.9.9", labels=labels))
    (found,) = explain(model, "shop/client", "shop/db", "80", proposals=True)
    assert found.ingress.proposal.addition["from"] == [peer]


def test_mapped_address_is_judged_as_its_ipv4_address() -> None:
    (found,) = explain(shop(ingress("closed", {})), "shop/cart", "::ffff:10.32.1.3", "80")
    assert not found.allowed


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_loopback_address_stands_for_the_source(address: str) -> None:
    assert explain_lines(shop(), "shop/db", address, "80") == explain_lines(shop(), "shop/db", "shop/db", "80")
