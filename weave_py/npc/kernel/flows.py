"""Ends tracked connections that policy no longer allows.

Packets of established connections pass before any rule. So when policies become stricter, the connections of the
affected pods are judged again, and those no longer allowed are deleted from connection tracking: their next packet then
counts as new and meets the rules. A packet from the called side would look like a new connection in the other
direction, so such packets are dropped for a while, by a set in a second table. A connection is judged as it was opened,
with the destination after NAT.
Source: linux/netfilter/nfnetlink_conntrack.h.
"""

import errno
import os
import socket
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass

from linux.netlink.messages import ACK, DONE, DUMP, ERRNO, ERROR, each_message, opened
from linux.nft.elements import Key, Member
from linux.nft.expressions import Field, State, counter, drop, state, within
from linux.nft.ruleset import Hook, Transaction
from linux.nft.wire import NETLINK_NETFILTER, NftError, attribute, attributes, commit, encode, nested

_GET, _DELETE = 0x101, 0x102
_TUPLE_ORIGINAL, _TUPLE_REPLY, _ID = 1, 2, 12
_TUPLE_IP, _TUPLE_PROTOCOL = 1, 2
_SOURCE = {2: 1, 10: 3}
_PROTOCOL, _SOURCE_PORT, _DESTINATION_PORT = 1, 2, 3
_NFGENMSG = 4
TABLE = "weave_npc_ended"
_CHAIN = "ended"
# Before the rules, which accept packets of established connections.
_PRIORITY = -6
# Longer than TCP repeats packets to a silent peer.
_KEEP_ENDED_S = 1200.0
_TAIL = (Key.PROTOCOL, Key.PORT, Key.PORT)
_TAIL_FIELDS = (Field.PROTOCOL, Field.SOURCE_PORT, Field.DESTINATION_PORT)
_ENDED: Mapping[str, tuple[tuple[Key, ...], tuple[Field, ...]]] = {
    "ended4": ((Key.IPV4, Key.IPV4, *_TAIL), (Field.SOURCE4, Field.DESTINATION4, *_TAIL_FIELDS)),
    "ended6": ((Key.IPV6, Key.IPV6, *_TAIL), (Field.SOURCE6, Field.DESTINATION6, *_TAIL_FIELDS)),
}
_BUFFER_BYTES = 1 << 17
_ANSWER_LIMIT_S = 5.0
# Up to this many addresses, searching for their bytes is faster than parsing every connection.
_SEARCH_MAX = 16


@dataclass(frozen=True, slots=True)
class Flow:
    """A connection: its source, destination (after NAT), protocol, destination port (0 if it has none)."""

    source: bytes
    destination: bytes
    protocol: int
    port: int


@dataclass(frozen=True, slots=True)
class Known:
    """A connection with its id in the kernel; `answers`: addresses and ports of packets from the called side."""

    flow: Flow
    family: int
    original: bytes
    ident: bytes
    answers: tuple[bytes, bytes, int, int]


def known(addresses: Collection[bytes]) -> list[Known]:
    """The tracked connections that have one of these addresses at an end. Raises NftError, OSError.

    Blocks for some microseconds for each connection of the host. Acts on the calling thread's namespace.
    """
    wanted = frozenset(addresses)
    found: list[Known] = []
    with opened(NETLINK_NETFILTER, _ANSWER_LIMIT_S) as sock:
        sock.send(encode(_GET, DUMP, 1, 0, 0, b""))
        while True:
            for kind, _flags, _sequence, payload in each_message(sock.recv(_BUFFER_BYTES)):
                if kind == DONE:
                    return found
                if kind == ERROR:
                    raise _error("unable to read the known connections", payload)
                # Most connections have none of the addresses and need not be parsed.
                if len(wanted) > _SEARCH_MAX or any(address in payload for address in wanted):
                    found += _parsed(payload, wanted)


def forget(stale: Collection[Known]) -> int:
    """Delete connections from tracking; returns how many existed. Raises NftError, OSError."""
    _silence(stale)
    with opened(NETLINK_NETFILTER, _ANSWER_LIMIT_S) as sock:
        return sum(_forget(sock, number, one) for number, one in enumerate(stale, 1))


def _silence(stale: Iterable[Known]) -> None:
    """Drop further packets from the called side of these connections."""
    change = Transaction(TABLE)
    change.ensure_table("connections that network policy ended; written by weave-npc")
    change.add_chain(_CHAIN, Hook.FORWARD, _PRIORITY)
    change.flush_chain(_CHAIN)
    for name, (kind, fields) in _ENDED.items():
        change.add_set(name, kind, timeout=_KEEP_ENDED_S)
        change.add_rule(_CHAIN, state(State.NEW), within(fields, name), counter(), drop())
    for one in stale:
        source, destination, *ports = one.answers
        values = [source, destination, bytes((one.flow.protocol,)), *(port.to_bytes(2, "big") for port in ports)]
        name = "ended4" if len(source) == 4 else "ended6"
        change.add_members(
            name, _ENDED[name][0], [Member(b"".join(value + bytes(-len(value) % 4) for value in values))]
        )
    commit(change.messages)


def _parsed(payload: bytes, addresses: frozenset[bytes]) -> Iterator[Known]:
    family = payload[0]
    said = dict(attributes(payload[_NFGENMSG:]))
    if family not in _SOURCE or _TUPLE_REPLY not in said:
        return
    source = _SOURCE[family]
    original, reply = said[_TUPLE_ORIGINAL], dict(attributes(said[_TUPLE_REPLY]))
    here = dict(attributes(dict(attributes(original))[_TUPLE_IP]))
    back, how = dict(attributes(reply[_TUPLE_IP])), dict(attributes(reply[_TUPLE_PROTOCOL]))
    port, to = (int.from_bytes(how.get(end, b""), "big") for end in (_SOURCE_PORT, _DESTINATION_PORT))
    flow = Flow(here[source], back[source], how[_PROTOCOL][0], port)
    if flow.source in addresses or flow.destination in addresses:
        answers = (back[source], back[source + 1], port, to)
        yield Known(flow, family, original, said.get(_ID, b""), answers)


def _forget(sock: socket.socket, sequence: int, one: Known) -> bool:
    """Delete one connection; returns whether it existed."""
    body = nested(_TUPLE_ORIGINAL, one.original) + (attribute(_ID, one.ident) if one.ident else b"")
    sock.send(encode(_DELETE, ACK, sequence, one.family, 0, body))
    while True:
        for kind, _flags, answered, payload in each_message(sock.recv(_BUFFER_BYTES)):
            if kind == ERROR and answered == sequence:
                number: int = -ERRNO.unpack_from(payload)[0]
                if number not in (0, errno.ENOENT):
                    raise _error("unable to forget a connection", payload)
                return number == 0


def _error(what: str, payload: bytes) -> NftError:
    number = -ERRNO.unpack_from(payload)[0]
    return NftError(f"{what}: {os.strerror(number)}", number)
