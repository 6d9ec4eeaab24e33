"""Flags and environment variables of weave-npc, which include all that Weave Net 2.8 had. Sans-IO."""

import shlex
import sys
from collections.abc import Mapping, Sequence
from ipaddress import ip_address, ip_network

from mesh.base.config import LIMITS
from weave_py.policy.model.annotations import parse_port
from weave_py.policy.model.hosts import Clients, HostGuard, make_node_guard
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.traffic import PortRange
from weave_py.policy.names.addresses import MAX_LIFETIME_S
from weave_py.shared.arguments.fields import ExpectedError, Flag, FlagSet, one_of
from weave_py.shared.arguments.parser import Other, Syntax, UsageError, scan_arguments
from weave_py.shared.kube_api import FROM_CLUSTER, FROM_MESH, NPC_OFF_VALUES
from weave_py.shared.runtime.npc_client import SOCKET

_LOG_LEVELS = ("debug", "info", "warning", "warn", "error", "fatal", "panic")
_MAX_JSON_DENIALS = 1000
_IGNORED_FLAGS = ("max-list-size", "bridge-port-name", "use-legacy-netpol")


def _parse_switch(text: str) -> bool:
    if text.lower() not in ("1", "t", "true", "0", "f", "false"):
        raise ExpectedError("true or false")
    return text.lower() in ("1", "t", "true")


def _parse_addresses(text: str) -> frozenset[bytes]:
    try:
        return frozenset(ip_address(address).packed for address in text.replace(",", " ").split())
    except ValueError:
        raise ExpectedError("IP addresses, comma-separated") from None


def _parse_ports(text: str) -> tuple[PortRange, ...]:
    ports = list(map(parse_port, text.replace(",", " ").split()))
    if None in ports:
        raise ExpectedError("ports such as 22 or 8472/udp, comma-separated")
    return tuple(filter(None, ports))


def _parse_ttl(text: str) -> int:
    if not text.isdecimal() or len(text) > 9 or not 0 < int(text) <= MAX_LIFETIME_S:
        raise ExpectedError(f"1 to {MAX_LIFETIME_S} seconds")
    return int(text)


def _parse_uid(text: str) -> int:
    if not text.isdecimal() or len(text) > 9:
        raise ExpectedError("a numeric user ID")
    return int(text)


def _parse_rate(text: str) -> int:
    if not text.isdecimal() or len(text) > 9 or int(text) > _MAX_JSON_DENIALS:
        raise ExpectedError(f"0 to {_MAX_JSON_DENIALS} lines a second")
    return int(text)


class NpcSettings(FlagSet):
    # fmt: off
    node_name = Flag("--node-name", str, "name of this node", "name", default_text="$HOSTNAME")
    metrics_address = Flag("--metrics-addr", str, "address of metrics and readiness", "address:port", default=":6781")
    log_level = Flag("--log-level", lambda text: one_of(*_LOG_LEVELS)(text.lower()),
        f"least severe messages to log: {', '.join(_LOG_LEVELS)}", "level", default="info")
    allow_multicast = Flag("--allow-mcast", _parse_switch, "must be false: policies always apply to multicast")
    standalone = Flag("--standalone", _parse_switch, "run without the router, over Flannel or the plugin bridge or ptp")
    cni_results = Flag("--cni-results", str, "with --standalone, where the container runtime keeps the results of CNI",
        "directory", default="/var/lib/cni/results")
    bridge = Flag("--bridge", str, "bridge of the pods; with --standalone, the one to expect, or none", "name",
        default="weave")
    hook = Flag("--hook", one_of("", "forward", "postrouting"), "netfilter hook of the rules: forward or postrouting",
        "hook", default_text="chosen by kube-proxy's mode")
    startup_closed = Flag("--startup", lambda text: one_of("closed", "open")(text) == "closed",
        "closed: a pod starts only when its rules are in force; open: it may start unfiltered", "mode",
        default="closed")
    keep_established = Flag("--established", lambda text: one_of("cut", "keep")(text) == "keep",
        "cut: end connections that policy no longer allows; keep: let them finish", "action", default="cut")
    watches_all_pods = Flag("--pod-labels", lambda text: one_of("nodes", "api-server")(text) == "api-server",
        "above 256 nodes, the source of other nodes' pod labels: nodes, or api-server at a high cost", "source",
        default="nodes")
    drop_unknown = Flag("--unknown", lambda text: one_of("pass", "drop")(text) == "drop",
        "pass or drop packets to addresses in --ipalloc-range that no pod or node has", "action", default="pass")
    pod_ranges = Flag("--ipalloc-range", str, "with --unknown=drop: networks of pods, comma-separated", "networks",
        default_text="$IPALLOC_RANGE or the routers' range, and $IPALLOC_RANGE6")
    blocks_match_bridges = Flag("--ipblocks-match-bridges", _parse_switch,
        "an ipBlock that admits a node also admits its address on the pods' network")
    hosts = Flag("--hosts", _parse_switch, "let the NetworkPolicies of the namespace weave-hosts guard the nodes")
    open_to_all = Flag("--open-to-everybody", _parse_ports, "with --hosts: ports that no policy closes", "ports",
        default="6443")
    open_to_underlay = Flag("--open-to-underlay", _parse_ports, "with --hosts: ports that policies close only to pods",
        "ports", default="22")
    open_to_nodes = Flag("--open-to-nodes", _parse_ports,
        "with --hosts: ports that no policy closes to nodes and API servers", "ports", default="2379,2380,10250")
    dns_servers = Flag("--dns-servers", _parse_addresses,
        "DNS servers that rules with domain names trust, comma-separated", "addresses",
        default_text="the cluster's DNS and NodeLocal DNS")
    dns_min_ttl = Flag("--dns-min-ttl", _parse_ttl, "least time for which a lookup allows its addresses", "seconds",
        default="300")
    counts_flows = Flag("--flows", _parse_switch, "count flows for 'weave npc flows'; =false turns it off",
        default="true")
    flow_history = Flag("--flow-history", str, "file that keeps the observed flows", "file",
        default_text="$WEAVE_FLOW_HISTORY, or beside the socket")
    json_denials = Flag("--json-denials", _parse_rate,
        "write denied connections to standard output as JSON, at most this many a second", "lines", default="0")
    http_policy = Flag("--http-policy", _parse_switch, "enforce HTTPPolicies, together with weave-http")
    socket_path = Flag("--socket", str, "unix socket for the router and 'weave npc'", "path", default=SOCKET)
    user = Flag("--user", _parse_uid, "run as this user, with only CAP_NET_ADMIN and without the token; 0: do not",
        "uid", default="0", default_text="$WEAVE_NPC_USER, or 0")
    started_file = Flag("--started-file", str, "file that it creates once it can replace a running weave-npc", "file",
        default_text="$WEAVE_NPC_STARTED_FILE")
    api_server_url = Flag("--api-server", str, "URL of the API server", "url",
        default_text="from the pod's environment")
    token_file = Flag("--token-file", str, "with --api-server: file with a bearer token", "file")
    ca_file = Flag("--ca-file", str, "with --api-server: file with the CA certificates that verify it", "file")
    help = Flag("--help", _parse_switch, "print this text and exit", aliases=["-h"])
    # fmt: on

    # Networks in which only the addresses of known pods and nodes can be reached.
    closed_networks: tuple[Network, ...] = ()
    # Whether the cluster's podSubnet, and the routers' range, are still to be added to them.
    closes_pod_subnet = False
    closes_mesh_range = False
    enforce = True
    # The number of nodes above which the cluster is large, as its mesh is sparse.
    sparse_above = LIMITS.sparse_above
    guard: HostGuard | None = None
    # Flags and variables of Weave Net that were given and have no effect.
    ignored: tuple[str, ...] = ()


def parse_settings(arguments: Sequence[str], environment: Mapping[str, str]) -> NpcSettings:
    """Parse a command line, followed by the variable EXTRA_ARGS. `--help` prints and exits. Raises UsageError."""
    settings, unmatched = NpcSettings(), []
    settings.texts = {
        NpcSettings.node_name: environment.get("HOSTNAME", ""),
        NpcSettings.pod_ranges: _read_ranges(environment),
        NpcSettings.flow_history: environment.get("WEAVE_FLOW_HISTORY", ""),
        NpcSettings.started_file: environment.get("WEAVE_NPC_STARTED_FILE", ""),
        NpcSettings.user: environment.get("WEAVE_NPC_USER") or "0",
    }
    NpcSettings.user.parse_value(settings.texts[NpcSettings.user])
    extra_arguments = shlex.split(environment.get("EXTRA_ARGS", ""))
    for flag, text in scan_arguments([*arguments, *extra_arguments], NpcSettings.list_flags(), Syntax.NPC):
        if isinstance(flag, Other):
            unmatched.append(text)
        elif flag is NpcSettings.help:
            _print_help()
            sys.exit(0)
        else:
            flag.parse_value(text)
            settings.texts[flag] = text
    ignored = [text for text in unmatched if text.lstrip("-").partition("=")[0] in _IGNORED_FLAGS]
    # Operands are tolerated beside an ignored flag, because they may be its value.
    if unknown := [text for text in unmatched if text not in ignored and (text.startswith("-") or not ignored)]:
        raise UsageError(f"flag provided but not defined: {unknown[0]}")
    if not settings.node_name:
        raise UsageError("no node name: give --node-name or HOSTNAME")
    if settings.allow_multicast:
        raise UsageError("--allow-mcast would pass the policies: remove it, and allow UDP between the pods")
    if settings.drop_unknown:
        cidrs = [cidr.strip() for cidr in settings.pod_ranges.split(",")]
        settings.closes_pod_subnet = FROM_CLUSTER in cidrs
        settings.closes_mesh_range = FROM_MESH in cidrs
        try:
            settings.closed_networks = tuple(
                ip_network(cidr, strict=False) for cidr in cidrs if cidr not in (FROM_CLUSTER, FROM_MESH)
            )
        except ValueError as error:
            raise UsageError(f"--ipalloc-range: {error}") from error
    settings.enforce = environment.get("EXPECT_NPC") not in NPC_OFF_VALUES
    settings.sparse_above = int(environment.get("WEAVE_TEST_SPARSE_ABOVE") or settings.sparse_above)
    if settings.standalone and (settings.drop_unknown or not settings.enforce):
        raise UsageError("--standalone excludes --unknown=drop and EXPECT_NPC=0: remove them")
    if NpcSettings.cni_results in settings.texts and not settings.standalone:
        raise UsageError("--cni-results needs --standalone: remove it")
    settings.guard = _make_guard(settings)
    settings.ignored = (*ignored, "IPTABLES_BACKEND") if environment.get("IPTABLES_BACKEND") else tuple(ignored)
    return settings


def _make_guard(settings: NpcSettings) -> HostGuard | None:
    ports = settings.open_to_all, settings.open_to_underlay, settings.open_to_nodes
    if settings.hosts:
        kept_open = dict(zip((Clients.ALL, Clients.UNDERLAY, Clients.NODES), ports, strict=True))
        return make_node_guard(kept_open, has_router=not settings.standalone)
    if given := [flag.name for flag in settings.texts if flag.name.startswith("--open-to-")]:
        raise UsageError(f"{given[0]} needs --hosts: remove it")
    return None


def _read_ranges(environment: Mapping[str, str]) -> str:
    """The router's address ranges. An IPv6 prefix that it derives from the ring (`auto`) is unknown here."""
    ranges = [environment.get("IPALLOC_RANGE") or FROM_MESH, environment.get("IPALLOC_RANGE6", "")]
    return ",".join(cidr for cidr in ranges if cidr and cidr != "auto")


def _print_help() -> None:
    from weave_py.shared.arguments.help import format_help, format_options, print_help

    purpose, usage = "Kubernetes network policy for the pods of this node", "Usage: weave-npc [--<flag>=<value> ...]"
    ignored = f"Flags of Weave Net that are accepted without effect: --{' --'.join(_IGNORED_FLAGS)}"
    print_help(format_help("weave-npc", purpose, [usage], format_options("Flags", NpcSettings.list_flags()), [ignored]))
