"""Builds DNS responses and the IP packets that carry them."""

import struct
from ipaddress import ip_address

from dnslib import DNSRecord

from tests.dns.messages import make_response

FIN, SYN, RST, ACK = 1, 2, 4, 16


def respond(question: str, *records: str, **options: int) -> bytes:
    """A response with compressed names. The records are written as in a zone file."""
    return make_response(DNSRecord.question(question), *records, **options)  # type: ignore[arg-type]


def wrap_ip(protocol: int, transport: bytes, version: int = 4) -> bytes:
    if version == 4:
        addresses = ip_address("10.96.0.10").packed + ip_address("10.32.1.1").packed
        return struct.pack(">BxH5xB2x", 0x45, 20 + len(transport), protocol) + addresses + transport
    addresses = ip_address("fd96::a").packed + ip_address("fd00:32:1::1").packed
    return struct.pack(">B3xHBx", 0x60, len(transport), protocol) + addresses + transport


def make_datagram(message: bytes) -> bytes:
    return struct.pack(">HHH2x", 53, 40000, 8 + len(message)) + message


def make_segment(sequence: int, payload: bytes = b"", flags: int = ACK, port: int = 40000, version: int = 4) -> bytes:
    return wrap_ip(6, struct.pack(">HHI4xBB6x", 53, port, sequence % 2**32, 0x50, flags) + payload, version)


def frame(*messages: bytes) -> bytes:
    """The messages as a TCP stream."""
    return b"".join(len(message).to_bytes(2, "big") + message for message in messages)
