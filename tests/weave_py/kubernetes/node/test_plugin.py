"""The summary of `kubectl weave doctor`, and the redaction of a bundle's objects."""

import json
import re
from typing import Any

import pytest

from weave_py import __version__
from weave_py.kubernetes.plugin.diagnosis import merge_diagnoses, report_diagnosis
from weave_py.kubernetes.plugin.objects import PluginError
from weave_py.kubernetes.plugin.plugin_input import Section, parse_plugin_input
from weave_py.kubernetes.plugin.redaction import redact_secrets
from weave_py.router.daemon.examine import CheckResult, build_document
from weave_py.shared.runtime.finding import RESTART_ROUTERS, Finding, Severity

FORWARDING = Finding(Severity.ERROR, "forwarding is off", "sysctl -w net.ipv4.ip_forward=1", check="kernel")
SLEEVE = Finding(Severity.WARNING, "frames use sleeve", "open UDP 6784", check="mesh")
SECRET = "hunter2x"


def format_node(name: str, *findings: Finding, state: str = "Ready") -> str:
    return f"@node {name} {state}\n{json.dumps(build_document(CheckResult(findings, {})), indent=2)}\n"


def parse_sections(text: str) -> tuple[Section, ...]:
    """Return the outputs in a text, in which each follows a line `@KIND NAME DETAIL`, sorted by name."""
    parts = re.split(r"(?m)^@(\w+) (\S+) (.*)\n", text)[1:]
    return tuple(
        sorted(map(Section, *(parts[start::4] for start in range(4)), strict=True), key=lambda section: section.name)
    )


def summarise(text: str, *, as_json: bool = False) -> int:
    output, code = report_diagnosis(merge_diagnoses(parse_sections(text), __version__), as_json=as_json)
    print(output)
    return code


def test_doctor_lists_each_finding_once_with_its_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    assert summarise(format_node("b", SLEEVE, FORWARDING) + format_node("a", SLEEVE)) == 1
    assert capsys.readouterr().out.splitlines() == [
        "error   kernel: forwarding is off",
        "        on: b",
        "        remedy: sysctl -w net.ipv4.ip_forward=1",
        "warning mesh: frames use sleeve",
        "        on: all nodes",
        "        remedy: open UDP 6784",
        "checked: 2 of 2 nodes; 2 findings",
    ]


@pytest.mark.parametrize(
    ("old", "new", "gap"),
    [
        ('"Version"', '"Other"', "runs an unknown release"),
        ('"NotChecked": {}', '"NotChecked": {"mtu": "x"}', "mtu (x)"),
    ],
)
def test_doctor_names_a_gap_and_a_fault_wins_over_it(
    old: str, new: str, gap: str, capsys: pytest.CaptureFixture[str]
) -> None:
    incomplete = format_node("b").replace(old, new)
    assert summarise(format_node("a") + incomplete) == 3
    assert gap in capsys.readouterr().out.partition("not checked on b: ")[2]
    assert summarise(format_node("a", SLEEVE) + incomplete) == 1


@pytest.mark.parametrize(("nodes", "ending"), [("a", "spec.nodeName=a"), ("ab", RESTART_ROUTERS)])
def test_remedy_for_one_node_restarts_only_its_router(
    nodes: str, ending: str, capsys: pytest.CaptureFixture[str]
) -> None:
    missing = Finding(Severity.ERROR, "the plugin is missing", RESTART_ROUTERS)
    summarise("".join(format_node(name, missing) for name in nodes), as_json=True)
    assert json.loads(capsys.readouterr().out)["Findings"][0]["Remedy"].endswith(ending)


def test_doctor_lists_joined_clusters_once(capsys: pytest.CaptureFixture[str]) -> None:
    nodes = (format_node("a") + format_node("b")).replace('"Findings"', '"Clusters": ["east: connected"], "Findings"')
    assert summarise(nodes) == 0
    assert capsys.readouterr().out.splitlines()[:-1] == ["cluster east: connected"]


def test_doctor_ignores_warnings_of_kubectl(capsys: pytest.CaptureFixture[str]) -> None:
    assert summarise(format_node("a").replace("\n", "\nWarning: {deprecated}\n", 1) + "done\n") == 0
    assert capsys.readouterr().out == "checked: 1 of 1 node; no findings\n"


@pytest.mark.parametrize(
    ("section", "what"),
    [
        ("@node b CrashLoopBackOff\n", "no router runs: CrashLoopBackOff"),
        ("@node b NoPod\n", "no router runs: NoPod"),
        ("@node b Ready\nerror dialing backend: EOF\n", "'weave doctor' did not run: error dialing backend: EOF"),
        ('@node b Ready\n{\n  "Findings": [\n', "'weave doctor' did not run:   \"Findings\": ["),
        ('@node b Ready\n{"x":1}\n', "'weave doctor' did not run: {\"x\":1}"),
        (format_node("b", SLEEVE).replace('"mesh"', "[]", 1), "'weave doctor' did not run: }"),
        (format_node("b").replace('"Repaired": []', '"Repaired": [{}]'), "'weave doctor' did not run: }"),
        (format_node("b", state="NotReady"), "the router runs but is not ready"),
    ],
)
def test_doctor_names_a_node_without_a_working_router(
    section: str, what: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert summarise(format_node("a") + section, as_json=True) == (3 if "did not run" in what else 1)
    (finding,) = json.loads(capsys.readouterr().out)["Findings"]
    assert (finding["What"], finding["Nodes"]) == (what, ["b"])


@pytest.mark.parametrize(
    "container",
    [
        {"env": [{"name": "WEAVE_PASSWORD", "value": SECRET}]},
        {"env": [{"name": "HTTPS_PROXY", "value": f"http://user:{SECRET}@proxy"}]},
        {"env": [{"name": "EXTRA_ARGS", "value": f"--mtu 1300 --password {SECRET}"}]},
        {"env": [{"name": "EXTRA_ARGS", "value": f"-password={SECRET}"}]},
        {"env": [{"name": "WEAVE_KUBE_API", "value": f"https://user:{SECRET}@api:6443"}]},
        {"args": ["--password", SECRET]},
        {"args": [f"--token={SECRET}"]},
        {"command": ["sh", "-c", f"WEAVE_PASSWORD='two words {SECRET}' weave-kube"]},
    ],
)
def test_redaction_removes_a_password_wherever_a_pod_holds_it(container: dict[str, Any]) -> None:
    annotations = {"kubectl.kubernetes.io/last-applied-configuration": json.dumps(container)}
    assert SECRET not in json.dumps(redact_secrets({"metadata": {"annotations": annotations}, "spec": [container]}))


def test_redaction_keeps_other_settings() -> None:
    env = [
        {"name": "EXTRA_ARGS", "value": "--password-optional --password-file /etc/passwords --mtu 1300"},
        {"name": "WEAVE_PASSWORD", "valueFrom": {"secretKeyRef": {"name": "weave-passwd", "key": "weave-passwd"}}},
    ]
    assert redact_secrets({"env": env, "ready": True}) == {"env": env, "ready": True}


def test_input_that_is_not_json_is_refused_without_being_quoted() -> None:
    with pytest.raises(
        PluginError, match=r"^the input is not what 'kubectl weave' sends: expected Kubernetes objects$"
    ):
        parse_plugin_input(f"password: {SECRET}")
