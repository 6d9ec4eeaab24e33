"""Recognises the addresses that neither a host nor a container can have."""

from ipaddress import IPv4Interface, IPv6Interface


def describe_unusable(address: IPv4Interface | IPv6Interface) -> str:
    """Return why an interface cannot have an address, or an empty text. A /31 has no special addresses (RFC 3021)."""
    ip, subnet = address.ip, address.network
    has_reserved_ends = address.version == 4 and subnet.prefixlen < 31
    is_last = has_reserved_ends and ip == subnet.broadcast_address
    kinds = {
        "a broadcast": is_last or str(ip) == "255.255.255.255",
        "a multicast": ip.is_multicast,
        "a loopback": ip.is_loopback,
        "the unspecified": ip.is_unspecified,
        "a network": has_reserved_ends and ip == subnet.network_address,
    }
    for kind, applies in kinds.items():
        if applies:
            return f"{address} is {kind} address: give a host's address, as in 10.32.0.5/12"
    return ""
