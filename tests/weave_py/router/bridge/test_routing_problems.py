"""The doctor's checks of routes that lead through the overlay."""

import json

import pytest

from lab.net import run_ip
from tests.namespaces import namespace, within
from weave_py.cli import doctor
from weave_py.router.bridge.problems.routing import find_absent_gateways, find_peers_behind_bridge
from weave_py.router.daemon.examine import run_checks
from weave_py.shared.runtime.check import Check, CheckedHost
from weave_py.shared.store.last_start import Encryption, StartRecord, write_record


@pytest.fixture
def laptop():
    """A host whose unmarked packets take the exit node 10.32.0.2."""
    with namespace() as name:
        run_ip(name, "link add weave up type bridge")
        run_ip(name, "address add 10.40.0.1/12 dev weave")
        run_ip(name, "route add default via 10.32.0.2 table 87")
        run_ip(name, "rule add not fwmark 0x57 lookup 87")
        yield name


@pytest.mark.parametrize(("flags", "count"), [({}, 1), ({"--fwmark": "0x58"}, 1), ({"--fwmark": "0x57"}, 0)])
def test_peer_whose_route_enters_the_bridge_is_reported_with_fwmark(
    laptop, tmp_path, monkeypatch, capsys, flags, count
):
    (tmp_path / "data.sqlite").touch()
    write_record(f"{tmp_path}/", StartRecord(flags, Encryption.OFF))
    rows = [{"Address": "198.51.100.2:6783", "State": "retrying"}, {"Address": "hub.invalid", "State": "failed"}]
    checks = [Check("connections", find_peers_behind_bridge)]
    monkeypatch.setattr("mesh.fwmark._mark", 0)
    monkeypatch.setattr(doctor, "fetch_report", lambda timeout: {"Router": {"Connections": rows}})
    monkeypatch.setattr(doctor.examine, "run_checks", lambda host: run_checks(host, checks))
    within(laptop, lambda: doctor.diagnose(db_prefix=f"{tmp_path}/", as_json=True))
    findings = json.loads(capsys.readouterr().out)["Findings"]
    assert ["198.51.100.2:6783" in row["What"] and "--fwmark" in row["Remedy"] for row in findings] == [True] * count


@pytest.mark.parametrize(("size", "is_known", "count"), [(3, False, 1), (2, False, 0), (3, True, 0)])
def test_route_through_an_absent_peer_is_reported(laptop, size, is_known, count):
    entry = {"Token": "10.32.0.0", "Size": size, "Peer": "a", "Nickname": "office1", "IsKnownPeer": is_known}
    findings = within(laptop, lambda: list(find_absent_gateways(CheckedHost({"IPAM": {"Entries": [entry]}}))))
    what = "the route to 0.0.0.0/0 leads through 10.32.0.2, an address of a(office1), which cannot be reached"
    assert [finding.what for finding in findings] == [what] * count
    forwarding = CheckedHost({"IPAM": {"Entries": [entry]}, "Absent": [{"Name": "a", "State": "router away"}]})
    assert not within(laptop, lambda: list(find_absent_gateways(forwarding)))
