"""Network namespaces with unique names, removed at the end of a test."""

import contextlib
import itertools
import os
import subprocess
from collections.abc import Callable, Iterator

from lab.router import wait_until
from linux.netns import run_in_namespace

_numbers = itertools.count(1)


def run(*command: str, check: bool = True) -> str:
    """Run a command with a timeout, and return its output. An address that it adds with `nodad` is usable then."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    if check and done.returncode:
        raise AssertionError(f"{' '.join(command)}: {done.stderr or done.stdout}")
    if command[:2] == ("ip", "-n") and "nodad" in command and not done.returncode:
        _await_local_route(command[2], command[command.index("add") + 1].partition("/")[0])
    return done.stdout


def _await_local_route(name: str, address: str) -> None:
    """A kernel worker adds the route of an IPv6 address, also without DAD. Until then, packets for it are lost."""
    command = "ip", "-n", name, "-6", "route", "show", "table", "local", address
    wait_until(f"{address} has its local route", lambda: bool(run(*command)), 30, interval=0.01)


@contextlib.contextmanager
def namespace() -> Iterator[str]:
    """Create a network namespace with its loopback interface up, and yield its name."""
    name = f"wp{os.getpid()}-{next(_numbers)}"
    run("ip", "netns", "add", name)
    try:
        run("ip", "-n", name, "link", "set", "lo", "up")
        yield name
    finally:
        run("ip", "netns", "del", name, check=False)


def within[T](name: str, work: Callable[[], T]) -> T:
    """Call a function inside a namespace."""
    return run_in_namespace(f"/run/netns/{name}", work)
