"""weave-npc with --hosts: `explain`, `flows`, `try`, `learn` and audit for nodes, from real packets."""

import itertools
import json
import subprocess
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from lab.net import inside
from lab.router import wait_until
from tests.weave_py.policy.cases import FIXTURES, api_node
from tests.weave_py.policy.daemons import Daemon, cluster, daemons, nft
from tests.weave_py.policy.guarded import allow, host_policy, in_namespace, translating
from tests.weave_py.policy.site import Site
from tests.weave_py.policy.test_hosts_kernel import (
    N1,
    N2,
    OPS1,
    OPS2,
    OUTSIDE,
    SHOP1,
    SHOP2,
    Case,
    check,
    get_second_addresses,
    make_cases,
)
from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.policy.model.annotations import AUDIT
from weave_py.policy.model.hosts import HOSTS
from weave_py.shared.runtime.finding import EXIT_UNSEEN

pytestmark = pytest.mark.release

_KIND = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy"}


class Guarded(NamedTuple):
    place: Site
    api: ApiServer
    daemons: list[Daemon]

    def npc(self, node: int, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        program = "env", f"WEAVE_NPC_SOCKET={self.daemons[node - 1].socket}", sys.executable, "-m", "weave_py.cli"
        command = inside(self.place.hosts[f"n{node}"], *program, "npc", *arguments)
        return subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)

    def list_flows(self, node: int) -> list[dict[str, Any]]:
        flows: list[dict[str, Any]] = json.loads(self.npc(node, "flows", "--json", "--namespace", HOSTS).stdout)[
            "flows"
        ]
        return flows

    def apply(self, *policies: dict[str, Any], audit: bool = False) -> None:
        for policy in policies:
            policy["metadata"]["annotations"] = {AUDIT: str(audit).lower()}
            self.api.objects.put("networkpolicies", policy)

        def is_applied(daemon: Daemon) -> bool:
            states = {entry["policy"]: entry["audit"] for entry in daemon.ask({"ask": "policies"})["answer"]}
            is_known = all(states.get(f"{HOSTS}/{one['metadata']['name']}") == audit for one in policies)
            rules = nft(self.place, "list table inet weave_npc", daemon.node)
            return is_known and ("chain hi-" in rules) != audit

        wait_until("both nodes have the policies", lambda: all(map(is_applied, self.daemons)), 60)


@pytest.fixture
def guarded(place: Site) -> Iterator[Guarded]:
    with translating(place), cluster(place) as (api, url):
        for name, node in FIXTURES["base"]["nodes"].items():
            labels = {"node-role.kubernetes.io/control-plane": ""} if name == "n2" else {}
            api.objects.put("nodes", api_node({"name": name, "labels": labels, **node}))
        api.objects.put("namespaces", {"metadata": {"name": HOSTS}})
        with daemons(place, url, "--hosts") as made:
            yield Guarded(place, api, made)


def test_learned_policies_allow_the_observed_flows_to_nodes_and_no_others(guarded: Guarded) -> None:
    place = guarded.place
    observed = [(OPS1, "9100"), (OPS2, "9100"), (SHOP1, "30080"), (OUTSIDE, "30081"), (OUTSIDE, "81"), (N2, "7000")]
    cases: list[Case] = [case for client, port in observed for case in make_cases(place, client, N1, port, True)]
    check(place, cases + make_cases(place, OUTSIDE, N1, "22", True))
    flows = [one for node in (1, 2) for one in guarded.list_flows(node)]
    assert sorted((one["port"], one["count"]) for one in flows) == sorted((one.port, 1) for one, _ in cases)

    deny_all = _KIND | host_policy("none")
    tried = guarded.npc(1, "try", "-", stdin=json.dumps(deny_all))
    assert tried.returncode == 1 and ", 8 would break" in tried.stdout and "selects no pod" not in tried.stderr
    guarded.apply(deny_all, audit=True)
    assert all(f"{HOSTS}/none" in one["auditRule"] for node in (1, 2) for one in guarded.list_flows(node))
    check(place, cases)

    # Without a router, each node knows only its own flows.
    for node in (1, 2):
        learned = json.loads(guarded.npc(node, "learn", HOSTS, "--json").stdout)["items"]
        assert [one["spec"]["policyTypes"] for one in learned] == [["Ingress"]] * 3
        for policy in learned:
            policy["metadata"]["name"] += f"-{node}"
        guarded.apply(*learned)
    others = [(SHOP2, "9100"), (N2, "9100"), (OUTSIDE, "30080"), (OPS2, "7000"), (OPS1, "81")]
    cases += [case for client, port in others for case in make_cases(place, client, N1, port, False)]
    wait_until("the last policy is in force", lambda: all(place.reached([cases[2][0], cases[10][0]], [True] * 2)), 60)
    check(place, cases + make_cases(place, OPS1, N2, "9100", False))
    assert {one["port"] for one in guarded.list_flows(1) if one["verdict"] == "denied"} == {9100, 30080, 81}


def test_explain_names_the_rule_or_the_exemption(guarded: Guarded) -> None:
    guarded.apply(host_policy("metrics", allow(in_namespace("ops"), 9100)))
    for source, port, status, text in (
        ("ops/front", "9100", 0, f"allowed by {HOSTS}/metrics#0"),
        ("shop/front", "9100", 1, "the loaded rules agree: drop"),
        ("node:n2", "9100", 1, f"isolated by {HOSTS}/metrics"),
        ("shop/front", "22", 1, "22/TCP not in 9100/TCP"),
        (OUTSIDE[0], "22", 0, "exempt: networkPolicy.hostsKeepOpen keeps this port open to the underlay"),
    ):
        done = guarded.npc(1, "explain", source, "node:n1", port)
        assert (done.returncode, text in done.stdout) == (status, True), done.stdout + done.stderr
    check(guarded.place, make_cases(guarded.place, OUTSIDE, N1, "80", False))
    wait_until("the drop is logged", lambda: f"node:n1, policies: {HOSTS}/metrics" in guarded.daemons[0].log, 30)


def test_pods_of_other_nodes_keep_their_own_rights_at_an_address_that_the_node_does_not_list(guarded: Guarded) -> None:
    place, second = guarded.place, get_second_addresses(guarded.place)
    guarded.apply(host_policy("some", allow(in_namespace("ops"), 9100), allow({"podSelector": {}}, 7000)))
    wait_until("n2 knows them", lambda: all(one in nft(place, "list table inet weave_npc", "n2") for one in second), 60)
    admitted = {"22": N2, "10250": N2, "7000": N2, "9100": OPS2}
    ends = itertools.product((N2, OPS2, SHOP2), admitted.items())
    check(place, [case for one, (port, its) in ends for case in make_cases(place, one, second, port, one == its)])
    assert guarded.npc(2, "explain", "shop/cart", second[0], "7000").returncode == 1


def test_explain_does_not_vouch_for_a_node_port_whose_endpoint_is_closed(guarded: Guarded) -> None:
    spec = {"type": "NodePort", "selector": {"app": "agent"}, "ports": [{"port": 9100, "nodePort": 31100}]}
    guarded.api.objects.put("services", {"metadata": {"namespace": "ops", "name": "agent"}, "spec": spec})
    outside = {"ipBlock": {"cidr": f"{OUTSIDE[0]}/32"}}
    guarded.apply(host_policy("port", allow(outside, 31100)))
    check(guarded.place, make_cases(guarded.place, OUTSIDE, N1[:1], "31100", False))
    for destination in ("node:n1", get_second_addresses(guarded.place)[0]):
        done = guarded.npc(1, "explain", OUTSIDE[0], destination, "31100")
        assert done.returncode == EXIT_UNSEEN and "the endpoints of the Service ops/agent" in done.stdout
    guarded.apply(host_policy("target", allow(outside, 9100)))
    check(guarded.place, make_cases(guarded.place, OUTSIDE, N1[:1], "31100", True))


def test_balancer_of_the_api_is_open_from_the_first_commit_although_a_list_fails(place: Site) -> None:
    second = get_second_addresses(place)
    with cluster(place) as (api, url):
        configuration = {"ClusterConfiguration": f'controlPlaneEndpoint: "{second[0]}:8443"\n'}
        metadata = {"namespace": "kube-system", "name": "kubeadm-config"}
        api.objects.put("configmaps", {"metadata": metadata, "data": configuration})
        api.objects.put("networkpolicies", host_policy("none"))
        api.fail(429, path="/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")
        with daemons(place, url, "--hosts"):
            assert all("8443" in nft(place, "list table inet weave_npc", node) for node in place.hosts)
            cases = [case for client in (N2, OUTSIDE) for case in make_cases(place, client, second[:1], "8443", True)]
            check(place, cases + make_cases(place, OUTSIDE, N1, "8443", False))


def test_api_server_that_is_no_node_reaches_the_kubelet_and_one_that_is_stays_open(guarded: Guarded) -> None:
    place = guarded.place
    guarded.apply(host_policy("none"))
    metadata = {"name": "kubernetes", "namespace": "default", "labels": {"kubernetes.io/service-name": "kubernetes"}}
    endpoints = [{"addresses": [OUTSIDE[0]]}, {"addresses": [N1[0]]}]
    check(place, make_cases(place, OUTSIDE, N1, "10250", False) + make_cases(place, OPS2, N1, "8443", False))
    guarded.api.objects.put("endpointslices", {"metadata": metadata, "endpoints": endpoints, "ports": [{"port": 8443}]})
    for node in place.hosts:
        wait_until("the servers are known", lambda: "8443" in nft(place, "list table inet weave_npc", node), 60)  # noqa: B023
    cases = make_cases(place, OUTSIDE, N1[:1], "10250", True) + make_cases(place, OPS2, N1[:1], "8443", True)
    check(place, cases + make_cases(place, OUTSIDE, N1, "80", False) + make_cases(place, OPS1, N2, "10250", False))
