"""`weave hand-back`: writes a stopped router's state for an earlier program.

`weave stop --hand-back`: prepares the host, too.

By default it writes Weave Net's own file; with `--schema`, the file of an earlier version of this program.
"""

from collections.abc import Sequence

from weave_py.cli import launch
from weave_py.cli.addresses import BRIDGE, on_host
from weave_py.cli.arguments import take_flag, take_value
from weave_py.cli.client import CliError, UsageError
from weave_py.store.store import Store, StoreError, default_prefix


def hand_back(arguments: Sequence[str]) -> int:
    """`[--db-prefix PREFIX] [--schema N]`; prints the path of the file. Raises CliError."""
    words = list(arguments)
    prefix = take_value(words, "--db-prefix") or default_prefix()
    schema = take_value(words, "--schema")
    if words or (schema and not schema.isdecimal()):
        raise UsageError("")
    try:
        store = Store(prefix)
        try:
            if schema:
                store.go_down(int(schema))
                print(store.path)
            else:
                print(store.hand_back())
        finally:
            store.close()
    except StoreError as error:
        raise CliError(str(error)) from error
    return 0


def stop(arguments: Sequence[str]) -> int:
    """`weave stop`."""
    words = list(arguments)
    if take_flag(words, "--hand-back"):
        return stop_and_hand_back(words)
    if words:
        raise UsageError("")
    return launch.stop()


def stop_and_hand_back(arguments: Sequence[str]) -> int:
    """`[--db-prefix PREFIX]`: stop the router, write Weave Net's file, and prepare the host for Weave Net.

    Prints what was done. Containers keep their interfaces and addresses. Raises CliError.
    """
    words = list(arguments)
    prefix = take_value(words, "--db-prefix")
    if words:
        raise UsageError("")
    from weave_py.daemon.datapaths import encryption
    from weave_py.host.hand_back import complete_frames
    from weave_py.host.hand_back import hand_back as clear

    prefix = prefix or launch.state_prefix()
    launch.check_stoppable()
    # Containers of other hosts are out of reach from the router's end until Weave Net has started.
    completed = on_host(lambda: complete_frames(BRIDGE))
    launch.stop()
    code = hand_back(["--db-prefix", prefix])
    done = on_host(lambda: clear(BRIDGE, before=completed))
    for line in (*done, *(f"removed {name}" for name in on_host(encryption.remove))):
        print(line)
    return code
