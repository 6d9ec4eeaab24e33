"""Lists the addresses of the network namespaces behind a bridge's ports, without entering them.

It costs one netlink request for each namespace and reads no process. Source: rtnetlink(7), IFA_TARGET_NETNSID.
"""

from itertools import islice
from typing import NamedTuple

from linux.netlink.rtnetlink import Address, Rtnetlink
from linux.netlink.rtnetlink.address import RT_SCOPE_LINK

# A container with CAP_NET_ADMIN can give itself any number of addresses.
MAX_ADDRESSES = 64


class PeerAddress(NamedTuple):
    """An address in a container."""

    cidr: Address
    on_bridge: bool  # its interface is the veth peer of one of the bridge's ports


def list_peer_addresses(bridge: str) -> list[list[PeerAddress]]:
    """Return the global addresses of each namespace that has at most `MAX_ADDRESSES`. Raises OSError."""
    with Rtnetlink() as host:
        links = host.list_links()
        master = next((link.index for link in links if link.name == bridge), -1)
        peers_by_nsid: dict[int, set[int | None]] = {}
        for link in links:
            if link.master == master and link.peer_nsid is not None:
                peers_by_nsid.setdefault(link.peer_nsid, set()).add(link.peer)
        namespaces = []
        for nsid, peers in peers_by_nsid.items():
            try:
                global_entries = (entry for entry in host.dump_addresses(0, nsid) if entry.scope < RT_SCOPE_LINK)
                entries = list(islice(global_entries, MAX_ADDRESSES + 1))
            except OSError:
                # The container has exited meanwhile, or keeps changing its addresses.
                continue
            if len(entries) <= MAX_ADDRESSES:
                namespaces.append([PeerAddress(entry.cidr, entry.ifindex in peers) for entry in entries])
        return namespaces
