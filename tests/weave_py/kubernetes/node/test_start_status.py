"""Pods are kept off a new node, and off one whose router has failed."""

import logging
from pathlib import Path

import pytest

from tests.weave_py.shared.kube_api.api_server import serving
from tests.weave_py.shared.kube_api.nodes import node
from weave_py.kubernetes.node import start_status
from weave_py.kubernetes.node.node_status import FAILED, NOT_STARTED, Condition
from weave_py.programs import kube


@pytest.mark.parametrize("trace", ["", "bridge", "configuration"])
def test_condition_is_set_unless_a_router_has_run(trace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(start_status, "link_exists", lambda name: trace == "bridge")
    if trace == "configuration":
        (tmp_path / "etc/cni/net.d").mkdir(parents=True)
        (tmp_path / "etc/cni/net.d/10-weave.conflist").touch()
    with serving() as server:
        server.objects.put("nodes", node("n1"))
        monkeypatch.setenv("WEAVE_KUBE_API", server.url)
        variables = {"HOSTNAME": "n1", "HOST_ROOT": str(tmp_path), "WEAVE_KUBE_API": server.url}
        # A refusal must not fail the init container.
        server.fail(403)
        for _ in range(2):
            start_status.mark_new_node(variables, logging.getLogger())
        assert NOT_STARTED.is_set_on(server.objects.get("nodes", "n1")) == (not trace)


@pytest.mark.parametrize(
    ("variable", "value", "cause", "has_old_router"),
    [
        ("EXTRA_ARGS", "--colour=red", "--colour; correct EXTRA_ARGS", False),
        ("WEAVE_EXPOSE_IP", "nowhere", "WEAVE_EXPOSE_IP: ", True),
    ],
)
def test_fatal_error_becomes_an_event_and_the_condition_unless_the_old_router_runs(
    variable: str, value: str, cause: str, has_old_router: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start_status, "_is_router_listening", lambda: has_old_router)
    monkeypatch.setattr(kube, "configure_logging", logging.Logger)
    monkeypatch.setattr("signal.signal", lambda number, handler: None)
    monkeypatch.setattr("weave_py.kubernetes.node.router.check_ranges", lambda environment: None)
    with serving() as server:
        server.objects.put("nodes", node("n1"))
        for name, text in {
            "HOSTNAME": "n1",
            "INIT_CONTAINER": "true",
            "WEAVE_KUBE_API": server.url,
            variable: value,
        }.items():
            monkeypatch.setenv(name, text)
        assert kube._run_command([]) != 0
        (event,) = server.objects.all("events")
        assert event["reason"] == FAILED and cause in event["message"]
        assert Condition(FAILED, "").is_set_on(server.objects.get("nodes", "n1")) != has_old_router
