"""Terminates tracked connections that network policy no longer allows.

Packets of established connections are accepted before any policy rule. So when policies become stricter, the
connections of the affected pods are evaluated again, and the conntrack entries of denied ones are deleted. The client's
next packet then counts as new and meets the rules. A packet from the server would look like a new connection in the
other direction, so such packets are dropped for a while, by a set in a second table. A connection is evaluated in the
direction in which it was opened, with its destination after NAT.
"""

import contextlib
import struct
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from linux.netlink.conntrack import Conntrack, ConntrackEntry, FiveTuple
from linux.nft.elements import Key, SetMember
from linux.nft.expressions import ConntrackState, PacketField, counter, ct_state, drop, in_set
from linux.nft.readback import list_chains, list_elements
from linux.nft.ruleset import Hook, Transaction
from linux.nft.wire import NftSession, as_nft_error
from weave_py.npc.model.link_local import is_link_local

TABLE = "weave_npc_ended"
_CHAIN = "ended"
# The replies of this node itself pass OUTPUT instead of FORWARD.
_NODE_CHAIN = "ended-from-node"
# Before the policy table, which accepts the packets of established connections.
_PRIORITY = -6
# Longer than TCP retransmits to a silent peer.
BLOCK_REPLIES_S = 1200.0
# Each part of a concatenated key is padded to four bytes.
_TRANSPORT = struct.Struct(">B3xH2xH2x")
_TRANSPORT_KEYS = (Key.PROTOCOL, Key.PORT, Key.PORT)
_TRANSPORT_FIELDS = (PacketField.PROTOCOL, PacketField.SOURCE_PORT, PacketField.DESTINATION_PORT)
_SETS: Mapping[str, tuple[tuple[Key, ...], tuple[PacketField, ...]]] = {
    "ended4": (
        (Key.IPV4, Key.IPV4, *_TRANSPORT_KEYS),
        (PacketField.SOURCE4, PacketField.DESTINATION4, *_TRANSPORT_FIELDS),
    ),
    "ended6": (
        (Key.IPV6, Key.IPV6, *_TRANSPORT_KEYS),
        (PacketField.SOURCE6, PacketField.DESTINATION6, *_TRANSPORT_FIELDS),
    ),
}
# Up to this many addresses, searching each message for their bytes is faster than parsing it.
_MAX_SEARCHED_ADDRESSES = 16
# Among the addresses of `list_tracked_flows`, this prefix stands for all link-local ones.
ANY_LINK_LOCAL = b"\xfe\x80"


@dataclass(frozen=True, slots=True)
class Flow:
    """A connection as policy sees it: source, destination after NAT, protocol, and destination port (0 without one).

    Other nodes see it differently if this one has `masqueraded_to` another source, or if it `is_redirected` by DNAT.
    """

    source: bytes
    destination: bytes
    protocol: int
    port: int
    masqueraded_to: bytes = b""
    is_redirected: bool = False


@dataclass(frozen=True, slots=True)
class TrackedFlow:
    """A connection and its conntrack entry."""

    flow: Flow
    entry: ConntrackEntry

    @property
    def reply_tuple(self) -> FiveTuple:
        """The addresses and ports of the server's packets."""
        return self.entry.reply


def list_tracked_flows(addresses: Collection[bytes]) -> list[TrackedFlow]:
    """Return the tracked connections that have one of these addresses at either end. Raises NftError.

    Blocks for some microseconds for each connection in the calling thread's namespace.
    """
    endpoints = frozenset(addresses)

    def may_match(payload: bytes) -> bool:
        return len(endpoints) > _MAX_SEARCHED_ADDRESSES or any(address in payload for address in endpoints)

    def is_wanted(address: bytes) -> bool:
        return address in endpoints or (ANY_LINK_LOCAL in endpoints and is_link_local(address))

    with as_nft_error("unable to read the tracked connections"), Conntrack() as conntrack:
        return [
            TrackedFlow(_describe_flow(entry.original, entry.reply), entry)
            for entry in conntrack.list_entries(may_match)
            if is_wanted(entry.reply.source) or is_wanted(entry.original.source)
        ]


def _describe_flow(original: FiveTuple, reply: FiveTuple) -> Flow:
    masqueraded_to = b"" if reply.destination == original.source else reply.destination
    is_redirected = (original.destination, original.destination_port) != (reply.source, reply.source_port)
    return Flow(original.source, reply.source, reply.protocol, reply.source_port, masqueraded_to, is_redirected)


def terminate_flows(denied: Collection[TrackedFlow], node_addresses: Collection[bytes] = ()) -> int:
    """Terminate connections; return how many of their conntrack entries still existed. Raises NftError, OSError."""
    from_node = any(tracked.flow.destination in node_addresses for tracked in denied)
    _block_replies((tracked.reply_tuple for tracked in denied), from_node=from_node)
    with as_nft_error("unable to delete a tracked connection"), Conntrack() as conntrack:
        deleted = sum(conntrack.delete_entry(tracked.entry) for tracked in denied)
    # The router empties its flow cache at every change of our tables. Until now, these connections could re-enter it.
    _block_replies(())
    return deleted


def list_blocked_replies() -> dict[FiveTuple, Flow]:
    """Return the tuples of the servers' packets that are dropped, each with its connection. Raises NftError."""
    blocked = {}
    for name in _SETS:
        for member in list_elements(TABLE, name):
            size = (len(member.key) - _TRANSPORT.size) // 2
            server, client = member.key[:size], member.key[size : 2 * size]
            protocol, port, client_port = _TRANSPORT.unpack_from(member.key, 2 * size)
            blocked[FiveTuple(server, client, port, client_port, protocol)] = Flow(client, server, protocol, port)
    return blocked


def unblock_replies(replies: Iterable[FiveTuple]) -> None:
    """Let these packets meet the policies again. Raises NftError."""
    with Transaction(TABLE) as change:
        for element in map(_encode_reply, replies):
            # The element may have expired, and deleting a missing one would fail.
            change.add_members(*element)
            change.delete_members(*element)


def renew_blocks(replies: Iterable[FiveTuple]) -> None:
    """Restart the timeout of these blocked packets. Raises NftError."""
    change = Transaction(TABLE)
    for element in map(_encode_reply, replies):
        # Adding an existing element keeps its timeout, and deleting an expired one would fail.
        change.add_members(*element)
        change.delete_members(*element)
        change.add_members(*element)
    # No verdict changes, so the router need not empty its flow cache.
    with contextlib.closing(NftSession(unwatched=True)) as channel:
        channel.commit(change.messages)


def unblock_node_replies() -> None:
    """Remove the base chain that all packets of this node pass, once no rule can deny the node. Raises NftError."""
    if _NODE_CHAIN in list_chains(TABLE):
        with Transaction(TABLE) as change:
            change.delete_chain(_NODE_CHAIN)


def _block_replies(replies: Iterable[FiveTuple], *, from_node: bool = False) -> None:
    chains = {_CHAIN: Hook.FORWARD} | ({_NODE_CHAIN: Hook.OUTPUT} if from_node else {})
    with Transaction(TABLE) as change:
        change.ensure_table("connections that network policy ended; written by weave-npc")
        for chain, hook in chains.items():
            change.add_chain(chain, hook, _PRIORITY)
            change.flush_chain(chain)
        for name, (key_type, fields) in _SETS.items():
            change.add_set(name, key_type, timeout=BLOCK_REPLIES_S)
            for chain in chains:
                change.add_rule(chain, ct_state(ConntrackState.NEW), in_set(fields, name), counter(), drop())
        for reply in replies:
            change.add_members(*_encode_reply(reply))


def _encode_reply(reply: FiveTuple) -> tuple[str, tuple[Key, ...], list[SetMember]]:
    """Return the name of the set, its key type, and the element."""
    transport = _TRANSPORT.pack(reply.protocol, reply.source_port, reply.destination_port)
    name = "ended4" if len(reply.source) == 4 else "ended6"
    return name, _SETS[name][0], [SetMember(reply.source + reply.destination + transport)]
