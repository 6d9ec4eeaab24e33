"""The chart's hooks and guards, which need a cluster, through the life of one release."""

import json
from collections.abc import Callable

from lab.kubernetes.cluster import SYSTEM, Cluster
from lab.kubernetes.product import CHART, install_chart


def test_hooks_follow_the_values_and_leave_nothing_behind(start_cluster: Callable[..., Cluster]) -> None:
    cluster = start_cluster(nodes=1)

    def read_data(kind: str, name: str) -> object:
        return cluster.get_object(kind, name)["data"]

    def list_names(kinds: str) -> set[str]:
        objects = cluster.list_objects(kinds, "--selector=name=weave-net")
        return {f"{one['kind']}/{one['metadata']['name']}" for one in objects}

    def upgrade(value: str) -> None:
        cluster.helm("upgrade", "weave-net", CHART, "--reuse-values", f"--set={value}")

    corefile = read_data("configmap", "coredns")
    install_chart(cluster, "encryption.enabled=true", "dns.enabled=true", "ipam.range=10.32.0.0/16")
    password = read_data("secret", "weave-passwd")
    assert "weave.local" in json.dumps(read_data("configmap", "coredns"))
    assert list_names("jobs,roles,services") == {"Role/weave-net", "Service/weave-dns"}

    cluster.await_rollout("daemonset/weave-net")
    refused = cluster.run("helm", "--namespace", SYSTEM, "upgrade", "weave-net", CHART, "--reset-values")
    assert refused.returncode != 0 and "set ipam.range=10.32.0.0/16" in refused.stderr

    upgrade("dns.enabled=false")
    assert read_data("configmap", "coredns") == corefile
    assert list_names("services") == set()

    upgrade("dns.enabled=true")
    assert read_data("configmap", "coredns") != corefile
    cluster.helm("uninstall", "weave-net")
    assert read_data("configmap", "coredns") == corefile
    assert list_names("jobs,roles,rolebindings,serviceaccounts,services,daemonsets") == set()
    assert read_data("secret", "weave-passwd") == password
