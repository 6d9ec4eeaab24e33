"""The chart's hook `weave-kube http-off`."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from linux.errors import HostError
from tests.weave_py.shared.kube_api.api_server import serving
from tests.weave_py.shared.kube_api.members import until
from weave_py.kubernetes.http_policy import turn_off
from weave_py.kubernetes.http_policy.agent.process import Agent


def test_hook_fails_without_a_nodes_answer_and_can_be_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    managers = [{"manager": "helm", "operation": "Apply"}, {"manager": "weave-kube", "operation": "Update"}]
    daemon_set = {
        "metadata": {"namespace": "kube-system", "name": "weave-http", "generation": 1, "managedFields": managers},
        "spec": {"template": {"spec": {"containers": [{"name": "weave-http", "args": ["http"]}]}}},
        "status": {"desiredNumberScheduled": 2, "updatedNumberScheduled": 2, "numberReady": 1},
    }
    monkeypatch.setattr(turn_off, "_TIMEOUT_S", 0)
    monkeypatch.setattr(turn_off, "configure_logging", Mock())
    with serving() as server:
        monkeypatch.setenv("WEAVE_KUBE_API", server.url)
        server.objects.put("daemonsets", daemon_set)
        with pytest.raises(HostError, match=r"proxies may remain.* httpPolicy\.enabled=true.* newest revision"):
            turn_off.run_turn_off([])
        patched = server.objects.get("daemonsets", "weave-http", "kube-system")
        assert patched["metadata"]["managedFields"] == managers[:1], "a rollback by Helm 4 would conflict"
        status = patched["status"] | {"numberReady": 2, "observedGeneration": patched["metadata"]["generation"]}
        server.objects.put("daemonsets", patched | {"status": status})
        assert turn_off.run_turn_off([]) == 0
        assert server.objects.get("daemonsets", "weave-http", "kube-system")["spec"] == patched["spec"]


async def test_node_without_weave_npc_holds_up_the_hook_only_while_it_has_a_proxy(tmp_path: Path) -> None:
    ready, proxy, log = tmp_path / "ready", tmp_path / "http" / "port.0", Mock()
    proxy.mkdir(parents=True)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(Agent(tmp_path / "npc.sock", ready, True, log).run())
        await until(lambda: log.warning.called)
        await asyncio.sleep(0.3)
        assert not ready.exists()
        proxy.rmdir()
        await until(ready.exists)
        running.cancel()
