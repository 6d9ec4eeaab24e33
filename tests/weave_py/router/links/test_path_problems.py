"""The doctor's findings on lossy links, TCP and relays, and its lines on NAT."""

import pytest

from mesh.base.config import Limits
from mesh.base.status import ConnectionRow
from mesh.nat.status import SAME_NAT_REASON
from mesh.report import read_status
from tests.mesh.nat.sites import Nat, Sites
from tests.mesh.sim import Network
from tests.weave_py.shared.runtime.paths import BEHIND_NAT, ESTABLISHED, FAILED, WITHDRAWN, make_path, make_report
from weave_py.router.daemon.checks import CHECKS
from weave_py.router.daemon.examine import build_document, format_document, run_checks
from weave_py.router.links.datapaths.assembly import build_sections
from weave_py.router.links.problems.mesh import find_failed_connections
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.report import build_report


def examine(report):
    checks = [check for check in CHECKS if check.run.__module__.endswith((".paths", ".mesh"))]
    return build_document(run_checks(CheckedHost(report), checks))


@pytest.mark.parametrize(
    ("row", "path", "findings"),
    [
        (ESTABLISHED, make_path("direct", Loss=0.03), []),
        (
            ESTABLISHED,
            make_path("punched", Loss=0.1),
            ["warning the link to b loses 10% of its probes, there and back"],
        ),
        (ESTABLISHED, make_path("tcp", Reason="no UDP"), ["warning frames to b go over TCP, which is slow: no UDP"]),
        (ESTABLISHED, WITHDRAWN | {"Loss": 0.5}, ["warning frames to b are relayed via hub: UDP is not answered"]),
        (FAILED, BEHIND_NAT, ["warning frames to b are relayed via hub: hole punching failed"]),
        (
            FAILED,
            BEHIND_NAT | {"AcrossNAT": False},
            ["error no connection to 10.0.0.2:6783: dial tcp :0->10.0.0.2:6783: i/o timeout"],
        ),
        (
            FAILED._replace(info="Connection limit reached (2), retry: x"),
            BEHIND_NAT | {"AcrossNAT": False},
            ["error frames to b are relayed, because this router has reached its connection limit"],
        ),
    ],
    ids=["little loss", "loss", "tcp", "withdrawn", "behind NAT", "blocked without NAT", "limit"],
)
def test_each_kind_of_detour_has_one_finding(row, path, findings):
    assert [f"{found['Severity']} {found['What']}" for found in examine(make_report(row, path))["Findings"]] == findings


def test_pending_spare_connection_does_not_hide_the_frames_over_tcp():
    other = {"Peer": "00:00:00:00:00:03", "NickName": "hub", "Address": "10.0.0.3:6783"}
    report = make_report(ESTABLISHED._replace(state="pending"), WITHDRAWN, make_path("tcp", Reason="no UDP", **other))
    (finding,) = examine(report)["Findings"]
    assert finding["What"] == "frames to hub go over TCP, which is slow: no UDP; also affected: b"


def test_connection_to_a_neighbour_behind_the_same_gateway_shows_no_lack_of_udp():
    restarted = BEHIND_NAT | {"AcrossNAT": False, "Reason": "no TCP connection can be made"}
    assert examine(make_report(ESTABLISHED, restarted))["Findings"] == []


def test_relayed_office_is_no_error_at_its_public_or_private_addresses():
    sites = Sites()
    hub, office, laptop = sites.start_star(Nat.PORT_PRESERVING, Nat.SYMMETRIC)
    sites.add_host(beside=office).join(hub)
    sites.clock.run(300)
    report = build_report(read_status(laptop.router, str), build_sections(laptop.router), "")
    assert len([row for row in report["Router"]["Connections"] if row["State"] in ("failed", "retrying")]) == 3
    assert [found.what for found in find_failed_connections(CheckedHost(report))] == []


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("is_connected", [False, True])
def test_limit_is_named_by_a_router_that_does_not_dial(is_full, is_connected):
    report = make_report(ESTABLISHED, make_path("relayed", Address="", Connected=is_connected))
    report["Router"]["AtConnectionLimit"] = is_full
    codes = [found.code for found in find_failed_connections(CheckedHost(report))]
    assert codes == ["relayed-at-limit"] * (is_full and not is_connected)


@pytest.mark.parametrize("error", ["EOF", "read tcp 10.0.0.1:4->10.0.0.2:6783: read: connection reset by peer"])
@pytest.mark.parametrize(("kind", "code"), [("relayed", "closed-by-peer"), ("none", "connection-failed")])
def test_refused_end_suspects_the_limit_of_a_relayed_peer(error, kind, code):
    report = make_report(FAILED._replace(info=f"{error}, retry: x"), BEHIND_NAT | {"AcrossNAT": False, "Kind": kind})
    assert [found.code for found in find_failed_connections(CheckedHost(report))] == [code]


@pytest.mark.parametrize(("containers", "remedy"), [("10.0.0.0/12", "underlay"), ("10.32.0.0/12", "open the port")])
def test_peer_that_is_dialled_through_the_overlay_has_its_own_remedy(containers, remedy):
    host = CheckedHost(make_report(FAILED, BEHIND_NAT | {"AcrossNAT": False}) | {"IPAM": {"Range": containers}})
    (found,) = find_failed_connections(host)
    assert remedy in found.remedy


@pytest.mark.parametrize(
    ("state", "path", "is_advised"),
    [
        ("established", make_path("direct"), False),
        ("pending", make_path("direct"), True),
        ("established", make_path("tcp", Reason="no UDP"), True),
        ("established", WITHDRAWN, True),
    ],
)
def test_forwarded_tcp_port_gets_advice_only_if_udp_does_not_arrive(state, path, is_advised):
    caller = ConnectionRow(ESTABLISHED.address, False, state, ESTABLISHED.info, None)
    text = format_document(examine(make_report(caller, path, AcceptsConnections=True)), verbose=True)
    assert "public address 203.0.113.7, behind cone NAT" in text
    assert ("it has to forward UDP 6783 too" in text) == is_advised


def test_web_server_in_the_peers_place_is_named():
    header = " ".join(map(str, b"HTTP/"))
    row = ConnectionRow(
        FAILED.address, True, "failed", f"remote protocol header not recognised: [{header}], retry: x", None
    )
    (found,) = find_failed_connections(CheckedHost(make_report(row)))
    assert "a web server has answered" in found.remedy


def test_hosts_behind_one_nat_are_not_advised_to_forward_a_port():
    path = BEHIND_NAT | {"Reason": f"hole punching failed; {SAME_NAT_REASON}"}
    (found,) = examine(make_report(FAILED, path))["Findings"]
    assert "hairpinning" in found["Remedy"] and "forward" not in found["Remedy"]


@pytest.mark.parametrize(
    ("nat", "kind", "advice"),
    [
        ({}, "behind cone NAT (endpoint-independent mapping), port preserved", "allow outgoing TCP and UDP"),
        (
            {"Mapping": "endpoint-dependent", "PreservesPort": False},
            "behind symmetric NAT (endpoint-dependent mapping), port changed",
            "forward TCP and UDP 6783 on the gateway to 192.168.1.10",
        ),
        ({"Mapping": "unknown", "PreservesPort": None}, "behind NAT (it takes a second peer", "allow outgoing"),
        ({"Traversal": False}, "behind cone NAT", "NAT traversal is off"),
        ({"BehindNAT": False}, "no NAT", "open TCP 6783, and UDP 6783-6784"),
    ],
)
def test_public_address_kind_of_nat_and_ports_are_shown_without_a_finding(nat, kind, advice):
    document = examine(make_report(ESTABLISHED, **nat))
    first, second, _ = format_document(document, verbose=True).splitlines()
    assert first.startswith(f"network: public address 203.0.113.7, {kind}") and advice in second
    assert not document["Findings"]


@pytest.mark.parametrize("nat", [{"BehindNAT": None}, {"BehindNAT": False, "PublicAddresses": ["10.0.0.1"]}])
def test_host_within_a_private_network_gets_no_lines(nat):
    assert examine(make_report(ESTABLISHED, **nat))["Network"] == []


def examine_node(node):
    """Examine a simulated router, with the sections that its mesh monitor would add."""
    maker = node.router.connection_maker
    targets = {at: {"Peer": "", "NickName": "", "Given": at in maker.direct_addresses} for at in maker.list_errors()}
    report = build_report(read_status(node.router, str), build_sections(node.router), "")
    report |= {"FailedTargets": targets, "Converging": True}
    report["Router"]["Sparse"] = node.router.density.is_sparse
    return [finding["What"] for finding in examine(report)["Findings"]]


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("pause", [1, 8])
@pytest.mark.parametrize("rebooted", ["office", "neighbour", "laptop"])
def test_host_behind_nat_that_returns_causes_no_finding_while_its_links_form(rebooted, pause, seed):
    sites = Sites(seed)
    hub, office, laptop = sites.start_star(Nat.PORT_PRESERVING, Nat.PORT_PRESERVING)
    neighbour, cloud = sites.add_host(beside=office), sites.add_host()
    for node in neighbour, cloud:
        node.join(hub)
    sites.clock.run(60)
    node = {"office": office, "neighbour": neighbour, "laptop": laptop}[rebooted]
    node.router.say_goodbye()
    sites.clock.run(0.1)
    node.die()
    sites.clock.run(pause)
    sites.restart(node).join(hub)
    for _ in range(60):
        sites.clock.run(0.2)
        assert [what for each in sites.nodes.values() for what in examine_node(each)] == []


def test_idle_host_of_a_sparse_mesh_reports_the_neighbours_that_it_cannot_dial():
    network = Network(limits=Limits(sparse_above=8))
    hub, *others, blocked = (network.add(number) for number in range(1, 21))
    for node in others:
        network.tcp_drops |= {(node.number, blocked.number), (blocked.number, node.number)}
    for node in (*others, blocked):
        node.connect([hub])
    network.clock.run(40)
    assert blocked.router.density.is_sparse and list(blocked.router.connections) == [hub.number]
    assert any("no connection to" in what for what in examine_node(blocked))
