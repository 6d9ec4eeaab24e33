"""The doctor's findings about the flow cache."""

from typing import Any

import pytest

from weave_py.doctor.check import CheckedHost
from weave_py.doctor.flow_cache import find_uncached_flows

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
    ],
)
def test_uncached_flows_are_findings(mode: str, cache: dict[str, Any], frames: int | None, expected: list[str]) -> None:
    fastdp = None if frames is None else {"Counts": {"out-unicast": frames, "in-unicast": frames}}
    report: Any = {"Router": {"Fastdp": fastdp}, "FlowCache": {"Mode": mode, "Protocols": [], "Problem": "", **cache}}
    assert [finding.what for finding in find_uncached_flows(CheckedHost(report))] == expected
