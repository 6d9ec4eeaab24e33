"""Flags and environment variables of weave-npc: those of Weave Net 2.8, and our own."""

import argparse
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_network

from weave_py.npc import SOCKET
from weave_py.npc.model.ranges import Network

# Those of Weave Net, in any case.
LEVELS = ("debug", "info", "warning", "warn", "error", "fatal", "panic")
_IGNORED = ("max-list-size", "bridge-port-name", "use-legacy-netpol")


class UsageError(Exception):
    """The command line is invalid."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of weave-npc.

    `hook` empty: chosen by kube-proxy's mode. `closed`: networks of which only known addresses can be reached.
    """

    node: str
    metrics: str = ":6781"
    level: str = "info"
    multicast: bool = True
    bridge: str = "weave"
    hook: str = ""
    startup_closed: bool = True
    keep_established: bool = False
    closed: tuple[Network, ...] = ()
    socket: str = SOCKET
    url: str = ""
    token: str = ""
    ca: str = ""
    enforce: bool = True
    ignored: tuple[str, ...] = ()


def parse(arguments: Sequence[str], environment: Mapping[str, str]) -> Settings:
    """Parse a command line, followed by the variable EXTRA_ARGS. Raises UsageError."""
    words = [*arguments, *shlex.split(environment.get("EXTRA_ARGS", ""))]
    given, rest = _parser(environment).parse_known_args([_one_dash(word) for word in words])
    ignored = [word for word in rest if word.lstrip("-").partition("=")[0] in _IGNORED]
    # The argument of an ignored flag may stand behind it.
    unknown = [word for word in rest if word.startswith("-") and word not in ignored]
    if unknown or (rest and not ignored):
        raise UsageError(f"flag provided but not defined: {(unknown or rest)[0]}")
    if environment.get("IPTABLES_BACKEND"):
        ignored.append("IPTABLES_BACKEND")
    if not given.node_name:
        raise UsageError("no node name: give --node-name or HOSTNAME")
    return Settings(
        node=given.node_name,
        metrics=given.metrics_addr,
        level=given.log_level,
        multicast=given.allow_mcast,
        bridge=given.bridge,
        hook=given.hook,
        startup_closed=given.startup == "closed",
        keep_established=given.established == "keep",
        closed=_networks(given.ipalloc_range) if given.unknown == "drop" else (),
        socket=given.socket,
        url=given.api_server,
        token=given.token_file,
        ca=given.ca_file,
        enforce=environment.get("EXPECT_NPC", "1") not in ("0", "false"),
        ignored=tuple(ignored),
    )


def _one_dash(word: str) -> str:
    """Accept flags with one dash, like Go."""
    return f"-{word}" if word.startswith("-") and not word.startswith("--") and len(word) > 2 else word


def _networks(text: str) -> tuple[Network, ...]:
    try:
        return tuple(ip_network(each.strip(), strict=False) for each in text.split(","))
    except ValueError as error:
        raise UsageError(f"--ipalloc-range: {error}") from error


def _ranges(environment: Mapping[str, str]) -> str:
    """The router's ranges, as far as the environment tells them: it may derive its IPv6 prefix from the ring."""
    both = [environment.get("IPALLOC_RANGE") or "10.32.0.0/12", environment.get("IPALLOC_RANGE6", "")]
    return ",".join(each for each in both if each and each != "auto")


def _boolean(text: str) -> bool:
    if text.lower() in ("1", "t", "true"):
        return True
    if text.lower() in ("0", "f", "false"):
        return False
    raise argparse.ArgumentTypeError(f"{text!r} is neither true nor false")


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> None:  # type: ignore[override]
        raise UsageError(message)


def _parser(environment: Mapping[str, str]) -> argparse.ArgumentParser:
    made = _Parser("weave-npc", description="Kubernetes network policy for the pods of this node.", allow_abbrev=False)
    add = made.add_argument
    add("--metrics-addr", default=":6781", help="address of metrics and readiness (default: %(default)s)")
    level = "least severe messages to log (default: %(default)s)"
    add("--log-level", default="info", type=str.lower, choices=LEVELS, help=level)
    add("--allow-mcast", type=_boolean, default=True, nargs="?", const=True, help="let multicast pass (default: true)")
    add("--node-name", default=environment.get("HOSTNAME", ""), help="name of this node (default: $HOSTNAME)")
    add("--bridge", default="weave", help="bridge of the pods (default: %(default)s)")
    add(
        "--hook",
        default="",
        choices=("", "forward", "postrouting"),
        help="where in the kernel's packet path the rules stand (default: as kube-proxy's mode needs)",
    )
    add(
        "--startup",
        default="closed",
        choices=("closed", "open"),
        help="closed: a pod starts only when its rules are in force; open: it may start unfiltered (default: closed)",
    )
    add(
        "--established",
        default="cut",
        choices=("cut", "keep"),
        help="cut: end connections that policy no longer allows; keep: let them finish (default: cut)",
    )
    add(
        "--unknown",
        default="pass",
        choices=("pass", "drop"),
        help="packets to an address of --ipalloc-range that no pod and no node has (default: %(default)s)",
    )
    add(
        "--ipalloc-range",
        default=_ranges(environment),
        help="with --unknown=drop: networks of pods, comma-separated (default: $IPALLOC_RANGE, $IPALLOC_RANGE6; "
        "%(default)s)",
    )
    add("--socket", default=SOCKET, help="unix socket for the router and 'weave npc' (default: %(default)s)")
    add("--api-server", default="", help="URL of the API server (default: that of the pod's environment)")
    add("--token-file", default="", help="with --api-server: file with a bearer token")
    add("--ca-file", default="", help="with --api-server: file with the CA certificates to verify it by")
    return made
