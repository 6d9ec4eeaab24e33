"""Enlarges the kernel's ARP and ND tables.

All namespaces of a host share each table, and the overlay is one segment. So a table has an entry for each peer on the
underlay's segment, and for each pair of containers in contact. A hundred pods exceed the default in a mesh of any size,
and a full table drops packets. Only entries in use take memory. Source: arp(7).
"""

import logging

from linux import sysctl

ENLARGED_SIZE = 65536
# The kernel's defaults, and our values. The hard limit comes first, since it must not be below the soft one.
_DEFAULTS = {"gc_thresh3": "1024", "gc_thresh2": "512"}
_ENLARGED = {"gc_thresh3": str(ENLARGED_SIZE), "gc_thresh2": str(ENLARGED_SIZE // 2)}


def enlarge_neighbour_tables(log: logging.Logger) -> None:
    """Leave a table alone if the operator has chosen a size. Only the initial network namespace has these sysctls."""
    for family in ("ipv4", "ipv6"):
        directory = f"{family}/neigh/default"
        if all(sysctl.read(f"{directory}/{name}") == value for name, value in _DEFAULTS.items()):
            for name, value in _ENLARGED.items():
                sysctl.write(f"{directory}/{name}", value)
                if sysctl.read(f"{directory}/{name}") == value:
                    log.info("Raised net.%s.neigh.default.%s to %s", family, name, value)
