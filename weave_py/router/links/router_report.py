"""The fields of the report's `Router` that the mesh does not know: frames, MAC addresses, data paths, traffic."""

import asyncio
import time
from typing import TYPE_CHECKING, cast

from linux.interface_counters import read_interface_counters
from mesh.base.names import format_peer_name
from mesh.base.status import MeshStatus
from mesh.overlay.interfaces import LinkTraffic
from mesh.tcp import MeshService
from weave_py.router.bridge.tap import TAP_NAME
from weave_py.router.links.datapaths.assembly import DataPaths
from weave_py.shared.runtime import report
from weave_py.shared.runtime.component import Detail

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import ConnectionReport, ForwardingReport, LearnedMac


def build_fields(service: MeshService, datapaths: DataPaths, detail: Detail) -> ForwardingReport:
    """Return `Interface`, `CaptureStats` and `MACs` as in Weave Net's report, followed by weave_py's additions."""
    wall_clock_offset = time.time() - asyncio.get_running_loop().time()
    macs: list[LearnedMac] = [
        {
            "Mac": mac.hex(":"),
            "Name": format_peer_name(peer),
            "NickName": service.topology.nickname(peer),
            "LastSeen": report.format_time(last_seen + wall_clock_offset),
        }
        for mac, peer, last_seen in (datapaths.frames.macs.list_entries() if detail is Detail.FULL else ())
    ]
    density = service.router.density
    older = density.older_peers if density.is_sparse else ()
    fields: ForwardingReport = {
        "Interface": f"{TAP_NAME} (via tap)",
        "CaptureStats": _read_capture_stats(),
        "MACs": macs or None,
        "MACCount": len(datapaths.frames.macs),
        "Frames": dict(sorted(datapaths.frames.counts.items())),
        "Namesakes": [
            {"Name": format_peer_name(name), "Addresses": list(hosts)}
            for name, hosts in sorted(service.router.name_collisions.current_collisions().items())
        ]
        or None,
        "AtConnectionLimit": service.router.lacks_room,
        "Sparse": density.is_sparse,
        "OlderPeers": sorted(service.topology.nickname(name) or format_peer_name(name) for name in older) or None,
        "Guards": {str(refusal): count for refusal, count in service.router.refusals.items()},
    }
    # Each data path checks its own section against the section's type.
    return cast("ForwardingReport", fields | datapaths.report(lists=detail is Detail.FULL))


def add_traffic(rows: list[ConnectionReport] | None, status: MeshStatus, datapaths: DataPaths) -> None:
    """Add `Counters` to the row of each live connection: its frames on all data paths, and its control traffic."""
    traffic_by_peer = datapaths.read_traffic()
    for row, connection in zip(rows or (), status.connections, strict=True):
        if connection.peer is None:
            continue
        traffic = traffic_by_peer.get(connection.peer, LinkTraffic())
        row["Counters"] = {
            "Peer": format_peer_name(connection.peer),
            "BytesIn": traffic.bytes_in,
            "BytesOut": traffic.bytes_out,
            "PacketsIn": traffic.packets_in,
            "PacketsOut": traffic.packets_out,
            "FramesIn": traffic.frames_in,
            "FramesOut": traffic.frames_out,
            "ControlBytesIn": connection.bytes_in,
            "ControlBytesOut": connection.bytes_out,
            "KeyRenewals": connection.key_renewals,
        }


def _read_capture_stats() -> dict[str, int]:
    """Return the frames that the bridge sent to the TAP, and those that were dropped because the router was slow."""
    tap = read_interface_counters(TAP_NAME)
    if tap is None:
        return {}
    return {"PacketsDropped": tap.tx_drops, "PacketsIfDropped": tap.tx_errors, "PacketsReceived": tap.tx_packets}
