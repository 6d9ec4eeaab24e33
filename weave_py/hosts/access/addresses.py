"""Decides which host or container has each address of the mesh. Sans-IO.

Bindings and DNS records end with their host's router, while its containers keep running. An address therefore keeps its
owner until that host is *settled*: its present router has had the time to send both. Otherwise each restart of a router
would end allowed connections.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from mesh.base.names import PeerName


class Owner(NamedTuple):
    """The interface that has an address."""

    host: PeerName
    # A container's MAC address in hexadecimal; empty for the host itself.
    mac: str = ""
    # A container's DNS names, without the mesh's domain.
    names: tuple[str, ...] = ()
    # The index of a local container's port on the bridge.
    port: int = 0


def decode_owner(fields: list[Any]) -> Owner:
    """Restore an owner from JSON."""
    host, mac, names, port = fields
    return Owner(host, mac, tuple(names), port)


def choose_owner(
    previous: Owner | None, claims: Mapping[PeerName, Owner], ourself: PeerName, is_settled: Callable[[PeerName], bool]
) -> Owner | None:
    """Return the owner of an address, given the hosts that claim it now.

    Of several claims, this host's counts, since its rules must protect that container. Else the address does not move.
    """
    sole = next(iter(claims.values())) if len(claims) == 1 else None
    owner = claims.get(ourself) or (claims.get(previous.host) if previous else None) or sole
    if previous is None or is_settled(previous.host):
        return owner
    if owner is None:
        return previous
    if (owner.host, owner.mac) == (previous.host, previous.mac):
        return owner._replace(names=tuple(sorted({*owner.names, *previous.names})))
    return owner
