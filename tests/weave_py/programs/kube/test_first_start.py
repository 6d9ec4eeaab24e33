"""The init container keeps pods off a new node, and leaves the condition of any other alone."""

import logging
from pathlib import Path

import pytest

from tests.weave_py.kube.api_server import serving
from tests.weave_py.kube.nodes import node
from weave_py.kube.node_status import NOT_STARTED
from weave_py.programs.kube import first_start


@pytest.mark.parametrize("trace", ["", "bridge", "configuration"])
def test_condition_is_set_unless_a_router_has_run(trace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_start, "link_exists", lambda name: trace == "bridge")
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
            first_start.mark_new_node(variables, logging.getLogger())
        assert NOT_STARTED.is_set_on(server.objects.get("nodes", "n1")) == (not trace)
