"""Takes over from an earlier router: waits for its end, and removes what Weave Net 2.8 left on the host.

A new router waits with everything loaded, so that containers are disconnected only until it has its connections. 2.8's
packet rules are removed when ours are in force; with network policy they enforce it until weave-npc's rules replace
them. Links are taken over where they are made (`weave_py.host.bridge.device`, `weave_py.host.vxlan.external`), state
where it is opened.
"""

import asyncio
import contextlib
import errno
import fcntl
import logging
import math
import os
import signal
import socket
import time
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_interface
from pathlib import Path
from typing import Protocol

from linux.errors import HostError
from linux.netlink.links import ports
from linux.nft import readback
from linux.nft.wire import NftError
from weave_py.config.settings import Settings
from weave_py.host.bridge.device import JOINT
from weave_py.host.containers.discovery import Attached
from weave_py.host.firewall.iptables import old_chains, pass_joined, remove_old
from weave_py.host.firewall.rules import POLICY_TABLE, TABLE

# Work that can wait does so this long after the start: until there are connections, containers are cut off.
CONNECTIONS_FIRST_S = 0.3
_RETRY_S = 1.0
_WAIT_LIMIT_S = 60.0
_LOCK_POLL_S = 0.01
_ENDED_POLL_S = 0.005
_PORT_LIMIT_S = 1.0


class _Held(Protocol):
    @property
    def cidrs(self) -> tuple[str, ...]: ...


async def follow(settings: Settings, log: logging.Logger, pause: float = _RETRY_S) -> None:
    """Remove 2.8's rules as soon as ours are in force, then end; at once if there are none."""
    deadline, said = time.monotonic() + _WAIT_LIMIT_S, ""
    while True:
        try:
            if await asyncio.to_thread(_step, settings, log):
                return
        except (HostError, NftError, OSError) as error:
            if str(error) != said:
                log.error("unable to remove Weave Net's packet rules: %s; trying again", error)
            said = str(error)
        if time.monotonic() > deadline:
            deadline, pause = math.inf, 10 * pause
            log.warning(
                "Weave Net's packet rules are still in force: they are removed when weave-npc has written its own; "
                "until then new pods may be cut off"
            )
        await asyncio.sleep(pause)


def _step(settings: Settings, log: logging.Logger) -> bool:
    """Try to remove them; returns whether nothing is left."""
    if not old_chains():
        return True
    if not {TABLE, *((POLICY_TABLE,) if settings.expect_npc else ())} <= set(readback.tables()):
        return False
    removed = remove_old(settings.bridge)
    if any(port.name.startswith(JOINT[0]) for port in ports(settings.bridge)):
        # Docker's containers on our bridge still need the rule that was removed with them.
        pass_joined(settings.bridge)
    log.info("Removed Weave Net's packet rules: %s", ", ".join(removed))
    return not old_chains()


def differences(owned: Mapping[str, _Held], found: Iterable[Attached]) -> list[str]:
    """Where stored addresses and this host disagree, a line for each.

    Holders have other names here than at the runtime, so only addresses are compared.
    """
    kept = {str(ip_interface(cidr).ip): ident for ident, held in owned.items() for cidr in held.cidrs}
    there = {str(ip_interface(cidr).ip): one.ident for one in found for cidr in one.cidrs if ":" not in cidr}
    more = [f"{address} is in use here by {ident}, but had no holder" for address, ident in there.items()]
    less = [f"{address} belongs to {ident}, which is not on this host" for address, ident in kept.items()]
    return sorted(line for line in (*more, *less) if line.partition(" ")[0] not in kept.keys() & there.keys())


def replace_router(prefix: str, log: logging.Logger, *, end: bool, patience: float = _WAIT_LIMIT_S) -> None:
    """Wait until no router of this project holds the state at this prefix; with `end` tell it to stop.

    Raises HostError.
    """
    path = f"{prefix}data.lock"
    deadline, told = time.monotonic() + patience, False
    while (holder := _holder(path)) is not None:
        if time.monotonic() > deadline:
            raise HostError(f"the router that holds {path} (pid {holder or '?'}) does not stop: stop it first")
        if not told:
            log.info("Waiting for the router that holds %s to end", path)
            told = True
            if end and _is_router(holder):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(holder), signal.SIGTERM)
        time.sleep(_ENDED_POLL_S)


def _holder(path: str) -> str | None:
    """The process that holds a lock, by the pid in its file; None if it is free."""
    with contextlib.suppress(FileNotFoundError), open(path, encoding="ascii", errors="replace") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return file.read(20).strip()
    return None


def _is_router(pid: str) -> bool:
    """Whether this pid is a router.

    Pids of routers in containers are not those of this host and may belong to any process.
    """
    try:
        return pid.isdecimal() and b"weave" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


@contextlib.contextmanager
def old_router_ended(path: str, log: logging.Logger, patience: float = _WAIT_LIMIT_S) -> Iterator[None]:
    """Lock 2.8's state file, if it exists, so that no router of 2.8 starts; wait for one that runs.

    A router of 2.8 holds this lock as long as it runs. Raises HostError after `patience` seconds.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        yield
        return
    except OSError as error:
        raise HostError(f"unable to open {path}: {error.strerror}") from error
    try:
        _lock(descriptor, path, log, patience)
        yield
    finally:
        os.close(descriptor)


def await_port(host: str, port: int) -> None:
    """Wait briefly for the mesh's UDP port: a router that ends may release its state before its sockets.

    Errors are left to the code that binds the port.
    """
    deadline = time.monotonic() + _PORT_LIMIT_S
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    while time.monotonic() < deadline:
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as trial:
                trial.bind((host, port))
            return
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                return
        time.sleep(_ENDED_POLL_S)


def _lock(descriptor: int, path: str, log: logging.Logger, patience: float) -> None:
    deadline, said = time.monotonic() + patience, False
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            return
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise HostError(f"a Weave Net router still holds {path}: stop that one first") from None
        if not said:
            log.info("Waiting for the Weave Net router that holds %s to end", path)
            said = True
        time.sleep(_LOCK_POLL_S)
