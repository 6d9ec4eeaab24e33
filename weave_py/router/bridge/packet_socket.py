"""Opens the packet sockets whose frames cross the overlay, so that fastdp/senders.bpf.c knows them as the router's."""

import _thread
import contextlib
import socket
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from linux.bpf.syscall import BpfMap

_SO_COOKIE, _COOKIE_BYTES = 57, 8
# Like the sockets themselves, this belongs to the process.
_cookie_maps: list[BpfMap] = []


def register_sockets_in(cookies: BpfMap) -> None:
    """Keep the cookies of all further sockets in this map, for as long as they are open."""
    _cookie_maps.append(cookies)


@contextlib.contextmanager
def open_packet_socket(interface: str, protocol: int = 0) -> Iterator[socket.socket]:
    """Open a socket that receives an interface's frames with this EtherType, by default none. Raises OSError."""
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    with contextlib.ExitStack() as stack:
        # Closing takes an RCU grace period, so a thread does it. `Thread.start` would wait for it to run.
        stack.callback(_thread.start_new_thread, sock.close, ())
        for cookies in _cookie_maps:
            cookie = sock.getsockopt(socket.SOL_SOCKET, _SO_COOKIE, _COOKIE_BYTES)
            cookies.set(cookie, b"\1")
            stack.callback(cookies.delete, cookie)
        sock.bind((interface, protocol))
        yield sock
