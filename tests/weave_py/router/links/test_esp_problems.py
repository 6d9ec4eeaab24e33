"""What `weave doctor` and `weave status fastdp` report about ESP in UDP."""

from typing import Any

import pytest

from weave_py.router.daemon.checks import CHECKS
from weave_py.router.links.problems.paths import find_blocked_esp
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.status_text import format_fastdp


def make_report(*links: tuple[str, dict[str, Any] | None]) -> Any:
    empty = dict.fromkeys(("Problem", "Peers", "Transmit", "MACs", "Bypass", "DirectRouting"))
    rows = [{"Peer": address, "Address": address, "Reason": "", "ESP": esp} for address, esp in links]
    return {"Router": {"Peers": [], "Fastdp": {**empty, "Ports": [6784], "MTU": 1376, "Drops": {}, "Links": rows}}}


def describe_esp(receives: bool, *, sends: bool = False) -> dict[str, Any]:
    return {"ReceivesInUDP": receives, "SendsInUDP": sends}


def test_links_that_receive_plain_esp_cause_no_finding() -> None:
    report = make_report(
        ("10.0.0.2", None), ("10.0.0.3", {"Problem": "x"}), ("10.0.0.4", describe_esp(False, sends=True))
    )
    assert list(find_blocked_esp(CheckedHost(report))) == []
    assert list(find_blocked_esp(CheckedHost({"Router": {}}))) == []


def test_many_links_in_udp_are_one_finding() -> None:
    report = make_report(*((f"10.0.0.{number}", describe_esp(True)) for number in range(2, 8)))
    (finding,) = find_blocked_esp(CheckedHost(report))
    assert finding.what.startswith("IP protocol 50 is blocked from 10.0.0.2, 10.0.0.3, 10.0.0.4, 10.0.0.5 and 2 more")
    assert any(check.run is find_blocked_esp for check in CHECKS)


@pytest.mark.parametrize(
    ("receives", "sends", "ending"),
    [
        (False, False, "works, encrypted"),
        (True, False, "works, encrypted, ESP in UDP: IP protocol 50 is blocked from the peer"),
        (False, True, "works, encrypted, ESP in UDP: IP protocol 50 is blocked to the peer"),
        (True, True, "works, encrypted, ESP in UDP: IP protocol 50 is blocked from and to the peer"),
    ],
)
def test_status_names_the_directions_that_use_udp(receives: bool, sends: bool, ending: str) -> None:
    assert f" {ending}\n" in format_fastdp(make_report(("10.0.0.2", describe_esp(receives, sends=sends))))
