"""`weave setup, reset, bridge-type, docker-bridge-ip, attach-bridge`: prepare, inspect and clean up this host."""

import contextlib
import glob
import os
import shutil
import sys
import time
from pathlib import Path

from weave_py.cli import launch
from weave_py.cli.addresses import BRIDGE, on_host
from weave_py.cli.arguments import say, take_flag, take_value
from weave_py.cli.client import AbsentError, CliError, NotServedError, UsageError, call, running

_DOCKER_BRIDGE = "docker0"
# Seconds until the peers have received our ranges, so that the router may end.
_HAND_OVER_S = 0.5
# The paths of Weave Net's state file.
_OLD_STATE = ("/var/lib/weave/weave-netdata.db", "/var/lib/weave/weavedata.db")


def _docker_bridge() -> str:
    return os.environ.get("DOCKER_BRIDGE") or _DOCKER_BRIDGE


def setup(arguments: list[str]) -> int:
    """`weave setup`: there is nothing to download; prints what the router needs and this host lacks."""
    if arguments:
        raise UsageError("")
    from linux.nft import readback
    from linux.nft.wire import NftError

    if os.geteuid() != 0:
        raise CliError("this command needs root: run it with sudo")
    if not Path("/dev/net/tun").exists():
        raise CliError("/dev/net/tun is missing: load the tun module")
    if shutil.which("ip") is None:
        print("the program 'ip' is missing: the router works without it, people need it", file=sys.stderr)
    try:
        readback.tables()
    except (NftError, OSError) as error:
        raise CliError(f"this kernel has no nftables ({error}): load the nf_tables module") from error
    return 0


def bridge_type(arguments: list[str]) -> int:
    """`weave bridge-type`."""
    words = list(arguments)
    as_json = take_flag(words, "--json")
    if words:
        raise UsageError("")
    from linux.errors import HostError
    from weave_py.host.bridge import device as bridge

    try:
        kind = bridge.bridge_type(BRIDGE)
    except HostError as error:
        raise CliError(str(error)) from error
    if kind is bridge.BridgeType.NONE:
        raise CliError(f"there is no bridge {BRIDGE}: is the router running?")
    return say(f"{kind.value}\n", kind.value, as_json)


def docker_bridge_ip(arguments: list[str]) -> int:
    """`weave docker-bridge-ip`."""
    if arguments:
        raise UsageError("")
    from linux.netlink.links import exists
    from weave_py.host.bridge.expose import on_bridge

    name = _docker_bridge()
    if not exists(name):
        raise CliError(f'Failed to get netdev for "{name}" bridge: Link not found')
    found = on_bridge(name)
    if not found:
        raise CliError(f"bridge {name} has no IPv4 address")
    print(found[0].ip, end="")
    return 0


def attach_bridge(arguments: list[str]) -> int:
    """`weave attach-bridge`."""
    if len(arguments) > 1:
        raise UsageError("")
    from weave_py.host.bridge.device import join_bridges
    from weave_py.host.firewall.iptables import pass_joined

    other = arguments[0] if arguments else _docker_bridge()
    on_host(lambda: join_bridges(BRIDGE, other))
    on_host(lambda: pass_joined(BRIDGE))
    return 0


def reset(arguments: list[str]) -> int:
    """`weave reset`: give the ranges to another peer, stop the router, and remove everything from the host."""
    words = list(arguments)
    force, prefix = take_flag(words, "--force"), take_value(words, "--db-prefix")
    if words:
        raise UsageError("")
    from weave_py.daemon.datapaths import encryption
    from weave_py.host.reset import reset as clean

    prefix = prefix or launch.state_prefix()
    if running():
        on_host(launch.check_stoppable)
        # A router without address allocation has no ranges, and one may be stopping at this moment.
        with contextlib.suppress(NotServedError, AbsentError):
            call("DELETE", "/peer")
        time.sleep(_HAND_OVER_S)
        launch.stop()
    elif not force:
        raise CliError(
            "ERROR: weave is not running; unable to remove from cluster.\n"
            "Re-launch weave before reset or use --force to override."
        )
    on_host(lambda: clean(BRIDGE))
    on_host(encryption.remove)
    _remove_state(prefix)
    return 0


def _remove_state(prefix: str) -> None:
    """Remove the state file with its log, lock and copies, Weave Net's files, and the directories if they are empty."""
    from weave_py.cni.spool import DIRECTORY, Spool

    files = glob.glob(f"{glob.escape(prefix)}data.sqlite*")
    for path in (*files, f"{prefix}data.lock", f"{prefix}data.db", f"{prefix}data.db.before", *_OLD_STATE):
        try:
            os.unlink(path)
        except FileNotFoundError:
            continue
        except OSError as error:
            raise CliError(f"unable to remove {path}: {error.strerror}") from error
    # Files of other programs stay, and so does their directory.
    Spool(Path(prefix).parent / DIRECTORY).clear()
    for directory in (launch.run_dir(), Path(prefix).parent):
        with contextlib.suppress(OSError):
            (directory / launch.SOCKET).unlink(missing_ok=True)
            directory.rmdir()
