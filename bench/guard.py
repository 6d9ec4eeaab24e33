"""Measures the cost of a pod's anti-spoofing filter for each packet, between two containers on a bridge.

    python -m bench.guard [--rounds N]

Rounds with and without the filter are interleaved. The result is exact in a virtual machine that counts instructions
(`WEAVE_GUEST_ACCEL=icount script/test-guest bench guard`).
"""

import argparse
import contextlib
import os
import socket
import statistics
import time
from ipaddress import IPv4Interface

from fastdp import anti_spoofing as guard
from lab.net import require_root, run
from linux.netlink.links import get_link
from linux.netns import run_in_namespace
from weave_py.host.bridge.device import ensure_bridge
from weave_py.host.containers.attach import Attachment, attach

_PACKETS = 5000
_SENDER, _RECEIVER = IPv4Interface("10.32.0.1/12"), IPv4Interface("10.32.0.2/12")


def _time_datagram() -> float:
    """Return the nanoseconds that it takes to send a datagram to the other container, which discards it."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((str(_RECEIVER.ip), 9))
        sock.send(b"first")
        time.sleep(0.1)
        started = time.perf_counter()
        for _ in range(_PACKETS):
            with contextlib.suppress(ConnectionRefusedError):
                sock.send(bytes(64))
        return (time.perf_counter() - started) * 1e9 / _PACKETS


def measure(namespace: str, attachment: Attachment, rounds: int) -> None:
    """Measure and print the result. Must be called in the host's namespace."""
    port = get_link(attachment.host_interface)
    assert port is not None, "the port was just created"
    port_filter = guard.attach_filter(port.index, bytes.fromhex(attachment.mac.replace(":", "")), [_SENDER.ip])
    timings: dict[bool, list[float]] = {True: [], False: []}
    for _ in range(rounds):
        for filtered in timings:
            run("tc", "filter", "del", "dev", port.name, "ingress", check=False)
            if filtered:
                port_filter.close()
                port_filter = guard.attach_filter(
                    port.index, bytes.fromhex(attachment.mac.replace(":", "")), [_SENDER.ip]
                )
            timings[filtered].append(run_in_namespace(f"/run/netns/{namespace}", _time_datagram))
    with_, without = (statistics.median(timings[filtered]) for filtered in (True, False))
    print(f"a packet of 64 bytes: {without:.0f} ns, with the filter {with_:.0f} ns, ratio {with_ / without:.3f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    require_root()
    names = [f"bg{os.getpid()}-{role}" for role in ("host", "one", "other")]
    for name in names:
        run("ip", "netns", "add", name)
    try:
        host, sender, receiver = names

        def attach_and_measure() -> None:
            ensure_bridge("weave", "0a:00:00:00:00:01", 1400)
            attachment = attach(sender, [_SENDER])
            attach(receiver, [_RECEIVER])
            measure(sender, attachment, options.rounds)

        run_in_namespace(f"/run/netns/{host}", attach_and_measure)
    finally:
        for name in names:
            run("ip", "netns", "del", name)


if __name__ == "__main__":
    main()
