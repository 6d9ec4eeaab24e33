"""The dashboard and the alert rules against the metrics of running routers: every panel has data, every alert fires."""

import asyncio
import json
import re
import socket
import subprocess
import threading
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from lab.net import inside
from lab.router import peer_name, wait_until
from lab.traffic import lookup
from tests.clusters import Cluster, cluster, mesh_links
from tests.prometheus import PROGRAMS, needed
from tests.weave_py.policy.daemons import DENIED_CLIENT, Daemon, daemons, reaches
from tests.weave_py.policy.daemons import cluster as api_server
from tests.weave_py.policy.populated import populated
from tests.weave_py.router.monitor.browser import forwarded
from weave_py.router.monitor.policy import PolicyPoller

pytestmark = pytest.mark.release

MONITORING = Path(__file__).parents[4] / "deploy/helm/weave-net/files"
RULES = MONITORING / "alerts.yaml"


def queries() -> dict[str, str]:
    """What each panel asks, with its variables filled in."""
    found = {}
    for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            expression = target["expr"].replace("$node", ".*").replace("$__rate_interval", "30s")
            assert "$" not in expression
            found[f"{panel['title']} {target['refId']}"] = expression
    return found


def alerts() -> set[str]:
    return {rule["alert"] for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]}


class Prometheus:
    """Debian's, that scrapes every second; alerts fire at once."""

    def __init__(self, directory: Path, targets: Mapping[str, int]) -> None:
        rules = yaml.safe_load(RULES.read_text())
        for group in rules["groups"]:
            for rule in group["rules"]:
                rule["for"] = "0s"
        (directory / "rules.yaml").write_text(yaml.safe_dump(rules))
        jobs = [
            {"targets": [f"127.0.0.1:{port}"], "labels": {"instance": instance}} for instance, port in targets.items()
        ]
        every = {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"}
        scrape = [{"job_name": "weave", "static_configs": jobs}]
        config = {"global": every, "rule_files": ["rules.yaml"], "scrape_configs": scrape}
        (directory / "prometheus.yaml").write_text(yaml.safe_dump(config))
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port = free.getsockname()[1]
        self._log = (directory / "log").open("wb")
        options = [f"--config.file={directory}/prometheus.yaml", f"--storage.tsdb.path={directory}/data"]
        self._process = subprocess.Popen(
            [PROGRAMS / "prometheus", *options, f"--web.listen-address=127.0.0.1:{self._port}"],
            stdout=self._log,
            stderr=self._log,
        )

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()
        self._log.close()

    def ask(self, path: str, **query: str) -> Any:
        url = f"http://127.0.0.1:{self._port}/api/v1/{path}?{urllib.parse.urlencode(query)}"
        try:
            with urllib.request.urlopen(url, timeout=30) as answer:
                return json.load(answer)["data"]
        except OSError:
            return None

    def has_data(self, expression: str) -> bool:
        return bool((self.ask("query", query=expression) or {}).get("result"))

    def fires(self, alert: str) -> bool:
        found = (self.ask("alerts") or {}).get("alerts", ())
        return any(row["labels"]["alertname"] == alert and row["state"] == "firing" for row in found)


@contextmanager
def prometheus(directory: Path, namespaces: Mapping[str, tuple[str, int]]) -> Iterator[Prometheus]:
    """Over forwarded ports: by instance its namespace and port."""
    with ExitStack() as stack:
        targets = {name: stack.enter_context(forwarded(*place)) for name, place in namespaces.items()}
        made = Prometheus(directory, targets)
        stack.callback(made.stop)
        yield made


@needed
def test_alert_rules_are_valid() -> None:
    done = subprocess.run([PROGRAMS / "promtool", "check", "rules", RULES], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def of_policy(text: str) -> bool:
    return "weavenpc_" in text


def test_alerts_do_not_overlap() -> None:
    """A label of the rule must replace none that its series differ by: Prometheus then refuses the whole rule."""
    for group in yaml.safe_load(RULES.read_text())["groups"]:
        for rule in group["rules"]:
            grouped = re.findall(r"by \(([^)]*)\)", rule["expr"])
            assert not {name.strip() for names in grouped for name in names.split(",")} & set(rule["labels"]), rule


@needed
def test_faults_of_a_running_mesh_fire_their_alerts(tmp_path: Path) -> None:
    """Hosts 1 to 3 are one mesh, 4 and 5 another. Each cause of an alert is made."""
    with cluster(ipam="10.32.0.0/28", dns=True, fastdp=True) as made:
        for number, peers in {1: [2, 3], 2: [1, 3], 3: [1, 2], 4: [5], 5: [4]}.items():
            made.start(number, peers, "--ipalloc-init", f"consensus={len(peers) + 1}", wait=False)
        for router in made.routers.values():
            wait_until("it answers", router.is_responding, 60)
        links = {**mesh_links(3), 4: {5}, 5: {4}}
        made.await_links(links)
        for number in (1, 2, 3, 4, 5):
            made.attach(number)
        damaged = made.directory / "h6"
        damaged.mkdir()
        (damaged / "weavedata.sqlite").write_bytes(b"no database" * 1000)
        made.start(6, [], "--ipalloc-init", "observer", "--no-discovery")
        hosts = {f"host{number}": (made.underlay.host(number).namespace, 6784) for number in range(1, 7)}
        with prometheus(tmp_path, hosts) as watching:
            first = made.underlay.container(1)
            server = made.routers[1].await_dns_address()

            def shown(expression: str) -> bool:
                lookup(first, "web.weave.local", server)
                return watching.has_data(expression)

            ping = subprocess.Popen(inside(first, "ping", "-q", "-i", "0.2", made.attach(2, container=12).address))
            try:
                for panel, expression in queries().items():
                    if not of_policy(expression) and "weave_cluster_" not in expression:
                        wait_until(f"{panel} has data", lambda e=expression: shown(e), 60)
            finally:
                ping.kill()
                ping.wait()
            dispute(made)
            made.routers[1].weave("connect", "10.99.0.99")
            made.underlay.set_mtu(2, 1300)
            made.routers[3].stop(kill=True)
            # More than the range holds.
            for number in range(16):
                threading.Thread(target=wanted, args=(made.routers[1], f"more{number}"), daemon=True).start()
                time.sleep(0.1)
            causes = {alert for alert in alerts() if "Policy" not in alert and "Cluster" not in alert}
            fired: set[str] = set()

            def all_fired() -> bool:
                fired.update(alert for alert in causes if watching.fires(alert))
                return fired == causes

            try:
                wait_until("every alert fired", all_fired, 120)
            finally:
                print("not fired:", causes - fired)


def dispute(made: Cluster) -> None:
    """Host 5 takes host 4 for dead, and gives its addresses to others, while host 4 goes on with them."""
    made.underlay.cut(4)
    held = made.routers[4].allocate("kept").partition("/")[0]
    made.routers[5].request_ok("DELETE", f"/peer/{peer_name(4)}?force=true")
    given = {made.routers[5].allocate(f"other{number}").partition("/")[0] for number in range(12)}
    assert held in given
    made.underlay.cut(4, down=False)


def wanted(router: Any, ident: str) -> None:
    """Ask for an address that there may not be."""
    try:
        router.request("POST", f"/ip/{ident}", timeout=120)
    except OSError:
        return


@needed
def test_policy_drops_are_listed_and_an_unready_controller_fires_an_alert(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with populated() as place, api_server(place) as (server, url):
        from tests.weave_py.policy.cases import policy

        server.objects.put("networkpolicies", policy("front", {"matchLabels": {"app": "front"}}))
        with daemons(place, url) as both, ExitStack() as stack:
            hosts = {daemon.node: (place.hosts[daemon.node], 6781) for daemon in both}
            watching = stack.enter_context(prometheus(tmp_path, hosts))
            wait_until("weave-npc is scraped", lambda: watching.has_data("weavenpc_ready"), 60)

            def refused(expression: str) -> bool:
                reaches(place, DENIED_CLIENT)
                return watching.has_data(expression)

            for panel, expression in queries().items():
                if of_policy(expression):
                    wait_until(f"{panel} has data", lambda e=expression: refused(e), 60)
            # The page's list of what was refused, from the same socket.
            monkeypatch.setenv("WEAVE_NPC_SOCKET", both[0].socket)
            rows = asyncio.run(PolicyPoller(expected=True).list_drops({}))
            assert DENIED_CLIENT in rows[-1]["source"]
            assert rows[-1]["policies"]
            both[0].stop()
            late = Daemon(place, both[0].node, "http://127.0.0.1:1", tmp_path)
            stack.callback(late.stop)
            late.start(wait=False)
            wait_until("the alert fires", lambda: watching.fires("WeavePolicyNotInForce"), 60)
