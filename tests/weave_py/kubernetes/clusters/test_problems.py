"""Joined clusters in the doctor, the metrics, the alerts and the web UI."""

import json
import socketserver
import subprocess
import threading
from pathlib import Path
from random import Random
from typing import Any

import pytest
import yaml

from dns.clusterset import ClusterSetZone, ImportedService
from dns.resolv_conf import UpstreamServer
from tests import prometheus
from tests.prometheus import render_metrics
from tests.weave_py.router.monitor import browser
from tests.weave_py.router.monitor.served import Served
from tests.weave_py.shared.runtime import captures
from weave_py.router.daemon.checks import CHECKS
from weave_py.router.daemon.examine import build_document, format_document, run_checks
from weave_py.shared.runtime.check import CheckedHost

pytestmark = pytest.mark.release

MONITORING = Path(__file__).parents[4] / "deploy/helm/weave-net/files"


def describe_cluster(name: str, state: str, *aliases: str, **fields: Any) -> dict[str, Any]:
    return {"Name": name, "State": state, "Aliases": list(aliases), "Services": 0, "Endpoints": 0, **fields}


def build_report(*, stale: bool = False) -> Any:
    closed = {"Code": "closed-port", "Reason": "north refuses TCP 7783", "Remedy": "open the port"}
    overlap = {"Code": "alias-overlap", "Reason": "a second east wants <b>our</b> alias", "Remedy": "choose another"}
    cluster_set = {
        "Local": describe_cluster("west", "member", "248.0.0.0/12", Services=1, Endpoints=1),
        "Others": [
            describe_cluster("east", "connected", "248.16.0.0/12", "fd48::/108", Services=2, Endpoints=5),
            describe_cluster("north", "unreachable", "248.32.0.0/12", Problem=closed),
            describe_cluster("east", "refused", Problem=overlap),
        ],
        "Gateway": "weave-gateway-a",
        "Stale": stale,
        "Problems": [],
    }
    return {**captures.report("uniform-3"), "ClusterSet": cluster_set}


def run_doctor(report: Any) -> list[str]:
    checks = [check for check in CHECKS if check.subject == "cluster"]
    return format_document(build_document(run_checks(CheckedHost(report), checks))).splitlines()[:-1]


def list_samples(report: Any) -> dict[str, float]:
    lines = (line.split() for line in render_metrics(report).decode().splitlines() if line.startswith("weave_cluster_"))
    return {series: float(value) for series, value in lines}


def test_doctor_lists_each_cluster_and_each_problem_with_its_remedy() -> None:
    assert run_doctor(build_report()) == [
        "error   cluster: north refuses TCP 7783",
        "        remedy: open the port",
        "error   cluster: a second east wants <b>our</b> alias",
        "        remedy: choose another",
        "cluster west (this cluster): member; alias 248.0.0.0/12; exports 1 Service with 1 endpoint",
        "cluster east: connected; alias 248.16.0.0/12, fd48::/108; exports 2 Services with 5 endpoints",
        "cluster north: unreachable; alias 248.32.0.0/12; exports 0 Services with 0 endpoints",
        "cluster east: refused; alias none; exports 0 Services with 0 endpoints",
    ]


def test_stale_status_is_one_finding_and_no_link_counts_as_up() -> None:
    lines = run_doctor(build_report(stale=True))
    assert lines[0] == "error   cluster: no gateway is active, so other clusters are unreachable"
    assert lines[3].startswith("cluster east: connected (stale);")
    assert list_samples(build_report(stale=True))['weave_cluster_link_up{cluster="east"}'] == 0


def test_metrics_describe_members_and_are_absent_without_a_gateway() -> None:
    samples = list_samples(build_report())
    assert samples['weave_cluster_link_up{cluster="east"}'] == 1
    assert samples['weave_cluster_alias{alias="fd48::/108",cluster="east"}'] == 1
    assert samples['weave_cluster_exported_endpoints{cluster="east"}'] == 5
    assert list_samples(captures.report("uniform-3")) == {}


@prometheus.needed
def test_alerts_fire_once_for_their_cause_and_panels_have_data(tmp_path: Path) -> None:
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"] if "weave_cluster_" in target["expr"]]
    assert len(queries) == 2
    cases = []
    for stale, labels in (
        (False, 'alertname="WeaveClusterUnreachable", cluster="north"'),
        (True, 'alertname="WeaveClusterGatewayDown"'),
    ):
        samples = list_samples(build_report(stale=stale))
        expected = {'count by (alertname, cluster) (ALERTS{alertstate="firing"})': f"{{{labels}}}"}
        expected |= {f"count({query}) > bool 0": "{}" for query in queries}
        checks = [
            {"expr": query, "eval_time": "5m", "exp_samples": [{"labels": result, "value": 1}]}
            for query, result in expected.items()
        ]
        series = [{"series": name, "values": f"{value}x10"} for name, value in samples.items()]
        cases.append({"interval": "1m", "input_series": series, "promql_expr_test": checks})
    (tmp_path / "test.yaml").write_text(
        yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yaml")], "tests": cases})
    )
    command = [prometheus.PROGRAMS / "promtool", "test", "rules", tmp_path / "test.yaml"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@browser.needed
def test_web_ui_offers_the_clusters_only_with_a_gateway_and_marks_stale_states() -> None:
    served = Served(3)
    try:
        with browser.browser() as page:
            page.open(served.address)
            assert "Clusters" not in page.text("#views")
            for stale, verdict, texts in (
                (False, "1 cluster unreachable", ("connected", "fd48::/108", "2 Services, 5 endpoints", "<b>our</b>")),
                (True, "2 clusters unreachable", ("No gateway is active", "stale: was connected")),
            ):
                served.mesh.report_cluster_set = lambda stale=stale: build_report(stale=stale)["ClusterSet"]
                page.open(served.address)
                page.wait("the heading counts them", lambda verdict=verdict: page.text("#verdict") == verdict)
                page.press("Clusters")
                page.wait("the table is shown", lambda texts=texts: all(text in page.text("main") for text in texts))
            assert page.complaints() == []
    finally:
        served.stop()


def test_doctor_warns_of_replicas_on_one_node() -> None:
    report = build_report()
    report["ClusterSet"]["SharedNode"] = "n1"
    assert any(line.startswith("warning cluster: both gateways run on the node n1") for line in run_doctor(report))


@pytest.mark.parametrize("resolves", [True, False])
def test_doctor_asks_the_dns_server_of_pods_for_the_zone(resolves: bool, tmp_path: Path, monkeypatch) -> None:
    zone = ClusterSetZone(lambda namespace, name: ImportedService(), Random())
    zone.is_loaded = resolves

    class Handler(socketserver.DatagramRequestHandler):
        def handle(self) -> None:
            self.wfile.write(zone.answer(self.packet, tcp=False) or b"")

    (tmp_path / "resolv.conf").write_text("search kube-system.svc.cluster.local\n")
    monkeypatch.setattr("weave_py.kubernetes.clusters.problems._RESOLV_CONF", tmp_path / "resolv.conf")
    with socketserver.UDPServer(("127.0.0.1", 0), Handler) as server:
        servers = [UpstreamServer(*server.socket.getsockname())]
        monkeypatch.setattr("dns.resolv_conf.parse_resolv_conf", lambda text, own: servers)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        lines = run_doctor(build_report())
        server.shutdown()
    assert any("127.0.0.1 does not resolve clusterset.local" in line for line in lines) != resolves
    assert any("NodeLocal DNSCache" in line for line in lines) != resolves
