"""Reads the timeouts and states of TCP connections in conntrack. Source: linux/netfilter/nfnetlink_conntrack.h."""

import socket

from linux.netlink import codec
from linux.netlink.conntrack import Conntrack
from tests.namespaces import within

ESTABLISHED, CLOSE_WAIT, TIME_WAIT, CLOSE = 3, 5, 7, 8
_CT_GET, _CTA_TUPLE_ORIG, _CTA_PROTOINFO, _CTA_TIMEOUT = 0x101, 1, 4, 7
_CTA_TUPLE_PROTO, _CTA_PROTO_NUM, _CTA_PROTO_SRC_PORT = 2, 1, 2
_CTA_PROTOINFO_TCP, _CTA_PROTOINFO_TCP_STATE = 1, 1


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
        for payload in conntrack.dump(_CT_GET, codec.encode_nfgenmsg(socket.AF_UNSPEC)):
            entry = codec.parse_attributes(payload, codec.NFGENMSG_SIZE)
            transport = codec.parse_attributes(codec.parse_attributes(entry[_CTA_TUPLE_ORIG])[_CTA_TUPLE_PROTO])
            if transport[_CTA_PROTO_NUM][0] == socket.IPPROTO_TCP:
                entries[codec.decode_be(transport[_CTA_PROTO_SRC_PORT])] = entry
    return entries
