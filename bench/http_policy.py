"""The cost of HTTPPolicy: requests to a guarded port, beside the same requests to a pod without a policy.

The server is a second HAProxy on another node, which answers by itself. Client, proxy and server share one CPU, so a
round trip is their CPU time. The figures are medians of alternating rounds. Exits with 1 if a target is missed.
"""

import argparse
import os
import re
import socket
import statistics
import sys
import time
from pathlib import Path

from bench.namespaces import enter_namespace
from bench.tables import Table, report_tables
from lab.net import LabError
from tests.weave_py.kubernetes.http_policy.testbed import FRONT, Shop, open_shop

_MAX_ADDED_US, _MAX_MEMORY_MB = 150, 10
_GUARDED, _UNGUARDED = 80, 90
_SERVER = f"""\
global
    nbthread 1
    maxconn 500
frontend server
    mode http
    timeout client 1m
    bind :{_GUARDED},:{_UNGUARDED}
    http-request return status 200
"""
_HEAD = "/public HTTP/1.1\r\nHost: api\r\nUser-Agent: bench\r\nAccept: */*\r\n"
_GET, _POST = f"GET {_HEAD}\r\n".encode(), f"POST {_HEAD}Content-Length: 200\r\n\r\n".encode() + bytes(200)
# The label, the number of matches, the port, the request, and whether it gets a new connection.
_ROWS = (
    ("kept alive, the last of 10 matches", 10, _GUARDED, _GET, False),
    ("with a body of 200 bytes", 10, _GUARDED, _POST, False),
    ("on a new connection", 10, _GUARDED, _GET, True),
    ("kept alive, on a port that is not listed", 10, _UNGUARDED, _GET, False),
    ("a new connection to that port", 10, _UNGUARDED, _GET, True),
    ("kept alive, the last of 200 matches", 200, _GUARDED, _GET, False),
)


def _enforce_matches(shop: Shop, count: int) -> None:
    paths = [*(f"/api/v{count}/thing{number}" for number in range(count - 1)), "/public"]
    rule = {"from": [FRONT], "matches": [{"path": {"value": path}} for path in paths]}
    shop.put_policy({"ports": [_GUARDED], "rules": [rule]})
    shop.await_status(403, "GET /admin")
    shop.await_status(200, f"GET {paths[0]}")


def _measure_round(target: tuple[str, int], request: bytes, reconnects: bool) -> float:
    """Return the median round trip in µs."""
    sock, times = socket.create_connection(target), []
    for _ in range(100 if reconnects else 300):
        begun = time.perf_counter()
        if reconnects:
            sock.close()
            sock = socket.socket()
            sock.connect(target)
        sock.sendall(request)
        if not (response := sock.recv(4096)).startswith(b"HTTP/1.1 200"):
            raise LabError(f"unexpected response {response!r:.80}")
        times.append(time.perf_counter() - begun)
    sock.close()
    return 1e6 * statistics.median(times)


def _read_own_memory(pid: int) -> float:
    """In MB, without the program's files, which all proxies share."""
    return int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) * 1024 / 1e6


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    rounds, rows, cpu = parser.parse_args().rounds, [], {max(os.sched_getaffinity(0))}
    with open_shop() as shop, enter_namespace(shop.client.namespace):
        (configuration := shop.directory / "server.cfg").write_text(_SERVER)
        os.sched_setaffinity(0, cpu)
        for pod in (shop.local, shop.server):
            shop.spawn(pod, "server", "haproxy", "-db", "-f", str(configuration))
            shop.await_status(200, "GET /", address=pod.address)
        for label, matches, port, request, reconnects in _ROWS:
            _enforce_matches(shop, matches)
            os.sched_setaffinity(proxy := shop.list_proxies()[0], cpu)
            pods = (shop.local, shop.server)
            pairs = [[_measure_round((pod.address, port), request, reconnects) for pod in pods] for _ in range(rounds)]
            plain, guarded = map(statistics.median, zip(*pairs, strict=True))
            rows.append((label, plain, guarded, guarded - plain, guarded / plain))
        memory = _read_own_memory(proxy)
    header = ("request", "without a policy, µs", "with one, µs", "added, µs", "ratio")
    report_tables(Table("http-policy", header, rows, [f"Afterwards the proxy has {memory:.1f} MB of its own."]))
    return int(rows[0][3] > _MAX_ADDED_US or memory > _MAX_MEMORY_MB)


if __name__ == "__main__":
    sys.exit(main())
