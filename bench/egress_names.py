"""Measures egress by DNS name: the delay of a lookup, connections right after lookups, and restarts of weave-npc.

    python -m bench.egress_names

A connection fails if its first SYN is lost. The reference for delays is the same DNS server behind a second Service,
whose responses are not held.
"""

import argparse
import itertools
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median, quantiles

from bench.npc_daemon import read_rss
from bench.tables import Table, Value, report_tables
from bench.tunnels import read_cpu_seconds
from lab.router import wait_until
from tests.weave_py.policy.cases import policy
from tests.weave_py.policy.names.resolvers import (
    NUMBERS,
    OTHER_SERVICE,
    PATTERNS,
    SERVICE,
    Node,
    connects,
    get_outside,
    make_policy,
    make_site,
    open_client,
    query_name,
    run_node,
)

# Longer than weave-npc's batch window, so that each change is a commit.
_CHANGE_INTERVAL_S = 0.035
_LOOKUP_TIMEOUT_S = 3.0
_KNOWN_ADDRESSES = 200
# The server's family, TCP, and the record's IP version.
_WAYS = list(itertools.product((0, 1), (False, True), (4, 6)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, count in (("lookups", 10_000), ("changes", 1_000), ("restarts", 20)):
        parser.add_argument(f"--{name}", type=int, default=count)
    options = parser.parse_args()
    with make_site() as made, run_node(*made) as node:
        rows = node.in_client(lambda: list(measure_idle_delay(node)))
        during_changes, note = node.in_client(lambda: measure_connections(node, options.lookups, options.changes))
        for replaces_table in (False, True) if options.restarts else ():
            measure_restarts(node, options.restarts, replaces_table=replaces_table)
    header = ("lookup", "time, ms", "without the policy, ms", "added delay, ms", "99th percentile of the time, ms")
    report_tables(Table("egress-by-name", header, [*rows, *during_changes], [note]))


def time_lookup(server: str, number: int, version: int = 4, *, tcp: bool = False, domain: str = "example.com") -> float:
    """Return the milliseconds of a lookup, with TCP's handshake. Raises TimeoutError."""
    started = time.perf_counter()
    with open_client(server, tcp=tcp, timeout=_LOOKUP_TIMEOUT_S) as client:
        query_name(client, f"n{number}.{domain}", version)
        return (time.perf_counter() - started) * 1000


def summarise_delay(label: str, held: list[float], reference: list[float]) -> Sequence[Value]:
    return label, median(held), median(reference), median(held) - median(reference), quantiles(held, n=100)[-1]


def measure_idle_delay(node: Node) -> Iterator[Sequence[Value]]:
    """Yield the row of each kind of lookup."""
    pid = node.await_learning()
    cpu_s = read_cpu_seconds(pid)
    for tcp, is_new in itertools.product((False, True), repeat=2):
        numbers = [next(NUMBERS) if is_new else 1 for _ in range(1000)]
        pairs = [[time_lookup(server[0], number, tcp=tcp) for server in (SERVICE, OTHER_SERVICE)] for number in numbers]
        label = f"{'TCP' if tcp else 'UDP'}, {'new' if is_new else 'known'} address"
        yield summarise_delay(label, [pair[0] for pair in pairs], [pair[1] for pair in pairs])
    print(f"learner: {(read_cpu_seconds(pid) - cpu_s) * 250:.0f} µs of CPU time a lookup, {read_rss(pid):.0f} MB")


def change_policy(node: Node, number: int) -> None:
    """Alternately change the names of the client's own policy, and another pod's policy."""
    if number % 2:
        changed = make_policy(*PATTERNS, f"name{number}.example.net")
    else:
        changed = policy("other", {"matchLabels": {"app": f"app{number}"}})
    node.api.objects.put("networkpolicies", changed)


def measure_connections(node: Node, lookups: int, changes: int) -> tuple[list[Sequence[Value]], str]:
    """Look up new addresses and connect at once. Returns the rows of the delays, and a sentence about failures."""
    commits, started = node.daemon.status()["commits"], time.monotonic()
    failures, changed = 0, 0
    delays: dict[bool, tuple[list[float], list[float]]] = {False: ([], []), True: ([], [])}
    for index, (family, tcp, version) in zip(range(lookups), itertools.cycle(_WAYS), strict=False):
        time.sleep(max(0.0, started + index / lookups * changes * _CHANGE_INTERVAL_S - time.monotonic()))
        if changed * lookups <= index * changes:
            change_policy(node, changed := changed + 1)
        number = next(NUMBERS)
        try:
            delays[tcp][0].append(time_lookup(SERVICE[family], number, version, tcp=tcp))
            failures += not connects(get_outside(number, version))
        except TimeoutError:
            failures += 1
        delays[tcp][1].append(time_lookup(OTHER_SERVICE[family], number, version, tcp=tcp))
    commits = node.daemon.status()["commits"] - commits
    print(f"{changed} policy changes in {commits} commits")
    labels = {tcp: f"{'TCP' if tcp else 'UDP'}, new address, during policy changes" for tcp in delays}
    note = f"Of {lookups:,} connections right after a lookup, during {changed:,} policy changes, {failures:,} failed."
    return [summarise_delay(labels[tcp], *samples) for tcp, samples in delays.items()], note


def measure_restarts(node: Node, restarts: int, *, replaces_table: bool) -> None:
    """Restart weave-npc while the client looks up new addresses and connects to those that it knew before."""
    patterns = (*PATTERNS, "*.example.info")
    node.api.objects.put("networkpolicies", make_policy(*patterns))
    wait_until("the new name is allowed", lambda: node.in_client(lambda: is_allowed_after_lookup("example.info")), 30)
    known = [next(NUMBERS) for _ in range(_KNOWN_ADDRESSES)]
    node.in_client(lambda: [time_lookup(SERVICE[0], number, domain="example.info") for number in known])
    stop, gaps = threading.Event(), []
    with ThreadPoolExecutor(1) as pool:
        traffic = pool.submit(node.in_client, lambda: run_client(known, stop))
        try:
            for number in range(restarts):
                node.daemon.stop()
                if replaces_table:
                    node.api.objects.put("networkpolicies", make_policy(*patterns, f"name{number}.example.net"))
                started = time.monotonic()
                node.daemon.start(wait=False)
                wait_until("a response is held", lambda: has_queued_packets(node), 30, 0.01)
                gaps.append(time.monotonic() - started)
                node.daemon.await_ready()
        finally:
            stop.set()
        counts = traffic.result()
    lost = node.in_client(lambda: sum(not connects(get_outside(number)) for number in known))
    print(f"{restarts} restarts of weave-npc, which {'replaces' if replaces_table else 'keeps'} its table")
    print(f"  {counts['unanswered']} of {counts['lookups']} lookups unanswered; {counts['denied']} connections denied")
    print(f"  {lost} of {len(known)} addresses lost; learning again {median(gaps):.2f} s after the start (median)")


def has_queued_packets(node: Node) -> bool:
    """Whether the node's queue exists and has given an ID to a packet."""
    statistics = node.place.on_host("n1", Path("/proc/thread-self/net/netfilter/nfnetlink_queue").read_text)
    return any(int(line.split()[7]) for line in statistics.splitlines())


def run_client(known: list[int], stop: threading.Event) -> Counter[str]:
    counts: Counter[str] = Counter()
    for number, (family, tcp, version) in zip(itertools.cycle(known), itertools.cycle(_WAYS)):
        if stop.wait(0.004):
            break
        counts["lookups"] += 1
        try:
            time_lookup(SERVICE[family], next(NUMBERS), version, tcp=tcp)
        except TimeoutError:
            counts["unanswered"] += 1
        counts["denied"] += not connects(get_outside(number))
    return counts


def is_allowed_after_lookup(domain: str) -> bool:
    time_lookup(SERVICE[0], number := next(NUMBERS), domain=domain)
    return connects(get_outside(number))


if __name__ == "__main__":
    main()
