"""The sets in which the kernel records where DNAT has sent the control connections of conntrack helpers. Sans-IO.

A TFTP transfer outlasts the entry of its request. Conntrack then has only the port that the client dialled, while
policies name the port of the Service's endpoint.
"""

import struct
from collections.abc import Iterable, Mapping

from linux.nft import expressions as nf
from linux.nft.elements import Key, SetMember
from linux.nft.ruleset import Transaction

CONTROL_SETS = {
    "control4": (Key.IPV4, nf.PacketField.DESTINATION4),
    "control6": (Key.IPV6, nf.PacketField.DESTINATION6),
}
_MAX_ENDPOINTS = 4096
# The timeout counts from an endpoint's last request.
_ELEMENT_TIMEOUT_S = 7 * 24 * 3600
_TRANSPORT = struct.Struct(">B3xH2x")


def add_control_sets(transaction: Transaction, chain: str, carried: Mapping[str, Iterable[SetMember]]) -> None:
    """Add the sets with their `carried` elements, and append the rules that fill them to a chain."""
    for name, (address_key, address) in CONTROL_SETS.items():
        key = address_key, Key.PROTOCOL, Key.PORT
        fields = address, nf.PacketField.PROTOCOL, nf.PacketField.DESTINATION_PORT
        transaction.add_dynamic_set(name, key, size=_MAX_ENDPOINTS, timeout=_ELEMENT_TIMEOUT_S)
        transaction.add_members(name, key, carried.get(name, ()))
        transaction.add_rule(chain, nf.ct_has_helper(), nf.ct_has_dnat(), nf.update_set(fields, name, nf.counter()))


def split_key(key: bytes) -> tuple[bytes, int, int]:
    """Return the server, protocol and port in an element's key."""
    protocol, port = _TRANSPORT.unpack(key[-_TRANSPORT.size :])
    return key[: -_TRANSPORT.size], protocol, port
