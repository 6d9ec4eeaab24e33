"""Makes the status records of a router (`mesh.base.status`)."""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from mesh.base.config import MAX_PROTOCOL_VERSION
from mesh.base.status import ConnectionRow, MeshStatus, PeerCounts, PeerLinkRow, PeerRow

if TYPE_CHECKING:
    from mesh.router import Router


def status(router: "Router", format_time: Callable[[float], str]) -> MeshStatus:
    """The status rows. `format_time` turns the scheduler's time into a date."""
    routes = router.fresh_routes()
    return overview(router, format_time)._replace(
        peers=tuple(_peer_rows(router)),
        unicast_routes=tuple(sorted(routes.unicast.items())),
        broadcast_routes=tuple((source, routes.broadcast(source)) for source in sorted(routes.cached_broadcasts())),
        overlay_diagnostics=router.overlay.diagnostics(),
        counts=None,
    )


def overview(router: "Router", format_time: Callable[[float], str]) -> MeshStatus:
    """The status with the numbers of peers and links in place of their long lists, for frequent requests."""
    config = router.config
    return MeshStatus(
        protocol_min_version=config.min_protocol_version,
        protocol_max_version=MAX_PROTOCOL_VERSION,
        encryption=config.encrypted,
        peer_discovery=config.discovery,
        name=config.name,
        nickname=config.nickname,
        port=config.port,
        peers=(),
        unicast_routes=(),
        broadcast_routes=(),
        connections=tuple(_connection_rows(router, format_time)),
        termination_count=router.termination_count,
        targets=router.maker.targets,
        overlay_diagnostics={},
        trusted_subnets=tuple(str(subnet) for subnet in config.trusted_subnets),
        counts=PeerCounts(len(router.topology), *router.topology.count_links()),
    )


def _peer_rows(router: "Router") -> Iterator[PeerRow]:
    ourself = router.ourself
    for name in sorted(router.topology.names(), key=lambda name: (name != ourself, name)):
        entry = router.topology.get(name)
        assert entry is not None
        nickname = router.topology.nickname
        links = tuple(
            PeerLinkRow(link.remote, nickname(link.remote), link.address, link.outbound, link.established)
            for link in sorted(entry.links.values(), key=lambda link: link.remote)
        )
        yield PeerRow(name, entry.nickname, entry.uid, entry.short_id, entry.version, links)


def _connection_rows(router: "Router", format_time: Callable[[float], str]) -> Iterator[ConnectionRow]:
    for name in sorted(router.connections):
        connection = router.connections[name]
        attrs = connection.overlay.attrs() if connection.overlay is not None else {"name": "none"}
        info = f"{attrs.get('name', 'none')!s:<6} {connection.label}"
        if router.config.encrypted:
            info = f"{'encrypted' if connection.encrypted_overlay else 'unencrypted':<11} {info}"
        state = "established" if connection.established else "pending"
        yield ConnectionRow(
            address=connection.address,
            outbound=connection.outbound,
            state=state,
            info=info,
            attrs=attrs,
            peer=name,
            bytes_in=connection.bytes_in,
            bytes_out=connection.bytes_out,
            key_renewals=0 if connection.renewal is None else connection.renewal.count,
        )
    yield from router.maker.rows(format_time)
