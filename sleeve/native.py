"""The packet path in C: its threads run without the GIL, and pass to Python only what they cannot decide.

The C extension (`sleeve._sleeve`; theory of operation in sleeve/core/core.h) forwards frames by the table that
`NativeTable` writes. Its upcalls wait in rings. Events are handled before frames, and frames in limited numbers, so a
flood of unknown frames delays no heartbeat. `forwarder.py` and `mesh/overlay/forwarding.py` decide about them.
"""

import asyncio
import contextlib
import itertools
import os
import socket
import threading
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from math import inf
from typing import Any

from mesh.base.interfaces import ConnectionParams
from mesh.base.names import UNKNOWN, PeerName
from mesh.base.probing import Activity
from mesh.overlay.interfaces import Forwarder, FrameSink, PeerRoute
from sleeve._sleeve import ffi, lib
from sleeve.ecn import ECN_FEATURE, NOT_ECT
from sleeve.forwarder import SleeveForwarder
from sleeve.link import Address
from sleeve.path import (
    AEGIS,
    AEGIS_OR_SECRETBOX,
    OVERHEADS,
    SECRETBOX,
    ChannelEvents,
    DatagramError,
    ForeignAddressError,
)
from sleeve.tap import TCP_OFFLOADS, UDP_OFFLOADS, TapPort
from sleeve.udp import bind_second_socket, bind_sockets, path_mtu, send_with_ttl

_SESSION_COUNTS = (
    "frames-out", "datagrams-out", "bytes-out", "frames-in", "datagrams-in", "bytes-in", "replayed", "malformed",
    "too-big-for-datagram", "awaiting-contact", "over-path-mtu", "send-queue-full", "no-buffers", "refused-by-firewall",
    "network-unreachable", "host-unreachable", "connection-refused", "network-down", "invalid-address",
    "address-not-available", "send-error", "foreign-address", "marked-not-ect",
)  # fmt: skip
_CORE_COUNTS = (
    "unknown-sender", "receive-error", "no-receive-offload", "no-send-offload", "tap-read-error", "tap-write-error",
    "tap-malformed", "tap-queue-full", "core-local", "core-sent", "core-flooded", "core-relayed", "core-injected",
    "core-merged", "core-to-python", "core-not-to-python", "duplicate-flood", "reverse-path",
)  # fmt: skip
_EVENT_RINGS = (lib.EVENTS_PYTHON, lib.EVENTS_TX, lib.EVENTS_RX)
_FRAME_RINGS = (lib.FRAMES_TX, lib.FRAMES_RX)
_BOTH_WAYS = lib.FRAME_SENT | lib.FRAME_RECEIVED
# The activity by its bits, of which the highest is FRAME_UNICAST.
_ACTIVITIES = [
    Activity(bool(bits & lib.FRAME_SENT), bool(bits & lib.FRAME_RECEIVED), only_floods=0 < bits <= _BOTH_WAYS)
    for bits in range(8)
]
_MAX_RECORDS_PER_TURN = 64
# With at most this many CPUs both loops share a thread: waking a second one costs more than it saves (bench/sleeve).
_SINGLE_THREAD_CPUS = 2


@cache
def _enable_aegis() -> None:
    """Pass the AEGIS-256 functions of PyNaCl's libsodium to the C extension. Only encrypted links need that library."""
    from nacl import _sodium

    # Until it is initialised, libsodium does not use the AES instructions.
    _sodium.lib.sodium_init()
    encrypt, decrypt = (
        ffi.cast(f"aegis_{name}_function *", _sodium.ffi.addressof(_sodium.lib, f"crypto_aead_aegis256_{name}"))
        for name in ("encrypt", "decrypt")
    )
    lib.core_enable_aegis(encrypt, decrypt)


def _index_counters(names: Sequence[str]) -> dict[str, int]:
    """Map the name of each counter to its index in the C extension."""
    return {name: int(getattr(lib, name.upper().replace("-", "_"))) for name in names}


_SESSION_INDEXES, _CORE_INDEXES = _index_counters(_SESSION_COUNTS), _index_counters(_CORE_COUNTS)


def _pack_address(host: str) -> tuple[bytes, int]:
    """Return an address as 4 or 16 bytes, and the index of its scope."""
    address, _, scope = host.partition("%")
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    if not scope:
        return socket.inet_pton(family, address), 0
    return socket.inet_pton(family, address), int(scope) if scope.isdecimal() else socket.if_nametoindex(scope)


def _decode_sender(record: Any) -> Address:
    """Return the sender of a record, in the form of the socket module."""
    packed = bytes(record.address)
    if record.family == socket.AF_INET:
        return socket.inet_ntop(socket.AF_INET, packed[:4]), record.port
    text = socket.inet_ntop(socket.AF_INET6, packed)
    if record.scope:
        with contextlib.suppress(OSError):
            text += f"%{socket.if_indextoname(record.scope)}"
    return text, record.port


def _decode_error(record: Any) -> DatagramError:
    """Return the error of a bad datagram, as `sleeve.datagram` raises it. `record.source` holds its kind."""
    if record.source == lib.TOO_SHORT:
        return DatagramError(f"encrypted UDP packet too short; expected length >= 8, got {record.value}")
    if record.source == lib.DECRYPTION_FAILED:
        return DatagramError("UDP packet decryption failed")
    if record.source == lib.NOT_FROM_PEER:
        return ForeignAddressError()
    if record.source == lib.TRAILING_GARBAGE:
        return DatagramError(f"{record.value} octets of trailing garbage")
    return DatagramError(f"too short; expected frame of length {record.value}, got {record.detail}")


class NativeChannel:
    """One link's session in the C extension (`sleeve.path.PacketChannel`)."""

    def __init__(self, path: NativePath, params: ConnectionParams, events: ChannelEvents, cipher: str) -> None:
        self._path = path
        self.serial = next(path.serials)
        self.peer, key = params.remote, params.session_key
        secret, uid = ffi.NULL if key is None else key, params.connection_uid
        if aegis := key is not None and cipher in (AEGIS, AEGIS_OR_SECRETBOX):
            _enable_aegis()
        self.session = lib.session_new(path.core, self.serial, self.peer, uid, secret, params.outbound, aegis)
        if self.session == ffi.NULL:
            raise MemoryError("no memory for a sleeve session")
        if aegis and cipher == AEGIS_OR_SECRETBOX:
            lib.session_enable_short_tags(self.session)
        if not params.is_weave_net:
            lib.session_expect_flood_marks(self.session)
        if ECN_FEATURE in params.features:
            lib.session_enable_ecn(self.session)
        self.events = events
        self._local = params.local_address[0]
        self._remote: Address | None = None
        self._python_counts: Counter[str] = Counter()
        self._final_counts: Counter[str] = Counter()
        self.encrypted = key is not None
        self.cipher = "" if key is None else cipher or SECRETBOX
        self.overhead = OVERHEADS[self.cipher]
        path.channels[self.serial] = self

    @property
    def counts(self) -> Counter[str]:
        """A copy of the counters."""
        if self.session is None:
            return self._final_counts + self._python_counts
        values = {name: lib.session_count(self.session, number) for name, number in _SESSION_INDEXES.items()}
        counts = Counter({name: number for name, number in values.items() if number})
        # Adding counters takes longer than reading them.
        return counts + self._python_counts if self._python_counts else counts

    def read_count(self, name: str) -> int:
        if self.session is None:
            return self._final_counts[name]
        return int(lib.session_count(self.session, _SESSION_INDEXES[name]))

    def listen(self) -> None:
        if self.session is not None:
            lib.session_listen(self._path.core, self.session)

    def set_remote(self, remote: Address) -> None:
        if self.session is None:
            return
        self._remote = remote
        address, scope = _pack_address(remote[0])
        v6 = ":" in remote[0]
        lib.session_set_remote(self._path.core, self.session, v6, address, remote[1], scope)
        if self._path.is_bound_to_any(v6) and (":" in self._local) == v6:
            with contextlib.suppress(OSError):
                lib.session_set_source(self._path.core, self.session, v6, _pack_address(self._local)[0])

    def copy_ecn(self, copies: bool) -> None:
        if self.session is not None:
            lib.session_copy_ecn(self._path.core, self.session, copies)

    def confine(self, addresses: Collection[bytes] | None) -> None:
        if self.session is not None:
            by_size = {len(address): address for address in addresses or ()}
            ipv4, ipv6 = by_size.get(4, ffi.NULL), by_size.get(16, ffi.NULL)
            lib.session_confine(self._path.core, self.session, addresses is not None, ipv4, ipv6)

    def set_limits(self, max_payload: int, mtu: int, fragments_pass: bool) -> None:
        if self.session is not None:
            lib.session_set_limits(self._path.core, self.session, max_payload, mtu, fragments_pass)

    def accept_new_key(self, key: bytes) -> None:
        if self.session is not None:
            lib.session_new_key(self._path.core, self.session, key)

    def send_with_new_key(self) -> None:
        if self.session is not None:
            lib.session_use_key(self._path.core, self.session)

    def forget_key(self) -> None:
        if self.session is not None:
            lib.session_forget_key(self._path.core, self.session)

    def count_event(self, name: str) -> None:
        self._python_counts[name] += 1

    def send(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        if self.session is None:
            self._python_counts["closed"] += 1
            return
        lib.session_send(self._path.core, self.session, source, destination, frame, len(frame), df)
        self._path.request_flush()

    def send_alone(self, source: PeerName, destination: PeerName, frame: bytes, df: bool) -> None:
        if self.session is not None:
            lib.session_send_alone(self._path.core, self.session, source, destination, frame, len(frame), df)
            self._path.handle_send_events()

    def send_keepalive(self, number: int) -> None:
        if self.session is not None:
            lib.session_send_keepalive(self._path.core, self.session, number)

    def heartbeat_age(self) -> float:
        age = -1.0 if self.session is None else lib.session_heartbeat_age(self.session)
        return inf if age < 0 else age

    def take_activity(self) -> Activity:
        return _ACTIVITIES[0 if self.session is None else lib.session_take_activity(self.session)]

    def close(self) -> None:
        if self.session is not None:
            self._final_counts = self.counts - self._python_counts
            del self._path.channels[self.serial]
            lib.session_close(self._path.core, self.session)
            self.session = None

    # --- upcalls ---

    def handle_record(self, record: Any, frame: bytes) -> None:
        """Handle a record about this session."""
        if record.kind == lib.SPECIAL:
            self.events.on_special_frame(
                PeerName(record.source), PeerName(record.destination), frame, _decode_sender(record)
            )
        elif record.kind == lib.ACTIVITY:
            self.events.on_activity()
        elif record.kind == lib.PATH_MTU:
            self._report_too_big()
        elif record.kind == lib.SEND_STATUS:
            names = (name for name, number in _SESSION_INDEXES.items() if number == record.value)
            self.events.on_send_status(next(names, None) if record.value else None)
        elif record.kind == lib.BAD_DATAGRAM:
            self.events.on_malformed(_decode_error(record), _decode_sender(record), record.number)
        elif record.kind == lib.KEEPALIVE:
            self.events.on_keepalive(record.value)

    def _report_too_big(self) -> None:
        if self._remote is not None:
            mtu = path_mtu(self._remote, self._local if self._path.is_bound_to_any(":" in self._remote[0]) else None)
            if mtu is not None:
                self.events.on_datagram_too_big(mtu)


class NativeTap(TapPort):
    """The TAP port, which the C extension reads. Frames that its table does not cover arrive here."""

    def __init__(self, path: NativePath, loop: asyncio.AbstractEventLoop, descriptor: int) -> None:
        super().__init__(loop, descriptor, path.python_counts)
        self._path = path

    def start(self, captured: Callable[[bytes], None], batch_done: Callable[[], None]) -> None:
        self._path.start_capture(self._descriptor, bool(self._request_offloads() & UDP_OFFLOADS), captured)

    def resume(self) -> None:
        # The C extension pauses and resumes reading by itself.
        self._request_offloads()

    def stop_capture(self) -> None:
        lib.core_set_tap(self._path.core, -1, False)

    def _request_offloads(self) -> int:
        return self.enable_offloads(TCP_OFFLOADS | UDP_OFFLOADS, TCP_OFFLOADS, 0)

    def close(self) -> None:
        os.close(self._descriptor)


class NativeTable:
    """The C extension's forwarding table (`mesh.overlay.interfaces.UserSpaceForwardingTable`)."""

    def __init__(self, path: NativePath) -> None:
        self._path = path
        self._relayed = ffi.new("uint64_t[256]")

    def set_mac_owner(self, mac: bytes, owner: PeerName | None) -> None:
        if self._path.closed:
            return
        if owner is None:
            lib.table_remove_mac(self._path.core, mac)
        else:
            lib.table_set_mac(self._path.core, mac, owner)

    def read_last_seen(self, mac: bytes) -> float:
        return 0.0 if self._path.closed else float(lib.table_last_seen(self._path.core, mac))

    def set_routes(self, peers: Sequence[PeerRoute]) -> Collection[PeerName]:
        if not self._path.closed:
            core = self._path.core
            lib.table_begin(core, len(peers))
            for name, forwarder, upstream, hold_down_until, is_awaited in peers:
                session = self._find_session(None if is_awaited else forwarder)
                lib.table_add_peer(core, name, session, upstream or UNKNOWN, hold_down_until)
            lib.table_commit(core)
        return ()

    def set_next_hop(self, peer: PeerRoute) -> bool:
        if not self._path.closed:
            lib.table_set_hop(
                self._path.core, peer.name, self._find_session(None if peer.is_awaited else peer.forwarder)
            )
        return True

    def take_relayed(self) -> list[PeerName]:
        count = 0 if self._path.closed else lib.table_take_relayed(self._path.core, self._relayed, len(self._relayed))
        return list(self._relayed[0:count])

    def set_flood_hops(self, source: PeerName, hops: Mapping[PeerName, Forwarder]) -> None:
        if self._path.closed:
            return
        sessions = [self._find_session(forwarder) for forwarder in hops.values()]
        if ffi.NULL in sessions:
            lib.table_clear_flood(self._path.core, source)
        else:
            lib.table_set_flood(self._path.core, source, sessions, len(sessions))

    def clear_flood_hops(self, source: PeerName) -> None:
        if not self._path.closed:
            lib.table_clear_flood(self._path.core, source)

    def _find_session(self, forwarder: Forwarder | None) -> Any:
        """Return the C session of a sleeve link; NULL for other links, whose frames Python forwards."""
        if isinstance(forwarder, SleeveForwarder) and isinstance(forwarder.channel, NativeChannel):
            return forwarder.channel.session or ffi.NULL
        return ffi.NULL


class NativePath:
    """The packet path in C (`sleeve.path.PacketPath`). Binds its UDP port; raises OSError if it is taken."""

    name = "native"
    cipher = AEGIS if lib.core_has_aes_instructions() else ""

    def __init__(self, loop: asyncio.AbstractEventLoop, ourself: PeerName, host: str, port: int) -> None:
        self._loop = loop
        self.closed = False
        self.core = lib.core_new(ourself)
        if self.core == ffi.NULL:
            raise MemoryError("no memory for sleeve's C extension")
        self.python_counts: Counter[str] = Counter()
        self.table = NativeTable(self)
        self._sink: FrameSink | None = None
        self._captured: Callable[[bytes], None] = lambda frame: None
        self._on_diverted: Callable[[bytes, Address], None] = lambda datagram, sender: None
        self.channels: dict[int, NativeChannel] = {}
        self.serials = itertools.count(1)
        self._threads: list[threading.Thread] = []
        self._flush_scheduled = self._drain_scheduled = False
        self._handling_send_events = False
        self._single_thread = len(os.sched_getaffinity(0)) <= _SINGLE_THREAD_CPUS
        try:
            self._sockets = self._bind_sockets(host, port)
        except BaseException:
            lib.core_free(self.core)
            raise
        self._wake_fd = lib.core_wake_fd(self.core)
        loop.add_reader(self._wake_fd, self._on_wakeup)

    def _bind_sockets(self, host: str, port: int) -> list[tuple[socket.socket, socket.socket]]:
        pairs = [(sock, bind_second_socket(sock)) for sock in bind_sockets(host, port)]
        for sock, df_sock in pairs:
            lib.core_set_sockets(self.core, sock.family == socket.AF_INET6, sock.fileno(), df_sock.fileno())
        return pairs

    # --- calls from the data path ---

    @property
    def counts(self) -> Counter[str]:
        """A copy of the counters."""
        if self.closed:
            return Counter(self.python_counts)
        values = {name: lib.core_count(self.core, number) for name, number in _CORE_INDEXES.items()}
        return Counter({name: number for name, number in values.items() if number}) + self.python_counts

    def attach(self, sink: FrameSink) -> None:
        self._sink = sink
        if self._single_thread:
            self._start_thread("sleeve", lib.RUN_TX | lib.RUN_RX)
        else:
            self._start_thread("sleeve-rx", lib.RUN_RX)

    def set_bridge_mtu(self, mtu: int) -> None:
        lib.core_set_bridge_mtu(self.core, mtu)

    def can_reach(self, host: str) -> bool:
        return self.find_socket(host) is not None

    def find_socket(self, host: str) -> socket.socket | None:
        return next((sock for sock, _ in self._sockets if (sock.family == socket.AF_INET6) == (":" in host)), None)

    def send_datagram(self, datagram: bytes, destination: Address, ttl: int | None) -> None:
        if not self.closed and (sock := self.find_socket(destination[0])) is not None:
            v6, df = sock.family == socket.AF_INET6, False
            lib.core_lock_socket(self.core, v6, df, NOT_ECT)
            try:
                send_with_ttl(sock, datagram, destination, ttl)
            finally:
                lib.core_unlock_socket(self.core, v6, df)

    def divert_datagrams(self, token: bytes, receiver: Callable[[bytes, Address], None]) -> None:
        self._on_diverted = receiver
        lib.core_set_token(self.core, int.from_bytes(token, "big"))

    def open_port(self, descriptor: int) -> NativeTap:
        return NativeTap(self, self._loop, descriptor)

    def open_channel(self, params: ConnectionParams, events: ChannelEvents, cipher: str) -> NativeChannel:
        return NativeChannel(self, params, events, cipher)

    def flush(self) -> None:
        self._flush_scheduled = False
        if not self.closed:
            lib.core_flush(self.core)
            self.handle_send_events()

    def close(self) -> None:
        if self.closed:
            return
        self._loop.remove_reader(self._wake_fd)
        lib.core_stop(self.core)
        for thread in self._threads:
            thread.join()
        for channel in list(self.channels.values()):
            channel.close()
        self.python_counts = self.counts
        self.closed = True
        for pair in self._sockets:
            for sock in pair:
                sock.close()
        lib.core_free(self.core)

    # --- calls from channels ---

    def is_bound_to_any(self, v6: bool) -> bool:
        """Whether the socket of this family is bound to no particular address."""
        return any(
            (sock.family == socket.AF_INET6) == v6 and sock.getsockname()[0] in ("0.0.0.0", "::")
            for sock, _ in self._sockets
        )

    def request_flush(self) -> None:
        """Schedule a channel's frames to be sent after this batch, or after this turn of the event loop."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)

    # --- calls from the TAP port ---

    def start_capture(self, descriptor: int, udp_gro: bool, captured: Callable[[bytes], None]) -> None:
        """Begin to read and write this TAP."""
        self._captured = captured
        lib.core_set_tap(self.core, descriptor, udp_gro)
        if not self._single_thread:
            self._start_thread("sleeve-tx", lib.RUN_TX)

    def _start_thread(self, name: str, loops: int) -> None:
        thread = threading.Thread(target=lib.core_run, args=(self.core, loops), name=name, daemon=True)
        thread.start()
        self._threads.append(thread)

    # --- upcalls ---

    def _on_wakeup(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(self._wake_fd, 8)
        self._drain_rings()

    def _drain_rings(self) -> None:
        """Handle all events and some frames; the rest follows in the next turn of the event loop."""
        self._drain_scheduled = False
        if self.closed:
            return
        for ring in _EVENT_RINGS:
            while self._handle_next_record(ring):
                pass
        budget = _MAX_RECORDS_PER_TURN
        for ring in _FRAME_RINGS:
            while budget and self._handle_next_record(ring):
                budget -= 1
        self.flush()
        if not budget and not self._drain_scheduled:
            self._drain_scheduled = True
            self._loop.call_soon(self._drain_rings)

    def handle_send_events(self) -> None:
        """Handle the events that our own sending caused."""
        if self._handling_send_events:
            # This send is itself part of handling an event; the outer call handles the new ones.
            return
        self._handling_send_events = True
        try:
            while not self.closed and self._handle_next_record(lib.EVENTS_PYTHON):
                pass
        finally:
            self._handling_send_events = False

    def _handle_next_record(self, ring: int) -> bool:
        """Handle one record; False if the ring is empty."""
        record = lib.ring_next(self.core, ring)
        if record == ffi.NULL:
            return False
        frame = bytes(ffi.buffer(lib.ring_frame(record), record.length))
        copy = ffi.new("record *", record[0])
        lib.ring_done(self.core, ring)
        channel = self.channels.get(copy.serial)
        if copy.kind == lib.CAPTURED:
            self._captured(frame)
        elif copy.kind == lib.DIVERTED:
            self._on_diverted(frame, _decode_sender(copy))
        elif channel is not None and copy.kind != lib.RECEIVED:
            channel.handle_record(copy, frame)
        elif channel is not None and self._sink is not None:
            self._sink.on_received(PeerName(copy.source), PeerName(copy.destination), frame, channel.peer)
        return True
