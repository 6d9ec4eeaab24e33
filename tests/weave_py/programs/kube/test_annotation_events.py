"""A pod that runs although an annotation is not applied gets an Event."""

import asyncio
from typing import Any

import pytest

from tests.weave_py.kube.api_server import ApiServer
from tests.weave_py.programs.kube.test_event_sources import Recorder
from weave_py.kube.config import ApiConfig
from weave_py.programs.kube.annotation_events import find_unapplied_annotations, report_unapplied_annotations


def define_pod(annotations: dict[str, str], name: str = "web", **spec: Any) -> dict[str, Any]:
    return {
        "metadata": {"name": name, "namespace": "shop", "uid": name, "annotations": annotations},
        "spec": {"nodeName": "n1", **spec},
        "status": {"podIPs": [{"ip": "10.32.0.5"}]},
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
    (line,) = find_unapplied_annotations(define_pod({key: text}), has_dns=False)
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
    assert list(find_unapplied_annotations(define_pod(annotations), has_dns=True)) == []
    assert list(find_unapplied_annotations(define_pod(annotations, hostNetwork=True), has_dns=True)) == [
        "annotation weave.works/ip has no effect with hostNetwork: remove one of them"
    ]


async def test_pod_gets_its_event_once_although_it_changes() -> None:
    recorder, wrong = Recorder(), {"weave.works/ips": "x"}

    async def await_events(count: int) -> None:
        while len(recorder.events) < count:
            await asyncio.sleep(0.01)

    async with ApiServer() as server, asyncio.timeout(120), asyncio.TaskGroup() as tasks:
        server.objects.put("pods", define_pod(wrong))
        task = tasks.create_task(report_unapplied_annotations(ApiConfig(server.url), "n1", recorder, has_dns=False))
        await await_events(1)
        server.objects.put("pods", define_pod(wrong | {"note": "new"}))
        server.objects.put("pods", define_pod(wrong, "db"))
        await await_events(2)
        task.cancel()
    assert [event[:2] for event in recorder.events] == [("web", "AnnotationNotApplied"), ("db", "AnnotationNotApplied")]
