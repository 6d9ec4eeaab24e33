"""Conditions under which a link still works, and must not be given up. Each returns how often a router did so."""

import itertools
import os
import signal
import socket
import time

from lab.router import socket_in, wait_until
from lab.traffic import send_tcp_stream
from lab.wan.scenarios import Triangle
from lab.wan.testbed import Program, Wan

_UPLINK_MEGABITS, _QUEUE_MS = 2, 2000
_DATAGRAM_BYTES, _DATAGRAMS_PER_TICK = 1200, 10
_DISCARD_PORT = 9
_BLOCKED_S = 5
_RESUMED = "the event loop runs again"
# Python runs signal handlers in the main thread, and PyDLL keeps the interpreter lock, as a long computation does.
_BLOCKING_HOOK = f"""
import ctypes, signal, sys
def block(*_):
    ctypes.PyDLL(None).sleep({_BLOCKED_S})
    print("{_RESUMED}", file=sys.stderr, flush=True)
signal.signal(signal.SIGUSR2, block)
"""


def _count_failovers(wan: Wan) -> int:
    """Count the links that routers have left for another way, or closed."""
    routers = wan.routers.values()
    return sum(router.count_failovers() + router.log.count("connection deleted") for router in routers)


def count_silent_links(wan: Wan) -> int:
    """Count the times that routers have declared a link silent, whether or not they had another way."""
    return sum(router.log.count("link is silent") for router in wan.routers.values())


def lose_packets(wan: Wan, triangle: Triangle, seconds: float) -> int:
    """Ping while all links have a round-trip time of 150 ms, and lose 5 % in each direction."""
    before = _count_failovers(wan)
    for link in itertools.combinations(wan.hosts, 2):
        wan.set_round_trip(*link, 150)
        wan.drop(*link, percent=5)
    with wan.ping(triangle.sender, triangle.receiver):
        time.sleep(seconds)
    return _count_failovers(wan) - before


def saturate_uplink(wan: Wan, triangle: Triangle, seconds: float) -> int:
    """Fill an uplink of 2 Mb/s with 2 s of queue: first by TCP, then by unanswered UDP at twice its rate."""
    before = _count_failovers(wan)
    wan.limit_uplink(triangle.sender, _UPLINK_MEGABITS, queue_ms=_QUEUE_MS)
    source, target = wan.containers[triangle.sender], wan.containers[triangle.receiver]
    bytes_per_second = _UPLINK_MEGABITS * 1e6 / 8
    send_tcp_stream(source, target, triangle.receiver.overlay, int(bytes_per_second * seconds / 2))
    tick = _DATAGRAM_BYTES * _DATAGRAMS_PER_TICK / (2 * bytes_per_second)
    with socket_in(source, socket.SOCK_DGRAM) as sender, socket_in(target, socket.SOCK_DGRAM) as sink:
        sink.bind((triangle.receiver.overlay, _DISCARD_PORT))
        deadline = time.monotonic() + seconds / 2
        while time.monotonic() < deadline:
            for _ in range(_DATAGRAMS_PER_TICK):
                sender.sendto(bytes(_DATAGRAM_BYTES), sink.getsockname())
            time.sleep(tick)
    return _count_failovers(wan) - before


def install_blocking_hook(wan: Wan) -> None:
    """Prepare the receiver of a triangle for `block_event_loop`, before it starts."""
    (wan.directory / "sitecustomize.py").write_text(_BLOCKING_HOOK)
    wan.programs["receiver"] = Program(build=wan.directory)


def block_event_loop(wan: Wan, triangle: Triangle) -> int:
    """Block the receiver's event loop for 5 s, while it gets frames that its container does not answer."""
    before = _count_failovers(wan)
    router = wan.routers[triangle.receiver]
    source, target = wan.containers[triangle.sender], wan.containers[triangle.receiver]
    with socket_in(source, socket.SOCK_DGRAM) as sender, socket_in(target, socket.SOCK_DGRAM) as sink:
        sink.bind((triangle.receiver.overlay, _DISCARD_PORT))

        def send_until_resumed() -> bool:
            sender.sendto(bytes(64), sink.getsockname())
            return _RESUMED in router.log

        os.kill(router.pid, signal.SIGUSR2)
        wait_until(_RESUMED, send_until_resumed, 10 * _BLOCKED_S, 0.05)
    return _count_failovers(wan) - before
