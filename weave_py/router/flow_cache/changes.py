"""Expires the cached flows that a change of our own packet rules, of a route or of a static neighbour concerns.

weave-npc needs no other channel than the notifications of its transactions, so it may be of any release. Its policies
accept established connections first, and therefore concern only the short lifetimes. Whatever drops an established
connection is an element of a set. Source: fastdp/include/lifetimes.h, rtnetlink(7).
"""

import contextlib
import socket
import struct
from collections.abc import Callable, Iterable
from functools import cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from fastdp.offload import Offload
from fastdp.offload_maps import Subject
from linux.bpf import socket_filter
from linux.errors import HostError
from linux.netlink.codec import NFGENMSG_SIZE, NLMSG_OVERRUN, decode_string, parse_attributes, string
from linux.netlink.links import get_link
from linux.netlink.rtnetlink.events import ROUTE_GROUPS, RTNLGRP_NEIGH
from linux.netlink.session import Notification, Session
from linux.nft.readback import parse_elements
from linux.nft.ruleset import NEWELEMENT
from weave_py.router.bridge.expose import list_bridge_addresses, list_bridge_addresses6

# Every notification of nftables begins with the attribute that names its table.
_NPC_TABLES = _POLICIES, _NAMES, _ENDED = tuple(string(1, f"weave_npc{suffix}") for suffix in ("", "_names", "_ended"))
_SET_NAME = 2
# The sets whose keys begin with an address: the ports that wait for a proxy, and the pods whose DNS responses are held.
_ADDRESS_SETS = ((_POLICIES, "closed"), (_POLICIES, "node-only"), (_NAMES, "pods"))
# The key of an ended connection has two addresses, and then this many bytes for the protocol and the ports.
_ENDED_PORT_BYTES = 12

_ROUTE_KINDS, _NEIGHBOUR_KINDS = (24, 25), (28, 29)
# What is needed of `rtmsg` and `ndmsg`: the family, a route's prefix length, and a neighbour's state.
_HEADER = struct.Struct("=BB6xH2x")
_DESTINATION, _OUTPUT_INTERFACE = 1, 4
_NUD_NOARP, _NUD_PERMANENT = 0x40, 0x80
# Each new interface gets routes to the link-local and multicast addresses of IPv6, which are never cached.
_LINK_SCOPE = (b"\xfe\x80", b"\xff")
_WITHOUT_LEARNED_NEIGHBOURS = (
    (0x28, 0, 0, 4),  # ldh nlmsg_type
    (0x15, 1, 0, socket.htons(_NEIGHBOUR_KINDS[0])),  # jeq: test the state
    (0x15, 0, 2, socket.htons(_NEIGHBOUR_KINDS[1])),  # jne: accept
    (0x28, 0, 0, 24),  # ldh ndm_state
    (0x45, 0, 1, socket.htons(_NUD_NOARP | _NUD_PERMANENT)),  # jset: accept, else drop
    (0x06, 0, 0, 0xFFFFFFFF),
    (0x06, 0, 0, 0),
)


def follow_rule_changes(offload: Offload, events: Iterable[Notification]) -> None:
    """Apply the notifications about the tables of the router and of weave-npc. Raises KernelError."""
    subjects: list[Subject] = []
    for kind, payload, _ in events:
        if kind == NLMSG_OVERRUN or not payload.startswith(_NPC_TABLES, NFGENMSG_SIZE):
            offload.invalidate_flows()
            return
        if kind & 0xFF == NEWELEMENT:
            subjects += _list_subjects(payload)
    offload.revoke_flows(subjects, short=True)


def _list_subjects(payload: bytes) -> list[Subject]:
    """Return whose established connections the new elements of a set concern."""
    attributes = parse_attributes(payload, NFGENMSG_SIZE)
    if payload.startswith(_ENDED, NFGENMSG_SIZE):
        pairs = (element.key[:-_ENDED_PORT_BYTES] for element in parse_elements(attributes))
        return [(pair[: len(pair) // 2], pair[len(pair) // 2 :]) for pair in pairs]
    name = decode_string(attributes[_SET_NAME])
    if any(name[:-1] == stem and payload.startswith(table, NFGENMSG_SIZE) for table, stem in _ADDRESS_SETS):
        return [element.key[: 4 if name.endswith("4") else 16] for element in parse_elements(attributes)]
    return []


def watch_routes() -> Session:
    """Open a session that is notified of routes, routing rules and static neighbours. Raises OSError."""
    session = Session(socket.NETLINK_ROUTE)
    socket_filter.attach(session.socket, _WITHOUT_LEARNED_NEIGHBOURS)
    session.subscribe(*ROUTE_GROUPS, RTNLGRP_NEIGH)
    return session


class _Bridge(NamedTuple):
    packed_index: bytes
    networks: list[IPv4Network | IPv6Network]


def _read_bridge(name: str) -> _Bridge | None:
    with contextlib.suppress(HostError, OSError):
        if link := get_link(name):
            addresses = (*list_bridge_addresses(name), *list_bridge_addresses6(name))
            return _Bridge(
                struct.pack("=I", link.index), [ip_network(address, strict=False) for address in map(str, addresses)]
            )
    return None


def follow_route_changes(offload: Offload, bridge: str, events: Iterable[Notification]) -> None:
    """Apply the notifications of `watch_routes`, since a bridged packet meets the routes after DNAT.

    Blocks. Raises KernelError.
    """
    read_bridge = cache(lambda: _read_bridge(bridge))
    addresses = {_find_rerouted(event, read_bridge) for event in events}
    if None in addresses:
        offload.invalidate_flows()
    else:
        offload.revoke_flows(filter(None, addresses))


def _find_rerouted(event: Notification, read_bridge: Callable[[], _Bridge | None]) -> bytes | None:
    """Return the address whose packets may take another way, b"" if there is none, or None if there may be many."""
    if event.kind not in (*_ROUTE_KINDS, *_NEIGHBOUR_KINDS):
        return None
    family, prefix_length, state = _HEADER.unpack_from(event.payload)
    if family == socket.AF_BRIDGE:
        # The permanent entries of an FDB are the addresses of the ports themselves.
        return None if state == _NUD_NOARP else b""
    attributes = parse_attributes(event.payload, _HEADER.size)
    address = attributes.get(_DESTINATION, b"")
    if family == socket.AF_INET6 and address.startswith(_LINK_SCOPE):
        return b""
    if event.kind in _NEIGHBOUR_KINDS or 0 < prefix_length == 8 * len(address):
        return address
    if not address or (bridge := read_bridge()) is None or attributes.get(_OUTPUT_INTERFACE) == bridge.packed_index:
        return None
    # Only flows that stay on the bridge are cached, so the routes to other networks, as from BGP, concern none.
    return None if any(map(ip_network((address, prefix_length), strict=False).overlaps, bridge.networks)) else b""
