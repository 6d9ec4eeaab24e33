"""Starts the router's process: opens Docker's sockets, the state file, the bridge and the TAP, then runs `daemon`."""

import contextlib
import gc
import logging
import os
import sys
from typing import TYPE_CHECKING

import uvloop

from fastdp.kernel import Programs
from linux import netns
from linux.errors import HostError
from mesh.base.names import PeerName, peer_label
from mesh.tcp import split_peer
from weave_py import __version__
from weave_py.config.settings import Settings
from weave_py.daemon import takeover
from weave_py.daemon.components.exposure import plan_of
from weave_py.daemon.daemon import Beside, Daemon, StartError
from weave_py.daemon.datapaths import encryption
from weave_py.daemon.datapaths.setup import HostDatapath, preload, prepare
from weave_py.host.firewall.rules import Rules
from weave_py.log import options_line
from weave_py.store.startup import choose_name, choose_peers, leave_former_range, open_store
from weave_py.store.store import Store, StoreError

if TYPE_CHECKING:
    from weave_py.daemon.components.docker import Listeners

# Python's default is 700. Few of a router's objects are in cycles, and a large mesh makes many.
_OBJECTS_PER_COLLECTION = 5000


def run(
    settings: Settings,
    log: logging.Logger,
    beside: Beside | None = None,
    store: Store | None = None,
    preloaded: Programs | None = None,
) -> int:
    """Run a router until it stops; returns its exit code. Errors are logged, none is raised.

    `beside`: a task to run as long as the router. `store`: its state, if the caller has opened it already.
    `preloaded`: the result of `load`.
    """
    gc.set_threshold(_OBJECTS_PER_COLLECTION)
    log.info("%s", options_line(dict(settings.given)))
    log.info("weave  %s", __version__)
    for peer in settings.peers:
        problem = split_peer(peer)
        if isinstance(problem, str):
            log.critical("%s", problem)
            return 1
    try:
        plugin = _listen_for_docker(settings)
        store = store or open_store(settings, log)
        name = choose_name(settings, store, log)
        leave_former_range(settings, store, log)
        ports = _prepare_host(settings, name, log, preloaded)
        log.info("Our name is %s", peer_label(name, settings.nickname))
        if settings.missing:
            log.warning("not available in this version, going on without: %s", ", ".join(settings.missing))
        for remark in settings.remarks:
            log.warning("%s", remark)
        peers = choose_peers(settings, store, log)
        takeover.await_port(settings.host, settings.port)
    except (HostError, StoreError, StartError) as error:
        log.critical("%s", error)
        return 1
    try:
        uvloop.run(_main(Daemon(settings, log, peers, store, beside, plugin), name, ports))
    except StartError as error:
        log.critical("%s", error)
        return 1
    except Exception:
        log.critical("unexpected error", exc_info=True)
        return 1
    return 0


def load(settings: Settings) -> Programs | None:
    """Load the modules and the kernel's programs that these settings need, before the former router ends."""
    from importlib import import_module

    wanted = ["sleeve.native", "shutil"]
    if settings.names is not None:
        wanted += ["dns.service", "weave_py.daemon.api.names", "weave_py.daemon.components.dns_networks"]
    if settings.socket_path:
        wanted += ["weave_py.daemon.components.pods", "weave_py.daemon.components.policy_controller"]
    if settings.docker is not None:
        wanted.append("weave_py.daemon.components.docker")
    for name in wanted:
        # Without a C compiler there is no `sleeve.native`.
        with contextlib.suppress(ImportError):
            import_module(name)
    # Whatever fails here fails again at the start, and is reported there.
    with contextlib.suppress(HostError, OSError):
        netns.apart(lambda: _rehearse(settings))
    return preload(settings)


def _rehearse(settings: Settings) -> None:
    """Make the kernel load its modules for packet rules and IPsec by using them, in an empty namespace."""
    encryption.remove()
    Rules(plan_of(settings)._replace(tracking=True)).apply()


def _listen_for_docker(settings: Settings) -> "Listeners | None":
    """Open the plugin's sockets first: an engine that starts now waits for them, and else would not start containers.

    Raises StartError.
    """
    if settings.docker is None:
        return None
    from weave_py.daemon.components.docker import listen

    try:
        return listen(settings.docker.sockets)
    except OSError as error:
        raise StartError(f"unable to listen for Docker's engine: {error}") from error


async def _main(daemon: Daemon, name: PeerName, ports: HostDatapath) -> None:
    await daemon.run(name, ports)
    # Everything is closed. Exit at once: a normal exit would wait for a name look-up in a thread, as long as the
    # resolver is silent.
    logging.shutdown()
    sys.stderr.flush()
    os._exit(0)


def _prepare_host(settings: Settings, name: PeerName, log: logging.Logger, preloaded: Programs | None) -> HostDatapath:
    ports = prepare(settings, name, log, preloaded)
    log.info("Bridge type is bridge")
    if settings.passwords:
        log.info("Communication between peers via untrusted networks is encrypted.")
    else:
        log.info("Communication between peers is unencrypted.")
    return ports
