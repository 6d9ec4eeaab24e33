"""The chart's hook `weave-kube standalone uninstall`."""

from unittest.mock import Mock

import pytest

from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.policy.standalone import removal
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.resource import Object

_NPC = {"name": "weave-npc", "command": ["weave-npc"], "args": ["--standalone"]}
_CLEANER = {"name": "weave-npc", "command": ["weave-kube"], "args": ["standalone", "clean"]}
_SUCCEEDED = {"terminated": {"exitCode": 0}}


@pytest.mark.parametrize(
    ("container", "states", "is_clean"),
    [
        (_CLEANER, {"state": _SUCCEEDED}, True),
        (_CLEANER, {"state": {"waiting": {}}, "lastState": _SUCCEEDED}, True),
        (_CLEANER, {"state": {"running": {}}}, False),
        (_CLEANER, {"state": {"terminated": {"exitCode": 1}}}, False),
        (_NPC, {"state": _SUCCEEDED}, False),
    ],
)
async def test_hook_patches_what_a_rollback_restores_and_waits_for_exit_code_0(
    container: Object, states: Object, is_clean: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removal, "_TIMEOUT_S", 0)
    labels, managers, log = {"weave.works/standalone": "true"}, [{"manager": "helm"}, {"manager": "weave-kube"}], Mock()
    metadata = {"namespace": "kube-system", "name": "weave-net", "labels": labels}
    daemonset = {
        "metadata": {**metadata, "generation": 1, "managedFields": managers},
        "spec": {"selector": {"matchLabels": labels}, "template": {"spec": {"containers": [_NPC]}}},
        "status": {"desiredNumberScheduled": 1},
    }
    pod = {
        "metadata": metadata,
        "spec": {"nodeName": "n1", "containers": [container]},
        "status": {"containerStatuses": [{"name": "weave-npc", **states}]},
    }
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        server.objects.put("daemonsets", daemonset)
        server.objects.put("pods", pod)
        assert not await removal.clean_nodes(client, log), "the controller has not seen the patch"
        assert "enforce no NetworkPolicy until you run 'helm rollback'" in log.error.call_args.args[0]
        patched = server.objects.get("daemonsets", "weave-net", "kube-system")
        assert patched["spec"]["template"]["spec"] == {"containers": [_CLEANER]}
        assert patched["metadata"]["managedFields"] == managers[:1]
        status = patched["status"] | {"observedGeneration": patched["metadata"]["generation"]}
        server.objects.put("daemonsets", patched | {"status": status})
        assert await removal.clean_nodes(client, log) == is_clean


async def test_hook_changes_nothing_while_a_taint_would_keep_the_cleaner_from_a_node() -> None:
    spec, log = {"selector": {"matchLabels": {"weave.works/standalone": "true"}}}, Mock()
    metadata = {"namespace": "kube-system", "name": "weave-net"}
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        server.objects.put("daemonsets", {"metadata": metadata, "spec": spec, "status": {"numberMisscheduled": 1}})
        assert not await removal.clean_nodes(client, log)
        assert "taint" in log.error.call_args.args[0]
        assert server.objects.get("daemonsets", "weave-net", "kube-system")["spec"] == spec
