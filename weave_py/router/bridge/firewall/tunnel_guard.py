"""The rules and sets that keep other senders than the router out of the tunnel.

A peer knows this host by its address, which all local processes share. The rules, which are part of `inet weave`, never
change with the peers: they look the peers up in sets. One more set has all their ports, so other packets skip them.
`weave_py.router.links.tunnel_guard` decides on the elements. They outlive the router, as its data path does.

Two senders may reach a peer's VXLAN port: a VXLAN device, known by the input interface at the hook `postrouting`, and
the router's sockets, known by `ROUTER_PRIORITY` and, where possible, by their cgroup (`router_cgroup`). The rules do
not see frames that a process with CAP_NET_RAW writes straight to an interface.
"""

from collections.abc import Collection, Iterable, Iterator
from functools import lru_cache
from ipaddress import ip_address
from typing import NamedTuple

from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.elements import Key, KeyType, SetMember, encode_key
from linux.nft.expressions import PacketField, TransportProtocol
from linux.nft.ruleset import Description, Transaction
from linux.nft.wire import NftError, NftSession
from mesh.base.config import ROUTER_PRIORITY

# Sets by IP version: the peers' addresses, their endpoints that accept our address, and the links by which they send.
_HOSTS, _ENDPOINTS, _LINKS = ({4: name, 6: f"{name}6"} for name in ("peer_hosts", "peer_ports", "peer_links"))
_VXLAN_PORTS, _VXLAN_DEVICES = "vxlan_ports", "vxlan_devices"
# A port too many changes no verdict, so ports leave this set only when the router starts.
ALL_PORTS = "tunnel_ports"
# The prefixes of our VXLAN devices (`weave_py.router.bridge.vxlan`, `fastdp.vxlan_devices`).
_VXLAN_PREFIX, _PER_PEER_PREFIX = "vxlan-", "vxlan-p"
# Parsing addresses would otherwise be most of the work for each peer.
_CACHED_ELEMENTS = 4096
_ADDRESS_KEYS = {4: Key.IPV4, 6: Key.IPV6}
_KEYS: dict[str, KeyType] = {
    _VXLAN_PORTS: Key.PORT,
    _VXLAN_DEVICES: Key.INTERFACE,
    **{_HOSTS[version]: key for version, key in _ADDRESS_KEYS.items()},
    **{_ENDPOINTS[version]: (key, Key.PORT) for version, key in _ADDRESS_KEYS.items()},
    **{_LINKS[version]: (key, key, Key.PORT) for version, key in _ADDRESS_KEYS.items()},
}
_SOURCE = {4: PacketField.SOURCE4, 6: PacketField.SOURCE6}
_DESTINATION = {4: PacketField.DESTINATION4, 6: PacketField.DESTINATION6}
_PORT = PacketField.DESTINATION_PORT
_IS_UDP = nf.protocol(TransportProtocol.UDP)
_TO_VXLAN_PORT = nf.in_set((_PORT,), _VXLAN_PORTS)
TO_TUNNEL_PORT = nf.in_set((_PORT,), ALL_PORTS)
IS_VXLAN = _IS_UDP + _TO_VXLAN_PORT
# A tunnel's packet keeps the socket of the inner one, so only the hook POSTROUTING can finish this test.
OF_SOCKET = _IS_UDP + nf.has_socket()
OF_OTHER_SOCKET = _IS_UDP + nf.priority(ROUTER_PRIORITY, negate=True) + nf.has_socket()
# Other programs' devices may have the same prefix.
INTO_VXLAN_DEVICE = nf.out_interface_prefix(_VXLAN_PREFIX) + nf.out_interface_in(_VXLAN_DEVICES)

# The part of a rule's comment that names the packets, and the expressions that match them.
Match = tuple[str, nf.Expression]


class SetElement(NamedTuple):
    """An encoded key in the set with this name."""

    name: str
    key: bytes


# --- matches ---


def match_tunnel(bridge: str, mesh_port: int, *, reserves_port: bool) -> Iterator[Match]:
    """Of this host's UDP datagrams, yield those that a peer, or this host itself, would take for the tunnel's.

    `reserves_port` includes all from sleeve's port, since a peer accepts them also at addresses that we do not know.
    """
    for version, name in _ENDPOINTS.items():
        yield f"to a peer, IPv{version}", nf.in_set((_DESTINATION[version], _PORT), name)
    # A raw socket, or one at another address with IP_PKTINFO, can send from the router's address and port.
    from_sleeve = nf.from_port(mesh_port)
    if reserves_port:
        yield f"from port {mesh_port}", from_sleeve
    else:
        for version, name in _HOSTS.items():
            yield f"from port {mesh_port}, IPv{version}", from_sleeve + nf.in_set((_DESTINATION[version],), name)
    # With IP_FREEBIND, a socket can send to this host from a peer's IPv6 address.
    to_no_other_host = nf.out_interface(bridge, negate=True) + nf.to_other_host(negate=True)
    yield "to VXLAN here or at a group", _TO_VXLAN_PORT + to_no_other_host
    to_group = to_no_other_host + nf.to_this_host(negate=True)
    yield f"to port {mesh_port} at a group", nf.port(mesh_port) + to_group


def match_own_datagrams(bridge: str, mesh_port: int) -> Iterator[Match]:
    """Yield the datagrams of sleeve and of fastdp, in the hook OUTPUT, which precedes ESP."""
    yield f"sleeve from port {mesh_port}", nf.source_port(TransportProtocol.UDP, mesh_port)
    yield "VXLAN", IS_VXLAN + nf.out_interface(bridge, negate=True)


def match_containers_to_other_ports(mesh_port: int) -> Match:
    """Of VXLAN packets, return those from a bridge to the ports that this host has for peers with another `--port`."""
    to_other_port = nf.port(mesh_port, negate=True) + nf.port(mesh_port + 1, negate=True)
    return f"to VXLAN beside port {mesh_port + 1}", to_other_port + nf.in_interface_kind("bridge")


def match_containers_to_peers(bridge: str) -> Iterator[Match]:
    """Yield the datagrams that this host forwards from a bridge to a peer, whatever its `--port`."""
    leaves_bridge = _IS_UDP + nf.out_interface(bridge, negate=True) + nf.in_interface_kind("bridge")
    for version, name in _ENDPOINTS.items():
        yield f"to a peer, IPv{version}", leaves_bridge + nf.in_set((_DESTINATION[version], _PORT), name)


def match_arrivals_off_link(mesh_port: int) -> Iterator[Match]:
    """Of VXLAN packets, yield those of a peer that have another destination than its link.

    A peer guards only the address and port of its link, while our devices listen at all addresses.
    """
    for version, name in _LINKS.items():
        off_link = nf.in_set((_SOURCE[version], _DESTINATION[version], _PORT), name, negate=True)
        is_vxlan = nf.port(mesh_port, negate=True) + off_link
        from_peer = nf.in_set((_SOURCE[version],), _HOSTS[version])
        yield f"VXLAN of a peer off its link, port {mesh_port}, IPv{version}", is_vxlan + from_peer


# --- elements ---


@lru_cache(maxsize=_CACHED_ELEMENTS)
def encode_host(address: str) -> SetElement:
    return _encode_element(_HOSTS[ip_address(address).version], address)


@lru_cache(maxsize=_CACHED_ELEMENTS)
def encode_endpoint(address: str, port: int) -> SetElement:
    return _encode_element(_ENDPOINTS[ip_address(address).version], address, str(port))


def encode_vxlan_ports(ports: Iterable[int]) -> Iterator[SetElement]:
    for port in ports:
        yield _encode_element(_VXLAN_PORTS, str(port))
        yield _encode_element(_VXLAN_DEVICES, f"{_VXLAN_PREFIX}{port}")


def encode_peer_device(short_id: int) -> SetElement:
    return _encode_element(_VXLAN_DEVICES, f"{_PER_PEER_PREFIX}{short_id:x}")


def decode_device(element: SetElement) -> str:
    """Return the interface that this element names; "" for an element of another set."""
    return element.key.rstrip(b"\0").decode(errors="replace") if element.name == _VXLAN_DEVICES else ""


@lru_cache(maxsize=_CACHED_ELEMENTS)
def encode_link(remote: str, local: str, port: int) -> SetElement:
    """Return the element that admits a peer's VXLAN at one of our addresses and ports."""
    return _encode_element(_LINKS[ip_address(remote).version], remote, local, str(port))


def is_link(element: SetElement) -> bool:
    return element.name in _LINKS.values()


@lru_cache(maxsize=_CACHED_ELEMENTS)
def decode_peer(element: SetElement) -> tuple[str, int | None]:
    """Return the address of an element's peer, or "", and the peer's port if the element has one."""
    for version, key in _ADDRESS_KEYS.items():
        if element.name in (_HOSTS[version], _ENDPOINTS[version], _LINKS[version]):
            address, rest = element.key[: key.value.size], element.key[key.value.size :]
            port = int.from_bytes(rest[:2], "big") if element.name == _ENDPOINTS[version] else None
            return str(ip_address(address)), port
    return "", None


def _encode_element(name: str, *values: str) -> SetElement:
    return SetElement(name, encode_key(_KEYS[name], *values))


def add_sets(description: Description) -> None:
    """Describe the sets, whose elements `change_elements` writes. They come first, so nft lists them in one order."""
    for name, key in (*_KEYS.items(), (ALL_PORTS, Key.PORT)):
        description.add_set(name, key)
        description.open_sets.add(name)


def add_ports(change: Transaction, ports: Iterable[int]) -> None:
    change.add_members(ALL_PORTS, Key.PORT, [SetMember(encode_key(Key.PORT, str(port))) for port in sorted(ports)])


def _list_ports(elements: Iterable[SetElement]) -> set[int]:
    ports = (
        int.from_bytes(element.key) if element.name == _VXLAN_PORTS else decode_peer(element)[1] for element in elements
    )
    return {port for port in ports if port is not None}


def read_needed_ports(session: NftSession, table: str) -> set[int]:
    """Return the ports in the other sets, which `ALL_PORTS` must have. Raises NftError, OSError."""
    return _list_ports(read_elements(session, table, (_VXLAN_PORTS, *_ENDPOINTS.values())))


def read_elements(session: NftSession, table: str, names: Iterable[str] = _KEYS) -> set[SetElement]:
    """Raises NftError, OSError."""
    return {
        SetElement(name, element.key)
        for name in names
        for element in readback.list_elements(table, name, channel=session)
    }


def change_elements(
    session: NftSession, table: str, added: Collection[SetElement], removed: Collection[SetElement] = ()
) -> None:
    """Add and remove elements in one transaction, whichever of them exist. Raises NftError, OSError."""
    change = Transaction(table)
    add_ports(change, _list_ports(added))
    for name in sorted({element.name for element in (*added, *removed)}):
        old = [SetMember(element.key) for element in removed if element.name == name]
        # The kernel refuses to delete an element that is missing.
        change.add_members(name, _KEYS[name], [*old, *(SetMember(new.key) for new in added if new.name == name)])
        change.delete_members(name, _KEYS[name], old)
    try:
        session.commit(change.messages)
    except NftError:
        # The sets are seldom missing, and declaring them costs several times as much as the change.
        creation = Description(table)
        creation.ensure_table()
        add_sets(creation)
        session.commit([*creation.messages, *change.messages])
