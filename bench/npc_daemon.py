"""Measures weave-npc as a process in a large cluster: start, changes, a burst of them, idle time, memory.

    python -m bench.npc_daemon              10,000 pods, 100 of them ours, 1,000 policies, 100 namespaces

The latest release runs beside it, and gets each change in turn. Each has a fake API server and a network namespace.
"""

import argparse
import contextlib
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from bench import npc_objects
from bench.npc_objects import NODE
from bench.references import OURS
from bench.tables import Table, report_tables
from bench.tunnels import read_cpu_seconds
from lab.net import inside, run
from lab.releases import LATEST_RELEASE, LATEST_VERSION, choose_tested_build, extract_source, make_program_command
from lab.router import wait_until
from linux.netns import run_in_namespace

_IDLE_S = 10.0
_CHANGE_INTERVAL_S = 0.04
_POLICY_CHANGES = 60


class Node:
    """The weave-npc of one build. It is ready when this returns, and ends with the `stack`."""

    def __init__(self, stack: contextlib.ExitStack, build: Path, objects_file: Path, number: int) -> None:
        name = f"bench-npc{os.getpid()}-{number}"
        run("ip", "netns", "add", name)
        stack.callback(run, "ip", "netns", "del", name)
        run("ip", "-n", name, "link", "set", "lo", "up")
        run("ip", "-n", name, "link", "add", "weave", "type", "bridge")
        self._call = partial(run_in_namespace, f"/run/netns/{name}")
        self._url = self._call(lambda: stack.enter_context(run_api_server(objects_file)))
        self._socket = str(objects_file.with_name(f"{number}.sock"))
        flags = "--node-name", NODE, "--api-server", self._url, "--socket", self._socket, "--log-level", "error"
        started = time.monotonic()
        command = inside(name, *make_program_command(build, "weave-npc"), *flags)
        self.process = stack.enter_context(subprocess.Popen(command))
        stack.callback(self.process.terminate)
        self._call(wait_until_ready)
        self.start_seconds = time.monotonic() - started

    def patch_object(self, path: str, patch: npc_objects.Document) -> None:
        request = urllib.request.Request(self._url + path, json.dumps(patch).encode(), method="PATCH")
        request.add_header("Content-Type", "application/merge-patch+json")
        self._call(lambda: urllib.request.urlopen(request).close())

    def read_status(self) -> dict[str, Any]:
        return read_status(self._socket)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    sizes = {"pods": 10_000, "local": 100, "policies": 1_000, "namespaces": 100, "changes": 300, "burst": 500}
    for name, count in sizes.items():
        parser.add_argument(f"--{name}", type=int, default=count)
    options = parser.parse_args()
    objects = {
        "nodes": [{"metadata": {"name": NODE}, "status": {"addresses": []}}],
        "namespaces": list(npc_objects.namespaces(options.namespaces)),
        "networkpolicies": list(npc_objects.policies(options.policies, options.namespaces)),
        "pods": list(npc_objects.pods(options.pods, options.namespaces, options.local)),
    }
    with tempfile.TemporaryDirectory(prefix="bench-npc-") as directory, contextlib.ExitStack() as stack:
        objects_file, release = Path(directory, "objects.json"), Path(directory, "release")
        objects_file.write_text(json.dumps(objects))
        release.mkdir()
        extract_source(LATEST_RELEASE, release)
        builds = enumerate((choose_tested_build(), release))
        results = measure(options, [Node(stack, build, objects_file, number) for number, build in builds])
    title = f"{options.pods:,} pods, {options.local:,} of them on this node; {options.policies:,} policies"
    rows = [(label, ours, theirs, ours / theirs if theirs else None) for label, (ours, theirs) in results.items()]
    report_tables(Table("policy", (title, OURS, f"release {LATEST_VERSION}", "ratio"), rows))


def measure(options: argparse.Namespace, nodes: list[Node]) -> dict[str, list[float]]:
    """Return the values of each row, in the order of the nodes."""
    for number in range(options.changes):
        for node in nodes:
            relabel_pod(options, node, number, f"app-{number % 7}")
            time.sleep(_CHANGE_INTERVAL_S)
    latencies = [node.read_status()["latencySeconds"] for node in nodes]
    return {
        "from the start of `weave-npc` until the rules are in force, s": [node.start_seconds for node in nodes],
        "from a pod's change until its rules are in force: median, ms": [one["median"] * 1e3 for one in latencies],
        "the same, 99th percentile, ms": [one["p99"] * 1e3 for one in latencies],
        "computing and writing a policy's change: median, ms": measure_policy_changes(options, nodes),
        f"commits for a burst of {options.burst} changes": [measure_burst(options, node) for node in nodes],
        "CPU time while idle, % of a core": measure_idle_time([node.process.pid for node in nodes]),
        "resident memory, MB": [read_rss(node.process.pid) for node in nodes],
    }


def measure_policy_changes(options: argparse.Namespace, nodes: list[Node]) -> list[float]:
    """Give policies of every kind the spec of the next kind. Only changes that concern both builds' rules count."""
    commits, samples = {node: node.read_status()["commits"] for node in nodes}, []
    for number in Random(1).sample(range(options.policies), min(_POLICY_CHANGES, options.changes, options.policies)):
        policy = npc_objects.policy(number, options.namespaces, number // options.namespaces + 1)
        path = "/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies/{name}".format_map(policy["metadata"])
        # A merge patch keeps the fields that it does not name.
        spec = dict.fromkeys(("ingress", "egress", "policyTypes")) | policy["spec"]
        spec["podSelector"] = {"matchLabels": None} | spec["podSelector"]
        durations = []
        for node in nodes:
            node.patch_object(path, {"spec": spec})
            time.sleep(3 * _CHANGE_INTERVAL_S)
            status = node.read_status()
            if status["commits"] > commits[node]:
                durations.append(status["lastCommitSeconds"] * 1e3)
            commits[node] = status["commits"]
        if len(durations) == len(nodes):
            samples.append(durations)
    return [statistics.median(column) for column in zip(*samples, strict=True)]


def measure_burst(options: argparse.Namespace, node: Node) -> int:
    """Return the number of commits when many pods change their labels at once."""
    before = last = int(node.read_status()["commits"])
    for number in range(options.burst):
        relabel_pod(options, node, number, "burst")

    def is_settled() -> bool:
        nonlocal last
        previous, last = last, node.read_status()["commits"]
        return last == previous != before

    wait_until("all changes are committed", is_settled, 30, 0.5)
    return last - before


def measure_idle_time(pids: list[int]) -> list[float]:
    before = {pid: read_cpu_seconds(pid) for pid in pids}
    time.sleep(_IDLE_S)
    return [100 * (read_cpu_seconds(pid) - before[pid]) / _IDLE_S for pid in pids]


def relabel_pod(options: argparse.Namespace, node: Node, number: int, app: str) -> None:
    metadata = npc_objects.pod(number, options.namespaces, "", app=app)["metadata"]
    path = "/api/v1/namespaces/{namespace}/pods/{name}".format_map(metadata)
    node.patch_object(path, {"metadata": {"labels": metadata["labels"]}})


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
    command = [sys.executable, "-m", "tests.weave_py.shared.kube_api.api_server", "--load", str(objects_file)]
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
