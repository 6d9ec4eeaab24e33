"""`weave-kube check`: its objects, its probes between two network namespaces, and its table."""

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.namespaces import namespace, run, within
from tests.weave_py.kubernetes.node.test_plugin import FORWARDING, SLEEVE, format_node, parse_sections
from weave_py import __version__
from weave_py.kubernetes.node.check import probes
from weave_py.kubernetes.plugin.check.causes import PROBE_KINDS
from weave_py.kubernetes.plugin.check.manifest import (
    RELOAD_ANNOTATION,
    CheckRun,
    add_host_ports,
    build_dns_annotations,
    build_manifest,
)
from weave_py.kubernetes.plugin.check.report import (
    GAP_CODES,
    CheckVerdict,
    ClusterCheck,
    compute_exit_code,
    evaluate_checks,
    excuse_guarded_ports,
    format_checks,
)
from weave_py.kubernetes.plugin.diagnosis import NO_DIAGNOSIS
from weave_py.kubernetes.plugin.objects import Object
from weave_py.kubernetes.plugin.plugin_input import PluginInput, parse_plugin_input
from weave_py.policy import problems as npc_problems
from weave_py.policy.problems import CLUSTER_POLICIES_UNREAD, NODES_UNPUBLISHED
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

NOW = 1_000_000_000.0
DNS_SERVICE = {"kind": "Service", "metadata": {"creationTimestamp": "2001-09-09T01:45:40Z"}}


def join_input(*objects: Object, sections: str = "") -> PluginInput:
    given = parse_plugin_input("".join(f"{json.dumps(item, indent=4)}\n" for item in objects))
    return PluginInput(given.objects, parse_sections(sections))


def define_daemonset(**variables: str) -> Object:
    env = [{"name": name, "value": value} for name, value in variables.items()]
    pod = {"containers": [{"name": "weave", "image": "weave-py:test", "env": env}]}
    return {"kind": "DaemonSet", "spec": {"template": {"spec": pod}}}


def start_objects(daemonset: Object, dns_service: Object | None = None) -> list[Object]:
    """The objects of a check on the nodes a and b, as the API server returns them once the pods run."""
    annotations = build_dns_annotations("weave.local.", dns_service, NOW) if dns_service else {}
    items = build_manifest(CheckRun("run", "run", "ab"), daemonset, annotations)
    for item in items:
        number = item["metadata"]["name"].replace("udp", "2")[-1]
        if item["kind"] == "Pod":
            addresses = [{"ip": f"10.32.0.{number}"}, {"ip": f"fd32::{number}"}]
            item["status"] = {"conditions": [{"type": "Ready", "status": "True"}], "podIPs": addresses}
            item["status"]["hostIP"] = "10.96.0.2"
        elif item["kind"] == "Service":
            item["spec"]["clusterIPs"] = [f"10.96.0.{number}"]
            item["spec"]["ports"][0]["nodePort"] = 8081
    return items


# --- objects ---


@pytest.mark.parametrize("off", ["0", "false"])
def test_existing_namespace_is_not_created_and_policy_follows_the_installation(off: str) -> None:
    manifest = build_manifest(CheckRun("run", "shop", "ab"), define_daemonset(EXPECT_NPC=off), {})
    assert {(item["kind"], item["metadata"]["namespace"]) for item in manifest} == {
        ("Pod", "shop"),
        ("Service", "shop"),
    }


def test_pods_in_a_new_namespace_do_not_depend_on_its_default_account() -> None:
    _, account, *_, pod = start_objects(define_daemonset())
    assert (account["kind"], account["metadata"]["name"]) == ("ServiceAccount", pod["spec"]["serviceAccountName"])


def test_probes_wait_for_coredns_if_weavedns_was_just_enabled() -> None:
    assert start_objects(define_daemonset(), DNS_SERVICE)[-1]["metadata"]["annotations"][RELOAD_ANNOTATION] == "90"


# --- probes ---


@dataclass(frozen=True, slots=True)
class Pair:
    """The namespaces of the pods run-1, which probes, and run-2, which serves. The latter has its Service's address."""

    client: str
    server: str

    def drop(self, match: str) -> None:
        chain = f"chain input {{ type filter hook input priority 0; {match} drop; }}"
        run("ip", "netns", "exec", self.server, "nft", f"table inet fault {{ {chain}; }}")

    def find_errors(self, *, policy: bool = False) -> set[tuple[str, str]]:
        given = join_input(*start_objects(define_daemonset()))
        results = within(self.client, lambda: probes.run_probes(given, "run-1", policy=policy))
        assert len(results) == (3 if policy else 11)
        return {(result["Check"], result["Error"]) for result in results if result["Error"]}


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    def resolve(name: str, *arguments: Any, resolve_address: Any = socket.getaddrinfo, **options: Any) -> Any:
        return resolve_address("10.96.0.2" if name == "run-2.run.svc" else name, *arguments, **options)

    (tmp_path / "mtu").write_text("1500\n")
    monkeypatch.setattr(probes, "_MTU_FILE", tmp_path / "mtu")
    monkeypatch.setattr(probes, "TIMING", probes.Timing(patience=0))
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with namespace() as client, namespace() as server:
        run("ip", "-n", client, "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", server)
        for number, (name, peer) in enumerate(((client, 2), (server, 1)), 1):
            commands = [
                f"link set eth0 address 02:00:00:00:00:0{number} up",
                f"address add 10.32.0.{number}/24 dev eth0",
                f"address add 10.96.0.{number}/24 dev eth0",
                f"address add fd32::{number}/64 dev eth0 nodad",
                f"neighbour add fd32::{peer} lladdr 02:00:00:00:00:0{peer} dev eth0",
            ]
            subprocess.run(["ip", "-n", name, "-batch", "-"], input="\n".join(commands), text=True, check=True)
        code = (
            "from weave_py.kubernetes.node.check.server import *; s = ProbeServer('run-2'); print(); s.serve_forever()"
        )
        command = ["ip", "netns", "exec", server, sys.executable, "-uc", code]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout is not None
                assert process.stdout.readline()
                yield Pair(client, server)
            finally:
                process.kill()


@pytest.mark.release
def test_working_path_passes_everything_but_the_policy(pair: Pair) -> None:
    assert pair.find_errors() == set()
    assert pair.find_errors(policy=True) == {
        ("policy", "a denied port is open (TCP)"),
        ("service-policy", "a denied port is open (TCP)"),
        ("policy", "a denied port is open (TCP over IPv6)"),
    }


@pytest.mark.release
def test_policy_passes_only_if_the_allowed_port_stays_open(pair: Pair) -> None:
    pair.drop("tcp dport 8081")
    assert pair.find_errors(policy=True) == set()
    pair.drop("ip6 nexthdr tcp")
    assert pair.find_errors(policy=True) == {("policy", "an allowed port is blocked (TCP over IPv6: timed out)")}


@pytest.mark.release
def test_denied_port_of_a_service_must_be_open_before_the_policy(pair: Pair) -> None:
    pair.drop("ip daddr 10.96.0.2 tcp dport 8081")
    assert ("service", "TCP: timed out") in pair.find_errors()


@pytest.mark.release
def test_mtu_probe_finds_the_largest_packet_that_passes(pair: Pair) -> None:
    pair.drop("meta l4proto udp meta length > 1333")
    assert pair.find_errors() == {
        ("mtu", "the pods' MTU is 1500, but only packets of up to 1333 bytes pass"),
        ("mtu", "the pods' MTU is 1500, but only IPv6 packets of up to 1333 bytes pass"),
    }


@pytest.mark.release
def test_unlimited_mtu_passes_only_if_the_known_path_mtu_does(pair: Pair, tmp_path: Path) -> None:
    (tmp_path / "mtu").write_text("65521\n")
    assert pair.find_errors() == set()
    pair.drop("ip protocol udp meta length > 1333")
    assert pair.find_errors() == {("mtu", "the pods' MTU is 65521, but only packets of up to 1333 bytes pass")}


@pytest.mark.release
def test_faults_of_one_protocol_and_of_a_service_are_told_apart(pair: Pair) -> None:
    pair.drop("ip protocol udp")
    pair.drop("ip daddr 10.96.0.2")
    assert pair.find_errors() == {
        ("pod", "UDP: timed out"),
        ("mtu", "UDP: timed out"),
        *((check, "TCP: timed out") for check in ("service", "service-source", "half-close", "node-port")),
    }


@pytest.mark.release
def test_node_ports_are_probed_in_both_families(pair: Pair) -> None:
    *_, service, pod = objects = start_objects(define_daemonset())
    service["spec"]["clusterIPs"].append("fd32::2")
    pod["status"]["hostIPs"] = [{"ip": "10.96.0.2"}, {"ip": "fd32::2"}]
    pair.drop("ip6 nexthdr tcp")
    results = within(pair.client, lambda: probes.run_probes(join_input(*objects), "run-1", policy=False))
    assert [row["Error"] for row in results if row["Check"] == "node-port"] == ["", "TCP over IPv6: timed out"]


@pytest.mark.release
@pytest.mark.parametrize(("port", "error"), [(8080, ""), (30000, "TCP: connection refused")])
def test_host_port_is_probed_at_the_number_that_the_service_reserves(pair: Pair, port: int, error: str) -> None:
    *others, service, pod = start_objects(define_daemonset())
    service["spec"]["ports"][-1]["nodePort"] = port
    given = join_input(*others, service, *add_host_ports([pod], [service]))
    results = within(pair.client, lambda: probes.run_probes(given, "run-1", policy=False))
    assert [row["Error"] for row in results if row["Check"] == "host-port"] == [error]


@pytest.mark.release
def test_masquerading_and_a_lost_half_close_are_found(pair: Pair) -> None:
    chain = "chain c { type nat hook postrouting priority 100; ip daddr 10.96.0.2 snat to 10.32.0.1; }"
    run("ip", "netns", "exec", pair.client, "nft", f"table ip proxy {{ {chain}; }}")
    pair.drop("tcp flags fin")
    assert pair.find_errors() == {
        ("service-source", "the server sees 10.32.0.1 instead of the client's address"),
        ("half-close", "TCP: timed out"),
    }


@pytest.mark.release
@pytest.mark.parametrize(("selected", "error"), [("run-2", ""), ("run-1", "UDP: the former endpoint still answers")])
def test_flow_must_reach_the_selected_endpoint(pair: Pair, selected: str, error: str) -> None:
    objects = start_objects(define_daemonset())
    service = next(item for item in objects if item["metadata"]["name"] == "run-udp")
    service["spec"]["selector"] = {"weave.works/check-pod": selected}
    (result,) = within(pair.client, lambda: probes.run_flow_probes(join_input(*objects), "run-1"))
    assert result["Error"] == error


# --- the table ---


def format_results(source: int, /, **errors: str) -> str:
    """The output of both phases in the pod with this number, whose probes of the other pod have these errors."""
    results = [
        {"Check": check, "Target": f"run-{3 - source}", "Error": errors.get(check, ""), "MTU": 0}
        | ({"MTU": 1300 if check in errors else 1376} if check == "mtu" else {})
        for check in PROBE_KINDS
    ]
    return f"@pod run-{source} probe\n{json.dumps({'Results': results})}\n"


def evaluate(sections: str, objects: list[Object] | None = None, link: str = "well") -> dict[str, ClusterCheck]:
    mesh = {
        "Nodes": [{"Name": "1", "NickName": "a"}, {"Name": "2", "NickName": "b"}],
        "Links": [{"One": "2", "Other": "1", "State": link, "Reason": "nothing is received on UDP port 6784"}],
    }
    given = join_input(*objects or start_objects(define_daemonset()), sections=f"@node a Ready\n{sections}")
    return {check.title: check for check in evaluate_checks(given, mesh, __version__)}


def list_failures(checks: dict[str, ClusterCheck]) -> dict[str, list[str]]:
    return {title: list(check.problems) for title, check in checks.items() if check.verdict is CheckVerdict.FAILED}


def test_table_is_followed_by_problems_and_remedies() -> None:
    checks = evaluate(format_results(1, mtu="too large") + format_results(2, mtu="too large"), link="poor")
    assert format_checks(list(checks.values())).splitlines() == [
        "CHECK           RESULT   DETAILS",
        "routers         passed   ready on 1 of 1 node",
        "links           warning  0 of 1 use their best data path without losses",
        "test pods       passed   2 of 2 run, on a, b",
        "pod to pod      passed   2 of 2 paths",
        "pod source      passed   2 of 2 paths",
        "Service         passed   2 of 2 paths",
        "Service source  passed   2 of 2 paths",
        "node port       passed   2 of 2 paths",
        "host port       passed   2 of 2 paths",
        "half-close      skipped  it depends on a row that did not pass",
        "UDP failover    passed   2 of 2 paths",
        "cluster DNS     passed   2 of 2 lookups",
        "weave.local     skipped  WeaveDNS is off",
        "MTU             FAILED   0 of 2 paths",
        "network policy  passed   2 of 2 paths",
        "Service policy  passed   2 of 2 paths",
        "",
        "links:",
        "  a <-> b: poor: nothing is received on UDP port 6784",
        "  remedy: kubectl weave doctor",
        "",
        "MTU:",
        "  a -> b, b -> a: too large",
        "  remedy: raise the MTU of the nodes' network; or set the Helm value mtu to 1300, or without Helm: "
        "kubectl -n kube-system set env daemonset/weave-net -c weave WEAVE_MTU=1300",
    ]


def test_broken_path_fails_only_the_check_that_explains_it() -> None:
    errors = dict.fromkeys(PROBE_KINDS, "timed out")
    assert list_failures(evaluate(format_results(1, **errors) + format_results(2))) == {
        "pod to pod": ["a -> b: timed out"]
    }


def test_dead_host_port_fails_and_a_forbidden_one_is_skipped() -> None:
    checks = evaluate(format_results(1, **{"host-port": "refused"}) + format_results(2))
    assert list_failures(checks) == {"host port": ["a -> b: refused"]}
    row = evaluate((format_results(1) + format_results(2)).replace('"host-port"', '"other"'))["host port"]
    assert (row.verdict, row.summary) == (CheckVerdict.SKIPPED, "the test pods were not allowed any")


def test_stopped_proxy_is_not_blamed_on_node_ports() -> None:
    results = format_results(1, service="timed out") + format_results(2, **{"node-port": "connection refused"})
    assert list(list_failures(evaluate(results))) == ["Service"]


def test_masquerading_is_not_blamed_on_the_policy() -> None:
    errors = {"service-source": "another address", "service-policy": "an allowed port is blocked"}
    assert list(list_failures(evaluate(format_results(1, **errors) + format_results(2)))) == ["Service source"]


def test_failure_is_explained_by_related_findings_on_its_nodes() -> None:
    doctors = (format_node("a", SLEEVE, FORWARDING) + format_node("b", SLEEVE)).replace("@node", "@doctor")
    checks = evaluate(format_results(1, pod="timed out") + format_results(2) + doctors)
    assert format_checks(list(checks.values())).splitlines()[-4:-1] == [
        "  a -> b: timed out",
        "  likely cause, on a: forwarding is off",
        "  remedy: sysctl -w net.ipv4.ip_forward=1",
    ]


@pytest.mark.parametrize(
    ("sections", "code", "line"),
    [
        (format_results(2), 0, "2 of 2 run"),
        (format_results(2) + "@node c Ready\n", 0, "not tested: c"),
        ("", 3, "b: its probes did not run: no output"),
        ("@pod run-2 probe\nerror: EOF\n", 3, "b: its probes did not run: error: EOF"),
        ("@node c ErrImagePull\n", 1, "c: ErrImagePull"),
    ],
)
def test_missing_result_is_no_success(sections: str, code: int, line: str) -> None:
    checks = list(evaluate(format_results(1) + sections).values())
    assert compute_exit_code(checks) == code and line in format_checks(checks)


UNENFORCED = Finding(Severity.WARNING, "nobody enforces x", "delete it", check="policy", code="npc-foreign-policies")


@pytest.mark.parametrize(
    ("doctor", "code", "line"),
    [
        (format_node("a", SLEEVE), 0, "2 of 2 run"),
        (format_node("a", UNENFORCED), 3, "a: nobody enforces x"),
        (format_node("a", CLUSTER_POLICIES_UNREAD.describe(error="EOF")), 3, "ClusterNetworkPolicies are not received"),
        (format_node("a", NODES_UNPUBLISHED.describe(nodes="untested")), 3, "on untested are not published"),
        (format_node("a").replace('"Version"', '"Other"'), 3, "a: the router runs an unknown release"),
        ("@node a Ready\nerror: EOF\n", 3, "a: 'weave doctor' did not run"),
    ],
    ids=["complete", "unenforced", "unread", "older and untested", "older", "silent"],
)
def test_passing_run_names_what_its_probes_cannot_show(doctor: str, code: int, line: str) -> None:
    checks = list(evaluate(format_results(1) + format_results(2) + doctor.replace("@node", "@doctor")).values())
    assert compute_exit_code(checks) == code and line in format_checks(checks)


def test_flow_whose_endpoint_was_not_replaced_is_unknown() -> None:
    sections = (format_results(1) + format_results(2)).replace('"flow"', '"other"')
    sections += format_results(1).replace("@pod run-1 probe", "@flow run-1 before")
    assert evaluate(sections)["UDP failover"].verdict is CheckVerdict.UNKNOWN


def test_pod_that_did_not_start_is_explained_by_its_event() -> None:
    objects = start_objects(define_daemonset())
    objects[-1]["status"] = {"phase": "Pending"}
    objects.append({"kind": "Event", "involvedObject": {"name": "run-2"}, "message": "no address is free"})
    assert list_failures(evaluate('@pod run-1 probe\n{"Results": []}\n', objects)) == {
        "test pods": ["b: no address is free"]
    }


def test_row_that_lacks_some_paths_is_unknown() -> None:
    """A quota may allow node ports for only some of the Services."""
    row = evaluate(format_results(1).replace('"node-port"', '"other"') + format_results(2))["node port"]
    assert row.verdict is CheckVerdict.UNKNOWN and "not tested: a -> b" in row.summary


def test_closed_ports_of_guarded_nodes_are_no_failure() -> None:
    def find_exit_code(probe: str) -> int:
        checks = evaluate(format_results(1, **{probe: "timed out"}) + format_results(2))
        return compute_exit_code(excuse_guarded_ports(list(checks.values())))

    assert [find_exit_code(probe) for probe in ("node-port", "host-port", "service")] == [3, 3, 1]


def test_node_whose_pod_was_deleted_is_no_success() -> None:
    orphan = {"kind": "Service", "spec": {"selector": {"weave.works/check-pod": "run-3"}}}
    checks = evaluate(format_results(1) + format_results(2), [*start_objects(define_daemonset()), orphan])
    assert list_failures(checks) == {"test pods": ["test pods were deleted"]}


def test_links_of_a_node_that_the_mesh_lacks_are_unknown() -> None:
    objects = start_objects(define_daemonset())
    objects[-1]["spec"]["nodeName"] = "c"
    assert evaluate(format_results(1) + format_results(2), objects)["links"].verdict is CheckVerdict.UNKNOWN


def test_codes_of_gaps_are_declared_by_the_policy_controller() -> None:
    declared = {value.code for value in vars(npc_problems).values() if isinstance(value, ProblemType)}
    assert GAP_CODES - declared == {NO_DIAGNOSIS.code}
