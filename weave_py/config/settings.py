"""Parses the router's command line, in Go's flag syntax, into one validated record.

The flags are listed in `flags.py`.

Flags of parts that this router lacks are accepted, so that scripts go on working, and named in one warning. Texts and
exit codes are those that scripts know.
"""

import os
import re
import socket
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import TYPE_CHECKING, NamedTuple

from mesh.base.names import InvalidPeerNameError, PeerName, parse_peer_name
from weave_py.config.flags import FLAGS, Flag
from weave_py.config.passwords import PasswordError, Passwords, read_file
from weave_py.config.passwords import given as given_password
from weave_py.ipam.bootstrap import Init
from weave_py.ipam.inet6 import FamiliesWish
from weave_py.ipam.interfaces import IpamError
from weave_py.ipam.ranges import Subnet
from weave_py.systemd import sockets_are_passed

if TYPE_CHECKING:
    from dns.service import NameSettings

EXIT_USAGE = 125
REDACTED = "<redacted>"
_SECRET = frozenset(("password", "token"))
_INTEGER = re.compile(r"[-+]?[0-9]+")
_MAX_DIGITS = 20
_INTERFACE_NAME = 15
# Characters that word processors and web pages substitute for '--'.
_OTHER_DASHES = ("\u2013", "\u2014", "\u2212")
_DASHES = "-" + "".join(_OTHER_DASHES)
LEVELS = ("debug", "info", "warning", "warn", "error", "fatal", "panic")


class FlagError(Exception):
    """The command line cannot be parsed: message on stderr, exit code 125."""


class SettingsError(Exception):
    """A value is invalid: one FATA line, exit code 1."""


_SHORT = {"h": "help"}
_ATTACHED = ("marked", "all", "none")
_DOCKER_BRIDGE = "docker0"
# Paths that exist where Docker is installed, even while its engine does not run.
_DOCKER_TRACES = ("/var/run/docker.sock", "/run/docker", "/var/lib/docker/network")


class DockerSettings(NamedTuple):
    """Settings for Docker. `engine`: the path of its socket, or empty; `sockets`: those of the network plugin.

    `attach`: which containers on Docker's own bridge get an address of the mesh: marked, all, none.
    """

    engine: str
    attach: str
    sockets: tuple[str, ...]


class Settings(NamedTuple):
    """The validated settings. No repr shows passwords."""

    peers: tuple[str, ...]
    name: PeerName | None
    nickname: str
    passwords: tuple[bytes, ...]
    password_optional: bool
    host: str
    port: int
    min_protocol_version: int
    bridge: str
    docker_bridge: str
    peer_bridges: tuple[str, ...]
    expect_npc: bool
    no_masq_local: bool
    log_level: str
    packet_debug: bool
    events: bool
    conn_limit: int
    mesh_degree: int | None
    discovery: bool
    mtu: int
    mtu_auto: bool
    fastdp: bool
    http_address: str
    http_users: str
    http_names: tuple[str, ...]
    status_address: str
    socket_path: str
    trusted_subnets: tuple[IPv4Network | IPv6Network, ...]
    host_root: str
    ready_patience: float
    db_prefix: str
    proc_path: str
    resume: bool
    metrics_address: str
    ipalloc_range: Subnet | None
    ipalloc_default_subnet: Subnet | None
    ipalloc_init: Init
    ipalloc_reclaim: float | None
    ip_families: FamiliesWish
    docker: DockerSettings | None
    names: "NameSettings | None"
    dns_address: tuple[str, int] | None
    missing: tuple[str, ...]
    given: Mapping[str, str]
    # Settings that are valid but probably a mistake, a line each.
    remarks: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"Settings(peers={self.peers}, given={dict(self.given)})"


def parse(arguments: Sequence[str]) -> tuple[dict[str, str | int | bool], dict[str, str], list[str]]:
    """Returns (all values, the given ones as text with secrets replaced, peers). Raises FlagError."""
    values: dict[str, str | int | bool] = {name: flag.default for name, flag in FLAGS.items()}
    given: dict[str, str] = {}
    peers: list[str] = []
    rest = list(arguments)
    while rest:
        word = rest.pop(0)
        if word == "--":
            peers += rest
            break
        if not word.startswith("-") or word == "-":
            peers.append(word)
            continue
        name, equals, text = word.lstrip("-").partition("=")
        flag = FLAGS.get(_SHORT.get(name, name))
        if flag is None:
            raise FlagError(f"flag provided but not defined: {word.partition('=')[0]}")
        if flag.kind is bool:
            text = text if equals else "true"
        elif not equals:
            if not rest:
                raise FlagError(f"flag needs an argument: --{flag.name}")
            text = rest.pop(0)
        values[flag.name] = _value(flag, text)
        given[flag.name] = REDACTED if flag.name in _SECRET else text
    return values, given, peers


def missing_parts(values: Mapping[str, str | int | bool], given: Mapping[str, str]) -> tuple[str, ...]:
    """The parts of Weave Net that flags ask for and this router lacks, with what to use in their place."""
    return tuple(sorted({FLAGS[name].missing for name in given if FLAGS[name].missing and values[name]}))


def _value(flag: Flag, text: str) -> str | int | bool:
    if flag.kind is bool:
        if text in ("1", "t", "T", "TRUE", "true", "True"):
            return True
        if text in ("0", "f", "F", "FALSE", "false", "False"):
            return False
        raise FlagError(f'invalid boolean value "{text}" for flag --{flag.name}: {_syntax("ParseBool", text)}')
    if flag.kind is int:
        if not _INTEGER.fullmatch(text):
            raise FlagError(f'invalid value "{text}" for flag --{flag.name}: {_syntax("ParseInt", text)}')
        if len(text) > _MAX_DIGITS or abs(int(text)) >= 1 << 63:
            problem = _syntax("ParseInt", text, "value out of range")
            raise FlagError(f'invalid value "{text}" for flag --{flag.name}: {problem}')
        return int(text)
    return text


def _syntax(function: str, text: str, problem: str = "invalid syntax") -> str:
    return f'strconv.{function}: parsing "{text}": {problem}'


def check(
    values: Mapping[str, str | int | bool],
    given: Mapping[str, str],
    peers: Sequence[str],
    environment: Mapping[str, str] = os.environ,
) -> Settings:
    """Validate the values. Raises SettingsError."""
    level = str(values["log-level"]).lower()
    if level not in LEVELS:
        raise SettingsError(f'not a valid logrus Level: "{values["log-level"]}"')
    if values["awsvpc"]:
        if values["password"]:
            raise SettingsError("--awsvpc mode is not compatible with the --password option")
        raise SettingsError("--awsvpc is not supported: use the mesh's own data paths, or routes of the VPC itself")
    for name in ("token", "peer-discovery-url"):
        if values[name]:
            raise SettingsError(f"--{name} is not supported: the discovery service is gone; name peers instead")
    peers = tidy_peers(peers)
    if values["resume"] and peers:
        raise SettingsError("You must not specify an initial peer list in conjunction with --resume")
    range_, subnet, init = _addresses(values)
    names, dns_address = _names(values, given)
    passwords = _passwords(values, environment)
    # Protocol version 1 sends names before the password is proved.
    version = int(values["min-protocol-version"]) if "min-protocol-version" in given else 2 if passwords.values else 1
    if version not in (1, 2):
        raise SettingsError("--min-protocol-version must be in range [1,2]")
    return Settings(
        peers=tuple(peers),
        name=_name(str(values["name"])),
        nickname=_nickname(str(values["nickname"]) or socket.gethostname()),
        passwords=passwords.values,
        password_optional=bool(values["password-optional"]),
        host=_host(str(values["host"])),
        port=_port(int(values["port"])),
        min_protocol_version=version,
        bridge=_bridge("weave-bridge", str(values["weave-bridge"])),
        docker_bridge=_choose_docker_bridge(values, environment),
        peer_bridges=_parse_peer_bridges(values),
        expect_npc=bool(values["expect-npc"]),
        no_masq_local=bool(values["no-masq-local"]),
        log_level=level,
        packet_debug=bool(values["pkt-debug"]),
        events=not values["no-events"],
        conn_limit=_at_least(0, "conn-limit", int(values["conn-limit"])),
        mesh_degree=_at_least(0, "mesh-degree", int(values["mesh-degree"])) or None,
        discovery=not values["no-discovery"],
        mtu=_mtu(str(values["mtu"])),
        mtu_auto=values["mtu"] == "auto",
        fastdp=not values["no-fastdp"],
        http_address=str(values["http-addr"]),
        http_users=_users(str(values["http-users"])),
        http_names=tuple(filter(None, str(values["http-names"]).split(","))),
        status_address=str(values["status-addr"]),
        socket_path=str(values["socket"]),
        trusted_subnets=_subnets(str(values["trusted-subnets"])),
        host_root=str(values["host-root"]),
        ready_patience=_patience(str(values["ready-patience"])),
        db_prefix=str(values["db-prefix"]),
        proc_path=str(values["proc-path"]),
        metrics_address=str(values["metrics-addr"]),
        ipalloc_range=range_,
        ipalloc_default_subnet=subnet,
        ipalloc_init=init,
        ipalloc_reclaim=_reclaim(str(values["ipalloc-reclaim"]), allocates=range_ is not None),
        ip_families=_families(values, allocates=range_ is not None),
        docker=_docker(values) if _serves_plugin(values, given) else None,
        names=names,
        dns_address=dns_address,
        resume=bool(values["resume"]),
        missing=missing_parts(values, given),
        given=dict(sorted(given.items())),
        remarks=passwords.remarks,
    )


def tidy_peers(words: Sequence[str]) -> list[str]:
    """The peers as typed or read from a file, without byte-order marks and line ends of Windows.

    Raises SettingsError.
    """
    peers = []
    for word in words:
        peer = word.strip().strip("\ufeff")
        if word and not peer:
            continue
        parts = peer.replace(",", " ").replace(";", " ").split()
        if len(parts) > 1 or peer[-1:] in (",", ";"):
            raise SettingsError(f"{word!r} is not one peer: give them as words of their own, as in: {' '.join(parts)}")
        if peer[:1] in _OTHER_DASHES:
            raise SettingsError(f"{word!r} begins with another character than '-': type --{peer.lstrip(_DASHES)}")
        peers.append(peer)
    return peers


def _serves_plugin(values: Mapping[str, str | int | bool], given: Mapping[str, str]) -> bool:
    if values["plugin"] or sockets_are_passed():
        return True
    return bool(values["detect-docker"]) and "plugin" not in given and any(map(os.path.exists, _DOCKER_TRACES))


def _choose_docker_bridge(values: Mapping[str, str | int | bool], environment: Mapping[str, str]) -> str:
    """The name of Docker's bridge, which need not exist yet; empty if it is ignored."""
    name = str(values["docker-bridge"])
    # The service units of earlier releases lack --detect-docker, but are used with the socket unit.
    if not name and (values["detect-docker"] or sockets_are_passed()):
        name = environment.get("DOCKER_BRIDGE") or _DOCKER_BRIDGE
    return name and _bridge("docker-bridge", name)


def _parse_peer_bridges(values: Mapping[str, str | int | bool]) -> tuple[str, ...]:
    names = tuple(dict.fromkeys(filter(None, str(values["peer-bridges"]).split(","))))
    if values["weave-bridge"] in names:
        raise SettingsError(f"--peer-bridges names {values['weave-bridge']}, the overlay's own bridge: leave it out")
    return tuple(_bridge("peer-bridges", name) for name in names)


def _docker(values: Mapping[str, str | int | bool]) -> DockerSettings:
    engine = str(values["docker-api"]).removeprefix("unix://")
    if engine and not engine.startswith("/"):
        raise SettingsError(f"--docker-api {engine}: only a unix socket is followed, as in /var/run/docker.sock")
    attach = str(values["docker-attach"])
    if attach not in _ATTACHED:
        raise SettingsError(f"--docker-attach {attach}: choose one of {', '.join(_ATTACHED)}")
    sockets = tuple(str(values[name]) for name in ("plugin-mesh-socket", "plugin-socket") if values[name])
    for path in sockets:
        if not path.startswith("/") or not path.endswith(".sock"):
            raise SettingsError(f"{path} is no place for a plugin: Docker looks for /run/docker/plugins/NAME.sock")
    return DockerSettings(engine, attach, sockets)


def _name(text: str) -> PeerName | None:
    if not text:
        return None
    try:
        name = parse_peer_name(text)
    except InvalidPeerNameError as error:
        raise SettingsError(str(error)) from error
    if not name:
        raise SettingsError("peer name 00:00:00:00:00:00 means 'unknown': choose another")
    return name


def _nickname(text: str) -> str:
    try:
        text.encode()
    except UnicodeError:
        raise SettingsError(f"--nickname {text!a} is not UTF-8") from None
    return text


def _host(text: str) -> str:
    try:
        return str(ip_address(text)) if text else ""
    except ValueError:
        raise SettingsError(f"--host {text} is no IP address: give one of this host") from None


def _bridge(flag: str, name: str) -> str:
    if not name.isprintable() or not 0 < len(name.encode()) <= _INTERFACE_NAME or "/" in name or " " in name:
        raise SettingsError(f"--{flag} {name!r} is no interface name: it has 1 to {_INTERFACE_NAME} characters")
    return name


def _users(text: str) -> str:
    if text not in ("", "all", "root"):
        raise SettingsError(f"--http-users {text} is unknown: give root, or all (the default)")
    return text or "all"


def _port(port: int) -> int:
    if not 0 < port < 65535:
        raise SettingsError(f"--port {port} is out of range: choose one from 1 to 65534 (the next one is used as well)")
    return port


def _at_least(least: int, name: str, value: int) -> int:
    if value < least:
        raise SettingsError(f"--{name} {value} is out of range: it is at least {least}")
    return value


def _mtu(text: str) -> int:
    if text == "auto":
        return 0
    try:
        mtu = int(text)
    except ValueError:
        raise SettingsError(f"--mtu {text} is no number: give bytes, or 'auto'") from None
    if mtu and not 576 <= mtu <= 65521:
        raise SettingsError(f"--mtu {mtu} is out of range: choose one from 576 to 65521, or 0 for the default")
    return mtu


def _passwords(values: Mapping[str, str | int | bool], environment: Mapping[str, str]) -> Passwords:
    try:
        if values["password-file"]:
            return read_file(str(values["password-file"]))
    except PasswordError as error:
        raise SettingsError(str(error)) from None
    if values["password"]:
        return given_password(str(values["password"]), "--password")
    return given_password(environment.get("WEAVE_PASSWORD", ""), "WEAVE_PASSWORD")


def _subnets(text: str) -> tuple[IPv4Network | IPv6Network, ...]:
    subnets = []
    for part in text.split(",") if text else []:
        try:
            if not part.partition("/")[2].isdecimal():
                raise ValueError
            subnets.append(ip_network(part, strict=False))
        except ValueError:
            raise SettingsError(f"Unable to parse trusted subnets: invalid CIDR address: {part}") from None
    return tuple(subnets)


def _addresses(values: Mapping[str, str | int | bool]) -> tuple[Subnet | None, Subnet | None, Init]:
    range_, subnet, init = (str(values[f"ipalloc-{name}"]) for name in ("range", "default-subnet", "init"))
    if not range_:
        if init:
            raise SettingsError("--ipalloc-init specified without --ipalloc-range.")
        if subnet:
            raise SettingsError("--ipalloc-default-subnet specified without --ipalloc-range.")
        return None, None, Init()
    if init:
        _check_init(init)
    try:
        universe, default = Subnet.parse(range_), Subnet.parse(subnet) if subnet else None
        how = Init.parse(init) if init else Init()
    except IpamError as error:
        raise SettingsError(str(error)) from None
    except InvalidPeerNameError as error:
        raise SettingsError(f"Unable to parse --ipalloc-init: bad seed parameter: {error}") from None
    if default is not None and not default.overlaps(universe):
        text = f"IP address allocation default subnet {subnet} does not overlap with allocation range {range_}"
        raise SettingsError(text)
    return universe, default, how


def _families(values: Mapping[str, str | int | bool], *, allocates: bool) -> FamiliesWish:
    if values["ipalloc-range6"] and not allocates:
        raise SettingsError("--ipalloc-range6 specified without --ipalloc-range.")
    try:
        return FamiliesWish.parse(str(values["ipalloc-range6"]), str(values["ip-families"]))
    except IpamError as error:
        raise SettingsError(str(error)) from None


def _reclaim(text: str, *, allocates: bool) -> float | None:
    """Seconds; None if it is off."""
    if text and not allocates:
        raise SettingsError("--ipalloc-reclaim specified without --ipalloc-range.")
    return _duration("ipalloc-reclaim", text) if text else None


def _patience(text: str) -> float:
    """Seconds; 0: no limit."""
    return 0.0 if text in ("0", "0s") else _duration("ready-patience", text)


def _check_init(text: str) -> None:
    mode, equals, parameter = text.partition("=")
    problem = ""
    if mode == "consensus":
        if equals and not parameter.isdecimal():
            problem = f"bad consensus parameter: {parameter}"
    elif mode == "seed":
        if not parameter:
            problem = "seed mode requires peer name list"
    elif mode == "observer":
        if equals:
            problem = "observer mode takes no parameter"
    else:
        problem = f"unknown mode: {mode}"
    if problem:
        raise SettingsError(f"Unable to parse --ipalloc-init: {problem}")


def _names(
    values: Mapping[str, str | int | bool], given: Mapping[str, str]
) -> "tuple[NameSettings | None, tuple[str, int] | None]":
    """The settings of the name service, and its address if one was given."""
    if values["no-dns"]:
        return None, None
    # Imported late: a router without names does not need it.
    try:
        from dns.service import NameSettings, listen_address
    except ImportError as error:
        # dnspython also has a package named `dns`.
        text = f"another package 'dns' is in the way: install the router into an environment of its own ({error})"
        raise SettingsError(text) from None

    domain = str(values["dns-domain"])
    timeout = _duration("dns-fallback-timeout", str(values["dns-fallback-timeout"]))
    ttl = _at_least(0, "dns-ttl", int(values["dns-ttl"]))
    upstream = tuple(filter(None, str(values["dns-upstream"]).split(",")))
    try:
        address = listen_address(str(values["dns-listen-address"])) if "dns-listen-address" in given else None
        clients = tuple(str(values["dns-clients"]).split(","))
        return NameSettings(domain, ttl, timeout, str(values["resolv-conf"]), upstream, clients), address
    except ValueError as error:
        raise SettingsError(f"Unable to start dns server: {error}") from None


_UNITS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_DURATION = re.compile(r"(?:[0-9]*\.?[0-9]+(?:ns|us|µs|μs|ms|s|m|h))+")


def _duration(flag: str, text: str) -> float:
    """Parse a duration in Go's format (`5s`, `1m30s`, `250ms`) as seconds. It must be positive."""
    parts = re.findall(r"([0-9]*\.?[0-9]+)(ns|us|µs|μs|ms|s|m|h)", text) if _DURATION.fullmatch(text) else []
    seconds = sum(float(number) * _UNITS[unit] for number, unit in parts)
    if seconds <= 0:
        raise SettingsError(f'invalid value "{text}" for flag --{flag}: give a duration, as 5s or 1m30s')
    return seconds
