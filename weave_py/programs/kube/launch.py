"""The entry point `weave-kube`: runs a node's router until SIGTERM. `_SUBCOMMANDS` lists its other tasks.

1. `environment` translates the pod's variables into flags; the address range must be unused on this host.
2. `takeover` waits until the previous router has ended, ours or Weave Net's. All modules are imported before, since
   pods may have no connectivity from then on.
3. `node` queries the cluster for the other nodes, and for whether the stored state is still valid.
4. The router runs, with a component from `node` that watches the cluster.
"""

import asyncio
import contextlib
import importlib
import logging
import os
import signal
import sys
from collections.abc import Callable, Sequence
from ipaddress import AddressValueError, IPv4Interface, NetmaskValueError
from typing import TYPE_CHECKING, NamedTuple

from weave_py import __version__
from weave_py.arguments.parser import UsageError
from weave_py.config.flags import FlagError
from weave_py.config.settings import EXIT_USAGE, Settings, SettingsError
from weave_py.ipam.inet6 import AUTO, parse_prefix
from weave_py.ipam.interfaces import IpamError
from weave_py.log import configure_logging
from weave_py.programs.kube.environment import KubeEnvironment, KubeEnvironmentError, parse_environment

if TYPE_CHECKING:
    from weave_py.kube.config import ApiConfig


class _Subcommand(NamedTuple):
    """A sub-command: a function of this package that takes the further arguments and returns the exit code."""

    module: str
    function: str
    help: str


_SUBCOMMANDS = {
    "reset": _Subcommand("reset", "run_reset", "remove weave from this node, after the DaemonSet was deleted"),
    "coredns": _Subcommand("coredns", "run_coredns", "add or remove the Service weave-dns and its block in CoreDNS"),
    "corefile": _Subcommand("coredns", "run_corefile", "add or remove that block, as a filter"),
    "check": _Subcommand("check", "run_check", "the steps of 'kubectl weave check' that run in the image"),
    "plugin": _Subcommand("plugin", "run_plugin_step", "other steps of 'kubectl weave' that run in the image"),
    "secret": _Subcommand("secret", "run_secret", "create the Secret weave-passwd with a random password"),
}


def main() -> None:
    """Run the sub-command."""
    sys.exit(_run_command(sys.argv[1:]))


def _run_command(arguments: Sequence[str]) -> int:
    # The first process of a container ignores signals without a handler.
    if arguments and arguments[0] in _SUBCOMMANDS:
        # An interrupted task has not succeeded.
        signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
        return _run_subcommand(arguments[0], arguments[1:])
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(0))
    if list(arguments) == ["--version"]:
        print(f"weave-kube {__version__}")
        return 0
    log = configure_logging("info")
    if "--help" in arguments or "-h" in arguments:
        from weave_py.arguments.help import format_help, format_rows, print_help

        usage = ["Usage: weave-kube [--<router flag>=<value> ...] [<peer> ...]", "       weave-kube <command> [--help]"]
        rows = [(name, subcommand.help) for name, subcommand in _SUBCOMMANDS.items()]
        commands = format_rows([("init", "prepare the node: kernel modules, sysctls, CNI plugin"), *rows])
        notes = ["The router's flags: weaver --help. Environment variables: docs/kubernetes.md."]
        print_help(format_help("weave-kube", "the router of this Kubernetes node", usage, commands, notes))
        return 0
    from linux.errors import HostError
    from weave_py.kube.errors import KubeError
    from weave_py.programs.kube import init
    from weave_py.store.store import StoreError

    try:
        if list(arguments) == ["init"]:
            init.prepare_node(os.environ, log)
            return 0
        environment = parse_environment(os.environ)
        if environment.prepares_node:
            init.prepare_node(os.environ, log)
        return _run_router(environment, arguments, log)
    except FlagError as error:
        print(f"{error}\nSee 'weave-kube --help'.", file=sys.stderr)
        return EXIT_USAGE
    except (KubeEnvironmentError, SettingsError, HostError, StoreError, KubeError) as error:
        log.critical("%s", error)
        return 1


def _run_subcommand(name: str, arguments: Sequence[str]) -> int:
    from linux.errors import HostError
    from weave_py.kube.corefile import CorefileError
    from weave_py.kube.errors import KubeError

    module, function, _ = _SUBCOMMANDS[name]
    run: Callable[[Sequence[str]], int] = getattr(importlib.import_module(f"weave_py.programs.kube.{module}"), function)
    try:
        return run(arguments)
    except UsageError as error:
        print(f"{error}\nSee 'weave-kube {name} --help'.", file=sys.stderr)
        return EXIT_USAGE
    except (KubeEnvironmentError, HostError, KubeError, CorefileError) as error:
        print(error, file=sys.stderr)
        return 1


def _run_router(environment: KubeEnvironment, arguments: Sequence[str], log: logging.Logger) -> int:
    """Join the cluster and run the router; returns its exit code."""
    from mesh.base.names import format_peer_name
    from weave_py.daemon import process
    from weave_py.daemon.takeover import await_previous_router, lock_weave_net_state
    from weave_py.daemon.timing import TIMING
    from weave_py.programs.kube import init
    from weave_py.programs.kube.node import Node
    from weave_py.programs.kube.standby import answer_probes
    from weave_py.store.startup import choose_peer_name, open_store

    _check_range(environment)
    initial_settings = Settings(environment.build_arguments((), 1, arguments))
    preloaded = process.preload(initial_settings)
    init.remount_sysctls_writable(log)
    with contextlib.ExitStack() as locks:
        with answer_probes(environment.status_address):
            await_previous_router(environment.db_prefix, log, terminate=False, timeout=TIMING.kube_old_pod_timeout)
            locks.enter_context(
                lock_weave_net_state(f"{environment.db_prefix}data.db", log, TIMING.kube_old_pod_timeout)
            )
        log = configure_logging(initial_settings.log_level)
        store = open_store(initial_settings, log)
        name = choose_peer_name(initial_settings, store, log)
        node = Node(environment, _locate_api_server(environment), name, log)
        peers, count = asyncio.run(node.join(store))
        settings = Settings(environment.build_arguments(peers, count, [*arguments, "--name", format_peer_name(name)]))
        return process.run_router(settings, log, node.create_component, store, preloaded)


def _locate_api_server(environment: KubeEnvironment) -> "ApiConfig | None":
    """Return the API server's address; None if peers are given instead of a cluster. Raises ConfigError."""
    from weave_py.programs.kube.subcommand import locate_api_server

    has_cluster = environment.api_server_url or "KUBERNETES_SERVICE_HOST" in os.environ
    return locate_api_server() if has_cluster or environment.peers is None else None


def _check_range(environment: KubeEnvironment) -> None:
    """Raise SettingsError if this host uses the address range for something else."""
    from linux.netlink.routes import find_route_overlap

    try:
        problem = find_route_overlap(IPv4Interface(environment.range), environment.bridge)
    except (AddressValueError, NetmaskValueError):
        raise SettingsError(
            f"IPALLOC_RANGE {environment.range!r} is not a network: expected a CIDR such as 10.32.0.0/12"
        ) from None
    if problem:
        raise SettingsError(f"{problem}: {problem.remedy.replace('--ipalloc-range', 'IPALLOC_RANGE')}")
    if environment.range6 and environment.range6 != AUTO:
        from linux.netlink.routes6 import describe_route_overlap6

        try:
            prefix = parse_prefix(environment.range6)
        except IpamError as error:
            raise SettingsError(f"IPALLOC_RANGE6: {error}") from None
        if conflict := describe_route_overlap6(prefix, environment.bridge):
            raise SettingsError(conflict.replace("--ipalloc-range6", "IPALLOC_RANGE6"))


if __name__ == "__main__":
    main()
