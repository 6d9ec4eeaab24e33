"""The router's settings: the validated flags, and the values that depend on several flags or on the environment."""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from mesh.base.names import InvalidPeerNameError
from weave_py.shared.arguments.fields import Flag, InvalidValueError
from weave_py.shared.config.flags import FLAGS, DnsFlags, DockerFlags, Flags
from weave_py.shared.config.passwords import GivenPasswords, PasswordError, parse_password, read_password_file
from weave_py.shared.config.values import LogLevelError
from weave_py.shared.ipam.inet6 import FamilyConfig
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.systemd import find_private_tmp, is_socket_activated

if TYPE_CHECKING:
    from dns.settings import NameSettings

# Weave Net's exit code for a FlagError.
EXIT_USAGE = 125
# `weave launch` sets this for its router if the peers are not from its own command line.
KEEP_PEERS_VARIABLE = "WEAVE_KEEP_PEERS"
# Characters that word processors and web pages substitute for '--'.
_TYPOGRAPHIC_DASHES = ("\u2013", "\u2014", "\u2212")
_ALL_NETWORKS = "0.0.0.0/0,::/0"
_DEFAULT_DOCKER_BRIDGE = "docker0"
# Paths that exist where Docker is installed, even while its engine does not run.
_DOCKER_PATHS = ("/var/run/docker.sock", "/run/docker", "/var/lib/docker/network")


class SettingsError(Exception):
    """A value is invalid. The router logs one FATA line and exits with 1."""

    @property
    def advice(self) -> str:
        """A line to print after a text of Weave Net's that does not name its flag; otherwise empty."""
        return f"--log-level takes {Flags.log_level.help}." if isinstance(self.__cause__, LogLevelError) else ""


class DockerSettings(NamedTuple):
    """The settings for Docker."""

    engine: str  # the path of its socket, or empty
    attach: str  # which containers on Docker's own bridge get an overlay address: marked, all or none
    sockets: tuple[str, ...]  # those of the network plugin


class Settings(Flags):
    """Every flag as a validated attribute, and the derived values below. Raises FlagError or SettingsError."""

    # None while the feature is off. `dns_address` is also None if it was not given.
    docker: DockerSettings | None = None
    names: NameSettings | None = None
    dns_address: tuple[str, int] | None = None
    # The public key that must have certified every peer, once `--key-file` has been read.
    required_authority = b""
    # Whether the password only authenticates peers, and frames stay in the clear.
    is_cleartext = False

    def __init__(
        self, arguments: Sequence[str], environment: Mapping[str, str] = os.environ, *, password_file: str | None = None
    ) -> None:
        """Parse and validate a command line. `password_file` overrides that flag."""
        super().__init__(arguments)
        if password_file is not None:
            self.password_file = password_file
        self.peers = tuple(normalize_peers(self.operands))
        self.keeps_peers = self.host_config or bool(environment.get(KEEP_PEERS_VARIABLE))
        try:
            self.read_optional_variable(environment)
            self._check_combinations()
            self._derive_values(environment)
            self._check_key_flags()
        except (InvalidValueError, InvalidPeerNameError, IpamError, PasswordError) as error:
            raise SettingsError(str(error)) from error

    def __repr__(self) -> str:
        return f"Settings(peers={self.peers}, given={self.given})"

    def _check_combinations(self) -> None:
        if self.awsvpc and self.password:
            raise SettingsError("--awsvpc mode is not compatible with the --password option")
        if self.awsvpc:
            raise SettingsError("--awsvpc is not supported: use the mesh's own data paths, or routes of the VPC itself")
        for flag in (Flags.token, Flags.peer_discovery_url):
            if self.texts.get(flag):
                raise SettingsError(f"{flag.name} is not supported: the discovery service is gone; list peers instead")
        if self.db_prefix and (directory := find_private_tmp(f"{self.db_prefix}data.sqlite")):
            reason = f"systemd deletes the service's {directory} at each stop"
            raise SettingsError(f"--db-prefix {self.db_prefix}: {reason}: choose a path in /var/lib/weave")
        if self.no_dns and self.systemd_resolved:
            raise SettingsError("--systemd-resolved needs the DNS server, which --no-dns turns off: leave one out")
        if self.resume and self.peers:
            raise SettingsError("You must not specify an initial peer list in conjunction with --resume")
        if self.bridge in self.peer_bridges:
            raise SettingsError(f"--peer-bridges lists {self.bridge}, the overlay's own bridge: leave it out")
        if self.dscp and self.direct_routing != "off":
            raise SettingsError("--dscp marks outer headers, and --direct-routing sends none: leave one of them out")
        if self.ipalloc_range is None:
            for name, text in ((flag.name, self.texts.get(flag)) for flag in _NEED_IPALLOC_RANGE):
                if text:
                    raise SettingsError(f"{name} specified without --ipalloc-range.")
        elif self.ipalloc_default_subnet is not None and not self.ipalloc_default_subnet.overlaps(self.ipalloc_range):
            raise SettingsError(
                f"IP address allocation default subnet {self.texts[Flags.ipalloc_default_subnet]} "
                f"does not overlap with allocation range {self.texts[Flags.ipalloc_range]}"
            )

    def _check_key_flags(self) -> None:
        # Callers may keep the password file from being read.
        if self.key_file and not (self.passwords or self.texts.get(Flags.password_file)):
            raise SettingsError("--key-file needs the mesh's password, too: give --password-file")
        admits_version_1 = Flags.min_protocol_version in self.texts and self.min_protocol_version == 1
        without_proof = {
            Flags.password_optional.name: self.password_optional,
            Flags.trusted_subnets.name: self.trusted_subnets,
            f"{Flags.min_protocol_version.name} 1": admits_version_1,
        }
        for name, is_given in without_proof.items():
            if is_given and self.requires_keys:
                raise SettingsError(f"{name} admits traffic without a host's key: leave it out, or add --keys-optional")

    def _derive_values(self, environment: Mapping[str, str]) -> None:
        # The flags of DNS and Docker need to be valid only if that feature is on.
        optional_flags = DnsFlags.list_flags() + DockerFlags.list_flags()
        self._validate_flags(flag for flag in FLAGS if flag not in optional_flags)
        if not self.no_dns:
            self._configure_dns()
        if self._should_serve_plugin():
            self._validate_flags(DockerFlags.list_flags())
            plugin_sockets = tuple(filter(None, (self.plugin_mesh_socket, self.plugin_socket)))
            self.docker = DockerSettings(self.docker_api, self.docker_attach, plugin_sockets)
        # An operator's own service unit may lack --detect-docker, but be used with the socket unit.
        if not self.docker_bridge and (self.detect_docker or is_socket_activated()):
            bridge_name = environment.get(Flags.docker_bridge.variable) or _DEFAULT_DOCKER_BRIDGE
            self.docker_bridge = Flags.docker_bridge.parse_value(bridge_name)
        self.mtu_auto = self.texts.get(Flags.mtu) == "auto"
        self.ip_families = FamilyConfig.parse(self.ipalloc_range6, self.family_order)
        passwords = self._load_passwords(environment)
        # Each remark is a line about a password that is valid but probably a mistake.
        self.remarks = passwords.remarks
        self.set_passwords(passwords.values)

    def set_passwords(self, passwords: tuple[bytes, ...]) -> None:
        """Set the passwords, and the lowest protocol version that follows from them."""
        self.passwords = passwords
        # Protocol version 1 sends peer names before the password is proved.
        if self.passwords and Flags.min_protocol_version not in self.texts:
            self.min_protocol_version = 2

    def set_cleartext(self, is_cleartext: bool) -> None:
        """Let a password only authenticate peers, by trusting all networks. Call it again after a first password."""
        self.is_cleartext = is_cleartext
        text = _ALL_NETWORKS if is_cleartext and self.passwords else self.texts.get(Flags.trusted_subnets, "")
        self.trusted_subnets = Flags.trusted_subnets.parse_value(text)

    @property
    def encrypts(self) -> bool:
        """Whether the data paths must be able to encrypt frames."""
        return bool(self.passwords) and not self.is_cleartext

    def _validate_flags(self, flags: Iterable[Flag[Any]]) -> None:
        for flag in flags:
            getattr(self, flag.attribute)

    def _should_serve_plugin(self) -> bool:
        if self.plugin or is_socket_activated():
            return True
        return self.detect_docker and Flags.plugin not in self.texts and any(map(os.path.exists, _DOCKER_PATHS))

    def _load_passwords(self, environment: Mapping[str, str]) -> GivenPasswords:
        if self.password_file:
            return read_password_file(self.password_file)
        if self.password:
            return parse_password(self.password, Flags.password.name)
        return parse_password(environment.get(Flags.password.variable, ""), Flags.password.variable)

    def _configure_dns(self) -> None:
        # Imported late: a router without DNS does not need it.
        try:
            from dns.settings import NameSettings, parse_listen_address
        except ImportError as error:
            # dnspython also has a package named `dns`.
            remedy = "install the router into an environment of its own"
            raise SettingsError(f"another package 'dns' is in the way: {remedy} ({error})") from None
        self._validate_flags(DnsFlags.list_flags())
        try:
            if Flags.dns_listen_address in self.texts:
                self.dns_address = parse_listen_address(self.dns_listen_address)
            domain, ttl, timeout = self.dns_domain, self.dns_ttl, self.dns_fallback_timeout
            self.names = NameSettings(domain, ttl, timeout, self.resolv_conf, self.dns_upstream, self.dns_clients)
        except ValueError as error:
            raise SettingsError(f"Unable to start dns server: {error}") from None


_NEED_IPALLOC_RANGE = (
    Flags.ipalloc_init,
    Flags.ipalloc_default_subnet,
    Flags.ipalloc_range6,
    Flags.ipalloc_reclaim,
    Flags.export_routes,
)


def normalize_peers(arguments: Sequence[str]) -> list[str]:
    """Peer addresses as typed or read from a file, less byte-order marks and line ends. Raises SettingsError."""
    peers = []
    for argument in arguments:
        peer = argument.strip().strip("\ufeff")
        if argument and not peer:
            continue
        if re.search(r"weave(host)?[0-9]+-[\w-]{64}", peer):
            # No label of a host name is so long. A peer's address would reach the log.
            raise SettingsError("a token is not a peer: give it to 'weave join'")
        addresses = peer.replace(",", " ").replace(";", " ").split()
        if len(addresses) > 1 or peer[-1:] in (",", ";"):
            raise SettingsError(f"{argument!r} is not one peer: separate peers with spaces: {' '.join(addresses)}")
        if peer[:1] in _TYPOGRAPHIC_DASHES:
            flag_name = peer.lstrip("-" + "".join(_TYPOGRAPHIC_DASHES))
            raise SettingsError(f"{argument!r} begins with a typographic dash: type --{flag_name}")
        peers.append(peer)
    return peers
