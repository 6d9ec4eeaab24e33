"""What the monitor, the web UI and the doctor show of a host that has fallen silent, before its connections end."""

from itertools import permutations

import pytest

from bench.view import add_monitor
from mesh.base.names import PeerName, format_peer_name
from tests.mesh.failover.probed import SLEEVE, ProbedMesh
from tests.mesh.faults import Shape
from tests.mesh.nat.test_traversal import start_vpc
from tests.weave_py.shared.runtime.paths import BEHIND_NAT, ESTABLISHED, FAILED, make_path, make_report
from weave_py.router.addresses.problems import find_ring_problems
from weave_py.router.links.problems.failures import CUT_OFF
from weave_py.router.links.problems.mesh import find_failed_connections, find_one_sided_links
from weave_py.router.links.problems.paths import find_blocked_udp, find_lossy_links, find_nat_relays
from weave_py.router.monitor.diagnosis import diagnose_mesh
from weave_py.router.monitor.live import UpdateFeed
from weave_py.router.monitor.text import build_document
from weave_py.shared.runtime.check import CheckedHost

HUB, OFFICE, LAPTOP = 1, 2, 3
SLEEPER = make_path("direct")["Peer"]


def start_mesh(shape=Shape.FULL, size=3):
    """Return a mesh with traffic on every link, and its monitors by number."""
    mesh = ProbedMesh(shape, size)
    monitors = {number: add_monitor(mesh, node) for number, node in mesh.nodes.items()}
    for pair in permutations(mesh.nodes, 2):
        mesh.stream(*pair, answered=False)
    mesh.clock.run(5)
    return mesh, monitors


def cut_cable(mesh, number):
    for other in mesh.nodes.keys() - {number}:
        mesh.cut(number, other)


def isolate(mesh, number):
    cut_cable(mesh, number)
    mesh.clock.run(10)
    assert all(len(node.router.topology) == 3 for node in mesh.nodes.values()), "no connection has timed out"


def describe(monitor):
    return build_document(diagnose_mesh(monitor.list_shown_nodes(), monitor.ourself), monitor.ourself, 0.0)


def summarize(monitor):
    return describe(monitor)["Summary"]


@pytest.mark.release
def test_silent_host_is_gone_without_a_fault_until_it_answers():
    mesh, monitors = start_mesh()
    isolate(mesh, LAPTOP)
    for monitor in (monitors[HUB], monitors[OFFICE]):
        assert summarize(monitor) == "2 nodes, 1 link: 1 node gone"
        assert not list_missed(monitor)
        assert [peer["Name"] for peer in monitor.absent.report_silent_peers()] == [format_peer_name(PeerName(LAPTOP))]
    mesh.heal()
    assert mesh.clock.run(30, lambda: not any("gone" in summarize(monitor) for monitor in monitors.values()))


@pytest.mark.release
def test_owner_of_addresses_is_shown_from_the_moment_that_it_leaves_the_topology():
    mesh, monitors = start_mesh()
    monitor, topology = monitors[HUB], mesh.nodes[HUB].router.topology
    monitor.collector.owners = {PeerName(number): f"host{number}" for number in mesh.nodes}
    isolate(mesh, LAPTOP)
    monitor.tick = lambda: None
    assert mesh.clock.run(120, lambda: len(topology) == 2)
    assert summarize(monitor) == "2 nodes, 1 link: 1 node gone"


@pytest.mark.parametrize("says_goodbye", [False, True])
def test_router_that_stops_is_away_however_often_its_peers_report(says_goodbye):
    mesh, monitors = start_mesh()
    if says_goodbye:
        mesh.nodes[LAPTOP].router.say_goodbye()
        mesh.clock.run(0.05)
    mesh.nodes[LAPTOP].die()
    assert not mesh.clock.run(5, lambda: any(monitors[n].absent.report_silent_peers() for n in mesh.nodes), 0.05)
    assert [node.router.states.list_away() for node in mesh.nodes.values()] == [[LAPTOP]] * 2


def test_router_that_stops_is_not_silent_although_a_dead_host_lists_a_link_to_it():
    mesh, monitors = start_mesh(size=4)
    cut_cable(mesh, 4)
    mesh.clock.run(10)
    mesh.nodes[LAPTOP].die()
    assert not mesh.clock.run(5, lambda: monitors[HUB].absent.silent.refresh() != {4}, 0.05)


@pytest.mark.release
@pytest.mark.parametrize(("shape", "silent"), [(Shape.RING, {3}), (Shape.CHAIN, {3, 4, 5})], ids=["ring", "chain"])
def test_distant_dead_relay_is_silent_with_the_hosts_that_depend_on_it(shape, silent):
    """In the ring, its neighbours withdraw their links to it, since they have a detour."""
    mesh, monitors = start_mesh(shape, 5)
    cut_cable(mesh, 3)
    assert mesh.clock.run(10, lambda: monitors[HUB].absent.silent.refresh() == silent)
    assert not mesh.clock.run(
        10, lambda: monitors[HUB].absent.silent.refresh() != silent & mesh.nodes[HUB].router.names()
    )


def list_missed(monitor):
    monitor.absent.report_silent_peers()
    return [peer["Name"] for peer in monitor.absent.report_absent_peers() if peer["Missed"]]


def test_host_that_reaches_nobody_is_cut_off_until_a_peer_answers():
    mesh, monitors = start_mesh()
    monitor = monitors[LAPTOP]
    isolate(mesh, LAPTOP)
    assert summarize(monitor).startswith("1 node, 0 links") and monitor.absent.check_cut_off()
    assert not any(node["Links"] for node in describe(monitor)["Nodes"])
    mesh.heal()
    assert mesh.clock.run(30, lambda: not monitor.absent.check_cut_off())


def test_links_that_stall_for_a_moment_cause_no_finding():
    """A link that loses only UDP looks like that, until an echo has returned over TCP."""
    mesh, monitors = start_mesh()
    hub, laptop = monitors[HUB], monitors[LAPTOP]
    hub.absent._sources = hub._sources._replace(on_kubernetes=True)
    mesh.clock.run(10)
    for other in (HUB, OFFICE):
        mesh.cut(LAPTOP, other)
    assert mesh.clock.run(10, hub.absent.report_silent_peers)
    assert not mesh.clock.run(2, lambda: list_missed(hub) or laptop.absent.check_cut_off())
    assert hub.absent.list_excused() == {LAPTOP} and mesh.clock.run(5, lambda: list_missed(hub))


def test_idle_host_finds_itself_cut_off_by_missed_heartbeats():
    mesh = ProbedMesh()
    monitor = add_monitor(mesh, mesh.nodes[HUB])
    mesh.clock.run(60)
    isolate(mesh, HUB)
    assert not monitor.absent.check_cut_off()
    for peer in (OFFICE, LAPTOP):
        mesh.find_path(HUB, peer, SLEEVE).on_heartbeat_missed()
    assert mesh.clock.run(10, monitor.absent.check_cut_off)


@pytest.mark.release
def test_hub_is_not_cut_off_when_its_peers_go_to_sleep_one_after_the_other():
    mesh, monitors = start_mesh()
    mesh.nodes[HUB].router.connection_maker.add_direct_peers([], replace=True)
    isolate(mesh, LAPTOP)
    mesh.clock.run(5)
    isolate(mesh, OFFICE)
    assert len(monitors[HUB].absent.report_silent_peers()) == 2 and not monitors[HUB].absent.check_cut_off()
    assert not mesh.clock.run(90, monitors[HUB].absent.check_cut_off), "nor while their connections time out"


@pytest.mark.release
def test_stalled_link_has_the_idle_ones_probed_so_that_they_stall_together():
    mesh = ProbedMesh(Shape.CHAIN)
    monitor = add_monitor(mesh, mesh.nodes[2])
    mesh.nodes[2].router.connection_maker.add_direct_peers([], replace=True)
    mesh.stream(2, 1)
    mesh.clock.run(60)
    isolate(mesh, 2)
    assert monitor.absent.check_cut_off()


@pytest.mark.release
def test_host_stays_cut_off_after_the_timeouts_while_a_lost_peer_owns_addresses():
    mesh, monitors = start_mesh()
    isolate(mesh, HUB)
    assert mesh.clock.run(90, lambda: not mesh.nodes[HUB].router.connections)
    assert not monitors[HUB].absent.check_cut_off()
    monitors[HUB].collector.owners = {PeerName(OFFICE): "office"}
    assert monitors[HUB].absent.check_cut_off()


@pytest.mark.parametrize("is_given", [False, True])
def test_silence_of_the_only_peer_cuts_a_host_off_only_if_it_was_given(is_given):
    mesh = ProbedMesh(size=2)
    monitor = add_monitor(mesh, mesh.nodes[1])
    mesh.nodes[1].router.connection_maker.add_direct_peers([], replace=True)
    mesh.nodes[1].connect([mesh.nodes[2]] * is_given)
    mesh.stream(1, 2)
    mesh.cut(1, 2)
    mesh.clock.run(10)
    assert monitor.absent.report_silent_peers() and monitor.absent.check_cut_off() is is_given


def test_given_peer_is_missed_although_it_was_connected_at_its_private_address(monkeypatch):
    sites, one, other = start_vpc(shares_network=True)
    monitor = add_monitor(sites, one)
    sites.clock.run(60)
    assert one.router.connections[other.number].address == "192.168.1.11:6783"
    monkeypatch.setattr(one.router.failover, "is_stalled", lambda connection: True)
    assert [peer["GivenAddress"] for peer in monitor.absent.report_silent_peers()] == ["198.51.100.2:6783"]


@pytest.mark.release
def test_dead_link_to_a_working_host_stays_broken():
    mesh, monitors = start_mesh()
    mesh.cut(OFFICE, LAPTOP)
    mesh.clock.run(10)
    for monitor in monitors.values():
        assert summarize(monitor) == "3 nodes, 3 links: 1 broken" and not monitor.absent.report_silent_peers()


def test_silent_host_is_a_fault_on_kubernetes():
    mesh, monitors = start_mesh()
    monitors[HUB].absent._sources = monitors[HUB]._sources._replace(on_kubernetes=True)
    isolate(mesh, LAPTOP)
    assert list_missed(monitors[HUB]) == [format_peer_name(PeerName(LAPTOP))]


@pytest.mark.parametrize(("reader", "silent"), [(OFFICE, HUB), (HUB, OFFICE)])
def test_report_has_the_address_of_a_silent_peer_only_while_it_is_given(reader, silent):
    mesh, monitors = start_mesh()
    mesh.nodes[reader].connect([mesh.nodes[silent]])
    isolate(mesh, silent)
    assert [peer["GivenAddress"] for peer in monitors[reader].absent.report_silent_peers()] == [f"10.0.0.{silent}:6783"]
    mesh.nodes[reader].router.connection_maker.add_direct_peers([], replace=True)
    assert [peer["GivenAddress"] for peer in monitors[reader].absent.report_silent_peers()] == [""]


def test_web_ui_loses_the_links_of_a_silent_host_and_gets_them_back():
    mesh, monitors = start_mesh()
    feed, rows = UpdateFeed(PeerName(HUB)), {}

    def count_links():
        update = feed.update(monitors[HUB].list_shown_nodes(), [], 0.0) or {}
        rows.update({row["name"]: len(row["ways"].replace(" ", "")) for row in update.get("nodes", ())})
        return [count for _, count in sorted(rows.items())]

    assert count_links() == [2, 2, 2]
    mesh.cut(LAPTOP, HUB)
    mesh.cut(LAPTOP, OFFICE)
    assert mesh.clock.run(10, lambda: count_links() == [1, 1, 0])
    mesh.heal()
    assert mesh.clock.run(30, lambda: count_links() == [2, 2, 2])


def examine(report, given=None):
    silent = {} if given is None else {"Silent": [{"Name": SLEEPER, "GivenAddress": given}]}
    checks = find_failed_connections, find_blocked_udp, find_nat_relays, find_lossy_links, find_one_sided_links
    return [found.what for check in (*checks, find_ring_problems) for found in check(CheckedHost(report | silent))]


@pytest.mark.parametrize(
    ("row", "path"),
    [(ESTABLISHED, make_path("direct", Loss=0.5)), (FAILED, BEHIND_NAT), (FAILED, BEHIND_NAT | {"AcrossNAT": False})],
    ids=["loss", "relay", "dial"],
)
def test_doctor_misses_a_silent_peer_only_if_it_was_given(row, path):
    report = make_report(row, path)
    assert examine(report) and not examine(report, "")
    assert examine(report, row.address) == [f"no connection to {row.address}: it answers neither this host nor a relay"]


def test_doctor_ignores_the_outdated_links_of_a_silent_peer():
    report = make_report(ESTABLISHED, make_path("direct"))
    ourself = report["Router"]["Name"]
    report["Router"]["Peers"] = [
        {"Name": SLEEPER, "NickName": "b", "UID": 1, "Connections": [{"Name": ourself}]},
        {"Name": ourself, "NickName": "a", "UID": 2, "Connections": []},
    ]
    assert examine(report) and not examine(report, "")


@pytest.mark.parametrize(
    ("plentiful", "cluster", "missed"), [(True, {}, 0), (False, {}, 1), (True, {"Cluster": {}}, 1)]
)
def test_doctor_misses_the_range_of_a_silent_peer_if_scarce_or_on_kubernetes(plentiful, cluster, missed):
    entries = [{"Peer": SLEEPER, "Nickname": "b", "Size": 64, "IsKnownPeer": True}]
    report = make_report(ESTABLISHED) | {"IPAM": {"Entries": entries, "RangeNumIPs": 256, "Plentiful": plentiful}}
    assert not examine(report | cluster) and len(examine(report | cluster, "")) == missed
    assert examine(report | cluster | {"CutOff": True}, "") == [CUT_OFF.text]
