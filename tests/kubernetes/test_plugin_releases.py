"""Today's plugin beside that of the latest release, in one cluster with today's image."""

import json
import re
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from lab.build_plugin import ZIPAPP
from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.pods import define_pod, start_pods
from lab.kubernetes.product import DAEMONSET, install_manifest
from lab.kubernetes.programs import install_python
from lab.releases import LATEST_RELEASE
from lab.router import wait_until
from tests.releases import require_release
from weave_py import __version__

TIMEOUT = f"--timeout={TIMEOUT_S:.0f}s"
# Tokens, and the aliases that derive from a cluster's key.
_RANDOM = re.compile(r"weave2-\S+|\b2[45]\d\.[\d.]+/\d+ *")


@pytest.fixture(scope="module")
def site(start_cluster: Callable[..., Cluster]) -> Cluster:
    cluster = start_cluster(nodes=2)
    # Encrypted links depend on the kernel's modules.
    install_manifest(cluster, "WEAVE_KUBE_DNS_NAMES=1", "WEAVE_ENCRYPTION=0")
    # This spares `dns enable` and `dns disable` their rollouts.
    cluster.kubectl("patch", "-n", SYSTEM, DAEMONSET, "-p", '{"spec": {"updateStrategy": {"type": "OnDelete"}}}')
    cluster.kubectl("weave", "dns", "enable")
    start_pods(cluster, *(define_pod("default", name, node) for name, node in zip("ab", cluster.nodes, strict=True)))
    return cluster


def run_plugin(cluster: Cluster, line: str, commit: str = "") -> tuple[int, str]:
    """Return the exit code and output of a release's plugin, by default today's, under Python 3.9."""
    program = install_python("3.9"), require_release(commit) / "deploy/kubectl-weave" if commit else ZIPAPP
    done = cluster.run(*map(str, program), *line.split(), timeout=2 * TIMEOUT_S)
    print(commit, line, done.stderr)
    assert "Traceback" not in done.stderr
    return done.returncode, _RANDOM.sub("RANDOM ", done.stdout)


def run_on_terminal(cluster: Cluster, line: str) -> str:
    return cluster.run("script", "--quiet", "--command", f"kubectl weave {line}", "/dev/null").stdout


@pytest.mark.parametrize(
    "line",
    [
        *("status", "status ipam", "status absent", "status --node absent", "ps", "version", "report -f {{.Version}}"),
        *("doctor", "doctor --json", "doctor --fix", "doctor --absent", "help rmpeer", "reset", "ping absent", "logs"),
        *("npc explain a b 80", "npc explain a absent 80", "npc try absent", "cluster status", "uninstall"),
        # This comes last, since its pods release their addresses only later.
        f"check {TIMEOUT}",
    ],
)
def test_both_plugins_give_the_same_result(site: Cluster, line: str) -> None:
    result = run_plugin(site, line)
    assert result == run_plugin(site, line, LATEST_RELEASE)
    assert result[0] == 0 or not line.startswith("check")


def test_bundles_have_the_same_files(site: Cluster, tmp_path: Path) -> None:
    def list_files(commit: str) -> set[str]:
        path = tmp_path / f"bundle{commit}.tar.gz"
        assert run_plugin(site, f"report --bundle {TIMEOUT} -o {path}", commit) == (0, f"{path}\n")
        with tarfile.open(path) as archive:
            return {member.name.partition("/")[2] for member in archive if member.size}

    assert list_files("") == list_files(LATEST_RELEASE) > {"cluster/installation.json"}


def test_status_on_a_terminal_shows_the_cluster(site: Cluster) -> None:
    rows = dict(re.findall(r"(?m)^(\w[\w ]*): +(.*)", run_on_terminal(site, "status")))
    assert rows["Routers"] == rows["Policy controllers"] == "2 of 2 ready"
    assert (rows["Versions"], rows["Encryption"]) == (f"{__version__} on 2 nodes", "disabled")
    assert rows["Links"].startswith("1 fastdp")
    assert re.fullmatch(r"10\.32\.0\.0/12; [1-9]\d* of 1,048,576 addresses in use", rows["Range"])


def test_doctor_restores_a_block_that_another_tool_has_dropped(site: Cluster) -> None:
    files = site.get_object("configmap", "coredns")["data"]
    restored = {"Corefile": files["Corefile"].partition("weave.local:53")[0]}
    site.kubectl("patch", "-n", SYSTEM, "configmap/coredns", "-p", json.dumps({"data": restored}))
    assert "coredns-block-missing" in run_plugin(site, "doctor --json")[1]
    assert re.search(r"Problems: +\d", run_on_terminal(site, "status"))
    assert "restored the block" in run_plugin(site, "doctor --fix")[1]
    assert site.get_object("configmap", "coredns")["data"] == files


@pytest.mark.parametrize(
    "lines", [("dns disable", "dns enable"), (f"cluster invite --name=west {TIMEOUT}", "cluster leave")]
)
def test_both_plugins_make_and_undo_the_same_changes(site: Cluster, lines: tuple[str, str]) -> None:
    def run_lines(commit: str) -> list[str]:
        results = [run_plugin(site, line, commit) for line in lines]
        assert [code for code, _ in results] == [0, 0]
        assert site.get_object("configmap", "coredns")["data"]["Corefile"].count("# Managed by") == 1
        # Kubernetes generates the names of these objects, and may delete them before the plugin does.
        return [re.sub(r"(?m)^(replicaset|endpointslice).*\n", "", output) for _, output in results]

    assert run_lines("") == run_lines(LATEST_RELEASE)


def test_both_plugins_uninstall_alike(site: Cluster) -> None:
    """This test is the last, since it ends the cluster's network."""
    image = site.get_object("daemonset", "weave-net")["spec"]["template"]["spec"]["containers"][0]["image"]
    results = []
    for commit in (LATEST_RELEASE, LATEST_RELEASE, ""):
        results.append(run_plugin(site, f"uninstall --yes --image={image}", commit))
        wait_until("the pods are gone", lambda: not site.list_objects("pods", "-lname=weave-net"), TIMEOUT_S, 0.5)
    assert {code for code, _ in results} == {0}
    # The first run also deleted the installation's own objects, except for the Secret that 0.4.0 does not know.
    output, secrets = re.subn(r'secret "weave-mesh" deleted.*\n', "", results[-1][1])
    assert (output, secrets) == (results[-2][1], 1)
