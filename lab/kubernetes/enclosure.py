"""Contains a cluster's processes, mounts, cgroups and files, so that none outlives the cluster.

All processes run in or below one PID namespace, and all mounts and interfaces exist only in their namespaces, so the
kernel removes them when the namespace's first process ends. A supervisor (this module as a program) ends that process
when the cluster's owner closes a pipe or dies, and then removes cgroups and files. It holds a lock on the cluster's
directory: if the supervisor itself is killed, the next cluster finds the directory unlocked, and removes what is left.
"""

import fcntl
import functools
import os
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from lab.kubernetes import cgroups
from lab.kubernetes.cache import hold_lock, open_section
from lab.net import LabError, open_pidfd
from lab.router import wait_until

# The first process of a PID namespace. With SIGCHLD ignored, the kernel reaps the orphans that it inherits.
INIT = ("env", "--ignore-signal=CHLD", "sleep", "infinity")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_JOIN = 'while [ "$1" != -- ]; do echo 0 > "$1/cgroup.procs"; shift; done; shift; exec "$@"'
# The mounted /proc is still the machine's, so it has the PID by which others know the process.
_RECORD_PID = 'read -r pid rest < /proc/self/stat; echo "$pid" > "$0.new"; mv "$0.new" "$0"; exec "$@"'
# A cluster competes for the CPU like this many processes.
_WEIGHT = 4
_DETACH = b"d"
_START_TIMEOUT_S = 180.0


class Enclosure:
    """The namespaces, the cgroup and the directory of a running cluster. Only the process that created it owns it."""

    def __init__(self, name: str, supervisor: subprocess.Popen[bytes] | None = None) -> None:
        self.directory = locate_directory(name)
        self._group = [Path(line) for line in (self.directory / "cgroups").read_text().splitlines()]
        self._supervisor = supervisor

    @classmethod
    def create(cls, name: str) -> Self:
        """Create an enclosure that this process owns. Raises LabError if the name is in use."""
        directory = locate_directory(name)
        group = [parent / f"weave-lab-{name}" for parent in cgroups.locate_parent()]
        with hold_lock("clusters"):
            _remove_abandoned()
            if directory.exists():
                raise LabError(f"the cluster {name} is running already")
            (directory / "log").mkdir(parents=True)
            (directory / "cgroups").write_text("".join(f"{path}\n" for path in group))
            enclosure = cls(name, _start_supervisor(directory))
        try:
            cgroups.create_group(group)
            cgroups.set_weight(group, _WEIGHT)
            await_pid(directory / "pid", directory / "log/supervisor.log")
            cgroups.join_group(enclosure.create_group("init"), enclosure.pid)
        except BaseException:
            enclosure.close()
            raise
        return enclosure

    @functools.cached_property
    def pid(self) -> int:
        """The machine's PID of the first process."""
        return int((self.directory / "pid").read_text())

    @property
    def enter_network(self) -> tuple[str, ...]:
        """The words that make a command run in the network namespace."""
        return ("nsenter", f"--target={self.pid}", "--net")

    def locate_group(self, name: str) -> list[Path]:
        """Return a cgroup below the cluster's."""
        return [directory / name for directory in self._group]

    def create_group(self, name: str) -> list[Path]:
        """Create a cgroup below the cluster's, and return it."""
        cgroups.create_group(self.locate_group(name))
        return self.locate_group(name)

    def start_process(self, name: str, command: Sequence[str]) -> None:
        """Start a command in the cluster's network namespace, with a cgroup and a log of this name."""
        enter = (*self.enter_network, "--pid")
        start_daemon(self.create_group(name), enter, command, self.directory / f"log/{name}.log")

    def kill_process(self, name: str) -> None:
        """Kill what `start_process` started under this name, with all its descendants."""
        cgroups.remove_group(self.locate_group(name))

    def detach(self) -> None:
        """Let the cluster outlive this process, until `remove_enclosure` is called."""
        assert self._supervisor is not None and self._supervisor.stdin is not None
        self._supervisor.stdin.write(_DETACH)
        self._supervisor.stdin.close()

    def close(self) -> None:
        """End and remove everything. Raises LabError if something remains."""
        assert self._supervisor is not None
        self._supervisor.communicate()
        if self.directory.exists():
            raise LabError(f"{self.directory} was not removed: see log/supervisor.log there")


def _start_supervisor(directory: Path) -> subprocess.Popen[bytes]:
    with (directory / "cgroups").open() as lock, (directory / "log/supervisor.log").open("w") as log:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return subprocess.Popen(
            [sys.executable, "-m", __name__, str(directory)],
            cwd=Path(__file__).parents[2],
            pass_fds=[lock.fileno()],
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )


def list_enclosures() -> list[str]:
    """Return the names of all running enclosures."""
    with hold_lock("clusters"):
        _remove_abandoned()
        return sorted(directory.name for directory in locate_directory("").iterdir())


def locate_directory(name: str) -> Path:
    """Return the directory with a cluster's state and logs."""
    return open_section("clusters", mode=0o711) / name


def start_daemon(group: Sequence[Path], enter: Sequence[str], command: Sequence[str], log: Path) -> None:
    """Start a command in a cgroup, as a child of the first process of the PID namespace that `enter` leads to."""
    words = ["sh", "-ec", _JOIN, "sh", *map(str, group), "--", *enter, "setsid", "--fork", *command]
    variables = {"PATH": PATH, "HOME": "/root"}
    with log.open("a") as output:
        failed = subprocess.call(words, cwd="/", env=variables, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    if failed:
        raise LabError(f"{command[0]} did not start: {read_log_tail(log)}")


def await_pid(file: Path, log: Path) -> int:
    """Wait until a process has written its PID to a file, and return it. A failure quotes the process's log."""
    try:
        wait_until(str(file), file.exists, _START_TIMEOUT_S, interval=0.02)
    except LabError as error:
        raise LabError(f"{error}: {read_log_tail(log)}") from None
    return int(file.read_text())


def read_log_tail(log: Path, lines: int = 5) -> str:
    """Return the last lines of a log."""
    return "\n".join(line[:400] for line in log.read_text(errors="replace").splitlines()[-lines:])


def remove_enclosure(name: str) -> bool:
    """End and remove a detached cluster. Returns whether there was one."""
    directory = locate_directory(name)
    with hold_lock("clusters"):
        try:
            lock = (directory / "cgroups").open()
        except FileNotFoundError:
            return False
        with lock:
            cgroups.remove_group([Path(line) for line in lock.read().splitlines()])
            fcntl.flock(lock, fcntl.LOCK_EX)
        _remove_abandoned()
    return True


def _remove_abandoned() -> None:
    for directory in locate_directory("").iterdir():
        try:
            with (directory / "cgroups").open() as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                _remove_remains(directory)
        except BlockingIOError:
            continue
        except FileNotFoundError:
            shutil.rmtree(directory, ignore_errors=True)


def _remove_remains(directory: Path) -> None:
    cgroups.remove_group([Path(line) for line in (directory / "cgroups").read_text().splitlines()])
    shutil.rmtree(directory, ignore_errors=True)


def _supervise(directory: Path) -> None:
    """Hold the namespaces until the owner is gone, their first process has ended, or SIGTERM arrives."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    unshare = ("setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--kill-child")
    holder = subprocess.Popen([*unshare, "sh", "-ec", _RECORD_PID, directory / "pid", *INIT], stdin=subprocess.DEVNULL)
    try:
        if 0 in select.select([0, open_pidfd(holder.pid)], [], [])[0] and os.read(0, 1) == _DETACH:
            holder.wait()
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        holder.kill()
        holder.wait()
        _remove_remains(directory)


if __name__ == "__main__":
    _supervise(Path(sys.argv[1]))
