"""Measures weave-npc as a process in a large cluster: start, memory, a burst of changes, idle time.

    python -m bench.npc_daemon              10,000 pods, 100 of them ours, 1,000 policies, 100 namespaces

The API server is a fake in a separate process. Both run in a temporary network namespace.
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
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bench import npc_objects
from bench.npc_objects import NODE
from bench.references import OURS
from bench.tables import Table, report_tables
from bench.tunnels import read_cpu_seconds
from lab.net import run
from lab.router import wait_until
from linux.netns import run_in_namespace

_IDLE_S = 10.0
_CHANGE_INTERVAL_S = 0.06


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    sizes = {"pods": 10_000, "local": 100, "policies": 1_000, "namespaces": 100, "changes": 300, "burst": 500}
    for name, count in sizes.items():
        parser.add_argument(f"--{name}", type=int, default=count)
    options = parser.parse_args()
    name = f"bench-npc{os.getpid()}"
    run("ip", "netns", "add", name)
    try:
        run("ip", "-n", name, "link", "set", "lo", "up")
        run("ip", "-n", name, "link", "add", "weave", "type", "bridge")
        with tempfile.TemporaryDirectory(prefix="bench-npc-") as directory:
            run_in_namespace(f"/run/netns/{name}", lambda: measure(options, Path(directory)))
    finally:
        run("ip", "netns", "del", name)


def measure(options: argparse.Namespace, directory: Path) -> None:
    """Run all measurements in the namespace of the calling thread."""
    objects = {
        "nodes": [{"metadata": {"name": NODE}, "status": {"addresses": []}}],
        "namespaces": list(npc_objects.namespaces(options.namespaces)),
        "networkpolicies": list(npc_objects.policies(options.policies, options.namespaces)),
        "pods": list(npc_objects.pods(options.pods, options.namespaces, options.local)),
    }
    objects_file = directory / "objects.json"
    objects_file.write_text(json.dumps(objects))
    path = str(directory / "npc.sock")
    with run_api_server(objects_file) as url, (directory / "log").open("wb") as log:
        command = [
            sys.executable,
            "-m",
            "weave_py.programs.npc",
            "--node-name",
            NODE,
            "--api-server",
            url,
            "--socket",
            path,
        ]
        started = time.monotonic()
        with subprocess.Popen(command, stdout=log, stderr=log) as daemon:
            try:
                wait_until_ready()
                took = time.monotonic() - started
                latency = measure_latency(options, url, path)
                measure_burst(options, url, path)
                before = read_cpu_seconds(daemon.pid)
                time.sleep(_IDLE_S)
                used, memory = read_cpu_seconds(daemon.pid) - before, read_rss(daemon.pid)
            finally:
                daemon.terminate()
    rows = [
        ("from the start of `weave-npc` until the rules are in force, s", took),
        ("from a pod's change until its rules are in force: median, ms", latency["median"] * 1e3),
        ("the same, 99th percentile, ms", latency["p99"] * 1e3),
        ("CPU time while idle, % of a core", 100 * used / _IDLE_S),
        ("resident memory, MB", memory),
    ]
    title = f"{options.pods:,} pods, {options.local:,} of them on this node; {options.policies:,} policies"
    report_tables(Table("policy", (title, OURS), rows))


def measure_burst(options: argparse.Namespace, url: str, path: str) -> None:
    """Measure a burst in which many pods change their labels at once."""
    before = read_status(path)["commits"]
    last, started = 0, time.monotonic()
    for number in range(options.burst):
        relabel_pod(options, url, number, "burst")
    sent = time.monotonic()

    def settled() -> bool:
        nonlocal last
        previous, last = last, read_status(path)["commits"]
        return bool(last == previous != before)

    wait_until("all changes are committed", settled, 30, 0.1)
    print(f"  {options.burst} changes, sent in {sent - started:.2f} s, make {last - before} commits, "
          f"over {time.monotonic() - sent:.2f} s after the last")  # fmt: skip


def measure_latency(options: argparse.Namespace, url: str, path: str) -> dict[str, float]:
    """Return the median and p99 of the seconds from an isolated pod change until its rules are in force."""
    for number in range(options.changes):
        relabel_pod(options, url, number, f"app-{number % 7}")
        time.sleep(_CHANGE_INTERVAL_S)
    return dict(read_status(path)["latencySeconds"])


def relabel_pod(options: argparse.Namespace, url: str, number: int, app: str) -> None:
    """Change a pod's label through the API server."""
    node = NODE if number < options.local else "node-1"
    metadata = npc_objects.pod(number, options.namespaces, node, app=app)["metadata"]
    patch = json.dumps({"metadata": {"labels": metadata["labels"]}}).encode()
    path = f"{url}/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
    request = urllib.request.Request(path, patch, method="PATCH")
    request.add_header("Content-Type", "application/merge-patch+json")
    with urllib.request.urlopen(request) as response:
        response.read()


def wait_until_ready() -> None:
    """Poll the readiness probe in this namespace. The status visits every pod, so polling that would slow the start."""

    def is_ready() -> bool:
        with contextlib.suppress(OSError), urllib.request.urlopen("http://127.0.0.1:6781/readyz"):
            return True
        return False

    wait_until("weave-npc is ready", is_ready, 120, 0.02)


def read_status(path: str) -> dict[str, Any]:
    """Return the status of weave-npc, or {} if it does not respond yet."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.connect(path)
        sock.sendall(b'{"ask": "status"}\n')
        with sock.makefile("rb") as lines:
            status: dict[str, Any] = json.loads(lines.readline())["answer"]
            return status
    return {}


@contextlib.contextmanager
def run_api_server(objects_file: Path) -> Iterator[str]:
    """Run the fake API server with these objects, and yield its URL."""
    command = [sys.executable, "-m", "tests.weave_py.kube.api_server", "--load", str(objects_file)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().strip()
        finally:
            process.terminate()


def read_rss(pid: int) -> float:
    """Return the RSS of a process, in MB."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 / 1e6 for line in lines if line.startswith("VmRSS"))


if __name__ == "__main__":
    main()
