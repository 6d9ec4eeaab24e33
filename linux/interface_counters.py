"""Reads the traffic counters of a network interface from /proc. Source: proc_net(5)."""

from pathlib import Path
from typing import NamedTuple


class InterfaceCounters(NamedTuple):
    rx_bytes: int
    rx_packets: int
    tx_bytes: int
    tx_packets: int
    tx_errors: int
    tx_drops: int


def read_interface_counters(name: str) -> InterfaceCounters | None:
    """Return the counters of an interface, or None if it does not exist. Raises OSError."""
    # Another interface's name may be any bytes.
    for line in Path("/proc/self/net/dev").read_text(encoding="utf-8", errors="surrogateescape").split("\n"):
        line_name, _, columns = line.partition(":")
        if line_name.strip() == name:
            values = [int(column) for column in columns.split()]
            return InterfaceCounters(*values[0:2], *values[8:12])
    return None
