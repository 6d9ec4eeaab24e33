"""The command line, and the commands that run in one router."""

import json
from pathlib import Path

import pytest

from tests.weave_py.kubernetes.plugin.stand_in import StandIn
from weave_py.kubernetes.plugin.client import EXIT_TIMEOUT, Result

pytestmark = pytest.mark.gate


@pytest.mark.parametrize(
    ("line", "pod", "command"),
    [
        ("ps --node n2", "two", "ps"),
        ("ping web db --json", "two", "ping --json shop/db"),
        ("ping n2 10.32.0.9", "two", "ping 10.32.0.9"),
        ("ping pod/db node:n2", "one", "ping n2"),
        ("ping shop/agent -n other", "one", "ping n2"),
        ("npc explain --why-not n1 shop/web 53/udp", "two", "npc explain --why-not node:n1 shop/web 53/udp"),
        ("npc explain web 203.0.113.9 443", "two", "npc explain shop/web 203.0.113.9 443"),
        ("npc explain db backend:web 80", "two", "npc explain shop/db backend:shop/web 80"),
        ("npc explain shop/front svc/db http -n shop", "one", "npc explain shop/front service:shop/db http"),
        ("npc explain front service:db 80", "one", "npc explain default/front service:default/db 80"),
        ("npc explain deployment/front example.org 443", "one", "npc explain default/front example.org 443"),
        ("npc flows --denied -n shop", "one", "npc flows --denied --namespace=shop"),
        ("npc learn shop --since 1h", "one", "npc learn --since=1h shop"),
        ("npc learn -nshop", "one", "npc learn shop"),
        ("events --node n3 --node=n4 -f", "one", "events -f --node=n3 --node=n4"),
        ("dns-add 192.0.2.7 -h printer", "one", "dns-add 192.0.2.7 -h printer"),
        ("rmpeer -h", "one", "help rmpeer"),
        ("help status", "one", "help status"),
    ],
)
def test_command_runs_in_the_right_pod(mixed: StandIn, line: str, pod: str, command: str) -> None:
    assert mixed.run(line)[0] == 0
    assert mixed.last_exec == (pod, f"weave {command}")


REFUSALS = {
    "status --node n9": "the cluster has no node 'n9'",
    "status --node n3": "no router runs on n3: CrashLoopBackOff",
    "status --node n1 --node n2": "status takes one --node only",
    "status --context": "--context needs a value",
    "expose": "name it with --node",
    "npc --json clear": "name it with --node",
    "reset --force --node n1": "use 'kubectl weave uninstall'",
    "setup-cni": "the DaemonSet does the work of 'setup-cni'",
    "invite laptop": "is for hosts outside Kubernetes",
    "logs --node n5": "n5 has no router pod",
    "report --bundle -o absent/file": "absent/file cannot be created",
    "report --bundle -o .": ". exists",
    'dns disable --configmap=a"b': "is not a valid name",
    "dns enable --configmap absent": "no ConfigMap absent with a Corefile",
    "ping web -n other": "there is no pod or node 'web'",
    "ping pending": "the pod shop/pending is not scheduled",
    "ping 10.32.0.9 web": "<from> must be a pod or a node",
    "check -n absent": "there is no namespace 'absent'",
    "check --timeout 5": "--timeout: expected a duration",
    "check --node n3": "no router runs on the nodes to check",
    "doctor --fix=no": "doctor does not take '--fix=no'",
    "ui --port http": "--port: expected a port number",
    "uninstall --yes --contxt=test": "uninstall does not take '--contxt=test'",
    "uninstall --yes --node n1": "uninstall does not take '--node'",
    "uninstall": "nothing was changed",
    "cluster": "usage: kubectl weave cluster invite | join",
    "cluster leave east": "cluster does not take 'east'",
    "cluster status --node n1": "cluster does not take '--node'",
    "cluster invite --node-selector a=b": "label a node with a=b first",
    "cluster join --token weave1-abc": "--token is kubectl's option",
    "join weavehost1-abc": "takes a token",
    "status weavehost2-abc": "takes a token",
    "join weave1-abc": "only 'kubectl weave cluster join' takes a token",
}


@pytest.mark.parametrize("line", REFUSALS)
def test_bad_input_is_refused_and_changes_nothing(mixed: StandIn, line: str) -> None:
    code, output, errors = mixed.run(line, b"y\n")
    assert (code, output, mixed.list_changes()) == (1, "", [])
    assert REFUSALS[line] in errors.splitlines()[-1]
    assert [call for call in mixed.calls if "weave" in call] == []


@pytest.mark.parametrize(
    "line", ["explain web db", "explain pending db 80", "try absent", "try - --node=n3", "learn a -n b"]
)
def test_error_does_not_pass_for_a_denial(mixed: StandIn, line: str) -> None:
    code, output, errors = mixed.run(f"npc {line}")
    assert (code, output, errors.count("\n")) == (2, "", 1)


@pytest.mark.parametrize("line", ["check", "dns disable", "uninstall --yes", "cluster status"])
def test_image_without_the_steps_is_refused(healthy: StandIn, line: str) -> None:
    healthy.answer("sh", Result(99))
    code, _, errors = healthy.run(line)
    assert (code, healthy.list_changes()) == (1, []) and "needs a newer image" in errors


@pytest.mark.parametrize(("has_started", "in_charge", "other"), [(False, "two", "next"), (True, "next", "two")])
def test_new_pod_is_asked_once_it_has_taken_over(mixed: StandIn, has_started: bool, in_charge: str, other: str) -> None:
    (new,) = (item for item in mixed.objects if item["metadata"]["name"] == "next")
    new["status"]["containerStatuses"][0]["started"] = has_started
    assert (mixed.run("ps --node n2")[0], mixed.last_exec[0]) == (0, in_charge)
    mixed.run("logs --node n2 -f")
    assert [(call[2], call[-1]) for call in mixed.calls[-2:]] == [(other, "--follow=false"), (in_charge, "-f")]


@pytest.mark.parametrize("old_state", ["Ready", "NotReady"])
def test_new_pod_that_awaits_its_first_probe_is_as_ready_as_the_old_one(healthy: StandIn, old_state: str) -> None:
    healthy.add_node("n3")
    healthy.add_router("old", "n3", old_state)["status"]["containerStatuses"][0]["started"] = True
    new = healthy.add_router("new", "n3", "NotReady")
    new["metadata"]["creationTimestamp"] = "2003-01-01T00:00:00Z"
    new["status"]["containerStatuses"][0]["started"] = True
    assert ("runs but is not ready" in healthy.run("doctor")[1]) == (old_state == "NotReady")


def test_another_router_is_asked_if_the_newest_does_not_answer(healthy: StandIn) -> None:
    healthy.answer("one", Result(EXIT_TIMEOUT))
    assert (healthy.run("cluster status")[0], healthy.last_exec[0]) == (0, "two")


def test_rule_by_dns_name_is_explained_on_the_sources_node_unless_another_is_given(mixed: StandIn) -> None:
    mixed.answer("one explain", Result(1, json.dumps([{}, {"askNode": "n2"}], indent=2).encode()))
    assert (mixed.run("npc explain web db 80")[0], mixed.last_exec[0]) == (0, "two")
    assert (mixed.run("npc explain web db 80 --node=n1")[0], mixed.last_exec[0]) == (1, "one")


def test_try_sends_a_local_file_with_the_namespace_of_the_context(healthy: StandIn, tmp_path: Path) -> None:
    (path := tmp_path / "policies.yaml").write_text("from the file")
    healthy.answer("config", Result(0, b"blog"))
    healthy.answer("try", Result(1))
    assert healthy.run(f"npc try --since 2h {path}")[0] == 1
    assert healthy.last_exec[1] == f"weave npc try --since=2h - --namespace=blog --file-name={path}"
    healthy.run("npc try - -n shop", b"from the pipe")
    assert healthy.last_exec[1] == "weave npc try - --namespace=shop"
    assert healthy.inputs == ["from the file", "from the pipe"]


def test_without_routers_flows_pass_through_the_plugin_and_no_node_poses_as_another(healthy: StandIn) -> None:
    healthy.containers[:] = [{"name": "weave-npc", "args": ["--standalone"]}]
    healthy.answer("one export", Result(0, b"{}\n@node n2 Ready\n"))
    assert healthy.run("npc try -", b"policies")[0] == 0
    assert healthy.inputs == ["@node n1 Ready\n {}\n @node n2 Ready\n@node n2 Ready\n@end\npolicies"]
    for line in ("status", "dns enable", "uninstall --yes --image=a"):
        assert "only weave-npc is installed" in healthy.run(line)[2]


@pytest.mark.parametrize(("port", "forwarded"), [("7000", ["6784:7000"]), ("1 2", []), ("http", [])])
def test_ui_forwards_only_to_a_port_number(healthy: StandIn, port: str, forwarded: list[str]) -> None:
    healthy.answer("ui", Result(0, f"http://127.0.0.1:{port}/ui\n".encode()))
    healthy.run("ui")
    assert [call[-1] for call in healthy.calls if call[0] == "port-forward"] == forwarded
