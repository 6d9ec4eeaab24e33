"""Makes the status (`mesh.base.status`) of a router, its topology and its connections."""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from mesh.base.config import MAX_PROTOCOL_VERSION
from mesh.base.interfaces import AttrValue
from mesh.base.status import ConnectionRow, MeshStatus, PeerCounts, PeerLinkRow, PeerRow
from mesh.nat.status import explain_translated_path
from mesh.router import Router
from mesh.session.connection import Connection
from mesh.topology.peers import Topology


class LinkStatus(NamedTuple):
    """The one record of a link. The report, metrics, mesh monitor and events are views of it."""

    state: str
    address: str
    path: str
    # Why a better data path fails. The best path through NAT has none, nor has a link on which none works.
    cause: str
    is_encrypted: bool
    nat: str  # `punched`, `nat` for another link through NAT, or empty
    round_trip: float | None  # for this and `loss`, see `ProbeStatus`
    loss: float | None
    attrs: Mapping[str, AttrValue]  # the active data path's own properties, which the status shows by name


def read_status(router: Router, format_time: Callable[[float], str]) -> MeshStatus:
    """Return the full status. `format_time` turns the scheduler's time into a date."""
    routes = router.fresh_routes()
    return read_overview(router, format_time)._replace(
        peers=tuple(peer_rows(router.topology)),
        unicast_routes=tuple(sorted(routes.unicast.items())),
        broadcast_routes=tuple((source, routes.broadcast(source)) for source in sorted(routes.cached_broadcasts())),
        overlay_diagnostics=router.overlay.diagnostics(),
        counts=None,
    )


def read_overview(router: Router, format_time: Callable[[float], str]) -> MeshStatus:
    """Return the status with the numbers of peers and links in place of their long lists, for frequent requests."""
    config, connections = router.config, map(router.connections.__getitem__, sorted(router.connections))
    encrypted = bool(router.passwords)
    rows = (connection_row(each, describe_link(router, each), show_encryption=encrypted) for each in connections)
    return MeshStatus(
        protocol_min_version=config.min_protocol_version,
        protocol_max_version=MAX_PROTOCOL_VERSION,
        encryption=encrypted,
        peer_discovery=config.discovery,
        name=config.name,
        nickname=config.nickname,
        port=config.port,
        peers=(),
        unicast_routes=(),
        broadcast_routes=(),
        connections=(*rows, *router.connection_maker.status_rows(format_time)),
        termination_count=router.termination_count,
        targets=router.connection_maker.direct_peers,
        overlay_diagnostics={},
        trusted_subnets=tuple(str(subnet) for subnet in config.trusted_subnets),
        counts=PeerCounts(len(router.topology), *router.topology.count_links()),
    )


def describe_link(router: Router, connection: Connection) -> LinkStatus:
    probes, crosses_nat = router.failover.read_status(connection.name), router.nat.crosses_nat(connection.name)
    attrs = connection.overlay.attrs() if connection.overlay is not None else {"name": "none"}
    path = str(attrs.get("name", "none"))
    nat = "punched" if connection.punched else "nat" if crosses_nat else ""
    nat_reason = explain_translated_path(path, translated=nat == "nat")
    has_cause = connection.established and not connection.punched and not nat_reason
    return LinkStatus(
        state="established" if connection.established else "pending",
        address=connection.address,
        path=path,
        cause=str(attrs.get("reason", "")) if has_cause else "",
        is_encrypted=connection.encrypted_overlay,
        nat=nat,
        round_trip=None if probes is None else probes.round_trip,
        loss=None if probes is None else probes.loss,
        attrs={**attrs, "reason": nat_reason} if nat_reason and "reason" in attrs else attrs,
    )


def peer_rows(topology: Topology) -> Iterator[PeerRow]:
    """The rows of all peers: ourselves first, then by name."""
    for entry in sorted(topology.entries(), key=lambda entry: (entry is not topology.ourself, entry.name)):
        links = tuple(
            PeerLinkRow(link.remote, topology.nickname(link.remote), link.address, link.outbound, link.established)
            for link in sorted(entry.links.values(), key=lambda link: link.remote)
        )
        yield PeerRow(entry.name, entry.nickname, entry.uid, entry.short_id, entry.version, links)


def connection_row(connection: Connection, link: LinkStatus, *, show_encryption: bool) -> ConnectionRow:
    info = f"{link.path:<6} {connection.label}"
    if show_encryption:
        info = f"{'encrypted' if link.is_encrypted else 'unencrypted':<11} {info}"
    return ConnectionRow(
        address=connection.address,
        outbound=connection.outbound,
        state=link.state,
        info=info,
        attrs=link.attrs,
        peer=connection.name,
        bytes_in=connection.bytes_in,
        bytes_out=connection.bytes_out,
        is_unlisted=connection.is_unlisted,
        key_renewals=0 if connection.rekeying is None else connection.rekeying.count,
    )
