"""Sleeve's TAP device, for tests without a router."""

import contextlib
import os

from weave_py.router.bridge.tap import join_bridge, lock_host


def open_tap(bridge: str, mtu: int, *, flood_unknown: bool = True) -> int:
    """Create the device and make it a port of the bridge, as a starting router does. Raises HostError."""
    with contextlib.ExitStack() as rollback:
        tap = lock_host()
        rollback.callback(os.close, tap)
        join_bridge(bridge, mtu, flood_unknown=flood_unknown)
        rollback.pop_all()
    return tap
