"""deploy/kubectl-weave as a process: copied alone, under the oldest Python, with a shell script in place of kubectl."""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from lab.build_plugin import ZIPAPP, pack_zipapp
from lab.kubernetes.images import fetch_python
from lab.router import wait_until
from tests.weave_py.kubernetes.plugin.stand_in import ADDRESS, StandIn
from weave_py.kubernetes.plugin.invocation import parse_invocation
from weave_py.kubernetes.plugin.objects import build_list

OLDEST_PYTHON = "3.9"
# The router `one` hangs in the doctor and in bundles. A signal arrives while `check` deletes its namespace.
KUBECTL = r"""#!/bin/sh
echo "$(printf '%s|' "$@")" >>calls
case "$*" in
    *"get --output=json --namespace=kube-system pods "*) cat Pod ;;
    *"get --output=json nodes"*) cat Node ;;
    "get --output=name "*) ;;
    "get "*daemonset/weave-net*) cat DaemonSet ;;
    "get "*service/weave-dns) cat Service ;;
    "get "*configmap/coredns*) cat ConfigMap ;;
    *" one "*"weave doctor"* | *" one "*--bundle*) echo $$ >pid; mv pid hanging; exec sleep 3600 ;;
    *"weave doctor"*) echo '{"Version": "1", "Findings": [], "NotChecked": {}, "Repaired": []}' ;;
    *"cluster plan") echo '{"items": [{"data": {"settings": "e30="}}]}' ;;
    *"--filename=-") cat >>submitted ;;
    "delete namespace/"*) kill -TERM $PPID $$; echo deleted >>calls ;;
    *"npc try"*) cat ;;
    "port-forward "*" 6784:7000") echo Forwarding; echo Handling ;;
    "port-forward "*) exit 1 ;;
    *"weave ui") echo http://127.0.0.1:7000/ui ;;
    *"weave report"*) echo output; printf '%s\n' reason "command terminated with exit code 7" >&2; exit 7 ;;
esac
"""
Start = Callable[..., "subprocess.Popen[str]"]


def test_committed_file_is_packed_from_the_source() -> None:
    is_current = ZIPAPP.read_bytes() == pack_zipapp()
    assert is_current, "run script/generate"


@pytest.fixture(scope="module")
def python() -> Path:
    if not shutil.which("micromamba"):
        pytest.skip(f"no micromamba to install Python {OLDEST_PYTHON}: put it on root's PATH")
    return fetch_python(OLDEST_PYTHON) / "bin/python3"


@pytest.fixture
def start(python: Path, healthy: StandIn, tmp_path: Path) -> Start:
    """A function that starts a copy of the plugin, which finds the oldest Python on its PATH."""
    healthy.add("Service", "weave-dns", spec={"clusterIP": ADDRESS})
    for kind in {item["kind"] for item in healthy.objects}:
        (tmp_path / kind).write_text(json.dumps(build_list(item for item in healthy.objects if item["kind"] == kind)))
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "kubectl").chmod(0o755)
    # Tests that run in the background would pass on an ignored SIGINT.
    plugin = "env", "--default-signal", shutil.copy(ZIPAPP, tmp_path)
    variables = {"PATH": f"{tmp_path}:{python.parent}:{os.defpath}", "PYTHONWARNINGS": "error"}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return lambda *arguments: subprocess.Popen([*plugin, *arguments], env=variables, cwd=tmp_path, text=True, **pipes)


def finish(process: subprocess.Popen[str], stdin: str = "") -> tuple[int, str, str]:
    output, errors = process.communicate(stdin, timeout=300)
    return process.returncode, output, errors


@pytest.mark.root
@pytest.mark.release
class TestUnderOldestPython:
    def test_same_bytes_are_packed(self, python: Path) -> None:
        code = "from lab.build_plugin import *; assert pack_zipapp() == ZIPAPP.read_bytes()"
        subprocess.run([python, "-B", "-c", code], cwd=ZIPAPP.parents[1], check=True)

    @pytest.mark.parametrize(
        ("line", "code", "text"),
        [
            ("--help", 0, "Usage: kubectl weave"),
            ("status", 0, "weave|status|"),
            ("ping n1 n2", 0, "weave|ping|n2|"),
            ("npc explain n1 n2 80", 0, "node:n1|node:n2|80|"),
            ("npc try -", 0, "standard input"),
            ("logs --node n1", 0, "--all-containers"),
            ("ui", 0, "is at http://127.0.0.1:6784/ui"),
            ("check --node n2", 1, "test pods       FAILED"),
            ("check --node n2", 1, "|\ndeleted\n"),
            ("report --bundle --node n2", 0, ".tar.gz"),
            ("dns enable", 0, "weave.local resolves"),
            ("cluster join a", 0, "cluster|await|"),
            ("uninstall --yes --force", 1, "weave-net is uninstalled"),
            ("doctor --node n1 --timeout 1s", 3, "error   pod: 'weave doctor' did not run: no answer within 1s"),
        ],
    )
    def test_each_command_runs(self, start: Start, tmp_path: Path, line: str, code: int, text: str) -> None:
        (tmp_path / "calls").touch()
        result, output, errors = finish(start(*line.split()), "standard input")
        assert result == code and "Traceback" not in errors and "Warning" not in errors, errors
        assert text in output + (calls := (tmp_path / "calls").read_text())
        # With a connection option, kubectl would ignore the credentials of a pod.
        assert not any(parse_invocation(call.partition("|--|")[0].split("|")).connection for call in calls.split("\n"))

    def test_ui_is_not_announced_if_the_port_cannot_be_forwarded(self, start: Start) -> None:
        assert finish(start("ui", "--port=80"))[:2] == (1, "")

    def test_arguments_output_and_exit_code_pass_unchanged(self, start: Start, tmp_path: Path) -> None:
        template = '{{printf "%s *" .Version}} $(id)'
        process = start("--context", "my *", "report", "--kubeconfig=a b", "-f", template, "--node=n1")
        assert finish(process) == (7, "output\n", "reason\n")
        calls = (tmp_path / "calls").read_text().splitlines()
        assert all(call.startswith("--context=my *|--kubeconfig=a b|") for call in calls)
        assert calls[-1].endswith(f"|--|weave|report|-f|{template}|")

    @pytest.mark.parametrize(("number", "expected"), [(signal.SIGTERM, 143), (signal.SIGINT, -signal.SIGINT)])
    def test_interrupted_bundle_leaves_no_file_or_process(self, start: Start, tmp_path: Path, number, expected) -> None:
        process = start("report", "--bundle", "-o", "bundle.tar.gz", "--timeout=1h")
        wait_until("a node hangs", (tmp_path / "hanging").exists, 60)
        process.send_signal(number)
        code, _, errors = finish(process)
        assert code == expected and "Traceback" not in errors
        assert not (tmp_path / "bundle.tar.gz").exists()
        assert not Path("/proc", (tmp_path / "hanging").read_text().strip()).exists()
