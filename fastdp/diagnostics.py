"""Builds the report's `Fastdp`: links and their health, peers by short id, learned MAC addresses, drop counters."""

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from fastdp.esp_session import Associations
from fastdp.forwarder import FastForwarder, VxlanDataPath
from fastdp.kernel import AttachedPrograms
from fastdp.maps import DROPS, NO_SHORT_ID, format_host, unpack_address
from fastdp.table import KernelTable
from linux.netlink.xfrm import XfrmState
from mesh.base.names import format_peer_name
from mesh.overlay.bridge_mtu import MTU_FEATURE

if TYPE_CHECKING:
    from fastdp.report_types import AssociationReport, EspReport, FastdpLink, FastdpMac, FastdpReport

_MAX_MACS_PER_MAP = 1000


def read_associations(links: Iterable[FastForwarder]) -> dict[FastForwarder, Associations]:
    """Return the associations of the encrypted links. It runs on the `KernelThread`."""
    return {link: link.esp.read_associations() for link in links if link.esp is not None}


def describe_path(
    path: VxlanDataPath,
    mode: str,
    problem: str,
    ports: list[int],
    adopted: bool,
    associations: Mapping[FastForwarder, Associations],
) -> FastdpReport:
    """Return the fields that both VXLAN data paths have. The fields about the eBPF programs are empty."""
    return {
        "Mode": mode,
        "Problem": problem,
        "Ports": ports,
        "MTU": path.mtu,
        "Adopted": adopted,
        "Links": [_describe_link(link, associations.get(link, Associations())) for link in path.links()] or None,
        "DirectRouting": None,
        "Limits": None,
        "Peers": None,
        "MACs": None,
        "Transmit": None,
        "Bypass": None,
        "Counts": dict(sorted(path.counts.items())),
        "Drops": {},
    }


def describe_tables(report: FastdpReport, path: VxlanDataPath, kernel: AttachedPrograms, table: KernelTable) -> None:
    """Fill in the lists of the eBPF programs, which take thousands of system calls in a large mesh."""
    report["Peers"] = [
        {
            "ShortID": short_id,
            "Name": "" if owner is None else format_peer_name(owner),
            "Path": route.kind.name.lower(),
            "Hop": format_host(route.next_hop) if any(route.next_hop) else "",
            "Device": "",
            "Retained": route.retained,
        }
        for short_id, owner, route in table.list_entries()
    ] or None
    report["MACs"] = list(_describe_macs(path, kernel, table)) or None
    report["Bypass"] = kernel.list_bypass_ports() or None


def describe_programs(
    report: FastdpReport, path: VxlanDataPath, kernel: AttachedPrograms, cleartext_drops: Mapping[str, int]
) -> None:
    """Fill in the counters of the eBPF programs."""
    counts = kernel.read_counts()
    report["Transmit"] = {"Devices": 0, "Limit": 0, "Problem": ""}
    report["Counts"] = dict(sorted((counts + path.counts).items()))
    report["Drops"] = {name: counts[name] for name in DROPS} | dict(cleartext_drops)


def _describe_link(link: FastForwarder, associations: Associations) -> FastdpLink:
    return {
        "Peer": format_peer_name(link.peer),
        "Address": format_host(link.route.next_hop),
        "Established": link.link.established,
        "Reason": link.reason,
        "PathMTU": link.link.path_mtu or 0,
        "Needs": link.link.required_mtu,
        "PeerMTU": link.peer_mtu,
        "PeerFitsPackets": MTU_FEATURE in link.features,
        "Changes": link.link.health_changes,
        "ESP": _describe_esp(link, associations),
        "Counts": dict(sorted(link.read_counts().items())),
    }


def _describe_esp(link: FastForwarder, associations: Associations) -> EspReport | None:
    if link.esp is None or link.esp_link is None:
        return None
    if associations.problem:
        return {"Problem": associations.problem}
    return {
        "In": _describe_association(associations.inbound),
        "Out": _describe_association(associations.outbound),
        "ReceivesInUDP": link.esp.receives_in_udp,
        "SendsInUDP": link.esp.sends_in_udp,
        "Blocked": link.esp_link.is_blocked,
        "NeededMTU": link.esp_link.needed_mtu,
    }


def _describe_association(state: XfrmState | None) -> AssociationReport | None:
    if state is None:
        return None
    return {
        "SPI": f"{state.spi:08x}",
        "Packets": state.packets,
        "Bytes": state.byte_count,
        "Replayed": state.replayed,
        "Failed": state.integrity_failures,
    }


def _describe_macs(path: VxlanDataPath, kernel: AttachedPrograms, table: KernelTable) -> Iterator[FastdpMac]:
    now = path.loop.time()
    for name in ("locals", "remotes"):
        for key in kernel.maps[name].list_first_keys(_MAX_MACS_PER_MAP):
            if (value := kernel.maps[name].get(key)) is not None:
                last_seen, short_id = unpack_address(value)
                peer = path.ourself if name == "locals" else table.owners.get(short_id)
                yield {
                    "Mac": key[:6].hex(":"),
                    "Name": "" if peer is None else format_peer_name(peer),
                    "ShortID": None if short_id == NO_SHORT_ID else short_id,
                    "Age": round(max(0.0, now - last_seen), 1),
                }
