"""Refuses `weave launch --replace` if the new router would fail only after it has stopped the running one.

The running router still has its sockets, so an address counts as free if nobody else listens there.
Source: unix(7).
"""

import contextlib
import errno
import glob
import os
import socket
from collections.abc import Iterator, Mapping, Set
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

from linux.netlink.links import get_link, link_exists
from linux.sockets import list_ip_listeners, list_unix_listeners
from mesh.tcp import split_peer
from weave_py.cli.lifecycle import is_unit_active, read_router_pid
from weave_py.router.bridge.vxlan import external
from weave_py.router.daemon.earlier_start import find_encrypted_weave_net, is_locked
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.settings import Settings
from weave_py.shared.console.client import CliError
from weave_py.shared.http.listeners import split_address
from weave_py.shared.store.file import derive_lock_path

_SOCKET_TYPES = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_MAX_SOCKET_PATH_BYTES = 107
_HTTP_FLAGS = (Flags.http_address, Flags.status_address, Flags.metrics_address)


class _Listener(NamedTuple):
    flag: str
    protocol: str
    ip: IPv4Address | IPv6Address
    port: int

    def overlaps(self, ip: IPv4Address | IPv6Address) -> bool:
        return ip.version == self.ip.version and (ip == self.ip or ip.is_unspecified or self.ip.is_unspecified)


def check_replacement(flags: Flags, environment: Mapping[str, str], db_prefix: str) -> None:
    """Raise CliError unless a router with these valid flags can take the place of the running one."""
    _check_replaceable(db_prefix, flags.http_address)
    settings = Settings(flags.arguments, environment, password_file="")
    for problem in map(split_peer, settings.peers):
        if isinstance(problem, str):
            raise CliError(f"weave launch: {problem}")
    if (link := get_link(settings.bridge)) and link.kind != "bridge":
        raise CliError(f"weave launch: --weave-bridge: {settings.bridge} is not a bridge: choose another name")
    released = _list_router_sockets(db_prefix)
    _check_ports(settings, released)
    _check_socket_paths(settings, released)


def _check_replaceable(db_prefix: str, address: str) -> None:
    """Raise CliError unless the running router has locked this state, since that is how the new one finds it."""
    if is_locked(f"{db_prefix}data.db"):
        password = " with its password" if find_encrypted_weave_net(db_prefix, address) else ""
        raise CliError(f"weave launch: --replace cannot stop Weave Net: stop it, then launch{password}")
    if not is_locked(derive_lock_path(db_prefix)):
        raise CliError(
            f"weave launch: the running router does not use {db_prefix}data.sqlite: "
            "give its --db-prefix, or stop it first"
        )
    if read_router_pid() is None and is_unit_active():
        raise CliError("weave launch: --replace cannot replace systemd's router: run 'systemctl restart weave'")


def _list_router_sockets(db_prefix: str) -> set[int]:
    """Return the inodes of the running router's sockets."""
    pid, targets = Path(derive_lock_path(db_prefix)).read_text().strip(), []
    for path in glob.glob(f"/proc/{pid}/fd/*"):
        with contextlib.suppress(OSError):
            targets.append(os.readlink(path))
    return {int(target.removeprefix("socket:").strip("[]")) for target in targets if target.startswith("socket:")}


def _check_ports(settings: Settings, released: Set[int]) -> None:
    listeners = [listener for listener in dict.fromkeys(_list_listeners(settings)) if listener.port]
    for one, other in combinations(listeners, 2):
        if (one.protocol, one.port) == (other.protocol, other.port) and one.overlaps(other.ip):
            raise CliError(f"weave launch: {one.flag} and {other.flag} both use port {one.port}: change one of them")
    for listener in listeners:
        flag, protocol, _, port = listener
        # The new router first removes the VXLAN device of another --port.
        if protocol == "udp" and port != settings.port + 1 and link_exists(f"{external.PREFIX}{port}"):
            continue
        if _is_bound(listener) and not ((holders := set(_list_holders(listener))) and holders <= released):
            raise CliError(f"weave launch: {flag}: {protocol} port {port} is in use: free it, or choose another")


def _list_listeners(settings: Settings) -> Iterator[_Listener]:
    """Yield the IP sockets without which the router does not start. Without VXLAN's, it uses sleeve."""
    for protocol in _SOCKET_TYPES:
        yield from (_Listener("--port", protocol, ip, settings.port) for ip in _resolve_host("--host", settings.host))
    dns_address = settings.dns_address
    if not (dns_address or settings.no_dns or settings.ipalloc_range or _has_docker_bridge(settings)):
        dns_address = "0.0.0.0", 53
    if dns_address:
        name, (host, port) = Flags.dns_listen_address.name, dns_address
        yield from (_Listener(name, kind, ip, port) for ip in _resolve_host(name, host) for kind in _SOCKET_TYPES)
    for flag in _HTTP_FLAGS:
        if (address := settings.texts.get(flag)) and not address.startswith("/"):
            try:
                host, port = split_address(address)
            except ValueError as error:
                raise CliError(f"weave launch: {flag.name}: {error}") from None
            yield from (_Listener(flag.name, "tcp", ip, port) for ip in _resolve_host(flag.name, host))


def _has_docker_bridge(settings: Settings) -> bool:
    return bool(settings.docker_bridge) and link_exists(settings.docker_bridge)


def _resolve_host(flag: str, host: str) -> list[IPv4Address | IPv6Address]:
    """Return the addresses to bind. Raises CliError if they are not this host's."""
    if not host:
        return [IPv4Address(0), IPv6Address(0)]
    try:
        results = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        family, kind, _, _, local = results[0]
        with socket.socket(family, kind) as probe:
            probe.bind(local)
    except (OSError, UnicodeError) as error:
        raise CliError(f"weave launch: {flag}: unable to listen on {host}: give an address of this host") from error
    return [ip_address(address[0]) for *_, address in results]


def _is_bound(listener: _Listener) -> bool:
    family = socket.AF_INET if listener.ip.version == 4 else socket.AF_INET6
    try:
        with socket.socket(family, _SOCKET_TYPES[listener.protocol]) as probe:
            # Only sleeve's socket lacks this option.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, listener[:2] != ("--port", "udp"))
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind((str(listener.ip), listener.port))
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def _list_holders(listener: _Listener) -> Iterator[int]:
    """Yield the inodes of the sockets that listen at an address. One at `::` may also serve IPv4."""
    for inode, ip in list_ip_listeners(listener.protocol, listener.port).items():
        if listener.overlaps(getattr(ip, "ipv4_mapped", None) or ip) or ip == IPv6Address(0):
            yield inode


def _check_socket_paths(settings: Settings, released: Set[int]) -> None:
    paths = [text for flag in _HTTP_FLAGS if (text := settings.texts.get(flag, "")).startswith("/")]
    paths += filter(None, (settings.socket_path, *(settings.docker.sockets if settings.docker else ())))
    for path in paths:
        if reason := "two flags name it" if paths.count(path) > 1 else _describe_unusable_path(path, released):
            raise CliError(f"weave launch: unable to listen on {path}: {reason}; choose another path")


def _describe_unusable_path(text: str, released: Set[int]) -> str:
    if len(os.fsencode(text)) > _MAX_SOCKET_PATH_BYTES:
        return f"it is longer than {_MAX_SOCKET_PATH_BYTES} bytes"
    if not os.path.dirname(text):
        return "it names no directory"
    path = Path("/", text)
    if not os.path.lexists(path):
        parent = next(filter(os.path.lexists, path.parents))
        return "" if parent.is_dir() and os.access(parent, os.W_OK) else f"{parent} is not a writable directory"
    if path.is_symlink() or not path.is_socket():
        return "it is not a socket"
    # Connecting instead could make systemd start a service.
    holders = {inode for inode, name in list_unix_listeners().items() if name == text}
    return "another program listens there" if holders and holders.isdisjoint(released) else ""
