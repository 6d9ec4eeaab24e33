"""The kinds of links in the mesh monitor's model and events, and the choice of relays by its round-trip times."""

import asyncio

import pytest

from bench.view import add_monitor
from mesh.base.names import PeerName, format_peer_name
from tests.mesh.sim import Network
from tests.weave_py.router.monitor.synthetic import SyntheticMesh
from weave_py.router.monitor.changes import diff_states
from weave_py.router.monitor.collect import _TCP_INFO
from weave_py.router.monitor.diagnosis import diagnose_mesh
from weave_py.router.monitor.paths import describe_route, trace_route
from weave_py.router.monitor.relay_metrics import parse_metrics
from weave_py.router.monitor.text import build_document, count_totals

LINK = ("established", "sleeve", "", 1414, "", "10.0.0.2:6783")
VIA = ("00:00:00:00:00:01", "hub", "hole punching failed", 1)


def test_document_has_the_kind_of_each_link_and_the_public_addresses():
    mesh = SyntheticMesh(15)
    mesh.spread_over_sites()
    nodes = mesh.list_nodes()
    document = build_document(diagnose_mesh(nodes, mesh.ourself), mesh.ourself, 0.0)
    assert {(link["Kind"], link["State"], link["Via"]) for link in document["Links"]} == {
        ("direct", "well", None), ("punched", "well", None), ("tcp", "poor", None), ("relayed", "poor", "node1"),
    }  # fmt: skip
    office = [node["NickName"] for node in document["Nodes"] if node["PublicAddress"] == "203.0.113.1"]
    assert len(office) == 6
    start, end = mesh.peers[6], mesh.peers[-1]
    assert "why relayed: hole punching failed" in describe_route(nodes, trace_route(nodes, start, end), end)


def test_totals_agree_with_the_document():
    mesh = SyntheticMesh(15)
    mesh.spread_over_sites()
    diagnosis = diagnose_mesh(mesh.list_nodes(), mesh.ourself)
    totals, document = count_totals(diagnosis), build_document(diagnosis, mesh.ourself, 0.0)
    assert (totals["Versions"].total(), totals["Links"].total()) == (15, len(document["Links"]))
    assert totals["Links"]["relayed"] == sum(link["Kind"] == "relayed" for link in document["Links"])
    assert totals["PoorLinks"] == sum(link["State"] != "well" for link in document["Links"])
    assert totals["ActiveIPs"] == sum(node["ActiveIPs"] for node in document["Nodes"]) > 0


@pytest.mark.parametrize(
    ("before", "after", "text"),
    [
        (
            {},
            {"link:b": (*LINK, 0, "", "punched")},
            "link up, in user space, hole-punched: NAT permits no TCP connection",
        ),
        ({"link:b": LINK}, {"link:b": ("established", "tcp", "no UDP", *LINK[3:])}, "path changed: over TCP: no UDP"),
        ({}, {"via:b": VIA}, "relayed via hub: hole punching failed"),
        ({}, {"via:b": (*VIA[:2], "", 0)}, "relayed via hub: it is the better of several relays"),
        ({"via:b": VIA}, {}, "no longer relayed via hub"),
    ],
)
def test_change_of_a_links_kind_is_an_event(before, after, text):
    assert [(event.peer, event.text) for event in diff_states(before, after, 0.0)] == [("b", text)]


def test_invalid_fields_give_no_metrics():
    fields = {"rate:x": (1.0,), "rate:00:00:00:00:00:02": ("slow",), "rate:00:00:00:00:00:03": (-1,), "relay": ("1",)}
    assert parse_metrics(fields) == ({2: 0.0, 3: 0.0}, False, False)


def test_routers_choose_the_near_relay_by_what_nodes_report():
    """Nodes 3 and 4 have links to 1 and 2 only. The slow link is between 1 and 4, so 3 has to learn of it."""

    async def simulate():
        network = Network()
        for number in (1, 2, 3, 4):
            network.add(number, discovery=False).connect(network.nodes[relay] for relay in (1, 2) if number > 2)
        assert network.clock.run(10, network.agree)
        monitors = {number: add_monitor(network, node) for number, node in network.nodes.items()}
        for number, monitor in monitors.items():
            monitor.collector._measure_link = lambda peer, *_, n=number: (
                0.15 if {n, peer} == {1, 4} else 0.01,
                0,
                0,
                0,
            )
        network.clock.run(30)
        assert network.nodes[3].router.unicast(PeerName(4)) == 2
        assert monitors[3].find_path(PeerName(4))[1:4] == ("relayed", 2, 1)
        assert monitors[1].store.others[3].fields[f"via:{format_peer_name(PeerName(4))}"][1] == "n2"
        assert trace_route(monitors[1].list_nodes(), PeerName(3), PeerName(4)) == [3, 2, 4]

    asyncio.run(simulate())


@pytest.mark.parametrize(("is_asleep", "reported"), [(False, 0.02), (True, 0.08)])
async def test_only_a_link_that_is_awake_follows_tcps_round_trip_time(is_asleep, reported):
    network = Network()
    node, other = network.add(1), network.add(2)
    node.connect([other])
    assert network.clock.run(10, network.agree)
    collector = add_monitor(network, node).collector
    collector.round_trips[PeerName(2)] = 0.1
    for now, microseconds in enumerate((80_000, 20_000)):
        collector._sources.service.tcp_info = lambda _, rtt=microseconds: _TCP_INFO.pack(rtt, 0, rtt, 0)
        fields = collector.collect_fields(now, measure=True)
        node.router.connections[PeerName(2)].is_asleep = is_asleep
    assert fields[f"rate:{format_peer_name(PeerName(2))}"][0] == reported


@pytest.mark.parametrize(
    ("settings", "mode"),
    [
        ({}, "disabled"),
        ({"passwords": (b"a",)}, "enabled"),
        ({"passwords": (b"a",), "password_optional": True}, "optional"),
    ],
)
async def test_encryption_is_optional_while_cleartext_is_accepted(settings, mode):
    network = Network()
    assert add_monitor(network, network.add(1, **settings)).collector.describe_encryption() == mode
