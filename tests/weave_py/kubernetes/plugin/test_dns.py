"""`kubectl weave dns`, and the finding about a Corefile that has lost our block."""

import json

import pytest

from tests.weave_py.kubernetes.node.test_coredns import K3S
from tests.weave_py.kubernetes.plugin.stand_in import ADDRESS, StandIn
from tests.weave_py.kubernetes.plugin.test_corefile import BLOCK, CLUSTER, HAND_MADE
from weave_py.kubernetes.plugin.client import Result
from weave_py.kubernetes.plugin.objects import Object


@pytest.fixture
def enabled(healthy: StandIn) -> StandIn:
    """The cluster after `dns enable --configmap other`, but with its original Corefile."""
    healthy.coredns["metadata"]["name"] = "other"
    healthy.set_variable("WEAVE_KUBE_DNS_NAMES", "1")
    healthy.add("Service", "weave-dns", None, {"weave.works/coredns-configmap": "other"}, spec={"clusterIP": ADDRESS})
    return healthy


def expect_patch(name: str, files: Object) -> list[tuple[str, object]]:
    return [(f"configmap/{name}", {"metadata": {"resourceVersion": "7"}, "data": files})]


def test_enable_forwards_the_routers_domain_before_it_restarts_them(enabled: StandIn) -> None:
    enabled.set_variable("EXTRA_ARGS", "--dns-domain=a. --dns-domain  Mesh.Internal. --mtu 1300")
    assert enabled.run("dns enable")[0] == 0
    assert enabled.list_changes() == ["apply", "patch configmap/other", "set env", "rollout status"]
    corefile = CLUSTER + BLOCK.replace("weave.local", "mesh.internal")
    assert enabled.patches == expect_patch("other", {"Corefile": corefile})


def test_managed_coredns_gets_and_loses_the_block_in_its_custom_config_map(enabled: StandIn) -> None:
    enabled.coredns["data"]["Corefile"] = K3S
    assert enabled.run("dns enable")[0] == 0
    assert enabled.submitted[-1]["data"] == {"weave.server": BLOCK}
    enabled.add("ConfigMap", "coredns-custom", data={"weave.server": BLOCK, "log.override": "log"})
    assert enabled.run("doctor")[0] == enabled.run("dns disable")[0] == 0
    assert enabled.patches == expect_patch("coredns-custom", {"weave.server": None, "log.override": "log"})


def test_unreadable_corefile_keeps_the_service_and_is_a_gap_for_the_doctor(enabled: StandIn) -> None:
    enabled.answer("configmap/other", Result(1))
    assert (enabled.run("dns disable")[0], enabled.list_changes()) == (1, [])
    code, output, _ = enabled.run("doctor")
    assert code == 3 and "not checked on all nodes: CoreDNS (you must be able to get" in output


def test_broken_corefile_leaves_the_routers_alone(enabled: StandIn) -> None:
    enabled.coredns["data"]["Corefile"] += "}"
    code, _, errors = enabled.run("dns enable")
    assert (code, enabled.list_changes()) == (1, ["apply"]) and "has a '}' too many" in errors


def test_enable_refers_to_helm_if_that_manages_the_installation(healthy: StandIn) -> None:
    healthy.daemonset["metadata"]["annotations"]["meta.helm.sh/release-name"] = "mine"
    assert "helm upgrade mine" in healthy.run("dns enable")[2] and not healthy.list_changes()


@pytest.mark.parametrize("block", ["", BLOCK.replace(ADDRESS, "10.96.0.99")], ids=["lost", "outdated"])
def test_doctor_finds_and_restores_a_missing_block(enabled: StandIn, block: str) -> None:
    enabled.coredns["data"]["Corefile"] += block
    code, output, _ = enabled.run("doctor --json")
    (finding,) = json.loads(output)["Findings"]
    assert (code, finding["Code"], finding["Fixable"], enabled.patches) == (1, "coredns-block-missing", True, [])
    code, output, _ = enabled.run("doctor --fix")
    assert code == 0 and "restored the block for weave.local" in output
    assert enabled.patches == expect_patch("other", {"Corefile": CLUSTER + BLOCK})


@pytest.mark.parametrize("rest", [BLOCK, HAND_MADE.replace(ADDRESS, "192.0.2.1"), "import mine/*\n"])
def test_doctor_accepts_any_corefile_that_may_forward_the_domain(enabled: StandIn, rest: str) -> None:
    enabled.coredns["data"]["Corefile"] += rest
    assert enabled.run("doctor")[0] == 0


@pytest.mark.parametrize(("config_map", "code"), [("coredns", 1), ("", 0)])
def test_doctor_expects_the_charts_block_unless_coredns_is_left_to_the_user(healthy: StandIn, config_map, code) -> None:
    healthy.set_variable("WEAVE_KUBE_DNS_NAMES", "1")
    healthy.add("Service", "weave-dns", spec={"clusterIP": ADDRESS})
    healthy.daemonset["metadata"]["annotations"]["weave.works/coredns-block"] = json.dumps({"configMap": config_map})
    assert healthy.run("doctor")[0] == code


@pytest.mark.parametrize(("block", "is_found"), [("", True), (BLOCK, True), (HAND_MADE, False)])
def test_doctor_misses_the_service_unless_the_user_forwards_the_domain(healthy: StandIn, block, is_found) -> None:
    healthy.set_variable("WEAVE_KUBE_DNS_NAMES", "1")
    healthy.coredns["data"]["Corefile"] += block
    assert ("dns-service-missing" in healthy.run("doctor --fix --json")[1], healthy.patches) == (is_found, [])
