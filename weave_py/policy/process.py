"""The life cycle of `weave-npc`: gives up root, waits for its predecessor, and runs the components.

While a predecessor runs, it goes on enforcing, and this process lists the cluster and compiles the rules. So only the
state files and one commit lie between the two.

The rules of a previous process stay in force until the cluster has been listed. The resulting rules then replace them,
unless they are equal, and every later change is applied incrementally. The rules stay when the process exits. If a task
fails, the process logs the traceback and exits with status 1, so that the kubelet restarts it.
"""

import asyncio
import errno
import fcntl
import logging
import os
import signal
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import uvloop

from linux.files import open_private
from linux.nft.wire import NftError
from linux.privileges import CAP_NET_ADMIN, become_user
from weave_py import __version__
from weave_py.policy.api_proxy import ApiProxy
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.components import Standby, assemble
from weave_py.policy.extension import CREATE_EXTENSION, PREPARE_EXTENSION, ExtensionFactory
from weave_py.policy.kernel.cleanup import remove_policy_tables
from weave_py.policy.node import choose_hook
from weave_py.policy.node_files import FileTakeover
from weave_py.policy.settings import NpcSettings
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.pod_subnet import read_mesh_range, read_pod_subnets
from weave_py.shared.kube_api.retry import retry_request
from weave_py.shared.runtime.supervisor import Supervisor
from weave_py.shared.runtime.waiting import run_until_first_ends

# During a rolling update the new process polls the old one's lock and port, and gives up waiting after the timeout.
_PREDECESSOR_POLL_S = 0.03
_PREDECESSOR_TIMEOUT_S = 120.0
# With EXPECT_NPC=0, the port may be another program's for good.
_DISABLED_POLL_S = 0.1
# This limits all attempts to read the cluster's podSubnet at the start. The previous rules stay in force meanwhile.
_POD_SUBNET_TIMEOUT_S = 120.0
_MAX_PORT = 65535
_AGENT = f"weave-npc/{__version__}"


def run_process(settings: NpcSettings, config: ApiConfig, log: logging.Logger) -> int:
    """Run until stopped, and return the exit status."""
    try:
        hook, proxy = choose_hook(settings.hook), None
        if settings.user and settings.enforce:
            proxy = ApiProxy(config, settings.node_name, _AGENT, Path(settings.socket_path).parent, log)
            config = proxy.config
        takeover = FileTakeover(settings) if settings.enforce else None
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(_run_daemon(settings, hook, config, proxy, takeover, log))
    except (NftError, OSError, ValueError, KubeError) as error:
        log.critical("%s", str(error) or repr(error))
    return 1


async def _run_daemon(
    settings: NpcSettings,
    hook: Hook,
    config: ApiConfig,
    proxy: ApiProxy | None,
    takeover: FileTakeover | None,
    log: logging.Logger,
) -> int:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    if takeover is None:
        return await _run_disabled(settings, stop, log)
    predecessor, extensions = _Predecessor(settings, log), _prepare_extensions(settings)
    _change_user(settings.user)
    _mark_started(settings, is_started=False)
    async with KubeClient(config, agent=_AGENT) as client:
        await run_until_first_ends(_read_closed_networks(settings, client, log), stop.wait())
        if stop.is_set():
            return 0
        # Only a new process is sure to bring model and rules into agreement.
        supervisor = Supervisor(stop.set, log, fails_fast=True)
        try:
            if proxy:
                supervisor.start_tasks({"api-proxy": proxy.supervise})
            standby = Standby(settings, hook, client, supervisor, log)
            # On another plugin's network, the model depends on an extension, which starts only after the wait.
            if predecessor.is_running() and not settings.standalone:
                supervisor.start_tasks(standby.take_tasks(lambda: _mark_started(settings, is_started=True)))
            await run_until_first_ends(predecessor.wait(standby.listener.start), stop.wait())
            # After a signal the predecessor may still run, and must keep its control socket.
            if not stop.is_set():
                files = await asyncio.to_thread(takeover.take_files)
                async with assemble(settings, standby, files, extensions, client, log).running():
                    _mark_started(settings, is_started=True)
                    await stop.wait()
        finally:
            await supervisor.cancel_tasks()
    if supervisor.fatal_failures:
        log.critical("a task failed; the rules stay as they are")
        return 1
    log.info("stopped; the rules stay")
    return 0


def _mark_started(settings: NpcSettings, *, is_started: bool) -> None:
    """Create or remove the file of the startup probe. Raises OSError."""
    if settings.started_file and is_started:
        Path(settings.started_file).touch()
    elif settings.started_file:
        Path(settings.started_file).unlink(missing_ok=True)


async def _read_closed_networks(settings: NpcSettings, client: KubeClient, log: logging.Logger) -> None:
    """Add the networks that only the cluster knows to the settings. Raises KubeError."""
    if settings.closes_pod_subnet:
        subnets = await retry_request(
            lambda: read_pod_subnets(client), "read the podSubnet", _POD_SUBNET_TIMEOUT_S, log
        )
        settings.closed_networks = tuple(dict.fromkeys((*settings.closed_networks, *subnets)))
    if settings.closes_mesh_range:
        pods = await retry_request(lambda: read_mesh_range(client), "read the pod range", _POD_SUBNET_TIMEOUT_S, log)
        settings.closed_networks = tuple(dict.fromkeys((pods, *settings.closed_networks)))


def _prepare_extensions(settings: NpcSettings) -> list[ExtensionFactory]:
    """Let the features do what needs root. Raises OSError."""
    prepared = (prepare(settings) for prepare in PREPARE_EXTENSION.load())
    return [*CREATE_EXTENSION.load(), *filter(None, prepared)]


def _change_user(uid: int) -> None:
    """Apply `--user`, before the first thread starts. Raises OSError."""
    try:
        if uid:
            become_user(uid, CAP_NET_ADMIN)
    except OSError as error:
        remedy = "grant CAP_SETUID and CAP_NET_ADMIN, or give --user=0"
        raise OSError(f"unable to become user {uid}: {error.strerror}; {remedy}") from error


class _Predecessor:
    """A previous weave-npc, ours or Weave Net's: a rolling update starts the new pod first. Raises OSError."""

    def __init__(self, settings: NpcSettings, log: logging.Logger) -> None:
        self._log = log
        path = _locate_lock(settings)
        path.parent.mkdir(parents=True, exist_ok=True)
        # The file is never closed: the lock must last until the state files are saved, which follows the closing of
        # the port.
        lock = open_private(path, os.O_WRONLY | os.O_CREAT)
        self._signs: tuple[tuple[Callable[[], bool], str, str], ...] = (
            # Weave Net takes no lock.
            (lambda: _is_port_in_use(settings.metrics_address), settings.metrics_address, "--metrics-addr"),
            (lambda: not _try_lock(lock), settings.socket_path, "--socket"),
        )

    def is_running(self) -> bool:
        return any(is_taken() for is_taken, _, _ in self._signs)

    async def wait(self, take_port: Callable[[], Awaitable[None]]) -> None:
        """Return once it has ended, and this process has the lock. Raises OSError.

        The port is taken as soon as a predecessor has closed it, since the kubelet goes on probing both pods there.
        """
        deadline, (port, lock) = time.monotonic() + _PREDECESSOR_TIMEOUT_S, self._signs
        if await self._await_free(*port, deadline):
            await take_port()
        await self._await_free(*lock, deadline)

    async def _await_free(self, is_taken: Callable[[], bool], address: str, flag: str, deadline: float) -> bool:
        """Return whether there was a wait. Raises OSError."""
        if was_taken := is_taken():
            self._log.info("Waiting for the program that listens on %s to end", address)
        while is_taken():
            if time.monotonic() >= deadline:
                raise OSError(f"another program listens on {address}: end it, or change {flag}")
            await asyncio.sleep(_PREDECESSOR_POLL_S)
        return was_taken


def _locate_lock(settings: NpcSettings) -> Path:
    return Path(settings.socket_path).with_suffix(".lock")


def _try_lock(descriptor: int) -> bool:
    """Lock a file unless another process has. Child processes do not inherit this kind of lock."""
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_port_in_use(address: str) -> bool:
    """Whether a program listens on `host:port`."""
    host, _, port = address.rpartition(":")
    if not port.isdecimal() or int(port) > _MAX_PORT:
        return False
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        socket.create_server((host.strip("[]"), int(port)), family=family).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


async def _run_disabled(settings: NpcSettings, stop: asyncio.Event, log: logging.Logger) -> int:
    """EXPECT_NPC=0: write no rules, but keep the container running."""
    try:
        lock = os.open(_locate_lock(settings), os.O_WRONLY)
    except OSError:
        # No predecessor has left a lock file that we can open. The rules must go nevertheless.
        lock = None
    _change_user(settings.user)
    # The port may belong to an unrelated program, so the first removal does not wait. A predecessor undoes it.
    _remove_rules(log)
    _mark_started(settings, is_started=True)
    await run_until_first_ends(_remove_restored_rules(settings, lock, log), stop.wait())
    await stop.wait()
    return 0


async def _remove_restored_rules(settings: NpcSettings, lock: int | None, log: logging.Logger) -> None:
    """Remove the rules again when the predecessor has ended, whether its lock or only its port shows it."""
    if lock is not None:
        while not _try_lock(lock):
            await asyncio.sleep(_PREDECESSOR_POLL_S)
        _remove_rules(log)
        os.close(lock)
    while _is_port_in_use(settings.metrics_address):
        await asyncio.sleep(_DISABLED_POLL_S)
    _remove_rules(log)


def _remove_rules(log: logging.Logger) -> None:
    if remove_policy_tables():
        log.info("EXPECT_NPC=0: the rules are removed")
