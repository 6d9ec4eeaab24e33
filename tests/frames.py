"""Sends Ethernet frames of an experimental type between containers, and counts the copies that arrive."""

import contextlib
import selectors
import socket
import time
from collections import Counter
from collections.abc import Iterable, Mapping

from lab.net import load_factor
from lab.router import socket_in

# IEEE 802 local experimental EtherType 1.
ETHERTYPE = 0x88B5
_COUNT = 5
# Destinations that are flooded: broadcast, multicast and unknown unicast.
FLOODED = ("ffffffffffff", "0333aabbccdd", "02eeeeeeeeee")

Sent = tuple[int, str]


def _open_packet_socket(namespace: str) -> socket.socket:
    sock = socket_in(namespace, socket.SOCK_RAW, socket.AF_PACKET)
    sock.bind(("ethwe", ETHERTYPE))
    sock.setblocking(False)
    return sock


def count_arrivals(containers: Mapping[int, str], sent: Iterable[Sent]) -> dict[int, Counter[Sent]]:
    """Send five frames for each (container number, destination MAC), and count what every other container receives.

    Frames may take three seconds to arrive. Duplicates are awaited for another half second.
    """
    sent = list(sent)
    with contextlib.ExitStack() as stack:
        sockets = {
            number: stack.enter_context(_open_packet_socket(namespace)) for number, namespace in containers.items()
        }
        received: dict[int, Counter[Sent]] = {number: Counter() for number in containers}
        selector = stack.enter_context(selectors.DefaultSelector())
        for number, sock in sockets.items():
            selector.register(sock, selectors.EVENT_READ, number)

        def listen(seconds: float) -> None:
            end = time.monotonic() + seconds
            while (left := end - time.monotonic()) > 0:
                for key, _ in selector.select(left):
                    frame = key.fileobj.recv(2000)  # type: ignore[union-attr]
                    # The bridge also returns flooded frames to the sender.
                    if frame[11] != key.data:
                        received[key.data][frame[11], frame[:6].hex()] += 1

        for _ in range(_COUNT):
            for number, target in sent:
                frame = bytes.fromhex(target) + b"\x02\xdd\xdd\xdd\0" + bytes((number,)) + ETHERTYPE.to_bytes(2, "big")
                sockets[number].send(frame + bytes(50))
            listen(0.02)
        end = time.monotonic() + 3 * load_factor()
        while time.monotonic() < end and any(
            received[other][flow] < _COUNT for flow in sent for other in containers if other != flow[0]
        ):
            listen(0.05)
        listen(0.5)
    return received


def assert_floods_arrive_once(containers: Mapping[int, str]) -> None:
    """Assert that each container's flooded frames arrive at every other container exactly once."""
    sent = [(number, target) for number in containers for target in FLOODED]
    for number, received in count_arrivals(containers, sent).items():
        assert received == {flow: _COUNT for flow in sent if flow[0] != number}, f"at {number}: {received}"
