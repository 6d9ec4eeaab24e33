"""Measures what recording flows costs weave-npc: at 10,000 new connections a second, and in a scan of all ports.

    python -m bench.npc_flows               5,000 flows between 60 local pods; takes 80 s

Each connection is one UDP datagram with a new source port, so the conntrack table is large, too. Memory is the peak of
weave-npc above that of one with --flows=false. The exit code is 1 if a limit is exceeded or a count is wrong.
"""

import argparse
import contextlib
import itertools
import json
import os
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

from bench.npc_daemon import read_status, run_api_server
from bench.references import OURS
from bench.tables import Table, report_tables
from bench.tunnels import read_cpu_seconds
from lab.net import inside, run
from lab.router import socket_in, wait_until
from linux.netns import run_in_namespace
from weave_py.policy.flows.gathering import ClusterFlows, FlowQuery, NodePages
from weave_py.policy.flows.records import FlowRecord
from weave_py.shared.runtime import npc_client

_NODE = "node-0"
_CLIENTS = [IPv4Address("10.32.1.1") + number for number in range(50)]
_SERVERS = [IPv4Address("10.32.2.1") + number for number in range(10)]
_PORTS = range(8000, 8010)
_BATCH = 100
_MAX_CPU_PERCENT, _MAX_MEGABYTES = 1.0, 20.0
# Version and header length, total length, TTL, protocol, addresses; ports and length. The kernel adds IP's checksum.
_DATAGRAM = struct.Struct(">BxH4xBB2x4s4sHHH2x")

# Source, destination, source port and port.
Connection = tuple[IPv4Address, IPv4Address, int, int]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=int, default=10_000, help="new connections a second")
    parser.add_argument("--seconds", type=int, default=60, help="a multiple of the 30 s between two readings")
    options = parser.parse_args()
    with create_node() as node, tempfile.TemporaryDirectory(prefix="bench-flows-") as directory:
        return run_in_namespace(f"/run/netns/{node}", lambda: measure(options, node, Path(directory)))


@contextlib.contextmanager
def create_node() -> Iterator[str]:
    """Create a node whose bridge joins a namespace for all clients to one for all servers; yield the node's name."""
    node = f"bench-flows{os.getpid()}"
    with contextlib.ExitStack() as stack:
        for name in (node, f"{node}-clients", f"{node}-servers"):
            run("ip", "netns", "add", name)
            stack.callback(run, "ip", "netns", "del", name)
        commands = ["link set lo up", "link add weave up type bridge"]
        for side in ("clients", "servers"):
            commands.append(f"link add {side} up master weave type veth peer name eth0 netns {node}-{side}")
        run("ip", "-n", node, "-batch", "-", stdin="\n".join(commands))
        for side, addresses in (("clients", _CLIENTS), ("servers", _SERVERS)):
            commands = ["link set eth0 up", *(f"address add {address}/16 dev eth0" for address in addresses)]
            run("ip", "-n", f"{node}-{side}", "-batch", "-", stdin="\n".join(commands))
        yield node


def list_objects() -> dict[str, list[dict[str, Any]]]:
    pods = [
        {
            "metadata": {"namespace": "shop", "name": f"app-{number}", "labels": {"app": f"app-{number}"}},
            "spec": {"nodeName": _NODE},
            "status": {"podIP": str(address)},
        }
        for number, address in enumerate(_CLIENTS + _SERVERS)
    ]
    return {"nodes": [{"metadata": {"name": _NODE}}], "namespaces": [{"metadata": {"name": "shop"}}], "pods": pods}


@contextlib.contextmanager
def run_daemon(url: str, path: str, *flags: str) -> Iterator[int]:
    command = [sys.executable, "-m", "weave_py.programs.npc", "--node-name", _NODE, "--api-server", url]
    with subprocess.Popen([*command, "--socket", path, "--log-level=error", *flags]) as daemon:
        try:
            wait_until("weave-npc is ready", lambda: bool(read_status(path).get("ready")), 120)
            yield daemon.pid
        finally:
            daemon.terminate()


def measure(options: argparse.Namespace, node: str, directory: Path) -> int:
    (directory / "objects.json").write_text(json.dumps(list_objects()))
    path, flows = str(directory / "npc.sock"), list(itertools.product(_CLIENTS, _SERVERS, _PORTS))
    connections = ((one, other, 1024 + n % 60_000, port) for n in itertools.count() for one, other, port in flows)
    with run_api_server(directory / "objects.json") as url, contextlib.ExitStack() as stack:
        with run_daemon(url, path, "--flows=false") as pid:
            plain_megabytes = read_peak_megabytes(pid)
        pid = stack.enter_context(run_daemon(url, path))
        # With the default of 30 s, this rate would fill the conntrack table.
        run(*inside(node, "sysctl", "-q", "net.netfilter.nf_conntrack_udp_timeout=10"))
        sender = stack.enter_context(socket_in(f"{node}-clients", socket.SOCK_RAW, protocol=socket.IPPROTO_RAW))
        send_connections(sender, ((_CLIENTS[0], server, 1, _PORTS[0]) for server in _SERVERS), options.rate)
        sent = len(_SERVERS) + send_connections(sender, itertools.islice(connections, 10 * options.rate), options.rate)
        before = read_cpu_seconds(pid)
        read_flows(path)
        print(f"{len(flows)} flows; their first reading and query: {read_cpu_seconds(pid) - before:.2f} s of CPU time")

        before, started = read_cpu_seconds(pid), time.monotonic()
        count = send_connections(sender, itertools.islice(connections, options.seconds * options.rate), options.rate)
        elapsed = time.monotonic() - started
        percent = 100 * (read_cpu_seconds(pid) - before) / elapsed
        records, megabytes = read_flows(path), read_peak_megabytes(pid) - plain_megabytes
        counted = sum(record.count for record in records)

        send_connections(sender, ((_CLIENTS[0], _SERVERS[0], 1, port) for port in range(1, 65536)), 10 * options.rate)
        send_connections(sender, [(_CLIENTS[1], _SERVERS[0], 1, 9000)], options.rate)
        after_scan, scan_megabytes = read_flows(path), read_peak_megabytes(pid) - plain_megabytes
        lost = len({record.key for record in records} - {record.key for record in after_scan})
        sees_new = any(record.key.port == 9000 and record.key.source.name == "app-1" for record in after_scan)
        print(f"After the scan, another pod's new flow is {'recorded' if sees_new else 'missing'}.")
    rows = [
        ("new connections per second", count / elapsed),
        ("CPU time, % of a core", percent),
        ("additional memory, MB", megabytes),
        ("connections that were not counted", sent + count - counted),
        ("additional memory after a scan of all ports, MB", scan_megabytes),
        ("records that the scan displaced", lost),
    ]
    report_tables(Table("flows", (f"{len(flows):,} flows", OURS), rows))
    is_within_limits = percent < _MAX_CPU_PERCENT and scan_megabytes < _MAX_MEGABYTES
    return 0 if is_within_limits and counted == sent + count and not lost and sees_new else 1


def send_connections(sender: socket.socket, connections: Iterable[Connection], rate: int) -> int:
    """Send one datagram for each connection, at this rate a second. Returns their number."""
    started, count, targets = time.monotonic(), 0, {server: (str(server), 0) for server in _SERVERS}
    for count, (source, destination, *ports) in enumerate(connections, 1):
        datagram = _DATAGRAM.pack(0x45, 28, 64, socket.IPPROTO_UDP, source.packed, destination.packed, *ports, 8)
        sender.sendto(datagram, targets[destination])
        if not count % _BATCH:
            time.sleep(max(0.0, started + count / rate - time.monotonic()))
    return count


def read_flows(path: str) -> list[FlowRecord]:
    flows = ClusterFlows()
    pages = NodePages(flows, _NODE, FlowQuery(3600, nonce=time.monotonic_ns()))
    while pages.query is not None:
        pages.add_page(next(npc_client.stream_responses(path, {"ask": "flows", **pages.query._asdict()}, 60))["answer"])
    return flows.list_records()


def read_peak_megabytes(pid: int) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 / 1e6 for line in lines if line.startswith("VmHWM"))


if __name__ == "__main__":
    sys.exit(main())
