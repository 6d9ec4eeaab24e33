"""The firewall mark of `--fwmark`, by which routing rules recognise the router's packets.

It is a property of the process, set before the first socket exists. Every socket that reaches peers without a source
address of its own has it, and so has every lookup of a route to a peer.
Source: socket(7), SO_MARK; docs/hosts/routing.md.
"""

import socket
import sys

_mark = 0


def set_mark(mark: int) -> None:
    """Set the mark of future sockets; 0 leaves them unmarked."""
    global _mark
    _mark = mark


def get_mark() -> int:
    return _mark


def open_marked_socket(family: int, kind: int) -> socket.socket:
    """Open a socket with the mark, which takes CAP_NET_ADMIN. Raises OSError."""
    sock = socket.socket(family, kind)
    try:
        if _mark:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, _mark.to_bytes(4, sys.byteorder))
    except OSError:
        sock.close()
        raise
    return sock
