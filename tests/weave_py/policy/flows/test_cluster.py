"""Flows from real packets to the command line: two nodes, each with a router that caches flows and with weave-npc."""

import contextlib
import json
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from lab.net import inside, run
from lab.router import socket_in, wait_until
from linux.netns import run_in_namespace
from tests.clusters import Cluster, cluster, mesh_links
from tests.weave_py.policy import daemons
from tests.weave_py.policy.cases import FIXTURES, api_pod
from tests.weave_py.policy.daemons import Daemon
from tests.weave_py.policy.flows.samples import make_policy
from tests.weave_py.policy.site import Probe, Site
from tests.weave_py.shared.kube_api.api_server import ApiServer

pytestmark = pytest.mark.release

_FIXTURE = FIXTURES["base"]
_PODS = {f"{pod['namespace']}/{pod['name']}": pod for pod in _FIXTURE["pods"]}
_USED = ("shop/front", "shop/cart", "shop/db", "ops/front", "ops/cart")
_OUTSIDE = ("203.0.113.9", "2001:db8::9")
_ADDRESSES = {name: _PODS[name]["ips"] for name in _USED} | {"outside": _OUTSIDE}
_STATUS_PORT, _METRICS_PORT = 6782, 6785

# Source, destination, family, protocol and port.
Flow = tuple[str, str, int, str, int]


@dataclass
class Nodes:
    routers: Cluster
    site: Site
    api: ApiServer
    daemons: list[Daemon]

    def make_command(self, node: int, *arguments: str) -> list[str]:
        program = ["env", f"WEAVE_NPC_SOCKET={self.daemons[node - 1].socket}", sys.executable, "-m", "weave_py.cli"]
        return [*inside(self.site.hosts[f"n{node}"], *program, "npc", *arguments)]

    def weave(self, *arguments: str, stdin: str = "", node: int = 1) -> subprocess.CompletedProcess[str]:
        """The command is repeated if a node on a loaded machine misses its deadline."""
        command = self.make_command(node, *arguments)
        for _ in range(10):
            done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
            if not re.search("did not answer|timed out|too busy", done.stdout + done.stderr):
                break
        return done

    def list_flows(self, *options: str, node: int = 1) -> list[dict[str, Any]]:
        done = self.weave("flows", "--json", *options, node=node)
        assert done.returncode == 0, done.stderr
        flows: list[dict[str, Any]] = json.loads(done.stdout)["flows"]
        return flows

    def send(self, flows: Iterable[Flow], denied: Iterable[Flow] = ()) -> set[Flow]:
        """Return the flows whose first packet is answered."""
        flows, probes = list(flows), []
        for source, destination, family, protocol, port in flows:
            addresses = [_ADDRESSES[end][family == 6] for end in (source, destination)]
            probes.append(Probe(self.site.namespace_of(addresses[0]), *addresses, protocol, port))
        answered = self.site.reached(probes, [flow not in denied for flow in flows])
        return {flow for flow, is_answered in zip(flows, answered, strict=True) if is_answered}

    def apply(self, policies: list[dict[str, Any]], *, audit: bool) -> None:
        for policy in policies:
            policy["metadata"]["annotations"] = {"weave.works/audit": str(audit).lower()}
            self.api.objects.put("networkpolicies", policy)

        def is_applied(daemon: Daemon) -> bool:
            states = [entry["audit"] for entry in daemon.ask({"ask": "policies"})["answer"]]
            return states == [audit] * len(policies)

        wait_until("both nodes have the policies", lambda: all(map(is_applied, self.daemons)), 60)


def identify(flow: dict[str, Any]) -> Flow:
    ends = ("outside" if flow[end]["address"] in _OUTSIDE else flow[end]["text"] for end in ("source", "destination"))
    return *ends, flow["family"], flow["protocol"].removesuffix("v6"), flow["port"]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    directory = tmp_path_factory.mktemp("npc")
    with contextlib.ExitStack() as stack:
        routers = stack.enter_context(cluster(fastdp=True))
        for number in (1, 2):
            flags = ["--expect-npc", "--flow-cache=on", f"--nickname=n{number}", f"--route-from={','.join(_OUTSIDE)}"]
            flags += [f"--status-addr=:{_STATUS_PORT}", f"--metrics-addr=:{_METRICS_PORT}"]
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("WEAVE_NPC_SOCKET", str(directory / f"n{number}.sock"))
                routers.start(number, [3 - number], *flags)
        routers.await_links(mesh_links(2))
        site = Site(routers.underlay, {name: node["ips"] for name, node in _FIXTURE["nodes"].items()}, mtu=1376)
        site.make(_OUTSIDE)
        site.give_addresses()
        for name in _USED:
            site.add_pod(_PODS[name]["node"], _PODS[name]["ips"])
        api, url = stack.enter_context(daemons.cluster(site))
        made = Nodes(routers, site, api, [Daemon(site, node, url, directory) for node in site.hosts])
        for daemon in made.daemons:
            stack.callback(daemon.start(wait=False).stop)
        for daemon in made.daemons:
            daemon.await_ready()
        routers.await_routes()
        for number in (1, 2):
            wait_until("all nodes answer", lambda number=number: not _list_problems(made, number), 60)
        yield made


def _list_problems(nodes: Nodes, number: int = 1) -> dict[str, str]:
    reports = json.loads(nodes.routers.routers[number].get("/flows?seconds=1"))["nodes"]
    return {report["node"]: report["problem"] for report in reports if report["problem"]}


def in_both_families(*flows: tuple[str, str, str, int]) -> set[Flow]:
    return {(source, destination, family, *rest) for source, destination, *rest in flows for family in (4, 6)}


def test_learned_policies_break_nothing_and_try_predicts_what_the_kernel_drops(nodes: Nodes) -> None:
    wanted = in_both_families(
        ("shop/front", "shop/cart", "TCP", 8080),
        ("shop/cart", "shop/db", "TCP", 5432),
        ("shop/front", "shop/db", "UDP", 53),
        ("shop/cart", "outside", "TCP", 443),
        ("outside", "shop/front", "TCP", 80),
        ("ops/cart", "shop/cart", "ICMP", 0),
    )
    assert nodes.send(wanted) == wanted
    flows = nodes.list_flows("-n", "shop")
    assert sorted(map(identify, flows)) == sorted(wanted)
    assert {(flow["verdict"], flow["rule"]) for flow in flows} == {("allowed", "no policy")}

    learned = nodes.weave("learn", "shop")
    assert learned.returncode == 0, learned.stderr
    assert "Observed for" in learned.stderr
    assert nodes.weave("try", "-", stdin=learned.stdout).returncode == 0

    unwanted = in_both_families(
        ("ops/front", "shop/db", "TCP", 5432),
        ("ops/cart", "shop/db", "UDP", 53),
        ("shop/db", "shop/cart", "TCP", 8080),
        ("shop/front", "shop/cart", "TCP", 9090),
        ("shop/db", "outside", "TCP", 443),
        ("ops/front", "shop/front", "ICMP", 0),
    )
    assert nodes.send(unwanted) == unwanted
    tried = nodes.weave("try", "-", "--json", stdin=learned.stdout, node=2)
    assert tried.returncode == 1, tried.stderr
    predicted = {identify(flow) for flow in json.loads(tried.stdout)["flows"] if flow["effect"] == "would break"}
    assert predicted == unwanted

    policies = list(yaml.safe_load_all(learned.stdout))
    nodes.apply(policies, audit=True)
    assert {identify(flow) for flow in nodes.list_flows("--denied") if flow["audit"] == "would be denied"} == unwanted
    assert nodes.send(unwanted) == unwanted

    nodes.apply(policies, audit=False)
    wait_until("only wanted flows pass", lambda: nodes.send(wanted | unwanted, denied=unwanted) == wanted, 60)
    assert nodes.send(wanted) == wanted
    denied = {identify(flow): flow["rule"] for flow in nodes.list_flows("--denied")}
    assert denied.keys() == unwanted
    assert (
        denied["ops/cart", "shop/db", 6, "UDP", 53] == "ingress: isolated by shop/learned-db, shop/learned.default-deny"
    )
    assert (
        denied["shop/db", "outside", 4, "TCP", 443] == "egress: isolated by shop/learned-db, shop/learned.default-deny"
    )
    lines = [line.split() for line in nodes.weave("flows").stdout.splitlines()]
    assert lines[0] == ["SOURCE", "DESTINATION", "PORT", "VERDICT", "COUNT", "LAST", "RULE"]
    (line,) = (line for line in lines if line[:4] == ["shop/cart", "shop/db", "5432/TCP", "allowed"])
    assert line[-2:] == ["ingress:", "shop/learned-db#0"]

    allow_all = {"podSelector": {}, "ingress": [{}], "egress": [{}]}
    opening = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "all"}}
    tried = nodes.weave("try", "-", "-n", "shop", stdin=json.dumps({**opening, "spec": allow_all}))
    assert (tried.returncode, tried.stdout.count("would open  ")) == (0, len(unwanted))


def test_flows_are_served_neither_on_the_open_ports_nor_to_pods_or_users(nodes: Nodes) -> None:
    def fetch(namespace: str, url: str, *prefix: str) -> str:
        command = ["curl", "-s", "--connect-timeout", "1", "-o", "/dev/null", "-w", "%{http_code}", url]
        return run(*inside(namespace, *prefix, *command), check=False)

    host, pod = nodes.site.hosts["n1"], nodes.site.pods[_ADDRESSES["ops/front"][0]]
    assert fetch(host, "http://127.0.0.1:6784/flows") == "200"
    assert fetch(host, "http://127.0.0.1:6784/flows", "setpriv", "--reuid=65534") == "403"
    assert fetch(host, f"http://127.0.0.1:{_STATUS_PORT}/ui/refused") == "200"
    for port in (_STATUS_PORT, _METRICS_PORT, 6781):
        assert fetch(host, f"http://127.0.0.1:{port}/flows") == "404"
    for port in (_STATUS_PORT, _METRICS_PORT, 6781, 6784):
        assert fetch(pod, f"http://10.32.0.1:{port}/flows") in ("404", "000")


def count_connections(nodes: Nodes, port: int) -> dict[tuple[str, str], int]:
    flows = [flow for flow in nodes.list_flows("-n", "ops") if flow["port"] == port]
    return {(flow["source"]["text"], flow["destination"]["text"]): flow["count"] for flow in flows}


def send_datagrams(nodes: Nodes, destination: str, ports: Iterable[int], source: str = "ops/front") -> None:
    def send() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            for port in ports:
                sock.sendto(b"x", (destination, port))

    run_in_namespace(f"/run/netns/{nodes.site.pods[_ADDRESSES[source][0]]}", send)


def test_flows_of_a_node_to_its_own_pod_are_counted_also_through_a_service(nodes: Nodes) -> None:
    pod = _ADDRESSES["ops/front"][0]
    rule = f"type nat hook output priority -100; udp dport 7500 ip daddr {_OUTSIDE[0]} dnat to {pod}"
    daemons.nft(nodes.site, f"table ip service {{\n chain out {{ {rule}; }}\n}}")
    for address in (pod, _OUTSIDE[0]) * 2:
        with socket_in(nodes.site.hosts["n1"], socket.SOCK_DGRAM) as client:
            client.sendto(b"x", (address, 7500))
    assert count_connections(nodes, 7500) == {("node:n1 (10.32.0.1)", "ops/front"): 4}


def test_host_process_that_dials_a_probed_port_is_recorded(nodes: Nodes) -> None:
    pod = nodes.api.objects.get("pods", "front", "ops")
    pod["spec"]["containers"][0]["readinessProbe"] = {"tcpSocket": {"port": 7600}, "periodSeconds": 3600}
    nodes.api.objects.put("pods", pod)
    question = {"ask": "hidden-clients", "namespaces": ["ops"], "arrivals": []}
    wait_until("n1 knows the probe", lambda: "7600/TCP" in str(nodes.daemons[0].ask(question)), 60)
    for connections, expected in ((2, []), (10, [("node:n1 (10.32.0.1)", "ops/front")])):
        for _ in range(connections):
            with socket_in(nodes.site.hosts["n1"]) as client:
                client.setblocking(False)
                client.connect_ex((_ADDRESSES["ops/front"][0], 7600))
        assert list(count_connections(nodes, 7600)) == expected


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_history_survives_a_restart_and_counts_no_packet_twice(nodes: Nodes, number: int) -> None:
    port, pair = 7000 + number, ("ops/front", _OUTSIDE[0])
    send_datagrams(nodes, _OUTSIDE[0], [port] * 3)
    assert count_connections(nodes, port) == {pair: 3}
    nodes.daemons[0].stop(number)
    assert "not answer" in _list_problems(nodes, 2)["n1"]
    send_datagrams(nodes, _OUTSIDE[0], [port] * 2)
    nodes.daemons[0].start()
    assert count_connections(nodes, port) == {pair: 5}
    nodes.daemons[0].stop()
    daemons.nft(nodes.site, "delete table inet weave_npc")
    nodes.daemons[0].start()
    send_datagrams(nodes, _OUTSIDE[0], [port] * 6)
    assert count_connections(nodes, port) == {pair: 11}


def test_conntrack_reveals_old_connections_and_those_to_the_own_node(nodes: Nodes) -> None:
    client = nodes.site.pods[_ADDRESSES["ops/front"][0]]
    nodes.daemons[0].stop()
    with contextlib.ExitStack() as stack:
        for namespace, address in ((nodes.site.hosts["n1"], "10.32.0.1"), (nodes.site.outside, _OUTSIDE[1])):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            server = stack.enter_context(socket_in(namespace, socket.SOCK_STREAM, family=family))
            server.bind((address, 7100))
            server.listen()
            stack.enter_context(socket_in(client, socket.SOCK_STREAM, family=family)).connect((address, 7100))
        daemons.nft(nodes.site, "delete table inet weave_npc")
        nodes.daemons[0].start()
        expected = {("ops/front", "node:n1 (10.32.0.1)"): 1, ("ops/front", _OUTSIDE[1]): 1}
        assert count_connections(nodes, 7100) == count_connections(nodes, 7100) == expected


def test_flow_keeps_its_workload_when_the_address_is_reused(nodes: Nodes) -> None:
    send_datagrams(nodes, _OUTSIDE[0], [7200], "ops/cart")
    successor = {**_PODS["ops/cart"], "name": "next", "labels": {"app": "next"}}
    nodes.api.objects.remove("pods", "cart", "ops")
    nodes.api.objects.put("pods", api_pod(successor, "2026-01-02T00:00:00Z"))
    wait_until("n2 knows the pod", lambda: "ops/next" in str(nodes.daemons[1].ask({"ask": "pods"})), 60)

    def is_attributed_to_successor() -> bool:
        send_datagrams(nodes, _OUTSIDE[0], [7201], "ops/cart")
        return ("ops/next", _OUTSIDE[0]) in count_connections(nodes, 7201)

    wait_until("the new pod has flows", is_attributed_to_successor, 60)
    assert count_connections(nodes, 7200) == {("ops/cart", _OUTSIDE[0]): 1}


def test_follow_prints_each_new_flow_once(nodes: Nodes) -> None:
    with subprocess.Popen(nodes.make_command(2, "flows", "-f", "--json"), stdout=subprocess.PIPE, text=True) as process:
        try:
            ports = (json.loads(line)["port"] for line in process.stdout)
            for sent, new in (([7400], 7400), ([7400, 7401], 7401)):
                send_datagrams(nodes, _OUTSIDE[0], sent)
                assert next(port for port in ports if port in (7400, 7401)) == new
        finally:
            process.terminate()


def test_missing_flows_and_bad_input_have_exit_codes_of_their_own(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harmless = json.dumps(make_policy("none", {"podSelector": {}, "ingress": [{}]}))
    (tmp_path / "bad.yaml").write_text(harmless.replace("podSelector", "podselector"))
    for arguments, message in (
        (["try", str(tmp_path / "bad.yaml")], "bad.yaml: document 1: spec.podselector: unknown field"),
        (["try", str(tmp_path / "absent")], "absent: No such file or directory"),
        (["try", "-", "--since=soon"], "--since: expected a duration"),
        (["learn", "absent"], "the cluster has no namespace 'absent'"),
    ):
        done = nodes.weave(*arguments)
        assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)
        assert message in done.stderr
    with monkeypatch.context() as patch:
        patch.setenv("WEAVE_HTTP_ADDR", str(tmp_path / "no-router"))
        done = nodes.weave("try", "-", stdin=harmless)
        assert (done.returncode, "Flows of n2 are missing: this node has no router" in done.stderr) == (3, True)
    nodes.daemons[1].stop()
    uncounted = Daemon(nodes.site, "n2", nodes.api.url, Path(nodes.daemons[1].socket).parent, ["--flows=false"])
    try:
        uncounted.start()
        assert "@allowed4" not in daemons.nft(nodes.site, "list table inet weave_npc", "n2")
        done = nodes.weave("try", "-", stdin=harmless, node=2)
        assert (done.returncode, "Flows of n2 are missing: it counts no flows" in done.stderr) == (3, True)
    finally:
        uncounted.stop()
        nodes.daemons[1].start()


def test_scan_is_reported_and_displaces_no_other_flow(nodes: Nodes) -> None:
    send_datagrams(nodes, _OUTSIDE[0], [7300])
    before = nodes.list_flows()
    send_datagrams(nodes, _OUTSIDE[0], range(40_000, 65_536))
    later = ("shop/front", "shop/db", 4, "TCP", 7301)
    nodes.send([later], denied=[later])
    flows = nodes.list_flows()
    assert {*map(identify, before), later} <= set(map(identify, flows))
    assert len(flows) <= len(before) + 66
    assert 'weavenpc_flow_overflow_timestamp_seconds{verdict="allowed"} 1.' in nodes.daemons[0].fetch("/metrics")[1]
    assert "n1 overflowed" in nodes.weave("flows").stderr
    assert nodes.weave("learn", "ops").returncode == 3
