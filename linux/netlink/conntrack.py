"""Lists, creates, changes and deletes the entries of the kernel's connection tracking (conntrack).

Source: linux/netfilter/nfnetlink_conntrack.h.
"""

import contextlib
import errno
import socket
import struct
import sys
from collections.abc import Collection, Container, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from linux.netlink import codec
from linux.netlink.session import Prefilter, Session

_COUNT_SYSCTL = Path("/proc/sys/net/netfilter/nf_conntrack_count")
# The multicast group that announces each entry that expires or is deleted.
NFNLGRP_CONNTRACK_DESTROY = 3
_CT_NEW, _CT_GET, _CT_DELETE = 0x100, 0x101, 0x102
_CTA_TUPLE_ORIG, _CTA_TUPLE_REPLY, _CTA_ID, _CTA_TUPLE_MASTER, _CTA_ZONE = 1, 2, 12, 14, 18
_CTA_MARK, _CTA_MARK_MASK = 8, 21
_CTA_TUPLE_IP, _CTA_TUPLE_PROTO = 1, 2
_CTA_PROTOINFO, _CTA_PROTOINFO_TCP, _CTA_TCP_FLAGS = 4, 1, (4, 5)
_CTA_STATUS, _CTA_TIMEOUT, _CTA_TCP_STATE = 3, 7, 1
_TCP_STATES = dict(
    enumerate(("SYN_SENT", "SYN_RECV", "ESTABLISHED", "FIN_WAIT", "CLOSE_WAIT", "LAST_ACK", "TIME_WAIT", "CLOSE"), 1)
)
_WINDOW_SCALE, _SACK_PERMITTED, _BE_LIBERAL = 0x01, 0x02, 0x08
_CTA_STATUS_MASK, _IPS_SEEN_REPLY, _IPS_ASSURED, _IPS_CONFIRMED = 26, 0x02, 0x04, 0x08
# The timeout is the kernel's default.
_TCP_ESTABLISHED, _ESTABLISHED_TIMEOUT_S = 3, 5 * 24 * 3600
_CTA_PROTO_NUM, _CTA_PROTO_SRC_PORT, _CTA_PROTO_DST_PORT = 1, 2, 3
# The attributes that hold the source and the destination address, by family.
_CTA_IP: dict[int, tuple[int, int]] = {socket.AF_INET: (1, 2), socket.AF_INET6: (3, 4)}
_ADDRESS_SIZES: dict[int, int] = {socket.AF_INET: 4, socket.AF_INET6: 16}
# A message begins with its two tuples, and a tuple with its source. These are the offsets of the first one's length,
# which fits into one byte, and of its source.
_TUPLE_LENGTH, _SOURCE = 4 if sys.byteorder == "little" else 5, 16
# The length of a tuple with ports and without a zone. For a message with such tuples, these layouts give its size and
# type, that length, and the two sources.
_USUAL_LENGTHS = _USUAL_LENGTH4, _USUAL_LENGTH6 = 52, 76
_SOURCES4, _SOURCES6 = struct.Struct("=IH14xH10x4s48x4s"), struct.Struct("=IH14xH10x16s60x16s")
_CTA_FILTER, _FILTER_BY_SOURCE, _FILTER_BY_PROTOCOL, _FILTER_BY_DESTINATION_PORT = 25, 0x01, 0x08, 0x20
# The kernel walks its table twice for each address. Beyond this number, one dump of all entries is faster.
_MAX_FILTERED_ADDRESSES = 3


class FiveTuple(NamedTuple):
    """One direction of a connection. Addresses are packed; the ports are 0 if the protocol has none."""

    source: bytes
    destination: bytes
    source_port: int
    destination_port: int
    protocol: int


class ConntrackEntry(NamedTuple):
    """A tracked connection: the tuple of its first packet, that of replies, and the payload that selects it."""

    original: FiveTuple
    reply: FiveTuple
    selector: bytes
    # The original tuple of the connection whose helper has announced this one.
    master: FiveTuple | None
    # Whether TCP's tracking began in mid-stream, so that the first packet may have been the server's.
    is_picked_up: bool = False


class Conntrack(Session):
    """A conntrack session in the namespace of the thread that creates it. Errors are raised as OSError."""

    def __init__(self) -> None:
        super().__init__(codec.NETLINK_NETFILTER)
        # Dumps have a socket of their own, so that entries can be changed while they are listed.
        try:
            self._dumps = Session(codec.NETLINK_NETFILTER)
        except OSError:
            super().close()
            raise

    def close(self) -> None:
        self._dumps.close()
        super().close()

    def list_entries(
        self, addresses: Container[bytes] | None = None, *, only_unanswered: bool = False
    ) -> Iterator[ConntrackEntry]:
        """Yield the IP connections whose client, or whose server after DNAT, has one of the packed `addresses`, or all.

        Other entries are not parsed. A session can run one listing at a time.
        """
        return map(parse_entry, self.list_messages(addresses, only_unanswered=only_unanswered))

    def list_messages(
        self, addresses: Container[bytes] | None = None, *, only_unanswered: bool = False
    ) -> Iterator[bytes]:
        """Like `list_entries`, but leave `parse_entry` to the caller, since it costs ten times as much as the dump."""
        status = codec.be32(_CTA_STATUS, 0) + codec.be32(_CTA_STATUS_MASK, _IPS_SEEN_REPLY) if only_unanswered else b""
        prefilter: Prefilter = bytes if addresses is None else partial(_drop_other_entries, addresses)
        # Few entries are unanswered, so further walks of the table would cost more than they save.
        for request, clients, servers in _plan_dumps(addresses, may_filter=not only_unanswered):
            for message in self._dumps.stream_dump(_CT_GET, request + status, prefilter):
                if message[0] not in _ADDRESS_SIZES:
                    continue
                if addresses is not None:
                    client, server = parse_sources(message)
                    # An entry between two of the addresses is taken from its client's dump.
                    if not (client in clients if client in addresses else server in servers):
                        continue
                # Before 5.15, Linux ignores the status in the request.
                if not (only_unanswered and _is_answered(message)):
                    yield message

    def list_by_port(self, family: int, protocol: int, ports: Collection[int]) -> Iterator[ConntrackEntry]:
        """Yield the connections to one of these ports, before DNAT. Since 5.8, Linux leaves out most others."""
        fields, flags = codec.attribute(_CTA_PROTO_NUM, bytes((protocol,))), _FILTER_BY_PROTOCOL
        if len(ports) == 1:
            fields, flags = fields + codec.be16(_CTA_PROTO_DST_PORT, *ports), flags | _FILTER_BY_DESTINATION_PORT
        request = codec.encode_nfgenmsg(family) + codec.nested(_CTA_TUPLE_ORIG, codec.nested(_CTA_TUPLE_PROTO, fields))
        request += codec.nested(_CTA_FILTER, codec.u32(_CTA_TUPLE_ORIG, flags))
        for entry in map(parse_entry, self._dumps.stream_dump(_CT_GET, request, bytes)):
            if entry.original.protocol == protocol and entry.original.destination_port in ports:
                yield entry

    def describe_entries(self) -> Iterator[str]:
        """Yield a line for each IP connection, with its state, timeout and both tuples."""
        for message in self.list_messages():
            yield _format_entry(message[0], codec.parse_attributes(message, codec.NFGENMSG_SIZE))

    def has_entry(self, flow: FiveTuple) -> bool:
        """Return whether an entry of the default zone has this tuple for either direction."""
        try:
            self.query(_CT_GET, codec.encode_nfgenmsg(_get_family(flow)) + _encode_tuple(_CTA_TUPLE_ORIG, flow))
        except FileNotFoundError:
            return False
        return True

    def add_established(self, flow: FiveTuple) -> None:
        """Create the entry of a TCP connection without NAT, unless it has one. No window is checked."""
        reply = FiveTuple(flow.destination, flow.source, flow.destination_port, flow.source_port, flow.protocol)
        request = codec.encode_nfgenmsg(_get_family(flow))
        request += _encode_tuple(_CTA_TUPLE_ORIG, flow) + _encode_tuple(_CTA_TUPLE_REPLY, reply)
        request += codec.be32(_CTA_STATUS, _IPS_SEEN_REPLY | _IPS_ASSURED | _IPS_CONFIRMED)
        request += codec.be32(_CTA_TIMEOUT, _ESTABLISHED_TIMEOUT_S)
        request += _encode_liberal(codec.attribute(_CTA_TCP_STATE, bytes((_TCP_ESTABLISHED,))))
        self.try_execute(_CT_NEW, request, codec.NLM_F_CREATE | codec.NLM_F_EXCL, tolerate=errno.EEXIST)

    def delete_entry(self, entry: ConntrackEntry) -> bool:
        """Delete an entry; return whether it still existed."""
        return self.try_execute(_CT_DELETE, entry.selector, tolerate=errno.ENOENT)

    def delete_listed(self, message: bytes) -> bool:
        """Like `delete_entry`, for a result of `list_messages`."""
        selector = _encode_selector(message[0], codec.parse_attributes(message, codec.NFGENMSG_SIZE))
        return self.try_execute(_CT_DELETE, selector, tolerate=errno.ENOENT)

    def make_liberal(self, entry: ConntrackEntry) -> None:
        """Make a TCP entry accept segments outside its windows, as one that was picked up in mid-stream does."""
        self.try_execute(_CT_NEW, entry.selector + _encode_liberal(), tolerate=errno.ENOENT)

    def delete_marked(self, mark: int) -> None:
        """Delete all entries with exactly this connection mark. The kernel scans its whole table."""
        selector = codec.be32(_CTA_MARK, mark) + codec.be32(_CTA_MARK_MASK, 0xFFFFFFFF)
        self.execute(_CT_DELETE, codec.encode_nfgenmsg(socket.AF_UNSPEC) + selector)


def is_active() -> bool:
    """Return whether the kernel tracks any connection in this namespace."""
    try:
        return int(_COUNT_SYSCTL.read_text()) > 0
    except OSError, ValueError:
        return False


def delete_udp_entries(port: int) -> int:
    """Delete the entries of all UDP flows to a port; return their number, or 0 without conntrack or permission.

    This is done for the mesh's port when the router stops. NAT rules apply only to new connections, so an old entry
    would hide rules that are added before the next router starts.
    """
    deleted = 0
    with contextlib.suppress(OSError), Conntrack() as conntrack:
        for entry in conntrack.list_entries():
            if (entry.original.protocol, entry.original.destination_port) == (socket.IPPROTO_UDP, port):
                deleted += conntrack.delete_entry(entry)
    return deleted


def parse_entry(message: bytes) -> ConntrackEntry:
    family, attributes = message[0], codec.parse_attributes(message, codec.NFGENMSG_SIZE)
    original, reply = attributes[_CTA_TUPLE_ORIG], attributes[_CTA_TUPLE_REPLY]
    selector = _encode_selector(family, attributes)
    tuples = _parse_tuple(family, original), _parse_tuple(family, reply)
    master = attributes.get(_CTA_TUPLE_MASTER)
    is_picked_up = _is_picked_up(attributes.get(_CTA_PROTOINFO, b""))
    return ConntrackEntry(*tuples, selector, _parse_tuple(family, master) if master else None, is_picked_up)


def parse_sources(message: bytes) -> tuple[bytes, bytes]:
    """Return the packed addresses of an entry's client, and of its server after DNAT."""
    size, reply = _ADDRESS_SIZES[message[0]], _SOURCE + message[_TUPLE_LENGTH]
    return message[_SOURCE : _SOURCE + size], message[reply : reply + size]


def _get_family(flow: FiveTuple) -> int:
    return socket.AF_INET if len(flow.source) == 4 else socket.AF_INET6


def _encode_tuple(kind: int, flow: FiveTuple) -> bytes:
    addresses = codec.nested(_CTA_TUPLE_IP, *map(codec.attribute, _CTA_IP[_get_family(flow)], flow[:2], strict=True))
    ports = map(codec.be16, (_CTA_PROTO_SRC_PORT, _CTA_PROTO_DST_PORT), flow[2:4], strict=True)
    transport = codec.nested(_CTA_TUPLE_PROTO, codec.attribute(_CTA_PROTO_NUM, bytes((flow.protocol,))), *ports)
    return codec.nested(kind, addresses, transport)


def _encode_liberal(*others: bytes) -> bytes:
    """Encode the TCP state of an entry that checks no window, with further attributes."""
    # The attribute has the values of the flags, and their mask.
    flags = (codec.attribute(kind, bytes((_BE_LIBERAL, _BE_LIBERAL))) for kind in _CTA_TCP_FLAGS)
    return codec.nested(_CTA_PROTOINFO, codec.nested(_CTA_PROTOINFO_TCP, *flags, *others))


def _encode_selector(family: int, attributes: Mapping[int, bytes]) -> bytes:
    selector = codec.encode_nfgenmsg(family) + codec.nested(_CTA_TUPLE_ORIG, attributes[_CTA_TUPLE_ORIG])
    for kind in attributes.keys() & (_CTA_ID, _CTA_ZONE):
        selector += codec.attribute(kind, attributes[kind])
    return selector


def _plan_dumps(
    addresses: Container[bytes] | None, *, may_filter: bool
) -> Iterator[tuple[bytes, Container[bytes], Container[bytes]]]:
    """Yield the requests that cover these addresses, each with the clients and the servers that it stands for."""
    if (
        not may_filter
        or not isinstance(addresses, Collection)
        or sum(len(one) == 4 for one in addresses) > _MAX_FILTERED_ADDRESSES
    ):
        yield codec.encode_nfgenmsg(socket.AF_UNSPEC), addresses or (), addresses or ()
        return
    for address in {one for one in addresses if len(one) == 4}:
        yield _encode_source_filter(_CTA_TUPLE_ORIG, address), (address,), ()
        yield _encode_source_filter(_CTA_TUPLE_REPLY, address), (), (address,)
    # For IPv6, most kernels invert the filter's comparison (`ctnetlink_filter_match_tuple`).
    if any(len(one) == 16 for one in addresses):
        yield codec.encode_nfgenmsg(socket.AF_INET6), addresses, addresses


def _drop_other_entries(addresses: Container[bytes], datagram: bytes) -> bytes:
    """Remove the usual entries that have none of these sources. This loop runs for each entry of the table."""
    kept, offset, last = [], 0, len(datagram) - _SOURCES6.size
    while offset <= last:
        size, kind, length, client, server = _SOURCES4.unpack_from(datagram, offset)
        if kind != _CT_NEW:
            break
        if length == _USUAL_LENGTH6:
            _, _, _, client, server = _SOURCES6.unpack_from(datagram, offset)
        if client in addresses or server in addresses or length not in _USUAL_LENGTHS:
            kept.append(datagram[offset : offset + size])
        offset += size
    return b"".join(kept) + datagram[offset:]


def _encode_source_filter(direction: int, address: bytes) -> bytes:
    """Request the entries whose tuple of one direction has this IPv4 source. Before 5.8, Linux sends all entries."""
    source = codec.nested(direction, codec.nested(_CTA_TUPLE_IP, codec.attribute(_CTA_IP[socket.AF_INET][0], address)))
    flags = codec.nested(_CTA_FILTER, codec.u32(direction, _FILTER_BY_SOURCE))
    return codec.encode_nfgenmsg(socket.AF_INET) + source + flags


def _is_answered(message: bytes) -> bool:
    status = codec.parse_attributes(message, codec.NFGENMSG_SIZE).get(_CTA_STATUS)
    return bool(codec.decode_be(status) & _IPS_SEEN_REPLY)


def _is_picked_up(protocol_state: bytes) -> bool:
    """Whether tracking began in mid-stream.

    Without a SYN, the kernel knows no window scale, assumes SACK, and checks no window (`tcp_new`).
    """
    tcp = codec.parse_attributes(protocol_state).get(_CTA_PROTOINFO_TCP, b"")
    flags = codec.parse_attributes(tcp).get(_CTA_TCP_FLAGS[0], b"\0")[0]
    return flags & (_WINDOW_SCALE | _SACK_PERMITTED | _BE_LIBERAL) == _SACK_PERMITTED | _BE_LIBERAL


def _format_entry(family: int, attributes: Mapping[int, bytes]) -> str:
    tuples = [_parse_tuple(family, attributes[kind]) for kind in (_CTA_TUPLE_ORIG, _CTA_TUPLE_REPLY)]
    timeout, status, mark = (codec.decode_be(attributes.get(kind)) for kind in (_CTA_TIMEOUT, _CTA_STATUS, _CTA_MARK))
    words = [f"proto={tuples[0].protocol} timeout={timeout} status={status:#x} mark={mark:#x}"]
    if tcp := codec.parse_attributes(attributes.get(_CTA_PROTOINFO, b"")).get(_CTA_PROTOINFO_TCP):
        state = codec.decode_be(codec.parse_attributes(tcp).get(_CTA_TCP_STATE))
        words.append(f"state={_TCP_STATES.get(state, state)}")
    for flow in tuples:
        source, destination = socket.inet_ntop(family, flow.source), socket.inet_ntop(family, flow.destination)
        words.append(f"src={source} dst={destination} sport={flow.source_port} dport={flow.destination_port}")
    return " ".join(words)


def _parse_tuple(family: int, payload: bytes) -> FiveTuple:
    attributes = codec.parse_attributes(payload)
    addresses = codec.parse_attributes(attributes[_CTA_TUPLE_IP])
    transport = codec.parse_attributes(attributes[_CTA_TUPLE_PROTO])
    source, destination = _CTA_IP[family]
    ports = codec.decode_be(transport.get(_CTA_PROTO_SRC_PORT)), codec.decode_be(transport.get(_CTA_PROTO_DST_PORT))
    return FiveTuple(addresses[source], addresses[destination], *ports, transport[_CTA_PROTO_NUM][0])
