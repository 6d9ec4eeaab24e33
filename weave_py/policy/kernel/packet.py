"""Parses the headers of an IP packet that policies depend on. Source: RFC 791, RFC 8200, RFC 9293, RFC 9260.

Sans-IO.
"""

from dataclasses import dataclass
from ipaddress import ip_address

TCP, UDP, SCTP = 6, 17, 132
NAMES = {TCP: "TCP", UDP: "UDP", SCTP: "SCTP", 1: "ICMP", 58: "ICMPv6"}
_EXTENSION_HEADERS = frozenset((0, 43, 60, 135))
_FRAGMENT_HEADER = 44
_SYN, _ACK = 0x02, 0x10
_SCTP_INIT = 1
_TCP_FLAGS_OFFSET = 13
_SCTP_CHUNK_OFFSET = 12


@dataclass(frozen=True, slots=True)
class PacketHeaders:
    """The addresses (in network byte order), protocol and ports of a packet. Absent or truncated ports are 0."""

    source: bytes
    destination: bytes
    protocol: int
    source_port: int = 0
    port: int = 0
    # Set for a TCP SYN or an SCTP INIT, and always for UDP and other connectionless protocols.
    opens: bool = True

    @property
    def protocol_name(self) -> str:
        """The protocol's name, or its number if it has none."""
        return NAMES.get(self.protocol, f"protocol {self.protocol}")

    def format_end(self, address: bytes, port: int) -> str:
        """Format one end of the connection as `ADDRESS:PORT`."""
        shown = str(ip_address(address))
        if not port:
            return shown
        return f"[{shown}]:{port}" if len(address) == 16 else f"{shown}:{port}"

    def __str__(self) -> str:
        source, destination = (
            self.format_end(self.source, self.source_port),
            self.format_end(self.destination, self.port),
        )
        return f"{self.protocol_name} connection from {source} to {destination}"


def parse_headers(packet: bytes) -> PacketHeaders | None:
    """Parse the first bytes of a packet; None if it is not IP."""
    version = packet[0] >> 4 if packet else 0
    if version == 4 and len(packet) >= 20:
        first_fragment = not int.from_bytes(packet[6:8], "big") & 0x1FFF
        return _parse_transport(
            packet[12:16], packet[16:20], packet[9], packet[(packet[0] & 15) * 4 :] if first_fragment else b""
        )
    if version == 6 and len(packet) >= 40:
        protocol, rest = _skip_extension_headers(packet[6], packet[40:])
        return _parse_transport(packet[8:24], packet[24:40], protocol, rest)
    return None


def _skip_extension_headers(protocol: int, rest: bytes) -> tuple[int, bytes]:
    while len(rest) >= 8:
        if protocol in _EXTENSION_HEADERS:
            protocol, rest = rest[0], rest[(rest[1] + 1) * 8 :]
        elif protocol == _FRAGMENT_HEADER:
            first_fragment = not int.from_bytes(rest[2:4], "big") & 0xFFF8
            protocol, rest = rest[0], rest[8:] if first_fragment else b""
        else:
            break
    return protocol, rest


def _parse_transport(source: bytes, destination: bytes, protocol: int, rest: bytes) -> PacketHeaders:
    if protocol not in (TCP, UDP, SCTP) or len(rest) < 4:
        return PacketHeaders(source, destination, protocol)
    opens = True
    if protocol == TCP and len(rest) > _TCP_FLAGS_OFFSET:
        opens = rest[_TCP_FLAGS_OFFSET] & (_SYN | _ACK) == _SYN
    if protocol == SCTP and len(rest) > _SCTP_CHUNK_OFFSET:
        opens = rest[_SCTP_CHUNK_OFFSET] == _SCTP_INIT
    ports = (int.from_bytes(rest[:2], "big"), int.from_bytes(rest[2:4], "big"))
    return PacketHeaders(source, destination, protocol, *ports, opens)
