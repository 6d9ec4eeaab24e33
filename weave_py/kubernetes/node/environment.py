"""Translates the environment variables of the DaemonSet's pod into flags of the router, without I/O.

The variables and defaults are Weave Net's, so existing manifests keep their meaning. EXTRA_ARGS come first, so flags
that are set here take precedence.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Network, IPv6Network

from mesh.base.config import DEFAULT_CONNECTION_LIMIT
from weave_py.kubernetes.node.password_secret import SecretKey
from weave_py.shared.arguments.parser import Other, Syntax, scan_arguments
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.values import BOOLEANS
from weave_py.shared.console.address_arguments import AddressRequest, parse_address_request
from weave_py.shared.console.client import CliError
from weave_py.shared.kube_api import DEFAULT_RANGE, FROM_CLUSTER, FROM_MESH, NPC_OFF_VALUES

PROXY_METRICS_PORT = 10249
_PODS_DNS_PORT = 6785
# Variables that become a flag only if they are set.
_OPTIONAL_FLAGS = {
    "WEAVE_STATUS_ADDR": Flags.status_address.name,
    "WEAVE_MTU": Flags.mtu.name,
    "WEAVE_READY_PATIENCE": Flags.ready_patience.name,
    "WEAVE_FLOW_CACHE": Flags.flow_cache.name,
    "WEAVE_DIRECT_ROUTING": Flags.direct_routing.name,
    "WEAVE_EXPORT_ROUTES": Flags.export_routes.name,
    "WEAVE_NO_MASQ_TO": Flags.no_masq_to.name,
    "WEAVE_ROUTE_FROM": Flags.route_from.name,
    "WEAVE_ROUTE_TO": Flags.route_to.name,
    "WEAVE_ACCEPT_ROUTES": Flags.accept_routes.name,
}


class KubeEnvironmentError(Exception):
    """A variable is invalid. The text is one line."""


@dataclass(frozen=True, slots=True)
class KubeEnvironment:
    """The parsed variables."""

    node: str
    range: str  # this and `range6` may be `FROM_CLUSTER`, and this one `FROM_MESH`
    range6: str
    families: str
    bridge: str
    flags: tuple[str, ...]  # the router's, except those that depend on the cluster
    peers: tuple[str, ...] | None  # None if the cluster is to be asked for them
    ring_init: str  # how to create the first ring, if given
    expose: tuple[AddressRequest, ...]  # this host's addresses, as for `weave expose`
    reserves_addresses: bool
    db_prefix: str
    host_root: str
    prepares_node: bool
    registers_pod_names: bool
    started_file: str  # for the startup probe; empty without one
    password_secret: SecretKey | None
    # Whether frames are encrypted with a generated password; None leaves the cluster as it is.
    encrypts: bool | None
    api_server_url: str  # replaces the URL that a pod gets
    api_service_host: str
    proxy_urls: tuple[str, ...]  # where kube-proxy may answer besides the Node's address; none outside a pod

    def build_arguments(self, peers: Sequence[str], count: int | None, more: Sequence[str] = ()) -> list[str]:
        """The router's command line, with the `peers` to dial.

        A majority of `count` nodes creates the first ring. With None, `weave_py.kubernetes.node.founding` decides on
        it.
        """
        # The router refuses a default subnet outside its range, so that subnet stands in for an unknown range.
        placeholder = self.default_subnet or DEFAULT_RANGE
        ranges = {Flags.ipalloc_range.name: placeholder if self.range in (FROM_CLUSTER, FROM_MESH) else self.range}
        if self.range6 != FROM_CLUSTER and (self.range6 or self.range != FROM_CLUSTER):
            ranges |= {Flags.ipalloc_range6.name: self.range6, Flags.family_order.name: self.families}
        flags = [*self.flags, *(word for flag, value in ranges.items() if value for word in (flag, value))]
        ring_init = self.ring_init or ("observer" if count is None else f"consensus={count}")
        return [*flags, "--ipalloc-init", ring_init, *more, *peers]

    @property
    def default_subnet(self) -> str:
        """The value of `--ipalloc-default-subnet`; empty if it is not given."""
        subnet = Flags.ipalloc_default_subnet
        texts = [text for flag, text in scan_arguments(self.flags, [subnet], Syntax.GO) if flag is subnet]
        return texts[-1] if texts else ""

    @property
    def needs_pod_subnet(self) -> bool:
        """Whether a range is still `cluster`. Until it is known, the command line has a placeholder."""
        return FROM_CLUSTER in (self.range, self.range6)

    @property
    def presumes_default_range(self) -> bool:
        """Whether other settings name addresses of the range, or peers that may be outside the cluster."""
        has_addresses = self.reserves_addresses or any(one.address or one.subnet for one in self.expose)
        return bool(self.default_subnet) or has_addresses or self.peers is not None

    def with_pod_subnets(self, subnets: Sequence[IPv4Network | IPv6Network]) -> KubeEnvironment:
        """Replace `cluster` by the cluster's networks, whose order is the default order of the families.

        IPv6 addresses are derived from IPv4 addresses, so a cluster without IPv4 gets the default range.
        """
        cidrs = {subnet.version: str(subnet) for subnet in subnets}
        resolved = replace(self, range=cidrs.get(4, DEFAULT_RANGE)) if self.range == FROM_CLUSTER else self
        if 6 in cidrs and (self.range6 or self.range) == FROM_CLUSTER:
            return replace(resolved, range6=cidrs[6], families=self.families or ",".join(map(str, cidrs)))
        return resolved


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
        Flags.metrics_address.name: get_variable("WEAVE_METRICS_ADDR", ":6782"),
        Flags.conn_limit.name: get_variable("CONN_LIMIT", str(DEFAULT_CONNECTION_LIMIT)),
        **{flag: get_variable(name) for name, flag in _OPTIONAL_FLAGS.items() if get_variable(name)},
    }
    if get_variable("WEAVE_DEBUG"):
        values[Flags.log_level.name] = "debug"
    if names:
        # In a cluster, `own_address` replaces the host with the Node's address.
        values[Flags.dns_listen_address.name] = f"0.0.0.0:{_PODS_DNS_PORT}"
    switches = {
        Flags.fastdp.name: bool(get_variable("WEAVE_NO_FASTDP")),
        Flags.expect_npc.name: get_variable("EXPECT_NPC") not in NPC_OFF_VALUES,
        Flags.no_masq_local.name: get_variable("NO_MASQ_LOCAL") != "0",
        Flags.no_dns.name: not names,
    }
    flags = [text for flag, text in extra if isinstance(flag, Other)]
    flags += [argument for flag_and_value in values.items() for argument in flag_and_value]
    flags += [switch for switch, is_on in switches.items() if is_on]
    bridges = [text for flag, text in scan_arguments(flags, [Flags.bridge], Syntax.GO) if flag is Flags.bridge]
    return KubeEnvironment(
        node=node,
        range=get_variable("IPALLOC_RANGE", FROM_MESH),
        range6=get_variable("IPALLOC_RANGE6"),
        families=get_variable("WEAVE_IP_FAMILIES"),
        bridge=(bridges and bridges[-1]) or str(Flags.bridge.default),
        flags=tuple(flags),
        peers=tuple(get_variable("KUBE_PEERS").split()) if get_variable("KUBE_PEERS") else None,
        ring_init=get_variable("IPALLOC_INIT"),
        expose=_parse_exposed_addresses(get_variable("WEAVE_EXPOSE_IP", "net:default")),
        # Neither namespaces nor MAC addresses have dots.
        reserves_addresses="." in get_variable("WEAVE_RESERVED_ADDRESSES"),
        db_prefix=prefix,
        host_root=host_root,
        prepares_node=get_variable("INIT_CONTAINER") != "true",
        registers_pod_names=names,
        password_secret=_parse_secret(get_variable("WEAVE_PASSWORD_SECRET")),
        encrypts=_parse_encryption(get_variable("WEAVE_ENCRYPTION")),
        started_file=get_variable("WEAVE_STARTED_FILE"),
        api_server_url=get_variable("WEAVE_KUBE_API"),
        api_service_host=get_variable("KUBERNETES_SERVICE_HOST"),
        proxy_urls=(f"http://127.0.0.1:{PROXY_METRICS_PORT}",) if get_variable("KUBERNETES_SERVICE_HOST") else (),
    )


def _parse_exposed_addresses(text: str) -> tuple[AddressRequest, ...]:
    try:
        return tuple(map(parse_address_request, text.split()))
    except CliError as error:
        raise KubeEnvironmentError(f"WEAVE_EXPOSE_IP: {error}") from None


def _parse_encryption(text: str) -> bool | None:
    if text and text not in BOOLEANS:
        raise KubeEnvironmentError(f"WEAVE_ENCRYPTION: expected 1 or 0, got {text!r}")
    return BOOLEANS.get(text)


def _parse_secret(text: str) -> SecretKey | None:
    try:
        return SecretKey.parse(text) if text else None
    except ValueError as error:
        raise KubeEnvironmentError(f"WEAVE_PASSWORD_SECRET: {error}") from None
