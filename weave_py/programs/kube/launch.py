"""The entry point `weave-kube`: runs a node's router until SIGTERM. `weave-kube init` prepares the node.

1. `environment` translates the pod's variables into flags; the address range must be unused on this host.
2. `takeover` waits until the previous router has ended, ours or Weave Net's. All modules are imported before, since
   pods may have no connectivity from then on.
3. `node` asks the cluster for the other nodes, and whether the stored state is still valid.
4. The router runs, and `node` follows the cluster beside it.
"""

import asyncio
import contextlib
import logging
import os
import signal
import sys
from collections.abc import Sequence
from ipaddress import AddressValueError, IPv4Interface, NetmaskValueError
from pathlib import Path
from typing import TYPE_CHECKING

from weave_py import __version__
from weave_py.config.settings import EXIT_USAGE, FlagError, Settings, SettingsError, check, parse
from weave_py.ipam.inet6 import AUTO, parse_prefix
from weave_py.ipam.interfaces import IpamError
from weave_py.log import set_up
from weave_py.programs.kube import environment
from weave_py.programs.kube.environment import KubeEnvironment, KubeEnvironmentError

if TYPE_CHECKING:
    from weave_py.kube.config import Config

# Seconds to wait for the old pod's end; the cluster gives it half a minute.
_OLD_POD_LIMIT_S = 120.0
_USAGE = """Usage: weave-kube [router flags] [peer ...]     the router of this node
       weave-kube init                           prepares the node: modules, settings, CNI plugin

Environment variables: docs/kubernetes.md."""


def main() -> None:
    """Run the sub-command."""
    sys.exit(_main(sys.argv[1:]))


def _main(arguments: Sequence[str]) -> int:
    # The first process of a container ignores signals without a handler.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(0))
    if list(arguments) == ["--version"]:
        print(f"weave-kube {__version__}")
        return 0
    log = set_up("info")
    if "--help" in arguments or "-h" in arguments:
        print(_USAGE)
        return 0
    from linux.errors import HostError
    from weave_py.kube.errors import KubeError
    from weave_py.programs.kube import init
    from weave_py.store.store import StoreError

    try:
        if list(arguments) == ["init"]:
            init.prepare(os.environ, log)
            return 0
        told = environment.read(os.environ)
        if told.prepares_node:
            init.prepare(os.environ, log)
        return _route(told, arguments, log)
    except FlagError as error:
        print(f"{error}\nSee 'weave-kube --help'.", file=sys.stderr)
        return EXIT_USAGE
    except (KubeEnvironmentError, SettingsError, HostError, StoreError, KubeError) as error:
        log.critical("%s", error)
        return 1


def _route(told: KubeEnvironment, more: Sequence[str], log: logging.Logger) -> int:
    """Join the cluster and run the router; returns its exit code."""
    from mesh.base.names import format_peer_name
    from weave_py.daemon import process
    from weave_py.daemon.takeover import old_router_ended, replace_router
    from weave_py.programs.kube import init
    from weave_py.programs.kube.node import Node
    from weave_py.programs.kube.standby import standing_by
    from weave_py.store.startup import choose_name, open_store

    _check_range(told)
    alone = _settings(told, more, (), 1)
    preloaded = process.load(alone)
    init.open_settings(log)
    with contextlib.ExitStack() as held:
        with standing_by(told.status):
            replace_router(told.prefix, log, end=False, patience=_OLD_POD_LIMIT_S)
            held.enter_context(old_router_ended(f"{told.prefix}data.db", log, _OLD_POD_LIMIT_S))
        log = set_up(alone.log_level)
        store = open_store(alone, log)
        name = choose_name(alone, store, log)
        node = Node(told, _api(told), name, log)
        peers, count = asyncio.run(node.join(store))
        more = [*more, "--name", format_peer_name(name)]
        return process.run(_settings(told, more, peers, count), log, node.follow, store, preloaded)


def _api(told: KubeEnvironment) -> "Config | None":
    """The API server's address; None if peers are given instead of a cluster. Raises ConfigError."""
    from weave_py.kube.config import Config, in_cluster

    if told.api:
        return Config(told.api, token_file=Path(told.token_file) if told.token_file else None)
    return None if told.peers is not None and "KUBERNETES_SERVICE_HOST" not in os.environ else in_cluster()


def _settings(told: KubeEnvironment, more: Sequence[str], peers: Sequence[str], count: int) -> Settings:
    values, given, all_peers = parse(told.arguments(peers, count, more))
    return check(values, given, all_peers)


def _check_range(told: KubeEnvironment) -> None:
    """Raises SettingsError if this host uses the range for something else."""
    from linux.netlink.routes import overlap

    try:
        problem = overlap(IPv4Interface(told.range), told.bridge)
    except (AddressValueError, NetmaskValueError):
        raise SettingsError(f"IPALLOC_RANGE {told.range!r} is no network: give one as 10.32.0.0/12") from None
    if problem:
        raise SettingsError(f"{problem}: {problem.remedy.replace('--ipalloc-range', 'IPALLOC_RANGE')}")
    if told.range6 and told.range6 != AUTO:
        from linux.netlink.routes6 import overlap6

        try:
            wanted = parse_prefix(told.range6)
        except IpamError as error:
            raise SettingsError(f"IPALLOC_RANGE6: {error}") from None
        if found := overlap6(wanted, told.bridge):
            raise SettingsError(found.replace("--ipalloc-range6", "IPALLOC_RANGE6"))


if __name__ == "__main__":
    main()
