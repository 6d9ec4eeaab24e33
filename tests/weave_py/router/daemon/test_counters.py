"""The findings and metrics that refusal and drop counters cause."""

from typing import Any

import pytest

from tests.prometheus import render_metrics
from tests.weave_py.shared.runtime import captures
from weave_py.router.containers import problems as containers
from weave_py.router.daemon.checks import CHECKS
from weave_py.router.daemon.problems import http
from weave_py.router.links.problems import mesh
from weave_py.router.names.problems import find_dns_problems
from weave_py.shared.runtime.check import CheckedHost


def host(**parts: Any) -> CheckedHost:
    return CheckedHost(report={**captures.report("uniform-3"), **parts})


def pods(*counts: int, kind: str = "ipv4") -> dict[str, Any]:
    rows = [{"Port": f"vethwepl{at}", "Alias": "", "AnySource": False, "Dropped": {kind: count, "arp": 1}}
            for at, count in enumerate(counts)]  # fmt: skip
    return {"CNI": {"Calls": {}, "Guards": {"Problem": "", "Ports": rows}}}


def router(**parts: Any) -> dict[str, Any]:
    return {"Router": {**captures.report("uniform-3")["Router"], **parts}}


def link(count: int, **fields: int) -> dict[str, Any]:
    return router(Sleeve={"Links": [{"Peer": "0a:1", "Counts": {"foreign-address": count}, **fields}]})


@pytest.mark.parametrize(
    ("run_check", "quiet", "loud", "words"),
    [
        (containers.find_spoofed_sources, pods(1, 2), pods(1, 99), ("100 frames", "vethwepl1", "weave npc drops")),
        (containers.find_spoofed_sources, pods(9, kind="checksum"), pods(99, kind="checksum"),
         ("99 frames", "checksum offload")),
        (containers.find_spoofed_sources, {}, {"CNI": {"Guards": {"Problem": "no BPF"}}}, ("no BPF",)),
        (containers.find_truncated_bindings, {"Bindings": {"Truncated": []}}, {"Bindings": {"Truncated": ["a", "b"]}},
         ("on a and 1 more", "4,096", "262,144")),
        (containers.find_mesh_port_drops, {"Exposure": {"Drops": {"to-mesh-ports": 3}}},
         {"Exposure": {"Drops": {"to-mesh-ports": 30}}}, ("30 packets",)),
        (containers.find_spoofed_datagrams, link(9), link(10), ("0a:1", "password")),
        (containers.find_spoofed_datagrams, link(18, ForeignBeforeMove=18), link(30, ForeignBeforeMove=18), ("12 ",)),
        (http.find_refused_requests, {"HTTP": {"Refused": {"connections": 0}, "ForeignHost": None}},
         {"HTTP": {"Refused": {"connections": 0, "foreign-host": 2}, "ForeignHost": "node.example:80"}},
         ("2 HTTP requests", "--http-names node.example:80".removesuffix(":80"))),
        (http.find_refused_requests, {}, {"HTTP": {"Refused": {"not-root": 3}}},
         ("3 changes", "as root", "--http-users all")),
        (containers.find_mac_flooding, router(Frames={"mac-evicted": 9}), router(Frames={"mac-evicted": 70}),
         ("70 MAC addresses", "'weave report'")),
        (mesh.find_refusals, router(Guards={"callers-refused": 9, "namesakes-refused": 9}),
         router(Guards={"messages-refused": 2}), ("malformed or too large", "2 times")),
        (mesh.find_refusals, {}, router(Guards={"slow-peers": 1}), ("did not read",)),
        (find_dns_problems, {"DNS": {"Counts": {"names-refused": 0}}}, {"DNS": {"Counts": {"names-refused": 5}}},
         ("5 DNS records", "'weave status dns'")),
    ],
)  # fmt: skip
def test_counter_causes_a_finding_only_if_it_calls_for_action(
    run_check: Any, quiet: Any, loud: Any, words: tuple[str, ...]
) -> None:
    assert any(check.run is run_check for check in CHECKS)
    assert list(run_check(host(**quiet))) == []
    (finding,) = run_check(host(**loud))
    assert all(word in f"{finding.what} {finding.remedy}" for word in words)


@pytest.mark.parametrize(
    ("sections", "line"),
    [
        (link(7), 'weave_sleeve_events_total{event="foreign-address"} 7.0'),
        (router(Guards={"calls-refused": 7}), 'weave_mesh_guards_total{guard="calls-refused"} 7.0'),
        (router(Frames={"mac-evicted": 7}), 'weave_frames_total{event="mac-evicted"} 7.0'),
        ({"HTTP": {"Connections": 1, "Refused": {"templates": 7}}}, 'weave_http_refused_total{reason="templates"} 7.0'),
        ({"Exposure": {"Drops": {"to-mesh-ports": 7}}}, 'weave_container_drops_total{reason="to-mesh-ports"} 7.0'),
        (pods(3, 4), 'weave_container_drops_total{reason="source-ipv4"} 7.0'),
        ({"Log": {"LeftOut": 7}}, "weave_log_left_out_total 7.0"),
    ],
    ids=lambda value: value.partition("{")[0] if isinstance(value, str) else "",
)
def test_refusals_and_drops_are_exported_as_metrics(sections: dict[str, Any], line: str) -> None:
    report = {**captures.report("uniform-3"), **sections}
    assert line in render_metrics(report).decode()
