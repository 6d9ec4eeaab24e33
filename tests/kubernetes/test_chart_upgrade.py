"""Helm upgrades the previous release, whose routers cannot hand over, and rolls back to it."""

import time
from collections.abc import Callable

import pytest

from lab.kubernetes.artifacts import IMAGE, PREVIOUS_COMMIT, PREVIOUS_IMAGE
from lab.kubernetes.cluster import TIMEOUT_S, Cluster
from lab.kubernetes.connectivity import await_connectivity, start_web_pods
from lab.kubernetes.node import Node
from lab.kubernetes.product import CHART, DAEMONSET, await_network
from lab.releases import find_missing_source
from lab.router import wait_until
from tests.kubernetes.updates import BROKEN, count_restarts, fill_node, limit_pods, list_router_pods, list_workloads

pytestmark = pytest.mark.timeout(1200)


def list_images(cluster: Cluster) -> list[str]:
    """Return the images of the routers' pods that are not being deleted."""
    pods = (pod for pod in list_router_pods(cluster).values() if "deletionTimestamp" not in pod["metadata"])
    return [pod["spec"]["containers"][0]["image"] for pod in pods]


@pytest.mark.parametrize("fill", [fill_node, limit_pods], ids=["no CPU time left", "limit of pods"])
def test_upgrade_stops_at_one_node_if_it_is_broken_evicts_no_pod_and_rolls_back(
    start_cluster: Callable[..., Cluster], fill: Callable[[Cluster, Node], None]
) -> None:
    if missing := find_missing_source(PREVIOUS_COMMIT):
        pytest.skip(missing)
    cluster = start_cluster(nodes=2, dual_stack=False)
    previous_tag = f"--set=image.tag={PREVIOUS_IMAGE.partition(':')[2]}"
    cluster.helm("install", "weave-net", str(cluster.artifacts.previous / CHART), previous_tag)
    await_network(cluster)
    pods = start_web_pods(cluster, "default")
    fill(cluster, cluster.nodes[1])
    cluster.await_rollout(DAEMONSET)
    workloads = list_workloads(cluster)

    # The manual's step before a rollback makes the new password optional.
    upgrade = "upgrade", "weave-net", CHART, "--set=encryption.optional=true"
    name, value = BROKEN.split("=")
    cluster.helm(*upgrade, f"--set=router.extraEnv[0].name={name},router.extraEnv[0].value={value}")
    wait_until("a new router has failed", lambda: count_restarts(cluster) >= 2, TIMEOUT_S, interval=1)
    # The second node's new pod would be ready by now, and its old one deleted.
    time.sleep(20)
    assert list_images(cluster).count(PREVIOUS_IMAGE) == 1

    cluster.helm(*upgrade)
    await_network(cluster)
    await_connectivity(cluster, pods)
    assert list_images(cluster) == [IMAGE] * 2 and workloads <= list_workloads(cluster)

    cluster.helm("rollback", "weave-net", "1")
    await_network(cluster)
    await_connectivity(cluster, pods)
    assert list_images(cluster) == [PREVIOUS_IMAGE] * 2 and workloads <= list_workloads(cluster)
