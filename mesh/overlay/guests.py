"""Decides which frames of a guest enter the mesh. Sans-IO.

A guest is a peer whose root is not trusted. Its neighbours check each frame that its link brings, so relays and
receivers need no check of their own. A frame passes only if it names the guest as its source in every header: the peer
name, the MAC address (which is the peer name), and one of the guest's IP addresses.

Only data paths that know the session of each frame serve a guest. The kernel knows only the sender's address, and
forwards without the router. Sleeve's C extension passes a guest's plain packets, and leaves the rest to this file.
Source: docs/protocol/host-keys.md, "Guests"; RFC 826; RFC 4861, section 4.
"""

from collections.abc import Collection, Mapping

from mesh.base.names import PeerName, peer_name_to_bytes

# The packed IP addresses of each guest.
Guests = Mapping[PeerName, Collection[bytes]]

_IPV4, _ARP, _IPV6 = b"\x08\x00", b"\x08\x06", b"\x86\xdd"
# The types and sizes of ARP's addresses.
_ARP_FOR_IPV4 = b"\x00\x01\x08\x00\x06\x04"
_IPV6_HEADER = 40
_FRAGMENT, _ICMPV6 = 44, 58
# These could hide neighbour discovery (RFC 7113): the extension headers of RFC 7045, except ESP.
_EXTENSIONS = frozenset((0, 43, _FRAGMENT, 51, 60, 135, 139, 140))
_ECHO_REPLY, _SOLICITATION, _ADVERTISEMENT = 129, 135, 136
_SOURCE_LINK_ADDRESS, _TARGET_LINK_ADDRESS = b"\x01\x01", b"\x02\x01"


def is_own_frame(frame: bytes, guest: PeerName, addresses: Collection[bytes]) -> bool:
    """Return whether a frame is IPv4, ARP or IPv6 without a VLAN tag, and has only the guest's source addresses."""
    mac, ethertype, packet = peer_name_to_bytes(guest), frame[12:14], frame[14:]
    if frame[6:12] != mac:
        return False
    if ethertype == _IPV4:
        return packet[12:16] in addresses
    if ethertype == _ARP:
        return packet[:6] == _ARP_FOR_IPV4 and packet[8:14] == mac and packet[14:18] in addresses
    return ethertype == _IPV6 and len(packet) >= _IPV6_HEADER and _is_own_ipv6(packet, mac, addresses)


def _is_own_ipv6(packet: bytes, mac: bytes, addresses: Collection[bytes]) -> bool:
    # Linux probes its neighbours from the EUI-64 link-local address (RFC 4291, appendix A).
    own = (*addresses, b"\xfe\x80" + bytes(6) + bytes((mac[0] ^ 2,)) + mac[1:3] + b"\xff\xfe" + mac[3:])
    protocol, payload = packet[6], packet[_IPV6_HEADER:][: int.from_bytes(packet[4:6])]
    if packet[8:24] not in own or not payload:
        return False
    if is_fragment := protocol == _FRAGMENT:
        if len(payload) <= 8:
            return False
        # A later fragment is reassembled only with a first one that has passed.
        if int.from_bytes(payload[2:4]) >> 3:
            return True
        protocol, payload = payload[0], payload[8:]
    if protocol != _ICMPV6:
        return protocol not in _EXTENSIONS
    # Errors and echoes have the lowest types.
    return payload[0] <= _ECHO_REPLY or (not is_fragment and _is_own_discovery(payload, mac, own))


def _is_own_discovery(message: bytes, mac: bytes, addresses: Collection[bytes]) -> bool:
    kind, target, options = message[0], message[8:24], message[24:]
    if kind == _SOLICITATION:
        return options in (b"", _SOURCE_LINK_ADDRESS + mac)
    return kind == _ADVERTISEMENT and target in addresses and options in (b"", _TARGET_LINK_ADDRESS + mac)
