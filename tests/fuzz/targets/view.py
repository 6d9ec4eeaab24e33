"""Fuzz targets for the replicated tables: the view of the mesh and the bindings."""

import zlib

from mesh.names import PeerName
from mesh.replication import Updates
from overlay.bindings import BindingTable
from overlay.bindings_wire import BindingCodec
from tests.fuzz.target import Target
from weave_py.view.codec import ViewCodec
from weave_py.view.entries import Entries


def _view(data: bytes) -> None:
    codec, entries = ViewCodec(PeerName(1)), Entries(PeerName(1), 1, float)
    for message in (b"\1" + zlib.compress(data), data):
        decoded = codec.decode(PeerName(2), message)
        for update in decoded.updates if isinstance(decoded, Updates) else ():
            entries.apply(update)
            entries.whole(update.version.origin)
        if decoded is not None:
            assert codec.decode(PeerName(2), codec.encode(decoded)) is not None


def _bindings(data: bytes) -> None:
    table, codec = BindingTable(PeerName(1)), BindingCodec()
    message = codec.decode(PeerName(2), data)
    updates = message.updates if isinstance(message, Updates) else []
    for update in updates:
        table.apply(update)
    assert codec.decode(PeerName(2), codec.encode(Updates(updates))) == Updates(updates)
    for origin in {update.version.origin for update in updates}:
        table.drop(origin)
    assert len(table) == 0


_UPDATE = b'{"run":1,"base":0,"version":1,"clock":1,"changed":{"link:a":["established",1.5,null]},"gone":["b"]}'

TARGETS = {"view": Target(_view, seeds=[_UPDATE]), "bindings": Target(_bindings)}
