"""A Debian system with systemd as process 1 in its own namespaces, which can be rebooted.

Its disk is a directory that mmdebstrap filled once, below WEAVE_MATRIX (/var/tmp/weave-matrix); each machine writes to
a layer of its own above it. Its kernel is this host's. The router is installed in /opt/weave. Source:
the container interface of systemd (systemd.io/CONTAINER_INTERFACE), unshare(1).
"""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

ROOT = Path(__file__).parents[2]
PLACE = Path(os.environ.get("WEAVE_MATRIX", "/var/tmp/weave-matrix"))
PACKAGES = (
    "systemd", "systemd-sysv", "dbus", "python3", "iproute2", "iputils-ping", "nftables", "procps", "kmod", "iptables",
    "libsodium23", "bind9-dnsutils", "firewalld", "ufw",
)  # fmt: skip
# Packages of the development environment that a router does not need.
_LEFT_OUT = (
    "mypy*", "*mypyc*", "ruff*", "*fuzzer*", "atheris*", "__editable__*", "pip", "*.pth", "grpc*",
    "kubernetes_validate*", "hypothesis*", "*pytest*", "kubectl*", "numpy*",
)  # fmt: skip
_SITE_PACKAGES = "lib/python3.11/site-packages"
_CGROUPS = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified"))
_START_S, _STOP_S = 120.0, 60.0
_numbers = itertools.count(1)

# What a container manager does before it starts an init.
_BOOT = r"""
set -e
root=$1
mount --make-rprivate /
mount --bind "$root" "$root"
mount -t proc proc "$root/proc"
mount -t sysfs sysfs "$root/sys"
mount -t tmpfs tmpfs "$root/run"
mount -t tmpfs tmpfs "$root/dev"
mkdir -p "$root/dev/net" "$root/dev/pts" "$root/dev/shm"
for node in null zero full random urandom tty net/tun; do
    touch "$root/dev/$node"; mount --bind "/dev/$node" "$root/dev/$node"
done
ln -s /proc/self/fd "$root/dev/fd"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
ip link set lo up
cd "$root"; pivot_root . mnt; umount -l /mnt
exec env -i container=weave-matrix PATH=/usr/sbin:/usr/bin:/sbin:/bin /sbin/init --log-target=journal --show-status=no
"""
_PROGRAM = """#!/opt/weave/bin/python
from {module} import main
raise SystemExit(main())
"""


def disk() -> Path:
    """Return the base root file system of all machines. Creating it takes several minutes the first time."""
    stamp, root = PLACE / "made", PLACE / "root"
    wanted = " ".join(PACKAGES)
    if not stamp.exists() or stamp.read_text() != wanted:
        PLACE.mkdir(parents=True, exist_ok=True)
        stamp.unlink(missing_ok=True)
        shutil.rmtree(root, ignore_errors=True)
        print(f"matrix: making a Debian 12 in {root}", file=sys.stderr)
        run("mmdebstrap", "--variant=minbase", f"--include={','.join(PACKAGES)}", "bookworm", str(root), timeout=900)
        # They are enabled by the tests that are about them.
        for unit in ("firewalld", "ufw", "nftables"):
            run("systemctl", f"--root={root}", "disable", unit)
        stamp.write_text(wanted)
    return root


def run(*command: str, timeout: float = 60, check: bool = True) -> str:
    """A command's output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)
    if check and done.returncode:
        raise AssertionError(f"{' '.join(command)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


@dataclass(slots=True)
class Machine:
    """One machine. `root` is its disk as it sees it."""

    directory: Path
    cgroup: Path
    name: str
    process: "subprocess.Popen[bytes] | None" = None
    init: int = 0
    peers: list[str] = field(default_factory=list)

    @property
    def root(self) -> Path:
        return self.directory / "root"

    def boot(self) -> None:
        """Start the machine, and wait until systemd has finished booting."""
        self.cgroup.mkdir(exist_ok=True)
        join = f'echo $$ > {self.cgroup}/cgroup.procs; exec "$@"'
        spaces = ("unshare", "--mount", "--pid", "--fork", "--uts", "--ipc", "--net", "--cgroup")
        command = ("sh", "-c", join, "sh", *spaces, "sh", "-c", _BOOT, "sh", str(self.root))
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
        return run("nsenter", "--target", str(self.init), *spaces, "--", *command, check=check, timeout=timeout)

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
            for group in sorted(self.cgroup.rglob("*/"), reverse=True):
                group.rmdir()

    def install(self, version: str = "") -> None:
        """Install this checkout's router in the virtual environment /opt/weave, and run `weave setup-systemd`."""
        place = self.root / "opt/weave"
        shutil.rmtree(place, ignore_errors=True)
        execute = self.run if self.process else partial(run, "chroot", str(self.root))
        execute("/usr/bin/python3", "-m", "venv", "--without-pip", "/opt/weave")
        packages = place / _SITE_PACKAGES
        files = run("git", "-C", str(ROOT), "ls-files", "*.py", "*.o", "weave_py/cli/units").splitlines()
        native = [
            str(path.relative_to(ROOT))
            for path in (*ROOT.glob("sleeve/_sleeve*.so"), *ROOT.glob("weave_py/cni/*_shim"))
        ]
        for name in [*files, *native]:
            target = place / "tree" / name
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target)
        if version:
            about = place / "tree/weave_py/__init__.py"
            about.write_text(f'{about.read_text()}\n__version__ = "{version}"\n')
        unneeded = shutil.ignore_patterns(*_LEFT_OUT)
        shutil.copytree(ROOT / ".venv" / _SITE_PACKAGES, packages, ignore=unneeded, dirs_exist_ok=True)
        (packages / "tree.pth").write_text("/opt/weave/tree\n")
        for program, module in (("weaver", "weave_py.programs.weaver"), ("weave", "weave_py.cli.main")):
            path = place / "bin" / program
            path.write_text(_PROGRAM.format(module=module))
            path.chmod(0o755)
        execute("/opt/weave/bin/weave", "setup-systemd")

    def weave(self, *words: str, check: bool = True) -> str:
        """The command line on the machine."""
        return self.run("/opt/weave/bin/weave", *words, check=check)


@contextlib.contextmanager
def machine() -> Iterator[Machine]:
    """Yield a machine that is powered off, and delete it afterwards."""
    base, name = disk(), f"m{os.getpid()}-{next(_numbers)}"
    directory = PLACE / name
    for part in ("layer", "work", "root"):
        (directory / part).mkdir(parents=True)
    layers = f"lowerdir={base},upperdir={directory}/layer,workdir={directory}/work"
    run("mount", "-t", "overlay", "overlay", "-o", layers, str(directory / "root"))
    unified = next(place for place in reversed(_CGROUPS) if (place / "cgroup.procs").exists())
    instance = Machine(directory, unified / f"weave-matrix-{name}", name)
    try:
        yield instance
    finally:
        instance.shut_down(orderly=False)
        with contextlib.suppress(FileNotFoundError):
            instance.cgroup.rmdir()
        run("umount", str(directory / "root"))
        shutil.rmtree(directory)
