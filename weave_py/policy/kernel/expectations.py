"""Deletes conntrack expectations: the connections that a helper has announced, and that have not begun yet.

Source: linux/netfilter/nfnetlink_conntrack.h.
"""

import errno
import socket
from collections.abc import Iterable

from linux.netlink import codec
from linux.netlink.conntrack import Conntrack, ConntrackEntry
from linux.nft.wire import as_nft_error

_EXP_GET, _EXP_DELETE = 0x201, 0x202
_CTA_EXPECT_MASTER, _CTA_EXPECT_TUPLE, _CTA_EXPECT_ZONE = 1, 2, 7
_CTA_TUPLE_ORIG, _CTA_ZONE = 1, 18


def delete_expectations(masters: Iterable[ConntrackEntry]) -> None:
    """Delete the expectations of these control connections. Raises NftError."""
    with as_nft_error("unable to delete an expected connection"), Conntrack() as conntrack:
        if not (payloads := conntrack.dump(_EXP_GET, codec.encode_nfgenmsg(socket.AF_UNSPEC))):
            return
        selectors = (codec.parse_attributes(master.selector, codec.NFGENMSG_SIZE) for master in masters)
        zones = {selector[_CTA_TUPLE_ORIG]: selector.get(_CTA_ZONE) for selector in selectors}
        for payload in payloads:
            expected = codec.parse_attributes(payload, codec.NFGENMSG_SIZE)
            if expected[_CTA_EXPECT_MASTER] in zones:
                request = codec.encode_nfgenmsg(payload[0]) + codec.nested(
                    _CTA_EXPECT_TUPLE, expected[_CTA_EXPECT_TUPLE]
                )
                if zone := zones[expected[_CTA_EXPECT_MASTER]]:
                    request += codec.attribute(_CTA_EXPECT_ZONE, zone)
                conntrack.try_execute(_EXP_DELETE, request, tolerate=errno.ENOENT)
