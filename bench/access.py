"""Measures access rules: the CPU time of `weave access apply` in a large mesh, and that of an allowed stream.

    script/bench access [--only apply|spread|stream] [--rounds N]

apply    Two hosts run, and 998 more are members whose routers are away, each with two containers. The CPU time is
         that of the router and weave-npc, and on the authority also of the command. The limit is 2 s.
spread   From the request to the authority until ten hosts have confirmed it, and until a connection has ended.
         The limit is 2 s, for hosts that do not share their CPUs.
stream   The CPU time of sender, receiver and routers for a stream that the last of 500 lines allows, relative to a
         mesh that has never had rules, and whose bridges bypass netfilter. The limit is 1.05.
"""

import argparse
import contextlib
import itertools
import json
import os
import resource
import socket
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from bench.peers.estimates import estimate_ratio
from bench.tables import Table, Value, report_tables
from lab.net import require_root
from lab.router import Router, socket_in, wait_until
from mesh.base.names import PeerName
from tests.e2e.access_mesh import AccessMesh, End, Stream, open_mesh
from tests.e2e.host_keys import find_authority
from weave_py.hosts.access.addresses import Owner
from weave_py.hosts.membership.authority import open_authority
from weave_py.shared.store.store import Store

_HOSTS, _LINES, _GROUPS = 1000, 500, 50
_STREAM_BYTES, _BLOCK_BYTES = 1 << 28, 1 << 18


def _add_absent_members(mesh: AccessMesh) -> None:
    owners, hub = {}, mesh.testbed.routers[1]
    with open_authority(find_authority(mesh.testbed)) as authority:
        for number in range(3, _HOSTS + 1):
            authority.issue_credentials(f"host{number}", peer := PeerName(0x020000000000 + number))
            for index, name in enumerate(("", f"app{number % _LINES}", "db")):
                address = ip_address("10.40.0.0") + 4 * number + index
                owners[address.packed.hex()] = Owner(peer, f"{index:012x}", (name,)) if name else Owner(peer)
    for group in range(_GROUPS):
        hosts = ",".join(f"host{number}" for number in range(1, _HOSTS + 1) if number % _GROUPS == group)
        hub.post("/groups", f"hosts={hosts}&groups=group{group}")
    # A router remembers the addresses of absent hosts if the rules of its predecessor are in force.
    mesh.apply("")
    for number, router in list(mesh.testbed.routers.items()):
        router.stop()
        with contextlib.closing(Store(str(router.directory / "weave"))) as store:
            store.set_flag("access-addresses", json.dumps(owners))
        mesh.start(number)
    mesh.await_rules()
    assert len(json.loads(mesh.testbed.routers[2].get("/access"))["Addresses"]) > len(owners)


def _write_rules(*, for_all: bool) -> str:
    """Every line has other sources. Its destination is one group with its containers, or else everything."""
    lines = []
    for number in range(_LINES):
        group = f"group{number % _GROUPS}"
        source = f"host{number + 3},{group}" if number % 2 else f"container:app{number}@{group}"
        lines.append(f"allow {source} -> {'*' if for_all else f'{group},container:db@{group}'} tcp:{1000 + number}")
    return "\n".join([*lines, "test group1 -> group1 tcp:1001 allowed", "test group2 -> * tcp:22 denied"])


def _read_cpu_seconds(mesh: AccessMesh, number: int) -> float:
    """Return the CPU time of a router and its children, whether they have ended or not."""
    router = mesh.testbed.routers[number]
    pids = [router.pid, *Path(f"/proc/{router.pid}/task/{router.pid}/children").read_text().split()]
    fields = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15] for pid in pids)
    return sum(int(ticks) for times in fields for ticks in times) / os.sysconf("SC_CLK_TCK")


def _time_apply(mesh: AccessMesh, text: str) -> list[float]:
    def read_times() -> list[float]:
        command = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        return [_read_cpu_seconds(mesh, 2), _read_cpu_seconds(mesh, 1) + command]

    before = read_times()
    status, output = mesh.weave(1, "access", "apply", "-", stdin=text.encode())
    assert status == 0, output
    # The review of connections follows the commit.
    time.sleep(1.5)
    return [after - earlier for after, earlier in zip(read_times(), before, strict=True)]


def measure_apply(rounds: int) -> Table:
    rows: list[list[Value]] = []
    with open_mesh(2) as mesh:
        for number in 1, 2:
            mesh.attach(number, "db")
        _add_absent_members(mesh)
        for scope, for_all in ("10 lines", False), ("all 500 lines", True):
            text, first, shifted = _write_rules(for_all=for_all), [], []
            for _ in range(rounds):
                mesh.apply("", "off")
                first.append(_time_apply(mesh, text))
                shifted.append(_time_apply(mesh, f"# Each line has another number.\n{text}"))
            for kind, samples in ("first rules", first), ("all lines changed", shifted):
                rows.append([f"{kind}; {scope} name the host", *map(statistics.median, zip(*samples, strict=True))])
    return Table("access-apply", ("CPU seconds of `apply`", "member", "authority"), rows)


def measure_spread(rounds: int) -> Table:
    times: dict[str, list[tuple[float, float]]] = {}
    with open_mesh(10) as mesh, contextlib.ExitStack() as stack:
        hub, ports = mesh.testbed.routers[1], itertools.count(5000)
        changes: dict[str, Callable[[], object]] = {
            "first rules": partial(hub.post, "/access", "mode=enforce&text="),
            "a removed line": partial(hub.post, "/access", "mode=enforce&text="),
            "a removed group": partial(mesh.set_groups, 9, "none"),
        }
        for _, (name, change) in itertools.product(range(rounds), changes.items()):
            mesh.set_groups(9, "admins")
            mesh.apply(*(("", "off") if name == "first rules" else ("allow admins -> * *",)))
            stream = Stream(stack, mesh.ends["host9"], mesh.ends["host10"], next(ports))
            time.sleep(2)
            began = time.monotonic()
            change()
            mesh.await_rules()
            confirmed = time.monotonic()
            while any(stream.list_working(0.05)):
                time.sleep(0.01)
            times.setdefault(name, []).append((confirmed - began, time.monotonic() - began))
    rows: list[list[Value]] = [[name, *map(max, zip(*samples, strict=True))] for name, samples in times.items()]
    return Table("access-spread", ("longest seconds after", "confirmed", "connection ended"), rows)


def _time_stream(mesh: AccessMesh, source: End, destination: End) -> float:
    with socket_in(destination.namespace) as listener, socket_in(source.namespace) as sender:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("", 5001))
        listener.listen()
        sender.connect((destination.addresses[0], 5001))

        def receive() -> None:
            with listener.accept()[0] as receiver:
                buffer = bytearray(_BLOCK_BYTES)
                while receiver.recv_into(buffer):
                    pass

        def read_time() -> float:
            return time.process_time() + sum(router.cpu_seconds() for router in mesh.testbed.routers.values())

        before, thread, block = read_time(), threading.Thread(target=receive), bytes(_BLOCK_BYTES)
        thread.start()
        for _ in range(_STREAM_BYTES // _BLOCK_BYTES):
            sender.sendall(block)
        sender.shutdown(socket.SHUT_WR)
        thread.join()
        return read_time() - before


def _caches_tcp(router: Router) -> bool:
    return bool(router.report()["FlowCache"]["PreviousSysctls"])


def _compare_streams(rounds: int, path: str, fastdp: bool, encrypts: bool) -> Iterator[list[Value]]:
    create_mesh = partial(open_mesh, 2, fastdp=fastdp, encrypts=encrypts)
    with create_mesh() as plain, create_mesh() as ruled:
        for mesh in plain, ruled:
            for number, name in (1, "app"), (2, "db"):
                mesh.attach(number, name)
        others = (f"allow container:app{number}@host1 -> * tcp:{number}" for number in range(1, _LINES))
        ruled.apply("\n".join((*others, "allow * -> * tcp:5001")))
        ruled.await_addresses()
        for router in ruled.testbed.routers.values() if fastdp else ():
            wait_until("TCP is cached", partial(_caches_tcp, router), 30)
        for kind, names in ("hosts", ("host1", "host2")), ("containers", ("app", "db")):
            times: dict[AccessMesh, list[float]] = {plain: [], ruled: []}
            for number in range(rounds):
                for mesh in (plain, ruled) if number % 2 else (ruled, plain):
                    times[mesh].append(_time_stream(mesh, *(mesh.ends[name] for name in names)))
            yield [f"{kind}, {path}", *estimate_ratio(times[ruled], times[plain])]


def measure_stream(rounds: int) -> Table:
    # On one CPU, the kernel's work for a packet is charged to one of the measured processes.
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    paths = ("default flags", True, True), ("unencrypted fastdp", True, False), ("--no-fastdp", False, True)
    rows = [row for path in paths for row in _compare_streams(rounds, *path)]
    return Table("access-stream", ("stream between", "CPU time with rules", "±"), rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=("apply", "spread", "stream"))
    parser.add_argument("--rounds", type=int, help="default: 30 for stream, else 3")
    options = parser.parse_args()
    require_root()
    parts = {"apply": (measure_apply, 3), "spread": (measure_spread, 3), "stream": (measure_stream, 30)}
    chosen = (part for name, part in parts.items() if options.only in (None, name))
    report_tables(*(measure(options.rounds or rounds) for measure, rounds in chosen))


if __name__ == "__main__":
    main()
