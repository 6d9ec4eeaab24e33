"""The router's flags, in the groups of its help: all of Weave Net 2.8, and those of this router.

`weaver --help`, `weave launch --help`, the completion of shells and docs/configuration.md are made from this table;
`settings.py` reads a command line by it.
"""

from collections.abc import Mapping
from typing import NamedTuple

from mesh.base.config import DEFAULT_CONNECTION_LIMIT, DEFAULT_PORT


class Flag(NamedTuple):
    """A flag. `kind`: str, int or bool."""

    name: str
    kind: type
    default: str | int | bool
    help: str
    # The part of Weave Net that the flag belongs to, if this router lacks it.
    missing: str = ""
    # The argument with its unit: "seconds", "address:port".
    value: str = ""
    example: str = ""
    # The default in words, if `default` does not say it.
    default_text: str = ""
    # The default of `weave launch`, if it differs.
    launch_default: str = ""
    # An environment variable with the same meaning for `weave launch`; the flag wins.
    variable: str = ""


class Variable(NamedTuple):
    """An environment variable without a flag. `read_by`: the program or command that reads it."""

    name: str
    read_by: str
    help: str
    default: str = ""
    example: str = ""


_MESH = (
    Flag("host", str, "", "listen only on this local address, and dial from it",
         value="address", example="192.168.1.11", default_text="all addresses"),
    Flag("port", int, DEFAULT_PORT, "TCP and UDP port of the mesh; the next one carries VXLAN",
         value="port", example="7783", variable="WEAVE_PORT"),
    Flag("name", str, "", "name of this peer: six groups of hex digits, unique in the mesh",
         value="name", example="02:00:00:00:00:01", default_text="made from the machine's id, then kept"),
    Flag("nickname", str, "", "name shown to people",
         value="text", example="rack3-node7", default_text="the host's name"),
    Flag("password-file", str, "", "file with one password on each line: the first is used, all are accepted",
         value="file", example="/etc/weave/passwords"),
    Flag("password", str, "", "password of the mesh; a file or the variable keeps it out of the shell's history",
         value="text", example="s3cret", variable="WEAVE_PASSWORD"),
    Flag("password-optional", bool, False, "accept peers without a password, for a change to or from encryption"),
    Flag("trusted-subnets", str, "",
         "do not encrypt frames to peers in these networks, comma-separated; set it on both sides",
         value="networks", example="10.1.0.0/16,10.2.0.0/16"),
    Flag("no-discovery", bool, False, "connect only to the given peers"),
    Flag("conn-limit", int, DEFAULT_CONNECTION_LIMIT, "largest number of connections; 0: no limit",
         value="number", example="400"),
    Flag("mesh-degree", int, 0, "connect to about this many peers and reach the others through them; 0: connect to all",
         value="number", example="16"),
    Flag("min-protocol-version", int, 1, "oldest version of the mesh protocol to accept: 1 or 2",
         value="version", example="2", default_text="1; with a password 2"),
    Flag("resume", bool, False, "connect to the peers of the last run; give no peers with it"),
)  # fmt: skip
_FRAMES = (
    Flag("no-fastdp", bool, False, "carry frames in user space (sleeve), never in the kernel",
         variable="WEAVE_NO_FASTDP"),
    Flag("mtu", str, "0", "MTU of the bridge and of containers; auto: the largest that the underlay permits",
         value="bytes", example="8950", default_text="1376; 65521 over sleeve only", variable="WEAVE_MTU"),
    Flag("weave-bridge", str, "weave", "name of the bridge", value="name", example="weave1"),
    Flag("peer-bridges", str, "", "bridges whose containers are peers and may reach the mesh's ports, comma-separated",
         value="names", example="lxcbr0", default_text="those of the underlay and of virtual machines"),
    Flag("docker-bridge", str, "", "Docker's default bridge: names are served on it, and it cannot reach the overlay",
         value="name", example="docker0", default_text="none; docker0 with --detect-docker",
         variable="DOCKER_BRIDGE"),
    Flag("expect-npc", bool, False, "weave-npc decides which traffic of containers is accepted"),
    Flag("no-masq-local", bool, False, "keep the source address of traffic to containers of this host"),
)  # fmt: skip
_ADDRESSES = (
    Flag("ipalloc-range", str, "", "network for containers' addresses, the same on all hosts; empty: allocate none",
         value="network", example="10.40.0.0/16", launch_default="10.32.0.0/12"),
    Flag("ipalloc-default-subnet", str, "", "subnet for containers without a given one, a part of the range",
         value="network", example="10.40.1.0/24", default_text="the whole range"),
    Flag("ipalloc-range6", str, "", "prefix of IPv6 addresses, 48 to 96 bits, the same on all hosts; auto: a local one",
         value="prefix", example="fd12:3456:789a::/64", default_text="no IPv6"),
    Flag("ip-families", str, "", "address families of containers, the preferred one first: 4,6 or 6,4 or 6",
         value="families", example="6", default_text="4,6 with --ipalloc-range6"),
    Flag("ipalloc-init", str, "", "how the first address ring is created: consensus[=PEERS], seed=NAME,... or observer",
         value="mode", example="consensus=3", default_text="consensus among the given peers"),
    Flag("ipalloc-reclaim", str, "", "take over the addresses of hosts that have been unreachable for this long",
         value="duration", example="24h", default_text="never"),
)  # fmt: skip
_NAMES = (
    Flag("no-dns", bool, False, "run no name server"),
    Flag("dns-domain", str, "weave.local.", "domain of the mesh's names", value="domain", example="corp.internal."),
    Flag("dns-listen-address", str, "0.0.0.0:53", "address of the name server",
         value="address:port", example="172.17.0.1:53", default_text="port 53 of --docker-bridge, or of the bridge"),
    Flag("dns-ttl", int, 1, "how long clients may cache an answer", value="seconds", example="10"),
    Flag("dns-upstream", str, "", "name servers for other domains, comma-separated, instead of those in --resolv-conf",
         value="address[:port]", example="10.0.0.2,10.0.0.3:5353"),
    Flag("resolv-conf", str, "", "file that lists the name servers for other domains",
         value="file", example="/run/systemd/resolve/resolv.conf", launch_default="/etc/resolv.conf"),
    Flag("dns-clients", str, "", "networks that may ask for names besides this host and containers, comma-separated",
         value="networks", example="10.1.0.0/16,10.2.0.9"),
    Flag("dns-fallback-timeout", str, "5s", "time for the other domains' servers to answer, all together",
         value="duration", example="2s"),
)  # fmt: skip
_API = (
    Flag("http-addr", str, "", "HTTP API: address:port, or the path of a unix socket",
         value="address", example="127.0.0.1:6784", default_text="none", launch_default="127.0.0.1:6784",
         variable="WEAVE_HTTP_ADDR"),
    Flag("socket", str, "", "serve the HTTP API on this unix socket, too",
         value="path", example="/run/weave/weaver.sock", launch_default="/run/weave/weaver.sock"),
    Flag("status-addr", str, "", "status, report and metrics, read-only",
         value="address:port", example="0.0.0.0:6782", default_text="none", launch_default="127.0.0.1:6782",
         variable="WEAVE_STATUS_ADDR"),
    Flag("metrics-addr", str, "", "metrics only", value="address:port", example="0.0.0.0:6782", default_text="none"),
    Flag("http-users", str, "", "users who may change the router through the HTTP API: all or root",
         value="users", example="root", default_text="all"),
    Flag("http-names", str, "", "further names of this host that HTTP clients may use, comma-separated",
         value="name", example="node1.example.com", default_text="its host name"),
    Flag("ready-patience", str, "60s", "GET /ready fails after this time without any peer; 0: never",
         value="duration", example="5m"),
    Flag("log-level", str, "info", "debug, info, warning or error", value="level", example="debug"),
    Flag("pkt-debug", bool, False, "log every packet that passes through user space"),
)  # fmt: skip
_DOCKER = (
    Flag("detect-docker", bool, False, "serve the plugin if Docker is installed, and follow Docker's default bridge",
         launch_default="on"),
    Flag("plugin", bool, False, "serve Docker's network plugin: docker run --network weave",
         launch_default="where Docker is installed"),
    Flag("docker-api", str, "/var/run/docker.sock", "socket of Docker's engine; empty: ignore its containers",
         value="path", example="unix:///run/user/docker.sock"),
    Flag("docker-attach", str, "marked", "which containers on Docker's own bridge get an address: marked, all, none",
         value="which", example="all"),
    Flag("plugin-mesh-socket", str, "/run/docker/plugins/weavemesh.sock", "where the engine finds the driver weavemesh",
         value="path"),
    Flag("plugin-socket", str, "/run/docker/plugins/weave.sock",
         "the same driver under its other name, weave; empty: do not serve it", value="path"),
)  # fmt: skip
_HOST = (
    Flag("db-prefix", str, "", "the state file is PREFIXdata.sqlite",
         value="prefix", example="/srv/weave/",
         default_text="/var/lib/weave/weave; /weavedb/weave if /weavedb exists"),
    Flag("no-events", bool, False, "store no events for 'weave events'"),
    Flag("proc-path", str, "/proc", "where the host's /proc is mounted", value="path", example="/host/proc"),
    Flag("host-root", str, "", "where the host's root directory is mounted", value="path", example="/host"),
    Flag("print-peer-name", bool, False, "print the name of this peer and exit"),
    Flag("version", bool, False, "print the version and exit"),
    Flag("help", bool, False, "print this text and exit"),
)  # fmt: skip

GROUPS: Mapping[str, tuple[Flag, ...]] = {
    "Mesh": _MESH,
    "Frames": _FRAMES,
    "Addresses": _ADDRESSES,
    "Names": _NAMES,
    "API and log": _API,
    "Docker": _DOCKER,
    "State and host": _HOST,
}


_PROXY = "the Docker API proxy (use 'docker run --network weave', or '-e WEAVE_CIDR=net:default')"
_MANAGED = "Docker's managed plugin (--plugin serves 'docker run --network weave')"


def _without_effect() -> list[Flag]:
    """Flags of Weave Net that are accepted without effect, for the sake of scripts; and those refused with a reason."""
    flags = [
        Flag("datapath", str, "", "name of the Open vSwitch datapath"),
        Flag("no-bridged-fastdp", bool, False, "Open vSwitch without a bridge"),
        Flag("bufsz", int, 8, "capture buffer in MB"),
        Flag("awsvpc", bool, False, "routes of the VPC instead of the mesh's data paths"),
        Flag("profile", str, "", "directory for profiles", "profiling"),
        Flag("kube-dns-names", bool, False, "names of pods", "names of pods"),
    ]
    for name in ("token", "peer-discovery-url", "advertise-address"):
        flags.append(Flag(name, str, "", "hosted discovery, gone since 2022"))
    for name in ("plugin-v2", "plugin-v2-multicast"):
        flags.append(Flag(name, bool, False, "Docker's managed plugin", _MANAGED))
    labels = ("hostname-from-label", "hostname-match", "hostname-replacement")
    for name in ("H", *labels, "tlscacert", "tlscert", "tlskey"):
        flags.append(Flag(name, str, "", "Docker API proxy", _PROXY))
    proxy = ("proxy", "rewrite-inspect", "no-default-ipalloc", "no-rewrite-hosts", "no-multicast-route", "without-dns")
    for name in (*proxy, "tls", "tlsverify"):
        flags.append(Flag(name, bool, False, "Docker API proxy", _PROXY))
    return flags


WITHOUT_EFFECT: Mapping[str, Flag] = {flag.name: flag for flag in _without_effect()}

VARIABLES = (
    Variable("WEAVE_RUN_DIR", "weave", "directory of the router's pid file and unix socket",
             "/run/weave", "/run/weave-test"),
    Variable("WEAVE_LOG_DIR", "weave launch", "directory of weaver.log", "/var/log/weave", "/var/log"),
    Variable("WEAVE_HTTP_ADDR", "weave", "HTTP API of the router: address:port, or the path of a unix socket",
             "127.0.0.1:6784", "/run/weave/weaver.sock"),
    Variable("WEAVE_NO_BRIDGED_FASTDP", "weave launch", "accepted without effect, like --no-bridged-fastdp"),
    Variable("WEAVE_LOG_FILE", "weaver", "file behind standard output and error; the router rotates it",
             "that of weave launch", "/var/log/weaver.log"),
    Variable("WEAVE_REPLACE", "weaver", "1: replace the running router, almost without interruption"),
    Variable("WEAVE_SLEEVE", "weaver", "python or native: use this implementation of sleeve, or fail",
             "native, if it was built", "python"),
    Variable("WEAVE_NPC_SOCKET", "weave npc, weaver", "socket of weave-npc", "/run/weave/npc.sock", "/tmp/npc.sock"),
    Variable("WEAVE_NPC_PATIENCE", "weaver", "seconds that a starting pod waits for weave-npc to start", "20", "60"),
    Variable("WEAVE_CNI_REPLACE", "weave-kube init", "1: move aside configurations of other networks"),
    Variable("HAIRPIN_MODE", "weave attach, weave setup-cni", "false: a container cannot reach itself by its service",
             "true", "false"),
    Variable("WEAVE_CNI_PLUGIN_DIR", "weave setup-cni", "directory of CNI plugins", "/opt/cni/bin", "/usr/lib/cni"),
    Variable("WEAVE_CNI_CONF_DIR", "weave setup-cni", "directory of CNI configurations",
             "/etc/cni/net.d", "/etc/cni/multus/net.d"),
    Variable("WEAVE_CNI_SOCKET", "CNI plugin", "unix socket of the router", "/run/weave/weaver.sock"),
    Variable("WEAVE_CNI_SPOOL", "CNI plugin", "directory where DEL calls wait for a router", "/var/lib/weave/cni"),
    Variable("WEAVE_CNI_PATIENCE", "CNI plugin", "seconds to wait for a starting router", "30", "60"),
    Variable("NO_COLOR", "weave", "any value: no colours and no bold type on a terminal"),
)  # fmt: skip

FLAGS: Mapping[str, Flag] = {flag.name: flag for group in GROUPS.values() for flag in group} | dict(WITHOUT_EFFECT)
