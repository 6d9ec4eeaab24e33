"""Finds nodes, pods, names and addresses, and the node where each of them is. Pure functions."""

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address, ip_address
from typing import NamedTuple

from mesh.base.names import PeerName, format_peer_name
from weave_py.monitor.entries import under
from weave_py.monitor.mesh import Node

MOST = 30


class Found(NamedTuple):
    """`kind`: node, pod, name or address. `text` describes it; `node` is where it is."""

    kind: str
    text: str
    node: PeerName
    address: str = ""


# Host name, node, address.
Name = tuple[str, PeerName, str]
# First address, count, owner's name, nickname.
Part = tuple[str, int, str, str]


def search(word: str, nodes: Mapping[PeerName, Node], names: Iterable[Name], ring: Iterable[Part]) -> list[Found]:
    """Everything that matches a word, exact matches first."""
    wanted = word.strip().lower()
    if not wanted:
        return []
    found: list[tuple[int, Found]] = []

    def fits(text: str) -> int:
        """0: exact match, 1: at the beginning, 2: anywhere, 3: no match."""
        lowered = text.lower()
        return 0 if lowered == wanted else 1 if lowered.startswith(wanted) else 2 if wanted in lowered else 3

    for node in nodes.values():
        rank = min(fits(node.label), fits(format_peer_name(node.name)))
        found.append((rank, Found("node", node.label, node.name)))
        called = {address: str(value[0]) for address, value in under("called:", node.parts or {}) if value}
        for ident, held in under("pod:", node.parts or {}):
            addresses = [str(cidr).partition("/")[0] for cidr in held]
            name = next((called[address] for address in addresses if address in called), ident[:12])
            rank = min(map(fits, (name, *addresses)), default=3)
            rank = min(rank, 1 if ident.startswith(wanted) else 3)
            found.append((rank, Found("pod", name, node.name, ", ".join(addresses))))
    for hostname, origin, address in names:
        if origin in nodes:
            found.append((min(fits(hostname.rstrip(".")), fits(address)), Found("name", hostname, origin, address)))
    hits = sorted((row for row in found if row[0] < 3), key=lambda row: (row[0], row[1].kind, row[1].text))
    if not hits:
        hits = [(0, owner) for owner in _owner(wanted, nodes, ring)]
    return [one for _, one in hits[:MOST]]


def _owner(wanted: str, nodes: Mapping[PeerName, Node], ring: Iterable[Part]) -> Iterable[Found]:
    """The owner of the part of the range with an address that no pod is known to have."""
    try:
        address = ip_address(wanted)
    except ValueError:
        return
    for first, size, owner, nickname in ring:
        begin = int(IPv4Address(first))
        if address.version == 4 and begin <= int(address) < begin + size:
            node = next((name for name in nodes if format_peer_name(name) == owner), None)
            if node is not None:
                yield Found("address", f"{address}: held by nobody known, of {nickname or owner}'s part", node, wanted)


def pods_of(node: Node, names: Iterable[Name]) -> list[dict[str, object]]:
    """The pods of a node with their names and addresses, and the addresses of its host."""
    parts = node.parts or {}
    called = {address: str(value[0]) for address, value in under("called:", parts) if value}
    by_address: dict[str, list[str]] = {}
    for hostname, _, address in names:
        by_address.setdefault(address, []).append(hostname.rstrip("."))
    rows = [(ident, held) for ident, held in under("pod:", parts)]
    if "exposed" in parts:
        rows.append(("", parts["exposed"]))
    found: list[dict[str, object]] = []
    for ident, held in rows:
        addresses = [str(cidr).partition("/")[0] for cidr in held]
        pod = next((called[address] for address in addresses if address in called), ident[:12] or "the host itself")
        found.append(
            {
                "pod": pod,
                "addresses": addresses,
                "names": [name for one in addresses for name in by_address.get(one, ())],
            }
        )
    return sorted(found, key=lambda row: str(row["pod"]))
