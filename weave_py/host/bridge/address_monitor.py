"""Follows the IP and MAC addresses of a bridge and of the containers behind its ports, by the kernel's notifications.

One socket hears all namespaces that the ports lead to, so no container is entered, none is kept alive by a socket of
ours, and an address is found that nobody has announced. Source: netlink(7), NETLINK_LISTEN_ALL_NSID.
"""

import errno
import socket
import struct
from typing import NamedTuple

from linux.errors import HostError
from linux.netlink.messages import SOL_NETLINK, each_message
from linux.netlink.rtnetlink import Link, Rtnetlink
from weave_py.host.changes import notifications

_LISTEN_ALL_NSID = 8
# Notifications of links and of addresses both have the interface's index here.
_INDEX = struct.Struct("=4xi")
_NAMESPACE = struct.Struct("=i")


class Interface(NamedTuple):
    """A container's interface, or the bridge itself, with its packed IP addresses."""

    mac: bytes
    addresses: tuple[bytes, ...]


class BridgeAddresses:
    """The addresses on a bridge. Its descriptor is readable when they may have changed. Raises HostError."""

    def __init__(self, bridge: str) -> None:
        self._bridge = bridge
        self._socket = notifications()
        try:
            self._socket.setsockopt(SOL_NETLINK, _LISTEN_ALL_NSID, 1)
        except OSError as error:
            self._socket.close()
            text = f"no notifications from containers ({error.strerror}); give the router CAP_NET_BROADCAST"
            raise HostError(text) from error
        # The index of the bridge; None while everything must be read anew.
        self.index: int | None = None
        # By index, each port's other end: the number of its namespace, and its index there.
        self._ends: dict[int, tuple[int, int]] = {}
        # The indices that were last reported with addresses.
        self._known: set[int] = set()

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def changes(self) -> dict[int, Interface | None]:
        """What may have changed since the last call, by the index of port or bridge; None: it has no addresses.

        Blocks for milliseconds. Raises OSError.
        """
        touched = self._touched()
        former, self.index = self.index, None
        with Rtnetlink() as host:
            bridge = host.link(self._bridge)
            index = 0 if bridge is None else bridge.index
            if touched is None or index != former:
                touched = {index, *self._known, *(link.index for link in host.links() if link.master == index)}
            found = {each: self._read(host, each, index) for each in touched if each}
        self._known = (self._known - touched) | {each for each, interface in found.items() if interface is not None}
        self.index = index
        return found

    def _touched(self) -> set[int] | None:
        """The indices of this host's interfaces that notifications are about, or their other ends; None if unknown."""
        ports = {end: port for port, end in self._ends.items()}
        found: set[int] = set()
        lost = False
        while True:
            try:
                datagram, ancillary, _, _ = self._socket.recvmsg(1 << 16, socket.CMSG_SPACE(_NAMESPACE.size))
            except BlockingIOError:
                return None if lost else found - {0}
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                lost = True
                continue
            for _, _, _, payload in each_message(datagram):
                (index,) = _INDEX.unpack_from(payload)
                # A namespace may have a number for itself, so an index of ours can come with one, too.
                found.add(ports.get((*_NAMESPACE.unpack(ancillary[0][2]), index), index) if ancillary else index)

    def _read(self, host: Rtnetlink, index: int, bridge: int) -> Interface | None:
        self._ends.pop(index, None)
        link = host.link_at(index)
        if link is not None and index == bridge:
            return _interface(host, link, None)
        if link is None or link.master != bridge or link.peer is None or link.peer_namespace is None:
            return None
        self._ends[index] = link.peer_namespace, link.peer
        try:
            return _interface(host, host.link_elsewhere(link.peer, link.peer_namespace), link.peer_namespace)
        except OSError as error:
            # The namespace, or the interface, has ended meanwhile.
            if error.errno not in (errno.EINVAL, errno.ENODEV):
                raise
            return None


def _interface(host: Rtnetlink, link: Link | None, namespace: int | None) -> Interface | None:
    if link is None or not (link.up and link.answers_arp):
        return None
    return Interface(bytes.fromhex(link.mac.replace(":", "")), host.usable_addresses(link.index, namespace))
