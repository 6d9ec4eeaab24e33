"""The metrics of address allocation."""

from collections.abc import Iterator, Mapping

from weave_py.shared.runtime.metrics import MetricFamily, gauge

_IPAM_GAUGES = (
    ("weave_max_ips", "Size of IP address space used by allocator."),
    ("weave_ipam_unreachable_count", "Number of unreachable peers."),
    ("weave_ipam_unreachable_percentage", "Percentage of IP addresses owned  by unreachable peers."),
    ("weave_ipam_pending_allocates", "Number of pending allocates."),
    ("weave_ipam_pending_claims", "Number of pending claims."),
    ("weave_ipam_disputes", "Number of ranges that peers dispute; their free addresses are not given out."),
    ("weave_ipam_withheld_ips", "Number of addresses not given out since their range is disputed."),
    ("weave_ipam_orphans", "Number of owners of addresses that are not seen on this host."),
    ("weave_ipam_ring_entries", "Number of entries of the ring of address ranges."),
)


def list_ipam_families(values: Mapping[str, float], prefix6: str) -> Iterator[MetricFamily]:
    """The metrics of IPAM. `values` is keyed by metric name; `prefix6` is the containers' IPv6 prefix, or empty."""
    yield gauge("weave_ips", "Number of IP addresses.", {"local-used": values["weave_ips"]}, "state")
    if prefix6:
        yield gauge("weave_ipv6", "1 where containers get IPv6 addresses; their prefix.", {prefix6: 1}, "prefix")
    yield from (gauge(name, help_text, values[name]) for name, help_text in _IPAM_GAUGES if name in values)
