"""Translates the environment variables of the DaemonSet's pod into flags of the router, without I/O.

The variables and defaults are Weave Net's, so existing manifests keep their meaning. EXTRA_ARGS come first, so flags
that are set here take precedence.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from weave_py.arguments.parser import Other, Syntax, scan_arguments
from weave_py.cli.address_arguments import AddressRequest, parse_address_request
from weave_py.cli.client import CliError
from weave_py.config.flags import Flags

_DEFAULT_RANGE = "10.32.0.0/12"
_PODS_DNS_PORT = 6785
# Variables that become a flag only if they are set.
_OPTIONAL_FLAGS = {
    "WEAVE_STATUS_ADDR": Flags.status_address.name,
    "WEAVE_MTU": Flags.mtu.name,
    "WEAVE_READY_PATIENCE": Flags.ready_patience.name,
    "IPALLOC_RANGE6": Flags.ipalloc_range6.name,
    "WEAVE_IP_FAMILIES": Flags.family_order.name,
}


class KubeEnvironmentError(Exception):
    """A variable is invalid. The text is one line."""


@dataclass(frozen=True, slots=True)
class KubeEnvironment:
    """The parsed variables. `flags` are the router's, except those that depend on other nodes.

    `peers` is None if the cluster is to be asked for them. `ring_init` says how to create the first ring, if given.
    `expose` has this host's addresses, as for `weave expose`. `status_address` is for readiness probes.
    `api_server_url` and `token_file` replace the API server's URL and the token that a pod gets.
    """

    node: str
    range: str
    range6: str
    bridge: str
    flags: tuple[str, ...]
    peers: tuple[str, ...] | None
    ring_init: str
    expose: tuple[AddressRequest, ...]
    db_prefix: str
    host_root: str
    prepares_node: bool
    registers_pod_names: bool
    status_address: str
    api_server_url: str
    token_file: str

    def build_arguments(self, peers: Sequence[str], count: int, more: Sequence[str] = ()) -> list[str]:
        """The router's command line in a cluster of `count` nodes, including this one, with the `peers` to dial.

        The count must not be too small, or two halves of a new cluster would each create a ring (split brain).
        """
        return [*self.flags, "--ipalloc-init", self.ring_init or f"consensus={count}", *more, *peers]


def parse_environment(environment: Mapping[str, str]) -> KubeEnvironment:
    """Parse the variables. Raises KubeEnvironmentError."""

    def get_variable(name: str, default: str = "") -> str:
        """The value of a variable; an empty one counts as unset, as in Weave Net's script."""
        return environment.get(name) or default

    node = get_variable("HOSTNAME")
    if not node:
        raise KubeEnvironmentError("HOSTNAME is not set: it is the node's name (spec.nodeName)")
    # `--kube-dns-names` is handled here, and is not passed to the router.
    extra = list(scan_arguments(get_variable("EXTRA_ARGS").split(), [Flags.kube_dns_names], Syntax.GO))
    names = any(flag is Flags.kube_dns_names and text not in ("false", "0") for flag, text in extra)
    names = names or get_variable("WEAVE_KUBE_DNS_NAMES") not in ("", "0", "false")
    prefix, host_root = get_variable("DB_PREFIX", "/weavedb/weave-net"), environment.get("HOST_ROOT", "/host")
    values = {
        Flags.port.name: str(Flags.port.default),
        Flags.nickname.name: node,
        Flags.host_root.name: host_root,
        Flags.db_prefix.name: prefix,
        Flags.http_address.name: get_variable("WEAVE_HTTP_ADDR", "127.0.0.1:6784"),
        Flags.socket_path.name: environment.get("WEAVE_SOCKET", "/run/weave/weaver.sock"),
        Flags.http_users.name: get_variable("WEAVE_HTTP_USERS", "root"),
        Flags.http_names.name: get_variable("WEAVE_HTTP_NAMES"),
        Flags.metrics_address.name: get_variable("WEAVE_METRICS_ADDR", "0.0.0.0:6782"),
        Flags.ipalloc_range.name: get_variable("IPALLOC_RANGE", _DEFAULT_RANGE),
        Flags.conn_limit.name: get_variable("CONN_LIMIT", "200"),
        **{flag: get_variable(name) for name, flag in _OPTIONAL_FLAGS.items() if get_variable(name)},
    }
    if get_variable("WEAVE_DEBUG"):
        values[Flags.log_level.name] = "debug"
    if names:
        values[Flags.dns_listen_address.name] = f"{get_variable('HOST_IP', '0.0.0.0')}:{_PODS_DNS_PORT}"
    switches = {
        Flags.fastdp.name: bool(get_variable("WEAVE_NO_FASTDP")),
        Flags.expect_npc.name: get_variable("EXPECT_NPC") != "0",
        Flags.no_masq_local.name: get_variable("NO_MASQ_LOCAL") != "0",
        Flags.no_dns.name: not names,
    }
    flags = [text for flag, text in extra if isinstance(flag, Other)]
    flags += [argument for flag_and_value in values.items() for argument in flag_and_value]
    flags += [switch for switch, is_on in switches.items() if is_on]
    bridges = [text for flag, text in scan_arguments(flags, [Flags.bridge], Syntax.GO) if flag is Flags.bridge]
    return KubeEnvironment(
        node=node,
        range=get_variable("IPALLOC_RANGE", _DEFAULT_RANGE),
        range6=get_variable("IPALLOC_RANGE6"),
        bridge=(bridges and bridges[-1]) or str(Flags.bridge.default),
        flags=tuple(flags),
        peers=tuple(get_variable("KUBE_PEERS").split()) if get_variable("KUBE_PEERS") else None,
        ring_init=get_variable("IPALLOC_INIT"),
        expose=_parse_exposed_addresses(get_variable("WEAVE_EXPOSE_IP", "net:default")),
        db_prefix=prefix,
        host_root=host_root,
        prepares_node=get_variable("INIT_CONTAINER") != "true",
        registers_pod_names=names,
        status_address=get_variable("WEAVE_STATUS_ADDR"),
        api_server_url=get_variable("WEAVE_KUBE_API"),
        token_file=get_variable("WEAVE_KUBE_TOKEN_FILE"),
    )


def _parse_exposed_addresses(text: str) -> tuple[AddressRequest, ...]:
    try:
        return tuple(map(parse_address_request, text.split()))
    except CliError as error:
        raise KubeEnvironmentError(f"WEAVE_EXPOSE_IP: {error}") from None
