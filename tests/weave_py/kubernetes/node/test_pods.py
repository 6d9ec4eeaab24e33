"""The pods of a node get Events for annotations that are not applied, and if they have lost their port."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from ipaddress import IPv4Network
from types import SimpleNamespace
from typing import Any

import pytest

from tests.weave_py.kubernetes.node.test_event_sources import Recorder
from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.kubernetes.node import pods
from weave_py.kubernetes.node.detached import map_holders
from weave_py.kubernetes.node.problems import find_detached_pods
from weave_py.kubernetes.node.unapplied import list_unapplied_annotations
from weave_py.router.bridge.ports.discovery import EXPOSED, AttachedContainer
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.runtime.check import CheckedHost


def define_pod(
    annotations: dict[str, str], name: str = "web", address: str = "10.32.0.5", **spec: Any
) -> dict[str, Any]:
    return {
        "metadata": {"name": name, "namespace": "shop", "uid": name, "annotations": annotations},
        "spec": {"nodeName": "n1", **spec},
        "status": {"podIP": address, "podIPs": [{"ip": address}], "containerStatuses": [{"state": {"running": {}}}]},
    }


@pytest.mark.parametrize(
    ("key", "text", "remedy"),
    [
        ("weave.works/ips", "10.40.0.5", "write weave.works/ip,"),
        ("weave.works/MAC", "", "write weave.works/mac,"),
        ("weave.work/subnet", "", "write weave.works/subnet,"),
        ("weave.works/xyz", "", "use one of weave.works/ip"),
        ("weave.works/dns-names", "db", "dns.enabled"),
        ("weave.works/ip", "10.32.0.6", "recreate the pod"),
        ("weave.works/ip", "a\nb", "recreate the pod"),
        ("weave.works/subnet", "10.40.0.0/24", "recreate the pod"),
        *(("kubernetes.io/egress-bandwidth", text, "64k to 34G") for text in ("63k", "1e3", "33Gi", "1T")),
    ],
)
def test_annotation_without_its_effect_gets_one_line(key: str, text: str, remedy: str) -> None:
    (line,) = list_unapplied_annotations(define_pod({key: text}), has_dns=False)
    assert key in line and remedy in line and line.isprintable()


def test_annotations_in_effect_and_those_of_others_get_no_line_except_with_host_network() -> None:
    annotations = {
        "weave.works/ip": "10.32.0.5, fd32::a20:5",
        "weave.works/dns-names": "db",
        "kubernetes.io/ingress-bandwidth": "63Ki",
        "kubernetes.io/egress-bandwidth": "34G",
        "flux.weave.works/ip": "x",
        "example.com/mac": "x",
    }
    assert list_unapplied_annotations(define_pod(annotations), has_dns=True) == []
    assert list_unapplied_annotations(define_pod(annotations, hostNetwork=True), has_dns=True) == [
        "annotation weave.works/ip has no effect with hostNetwork: remove one of them"
    ]


class Node:
    """A node's ports and leases, and the names and Events of its pods."""

    def __init__(self) -> None:
        self.ports: list[AttachedContainer] = []
        self.leased: list[str] = []
        self.names: set[str] = set()
        self.recorder = Recorder()
        dns: Any = SimpleNamespace(
            domain="local.", own_names=list, add=lambda name, *_: self.names.add(name.split(".")[0])
        )
        self.pods = pods.LocalPods(
            "n1", IPv4Network("10.32.0.0/12"), dns, self._find_holders, self.recorder, logging.getLogger()
        )

    def attach(self, address: str, pod: str, ident: str = "id") -> None:
        self.ports.append(AttachedContainer(ident, "port", "", None, "eth0", "", (f"{address}/12",), pod=pod))

    async def _find_holders(self) -> dict[str, str]:
        return map_holders(self.ports, self.leased)

    @contextlib.asynccontextmanager
    async def watch(self, server: ApiServer) -> AsyncIterator[None]:
        async with asyncio.timeout(120), KubeClient(ApiConfig(server.url)) as client, asyncio.TaskGroup() as tasks:
            task = tasks.create_task(self.pods.run(client))
            yield
            task.cancel()


async def await_condition(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.01)


async def test_pod_gets_its_event_once_although_it_changes() -> None:
    node, wrong = Node(), {"weave.works/ips": "x"}
    async with ApiServer() as server, node.watch(server):
        server.objects.put("pods", define_pod(wrong, hostNetwork=True))
        await await_condition(lambda: node.recorder.events)
        server.objects.put("pods", define_pod(wrong))
        server.objects.put("pods", define_pod(wrong, "db"))
        await await_condition(lambda: node.recorder.events[1:])
    assert [event[:2] for event in node.recorder.events] == [(name, "AnnotationNotApplied") for name in ("web", "db")]


async def test_pod_without_a_port_gets_an_event_and_no_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pods, "TIMING", pods.TIMING._replace(detached_pods=0.01))
    node = Node()
    node.attach("10.32.0.1", "shop/named")
    node.attach("10.32.0.2", "")
    node.leased += ["10.32.0.3", "10.32.0.5"]
    node.attach("10.32.0.5", "shop/successor")
    node.attach("10.32.0.6", "", EXPOSED)
    async with ApiServer() as server:
        for number, name in enumerate(("named", "unnamed", "elsewhere", "dead", "replaced", "exposed", "rebooted"), 1):
            pod = define_pod({}, name, f"10.32.0.{number}")
            if name == "rebooted":
                del pod["status"]["containerStatuses"]
            server.objects.put("pods", pod)
        server.objects.put("pods", define_pod({}, "foreign", "10.244.0.9"))
        async with node.watch(server):
            await await_condition(lambda: node.recorder.events)
            assert node.names == {"named", "unnamed", "elsewhere"}
            node.attach("10.32.0.7", "shop/rebooted")
            await await_condition(lambda: "rebooted" in node.names)
            server.objects.put("pods", define_pod({}, "exposed", "10.32.0.99"))
            await await_condition(lambda: "exposed" in node.names)
    assert [event[:2] for event in node.recorder.events] == [
        (name, "NetworkMissing") for name in ("dead", "exposed", "replaced")
    ]
    report: Any = {"Cluster": {"DetachedPods": sorted(node.pods.detached.confirmed)}}
    (finding,) = find_detached_pods(CheckedHost(report=report))
    assert finding.what.endswith(": shop/dead, shop/replaced")
