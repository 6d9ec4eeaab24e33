"""Checks of the fast paths: the kernel refuses the cache, TCP takes the full path, or the host's setup is bypassed."""

from collections.abc import Iterator, Mapping, Sequence

from weave_py.shared.runtime.check import Check, CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity, pluralize
from weave_py.shared.runtime.hooks import LIST_CHECKS, LIST_NOTES
from weave_py.shared.runtime.problems import ProblemType

# With `auto`, uncached TCP is expected on most hosts, and worth a finding only once it has cost some CPU seconds.
_MIN_FRAMES = 1_000_000
_FASTDP_COUNTERS, _SLEEVE_COUNTERS = ("out-unicast", "in-unicast"), ("frames-out", "frames-in")
_LIFETIME_DIFFERENCE = "cached flows notice a changed rule, route, next hop or conntrack entry up to 2 s late"
_PROTOCOL_DIFFERENCES = {
    "tcp": "TCP notices unannounced changes up to 30 s late, and may retransmit after segments with IP options",
    "udp": "a datagram can overtake a fragmented one",
}

FLOW_CACHE_UNAVAILABLE = ProblemType(
    "flow-cache-unavailable",
    "kernel",
    Severity.WARNING,
    "the flow cache cannot run, which costs CPU time: {error}",
    "fix this and restart the router; or start it with --flow-cache off",
    line="flow cache: containers take the full path: {error}",
)
FLOW_CACHE_SUSPENDED = ProblemType(
    "flow-cache-suspended",
    "kernel",
    Severity.WARNING,
    "the flow cache is suspended, which costs CPU time: {suspended}",
    "end that, or start the router with --flow-cache off",
)
FLOW_CACHE_FULL = ProblemType(
    "flow-cache-full",
    "kernel",
    Severity.WARNING,
    "the flow cache's table was full {count} times, which costs CPU time for new TCP connections",
    "keep the host below 65,536 open connections between containers",
)
TCP_NOT_CACHED = ProblemType(
    "tcp-not-cached", "kernel", Severity.WARNING, "TCP is not cached, which costs CPU time: {problem}", "{remedy}"
)
COUNTING_RULE_BYPASSED = ProblemType(
    "counting-rule-bypassed",
    "kernel",
    Severity.WARNING,
    "the flow cache bypasses {subject}, which therefore counts or logs too few packets",
    "if it must see every packet, start the router with --flow-cache off",
)
DIRECT_ROUTING_DROPS = ProblemType(
    "direct-routing-drops",
    "kernel",
    Severity.WARNING,
    "direct routing has dropped {count} packets that this host routed from its containers to those of a peer",
    "let the overlay carry them; if the host's routes are wanted, start the router with --direct-routing off",
)


def find_uncached_flows(host: CheckedHost) -> Iterator[Finding]:
    """Report flows that take the full path although the flow cache is not turned off."""
    cache, fastdp = host.sections.get("FlowCache"), host.sections.get("Router", {}).get("Fastdp")
    if cache is None:
        return
    is_required = cache["Mode"] == "on"
    # If there is no fastdp at all, that was chosen or is another check's finding.
    if cache["Problem"] and ("Ports" in cache or (fastdp and is_required)):
        yield FLOW_CACHE_UNAVAILABLE.describe(error=cache["Problem"])
    if is_required and cache.get("Suspended"):
        yield FLOW_CACHE_SUSPENDED.describe(suspended=cache["Suspended"])
    if count := cache.get("Counts", {}).get("table-full"):
        yield FLOW_CACHE_FULL.describe(count=count)
    if cache.get("TCPProblem") and (is_required or _count_frames(host) >= _MIN_FRAMES):
        yield TCP_NOT_CACHED.describe(problem=cache["TCPProblem"], remedy=cache["TCPRemedy"])


def _count_frames(host: CheckedHost) -> int:
    """Count the frames to and from peers, on both data paths that the cache serves."""
    router, frames = host.sections.get("Router", {}), 0
    if fastdp := router.get("Fastdp"):
        frames += sum(fastdp["Counts"].get(name, 0) for name in _FASTDP_COUNTERS)
    if sleeve := router.get("Sleeve"):
        for counts in (sleeve.get("Ended", {}), *(link["Counts"] for link in sleeve["Links"] or ())):
            frames += sum(counts.get(name, 0) for name in _SLEEVE_COUNTERS)
    return frames


def find_bypassed_rules(host: CheckedHost) -> Iterator[Finding]:
    """Report foreign rules that count or log packets, and so see only samples of cached flows."""
    cache = host.sections.get("FlowCache")
    if cache is None or not cache["Protocols"]:
        return
    for rule in cache.get("CountingRules", ()):
        yield COUNTING_RULE_BYPASSED.describe(rule)


def find_dropped_routed_packets(host: CheckedHost) -> Iterator[Finding]:
    """Report packets that direct routing dropped because the host itself routed them to a peer's containers."""
    fastdp = host.sections.get("Router", {}).get("Fastdp")
    if fastdp and (count := fastdp["Drops"].get("routed-by-host")):
        yield DIRECT_ROUTING_DROPS.describe(count=count)


def describe_differences(host: CheckedHost) -> list[str]:
    """Return how the cache on this host differs from the plain bridge, and which ports it leaves out."""
    cache = host.sections.get("FlowCache")
    if cache is None:
        return []
    effect = ", so the sequence numbers of uncached TCP connections are checked only by their endpoints"
    lines = [
        f"it has changed {name} from {value}{effect if name.endswith('be_liberal') else ''}"
        for name, value in cache.get("PreviousSysctls", {}).items()
    ]
    if cache["Protocols"] and cache.get("Ports"):
        differences = [_LIFETIME_DIFFERENCE, *(_PROTOCOL_DIFFERENCES[protocol] for protocol in cache["Protocols"])]
        lines.append(f"{'; '.join(differences)}. --flow-cache off avoids this")
    if cache["Protocols"] and (uncached := cache.get("UncachedPorts")):
        lines.append(f"it leaves out {pluralize(len(uncached), 'port')}; 'weave status flow-cache' has the reasons")
    return lines


@LIST_NOTES.register
def list_notes(host: CheckedHost) -> Mapping[str, Sequence[str]]:
    return {"FlowCache": describe_differences(host)}


@LIST_CHECKS.register
def list_checks() -> tuple[Check, ...]:
    return (
        Check("kernel", find_uncached_flows, router=True),
        Check("kernel", find_bypassed_rules, router=True),
        Check("kernel", find_dropped_routed_packets, router=True),
    )
