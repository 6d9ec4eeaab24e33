"""The transmit checksum offload of an interface. Source: linux/ethtool.h."""

import ctypes
import fcntl
import socket
import struct

_SIOCETHTOOL = 0x8946
_GET_TX_CHECKSUM, _SET_TX_CHECKSUM = 0x16, 0x17
_IFREQ, _VALUE = struct.Struct("16sP16x"), struct.Struct("II")


def has_checksum_offload(interface: str) -> bool:
    """Return whether the interface sends packets without completing their checksums. Raises OSError."""
    return bool(_send_command(interface, _GET_TX_CHECKSUM))


def disable_checksum_offload(interface: str) -> None:
    """Do what `ethtool -K interface tx off` does. Raises OSError."""
    _send_command(interface, _SET_TX_CHECKSUM)


def _send_command(interface: str, command: int) -> int:
    buffer = ctypes.create_string_buffer(_VALUE.pack(command, 0), _VALUE.size)
    request = _IFREQ.pack(interface.encode(errors="surrogateescape"), ctypes.addressof(buffer))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        fcntl.ioctl(sock, _SIOCETHTOOL, request)
    return int(_VALUE.unpack(buffer.raw)[1])
