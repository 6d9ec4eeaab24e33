"""`weave stop`, and the rollback to Weave Net 2.8 or an earlier release: `stop --hand-back` and `hand-back`."""

from weave_py.cli import launch
from weave_py.cli.addresses import run_as_root
from weave_py.cli.bridge import find_bridge
from weave_py.cli.client import CliError, SynopsisError, is_router_running
from weave_py.store.store import Store, StoreError, default_prefix


def convert_state(*, db_prefix: str = "", schema: str = "") -> int:
    """`weave hand-back`: write Weave Net's state file, or that of an earlier schema, and print its path."""
    from weave_py.host.firewall.rules import has_tunnel_guard, lift_tunnel_guard

    _write_state(db_prefix, schema)
    # The guard would drop the datagrams of Weave Net. A router with another prefix still needs it.
    if not schema and has_tunnel_guard() and not is_router_running():
        run_as_root(lift_tunnel_guard)
    return 0


def _write_state(db_prefix: str, schema: str = "") -> None:
    if schema and not schema.isdecimal():
        raise SynopsisError(f"--schema: expected a number, got {schema!r}")
    try:
        store = Store(db_prefix or default_prefix())
        try:
            if schema:
                store.downgrade_schema(int(schema))
            print(store.path if schema else store.hand_back())
        finally:
            store.close()
    except StoreError as error:
        raise CliError(str(error)) from error


def stop(*, rollback: bool = False, db_prefix: str | None = None) -> int:
    if rollback:
        _stop_and_roll_back(db_prefix or launch.find_db_prefix())
    elif db_prefix is not None:
        raise SynopsisError("--db-prefix needs --hand-back")
    else:
        launch.stop_router()
    return 0


def _stop_and_roll_back(db_prefix: str) -> None:
    """Stop the router, then prepare state and host for Weave Net. Containers keep their interfaces and addresses."""
    from weave_py.daemon.datapaths import encryption
    from weave_py.host.hand_back import disable_container_offloads, hand_back

    launch.check_stoppable()
    bridge = find_bridge()
    # This step comes first, because containers on other hosts are unreachable from the stop until Weave Net runs.
    completed = run_as_root(lambda: disable_container_offloads(bridge))
    launch.stop_router()
    _write_state(db_prefix)
    changes = run_as_root(lambda: hand_back(bridge, before=completed))
    for line in (*changes, *(f"removed {name}" for name in run_as_root(encryption.remove_encryption))):
        print(line)
