"""`weave reset`: leaves the mesh, and removes what the router created on this host."""

import contextlib
import os
import sys
import time
from functools import partial
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from pathlib import Path
from typing import TYPE_CHECKING

from linux.netlink.links import link_exists
from weave_py.cli import lifecycle
from weave_py.router.bridge.expose import remove_address
from weave_py.router.bridge.find import find_bridge
from weave_py.router.cni.spool import LINK_SUFFIX
from weave_py.router.containers.commands import run_as_root
from weave_py.router.daemon.earlier_start import is_locked
from weave_py.router.daemon.reset import remove_state_files, reset_host
from weave_py.router.links.datapaths import encryption
from weave_py.shared.console.client import (
    CliError,
    NoRouterError,
    NotServedError,
    call_router,
    fetch_report,
    get_run_directory,
    is_router_running,
)
from weave_py.shared.runtime.hooks import FINISH_RESET, PREPARE_RESET
from weave_py.shared.store.file import derive_lock_path

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import Report

# `weave reset` lets the peers receive our address ranges before it stops the router.
_RANGE_HANDOVER_DELAY_S = 0.5
_STATE_DIRECTORY = Path("/var/lib/weave")
_WEAVE_NET_STATE_FILES = ("/var/lib/weave/weave-netdata.db", "/var/lib/weave/weavedata.db")


def reset(*, force: bool = False, db_prefix: str = "") -> int:
    """`weave reset`: remove the router, and what features have configured for it."""
    db_prefix = db_prefix or lifecycle.find_db_prefix()
    remove_router(db_prefix, force=force)
    for finish_reset in FINISH_RESET.load():
        finish_reset(db_prefix)
    return 0


def remove_router(db_prefix: str, *, force: bool) -> None:
    """Give our address ranges to a peer, stop the router, and remove its objects and state. Raises CliError."""
    bridge = find_bridge()
    report: Report = {}
    if is_router_running():
        run_as_root(lifecycle.check_stoppable)
        report = _fetch_optional_report()
        _check_state_path(report, f"{db_prefix}data.sqlite")
        # A router without IPAM has no ranges, and a router may be stopping at this moment.
        try:
            with contextlib.suppress(NotServedError, NoRouterError):
                call_router("DELETE", "/peer")
        except CliError as error:
            # The transfer needs a write, and a full disk must not prevent a removal.
            if not force:
                raise CliError(f"unable to give this host's addresses to a peer: {error}; --force goes on") from error
        time.sleep(_RANGE_HANDOVER_DELAY_S)
        # This comes directly before the stop, since the router would create again what they remove.
        for prepare_reset in PREPARE_RESET.load():
            prepare_reset(report)
        lifecycle.stop_router()
    elif is_locked(derive_lock_path(db_prefix)):
        raise CliError(f"a router uses {db_prefix}data.sqlite, but does not answer: stop it first")
    elif not force and is_reset(db_prefix, bridge):
        print(f"nothing to reset: this host has no router, no bridge and no {db_prefix}data.sqlite", file=sys.stderr)
        return
    elif not force:
        raise CliError(
            "ERROR: weave is not running; unable to remove from cluster.\n"
            "Re-launch weave before reset or use --force to override."
        )
    elif not lifecycle.is_unit_active():
        # An active service has another state. Otherwise systemd may be about to start a router on this one.
        run_as_root(lifecycle.stop_units)
    lifecycle.remove_stale_pid_file()
    run_as_root(lambda: reset_host(bridge))
    # An operator's bridge remains, and a peer may now allocate these addresses.
    for address in _list_added_addresses(report):
        run_as_root(partial(remove_address, bridge, address))
    run_as_root(encryption.remove_encryption)
    _remove_state(db_prefix)


def is_reset(db_prefix: str, bridge: str) -> bool:
    """Return whether the host has neither state nor bridge. Only root can see the state."""
    states = (f"{db_prefix}data.sqlite", f"{db_prefix}data.db", *_WEAVE_NET_STATE_FILES)
    return os.geteuid() == 0 and not any(map(os.path.lexists, states)) and not link_exists(bridge)


def _fetch_optional_report() -> Report:
    """Return the report, or an empty one: a router that fails to report must still be removable."""
    try:
        return fetch_report()
    except CliError as error:
        remedy = "if Docker's network weave or exposed addresses on your own bridge remain, remove them by hand"
        print(f"unable to read the router's report ({error}): {remedy}", file=sys.stderr)
        return {}


def _check_state_path(report: Report, path: str) -> None:
    """Raise CliError if the reset would remove a state file that the running router does not use."""
    used = report["State"]["Path"] if "State" in report else ""
    # A relative path, or one that only the router sees, cannot be compared.
    if os.path.isabs(used) and os.path.exists(used) and not (os.path.exists(path) and os.path.samefile(used, path)):
        raise CliError(f"the running router uses {used}, not {path}: leave out --db-prefix")


def _list_added_addresses(report: Report) -> list[IPv4Interface | IPv6Interface]:
    """Return the addresses that the router added to the bridge. Weave Net reports none."""
    exposure = report.get("Exposure")
    if exposure is None:
        return []
    exposed = [row["Address"] for row in exposure["Addresses"]]
    cidrs = [*exposed, exposure.get("NamesAddress"), *exposure.get("IPv6", ())]
    return [ip_interface(cidr) for cidr in cidrs if cidr and cidr not in exposure["Found"]]


def _remove_state(db_prefix: str) -> None:
    """Remove the state file with its log, lock and copies, Weave Net's files, and our directories if they are empty."""
    try:
        remove_state_files(db_prefix)
        for path in _WEAVE_NET_STATE_FILES:
            Path(path).unlink(missing_ok=True)
    except OSError as error:
        raise CliError(f"unable to remove {error.filename}: {error.strerror}") from error
    # Files of other programs stay, and so does their directory.
    with contextlib.suppress(OSError):
        for name in (lifecycle.SOCKET_NAME, lifecycle.SOCKET_NAME + LINK_SUFFIX, lifecycle.LOCK_NAME):
            Path(get_run_directory(), name).unlink(missing_ok=True)
        os.rmdir(get_run_directory())
    # The directory of any other prefix is the operator's.
    if Path(derive_lock_path(db_prefix)).parent == _STATE_DIRECTORY:
        with contextlib.suppress(OSError):
            _STATE_DIRECTORY.rmdir()
