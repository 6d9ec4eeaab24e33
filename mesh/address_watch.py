"""Reports addresses that this host has lost, since TCP takes a minute to notice that a connection from one is dead.

A netlink message only triggers the check. The kernel is queried a moment later, so an address that is removed and added
again at once ends no connection. Source: rtnetlink(7), groups for addresses.
"""

import asyncio
import contextlib
import errno
import socket
from collections.abc import Callable, Iterable

_GROUPS = 0x10 | 0x100  # RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR


class AddressWatch:
    """After every address change, calls `on_change` with those of `used_addresses()` that this host no longer has."""

    def __init__(
        self, used_addresses: Callable[[], Iterable[str]], on_change: Callable[[set[str]], None], delay: float
    ) -> None:
        self._delay = delay
        self._used_addresses = used_addresses
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE)
        self._socket.bind((0, _GROUPS))
        self._loop.add_reader(self._socket, self._on_netlink_message)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(self._socket)
        self._socket.close()

    def _on_netlink_message(self) -> None:
        with contextlib.suppress(OSError):
            # ENOBUFS means that netlink dropped messages, so addresses changed in that case too.
            self._socket.recv(65536)
        if self._timer is None:
            self._timer = self._loop.call_later(self._delay, self._check_addresses)

    def _check_addresses(self) -> None:
        self._timer = None
        self._on_change({address for address in set(self._used_addresses()) if not is_local_address(address)})


def is_local_address(address: str) -> bool:
    """Whether a socket can be bound to an address. True if unknown (an IPv6 address without its scope)."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address, 0))
        except OSError as error:
            return error.errno != errno.EADDRNOTAVAIL
    return True
