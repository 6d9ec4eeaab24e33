"""The life cycle of `weave-npc`: waits for its predecessor, gives up root, and runs the components.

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
from collections.abc import Callable
from pathlib import Path

import uvloop

from linux.files import open_private
from linux.nft.wire import NftError
from linux.privileges import CAP_NET_ADMIN, become_user
from weave_py import __version__
from weave_py.policy.api_proxy import ApiProxy
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.components import NodeResources, assemble
from weave_py.policy.extension import CREATE_EXTENSION, PREPARE_EXTENSION
from weave_py.policy.kernel.cleanup import remove_policy_tables
from weave_py.policy.node import choose_hook
from weave_py.policy.server import bind_control_socket
from weave_py.policy.settings import NpcSettings
from weave_py.policy.state_files import share_state_file
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.pod_subnet import read_mesh_range, read_pod_subnets
from weave_py.shared.kube_api.retry import retry_request
from weave_py.shared.runtime.supervisor import Supervisor
from weave_py.shared.runtime.waiting import run_until_first_ends

# During a rolling update the new process polls the old one's lock and port, and gives up waiting after the timeout.
_PREDECESSOR_POLL_S = 0.1
_PREDECESSOR_TIMEOUT_S = 120.0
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
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(_run_daemon(settings, hook, config, proxy, log))
    except (NftError, OSError, ValueError, KubeError) as error:
        log.critical("%s", str(error) or repr(error))
    return 1


async def _run_daemon(
    settings: NpcSettings, hook: Hook, config: ApiConfig, proxy: ApiProxy | None, log: logging.Logger
) -> int:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    if not settings.enforce:
        return await _run_disabled(settings, stop, log)
    await run_until_first_ends(_wait_for_predecessor(settings, log), stop.wait())
    if stop.is_set():
        # The predecessor may still run, and must keep its control socket.
        return 0
    resources = _prepare_resources(settings)
    _change_user(settings.user)
    async with KubeClient(config, agent=_AGENT) as client:
        await run_until_first_ends(_read_closed_networks(settings, client, log), stop.wait())
        if stop.is_set():
            return 0
        # Only a new process is sure to bring model and rules into agreement.
        supervisor = Supervisor(stop.set, log, fails_fast=True)
        if proxy:
            supervisor.start_tasks({"api-proxy": proxy.supervise})
        async with assemble(settings, hook, resources, client, supervisor, log).running():
            await stop.wait()
    if supervisor.fatal_failures:
        log.critical("a task failed; the rules stay as they are")
        return 1
    log.info("stopped; the rules stay")
    return 0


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


def _prepare_resources(settings: NpcSettings) -> NodeResources:
    """Do what needs root, once the previous process has ended. Raises OSError."""
    path = Path(settings.socket_path)
    state = [path.with_suffix(".admitted.json"), Path(settings.flow_history or path.with_suffix(".flows.jsonl.gz"))]
    state.append(path.with_suffix(".aliases.json"))
    if settings.user:
        state = [share_state_file(file, path.parent) for file in state]
    extensions = CREATE_EXTENSION.load()
    extensions += filter(None, (prepare(settings) for prepare in PREPARE_EXTENSION.load()))
    admitted, flow_history, dns_aliases = state
    return NodeResources(bind_control_socket(path), admitted, flow_history, dns_aliases, extensions)


def _change_user(uid: int) -> None:
    """Apply `--user`, before the first thread starts. Raises OSError."""
    try:
        if uid:
            become_user(uid, CAP_NET_ADMIN)
    except OSError as error:
        remedy = "grant CAP_SETUID and CAP_NET_ADMIN, or give --user=0"
        raise OSError(f"unable to become user {uid}: {error.strerror}; {remedy}") from error


async def _wait_for_predecessor(settings: NpcSettings, log: logging.Logger) -> None:
    """Wait for a previous weave-npc, ours or Weave Net's, to exit: a rolling update may start the new pod first."""
    deadline = time.monotonic() + _PREDECESSOR_TIMEOUT_S
    path = _locate_lock(settings)
    path.parent.mkdir(parents=True, exist_ok=True)
    # The file is never closed: the lock must last until the state files are saved, which follows the closing of the
    # port.
    lock = open_private(path, os.O_WRONLY | os.O_CREAT)
    signs: tuple[tuple[Callable[[], bool], str, str], ...] = (
        # Weave Net takes no lock.
        (lambda: _is_port_in_use(settings.metrics_address), settings.metrics_address, "--metrics-addr"),
        (lambda: not _try_lock(lock), settings.socket_path, "--socket"),
    )
    for is_taken, address, flag in signs:
        if is_taken():
            log.info("Waiting for the program that listens on %s to end", address)
        while is_taken():
            if time.monotonic() >= deadline:
                raise OSError(f"another program listens on {address}: end it, or change {flag}")
            await asyncio.sleep(_PREDECESSOR_POLL_S)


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
        await asyncio.sleep(_PREDECESSOR_POLL_S)
    _remove_rules(log)


def _remove_rules(log: logging.Logger) -> None:
    if remove_policy_tables():
        log.info("EXPECT_NPC=0: the rules are removed")
