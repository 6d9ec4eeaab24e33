"""The scripts: help works on a fresh machine, and the demonstration is independent of the machine and its pipes."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from lab.net import ISOLATE

ROOT = Path(__file__).parents[1]
SCRIPTS = sorted(path.name for path in (ROOT / "script").iterdir() if path.is_file() and os.access(path, os.X_OK))
# A machine with Docker, another CNI network and no name server. The pid namespace ends all that a failure leaves.
_DEMONSTRATION = """
mount -t tmpfs tmpfs /run; mkdir /run/docker; ip link set lo up
mount -t overlay overlay -o "lowerdir=$1:/etc" /etc
export WEAVE_MTU=invalid
"$0" -m lab.demo --nodes 2 2>&1 | cat
echo "== files"; find /run/docker -type s
echo "== doctor"
"$0" -c 'from lab import demo; print(demo._find_routers()[0].weave("doctor", "--verbose", check=False))'
"$0" -m lab.demo --down
"""
# An ordinary user on a machine where, as usual, everybody may open the TUN device. The checkout may be root's alone.
_UNPRIVILEGED = """
mount -t tmpfs tmpfs /run; ip link set lo up
mount -t tmpfs tmpfs /dev/net; mknod -m "$1" /dev/net/tun c 10 200
for directory in "$PWD" "$(dirname "$(realpath "$0")")"; do
    while directory=$(dirname "$directory"); [ "$directory" != / ]; do
        setpriv --reuid 65534 test -x "$directory" || { echo "$directory"; exit 77; }
    done
done
demo() { setpriv --reuid 65534 --regid 65534 --clear-groups "$0" -m lab.demo "$@"; }
demo --nodes 2
demo --enter h2 weave status connections
curl -s --noproxy '*' http://127.0.0.1:6780/ui | grep '<title>'
demo --down
echo "routers left: $(grep -las 'programs[.]weaver' /proc/[0-9]*/cmdline | grep -vc '^/proc/1/')"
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


@pytest.mark.release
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


def run_demonstration_without_root(tun_mode: str) -> subprocess.CompletedProcess[str]:
    command = [*ISOLATE, "bash", "-e", "-c", _UNPRIVILEGED, sys.executable, tun_mode]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=500, check=False)
    if done.returncode == 77:
        pytest.skip(f"other users cannot enter {done.stdout.strip()}: move the checkout or its Python")
    return done


@pytest.mark.release
def test_demonstration_works_without_root() -> None:
    done = run_demonstration_without_root("666")
    if "permits no user namespace" in done.stderr:
        pytest.skip("the system forbids user namespaces to ordinary users")
    assert done.returncode == 0, done.stdout + done.stderr
    later = done.stdout.partition("See the mesh live")[2]
    assert "established encrypted" in later and "<title>" in later and "routers left: 0" in later


@pytest.mark.release
def test_demonstration_names_an_inaccessible_tun_device() -> None:
    assert run_demonstration_without_root("600").stderr == "demo: this user may not open /dev/net/tun: use sudo\n"


@pytest.mark.parametrize(
    ("manager", "remedy"),
    [("dnf", "sudo dnf install iproute iputils bind-utils"), ("pacman", "sudo pacman -S iproute2 iputils bind")],
)
def test_bootstrap_names_the_packages_of_another_distribution(manager: str, remedy: str, tmp_path: Path) -> None:
    script = tmp_path / "script"
    shutil.copytree(ROOT / "script", script)
    shutil.copy(ROOT / ".python-version", tmp_path)
    # The script also searches /usr/sbin, where this machine has `ip`.
    (script / "bootstrap").write_text((script / "bootstrap").read_text().replace("/usr/sbin/", "/nonexistent/"))
    for program in ("bash", "dirname", "id"):
        (tmp_path / program).symlink_to(shutil.which(program))
    (tmp_path / manager).symlink_to(shutil.which("false"))
    variables = {"PATH": str(tmp_path), "WEAVE_PYTHON": sys.executable}
    done = subprocess.run([script / "bootstrap"], env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, f"bootstrap: packages are missing: {remedy}\n")


@pytest.mark.parametrize(("error", "code"), [("Could not get lock /var/lib/apt/lists/lock", 0), ("No such package", 1)])
def test_installation_shows_progress_and_repeats_only_for_a_lock(error: str, code: int, tmp_path: Path) -> None:
    apt = f'apt-get() {{ if mkdir tried 2>/dev/null; then echo "E: {error}" >&2; return 100; fi; echo "Get: $*"; }}'
    command = ["bash", "-euo", "pipefail", "-c", f'{apt}; source "$0"; install_packages a', ROOT / "script/packages.sh"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (code, "")
    assert error in done.stderr
    assert ("install -y" in done.stderr) == (code == 0)
