"""The scripts: help works on a fresh machine, and the demonstration is independent of the machine and its pipes."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SCRIPTS = sorted(path.name for path in (ROOT / "script").iterdir() if path.is_file() and os.access(path, os.X_OK))
# A machine with Docker, another CNI network and no name server. The pid namespace ends all that a failure leaves.
_DEMONSTRATION = """
mount -t tmpfs tmpfs /run; mkdir /run/docker; ip link set lo up
mount -t overlay overlay -o "lowerdir=$1:/etc" /etc
export WEAVE_MTU=invalid
"$0" -m lab.demo --nodes 2 2>&1 | cat
echo "== files"; find /run/docker -type s
echo "== doctor"; "$0" -c 'from lab import demo; print(demo._find_routers()[0].weave("doctor", check=False))'
"$0" -m lab.demo --down
"""


@pytest.mark.parametrize("option", ["--help", "-h"])
@pytest.mark.parametrize("name", SCRIPTS)
def test_help_needs_no_installation_and_changes_nothing(name: str, option: str, tmp_path: Path) -> None:
    checkout, programs = tmp_path / "checkout", tmp_path / "bin"
    shutil.copytree(ROOT / "script", checkout / "script")
    programs.mkdir()
    for program in ("bash", "dirname", "sed"):
        (programs / program).symlink_to(shutil.which(program))
    (programs / "python3").symlink_to(Path(sys.executable).resolve())
    before = sorted(checkout.rglob("*"))
    command = [f"script/{name}", option]
    done = subprocess.run(
        command, cwd=checkout, env={"PATH": str(programs)}, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    summary = (ROOT / "script" / name).read_text().splitlines()[1].strip('#" ')
    assert summary in done.stdout
    assert sorted(checkout.rglob("*")) == before


def test_piped_demonstration_ends_and_ignores_the_machine(tmp_path: Path) -> None:
    (tmp_path / "cni/net.d").mkdir(parents=True)
    (tmp_path / "cni/net.d/05-other.conflist").write_text('{"name": "other", "plugins": [{"type": "flannel"}]}')
    (tmp_path / "cni/net.d/10-weave.conflist").write_text("{}")
    (tmp_path / "docker").mkdir()
    (tmp_path / "docker/daemon.json").write_text('{"bip": "10.33.0.1/16"}')
    (tmp_path / "resolv.conf").write_text("")
    machine = ["unshare", "--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
    command = [*machine, "bash", "-e", "-o", "pipefail", "-c", _DEMONSTRATION, sys.executable, str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=500, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "The mesh is running" in done.stdout
    assert "== files\n== doctor\n" in done.stdout, "the machine's Docker got no plugin socket"
    findings = done.stdout.partition("== doctor\n")[2]
    assert "checked: " in findings
    assert not [subject for subject in ("docker", "pods", "names") if f" {subject}: " in findings], findings
