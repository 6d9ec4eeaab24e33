"""Reads the upstream servers in a resolv.conf. Sans-IO.

Only `nameserver` lines are examined, and no content is an error: Weave Net's router crashed on options that
systemd-resolved writes. Source: resolv.conf(5).
"""

from collections.abc import Iterable
from ipaddress import ip_address
from typing import NamedTuple

PORT = 53
_MAX_SERVERS = 16


class UpstreamServer(NamedTuple):
    """An upstream server."""

    host: str  # an IP address; an IPv6 address may have a scope
    port: int = PORT
    source: str = ""  # bound if set

    def __str__(self) -> str:
        """The server as status shows it, with the port if it is not 53."""
        if self.port == PORT:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_resolv_conf(text: str, own_host: str) -> list[UpstreamServer]:
    """At most 16 servers in order, without duplicates and without our own address."""
    hosts: list[str] = []
    for line in text.splitlines():
        match line.split():
            case ["nameserver", host, *_] if _is_address(host) and not _is_same_address(host, own_host):
                hosts.append(host)
    return [UpstreamServer(host) for host in dict.fromkeys(hosts)][:_MAX_SERVERS]


def parse_servers(texts: Iterable[str]) -> list[UpstreamServer]:
    """Parse the value of `--dns-upstream`: IP, IP:PORT, [IP6]:PORT. Raises ValueError with the error message."""
    return list(dict.fromkeys(_parse_server(text.strip()) for text in texts if text.strip()))[:_MAX_SERVERS]


def _parse_server(text: str) -> UpstreamServer:
    host, port = text, str(PORT)
    if text.startswith("[") or text.count(":") == 1:
        host, _, port = text.rpartition(":")
        host = host.removeprefix("[").removesuffix("]")
        if text.endswith("]"):
            host, port = text[1:-1], str(PORT)
    if not _is_address(host) or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(f'invalid DNS upstream "{text}", should be IP[:PORT]')
    return UpstreamServer(host, int(port))


def _is_same_address(first: str, second: str) -> bool:
    """Whether two texts are the same address; IPv6 addresses have several spellings."""
    return first == second or (_is_address(second) and ip_address(first) == ip_address(second))


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True
