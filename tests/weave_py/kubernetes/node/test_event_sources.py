"""What becomes an Event: the journal's entries, the doctor's findings, and invalid policies."""

import asyncio
import logging
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from weave_py.kubernetes.node.journal_events import JournalEvents
from weave_py.kubernetes.node.problems import find_secret_problems
from weave_py.policy.components import PolicyEvents
from weave_py.policy.kinds import NETWORK_POLICY, POD
from weave_py.policy.model.cluster import Model
from weave_py.router.addresses.problems import find_absent_servers, find_ring_problems
from weave_py.router.daemon.problems.tasks import find_failed_tasks
from weave_py.router.links.problems.mesh import find_failed_connections
from weave_py.router.monitor.changes import diff_states
from weave_py.shared.kube_api.events import EventRecorder, Subject
from weave_py.shared.runtime.causes import merge_findings
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import ProblemType
from weave_py.shared.store.events import StoredEvent

WAITING = ProblemType("waiting", "ring", Severity.ERROR, "{count} requests wait", "wait")


class Recorder(EventRecorder):
    def __init__(self) -> None:
        super().__init__("n1", logging.getLogger())
        self.events: list[tuple[str, str, str]] = []

    def record_event(self, subject: Subject, reason: str, message: str, *, warning: bool = True) -> None:
        self.events.append((subject.name, reason, message))


def make_peers(*, has_stopped: bool = False, is_in_mesh: bool = False) -> Any:
    return SimpleNamespace(
        find_nickname={"p2": "n2"}.__getitem__,
        has_stopped_by_plan=lambda name: has_stopped,
        is_in_mesh=lambda name: is_in_mesh,
    )


def replay(*states: Any) -> list[tuple[str, str]]:
    """The reasons and messages of the Events for a node's successive states."""
    recorder = Recorder()
    journal = JournalEvents(recorder, make_peers(), list)
    for before, after in zip(({}, *states), states, strict=False):
        for entry in diff_states(before, after, 0, {} if "link:p2" in after else {"p2": "EOF"}):
            journal.on_entry(entry)
    return [event[1:] for event in recorder.events]


def replay_findings(*rounds, seconds=100):
    """The same for the doctor's findings, with this much time after each round."""
    recorder, findings = Recorder(), []
    journal = JournalEvents(recorder, make_peers(), lambda: findings)

    async def run_rounds():
        loop = asyncio.get_running_loop()
        with mock.patch.object(loop, "time", return_value=0) as clock:
            for found in rounds:
                findings[:] = found
                journal.on_entry(StoredEvent(0, "finding", "", ""))
                clock.return_value += seconds
                await asyncio.sleep(0)
                await asyncio.sleep(0)

    asyncio.run(run_rounds())
    return [event[1:] for event in recorder.events]


def test_link_gets_events_when_it_is_lost_and_when_it_works_again() -> None:
    pending = {"link:p2": ("pending", "none", "", 0, "", "10.0.0.2:6783")}
    working = {"link:p2": ("established", "fastdp", "", 1376, "", "10.0.0.2:6783")}
    assert replay(pending, working, {}, pending, working) == [
        ("LinkDown", "n2: link down: EOF"),
        ("LinkUp", "n2: link up, in the kernel"),
    ]


@pytest.mark.parametrize(
    ("seconds_away", "is_relayed", "reasons"), [(60, False, []), (100, False, ["LinkDown", "LinkUp"]), (100, True, [])]
)
def test_router_that_says_goodbye_gets_events_only_if_it_stays_away(seconds_away, is_relayed, reasons) -> None:
    working, recorder = {"link:p2": ("established", "fastdp", "", 1376, "", "10.0.0.2:6783")}, Recorder()
    journal = JournalEvents(recorder, make_peers(has_stopped=True, is_in_mesh=is_relayed), list)

    async def restart():
        with mock.patch.object(asyncio.get_running_loop(), "time", return_value=0) as clock:
            for before, after, seconds in ((working, {}, seconds_away), ({}, working, 100)):
                journal.on_entry(*diff_states(before, after, 0))
                clock.return_value += seconds
                await asyncio.sleep(0)
                await asyncio.sleep(0)

    asyncio.run(restart())
    assert [reason for _, reason, _ in recorder.events] == reasons


def failed(info: str) -> dict[str, Any]:
    return {"Router": {"Connections": [{"Address": "10.0.0.2:6783", "State": "failed", "Info": info}]}}


@pytest.mark.parametrize(
    ("find", "report", "reason"),
    [
        (find_failed_connections, failed("Unable to decrypt TCP msg"), "PasswordMismatch"),
        (find_failed_connections, failed("peer requested an unencrypted connection"), "PasswordMismatch"),
        (find_failed_connections, failed("dial tcp: connection refused"), "ConnectionFailed"),
        (find_failed_tasks, {"Problems": ["task dns ended with KeyError()"]}, "TaskFailed"),
        *(
            (find_secret_problems, {"Cluster": {"Secret": secret}}, "PasswordProblem")
            for state in ("stale", "missing", "rotating", "encrypting", "forbidden", "not stored")
            for secret in [{"Name": "weave-passwd", "State": state, "Waiting": ["n2"], "Error": ""}]
        ),
    ],
)
def test_finding_becomes_an_event_with_its_remedy(find: Any, report: Any, reason: str) -> None:
    (finding,) = find(CheckedHost(report=report))
    assert replay_findings([finding], []) == [
        (reason, f"{finding.what}; remedy: {finding.remedy}"),
        ("ProblemResolved", f"resolved: {finding.what}"),
    ]


@pytest.mark.parametrize("error", ["no working forwarders", "dial tcp: i/o timeout", "dial tcp: no route to host"])
def test_node_that_is_powered_off_causes_one_finding_and_no_event_of_the_doctor(error: str) -> None:
    entry = {"Peer": "p2", "Nickname": "n2", "IsKnownPeer": False, "Size": 8}
    report = {**failed(error), "IPAM": {"Entries": [entry], "RangeNumIPs": 16}, "CutOff": True}
    report["Silent"] = [{"Name": "p2", "GivenAddress": "10.0.0.2:6783"}]
    hosts = [CheckedHost({**report, "Cluster": {"DownNodes": down}}) for down in ({}, {"n2": "10.0.0.2"})]
    unnoticed, noticed = ([*find_failed_connections(host), *find_ring_problems(host)] for host in hosts)
    assert len(unnoticed) == 4
    assert "run 'kubectl delete node n2' and wait" in unnoticed[-1].remedy
    assert [one.remedy for one in noticed] == [
        "start it again; if it has left permanently, run 'kubectl delete node n2'"
    ]
    assert replay_findings(unnoticed, noticed, noticed, [], seconds=75) == []


def test_stopped_router_gets_its_event_while_another_node_is_powered_off() -> None:
    states = {"n2": "gone", "n3": "router away"}
    absent = [{"Name": name, "NickName": name, "State": state, "Missed": True} for name, state in states.items()]
    entries = [{"Peer": name, "Nickname": name, "IsKnownPeer": False, "Size": 8} for name in states]
    host = CheckedHost({"Absent": absent, "IPAM": {"Entries": entries, "RangeNumIPs": 16}, "Cluster": {}})
    findings = merge_findings([*find_absent_servers(host), *find_ring_problems(host)])
    assert [list(finding.peers) for finding in findings] == [["n2"], ["n3"]]
    ((_, text),) = replay_findings(findings)
    assert text.startswith("the router of n3 (n3) does not answer; remedy: ")


def test_finding_whose_count_changes_is_one_event() -> None:
    rounds = [[WAITING.describe(count=count)] for count in (2, 3, 4)]
    assert [reason for reason, _ in replay_findings(*rounds, [])] == ["ProblemFound", "ProblemResolved"]


def test_one_check_causes_at_most_five_events() -> None:
    findings = [WAITING.describe(str(number), count=1) for number in range(50)]
    assert len(replay_findings(findings, findings[::-1])) == 5


def test_invalid_policy_gets_one_event_on_the_node_and_on_each_local_pod_that_it_selects() -> None:
    model, recorder = Model(), Recorder()
    for name, node, app in (("web", "n1", "web"), ("remote", "n2", "web"), ("db", "n1", "db")):
        metadata = {"name": name, "namespace": "shop", "uid": name, "labels": {"app": app}}
        POD.apply(model, {"metadata": metadata, "spec": {"nodeName": node}, "status": {}})
    for name, cidr in (("bad", "10.0.0.300/8"), ("good", "10.0.0.0/8")):
        spec = {"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": [{"ipBlock": {"cidr": cidr}}]}]}
        NETWORK_POLICY.apply(model, {"metadata": {"name": name, "namespace": "shop"}, "spec": spec})
    refusals = PolicyEvents(model, "n1", recorder)
    refusals.record_new_refusals()
    refusals.record_new_refusals()
    assert [event[:2] for event in recorder.events] == [("n1", "PolicyRefused"), ("web", "PolicyRefused")]
    assert "shop/bad" in recorder.events[0][2] and "10.0.0.300/8" in recorder.events[0][2]


def test_peer_that_has_not_answered_yet_is_not_said_to_lack_the_password() -> None:
    secret = {"Name": "weave-mesh", "State": "encrypting", "Waiting": ["n2"], "Error": ""}
    report: Any = {"Cluster": {"Secret": secret}}
    (finding,) = find_secret_problems(CheckedHost(report=report))
    assert finding.what.endswith("not yet confirmed by n2")
