"""The chart with router.enabled=false."""

import json
import re
import shutil
from pathlib import Path

import kubernetes_validate
import pytest

from tests import test_chart
from tests.test_chart import CHANGED_VALUES, get_pod, list_host_paths, render, run_helm, split_values
from weave_py.policy.settings import parse_settings

pytestmark = [pytest.mark.release, *test_chart.pytestmark]
_OFF = {"router": {"enabled": False}}
_SHARED = (
    "image", "monitoring", "networkPolicy", "nodeSelector", "tolerations", "podAnnotations", "seLinuxOptions",
    "affinity", "podLabels", "priorityClassName",
)  # fmt: skip


def test_only_weave_npc_runs_and_gets_no_secret() -> None:
    policy = {**CHANGED_VALUES["networkPolicy"], "extraArgs": ["--startup=open"], "bridge": "cni0"}
    objects = render({**_OFF, **{name: CHANGED_VALUES[name] for name in _SHARED}, "networkPolicy": policy})
    kubernetes_validate.validate(objects["DaemonSet", "weave-net"], "1.34", strict=True)
    (container,) = get_pod(objects)["spec"]["containers"]
    settings = parse_settings(container["args"], {"HOSTNAME": "n1"})
    assert (settings.standalone, settings.bridge, settings.dns_min_ttl) == (True, "cni0", 600)
    assert settings.blocks_match_bridges
    assert list_host_paths(get_pod(objects)) == ["/var/lib/weave/npc", "/var/lib/cni", "/run/weave"]
    assert [(rule["resources"], rule["resourceNames"]) for rule in objects["Role", "weave-net"]["rules"]] == [
        (["configmaps"], ["kubeadm-config"]),
        (["services"], ["kube-dns", "weave-dns"]),
    ]
    assert len(objects["PodMonitor", "weave-net"]["spec"]["podMetricsEndpoints"]) == 1


@pytest.mark.parametrize("enabled", [True, None])
def test_release_with_routers_has_nothing_of_the_feature(enabled: bool | None) -> None:
    assert "standalone" not in str(render({"router": {"enabled": enabled}}))


@pytest.mark.parametrize(
    ("section", "key"),
    [
        one
        for one in split_values(CHANGED_VALUES)
        if one.values[0] not in _SHARED and one.id not in ("updates.nodesAtOnce", "init.resources")
    ],
)
def test_value_of_the_router_is_refused(section: str, key: str | None) -> None:
    values = {section: {key: CHANGED_VALUES[section][key]} if key else CHANGED_VALUES[section]}
    refusal = run_helm("template", values, "--set=router.enabled=false").stderr
    assert f"{key or section}: this value needs the router" in refusal


@pytest.mark.parametrize(
    "values",
    [
        "router.enabled=false,networkPolicy.enabled=false",
        "router.enabled=false,clusters.name=west",
        "networkPolicy.bridge=cni0",
    ],
)
def test_contradictory_value_is_named(values: str) -> None:
    assert f"{values.split(',')[-1].partition('=')[0]}: " in run_helm("template", {}, f"--set={values}").stderr


def test_upgrade_may_add_nodes_but_not_exclude_any(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    placed = {**_OFF, "nodeSelector": {"pool": ""}, "affinity": CHANGED_VALUES["affinity"]}
    running = json.dumps(render(placed)["DaemonSet", "weave-net"])
    monkeypatch.setattr(test_chart, "CHART", shutil.copytree(test_chart.CHART, tmp_path / "chart"))
    for file in tmp_path.rglob("*.tpl"):
        file.write_text(re.sub(r'{{ lookup "apps/v1" "DaemonSet".*', lambda _: running, file.read_text()))
    render(placed)
    render({**_OFF, "tolerations": [{"operator": "Exists"}]})
    for narrower in ([], [{"operator": "Exists", "key": "a"}], [{"operator": "Exists", "effect": "NoSchedule"}]):
        assert "tolerations: dropping" in run_helm("template", {**_OFF, "tolerations": narrower}).stderr
    assert "affinity: a change" in run_helm("template", {**_OFF, "affinity": {"nodeAffinity": {}}}).stderr
    for selector in ({"pool": "a"}, {"node-role.kubernetes.io/worker": ""}):
        assert "without weave-npc" in run_helm("template", {**_OFF, "nodeSelector": selector}).stderr
