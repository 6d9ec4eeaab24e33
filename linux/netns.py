"""Network namespaces: finds a container's by name, id or pid, holds it open, and runs code in it.

Only a thread enters a namespace, never the process. A namespace is held by descriptor, since the pid of a process that
ended may be used again. Source: setns(2), namespaces(7).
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
from typing import NamedTuple, TypeVar

from linux.errors import HostError

_RUNTIME_LIMIT_S = 5.0
_LOCK_LIMIT_S = 20.0
_LOCK_POLL_S = 0.02
_RUN = Path("/run")
_PID_FILES = (
    "containerd/io.containerd.runtime.v2.task/*/{}*/init.pid",
    "docker/containerd/daemon/io.containerd.runtime.v2.task/*/{}*/init.pid",
    "containers/storage/overlay-containers/{}*/userdata/pidfile",
)
# Without `container` Docker also searches images, volumes and services, which takes seconds.
_INSPECT = (
    (("docker", "container", "inspect"), ("State", "Pid")),
    (("podman", "container", "inspect"), ("State", "Pid")),
    (("crictl", "inspect"), ("info", "pid")),
    (("crictl", "inspectp"), ("info", "pid")),
)
_CONTAINER_ID = re.compile(r"[0-9a-f]{7,64}")
_PROCESS_PATH = re.compile(r"/proc/(\d+)/ns/net")
T = TypeVar("T")
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


class Namespace(NamedTuple):
    """A container's network namespace, held open. `identity` names its interface on the host."""

    descriptor: int
    identity: str


@contextlib.contextmanager
def opened(target: str | int) -> Iterator[Namespace]:
    """Open a namespace: by pid, name or path, or by a container's id or name if a runtime is present.

    Raises HostError.

    An open descriptor of a namespace is accepted, too, for namespaces without a path here.
    """
    if isinstance(target, int):
        _check(target, "the container")
        yield Namespace(target, str(os.fstat(target).st_ino))
        return
    path, identity = _resolve(target)
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise HostError(f"unable to open the network namespace of {target!r}: {error.strerror}") from error
    try:
        _check(descriptor, repr(target))
        yield Namespace(descriptor, identity)
    finally:
        os.close(descriptor)


def _resolve(target: str, run: Path = _RUN) -> tuple[str, str]:
    """The path and the identity of a target."""
    if target.isdecimal() and Path("/proc", target).exists():
        return f"/proc/{target}/ns/net", target
    if target.startswith("/"):
        process = _PROCESS_PATH.fullmatch(target)
        return target, process[1] if process else Path(target).name
    if "/" not in target and (run / "netns" / target).exists():
        return str(run / "netns" / target), target
    pid = _recorded_pid(target, run) or _inspected_pid(target)
    if pid is None:
        raise HostError(
            f"no container, namespace or process {target!r}: give a pid, a name from 'ip netns', a path, "
            "or the id of a running container"
        )
    return f"/proc/{pid}/ns/net", str(pid)


def _check(descriptor: int, target: str) -> None:
    theirs = os.fstat(descriptor)
    for host in ("/proc/1/ns/net", f"/proc/self/task/{threading.get_native_id()}/ns/net"):
        try:
            ours = os.stat(host)
        except OSError:
            # We may not be permitted to look at process 1.
            continue
        if ours.st_dev != theirs.st_dev:
            raise HostError(f"{target} is no network namespace")
        if ours.st_ino == theirs.st_ino:
            raise HostError(f"{target} runs in the host's own network namespace; attaching to it is refused")


def _recorded_pid(container: str, run: Path) -> int | None:
    """The pid that a runtime stored for a container's id, whole or its first digits. Raises HostError."""
    if not _CONTAINER_ID.fullmatch(container):
        return None
    found = {path.parent: path for pattern in _PID_FILES for path in run.glob(pattern.format(container))}
    if len(found) > 1:
        raise HostError(f"several containers begin with {container!r}: give more digits")
    for path in found.values():
        with contextlib.suppress(OSError, ValueError):
            return int(path.read_text())
    return None


def _inspected_pid(container: str) -> int | None:
    """The pid of a running container, from whichever runtime's program knows it; all are asked at the same time."""
    import shutil

    here = [(command, keys) for command, keys in _INSPECT if shutil.which(command[0]) is not None]
    if container.startswith("-") or not here:
        return None
    with ThreadPoolExecutor(len(here)) as threads:
        return next(filter(None, threads.map(lambda runtime: _ask(runtime[0], runtime[1], container), here)), None)


def _ask(command: Sequence[str], keys: Sequence[str], container: str) -> int | None:
    """The pid from a runtime's program; None if it knows no such running container."""
    try:
        answer = subprocess.run((*command, container), capture_output=True, timeout=_RUNTIME_LIMIT_S, check=True)
        document = json.loads(answer.stdout)
    except (OSError, subprocess.SubprocessError, ValueError):
        return None
    inspected = document[0] if isinstance(document, list) and document else document
    for key in keys:
        inspected = inspected.get(key) if isinstance(inspected, dict) else None
    return inspected if isinstance(inspected, int) and inspected > 0 else None


@contextlib.contextmanager
def locked(namespace: Namespace) -> Iterator[None]:
    """Lock a namespace against other attaches and detaches. Raises HostError if the lock stays taken."""
    deadline = time.monotonic() + _LOCK_LIMIT_S
    while True:
        try:
            fcntl.flock(namespace.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise HostError("another attach or detach of this container is still running") from None
            time.sleep(_LOCK_POLL_S)
    try:
        yield
    finally:
        fcntl.flock(namespace.descriptor, fcntl.LOCK_UN)


def inside(place: str | int, work: Callable[[], T]) -> T:
    """Run `work` in a thread of the namespace at a path or descriptor; returns or raises what `work` does.

    Raises HostError.

    The namespace may be of type network or UTS (host name).
    """
    return _in_thread(lambda: _enter(place), work)


def apart(work: Callable[[], T]) -> T:
    """Run `work` in a new, empty network namespace, which ends with it. Raises HostError."""

    def leave() -> None:
        if _libc.unshare(_CLONE_NEWNET) != 0:
            raise HostError(f"unable to make a network namespace: {os.strerror(ctypes.get_errno())}")

    return _in_thread(leave, work)


def _in_thread(enter: Callable[[], None], work: Callable[[], T]) -> T:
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


def _enter(place: str | int) -> None:
    try:
        descriptor = os.open(place, os.O_RDONLY | os.O_CLOEXEC) if isinstance(place, str) else os.dup(place)
    except OSError as error:
        raise HostError(f"unable to open network namespace {place}: {error.strerror}") from error
    try:
        if _libc.setns(descriptor, 0) != 0:
            reason = os.strerror(ctypes.get_errno())
            raise HostError(f"unable to enter namespace {place}: {reason}")
    finally:
        os.close(descriptor)
