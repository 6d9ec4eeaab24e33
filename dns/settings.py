"""Parses and validates the DNS flags. It imports no asyncio, since `weave launch` uses it before a router starts.

Sans-IO.
"""

from dataclasses import dataclass
from ipaddress import ip_address

from dns.clients import parse_networks
from dns.entries import qualify_name
from dns.message import encode_name
from dns.resolv_conf import parse_servers

# This text ends the error of a server that cannot listen.
LISTEN_REMEDY = "is there another DNS server? Choose --dns-listen-address, or --no-dns"
_MAX_TTL_S = 2**31 - 1  # RFC 2181 §8


@dataclass(frozen=True, slots=True)
class NameSettings:
    """The values of `--dns-*` and `--resolv-conf`. Raises ValueError with the error message."""

    domain: str = "weave.local."
    ttl: int = 1
    timeout: float = 5.0  # the seconds to wait for upstream servers in total
    resolv_conf: str = ""
    upstream: tuple[str, ...] = ()
    clients: tuple[str, ...] = ()  # the networks to serve besides this host's

    def __post_init__(self) -> None:
        if encode_name(qualify_name(self.domain)) is None:
            raise ValueError(f'invalid DNS domain "{self.domain}": labels have 1 to 63 bytes, all of it at most 255')
        if not 0 <= self.ttl <= _MAX_TTL_S:
            raise ValueError(f"invalid DNS TTL {self.ttl}: it is 0 to {_MAX_TTL_S} seconds")
        parse_servers(self.upstream)
        parse_networks(self.clients)


def parse_listen_address(text: str) -> tuple[str, int]:
    """Parse `IP:PORT`, `[IP6]:PORT` or `:PORT`. Raises ValueError with the error message."""
    invalid = f'invalid DNS listen address "{text}": '
    host, colon, port = text.rpartition(":")
    if not colon or (host.startswith("[") and not host.endswith("]")):
        raise ValueError(f"{invalid}address {text}: missing port in address")
    if not port.isdecimal() or int(port) > 65535:
        raise ValueError(f"{invalid}port {port} is none")
    host = host.removeprefix("[").removesuffix("]") or "0.0.0.0"
    try:
        ip_address(host)
    except ValueError:
        raise ValueError(f"{invalid}{host} is no IP address") from None
    return host, int(port)
