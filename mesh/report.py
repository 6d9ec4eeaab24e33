"""Makes the status rows (`mesh.base.status`) of the topology and of connections."""

from collections.abc import Iterator

from mesh.base.status import ConnectionRow, PeerLinkRow, PeerRow
from mesh.overlay.link_status import LinkStatus
from mesh.session.connection import Connection
from mesh.topology.peers import Topology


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
        key_renewals=0 if connection.rekeying is None else connection.rekeying.count,
    )
