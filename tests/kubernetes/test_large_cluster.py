"""Two nodes that count as a large cluster, and so learn each other's pods from the mesh."""

import json
from collections.abc import Callable

from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.node import Node
from lab.kubernetes.pods import HTTP_PORT, Pod, await_pod, create_namespace, define_pod, start_pods
from lab.kubernetes.product import DAEMONSET, await_network, install_chart, run_weave
from lab.router import wait_until


def test_policy_holds_with_described_pods_through_an_update_and_back(start_cluster: Callable[..., Cluster]) -> None:
    cluster = start_cluster(nodes=2)
    near, far = cluster.nodes
    _install(cluster, sparse_above=1)
    create_namespace(cluster, "shop")
    rule = {"from": [{"podSelector": {"matchLabels": {"app": "web"}}}], "ports": [{"port": "http"}]}
    spec = {"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [rule]}
    metadata = {"namespace": "shop", "name": "db"}
    cluster.apply({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec})
    db, web, other = start_pods(
        cluster,
        define_pod("shop", "db", near, labels={"app": "db"}, ports=[{"name": "http", "containerPort": HTTP_PORT}]),
        *(define_pod("shop", name, far, labels={"app": name}) for name in ("web", "other")),
    )

    def await_result(client: Pod, expected: bool) -> None:
        wait_until(f"{client.name}: {expected}", lambda: bool(client.fetch(db.addresses[0])) == expected, TIMEOUT_S)

    def check_nodes(*, watch_all: bool) -> None:
        def is_settled() -> bool:
            watched = [_read_status(cluster, node)["watchedNodes"] for node in cluster.nodes]
            return watched == [None if watch_all else [node.name] for node in cluster.nodes]

        wait_until("the watches have changed", is_settled, TIMEOUT_S, interval=2)
        assert web.fetch(db.addresses[0]) and not other.fetch(db.addresses[0])
        assert [_read_status(cluster, node)["flowsCut"] for node in cluster.nodes] == [0, 0]

    check_nodes(watch_all=False)
    for app in ("web", "other"):
        cluster.kubectl("label", "pod", "other", "-n", "shop", "--overwrite", f"app={app}")
        await_result(other, app == "web")
    assert run_weave(cluster, far, "npc", "explain", "shop/web", "shop/db", "http").startswith("allow")
    assert "learned-web" in run_weave(cluster, near, "npc", "learn", "shop", check=False)
    assert "shop/web" in cluster.kubectl("weave", "npc", "flows", "-n", "shop")

    cluster.kubectl("rollout", "restart", "-n", SYSTEM, DAEMONSET)
    await_network(cluster)
    check_nodes(watch_all=False)
    _install(cluster, sparse_above=256)
    check_nodes(watch_all=True)
    # docs/security.md rests on this: a node chooses namespaces and labels even while all pods are watched.
    await_result(_start_static_pod(cluster, far), True)


def _install(cluster: Cluster, sparse_above: int) -> None:
    variable = "{0}.extraEnv[0].name=WEAVE_TEST_SPARSE_ABOVE,{0}.extraEnv[0].value=0{1}"
    # With the zero, Helm passes the number as the string that a variable must be.
    values = (variable.format(part, sparse_above) for part in ("router", "networkPolicy"))
    install_chart(cluster, *values)


def _read_status(cluster: Cluster, node: Node) -> dict[str, object]:
    return dict(json.loads(run_weave(cluster, node, "npc", "status", "--json")))


def _start_static_pod(cluster: Cluster, node: Node) -> Pod:
    definition = define_pod("shop", "static", node, labels={"app": "web"})
    node.run("sh", "-c", "mkdir -p /etc/static && cat > /etc/static/pod.json", stdin=json.dumps(definition))
    node.run("sh", "-c", "echo 'staticPodPath: /etc/static' >> /etc/kubernetes/kubelet.yaml")
    node.stop_service("kubelet")
    node.start_service("kubelet")
    name = f"static-{node.name}"
    wait_until("it has a mirror", lambda: name in cluster.kubectl("get", "pods", "-n", "shop"), TIMEOUT_S, interval=1)
    return await_pod(cluster, "shop", name)
