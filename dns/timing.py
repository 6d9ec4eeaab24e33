"""The intervals and timeouts of the DNS service, all in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # A query without a response goes to the next server after this time. One timer checks all queries at each tick.
    retransmit_s: float = 1.0
    forwarder_tick_s: float = 0.25
    # How long a server that timed out is queried last, and one that rejected EDNS is queried without it.
    slow_server_s: float = 10.0
    no_edns_s: float = 60.0
    # The interval of loop probes. A detected loop is remembered for two of them, since a probe may be lost.
    loop_probe_s: float = 60.0
    loop_memory_s: float = 130.0
    # An idle client connection is closed, so that others can have its slot (RFC 7766 §6.2.3).
    tcp_idle_s: float = 8.0
    # The served networks are scanned periodically, and sooner for a refused client, whose network may be new.
    network_scan_s: float = 30.0
    network_rescan_s: float = 1.0
    # The intervals at which a failed write to the journal is retried, and expired tombstones are purged.
    journal_retry_s: float = 5.0
    purge_s: float = 60.0


TIMING = Timing()
