"""Follows docs/policy/tutorial.md as written, and then checks what the page leaves out.

The CRD is the file that WEAVE_TEST_POLICY_CRD names (the experimental one of kubernetes-sigs/network-policy-api), else
a schemaless one.
"""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lab.environment import uses_offload
from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.node import Node
from lab.kubernetes.pods import await_pod
from lab.kubernetes.product import await_network, find_router_pod, run_weave
from lab.router import wait_until
from tests.kubernetes.tutorial import TutorialReader

PAGE = "policy/tutorial.md"
REAL_CRD = os.environ.get("WEAVE_TEST_POLICY_CRD", "")
_GROUP, _PLURAL = "policy.networking.k8s.io", "clusternetworkpolicies"
_ADMISSION_POLICY = "deploy/cluster-policy-admission.yaml"
SCHEMALESS_CRD = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {
        "name": f"{_PLURAL}.{_GROUP}",
        "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"},
    },
    "spec": {
        "group": _GROUP,
        "scope": "Cluster",
        "names": {"kind": "ClusterNetworkPolicy", "plural": _PLURAL},
        "versions": [
            {
                "name": "v1alpha2",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
            }
        ],
    },
}
VARYING = r"\d+(\.\d+){3}|\d+ +\d+[sm] ago|Of \d+|(?<=<!doctype html>).*"


@contextlib.contextmanager
def _open_tutorial(cluster: Cluster, directory: Path) -> Iterator[TutorialReader]:
    """Provide the CRD, and a web server at the addresses that the lab gives for example.com and example.org."""
    crd = Path(REAL_CRD).read_text() if REAL_CRD else json.dumps(SCHEMALESS_CRD)
    (directory / f"{_GROUP}_{_PLURAL}.yaml").write_text(crd)
    (directory / "index.html").write_text("<!doctype html>\n")
    command = [*cluster.enter, sys.executable, "-m", "http.server", "--bind=::", f"--directory={directory}", "80"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            yield TutorialReader(PAGE, cluster.run, directory, VARYING)
        finally:
            server.terminate()


def test_tutorial_works_as_written(cluster: Cluster, tmp_path: Path) -> None:
    with _open_tutorial(cluster, tmp_path) as reader:
        *sections, last = reader.list_remaining_sections()
        reader.follow_sections(until=sections[-1])
        caches = [json.loads(run_weave(cluster, node, "report"))["FlowCache"] for node in cluster.nodes]
        assert all("tcp" in cache["Protocols"] for cache in caches) == uses_offload()
        _check_web_ui(cluster)
        _check_cluster_egress(cluster)
        _check_admission_policy(cluster)
        _check_restart_without_rights(cluster)
        reader.follow_sections(until=last)
    cluster.kubectl("delete", "crd", f"{_PLURAL}.{_GROUP}")


def _fetch(cluster: Cluster, namespace: str, pod: str, host: str) -> str:
    return cluster.kubectl("exec", "-n", namespace, pod, "--", "get", host).strip()


def _check_web_ui(cluster: Cluster) -> None:
    """The service map gets its flows through the forwarded port, which changes nothing."""
    command = ("curl", "--silent", "--fail", "--header", "Accept: application/json", "http://127.0.0.1:16784/flows")
    with subprocess.Popen([*cluster.enter, "kubectl", "weave", "ui", "--port=16784"], stdout=subprocess.DEVNULL) as ui:
        try:
            wait_until("the flows are served", lambda: "intruder" in cluster.run(*command).stdout, TIMEOUT_S, 0.5)
            assert "404" in cluster.run("curl", "--silent", "-X", "POST", "http://127.0.0.1:16784/forget").stdout
        finally:
            ui.terminate()


def _define_egress_policy(*rules: dict[str, Any]) -> dict[str, Any]:
    subject = {"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": "town"}}}
    spec = {"tier": "Admin", "priority": 20, "subject": subject, "egress": rules}
    return {
        "apiVersion": f"{_GROUP}/v1alpha2",
        "kind": "ClusterNetworkPolicy",
        "metadata": {"name": "town"},
        "spec": spec,
    }


def _check_cluster_egress(cluster: Cluster) -> None:
    """`domainNames` open a name in both families, and `nodes` covers the addresses on the bridges."""
    customer = await_pod(cluster, "town", "customer")
    node = cluster.get_object("node", next(each.name for each in cluster.nodes if each is not customer.node))
    bridge = node["metadata"]["annotations"]["weave.works/bridge-addresses"].split(",")[0]
    closed = ("example.org", f"{bridge}:6782/metrics?")
    assert "no answer" not in [_fetch(cluster, "town", "customer", host) for host in closed]
    cluster.apply(
        _define_egress_policy(
            {"action": "Accept", "to": [{"domainNames": ["example.com"]}]},
            {"action": "Deny", "to": [{"nodes": {}}]},
            {"action": "Deny", "to": [{"networks": ["192.168.99.0/24", "fd99::/64"]}]},
        )
    )
    for host in closed:
        wait_until(f"{host} is denied", lambda: _fetch(cluster, "town", "customer", host) == "no answer", TIMEOUT_S)  # noqa: B023
    wait_until("the learner runs", lambda: _read_status(cluster, customer.node)["names"]["learning"], TIMEOUT_S)
    script = (
        "import socket\n"
        "for family in socket.AF_INET, socket.AF_INET6:\n"
        "    socket.create_connection(socket.getaddrinfo('example.com', 80, family)[0][4][:2], 60)"
    )
    cluster.kubectl("exec", "-n", "town", "customer", "--", "python3", "-c", script)
    cluster.kubectl("delete", _PLURAL, "town")


def _check_admission_policy(cluster: Cluster) -> None:
    def try_creating(action: str, peer: dict[str, Any]) -> subprocess.CompletedProcess[str]:
        document = json.dumps(_define_egress_policy({"action": action, "to": [peer]}))
        return cluster.run("kubectl", "create", "--dry-run=server", "-f", "-", stdin=document)

    names = {"domainNames": ["example.com"]}
    assert try_creating("Deny", names).returncode == 0
    cluster.kubectl("apply", "-f", _ADMISSION_POLICY)
    wait_until(
        "Deny by name is refused", lambda: "only in Accept rules" in try_creating("Deny", names).stderr, TIMEOUT_S
    )
    assert try_creating("Accept", names).returncode == try_creating("Deny", {"nodes": {}}).returncode == 0
    cluster.kubectl("apply", "-f", "examples/shop/protect-db.yaml", "--dry-run=server")
    cluster.kubectl("delete", "-f", _ADMISSION_POLICY)


def _check_restart_without_rights(cluster: Cluster) -> None:
    """The next weave-npc has the history, names the missing rules, and enforces NetworkPolicy with its names."""

    def list_flows() -> set[str]:
        flows = json.loads(cluster.kubectl("weave", "npc", "flows", "-n", "shop", "--json"))["flows"]
        return {json.dumps([flow[key] for key in ("source", "destination", "port", "verdict")]) for flow in flows}

    node, flows = await_pod(cluster, "shop", "api").node, list_flows()
    with _withhold_rule(cluster, "clusterrole", _PLURAL), _withhold_rule(cluster, "role", "services"):
        cluster.kubectl("delete", "pod", "-n", SYSTEM, find_router_pod(cluster, node)["metadata"]["name"])
        await_network(cluster)
        assert node.run("ls", "/var/lib/weave/npc").strip() and list_flows() >= flows
        reported = _read_status(cluster, node)["warnings"]
        assert _PLURAL in reported["cluster-policies"] and "kube-dns" in reported["dns-servers"]
        assert _fetch(cluster, "shop", "api", "example.org") == "no answer"
        assert _fetch(cluster, "shop", "api", "example.com") == "<!doctype html>"
    wait_until(
        "the rule is noticed", lambda: "cluster-policies" not in _read_status(cluster, node)["warnings"], TIMEOUT_S
    )


@contextlib.contextmanager
def _withhold_rule(cluster: Cluster, kind: str, resource: str) -> Iterator[None]:
    def set_rules(rules: list[Any]) -> None:
        cluster.kubectl("patch", kind, "weave-net", "-n", SYSTEM, "--type=merge", "-p", json.dumps({"rules": rules}))

    rules = cluster.get_object(kind, "weave-net")["rules"]
    set_rules([rule for rule in rules if rule["resources"] != [resource]])
    yield
    set_rules(rules)


def _read_status(cluster: Cluster, node: Node) -> Any:
    return json.loads(run_weave(cluster, node, "npc", "status", "--json", check=False))
