"""The rules of a starting pod are in force before its first packet, also if many start at once.

A pod here is an address of one namespace, so that a thousand cost seconds: it is asked for as the CNI plugin does, and
in the same moment as the answer comes it calls, and is called.
"""

import errno
import json
import socket
import statistics
import threading
import time
from typing import Any

import pytest

from lab.net import run
from linux.netns import run_in_namespace
from tests.weave_py.policy.cases import api_pod
from tests.weave_py.policy.daemons import Daemon, cluster, daemons
from tests.weave_py.policy.site import Site

pytestmark = pytest.mark.release

Document = dict[str, Any]
# By IP version: who may call, who may not, and the pod that has all addresses.
ALLOWED_CLIENT, DENIED_CLIENT = {4: "10.32.1.1", 6: "fd00:32:1::1"}, {4: "10.32.3.1", 6: "fd00:32:3::1"}
HOME = {4: "10.32.2.2", 6: "fd00:32:2::2"}
PORT = 80
_ANSWER = 1.0


def addresses(count: int, version: int) -> list[str]:
    if version == 6:
        return [f"fd00:32:100::{number + 1:x}" for number in range(count)]
    return [f"10.32.{100 + number // 250}.{number % 250 + 1}" for number in range(count)]


def called(place: Site, source: str, address: str) -> socket.socket:
    """A call from somewhere to an address, on its way."""

    def call() -> socket.socket:
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM)
        sock.setblocking(False)
        sock.bind((source, 0))
        sock.connect_ex((address, PORT))
        return sock

    return run_in_namespace(f"/run/netns/{place.pods[source]}", call)


def answered(sock: socket.socket) -> bool:
    """Whether who was called has answered; it refuses, which is an answer."""
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED


def start(daemon: Daemon, sock: socket.socket, name: str, address: str) -> float:
    """Ask as the CNI plugin does; seconds until the answer."""
    began = time.monotonic()
    request = {"wait": [address], "namespace": "blog", "name": name, "uid": ""}
    sock.sendall(json.dumps(request).encode() + b"\n")
    answer = json.loads(sock.recv(4096))
    assert answer == {"ok": True}, answer
    return time.monotonic() - began


def run_starts(place: Site, count: int, version: int, *, denied: bool, at_once: int) -> tuple[int, int, list[float]]:
    """Start pods; returns the answered calls of the allowed and the denied client, and each pod's wait."""
    spec: Document = {"podSelector": {}, "policyTypes": ["Ingress"]}
    peers = [{"namespaceSelector": {"matchLabels": {"team": "retail"}}}]
    spec["ingress"] = [{"from": peers, "ports": [{"port": PORT}]}]
    names = {f"start-{number}": address for number, address in enumerate(addresses(count, version))}
    waited: list[float] = []
    allowed_client, denied_client = ALLOWED_CLIENT[version], DENIED_CLIENT[version]
    calls: dict[str, list[socket.socket]] = {allowed_client: [], denied_client: []}
    home, host = place.pods[HOME[version]], place.hosts["n1"]
    own = [f"{one}/{16 if version == 4 else 32} dev eth0" for one in names.values()]
    run("ip", "-n", home, "-batch", "-", stdin="".join(f"addr add {one} nodad\n" for one in own))
    run("ip", "-n", host, "-batch", "-", stdin="".join(f"route replace {one} dev weave\n" for one in names.values()))
    mac = json.loads(run("ip", "-n", home, "-j", "link", "show", "eth0"))[0]["address"]
    for source in calls:
        # The table of learned neighbours is too small for all of them.
        lines = (f"neigh replace {one} lladdr {mac} dev eth0 nud permanent\n" for one in names.values())
        run("ip", "-n", place.pods[source], "-batch", "-", stdin="".join(lines))
    with cluster(place) as (server, url), daemons(place, url, nodes=("n1",)) as [daemon]:
        if denied:
            server.objects.put("networkpolicies", {"metadata": {"name": "p", "namespace": "blog"}, "spec": spec})
        for name in names:
            shape = {
                "namespace": "blog",
                "name": name,
                "labels": {"app": "start"},
                "ips": [],
                "node": "n1",
                "ports": [],
            }
            document = {**shape, "hostNetwork": False, "phase": "Pending"}
            server.objects.put("pods", api_pod(document, "2026-02-01T00:00:00Z"))
        queue = list(names.items())
        lock = threading.Lock()

        def work() -> None:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
                sock.connect(daemon.socket)
                sock.settimeout(120)
                while queue:
                    with lock:
                        if not queue:
                            return
                        name, address = queue.pop()
                    waited.append(start(daemon, sock, name, address))
                    for source in calls:
                        calls[source].append(called(place, source, address))

        threads = [threading.Thread(target=work) for _ in range(at_once)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        # Reading SO_ERROR clears it, so each answer is counted once.
        counts = {allowed_client: 0, denied_client: 0}
        deadline = time.monotonic() + 10 * _ANSWER
        while time.monotonic() < deadline and counts[allowed_client] < count:
            counts[allowed_client] += sum(map(answered, calls[allowed_client]))
            time.sleep(0.1)
        time.sleep(_ANSWER)
        counts[denied_client] += sum(map(answered, calls[denied_client]))
        for sock in calls[allowed_client] + calls[denied_client]:
            sock.close()
    run("ip", "-n", home, "-batch", "-", stdin="".join(f"addr del {one}\n" for one in own))
    return counts[allowed_client], counts[denied_client], waited


@pytest.mark.parametrize(
    ("count", "version"),
    [(60, 4), (300, 6), pytest.param(1000, 4, marks=[pytest.mark.timeout(300)])],
)
@pytest.mark.parametrize("denied", [True, False], ids=["isolated", "not isolated"])
def test_first_packet_of_a_starting_pod_is_filtered(place: Site, count: int, version: int, denied: bool) -> None:
    allowed_client, denied_client, waited = run_starts(place, count, version, denied=denied, at_once=20)
    print(f"{count} starts, 20 at once: waited {statistics.median(waited) * 1e3:.1f} ms, "
          f"most {max(waited) * 1e3:.1f} ms")  # fmt: skip
    assert len(waited) == count
    assert (allowed_client, denied_client) == (count, 0 if denied else count)
