"""Reads how long conntrack will keep TCP connections. Source: linux/netfilter/nfnetlink_conntrack.h."""

import socket

from linux.netlink import codec
from linux.netlink.conntrack import Conntrack
from tests.namespaces import within

_CT_GET, _CTA_TUPLE_ORIG, _CTA_TIMEOUT = 0x101, 1, 7
_CTA_TUPLE_PROTO, _CTA_PROTO_NUM, _CTA_PROTO_SRC_PORT = 2, 1, 2


def read_timeouts(namespace: str) -> dict[int, int]:
    """Return the remaining seconds of each TCP entry, by the client's port."""
    timeouts = {}
    with within(namespace, Conntrack) as conntrack:
        for payload in conntrack.dump(_CT_GET, codec.encode_nfgenmsg(socket.AF_UNSPEC)):
            entry = codec.parse_attributes(payload, codec.NFGENMSG_SIZE)
            transport = codec.parse_attributes(codec.parse_attributes(entry[_CTA_TUPLE_ORIG])[_CTA_TUPLE_PROTO])
            if transport[_CTA_PROTO_NUM][0] == socket.IPPROTO_TCP:
                timeouts[codec.decode_be(transport[_CTA_PROTO_SRC_PORT])] = codec.decode_be(entry[_CTA_TIMEOUT])
    return timeouts
