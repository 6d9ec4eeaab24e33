"""Describes how frames reach each peer, and why: the source of status texts, metrics and events. Sans-IO."""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from functools import cached_property
from typing import NamedTuple

from mesh.base.names import PeerName, host_of
from mesh.base.status import ConnectionRow
from mesh.overlay.datapath_selection import PUNCHED_REASON, DataPathConnection
from mesh.overlay.tcp_path import TcpForwarder
from mesh.router import Router
from mesh.session.connection import Connection
from mesh.topology.links import links_to

# A link that has been pending for this many seconds is not merely being set up.
_SETUP_S = 5.0
_FAILED = ("failed", "retrying")


class PathKind(StrEnum):
    DIRECT = "direct"
    PUNCHED = "punched"
    TCP = "tcp"
    RELAYED = "relayed"
    NONE = "none"


class PeerPath(NamedTuple):
    """The way to one peer."""

    peer: PeerName
    kind: PathKind
    via: PeerName | None = None  # the first relay
    instead_of: PeerName | None = None  # the relay that the lowest name would give, if that is another
    reason: str = ""  # why there is no ordinary direct link; empty if none is expected, or if one is being set up
    address: str = ""  # of the connection or the target that stands for the peer in the status
    across_nat: bool = False
    # All addresses at which a peer without a connection is dialled, such as its gateway's and the one in its LAN.
    targets: tuple[str, ...] = ()


def list_peer_paths(router: Router) -> list[PeerPath]:
    """Return the paths to all other peers, by name."""
    describe = _PathDescriber(router).describe_path
    return [describe(name) for name in sorted(router.names()) if name != router.ourself]


def find_peer_path(router: Router, peer: PeerName) -> PeerPath | None:
    """Return the path to one other peer; None if it is unknown."""
    return _PathDescriber(router).describe_path(peer) if peer != router.ourself and router.knows(peer) else None


def list_stalled_neighbours(router: Router) -> list[PeerName]:
    """Return the neighbours whose links answer neither UDP nor TCP."""
    links = router.neighbours.items()
    return [name for name, link in links if router.failover.is_stalled(link) or _has_dead_tcp_path(link)]


def _has_dead_tcp_path(connection: Connection) -> bool:
    """Whether the link's frames go over TCP, and the peer's keep-alives have ended."""
    forwarder = connection.overlay.forwarder if isinstance(connection.overlay, DataPathConnection) else None
    return isinstance(forwarder, TcpForwarder) and forwarder.is_dead


class _PathDescriber:
    def __init__(self, router: Router) -> None:
        self._router = router

    def describe_path(self, peer: PeerName) -> PeerPath:
        router = self._router
        hop, connection = router.unicast(peer), router.connections.get(peer)
        if hop == peer and connection is not None:
            kind, reason = _classify_link(connection)
            return PeerPath(peer, kind, reason=reason, address=connection.address, across_nat=connection.punched)
        default = router.routes.default_hops.get(peer)
        path = PeerPath(peer, PathKind.NONE)
        if hop not in (None, peer):
            path = PeerPath(peer, PathKind.RELAYED, hop, None if default == hop else default)
        if connection is not None:
            return path._replace(reason=self._explain_unused_link(connection), address=connection.address)
        targets = self._list_targets(peer)
        target = targets[0] if targets else None
        path = path._replace(targets=tuple(row.address for row in targets))
        # Without discovery, only the given peers are expected to have links.
        nat_reason = router.nat.explain_missing_link(peer) if target or router.config.discovery else ""
        reason = "" if router.connection_maker.discovery.is_new(peer) else nat_reason or _explain_failure(target)
        return path._replace(reason=reason, address=target.address if target else "", across_nat=bool(nat_reason))

    def _explain_unused_link(self, connection: Connection) -> str:
        router = self._router
        status = router.failover.read_status(connection.name)
        if status is not None and status.reason:
            return status.reason
        if connection.goodbye or router.now() - connection.opened_at < _SETUP_S + router.congestion_delay():
            return ""
        return "the peer finds that UDP does not pass" if connection.established else "UDP does not pass"

    def _list_targets(self, peer: PeerName) -> list[ConnectionRow]:
        """Return the targets without a connection that have a host address under which others list the peer."""
        if self._router.density.is_sparse:
            return list(filter(None, [self._router.demands.describe_failure(peer)]))
        if not self._targets:
            return []
        return [self._targets[host] for host in dict.fromkeys(self._hosts.get(peer, ())) if host in self._targets]

    @cached_property
    def _targets(self) -> Mapping[str, ConnectionRow]:
        rows = self._router.connection_maker.status_rows(lambda when: "")
        # Of several targets on one host, a failed one explains more.
        return {host_of(row.address): row for row in sorted(rows, key=lambda row: row.state in _FAILED)}

    @cached_property
    def _hosts(self) -> Mapping[PeerName, Sequence[str]]:
        router, hosts = self._router, dict[PeerName, list[str]]()
        unconnected = router.names() - router.connections.keys() - {router.ourself}
        for entry in router.topology.entries():
            for link in links_to(entry.links, unconnected):
                hosts.setdefault(link.remote, []).append(host_of(link.address))
        return hosts


def _explain_failure(target: ConnectionRow | None) -> str:
    if target is None or target.state not in _FAILED:
        return ""
    return "no TCP connection can be made" if target.dial_failed else "the connection was refused or has ended"


def _classify_link(connection: Connection) -> tuple[PathKind, str]:
    if connection.punched:
        return PathKind.PUNCHED, PUNCHED_REASON
    if isinstance(connection.overlay, DataPathConnection) and connection.overlay.traits.is_last_resort:
        return PathKind.TCP, connection.overlay.traits.reason_for_use
    return PathKind.DIRECT, ""
