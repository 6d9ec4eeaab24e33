"""`try`, `learn`, `explain` and the doctor name what they cannot see: one node with weave-npc, and no router."""

import contextlib
import json
import socket
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from lab.net import run
from lab.router import socket_in, wait_until
from tests.weave_py.policy.cases import FIXTURES, api_pod
from tests.weave_py.policy.cluster_policies import EVERYWHERE, cluster_policy, egress, ingress, namespace
from tests.weave_py.policy.daemons import ALLOWED_CLIENT, Daemon, cluster, daemons, nft, reaches
from tests.weave_py.policy.flows.samples import make_policy
from tests.weave_py.policy.site import Probe, Site
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES, Resource
from tests.weave_py.shared.kube_api.test_rights import granted
from weave_py.policy.commands import flows, policy
from weave_py.policy.flows.history import MAX_OUTSIDE_PEERS
from weave_py.policy.kinds import FOREIGN_POLICIES
from weave_py.policy.names.queue_table import NODE_LOCAL_DNS
from weave_py.policy.problems import find_unenforced_policy
from weave_py.shared.console.client import CliError

pytestmark = pytest.mark.release
_HASTY = """
from weave_py.policy import timing
timing.TIMING = timing.TIMING._replace(api_check_interval=0.1, foreign_discovery_interval=0.2)
from weave_py.programs.npc import main
main()
"""
_REFUSING = """
from weave_py.policy.compiler import nft_rules, plan
from dataclasses import replace
translate = nft_rules.full_table
invalid = (plan.Rule((plan.InSet((plan.Field.SOURCE4,), "nowhere"),), (plan.Accept(),)),)
def break_policies(wanted, *rest):
    broken = {name: plan.Chain(name, invalid) for name in wanted.chains if name.startswith("pi-")}
    return translate(replace(wanted, chains=wanted.chains | broken), *rest)
nft_rules.full_table = break_policies
"""
_HARMLESS = make_policy("open", {"podSelector": {}, "ingress": [{}]})
_REMOTE_PODS = [pod for pod in FIXTURES["base"]["pods"] if pod["node"] == "n2"]


@dataclass
class Node:
    api: ApiServer
    daemon: Daemon
    capsys: pytest.CaptureFixture[str]
    file: Path

    def weave(self, *arguments: str) -> tuple[int, str]:
        return policy.run_subcommand(*arguments), "".join(self.capsys.readouterr())

    def try_policies(self, *documents: dict[str, Any]) -> tuple[int, str]:
        self.file.write_text("".join(map(json.dumps, documents)))
        return self.weave("try", str(self.file))

    def run_all_commands(self) -> list[tuple[int, str]]:
        explained = self.weave("explain", "shop/front", "shop/db", "80")
        return [explained, self.try_policies(_HARMLESS), self.weave("learn", "shop")]

    def await_warnings(self, *keys: str) -> None:
        wait_until(f"the warnings are {keys}", lambda: tuple(self.daemon.status()["warnings"]) == keys, 60)


@pytest.fixture
def node(
    place: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> Iterator[Node]:
    monkeypatch.setattr(Daemon, "program", ("-c", _HASTY))
    with cluster(place) as (api, url):
        api.objects.install(CLUSTER_POLICIES)
        for pod in _REMOTE_PODS:
            api.objects.remove("pods", pod["name"], pod["namespace"])
        with daemons(place, url, nodes=["n1"]) as (daemon,):
            monkeypatch.setenv("WEAVE_NPC_SOCKET", daemon.socket)
            monkeypatch.setenv("WEAVE_HTTP_ADDR", str(tmp_path / "no-router"))
            wait_until("all kinds are listed", lambda: not daemon.ask({"ask": "unenforced"}).get("answer"), 60)
            yield Node(api, daemon, capsys, tmp_path / "policies.json")


def test_foreign_policies_are_named_everywhere_while_they_exist(node: Node) -> None:
    for label, kind in FOREIGN_POLICIES.items():
        assert any(kind.group in rule["apiGroups"] and kind.plural in rule["resources"] for rule in granted())
        resource = Resource(kind.group, kind.version, kind.plural, label.split()[-1], kind.namespaced)
        scope = "shop" if kind.namespaced else ""
        node.api.objects.install(resource)
        node.api.objects.create(resource, scope, {"metadata": {"name": "guard"}})
        node.await_warnings("foreign-policies")
        text = f"nobody enforces {label} {'shop/' * kind.namespaced}guard"
        assert [(code, text in output) for code, output in node.run_all_commands()] == [(3, True)] * 3
        assert node.weave("explain", "ops/front", "ops/db", "80")[0] == (0 if kind.namespaced else 3)
        findings = find_unenforced_policy(None, node.daemon.socket)
        assert (text, "PolicyNotEnforced") in [(finding.what, finding.event_reason) for finding in findings]
        assert f'_unenforced_policies{{resource="{resource.qualified}"}} 1.0' in node.daemon.fetch("/metrics")[1]
        node.api.objects.delete(resource, scope, "guard", None)
        node.await_warnings()
    assert [code for code, _ in node.run_all_commands()] == [0, 0, 0]


def test_forbidden_foreign_kind_is_named_and_leaves_the_node_ready(node: Node) -> None:
    node.api.fail(403, path="/adminnetworkpolicies", times=1000)
    node.api.objects.install(replace(CLUSTER_POLICIES, plural="adminnetworkpolicies"))
    wait_until("the kind is asked for", lambda: any(one.resource.startswith("admin") for one in node.api.requests), 60)
    node.await_warnings("foreign-policies-unread")
    assert [(code, "adminnetworkpolicies" in output) for code, output in node.run_all_commands()] == [(3, True)] * 3
    assert node.daemon.ready()


def test_denial_that_depends_on_a_node_without_our_weave_npc_is_unconfirmed(node: Node) -> None:
    node.api.objects.put("pods", api_pod(_REMOTE_PODS[0], "1"))
    node.api.objects.put(CLUSTER_POLICIES.plural, cluster_policy("closed", ingress("Deny", namespace("shop"))))
    node.await_warnings("older-nodes")
    code, output = node.weave("explain", "shop/front", "shop/cart", "80")
    assert code == 3 and "weave-npc on n2 is of an older release" in output
    assert node.weave("explain", "shop/cart", "shop/front", "80")[0] == 1


def test_verdict_on_a_finished_pod_is_unconfirmed(node: Node) -> None:
    job = {**_REMOTE_PODS[0], "name": "job", "node": "n1", "phase": "Succeeded"}
    node.api.objects.put("pods", api_pod(job, "1"))
    node.api.objects.put("networkpolicies", make_policy("closed", {"podSelector": {}}))
    wait_until("the policy is known", lambda: node.weave("explain", "shop/front", "shop/db", "80")[0] == 1, 60)
    wait_until("the pod is known", lambda: "finished" in node.weave("explain", "shop/job", "shop/db", "80")[1], 60)
    for ends in (("shop/job", "shop/db"), ("shop/front", "shop/job")):
        code, output = node.weave("explain", *ends, "80")
        assert code == 3 and "not considered: the policies of shop/job" in output


def test_verdict_on_a_service_is_unconfirmed(node: Node) -> None:
    spec = {"clusterIPs": ["10.96.1.3"], "externalIPs": ["203.0.113.7"], "ports": [{"port": 80, "nodePort": 30080}]}
    status = {"loadBalancer": {"ingress": [{"hostname": "lb.example.com"}, {"ip": "203.0.113.8"}]}}
    node.api.objects.put("services", {"metadata": {"namespace": "shop", "name": "db"}, "spec": spec, "status": status})
    node.api.objects.put("networkpolicies", make_policy("closed", {"podSelector": {}, "policyTypes": ["Egress"]}))
    wait_until("the policy is known", lambda: node.weave("explain", "shop/front", "203.0.113.7", "81")[0] == 1, 60)
    for target in ("10.96.1.3 80", "203.0.113.7 80", "203.0.113.8 80", "node:n1 30080"):
        for source in ("shop/front", "ops/front"):
            code, output = node.weave("explain", source, *target.split())
            assert code == 3 and "not considered: the endpoints of the Service shop/db" in output
    assert node.weave("explain", "ops/front", "node:n1", "30080/udp")[0] == 0
    pod = node.api.objects.get("pods", "db", "shop")
    pod["spec"]["containers"][0]["ports"].append({"containerPort": 5432, "hostPort": 15432})
    node.api.objects.put("pods", pod)
    wait_until("the port is known", lambda: node.weave("explain", "ops/front", "node:n1", "15432")[0] == 3, 60)
    assert {"apiGroups": [""], "resources": ["services"], "verbs": ["list"]} in granted()
    node.api.fail(403, path="/api/v1/services")
    code, output = node.weave("explain", "ops/front", "10.96.1.3", "80")
    assert code == 3 and "resources: [services]" in output


def test_verdict_without_rules_or_objects_is_unconfirmed(node: Node) -> None:
    question = "explain", "10.32.3.1", "10.32.1.3", "80"
    node.api.objects.put("networkpolicies", make_policy("closed", {"podSelector": {}}))
    wait_until("the policy is known", lambda: node.weave(*question)[0] == 1, 60)
    node.weave("clear")
    assert [(code, "by hand" in text) for code, text in (node.weave(*question), node.weave("check"))] == [
        (3, True),
        (1, True),
    ]
    node.daemon.stop()
    with pytest.raises(CliError) as raised:
        node.weave(*question)
    assert raised.value.code == 2
    node.api.fail(500, path="/api/v1/pods", times=1000)
    node.daemon.start(wait=False)

    def lacks_only_pods() -> bool:
        with contextlib.suppress(OSError, ValueError):
            return len(node.daemon.ask({"ask": "unenforced"})["answer"]) == 1
        return False

    wait_until("the other kinds are listed", lacks_only_pods, 60)
    assert (node.weave(*question)[0], node.weave("check")[0]) == (3, 1)


def test_verdict_is_unconfirmed_if_the_kernel_has_refused_a_policy(place: Site, node: Node) -> None:
    def has_refused() -> bool:
        with contextlib.suppress(OSError, ValueError):
            return bool(node.daemon.status()["degraded"]) and not node.daemon.ask({"ask": "unenforced"})["answer"]
        return False

    node.daemon.stop()
    node.api.objects.put("networkpolicies", make_policy("web", {"podSelector": {}, "ingress": [{"ports": [{}]}]}))
    node.daemon.program = ("-c", _REFUSING + _HASTY)
    node.daemon.start(wait=False)
    wait_until("the kernel refuses the policy", has_refused, 60)
    assert not reaches(place, ALLOWED_CLIENT)
    assert (node.weave("explain", "shop/front", "shop/db", "80")[0], node.weave("check")[0]) == (3, 1)


def test_flows_from_the_history_of_an_older_release_are_incomplete(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def ask_older_node(request: dict[str, Any]) -> Any:
        answer = node.daemon.ask(request)["answer"]
        if request["ask"] == "flows":
            answer["counts_untracked"] = False
        return answer

    monkeypatch.setattr(flows, "send_request", ask_older_node)
    code, output = node.try_policies(_HARMLESS)
    assert code == 3 and "n1 ran an older release" in output


def test_policy_without_pods_or_of_a_foreign_kind_is_not_tried(node: Node) -> None:
    for document, text in (
        (make_policy("db", {"podSelector": {}}, namespace="shpo"), "shpo/db selects no pod"),
        (
            {"apiVersion": CLUSTER_POLICIES.api_version, **cluster_policy("c", ingress("Deny", namespace("shpo")))},
            "=shpo, but there are none",
        ),
        ({"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy"}, "CiliumNetworkPolicy.cilium.io was not tried"),
    ):
        code, output = node.try_policies(_HARMLESS, document)
        assert code == 3 and text in output and "shop/open" not in output


def test_learn_takes_the_controllers_selector_or_names_the_missing_right(node: Node) -> None:
    spec = {"selector": {"matchLabels": {"tier": "data"}}}
    node.api.objects.put("statefulsets", {"metadata": {"namespace": "shop", "name": "db"}, "spec": spec})
    assert policy.run_subcommand("learn", "shop") == 0
    learned = {one["metadata"]["name"]: one["spec"] for one in yaml.safe_load_all(node.capsys.readouterr().out)}
    assert learned["learned-db"]["podSelector"] == spec["selector"]
    assert learned["learned.default-deny"] == {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}
    node.api.fail(403, path="/deployments")
    code, output = node.weave("learn", "shop")
    assert code == 3 and "resources: [deployments, statefulsets, daemonsets]" in output and "learned-db" in output


@contextlib.contextmanager
def exempt_from_conntrack(place: Site, address: str) -> Iterator[None]:
    rules = f"priority -300; ip daddr {address} notrack; ip saddr {address} notrack;"
    chains = "".join(f"chain {hook}_rules {{ type filter hook {hook} {rules} }};" for hook in ("prerouting", "output"))
    nft(place, f"table inet untracked {{ {chains} }}")
    try:
        yield
    finally:
        nft(place, "delete table inet untracked")


def test_untracked_and_short_flows_to_the_node_would_break(place: Site, node: Node) -> None:
    run("ip", "-n", place.hosts["n1"], "address", "add", NODE_LOCAL_DNS, "dev", "lo")
    targets = [(NODE_LOCAL_DNS, "UDP", 53), (NODE_LOCAL_DNS, "TCP", 53), ("10.32.0.1", "TCP", 8125)]
    with exempt_from_conntrack(place, NODE_LOCAL_DNS):
        probes = [Probe(place.pods[ALLOWED_CLIENT], ALLOWED_CLIENT, *target) for target in targets]
        assert all(place.reached(probes, [True] * 3))
    assert "its own node reach each other" in node.weave("explain", ALLOWED_CLIENT, NODE_LOCAL_DNS, "53/udp")[1]
    denial = {"apiVersion": CLUSTER_POLICIES.api_version, **cluster_policy("closed", egress("Deny", EVERYWHERE))}
    code, output = node.try_policies(denial)
    assert code == 1
    assert all(f"({address}) {port}/{kind} would break" in " ".join(output.split()) for address, kind, port in targets)


def test_untracked_reply_would_break(place: Site, node: Node) -> None:
    with exempt_from_conntrack(place, "203.0.113.9"), socket_in(place.outside, socket.SOCK_STREAM) as server:
        server.bind(("203.0.113.9", 443))
        server.listen()
        assert place.reached([Probe(place.pods[ALLOWED_CLIENT], ALLOWED_CLIENT, "203.0.113.9", "TCP", 443)], [True])[0]
    assert node.try_policies(make_policy("closed", {"podSelector": {}}))[0] == 1


def test_merged_line_is_named_if_the_file_depends_on_its_addresses(place: Site, node: Node) -> None:
    with socket_in(place.pods["10.32.3.1"], socket.SOCK_DGRAM) as client:
        for number in range(MAX_OUTSIDE_PEERS + 10):
            client.sendto(b"x", (f"198.18.{number // 200}.{1 + number % 200}", 443))
    wait_until("the flows are merged", lambda: "world" in node.weave("flows")[1], 60)
    for cidr, expected in (("0.0.0.0/0", 0), ("198.18.0.0/15", 3)):
        spec = {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": [{"ipBlock": {"cidr": cidr}}]}]}
        code, output = node.try_policies(make_policy("out", spec, namespace="ops"))
        assert (code, "ops/front -> world 443/UDP merges" in output) == (expected, bool(expected))
    assert node.weave("learn", "ops")[0] == 3
