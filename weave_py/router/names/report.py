"""The metrics of the DNS service."""

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

from weave_py.shared.runtime.metrics import MetricFamily, counter, gauge

if TYPE_CHECKING:
    from dns.service import DnsMetrics


def list_dns_families(statistics: DnsMetrics) -> Iterator[MetricFamily]:
    """The metrics of DNS: registered names, the server's counters, and the latency of upstream servers."""
    yield gauge("weave_dns_entries", "Number of DNS entries.", statistics.own)
    yield counter("weave_dns_events", "DNS queries, by result.", statistics.counts, "event")
    pending = statistics.pending
    yield gauge("weave_dns_upstream_pending", "Questions to upstream DNS servers without an answer yet.", pending)
    help_text = "Seconds until an upstream DNS server answered, including attempts at other servers."
    latency = MetricFamily("histogram", "weave_dns_upstream_seconds", help_text, [])
    total = 0
    for bound, count in statistics.latency:
        total += count
        latency.samples.append(("_bucket", {"le": "+Inf" if bound == math.inf else str(bound)}, total))
    latency.samples.extend((("_count", {}, total), ("_sum", {}, statistics.latency_sum)))
    yield latency
