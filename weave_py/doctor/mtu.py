"""Checks that the connections carry packets of the bridge's MTU. Sizes are in bytes."""

from collections.abc import Iterator
from typing import Any

from fastdp.codec import IPV6_MORE_BYTES, OVERHEAD_BYTES
from fastdp.esp import MAX_OVERHEAD_BYTES
from linux.netlink.links import by_name
from mesh.overlay.icmp import IPV6_MIN_MTU
from sleeve.pmtu import MIN_MTU
from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, error, warning
from weave_py.host.bridge.device import MAX_TAP_MTU

# What sleeve adds to a packet over IPv4, without and with encryption (docs/protocol/sleeve.md, "Path MTU").
_SLEEVE_BYTES, _ENCRYPTED_SLEEVE_BYTES = 62, 86
_UNDERLAY = "the MTU of the network between the hosts, or of the tunnel that connects them"


def bridge(host: Host) -> Iterator[Finding]:
    """The connection with the lowest MTU, if that is below the bridge's."""
    link = by_name(host.bridge)
    if link is not None:
        yield from below_bridge(host, link.mtu)


def below_bridge(host: Host, bridge_mtu: int) -> Iterator[Finding]:
    """The connection with the lowest MTU, if that is below `bridge_mtu`. With sleeve's default no link is expected to
    carry the bridge's MTU.
    """
    row = next(iter(_established_rows(host)), None)
    if row is None or not row["Attrs"]["mtu"] < bridge_mtu < MAX_TAP_MTU:
        return
    added = _overhead(host, row)
    fitting = _path_mtu(row) - added
    remedy = f"raise {_UNDERLAY}, from {_path_mtu(row)} to {bridge_mtu + added}"
    if fitting >= IPV6_MIN_MTU:
        remedy = f"launch all hosts with --mtu {fitting}, or {remedy}"
    else:
        remedy += f"; an --mtu below {IPV6_MIN_MTU} would end IPv6 in containers"
    yield warning(f"the bridge has MTU {bridge_mtu}, and {_describe(row)} carries {row['Attrs']['mtu']} bytes", remedy)


def narrow_links(host: Host) -> Iterator[Finding]:
    """Connections on which large packets do not pass, or with an MTU below the minimum of IPv6."""
    links = (host.said["Router"].get("Sleeve") or {}).get("Links") or ()
    unverified = {link["Peer"] for link in links if not link["MTUVerified"]}
    for row in _established_rows(host):
        mtu = row["Attrs"]["mtu"]
        if mtu <= MIN_MTU and row["Info"].split()[-1].partition("(")[0] in unverified:
            yield error(
                f"{_describe(row)} carries small packets only: probes of {mtu} bytes are lost",
                f"let large UDP packets pass between the hosts: check firewalls, and {_UNDERLAY}",
            )
        elif mtu < IPV6_MIN_MTU:
            yield warning(
                f"{_describe(row)} carries {mtu} bytes; IPv6 needs {IPV6_MIN_MTU}, so its packets are fragmented",
                f"raise {_UNDERLAY}, from {_path_mtu(row)} to {IPV6_MIN_MTU + _overhead(host, row)} or more",
            )


def _established_rows(host: Host) -> list[Any]:
    """The connections that carry frames, the smallest MTU first."""
    rows = host.said["Router"]["Connections"] or ()
    established = [row for row in rows if row["State"] == "established" and (row["Attrs"] or {}).get("mtu")]
    return sorted(established, key=lambda row: (row["Attrs"]["mtu"], row["Address"]))


def _describe(row: Any) -> str:
    return f"the connection to {row['Info'].split()[-1]} at {row['Address']}"


def _path_mtu(row: Any) -> int:
    """The underlay's path MTU, as sleeve has measured it."""
    return int(row["Attrs"]["mtu"]) + _sleeve_overhead(row)


def _sleeve_overhead(row: Any) -> int:
    return (_ENCRYPTED_SLEEVE_BYTES if row["Attrs"].get("encrypted") else _SLEEVE_BYTES) + _ipv6_overhead(row)


def _ipv6_overhead(row: Any) -> int:
    return IPV6_MORE_BYTES if row["Address"].startswith("[") else 0


def _overhead(host: Host, row: Any) -> int:
    """What the connection's preferred data path adds to a packet."""
    peer = row["Info"].split()[-1].partition("(")[0]
    if all(link["Peer"] != peer for link in (host.said["Router"].get("Fastdp") or {}).get("Links") or ()):
        return _sleeve_overhead(row)
    return OVERHEAD_BYTES + _ipv6_overhead(row) + (MAX_OVERHEAD_BYTES if row["Attrs"].get("encrypted") else 0)
