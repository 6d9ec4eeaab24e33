"""The clusters of the tests. Only one runs at a time, so the tests of the shared cluster come first.

A failure prints nodes, pods, warnings and the routers' logs. WEAVE_TEST_KUBERNETES=1.30 selects that version,
with Helm 3.
"""

import itertools
import os
from collections.abc import Callable, Generator, Iterator
from typing import Any

import pytest

from lab.kubernetes.artifacts import Artifacts, find_missing_prerequisite, prepare_artifacts
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.cluster_set import ClusterSet
from lab.kubernetes.pods import create_namespace
from lab.kubernetes.product import install_chart
from lab.kubernetes.settings import Settings

# The source address that pods in the namespace `vpn` of the shared cluster may request.
FLOATING = "10.46.0.9"
# The mode of kube-proxy in the shared cluster.
PROXY_MODE: Any = os.environ.get("WEAVE_TEST_PROXY_MODE", "nftables")
if PROXY_MODE not in ("iptables", "nftables"):
    raise pytest.UsageError(f"WEAVE_TEST_PROXY_MODE={PROXY_MODE} is unknown: use iptables or nftables")
_NAME = f"test-{os.getpid()}"
_NUMBERS = itertools.count(1)


class ClusterSlot:
    """Holds the one running cluster, or set of clusters."""

    def __init__(self) -> None:
        self.running: Cluster | ClusterSet | None = None
        self.shared: Cluster | None = None

    def start_cluster(self, artifacts: Artifacts, settings: Settings) -> Cluster:
        """End the running cluster, and start an empty one."""
        self.end_cluster()
        self.running = Cluster.start(_NAME, artifacts, settings)
        return self.running

    def start_cluster_set(self, artifacts: Artifacts, settings: Settings) -> ClusterSet:
        """End the running cluster, and start two empty ones."""
        self.end_cluster()
        self.running = ClusterSet.start(_NAME, artifacts, settings, ("west", "east"), behind_nat=("east",))
        return self.running

    def end_cluster(self) -> None:
        """End the running cluster, if there is one."""
        running, self.running, self.shared = self.running, None, None
        if running:
            running.close()


_SLOT = ClusterSlot()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Move the tests with a cluster of their own to the end."""
    items.sort(key=lambda item: bool({"start_cluster", "cluster_set"} & {*getattr(item, "fixturenames", ())}))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the cluster's state to a failure, and keep later tests from using a cluster that may be damaged."""
    report = yield
    if report.failed and _SLOT.running:
        report.sections.append(("state of the cluster", _SLOT.running.describe_state()))
        _SLOT.shared = None
    return report


@pytest.fixture(scope="session")
def artifacts(request: pytest.FixtureRequest) -> Iterator[Artifacts]:
    """Programs and images, with the image of this checkout as it is now."""
    if missing := find_missing_prerequisite():
        pytest.skip(missing)
    yield prepare_artifacts(with_previous=any(item.path.match("*upgrade.py") for item in request.session.items))
    _SLOT.end_cluster()


@pytest.fixture
def cluster(artifacts: Artifacts) -> Cluster:
    """The shared cluster: three nodes, dual stack, kube-proxy in PROXY_MODE. A test leaves it as it found it."""
    if _SLOT.shared is None:
        started = _SLOT.start_cluster(artifacts, Settings(nodes=3, dual_stack=True, proxy_mode=PROXY_MODE))
        # Without encryption, links use the kernel whether or not it has ESP. test_user_path.py covers the default.
        install_chart(
            started,
            "encryption.enabled=false",
            "ipam.range6=auto",
            f"antiSpoofing.annotationSources.vpn={{{FLOATING}}}",
        )
        _SLOT.shared = started
    return _SLOT.shared


@pytest.fixture
def namespace(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[str]:
    """A new namespace in the shared cluster. Its pods and Services are gone before the next test.

    An indirect parameter gives its name.
    """
    name = getattr(request, "param", None) or f"test-{next(_NUMBERS)}"
    create_namespace(cluster, name)
    yield name
    if _SLOT.shared is cluster:
        cluster.kubectl("delete", "deployments,daemonsets,pods,services", "--all", "--namespace", name)
        cluster.kubectl("delete", "namespace", name, "--wait=false")


@pytest.fixture(scope="module")
def start_cluster(artifacts: Artifacts) -> Iterator[Callable[..., Cluster]]:
    """A function that starts an empty cluster, from the fields of `Settings`. It runs until the next one starts."""

    def start(**settings: Any) -> Cluster:
        return _SLOT.start_cluster(artifacts, Settings(**settings))

    yield start
    _SLOT.end_cluster()


@pytest.fixture
def cluster_set(artifacts: Artifacts, request: pytest.FixtureRequest) -> Iterator[ClusterSet]:
    """Two empty clusters of two nodes: `west`, and `east` behind NAT. The indirect parameter False turns IPv6 off."""
    dual_stack = getattr(request, "param", True)
    yield _SLOT.start_cluster_set(artifacts, Settings(nodes=2, dual_stack=dual_stack, proxy_mode=PROXY_MODE))
    _SLOT.end_cluster()
