"""What the guard of a pod's port costs a packet: two containers on a bridge, one of them guarded and not, in turns.

    python -m bench.guard [--rounds N]

In a virtual machine that counts instructions (`WEAVE_GUEST_ACCEL=icount script/test-guest bench guard`) it is exact.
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
from linux.netlink.links import by_name
from linux.netns import inside
from weave_py.host.bridge.device import ensure_bridge
from weave_py.host.containers.attach import Attachment, attach

_PACKETS = 5000
_ONE, _OTHER = IPv4Interface("10.32.0.1/12"), IPv4Interface("10.32.0.2/12")


def _nanoseconds() -> float:
    """Of a datagram to the other container, which throws it away."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((str(_OTHER.ip), 9))
        sock.send(b"first")
        time.sleep(0.1)
        begun = time.perf_counter()
        for _ in range(_PACKETS):
            with contextlib.suppress(ConnectionRefusedError):
                sock.send(bytes(64))
        return (time.perf_counter() - begun) * 1e9 / _PACKETS


def measure(namespace: str, made: Attachment, rounds: int) -> None:
    """In the host's namespace."""
    port = by_name(made.host_interface)
    assert port is not None, "just made"
    held = guard.put(port.index, bytes.fromhex(made.mac.replace(":", "")), [_ONE.ip])
    taken: dict[bool, list[float]] = {True: [], False: []}
    for _ in range(rounds):
        for guarded in taken:
            run("tc", "filter", "del", "dev", port.name, "ingress", check=False)
            if guarded:
                held.close()
                held = guard.put(port.index, bytes.fromhex(made.mac.replace(":", "")), [_ONE.ip])
            taken[guarded].append(inside(f"/run/netns/{namespace}", _nanoseconds))
    with_, without = (statistics.median(taken[guarded]) for guarded in (True, False))
    print(f"a packet of 64 octets: {without:.0f} ns, guarded {with_:.0f} ns, ratio {with_ / without:.3f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    require_root()
    names = [f"bg{os.getpid()}-{what}" for what in ("host", "one", "other")]
    for name in names:
        run("ip", "netns", "add", name)
    try:
        host, one, other = names

        def work() -> None:
            ensure_bridge("weave", "0a:00:00:00:00:01", 1400)
            made = attach(one, [_ONE])
            attach(other, [_OTHER])
            measure(one, made, options.rounds)

        inside(f"/run/netns/{host}", work)
    finally:
        for name in names:
            run("ip", "netns", "del", name)


if __name__ == "__main__":
    main()
