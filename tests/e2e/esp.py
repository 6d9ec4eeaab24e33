"""Helpers that inspect a host's XFRM state and send recognisable plaintext."""

import sys

from fastdp.ipsec import find_esp_problem
from lab.net import inside, run
from tests.clusters import Cluster

NO_ESP = find_esp_problem()
MARK = "TOP-SECRET-MARK"


def ip(testbed: Cluster, number: int, *words: str) -> str:
    return run("ip", "-n", testbed.underlay.host(number).namespace, *words)


def states(testbed: Cluster, number: int) -> int:
    return ip(testbed, number, "xfrm", "state").count("proto esp")


def policies(testbed: Cluster, number: int) -> int:
    return ip(testbed, number, "xfrm", "policy").count("proto udp")


def send_marked(source: str, target: str, address: str) -> None:
    """Send datagrams that contain MARK from one container to another."""
    program = (
        "import socket,sys,time;s=socket.socket(2,2)\n"
        f"for _ in range(5): s.sendto(b'{MARK}'*8,('{address}',9));time.sleep(.02)"
    )
    run(*inside(source, sys.executable, "-I", "-S", "-c", program))
