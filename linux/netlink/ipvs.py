"""Lists and deletes the TCP destinations of IPVS that are draining: they have the weight 0.

All functions raise OSError. Source: linux/ip_vs.h, linux/genetlink.h.
"""

import socket
import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from linux.netlink import codec
from linux.netlink.session import Session

# The table is read from /proc, since netlink would need one dump for each service.
_TABLE = "/proc/thread-self/net/ip_vs"
_NETLINK_GENERIC, _GENL_ID_CTRL, _CTRL_CMD_GETFAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 16, 3, 1, 2
_DEL_DEST, _SERVICE, _DEST = 7, 1, 2
_SERVICE_FAMILY, _SERVICE_PROTOCOL, _SERVICE_ADDRESS, _SERVICE_PORT = 1, 2, 3, 4
_DEST_ADDRESS, _DEST_PORT = 1, 2
_GENLMSGHDR, _U16 = struct.Struct("=BBxx"), struct.Struct("=H")


class Destination(NamedTuple):
    """A real server that a TCP service reaches by NAT. Addresses are packed."""

    service_address: bytes
    service_port: int
    address: bytes
    port: int


def list_draining() -> dict[Destination, int]:
    """Return the number of connections of each. The result is empty if the kernel has no IPVS."""
    try:
        with open(_TABLE) as table:
            return dict(parse_draining(table))
    except FileNotFoundError:
        return {}


def parse_draining(lines: Iterable[str]) -> Iterator[tuple[Destination, int]]:
    service = ""
    for kind, endpoint, *fields in map(str.split, lines):
        if kind != "->":
            service = endpoint if kind == "TCP" else ""
        elif service and fields[:2] == ["Masq", "0"]:
            yield Destination(*_parse_endpoint(service), *_parse_endpoint(endpoint)), sum(map(int, fields[2:]))


def _parse_endpoint(text: str) -> tuple[bytes, int]:
    address, _, port = text.rpartition(":")
    return bytes.fromhex(address.strip("[]").replace(":", "")), int(port, 16)


def delete_destination(destination: Destination) -> None:
    """Remove a real server. The error is ENOENT without the destination, and ESRCH without its service."""
    family = socket.AF_INET if len(destination.service_address) == 4 else socket.AF_INET6
    service = codec.nested(
        _SERVICE,
        codec.attribute(_SERVICE_FAMILY, _U16.pack(family)),
        codec.attribute(_SERVICE_PROTOCOL, _U16.pack(socket.IPPROTO_TCP)),
        codec.attribute(_SERVICE_ADDRESS, destination.service_address.ljust(16, b"\0")),
        codec.be16(_SERVICE_PORT, destination.service_port),
    )
    server = codec.nested(
        _DEST,
        codec.attribute(_DEST_ADDRESS, destination.address.ljust(16, b"\0")),
        codec.be16(_DEST_PORT, destination.port),
    )
    with Session(_NETLINK_GENERIC) as session:
        reply = session.query(
            _GENL_ID_CTRL, _GENLMSGHDR.pack(_CTRL_CMD_GETFAMILY, 1) + codec.string(_FAMILY_NAME, "IPVS")
        )
        (kind,) = _U16.unpack(codec.parse_attributes(reply, _GENLMSGHDR.size)[_FAMILY_ID])
        session.execute(kind, _GENLMSGHDR.pack(_DEL_DEST, 1) + service + server)
