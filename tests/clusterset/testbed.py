"""The clusters of a set, and the wide-area network between them."""

import contextlib
import itertools
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from lab.net import LabError
from lab.router import wait_until
from lab.wan.gateway import Nat
from lab.wan.network import Network
from tests.clusterset.cluster import RANGE6, TIMEOUT_S, KubeCluster, Pod
from weave_py.kubernetes.clusters.state import State

_LOG_TAIL_LINES = 40
_FAULTS = ("WARN", "ERRO", "FATA")
_numbers = itertools.count(1)


class ClusterSet:
    """`network` injects faults between the clusters, for example `drop(west.nodes[0].host, east.nodes[0].host)`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.network = Network(f"wk{os.getpid()}-{next(_numbers)}")
        self.clusters: list[KubeCluster] = []

    def add(
        self, name: str, *, nodes: int = 1, nat: Nat = Nat.SYMMETRIC, dual_stack: bool = False, **variables: str
    ) -> KubeCluster:
        """Start a cluster. `variables` are those of its routers, which use sleeve unless WEAVE_NO_FASTDP is empty."""
        (self._directory / name).mkdir()
        variables = {"WEAVE_NO_FASTDP": "1", **({"IPALLOC_RANGE6": RANGE6} if dual_stack else {}), **variables}
        self.clusters.append(KubeCluster(name, self.network, self._directory / name, nodes, nat, variables))
        return self.clusters[-1]

    def await_connected(self, *clusters: KubeCluster) -> None:
        """Wait until these clusters, by default all, list each other as connected."""
        clusters = clusters or tuple(self.clusters)

        def lists_all(cluster: KubeCluster) -> bool:
            status = cluster.read_status()
            connected = [] if status is None else [each.name for each in status.others if each.state is State.CONNECTED]
            return {other.name for other in clusters} <= {cluster.name, *connected}

        wait_until("the clusters are connected", lambda: all(map(lists_all, clusters)), TIMEOUT_S, 0.05)

    def describe_gateways(self) -> str:
        """Return each cluster's status, its routers' warnings, and the end of its gateways' logs."""
        lines = []
        for cluster in self.clusters:
            lines.append(f"=== {cluster.name}: {cluster.read_status() if cluster.gateways else 'no gateway'}")
            for node in cluster.nodes:
                lines += [f"{node.name}: {line}" for line in node.router.log.splitlines() if line[:4] in _FAULTS]
            for gateway in cluster.gateways:
                lines += [f"--- {gateway.name} on {gateway.node.name}", *gateway.log.splitlines()[-_LOG_TAIL_LINES:]]
        return "\n".join(lines)


@contextlib.contextmanager
def create_cluster_set() -> Iterator[ClusterSet]:
    """Yield an empty set. An exception that leaves the block gets the gateways' logs as a note."""
    with tempfile.TemporaryDirectory(prefix="weave-clusters-") as directory:
        clusters = ClusterSet(Path(directory))
        try:
            yield clusters
        except Exception as error:
            error.add_note(clusters.describe_gateways())
            raise
        finally:
            for cluster in clusters.clusters:
                cluster.close()
            clusters.network.remove()


def await_reply(source: Pod, address: str) -> float:
    """Wait until a pod's echo request is answered, and return the seconds that it took."""

    def is_answered() -> bool:
        with contextlib.suppress(LabError):
            return bool(source.run("ping", "-c", "1", "-i", "0.1", "-w", "1", address))
        return False

    return wait_until(f"{address} answers {source.name}", is_answered, TIMEOUT_S, 0.05)
