"""The objects for the Prometheus operator, as a real Prometheus evaluates them."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from lab.net import inside, run
from lab.router import wait_until
from tests.namespaces import namespace
from tests.prometheus import PROGRAMS, needed

MONITORING = Path(__file__).parents[4] / "deploy/monitoring"
pytestmark = [pytest.mark.release, needed]


def read_spec(name: str) -> Any:
    return yaml.safe_load((MONITORING / name).read_text())["spec"]


def discover_pod(node: str, address: str, ports: dict[str, int]) -> list[dict[str, Any]]:
    """The targets of Prometheus' role `pod`: one for each container, with its declared port if it has one."""
    host = f"[{address}]" if ":" in address else address
    targets = []
    for container in ("weave-init", "weave", "weave-npc"):
        meta = {"node_name": node, "ip": address, "container_name": container}
        labels = {f"__meta_kubernetes_pod_{name}": value for name, value in meta.items()}
        targets.append({"targets": [f"{host}:{ports[container]}" if container in ports else address], "labels": labels})
    return targets


def test_pod_monitor_scrapes_each_port_once_in_both_families(tmp_path: Path) -> None:
    ports = {"weave": 6782, "weave-npc": 6781}
    pods = [*discover_pod("n1", "127.0.0.1", ports), *discover_pod("n2", "::1", ports), *discover_pod("n3", "::1", {})]
    # The operator spells the keys of a relabelling in camel case.
    text = yaml.safe_dump(read_spec("pod-monitor.yaml")).replace("sourceL", "source_l").replace("targetL", "target_l")
    jobs = [
        {"job_name": f"job{number}", "static_configs": pods, "relabel_configs": endpoint["relabelings"]}
        for number, endpoint in enumerate(yaml.safe_load(text)["podMetricsEndpoints"])
    ]
    (tmp_path / "prometheus.yaml").write_text(yaml.safe_dump({"scrape_configs": jobs}))
    options = [f"--config.file={tmp_path}/prometheus.yaml", f"--storage.tsdb.path={tmp_path}/data"]
    targets: list[tuple[str, str]] = []
    with namespace() as host:
        run("ip", "-n", host, "link", "set", "lo", "up")

        def has_all_jobs() -> bool:
            answer = run(*inside(host, "curl", "-sf", "127.0.0.1:9090/api/v1/targets"), check=False)
            active = json.loads(answer)["data"]["activeTargets"] if answer.startswith("{") else []
            targets[:] = sorted((one["labels"]["instance"], one["scrapeUrl"]) for one in active)
            return len({one["scrapePool"] for one in active}) == len(jobs)

        with subprocess.Popen(inside(host, str(PROGRAMS / "prometheus"), *options)) as process:
            try:
                wait_until("Prometheus lists its targets", has_all_jobs, 120)
            finally:
                process.kill()
    hosts = {"n1": "127.0.0.1", "n2": "[::1]", "n3": "[::1]"}
    assert targets == [(node, f"http://{hosts[node]}:{port}/metrics") for node in hosts for port in (6781, 6782)]


def test_alert_fires_for_routers_that_are_down_and_for_no_other_target(tmp_path: Path) -> None:
    series = {
        'up{instance="never-started", container="weave", pod="weave-net-a"}': "0x20",
        'up{instance="stopped", job="any"}': "1x3 0x16",
        'weave_state_lost{instance="stopped", job="any"}': "0x3 stale",
        'up{instance="running", job="any"}': "1x20",
        'weave_state_lost{instance="running", job="any"}': "0x20",
        'up{instance="running", job="another-program"}': "0x20",
        'up{instance="running", container="weave-npc", pod="weave-net-b"}': "0x20",
    }
    expect_alerts(tmp_path, series, "WeaveRouterDown", ["never-started", "stopped"])


def test_alert_fires_for_a_stopped_weave_npc_without_a_router(tmp_path: Path) -> None:
    series = {
        'up{instance="stopped", container="weave-npc", pod="weave-net-a"}': "0x20",
        'up{instance="running", container="weave-npc", pod="weave-net-b"}': "1x20",
        'up{instance="router", container="weave-npc", pod="weave-net-c"}': "0x20",
        'up{instance="router", container="weave", pod="weave-net-c"}': "1x20",
        'weavenpc_ready{instance="unready"}': "0x20",
    }
    expect_alerts(tmp_path, series, "WeavePolicyNotInForce", ["stopped", "unready"])


def expect_alerts(tmp_path: Path, series: dict[str, str], alert: str, instances: list[str]) -> None:
    firing = [{"labels": f'{{instance="{instance}"}}', "value": 1} for instance in instances]
    query = f'count by (instance) (ALERTS{{alertname="{alert}", alertstate="firing"}})'
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": "15m", "exp_samples": firing}],
    }
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(read_spec("prometheus-rule.yaml")))
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"rule_files": ["rules.yaml"], "tests": [case]}))
    command = [PROGRAMS / "promtool", "test", "rules", tmp_path / "test.yaml"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
