"""`weave stop`, and the rollback to Weave Net 2.8 or an earlier schema: `stop --hand-back` and `hand-back`."""

import contextlib
import os
import sys
import tempfile
from importlib import import_module
from typing import TYPE_CHECKING

from weave_py.cli import lifecycle
from weave_py.router.bridge.find import find_bridge
from weave_py.router.containers.commands import run_as_root
from weave_py.shared.console.client import CliError, SynopsisError
from weave_py.shared.console.terminal import print_hint
from weave_py.shared.store.last_start import read_record
from weave_py.shared.store.store import Store, StoreError

if TYPE_CHECKING:
    from weave_py.router.daemon.hand_back import OffloadResult

# deploy/hand-back gives this prefix on every node, also on one that joins later and has no state.
_NODE_PREFIX = "/weavedb/weave-net"
# This is well above Weave Net's file for a ring of 500 hosts, plus the pages of SQLite's log.
_REQUIRED_SPACE = 1 << 20


def convert_state(*, db_prefix: str = "", schema: str = "") -> int:
    """`weave hand-back`: write Weave Net's state file, or ours in an earlier schema, and print its path.

    For Weave Net, it also prepares a host on which a stopped router has left its data path.
    """
    from weave_py.router.daemon.hand_back import has_abandoned_data_path

    if schema and not schema.isdecimal():
        raise SynopsisError(f"--schema: expected a number, got {schema!r}")
    db_prefix = db_prefix or lifecycle.find_db_prefix()
    _require_state(db_prefix)
    _write_state(db_prefix, schema)
    if schema or os.geteuid() != 0:
        return 0
    # A copy of a state can be converted while the service runs.
    if lifecycle.uses_systemd() and os.path.realpath(db_prefix) == os.path.realpath(lifecycle.find_db_prefix()):
        lifecycle.stop_units()
        _disable_service()
    if run_as_root(has_abandoned_data_path):
        bridge, completed = _begin_host_rollback()
        for line in _finish_host_rollback(bridge, completed):
            print(line, file=sys.stderr)
    return 0


def _require_state(db_prefix: str) -> None:
    """Refuse a state that does not exist. Opening it would create an empty one, and hand that back."""
    if db_prefix != _NODE_PREFIX and not any(os.path.exists(db_prefix + name) for name in ("data.sqlite", "data.db")):
        remedy = "give the router's --db-prefix" + (", and run this command as root" if os.geteuid() else "")
        raise CliError(f"found no state at {db_prefix}data.sqlite: {remedy}")


def _require_space(db_prefix: str) -> None:
    """Refuse a disk that is nearly full.

    The state can be converted only after the stop, when a failure would leave the host without a router.
    """
    directory = os.path.dirname(db_prefix) or "."
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            os.posix_fallocate(file.fileno(), 0, _REQUIRED_SPACE)
    except OSError as error:
        remedy = f"make {_REQUIRED_SPACE >> 20} MiB writable there; the router was not stopped"
        raise CliError(f"unable to write Weave Net's state in {directory} ({error.strerror}): {remedy}") from error


def _write_state(db_prefix: str, schema: str = "") -> None:
    try:
        with contextlib.closing(Store(db_prefix)) as store:
            if schema and (backup := store.downgrade_schema(int(schema))):
                print(f"schema {schema} holds only a part of the state; the whole is kept as {backup}", file=sys.stderr)
            print(store.path if schema else store.hand_back())
    except StoreError as error:
        raise CliError(str(error)) from error


def stop(*, rollback: bool = False, db_prefix: str | None = None, keep_policy: bool = False) -> int:
    if rollback:
        _stop_and_roll_back(db_prefix or lifecycle.find_db_prefix(), keeps_policy=keep_policy)
    elif db_prefix is not None:
        raise SynopsisError("--db-prefix needs --hand-back")
    elif keep_policy:
        raise SynopsisError("--keep-policy needs --hand-back")
    else:
        record = read_record(lifecycle.find_db_prefix()) if sys.stderr.isatty() else None
        lifecycle.stop_router()
        if record and record.needs_key:
            print_hint("With host keys, the kernel forwards for nine more minutes: start the router by then.")
        if sys.stderr.isatty() and (units := " ".join(lifecycle.list_enabled_units())):
            print_hint(f"The router starts again at the next boot, unless you run 'systemctl disable {units}'.")
    return 0


def _stop_and_roll_back(db_prefix: str, *, keeps_policy: bool) -> None:
    """Stop the router, then prepare state and host for Weave Net. Containers keep their interfaces and addresses."""
    lifecycle.check_stoppable()
    _require_state(db_prefix)
    _require_space(db_prefix)
    bridge, completed = _begin_host_rollback()
    lifecycle.stop_router()
    _write_state(db_prefix)
    for line in _finish_host_rollback(bridge, completed, keeps_policy=keeps_policy):
        print(line)
    _disable_service()


def _disable_service() -> None:
    """Disable the service. At the next boot it would start before Weave Net's container, and with an outdated ring."""
    for unit in lifecycle.disable_units():
        print(f"disabled {unit}", file=sys.stderr)


def _begin_host_rollback() -> tuple[str, OffloadResult]:
    """Do the slow part, which a running router tolerates. Return the bridge's name and the changes made.

    Containers on other hosts are unreachable from the router's stop until Weave Net runs, so the modules for that
    period are loaded here.
    """
    from weave_py.router.daemon.hand_back import disable_container_offloads

    import_module("weave_py.router.links.datapaths.encryption")
    import_module("weave_py.shared.store.weave_net")
    bridge = find_bridge()
    return bridge, run_as_root(lambda: disable_container_offloads(bridge))


def _finish_host_rollback(bridge: str, completed: OffloadResult, *, keeps_policy: bool = False) -> list[str]:
    """Remove the stopped router's data path and encryption. Return all changes, including the `completed` ones."""
    from weave_py.router.daemon.hand_back import hand_back
    from weave_py.router.links.datapaths.encryption import remove_encryption

    changes = run_as_root(lambda: hand_back(bridge, before=completed, keeps_policy=keeps_policy))
    return [*changes, *(f"removed {name}" for name in run_as_root(remove_encryption))]
