"""Deletes the conntrack entries that an address's previous owner has left on this host."""

from collections.abc import Set

from linux.netlink.conntrack import Conntrack, ConntrackEntry, is_active

# Up to this many addresses, searching each message for their bytes is faster than parsing it.
_MAX_SEARCHED_ADDRESSES = 64


def delete_entries(endpoints: Set[bytes], targets: Set[bytes]) -> int:
    """Delete the entries with one of the `endpoints` at either end, and those that DNAT leads to one of the `targets`.

    Addresses are packed. Returns the number of entries. Blocks for a dump of the table. Raises OSError.
    """
    addresses = endpoints | targets

    def may_match(payload: bytes) -> bool:
        return len(addresses) > _MAX_SEARCHED_ADDRESSES or any(address in payload for address in addresses)

    def is_stale(entry: ConntrackEntry) -> bool:
        client, server = entry.original.source, entry.reply.source
        return (
            client in endpoints or server in endpoints or (server in targets and server != entry.original.destination)
        )

    if not is_active():
        return 0
    with Conntrack() as conntrack:
        return sum(map(conntrack.delete_entry, list(filter(is_stale, conntrack.list_entries(may_match)))))
