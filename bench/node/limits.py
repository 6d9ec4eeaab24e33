"""The phases of a run, the names of its results, and the limits that a large cluster must keep. No I/O."""

from collections.abc import Mapping

from bench.tables import Table, Value

# What each phase adds to the steady load, in the order in which they run.
PHASES = {
    "steady": "nothing",
    "restarts": "a distant router restarts every 10 s",
    "crashes": "the same, and its first pod has every node sweep its conntrack table",
    "neighbour": "one neighbour restarts, and asks for the whole state",
    "all": "a pod exchanges a message with a pod of every node every 10 s",
}
CPU, MEMORY, STALL = "both: CPU time, % of a core", "both: peak memory, MiB", "both: longest stall, ms"
RESETS, LOST_LINKS, UNREADY = "connections reset", "links lost", "times unready"
LINKS, SLOW_LINKS = "links", "links missing in the kernel"
API_BYTES, POD_EVENTS = "from the API server, kB/s", "events of other nodes' pods"
FLOODED = "ARP requests flooded, %"
DIRECT_TIME, LOST_PACKETS = "a new flow is direct after, s", "packets lost meanwhile"
ADD_TIME = "CNI ADD, ms"
# The results of each phase, by their names.
Results = Mapping[str, Mapping[str, float]]

_FAULTS = {RESETS: 0, LOST_LINKS: 0, UNREADY: 0, SLOW_LINKS: 0, POD_EVENTS: 0}
_RESTART_LIMITS = {CPU: 14.0, STALL: 200}
# These hold up to 2,000 nodes, and the stricter ones up to 1,000.
_LIMITS: Results = {
    "steady": {CPU: 10.0, MEMORY: 450, FLOODED: 1, DIRECT_TIME: 1, LOST_PACKETS: 0},
    "restarts": _RESTART_LIMITS,
    "crashes": _RESTART_LIMITS,
    "neighbour": {STALL: 200},
    "all": {CPU: 16.0, MEMORY: 600},
}
_STRICTER_LIMITS: Results = {"steady": {CPU: 6.8, MEMORY: 300}}
_NOTE = (
    "The password encrypts no frames, so the cost of ESP is missing. Two limits need several routers, so tests "
    "check them: a flow through NAT is direct within 5 s, and a new pod is known to every node within 5 s "
    "during restarts."
)


def compare_with_limits(nodes: int, results: Results) -> Table:
    """Return a table with each result beside its limit. The limits apply to a sparse mesh."""
    rows: list[list[Value]] = []
    for phase, values in results.items():
        limits = {**_FAULTS, **_LIMITS[phase], **(_STRICTER_LIMITS.get(phase, {}) if nodes <= 1000 else {})}
        for label, value in values.items():
            limit = limits.get(label)
            rows.append([phase, label, value, limit, "missed" if limit is not None and value > limit else ""])
    return Table(f"node-{nodes}", ["load", "measurement", f"{nodes:,} nodes", "at most", ""], rows, [_NOTE])
