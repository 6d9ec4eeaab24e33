"""Tracks the IP and MAC addresses of a bridge and of the containers behind its ports, by rtnetlink notifications.

One socket receives the notifications of all namespaces that the ports lead to. So no container is entered, none is kept
alive by a socket of ours, and addresses are found without a gratuitous ARP. Source: netlink(7),
NETLINK_LISTEN_ALL_NSID.

An address that the host also has on another interface is not reported. With a binding for it, direct routing would take
the underlay's packets for the host, among them the mesh's own packets, and put them on the bridge.
"""

import errno
from typing import NamedTuple

from linux.errors import HostError
from linux.netlink.codec import NLMSG_OVERRUN
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.netlink.rtnetlink.events import parse_ifindex, watch_interfaces
from linux.netlink.session import NETLINK_LISTEN_ALL_NSID


class InterfaceAddresses(NamedTuple):
    """The packed MAC and IP addresses of a container's interface, or of the bridge itself."""

    mac: bytes
    addresses: tuple[bytes, ...]


class AddressMonitor:
    """Monitors the addresses on a bridge. Its descriptor is readable when they may have changed. Raises HostError."""

    def __init__(self, bridge: str) -> None:
        self._bridge = bridge
        self._session = watch_interfaces()
        try:
            self._session.set_option(NETLINK_LISTEN_ALL_NSID, 1)
        except OSError as error:
            self._session.close()
            text = f"no notifications from containers ({error.strerror}); give the router CAP_NET_BROADCAST"
            raise HostError(text) from error
        # The index of the bridge; None while everything must be read again.
        self.index: int | None = None
        # The nsid and the index of each port's veth peer, by the port's index.
        self._peers: dict[int, tuple[int, int]] = {}
        # The addresses of each interface that was last reported, including those that were left out.
        self._reported: dict[int, tuple[bytes, ...]] = {}
        # The addresses of the host's other interfaces.
        self._host_addresses: set[bytes] = set()

    def fileno(self) -> int:
        return self._session.fileno()

    def close(self) -> None:
        self._session.close()

    def read_changes(self) -> dict[int, InterfaceAddresses | None]:
        """Return what may have changed since the last call, by the index of port or bridge; None means no addresses.

        Blocks for milliseconds. Raises OSError.
        """
        stale = self._read_stale_indices()
        previous, self.index = self.index, None
        with Rtnetlink() as host:
            bridge = host.get_link(self._bridge)
            master = 0 if bridge is None else bridge.index
            if stale is None or master != previous:
                stale = {master, *self._reported, *(link.index for link in host.list_links() if link.master == master)}
            if master != previous or not stale <= self._peers.keys():
                stale |= self._read_host_addresses(host, master)
            interfaces = {index: self._read_port(host, index, master) for index in stale if index}
        for index, interface in interfaces.items():
            self._reported.pop(index, None)
            if interface is not None:
                self._reported[index] = interface.addresses
                kept = tuple(address for address in interface.addresses if address not in self._host_addresses)
                interfaces[index] = interface._replace(addresses=kept)
        self.index = master
        return interfaces

    def _read_host_addresses(self, host: Rtnetlink, bridge: int) -> set[int]:
        """Update the host's addresses. Return the interfaces that have one that the host has gained or lost."""
        addresses = {entry.packed for entry in host.dump_addresses(0, None) if entry.ifindex != bridge}
        changed, self._host_addresses = addresses ^ self._host_addresses, addresses
        return {index for index, reported in self._reported.items() if not changed.isdisjoint(reported)}

    def _read_stale_indices(self) -> set[int] | None:
        """Return our interfaces that the notifications concern, directly or by their containers; None after an
        overflow.
        """
        # A filter permits the addresses of all interfaces of its container.
        ports_by_nsid: dict[int | None, list[int]] = {}
        for port, (nsid, _) in self._peers.items():
            ports_by_nsid.setdefault(nsid, []).append(port)
        stale, overflowed = set(), False
        for event in self._session.read_notifications():
            if event.kind == NLMSG_OVERRUN:
                overflowed = True
            else:
                # A namespace may have an nsid for itself, so one of our own indices can come with an nsid, too.
                stale.update(ports_by_nsid.get(event.nsid) or [parse_ifindex(event)])
        return None if overflowed else stale - {0}

    def _read_port(self, host: Rtnetlink, index: int, bridge: int) -> InterfaceAddresses | None:
        self._peers.pop(index, None)
        link = host.get_link_by_index(index)
        if link is not None and index == bridge:
            return _read_interface(host, link, None)
        if link is None or link.master != bridge or link.peer is None or link.peer_nsid is None:
            return None
        self._peers[index] = link.peer_nsid, link.peer
        try:
            return _read_interface(host, host.get_link_in_namespace(link.peer, link.peer_nsid), link.peer_nsid)
        except OSError as error:
            # The namespace or the interface has been deleted meanwhile.
            if error.errno not in (errno.EINVAL, errno.ENODEV):
                raise
            return None


def _read_interface(host: Rtnetlink, link: Link | None, nsid: int | None) -> InterfaceAddresses | None:
    if link is None or not (link.up and link.answers_arp):
        return None
    return InterfaceAddresses(bytes.fromhex(link.mac.replace(":", "")), host.list_usable_addresses(link.index, nsid))
