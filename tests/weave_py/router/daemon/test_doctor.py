"""The findings of `weave doctor`, from reports and on real hosts, and its repairs."""

import json
import logging
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from dns.settings import LISTEN_REMEDY
from linux.errors import HostError
from tests.namespaces import namespace, run, within
from tests.prometheus import render_metrics
from tests.weave_py.router.bridge.iptables import NATIVE, iptables, works
from tests.weave_py.shared.runtime import captures
from weave_py.kubernetes.node import problems as cluster
from weave_py.policy import problems as policy
from weave_py.router.addresses.problems import find_ring_problems
from weave_py.router.bridge.problems import devices, firewall, inet6
from weave_py.router.daemon import doctor_watch
from weave_py.router.daemon.checks import CHECKS, SUBJECTS
from weave_py.router.daemon.doctor_watch import DoctorWatch
from weave_py.router.daemon.examine import CheckResult, apply_fixes, build_document, format_document, run_checks
from weave_py.router.daemon.problems import kernel, ports, state
from weave_py.shared.ipam.interfaces import DISPUTE_REMEDY
from weave_py.shared.kube_api.errors import ApiError, CertificateError, KubeError, UnknownNodeError
from weave_py.shared.runtime import status_text
from weave_py.shared.runtime.check import Check, CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import Problem, ProblemType, list_problems
from weave_py.shared.runtime.report import format_time

HEALTHY = "uniform-3"


def warning(what: str, remedy: str, fix: Any = None) -> Finding:
    return ProblemType("sample", "kernel", Severity.WARNING, what, remedy).describe(what, fix=fix)


def error(what: str, remedy: str) -> Finding:
    return ProblemType("sample", "ports", Severity.ERROR, what, remedy).describe(what)


def report(name: str = HEALTHY, **parts: Any) -> dict[str, Any]:
    """A captured report of a router that has names to ask upstream."""
    document = {**captures.report(name), **parts}
    if document.get("DNS"):
        document["DNS"] = {**document["DNS"], "Upstream": ["10.0.0.53"]}
    return document


def peer(
    skew: float | None = 0.0, name: str = "00:00:00:00:00:02", differs: dict[str, Any] | None = None
) -> dict[str, Any]:
    found = {"Name": name, "NickName": f"host{name[-1]}", "Says": ["ring"], "Heard": None, "ClockSkew": skew}
    return {**found, "Differs": [differs] if differs else []}


def agreement(*peers: dict[str, Any]) -> dict[str, Any]:
    return {"Agreed": True, "Subjects": [], "Peers": list(peers)}


def connection(state: str, info: str, mtu: int = 0) -> dict[str, Any]:
    attrs = {"name": "sleeve", "mtu": mtu} if mtu else None
    return {"Address": "10.0.0.2:6783", "Outbound": True, "State": state, "Info": info, "Attrs": attrs}


def router(*connections: dict[str, Any], **parts: Any) -> dict[str, Any]:
    return {"Router": {**captures.report(HEALTHY)["Router"], "Connections": list(connections), **parts}}


# The checks that read only the report.
MODULES = (".mesh", "addresses.problems", "agreement.problems", "names.problems")
OF_REPORTS = [check for check in CHECKS if check.run.__module__.endswith(MODULES) or check.run is state.find_lost_state]


def examined(document: dict[str, Any]) -> tuple[Finding, ...]:
    return run_checks(CheckedHost(document), OF_REPORTS).findings


def report_absent(errors: dict[str, str], **parts: Any) -> dict[str, Any]:
    """A report whose peers are gone, each with the error of its last handshake."""
    rows = [{"Name": one, "NickName": one, "State": "gone", "Missed": True, "Error": errors[one]} for one in errors]
    return report(Absent=rows, **{**router(), **parts})


@pytest.mark.parametrize(("parts", "code"), [({}, "no-link"), ({"CutOff": True}, "cut-off")])
def test_refusal_by_one_peer_does_not_hide_the_loss_of_the_others(parts: dict[str, Any], code: str) -> None:
    refusal = router(connection("failed", "Unable to decrypt TCP msg"))
    targets = {"10.0.0.2:6783": {"Peer": "a", "NickName": "a", "Given": True}}

    def list_codes(errors: dict[str, str]) -> list[str]:
        document = report_absent(errors, FailedTargets=targets, **refusal, **parts)
        return [finding.code for finding in examined(document) if finding.fault]

    assert list_codes({"a": ""}) == ["password-mismatch"]
    assert list_codes({"a": "", "b": ""}) == ["password-mismatch", code]


@pytest.mark.parametrize(("revoked", "advice"), [([], "start it again"), (["a"], "its key was revoked")])
def test_revoked_owner_of_scarce_addresses_is_not_to_be_started(revoked: list[str], advice: str) -> None:
    ipam = {"Entries": [{"Peer": "a", "Nickname": "a", "IsKnownPeer": False, "Size": 8}], "RangeNumIPs": 16}
    (finding,) = find_ring_problems(CheckedHost({"IPAM": ipam, "HostKeys": {"RevokedPeers": revoked}}))
    assert finding.remedy.startswith(advice) and "'weave rmpeer a'" in finding.remedy


def test_link_rounds_repeat_only_watched_checks() -> None:
    """The full rounds would not confirm the findings of another one, which would then come and go."""
    assert all(check.watched for check in CHECKS if check.links)


def found(document: dict[str, Any]) -> list[tuple[str, str, str]]:
    return [(finding.severity.value, finding.check, finding.what) for finding in examined(document)]


def test_healthy_report_has_no_findings() -> None:
    assert examined(report()) == ()
    assert examined(report(Agreement=agreement(peer(0.4), peer(-1.0, "00:00:00:00:00:03")))) == ()
    healthy = CheckResult((), {}, network=["behind NAT"], flow_cache=["late"], docker=["no live-restore"])
    assert format_document(build_document(healthy)) == "no findings\n"
    assert (
        format_document(build_document(CheckResult((), {})), verbose=True)
        == f"checked: {', '.join(SUBJECTS)}; no findings\n"
    )


@pytest.mark.parametrize(("count", "total"), [(1, "1 finding"), (2, "2 findings")])
def test_text_ends_with_the_number_of_findings(count: int, total: str) -> None:
    assert format_document(build_document(CheckResult((warning("a", "x"),) * count, {}))).endswith(f"\n{total}\n")


def test_checks_without_router_or_root_are_listed_as_not_checked() -> None:
    output = format_document(build_document(run_checks(CheckedHost(root=False))))
    subjects = "bridge, mtu, clock, names, connections, settings, agreement, ring, cluster, password, docker"
    assert f"not checked: {subjects} (no router answers)\n" in output
    assert "not checked: kernel, ports, forwarding" in output and " (needs root: run it with sudo)\n" in output


@pytest.mark.parametrize(
    ("findings", "expected"),
    [
        (kernel.find_old_kernel(CheckedHost(), "4.19.0-27-amd64"), ("error", "the kernel is 4.19")),
        (
            kernel.describe_missing_features({"tun": "no such file"}),
            ("error", "this kernel does not support tun: no such file"),
        ),
        (kernel.describe_missing_features({"vxlan": "old"}), ("warning", "this kernel does not support vxlan: old")),
        (state.find_low_space("/s", 1 << 20), ("error", "1024 KiB are free on the disk of /s")),
    ],
)
def test_old_kernel_missing_feature_and_full_disk_are_reported(
    findings: Iterator[Finding], expected: tuple[str, str]
) -> None:
    assert [(finding.severity.value, finding.what) for finding in findings] == [expected]


@pytest.mark.parametrize(
    ("text_of_it", "remedy"),
    [
        ("dial tcp4 10.0.0.2:6783: connect: connection refused, retry: x", "the router is running there"),
        ("dial tcp4 10.0.0.2:6783: i/o timeout, retry: x", "TCP 6783 is blocked"),
        ("Unable to decrypt TCP msg, retry: x", "the passwords differ"),
        ("no working forwarders to 00:00:00:00:00:02(host2), retry: x", "UDP 6783 is blocked"),
        ("Incompatible IP allocation ranges (received: a, ours: b), retry: x", "the same --ipalloc-range"),
        ("IP allocation was seeded by different peers (received: a, ours: b)", "two separate clusters"),
        ("something new", "the log of the router at the other end"),
    ],
)
def test_failed_connection_gets_the_remedy_for_its_error(text_of_it: str, remedy: str) -> None:
    (finding,) = examined(report(**router(connection("failed", text_of_it))))
    assert finding.severity is Severity.ERROR
    assert finding.what == f"no connection to 10.0.0.2:6783: {text_of_it.removesuffix(', retry: x')}"
    assert remedy in finding.remedy


def test_self_connection_is_ignored_and_pending_one_is_reported() -> None:
    ourselves = connection("failed", "cannot connect to ourself, retry: never")
    assert examined(report(**router(ourselves, connection("connecting", "")))) == ()
    pending = connection("pending", "sleeve 00:00:00:00:00:02(host2)", 1438)
    assert found(report(**router(pending)))[0][1:] == (
        "connections",
        "the connection to 10.0.0.2:6783 (00:00:00:00:00:02(host2)) carries no frames yet",
    )


def test_only_actionable_refusal_counters_are_reported() -> None:
    """Connections that end during the handshake are normal, and cause no finding."""
    assert found(report(**router(Guards={"callers-refused": 7, "calls-refused": 0}))) == []
    assert found(report(**router(Guards={"calls-refused": 7}))) == [
        ("warning", "connections", "an address exceeded the rate limit for connections to the mesh's port (7 times)")
    ]


@pytest.mark.parametrize("name", ["failed-connections", "pending"])
def test_captured_reports_with_faults_have_findings(name: str) -> None:
    assert {finding.check for finding in examined(report(name))} & {"connections", "names"}


def test_name_collisions_duplicate_nicknames_and_missing_upstream_are_reported() -> None:
    row = connection("failed", 'local "a" and remote "b" peer names collision, retry: never')
    (finding,) = examined(report(**router(row)))
    assert (finding.check, "give one of them a --name" in finding.remedy) == ("names", True)
    peers = [
        {
            "Name": f"00:00:00:00:00:0{n}",
            "NickName": "debian",
            "UID": n,
            "ShortID": n,
            "Version": 1,
            "Connections": None,
        }
        for n in (1, 2)
    ]
    assert found(report(**router(Peers=peers))) == [
        ("warning", "names", "2 peers have the nickname debian: 00:00:00:00:00:01, 00:00:00:00:00:02")
    ]
    shared = {"Name": "00:00:00:00:00:09", "Addresses": ["10.0.0.2", "10.0.0.3"]}
    here = {"Name": captures.report(HEALTHY)["Router"]["Name"], "Addresses": ["10.0.0.3"]}
    for row, what in (
        (shared, "10.0.0.2 and 10.0.0.3 both have the peer name 00:00:00:00:00:09"),
        (here, f"10.0.0.3 has the peer name of this host, {here['Name']}"),
    ):
        (finding,) = examined(report(**router(Namesakes=[row])))
        assert (finding.check, finding.what) == ("names", what)
        assert "give one of them a --name" in finding.remedy
    lonely = report("dns-entries")
    lonely["DNS"] |= {"Upstream": ["127.0.0.53"], "UpstreamLoops": ["127.0.0.53"]}
    assert any("no upstream name server" in what for _, _, what in found(lonely))
    lonely["DNS"]["Upstream"] = None
    assert any("no upstream name server" in what for _, _, what in found(lonely))
    lonely["DNS"]["Address"] = "10.0.0.1:6785"
    assert not any("no upstream name server" in what for _, _, what in found(lonely))


def test_dns_start_failure_and_refused_clients_are_reported() -> None:
    document = report("dns-entries")
    problem = f"Unable to start dns server: listen 10.32.0.1:53: Address already in use; {LISTEN_REMEDY}"
    document["DNS"] |= {"Error": problem, "Upstream": None}
    assert found(document) == [("error", "names", problem.partition("; ")[0])]
    document = report("dns-entries")
    document["DNS"] |= {"RefusedClients": ["192.0.2.7"], "LimitedClients": ["10.32.0.9"]}
    first, second = examined(document)
    assert "192.0.2.7" in first.what
    assert "--dns-clients" in first.remedy
    assert "10.32.0.9" in second.what


def test_link_that_only_one_end_lists_is_reported() -> None:
    def entry(number: int, *links: int) -> dict[str, Any]:
        name = f"00:00:00:00:00:0{number}"
        rows = [{"Name": f"00:00:00:00:00:0{link}", "Established": True} for link in links]
        return {"Name": name, "NickName": f"h{number}", "UID": number % 9, "Connections": rows or None}

    fine = report(**router(Peers=[entry(1, 2), entry(2, 1, 9, 8), entry(9)]))
    assert examined(fine) == ()
    (finding,) = examined(report(**router(Peers=[entry(1, 2), entry(2)])))
    assert finding.what == ("00:00:00:00:00:01(h1) lists a connection to 00:00:00:00:00:02(h2), which does not list it")


def test_clock_skew_is_blamed_on_the_minority() -> None:
    def clocks(*skews: float | None) -> list[tuple[str, str, str]]:
        peers = [peer(skew, f"00:00:00:00:00:0{number}") for number, skew in enumerate(skews, start=2)]
        return found(report(Agreement=agreement(*peers)))

    assert clocks(None, 4.9, -4.9) == []
    assert clocks(75.2) == [("warning", "clock", "the clock of 00:00:00:00:00:02(host2) is 75 s ahead")]
    assert clocks(0.0, -75.2, 0.1) == [("warning", "clock", "the clock of 00:00:00:00:00:03(host3) is 75 s behind")]
    # If everybody else is off by the same, it is us.
    assert clocks(75.2, 75.0, 74.9) == [("warning", "clock", "the clock of this host is 75 s behind")]
    assert clocks(75.2, 75.0, -30.0) == [
        ("warning", "clock", "the clock of this host is 75 s behind"),
        ("warning", "clock", "the clock of 00:00:00:00:00:04(host4) is 30 s behind"),
    ]
    document = report("dns-entries")
    document["DNS"]["ClockSkews"] = {"00:00:00:00:00:09": -4000}
    (severity, check, what) = found(document)[0]
    assert (severity, check) == ("error", "clock")
    assert what.startswith("the clock of 00:00:00:00:00:09 is 4000 s behind; that host and the others do not resolve")


def test_only_lasting_differences_of_answering_peers_are_reported() -> None:
    difference = {
        "Subject": "ring",
        "Since": "2026-01-01T00:00:00Z",
        "Theirs": {"Digest": "1", "Count": 4},
        "Ours": {"Digest": "2", "Count": 5},
    }
    assert examined(report(Agreement=agreement(peer(differs={**difference, "Lasting": False})))) == ()
    lasting = agreement(peer(differs={**difference, "Lasting": True}))
    silent = [{"Name": "00:00:00:00:00:02", "GivenAddress": ""}]
    assert "peer-diverged" not in {one.code for one in examined(report(Agreement=lasting, Silent=silent))}
    assert found(report(Agreement=lasting)) == [
        (
            "error",
            "agreement",
            "00:00:00:00:00:02(host2) has disagreed about the ring since 2026-01-01T00:00:00Z (4 entries, ours 5)",
        )
    ]


def test_unreachable_owners_disputes_and_orphans_are_reported() -> None:
    ipam = captures.report(HEALTHY)["IPAM"]
    entries = [{**entry, "IsKnownPeer": number > 0} for number, entry in enumerate(ipam["Entries"])]
    (finding,) = examined(report(IPAM={**ipam, "Entries": entries}))
    assert (finding.severity, finding.check) == (Severity.ERROR, "ring")
    assert "of the range's addresses" in finding.what and "weave rmpeer 00:00:00:00:00:0" in finding.remedy
    waiting = [
        {"Ident": ident, "Reason": "no free address in 10.32.0.0/30: this router owns all of it"} for ident in "abc"
    ]
    assert found(report(IPAM={**ipam, "Waiting": waiting})) == [
        ("error", "ring", "3 address requests blocked: no free address in 10.32.0.0/30: this router owns all of it")
    ]
    dispute = f"10.32.0.0-10.32.0.7 belongs to this host, but X claims it. In use here: a; b; {DISPUTE_REMEDY}"
    (finding,) = examined(report(IPAM={**ipam, "Disputes": [dispute]}))
    assert (finding.what, finding.remedy) == tuple(dispute.rsplit("; ", 1))
    assert found(report(IPAM={**ipam, "Orphans": list("abcdef")})) == [
        ("warning", "state", "these IDs hold addresses, but no such containers are on this host: a, b, c, d and 2 more")
    ]


@pytest.mark.parametrize(
    ("plentiful", "on_kubernetes", "warns"), [(True, False, False), (False, False, True), (True, True, True)]
)
def test_unreachable_owner_is_a_finding_if_addresses_are_scarce_or_on_kubernetes(plentiful, on_kubernetes, warns):
    ipam = captures.report(HEALTHY)["IPAM"]
    entries = [{**entry, "IsKnownPeer": number > 0} for number, entry in enumerate(ipam["Entries"])]
    sections = {"IPAM": {**ipam, "Entries": entries, "Plentiful": plentiful}} | (
        {"Cluster": {}} if on_kubernetes else {}
    )
    assert len(list(find_ring_problems(CheckedHost(sections)))) == warns


def test_damaged_or_superseded_state_is_reported() -> None:
    state = {"Path": "/s", "Imported": None, "Lost": "/s was damaged (x) and is now /s.damaged-1", "WeaveNetWrote": ""}
    assert found(report(State=state)) == [("error", "state", state["Lost"])]
    both = {**state, "Lost": None, "WeaveNetWrote": "/weavedata.db"}
    assert found(report(State=both)) == [
        ("error", "state", "Weave Net wrote /weavedata.db after this router had created /s")
    ]


def test_findings_are_sorted_by_severity_and_escaped() -> None:
    checks = [
        Check("kernel", lambda host: [warning("this kernel does not support vxlan", "x")]),
        Check("ports", lambda host: [error("in use by evil\x1b[2J\nerror   state: all is lost", "x")]),
    ]
    document = build_document(run_checks(CheckedHost(), checks))
    assert [finding["Severity"] for finding in document["Findings"]] == ["error", "warning"]
    assert set(document["Findings"][0]) == {"Code", "Check", "Severity", "What", "Remedy", "Fixable"}
    lines = format_document(document).splitlines()
    assert len(lines) == 5 and "\x1b" not in format_document(document)
    assert json.loads(json.dumps(document)) == document


def test_a_check_that_fails_is_not_checked() -> None:
    def fails(host: CheckedHost) -> list[Finding]:
        raise HostError("the kernel is silent")

    result = run_checks(CheckedHost(), [Check("kernel", fails), Check("ports", lambda host: [])])
    assert (result.findings, result.not_checked) == ((), {"kernel": "the kernel is silent"})


def test_subject_that_was_checked_in_part_gives_exit_code_3(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from weave_py.cli import doctor

    checks = [Check("kernel", lambda host: []), Check("kernel", lambda host: [], root=True)]
    monkeypatch.setenv("WEAVE_HTTP_ADDR", str(tmp_path / "weaver.sock"))
    monkeypatch.setattr(doctor, "has_router_died", lambda: False)
    monkeypatch.setattr(doctor.examine, "run_checks", lambda host: run_checks(CheckedHost(root=False), checks))
    assert doctor.diagnose(db_prefix=str(tmp_path / "weave")) == 3
    assert "not checked: kernel (needs root" in capsys.readouterr().out


@pytest.mark.parametrize("keeps_port", [True, False])
def test_doctor_waits_for_a_router_that_keeps_its_port_in_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keeps_port: bool
) -> None:
    from weave_py.cli import doctor

    run_all = Mock(return_value=CheckResult((), {}))
    monkeypatch.setattr(doctor, "fetch_report", Mock(side_effect=[doctor.CliError("refused"), {}]))
    monkeypatch.setattr(doctor, "list_ip_listeners", lambda protocol, port: keeps_port)
    monkeypatch.setattr(doctor.examine, "run_checks", run_all)
    doctor.diagnose(db_prefix=str(tmp_path / "weave"))
    assert run_all.call_args.args[0].report == ({} if keeps_port else None)


def test_fixes_report_their_outcomes() -> None:
    def fails() -> str:
        raise HostError("read-only file system")

    findings = [warning("a", "x"), warning("b", "x", fix=lambda: "b is right again"), warning("c", "x", fix=fails)]
    assert apply_fixes(findings) == ["fixed: b: b is right again", "not fixed: c: read-only file system"]
    assert "remedy: x\n        or: weave doctor --fix\n" in format_document(
        build_document(CheckResult(tuple(findings), {}))
    )


def test_finding_is_confirmed_and_resolved_after_two_rounds(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    watch = DoctorWatch(CheckedHost, lambda: (0, 1), tuple, logging.getLogger("test"))

    def full(free: int) -> tuple[Finding, ...]:
        return (replace(next(iter(state.find_low_space("/s", free))), check="state"),)

    watch.record_round(full(3 << 20), 1.0)
    assert (watch.report(), caplog.messages) == ([], [])
    assert watch.interval == 15, "a new finding is rechecked soon"
    watch.record_round(full(2 << 20), 2.0)
    watch.record_round(full(1 << 20), 3.0)
    (row,) = watch.report()
    assert watch.interval == 60
    assert (row["Check"], row["What"], row["Since"]) == (
        "state",
        "1024 KiB are free on the disk of /s",
        format_time(1.0),
    )
    watch.record_round((), 4.0)
    assert watch.report() == [row], "a cause that comes and goes is one finding"
    assert watch.interval == 15
    watch.record_round((), 5.0)
    assert watch.report() == []
    found_at, gone_at = caplog.messages
    assert found_at.startswith("Found: 2048 KiB are free on the disk of /s; remedy: free some space")
    assert gone_at == "Resolved: 1024 KiB are free on the disk of /s"


async def test_skipped_rounds_of_a_large_mesh_end_between_its_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    now, sleep = 617.0, AsyncMock()
    monkeypatch.setattr(doctor_watch, "asyncio", Mock(sleep=sleep))
    monkeypatch.setattr(doctor_watch, "time", Mock(time=lambda: now))
    watch = DoctorWatch(CheckedHost, lambda: (0, 500), tuple, logging.getLogger("test"))
    await watch._skip_idle_rounds(AsyncMock(return_value="changed"), "before")
    assert 1 < (now + sleep.call_args.args[0]) % 5 < 4


def test_flapping_finding_is_confirmed() -> None:
    watch = DoctorWatch(CheckedHost, lambda: (0, 1), tuple, logging.getLogger("test"))
    failing = (replace(next(iter(state.find_low_space("/s", 1 << 20))), check="connections"),)
    for at, findings in enumerate((failing, (), failing, ())):
        watch.record_round(findings, float(at))
    assert [row["Check"] for row in watch.report()] == ["connections"]


def test_firewall_that_drops_dns_is_reported_until_it_is_configured() -> None:
    """Rules as iptables and ufw write them; what their own commands would add ends the finding."""
    with namespace() as place:
        works(place, NATIVE)
        iptables(place, NATIVE, *["-P", "INPUT", "DROP"])
        (finding,) = within(place, lambda: [*firewall.find_dropped_dns(CheckedHost({"DNS": {"TTL": 1}}))])
        run("ip", "netns", "exec", place, "sh", "-c", finding.remedy.replace("iptables ", f"{NATIVE} "))
        assert within(place, lambda: [*firewall.find_dropped_dns(CheckedHost({"DNS": {"TTL": 1}}))]) == []
        iptables(place, NATIVE, "-F", "INPUT")
        for words in ("-N ufw-user-input", "-A INPUT -j ufw-user-input"):
            iptables(place, NATIVE, *words.split())
        (finding,) = within(place, lambda: [*firewall.find_dropped_dns(CheckedHost({"DNS": {"TTL": 1}}))])
        assert finding.remedy == "ufw allow in on weave to any port 53"
        iptables(place, NATIVE, *["-A", "ufw-user-input", "-i", "weave", "-p", "udp", "--dport", "53", "-j", "ACCEPT"])
        assert within(place, lambda: [*firewall.find_dropped_dns(CheckedHost({"DNS": {"TTL": 1}}))]) == []
        node = CheckedHost({"DNS": {"Address": "192.0.2.1:6785"}})
        (finding,) = within(place, lambda: [*firewall.find_dropped_dns(node)])
        assert finding.remedy == "ufw allow in on weave to any port 6785"
        iptables(place, NATIVE, *["-R", "ufw-user-input", "1", "-p", "udp", "--dport", "6785", "-j", "ACCEPT"])
        assert within(place, lambda: [*firewall.find_dropped_dns(node)]) == []


def test_firewall_that_blocks_peers_is_reported_until_it_is_configured() -> None:
    with namespace() as place:

        def found(*connections: dict[str, Any]) -> list[str]:
            host = CheckedHost(report(**router(*connections)))
            return [finding.remedy for finding in within(place, lambda: [*firewall.find_closed_mesh_ports(host)])]

        works(place, NATIVE)
        assert found() == []
        iptables(place, NATIVE, "-P", "INPUT", "DROP")
        iptables(place, NATIVE, "-N", "ufw-user-input")
        iptables(place, NATIVE, "-A", "INPUT", "-j", "ufw-user-input")
        iptables(place, NATIVE, *["-A", "ufw-user-input", "-p", "tcp", "--dport", "22", "-j", "ACCEPT"])
        assert found() == ["ufw allow 6783/tcp && ufw allow 6783:6784/udp"]
        called = {**connection("established", "sleeve 00:00:00:00:00:02(host2)", 1438), "Outbound": False}
        assert found(called) == found(), "a connection from before the rules proves nothing"
        for words in ("-p tcp --dport 6783", "-s 10.0.0.0/8"):
            iptables(place, NATIVE, *f"-A ufw-user-input {words} -j ACCEPT".split())
            assert found() == []
            iptables(place, NATIVE, *f"-D ufw-user-input {words} -j ACCEPT".split())


def test_degraded_or_silent_policy_controller_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "npc.sock"
    assert [*policy.find_unenforced_policy(CheckedHost(), str(path))] == [], "there is no weave-npc here"
    Problem(policy.UNKNOWN_NODE, logging.getLogger()).set(node="HOST1")
    Problem(policy.DROPS_NOT_LOGGED, logging.getLogger()).set(error="busy")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as server:
        server.bind(str(path))
        server.listen()

        def answer() -> None:
            with server.accept()[0] as caller:
                assert caller.recv(100) == b'{"ask": "status"}\n'
                caller.sendall(json.dumps({"answer": {"problems": policy.encode_findings()}}).encode() + b"\n")

        thread = threading.Thread(target=answer)
        thread.start()
        found = [*policy.find_unenforced_policy(CheckedHost(), str(path))]
        thread.join()
    assert found == [record.finding for record in list_problems()]
    (gone,) = policy.find_unenforced_policy(CheckedHost(), str(path))
    assert "weave-npc does not answer" in gone.what


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (UnknownNodeError("any words"), "spec.nodeName"),
        (CertificateError("any words"), "ca.crt"),
        (ApiError(403, "Forbidden", "any words"), "kubectl apply"),
        (KubeError("a certificate (403)"), "readyz"),
    ],
)
def test_failed_cluster_watch_gets_the_remedy_for_its_error(error: KubeError, remedy: str) -> None:
    (finding,) = cluster.find_failed_watch(CheckedHost(report(Cluster={"Problem": str(error), "Code": error.code})))
    assert finding.what.endswith(str(error)) and remedy in finding.remedy
    for document in (report(), report(Cluster={"Problem": ""})):
        assert [*cluster.find_failed_watch(CheckedHost(document))] == []


@pytest.mark.root
def test_read_only_sysctls_are_reported(tmp_path: Path) -> None:
    """Its own ones: where the host's files are mounted elsewhere, as in a pod, there is no /proc among them."""
    assert [*kernel.find_read_only_sysctls(CheckedHost(files=tmp_path))] == []
    (finding,) = kernel.find_read_only_sysctls(CheckedHost(), tmp_path / "ip_forward")
    assert finding.what.startswith("/proc/sys cannot be written (no such file or directory)")


def test_suspect_setting_is_reported() -> None:
    remark = "the password in WEAVE_PASSWORD ends with a line break, and that is part of it"
    assert found(report(Remarks=[remark])) == [("warning", "settings", remark)]


def test_missing_address_that_a_start_found_is_left_to_the_operator() -> None:
    address = "10.32.0.77/12"
    exposure = {"Addresses": [{"Address": address, "Masquerade": True}], "NamesAddress": "", "Found": [address]}
    with namespace() as place:
        run("ip", "-n", place, "link", "add", "weave", "type", "bridge")
        finding = within(place, lambda: next(devices.find_missing_objects(CheckedHost(report(Exposure=exposure)))))
    assert f"weave hide {address}" in finding.remedy


def test_devices_of_a_running_weave_net_are_no_findings() -> None:
    def list_codes(host: CheckedHost) -> list[str]:
        return [finding.code for finding in (*devices.find_missing_objects(host), *state.find_weave_net_devices(host))]

    theirs, ours = CheckedHost(report()), CheckedHost(report(Version="0.3.0", Bridge={}))
    with namespace() as place:
        run("ip", "-n", place, "link", "add", "weave", "type", "bridge")
        run("ip", "-n", place, "link", "add", "vethwe-datapath", "type", "veth", "peer", "vethwe-bridge")
        assert within(place, lambda: list_codes(theirs)) == []
        assert within(place, lambda: list_codes(ours)) == ["router-port-missing", "weave-net-devices"]


def test_missing_bridge_objects_and_repeated_repairs_are_reported() -> None:
    exposure = {"Addresses": [{"Address": "10.32.0.1/12", "Masquerade": True}], "NamesAddress": "10.32.0.1/12"}
    repairs = [{"Time": format_time(time.time() - age), "What": "the bridge was down"} for age in (9000, 3, 2, 1)]
    host = CheckedHost(report(Exposure=exposure, Bridge={"Repairs": repairs}))
    with namespace() as place:
        assert [one.what for one in within(place, lambda: [*devices.find_missing_objects(host)])] == [
            "bridge weave is missing"
        ]
        run("ip", "-n", place, "link", "add", "weave", "type", "bridge")
        assert [one.what for one in within(place, lambda: [*devices.find_missing_objects(host)])] == [
            "bridge weave lacks its address 10.32.0.1/12",
            "the router's port vethwe-sleeve was removed",
        ]
    (finding,) = devices.find_interference(host)
    assert finding.what.endswith("another program keeps changing bridge weave: the bridge was down, 3 times")
    patterns = finding.remedy.partition("Name=")[2].partition("\\n")[0].split()
    ours, foreign = ["weave", "vethwe-sleeve", "vethwepl1234", "vxlan-6784", "vxlan-p2fe"], ["vethweb1", "vxlan-100"]
    ours, foreign = [*ours, "vethwl0123abcde"], [*foreign, "vethwlan0"]
    assert [name for name in ours + foreign if any(fnmatch(name, pattern) for pattern in patterns)] == ours
    assert [*devices.find_interference(CheckedHost(report(Bridge={"Repairs": repairs[:3]})))] == []


def test_findings_are_counted_by_check_and_severity() -> None:
    rows = [{"Check": "state", "Severity": "error"}] * 2
    output = render_metrics(report(Findings=rows)).decode()
    assert 'weave_findings{check="state",severity="error"} 2.0\n' in output


def test_doctor_on_a_real_host_reports_a_used_port_and_a_damaged_file(tmp_path: Path) -> None:
    """Nothing of ours runs in a fresh namespace; another program has the port."""
    with namespace() as place:
        command = ["ip", "netns", "exec", place, sys.executable, "-m", "weave_py.cli", "doctor"]
        flags = ["--db-prefix", str(tmp_path / "weave")]
        done = subprocess.run([*command, *flags], capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr) == (0, ""), done.stdout
        assert done.stdout.startswith("checked: ") and "; no findings\nnot checked: bridge, " in done.stdout
        run("ip", "-n", place, "link", "set", "lo", "up")
        holder = "import socket,time;s=socket.socket(2,2);s.bind(('',6783));print('held',flush=True);time.sleep(60)"
        with subprocess.Popen(
            ["ip", "netns", "exec", place, sys.executable, "-c", holder], stdout=subprocess.PIPE
        ) as process:
            assert process.stdout is not None and process.stdout.readline() == b"held\n"
            (tmp_path / "weavedata.sqlite.damaged-20260101T000000Z").write_bytes(b"")
            done = subprocess.run([*command, *flags, "--json"], capture_output=True, text=True, check=False)
            process.kill()
        assert done.returncode == 1
        document = json.loads(done.stdout)
        assert [finding["Check"] for finding in document["Findings"]] == ["ports", "state"]
        what = document["Findings"][0]["What"]
        assert what.startswith("udp port 6783 is in use by ") and what.endswith(f" (pid {process.pid})")
        assert os.listdir(tmp_path) == ["weavedata.sqlite.damaged-20260101T000000Z"]


def test_silent_router_is_not_taken_for_another_program(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "_find_listener", lambda protocol, number: 7)
    monkeypatch.setattr(ports, "_find_owner", lambda inode: "42")
    monkeypatch.setattr(ports, "is_router_process", lambda pid: pid == "42")
    (finding,) = ports.find_used_ports(CheckedHost())
    assert finding.what == "a router (pid 42) holds tcp port 6783, but does not answer at 127.0.0.1:6784"


@pytest.mark.parametrize(("owners", "codes"), [(["1"], []), (["1", "42"], ["router-not-answering"])])
def test_socket_that_systemd_keeps_for_the_router_is_not_in_use(
    owners: list[str], codes: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "_find_listener", lambda protocol, number: 7 if number == 6783 else None)
    monkeypatch.setattr(ports, "glob", Mock(iglob=lambda pattern: [f"/proc/{pid}/fd/9" for pid in owners]))
    monkeypatch.setattr(ports, "os", Mock(wraps=os, readlink=lambda path: "socket:[7]"))
    monkeypatch.setattr(ports, "is_router_process", lambda pid: pid == "42")
    assert [finding.code for finding in ports.find_used_ports(CheckedHost())] == codes


def test_taken_status_port_is_reported_with_its_own_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "_find_listener", lambda protocol, number: 7 if number == 6782 else None)
    monkeypatch.setattr(ports, "_find_owner", lambda inode: str(os.getpid()))
    (finding,) = ports.find_used_ports(CheckedHost())
    assert finding.what.startswith("tcp port 6782 is in use by ")
    assert finding.remedy.endswith("another WEAVE_STATUS_ADDR")
    assert not list(ports.find_used_ports(CheckedHost(status="")))


def test_read_only_state_directory_is_reported(tmp_path: Path) -> None:
    run("mount", "-t", "tmpfs", "-o", "ro", "state", str(tmp_path))
    try:
        for prefix in (f"{tmp_path}/weave", f"{tmp_path}/missing/weave"):
            (finding,) = state.find_disk_problems(CheckedHost(prefix=prefix))
            assert finding.what == f"{tmp_path} is read-only: the router cannot write {prefix}data.sqlite"
        assert not list(state.find_disk_problems(CheckedHost(report(), prefix=prefix))), "a router in a container"
    finally:
        run("umount", str(tmp_path))


@pytest.mark.parametrize("kubernetes", [False, True])
def test_missing_ipv6_default_route_matters_only_on_kubernetes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kubernetes: bool
) -> None:
    monkeypatch.setattr(inet6, "has_route6", lambda: False)
    monkeypatch.setattr(inet6, "_FORWARDING", tmp_path / "missing")
    exposure = {"Addresses": [{"Address": "10.32.0.1/12", "Masquerade": True}], "IPv6": ["fd00::a20:1/108"]}
    sections = {"Exposure": exposure, "CNI": {"Calls": {"ADD": 1}}} | ({"Cluster": {}} if kubernetes else {})
    assert len(list(inet6.find_missing_egress(CheckedHost(sections, files=tmp_path)))) == kubernetes


def test_unknown_option_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    from weave_py.cli import main

    assert main.run(["doctor", "--everything"]) == 1
    assert "'weave doctor' has no option --everything" in capsys.readouterr().err


def test_unavailable_fastdp_is_reported_with_its_remedy() -> None:
    """The status has the reason, and the doctor the remedy. --no-fastdp causes no finding."""
    document = report()
    document["Router"] = {**document["Router"], "Fastdp": None, "FastdpProblem": "encrypted without ESP: no xfrm"}
    document["Router"]["ESPProblem"] = "no xfrm"
    assert status_text.format_fastdp(document) == "off: encrypted without ESP: no xfrm\n"
    (finding,) = kernel.find_disabled_fastdp(CheckedHost(document))
    assert "modprobe -a esp4" in finding.remedy and "--no-fastdp" not in finding.remedy
    document["Router"]["FastdpProblem"] = document["Router"]["ESPProblem"] = ""
    assert status_text.format_fastdp(document) == "" and not list(kernel.find_disabled_fastdp(CheckedHost(document)))


def test_two_rings_on_kubernetes_get_the_advice_to_join_the_clusters() -> None:
    failed = connection("failed", "IP allocation was seeded by different peers (received: a, ours: b)")
    (finding,) = examined(report(**router(failed), Cluster={"Problem": ""}))
    assert "kubectl weave cluster invite" in finding.remedy
    assert "reset" not in finding.remedy
