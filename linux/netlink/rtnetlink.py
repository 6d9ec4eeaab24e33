"""The rtnetlink messages that attach a container and find a router's devices, without a library.

pyroute2 takes 0.5 ms of CPU time for a request, and starts an event loop for every socket. Attaching needs twenty
requests in two namespaces while a runtime waits. A session's socket belongs to the namespace in which it was opened,
whichever thread uses it. Numbers are in host byte order, addresses in network byte order. Errors of the kernel are
OSError. Names are any bytes; those that are not UTF-8 are kept as surrogates (`mesh.base.text.legible` shows them).
Source: rtnetlink(7), linux/if_link.h, linux/net_namespace.h, linux/if_bridge.h.
"""

import contextlib
import errno
import os
import socket
import struct
import time
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_interface,
)
from types import TracebackType
from typing import NamedTuple

from linux.netlink.messages import (
    ACK,
    DONE,
    DUMP,
    DUMP_INTERRUPTED,
    ERRNO,
    ERROR,
    LISTING_LIMIT_S,
    SOL_NETLINK,
    each_message,
    opened,
    request,
)

_IFINFO = struct.Struct("=BxHiII")
_IFADDR = struct.Struct("=BBBBi")
_RTMSG = struct.Struct("=BBBBBBBBI")
_ATTRIBUTE = struct.Struct("=HH")
_U32 = struct.Struct("=I")
_S32 = struct.Struct("=i")
_U64 = struct.Struct("=Q")
_REPLACE, _EXCL, _CREATE, _APPEND = 0x100, 0x200, 0x400, 0x800
_STRICT_CHECKS = 12
_NEWLINK, _DELLINK, _GETLINK, _SETLINK = 16, 17, 18, 19
_NEWADDR, _GETADDR, _NEWROUTE, _GETROUTE, _SETNEIGHTBL, _GETNSID = 20, 22, 24, 26, 67, 90
_UP, _NOARP = 0x1, 0x80
_NESTED, _TYPE_MASK = 0x8000, 0x3FFF
_IFLA_ADDRESS, _IFLA_IFNAME, _IFLA_MTU, _IFLA_LINK, _IFLA_MASTER = 1, 3, 4, 5, 10
_IFLA_PROTINFO, _IFLA_TXQLEN, _IFLA_LINKINFO, _IFLA_IFALIAS, _IFLA_NET_NS_FD = 12, 13, 18, 20, 28
_IFLA_EXT_MASK, _IFLA_LINK_NETNSID, _IFLA_TARGET_NETNSID = 29, 37, 46
_DELADDR = 21
_SKIP_STATISTICS = 1 << 3
_INFO_KIND, _INFO_DATA, _INFO_SLAVE_DATA = 1, 2, 5
_VETH_PEER = 1
_VXLAN_ID, _VXLAN_LOCAL, _VXLAN_TTL, _VXLAN_LEARNING, _VXLAN_PORT = 1, 4, 5, 7, 15
_VXLAN_LOCAL6, _VXLAN_UDP_CSUM, _VXLAN_COLLECT_METADATA, _VXLAN_DF = 17, 18, 25, 29
# Of packets between hosts.
_TTL = 64
_BR_FORWARD_DELAY, _BR_STP_STATE, _BR_MCAST_SNOOPING = 1, 5, 23
_BRPORT_STATE = 1
# Flags of a bridge port, one octet each.
_PORT_FLAGS = {"hairpin": 4, "learning": 8, "unicast_flood": 9, "mcast_flood": 27, "bcast_flood": 30, "isolated": 33}
_IFA_ADDRESS, _IFA_LOCAL, _IFA_LABEL, _IFA_BROADCAST, _IFA_FLAGS, _IFA_TARGET_NETNSID = 1, 2, 3, 4, 8, 10
_NODAD, _TENTATIVE, _STABLE_PRIVACY = 0x02, 0x40, 0x800
_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_PRIORITY, _RTA_METRICS, _RTA_TABLE = 1, 4, 5, 6, 8, 15
_RTAX_MTU, _RTAX_ADVMSS = 2, 8
# Types of routes that lead nowhere, from RTN_BLACKHOLE to RTN_THROW.
_DEAD_ENDS = range(6, 10)
_NDMSG = struct.Struct("=BxxxiHBB")
_NEWNEIGH, _DELNEIGH, _GETNEIGH, _APPEND = 28, 29, 30, 0x800
_NUD_PERMANENT, _NTF_SELF, _NTF_MASTER = 0x80, 0x02, 0x04
_NDA_DST, _NDA_LLADDR, _NDA_PORT, _NDA_VNI, _NDA_MASTER = 1, 2, 6, 7, 9
_NETNSA_NSID, _NETNSA_FD = 1, 3
_NDTA_NAME, _NDTA_PARMS = 1, 6
_NDTPA_IFINDEX, _NDTPA_BASE_REACHABLE_TIME, _NDTPA_DELAY_PROBE_TIME, _NDTPA_UCAST_PROBES = 1, 4, 7, 10
_TABLE_MAIN, _PROTO_BOOT, _SCOPE_LINK, _UNICAST = 254, 3, 253, 1
_ANSWER_LIMIT_S = 5.0
_BUFFER_BYTES = 1 << 16


class Link(NamedTuple):
    """One interface. `peer`: the index of a veth's other end, `peer_namespace`: the number of its namespace.

    Numbers of namespaces differ in each namespace; None is the same one. `alias`: a text stored with the link, or None.
    `up`: whether it is set up.
    """

    index: int  # type: ignore[assignment]  # a tuple's method, unused
    name: str
    kind: str
    mac: str
    mtu: int
    master: int | None
    peer: int | None
    peer_namespace: int | None
    alias: str = ""
    up: bool = True
    answers_arp: bool = True


class Route(NamedTuple):
    """The way to a network: by a gateway, or directly on the link if there is none.

    The further fields are those of ip-route(8), None for the kernel's default. Listings do not fill them in.
    """

    destination: IPv4Network | IPv6Network
    gateway: IPv4Address | IPv6Address | None = None
    mtu: int | None = None
    advmss: int | None = None
    priority: int | None = None
    table: int | None = None
    scope: int | None = None


class KernelRoute(NamedTuple):
    """A listed route. `kind`: 1 for unicast, see rtnetlink(7). `index`: of its interface, if it has one."""

    kind: int
    way: Route
    index: int | None  # type: ignore[assignment]  # a tuple's method, unused


class Rtnetlink:
    """A session in the namespace of the thread that creates it."""

    def __init__(self) -> None:
        self._socket = opened(socket.NETLINK_ROUTE, _ANSWER_LIMIT_S)
        self._sequence = 0

    def __enter__(self) -> "Rtnetlink":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._socket.close()

    # --- links ---

    def link(self, name: str) -> Link | None:
        """The interface with this name."""
        return self._get_link(0, _text(_IFLA_IFNAME, name))

    def link_at(self, index: int) -> Link | None:
        """The interface with this index."""
        return self._get_link(index, b"")

    def link_elsewhere(self, index: int, namespace: int) -> Link | None:
        """An interface of another namespace, given by the number that ours has for it."""
        return self._get_link(index, _u32(_IFLA_TARGET_NETNSID, namespace))

    def links(self) -> tuple[Link, ...]:
        """All interfaces."""
        body = _IFINFO.pack(0, 0, 0, 0, 0) + _u32(_IFLA_EXT_MASK, _SKIP_STATISTICS)
        return tuple(_link(payload) for payload in self._ask(_GETLINK, DUMP, body))

    def list_bridge_ports(self) -> list[bytes]:
        """The kernel's messages about the ports of all bridges (`linux.netlink.bridge_ports` reads them)."""
        return self._ask(_GETLINK, DUMP, _IFINFO.pack(socket.AF_BRIDGE, 0, 0, 0, 0))

    def _get_link(self, index: int, named: bytes) -> Link | None:
        found = self._read_link(index, named)
        return None if found is None else _link(found)

    def _read_link(self, index: int, named: bytes) -> bytes | None:
        body = _IFINFO.pack(0, 0, index, 0, 0) + named + _u32(_IFLA_EXT_MASK, _SKIP_STATISTICS)
        try:
            answers = self._ask(_GETLINK, 0, body)
        except OSError as error:
            # The last key is a name that no interface can have.
            if error.errno not in (errno.ENODEV, errno.ERANGE):
                raise
            return None
        return answers[0]

    def port_state(self, index: int) -> int | None:
        """The state of a bridge port, 3 for forwarding; None if it is no port or does not exist."""
        found = self._read_link(index, b"")
        if found is None:
            return None
        have = _attributes(found[_IFINFO.size :])
        info = _attributes(have.get(_IFLA_LINKINFO, b""))
        state = _attributes(info.get(_INFO_SLAVE_DATA, b"")).get(_BRPORT_STATE)
        return None if state is None else state[0]

    def add_veth(self, name: str, mtu: int, other: str, namespace: int | None = None, mac: str = "") -> None:
        """A pair, both ends down: one here, the other in a namespace given by its descriptor, or here too.

        `mac` is the other end's; the kernel chooses one where it is empty.
        """
        far = _IFINFO.pack(0, 0, 0, 0, 0) + _text(_IFLA_IFNAME, other) + _u32(_IFLA_MTU, mtu)
        if namespace is not None:
            far += _u32(_IFLA_NET_NS_FD, namespace)
        if mac:
            far += _attribute(_IFLA_ADDRESS, bytes.fromhex(mac.replace(":", "")))
        info = _text(_INFO_KIND, "veth") + _attribute(_INFO_DATA | _NESTED, _attribute(_VETH_PEER | _NESTED, far))
        body = _IFINFO.pack(0, 0, 0, 0, 0) + _text(_IFLA_IFNAME, name) + _u32(_IFLA_MTU, mtu)
        self._do(_NEWLINK, _CREATE | _EXCL, body + _attribute(_IFLA_LINKINFO | _NESTED, info))

    def add_bridge(self, name: str, mac: str) -> None:
        """Create a bridge with this MAC address, down. An address given at creation is not replaced by udev."""
        body = _IFINFO.pack(0, 0, 0, 0, 0) + _text(_IFLA_IFNAME, name) + _attribute(_IFLA_ADDRESS, _packed(mac))
        info = _attribute(_IFLA_LINKINFO | _NESTED, _text(_INFO_KIND, "bridge"))
        self._do(_NEWLINK, _CREATE | _EXCL, body + info)

    def add_vxlan(
        self, name: str, mtu: int, port: int, vni: int = 0, local: IPv4Address | IPv6Address | None = None
    ) -> None:
        """Create a VXLAN device, down, that learns no addresses.

        Without `local` it takes all identifiers of its UDP port, and programs say where each packet goes
        (`collect_metadata`). With it, it sends from this address, to where `add_destination` says.
        """
        options = [_u32(_VXLAN_ID, vni), _attribute(_VXLAN_PORT, port.to_bytes(2, "big")), _u8(_VXLAN_LEARNING, 0)]
        if local is None:
            options.append(_u8(_VXLAN_COLLECT_METADATA, 1))
        else:
            v6 = local.version == 6
            options += [_attribute(_VXLAN_LOCAL6 if v6 else _VXLAN_LOCAL, local.packed)]
            # Checksums are omitted with IPv4, but required with IPv6.
            options += [_u8(_VXLAN_UDP_CSUM, v6), _u8(_VXLAN_TTL, _TTL), _u8(_VXLAN_DF, 1)]
        info = _text(_INFO_KIND, "vxlan") + _attribute(_INFO_DATA | _NESTED, b"".join(options))
        body = _IFINFO.pack(0, 0, 0, 0, 0) + _text(_IFLA_IFNAME, name) + _u32(_IFLA_MTU, mtu)
        self._do(_NEWLINK, _CREATE | _EXCL, body + _attribute(_IFLA_LINKINFO | _NESTED, info))

    def add_destination(self, index: int, remote: IPv4Address | IPv6Address, port: int, vni: int) -> None:
        """Have a VXLAN device send everything to this host, UDP port and identifier."""
        body = _NDMSG.pack(socket.AF_BRIDGE, index, _NUD_PERMANENT, _NTF_SELF, 0)
        body += _attribute(_NDA_LLADDR, bytes(6)) + _attribute(_NDA_DST, remote.packed)
        body += _attribute(_NDA_PORT, port.to_bytes(2, "big")) + _u32(_NDA_VNI, vni)
        self._do(_NEWNEIGH, _CREATE | _APPEND, body)

    def forward_at_once(self, index: int) -> None:
        """Make a bridge forward without delay: no spanning tree, no multicast snooping."""
        # The kernel accepts a delay of 0 only without spanning tree.
        self._tune_bridge(index, _u32(_BR_STP_STATE, 0))
        self._tune_bridge(index, _u32(_BR_FORWARD_DELAY, 0) + _attribute(_BR_MCAST_SNOOPING, b"\0"))

    def _tune_bridge(self, index: int, settings: bytes) -> None:
        info = _text(_INFO_KIND, "bridge") + _attribute(_INFO_DATA | _NESTED, settings)
        # The kernel accepts these settings only in a message of type NEWLINK.
        self._do(_NEWLINK, 0, _IFINFO.pack(0, 0, index, 0, 0) + _attribute(_IFLA_LINKINFO | _NESTED, info))

    def delete_link(self, index: int) -> None:
        """Delete a link."""
        self._do(_DELLINK, 0, _IFINFO.pack(0, 0, index, 0, 0))

    def set_up(self, index: int) -> None:
        """Set a link up."""
        self._do(_SETLINK, 0, _IFINFO.pack(0, 0, index, _UP, _UP))

    def set_master(self, index: int, bridge: int) -> None:
        """Add a link to a bridge."""
        self._do(_SETLINK, 0, _IFINFO.pack(0, 0, index, 0, 0) + _u32(_IFLA_MASTER, bridge))

    def set_mtu(self, index: int, mtu: int) -> None:
        """Set the MTU in octets."""
        self._do(_SETLINK, 0, _IFINFO.pack(0, 0, index, 0, 0) + _u32(_IFLA_MTU, mtu))

    def set_mac(self, index: int, mac: str) -> None:
        """Set the MAC address. A bridge then no longer takes that of its ports."""
        self._do(_SETLINK, 0, _IFINFO.pack(0, 0, index, 0, 0) + _attribute(_IFLA_ADDRESS, _packed(mac)))

    def set_queue(self, index: int, frames: int) -> None:
        """Set the length of the transmit queue in frames."""
        self._do(_SETLINK, 0, _IFINFO.pack(0, 0, index, 0, 0) + _u32(_IFLA_TXQLEN, frames))

    def set_alias(self, index: int, alias: str) -> None:
        """Set the alias of a link."""
        self._do(_SETLINK, 0, _IFINFO.pack(0, 0, index, 0, 0) + _attribute(_IFLA_IFALIAS, alias.encode()))

    def set_hairpin(self, index: int, on: bool) -> None:
        """Set whether a bridge port sends frames back to where they came from."""
        self.set_port(index, hairpin=on)

    def set_port(self, index: int, **flags: bool) -> None:
        """Set flags of a bridge port, by the names in `_PORT_FLAGS`."""
        settings = b"".join(_attribute(_PORT_FLAGS[name], bytes((on,))) for name, on in flags.items())
        body = _IFINFO.pack(socket.AF_BRIDGE, 0, index, 0, 0) + _attribute(_IFLA_PROTINFO | _NESTED, settings)
        self._do(_SETLINK, 0, body)

    def forget_address(self, port: int, mac: bytes) -> bool:
        """Make a bridge forget a MAC address behind one of its ports; returns whether it had learned it there."""
        body = _NDMSG.pack(socket.AF_BRIDGE, port, 0, _NTF_MASTER, 0) + _attribute(_NDA_LLADDR, mac)
        try:
            self._do(_DELNEIGH, 0, body)
        except OSError as error:
            if error.errno != errno.ENOENT:
                raise
            return False
        return True

    def find_port_of(self, bridge: int, mac: bytes) -> int | None:
        """The index of the port behind which a bridge knows a MAC address, or of the bridge if it is its own."""
        body = _NDMSG.pack(socket.AF_BRIDGE, 0, 0, 0, 0) + _attribute(_NDA_LLADDR, mac) + _u32(_NDA_MASTER, bridge)
        try:
            return int(_NDMSG.unpack_from(self._ask(_GETNEIGH, 0, body)[0])[1])
        except FileNotFoundError:
            return None

    def namespace_number(self, descriptor: int) -> int | None:
        """The number that this namespace has for another one; None if it has none."""
        payload = self._ask(_GETNSID, 0, bytes(4) + _u32(_NETNSA_FD, descriptor))[0]
        number = _S32.unpack(_attributes(payload[4:])[_NETNSA_NSID])[0]
        return None if number < 0 else int(number)

    # --- addresses and routes ---

    def addresses(self, index: int | None = None) -> list[str]:
        """The addresses of an interface, or of the whole namespace, as `ip/prefix`, without link-local ones."""
        found = []
        for payload in self._ask(_GETADDR, DUMP, _IFADDR.pack(0, 0, 0, 0, index or 0)):
            _, prefix, _, scope, at = _IFADDR.unpack_from(payload)
            if index is None or (at == index and scope != _SCOPE_LINK):
                found.append(str(ip_interface((_address(payload), prefix))))
        return found

    def usable_addresses(self, index: int, namespace: int | None) -> tuple[bytes, ...]:
        """The packed addresses for which an interface answers, without link-local ones. `namespace`: its number."""
        listed = [(payload, _IFADDR.unpack_from(payload)) for payload in self._list_addresses(index, namespace)]
        usable = (payload for payload, (_, _, flags, scope, _) in listed if scope < _SCOPE_LINK and ~flags & _TENTATIVE)
        return tuple(map(_address, usable))

    def list_generated_addresses(self, index: int, namespace: int | None) -> list[bytes]:
        """The link-local addresses that the kernel derived from a secret (RFC 7217). Programs cannot set their flag."""
        return [
            _address(payload)
            for payload in self._list_addresses(index, namespace)
            if _IFADDR.unpack_from(payload)[3] == _SCOPE_LINK
            and _number(_attributes(payload[_IFADDR.size :]).get(_IFA_FLAGS, bytes(4))) & _STABLE_PRIVACY
        ]

    def _list_addresses(self, index: int, namespace: int | None) -> list[bytes]:
        body = _IFADDR.pack(0, 0, 0, 0, index) + (b"" if namespace is None else _u32(_IFA_TARGET_NETNSID, namespace))
        # Only then does the kernel heed index and namespace of a listing.
        self._socket.setsockopt(SOL_NETLINK, _STRICT_CHECKS, 1)
        try:
            return self._ask(_GETADDR, DUMP, body)
        finally:
            self._socket.setsockopt(SOL_NETLINK, _STRICT_CHECKS, 0)

    def add_address(self, index: int, address: IPv4Interface | IPv6Interface) -> bool:
        """Give an interface an address; returns whether it is new."""
        packed, network = address.ip.packed, address.network
        family = socket.AF_INET if isinstance(address, IPv4Interface) else socket.AF_INET6
        body = _IFADDR.pack(family, network.prefixlen, 0, 0, index)
        body += _attribute(_IFA_LOCAL, packed) + _attribute(_IFA_ADDRESS, packed)
        if family == socket.AF_INET6:
            body += _u32(_IFA_FLAGS, _NODAD)
        elif network.prefixlen < 31:
            body += _attribute(_IFA_BROADCAST, network.broadcast_address.packed)
        return self._created(_NEWADDR, body)

    def add_route(self, index: int, route: Route, *, append: bool = False) -> bool:
        """Add a route through an interface; returns whether it is new.

        Another route with the same destination and metric prevents that, unless `append` adds this one behind it.
        """
        network = route.destination
        family = socket.AF_INET if network.version == 4 else socket.AF_INET6
        # IPv6 has no scopes of routes.
        scope = route.scope or (_SCOPE_LINK if route.gateway is None and family == socket.AF_INET else 0)
        body = _RTMSG.pack(family, network.prefixlen, 0, 0, _TABLE_MAIN, _PROTO_BOOT, scope, _UNICAST, 0)
        if network.prefixlen:
            body += _attribute(_RTA_DST, network.network_address.packed)
        body += _u32(_RTA_OIF, index)
        if route.gateway is not None:
            body += _attribute(_RTA_GATEWAY, route.gateway.packed)
        body += _optional_numbers({_RTA_PRIORITY: route.priority, _RTA_TABLE: route.table})
        if metrics := _optional_numbers({_RTAX_MTU: route.mtu, _RTAX_ADVMSS: route.advmss}):
            body += _attribute(_RTA_METRICS | _NESTED, metrics)
        return self._created(_NEWROUTE, body, _APPEND if append else _EXCL)

    def routes(self, family: int = socket.AF_INET, *, all_tables: bool = False) -> list[KernelRoute]:
        """The routes of the main table, or of all."""
        network, address = (IPv4Network, IPv4Address) if family == socket.AF_INET else (IPv6Network, IPv6Address)
        found = []
        for payload in self._ask(_GETROUTE, DUMP, _RTMSG.pack(family, 0, 0, 0, 0, 0, 0, 0, 0)):
            _, prefix, _, _, table, _, _, kind, _ = _RTMSG.unpack_from(payload)
            # Without further options the kernel lists all tables.
            if table != _TABLE_MAIN and not all_tables:
                continue
            have = _attributes(payload[_RTMSG.size :])
            destination = have.get(_RTA_DST, bytes(4 if family == socket.AF_INET else 16))
            gateway = None if _RTA_GATEWAY not in have else address(have[_RTA_GATEWAY])
            index = None if _RTA_OIF not in have else _number(have[_RTA_OIF])
            found.append(KernelRoute(kind, Route(network((destination, prefix)), gateway), index))
        return found

    def interface_to(self, address: IPv4Address | IPv6Address) -> int | None:
        """The index of the interface by which an address is reached; None without a route."""
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        head = _RTMSG.pack(family, address.max_prefixlen, 0, 0, 0, 0, 0, 0, 0)
        body = head + _attribute(_RTA_DST, address.packed)
        try:
            (found,) = self._ask(_GETROUTE, 0, body)
        except OSError as error:
            # There is no route, or one of type unreachable, blackhole or prohibit.
            if error.errno not in (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL, errno.EACCES):
                raise
            return None
        # For IPv6 the kernel answers with such a route, by the loopback interface, instead of an error.
        if _RTMSG.unpack_from(found)[7] in _DEAD_ENDS:
            return None
        return _number(_attributes(found[_RTMSG.size :])[_RTA_OIF])

    def _created(self, kind: int, body: bytes, flags: int = _EXCL) -> bool:
        try:
            self._do(kind, _CREATE | flags, body)
        except FileExistsError:
            return False
        return True

    def tune_neighbours(self, index: int) -> None:
        """Make neighbours that moved to another host be found within seconds.

        The same as settings below /proc/sys, but possible where a container can only read those.
        """
        times = ((_NDTPA_BASE_REACHABLE_TIME, 5000), (_NDTPA_DELAY_PROBE_TIME, 2000))
        parameters = _u32(_NDTPA_IFINDEX, index) + _u32(_NDTPA_UCAST_PROBES, 1)
        parameters += b"".join(_attribute(kind, _U64.pack(milliseconds)) for kind, milliseconds in times)
        nested = _attribute(_NDTA_PARMS | _NESTED, parameters)
        self._do(_SETNEIGHTBL, 0, bytes((socket.AF_INET, 0, 0, 0)) + _text(_NDTA_NAME, "arp_cache") + nested)
        # The kernel may lack IPv6, and so does an interface with an MTU below 1280.
        with contextlib.suppress(FileNotFoundError):
            self._do(_SETNEIGHTBL, 0, bytes((socket.AF_INET6, 0, 0, 0)) + _text(_NDTA_NAME, "ndisc_cache") + nested)

    # --- messages ---

    def _do(self, kind: int, flags: int, body: bytes) -> None:
        self._ask(kind, flags | ACK, body)

    def _ask(self, kind: int, flags: int, body: bytes) -> list[bytes]:
        """The payloads of the answer, without headers.

        A listing that was disturbed by a change is repeated for a while.
        """
        end = time.monotonic() + LISTING_LIMIT_S
        while (found := self._answer(kind, flags, body)) is None:
            if time.monotonic() > end:
                raise OSError(errno.EINTR, "the kernel's list stayed incomplete, since it keeps changing")
        return found

    def _answer(self, kind: int, flags: int, body: bytes) -> list[bytes] | None:
        """The answer; None if something changed during a listing."""
        self._sequence += 1
        self._socket.send(request(kind, flags, self._sequence, body))
        found: list[bytes] = []
        interrupted = False
        while True:
            for answer, said, sequence, payload in each_message(self._socket.recv(_BUFFER_BYTES)):
                if sequence != self._sequence:
                    continue
                interrupted = interrupted or bool(said & DUMP_INTERRUPTED)
                if answer == ERROR:
                    code = ERRNO.unpack_from(payload)[0]
                    if code:
                        raise OSError(-code, os.strerror(-code))
                    return found
                if answer == DONE:
                    return None if interrupted else found
                found.append(payload)
            if not flags & (DUMP | ACK):
                return found


def interface_lost(datagram: bytes, name: str, mtu: int) -> bool:
    """Whether notifications say that an interface lost an address, was removed, went down, or changed its MTU."""
    # Each start of a container changes other interfaces dozens of times.
    if _encode_text(name) not in datagram:
        return False
    for kind, _, _, payload in each_message(datagram):
        if kind == _DELADDR:
            label = _attributes(payload[_IFADDR.size :]).get(_IFA_LABEL, b"")
            if _decode_text(label) == name:
                return True
        elif kind in (_NEWLINK, _DELLINK) and payload[0] == 0:
            link = _link(payload)
            if link.name == name and (kind == _DELLINK or not link.up or link.mtu != mtu):
                return True
    return False


def _address(payload: bytes) -> bytes:
    have = _attributes(payload[_IFADDR.size :])
    return have.get(_IFA_LOCAL) or have[_IFA_ADDRESS]


def _link(payload: bytes) -> Link:
    have = _attributes(payload[_IFINFO.size :])
    info = _attributes(have.get(_IFLA_LINKINFO, b""))
    kind = _decode_text(info.get(_INFO_KIND, b""))
    _, _, index, flags, _ = _IFINFO.unpack_from(payload)
    return Link(
        index=int(index),
        name=_decode_text(have[_IFLA_IFNAME]),
        kind=kind,
        mac=have.get(_IFLA_ADDRESS, b"").hex(":"),
        mtu=_number(have[_IFLA_MTU]),
        master=_number(have[_IFLA_MASTER]) if _IFLA_MASTER in have else None,
        peer=_number(have[_IFLA_LINK]) if kind == "veth" and _IFLA_LINK in have else None,
        peer_namespace=_number(have[_IFLA_LINK_NETNSID]) if _IFLA_LINK_NETNSID in have else None,
        alias=have.get(_IFLA_IFALIAS, b"").rstrip(b"\0").decode(errors="replace"),
        up=bool(flags & _UP),
        answers_arp=not flags & _NOARP,
    )


def _attribute(kind: int, payload: bytes) -> bytes:
    size = _ATTRIBUTE.size + len(payload)
    return _ATTRIBUTE.pack(size, kind) + payload + bytes(-size % 4)


def _u8(kind: int, value: int) -> bytes:
    return _attribute(kind, bytes((value,)))


def _u32(kind: int, value: int) -> bytes:
    return _attribute(kind, _U32.pack(value))


def _optional_numbers(values: dict[int, int | None]) -> bytes:
    return b"".join(_u32(kind, value) for kind, value in values.items() if value)


def _text(kind: int, text: str) -> bytes:
    return _attribute(kind, _encode_text(text))


def _encode_text(text: str) -> bytes:
    return text.encode(errors="surrogateescape") + b"\0"


def _decode_text(payload: bytes) -> str:
    return payload.rstrip(b"\0").decode(errors="surrogateescape")


def _packed(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


def _number(payload: bytes) -> int:
    return int(_U32.unpack_from(payload)[0])


def _attributes(data: bytes) -> dict[int, bytes]:
    """The payloads of attributes by type. A link has forty, and to attach a container takes ten links."""
    found = {}
    at, last, unpack = 0, len(data) - _ATTRIBUTE.size, _ATTRIBUTE.unpack_from
    while at <= last:
        size, kind = unpack(data, at)
        found[kind & _TYPE_MASK] = data[at + _ATTRIBUTE.size : at + size]
        at += (size + 3) & ~3 or _ATTRIBUTE.size
    return found
