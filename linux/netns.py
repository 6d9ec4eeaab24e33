"""Network namespaces: finds a container's by name, ID or PID, holds it open, and runs code in it.

Only a helper thread enters a namespace, never the whole process. A namespace is held by a file descriptor, because the
PID of a process that has exited may be reused. Source: setns(2), namespaces(7).
"""

import contextlib
import ctypes
import fcntl
import json
import os
import re
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from linux.errors import HostError, as_host_error

# How long to wait for another attach or detach of the same container, and how often to try its lock.
_NAMESPACE_LOCK_TIMEOUT_S = 20.0
_NAMESPACE_LOCK_POLL_S = 0.02
# How long a container runtime's `inspect` command may take.
_INSPECT_TIMEOUT_S = 5.0
_RUN = Path("/run")
_PID_FILES = (
    "containerd/io.containerd.runtime.v2.task/*/{}*/init.pid",
    "docker/containerd/daemon/io.containerd.runtime.v2.task/*/{}*/init.pid",
    "containers/storage/overlay-containers/{}*/userdata/pidfile",
)
# Without `container`, Docker also searches images, volumes and services, which takes seconds.
_INSPECT_COMMANDS = (
    (("docker", "container", "inspect"), ("State", "Pid")),
    (("podman", "container", "inspect"), ("State", "Pid")),
    (("crictl", "inspect"), ("info", "pid")),
    (("crictl", "inspectp"), ("info", "pid")),
)
_CONTAINER_ID = r"[0-9a-f]{7,64}"
_PROCESS_PATH = r"/proc/(\d+)/ns/net"
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


class HostNamespaceError(HostError):
    """The host's own namespace was given as a container's."""


class OpenNamespace(NamedTuple):
    """An open network namespace of a container."""

    descriptor: int
    identity: str  # the name of its port on the host is derived from this


@contextlib.contextmanager
def open_namespace(target: str | int) -> Iterator[OpenNamespace]:
    """Open a namespace by PID, name or path, or by a container's ID or name if its runtime is present.

    A namespace that has no path here can be given as an open descriptor. Raises HostError.
    """
    if isinstance(target, int):
        _check_namespace(target, "the container")
        yield OpenNamespace(target, str(os.fstat(target).st_ino))
        return
    path, identity = _resolve_target(target)
    with as_host_error(f"unable to open the network namespace of {target!r}"):
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        _check_namespace(descriptor, repr(target))
        yield OpenNamespace(descriptor, identity)
    finally:
        os.close(descriptor)


def _resolve_target(target: str, run: Path = _RUN) -> tuple[str, str]:
    """Return the path and the identity of a target."""
    if target.isdecimal() and Path("/proc", target).exists():
        return f"/proc/{target}/ns/net", target
    if target.startswith("/"):
        process = re.fullmatch(_PROCESS_PATH, target)
        return target, process[1] if process else Path(target).name
    if "/" not in target and (run / "netns" / target).exists():
        return str(run / "netns" / target), target
    pid = _read_pid_file(target, run) or _query_runtimes(target)
    if pid is None:
        raise HostError(
            f"no container, namespace or process {target!r}: give a pid, a name from 'ip netns', a path, "
            "or the id of a running container"
        )
    return f"/proc/{pid}/ns/net", str(pid)


def _check_namespace(descriptor: int, target: str) -> None:
    target_stat = os.fstat(descriptor)
    for host in ("/proc/1/ns/net", f"/proc/self/task/{threading.get_native_id()}/ns/net"):
        try:
            host_stat = os.stat(host)
        except OSError:
            # We may not be permitted to inspect PID 1.
            continue
        if host_stat.st_dev != target_stat.st_dev:
            raise HostError(f"{target} is not a network namespace")
        if host_stat.st_ino == target_stat.st_ino:
            raise HostNamespaceError(f"{target} runs in the host's own network namespace; attaching to it is refused")


def _read_pid_file(container: str, run: Path) -> int | None:
    """Read the PID file that a runtime keeps for a container, given its ID or a prefix of it. Raises HostError."""
    if not re.fullmatch(_CONTAINER_ID, container):
        return None
    pid_files = {path.parent: path for pattern in _PID_FILES for path in run.glob(pattern.format(container))}
    if len(pid_files) > 1:
        raise HostError(f"several container IDs begin with {container!r}: give more digits")
    for path in pid_files.values():
        with contextlib.suppress(OSError, ValueError):
            return int(path.read_text())
    return None


def _query_runtimes(container: str) -> int | None:
    """Ask the commands of all installed runtimes, concurrently, for the PID of a running container."""
    import shutil

    installed = [(command, keys) for command, keys in _INSPECT_COMMANDS if shutil.which(command[0]) is not None]
    if container.startswith("-") or not installed:
        return None
    with ThreadPoolExecutor(len(installed)) as threads:
        return next(filter(None, threads.map(lambda runtime: _run_inspect(container, *runtime), installed)), None)


def _run_inspect(container: str, command: Sequence[str], keys: Sequence[str]) -> int | None:
    """Return the PID that a runtime's command reports; None if it knows no such running container."""
    try:
        result = subprocess.run((*command, container), capture_output=True, timeout=_INSPECT_TIMEOUT_S, check=True)
        document = json.loads(result.stdout)
    except OSError, subprocess.SubprocessError, ValueError:
        return None
    inspected = document[0] if isinstance(document, list) and document else document
    for key in keys:
        inspected = inspected.get(key) if isinstance(inspected, dict) else None
    return inspected if isinstance(inspected, int) and inspected > 0 else None


@contextlib.contextmanager
def lock_namespace(namespace: OpenNamespace) -> Iterator[None]:
    """Lock a namespace against other attaches and detaches. Raises HostError after a timeout."""
    deadline = time.monotonic() + _NAMESPACE_LOCK_TIMEOUT_S
    while True:
        try:
            fcntl.flock(namespace.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise HostError("another attach or detach of this container is still running") from None
            time.sleep(_NAMESPACE_LOCK_POLL_S)
    try:
        yield
    finally:
        fcntl.flock(namespace.descriptor, fcntl.LOCK_UN)


def run_in_namespace[T](namespace: str | int, work: Callable[[], T]) -> T:
    """Call `work` in a thread that has entered the network or UTS namespace with this path or descriptor.

    Returns or raises what `work` does. Raises HostError if the namespace cannot be entered.
    """
    return _run_in_thread(lambda: _enter_namespace(namespace), work)


def run_in_new_namespace[T](work: Callable[[], T]) -> T:
    """Call `work` in a new, empty network namespace, which is destroyed afterwards. Raises HostError."""

    def unshare_network() -> None:
        if _libc.unshare(_CLONE_NEWNET) != 0:
            raise HostError(f"unable to create a network namespace: {os.strerror(ctypes.get_errno())}")

    return _run_in_thread(unshare_network, work)


def _run_in_thread[T](enter: Callable[[], None], work: Callable[[], T]) -> T:
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            enter()
            results.append(work())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run, name="netns")
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return results[0]


def _enter_namespace(namespace: str | int) -> None:
    with as_host_error(f"unable to open network namespace {namespace}"):
        descriptor = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC) if isinstance(namespace, str) else os.dup(namespace)
    try:
        if _libc.setns(descriptor, 0) != 0:
            reason = os.strerror(ctypes.get_errno())
            raise HostError(f"unable to enter namespace {namespace}: {reason}")
    finally:
        os.close(descriptor)
