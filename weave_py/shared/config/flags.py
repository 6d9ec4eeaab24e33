"""The router's flags: all of Weave Net 2.8, and those that weave_py adds. Each class is one section of the help.

A new flag is one field here. `Settings` inherits and validates it, and `script/generate` adds it to the shell
completion, the manual page and docs/reference/configuration.md. A flag whose default is an `int` has Go's integer
syntax.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from mesh.base.config import DEFAULT_CONNECTION_LIMIT, DEFAULT_PORT
from weave_py.shared.arguments.fields import Flag, FlagSet, InvalidValueError, RefusedValueError, one_of
from weave_py.shared.arguments.parser import MissingValueError, Other, Syntax, scan_arguments
from weave_py.shared.config import values
from weave_py.shared.config.values import parse_count, parse_duration, parse_list, parse_negated_switch, parse_switch

OPTIONAL_VARIABLE = "WEAVE_PASSWORD_OPTIONAL"
_REDACTED = "<redacted>"
_MAX_INTEGER_DIGITS = 20


# fmt: off
class MeshFlags(FlagSet):
    host = Flag("--host", values.parse_host, "listen only on this local address, and connect from it", "address",
        example="192.168.1.11", default_text="all addresses")
    port = Flag("--port", values.parse_port, "TCP and UDP port of the mesh; the next port carries VXLAN", "port",
        default=DEFAULT_PORT, example="7783", variable="WEAVE_PORT")
    name = Flag("--name", values.parse_own_name, "peer name: six groups of hex digits, unique in the mesh", "name",
        example="02:00:00:00:00:01", default_text="derived from the machine ID, then stored")
    nickname = Flag("--nickname", values.parse_nickname, "display name of this peer", "text",
        example="rack3-node7", default_text="the host name")
    password_file = Flag("--password-file", str, "file with one password per line: the first is used, all are accepted",
        "file", example="/etc/weave/passwords")
    password = Flag("--password", str, "password of the mesh; a file or the variable keeps it out of the shell history",
        "text", example="s3cret", variable="WEAVE_PASSWORD")
    password_optional = Flag("--password-optional", parse_switch,
        "let everybody join without a password, unencrypted; a first host then generates none")
    key_file = Flag("--key-file", str, "this host's key, which 'weave join' writes; peers must then prove theirs",
        "file", example="/etc/weave/host-key")
    keys_optional = Flag("--keys-optional", parse_switch,
        "accept peers without a key, to migrate to or from host keys; also permits a start without one")
    trusted_subnets = Flag("--trusted-subnets", values.parse_trusted_subnets,
        "do not encrypt frames to peers in these networks, comma-separated; set it on both sides", "networks",
        example="10.1.0.0/16,10.2.0.0/16")
    discovery = Flag("--no-discovery", parse_negated_switch, "connect only to the given peers")
    nat_traversal = Flag("--no-nat-traversal", parse_negated_switch,
        "make no direct links through NAT gateways; other peers relay instead")
    excluded_underlay = Flag("--exclude-underlay", values.parse_networks_and_interfaces,
        "offer no addresses of these networks and interfaces, and seek no peers there; comma-separated", "list",
        example="10.8.0.0/16,tailscale0")
    fwmark = Flag("--fwmark", values.parse_fwmark,
        "firewall mark of control connections and sleeve, so that routing rules can exempt them", "mark",
        example="0x57", default_text="0x57 with --key-file or --accept-routes, else none")
    conn_limit = Flag("--conn-limit", parse_count, "most connections, except those on demand; 0: no limit", "number",
        default=DEFAULT_CONNECTION_LIMIT, example="2000")
    mesh_degree = Flag("--mesh-degree", lambda text: parse_count(text) or None,
        "connect to about this many peers and reach the others through them; 0: all, up to 256 peers", "number",
        default=0, example="16")
    min_protocol_version = Flag("--min-protocol-version", values.parse_protocol_version,
        "oldest version of the mesh protocol to accept: 1 or 2", "version",
        default=1, example="2", default_text="1; with a password 2")
    resume = Flag("--resume", parse_switch, "connect to the previous router's peers; give no peers with this flag")


class FrameFlags(FlagSet):
    fastdp = Flag("--no-fastdp", parse_negated_switch, "forward frames in user space (sleeve), never in the kernel",
        variable="WEAVE_NO_FASTDP")
    tcp_fallback = Flag("--no-tcp-fallback", parse_negated_switch,
        "never send frames over TCP, even to a peer that UDP cannot reach")
    flow_cache = Flag("--flow-cache", one_of("auto", "on", "off"),
        "let known flows skip the bridge: auto, on (also changes a conntrack setting of the host), off", "mode",
        default="auto", example="on", variable="WEAVE_FLOW_CACHE")
    direct_routing = Flag("--direct-routing", one_of("auto", "routed", "off"),
        "send without encapsulation: auto (on one segment), routed (also through routers), off", "mode",
        default="off", example="auto", variable="WEAVE_DIRECT_ROUTING")
    dscp = Flag("--dscp", values.parse_dscp, "DSCP of the outer headers of sleeve and fastdp: 0 to 63", "number",
        default="0", example="46")
    mtu = Flag("--mtu", values.parse_mtu,
        "MTU of the bridge and of containers; auto: fit the underlay, but at most 1376 without jumbo frames",
        "bytes", default="0", example="8950", default_text="the mesh's; 65521 over sleeve only",
        variable="WEAVE_MTU")
    bridge = Flag("--weave-bridge", values.parse_interface_name, "name of the bridge", "name",
        default="weave", example="weave1")
    peer_bridges = Flag("--peer-bridges", values.parse_interface_names,
        "bridges whose containers are peers and may reach the mesh's ports, comma-separated", "names",
        example="lxcbr0", default_text="those of the underlay and of virtual machines")
    docker_bridge = Flag("--docker-bridge", lambda name: name and values.parse_interface_name(name),
        "Docker's default bridge: DNS is served on it, and it cannot reach the overlay", "name",
        example="docker0", default_text="none; docker0 with --detect-docker", variable="DOCKER_BRIDGE")
    expect_npc = Flag("--expect-npc", parse_switch, "weave-npc decides which container traffic is accepted")
    no_masq_local = Flag("--no-masq-local", parse_switch, "keep the source address of traffic to local containers")
    no_masq_to = Flag("--no-masq-to", values.parse_networks,
        "keep containers' source addresses in traffic to these networks, comma-separated", "networks",
        example="10.1.0.0/16,fd00:1::/48")
    route_from = Flag("--route-from", values.parse_networks,
        "once exposed, route into the mesh for machines in these networks, comma-separated", "networks",
        example="192.168.1.0/24", default_text="a cluster's nodes; all with --export-routes")
    route_to = Flag("--route-to", values.parse_networks,
        "once exposed, route the mesh's other hosts to these networks, comma-separated", "networks",
        example="192.168.1.0/24", default_text="none")
    accept_routes = Flag("--accept-routes", values.parse_accepted_routes,
        "use other hosts' routes only within these networks and DNS domains, comma-separated, or 'none'", "list",
        example="192.168.7.0/24", default_text="the approved ones; none without an authority")
    export_routes = Flag("--export-routes", values.parse_route_table,
        "list this host's container addresses in this routing table, for a BGP daemon", "table",
        example="200", default_text="no export")


class AddressFlags(FlagSet):
    ipalloc_range = Flag("--ipalloc-range", values.parse_subnet,
        "network for container addresses, the same on all hosts; a host keeps it; empty: allocate none", "network",
        example="10.40.0.0/16", launch_default="10.32.0.0/12")
    ipalloc_default_subnet = Flag("--ipalloc-default-subnet", values.parse_subnet,
        "subnet of the range for containers that request no other", "network",
        example="10.40.1.0/24", default_text="the whole range")
    ipalloc_range6 = Flag("--ipalloc-range6", str,
        "IPv6 prefix of 48 to 96 bits, the same on all hosts; auto: a unique local prefix", "prefix",
        example="fd12:3456:789a::/64", default_text="no IPv6")
    family_order = Flag("--ip-families", str, "address families of containers, the preferred first: 4,6 or 6,4 or 6",
        "families", example="6", default_text="4,6 with --ipalloc-range6")
    ipalloc_init = Flag("--ipalloc-init", values.parse_ring_init,
        "how the first address ring is created: consensus[=PEERS], seed=NAME,... or observer", "mode",
        example="consensus=3", default_text="consensus among the given peers")
    ipalloc_reclaim = Flag("--ipalloc-reclaim", lambda text: parse_duration(text) if text else None,
        "take over the addresses of hosts that have been unreachable for this long", "duration",
        example="24h", default_text="never")


class DnsFlags(FlagSet):
    no_dns = Flag("--no-dns", parse_switch, "run no DNS server")
    dns_domain = Flag("--dns-domain", str, "domain of the mesh's DNS records", "domain",
        default="weave.local.", example="corp.internal.")
    dns_listen_address = Flag("--dns-listen-address", str, "address of the DNS server", "address:port",
        example="172.17.0.1:53", default_text="port 53 of --docker-bridge, or of the bridge")
    dns_ttl = Flag("--dns-ttl", parse_count, "how long clients may cache a record", "seconds", default=1, example="10")
    dns_upstream = Flag("--dns-upstream", parse_list,
        "DNS servers for other domains, comma-separated, instead of those in --resolv-conf", "address[:port]",
        example="10.0.0.2,10.0.0.3:5353")
    resolv_conf = Flag("--resolv-conf", str, "file that lists the DNS servers for other domains", "file",
        example="/run/systemd/resolve/resolv.conf", launch_default="/etc/resolv.conf")
    dns_clients = Flag("--dns-clients", lambda text: tuple(text.split(",")),
        "networks that may send queries besides this host and containers, comma-separated", "networks",
        example="10.1.0.0/16,10.2.0.9")
    systemd_resolved = Flag("--systemd-resolved", parse_switch,
        "make systemd-resolved send this host's queries for the mesh's domain to the router")
    dns_fallback_timeout = Flag("--dns-fallback-timeout", parse_duration,
        "total time to wait for the DNS servers of other domains", "duration", default="5s", example="2s")


class ApiFlags(FlagSet):
    http_address = Flag("--http-addr", str, "HTTP API: address:port, or the path of a unix socket", "address",
        example="127.0.0.1:6784", default_text="none", launch_default="127.0.0.1:6784", variable="WEAVE_HTTP_ADDR")
    socket_path = Flag("--socket", str, "also serve the HTTP API on this unix socket", "path",
        example="/run/weave/weaver.sock", launch_default="/run/weave/weaver.sock")
    status_address = Flag("--status-addr", str, "serve status, report and metrics, read-only", "address:port",
        example="0.0.0.0:6782", default_text="none", launch_default="127.0.0.1:6782", variable="WEAVE_STATUS_ADDR")
    metrics_address = Flag("--metrics-addr", str, "serve metrics only", "address:port",
        example="0.0.0.0:9782", default_text="none")
    http_users = Flag("--http-users", values.parse_http_users,
        "users who may change the router through the HTTP API: all or root", "users", default="root", example="all")
    http_names = Flag("--http-names", parse_list, "additional host names that HTTP clients may use, comma-separated",
        "name", example="node1.example.com", default_text="the host name")
    ready_patience = Flag("--ready-patience", values.parse_time_limit,
        "the router is not ready after this time without any peer; 0: never",
        "duration", default="60s", example="5m")
    log_level = Flag("--log-level", values.parse_log_level, "debug, info, warning or error", "level",
        default="info", example="debug")
    packet_debug = Flag("--pkt-debug", parse_switch, "log every packet that passes through user space")


class DockerFlags(FlagSet):
    detect_docker = Flag("--detect-docker", parse_switch,
        "serve the plugin if Docker is installed, and watch Docker's default bridge", launch_default="on")
    plugin = Flag("--plugin", parse_switch, "serve Docker's network plugin: docker run --network weave",
        launch_default="where Docker is installed")
    docker_api = Flag("--docker-api", values.parse_engine_socket,
        "socket of the Docker engine; empty: ignore its containers", "path",
        default="/var/run/docker.sock", example="unix:///run/user/docker.sock")
    docker_attach = Flag("--docker-attach", one_of("marked", "all", "none"),
        "which containers on Docker's own bridge get an address: marked, all, none", "which",
        default="marked", example="all")
    plugin_mesh_socket = Flag("--plugin-mesh-socket", values.parse_plugin_socket, "socket of the driver weavemesh",
        "path", default="/run/docker/plugins/weavemesh.sock")
    plugin_socket = Flag("--plugin-socket", values.parse_plugin_socket,
        "socket of the same driver under the name weave; empty: do not serve it", "path",
        default="/run/docker/plugins/weave.sock")


class HostFlags(FlagSet):
    host_config = Flag("--host-config", parse_switch,
        "add the flags, peers and variables of /etc/default/weave, as 'weave launch' always does")
    db_prefix = Flag("--db-prefix", str, "the state file is PREFIXdata.sqlite", "prefix",
        example="/srv/weave/", default_text="/var/lib/weave/weave; /weavedb/weave if /weavedb exists")
    events = Flag("--no-events", parse_negated_switch, "store no events for 'weave events'")
    proc_path = Flag("--proc-path", str, "mount point of the host's /proc", "path",
        default="/proc", example="/host/proc")
    host_root = Flag("--host-root", str, "mount point of the host's root directory", "path", example="/host")
    print_peer_name = Flag("--print-peer-name", parse_switch, "print the name of this peer and exit")
    version = Flag("--version", parse_switch, "print the version and exit")
    help = Flag("--help", parse_switch, "print this text and exit", aliases=["-h"])
# fmt: on


class LegacyFlags(FlagSet):
    """Flags of Weave Net that the router refuses or ignores. They are parsed, so that scripts keep working."""

    datapath = Flag("--datapath", str, value="name")
    no_bridged_fastdp = Flag("--no-bridged-fastdp", parse_switch, variable="WEAVE_NO_BRIDGED_FASTDP")
    capture_buffer_size = Flag("--bufsz", int, value="megabytes", default=8)
    awsvpc = Flag("--awsvpc", parse_switch)
    profile = Flag("--profile", str, value="directory")
    kube_dns_names = Flag("--kube-dns-names", parse_switch)
    token = Flag("--token", str, value="token")
    peer_discovery_url = Flag("--peer-discovery-url", str, value="url")
    advertise_address = Flag("--advertise-address", str, value="address")


def _declare_ignored(switches: str, with_value: str = "") -> list[Flag[Any]]:
    flags: list[Flag[Any]] = [Flag(f"--{name}", str, value="text") for name in with_value.split()]
    return flags + [Flag(f"--{name}", parse_switch) for name in switches.split()]


_MANAGED_PLUGIN_FLAGS = _declare_ignored("plugin-v2 plugin-v2-multicast")
_PROXY_FLAGS = _declare_ignored(
    "proxy rewrite-inspect no-default-ipalloc no-rewrite-hosts no-multicast-route without-dns tls tlsverify",
    with_value="H hostname-from-label hostname-match hostname-replacement tlscacert tlscert tlskey",
)
# Features of Weave Net that weave_py lacks, with their replacements, and the flags that ask for them.
_MISSING_FEATURES: Mapping[str, Sequence[Flag[Any]]] = {
    "Docker's managed plugin (--plugin serves 'docker run --network weave')": _MANAGED_PLUGIN_FLAGS,
    "names of pods": [LegacyFlags.kube_dns_names],
    "profiling": [LegacyFlags.profile],
    "the Docker API proxy (use 'docker run --network weave', or '-e WEAVE_CIDR=net:default')": _PROXY_FLAGS,
}
WITHOUT_EFFECT = (*LegacyFlags.list_flags(), *_MANAGED_PLUGIN_FLAGS, *_PROXY_FLAGS)
GROUPS: Mapping[str, tuple[Flag[Any], ...]] = {
    "Mesh": MeshFlags.list_flags(),
    "Frames": FrameFlags.list_flags(),
    "Addresses": AddressFlags.list_flags(),
    "Names": DnsFlags.list_flags(),
    "API and log": ApiFlags.list_flags(),
    "Docker": DockerFlags.list_flags(),
    "State and host": HostFlags.list_flags(),
}
FLAGS = tuple(flag for group in GROUPS.values() for flag in group)
# The help shows these first.
USUAL: tuple[Flag[Any], ...] = (
    MeshFlags.password_file, AddressFlags.ipalloc_range, AddressFlags.ipalloc_init, MeshFlags.nickname, FrameFlags.mtu,
    MeshFlags.resume,
)  # fmt: skip
# The lists of a repeated flag add up. Of any other flag the last value counts, as in Weave Net.
CUMULATIVE_FLAGS = frozenset(
    (MeshFlags.excluded_underlay, FrameFlags.route_from, FrameFlags.route_to, FrameFlags.accept_routes)
)
# It does not collide with the marks of kube-proxy, Tailscale, wg-quick and Weave Net.
_ROUTES_MARK = 0x57


class ConfigError(Exception):
    """The host's configuration cannot be read; the text is one line."""


class FlagError(Exception):
    """The command line cannot be parsed. The text is Weave Net's, which scripts know; `reason` is for people."""

    def __init__(self, text: str, reason: str, suggestion: str = "") -> None:
        super().__init__(text)
        self.reason, self.suggestion = reason, suggestion

    def describe(self, program: str, *, plain: bool) -> str:
        """The lines to print: the plain reason with a pointer to the help of `program`, or Weave Net's lines."""
        if plain:
            return "\n".join(filter(None, (f"{program}: {self.reason}", self.suggestion, f"See '{program} --help'.")))
        return "\n".join(filter(None, (str(self), "See 'weave --help'.", self.suggestion)))


class Flags(MeshFlags, FrameFlags, AddressFlags, DnsFlags, ApiFlags, DockerFlags, HostFlags, LegacyFlags):
    """A router's command line with valid syntax. `Settings` also validates the values. Raises FlagError."""

    def __init__(self, arguments: Sequence[str]) -> None:
        self.arguments = tuple(arguments)
        self.texts = {}
        self.operands: list[str] = []
        try:
            for flag, text in scan_arguments(arguments, FLAGS + WITHOUT_EFFECT, Syntax.GO):
                if flag is Other.UNKNOWN_OPTION:
                    raise _describe_unknown_flag(text.partition("=")[0])
                if flag is Other.OPERAND:
                    self.operands.append(text)
                else:
                    _check_syntax(flag, text)
                    earlier = self.texts.get(flag) if flag in CUMULATIVE_FLAGS else ""
                    self.texts[flag] = f"{earlier},{text}" if earlier and text else text
        except MissingValueError as error:
            raise FlagError(f"flag needs an argument: {error.option_name}", str(error)) from None

    @property
    def given(self) -> Mapping[str, str]:
        """The given values by flag name without dashes, sorted, with secrets redacted."""
        texts = self.texts | {secret: _REDACTED for secret in (Flags.password, Flags.token) if secret in self.texts}
        return dict(sorted((flag.name.lstrip("-"), text) for flag, text in texts.items()))

    def read_optional_variable(self, environment: Mapping[str, str]) -> None:
        """Let the variable stand for `--password-optional`, unless that is given. Raises InvalidValueError."""
        if (text := environment.get(OPTIONAL_VARIABLE)) and Flags.password_optional not in self.texts:
            if text not in values.BOOLEANS:
                raise InvalidValueError(f"{OPTIONAL_VARIABLE}: expected 1 or 0, got {text!r}")
            if parse_switch(text):
                self.texts[Flags.password_optional], self.password_optional = "true", True

    @property
    def requires_keys(self) -> bool:
        return bool(self.key_file) and not self.keys_optional

    @property
    def router_mark(self) -> int:
        """The mark of the router's packets. A host that may use routes needs one, since they could contain a peer."""
        return self.fwmark or (_ROUTES_MARK if self.key_file or self.accept_routes else 0)

    @property
    def missing(self) -> tuple[str, ...]:
        """The features of Weave Net that the flags ask for and weave_py lacks."""
        enabled = {flag for flag in WITHOUT_EFFECT if flag in self.texts and flag.parse_value(self.texts[flag])}
        return tuple(feature for feature, flags in _MISSING_FEATURES.items() if enabled.intersection(flags))


def _check_syntax(flag: Flag[Any], text: str) -> None:
    """Refuse a malformed boolean or integer with the message of Go's flag package."""
    if not flag.value and text not in values.BOOLEANS:
        noun, function, expected, problem = "boolean value", "ParseBool", "true or false", "invalid syntax"
    elif not isinstance(flag.default, int):
        return
    elif not re.fullmatch(r"[-+]?[0-9]+", text):
        noun, function, expected, problem = "value", "ParseInt", "a whole number", "invalid syntax"
    elif len(text) > _MAX_INTEGER_DIGITS or abs(int(text)) >= 1 << 63:
        noun, function, expected, problem = "value", "ParseInt", "a smaller number", "value out of range"
    else:
        return
    go_text = f'invalid {noun} "{text}" for flag {flag.name}: strconv.{function}: parsing "{text}": {problem}'
    cause = RefusedValueError(flag, expected, text)
    raise FlagError(go_text, str(cause)) from cause


def _describe_unknown_flag(name: str) -> FlagError:
    from weave_py.shared.arguments.help import suggest_spelling

    # `--iprange` is the name of `--ipalloc-range` before Weave Net 1.1.
    suggestion = suggest_spelling(name, ["--iprange", *(flag.name for flag in FLAGS)])
    suggestion = suggestion.replace("--iprange", Flags.ipalloc_range.name)
    return FlagError(f"flag provided but not defined: {name}", f"unknown flag {name}", suggestion)
