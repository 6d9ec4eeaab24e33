"""Chooses the bridge's MTU for `--mtu auto`. Source: docs/internals/data-paths.md, "MTU"."""

from collections.abc import Sequence

from fastdp.codec import DEFAULT_MTU, IPV6_EXTRA_BYTES, OVERHEAD_BYTES
from fastdp.esp import MAX_OVERHEAD_BYTES
from mesh.overlay.icmp import IPV6_MIN_MTU
from weave_py.bridge.device import MAX_TAP_MTU
from weave_py.bridge.ports.mtu import UnderlayLink

# If the underlay's MTU is at least this, it supports jumbo frames.
_MIN_JUMBO_MTU = 2000


def fastdp_mtu(underlay: UnderlayLink, *, esp: bool) -> int:
    """Return the largest container MTU that fastdp carries over an underlay, in bytes."""
    overhead = OVERHEAD_BYTES + (IPV6_EXTRA_BYTES if underlay.v6 else 0) + (MAX_OVERHEAD_BYTES if esp else 0)
    return min(underlay.mtu, MAX_TAP_MTU) - overhead


def choose_mtu(underlays: Sequence[UnderlayLink], *, esp: bool) -> int:
    """Return the largest MTU that fastdp carries over all underlays, but not less than the minimum of IPv6.

    Without jumbo frames it is at most the default, so that the host matches peers that have no `--mtu`. An underlay
    that is too small for IPv6 over fastdp is left to sleeve, which fragments.
    """
    largest = min((fastdp_mtu(underlay, esp=esp) for underlay in underlays), default=DEFAULT_MTU)
    if any(underlay.mtu < _MIN_JUMBO_MTU for underlay in underlays):
        largest = min(largest, DEFAULT_MTU)
    return max(largest, IPV6_MIN_MTU)
