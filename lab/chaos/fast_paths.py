"""Proves by the routers' counters that the flow cache and direct routing carry packets where they are on. Sans-IO."""

from collections import Counter
from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Any

from lab.chaos.checks import Snapshot
from lab.chaos.plan import Release


class FastPath(StrEnum):
    FLOW_CACHE = "the flow cache"
    DIRECT_ROUTING = "direct routing"


# Packets by host, fast path and, for direct routing, peer.
Counts = Mapping[tuple[int, FastPath, str], int]


def read_counts(reports: Mapping[int, Any]) -> Counts:
    """Return the packets that the fast paths of these hosts have carried."""
    counts = {}
    for host, report in reports.items():
        counts[host, FastPath.FLOW_CACHE, ""] = report.get("FlowCache", {}).get("Counts", {}).get("hits", 0)
        for link in (report["Router"].get("Fastdp") or {}).get("DirectRouting") or ():
            counts[host, FastPath.DIRECT_ROUTING, link["Peer"]] = link["Sent"]
    return counts


def has_programs(snapshot: Snapshot, host: int) -> bool:
    """With a password on a kernel without ESP, they run for the flow cache alone."""
    return snapshot.has_fastdp(host) or "Counts" in snapshot.reports[host].get("FlowCache", {})


def count_carried(before: Counts, after: Counts) -> Counter[tuple[int, FastPath]]:
    """Return the packets between two readings, by host and fast path. A counter that has fallen has started again."""
    carried: Counter[tuple[int, FastPath]] = Counter()
    for key, count in after.items():
        carried[key[:2]] += count - before.get(key, 0) if count >= before.get(key, 0) else count
    return carried


def check_use(snapshot: Snapshot, counts: Counts) -> Iterator[str]:
    """Since the snapshot, each fast path that is on has carried packets on each host that has a neighbour for it."""
    variant, carried = snapshot.variant, count_carried(read_counts(snapshot.reports), counts)
    modes = {
        FastPath.FLOW_CACHE: variant.flow_cache,
        FastPath.DIRECT_ROUTING: "off" if variant.password else variant.direct_routing,
    }
    fast = {host for host in variant.hosts if variant.release(host) is Release.CURRENT and has_programs(snapshot, host)}
    for host in sorted(fast):
        if (reported := snapshot.reports[host].get("FlowCache", {}).get("Mode", "off")) != variant.flow_cache:
            yield f"the flow cache of host {host} is {reported}, not {variant.flow_cache}"
        for path, mode in modes.items():
            if mode == "off" and carried[host, path]:
                yield f"{path} of host {host} is off, but has carried {carried[host, path]} packets"
            elif mode != "off" and not carried[host, path] and fast & snapshot.list_links(host).keys():
                yield f"{path} of host {host} has carried nothing since the mesh settled"
