"""Fills conntrack, counts what is read from it, and reads TCP's states. Source: nfnetlink_conntrack.h."""

import contextlib
import socket
from collections.abc import Iterator
from ipaddress import ip_address
from unittest.mock import patch

from linux.netlink import codec
from linux.netlink.conntrack import Conntrack
from linux.netlink.session import Prefilter, Session
from tests.namespaces import within

ESTABLISHED, CLOSE_WAIT, TIME_WAIT, CLOSE = 3, 5, 7, 8
_CT_NEW, _CTA_TUPLE_ORIG, _CTA_TUPLE_REPLY, _CTA_PROTOINFO, _CTA_TIMEOUT = 0x100, 1, 2, 4, 7
_CTA_TUPLE_IP, _CTA_TUPLE_PROTO, _CTA_PROTO_NUM, _CTA_PROTO_SRC_PORT, _CTA_PROTO_DST_PORT = 1, 2, 1, 2, 3
_CTA_PROTOINFO_TCP, _CTA_PROTOINFO_TCP_STATE, _CTA_TUPLE_ZONE = 1, 1, 3


def add_entries(
    conntrack: Conntrack, client: str, server: str, count: int = 1, *, service: str = "", zone: int = 0
) -> None:
    """Add TCP entries to a server's port 80. With a `service`, the client has connected to that address.

    A `zone` applies to the original direction only, and makes its tuple longer.
    """
    in_zone = codec.be16(_CTA_TUPLE_ZONE, zone) if zone else b""
    header = codec.encode_nfgenmsg(socket.AF_INET6 if ":" in client else socket.AF_INET)
    for port in range(32768, 32768 + count):
        original = codec.nested(_CTA_TUPLE_ORIG, _encode_tuple(client, service or server, port, 80), in_zone)
        reply = codec.nested(_CTA_TUPLE_REPLY, _encode_tuple(server, client, 80, port))
        conntrack.execute(_CT_NEW, header + original + reply + codec.be32(_CTA_TIMEOUT, 600), codec.NLM_F_CREATE)


def _encode_tuple(source: str, destination: str, source_port: int, destination_port: int) -> bytes:
    ends = enumerate((source, destination), 3 if ":" in source else 1)
    addresses = codec.nested(_CTA_TUPLE_IP, *(codec.attribute(kind, ip_address(end).packed) for kind, end in ends))
    ports = codec.be16(_CTA_PROTO_SRC_PORT, source_port) + codec.be16(_CTA_PROTO_DST_PORT, destination_port)
    return addresses + codec.nested(_CTA_TUPLE_PROTO, codec.u8(_CTA_PROTO_NUM, socket.IPPROTO_TCP), ports)


@contextlib.contextmanager
def record_dumped() -> Iterator[list[bytes]]:
    """Yield a list that receives every entry that the kernel sends to this process."""
    messages, stream_dump = [], Session.stream_dump

    def record(session: Session, kind: int, payload: bytes, prefilter: Prefilter = bytes) -> Iterator[bytes]:
        def record_datagram(datagram: bytes) -> bytes:
            messages.extend(one[3] for one in codec.split_messages(datagram) if one[0] == _CT_NEW)
            return prefilter(datagram)

        return stream_dump(session, kind, payload, record_datagram)

    with patch.object(Session, "stream_dump", record):
        yield messages


def read_timeouts(namespace: str) -> dict[int, int]:
    """Return the remaining seconds of each TCP entry, by the client's port."""
    return {port: codec.decode_be(entry[_CTA_TIMEOUT]) for port, entry in _list_entries(namespace).items()}


def read_states(namespace: str) -> dict[int, int]:
    """Return the state of each TCP entry, by the client's port."""
    states = {}
    for port, entry in _list_entries(namespace).items():
        tcp = codec.parse_attributes(codec.parse_attributes(entry[_CTA_PROTOINFO])[_CTA_PROTOINFO_TCP])
        states[port] = tcp[_CTA_PROTOINFO_TCP_STATE][0]
    return states


def _list_entries(namespace: str) -> dict[int, codec.Attributes]:
    entries = {}
    with within(namespace, Conntrack) as conntrack:
        for payload in conntrack.list_messages():
            entry = codec.parse_attributes(payload, codec.NFGENMSG_SIZE)
            transport = codec.parse_attributes(codec.parse_attributes(entry[_CTA_TUPLE_ORIG])[_CTA_TUPLE_PROTO])
            if transport[_CTA_PROTO_NUM][0] == socket.IPPROTO_TCP:
                entries[codec.decode_be(transport[_CTA_PROTO_SRC_PORT])] = entry
    return entries
