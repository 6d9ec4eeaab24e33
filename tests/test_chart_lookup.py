"""What the chart renders for the objects that a feature has left in the cluster."""

import json
import re
import shutil
from pathlib import Path

import pytest

from tests import test_chart
from tests.test_chart import Object, render

pytestmark = [pytest.mark.release, *test_chart.pytestmark]


@pytest.fixture
def chart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HELM_NAMESPACE", "kube-system")
    monkeypatch.setattr(test_chart, "CHART", shutil.copytree(test_chart.CHART, tmp_path / "chart"))
    return test_chart.CHART


def _stub_lookup(chart: Path, kind: str, found: Object, suffix: str = "yaml") -> None:
    stub = f"fromJson `{json.dumps(found)}` "
    for file in chart.rglob(f"*.{suffix}"):
        file.write_text(re.sub(rf'lookup \S+ "{kind}" [^)}}|]+', lambda _: stub, file.read_text()))


@pytest.mark.parametrize(
    ("release", "namespace", "count"),
    [("release-name", "kube-system", 1), ("other", "kube-system", 0), ("release-name", "other", 0)],
)
def test_only_our_own_crd_stays_in_the_release_that_owns_it(
    chart: Path, release: str, namespace: str, count: int
) -> None:
    metadata = {
        "annotations": {"meta.helm.sh/release-name": release, "meta.helm.sh/release-namespace": namespace},
        "labels": {"app.kubernetes.io/managed-by": "Helm", "app.kubernetes.io/part-of": "weave-clusters"},
    }
    _stub_lookup(chart, "CustomResourceDefinition", {"metadata": metadata})
    assert sum(kind == "CustomResourceDefinition" for kind, _ in render({})) == count


def test_uninstall_after_a_failed_turn_off_removes_the_proxies(chart: Path) -> None:
    _stub_lookup(chart, "DaemonSet", {"metadata": {"name": "weave-http"}})
    assert render({})["Job", "weave-http-off"]["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade,pre-delete"


@pytest.mark.parametrize(
    ("variable", "updated", "phase", "labels", "overlaps"),
    [
        pytest.param("HOSTNAME", 2, "Running", {}, False, id="0.4.0"),
        pytest.param("HOSTNAME", 2, "Succeeded", {}, True, id="0.4.0 with room"),
        pytest.param("WEAVE_STARTED_FILE", 1, "Running", {}, False, id="unfinished upgrade"),
        pytest.param("WEAVE_STARTED_FILE", 1, "Running", {"weave.works/full": "uid"}, True, id="labelled"),
        pytest.param("WEAVE_STARTED_FILE", 2, "Running", {}, True, id="finished upgrade"),
    ],
)
def test_pods_do_not_overlap_while_a_full_node_lacks_its_label(
    chart: Path, variable: str, updated: int, phase: str, labels: Object, *, overlaps: bool
) -> None:
    running = render({})["DaemonSet", "weave-net"]
    running = json.loads(json.dumps(running).replace("WEAVE_STARTED_FILE", variable))
    running["status"] = {"desiredNumberScheduled": 2, "updatedNumberScheduled": updated}
    places = (("full", "Running"), ("full", phase), ("other", "Running"), (None, "Pending"))
    pods = [{"spec": {"nodeName": name}, "status": {"phase": state}} for name, state in places]
    status = {"allocatable": {"pods": "2"}}
    nodes = [{"metadata": {"name": name, "labels": labels}, "status": status} for name in ("full", "other", "empty")]
    for kind, found in (("DaemonSet", running), ("Pod", {"items": pods}), ("Node", {"items": nodes})):
        _stub_lookup(chart, kind, found, "tpl")
    assert render({})["DaemonSet", "weave-net"]["spec"]["updateStrategy"]["rollingUpdate"]["maxSurge"] == int(overlaps)
