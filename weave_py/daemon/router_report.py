"""The parts of the report's `Router` that the mesh does not know: frames, MAC addresses, sleeve, traffic."""

import asyncio
import time
from collections import Counter
from pathlib import Path
from typing import Any

from fastdp.datapath import FastDataPath
from fastdp.per_peer import DirectDataPath
from mesh.base.names import format_peer_name
from mesh.base.status import MeshStatus
from mesh.overlay.forwarding import FrameRouter
from mesh.overlay.interfaces import LinkTraffic
from mesh.tcp import MeshService
from sleeve.datapath import SleeveDataPath
from weave_py.daemon.datapaths.assembly import DataPaths
from weave_py.host.bridge.tap import TAP_NAME
from weave_py.status import report


def build_fields(service: MeshService, datapaths: DataPaths) -> dict[str, Any]:
    """Return `Interface`, `CaptureStats` and `MACs` as in Weave Net's report, followed by weave_py's additions."""
    return {**_common_fields(service, datapaths.frames), **datapaths.report()}


def add_traffic(rows: list[dict[str, Any]] | None, status: MeshStatus, datapaths: DataPaths) -> None:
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


def fields(
    service: MeshService,
    frames: FrameRouter,
    sleeve: SleeveDataPath,
    fast: FastDataPath | DirectDataPath | None,
    fast_problem: str,
) -> dict[str, Any]:
    """`Interface`, `CaptureStats` and `MACs` as in Weave Net's report, then our additions.

    `fast_problem`: why the kernel carries no frames although it should, or empty.
    """
    sections = {"Fastdp": None, "FastdpProblem": fast_problem if fast is None else ""}
    return {**_common_fields(service, frames), **sections, **({} if fast is None else fast.report()), **sleeve.report()}


def _common_fields(service: MeshService, frames: FrameRouter) -> dict[str, Any]:
    now = asyncio.get_running_loop().time()
    addresses = [
        {
            "Mac": mac.hex(":"),
            "Name": format_peer_name(peer),
            "NickName": service.topology.nickname(peer),
            "LastSeen": report.time_text(time.time() + seen - now),
        }
        for mac, peer, seen in frames.macs.rows()
    ]
    return {
        "Interface": f"{TAP_NAME} (via tap)",
        "CaptureStats": capture_counts(TAP_NAME),
        "MACs": addresses or None,
        "Frames": dict(sorted(frames.counts.items())),
        "Namesakes": [
            {"Name": format_peer_name(name), "Addresses": list(hosts)}
            for name, hosts in sorted(service.router.namesakes.found().items())
        ]
        or None,
        "Guards": {str(guard): count for guard, count in service.router.guards.items()},
    }


def add_counters(
    rows: list[dict[str, Any]] | None,
    status: MeshStatus,
    sleeve: SleeveDataPath,
    fast: FastDataPath | DirectDataPath | None,
) -> None:
    """Give each live connection's row its traffic: frames, by whichever path, and bytes of the control connection."""
    counts = {link.peer: Counter(link.counts) for link in sleeve.links()}
    for link in () if fast is None else fast.links():
        kernel = link.traffic()
        # On this data path every packet carries one frame.
        kernel["datagrams-in"], kernel["datagrams-out"] = kernel["frames-in"], kernel["frames-out"]
        counts[link.peer] = counts.get(link.peer, Counter()) + kernel
    for row, connection in zip(rows or (), status.connections, strict=True):
        if connection.peer is None:
            continue
        data = counts.get(connection.peer, Counter())
        row["Counters"] = {
            "Peer": format_peer_name(connection.peer),
            "BytesIn": data["bytes-in"],
            "BytesOut": data["bytes-out"],
            "PacketsIn": data["datagrams-in"],
            "PacketsOut": data["datagrams-out"],
            "FramesIn": data["frames-in"],
            "FramesOut": data["frames-out"],
            "ControlBytesIn": connection.bytes_in,
            "ControlBytesOut": connection.bytes_out,
            "KeyRenewals": connection.key_renewals,
        }


def capture_counts(interface: str) -> dict[str, int]:
    """Frames that the TAP port received, and those that the kernel dropped as the router was too slow."""
    for line in Path("/proc/self/net/dev").read_text(encoding="utf-8", errors="surrogateescape").split("\n"):
        name, _, numbers = line.partition(":")
        if name.strip() == interface:
            # Eight numbers of the device's receive side, then packets, errors and drops of its transmit side.
            packets, errors, drops = map(int, numbers.split()[9:12])
            return {"PacketsDropped": drops, "PacketsIfDropped": errors, "PacketsReceived": packets}
    return {}
