"""What a node can do with its router's token, and what weave-npc can do on its node."""

import json

from lab.kubernetes.cluster import SYSTEM, Cluster
from lab.kubernetes.product import find_router_pod, run_weave

CONDITION = {"status": {"conditions": [{"type": "NetworkUnavailable", "status": "False", "reason": "WeaveIsUp"}]}}


def test_router_changes_only_its_own_node_and_config_map(cluster: Cluster) -> None:
    own, other = cluster.nodes[:2]
    pod = find_router_pod(cluster, own)["metadata"]["name"]
    binding = ("--bound-object-kind=Pod", f"--bound-object-name={pod}")
    token = cluster.kubectl("create", "token", "weave-net", "-n", SYSTEM, *binding).strip()

    def find_refusal(*arguments: str, stdin: str = "") -> str:
        done = cluster.run("kubectl", f"--token={token}", "-n", SYSTEM, *arguments, "--dry-run=server", stdin=stdin)
        return done.stderr if done.returncode else ""

    def patch_node(name: str, patch: object) -> str:
        # Given a name instead of a file, kubectl would first read the subresource, which a router may not.
        node = json.dumps({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
        return find_refusal("patch", "--filename=-", "--subresource=status", f"--patch={json.dumps(patch)}", stdin=node)

    for patch in (CONDITION, {"metadata": {"annotations": {"example.org/note": "a"}}}):
        assert patch_node(own.name, patch) == ""
        assert "only the Node that its pod's token names" in patch_node(other.name, patch)
    owner = {"apiVersion": "v1", "kind": "Namespace", "name": "absent", "uid": "1"}
    own_uid, other_uid = (cluster.get_object("node", node.name)["metadata"]["uid"] for node in (own, other))
    assert patch_node(own.name, {"metadata": {"labels": {"weave.works/full": own_uid}}}) == ""
    labels = ({"example.org/pool": own_uid}, {"kubernetes.io/os": None}, {"weave.works/full": other_uid})
    for metadata in (*({"labels": each} for each in labels), {"ownerReferences": [owner]}):
        assert "labels or owners" in patch_node(own.name, {"metadata": metadata})
    assert "only the ConfigMap weave-net" in find_refusal("create", "configmap", "coredns-custom")
    assert "denied" not in find_refusal("create", "configmap", "weave-net")


def test_policy_controller_has_neither_the_token_nor_the_routers_socket(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    pod = find_router_pod(cluster, node)["metadata"]["name"]
    in_container = ("exec", "-n", SYSTEM, pod, "-c", "weave-npc", "--")
    process = cluster.kubectl(*in_container, "cat", "/proc/1/status")
    assert "Uid:" + "\t65533" * 4 in process and "CapPrm:\t0000000000001000" in process, process
    for access in (
        "-r /var/run/secrets/kubernetes.io/serviceaccount/token",
        "-w /run/weave/weaver.sock",
        "-w /run/weave",
    ):
        check = ("sh", "-c", f"test {access} && echo granted || echo denied")
        assert cluster.kubectl(*in_container, *check).strip() == "granted"
        assert cluster.kubectl(*in_container, "setpriv", "--reuid=65533", *check).strip() == "denied"
    assert cluster.kubectl(*in_container, "weave", "npc", "status").startswith("ready")
    assert json.loads(run_weave(cluster, node, "npc", "status", "--json"))["warnings"] == {}
