"""Tells whether this host changed, so that checks read interfaces and packet rules only when they may differ.

A look takes microseconds, and a check milliseconds. Source: rtnetlink(7), linux/netfilter/nf_tables.h.
"""

import contextlib
import socket

from linux.nft.wire import Channel, NftError
from weave_py.host.firewall import forward_chain

# Multicast groups of rtnetlink: interfaces; addresses, routes and policy routing of both families.
_LINKS, _ADDRESSES, _ROUTES = 0x1, 0x10 | 0x100, 0x40 | 0x400 | 0x80 | 0x40000
# The group of queueing disciplines and filters.
_TC = 0x8


def notifications(*, routes: bool = False, tc: bool = False) -> socket.socket:
    """A socket that receives all changes of interfaces and addresses, optionally of routes and tc; never blocks."""
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, socket.NETLINK_ROUTE)
    sock.setblocking(False)
    sock.bind((0, _LINKS | _ADDRESSES | (_ROUTES if routes else 0) | (_TC if tc else 0)))
    return sock


class HostChanges:
    """Changes in the namespace of the thread that creates it. `routes`: those of routes, too."""

    def __init__(self, *, routes: bool = False) -> None:
        self._links = notifications(routes=routes)
        self._rules: Channel | None = None
        # Without nf_tables everything may have changed, and the checks say what is missing.
        with contextlib.suppress(OSError):
            self._rules = Channel()
        self._seen: int | None = None

    def close(self) -> None:
        """Close the sockets."""
        self._links.close()
        if self._rules is not None:
            self._rules.close()

    def any(self) -> bool:
        """Whether anything may have changed since the last call. The first one returns True."""
        before, self._seen = self._seen, self._generation()
        return self._links_changed() or before is None or before != self._seen

    def _generation(self) -> int | None:
        """The generation of the rules; None if it cannot be told."""
        if self._rules is None or forward_chain.legacy_in_use():
            # Nothing tells of changes to the rules of legacy iptables.
            return None
        try:
            return self._rules.generation()
        except NftError:
            return None

    def _links_changed(self) -> bool:
        changed = False
        while True:
            try:
                self._links.recv(1 << 16)
            except BlockingIOError:
                return changed
            except OSError:
                # The socket overflowed.
                return True
            changed = True
