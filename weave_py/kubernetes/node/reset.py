"""`weave-kube reset`: removes everything that the DaemonSet left on a node. It runs in a privileged pod.

The CNI configuration goes first, so that the runtime stops calling the plugin, and the Node object last, since
only that needs the API server. Each step can be repeated. Kernel modules stay, and so do all sysctls but those of the
flow cache: others may rely on them.
"""

import asyncio
import contextlib
import errno
import logging
import os
import shutil
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from linux.errors import HostError
from weave_py.kubernetes.node.environment import KubeEnvironment, parse_environment
from weave_py.kubernetes.node.init import plugin_directory
from weave_py.kubernetes.node.peers import NETWORK_UNAVAILABLE, condition_of
from weave_py.kubernetes.node.subcommand import find_object, parse_subcommand, run_with_retries
from weave_py.router.cni.directories import DEFAULT, CniDirectories, find_cni_directories
from weave_py.router.cni.install import InstallError
from weave_py.router.cni.uninstall import uninstall_all
from weave_py.router.daemon.reset import remove_state_files, reset_host
from weave_py.router.daemon.takeover import await_previous_router, lock_weave_net_state
from weave_py.router.links.datapaths.encryption import remove_encryption
from weave_py.shared.arguments.parser import Option, UsageError
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.resource import (
    BRIDGE_ADDRESSES,
    FULL_LABEL,
    NODES,
    OTHER_ADDRESSES,
    POD_ADDRESSES,
    PROVISIONAL_ADDRESS,
    REFUSED_ALIASES,
)
from weave_py.shared.log import configure_logging

_STATE_DIRECTORY, _POLICY_DIRECTORY, _RUN_DIRECTORY = "var/lib/weave", "var/lib/weave/npc", "run/weave"
# The pod of a deleted DaemonSet has half a minute to end.
_TIMEOUT = Option("--timeout", "how long to wait for a router to end", "seconds", "60")
_POLL_INTERVAL_S = 0.5


def run_reset(arguments: Sequence[str]) -> int:
    """Run the sub-command. Raises UsageError, KubeEnvironmentError, HostError, KubeError."""
    operands, values = parse_subcommand("reset", "", "remove weave from this node", [_TIMEOUT], arguments)
    if operands:
        raise UsageError(f"unexpected argument {operands[0]!r}")
    if not values[_TIMEOUT].isdecimal():
        raise UsageError(f"{_TIMEOUT.name}: expected a number of seconds, got {values[_TIMEOUT]!r}")
    log, environment = configure_logging("info"), parse_environment(os.environ)
    try:
        for line in _clean_node(environment, os.environ, float(values[_TIMEOUT]), log):
            log.info("%s", line)
    except InstallError as error:
        raise HostError(str(error)) from error
    except OSError as error:
        raise HostError(f"unable to remove {error.filename}: {error.strerror}; mount it writable") from error
    asyncio.run(run_with_retries(partial(clean_node_object, node=environment.node, log=log), log))
    log.info("The node %s is clean", environment.node)
    return 0


def _clean_node(
    environment: KubeEnvironment, variables: Mapping[str, str], timeout: float, log: logging.Logger
) -> Iterator[str]:
    root = Path(variables.get("NODE_ROOT", ""))
    if not root.is_absolute() or not (root / "etc").is_dir():
        raise HostError(f"NODE_ROOT is {variables.get('NODE_ROOT', '')!r}: set it to a mount of the node's directory /")
    state, run = root / _STATE_DIRECTORY, root / _RUN_DIRECTORY
    # The DaemonSet's volume may be another directory of the node, which only its mount leads to.
    prefixes = [environment.db_prefix, f"{state}/{Path(environment.db_prefix).name}"]
    _await_routers(prefixes, run, timeout, log)
    yield from uninstall_all(root, _list_cni_directories(root, Path(environment.host_root or "/"), variables))
    removed = reset_host(environment.bridge) + remove_encryption()
    removed += [path for prefix in prefixes for path in remove_state_files(prefix)]
    for directory in (root / _POLICY_DIRECTORY, run):
        if directory.exists():
            shutil.rmtree(directory)
            removed.append(str(directory))
    yield from (f"removed {name}" for name in removed)
    if state.is_dir() and (others := sorted(os.listdir(state))):
        yield f"left {state}, which has files that are not this router's: {' '.join(others)}"
    elif state.is_dir() and not state.is_symlink() and not state.is_mount():
        state.rmdir()
        yield f"removed {state}"


def _list_cni_directories(root: Path, host_root: Path, variables: Mapping[str, str]) -> list[CniDirectories]:
    """List the directories that `weave-kube init` may have installed into."""
    locations = find_cni_directories(root)
    configurations = Path(variables.get("WEAVE_CNI_CONF_DIR") or host_root / DEFAULT.configurations)
    # This pod may lack the DaemonSet's mounts.
    with contextlib.suppress(HostError):
        locations.append(CniDirectories(plugin_directory(variables), configurations))
    return locations


def _await_routers(prefixes: Sequence[str], run: Path, timeout: float, log: logging.Logger) -> None:
    """Wait until no router and no weave-npc runs, which would restore what is removed. Raises HostError."""
    deadline = time.monotonic() + timeout
    try:
        for prefix in prefixes:
            await_previous_router(prefix, log, terminate=False, timeout=deadline - time.monotonic())
            with lock_weave_net_state(f"{prefix}data.db", log, deadline - time.monotonic()):
                pass
        while path := next(filter(_is_listening, run.glob("*.sock")), None):
            if time.monotonic() > deadline:
                raise HostError(f"{path} is in use")
            time.sleep(_POLL_INTERVAL_S)
    except HostError as error:
        raise HostError(
            "weave still runs on this node, so nothing was removed: delete the DaemonSet weave-net first, "
            "or run 'weave stop' on the node"
        ) from error


def _is_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as client:
        client.setblocking(False)
        # EAGAIN means that the listener's backlog is full.
        return client.connect_ex(str(path)) in (0, errno.EAGAIN)


async def clean_node_object(client: KubeClient, node: str, log: logging.Logger) -> None:
    """Remove our metadata, and NetworkUnavailable unless another network set it. Raises KubeError, HostError."""
    document = await find_object(client, NODES, node)
    if document is None:
        raise HostError(f"the cluster has no node {node!r}, so its condition stays: set HOSTNAME from spec.nodeName")
    if str((condition_of(document, NETWORK_UNAVAILABLE) or {}).get("reason")).startswith("Weave"):
        patch = {
            "metadata": {"resourceVersion": document["metadata"]["resourceVersion"]},
            "status": {"conditions": [{"type": NETWORK_UNAVAILABLE, "$patch": "delete"}]},
        }
        await client.patch(NODES, node, patch, subresource="status")
        log.info("removed the condition %s", NETWORK_UNAVAILABLE)
    annotations = document["metadata"].get("annotations") or {}
    names = BRIDGE_ADDRESSES, OTHER_ADDRESSES, POD_ADDRESSES, PROVISIONAL_ADDRESS, REFUSED_ALIASES
    if ours := [name for name in names if name in annotations]:
        await client.patch(NODES, node, {"metadata": {"annotations": dict.fromkeys(ours)}}, subresource="status")
        log.info("removed the annotations %s", ", ".join(ours))
    if FULL_LABEL in (document["metadata"].get("labels") or ()):
        await client.patch(NODES, node, {"metadata": {"labels": {FULL_LABEL: None}}}, subresource="status")
