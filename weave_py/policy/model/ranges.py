"""Computes unions and differences of address ranges and port ranges.

Results are sorted and disjoint, as nftables interval sets require.
"""

from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network

from weave_py.policy.model.traffic import PortRange

Network = IPv4Network | IPv6Network
Span = tuple[int, int]


def merge_ip_blocks(blocks: Iterable[tuple[Network, tuple[Network, ...]]]) -> tuple[Span, ...]:
    """The union of ipBlocks of one address family, each without its `except` ranges, as (first, last) integers.

    An `except` range applies only to its own block.
    """
    allowed: list[Span] = []
    for network, exceptions in blocks:
        allowed += _subtract_spans(
            _network_span(network), merge_spans(_network_span(excepted) for excepted in exceptions)
        )
    return merge_spans(allowed)


def _network_span(network: Network) -> Span:
    return int(network.network_address), int(network.broadcast_address)


def _subtract_spans(whole: Span, holes: Iterable[Span]) -> list[Span]:
    """A range without the `holes`, which are sorted and disjoint."""
    remainder: list[Span] = []
    first, last = whole
    for hole_first, hole_last in holes:
        if hole_last < first or hole_first > last:
            continue
        if hole_first > first:
            remainder.append((first, hole_first - 1))
        first = hole_last + 1
    if first <= last:
        remainder.append((first, last))
    return remainder


def merge_spans(ranges: Iterable[Span]) -> tuple[Span, ...]:
    """The union of ranges, as sorted ranges that neither overlap nor adjoin."""
    result: list[Span] = []
    for first, last in sorted(ranges):
        if result and first <= result[-1][1] + 1:
            result[-1] = (result[-1][0], max(last, result[-1][1]))
        else:
            result.append((first, last))
    return tuple(result)


def merge_ports(ports: Iterable[PortRange]) -> tuple[PortRange, ...]:
    """The union of port ranges, sorted by protocol and port."""
    entries = list(ports)
    return tuple(
        PortRange(protocol, first, last)
        for protocol in sorted({entry.protocol for entry in entries})
        for first, last in merge_spans((entry.first, entry.last) for entry in entries if entry.protocol == protocol)
    )
