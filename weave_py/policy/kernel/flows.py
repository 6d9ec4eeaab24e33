"""Lists tracked connections, and drops the packets of those that network policy has ended.

Packets of established connections are accepted before any policy rule, so a second table drops the packets of ended
ones first. It has rules only while there are some. It lists them in sets, since a bit of the connection mark could be
set, cleared or routed on by the operator's rules.

The client's packets bypass conntrack, so that the policies judge, log and count them. One that they allow takes its
connection out of the set. That needs no process, and so also works while weave-npc is down.
If only the rules of the server's node deny a connection, the client's packets are left to that node.
"""

import struct
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from socket import IPPROTO_UDP, PACKET_HOST
from typing import NamedTuple

from linux.netlink.conntrack import Conntrack, ConntrackEntry, FiveTuple
from linux.nft import expressions as nf
from linux.nft.audit import Difference, Kind, Repair
from linux.nft.elements import Key, SetMember
from linux.nft.expressions import ConntrackState, PacketField
from linux.nft.own_tables import POLICY_ENDED, POLICY_NAMES
from linux.nft.readback import (
    list_counted_elements,
    list_elements,
    list_sets,
)
from linux.nft.ruleset import Description, Hook, Transaction
from linux.nft.wire import NftSession, as_nft_error
from weave_py.policy.compiler import control_ports, plan
from weave_py.policy.model.link_local import is_link_local

TABLE = POLICY_ENDED.name
_COMMENT = "connections that network policy ended; written by weave-npc"
_BEFORE_CONNTRACK, _BEFORE_POLICIES = -300, -6
_CHAINS = {
    "untrack": (Hook.PREROUTING, _BEFORE_CONNTRACK),
    "ended": (Hook.FORWARD, _BEFORE_POLICIES),
    # This chain runs after the policies at either of their hooks, and before SNAT.
    "reopen": (Hook.POSTROUTING, 96),
}
_NODE_CHAINS = {
    "ended-to-node": (Hook.INPUT, _BEFORE_POLICIES),
    "ended-from-node": (Hook.OUTPUT, _BEFORE_POLICIES),
    "reopen-to-node": (Hook.INPUT, 103),
}
# The kernel frees the elements that a rule has deleted only in sets with a timeout.
_ELEMENT_TIMEOUT_S = 365 * 24 * 3600
# Each part of a concatenated key is padded to four bytes.
_TRANSPORT = struct.Struct(">B3xH2xH2x")
_TRANSPORT_KEYS = (Key.PROTOCOL, Key.PORT, Key.PORT)
_PORTS = (PacketField.SOURCE_PORT, PacketField.DESTINATION_PORT)
# An element has the addresses and ports of the server's packets.
_SETS = {
    "denied4": (4, Key.IPV4, (PacketField.SOURCE4, PacketField.DESTINATION4)),
    "denied6": (16, Key.IPV6, (PacketField.SOURCE6, PacketField.DESTINATION6)),
}
# Each set has a companion with the addresses and ports of the datagrams that either end still sends.
_SENDERS = "{}-senders"
# Another companion has the elements that only the server's node denies.
_REMOTE = "{}-remote"
_UDP_TIMEOUT = Path("/proc/sys/net/netfilter/nf_conntrack_udp_timeout_stream")
# Among the addresses of `stream_tracked_flows`, this prefix stands for all link-local ones.
ANY_LINK_LOCAL = b"\xfe\x80"
# This one stands for all addresses.
ANY_ADDRESS = b""

# The control ports, by server and protocol.
_ControlPorts = dict[tuple[bytes, int], list[int]]


@dataclass(frozen=True, slots=True)
class Flow:
    """A connection as policy sees it: source, destination after NAT, protocol, and destination port or 0."""

    source: bytes
    destination: bytes
    protocol: int
    port: int


class FlowConnection(NamedTuple):
    """One of the connections of a flow."""

    flow: Flow
    client_port: int

    def reverse(self) -> FlowConnection:
        flow = self.flow
        return FlowConnection(Flow(flow.destination, flow.source, flow.protocol, self.client_port), flow.port)


@dataclass(frozen=True, slots=True)
class TrackedFlow:
    """A connection and its conntrack entry."""

    flow: Flow
    entry: ConntrackEntry
    # If a conntrack helper has admitted the connection, as for FTP: its control connection, or the candidates for one
    # whose entry is gone. All have the same client.
    masters: tuple[Flow, ...] = ()
    # Whether the entry has the server for its client.
    is_reversed: bool = False

    @property
    def connection(self) -> FlowConnection:
        client = self.entry.reply if self.is_reversed else _orient_tuples(self.entry)[0]
        return FlowConnection(self.flow, client.source_port)

    @property
    def dialled(self) -> Flow:
        """The flow before DNAT."""
        original = self.entry.original
        is_own = not (self.masters or self.is_reversed)
        return (
            replace(self.flow, destination=original.destination, port=original.destination_port)
            if is_own
            else self.flow
        )

    @property
    def may_be_reversed(self) -> bool:
        """Whether the server may have sent the first tracked segment. No connection with NAT survives that."""
        entry = self.entry
        has_nat = (entry.original.source, entry.original.destination) != (entry.reply.destination, entry.reply.source)
        return entry.is_picked_up and not has_nat and not self.masters

    def reverse(self) -> TrackedFlow:
        return replace(self, flow=self.connection.reverse().flow, is_reversed=not self.is_reversed)

    @property
    def is_redirected(self) -> bool:
        """Whether DNAT has chosen its server. The NAT of an announced connection only follows its master's NAT."""
        return not self.masters and self.entry.original.destination != self.entry.reply.source


@dataclass(frozen=True, slots=True)
class _WithLinkLocal:
    """Some addresses, and all link-local ones."""

    addresses: frozenset[bytes]

    def __contains__(self, address: object) -> bool:
        return address in self.addresses or (isinstance(address, bytes) and is_link_local(address))


def list_tracked_flows(addresses: Collection[bytes]) -> list[TrackedFlow]:
    return list(stream_tracked_flows(addresses))


def stream_tracked_flows(addresses: Collection[bytes]) -> Iterator[TrackedFlow]:
    """Yield the tracked connections that have one of these addresses at either end. Raises NftError.

    Blocks for up to some microseconds for each connection in the calling thread's namespace.
    """
    endpoints, announced, originals = frozenset(addresses), [], set()
    with as_nft_error("unable to read the tracked connections"), Conntrack() as conntrack:
        wanted = _WithLinkLocal(endpoints) if ANY_LINK_LOCAL in endpoints else endpoints
        for entry in conntrack.list_entries(None if ANY_ADDRESS in endpoints else wanted):
            if entry.master:
                announced.append(entry)
                originals.add(entry.master)
            else:
                yield TrackedFlow(_describe_flow(entry), entry)
        candidates = conntrack.list_entries({original.source for original in originals})
        masters = {entry.original: entry for entry in candidates if entry.original in originals}
    ports = _read_control_ports() if announced else {}
    for entry in announced:
        yield TrackedFlow(_describe_flow(entry), entry, _describe_masters(entry, masters, ports))


def _orient_tuples(entry: ConntrackEntry) -> tuple[FiveTuple, FiveTuple]:
    """Return the tuples of the client's packets and of the server's."""
    is_opened_by_server = entry.master is not None and entry.master.source == entry.reply.source
    return (entry.reply, entry.original) if is_opened_by_server else (entry.original, entry.reply)


def _describe_flow(entry: ConntrackEntry) -> Flow:
    client, server = _orient_tuples(entry)
    return Flow(client.source, server.source, server.protocol, server.source_port)


def _read_control_ports() -> _ControlPorts:
    ports: _ControlPorts = {}
    for name in control_ports.CONTROL_SETS:
        for element in list_elements(plan.TABLE, name):
            server, protocol, port = control_ports.split_key(element.key)
            ports.setdefault((server, protocol), []).append(port)
    return ports


def _describe_masters(
    entry: ConntrackEntry, masters: Mapping[FiveTuple, ConntrackEntry], recorded: _ControlPorts
) -> tuple[Flow, ...]:
    if entry.master is None:
        return ()
    if entry.master in masters:
        return (_describe_flow(masters[entry.master]),)
    # Of the master, only the tuple before NAT remains.
    flow = replace(_describe_flow(entry), protocol=entry.master.protocol, port=entry.master.destination_port)
    is_direct = flow.destination == entry.master.destination
    ports = () if is_direct else recorded.get((flow.destination, flow.protocol), ())
    return tuple(replace(flow, port=port) for port in ports) or (flow,)


def delete_entries(denied: Iterable[TrackedFlow]) -> None:
    """Make the next packet of each connection meet the rules. Raises NftError."""
    with as_nft_error("unable to delete a tracked connection"), Conntrack() as conntrack:
        for tracked in denied:
            conntrack.delete_entry(tracked.entry)


def list_unanswered(addresses: Collection[bytes]) -> set[FiveTuple]:
    """Return the original tuples of these addresses' entries that have had no reply. Blocks. Raises NftError."""
    with as_nft_error("unable to read the tracked connections"), Conntrack() as conntrack:
        return {one.original for one in conntrack.list_entries(addresses, only_unanswered=True)}


def delete_unanswered(servers: Collection[bytes]) -> None:
    """Delete the entries of the packets to these addresses that have had no reply. Blocks. Raises NftError."""
    with as_nft_error("unable to delete unanswered connections"), Conntrack() as conntrack:
        for entry in conntrack.list_entries(servers, only_unanswered=True):
            if entry.reply.source in servers:
                conntrack.delete_entry(entry)


def list_ended() -> set[FlowConnection]:
    """Return the connections in the table's sets. Raises NftError."""
    return {_decode_key(member.key) for name in _SETS for member in list_elements(TABLE, name)}


def measure_silences() -> dict[FlowConnection, float]:
    """Return the seconds since the last datagram of each ended exchange's server. Raises NftError, OSError.

    A client's are listed under the reversed connection. Only datagrams since `replace_ended` count.
    """
    with NftSession() as channel:
        return {
            _decode_key(key): _ELEMENT_TIMEOUT_S - lifetime
            for name in _SETS
            for key, _, lifetime in list_counted_elements(channel, TABLE, _SENDERS.format(name))
        }


def read_udp_timeout() -> int:
    """Return the seconds for which conntrack keeps a silent UDP exchange. Raises OSError."""
    return int(_UDP_TIMEOUT.read_text())


def replace_ended(
    ended: Collection[FlowConnection], remote: Collection[FlowConnection] = (), *, filters_node: bool = False
) -> None:
    """Drop the packets of exactly these connections, and evict them from the flow cache. Raises NftError.

    `remote` are the connections that only the server's node denies.
    `filters_node` is for connections that pass INPUT and OUTPUT: those to this node, and those through IPVS.
    """
    if not ended and not (POLICY_NAMES.exists() and POLICY_ENDED.exists()):
        # The router needs a notification even without a table, to evict the flows of deleted conntrack entries.
        with Transaction(TABLE) as change:
            change.delete_table()
        return
    description = _describe_table(ended, remote, _select_chains(filters_node) if ended else {})
    with NftSession() as channel:
        # The sets have a fixed size, so they are created anew. The router evicts their connections from the flow cache.
        renewals = [Difference(Kind.SET, name, Repair.REPLACE) for name in list_sets(channel, TABLE)]
        differences = POLICY_ENDED.compare(description, channel)
        POLICY_ENDED.repair(description, differences + renewals, channel)


def has_intact_rules(*, filters_node: bool) -> bool:
    """Return whether the table has the rules for ended connections, whatever its elements. Raises NftError."""
    description = _describe_table((), (), _select_chains(filters_node))
    description.open_sets.update(map(_REMOTE.format, _SETS))
    return not POLICY_ENDED.compare(description)


def _select_chains(filters_node: bool) -> dict[str, tuple[Hook, int]]:
    return _CHAINS | (_NODE_CHAINS if filters_node else {})


def _describe_table(
    ended: Collection[FlowConnection], remote: Collection[FlowConnection], chains: dict[str, tuple[Hook, int]]
) -> Description:
    """Describe the table with rules in `chains`. Others stay empty: deleting one would drop queued DNS responses."""
    change = POLICY_ENDED.describe(_COMMENT)
    for chain, (hook, priority) in (_CHAINS | _NODE_CHAINS).items():
        if chain in chains or POLICY_ENDED.has_chain(chain):
            change.add_chain(chain, hook, priority)
    for name, (size, address_key, addresses) in _SETS.items():
        key = (address_key, address_key, *_TRANSPORT_KEYS)
        change.add_dynamic_set(name, key, size=max(len(ended), 1), timeout=_ELEMENT_TIMEOUT_S)
        change.add_dynamic_set(_SENDERS.format(name), key, size=max(2 * len(ended), 1), timeout=_ELEMENT_TIMEOUT_S)
        change.add_set(_REMOTE.format(name), key)
        for set_name, members in ((name, ended), (_REMOTE.format(name), remote)):
            change.add_members(set_name, key, [_encode_member(*one) for one in members if len(one.flow.source) == size])
        for chain, (_, priority) in chains.items():
            for rule in _make_rules(priority, name, addresses):
                change.add_rule(chain, *rule)
    return change


def _make_rules(priority: int, set_name: str, addresses: Sequence[PacketField]) -> Iterator[tuple[nf.Expression, ...]]:
    """Yield a set's rules for the chain with this priority."""
    client_fields = (*reversed(addresses), PacketField.PROTOCOL, *reversed(_PORTS))
    from_any_client = nf.in_set(client_fields, set_name)
    from_client = from_any_client + nf.in_set(client_fields, _REMOTE.format(set_name), negate=True)
    # The copies of a group's packet are judged for each receiver, which needs conntrack.
    unicast = nf.packet_type(PACKET_HOST)
    if priority == _BEFORE_CONNTRACK:
        yield unicast, from_client, nf.notrack()
    elif priority == _BEFORE_POLICIES:
        fields = (*addresses, PacketField.PROTOCOL, *_PORTS)
        from_server = nf.in_set(fields, set_name)
        for sender in (from_server, from_any_client):
            yield nf.protocol(IPPROTO_UDP), sender, nf.update_set(fields, _SENDERS.format(set_name), nf.counter())
        yield from_server, nf.counter(), nf.drop()
        # Packets that had another destination before NAT or IPVS are still tracked.
        yield nf.ct_state(ConntrackState.ESTABLISHED | ConntrackState.RELATED), from_client, nf.counter(), nf.drop()
    else:
        reopen = unicast, from_client, nf.delete_from_set(client_fields, set_name)
        yield nf.ct_state(ConntrackState.NEW), *reopen
        # This packet would miss its SNAT.
        yield nf.ct_state(ConntrackState.UNTRACKED), *reopen, nf.drop()


def _encode_member(flow: Flow, client_port: int) -> SetMember:
    return SetMember(flow.destination + flow.source + _TRANSPORT.pack(flow.protocol, flow.port, client_port))


def _decode_key(key: bytes) -> FlowConnection:
    size = (len(key) - _TRANSPORT.size) // 2
    protocol, port, client_port = _TRANSPORT.unpack_from(key, 2 * size)
    return FlowConnection(Flow(key[size : 2 * size], key[:size], protocol, port), client_port)
