"""Finds and deletes what the kernel remembers of an address's connections. All functions block, and raise OSError.

A *number* is an address of the ring, as an integer. It also stands for the IPv6 address that is derived from it.
"""

import contextlib
from collections import defaultdict
from collections.abc import Container, Mapping
from dataclasses import dataclass

from linux.netlink import ipvs
from linux.netlink.conntrack import Conntrack, is_active, parse_sources
from linux.netlink.links import link_exists
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.ranges import RangeSet

_KUBE_PROXY_DEVICE = "kube-ipvs0"
# Up to this many addresses are put into a set, in which a lookup is much faster than in ranges.
_MAX_ENUMERATED = 4096
# The kernel's messages, by packed address. An address that only IPVS remembers has no entries.
Entries = Mapping[bytes, list[bytes]]


@dataclass(frozen=True, slots=True)
class _PackedRanges:
    numbers: RangeSet
    prefixes: tuple[bytes, ...]

    def __contains__(self, address: object) -> bool:
        return isinstance(address, bytes) and extract_number(address) in self.numbers and address[:-4] in self.prefixes


def extract_number(address: bytes) -> int:
    """Return the ring's address for a packed address of either family."""
    return int.from_bytes(address[-4:])


def _pack_ranges(numbers: RangeSet, families: Families) -> Container[bytes]:
    prefixes = (b"",) if families.prefix is None else (b"", families.prefix.network_address.packed[:-4])
    if numbers.size > _MAX_ENUMERATED:
        return _PackedRanges(numbers, prefixes)
    return {prefix + number.to_bytes(4) for run in numbers for number in range(*run) for prefix in prefixes}


def find_entries(numbers: RangeSet, families: Families) -> Entries:
    """Return the entries whose client or server has one of the addresses. The kernel walks its whole table."""
    addresses = _pack_ranges(numbers, families)
    found: Entries = defaultdict(list, {one.address: [] for one in _list_removed_endpoints(addresses)})
    if is_active():
        with Conntrack() as conntrack:
            for entry in conntrack.list_messages(addresses):
                for address in filter(addresses.__contains__, set(parse_sources(entry))):
                    found[address].append(entry)
    return found


def delete_entries(found: Entries) -> int:
    """Delete exactly these entries, and no later ones of their addresses. Returns their number."""
    # IPVS comes first, since its connections would create conntrack entries again.
    for destination in _list_removed_endpoints(found):
        # kube-proxy may have deleted it, or its service.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            ipvs.delete_destination(destination)
    with Conntrack() as conntrack:
        return sum(conntrack.delete_listed(entry) for entries in found.values() for entry in entries)


def _list_removed_endpoints(addresses: Container[bytes]) -> list[ipvs.Destination]:
    """Return the draining IPVS destinations that have connections at these packed addresses.

    kube-proxy deletes a removed UDP or SCTP endpoint at once. A TCP endpoint stays with the weight 0 until its
    connections have timed out, and their segments would reach the next owner. The kernel cannot delete single
    connections, but it forwards nothing to a deleted destination, and expires them (`expire_nodest_conn`, which kube-
    proxy sets).

    Deleting is the only change that is safe beside kube-proxy: each of its syncs adds the live endpoints that are
    missing, but none corrects a weight.
    """
    if not link_exists(_KUBE_PROXY_DEVICE):
        return []
    return [one for one, connections in ipvs.list_draining().items() if connections and one.address in addresses]
