"""What the flow cache does only for an upgrade from 0.2.0."""

import contextlib
import socket
from ipaddress import ip_address

from linux import sysctl
from linux.netlink.conntrack import Conntrack
from linux.netlink.links import list_host_addresses
from linux.nft.own_tables import FLOW_CACHE


def release_cached_connections() -> None:
    """Let resets close the conntrack entries that 0.2.0 has left with outdated sequence numbers.

    Call this before deleting that release's chain, which has handled the resets so far. Raises NftError, OSError.
    """
    if not FLOW_CACHE.has_chain("forward"):
        return
    own = {ip_address(address).packed for address in list_host_addresses()}
    with Conntrack() as conntrack:
        for entry in conntrack.list_entries():
            is_forwarded = own.isdisjoint((entry.original.source, entry.reply.source))
            if entry.original.protocol == socket.IPPROTO_TCP and is_forwarded:
                conntrack.forget_acknowledgements(entry)


def restore_other_sysctls(saved: dict[str, str], prefix: str, *, keep: str) -> None:
    """Restore the sysctl that 0.2.0 changed besides `keep`, and remove it from the `saved` values.

    A value that cannot be written stays there for `weave reset`.
    """
    for name in saved.keys() - {keep}:
        with contextlib.suppress(OSError):
            sysctl.write_or_raise(prefix + name, saved[name])
            del saved[name]
