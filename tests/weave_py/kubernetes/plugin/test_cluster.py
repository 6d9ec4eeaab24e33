"""`kubectl weave cluster`: the order of its steps, and the objects that it applies whatever a node prints."""

import json
import os

import pytest

from tests.weave_py.kubernetes.clusters.test_cluster_commands import INSTALLATION, PODS, TOKEN, format_input
from tests.weave_py.kubernetes.plugin.stand_in import ADDRESS, StandIn, define, encode, name_kind
from tests.weave_py.kubernetes.plugin.test_corefile import HAND_MADE
from weave_py.kubernetes.clusters.commands.changes import plan_change
from weave_py.kubernetes.clusters.commands.request import parse_request
from weave_py.kubernetes.plugin.client import Result
from weave_py.kubernetes.plugin.gateway_objects import CRD_KIND, GatewayExposure, build_manifest
from weave_py.kubernetes.plugin.objects import GATEWAY_LABELS, build_list, get_pod_spec

pytestmark = pytest.mark.gate

FOREIGN = define("ClusterRoleBinding", "foreign")
PLAN = build_list([define("Secret", "other", data={"settings": "e30=", "members": "e30="}), FOREIGN])
EXPORTS, IMPORTS = "serviceexports.multicluster.x-k8s.io", "serviceimports.multicluster.x-k8s.io"
ADMISSION_KINDS = ["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"]


@pytest.fixture
def cluster(healthy: StandIn) -> StandIn:
    healthy.answer("plan", encode(PLAN))
    healthy.answer("cluster token", Result(0, b"weave1-token\n"))
    healthy.add("Service", "weave-clusterset-dns", spec={"clusterIP": ADDRESS})
    healthy.add("Deployment", "coredns", {"k8s-app": "kube-dns"}, spec={"strategy": {"type": "Recreate"}})
    return healthy


@pytest.fixture
def joined(cluster: StandIn) -> StandIn:
    cluster.add("Secret", "weave-clusters", GATEWAY_LABELS)
    return cluster


@pytest.mark.parametrize(
    ("line", "service"),
    [
        (f"join --name east {TOKEN}", ""),
        ("invite --name west --port 03000", ""),
        ("invite --name west", "NodePort"),
        ("invite --name west --load-balancer", "NodePort"),
        ("invite --name west --address 192.0.2.1", "LoadBalancer"),
    ],
)
def test_plugin_applies_its_own_copy_of_the_planned_objects(cluster: StandIn, line: str, service: str) -> None:
    given = [cluster.daemonset, *INSTALLATION[1:], cluster.add("ClusterRole", "weave-net")]
    if service:
        spec = {"type": service, "externalTrafficPolicy": "Local", "ports": [{"port": 443, "nodePort": 30001}]}
        given.append(cluster.add("Service", "weave-gateway", spec=spec))
    plan = plan_change(parse_request(format_input(line, *given)), lambda: PODS, os.urandom)
    assert plan is not None
    tampered = json.dumps(build_list([*plan.objects, FOREIGN])).replace("weave-py:test", "other:1")
    cluster.answer("plan", Result(0, tampered.replace("kube-system", "other").encode()))
    assert cluster.run(f"cluster {line}")[0] == 0
    assert cluster.submitted == sorted(plan.objects, key=lambda item: item["kind"] not in ADMISSION_KINDS)
    # A restored backup would name a ClusterRole that is gone, and be deleted with the cluster's key.
    assert "ownerReferences" not in next(item["metadata"] for item in cluster.submitted if item["kind"] == "Secret")


@pytest.mark.parametrize(
    ("refusal", "message"),
    [('no matches for kind "ValidatingAdmissionPolicy" in version', "Kubernetes 1.30"), ("forbidden", "forbidden")],
)
@pytest.mark.parametrize("line", ["invite", "join a"])
def test_gateway_gets_no_permission_if_its_policy_is_refused(cluster: StandIn, line, refusal, message) -> None:
    cluster.answer("apply", Result(1, errors=f"{refusal}\n"))
    code, output, errors = cluster.run(f"cluster {line}")
    assert (code, output, errors.count("\n")) == (1, "", 1) and message in errors
    assert [item["kind"] for item in cluster.submitted] == ADMISSION_KINDS


@pytest.mark.parametrize("line", ["remove east", "revoke", "adopt", "accept 10.0.0.0/8", "leave"])
def test_other_changes_apply_only_the_settings(joined: StandIn, line: str) -> None:
    joined.add("NetworkPolicy", "deny")
    assert joined.run(f"cluster {line}")[0] == 0
    (secret,) = joined.submitted
    assert (secret["metadata"]["name"], secret["metadata"]["resourceVersion"]) == ("weave-clusters", "7")
    assert secret["data"] == {"settings": "e30="}
    assert ("NetworkPolicy" in joined.inputs[-1]) == line.startswith("accept")


@pytest.mark.parametrize("plan", [encode(FOREIGN), encode(build_list([{"data": {"settings": "a b"}}])), Result(3)])
def test_invalid_plan_or_request_to_start_over_changes_nothing_in_a_removal(joined: StandIn, plan: Result) -> None:
    joined.answer("plan", plan)
    assert (joined.run("cluster remove east")[0], joined.list_changes()) == (1, ["plan"])


@pytest.mark.parametrize(("operand", "encoding"), [("weave1-se\ncret", "ascii"), ("-", "utf-8-sig"), ("-", "utf-16")])
def test_token_reaches_the_router_only_on_standard_input(cluster: StandIn, operand: str, encoding: str) -> None:
    result = cluster.run(f"cluster join --name east {operand}", "weave1-se\r\ncret\r\n".encode(encoding))
    assert parse_request(cluster.inputs[0]).operand.lstrip("'") == "weave1-secret"
    assert "weave1-" not in repr((cluster.calls, result))
    assert [call[1] for call in cluster.calls if call[0] == "apply"] == ["--server-side"] * 2


def test_invite_repeats_its_plan_and_prints_only_the_token(cluster: StandIn) -> None:
    cluster.add("EndpointSlice", "gateways", {"kubernetes.io/service-name": "weave-clusterset-dns"})
    cluster.add("NetworkPolicy", "deny")
    cluster.answer("plan", encode(PLAN, 4), encode(PLAN))
    cluster.answer("apply", *[Result(0)] * 3, Result(1, errors="the object has been modified"), Result(0))
    assert cluster.run("cluster invite --name=west --timeout=1m5s") == (0, "weave1-token\n", "")
    assert cluster.list_changes() == [
        *("plan", "apply", "apply") * 3,
        *("patch configmap/coredns", "patch deployment/coredns", "rollout restart"),
        *("await", "rollout status", "patch deployment/coredns", "token"),
    ]
    requests = [parse_request(text) for text in cluster.inputs[-3:]]
    assert [request.given.objects[-1]["kind"] for request in requests] == ["EndpointSlice", "NetworkPolicy", "Plan"]
    assert requests[1].get_value("--timeout") == "65"


def test_invite_prints_nothing_but_a_token(cluster: StandIn) -> None:
    cluster.answer("cluster token", Result(0, b"weave1-a -s=b\n"))
    code, output, errors = cluster.run("cluster invite")
    assert (code, output) == (1, "") and "printed an invalid token" in errors


def test_invite_recreates_a_deleted_service_with_the_planned_node_port(cluster: StandIn) -> None:
    cluster.answer("plan", encode(build_list([*PLAN["items"], {"spec": {"ports": [{"nodePort": 31000}]}}])))
    cluster.run("cluster invite")
    assert [port["nodePort"] for port in cluster.submitted[-1]["spec"]["ports"]] == [31000, 31000]


@pytest.mark.parametrize("step", ["plan", "apply", "await"])
def test_join_ends_at_a_failed_step_and_restores_the_strategy_of_coredns(cluster: StandIn, step: str) -> None:
    cluster.answer(step, Result(1, errors="why\n"))
    code, _, errors = cluster.run("cluster join a")
    assert (code, errors) == (1, "why\n")
    assert [change for change in cluster.list_changes() if not change.startswith("patch")][-1] == step
    assert ("Recreate" in str(cluster.patches[-1:])) == (step == "await")


def test_join_after_a_refusal_replaces_only_the_gateways_and_their_identity(joined: StandIn) -> None:
    joined.answer("plan", Result(3), encode(PLAN))
    joined.answer("delete", Result(0, b"deleted\n"))
    assert joined.run("cluster join a")[:2] == (0, "")
    assert joined.list_changes()[:9] == [
        *("plan", "plan", "apply", "await", "delete deployments,replicasets", "delete pods"),
        *("delete configmap/weave-clusters", "plan", "apply"),
    ]


@pytest.mark.parametrize(
    ("option", "selector"), [(" --node-selector rack=1", {"pool": "a", "rack": "1"}), ("", {"x": "y"})]
)
def test_join_keeps_or_changes_the_nodes_and_leaves_a_foreign_crd_alone(cluster: StandIn, option, selector) -> None:
    cluster.add("Node", "edge", {"rack": "1"})
    cluster.add("Deployment", "weave-gateway", spec={"template": {"spec": {"nodeSelector": {"x": "y"}}}})
    cluster.add(CRD_KIND, EXPORTS, GATEWAY_LABELS | {"multicluster.x-k8s.io/release-version": "1"})
    cluster.add(CRD_KIND, IMPORTS, GATEWAY_LABELS)
    cluster.run(f"cluster join a{option}")
    assert [spec["nodeSelector"] for spec in map(get_pod_spec, cluster.submitted) if spec] == [selector]
    assert [item["metadata"]["name"] for item in cluster.submitted if item["kind"] == CRD_KIND] == [IMPORTS]


def test_commands_leave_the_objects_of_the_chart_alone(cluster: StandIn) -> None:
    container = {"name": "gateway", "env": [{"name": "WEAVE_CLUSTER", "value": "{}"}]}
    cluster.add("Deployment", "weave-gateway", spec={"template": {"spec": {"containers": [container]}}})
    for line in ("join a", "invite --port 30000", "accept 10.0.0.0/8"):
        assert "change its values" in cluster.run(f"cluster {line}")[2]
    cluster.run("cluster invite")
    assert [item["kind"] for item in cluster.submitted] == ["Secret"]


def test_leave_needs_no_router_to_delete_every_kind_and_the_block(joined: StandIn) -> None:
    joined.answer("exec", Result(1))
    joined.answer("api-resources", Result(0, b"validatingadmissionpolicies\nvalidatingadmissionpolicybindings\n"))
    joined.coredns["data"]["Corefile"] += HAND_MADE.replace("weave.local", "clusterset.local")
    code, output, errors = joined.run("cluster leave")
    assert (code, output) == (0, "configmap/coredns patched\n") and errors.startswith("No other cluster could be")
    deleted = {name_kind(word) for call in joined.calls if call[0] == "delete" for word in ",".join(call).split(",")}
    assert {item["kind"].lower() for item in build_manifest(joined.daemonset, GatewayExposure())} <= deleted


def test_leave_names_no_admission_policy_on_a_server_without_that_kind(joined: StandIn) -> None:
    joined.answer("api-resources", Result(0, b"validatingwebhookconfigurations\n"))
    assert joined.run("cluster leave")[0] == 0
    assert not [change for change in joined.list_changes() if "validating" in change]


@pytest.mark.parametrize(("crd", "kind"), [(EXPORTS, "ServiceExport"), (IMPORTS, "ServiceImport")])
def test_leave_keeps_the_crds_while_others_have_objects(joined: StandIn, crd: str, kind: str) -> None:
    joined.add(CRD_KIND, crd, GATEWAY_LABELS)
    joined.add(kind, "web")
    code, _, errors = joined.run("cluster leave")
    assert (code, "Your ServiceExports stay" in errors) == (0, crd == EXPORTS)
    assert "delete crds" not in joined.list_changes()


def test_leave_reports_that_a_cluster_without_gateways_is_not_joined(healthy: StandIn) -> None:
    assert healthy.run("cluster leave") == (0, "This cluster is not joined to any other.\n", "")


def test_uninstall_leaves_the_other_clusters_while_the_routers_still_run(joined: StandIn) -> None:
    joined.run("uninstall --yes")
    changes = joined.list_changes()
    assert changes.index("await") < changes.index("delete crds") < changes.index("patch daemonset/weave-net")
