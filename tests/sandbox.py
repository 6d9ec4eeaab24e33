"""Isolates a test run from the machine: a mount namespace with an empty /run, in which only this run's files exist.

Network namespaces are named in /run/netns, so every name that the run can see is its own. It cannot touch the
namespaces, sockets or state of the machine or of another run, whatever their names are. To enter a run from outside:

    sudo nsenter --mount --target PID_OF_PYTEST ip netns list

Source: mount_namespaces(7), ip-netns(8).
"""

import contextlib
import ctypes
import glob
import os
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path

from lab.net import NETNS

_CLONE_NEWNS = 0x00020000
_ROUTER_DIRECTORIES = ("/etc/weave", "/var/lib/weave", "/var/log/weave", "/weavedb")
# Sockets, state and configuration of programs that the router detects, and of an installed router.
_HIDDEN = (
    *("/run", "/etc/netns", "/etc/docker", "/var/lib/docker", "/var/lib/containers", "/etc/cni", "/var/lib/cni"),
    *_ROUTER_DIRECTORIES,
)


def enter_sandbox() -> Callable[[], None]:
    """Move this process into a new sandbox. Returns a function that ends the processes left in its network namespaces.

    Without CAP_SYS_ADMIN neither does anything: such a run cannot create network namespaces.
    """
    if ctypes.CDLL(None).unshare(_CLONE_NEWNS):
        return lambda: None
    _run_mount("--make-rslave", "/")
    _hide_directories()
    NETNS.mkdir(exist_ok=True)
    _run_mount("-t", "tmpfs", "--make-shared", "tmpfs", str(NETNS))
    return _start_reaper()


def list_router_files() -> set[str]:
    """Return the paths of the entries in the router's default directories, as far as they are readable."""
    return {path for directory in (*_ROUTER_DIRECTORIES, "/run/weave") for path in glob.glob(f"{directory}/*")}


def _run_mount(*arguments: str, descriptors: tuple[int, ...] = ()) -> None:
    subprocess.run(["mount", "--no-mtab", *arguments], check=True, pass_fds=descriptors)


def _hide_directories() -> None:
    """Mount an empty tmpfs over each hidden directory, and bind back the paths that the run needs.

    For example, resolv.conf is often a link into /run.
    """
    hidden = [Path(name).resolve() for name in _HIDDEN if Path(name).is_dir()]
    needed = {Path(name).resolve() for name in ("/etc/resolv.conf", ".", sys.prefix, tempfile.gettempdir())}
    needed.add(Path(__file__).resolve().parents[1])
    covered = [
        path for path in sorted(needed) if path.exists() and any(directory in path.parents for directory in hidden)
    ]
    preserved = [(path, path.is_dir(), os.open(path, os.O_PATH)) for path in covered]
    for directory in hidden:
        _run_mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", str(directory))
    for path, is_directory, descriptor in preserved:
        (path if is_directory else path.parent).mkdir(parents=True, exist_ok=True)
        if not is_directory:
            path.touch()
        _run_mount("--no-canonicalize", "--bind", f"/proc/self/fd/{descriptor}", str(path), descriptors=(descriptor,))
        os.close(descriptor)


def _start_reaper() -> Callable[[], None]:
    """Fork a process that cleans up when a pipe closes, which also happens if this process is killed."""
    reader, writer = os.pipe()
    reaper = os.fork()
    if not reaper:
        try:
            os.setsid()
            os.close(writer)
            os.read(reader, 1)
            _kill_leftover_processes()
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(reader)

    def clean_up() -> None:
        os.close(writer)
        os.waitpid(reaper, 0)

    return clean_up


def _kill_leftover_processes() -> None:
    """Kill the processes in the sandbox's network namespaces; the kernel then frees the namespaces."""
    ours = {_identify_namespace(path) for path in NETNS.iterdir()} - {
        None,
        _identify_namespace(Path("/proc/self/ns/net")),
    }
    for process in Path("/proc").glob("[0-9]*"):
        if _identify_namespace(process / "ns/net") in ours:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(process.name), signal.SIGKILL)


def _identify_namespace(namespace: Path) -> tuple[int, int] | None:
    """The device and inode of a namespace; None if it is gone."""
    try:
        status = namespace.stat()
    except OSError:
        return None
    return status.st_dev, status.st_ino
