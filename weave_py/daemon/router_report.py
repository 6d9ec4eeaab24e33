"""The parts of the report's `Router` that the mesh does not know: frames, MAC addresses, sleeve, traffic."""

import asyncio
import time
from collections import Counter
from pathlib import Path
from typing import Any

from fastdp import diagnostics
from fastdp.datapath import FastDataPath
from fastdp.per_peer import DirectDataPath
from mesh.base.names import format_peer_name
from mesh.base.status import MeshStatus
from mesh.overlay.forwarding import FrameRouter
from mesh.tcp import MeshService
from sleeve.datapath import SleeveDataPath
from weave_py.host.bridge.tap import TAP_NAME
from weave_py.status import report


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
        "Fastdp": None if fast is None else diagnostics.document(fast),
        "FastdpProblem": fast_problem if fast is None else "",
        "Sleeve": {
            "Implementation": sleeve.packets.name,
            "Counts": dict(sorted(sleeve.counts.items())),
            "Ended": dict(sorted(sleeve.ended_counts.items())),
            "Links": [
                {
                    "Peer": format_peer_name(link.peer),
                    "Cipher": link.channel.cipher or None,
                    "MTU": link.mtu.mtu,
                    "MTUVerified": link.mtu.verified,
                    "FragmentsPass": link.link.fragments_pass,
                    "Counts": dict(sorted(link.counts.items())),
                }
                for link in sleeve.links()
            ]
            or None,
        },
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
