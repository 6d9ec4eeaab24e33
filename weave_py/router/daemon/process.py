"""Runs the router's process: locks the state file and the host, prepares features and the bridge, runs the daemon.

What a killed router left behind does not prevent a start.
"""

import asyncio
import contextlib
import faulthandler
import gc
import logging
import os
import signal
import sys
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, NoReturn

import uvloop

from fastdp.datapath import load_links_class
from fastdp.kernel import LoadedPrograms
from linux import netns
from linux.errors import HostError
from mesh.base.names import peer_label
from mesh.fwmark import set_mark
from mesh.session.crypto import load_nacl
from mesh.tcp import split_peer
from sleeve.select_path import preload_packet_path
from weave_py import __version__
from weave_py.router.bridge.firewall.rules import Firewall
from weave_py.router.bridge.tap import lock_host
from weave_py.router.daemon.assemble import assemble
from weave_py.router.daemon.core import CREATE_COMPONENTS, PREPARE_COMPONENTS, ComponentFactory, Prepared, plan_rules
from weave_py.router.daemon.identity import choose_peer_name, detect_move, read_machine
from weave_py.router.daemon.parts import Parts
from weave_py.router.daemon.range_change import (
    discard_leases_without_ring,
    discard_previous_range,
    restore_range_addresses,
)
from weave_py.router.daemon.startup import (
    choose_peers,
    discard_reused_addresses,
    import_host_addresses,
    open_store,
    record_start,
)
from weave_py.router.daemon.takeover import await_port
from weave_py.router.links.datapaths import encryption
from weave_py.router.links.datapaths import setup as datapath_setup
from weave_py.router.links.mesh_mtu import choose_default_mtu
from weave_py.shared.config.settings import Settings, SettingsError
from weave_py.shared.log import format_options_line
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.supervisor import supervise_process
from weave_py.shared.store.last_start import StartRecord, keep_record
from weave_py.shared.store.passwords import PasswordFile
from weave_py.shared.store.store import Store, StoreError

if TYPE_CHECKING:
    from weave_py.router.daemon.move import UnconfirmedMove

# Python's default is 700. Few of a router's objects are in cycles, and a large mesh makes many.
_OBJECTS_PER_COLLECTION = 5000


def run_router(
    settings: Settings,
    log: logging.Logger,
    create_cluster: ComponentFactory | None = None,
    store: Store | None = None,
    preloaded: LoadedPrograms | None = None,
    passwords: PasswordFile | None = None,
    tap: int | None = None,
    previous: StartRecord | None = None,
    is_unverified: bool = False,
    stand_by: Callable[[], NoReturn] | None = None,
) -> int:
    """Run a router, and exit the process when it stops. If it cannot start, log the reason and return the exit code.

    `store` and `passwords` are its state, if the caller has opened them. `preloaded` is the result of `preload`, and
    `tap` the result of `lock_host`. `previous` is the start before this one, and `is_unverified` goes into this one's
    record. `stand_by` is called instead of exiting if the router has handed over.
    """
    gc.set_threshold(_OBJECTS_PER_COLLECTION)
    log.info("%s", format_options_line(dict(settings.given)))
    log.info("weave  %s", __version__)
    set_mark(settings.router_mark)
    try:
        for problem in map(split_peer, settings.peers):
            if isinstance(problem, str):
                raise StartError(problem)
        store = store or open_store(settings, log)
        keep_record(store.path.removesuffix("data.sqlite"), previous)
        tap = lock_host() if tap is None else tap
        features = _prepare_features(settings, create_cluster)
        default_mtu = choose_default_mtu(settings, store, log)
        discard_reused_addresses(settings, store, log)
        discard_previous_range(settings, store, log)
        restore_range_addresses(settings, store, log)
        host_records = import_host_addresses(settings, store, log)
        discard_leases_without_ring(settings, store)
        name = choose_peer_name(settings, store, log)
        # Nobody would confirm the move of a Kubernetes node, whose identity is its Node.
        if move := None if create_cluster else _find_move(settings, store, log):
            features.append(move.create_components)
        host = datapath_setup.prepare_host_datapath(settings, name, tap, log, preloaded, default_mtu)
        log.info("Bridge type is bridge")
        if settings.encrypts:
            log.info("Communication between peers via untrusted networks is encrypted.")
        else:
            log.info("Communication between peers is unencrypted.")
        log.info("Our name is %s", peer_label(name, settings.nickname))
        if settings.missing:
            log.warning("not available in this version, going on without: %s", ", ".join(settings.missing))
        for remark in settings.remarks:
            log.warning("%s", remark)
        peers = choose_peers(settings, store, log, previous)
        await_port(settings.host, settings.port)
        if create_cluster is None:
            record_start(settings, store, log, previous, is_unverified=is_unverified)
        passwords = passwords or PasswordFile(store.path, settings.passwords)
        prepared = Prepared(name, store, passwords, peers, host, create_cluster is not None, features, host_records)
        uvloop.run(_run_daemon(settings, prepared, move, stand_by, log))
    except (HostError, SettingsError, StoreError, StartError) as error:
        log.critical("%s", error)
    except Exception:
        log.critical("unexpected error", exc_info=True)
    return 1


def _find_move(settings: Settings, store: Store, log: logging.Logger) -> UnconfirmedMove | None:
    if not detect_move(store, read_machine(settings.host_root)):
        return None
    from weave_py.router.daemon.move import UnconfirmedMove

    return UnconfirmedMove(settings, store, log)


async def _run_daemon(
    settings: Settings,
    prepared: Prepared,
    move: UnconfirmedMove | None,
    stand_by: Callable[[], NoReturn] | None,
    log: logging.Logger,
) -> NoReturn:
    supervisor, stopping = supervise_process(log)
    asyncio.get_running_loop().add_signal_handler(signal.SIGQUIT, _dump_tasks)
    # This handler also works while the event loop hangs, and then calls the one above.
    faulthandler.register(signal.SIGQUIT, all_threads=True, chain=True)
    has_successor = asyncio.Event()

    def on_handed_over() -> None:
        # A process that was told to end does not stand by.
        if not stopping.is_set():
            has_successor.set()
            stopping.set()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, has_successor.clear)

    async with assemble(settings, prepared, supervisor, on_handed_over, log).running():
        await stopping.wait()
        if not supervisor.fatal_failures:
            log.info("=== received SIGINT/SIGTERM ===\n*** exiting")
    if move is not None and move.is_copy:
        move.restart_as_new_peer()
    try:
        prepared.store.file.merge_log()
    except StoreError as error:
        log.warning("%s; a copy of the state needs its -wal file, too", error)
    # Everything is closed. A normal exit would wait for name look-ups in threads, as long as the resolver is silent.
    logging.shutdown()
    sys.stderr.flush()
    if stand_by is not None and has_successor.is_set():
        stand_by()
    os._exit(1 if supervisor.fatal_failures or (move and move.is_copy) else 0)


def _dump_tasks() -> None:
    """Print what every task waits for to stderr, after the threads' stacks."""
    for task in asyncio.all_tasks():
        task.print_stack(file=sys.stderr)


def import_modules(settings: Settings) -> None:
    """Import the modules that a router with these settings needs."""
    preload_packet_path()
    load_links_class(datapath_setup.read_underlay_options(settings))
    if settings.passwords:
        load_nacl()
    Parts(settings)
    CREATE_COMPONENTS.load(settings)


def preload(settings: Settings) -> LoadedPrograms | None:
    """Load the modules and eBPF programs that these settings need, while the previous router still forwards."""
    import_modules(settings)
    # The previous router may be Weave Net, whose state is converted.
    import_module("weave_py.shared.store.weave_net")
    # Whatever fails here fails again at the start, and is reported there.
    with contextlib.suppress(HostError, OSError):
        netns.run_in_new_namespace(lambda: _load_kernel_modules(settings))
    return datapath_setup.preload_programs(settings)


def _load_kernel_modules(settings: Settings) -> None:
    """Make the kernel load its modules for packet rules and IPsec by using them, in an empty namespace."""
    encryption.remove_encryption()
    Firewall(plan_rules(settings)._replace(tracking=True)).apply()


def _prepare_features(settings: Settings, create_cluster: ComponentFactory | None) -> list[ComponentFactory]:
    """Return the functions that create the optional features' components, in start order. Raises StartError."""
    return [
        *CREATE_COMPONENTS.load(settings),
        *filter(None, [create_cluster]),
        *(prepare(settings) for prepare in PREPARE_COMPONENTS.load(settings)),
    ]
