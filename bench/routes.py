"""Measures routes through gateways: how soon a change or a failover takes effect, and what a stream costs.

    script/bench routes [--only changes|failover|stream] [--rounds N]

changes    From the start of `weave route approve` or `deny` until all 17 hosts have followed, one of them through a
           relay, with 10 routes in the mesh and with 1,000.
failover   The longest gap in pings through the gateway that loses its power or its LAN.
stream     The machine's CPU time for a stream to a host behind the gateway, and to the gateway itself.
"""

import argparse
import contextlib
import itertools
import os
import re
import statistics
import time
from ipaddress import ip_address

from lab.net import require_root
from lab.wan.testbed import create_wan
from linux.netlink.rtnetlink import Rtnetlink
from tests.console_sessions import Shell, await_success, enter_namespace, open_shell, run_ok
from tests.e2e.route_sites import GATEWAYS, LAN, POWER_OFF, POWER_ON, PRINTER, has_state, python, start_sites
from tests.namespaces import within

_GATEWAY_COUNT, _ROUTES_EACH, _CHANGED = 16, 63, "172.31.0.1"
_STREAM_BYTES = 1 << 30
_SINK = """import socket
listener, buffer = socket.create_server(("", 5001)), bytearray(1 << 18)
while connection := listener.accept()[0]:
    while connection.recv_into(buffer): pass
    connection.close()"""
_SOURCE = f"""import socket, sys
sock, block = socket.create_connection((sys.argv[1], 5001)), bytes(1 << 18)
for _ in range({_STREAM_BYTES} >> 18): sock.sendall(block)
sock.shutdown(socket.SHUT_WR); sock.recv(1)"""


def _time_change(hub: Shell, clients: list[Rtnetlink], verb: str) -> float:
    began = time.monotonic()
    run_ok(hub, f"weave route {verb} host1 {_CHANGED}")
    for client in clients:
        bridge = client.get_link("weave")
        assert bridge is not None
        while (client.find_output_interface(ip_address(_CHANGED), mark=0) == bridge.index) != (verb == "approve"):
            assert time.monotonic() - began < 60, "a host does not follow"
            time.sleep(0.002)
    return time.monotonic() - began


def measure_changes(rounds: int) -> None:
    with create_wan() as wan, contextlib.ExitStack() as stack:
        hosts = [wan.add_host(f"host{number}") for number in range(_GATEWAY_COUNT + 1)]
        hub, *gateways = (stack.enter_context(open_shell(host.name, enter_namespace(host.namespace))) for host in hosts)
        run_ok(hub, "weave init")
        run_ok(gateways[-1], f"ip route add blackhole {hosts[1].public}")
        for host, shell in zip(hosts[1:], gateways, strict=True):
            run_ok(shell, run_ok(hub, f"weave invite {host.name}"))
        run_ok(gateways[0], f"weave route offer {_CHANGED}")
        clients = [stack.enter_context(within(host.namespace, Rtnetlink)) for host in hosts if host is not hosts[1]]
        medians = []
        for offering, count in (gateways[:1], 9), (gateways, _ROUTES_EACH):
            for number, shell in enumerate(offering):
                networks = " ".join(f"10.{100 + number}.{third}.0/24" for third in range(count))
                run_ok(hub, run_ok(shell, f"weave route offer {networks}"))
            time.sleep(5)
            times = []
            for verb in ("approve", "deny") * rounds:
                times.append(_time_change(hub, clients, verb))
                time.sleep(1.5)
            medians.append(statistics.median(times))
            print(f"a change among {len(offering) * count + 1} routes: {medians[-1]:.2f} s, at most {max(times):.2f} s")
        print(f"ratio of many routes to few: {medians[1] / medians[0]:.2f}", flush=True)


def _time_outage(laptop: Shell, cause: Shell, command: str) -> float:
    # With a deadline of its own, ping would end at the first ICMP error, and so would the measured gap.
    run_ok(laptop, f"timeout -s INT 8 ping -D -i 0.05 {PRINTER} > /run/pings 2>&1 & sleep 1")
    run_ok(cause, command)
    output = run_ok(laptop, "wait $!; cat /run/pings")
    times = [*map(float, re.findall(r"\[([\d.]+)\] 64 bytes", output)), time.time()]
    return max(later - earlier for earlier, later in itertools.pairwise(times))


def measure_failover(rounds: int) -> None:
    with start_sites() as sites:
        laptop, printer = sites.shells["laptop"], sites.shells["printer"]
        for gateway in GATEWAYS:
            sites.route(gateway, LAN)
        for loss in "power", "LAN":
            gaps = []
            for _ in range(rounds):
                await_success(laptop, "weave route | grep 'stands by'")
                name = run_ok(laptop, has_state(LAN, "office.", "in use")).split()[1]
                cause, off, on = (sites.shells[name], POWER_OFF, POWER_ON)
                if loss == "LAN":
                    cause, off, on = printer, f"ip link set {name} down", f"ip link set {name} up"
                gaps.append(_time_outage(laptop, cause, off))
                run_ok(cause, on)
            print(f"loss of {loss}: {statistics.median(gaps):.2f} s, at most {max(gaps):.2f} s", flush=True)


def _read_busy_seconds() -> float:
    with open("/proc/stat") as file:
        user, nice, system, _, _, irq, softirq = map(int, file.readline().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def measure_stream(rounds: int) -> None:
    with start_sites() as sites:
        laptop = sites.shells["laptop"]
        sites.route("office1", LAN)
        for name in "office1", "printer":
            run_ok(sites.shells[name], f"{python(_SINK)} &")
        await_success(laptop, f"ping -c 1 -W 1 {PRINTER}")
        costs: dict[str, list[float]] = {run_ok(laptop, "weave dns-lookup office1").strip(): [], PRINTER: []}
        for _, target in itertools.product(range(rounds), costs):
            before = _read_busy_seconds()
            run_ok(laptop, python(_SOURCE, target))
            costs[target].append(_read_busy_seconds() - before)
        direct, routed = map(statistics.median, costs.values())
        print(f"a GiB to the gateway: {direct:.2f} s; through it: {routed:.2f} s; ratio {routed / direct:.2f}")


def main() -> None:
    parts = {"changes": measure_changes, "failover": measure_failover, "stream": measure_stream}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    require_root()
    for name in [options.only] if options.only else parts:
        parts[name](options.rounds)


if __name__ == "__main__":
    main()
