"""Pods, nodes and Services of the shared cluster reach each other, as far as network policy allows."""

from lab.kubernetes.cluster import TIMEOUT_S, Cluster
from lab.kubernetes.connectivity import await_connectivity, start_web_pods
from lab.kubernetes.pods import HTTP_PORT, Pod, define_pod, start_pods
from lab.router import wait_until
from tests.kubernetes.conftest import PROXY_MODE
from tests.kubernetes.traffic import await_refusal_without_endpoints


def test_every_way_works_in_dual_stack(cluster: Cluster, namespace: str) -> None:
    pods = start_web_pods(cluster, namespace)
    assert [len(pod.addresses) for pod in pods] == [2, 2, 2]
    await_connectivity(cluster, pods)
    assert ("table ip6 kube-proxy" in cluster.nodes[0].run("nft", "list", "tables")) == (PROXY_MODE == "nftables")
    client, server = pods[:2]
    for source, target in zip(client.addresses, server.addresses, strict=True):
        assert client.fetch(target) == f"{server.name} {source}", "there is no NAT between pods"
    await_refusal_without_endpoints(cluster, [client])


def test_policy_admits_only_selected_pods_in_both_families(cluster: Cluster, namespace: str) -> None:
    first, second, _ = cluster.nodes
    server, allowed, remote, local = start_pods(
        cluster,
        define_pod(namespace, "server", first, labels={"role": "server"}),
        define_pod(namespace, "allowed", second, labels={"role": "client"}),
        define_pod(namespace, "remote", second),
        define_pod(namespace, "local", first),
    )

    def await_access(what: str, *expected: Pod) -> None:
        def matches() -> bool:
            return all(
                bool(client.fetch(address)) == (client in expected)
                for client in (remote, local, allowed)
                for address in server.addresses
            )

        wait_until(what, matches, TIMEOUT_S)

    await_access("without a policy, all pods have access", allowed, remote, local)
    rule = {"from": [{"podSelector": {"matchLabels": {"role": "client"}}}], "ports": [{"port": HTTP_PORT}]}
    cluster.apply(
        {
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"namespace": namespace, "name": "server"},
            "spec": {"podSelector": {"matchLabels": {"role": "server"}}, "ingress": [rule]},
        }
    )
    await_access("only the selected pod has access", allowed)
    cluster.kubectl("label", "pod", local.name, "role=client", "--namespace", namespace)
    await_access("a new label gives access", allowed, local)
    cluster.kubectl("delete", "networkpolicy", "server", "--namespace", namespace)
    await_access("all pods have access again", allowed, remote, local)
