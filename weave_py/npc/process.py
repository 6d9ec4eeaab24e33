"""The life cycle of `weave-npc`: waits for its predecessor, gives up root, and runs the components.

The rules of a previous process stay in force until the cluster has been listed. The resulting rules then replace them,
unless they are equal, and every later change is applied incrementally. The rules stay when the process exits. If a task
fails, the process logs the traceback and exits with status 1, so that the kubelet restarts it.
"""

import asyncio
import contextlib
import errno
import logging
import signal
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import uvloop

from linux.nft.wire import NftError
from linux.privileges import CAP_NET_ADMIN, become_user
from weave_py import __version__
from weave_py.kube.client import KubeClient
from weave_py.kube.config import ApiConfig
from weave_py.kube.errors import KubeError
from weave_py.kube.pod_subnet import read_mesh_range, read_pod_subnets
from weave_py.kube.retry import retry_request
from weave_py.npc.api_proxy import ApiProxy
from weave_py.npc.compiler.plan import Hook
from weave_py.npc.components import NodeFiles, assemble
from weave_py.npc.kernel.table import PolicyTable
from weave_py.npc.names.queue_table import QueueTable
from weave_py.npc.node import choose_hook
from weave_py.npc.server import bind_control_socket
from weave_py.npc.settings import NpcSettings
from weave_py.npc.state_files import share_state_file
from weave_py.runtime.component import Component, Tasks
from weave_py.runtime.supervisor import Supervisor

# During a rolling update the new process polls the old one's port, and gives up waiting after the timeout.
_PREDECESSOR_POLL_S = 0.1
_PREDECESSOR_TIMEOUT_S = 120.0
# For all attempts to read the cluster's podSubnet at the start. The previous rules stay in force meanwhile.
_POD_SUBNET_TIMEOUT_S = 120.0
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
    except ExceptionGroup:
        log.critical("a task failed; the rules stay as they are", exc_info=True)
    return 1


async def _run_daemon(
    settings: NpcSettings, hook: Hook, config: ApiConfig, proxy: ApiProxy | None, log: logging.Logger
) -> int:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    if not settings.enforce:
        _change_user(settings.user)
        return await _run_disabled(log, stop)
    await _wait_for_predecessor(settings, stop, log)
    if stop.is_set():
        # The predecessor may still run, and must keep its control socket.
        return 0
    files = _prepare_files(settings)
    _change_user(settings.user)
    async with KubeClient(config, agent=_AGENT) as client:
        if settings.closes_pod_subnet:
            subnets = await retry_request(
                lambda: read_pod_subnets(client), "read the podSubnet", _POD_SUBNET_TIMEOUT_S, log
            )
            settings.closed_networks = tuple(dict.fromkeys((*settings.closed_networks, *subnets)))
        if settings.closes_mesh_range:
            pods = await retry_request(
                lambda: read_mesh_range(client), "read the pod range", _POD_SUBNET_TIMEOUT_S, log
            )
            settings.closed_networks = tuple(dict.fromkeys((pods, *settings.closed_networks)))
        supervisor = _FailFastSupervisor(stop, log)
        if proxy:
            supervisor.start_tasks({"api-proxy": proxy.supervise})
        async with assemble(settings, hook, files, client, supervisor, log).running():
            await supervisor.run_until_stopped()
    log.info("stopped; the rules stay")
    return 0


def _prepare_files(settings: NpcSettings) -> NodeFiles:
    """Do what needs root, once the previous process has ended. Raises OSError."""
    path = Path(settings.socket_path)
    state = [path.with_suffix(".admitted.json"), Path(settings.flow_history or path.with_suffix(".flows.jsonl.gz"))]
    state.append(path.with_suffix(".aliases.json"))
    if settings.user:
        state = [share_state_file(file, path.parent) for file in state]
    return NodeFiles(bind_control_socket(path), *state)


def _change_user(uid: int) -> None:
    """Apply `--user`, before the first thread starts. Raises OSError."""
    try:
        if uid:
            become_user(uid, CAP_NET_ADMIN)
    except OSError as error:
        remedy = "grant CAP_SETUID and CAP_NET_ADMIN, or give --user=0"
        raise OSError(f"unable to become user {uid}: {error.strerror}; {remedy}") from error


async def _wait_for_predecessor(settings: NpcSettings, stop: asyncio.Event, log: logging.Logger) -> None:
    """Wait for a previous weave-npc, ours or Weave Net's, to exit: a rolling update may start the new pod first."""
    deadline = time.monotonic() + _PREDECESSOR_TIMEOUT_S
    if _is_port_in_use(settings.metrics_address):
        log.info("Waiting for the program that listens on %s to end", settings.metrics_address)
    while not stop.is_set() and _is_port_in_use(settings.metrics_address):
        if time.monotonic() >= deadline:
            raise OSError(f"another program listens on {settings.metrics_address}: end it, or change --metrics-addr")
        await asyncio.sleep(_PREDECESSOR_POLL_S)


def _is_port_in_use(address: str) -> bool:
    """Whether a program listens on `host:port`."""
    host, _, port = address.rpartition(":")
    if not port.isdecimal():
        return False
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        socket.create_server((host.strip("[]"), int(port)), family=family).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


async def _run_disabled(log: logging.Logger, stop: asyncio.Event) -> int:
    """EXPECT_NPC=0: write no rules, but keep the container running."""
    table = PolicyTable()
    if table.remove():
        log.info("EXPECT_NPC=0: the rules are removed")
    table.close()
    with contextlib.closing(QueueTable()) as queue_table:
        queue_table.remove()
    await stop.wait()
    return 0


class _FailFastSupervisor(Supervisor):
    """Restarts no task and hides no error: only a new process is sure to bring model and rules into agreement."""

    def __init__(self, stop: asyncio.Event, log: logging.Logger) -> None:
        super().__init__(stop.set, log)
        self._stop = stop
        self._queued: list[Callable[[], Any]] = []

    def start_tasks(self, tasks: Tasks) -> None:
        """Queue the tasks for `run_until_stopped`."""
        self._queued += tasks.values()

    async def run_until_stopped(self) -> None:
        """If a task fails, the others are cancelled and an ExceptionGroup is raised."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(run()) for run in self._queued]
            await self._stop.wait()
            for task in tasks:
                task.cancel()

    @contextlib.contextmanager
    def isolate_failure(self, step: str, component: Component) -> Iterator[None]:
        yield
