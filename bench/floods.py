"""Measures the kernel's cost of a flood for each next hop, for the eBPF object with BTF and the one without.

    python -m bench.floods [--rounds N] [--object PATH ...]

Broadcasts leave a namespace through an external VXLAN device whose underlay discards everything. The cost is the
difference between flood trees of 64 hops and of one hop, divided by 63. In a virtual machine that counts instructions
(`WEAVE_GUEST_ACCEL=icount script/test-guest bench floods`) it is accurate to 1 %. `--object` adds the objects of other
builds. The table also shows the time that the kernel's verifier takes for `egress` and `ingress`.
"""

import argparse
import contextlib
import os
import socket
import statistics
import time
from pathlib import Path

import fastdp
from fastdp.maps import KEY, FloodTree, KernelPathKind, KernelRoute, ProgramConfig, pack_host
from lab.net import require_root, run
from linux.bpf import tc
from linux.bpf.elf import BpfObject, parse_object
from linux.bpf.loader import LoadedObject, load_object
from linux.netns import run_in_namespace

_FRAMES = 200
_MAX_HOPS = 64
_LOCAL_SHORT_ID = 4000
_DEVICE = "vxlan-6784"
_BROADCAST = b"\xff" * 6 + bytes.fromhex("02aa00000100") + b"\x88\xb5" + bytes(50)


def _load_programs(content: BpfObject) -> tuple[LoadedObject, float]:
    """Load and attach the programs. Returns them and the milliseconds that the kernel took to verify them."""
    started = time.perf_counter()
    loaded = load_object(content, only=tuple(tc.PARENTS))
    verify_ms = (time.perf_counter() - started) * 1e3
    device = socket.if_nametoindex(_DEVICE)
    tc.attach(device, loaded.programs)
    loaded.maps["config"].set(KEY.pack(0), ProgramConfig(_LOCAL_SHORT_ID, _LOCAL_SHORT_ID, 0, 0, device).pack())
    for short_id in range(1, _MAX_HOPS + 1):
        route = KernelRoute(KernelPathKind.FAST, pack_host("10.99.0.2"), pack_host("10.99.0.1"), device, short_id)
        loaded.maps["peers"].set(KEY.pack(short_id), route.pack())
    return loaded, verify_ms


def _time_floods(loaded: LoadedObject, hops: int) -> float:
    """Return the milliseconds that it takes to flood `_FRAMES` frames to this many hops."""
    loaded.maps["trees"].set(KEY.pack(_LOCAL_SHORT_ID), FloodTree(tuple(range(1, hops + 1)), False).pack())
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sock:
        sock.bind((_DEVICE, 0))
        started = time.perf_counter()
        for _ in range(_FRAMES):
            # The program sends clones and drops the original frame, which the sender sees as an error.
            with contextlib.suppress(OSError):
                sock.send(_BROADCAST)
        return (time.perf_counter() - started) * 1e3


def measure(objects: dict[str, BpfObject], rounds: int) -> None:
    """Measure the objects in interleaved rounds, in this namespace."""
    costs: dict[str, list[float]] = {name: [] for name in objects}
    verified: dict[str, list[float]] = {name: [] for name in objects}
    for _ in range(rounds):
        for name, content in objects.items():
            loaded, verify_ms = _load_programs(content)
            verified[name].append(verify_ms)
            many, one = _time_floods(loaded, _MAX_HOPS), _time_floods(loaded, 1)
            costs[name].append((many - one) * 1e6 / _FRAMES / (_MAX_HOPS - 1))
            for descriptor in (*loaded.programs.values(), *(bpf_map.descriptor for bpf_map in loaded.maps.values())):
                os.close(descriptor)
    first = next(iter(objects))
    print(f"{'':28}{'ns a hop':>10}{'ratio':>8}{'verified, ms':>14}")
    for name in objects:
        ratio = statistics.median(mine / other for mine, other in zip(costs[name], costs[first], strict=True))
        print(f"{name:28}{statistics.median(costs[name]):10.0f}{ratio:8.3f}{statistics.median(verified[name]):14.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--object", type=Path, action="append", default=[])
    options = parser.parse_args()
    require_root()
    package = Path(fastdp.__file__).parent
    paths = [package / "fastdp-plain.bpf.o", package / "fastdp.bpf.o", *options.object]
    objects = {path.name: parse_object(path.read_bytes()) for path in paths}
    namespace = f"bfl{os.getpid()}"
    run("ip", "netns", "add", namespace)
    try:
        ip = ("ip", "-n", namespace)
        run(*ip, "link", "add", "under", "type", "bridge")
        run(*ip, "addr", "add", "10.99.0.1/24", "dev", "under")
        run(*ip, "link", "set", "under", "up")
        run(*ip, "neigh", "add", "10.99.0.2", "lladdr", "02:00:00:00:00:02", "dev", "under")
        run(*ip, "link", "add", _DEVICE, "type", "vxlan", "external", "dstport", "6784")
        run(*ip, "link", "set", _DEVICE, "up")
        run_in_namespace(f"/run/netns/{namespace}", lambda: measure(objects, options.rounds))
    finally:
        run("ip", "netns", "del", namespace)


if __name__ == "__main__":
    main()
