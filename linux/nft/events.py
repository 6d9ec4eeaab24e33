"""Reports the changes that other programs make to nftables, as `nft monitor` does.

Socket filters drop the notifications of our own changes and of unwatched sessions in the kernel, before they take up
buffer space. Source: linux/netfilter/nf_tables.h, linux/filter.h.
"""

import sys
from collections.abc import Iterator, Mapping

from linux.bpf import socket_filter
from linux.netlink.codec import NETLINK_NETFILTER, NFGENMSG_SIZE, NLMSG_OVERRUN, decode_string, parse_attributes
from linux.netlink.session import Session
from linux.nft.readback import list_all_tables
from linux.nft.wire import NFNL_SUBSYS_NFTABLES, UNWATCHED_PORTS, NftError, NftSession

_NFNLGRP_NFTABLES, _NEWGEN = 7, 15
# All other messages have the name of the table in this attribute.
_TABLE_NAME = 1
_BUFFER_BYTES = 1 << 20
_NLMSG_TYPE_OFFSET, _NLMSG_PID_OFFSET = 4, 12
# The name follows the headers of message, netfilter and attribute.
_TABLE_NAME_OFFSET = 24
_ATTRIBUTE_HEADER_BYTES = 4
_LOAD_WORD, _AND, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x54, 0x15, 0x06
_DROP, _ACCEPT = (_RETURN, 0, 0, 0), (_RETURN, 0, 0, 0xFFFFFFFF)


def _swap_port(port: int) -> int:
    """Convert a port ID for a socket filter.

    A filter loads words in network byte order, while a message's header is in host byte order.
    """
    return int.from_bytes(port.to_bytes(4, sys.byteorder), "big")


_DROP_UNWATCHED = (
    (_LOAD_WORD, 0, 0, _NLMSG_PID_OFFSET),
    (_AND, 0, 0, _swap_port(2**32 - len(UNWATCHED_PORTS))),
    (_JUMP_IF_EQUAL, 0, 1, _swap_port(UNWATCHED_PORTS.start)),
    _DROP,
)


def watch_tables(prefix: str, *, include_unwatched: bool = False) -> Session:
    """Open a session that is notified of transactions on the tables whose names begin with these four characters.

    Other programs' changes, of which kube-proxy makes thousands at a time, cause no wake-up. The kernel bundles
    notifications, and only the first of a bundle is examined. Raises OSError.
    """
    session = Session(NETLINK_NETFILTER)
    comparison = (_JUMP_IF_EQUAL, 0, 1, int.from_bytes(prefix.encode()[:4], "big"))
    program = ((_LOAD_WORD, 0, 0, _TABLE_NAME_OFFSET), comparison, _ACCEPT, _DROP)
    socket_filter.attach(session.socket, program if include_unwatched else (*_DROP_UNWATCHED, *program))
    session.subscribe(_NFNLGRP_NFTABLES)
    return session


def watch_other_tables(ignored: Mapping[str, str]) -> Session:
    """Open a session that is notified of changed objects, except in the `ignored` tables. Raises OSError.

    If a table's value is not empty, only its chains that begin with these four characters are ignored. The first
    notification of a bundle decides for all, and some kernels order a chain's attributes so that it passes.
    """
    generation = (NFNL_SUBSYS_NFTABLES << 8 | _NEWGEN).to_bytes(2, sys.byteorder) + bytes(2)
    program = (*_DROP_UNWATCHED, *_drop_matching({_NLMSG_TYPE_OFFSET: generation}), *_drop_tables(ignored))
    session = Session(NETLINK_NETFILTER)
    try:
        session.reserve_buffers(4 * _BUFFER_BYTES)
        socket_filter.attach(session.socket, (*program, _ACCEPT))
        session.subscribe(_NFNLGRP_NFTABLES)
    except OSError:
        session.close()
        raise
    return session


def _drop_tables(ignored: Mapping[str, str]) -> Iterator[tuple[int, int, int, int]]:
    for table, prefix in ignored.items():
        name = table.encode() + bytes(4 - len(table) % 4)
        words = {_TABLE_NAME_OFFSET + at: name[at : at + 4] for at in range(0, len(name), 4)}
        if prefix:
            words[_TABLE_NAME_OFFSET + len(name) + _ATTRIBUTE_HEADER_BYTES] = prefix.encode()
        yield from _drop_matching(words)


def _drop_matching(words: Mapping[int, bytes]) -> Iterator[tuple[int, int, int, int]]:
    """Yield the instructions that drop a message which has all these words at their offsets."""
    for position, (offset, word) in enumerate(words.items()):
        yield _LOAD_WORD, 0, 0, offset
        yield _JUMP_IF_EQUAL, 0, 2 * (len(words) - position) - 1, int.from_bytes(word, "big")
    yield _DROP


class RulesetMonitor(Session):
    """A monitor in the namespace of the creating thread. Its descriptor is readable when there are changes."""

    def __init__(self, own_port: int, ignored: Mapping[str, str] | None = None) -> None:
        """Ignore the changes of `own_port`, and the tables as in `watch_other_tables`. Raises OSError."""
        super().__init__(NETLINK_NETFILTER)
        self.reserve_buffers(_BUFFER_BYTES)
        program = ((_LOAD_WORD, 0, 0, _NLMSG_PID_OFFSET), (_JUMP_IF_EQUAL, 0, 1, _swap_port(own_port)), _DROP, _ACCEPT)
        socket_filter.attach(self.socket, (*_DROP_UNWATCHED, *_drop_tables(ignored or {}), *program))
        self.subscribe(_NFNLGRP_NFTABLES)
        self._ignored, self._queries = ignored or {}, NftSession() if ignored else None
        self._ignored_tables = self._list_ignored_tables()

    def close(self) -> None:
        super().close()
        if self._queries is not None:
            self._queries.close()

    def _list_ignored_tables(self) -> object:
        try:
            return self._queries and [table for table in list_all_tables(self._queries) if table.name in self._ignored]
        except NftError:
            return object()

    def read_changes(self) -> Iterator[str]:
        """Yield the name of the changed table for each notification since the last call, without blocking.

        An empty name means that notifications were lost, so any table may have been changed.
        """
        for kind, payload, _ in self.read_notifications():
            if kind == NLMSG_OVERRUN:
                yield ""
            elif kind >> 8 == NFNL_SUBSYS_NFTABLES and kind & 0xFF != _NEWGEN:
                name = parse_attributes(payload, NFGENMSG_SIZE).get(_TABLE_NAME)
                if name is not None:
                    yield decode_string(name)
        # When a whole ruleset is flushed or loaded, the ignored tables share bundles with the others.
        previous, self._ignored_tables = self._ignored_tables, self._list_ignored_tables()
        if previous != self._ignored_tables:
            yield ""
