"""The doctor's findings and remedies for connections with a small MTU."""

from typing import Any

import pytest

from sleeve.path import AEGIS, SECRETBOX
from weave_py.router.links.problems import mtu
from weave_py.shared.runtime.check import CheckedHost

PEER = "00:00:00:00:00:02"


def host(
    size: int, *, fast: bool = True, cipher: str | None = None, v6: bool = False, verified: bool = True
) -> CheckedHost:
    row = {
        "State": "established",
        "Info": f"sleeve {PEER}(host2)",
        "Address": "[fd99::2]:6783" if v6 else "10.0.0.2:6783",
        "Attrs": {"name": "sleeve", "mtu": size, "encrypted": bool(cipher)},
    }
    router: dict[str, Any] = {
        "Connections": [row],
        "Sleeve": {"Links": [{"Peer": PEER, "MTUVerified": verified, "Cipher": cipher}]},
        "Fastdp": {"Links": [{"Peer": PEER}]} if fast else None,
    }
    return CheckedHost({"Router": router})


@pytest.mark.parametrize(
    ("checked", "fitting", "needed"),
    [
        (host(1358), 1370, 1426),
        (host(1338, v6=True), 1350, 1446),
        (host(1334, cipher=SECRETBOX), 1333, 1463),
        (host(1318, cipher=AEGIS), 1333, 1463),
        (host(1358, fast=False), 1358, 1438),
    ],
)
def test_remedy_names_the_mtu_that_the_preferred_data_path_carries(
    checked: CheckedHost, fitting: int, needed: int
) -> None:
    (finding,) = mtu.compare_bridge_mtu(checked, 1376)
    assert f"--mtu {fitting}," in finding.remedy and finding.remedy.endswith(f"from 1420 to {needed}")
    assert not [
        *mtu.compare_bridge_mtu(checked, 65521),
        *mtu.compare_bridge_mtu(checked, fitting),
        *mtu.find_narrow_links(checked),
    ]


def test_remedy_never_names_an_mtu_that_ends_ipv6() -> None:
    for finding in (*mtu.compare_bridge_mtu(host(1218), 1280), *mtu.find_narrow_links(host(1218))):
        assert "launch" not in finding.remedy and "from 1280 to 1330" in finding.remedy
    assert [finding.severity for finding in mtu.find_narrow_links(host(1218))] == ["warning"]


def test_link_without_large_packets_is_an_error() -> None:
    (finding,) = mtu.find_narrow_links(host(474, verified=False))
    assert finding.severity == "error" and "small packets only" in finding.what


def test_remedy_leaves_room_for_esp_in_udp_only_if_plain_esp_is_blocked() -> None:
    for esp, largest in (({"Blocked": False}, 1373), ({"Blocked": True}, 1365), ({"SendsInUDP": True}, 1365)):
        checked = host(1374, cipher=SECRETBOX)
        checked.report["Router"]["Fastdp"]["Links"][0]["ESP"] = esp
        (finding,) = mtu.compare_bridge_mtu(checked, 1376)
        assert f"--mtu {largest}," in finding.remedy


@pytest.mark.parametrize(
    ("peer_mtu", "peer_fits", "problem", "findings"),
    [(1300, False, "", 1), (1300, True, "", 0), (0, False, "", 0), (8950, False, "", 0), (8950, False, "no BPF", 1)],
)
def test_unequal_mtus_are_reported_only_if_the_smaller_end_drops_packets(peer_mtu, peer_fits, problem, findings):
    link = {"Peer": PEER, "Address": "10.0.0.2", "PeerMTU": peer_mtu, "PeerFitsPackets": peer_fits}
    checked = CheckedHost(
        {"Router": {"Connections": None, "Fastdp": {"MTU": 1376, "Problem": problem, "Links": [link]}}}
    )
    assert len(list(mtu.find_unequal_mtus(checked))) == findings


@pytest.mark.parametrize(("bridge_mtu", "link_mtu", "remedies"), [(8905, 1376, []), (1376, 1350, ["1400 to 1426"])])
def test_narrow_fastdp_link_is_reported_only_below_the_usual_mtu(bridge_mtu, link_mtu, remedies):
    checked = host(link_mtu)
    checked.report["Router"]["Connections"][0]["Attrs"]["name"] = "fastdp"
    assert [found.remedy.rpartition("from ")[2] for found in mtu.compare_bridge_mtu(checked, bridge_mtu)] == remedies
