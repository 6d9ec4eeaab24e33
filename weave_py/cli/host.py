"""`weave setup, bridge-type, docker-bridge-ip, attach-bridge`: prepare and inspect this host."""

import os
import shutil
import sys
from pathlib import Path

from weave_py.router.bridge.find import find_bridge
from weave_py.router.containers.commands import run_as_root
from weave_py.shared.console.client import CliError, SynopsisError
from weave_py.shared.console.terminal import print_hint, print_result


def _get_docker_bridge() -> str:
    return os.environ.get("DOCKER_BRIDGE") or "docker0"


def check_host() -> int:
    """`weave setup`. Unlike Weave Net's, it has nothing to download, so it only checks the router's requirements."""
    from linux.nft.own_tables import FIREWALL
    from linux.nft.wire import NftError

    if os.geteuid() != 0:
        raise CliError("this command needs root: run it with sudo")
    if not Path("/dev/net/tun").exists():
        raise CliError("/dev/net/tun is missing: load the tun module")
    if shutil.which("ip") is None:
        print("the program 'ip' is missing: the router works without it, but troubleshooting needs it", file=sys.stderr)
    try:
        FIREWALL.exists()
    except (NftError, OSError) as error:
        raise CliError(f"this kernel has no nftables ({error}): load the nf_tables module") from error
    print_hint("Checked root privileges, /dev/net/tun and nftables: this host can run the router. Next: 'weave init'.")
    return 0


def show_bridge_type(*, as_json: bool = False) -> int:
    from linux.errors import HostError
    from weave_py.router.bridge import device as bridge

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
    from weave_py.router.bridge.expose import list_bridge_addresses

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
    from weave_py.router.bridge.device import join_bridges
    from weave_py.router.bridge.firewall.iptables import exempt_from_masquerade

    ours = find_bridge()
    run_as_root(lambda: join_bridges(ours, _get_docker_bridge() if bridge is None else bridge))
    run_as_root(lambda: exempt_from_masquerade(ours))
    return 0
