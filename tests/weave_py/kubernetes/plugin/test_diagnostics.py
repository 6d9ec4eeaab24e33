"""`doctor`, `check` and `report --bundle`: the commands that ask every node."""

import io
import json
import sys
import tarfile
import threading
from pathlib import Path

import pytest

from tests.weave_py.kubernetes.plugin.stand_in import HEALTHY, StandIn, encode
from tests.weave_py.kubernetes.plugin.test_status import TOTALS
from weave_py.kubernetes.plugin.check.manifest import DOMAIN_ANNOTATION, MAX_NODES
from weave_py.kubernetes.plugin.client import EXIT_TIMEOUT, Result
from weave_py.kubernetes.plugin.objects import Object

pytestmark = pytest.mark.gate


def add_nodes(cluster: StandIn, count: int) -> None:
    for number in range(count):
        cluster.add_node(f"m{number}")
        cluster.add_router(f"pod{number}", f"m{number}")


# --- doctor ---


def test_other_499_nodes_are_examined_while_one_hangs(empty: StandIn) -> None:
    add_nodes(empty, 500)
    answers = threading.Semaphore(0)

    def answer() -> Result:
        answers.release()
        return encode(HEALTHY)

    def hang() -> Result:
        assert all(answers.acquire(timeout=60) for _ in range(499))
        return Result(EXIT_TIMEOUT, errors="no answer")

    empty.answer("sh", encode(TOTALS))
    empty.answer("doctor", answer)
    empty.answer("pod0", hang)
    code, output, _ = empty.run("doctor")
    assert (code, len(empty.calls)) == (3, 506)
    assert "did not run: no answer\n        on: m0\n" in output and "checked: 499 of 500 nodes" in output


def test_doctor_that_ends_with_its_pod_is_repeated_in_the_new_one(empty: StandIn) -> None:
    add_nodes(empty, 1)

    def replace_pod() -> Result:
        empty.objects.pop()
        empty.add_router("new", "m0")
        return Result(137)

    empty.answer("doctor pod0", replace_pod)
    assert empty.run("doctor")[:2] == (0, "checked: 1 of 1 node; no findings\n")


def test_pods_of_weave_net_share_one_warning_and_get_no_other_command(empty: StandIn) -> None:
    add_nodes(empty, 1)
    for node in ("w1", "w2"):
        empty.add_node(node)
        pod = empty.add_router(f"real-{node}", node)
        pod["spec"]["containers"] = [{"name": "weave", "image": "weaveworks/weave-kube:2.8.1"}]
        empty.answer(f"real-{node}", Result(1, errors=f"exec {node}: executable file not found"))
    empty.answer("pod0", encode(HEALTHY))
    code, output, _ = empty.run("doctor")
    assert code == 3
    assert output.startswith("warning pod: 'weave doctor' did not run: the router is Weave Net's\n        on: w1, w2\n")
    assert empty.run("status ipam")[0] == 0 and empty.last_exec[0] == "pod0"


@pytest.mark.parametrize(
    ("surge", "allocatable", "is_full"),
    [
        (1, {"pods": "2"}, False),
        (0, {"cpu": "999m"}, False),
        ("10%", {"pods": "3", "cpu": "1", "memory": "1Gi"}, False),
        ("10%", {"cpu": "999m"}, True),
        (1, {"memory": "1G"}, True),
    ],
)
def test_doctor_names_the_node_on_which_an_update_would_evict_a_pod(
    empty: StandIn, surge: object, allocatable: Object, *, is_full: bool
) -> None:
    empty.daemonset["spec"]["updateStrategy"] = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge}}
    empty.containers[0]["resources"] = {"requests": {"cpu": "50m", "memory": "256Mi"}}
    for node in ("n1", "n2"):
        empty.add_node(node)["status"]["allocatable"] = allocatable
        empty.add_router(f"router-{node}", node)
    workload = {"name": "web", "resources": {"requests": {"cpu": "900m", "memory": "512Mi"}}}
    empty.add("Pod", "web", spec={"nodeName": "n2", "containers": [workload]})
    findings = json.loads(empty.run("doctor --json")[1])["Findings"]
    assert [(row["Code"], row["Nodes"]) for row in findings] == [("no-room-for-update", ["n2"])] * is_full


def test_doctor_prints_json_while_no_router_runs(empty: StandIn) -> None:
    empty.add_node("n1")
    empty.add_router("one", "n1", "CrashLoopBackOff")
    code, output, _ = empty.run("doctor --json")
    assert (code, [row["Code"] for row in json.loads(output)["Findings"]]) == (1, ["router-not-running"])
    empty.objects.remove(empty.daemonset)
    assert "weave-net is not installed" in empty.run("doctor")[2]


def test_doctor_compares_versions_with_the_newest_router_and_not_with_the_plugin(healthy: StandIn) -> None:
    healthy.answer("doctor", encode(HEALTHY | {"Version": "9.0.0"}))
    assert healthy.run("doctor") == (0, "checked: 2 of 2 nodes; no findings\n", "")
    healthy.answer("two doctor", encode(HEALTHY | {"Version": "8.0.0"}))
    healthy.objects[-1]["spec"]["containers"] = [{"name": "weave", "image": "weave-py:8"}]
    for line in ("doctor", "doctor --node=n2 --fix"):
        code, output, _ = healthy.run(line)
        assert code == 3 and "not checked on n2: what only this release checks (the router runs 8.0.0" in output
    assert [call[2] for call in healthy.calls if "--fix" in call] == ["two"]


# --- check ---


def list_test_pods(cluster: StandIn) -> list[Object]:
    return [item for item in cluster.submitted if item["kind"] == "Pod"]


@pytest.mark.parametrize(("named", "pods", "nodes"), [(0, MAX_NODES, MAX_NODES), (8, 8, 8), (1, 2, 1)])
def test_check_samples_the_nodes_unless_they_are_named(empty: StandIn, named: int, pods: int, nodes: int) -> None:
    add_nodes(empty, 20)
    empty.run("check" + "".join(f" --node=m{number}" for number in range(named)))
    placed = [pod["spec"]["nodeName"] for pod in list_test_pods(empty)]
    assert (len(placed), len(set(placed))) == (pods, nodes)


@pytest.mark.parametrize(("printed", "domains"), [(b"mesh.internal.\n", ["mesh.internal"] * 2), (b"a\nb", [])])
def test_check_probes_a_valid_domain_even_without_its_service(healthy: StandIn, printed: bytes, domains) -> None:
    healthy.set_variable("WEAVE_KUBE_DNS_NAMES", "1")
    healthy.answer("report", Result(0, printed))
    healthy.run("check")
    assert [pod["metadata"]["annotations"][DOMAIN_ANNOTATION] for pod in list_test_pods(healthy)] == domains


@pytest.mark.parametrize("results", [7, [{"Check": "pod", "Target": "absent", "Error": "lost", "MTU": 0}]])
def test_invalid_results_make_check_incomplete(healthy: StandIn, results: object) -> None:
    def start_pods() -> Result:
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        healthy.objects += [pod | {"status": status} for pod in list_test_pods(healthy)]
        return Result(0)

    healthy.answer("wait", start_pods)
    healthy.answer("check", encode({"Results": results}))
    healthy.answer("mesh", encode({"Nodes": [7]}))
    code, output, errors = healthy.run("check", terminal=True)
    assert code == 3 and "the router did not describe the mesh" in output
    assert "probed network policy: 1 of 2" in errors


def test_interrupted_check_deletes_its_objects_but_not_the_users_namespace(healthy: StandIn) -> None:
    healthy.add("Namespace", "shop")
    healthy.answer("wait", sys.exit)
    for line, deleted in (("check", "namespace/weave-check-"), ("check -n shop", "pods,services,networkpolicies")):
        with pytest.raises(SystemExit):
            healthy.run(line)
        assert healthy.list_changes()[-1].startswith(f"delete {deleted}")
    assert healthy.calls[-1][3].startswith("--selector=weave.works/check=weave-check-")


# --- report --bundle ---


def write_bundle(cluster: StandIn, directory: Path) -> dict[str, bytes]:
    path = directory / "bundle.tar.gz"
    assert cluster.run(f"report --bundle -o {path}")[:2] == (0, f"{path}\n")
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as bundle:
        assert {(member.type, member.mode) for member in bundle} == {(tarfile.DIRTYPE, 0o700), (tarfile.REGTYPE, 0o600)}
        return {member.name.partition("/")[2]: file.read() for member in bundle if (file := bundle.extractfile(member))}


def test_bundle_has_redacted_objects_and_logs_while_no_router_runs(empty: StandIn, tmp_path: Path) -> None:
    empty.set_variable("WEAVE_PASSWORD", "hunter2")
    empty.add_node("n1")
    empty.add_router("one", "n1", "CrashLoopBackOff")
    empty.answer("--previous", Result(0, b"why it ended"))
    files = write_bundle(empty, tmp_path)
    assert [item["kind"] for item in json.loads(files["cluster/installation.json"])] == ["DaemonSet", "Pod"]
    assert files["nodes/n1/previous-containers.log"] == b"why it ended"
    assert b"hunter2" not in b"".join(files.values())


@pytest.mark.parametrize(
    ("name", "kind"), [("a/link", tarfile.SYMTYPE), ("a/../outside", tarfile.REGTYPE), ("a/-option", tarfile.REGTYPE)]
)
def test_node_adds_only_regular_files_in_its_directory(
    healthy: StandIn, tmp_path: Path, name: str, kind: bytes
) -> None:
    printed, file, other = io.BytesIO(), tarfile.TarInfo("a/host/routes.txt"), tarfile.TarInfo(name)
    file.size, file.mode, other.type = 6, 0o4755, kind
    with tarfile.open(fileobj=printed, mode="w:gz") as archive:
        archive.addfile(file, io.BytesIO(b"routes"))
        archive.addfile(other)
    healthy.answer("one --bundle", Result(0, printed.getvalue()))
    healthy.answer("two --bundle", Result(EXIT_TIMEOUT))
    files = write_bundle(healthy, tmp_path)
    assert {path: files[path] for path in files if "/router/" in path} == {"nodes/n1/router/host/routes.txt": b"routes"}
    assert b"n1/router is incomplete" in files["errors.txt"] and b"n2 is incomplete" in files["errors.txt"]
    assert len([call for call in healthy.calls if "two" in call and "sh" not in call]) == 1
