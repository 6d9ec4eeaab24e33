"""The listening sockets of this thread's network namespace. Source: proc_net(5)."""

import os
import struct
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

# A UDP socket without a peer is shown in TCP's state CLOSE.
_LISTENING_STATES = {"tcp": "0A", "udp": "07"}
_ACCEPTS_CONNECTIONS, _DATAGRAM_TYPE = "00010000", "0002"


def list_ip_listeners(protocol: str, port: int) -> dict[int, IPv4Address | IPv6Address]:
    """Return the address of each "tcp" or "udp" socket that listens on a port, by inode."""
    listeners = {}
    for row in map(str.split, (*_read_table(protocol), *_read_table(f"{protocol}6"))):
        address, number = row[1].split(":")
        if row[3] == _LISTENING_STATES[protocol] and int(number, 16) == port:
            listeners[int(row[9])] = _parse_address(address)
    return listeners


def list_unix_listeners() -> dict[int, str]:
    """Return the path to which each listening or datagram unix socket was bound, by inode. The file may be gone."""
    rows = (line.split(None, 7) for line in _read_table("unix"))
    return {
        int(row[6]): row[7]
        for row in rows
        # A line may also be the rest of a name that contains a newline.
        if len(row) == 8 and row[6].isdecimal() and row[7].startswith("/")
        if row[3] == _ACCEPTS_CONNECTIONS or row[4] == _DATAGRAM_TYPE
    }


def _parse_address(digits: str) -> IPv4Address | IPv6Address:
    """Parse an address in /proc/net, where the kernel prints 32-bit words in the host's byte order."""
    return ip_address(b"".join(struct.pack("=I", *word) for word in struct.iter_unpack("!I", bytes.fromhex(digits))))


def _read_table(name: str) -> list[str]:
    """Read a table of sockets; a kernel without the protocol has none. Raises OSError."""
    try:
        return list(map(os.fsdecode, Path("/proc/thread-self/net", name).read_bytes().splitlines()[1:]))
    except FileNotFoundError:
        return []
