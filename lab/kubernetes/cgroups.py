"""The control groups of a cluster and its nodes, on cgroup v1 (also in hybrid mode) and v2.

A group is a list of directories: one in each v1 hierarchy, or a single one in v2.

Source: cgroups(7), cgroup_namespaces(7).
"""

import contextlib
import os
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from lab.net import LabError

ROOT = Path("/sys/fs/cgroup")
# The kubelet refuses to start without these.
_REQUIRED = ("cpu", "cpuset", "memory", "pids")
_REMOVAL_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class Hierarchy:
    """A mounted v1 hierarchy. `own` is the directory of this process's cgroup."""

    controllers: str
    mount_point: Path
    own: Path


def is_unified() -> bool:
    """Whether the machine has cgroup v2 only."""
    return (ROOT / "cgroup.controllers").exists()


def list_hierarchies() -> list[Hierarchy]:
    """Return the mounted v1 hierarchies."""
    mounts = [line.split() for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    hierarchies = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        for _, _, _, root, mount_point, *_, kind, _, options in mounts:
            if kind == "cgroup" and {*controllers.split(",")} <= {*options.split(",")}:
                directory = Path(mount_point, os.path.relpath(own, root))
                hierarchies.append(Hierarchy(controllers, Path(mount_point), directory))
                break
    return hierarchies


def find_problem() -> str | None:
    """Return why nodes cannot get their cgroups, in the form `what is missing: remedy`; None if they can."""
    if is_unified():
        available = (ROOT / "cgroup.controllers").read_text().split()
        # Only the machine's root cgroup may both have processes and delegate controllers.
        if (ROOT / "cgroup.type").exists() and (ROOT / "cgroup.procs").read_text():
            return "the container's root cgroup has processes, so it cannot delegate: run outside of the container"
    else:
        available = [name for hierarchy in list_hierarchies() for name in hierarchy.controllers.split(",")]
    if missing := [name for name in _REQUIRED if name not in available]:
        return f"the kubelet lacks the cgroup controllers {', '.join(missing)}: enable them in the kernel"
    if not all(os.access(parent, os.W_OK) for parent in locate_parent()):
        return f"{ROOT} is read-only, and the kubelet needs cgroups: run on the host, or in a privileged container"
    return None


def locate_parent() -> list[Path]:
    """Return the parent group of clusters: the caller's; in v2 the root, since only leaves can have processes."""
    return [ROOT] if is_unified() else [hierarchy.own for hierarchy in list_hierarchies()]


def create_group(group: Sequence[Path]) -> None:
    """Create a group, with all the controllers of its parent."""
    for directory in group:
        directory.mkdir(exist_ok=True)
        if is_unified():
            (directory.parent / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in _REQUIRED))
        elif (directory / "cpuset.cpus").exists():
            # A new cpuset of v1 is empty, and then accepts no process.
            for name in ("cpuset.cpus", "cpuset.mems"):
                (directory / name).write_text((directory.parent / name).read_text())


def move_into_leaf(group: Sequence[Path], name: str) -> list[Path]:
    """Move a group's processes into a new child, and return it. In v2, only then can the group delegate controllers."""
    leaf = [directory / name for directory in group]
    if not is_unified():
        create_group(leaf)
    for directory in leaf:
        directory.mkdir(exist_ok=True)
        for pid in list_processes(directory.parent):
            join_group([directory], pid)
    create_group(leaf)
    return leaf


def set_weight(group: Sequence[Path], processes: int) -> None:
    """Give a group the CPU share of this many ordinary processes. By default, it has that of a single one."""
    for directory in group:
        for name, unit in (("cpu.shares", 1024), ("cpu.weight", 100)):
            if (directory / name).exists():
                (directory / name).write_text(str(unit * processes))


def join_group(group: Sequence[Path], pid: int) -> None:
    """Move a process into a group."""
    for directory in group:
        (directory / "cgroup.procs").write_text(str(pid))


def list_processes(directory: Path) -> list[int]:
    """Return the processes in a cgroup and its descendants."""
    pids: list[int] = []
    for path, _, _ in os.walk(directory):
        with contextlib.suppress(OSError):
            pids += map(int, Path(path, "cgroup.procs").read_text().split())
    # A process of another PID namespace is listed as 0.
    return [pid for pid in pids if pid]


def remove_group(group: Sequence[Path]) -> None:
    """Kill the processes of a group, and remove it with its descendants. Raises LabError if it stays in use."""
    deadline = time.monotonic() + _REMOVAL_TIMEOUT_S
    while remaining := [directory for directory in group if directory.exists()]:
        if time.monotonic() > deadline:
            raise LabError(f"the cgroup {remaining[0]} is still in use after {_REMOVAL_TIMEOUT_S:.0f} s")
        for directory in remaining:
            for pid in list_processes(directory):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            for path, _, _ in os.walk(directory, topdown=False):
                with contextlib.suppress(OSError):
                    # runc freezes a container for a moment, and in v1 a frozen process does not die.
                    if Path(path, "freezer.state").exists():
                        Path(path, "freezer.state").write_text("THAWED")
                    os.rmdir(path)
        time.sleep(0.05)
