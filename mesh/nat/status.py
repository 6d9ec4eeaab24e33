"""What a router knows about the NAT in front of it, for status and diagnostics. The terms follow RFC 4787."""

from enum import StrEnum
from typing import NamedTuple

SAME_NAT_REASON = "both hosts are behind this NAT"
PUNCHING_REASON = "hole punching is in progress"
TRANSLATED_REASON = "no fastdp: the link crosses NAT"


def explain_translated_path(path: str, *, translated: bool) -> str:
    """Why a link's data path is the best one although it is not fastdp; empty unless NAT is the cause.

    fastdp only knows that it gets no answer, and would blame a firewall.
    """
    return TRANSLATED_REASON if translated and path == "sleeve" else ""


class NatMapping(StrEnum):
    """How the NAT maps the router's UDP port."""

    NONE = "none"
    # It takes two observers with different addresses to know.
    UNKNOWN = "unknown"
    ENDPOINT_INDEPENDENT = "endpoint-independent"
    ENDPOINT_DEPENDENT = "endpoint-dependent"


class NatStatus(NamedTuple):
    """This host as its neighbours see it. None means that no neighbour has reported it yet."""

    enabled: bool = True
    behind_nat: bool | None = None
    local_addresses: tuple[str, ...] = ()
    # The IP addresses that neighbours beyond the NAT see; without NAT, the local ones.
    public_hosts: tuple[str, ...] = ()
    # The server-reflexive addresses of the UDP port, as `ip:port`. Only neighbours with the extension report them.
    reflexive_addresses: tuple[str, ...] = ()
    mapping: NatMapping = NatMapping.UNKNOWN
    preserves_port: bool | None = None
    # Whether a neighbour has dialled us through the NAT, which therefore forwards the TCP port.
    accepts_connections: bool = False
