"""`weave setup, reset, bridge-type, docker-bridge-ip, attach-bridge`: prepare, inspect and clean up this host."""

import contextlib
import os
import shutil
import sys
import time
from pathlib import Path

from weave_py.cli import launch
from weave_py.cli.addresses import run_as_root
from weave_py.cli.bridge import find_bridge
from weave_py.cli.client import CliError, NoRouterError, NotServedError, SynopsisError, call_router, is_router_running
from weave_py.cli.terminal import print_hint, print_result
from weave_py.cli.timing import TIMING

_DEFAULT_DOCKER_BRIDGE = "docker0"
_WEAVE_NET_STATE_FILES = ("/var/lib/weave/weave-netdata.db", "/var/lib/weave/weavedata.db")


def _get_docker_bridge() -> str:
    return os.environ.get("DOCKER_BRIDGE") or _DEFAULT_DOCKER_BRIDGE


def check_host() -> int:
    """`weave setup`. Unlike Weave Net's, it has nothing to download, so it only checks the router's requirements."""
    from linux.nft import readback
    from linux.nft.wire import NftError

    if os.geteuid() != 0:
        raise CliError("this command needs root: run it with sudo")
    if not Path("/dev/net/tun").exists():
        raise CliError("/dev/net/tun is missing: load the tun module")
    if shutil.which("ip") is None:
        print("the program 'ip' is missing: the router works without it, but troubleshooting needs it", file=sys.stderr)
    try:
        readback.list_tables()
    except (NftError, OSError) as error:
        raise CliError(f"this kernel has no nftables ({error}): load the nf_tables module") from error
    print_hint(
        "Checked root privileges, /dev/net/tun and nftables: this host can run the router. Next: 'weave launch'."
    )
    return 0


def show_bridge_type(*, as_json: bool = False) -> int:
    from linux.errors import HostError
    from weave_py.host.bridge import device as bridge

    try:
        name = find_bridge()
        kind = bridge.get_bridge_type(name)
    except HostError as error:
        raise CliError(str(error)) from error
    if kind is bridge.BridgeType.NONE:
        raise CliError(f"there is no bridge {name}: is the router running?")
    return print_result(f"{kind.value}\n", kind.value, as_json)


def show_docker_bridge_ip() -> int:
    from linux.netlink.links import link_exists
    from weave_py.host.bridge.expose import list_bridge_addresses

    name = _get_docker_bridge()
    if not link_exists(name):
        raise CliError(f'Failed to get netdev for "{name}" bridge: Link not found')
    addresses = list_bridge_addresses(name)
    if not addresses:
        raise CliError(f"bridge {name} has no IPv4 address")
    print(addresses[0].ip, end="")
    return 0


def attach_bridge(bridge: str | None = None, *surplus: str) -> int:
    if surplus:
        raise SynopsisError(f"unexpected argument {surplus[0]!r}")
    from weave_py.host.bridge.device import join_bridges
    from weave_py.host.firewall.iptables import exempt_from_masquerade

    ours = find_bridge()
    run_as_root(lambda: join_bridges(ours, _get_docker_bridge() if bridge is None else bridge))
    run_as_root(lambda: exempt_from_masquerade(ours))
    return 0


def reset(*, force: bool = False, db_prefix: str = "") -> int:
    """`weave reset`: give our address ranges to a peer, stop the router, and remove everything from the host."""
    from weave_py.daemon.datapaths import encryption
    from weave_py.host.reset import reset_host

    db_prefix = db_prefix or launch.find_db_prefix()
    bridge = find_bridge()
    if is_router_running():
        run_as_root(launch.check_stoppable)
        # A router without IPAM has no ranges, and a router may be stopping at this moment.
        with contextlib.suppress(NotServedError, NoRouterError):
            call_router("DELETE", "/peer")
        time.sleep(TIMING.range_handover_delay)
        launch.stop_router()
    elif not force:
        raise CliError(
            "ERROR: weave is not running; unable to remove from cluster.\n"
            "Re-launch weave before reset or use --force to override."
        )
    launch.remove_stale_pid_file()
    run_as_root(lambda: reset_host(bridge))
    run_as_root(encryption.remove_encryption)
    _remove_state(db_prefix)
    return 0


def _remove_state(db_prefix: str) -> None:
    """Remove the state file with its log, lock and copies, Weave Net's files, and the directories if they are empty."""
    from weave_py.daemon.state_files import remove_state_files

    try:
        remove_state_files(db_prefix)
        for path in _WEAVE_NET_STATE_FILES:
            Path(path).unlink(missing_ok=True)
    except OSError as error:
        raise CliError(f"unable to remove {error.filename}: {error.strerror}") from error
    # Files of other programs stay, and so does their directory.
    for directory in (launch.get_run_dir(), Path(db_prefix).parent):
        with contextlib.suppress(OSError):
            (directory / launch.SOCKET_NAME).unlink(missing_ok=True)
            (directory / launch.LOCK_NAME).unlink(missing_ok=True)
            directory.rmdir()
