"""Extracts DNS messages from a server's IP packets. Sans-IO. Source: RFC 1035 §4.2, RFC 7766, RFC 8200, RFC 9293.

The kernel has reassembled fragments. A TCP stream is read only from its SYN on: a client can choose where a segment
begins, so in the middle of a stream, the text of its own TXT record could pass for a response. No packet has to be
dropped, since a client cannot read the bytes behind a gap until the segment that fills it has passed here.
"""

import struct
from collections import OrderedDict
from dataclasses import dataclass, field

MAX_STREAMS = 1024
# The limit is for all streams together. Beyond either limit, the stream that has been silent longest is forgotten.
MAX_BUFFERED_BYTES = 8 << 20
# A stream with more segments behind a gap is forgotten.
MAX_EARLY_SEGMENTS = 64
_TCP, _UDP = 6, 17
# Hop-by-hop options, routing, and destination options.
_EXTENSION_HEADERS = (0, 43, 60)
_TCP_HEADER = struct.Struct(">4sI4xBB6x")
_FIN, _SYN, _RST = 1, 2, 4
_SEQUENCES = 2**32


@dataclass(slots=True)
class _Stream:
    """The reassembly of one direction of a TCP connection."""

    first: int
    expected: int
    pending: bytearray = field(default_factory=bytearray)  # the bytes of an incomplete message
    early: dict[int, bytes] = field(default_factory=dict)  # the segments behind a gap, by sequence number

    def count_bytes(self) -> int:
        return len(self.pending) + sum(map(len, self.early.values()))

    def add_segment(self, sequence: int, payload: bytes) -> None:
        if len(payload) > len(self.early.get(sequence, b"")):
            self.early[sequence] = payload
        for start in sorted(self.early, key=self.measure_distance):
            if (distance := self.measure_distance(start)) > 0:
                break
            fresh = self.early.pop(start)[-distance:]
            self.pending += fresh
            self.expected = (self.expected + len(fresh)) % _SEQUENCES

    def take_messages(self) -> list[bytes]:
        messages = []
        while len(self.pending) >= (end := 2 + int.from_bytes(self.pending[:2], "big")):
            messages.append(bytes(self.pending[2:end]))
            del self.pending[:end]
        return messages

    def measure_distance(self, sequence: int) -> int:
        """How far a sequence number is ahead of the expected one; negative if it is behind."""
        return (sequence - self.expected + _SEQUENCES // 2) % _SEQUENCES - _SEQUENCES // 2


class MessageExtractor:
    def __init__(self) -> None:
        self._streams: OrderedDict[bytes, _Stream] = OrderedDict()
        self._buffered_bytes = 0

    def extract_messages(self, packet: bytes) -> list[bytes]:
        """Return the messages that this packet completes; none if it is malformed."""
        try:
            addresses, protocol, transport = _split_packet(packet)
            if protocol == _UDP:
                return [transport[8 : int.from_bytes(transport[4:6], "big")]]
            return self._read_segment(addresses, transport) if protocol == _TCP else []
        except IndexError, struct.error:
            return []

    def _read_segment(self, addresses: bytes, segment: bytes) -> list[bytes]:
        ports, sequence, offset, flags = _TCP_HEADER.unpack_from(segment)
        key = addresses + ports
        stream = self._streams.pop(key, None)
        if stream is not None:
            self._buffered_bytes -= stream.count_bytes()
        if flags & _SYN:
            sequence = (sequence + 1) % _SEQUENCES
            if stream is None or stream.first != sequence:
                stream = _Stream(sequence, sequence)
        if stream is None or flags & _RST:
            return []
        stream.add_segment(sequence, segment[(offset >> 4) * 4 :])
        messages = stream.take_messages()
        is_complete = flags & _FIN and stream.measure_distance(sequence) <= 0
        if not is_complete and len(stream.early) <= MAX_EARLY_SEGMENTS:
            self._keep_stream(key, stream)
        return messages

    def _keep_stream(self, key: bytes, stream: _Stream) -> None:
        self._streams[key] = stream
        self._buffered_bytes += stream.count_bytes()
        while len(self._streams) > MAX_STREAMS or self._buffered_bytes > MAX_BUFFERED_BYTES:
            self._buffered_bytes -= self._streams.popitem(last=False)[1].count_bytes()


def _split_packet(packet: bytes) -> tuple[bytes, int, bytes]:
    """Return both addresses, the protocol, and the packet from its transport header on. Raises IndexError."""
    if packet[0] >> 4 == 4:
        return packet[12:20], packet[9], packet[(packet[0] & 15) * 4 : int.from_bytes(packet[2:4], "big")]
    protocol, position = packet[6], 40
    while protocol in _EXTENSION_HEADERS:
        protocol, position = packet[position], position + (packet[position + 1] + 1) * 8
    return packet[8:40], protocol, packet[position : 40 + int.from_bytes(packet[4:6], "big")]
