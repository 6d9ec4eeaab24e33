"""Lets an unprivileged user create hosts: a user namespace in which that user is root, with a /run of its own.

One idle process keeps the namespaces alive. It is the init of a PID namespace, so everything in them ends with it.
Source: user_namespaces(7), pid_namespaces(7).
"""

import contextlib
import os
import select
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Self

from lab.net import LabError, open_pidfd

_NAMESPACES = ("--user", "--mount", "--net", "--pid")
# The shell reaps the daemons whose parents have exited.
_INIT = """
mount -t tmpfs tmpfs /run && ip link set lo up || exit
echo ready
exec >/dev/null 2>&1
while :; do sleep 86400 & wait; done
"""
# Settings that forbid user namespaces, each with the value that does so.
_RESTRICTIONS = {
    "kernel.apparmor_restrict_unprivileged_userns": "1",
    "kernel.unprivileged_userns_clone": "0",
    "user.max_user_namespaces": "0",
}


class UserNamespace:
    """The namespaces of the init process `pid`."""

    def __init__(self, pid: int) -> None:
        self._pid = pid

    @classmethod
    def find(cls, name: str) -> Self | None:
        """Return the namespaces that this user has created under a name, if they exist."""
        command = "\0".join((*_make_init_command(name), "")).encode()
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if process.stat().st_uid == os.getuid() and (process / "cmdline").read_bytes() == command:
                    return cls(int(process.name))
        return None

    @classmethod
    def create(cls, name: str) -> Self:
        """Raises LabError, which names what the system lacks."""
        if missing := [program for program in ("unshare", "nsenter") if not shutil.which(program)]:
            raise LabError(f"the program {missing[0]} is missing: install util-linux, or use sudo")
        process = subprocess.Popen(
            ["unshare", *_NAMESPACES, "--map-root-user", "--mount-proc", "--kill-child", *_make_init_command(name)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        assert process.stdout is not None
        with process.stdout:
            line = process.stdout.readline().strip()
        if line == "ready" and (created := cls.find(name)):
            return created
        process.kill()
        process.wait()
        raise LabError(f"this system permits no user namespace ({_find_restriction() or line}): use sudo")

    @property
    def enter(self) -> tuple[str, ...]:
        """The words that make a command run as root in the namespaces, in the current directory."""
        return ("nsenter", f"--target={self._pid}", *_NAMESPACES, "--preserve-credentials", f"--wd={Path.cwd()}")

    def destroy(self) -> None:
        """End all processes in the namespaces, and wait until they have ended."""
        with contextlib.suppress(ProcessLookupError), open(open_pidfd(self._pid), "rb") as process:
            os.kill(self._pid, signal.SIGKILL)
            select.select([process], [], [])


def _make_init_command(name: str) -> tuple[str, ...]:
    return ("sh", "-c", _INIT, name)


def _find_restriction() -> str:
    for name, value in _RESTRICTIONS.items():
        with contextlib.suppress(OSError):
            if Path("/proc/sys", *name.split(".")).read_text().strip() == value:
                return f"{name} = {value}"
    return ""
