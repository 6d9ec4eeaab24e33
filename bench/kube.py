"""Measures the Kubernetes client: a list of 10,000 pods in pages, then 2,000 events of a watch.

    python -m bench.kube                      three rounds each
    python -m bench.kube --pods 1000 --rounds 1

The baseline, "bare", reads the same bytes with a plain asyncio stream and `json.loads`, the least that Python needs.
Every round runs in its own process, so that its memory is separate. The server process precomputes its responses.
"""

import argparse
import asyncio
import contextlib
import json
import os
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from random import Random
from typing import Any
from urllib.parse import parse_qs, urlsplit

_EVENTS = 2000
_PAGE = 500
_POD_SIZE = 2000


def build_pod(number: int, version: int) -> dict[str, Any]:
    """Return a pod of about 2 KB, most of which the client discards."""
    namespace = f"team-{number % 40}"
    labels = {"app": f"app-{number % 500}", "tier": "web", "pod-template-hash": f"{number:010x}", "v": str(version)}
    pod_ip = f"10.{32 + number // 65536}.{number // 256 % 256}.{number % 256}"
    document: dict[str, Any] = {
        "metadata": {
            "name": f"app-{number % 500}-{number:06x}",
            "namespace": namespace,
            "uid": f"{number:08x}-0000-4000-8000-000000000000",
            "resourceVersion": str(version),
            "labels": labels,
            "managedFields": [{"manager": "kubelet", "operation": "Update", "fieldsV1": {"f:status": {}}}],
        },
        "spec": {
            "nodeName": f"node-{number % 100}",
            "containers": [{"name": "c", "image": "registry.example/app:1", "ports": [{"containerPort": 80}]}],
        },
        "status": {"phase": "Running", "podIP": pod_ip, "podIPs": [{"ip": pod_ip}], "hostIP": "192.0.2.1"},
    }
    document["metadata"]["annotations"] = {"filler": "x" * (_POD_SIZE - len(json.dumps(document)))}
    return document


# --- the server, in a process of its own ---


async def serve(pods: int) -> None:
    pages = []
    for start in range(0, pods, _PAGE):
        meta = {"resourceVersion": "1000000"} | ({"continue": str(start + _PAGE)} if start + _PAGE < pods else {})
        items = [build_pod(number, number + 1) for number in range(start, min(start + _PAGE, pods))]
        pages.append(json.dumps({"kind": "PodList", "metadata": meta, "items": items}).encode())
    rng = Random(1)
    events = b""
    for number in range(_EVENTS):
        document = {"kind": "Pod", "apiVersion": "v1"} | build_pod(rng.randrange(pods), 1000001 + number)
        line = json.dumps({"type": "MODIFIED", "object": document}).encode() + b"\n"
        events += b"%x\r\n%s\r\n" % (len(line), line)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                query = parse_qs(urlsplit(head.split()[1].decode()).query)
                common = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"
                if "watch" in query:
                    writer.write(common + b"Transfer-Encoding: chunked\r\n\r\n" + events)
                else:
                    page = pages[int(query.get("continue", ["0"])[0]) // _PAGE]
                    writer.write(common + b"Content-Length: %d\r\n\r\n" % len(page) + page)
                await writer.drain()

    listener = await asyncio.start_server(respond, "127.0.0.1", 0)
    print(listener.sockets[0].getsockname()[1], flush=True)
    await listener.serve_forever()


# --- a round, in a process of its own ---


class Round:
    """The measurements of one round: seconds, bytes of memory, and CPU seconds for each event."""

    def __init__(self) -> None:
        self._wall = time.monotonic()
        self._cpu = 0.0
        self._events = 0
        self.figures: dict[str, float] = {"import": _read_rss()}

    def finish_list(self) -> None:
        self.figures |= {"list": time.monotonic() - self._wall, "list cpu": time.process_time(), "rss": _read_rss()}
        self._cpu = time.process_time()

    def count_event(self) -> bool:
        """Count an event, and return whether it was the last one."""
        self._events += 1
        if self._events < _EVENTS:
            return False
        self.figures["event"] = (time.process_time() - self._cpu) / _EVENTS
        self.figures["peak"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024.0
        return True


def _read_rss() -> float:
    with open("/proc/self/statm") as file:
        return float(file.read().split()[1]) * os.sysconf("SC_PAGESIZE")


async def measure_client(port: int) -> dict[str, float]:
    from weave_py.kube.client import KubeClient
    from weave_py.kube.config import ApiConfig
    from weave_py.kube.informer import Applied, Change, Informer, Synced
    from weave_py.kube.resource import PODS
    from weave_py.npc.kinds import POD

    figures = Round()
    pods = Informer(PODS, POD.trim)

    def on_change(change: Change) -> None:
        if isinstance(change, Synced):
            figures.finish_list()
        elif isinstance(change, Applied) and pods.synced and figures.count_event():
            raise EOFError

    async with KubeClient(ApiConfig(f"http://127.0.0.1:{port}")) as client:
        with contextlib.suppress(EOFError):
            await pods.run(client, on_change)
    return figures.figures


async def measure_baseline(port: int) -> dict[str, float]:
    from weave_py.npc.kinds import POD

    figures, trim = Round(), POD.trim
    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 20)
    pods: dict[tuple[str, str], Any] = {}
    token = "0"
    while token:
        writer.write(f"GET /?continue={token} HTTP/1.1\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        page = json.loads(await reader.readexactly(int(head.rpartition(b"Length: ")[2])))
        pods |= {(item["metadata"]["namespace"], item["metadata"]["name"]): trim(item) for item in page["items"]}
        token = page["metadata"].get("continue", "")
    figures.finish_list()
    writer.write(b"GET /?watch=1 HTTP/1.1\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    while True:
        size = int(await reader.readline(), 16)
        document = json.loads(await reader.readexactly(size + 2))["object"]
        pods[document["metadata"]["namespace"], document["metadata"]["name"]] = trim(document)
        if figures.count_event():
            writer.close()
            return figures.figures


# --- all rounds ---


@contextlib.contextmanager
def run_server(pods: int) -> Iterator[int]:
    command = [sys.executable, "-m", "bench.kube", "--serve", "--pods", str(pods)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield int(process.stdout.readline())
        finally:
            process.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pods", type=int, default=10000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--measure", nargs=2, metavar=("WHO", "PORT"), help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        asyncio.run(serve(arguments.pods))
    elif arguments.measure:
        import uvloop

        contender, port = arguments.measure
        print(json.dumps(uvloop.run({"ours": measure_client, "bare": measure_baseline}[contender](int(port)))))
    else:
        _compare_clients(arguments.pods, arguments.rounds)


def _compare_clients(pods: int, rounds: int) -> None:
    results: dict[str, list[dict[str, float]]] = {"bare": [], "ours": []}
    with run_server(pods) as port:
        for _ in range(rounds):
            for contender, figures in results.items():
                command = [sys.executable, "-m", "bench.kube", "--measure", contender, str(port)]
                process = subprocess.run(command, capture_output=True, text=True, timeout=300, check=True)
                figures.append(json.loads(process.stdout))
    print(f"{pods} pods in pages of {_PAGE}, {_EVENTS} events; medians of {rounds}; load {os.getloadavg()[0]:.1f}\n")
    print("client  import MB  list s  list cpu s  RSS after MB  peak MB  cpu an event us")
    medians = {}
    for contender, figures in results.items():
        median = medians[contender] = {name: statistics.median(row[name] for row in figures) for name in figures[0]}
        print(
            f"{contender:<6}{median['import'] / 1e6:>11.0f}{median['list']:>8.2f}{median['list cpu']:>12.2f}"
            f"{median['rss'] / 1e6:>14.0f}{median['peak'] / 1e6:>9.0f}{median['event'] * 1e6:>17.0f}"
        )
    ratios = {name: medians["ours"][name] / medians["bare"][name] for name in ("list", "rss", "event")}
    print(f"\nours / bare: list {ratios['list']:.2f}, RSS {ratios['rss']:.2f}, an event {ratios['event']:.2f}")


if __name__ == "__main__":
    main()
