"""Reads the state of routers and hosts: reports, DNS answers, kernel objects, resources of the process, and logs."""

import re
import socket
import struct
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from lab.chaos.checks import RELEASE_LIMIT_S, Snapshot
from lab.chaos.cluster import Cluster, Node
from lab.chaos.plan import Release
from lab.chaos.workload import Workload
from lab.net import inside, load_factor, run
from lab.router import socket_in

_TYPE_A, _TYPE_AAAA = 1, 28
_DNS_TIMEOUT_S = 2.0
_CRASH = re.compile(r"^.*(Traceback \(most recent|panic:|Fatal Python error|was never (retrieved|awaited)).*", re.M)
_PERMANENT_INTERFACES = {"lo", "eth0", "weave", "vethwe-sleeve"}
_FAST_INTERFACES = {"vethwe-ctl", "vxlan-6784"}


class Resources(NamedTuple):
    """The resource usage of a process."""

    descriptors: int
    threads: int
    megabytes: int


# The tolerated growth. A new router has no worker threads yet, and has not loaded the doctor or met all peers.
_GROWTH = Resources(descriptors=20, threads=10, megabytes=25)


class Inspector:
    """Each `check_` method yields a line for each deviation. Methods raise OSError if a router does not answer."""

    def __init__(self, cluster: Cluster, workload: Workload) -> None:
        self._cluster = cluster
        self._workload = workload
        self._first_resources: dict[int, Resources] = {}
        self._log_offsets: dict[int, int] = defaultdict(int)
        self._current = [node for node in cluster.nodes.values() if node.release is Release.CURRENT]

    def take_snapshot(self) -> Snapshot:
        """Query all routers."""
        reports, leases, unready = {}, {}, {}
        for host, node in self._cluster.nodes.items():
            leases[host] = {
                ident: [cidr.partition("/")[0] for cidr in cidrs] for ident, cidrs in node.list_allocations().items()
            }
            reports[host] = node.report()
            if node.release is Release.CURRENT and (answer := node.request("GET", "/ready")).status != 200:
                unready[host] = answer.text.strip()
        since = time.monotonic() - RELEASE_LIMIT_S
        lingering = [container for container in self._workload.ended if container.until > since]
        return Snapshot(self._cluster.variant, reports, leases, unready, list(self._workload.living), lingering)

    def check_answers(self, snapshot: Snapshot) -> Iterator[str]:
        """The name servers answer with the addresses of living containers in both families, and with no others."""
        containers = [*snapshot.living, *snapshot.lingering]
        names = sorted({name for container in containers for name in container.names | container.removed_names})
        for node in self._current:
            server = snapshot.reports[node.host.number]["DNS"]["Address"].partition(":")[0]
            if not server:
                yield f"host {node.host.number} serves no names"
                continue
            with socket_in(node.host.namespace, socket.SOCK_DGRAM) as sock:
                sock.settimeout(_DNS_TIMEOUT_S * load_factor())
                sock.connect((server, 53))
                for name in names:
                    answered = _resolve_name(sock, name, _TYPE_A) | _resolve_name(sock, name, _TYPE_AAAA)
                    expected, allowed = (
                        {ip for container in group if name in container.names for ip in container.named_addresses}
                        for group in (snapshot.living, containers)
                    )
                    if not expected <= answered <= allowed:
                        yield f"host {node.host.number} answers {name} with {sorted(answered)}, not {sorted(expected)}"

    def check_kernel_objects(self, snapshot: Snapshot) -> Iterator[str]:
        """Each host has exactly its interfaces, with their port flags, and its nftables rules."""
        for node in self._current:
            for problem in self._compare_kernel_objects(node, snapshot):
                yield f"host {node.host.number}: {problem}"

    def _compare_kernel_objects(self, node: Node, snapshot: Snapshot) -> Iterator[str]:
        host, interfaces = node.host.number, node.list_interfaces()
        # With a password and without ESP, the programs run for the flow cache alone.
        fast = snapshot.has_fastdp(host) or "Ports" in snapshot.reports[host].get("FlowCache", {})
        ports = {name for name in interfaces if name.startswith("vethwepl")}
        # If tunnel modules are loaded, every namespace has their fallback devices, which are down.
        others = {name for name, link in interfaces.items() if "UP" in link["flags"] or name.startswith(("v", "weave"))}
        expected = _PERMANENT_INTERFACES | (_FAST_INTERFACES if fast else set())
        if wrong := expected ^ (others - ports):
            yield f"the interfaces {sorted(wrong)} are missing or left over"
            return
        if len(ports) != len(self._workload.list_containers(host)):
            yield f"{len(ports)} ports for {len(self._workload.list_containers(host))} containers"
        if "table inet weave" not in run(*inside(node.host.namespace, "nft", "list", "tables")):
            yield "the packet rules are missing"
        if fast:
            for name, floods in (("vethwe-sleeve", False), ("vxlan-6784", True)):
                flags = interfaces[name]["linkinfo"].get("info_slave_data", {})
                if (flags.get("isolated"), flags.get("flood")) != (True, floods):
                    yield f"the port {name} has isolated={flags.get('isolated')}, flood={flags.get('flood')}"

    def check_resources(self, snapshot: Snapshot) -> Iterator[str]:
        """No router uses much more than at its first check."""
        for node in self._current:
            process = Path(f"/proc/{node.pid}")
            counts = (len(list((process / name).iterdir())) for name in ("fd", "task"))
            now = Resources(next(counts), next(counts), node.resident_bytes() >> 20)
            first = self._first_resources.setdefault(node.pid, now)
            for name, before, after, growth in zip(Resources._fields, first, now, _GROWTH, strict=True):
                if after > before + growth:
                    yield f"router {node.host.number} has grown from {before} to {after} {name}"

    def check_logs(self) -> Iterator[str]:
        """No log has gained a traceback since the last call."""
        for host, node in self._cluster.nodes.items():
            log = node.log
            for match in _CRASH.finditer(log, self._log_offsets[host]):
                yield f"line {log.count(chr(10), 0, match.start()) + 1} of the log of host {host}: {match[0][:160]}"
            self._log_offsets[host] = log.rfind("\n") + 1


def _resolve_name(sock: socket.socket, name: str, record_type: int) -> set[str]:
    """The addresses in the answer to one query. Source: RFC 1035, section 4.1."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = struct.pack(">6H", 1, 0x0100, 1, 0, 0, 0) + labels + struct.pack(">2H", record_type, 1)
    sock.send(query)
    answer, offset, addresses = sock.recv(4096), len(query), set()
    for _ in range(int.from_bytes(answer[6:8])):
        # The owner is a pointer to the name in the query, or that name.
        offset += 2 if answer[offset] >= 0xC0 else len(labels)
        length = int.from_bytes(answer[offset + 8 : offset + 10])
        offset += 10 + length
        family = socket.AF_INET if length == 4 else socket.AF_INET6
        addresses.add(socket.inet_ntop(family, answer[offset - length : offset]))
    return addresses
