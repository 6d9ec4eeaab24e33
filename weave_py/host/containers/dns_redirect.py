"""Inside a container without a route to the name server: redirects its DNS queries to a port on its own loopback.

A packet needs a route before NAT sees it. That route is in the table `default`, which Linux consults after `main`, so
a real route takes over as soon as the container gets one. NAT leaves port 53 free for the container's own programs.
All functions act on the calling thread's namespace. Source: ip-rule(8), rtnetlink(7), linux/netfilter/nf_tables.h.
"""

import contextlib
import socket
import struct
from ipaddress import IPv4Address

from linux.netlink.rtnetlink import Rtnetlink
from linux.nft.expressions import Expression, Protocol, destination_port, drop, ip_destination, out_interface, reset
from linux.nft.ruleset import ChainType, Hook, Transaction
from linux.nft.wire import attribute, nested, string, u32

_TABLE = "weave_dns"
_DNS_PORT = 53
_DNAT_PRIORITY = -100
_LOOPBACK_INDEX = 1
_RTMSG = struct.Struct("=BBBBBBBBI")
_NEWROUTE, _DELROUTE, _RTA_DST, _RTA_OIF = 24, 25, 1, 4
_TABLE_DEFAULT, _PROTO_BOOT, _SCOPE_LINK, _UNICAST = 253, 3, 253, 1


def has_route(server: IPv4Address) -> bool:
    """Whether a route other than ours leads to the server. Raises OSError."""
    with Rtnetlink() as container:
        return container.interface_to(server) not in (None, _LOOPBACK_INDEX)


def add_redirect(server: IPv4Address, port: int) -> None:
    """Redirect queries for the server to this port of 127.0.0.1, replacing earlier rules. Raises OSError, NftError."""
    unrouted = out_interface("lo") + ip_destination(str(server))
    with Transaction(_TABLE) as rules:
        rules.replace_table()
        rules.add_chain("queries", Hook.OUTPUT, _DNAT_PRIORITY, kind=ChainType.NAT)
        for protocol in Protocol:
            rules.add_rule("queries", unrouted, destination_port(protocol, _DNS_PORT), _redirect_to(port))
        # The route would deliver all other packets for that address to the container itself.
        rules.add_chain("others", Hook.OUTPUT)
        rules.add_rule("others", unrouted, reset())
        rules.add_rule("others", unrouted, drop())
    container = _Session()
    with container:
        container.add_fallback_route(server)


def remove_redirect(server: IPv4Address) -> None:
    """Undo `add_redirect`. Raises OSError, NftError."""
    container = _Session()
    with container:
        container.delete_fallback_route(server)
    with Transaction(_TABLE) as rules:
        rules.delete_table()


def _redirect_to(port: int) -> Expression:
    value = nested(2, attribute(1, port.to_bytes(2, "big")))
    load = nested(1, string(1, "immediate"), nested(2, u32(1, 1), value))
    return load + nested(1, string(1, "redir"), nested(2, u32(1, 1)))


class _Session(Rtnetlink):
    def add_fallback_route(self, server: IPv4Address) -> None:
        self._created(_NEWROUTE, _encode_route(server))

    def delete_fallback_route(self, server: IPv4Address) -> None:
        # The kernel reports a missing route as ESRCH.
        with contextlib.suppress(ProcessLookupError):
            self._do(_DELROUTE, 0, _encode_route(server))


def _encode_route(server: IPv4Address) -> bytes:
    head = _RTMSG.pack(socket.AF_INET, 32, 0, 0, _TABLE_DEFAULT, _PROTO_BOOT, _SCOPE_LINK, _UNICAST, 0)
    return head + attribute(_RTA_DST, server.packed) + attribute(_RTA_OIF, struct.pack("=I", _LOOPBACK_INDEX))
