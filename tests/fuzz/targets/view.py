"""Fuzz targets for the replicated tables: the mesh monitor, the bindings and the owners."""

import contextlib
import json
import zlib
from hashlib import blake2b

from mesh.base.names import PeerName
from mesh.gossip.replication import RepairRequest, Update, Updates, Version, VersionDigest
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import BindingCodec
from mesh.overlay.owners import OwnerCodec, OwnerTable
from mesh.topology.links import ListedLink
from mesh.topology.peers import PeerEntry
from tests.fuzz.target import Target
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.descriptions import parse_template
from weave_py.policy.model.objects import Describer, Node
from weave_py.router.monitor import journal, paths, search, text, wire
from weave_py.router.monitor.codec import MonitorCodec
from weave_py.router.monitor.diagnosis import diagnose_mesh
from weave_py.router.monitor.live import UpdateFeed
from weave_py.router.monitor.mesh import build_node
from weave_py.router.monitor.store import StateStore

_ONE, _TWO = PeerName(1), PeerName(2)


def _apply_monitor_update(data: bytes) -> None:
    """The input is JSON, which is compressed here, or a whole message."""
    codec, entries = MonitorCodec(_ONE), StateStore(_ONE, 1, float)
    for message in (b"\1" + zlib.compress(data), data):
        decoded = codec.decode(_TWO, message)
        for update in decoded.updates if isinstance(decoded, Updates) else ():
            entries.apply(update)
            if (whole := entries.full_state(update.version.origin)) is not None:
                codec.encode(Updates([Update(update.version, 0, whole)]))
        if decoded is not None:
            assert codec.decode(_TWO, codec.encode(decoded)) is not None
    for entry in entries.others.values():
        _show_parts(entry.fields)


def _show_parts(parts: wire.Fields) -> None:
    """Everything that readers get from a node's parts."""
    nodes = {
        name: build_node(
            PeerEntry(name, "node", 1, 1, 1, True, {other: ListedLink(other, "10.0.0.1:1", True, True)}), parts
        )
        for name, other in ((_ONE, _TWO), (_TWO, _ONE))
    }
    mesh = diagnose_mesh(nodes, _ONE)
    assert (text.format_overview(mesh, 0.0) + paths.describe_route(nodes, [_ONE, _TWO], _TWO)).encode().count(
        b"\x1b"
    ) == 0
    documents = (
        text.build_document(mesh, _ONE, 0.0),
        UpdateFeed(_ONE).update(nodes, [], 0.0),
        search.list_pods(nodes[_TWO], ()),
    )
    json.dumps([documents, search.search_mesh("1", nodes, (), ()), paths.find_pod(nodes, "1")], allow_nan=False)


def _merge_event_reply(data: bytes) -> None:
    """The input is the JSON of a node's events."""
    reply = wire.decode(b"\1" + zlib.compress(b'{"reply":1,"clock":1,"answer":%s}' % data))
    if isinstance(reply, wire.Reply):
        json.dumps(journal.merge_events(str, [(_TWO, reply.answer, 0.0)], []), allow_nan=False)


def _apply_owners(data: bytes) -> None:
    model = Model()
    model.set_watched_nodes(frozenset(), {})
    model.put_node(Node("n1", {}, frozenset(), frozenset(), "boot", describer=Describer(_VERSION.origin, "00" * 32)))
    table, message = OwnerTable(model.apply_publication), OwnerCodec().decode(PeerName(2), data)
    for update in message.updates if isinstance(message, Updates) else ():
        update.version.pack()
        table.apply(update)
    for host in list(table.hosts):
        table.drop(host)


def _parse_template(data: bytes) -> None:
    """Mutated rows would not get past the check of their digest."""
    text = data.decode("ascii", "ignore")
    with contextlib.suppress(ValueError):
        parse_template("#" + blake2b(text.encode(), digest_size=12).hexdigest(), text)


def _apply_bindings(data: bytes) -> None:
    table, codec = BindingTable(PeerName(1)), BindingCodec()
    message = codec.decode(PeerName(2), data)
    updates = message.updates if isinstance(message, Updates) else []
    for update in updates:
        table.apply(update)
    assert codec.decode(PeerName(2), codec.encode(Updates(updates))) == Updates(updates)
    for origin in {update.version.origin for update in updates}:
        table.drop(origin)
    assert len(table) == 0


_UPDATE = (
    b'{"run":1,"base":0,"version":1,"clock":1.5,"changed":{"link:00:00:00:00:00:01":["established","sleeve","a",1,""],'
    b'"rate:00:00:00:00:00:01":[0.1,1,2.5,null],"about":["1","6",5,"x"],"space":["a",1,2,""],"pod:1":["10.0.0.1/8"],'
    b'"call:10.0.0.1:1":["failed","a"],"finding:1":["error","a","b","c","d","e","path","f g"],'
    b'"policy":["a","b"]},"gone":["b"]}'
)
_VERSION = Version(_TWO, 1, 1)
_VIEWS = [
    _UPDATE,
    b'{"want":1,"versions":[[1,2,3]]}',
    MonitorCodec(_ONE).encode(Updates([Update(_VERSION, 0, wire.StateUpdate(1, 0, 1, 1.0, {"a": (1,)}))])),
]
_BINDINGS = [
    BindingCodec().encode(VersionDigest(_TWO, 1)),
    BindingCodec().encode(RepairRequest([_VERSION])),
    BindingCodec().encode(Updates([Update(_VERSION, 0, {bytes(4): b"\2" * 6, bytes(16): bytes(6)})])),
]
_DESCRIBED = {
    "": "n1 boot 1 00",
    "#4435c4d392454a3a13b4bee5": '[{"a":"b"},[["p",6,1]],[1],[[6,1,1,"::1"]],[1],0,0]',
    "a/b": "u - ::1 4435c4d392454a3a13b4bee5 ",
}
_OWNERS = [
    OwnerCodec().encode(Updates([Update(_VERSION, 0, rows)]))
    for rows in ({"": "n1 boot 1", "a/b": "uid 10.32.0.1,fd00::1 "}, _DESCRIBED)
]

TARGETS = {
    "template": Target(_parse_template, seeds=[_DESCRIBED["#4435c4d392454a3a13b4bee5"].encode()]),
    "view": Target(_apply_monitor_update, seeds=_VIEWS),
    "answer": Target(_merge_event_reply, seeds=[b'[[1.5,"link","00:00:00:00:00:01","up","",""]]']),
    "bindings": Target(_apply_bindings, seeds=_BINDINGS),
    "owners": Target(_apply_owners, seeds=_OWNERS),
}
