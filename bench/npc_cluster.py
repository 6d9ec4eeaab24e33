"""The part of `bench.npc` that measures cluster policies, with weave-npc as a process and real packets.

Two hosts in network namespaces each have a bridge with two pods, and run weave-npc. The cluster of the first has
ClusterNetworkPolicies, and that of the second, the reference, has none. Packets are sent on both in turns.
"""

import argparse
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench import npc_objects
from bench.npc_daemon import read_rss, read_status, run_api_server, wait_until_ready
from bench.npc_objects import NODE
from bench.tables import Table, Value, report_tables
from lab.net import run
from lab.router import socket_in, wait_until
from linux.netns import run_in_namespace
from weave_py.shared.kube_api.resource import CLUSTER_NETWORK_POLICIES

# The addresses of the second and third local pod.
_SENDER, _RECEIVER, _PORT = "10.32.0.1", "10.32.0.2", 7000
# No rule names either port. The second lies among those that the rules name.
_FIRST_PORTS = {
    "a first packet that no rule matches": _PORT + 1,
    "the same, among the rules' ports": npc_objects.PROBED_PORT,
}
_STARTS, _CHANGES = 5, 20
_ROUNDS, _ESTABLISHED_PACKETS, _FIRST_PACKETS = 200, 500, 10


@dataclass(frozen=True, slots=True)
class _Host:
    namespace: str
    url: str
    socket_path: str
    start_s: float
    megabytes: float


def measure_cluster_policies(options: argparse.Namespace) -> None:
    starts = [(_time_start(options, options.cluster_policies), _time_start(options, 0)) for _ in range(_STARTS - 1)]
    with _start_host(options, options.cluster_policies) as host, _start_host(options, 0) as reference:
        starts.append((host.start_s, reference.start_s))
        start_s, reference_start_s = map(median, zip(*starts, strict=True))
        change_s = run_in_namespace(f"/run/netns/{host.namespace}", lambda: _measure_changes(options, host))
        pairs = {
            "from the start of `weave-npc` until the rules are in force, s": (start_s, reference_start_s),
            "resident memory, MB": (host.megabytes, reference.megabytes),
        }
        rows: list[Sequence[Value]] = [(name, ours, base, ours / base) for name, (ours, base) in pairs.items()]
        rows.append(("from a policy's change until it is in force, ms", change_s * 1e3, None, None))
        rows += _measure_packets(host, reference)
    header = (f"{options.pods:,} pods", f"{options.cluster_policies:,} cluster policies", "none", "ratio")
    report_tables(Table("cluster-policies", header, rows))


def _time_start(options: argparse.Namespace, policies: int) -> float:
    with _start_host(options, policies) as host:
        return host.start_s


@contextlib.contextmanager
def _start_host(options: argparse.Namespace, policies: int) -> Iterator[_Host]:
    name = f"bench-npc{os.getpid()}-{policies}"
    objects = {
        "nodes": list(npc_objects.nodes(100)),
        "namespaces": list(npc_objects.namespaces(options.namespaces)),
        "pods": list(npc_objects.pods(options.pods, options.namespaces, options.local)),
        "clusternetworkpolicies": [
            npc_objects.cluster_policy(each, options.namespaces, 0, options.ports) for each in range(policies)
        ],
    }
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-npc-")))
        (directory / "objects.json").write_text(json.dumps(objects))
        _make_network(stack, name)
        server = run_api_server(directory / "objects.json")
        url = run_in_namespace(f"/run/netns/{name}", lambda: stack.enter_context(server))
        path = str(directory / "npc.sock")
        flags = ["--node-name", NODE, "--api-server", url, "--socket", path, "--log-level", "error"]
        started = time.monotonic()
        command = ["ip", "netns", "exec", name, sys.executable, "-m", "weave_py.programs.npc", *flags]
        daemon = stack.enter_context(subprocess.Popen(command))
        stack.callback(daemon.terminate)
        run_in_namespace(f"/run/netns/{name}", wait_until_ready)
        yield _Host(name, url, path, time.monotonic() - started, read_rss(daemon.pid))


def _make_network(stack: contextlib.ExitStack, host: str) -> None:
    for name in (host, f"{host}-{_SENDER}", f"{host}-{_RECEIVER}"):
        run("ip", "netns", "add", name)
        stack.callback(run, "ip", "netns", "del", name)
    run("ip", "-n", host, "link", "set", "lo", "up")
    run("ip", "-n", host, "link", "add", "weave", "up", "type", "bridge")
    for number, address in enumerate((_SENDER, _RECEIVER)):
        pod = f"{host}-{address}"
        peer = ("peer", "name", "eth0", "netns", pod)
        run("ip", "-n", host, "link", "add", f"pod{number}", "up", "master", "weave", "type", "veth", *peer)
        run("ip", "-n", pod, "address", "add", f"{address}/12", "dev", "eth0")
        run("ip", "-n", pod, "link", "set", "eth0", "up")


def _measure_changes(options: argparse.Namespace, host: _Host) -> float:
    """Replace all rules and the priority of one policy at a time. Returns the median seconds until it is in force."""
    for number in range(_CHANGES):
        commits = read_status(host.socket_path)["commits"]
        policy = npc_objects.cluster_policy(
            number % options.cluster_policies, options.namespaces, 1 + number, options.ports
        )
        url = host.url + CLUSTER_NETWORK_POLICIES.path(name=policy["metadata"]["name"])
        headers = {"Content-Type": "application/merge-patch+json"}
        with urllib.request.urlopen(urllib.request.Request(url, json.dumps(policy).encode(), headers, method="PATCH")):
            time.sleep(0.3)
        wait_until("it is in force", lambda before=commits: read_status(host.socket_path)["commits"] > before, 30, 0.1)  # type: ignore[misc]
    return float(read_status(host.socket_path)["latencySeconds"]["median"])


def _measure_packets(*hosts: _Host) -> Iterator[Sequence[Value]]:
    """Measure the sender's CPU time, which includes the whole way of a datagram across the bridge."""
    with contextlib.ExitStack() as stack:
        senders = [_open_flow(stack, host) for host in hosts]
        established = [[_time_packets(sender, _ESTABLISHED_PACKETS) for sender in senders] for _ in range(_ROUNDS)]
        times = {"an established flow's packet": established}
        # Without a reply, each packet of a flow is a first packet.
        for name, port in _FIRST_PORTS.items():
            senders = [_open_flow(stack, host, port, reply=False) for host in hosts]
            times[name] = [[_time_packets(sender, _FIRST_PACKETS) for sender in senders] for _ in range(_ROUNDS)]
    for name, rounds in times.items():
        cost, reference = map(median, zip(*rounds, strict=True))
        ratio = median(with_policies / without for with_policies, without in rounds)
        yield f"CPU time of {name}, µs", cost * 1e6, reference * 1e6, ratio


def _open_flow(stack: contextlib.ExitStack, host: _Host, port: int = _PORT, *, reply: bool = True) -> socket.socket:
    sender, receiver = (
        stack.enter_context(socket_in(f"{host.namespace}-{address}", socket.SOCK_DGRAM))
        for address in (_SENDER, _RECEIVER)
    )
    receiver.bind((_RECEIVER, port))
    receiver.settimeout(10)
    sender.settimeout(10)
    sender.connect((_RECEIVER, port))
    sender.send(b"first")
    _, source = receiver.recvfrom(100)
    if reply:
        receiver.sendto(b"reply", source)
        sender.recv(100)
    sender.settimeout(None)
    return sender


def _time_packets(sender: socket.socket, count: int) -> float:
    started = time.thread_time()
    for _ in range(count):
        sender.send(b"packet")
    return (time.thread_time() - started) / count
