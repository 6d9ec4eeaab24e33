"""Runs the manual's commands: blocks marked `sh`, page by page, on a host with containers web and db.

The host is a shell with namespaces of its own for network, mounts and processes, so nothing of it stays.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.release

ROOT = Path(__file__).parents[1]
# Private directories for state, logs and the names of network namespaces; then the two containers.
_HOST = """
mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /var/lib; mount -t tmpfs tmpfs /var/log
ip link set lo up
ip netns add web; ip netns add db
"""


def pages() -> list[object]:
    """Return the commands of each page that has some."""
    found: list[object] = []
    for path in sorted([ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.md")]):
        blocks = re.findall(r"```sh\n(.*?)```", path.read_text(), re.DOTALL)
        # The commands of performance.md are benchmarks, which take minutes and need other programs.
        if blocks and path.name != "performance.md":
            found.append(pytest.param("\n".join(blocks), id=str(path.relative_to(ROOT))))
    return found


def run_on_host(commands: str) -> None:
    """Run the commands on a new host with a router. Each must succeed."""
    launch = "" if commands.startswith("weave launch") else "weave launch\n"
    done = subprocess.run(
        ["unshare", "--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child", "bash", "-ex"],
        input=f"{_HOST}{launch}{commands}\nweave stop\n",
        capture_output=True,
        text=True,
        timeout=100,
        cwd=ROOT,
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        check=False,
    )
    assert done.returncode == 0, done.stderr[-2000:]


@pytest.mark.parametrize("commands", pages())
def test_commands(commands: str) -> None:
    run_on_host(commands)


def test_restored_backup_brings_back_a_removed_name() -> None:
    back_up, restore = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/backup.md").read_text(), re.DOTALL)
    run_on_host(f"""
        weave attach web
        weave dns-add 192.0.2.7 -h printer.weave.local
        {back_up}
        weave dns-remove 192.0.2.7 -h printer.weave.local
        test -z "$(weave dns-lookup printer)"
        {restore}
        test "$(weave dns-lookup printer)" = 192.0.2.7
    """)


@pytest.mark.root
def test_two_hosts() -> None:
    """The example ends with an answer to its ping."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = [ROOT / "examples/two-hosts.sh"]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=300, env={**os.environ, "PATH": path}, check=False
    )
    assert done.returncode == 0, done.stderr[-2000:]
    assert "3 received" in done.stdout
