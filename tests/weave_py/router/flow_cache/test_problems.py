"""The doctor's findings and the status lines about the flow cache."""

from typing import Any

import pytest

from weave_py.router.flow_cache.problems import find_bypassed_rules, find_uncached_flows
from weave_py.router.flow_cache.report import format_flow_cache
from weave_py.shared.runtime.check import CheckedHost

UNCACHED_TCP = {"Protocols": ["udp"], "TCPProblem": "a setting is 0", "TCPRemedy": "set it"}
TCP_FINDING = "TCP is not cached, which costs CPU time: a setting is 0"
REFUSAL = "the flow cache cannot run, which costs CPU time: refused"


@pytest.mark.parametrize(
    ("mode", "cache", "frames", "expected"),
    [
        ("on", {"Protocols": ["tcp", "udp"]}, 10**9, []),
        ("on", UNCACHED_TCP, 0, [TCP_FINDING]),
        ("auto", UNCACHED_TCP, 499_999, []),
        ("auto", UNCACHED_TCP, 500_000, [TCP_FINDING]),
        ("auto", {"Ports": [], "Problem": "refused"}, 0, [REFUSAL]),
        ("on", {"Problem": "refused"}, 0, [REFUSAL]),
        ("auto", {"Problem": "refused"}, 0, []),
        ("on", {"Problem": "--no-fastdp"}, None, []),
        ("off", {}, 10**9, []),
        ("on", {"Suspended": "a capture"}, 0, ["the flow cache is suspended, which costs CPU time: a capture"]),
        ("auto", {"Suspended": "a rule"}, 0, []),
        (
            "on",
            {"Counts": {"table-full": 3}},
            0,
            ["the flow cache's table was full 3 times, which costs CPU time for new TCP connections"],
        ),
    ],
)
def test_uncached_flows_are_findings(mode: str, cache: dict[str, Any], frames: int | None, expected: list[str]) -> None:
    fastdp = None if frames is None else {"Counts": {"out-unicast": frames, "in-unicast": frames}}
    report: Any = {"Router": {"Fastdp": fastdp}, "FlowCache": {"Mode": mode, "Protocols": [], "Problem": "", **cache}}
    assert [finding.what for finding in find_uncached_flows(CheckedHost(report))] == expected


COUNTS = "the flow cache bypasses rule 2, which therefore counts or logs too few packets"
RULES = {"Protocols": ["tcp"], "JudgingRules": ["rule 1"], "CountingRules": ["rule 2"]}


@pytest.mark.parametrize(
    ("mode", "cache", "expected"),
    [
        ("on", RULES, [COUNTS]),
        ("auto", RULES, [COUNTS]),
        ("on", {**RULES, "Protocols": []}, []),
        pytest.param("on", {"Protocols": ["udp"]}, [], id="earlier router"),
    ],
)
def test_bypassed_rules_are_findings(mode: str, cache: dict[str, Any], expected: list[str]) -> None:
    report: Any = {"FlowCache": {"Mode": mode, "Problem": "", **cache}}
    assert [finding.what for finding in find_bypassed_rules(CheckedHost(report))] == expected


def test_status_names_the_suspension_and_the_rules() -> None:
    report: Any = {"FlowCache": {"Mode": "auto", "Problem": "", "Suspended": "a capture", **RULES}}
    assert [line.strip() for line in format_flow_cache(report).splitlines()] == [
        "Mode: auto",
        "Protocols: tcp",
        "Suspended: a capture",
        "Packet rule: rule 1",
        "Packet rule: rule 2",
    ]


@pytest.mark.parametrize(("frames", "expected"), [(499_999, []), (500_000, [TCP_FINDING])])
def test_frames_over_sleeve_count_towards_uncached_tcp(frames: int, expected: list[str]) -> None:
    sleeve = {"Ended": {"frames-in": frames}, "Links": [{"Counts": {"frames-out": frames}}]}
    report: Any = {"Router": {"Sleeve": sleeve}, "FlowCache": {"Mode": "auto", "Problem": "", **UNCACHED_TCP}}
    assert [finding.what for finding in find_uncached_flows(CheckedHost(report))] == expected
