"""A Debian system with systemd as process 1 in its own namespaces, which can be rebooted.

Its disk is a directory that mmdebstrap filled once (`python -m tests.matrix.machine`); each machine writes to a layer
of its own above it. It shares this host's kernel, but has none of its disks, and the kernel's global settings are
read-only. The router is installed in /opt/weave. Source: the container interface of systemd
(systemd.io/CONTAINER_INTERFACE), unshare(1).
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sysconfig
import tempfile
import time
import tomllib
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from lab.kubernetes.cache import compute_digest, ensure_entry, open_section
from lab.kubernetes.images import CONFINED, fetch_python
from lab.net import NETNS, Underlay
from tests.cgroups import create_cgroup
from tests.weave_py.hosts.docker.docker_host import COMPOSE

ROOT = Path(__file__).parents[2]
_PACKAGES = (
    "systemd", "systemd-sysv", "dbus", "python3", "iproute2", "iputils-ping", "nftables", "procps", "kmod", "iptables",
    "libsodium23", "bind9-dnsutils", "firewalld", "ufw", "docker.io", "busybox-static", "systemd-resolved",
    "openssh-server",
)  # fmt: skip
# Debian 12 and 13, each with the packages that only it has.
_SUITES = {"bookworm": (), "trixie": ("docker-cli",)}
# The tests that are about one of these services enable it.
_DISK_RECIPE = """
mmdebstrap --quiet --variant=minbase --include={packages} --dpkgopt=force-unsafe-io \\
    --dpkgopt='path-exclude=/usr/share/locale/*' {suite} "$0" http://deb.debian.org/debian
chroot "$0" systemctl --quiet disable firewalld ufw nftables docker docker.socket containerd systemd-resolved ssh
rm -r "$0/etc/systemd/system/timers.target.wants" "$0/etc/resolv.conf"
echo nameserver 127.0.0.1 > "$0/etc/resolv.conf"
cp -a "$1" "$0/opt/cpython"
"""
# Packages of the development environment that a router does not need.
_LEFT_OUT = (
    "mypy*", "*mypyc*", "ruff*", "*fuzzer*", "atheris*", "__editable__*", "pip", "*.pth", "grpc*",
    "kubernetes_validate*", "hypothesis*", "*pytest*", "kubectl*", "numpy*", "material", "babel", "selenium", "mkdocs*",
)  # fmt: skip
_PYTHON = (ROOT / ".python-version").read_text().strip()
_SITE_PACKAGES = f"lib/python{_PYTHON}/site-packages"
_START_S, _STOP_S = 300.0, 120.0
_ENVIRONMENT = ("env", "-i", "HOME=/root", "LANG=C.UTF-8", "PATH=/opt/weave/bin:/usr/local/bin:/usr/sbin:/usr/bin")
_UNPRIVILEGED = ("setpriv", "--bounding-set=-sys_module,-sys_time,-sys_rawio,-syslog,-mac_admin,-audit_control")

# What a container manager does before it starts an init.
_BOOT = r"""
set -e
root=$1
mount --make-rprivate /
mount --bind "$root" "$root"
mount -t proc proc "$root/proc"
mount --bind "$root/proc/sys" "$root/proc/sys"
mount --bind "$root/proc/sys/net" "$root/proc/sys/net"
mount -o remount,bind,ro "$root/proc/sys"
mount -t sysfs sysfs "$root/sys"
mount -o remount,bind,ro "$root/sys"
mount -t tmpfs tmpfs "$root/run"
# In a sticky directory, not even root may redirect output to a device that has another owner.
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
mkdir -p "$root/dev/net" "$root/dev/pts" "$root/dev/shm"
for node in null zero full random urandom tty net/tun; do
    touch "$root/dev/$node"; mount --bind "/dev/$node" "$root/dev/$node"
done
mount -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
cat /proc/sys/kernel/random/uuid > "$root/dev/.boot_id"
mount --bind "$root/dev/.boot_id" "$root/proc/sys/kernel/random/boot_id"
ln -s /proc/self/fd "$root/dev/fd"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
ip link set lo up
cd "$root"; pivot_root . mnt; umount -l /mnt
mount --make-rshared /
exec env -i container=weave-matrix PATH=/usr/sbin:/usr/bin:/sbin:/bin /sbin/init --log-target=journal --show-status=no
"""
_IMPORT_BUSYBOX = """
cd "$(mktemp -d)"; mkdir bin; cp /bin/busybox bin; chroot . /bin/busybox --install -s /bin
tar -c . | docker import - busybox
"""
_PROGRAM = """#!/opt/weave/bin/python
from {module} import {function}
raise SystemExit({function}())
"""


def find_missing_prerequisite() -> str | None:
    """Return why this host cannot run machines with Docker, in the form `what is missing: remedy`; None if it can."""
    if not (shutil.which("mmdebstrap") and COMPOSE.exists()):
        return "mmdebstrap or Compose 2 is missing: script/bootstrap --all"
    if not sysconfig.get_path("purelib").endswith(_SITE_PACKAGES):
        return f"the machines need this environment's packages for Python {_PYTHON}: create .venv with that version"
    return None


def disk(suite: str = "bookworm") -> Path:
    """Return the base root file system of a release of Debian, and build it if the lab's cache lacks it."""
    recipe = _DISK_RECIPE.format(suite=suite, packages=",".join(_PACKAGES + _SUITES[suite]))
    python = str(fetch_python(_PYTHON))

    def build(directory: Path) -> None:
        run(*CONFINED, "sh", "-ec", recipe, str(directory / "root"), python, timeout=900)

    return ensure_entry(open_section("systems") / compute_digest(recipe, python), "a Debian system", build) / "root"


def run(*command: str, timeout: float = 60, check: bool = True) -> str:
    """A command's output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)
    if check and done.returncode:
        raise AssertionError(f"{' '.join(command)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


@dataclass(slots=True)
class Machine:
    """One machine. `root` is its disk as it sees it. `create_network` names a new network namespace for each boot."""

    directory: Path
    cgroup: Path
    create_network: Callable[[], str] | None
    process: subprocess.Popen[bytes] | None = None
    init: int = 0

    @property
    def root(self) -> Path:
        return self.directory / "root"

    def boot(self) -> None:
        """Start the machine, and wait until systemd has finished booting."""
        (self.cgroup / "system").mkdir()
        join = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.cgroup / "system/cgroup.procs"))
        network = ("nsenter", f"--net={NETNS / self.create_network()}") if self.create_network else ("unshare", "--net")
        spaces = ("unshare", "--mount", "--pid", "--kill-child", "--uts", "--ipc", "--cgroup")
        command = (*join, *network, *_UNPRIVILEGED, "--pdeathsig=KILL", *spaces, "sh", "-c", _BOOT, "sh", self.root)
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        deadline = time.monotonic() + _START_S
        while self.run("systemctl", "is-system-running", check=False).strip() not in ("running", "degraded"):
            assert self.process.poll() is None, "the machine ended at once"
            assert time.monotonic() < deadline, f"the machine did not start: {self.run('systemctl', 'list-jobs')}"
            time.sleep(0.2)

    def run(self, *command: str, check: bool = True, timeout: float = 60) -> str:
        """A command on the machine."""
        assert self.process is not None
        if not self.init:
            children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
            if not children or Path(f"/proc/{children[0]}/comm").read_text().strip() != "systemd":
                return ""
            self.init = int(children[0])
        spaces = ("--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup")
        enter = ("nsenter", "--target", str(self.init), *spaces, "--", *_UNPRIVILEGED, *_ENVIRONMENT)
        return run(*enter, *command, check=check, timeout=timeout)

    def write(self, path: str, text: str) -> None:
        """Write a file on the machine's disk."""
        target = self.root / path.removeprefix("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text)

    def reboot(self) -> None:
        self.shut_down()
        self.boot()

    def shut_down(self, *, orderly: bool = True) -> None:
        """Power the machine off, by an orderly shutdown or by killing it."""
        if self.process is None:
            return
        if self.init:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.init, signal.SIGRTMIN + 4 if orderly else signal.SIGKILL)
        else:
            self.process.kill()
        try:
            self.process.wait(_STOP_S)
        except subprocess.TimeoutExpired:
            os.kill(self.init, signal.SIGKILL)
            self.process.wait(_STOP_S)
            raise
        finally:
            self.process, self.init = None, 0
            for group in sorted((self.cgroup / "system").glob("**/"), reverse=True):
                group.rmdir()

    def install(self, version: str = "", build: Path = ROOT) -> None:
        """Install this checkout or a built release in the environment /opt/weave, and run `weave setup-systemd`."""
        place = self.root / "opt/weave"
        execute = self.run if self.process else partial(run, "chroot", str(self.root), *_ENVIRONMENT)
        if not place.exists():
            execute("/opt/cpython/bin/python3", "-m", "venv", "--without-pip", "/opt/weave")
            unneeded = shutil.ignore_patterns(*_LEFT_OUT)
            shutil.copytree(sysconfig.get_path("purelib"), place / _SITE_PACKAGES, ignore=unneeded, dirs_exist_ok=True)
            (place / _SITE_PACKAGES / "tree.pth").write_text("/opt/weave/tree\n")
        shutil.rmtree(place / "tree", ignore_errors=True)
        for package in {path.parent.name for path in build.glob("*/__init__.py")} - {"bench", "lab", "tests"}:
            shutil.copytree(build / package, place / "tree" / package)
        if version:
            about = place / "tree/weave_py/__init__.py"
            about.write_text(f'{about.read_text()}\n__version__ = "{version}"\n')
        for program, entry_point in tomllib.loads((build / "pyproject.toml").read_text())["project"]["scripts"].items():
            module, function = entry_point.split(":")
            (place / "bin" / program).write_text(_PROGRAM.format(module=module, function=function))
            (place / "bin" / program).chmod(0o755)
        execute("weave", "setup-systemd")

    def start_docker(self) -> None:
        """Enable and start Docker, with Compose and an image `busybox`."""
        self.write("/etc/docker/daemon.json", '{"storage-driver": "vfs"}')
        (plugins := self.root / "usr/local/lib/docker/cli-plugins").mkdir(parents=True)
        shutil.copy(COMPOSE, plugins)
        self.run("systemctl", "enable", "--now", "docker", timeout=_START_S)
        self.run("sh", "-ec", _IMPORT_BUSYBOX)

    def weave(self, *words: str, check: bool = True) -> str:
        """The command line on the machine."""
        return self.run("weave", *words, check=check, timeout=_START_S)


def renew_host(underlay: Underlay, number: int) -> str:
    """Replace a host's network namespace with one that has only its uplink, as after a reboot, and return its name."""
    namespace = underlay.host(number).namespace
    run("ip", "-n", namespace, "link", "delete", "eth0")
    run("ip", "netns", "delete", namespace)
    del underlay.hosts[number]
    run("ip", "-n", underlay.host(number).namespace, "link", "set", "eth0", "address", f"02:99:00:00:00:{number:02x}")
    return namespace


@contextlib.contextmanager
def machine(
    hostname: str = "machine", create_network: Callable[[], str] | None = None, suite: str = "bookworm"
) -> Iterator[Machine]:
    """Yield a machine that is powered off, and delete it afterwards. By default it has no network."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=open_section("machines"))))
        for part in ("layer", "work", "root"):
            (directory / part).mkdir()
        layers = f"lowerdir={disk(suite)},upperdir={directory}/layer,workdir={directory}/work"
        run("mount", "-t", "overlay", "overlay", "-o", layers, str(directory / "root"))
        stack.callback(run, "umount", str(directory / "root"))
        instance = Machine(directory, stack.enter_context(create_cgroup()), create_network)
        stack.callback(instance.shut_down, orderly=False)
        instance.write("/etc/machine-id", f"{uuid.uuid4().hex}\n")
        instance.write("/etc/hostname", f"{hostname}\n")
        instance.write("/etc/hosts", f"127.0.0.1 localhost {hostname}\n")
        yield instance


if __name__ == "__main__":
    disk()
