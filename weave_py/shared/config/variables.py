"""The environment variables that have no flag, for the manual page and docs/reference/configuration.md."""

from typing import NamedTuple


class Variable(NamedTuple):
    """An environment variable."""

    name: str
    read_by: str  # the program or command that reads it
    help: str
    default: str = ""
    example: str = ""


VARIABLES = (
    Variable("WEAVE_CONFIG", "weave launch, weaver --host-config", "the host's configuration",
             "/etc/default/weave", "/srv/weave/config"),
    Variable("WEAVE_PASSWORD_OPTIONAL", "weave launch, weaver, weave-kube", "1: as --password-optional"),
    Variable("WEAVE_RUN_DIR", "weave", "directory of the router's pid file and unix socket",
             "/run/weave", "/run/weave-test"),
    Variable("WEAVE_LOG_DIR", "weave launch", "directory of weaver.log", "/var/log/weave", "/var/log"),
    Variable("WEAVE_HTTP_ADDR", "weave", "HTTP API of the router: address:port, or the path of a unix socket",
             "127.0.0.1:6784", "/run/weave/weaver.sock"),
    Variable("WEAVE_NO_BRIDGED_FASTDP", "weave launch", "accepted without effect, like --no-bridged-fastdp"),
    Variable("WEAVE_LOG_FILE", "weaver", "file that standard output and error go to; the router rotates it",
             "set by weave launch", "/var/log/weaver.log"),
    Variable("WEAVE_KEEP_PEERS", "weaver", "1: keep the peers of 'weave connect' beside the given ones"),
    Variable("WEAVE_REPLACE", "weaver", "1: replace the running router, almost without interruption"),
    Variable("WEAVE_SLEEVE", "weaver", "python or native: use this implementation of sleeve, or fail",
             "native, if it was built", "python"),
    Variable("WEAVE_NPC_SOCKET", "weave npc, weaver", "socket of weave-npc", "/run/weave/npc.sock", "/tmp/npc.sock"),
    Variable("WEAVE_NPC_PATIENCE", "weaver", "seconds that a starting pod waits for weave-npc to start", "20", "60"),
    Variable("WEAVE_CNI_REPLACE", "weave-kube init", "1: disable the CNI configurations of other networks"),
    Variable("HAIRPIN_MODE", "weave attach, weave setup-cni",
             "false: a container cannot reach itself through its service address", "true", "false"),
    Variable("WEAVE_CNI_PLUGIN_DIR", "weave setup-cni", "directory of CNI plugins", "/opt/cni/bin", "/usr/lib/cni"),
    Variable("WEAVE_CNI_CONF_DIR", "weave setup-cni", "directory of CNI configurations",
             "/etc/cni/net.d", "/etc/cni/multus/net.d"),
    Variable("WEAVE_CNI_SOCKET", "CNI plugin", "unix socket of the router", "/run/weave/weaver.sock"),
    Variable("WEAVE_CNI_SPOOL", "CNI plugin", "directory where DEL calls wait for a router", "/var/lib/weave/cni"),
    Variable("WEAVE_CNI_PATIENCE", "CNI plugin", "seconds to wait for a starting router", "30", "60"),
    Variable("NO_COLOR", "weave", "any value: no colours and no bold type on a terminal"),
)  # fmt: skip
