"""Reads from the kernel which flows were active: the growth of the sets' counters, and the conntrack table.

The counters are never reset and the elements never deleted, since every transaction invalidates the flow cache.
Instead, each reading is compared with the previous one. The methods block, and may be called from any thread.
"""

import struct
import sys
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterator
from typing import NamedTuple

from linux.netlink.conntrack import Conntrack, parse_entry
from linux.nft.readback import list_counted_elements, list_rules
from linux.nft.wire import NftSession, as_nft_error
from weave_py.policy.compiler import flow_counters
from weave_py.policy.compiler.flow_counters import ALLOWED, DENIED, ELEMENT_TIMEOUT_S, FLOW_SETS, FlowSet
from weave_py.policy.compiler.plan import TABLE

# An element's previous reading is one number, to save memory: its packets, followed by its expiry in Unix seconds.
_EXPIRY_BITS = 34
_MAX_TRACKED_FLOWS, _MAX_TRACKED_PER_SOURCE = 65_536, 8192
# The offsets of the client's address, and of the server's address, protocol and port, in a conntrack message. They
# depend on the length of its first attribute, which distinguishes IPv4 from IPv6. Other lengths are of protocols
# without ports.
_TUPLE_LENGTH = slice(4, 6)
_TUPLE_FIELDS = {
    52: (slice(16, 20), slice(68, 72), 88, slice(96, 98)),
    76: (slice(16, 32), slice(92, 108), 136, slice(144, 146)),
}
# The type of the nested attribute CTA_TUPLE_MASTER, which is as long as the first attribute.
_MASTER_TYPE = (0x8000 | 14).to_bytes(2, sys.byteorder)
# The attribute CTA_PROTOINFO_TCP_STATE with the value TCP_CONNTRACK_ESTABLISHED.
_TCP_ESTABLISHED = struct.pack("=HHB3x", 5, 1, 3)
_FIRST_EPHEMERAL_PORT = 32768

Baselines = dict[str, dict[bytes, int]]


class Sighting(NamedTuple):
    """A flow's first packets since the last reading."""

    source: bytes
    destination: bytes
    protocol: int
    port: int
    denied: bool
    packets: int  # 0 for a tracked connection
    at: float  # the Unix time of the latest packet
    # The seconds for which one of the flow's tracked connections is known to have been established.
    open_for: float = 0.0
    since: float = 0.0  # the packets came after this Unix time; 0 if unknown


class ConnectionAges:
    """Times the established TCP connections of some `clients` across dumps, since a conntrack entry has no age."""

    def __init__(self) -> None:
        self._clients: Collection[bytes] = ()
        self._now = 0.0
        # When each original tuple was first seen, for the previous dump and for this one.
        self._previous: dict[bytes, float] = {}
        self._present: dict[bytes, float] = {}

    def begin_dump(self, clients: Collection[bytes], now: float) -> None:
        self._clients, self._now, self._previous, self._present = clients, now, self._present, {}

    def measure_age(self, client: bytes, message: bytes) -> float:
        if client not in self._clients or _TCP_ESTABLISHED not in message or len(self._present) >= _MAX_TRACKED_FLOWS:
            return 0.0
        original = message[: _TUPLE_LENGTH.start + int.from_bytes(message[_TUPLE_LENGTH], sys.byteorder)]
        return self._now - self._present.setdefault(original, self._previous.get(original, self._now))


class CounterReader:
    """Turns the counters of the sets into sightings. `baselines` are the previous readings, by set and key."""

    def __init__(self, baselines: Baselines) -> None:
        self._baselines = baselines
        self._table_created = 0.0
        self._sightings: list[Sighting] = []
        self._overflowed: set[str] = set()
        self._lock = threading.Lock()

    def read(self, *, is_last: bool = False) -> None:
        """Read all sets. `is_last`: the table is about to be replaced, and counts from 0. Raises NftError, OSError."""
        with self._lock:
            try:
                with NftSession() as channel:
                    for flow_set in FLOW_SETS:
                        self._sightings += self._read_set(channel, flow_set)
                for verdict in (ALLOWED, DENIED):
                    self._read_overflow(verdict)
            finally:
                if is_last:
                    self._baselines, self._table_created = {}, time.time()

    def take_sightings(self) -> tuple[list[Sighting], set[str]]:
        """Return the sightings since the last call, and the verdicts whose sets had no room for a flow."""
        with self._lock:
            taken = self._sightings, self._overflowed
            self._sightings, self._overflowed = [], set()
            return taken

    def copy_baselines(self) -> Baselines:
        with self._lock:
            return {name: dict(readings) for name, readings in self._baselines.items()}

    def _read_set(self, channel: NftSession, flow_set: FlowSet) -> Iterator[Sighting]:
        baselines, now = self._baselines.setdefault(flow_set.name, {}), time.time()
        for key, packets, lifetime in list_counted_elements(channel, TABLE, flow_set.name):
            expiry = int(now + lifetime) + 1
            previous_packets, previous_expiry = divmod(baselines.get(key, 0), 1 << _EXPIRY_BITS)
            # An element that expired and returned counts from zero. Its expiry then lies a whole timeout later.
            has_returned = expiry - previous_expiry > ELEMENT_TIMEOUT_S - 2 and packets <= previous_packets
            growth = packets if has_returned or packets < previous_packets else packets - previous_packets
            baselines[key] = packets << _EXPIRY_BITS | expiry
            if growth:
                at = min(now, now + lifetime - ELEMENT_TIMEOUT_S)
                since = previous_expiry - 1 - ELEMENT_TIMEOUT_S if previous_expiry else self._table_created
                yield Sighting(*flow_set.split_key(key), flow_set.verdict == DENIED, growth, at, since=since)
        # A dump can skip elements, so only their expiry shows that they are gone.
        for key in [key for key, reading in baselines.items() if reading % (1 << _EXPIRY_BITS) < now]:
            del baselines[key]

    def _read_overflow(self, verdict: str) -> None:
        chain = flow_counters.name_new_flow_chain(verdict)
        packets = sum(rule.packets for rule in list_rules(TABLE, chain))
        if packets and self._baselines.get(chain) != {b"": packets}:
            self._overflowed.add(verdict)
        self._baselines[chain] = {b"": packets}


def list_tracked_flows(addresses: Collection[bytes], ages: ConnectionAges | None = None) -> list[Sighting]:
    """Return one sighting for each flow in the conntrack table that has one of these addresses. Raises NftError.

    What a conntrack helper has admitted needs no rule, and is left out. A connection that is older than its entry, as
    a kubelet's can be, has the server for its client if that sent the next segment. The ports then show the direction.
    """
    flows: dict[tuple[bytes, bytes, int, int], float] = {}
    per_source: Counter[bytes] = Counter()

    def add_flow(source: bytes, destination: bytes, protocol: int, port: int, message: bytes = b"") -> None:
        flow = source, destination, protocol, port
        if flow not in flows and per_source[source] < _MAX_TRACKED_PER_SOURCE and len(flows) < _MAX_TRACKED_FLOWS:
            per_source[source] += 1
            flows[flow] = 0.0
        if ages and destination in addresses and flow in flows:
            flows[flow] = max(flows[flow], ages.measure_age(source, message))

    with as_nft_error("unable to read the tracked connections"), Conntrack() as conntrack:
        for message in conntrack.list_messages(addresses):
            # Most messages are read by offset, since a busy node has hundreds of thousands.
            fields = _TUPLE_FIELDS.get(int.from_bytes(message[_TUPLE_LENGTH], sys.byteorder))
            if fields and message[_TUPLE_LENGTH] + _MASTER_TYPE not in message:
                source, destination, protocol, port = fields
                number = int.from_bytes(message[port])
                if number >= _FIRST_EPHEMERAL_PORT and (entry := parse_entry(message)).is_picked_up:
                    client, server = sorted((entry.original, entry.reply), key=lambda one: -one.source_port)
                    add_flow(client.source, server.source, server.protocol, server.source_port)
                else:
                    add_flow(message[source], message[destination], message[protocol], number, message)
            elif (entry := parse_entry(message)).master is None:
                add_flow(entry.original.source, entry.reply.source, entry.reply.protocol, entry.reply.source_port)
    now = time.time()
    return [Sighting(*flow, False, 0, now, age) for flow, age in flows.items()]
