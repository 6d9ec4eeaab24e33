"""The search of the web UI: finds nodes, pods, DNS names and addresses, and the node that has each. Sans-IO."""

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address, ip_address
from typing import NamedTuple

from mesh.base.names import PeerName, format_peer_name
from weave_py.router.monitor.mesh import MeshNode, ReportedPod, list_reported_pods

_MAX_RESULTS = 30


class SearchResult(NamedTuple):
    """A search result."""

    kind: str  # node, pod, name or address
    text: str  # describes the result
    node: PeerName  # where it is
    address: str = ""


# A DNS record: the host name, the node that registered it, and the address.
DnsRecord = tuple[str, PeerName, str]
# A range of the IPAM ring: the first address, the size, and the owner's name and nickname.
OwnedRange = tuple[str, int, str, str]


def search_mesh(
    query: str, nodes: Mapping[PeerName, MeshNode], names: Iterable[DnsRecord], ring: Iterable[OwnedRange]
) -> list[SearchResult]:
    """Find everything that matches the query, exact matches first."""
    needle = query.strip().lower()
    if not needle:
        return []
    candidates: list[tuple[int, SearchResult]] = []

    def rank_match(text: str) -> int:
        """Rank a match. 0: exact, 1: at the beginning, 2: anywhere, 3: none."""
        lowered = text.lower()
        return 0 if lowered == needle else 1 if lowered.startswith(needle) else 2 if needle in lowered else 3

    for node in nodes.values():
        rank = min(rank_match(node.label), rank_match(format_peer_name(node.name)))
        candidates.append((rank, SearchResult("node", node.label, node.name)))
        for pod in list_reported_pods(node):
            rank = min(map(rank_match, (pod.label, pod.label.partition("/")[2], *pod.addresses)))
            rank = min(rank, 1 if pod.ident.startswith(needle) else 3)
            candidates.append((rank, SearchResult("pod", pod.label, node.name, ", ".join(pod.addresses))))
    for hostname, origin, address in names:
        if origin in nodes:
            rank = min(rank_match(hostname.rstrip(".")), rank_match(address))
            candidates.append((rank, SearchResult("name", hostname, origin, address)))
    hits = sorted((row for row in candidates if row[0] < 3), key=lambda row: (row[0], row[1].kind, row[1].text))
    if not hits:
        hits = [(0, owner) for owner in _find_range_owner(needle, nodes, ring)]
    return [match for _, match in hits[:_MAX_RESULTS]]


def _find_range_owner(
    needle: str, nodes: Mapping[PeerName, MeshNode], ring: Iterable[OwnedRange]
) -> Iterable[SearchResult]:
    """Find the node whose IPAM range contains an address that no known pod has."""
    try:
        address = ip_address(needle)
    except ValueError:
        return
    for first, size, owner, nickname in ring:
        begin = int(IPv4Address(first))
        if address.version == 4 and begin <= int(address) < begin + size:
            node = next((name for name in nodes if format_peer_name(name) == owner), None)
            if node is not None:
                yield SearchResult(
                    "address", f"{address}: held by nobody known, of {nickname or owner}'s part", node, needle
                )


def list_pods(node: MeshNode, names: Iterable[DnsRecord]) -> list[dict[str, object]]:
    """List a node's pods with their addresses and DNS names, and the addresses of the host itself."""
    by_address: dict[str, list[str]] = {}
    for hostname, _, address in names:
        by_address.setdefault(address, []).append(hostname.rstrip("."))
    pods = list(list_reported_pods(node))
    if exposed := (node.fields or {}).get("exposed"):
        pods.append(ReportedPod("", "the host itself", [str(cidr).partition("/")[0] for cidr in exposed]))
    return [
        {
            "pod": pod.label,
            "addresses": pod.addresses,
            "names": [name for address in pod.addresses for name in by_address.get(address, ())],
        }
        for pod in sorted(pods, key=lambda pod: pod.label)
    ]
