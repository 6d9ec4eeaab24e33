"""The entry point `weave-kube`: runs a node's router until SIGTERM. `_SUBCOMMANDS` lists its other tasks.

`environment` translates the pod's variables into flags, and `router` starts the router.
"""

import importlib
import logging
import os
import signal
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from weave_py import __version__
from weave_py.kubernetes.node.environment import KubeEnvironment, KubeEnvironmentError, parse_environment
from weave_py.shared.arguments.parser import UsageError
from weave_py.shared.config.flags import FlagError
from weave_py.shared.config.settings import EXIT_USAGE, SettingsError
from weave_py.shared.log import configure_logging

if TYPE_CHECKING:
    from weave_py.shared.kube_api.config import ApiConfig


class _Subcommand(NamedTuple):
    """A sub-command: a function in weave_py that takes the further arguments and returns the exit code."""

    module: str
    function: str
    help: str


_SUBCOMMANDS = {
    "reset": _Subcommand(
        "kubernetes.node.reset", "run_reset", "remove weave from this node, after the DaemonSet was deleted"
    ),
    "hand-back-policy": _Subcommand(
        "kubernetes.node.policy_hand_back",
        "run_policy_hand_back",
        "remove weave-npc's rules once Weave Net has its own",
    ),
    "coredns": _Subcommand(
        "kubernetes.node.coredns", "run_coredns", "add or remove the Service weave-dns and its block in CoreDNS"
    ),
    "corefile": _Subcommand("kubernetes.node.coredns", "run_corefile", "add or remove that block, as a filter"),
    "check": _Subcommand(
        "kubernetes.node.check", "run_check", "the steps of 'kubectl weave check' that run in the image"
    ),
    "plugin": _Subcommand(
        "kubernetes.node.plugin", "run_plugin_step", "other steps of 'kubectl weave' that run in the image"
    ),
    "standalone": _Subcommand("policy.standalone.commands", "run_step", "the steps for weave-npc without the router"),
    "http": _Subcommand(
        "kubernetes.http_policy.agent.process", "run_agent", "run the proxies of HTTPPolicy on this node"
    ),
    "http-off": _Subcommand("kubernetes.http_policy.turn_off", "run_turn_off", "remove those proxies from all nodes"),
    "queries": _Subcommand("kubernetes.queries.responder", "run_responder", "answer the cluster's PolicyQueries"),
    "gateway": _Subcommand("kubernetes.clusters.gateway.process", "run_gateway", "connect this cluster to others"),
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
        from weave_py.shared.arguments.help import format_help, format_rows, print_help

        usage = ["Usage: weave-kube [--<router flag>=<value> ...] [<peer> ...]", "       weave-kube <command> [--help]"]
        rows = [(name, subcommand.help) for name, subcommand in _SUBCOMMANDS.items()]
        commands = format_rows([("init", "prepare the node: kernel modules, sysctls, CNI plugin"), *rows])
        notes = ["The router's flags: weaver --help. Variables: docs/kubernetes/reference.md."]
        print_help(format_help("weave-kube", "the router of this Kubernetes node", usage, commands, notes))
        return 0
    from weave_py.kubernetes.node.start_status import report_failure

    last_error = _LastFatalError()
    log.addFilter(last_error)
    code = _run_container(arguments, log, last_error)
    if code and last_error.text:
        report_failure(os.environ, last_error.text, log)
    return code


class _LastFatalError(logging.Filter):
    """Keeps the text of the last critical line of the log, with which every part of the router gives up."""

    text = ""

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno >= logging.CRITICAL:
            self.text = record.getMessage()
        return True


def _run_container(arguments: Sequence[str], log: logging.Logger, last_error: _LastFatalError) -> int:
    """Prepare the node, run the router, or both."""
    from linux.errors import HostError
    from weave_py.kubernetes.node import init, start_status
    from weave_py.shared.kube_api.errors import KubeError
    from weave_py.shared.store.store import StoreError

    try:
        if list(arguments) == ["init"]:
            start_status.mark_new_node(os.environ, log)
            init.prepare_node(os.environ, log)
            return 0
        environment = parse_environment(os.environ)
        if environment.prepares_node:
            start_status.mark_new_node(os.environ, log)
            init.prepare_node(os.environ, log)
        from weave_py.kubernetes.node.router import run_router

        return run_router(environment, _locate_api_server(environment), arguments, log)
    except FlagError as error:
        print(f"{error}\nSee 'weave-kube --help'.", file=sys.stderr)
        last_error.text = f"{error}; correct EXTRA_ARGS, or the Helm value router.extraArgs"
        return EXIT_USAGE
    except (KubeEnvironmentError, SettingsError, HostError, StoreError, KubeError) as error:
        log.critical("%s", error)
        return 1


def _run_subcommand(name: str, arguments: Sequence[str]) -> int:
    from linux.errors import HostError
    from weave_py.kubernetes.plugin.corefile import CorefileError
    from weave_py.shared.kube_api.errors import KubeError

    module, function, _ = _SUBCOMMANDS[name]
    run: Callable[[Sequence[str]], int] = getattr(importlib.import_module(f"weave_py.{module}"), function)
    try:
        return run(arguments)
    except UsageError as error:
        print(f"{error}\nSee 'weave-kube {name} --help'.", file=sys.stderr)
        return EXIT_USAGE
    except (KubeEnvironmentError, HostError, KubeError, CorefileError) as error:
        print(error, file=sys.stderr)
        return 1


def _locate_api_server(environment: KubeEnvironment) -> ApiConfig | None:
    """Return the API server's address; None if peers are given instead of a cluster. Raises ConfigError."""
    from weave_py.kubernetes.node.subcommand import locate_api_server

    has_cluster = environment.api_server_url or "KUBERNETES_SERVICE_HOST" in os.environ
    return locate_api_server() if has_cluster or environment.peers is None else None


if __name__ == "__main__":
    main()
