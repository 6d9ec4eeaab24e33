"""Fuzz targets for Services between clusters: the gossip channel `exports`, and queries for clusterset.local."""

import json
import logging
from ipaddress import ip_network
from random import Random

from dns.clusterset import ClusterSetZone, Host, ImportedService, ServicePort
from dns.message import encode_name
from mesh.base.names import PeerName
from mesh.gossip.replication import Updates
from tests.fuzz.target import Target
from tests.mesh.sim import Clock
from tests.vectors import load
from weave_py.kubernetes.clusters.member import Member, MemberView
from weave_py.kubernetes.clusters.services.cache import ObjectCache
from weave_py.kubernetes.clusters.services.catalog import Catalog
from weave_py.kubernetes.clusters.services.imports import ImportPlan
from weave_py.kubernetes.clusters.services.merge import merge_sources
from weave_py.kubernetes.clusters.services.table import ExportTable
from weave_py.kubernetes.clusters.services.wire import ExportsCodec

_CODEC, _PEER = ExportsCodec(), PeerName(2)
_MEMBER = Member("west", b"", (ip_network("248.0.0.0/12"), ip_network("fd01::/108")), _PEER, is_reachable=True)
_SERVICE = ImportedService(hosts=[Host("db-0", "west", bytes(4), [ServicePort("sql", "TCP", 5432)])])


def _receive_exports(data: bytes) -> None:
    """Whatever is accepted can be sent again and imported."""
    message = _CODEC.decode(_PEER, data)
    if message is not None:
        assert _CODEC.decode(_PEER, _CODEC.encode(message)) == message
    if not isinstance(message, Updates):
        return
    catalog = Catalog(PeerName(1), ExportTable(), Clock(), lambda keys: None, logging.getLogger("exports"))
    catalog.set_members(MemberView(None, (_MEMBER,)))
    for update in message.updates:
        catalog.apply(update._replace(version=update.version._replace(origin=_PEER), base=0))
    for key in catalog.list_keys():
        merged = merge_sources(catalog.list_sources(key, None, {}))
        assert merged is not None
        for write in ImportPlan(key, merged, ObjectCache(), ("IPv4", "IPv6")).list_writes("v1alpha1", 0):
            json.dumps(write.body, ensure_ascii=False).encode()


def _answer_query(data: bytes) -> None:
    zone = ClusterSetZone(lambda namespace, name: _SERVICE, Random(1))
    zone.invalidate("shop", "db", exists=True)
    zone.is_loaded = True
    assert len(zone.answer(data, tcp=False) or b"") <= 1232


TARGETS = {
    "gossip": Target(_receive_exports, seeds=[vector["text"].encode() for vector in load("mesh", "exports.json")]),
    "query": Target(
        _answer_query,
        seeds=[
            b"\0\1\1\0\0\1\0\0\0\0\0\0" + (encode_name(f"{name}db.shop.svc.clusterset.local.") or b"") + b"\0\x21\0\1"
            for name in ("", "_sql._tcp.", "db-0.west.")
        ],
    ),
}
