"""Checks that the connections carry packets of the bridge's MTU, and that peers take them. Sizes are in bytes."""

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

from fastdp.codec import DEFAULT_MTU, IPV6_EXTRA_BYTES, OVERHEAD_BYTES
from fastdp.esp import MAX_OVERHEAD_BYTES, MAX_OVERHEAD_IN_UDP_BYTES
from linux.netlink.links import get_link
from mesh.overlay.icmp import IPV6_MIN_MTU
from sleeve.path import OVERHEADS, SECRETBOX
from sleeve.pmtu import MIN_MTU
from weave_py.router.bridge.device import MAX_TAP_MTU
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import SET_CLUSTER_MTU, Fault, Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import ConnectionReport

# What sleeve adds to a packet over IPv4, apart from the datagram's own overhead (docs/protocol/sleeve.md, "Path MTU").
_SLEEVE_BYTES = 56
_UNDERLAY = "the MTU of the network between the hosts, or of the tunnel that connects them"

BRIDGE_MTU_TOO_LARGE = ProblemType(
    "bridge-mtu-too-large",
    "mtu",
    Severity.WARNING,
    "the bridge has MTU {bridge_mtu}, but {connection} carries {mtu} bytes",
    "{remedy}",
)
MTU_BLACK_HOLE = ProblemType(
    "mtu-black-hole",
    "mtu",
    Severity.ERROR,
    "{subject} carries small packets only: probes of {mtu} bytes are lost",
    f"allow large UDP packets between the hosts: check firewalls, and {_UNDERLAY}",
)
LINK_MTU_BELOW_IPV6 = ProblemType(
    "link-mtu-below-ipv6",
    "mtu",
    Severity.WARNING,
    f"{{subject}} carries {{mtu}} bytes; IPv6 needs {IPV6_MIN_MTU}, so its packets are fragmented",
    f"raise {_UNDERLAY}, from {{path_mtu}} to {{needed}} or more",
)
PEER_MTU_SMALLER = ProblemType(
    "peer-mtu-smaller",
    "mtu",
    Severity.ERROR,
    "{mtus}: that host drops larger packets",
    "launch both hosts with --mtu {mtu}, or upgrade that router",
)
PEER_MTU_LARGER = ProblemType(
    "peer-mtu-larger",
    "mtu",
    Severity.ERROR,
    "{mtus}: without eBPF, this host drops larger packets",
    PEER_MTU_SMALLER.remedy,
)


def find_oversized_bridge(host: CheckedHost) -> Iterator[Finding]:
    """Report the connection with the lowest MTU, if that is below the bridge's."""
    link = get_link(host.bridge)
    if link is not None:
        yield from compare_bridge_mtu(host, link.mtu)


def compare_bridge_mtu(host: CheckedHost, bridge_mtu: int) -> Iterator[Finding]:
    """The check for a given MTU. No link is expected to carry sleeve's default, `MAX_TAP_MTU`.

    Nor need a fastdp link carry jumbo frames, which few paths between sites do.
    """
    row = next((row for row in _list_established(host) if not _uses_fastdp(row) or _read_mtu(row) < DEFAULT_MTU), None)
    if row is None or not _read_mtu(row) < bridge_mtu < MAX_TAP_MTU:
        return
    overhead = _preferred_overhead(host, row)
    largest_mtu = _read_mtu(row) if _uses_fastdp(row) else _path_mtu(host, row) - overhead
    if largest_mtu >= bridge_mtu:
        # The link has left its preferred data path for another reason, which has its own check.
        return
    remedy = f"raise {_UNDERLAY}, from {largest_mtu + overhead} to {bridge_mtu + overhead}"
    if largest_mtu >= IPV6_MIN_MTU and "Cluster" in host.sections:
        remedy += f"; or {SET_CLUSTER_MTU.format(mtu=largest_mtu)}"
    elif largest_mtu >= IPV6_MIN_MTU:
        remedy = f"launch all hosts with --mtu {largest_mtu}, or {remedy}"
    else:
        remedy += f"; an --mtu below {IPV6_MIN_MTU} would disable IPv6 in containers"
    finding = BRIDGE_MTU_TOO_LARGE.describe(
        bridge_mtu=bridge_mtu, connection=_describe_connection(row), mtu=_read_mtu(row), remedy=remedy
    )
    equal = (other for other in _list_established(host) if _read_mtu(other) == _read_mtu(row))
    yield _blame_links(host, finding, *map(_read_peer_name, equal))


def _blame_links(host: CheckedHost, finding: Finding, *peers: str) -> Finding:
    nicknames = host.nicknames
    return finding.about(Fault.MTU, {name: nicknames.get(name, name) for name in peers})


def find_narrow_links(host: CheckedHost) -> Iterator[Finding]:
    """Report connections that drop large packets (a PMTU black hole), or whose MTU is below the minimum of IPv6."""
    links = host.sections["Router"].get("Sleeve", {}).get("Links") or ()
    unverified = {link["Peer"] for link in links if not link["MTUVerified"]}
    for row in _list_established(host):
        mtu = _read_mtu(row)
        if mtu <= MIN_MTU and _read_peer_name(row) in unverified:
            yield _blame_links(host, MTU_BLACK_HOLE.describe(_describe_connection(row), mtu=mtu), _read_peer_name(row))
        elif mtu < IPV6_MIN_MTU:
            finding = LINK_MTU_BELOW_IPV6.describe(
                _describe_connection(row),
                mtu=mtu,
                path_mtu=_path_mtu(host, row),
                needed=IPV6_MIN_MTU + _preferred_overhead(host, row),
            )
            yield _blame_links(host, finding, _read_peer_name(row))


def find_unequal_mtus(host: CheckedHost) -> Iterator[Finding]:
    """Report fastdp links between different MTUs whose smaller end drops larger packets without an ICMP error."""
    fastdp = host.sections["Router"].get("Fastdp")
    if not fastdp:
        return
    own_mtu = fastdp["MTU"]
    narrow = {_read_peer_name(row) for row in _list_established(host) if _uses_fastdp(row) and _read_mtu(row) < own_mtu}
    for link in fastdp["Links"] or ():
        peer_mtu = link["PeerMTU"]
        mtus = f"{link['Peer']} at {link['Address']} has MTU {peer_mtu}, and this host {own_mtu}"
        if 0 < peer_mtu < own_mtu and not link["PeerFitsPackets"] and link["Peer"] not in narrow:
            yield _blame_links(host, PEER_MTU_SMALLER.describe(link["Peer"], mtus=mtus, mtu=peer_mtu), link["Peer"])
        elif peer_mtu > own_mtu and fastdp["Problem"]:
            yield _blame_links(host, PEER_MTU_LARGER.describe(link["Peer"], mtus=mtus, mtu=own_mtu), link["Peer"])


def _list_established(host: CheckedHost) -> list[ConnectionReport]:
    """The connections that carry frames, the smallest MTU first."""
    rows = host.sections["Router"]["Connections"] or ()
    established = [row for row in rows if row["State"] == "established" and _read_mtu(row)]
    return sorted(established, key=lambda row: (_read_mtu(row), row["Address"]))


def _read_peer_name(row: ConnectionReport) -> str:
    """Find the peer's name in `Info` by its form. As in Weave Net, no other field has it."""
    match = re.search(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}", row["Info"])
    return match[0] if match else ""


def _read_mtu(row: ConnectionReport) -> int:
    return int((row["Attrs"] or {}).get("mtu", 0))


def _uses_fastdp(row: ConnectionReport) -> bool:
    return (row["Attrs"] or {}).get("name") == "fastdp"


def _is_encrypted(row: ConnectionReport) -> bool:
    return bool((row["Attrs"] or {}).get("encrypted"))


def _describe_connection(row: ConnectionReport) -> str:
    return f"the connection to {row['Info'].split()[-1]} at {row['Address']}"


def _path_mtu(host: CheckedHost, row: ConnectionReport) -> int:
    """The underlay's path MTU, as sleeve has measured it."""
    return _read_mtu(row) + _sleeve_overhead(host, row)


def _sleeve_overhead(host: CheckedHost, row: ConnectionReport) -> int:
    peer, links = _read_peer_name(row), host.sections["Router"].get("Sleeve", {}).get("Links") or ()
    cipher = next((link.get("Cipher") for link in links if link["Peer"] == peer), None) or SECRETBOX
    return _SLEEVE_BYTES + OVERHEADS[cipher if _is_encrypted(row) else ""] + _ipv6_overhead(row)


def _ipv6_overhead(row: ConnectionReport) -> int:
    return IPV6_EXTRA_BYTES if row["Address"].startswith("[") else 0


def _preferred_overhead(host: CheckedHost, row: ConnectionReport) -> int:
    """The bytes that the connection's preferred data path adds to a packet."""
    peer, fastdp = _read_peer_name(row), host.sections["Router"].get("Fastdp")
    link = next((link for link in (fastdp["Links"] if fastdp else None) or () if link["Peer"] == peer), None)
    if link is None:
        return _sleeve_overhead(host, row)
    esp = link.get("ESP") or {}
    in_udp = esp.get("Blocked") or esp.get("ReceivesInUDP") or esp.get("SendsInUDP")
    esp_overhead = MAX_OVERHEAD_IN_UDP_BYTES if in_udp else MAX_OVERHEAD_BYTES
    return OVERHEAD_BYTES + _ipv6_overhead(row) + (esp_overhead if _is_encrypted(row) else 0)
