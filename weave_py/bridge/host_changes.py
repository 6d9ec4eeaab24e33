"""Detects changes to this host, so that periodic checks read interfaces and firewall rules only when they may differ.

Polling for a change takes microseconds, while a check takes milliseconds.
"""

import contextlib

from linux.netlink.rtnetlink.events import ROUTE_GROUPS, watch_interfaces
from linux.nft.wire import NftError, NftSession
from weave_py.bridge.firewall import forward_chain


class HostChanges:
    """Watches interfaces, addresses, the nftables ruleset and optionally routes, in the creating thread's namespace."""

    def __init__(self, *, routes: bool = False) -> None:
        self._rtnetlink = watch_interfaces(*ROUTE_GROUPS if routes else ())
        self._nftables: NftSession | None = None
        # Without nf_tables, every poll reports a change, and the checks then explain what is missing.
        with contextlib.suppress(OSError):
            self._nftables = NftSession()
        self._generation: int | None = None

    def close(self) -> None:
        self._rtnetlink.close()
        if self._nftables is not None:
            self._nftables.close()

    def poll_changes(self) -> bool:
        """Return whether anything may have changed since the last call. The first call returns True."""
        previous, self._generation = self._generation, self._read_generation()
        return self._rtnetlink.drain() or previous is None or previous != self._generation

    def _read_generation(self) -> int | None:
        """Return the generation ID of the ruleset; None if it is unknown. Legacy iptables has none."""
        if self._nftables is None or forward_chain.is_legacy_in_use():
            return None
        try:
            return self._nftables.get_generation()
        except NftError:
            return None
