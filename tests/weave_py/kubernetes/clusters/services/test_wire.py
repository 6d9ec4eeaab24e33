"""Messages of the channel `exports`, and what a gateway does with those beyond its limits."""

from ipaddress import ip_network
from unittest.mock import Mock

import pytest

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.gossip.replication import RepairRequest, Update, Updates, Version, VersionDigest
from tests.mesh.sim import Clock
from tests.vectors import load
from weave_py.kubernetes.clusters.member import Member, MemberView
from weave_py.kubernetes.clusters.services import table
from weave_py.kubernetes.clusters.services.catalog import Catalog
from weave_py.kubernetes.clusters.services.model import (
    Export,
    ExportedPort,
    ServiceChange,
    ServiceEndpoint,
    ServiceKey,
    ServiceSpec,
    Slice,
)
from weave_py.kubernetes.clusters.services.table import ExportTable
from weave_py.kubernetes.clusters.services.wire import ExportsCodec, Message

VECTORS = {vector["name"]: vector["text"] for vector in load("mesh", "exports.json")}
CODEC, PEER = ExportsCodec(), PeerName(2)
WEB, DB = ServiceKey("shop", "web"), ServiceKey("shop", "db")
WEB_SLICE = Slice("IPv4", (ExportedPort("http", "TCP", 8080),), (ServiceEndpoint("10.32.0.5"),))
WEB_CHANGE = ServiceChange(
    Export(1767225600, ServiceSpec(ports=(ExportedPort("http", "TCP", 80),))), {"0123456789": WEB_SLICE}
)
DB_SPEC = ServiceSpec(True, (), ("IPv6",), 60, "Local", "PreferClose")
DB_CHANGE = ServiceChange(
    Export(1, DB_SPEC, (("example.org/tier", "a"),), (("note", "é"),)),
    {"abcdef0123": None, "0123456789": Slice("IPv6", (), (ServiceEndpoint("fd32::5", "db-0"),))},
)
MESSAGES: dict[str, Message] = {
    "full": Updates([Update(Version(PEER, 7, 1), 0, {WEB: WEB_CHANGE})]),
    "delta": Updates([Update(Version(PEER, 7, 2), 1, {WEB: None, DB: DB_CHANGE})]),
    "digest": VersionDigest(PEER, 99),
    "request": RepairRequest([Version(PEER, 7, 1)]),
    "request own": RepairRequest(None),
}


@pytest.mark.parametrize("name", MESSAGES)
def test_message_equals_its_vector_in_both_directions(name: str) -> None:
    assert CODEC.encode(MESSAGES[name]) == VECTORS[name].encode()
    assert CODEC.decode(PEER, VECTORS[name].encode()) == MESSAGES[name]


def test_unknown_messages_and_fields_are_ignored() -> None:
    assert CODEC.decode(PEER, b'{"later":1}') is None
    assert CODEC.decode(PEER, VECTORS["full"].replace('"ports"', '"later":1,"ports"').encode()) == MESSAGES["full"]


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ('"shop"', '"../nodes"', "invalid namespace '../nodes'"),
        ('"web"', '"web\\n"', "invalid name"),
        ('"0123456789"', '"x"', "invalid slice ID"),
        ("8080", "65536", "invalid port 65536"),
        ("8080", "true", "invalid port True"),
        ('"10.32.0.5"', '"fd32::5"', "invalid IPv4 address"),
        ('"10.32.0.5",""', '"10.32.0.5","a.b"', "invalid hostname"),
        ('["10.32.0.5",""]', ",".join(['["10.32.0.5",""]'] * 1001), "more than 1000 endpoints"),
        ('"created"', f'"annotations":[["a","{"x" * 4096}"]],"created"', "more than 4096 characters of annotations"),
        ("2,7,1,0", "2,7,1,2", "invalid base 2"),
        ("{", "[" * 100_000, "invalid JSON"),
    ],
    ids=lambda text: text[:20],
)
def test_value_that_kubernetes_would_refuse_is_a_protocol_error(old: str, new: str, error: str) -> None:
    with pytest.raises(ProtocolError, match=error):
        CODEC.decode(PEER, VECTORS["full"].replace(old, new).encode())


def test_size_of_a_table_bounds_its_encoding_and_returns_to_zero() -> None:
    exports = ExportTable()
    empty = len(CODEC.encode(Updates([Update(Version(PEER, 7, 1), 0, {})])))
    for key, change in ((WEB, WEB_CHANGE), (DB, DB_CHANGE), (WEB, DB_CHANGE), (DB, None), (WEB, None)):
        exports.apply_change(key, change)
        size = len(CODEC.encode(Updates([Update(Version(PEER, 7, 1), 0, exports.list_as_changes())]))) - empty
        assert size <= exports.size <= 1.1 * size
    assert exports.endpoints == 0


@pytest.fixture
def catalog() -> Catalog:
    catalog = Catalog(PeerName(1), ExportTable(), Clock(), Mock(), Mock())
    west = Member("west", b"", (ip_network("248.0.0.0/12"),), PEER, is_reachable=True)
    catalog.set_members(MemberView(None, (west,)))
    return catalog


def test_any_address_that_a_peer_sends_ends_up_in_its_alias(catalog: Catalog) -> None:
    slices = {**DB_CHANGE.slices, "1111111111": WEB_SLICE._replace(endpoints=(ServiceEndpoint("192.0.2.1"),))}
    catalog.apply(Update(Version(PEER, 7, 1), 0, {WEB: WEB_CHANGE._replace(slices=slices)}))
    (source,) = catalog.list_sources(WEB, None, {})
    assert source.slices == {"1111111111": WEB_SLICE._replace(endpoints=(ServiceEndpoint("248.0.2.1"),))}


def test_table_that_grows_beyond_the_limit_is_dropped_until_the_next_full_state(
    catalog: Catalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "MAX_STATE_BYTES", 300)
    for number, changes in enumerate(({WEB: WEB_CHANGE}, {DB: DB_CHANGE}, {WEB: WEB_CHANGE})):
        catalog.apply(Update(Version(PEER, 7, number + 1), number, changes))
    assert (catalog.list_keys(), catalog.full_state(PEER)) == ([], None)
    catalog.apply(Update(Version(PEER, 7, 4), 0, {WEB: WEB_CHANGE}))
    assert catalog.full_state(PEER) == {WEB: WEB_CHANGE}
