"""The flows that pass through `kubectl weave`, and the cost of the feature while it is off."""

import json
import subprocess
import sys

import pytest

from weave_py.policy.flows import wire
from weave_py.policy.flows.gathering import FlowQuery
from weave_py.policy.standalone import flows
from weave_py.policy.standalone.commands import run_step
from weave_py.shared.console.client import CliError


def test_only_a_complete_answer_of_a_ready_node_counts_as_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    def page(after: int = 0) -> str:
        return " " + json.dumps({"node": "good", "run": 1, "next": after, "since": 1.0, **wire.encode_table([])})

    monkeypatch.setattr(flows, "send_request", lambda request: ["good", "unasked"])
    lines = ["@node good Ready", " a warning of kubectl", page(5), page(), "@node cut Ready", page(5), " [1]", " @end"]
    lines += ["@node unready NotReady", page(), "@node down NodeUnreachable", "@node empty NoPod", "@end"]
    reports = flows.merge_round(map(str.encode, lines), FlowQuery(60))["nodes"]
    assert [one["node"] for one in reports if not one["problem"]] == ["good"]
    assert [one["node"] for one in reports if one["problem"]] == ["cut", "down", "unasked", "unready"]
    with pytest.raises(CliError, match="did not arrive"):
        flows.merge_round(map(str.encode, lines[:-1]), FlowQuery(60))


@pytest.mark.parametrize("words", [["flows", "--deneid"], ["flows", "--since=soon"], []])
def test_bad_arguments_get_one_line(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run_step(["npc", *words]) == 2
    assert capsys.readouterr().err.count("\n") == 1


def test_programs_import_only_the_hook_of_the_feature() -> None:
    script = "import sys, weave_py.programs.npc, weave_py.programs.kube; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert [name for name in loaded if "standalone." in name] == ["weave_py.policy.standalone.policy"]
