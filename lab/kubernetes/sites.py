"""Clusters of two nodes that are ready to be joined: weave_py is installed, and each node has a test pod."""

import json
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from lab.kubernetes.cluster import Cluster
from lab.kubernetes.gateways import translate_address
from lab.kubernetes.pods import Pod, create_namespace, define_pod, start_pods
from lab.kubernetes.product import install_chart

NAMESPACE = "probe"
DOMAIN = f"{NAMESPACE}.svc.clusterset.local"


@dataclass(frozen=True, slots=True)
class Site:
    """A cluster with the pods `NAME-near` and `NAME-far`, which have the labels `app=near` and `app=far`.

    `near` shares node1 with CoreDNS, so node2 is the one to power off. It has its host name in a Service `headless`.
    """

    name: str
    cluster: Cluster
    near: Pod
    far: Pod

    def list_aliases(self, pod: Pod) -> list[str]:
        """Return the addresses by which other clusters know a pod of this one."""
        return [translate_address(self.cluster, address) for address in pod.addresses]


def prepare_sites(
    clusters: Mapping[str, Cluster], encrypted: Collection[str] = (), values: Collection[str] = ()
) -> list[Site]:
    """Prepare empty clusters at once, with these `values` of the chart. Those in `encrypted` get a password."""

    def prepare_site(name: str, cluster: Cluster) -> Site:
        ipv6 = ["ipam.range6=auto"] if cluster.settings.dual_stack else []
        install_chart(cluster, f"encryption.enabled={json.dumps(name in encrypted)}", *ipv6, *values)
        create_namespace(cluster, NAMESPACE)
        near, far = (
            define_pod(NAMESPACE, f"{name}-{place}", node, labels={"app": place})
            for place, node in zip(("near", "far"), cluster.nodes, strict=True)
        )
        near["spec"] |= {"hostname": f"{name}-near", "subdomain": "headless"}
        return Site(name, cluster, *start_pods(cluster, near, far))

    with ThreadPoolExecutor() as pool:
        return list(pool.map(prepare_site, clusters, clusters.values()))
